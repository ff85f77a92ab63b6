//! The settings of a run, and default observations for the tests that call the core directly.

use std::time::Duration;

use howdah_core::cluster::{Member, Tags, WalLink};
use howdah_core::ha::observation::{
    Divergence, FailsafeView, HaSettings, Heard, JobView, Local, Observation, StoreView, Tried,
    Unusable, Upstream, WatchdogView,
};
use howdah_core::tunables::Tunables;
use howdah_core::types::{Lsn, MemberName, Moment, PgState, PgVersion, Role, Timeline, WallTime};

use crate::postgres::Pg;
use crate::store::{Dynamic, system_id};
use crate::world::{Allowed, DISK_TIMEOUT, LOOP_WAIT, RETRY, SILENCE, Watchdog};

/// Returns an observation with a silent store, no lease, no job and an empty data directory.
pub(crate) fn plain(
    me: MemberName,
    now: Moment,
    dynamic: Dynamic,
    allowed: Allowed,
) -> Observation {
    Observation {
        me,
        now,
        wall: WallTime(0),
        settings: settings(dynamic, allowed),
        tags: Tags::default(),
        store: StoreView::Silent {
            since: None,
            last: None,
            refuses: false,
        },
        lease: None,
        tried: Tried::default(),
        postgres: server(&Pg::empty()),
        job: JobView::Idle,
        peers: None,
        listed: howdah_core::ha::observation::Listed::Nobody,
        unheard: Default::default(),
        watchdog: WatchdogView {
            is_ready: true,
            usable: true,
        },
        requests: Vec::new(),
        stopping: false,
        asked_to_step_down: false,
        former_store: None,
        failsafe: FailsafeView::default(),
        heard: Heard::default(),
        agent_since: Moment(Duration::ZERO),
        serving_problem: None,
        disk_hangs_since: None,
        job_stalled_since: None,
        silence: None,
        failure_reports: Default::default(),
        death: None,
        holder: howdah_core::ha::ledger::HolderView::default(),
        grant: None,
    }
}

/// Returns the core's view of the server `pg`, with defaults for everything that only the agent knows.
pub(crate) fn server(pg: &Pg) -> Local {
    Local {
        directory: pg.directory(&system_id(pg.data_version)),
        succeeds: pg.succeeds.map(system_id),
        untried: pg.before.is_some(),
        process: pg.process(),
        role: Role::Replica,
        state: PgState::Running,
        version: Some(PgVersion(150_000)),
        standby_configured: pg.standby_signal,
        was_primary_on: pg.mark.map(Timeline),
        opener: pg.opener.clone(),
        unusable: pg.damage.map(|damage| Unusable { damage, file: None }),
        lacks: None,
        waits_for_standbys: false,
        position: pg.position(),
        follows: pg.follows.clone().filter(|_| pg.standby_signal),
        divergence: Divergence::Unchecked,
        replay_paused: pg.replay_paused,
        standby_names: None,
        missing_slots: Vec::new(),
        logical_slots: Vec::new(),
        lacking_slots: None,
        lacks_locale: None,
        is_missorted: None,
        better_sorted: Vec::new(),
        missing_wal: None,
        is_astray: false,
        is_left_behind: pg.is_left_behind,
        is_quiet: false,
        is_damaged: false,
        receive_stop: None,
        received_at: None,
        refusal: None,
        malfunction: None,
        crashed_at: None,
        wal_to_recover: None,
        replication: None,
    }
}

pub(crate) fn settings(dynamic: Dynamic, allowed: Allowed) -> HaSettings {
    let (loop_wait, disk_timeout) = match allowed.production {
        true => (Duration::from_secs(10), Duration::from_secs(15)),
        false => (LOOP_WAIT, DISK_TIMEOUT),
    };
    let tunables = Tunables {
        ttl: dynamic.ttl,
        loop_wait,
        retry_timeout: retry_timeout(allowed),
        maximum_lag_on_syncnode: allowed.lag,
        primary_start_timeout: allowed.start,
        primary_answer_timeout: allowed.answer,
        disk_timeout: Some(disk_timeout),
        pause: dynamic.pause,
        failsafe_mode: dynamic.failsafe,
        isolation_hold: allowed.hold,
        consumers_wait_for_standbys: allowed.production,
        synchronous_majority: allowed.production,
        stall_failover_timeout: allowed.production.then_some(Duration::from_millis(1200)),
        silence_failover_timeout: allowed.silence_failover_timeout.filter(|_| allowed.fast),
        fast_failover: allowed.fast,
        fast_failover_timeout: allowed.fast.then_some(SILENCE),
        ..Tunables::default()
    };
    HaSettings {
        tunables,
        synchronous: dynamic.synchronous,
        standby_hosts: match allowed.production {
            true => vec!["db2".to_owned(), "db3".to_owned()],
            false => Vec::new(),
        },
        is_production: allowed.production,
        standby_cluster: dynamic.standby_cluster.then(remote),
        may_rewind: allowed.rewind,
        may_remove_diverged: allowed.replace,
        may_remove_after_failed_rewind: allowed.replace,
        may_set_aside: allowed.replace || allowed.production,
        may_clone_without_leader: allowed.restore,
        watchdog_required: allowed.watchdog == Watchdog::Required,
        hand_over: allowed.hand_over,
        stop_margin: howdah_core::lease::stop_margin(dynamic.ttl),
        ..HaSettings::default()
    }
}

pub(crate) fn retry_timeout(allowed: Allowed) -> Duration {
    if allowed.production {
        Duration::from_secs(10)
    } else {
        RETRY
    }
}

/// The remote primary of a standby cluster.
pub(crate) fn remote() -> Upstream {
    Upstream::Remote {
        host: Some("elsewhere".to_owned()),
        port: None,
        slot: None,
        restore_command: None,
    }
}

pub(crate) fn member(
    name: &MemberName,
    role: Role,
    state: PgState,
    timeline: Option<Timeline>,
    tags: Tags,
    lsn: Lsn,
) -> Member {
    Member {
        sends_api_key: true,
        is_missorted: false,
        name: name.clone(),
        session: None,
        conn_url: Some(format!("postgres://{name}:5432/postgres")),
        api_url: Some(format!("http://{name}:8008/patroni")),
        state: Some(state),
        role: Some(role),
        version: None,
        proxy_url: None,
        checkpoint_after_promote: true,
        tags,
        pending_restart: None,
        xlog_location: Some(lsn),
        replay_lsn: None,
        receive_lsn: None,
        replication_state: None,
        timeline,
        scheduled_restart: None,
        pause: false,
        cannot_serve: None,
        last_failure: None,
        data_problem: None,
        progress: None,
        resignation: None,
        disconnected: Default::default(),
        instance: None,
        wal_link: WalLink::Unknown,
        slot: None,
        certificate: None,
        restores_blocks: false,
        unarchived: None,
        site: None,
    }
}

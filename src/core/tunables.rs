//! The dynamic settings that are a switch, a number or a time, each declared once.
//!
//! One row gives a setting its key in the store, its `PATRONI_*` variable, its default, its line in docs/settings.md (`make settings`) and its field.
//! The core's settings and the host's dynamic configuration both dereference to [`Tunables`].

use std::time::Duration;

/// A setting's value as users write it. A negative number counts as zero, and zero is `None` in an optional field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scalar {
    Switch(bool),
    Number(i64),
    Millis(i64),
    Seconds(i64),
    /// Seconds, or `off` for zero.
    SecondsOrOff(i64),
    /// Seconds, unless a unit is given.
    Time(i64),
}

#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    pub key: &'static str,
    pub default: Scalar,
    /// The description in the manual.
    pub about: &'static str,
}

macro_rules! declare {
    ($($(#[doc = $about:literal])+ $key:ident: $type:ty = $unit:ident($default:expr);)+) => {
        /// The values of the declared settings.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct Tunables {
            $($(#[doc = $about])+ pub $key: $type,)+
        }

        pub const DECLARATIONS: &[Declaration] = &[
            $(Declaration { key: stringify!($key), default: Scalar::$unit($default), about: concat!($($about),+) },)+
        ];

        impl Tunables {
            /// Asks `value` for each setting, by its key and its default.
            pub fn read(mut value: impl FnMut(&'static str, Scalar) -> Scalar) -> Tunables {
                Tunables {
                    $($key: Field::of(value(stringify!($key), Scalar::$unit($default))),)+
                }
            }
        }
    };
}

declare! {
    /// Length of the leader's lease, in seconds.
    ttl: Duration = Seconds(crate::lease::DEFAULT_TTL.as_secs().cast_signed());
    /// Seconds between iterations of the agent's loop when idle.
    loop_wait: Duration = Seconds(10);
    /// Seconds for which operations on the store and PostgreSQL are retried.
    retry_timeout: Duration = Seconds(10);
    /// Bytes a standby may lag and still become leader.
    maximum_lag_on_failover: u64 = Number(1048576);
    /// Bytes after which a lagging synchronous standby is replaced; -1: never.
    maximum_lag_on_syncnode: Option<u64> = Number(-1);
    /// Entries kept in the history; 0: all.
    max_timelines_history: usize = Number(0);
    /// Refuse candidates behind the cluster's timeline.
    check_timeline: bool = Switch(false);
    /// Seconds that clients may lose to crashes of the primary before a failover.
    primary_start_timeout: Duration = Seconds(300);
    /// Seconds to wait for a primary's stop in synchronous mode; 0: no limit.
    primary_stop_timeout: Duration = Seconds(0);
    /// Seconds that open transactions get to finish before a planned stop; 0: disconnect immediately.
    drain_timeout: Duration = Seconds(2);
    /// Seconds that a leader which is shut down keeps serving while it writes a checkpoint; keep it 4 s below the supervisor's grace period.
    shutdown_checkpoint_timeout: Duration = Seconds(6);
    /// Disk reads per second, of up to 128 kB, that keep a standby's cache warm; 0: no warming, also before a switchover.
    prewarm_rate: u32 = Number(100);
    /// Have a new primary [analyze its tables](how-it-works.md#keep-autovacuum-informed), so that autovacuum knows of their dead rows.
    analyze_after_promotion: bool = Switch(true);
    /// Seconds that a running server may fail its clients before it is replaced or restarted; 0: no limit.
    primary_answer_timeout: Duration = Seconds(120);
    /// Seconds that the leader's data or WAL volume may hang before a failover; 0 or off: no limit.
    // Cloud volumes occasionally stall for several seconds.
    disk_timeout: Option<Duration> = SecondsOrOff(15);
    /// If a member has a full disk, an unusable data directory or an unreachable API, it becomes leader only if no other member can.
    candidate_checks: bool = Switch(true);
    /// Free bytes that `candidate_checks` requires for data and for WAL; 0: no minimum.
    // With less than two WAL segments of the usual size, PostgreSQL is about to stop by itself.
    candidate_free_space: u64 = Number(33554432);
    /// Seconds the leader race waits while WAL still advances.
    primary_race_backoff: Duration = Seconds(0);
    /// Keep the primary while the store is down and all members agree.
    failsafe_mode: bool = Switch(false);
    /// Block commits on a primary that can reach neither the store nor any failover candidate, and freeze sessions whose commits wait for a stalled standby.
    isolation_hold: bool = Switch(true);
    /// Replace a leader before its lease expires if its container has exited or, in the synchronous modes, if it is unresponsive.
    /// Without a synchronous mode that can lose commits, so there it is off unless you set it or `silence_failover_timeout`.
    fast_failover: bool = Switch(true);
    /// How long a leader may be silent in the synchronous modes, in milliseconds (minimum 700).
    fast_failover_timeout: Option<Duration> = Millis(1200);
    /// How long a leader may be silent in the asynchronous mode, in milliseconds (minimum 5000). With 0, a silent leader is replaced only when its
    /// lease expires.
    silence_failover_timeout: Option<Duration> = Millis(0);
    /// How long a leader's commits may [stand still](how-it-works.md#replace-a-leader-that-does-not-serve) in the synchronous modes, in
    /// milliseconds (minimum 700); 0: no such limit. 1200 in the production mode.
    stall_failover_timeout: Option<Duration> = Millis(0);
    /// Start in maintenance mode.
    pause: bool = Switch(false);
    /// Block commits while there is no synchronous standby. Unless you set this, a production cluster of three or more
    /// [blocks them while its standbys are away](troubleshooting.md#commits-wait-for-a-standby).
    synchronous_mode_strict: bool = Switch(false);
    /// Number of synchronous standbys.
    synchronous_node_count: u32 = Number(1);
    /// In quorum mode, let the number of synchronous standbys [follow the number of members](guarantees.md#how-many-hosts-may-fail), unless
    /// `synchronous_node_count` or `synchronous_cross_site` is set. On in the production mode.
    synchronous_majority: bool = Switch(false);
    /// Make logical replication [wait for the synchronous standbys](sites.md#keep-logical-subscribers-behind-the-standbys). Needs PostgreSQL 17.
    manage_synchronized_standby_slots: bool = Switch(false);
    /// How long the slot of a lost member is kept.
    member_slots_ttl: Duration = Time(1800);
    /// Send a commit to the consumers of permanent logical slots only [once the synchronous standbys have
    /// it](change-data-capture.md#keep-a-consumer-behind-the-standbys). Needs PostgreSQL 17. The leader turns it on in a
    /// synchronous cluster without a Patroni member.
    consumers_wait_for_standbys: bool = Switch(false);
}

impl Default for Tunables {
    fn default() -> Self {
        Tunables::read(|_, default| default)
    }
}

/// A type that a setting's field can have.
trait Field {
    fn of(value: Scalar) -> Self;
}

impl Field for u64 {
    fn of(value: Scalar) -> u64 {
        match value {
            Scalar::Switch(is_on) => is_on.into(),
            Scalar::Number(n)
            | Scalar::Millis(n)
            | Scalar::Seconds(n)
            | Scalar::SecondsOrOff(n)
            | Scalar::Time(n) => n.try_into().unwrap_or(0),
        }
    }
}

impl Field for u32 {
    fn of(value: Scalar) -> u32 {
        u64::of(value).try_into().unwrap_or(u32::MAX)
    }
}

impl Field for usize {
    fn of(value: Scalar) -> usize {
        u64::of(value).try_into().unwrap_or(usize::MAX)
    }
}

impl Field for bool {
    fn of(value: Scalar) -> bool {
        u64::of(value) > 0
    }
}

impl Field for Duration {
    fn of(value: Scalar) -> Duration {
        match value {
            Scalar::Millis(_) => Duration::from_millis(u64::of(value)),
            _ => Duration::from_secs(u64::of(value)),
        }
    }
}

impl<T: Field> Field for Option<T> {
    fn of(value: Scalar) -> Option<T> {
        bool::of(value).then(|| T::of(value))
    }
}

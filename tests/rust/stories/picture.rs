//! Parses the lines of a story. Each changes one fact in the `Picture`, which is the core's input.

mod availability;
mod listed;
mod primaries;
mod server;
mod sites;
mod tenure;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::{
    Cluster, ConfigDocument, FailoverRequest, History, HistoryEntry, Initialize, Leader, Member,
    Schedule, SyncState, Tags, WalLink,
};
use howdah_core::ha::decision::{Data, Write};
use howdah_core::ha::observation::{
    Acknowledged, Connection, Control, ControlState, Death, Directory, Divergence, FailsafeView,
    HaSettings, Heard, JobView, LeaseView, Local, Observation, Outcome, Peer, PeerAnswer, Position,
    Process, Promise, ReceiveStop, Received, Replication, Request, SenderSyncState, Silence,
    StandbyNames, StoreView, Synchronous, Tried, Upstream, WatchdogView,
};
use howdah_core::ha::{Decision, Memory, Step, decide, lease_term};
use howdah_core::tunables::Tunables;
use howdah_core::types::{
    Lsn, MemberName, Moment, PgState, PgVersion, ReplicationState, Revision, Role, SystemId,
    Timeline, WallTime,
};

pub(crate) struct Picture {
    pub(crate) obs: Observation,
    cluster: Cluster,
    silent: bool,
    refuses: bool,
    /// The story shows the writes of `primaries`. Otherwise the store applies them unseen.
    pub(crate) shows_primaries: bool,
}

type Change = Result<(), String>;

pub(crate) fn name(text: &str) -> MemberName {
    MemberName::new(text).expect("a name")
}

pub(crate) fn secs(text: &str) -> Result<Duration, String> {
    text.parse::<f64>()
        .map(Duration::from_secs_f64)
        .map_err(|error| error.to_string())
}

pub(crate) fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("{text} is no number"))
}

pub(crate) fn system_id(text: &str) -> SystemId {
    text.parse().expect("digits")
}

pub(crate) const MINE: &str = "7000000000000000001";
const OTHER: &str = "7000000000000000002";

fn member(who: &str, role: Role) -> Member {
    Member {
        name: name(who),
        session: None,
        conn_url: Some(format!("postgres://{who}")),
        api_url: Some(format!("http://{who}/patroni")),
        state: Some(PgState::Running),
        role: Some(role),
        version: None,
        proxy_url: None,
        checkpoint_after_promote: true,
        tags: Tags::default(),
        pending_restart: None,
        xlog_location: None,
        replay_lsn: None,
        receive_lsn: None,
        replication_state: None,
        timeline: Some(Timeline(1)),
        scheduled_restart: None,
        pause: false,
        cannot_serve: None,
        last_failure: None,
        data_problem: None,
        progress: None,
        resignation: None,
        disconnected: Default::default(),
        instance: None,
        sends_api_key: false,
        is_missorted: false,
        slot: None,
        certificate: None,
        restores_blocks: false,
        unarchived: None,
        site: None,
        wal_link: WalLink::Unknown,
    }
}

fn upstream(text: &str) -> Upstream {
    match text {
        "nobody" => Upstream::Nobody,
        "remote" => remote(),
        who => Upstream::Member {
            name: name(who),
            conn_url: format!("postgres://{who}"),
        },
    }
}

fn remote() -> Upstream {
    Upstream::Remote {
        host: Some("far".to_owned()),
        port: None,
        slot: None,
        restore_command: None,
    }
}

impl Picture {
    /// The initial state: `b` is the leader, and `a` (this member) and `c` are its standbys, on timeline 1 at position 1000. The time is 100 s, and
    /// the timings are the defaults (30/10/10).
    pub(crate) fn calm() -> Picture {
        let leader = Leader {
            name: name("b"),
            revision: Revision(1),
            session: None,
        };
        let members: BTreeMap<_, _> = [
            ("a", Role::Replica),
            ("b", Role::Primary),
            ("c", Role::Replica),
        ]
        .into_iter()
        .map(|(who, role)| (name(who), member(who, role)))
        .collect();
        let cluster = Cluster {
            initialize: Initialize::Done(system_id(MINE)),
            config: Some(ConfigDocument {
                data: serde_json::Map::new(),
                revision: Revision(1),
            }),
            leader: Some(leader),
            members,
            ..Cluster::default()
        };
        let obs = Observation {
            me: name("a"),
            now: Moment(Duration::from_secs(100)),
            wall: WallTime(100_000),
            settings: HaSettings {
                tunables: Tunables {
                    maximum_lag_on_failover: 1000,
                    ..Tunables::default()
                },
                may_rewind: true,
                ..HaSettings::default()
            },
            tags: Tags::default(),
            store: StoreView::Fresh(Arc::new(cluster.clone())),
            lease: None,
            tried: Tried::default(),
            postgres: Local {
                succeeds: None,
                untried: false,
                directory: Directory::Present {
                    system_id: Some(system_id(MINE)),
                    control: Some(Control {
                        state: ControlState::InArchiveRecovery,
                        timeline: Timeline(1),
                        checkpoint: Lsn(1000),
                        backup_label: false,
                    }),
                },
                process: Process::Up,
                role: Role::Replica,
                state: PgState::Running,
                version: Some(PgVersion(150_000)),
                standby_configured: true,
                was_primary_on: None,
                opener: None,
                unusable: None,
                lacks: None,
                waits_for_standbys: false,
                position: Some(Position::Standby {
                    timeline: Some(Timeline(1)),
                    received: Lsn(1000),
                    replayed: Lsn(1000),
                    replication: Some(ReplicationState::Streaming),
                }),
                follows: Some(upstream("b")),
                divergence: Divergence::Unchecked,
                replay_paused: false,
                standby_names: None,
                missing_slots: Vec::new(),
                logical_slots: Vec::new(),
                lacking_slots: None,
                lacks_locale: None,
                is_missorted: None,
                better_sorted: Vec::new(),
                missing_wal: None,
                is_astray: false,
                is_left_behind: false,
                is_quiet: false,
                is_damaged: false,
                receive_stop: None,
                received_at: None,
                refusal: None,
                malfunction: None,
                crashed_at: None,
                wal_to_recover: None,
                replication: None,
            },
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
        };
        Picture {
            obs,
            cluster,
            silent: false,
            refuses: false,
            shows_primaries: false,
        }
    }

    /// Calls the core. A write of `primaries` that the story does not show succeeds, and the core is called again.
    pub(crate) fn decide(&mut self, memory: &Memory) -> Decision {
        let decision = decide(&self.obs, memory);
        let (Step::Write(Write::Primaries(primaries)), false) =
            (&decision.step, self.shows_primaries)
        else {
            return decision;
        };
        self.cluster.primaries = (**primaries).clone();
        self.obs.store = StoreView::Fresh(Arc::new(self.cluster.clone()));
        let before = self.obs.tried.write.replace(Outcome::Done);
        let decision = self.decide(&decision.memory);
        self.obs.tried.write = before;
        decision
    }

    /// Applies one line.
    pub(crate) fn change(&mut self, line: &str) -> Change {
        self.change_all(&[line])
    }

    /// Applies the lines in their order.
    pub(crate) fn change_all(&mut self, lines: &[&str]) -> Change {
        lines.iter().try_for_each(|line| self.apply(line))?;
        self.obs.store = if self.silent {
            StoreView::Silent {
                since: None,
                last: Some(Arc::new(self.cluster.clone())),
                refuses: self.refuses,
            }
        } else {
            StoreView::Fresh(Arc::new(self.cluster.clone()))
        };
        Ok(())
    }

    fn apply(&mut self, line: &str) -> Change {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (verb, rest) = words.split_first().ok_or("an empty line")?;
        match *verb {
            "at" => {
                self.obs.now = Moment(secs(rest.first().ok_or("when?")?)?);
                self.obs.wall = WallTime(
                    i64::try_from(self.obs.now.0.as_millis()).map_err(|error| error.to_string())?,
                );
            }
            "calm" => *self = Picture::calm(),
            "turn" => {
                self.obs.tried = Tried::default();
                self.obs.peers = None;
            }
            "leader" => self.leader(rest)?,
            "lease" => self.lease(rest)?,
            "store" => {
                self.refuses = rest == ["refuses"];
                self.silent = self.refuses || rest == ["silent"];
            }
            "i" => self.postgres(rest)?,
            "directory" => self.directory(rest)?,
            "control" => self.control(rest)?,
            "former" => {
                let ["primary", "on", timeline] = rest else {
                    return Err("former what?".to_owned());
                };
                let timeline = u32::try_from(number(timeline)?);
                let timeline = Timeline(timeline.map_err(|error| error.to_string())?);
                self.obs.postgres.was_primary_on = Some(timeline);
            }
            "opener" => {
                let [name, "of", timeline] = rest else {
                    return Err("opener of what?".to_owned());
                };
                let timeline = u32::try_from(number(timeline)?);
                let timeline = Timeline(timeline.map_err(|error| error.to_string())?);
                let name = MemberName::new(*name).map_err(|error| error.to_string())?;
                self.obs.postgres.opener = Some((timeline, name));
            }
            "half-rewound" => {
                let file = Some("/data.rewinding".to_owned());
                let mark = howdah_core::ha::observation::Unusable {
                    damage: howdah_core::ha::observation::Damage::HalfRewound,
                    file,
                };
                self.obs.postgres.unusable = (rest != ["no", "more"]).then_some(mark);
            }
            "succeeds" => {
                self.obs.postgres.succeeds = Some(system_id(OTHER));
                self.obs.postgres.untried = rest == ["other", "untried"];
            }
            "follows" => {
                self.obs.postgres.follows = match rest.first().ok_or("whom?")? {
                    &"unknown" => None,
                    whom => Some(upstream(whom)),
                }
            }
            "role" => {
                self.obs.postgres.role = match rest {
                    ["promoted"] => Role::Promoted,
                    ["demoted"] => Role::Demoted,
                    _ => return Err("which role?".to_owned()),
                }
            }
            "history" => self.histories(rest)?,
            "compared" => self.compared(rest)?,
            "job" => self.job(rest)?,
            "peers" => self.peers(rest)?,
            "tried" => self.tried(rest)?,
            "set" => self.set(rest)?,
            "tag" => self.tag(rest)?,
            "member" => self.member(rest)?,
            "initialize" => {
                self.cluster.initialize = match rest {
                    ["absent"] => Initialize::Absent,
                    ["in", "progress"] => {
                        self.cluster.initialize_revision = Some(Revision(1));
                        Initialize::InProgress
                    }
                    ["in", "progress", "again"] => {
                        self.cluster.initialize_revision = Some(Revision(2));
                        Initialize::InProgress
                    }
                    ["mine", "at", revision] => {
                        self.cluster.initialize_revision = Some(Revision(number(revision)?));
                        Initialize::Done(system_id(MINE))
                    }
                    ["other"] => Initialize::Done(system_id(OTHER)),
                    _ => Initialize::Done(system_id(MINE)),
                }
            }
            "config" => self.cluster.config = None,
            "sites" | "cross-site" => sites::change(&mut self.obs, &mut self.cluster, &words)?,
            "sync" => self.published(rest)?,
            "names" => self.names(rest),
            "force" => {
                if let Some(running) = &mut self.obs.postgres.replication {
                    running.names = rest.join(" ");
                }
            }
            "standby" if rest == ["configured"] => self.obs.postgres.standby_configured = true,
            "standbys" if rest == ["none"] => self
                .obs
                .postgres
                .replication
                .iter_mut()
                .for_each(|it| it.standbys.clear()),
            "standby" => self.standby(rest)?,
            "optime" => self.cluster.status.optime = Lsn(number(rest.first().ok_or("where?")?)?),
            "request" => self.failover(rest)?,
            "asked" => {
                self.obs.requests = match rest {
                    ["to", "step", "down"] => {
                        self.obs.asked_to_step_down = true;
                        Vec::new()
                    }
                    ["restart"] => vec![Request::Restart {
                        timeout: None,
                        data: Data::Present,
                    }],
                    ["restart", "with", "restored", "files"] => vec![Request::Restart {
                        timeout: None,
                        data: Data::Restored,
                    }],
                    ["restart", "within", time] => vec![Request::Restart {
                        timeout: Some(secs(time)?),
                        data: Data::Present,
                    }],
                    ["reinitialize"] => vec![Request::Reinitialize {
                        force: false,
                        from_leader: false,
                    }],
                    ["reinitialize", "from", "the", "leader"] => vec![Request::Reinitialize {
                        force: false,
                        from_leader: true,
                    }],
                    ["reinitialize", "by", "force"] => vec![Request::Reinitialize {
                        force: true,
                        from_leader: false,
                    }],
                    _ => Vec::new(),
                }
            }
            "ailment" => {
                self.obs.serving_problem = (rest != ["none"]).then(|| rest.join(" "));
            }
            "disk" => {
                self.obs.disk_hangs_since = match rest {
                    ["hangs", "since", time] => Some(Moment(secs(time)?)),
                    _ => None,
                }
            }
            "malfunction" | "ails" | "trial" | "unheard" | "crash" | "stalled" => {
                availability::change(&mut self.obs, &words)?
            }
            "stopping" => self.obs.stopping = true,
            "formerly" => {
                let ["in", kind, "with", peers @ ..] = rest else {
                    return Err("expected: formerly in STORE with MEMBERS".to_owned());
                };
                self.obs.former_store = Some(howdah_core::ha::observation::FormerStore {
                    name: (*kind).to_owned(),
                    may_have_moved: false,
                    unconfirmed: Default::default(),
                    peers: peers.iter().map(|it| name(it)).collect(),
                });
            }
            "unconfirmed" => {
                let former = self
                    .obs
                    .former_store
                    .as_mut()
                    .ok_or("expected after: formerly")?;
                former.unconfirmed = rest.iter().map(|it| name(it)).collect();
            }
            "failsafe" => self.failsafe(rest)?,
            "heard" => self.heard(rest)?,
            "tied" => {
                for member in self.cluster.members.values_mut() {
                    member.wal_link = WalLink::Kept;
                }
            }
            "away" => {
                let who = name(rest.first().ok_or("who?")?);
                let wal_link = self.away();
                self.cluster.members.get_mut(&who).ok_or("who?")?.wal_link = wal_link;
            }
            "silence" => self.silence(rest)?,
            "container" => self.death(rest)?,
            "tenure" => tenure::change(&mut self.obs, &mut self.cluster, rest)?,
            "primaries" => self.shows_primaries = true,
            "unleased" | "forked" | "quiet" | "reserved" | "waypoint" | "knock" => {
                primaries::change(&mut self.obs, &mut self.cluster, &words)?
            }
            "cut" => {
                self.obs.postgres.receive_stop = match rest {
                    ["from", revision, how @ ..] => Some(ReceiveStop {
                        from: Revision(number(revision)?),
                        done: how != ["begun"],
                    }),
                    _ => None,
                }
            }
            "listed" => listed::change(&mut self.obs, rest)?,
            "left" => self.obs.postgres.is_left_behind = true,
            "missorted" => {
                self.obs.postgres.is_missorted = Some(true);
                self.obs.postgres.better_sorted = rest.iter().map(|it| name(it)).collect();
            }
            "damaged" => self.obs.postgres.is_damaged = true,
            "local-commits" => self.obs.settings.synchronous_commit = false,
            "astray" => self.obs.postgres.is_astray = true,
            "reloaded" => self.obs.tried.reloaded = true,
            "agent" => {
                let ["since", time] = rest else {
                    return Err("since when?".to_owned());
                };
                self.obs.agent_since = Moment(secs(time)?);
            }
            "logical" => {
                self.obs.postgres.logical_slots = rest.iter().map(ToString::to_string).collect();
            }
            "missing" => {
                self.obs.postgres.missing_slots = rest.iter().map(ToString::to_string).collect();
            }
            "lacks" => self.obs.postgres.missing_wal = rest.first().map(ToString::to_string),
            "watchdog" => {
                self.obs.watchdog = WatchdogView {
                    is_ready: rest.contains(&"armed"),
                    usable: !rest.contains(&"unusable"),
                };
            }
            other => return Err(format!("what is {other}?")),
        }
        Ok(())
    }

    /// The link that a member reports after it has cut off its WAL stream under the current synchronous state.
    fn away(&self) -> WalLink {
        WalLink::Stopped(self.cluster.sync.revision.unwrap_or(Revision(0)))
    }

    /// Parses "container of b ended in session 7".
    fn death(&mut self, rest: &[&str]) -> Change {
        let ["of", who, "ended", "in", "session", session] = rest else {
            return Err("the container of whom ended in which session?".to_owned());
        };
        self.obs.death = Some(Death {
            of: name(who),
            session: (*session).to_owned(),
            at: self.obs.now,
        });
        Ok(())
    }

    /// Parses "silence of b since 98", optionally followed by "gone".
    fn silence(&mut self, rest: &[&str]) -> Change {
        self.obs.silence = match rest {
            ["of", who, "since", time, how @ ..] => Some(Silence {
                of: name(who),
                since: Moment(secs(time)?),
                gone: how == ["gone"],
            }),
            _ => None,
        };
        Ok(())
    }

    /// Parses "leader b" and "leader nobody". The latter also means that the old leader's PostgreSQL has stopped, so a standby stops streaming.
    fn leader(&mut self, rest: &[&str]) -> Change {
        self.cluster.leader = match rest {
            ["nobody"] => {
                if let Some(Position::Standby { replication, .. }) = &mut self.obs.postgres.position
                {
                    *replication = None;
                }
                None
            }
            [who] => Some(Leader {
                name: name(who),
                revision: Revision(2),
                session: None,
            }),
            [who, "in", "session", session] => Some(Leader {
                name: name(who),
                revision: Revision(2),
                session: Some((*session).to_owned()),
            }),
            _ => return Err("who leads?".to_owned()),
        };
        Ok(())
    }

    fn lease(&mut self, rest: &[&str]) -> Change {
        self.obs.lease = match rest {
            ["none"] => None,
            ["from", sent] => {
                let sent = Moment(secs(sent)?);
                Some(LeaseView {
                    sent,
                    expires: sent + self.obs.settings.ttl,
                })
            }
            // A lease from a store that may end it before the `ttl`.
            ["revocable", "from", sent] => {
                let sent = Moment(secs(sent)?);
                Some(LeaseView {
                    sent,
                    expires: sent + lease_term(&self.obs.settings, false),
                })
            }
            _ => return Err("which lease?".to_owned()),
        };
        Ok(())
    }

    /// Parses "history 1 until 500 then b", which means that `b` opened timeline 2 at position 500.
    fn histories(&mut self, rest: &[&str]) -> Change {
        let entry = match rest {
            ["1", "until", lsn, "then", who] => HistoryEntry {
                timeline: Timeline(1),
                lsn: Lsn(number(lsn)?),
                reason: String::new(),
                timestamp: Some("then".to_owned()),
                new_leader: Some(name(who)),
            },
            ["upgraded", "from", data, "by", who] => {
                let before = system_id(if *data == "mine" { MINE } else { OTHER });
                HistoryEntry::of_upgrade(&before, Lsn(1000), "then".to_owned(), name(who))
            }
            _ => return Err("which history?".to_owned()),
        };
        self.cluster.history = Some(History {
            entries: vec![entry],
        });
        Ok(())
    }

    /// Parses "peers b=standby@900 c=none d=stopped e=starting". In place of `standby`, a peer can be:
    ///
    /// - `primary`, `running-primary` (its agent reports its state too), `nofailover`, `preferred`, `ailing` (cannot serve) or `replaying`
    /// - `newer` (on timeline 3), `newest` (on timeline 2) or `old-newer` (on timeline 3, with data from before an upgrade)
    /// - `hears` (the leader), `suspects` (the leader), `away` (cut off from the leader) or `receives` (streams WAL from any sender)
    /// - `sorted` (as the indexes are) or `missorted`
    /// - `heir` (has the WAL of `b`)
    /// - `slots` (has a copy of the logical slot) or `slotless` (has none), also after `away-`
    ///
    /// A suffix as in `standby+300` gives the megabytes that the peer has yet to replay.
    fn peers(&mut self, rest: &[&str]) -> Change {
        let mut peers = Vec::new();
        for word in rest {
            let (who, what) = word.split_once('=').ok_or("which peer?")?;
            let answer = match what.split_once('@') {
                None => None,
                Some((kind, lsn)) => {
                    let mut tags = Tags::default();
                    match kind {
                        "nofailover" => tags.nofailover = Some(true),
                        "preferred" => tags.failover_priority = Some(2),
                        _ => {}
                    }
                    Some(PeerAnswer {
                        in_recovery: !kind.ends_with("primary"),
                        lsn: Lsn(number(lsn)?),
                        timeline: Some(Timeline(match kind {
                            _ if kind.ends_with("newer") => 3,
                            "newest" => 2,
                            _ => 1,
                        })),
                        system_id: (kind == "old-newer").then(|| system_id(OTHER)),
                        tags,
                        watchdog_failed: false,
                        unreplayed: match kind.split_once('+') {
                            Some((_, megabytes)) => number(megabytes)? << 20,
                            None => 0,
                        },
                        lacks_locale: None,
                        is_missorted: kind.ends_with("sorted").then_some(kind == "missorted"),
                        lacking_slots: match kind {
                            "slots" | "away-slots" => Some(0),
                            "slotless" | "away-slotless" => Some(1),
                            _ => None,
                        },
                        logical_slots: match kind {
                            "slots" | "away-slots" => Some(vec!["events".to_owned()]),
                            "slotless" | "away-slotless" => Some(Vec::new()),
                            _ => None,
                        },
                        cannot_serve: kind.starts_with("ailing"),
                        replaying: kind == "replaying",
                        streaming: kind == "receives",
                        wal_link: match kind {
                            "hears" | "suspects" | "receives" => WalLink::Kept,
                            _ if kind.starts_with("away") => self.away(),
                            _ => WalLink::Unknown,
                        },
                        suspects: match kind {
                            _ if kind == "suspects" || kind.starts_with("away") => {
                                let leader = self.cluster.leader.as_ref();
                                leader.map(|leader| leader.name.clone())
                            }
                            _ => None,
                        },
                        grant: None,
                        received: (kind == "heir").then(|| Received {
                            from: name("b"),
                            timeline: Timeline(1),
                        }),
                    })
                }
            };
            peers.push(Peer {
                name: name(who),
                error: None,
                answer,
                state: match what {
                    "stopped" => Some(PgState::Stopped),
                    "starting" => Some(PgState::Starting),
                    "failed" => Some(PgState::StartFailed),
                    _ if what.starts_with("running") => Some(PgState::Running),
                    _ => None,
                },
            });
        }
        self.obs.peers = Some(peers);
        Ok(())
    }

    fn tried(&mut self, rest: &[&str]) -> Change {
        for word in rest {
            if *word == "rejected" {
                self.obs.tried.rejected = true;
                continue;
            }
            let (what, outcome) = word.split_once('=').ok_or("tried what?")?;
            let outcome = Some(match outcome {
                "done" => Outcome::Done,
                "refused" => Outcome::Refused,
                _ => Outcome::Unknown,
            });
            let tried = &mut self.obs.tried;
            match what {
                "renew" => tried.renew = outcome,
                "acquire" => tried.acquire = outcome,
                "write" => {
                    tried.write = outcome;
                    tried.initialize_lock = (outcome == Some(Outcome::Done)).then_some(Revision(1));
                }
                "release" => tried.release = outcome,
                "hand-over" => tried.hand_over = outcome,
                "names" => tried.names = outcome,
                "cut-off" => tried.stop_receiving = outcome,
                "kill" => tried.killed = outcome,
                "step-down" => tried.step_down = outcome,
                "failsafe" => tried.failsafe = outcome,
                other => return Err(format!("tried {other}?")),
            }
        }
        Ok(())
    }

    fn set(&mut self, rest: &[&str]) -> Change {
        let settings = &mut self.obs.settings;
        match rest {
            ["pause", on] => settings.pause = *on == "on",
            ["no-standby-cluster"] => settings.standby_cluster = None,
            ["standby-cluster"] => settings.standby_cluster = Some(remote()),
            ["standby-cluster", "of", host] => {
                settings.standby_cluster = Some(Upstream::Remote {
                    host: Some((*host).to_owned()),
                    port: None,
                    slot: None,
                    restore_command: None,
                });
            }
            ["failsafe", on] => settings.failsafe_mode = *on == "on",
            ["no-isolation-hold"] => settings.isolation_hold = false,
            ["no-rewind"] => settings.may_rewind = false,
            ["aside"] => settings.may_set_aside = true,
            ["no-bootstrap"] => settings.may_bootstrap = false,
            ["replace"] => {
                (
                    settings.may_remove_diverged,
                    settings.may_remove_after_failed_rewind,
                ) = (true, true)
            }
            ["clone-without-leader"] => settings.may_clone_without_leader = true,
            ["watchdog-required"] => settings.watchdog_required = true,
            ["watchdog-timeout", time] => {
                let margins = howdah_core::lease::margins(settings.ttl, Some(secs(time)?));
                (settings.stop_margin, settings.reset_margin) = (margins.stop, margins.reset);
            }
            ["check-timeline"] => settings.check_timeline = true,
            ["backoff", time] => settings.primary_race_backoff = secs(time)?,
            ["start-timeout", time] => settings.primary_start_timeout = secs(time)?,
            ["stop-timeout", time] => settings.primary_stop_timeout = secs(time)?,
            ["answer-timeout", time] => settings.primary_answer_timeout = secs(time)?,
            ["fast-failover-timeout", time] => settings.fast_failover_timeout = Some(secs(time)?),
            ["others", hosts] => {
                settings.standby_hosts = hosts.split(',').map(str::to_owned).collect()
            }
            ["production"] => settings.is_production = true,
            ["own-store"] => settings.has_own_store = true,
            ["restore-if-lost"] => settings.restores_if_lost = true,
            ["no-disk-timeout"] => settings.disk_timeout = None,
            ["no-hand-over"] => settings.hand_over = false,
            ["no-fast-failover"] => {
                settings.fast_failover_timeout = None;
                settings.fast_failover = false;
            }
            ["synchronous", mode, how @ ..] => {
                let strict = how.contains(&"strict");
                let count = if how.contains(&"two") { 2 } else { 1 };
                settings.synchronous = match *mode {
                    "off" => Synchronous::Off,
                    "quorum" => Synchronous::Quorum { strict, count },
                    _ => Synchronous::Priority { strict, count },
                };
            }
            _ => return Err("which setting?".to_owned()),
        }
        Ok(())
    }

    /// Parses "sync of b" and "sync of a b,c quorum 1", which set the published synchronous state. Each line creates a new revision.
    fn published(&mut self, rest: &[&str]) -> Change {
        let sync = &mut self.cluster.sync;
        let revision = sync.revision.map_or(1, |revision| revision.0 + 1);
        let quorum = rest.iter().position(|word| *word == "quorum");
        *sync = SyncState {
            revision: Some(Revision(revision)),
            leader: rest.get(1).map(|who| name(who)),
            quorum: match quorum.and_then(|at| rest.get(at + 1)) {
                Some(text) => u32::try_from(number(text)?).map_err(|error| error.to_string())?,
                None => 0,
            },
            standbys: rest
                .get(2)
                .filter(|_| quorum != Some(2))
                .map(|names| names.split(',').map(name).collect())
                .unwrap_or_default(),
            generation: 0,
        };
        Ok(())
    }

    /// Parses "names ANY 1 (b,c)": the core has set this `synchronous_standby_names`, and it is observed to be in effect at the current time.
    /// "names configured" means that the core has not set it.
    fn names(&mut self, rest: &[&str]) {
        let configured = rest == ["configured"];
        let names = if configured {
            String::new()
        } else {
            rest.join(" ")
        };
        let postgres = &mut self.obs.postgres;
        postgres.standby_names = Some(match configured {
            true => StandbyNames::Configured,
            false => StandbyNames::Managed((!names.is_empty()).then(|| names.clone())),
        });
        let standbys = postgres
            .replication
            .take()
            .map_or_else(Vec::new, |replication| replication.standbys);
        postgres.replication = Some(Replication {
            at: self.obs.now,
            names,
            acknowledged: Acknowledged::Flushed,
            standbys,
            checkpointing: false,
        });
    }

    /// Parses "standby c sync at 1000" and "standby c gone".
    fn standby(&mut self, rest: &[&str]) -> Change {
        let replication = self
            .obs
            .postgres
            .replication
            .as_mut()
            .ok_or("names first")?;
        let who = rest.first().ok_or("which standby?")?;
        replication.standbys.retain(|standby| standby.name != *who);
        let [_, standing, "at", lsn] = rest else {
            return Ok(());
        };
        let lsn = Some(Lsn(number(lsn)?));
        replication.standbys.push(Connection {
            name: (*who).to_owned(),
            streaming: true,
            standing: match *standing {
                "sync" => SenderSyncState::Sync,
                "quorum" => SenderSyncState::Quorum,
                "potential" => SenderSyncState::Potential,
                _ => SenderSyncState::Async,
            },
            written: lsn,
            flushed: lsn,
            replayed: lsn,
        });
        Ok(())
    }

    /// Parses "failsafe topology a,b", "failsafe promised to b until 120", "failsafe agreed until 120" and "failsafe bound until 120".
    fn failsafe(&mut self, rest: &[&str]) -> Change {
        let view = &mut self.obs.failsafe;
        match rest {
            ["topology", "none"] => self.cluster.failsafe = None,
            ["topology", names] => {
                let entry = |who| (name(who), format!("http://{who}/patroni"));
                self.cluster.failsafe = Some(names.split(',').map(entry).collect());
            }
            ["promised", "to", who, "until", time] => {
                view.promise = Some(Promise {
                    leader: name(who),
                    conn_url: format!("postgres://{who}"),
                    api_url: format!("http://{who}/patroni"),
                    until: Moment(secs(time)?),
                });
            }
            ["agreed", "until", time] => view.agreed_until = Some(Moment(secs(time)?)),
            ["agreed", "no", "more"] => view.agreed_until = None,
            ["bound", "until", time] => view.bound_until = Some(Moment(secs(time)?)),
            ["bound", "no", "more"] => view.bound_until = None,
            _ => return Err("what about failsafe mode?".to_owned()),
        }
        Ok(())
    }

    /// Parses "heard store 90", "heard members 90" and "heard standbys 90".
    fn heard(&mut self, rest: &[&str]) -> Change {
        let [whom, time] = rest else {
            return Err("whom, and when?".to_owned());
        };
        let at = Some(Moment(secs(time)?));
        let heard = &mut self.obs.heard;
        match *whom {
            "store" => heard.store = at,
            "members" => heard.members = at,
            "standbys" => heard.standbys = at,
            other => return Err(format!("who is {other}?")),
        }
        Ok(())
    }

    fn tag(&mut self, rest: &[&str]) -> Change {
        match rest {
            ["nofailover"] => self.obs.tags.nofailover = Some(true),
            ["replicatefrom", who] => self.obs.tags.replicatefrom = Some(name(who)),
            ["nostream"] => self.obs.tags.nostream = true,
            _ => return Err("which tag?".to_owned()),
        }
        Ok(())
    }

    fn member(&mut self, rest: &[&str]) -> Change {
        let (who, what) = rest.split_first().ok_or("which member?")?;
        if what == ["gone"] {
            self.cluster.members.remove(&name(who));
            return Ok(());
        }
        let member = self
            .cluster
            .members
            .entry(name(who))
            .or_insert_with(|| member(who, Role::Replica));
        match what {
            ["is", "primary", "on", timeline] => {
                member.role = Some(Role::Primary);
                member.timeline = Some(Timeline(
                    u32::try_from(number(timeline)?).map_err(|error| error.to_string())?,
                ));
            }
            ["has", "replayed", lsn] => member.replay_lsn = Some(Lsn(number(lsn)?)),
            ["reports", lsn] => member.xlog_location = Some(Lsn(number(lsn)?)),
            ["is", "empty"] => member.role = Some(Role::Uninitialized),
            ["is", "replica"] => member.role = Some(Role::Replica),
            ["has", "no", "checkpoint"] => member.checkpoint_after_promote = false,
            ["cannot", "serve"] => {
                member.cannot_serve = Some("its history has diverged from b's".to_owned());
            }
            ["is", "busy"] => member.progress = Some("rewinding".to_owned()),
            ["is", "standby", "on", "2"] => {
                (member.timeline, member.cannot_serve, member.progress) =
                    (Some(Timeline(2)), None, None)
            }
            ["restarts"] => member.state = Some(PgState::Restarting),
            ["stops"] => (member.state, member.timeline) = (Some(PgState::Stopping), None),
            ["clones"] => member.state = Some(PgState::CreatingReplica),
            ["runs"] => member.state = Some(PgState::Running),
            ["is", "preferred"] => member.tags.failover_priority = Some(2),
            ["is", "nofailover"] => member.tags.nofailover = Some(true),
            ["leaves"] => member.tags.leave_sync(),
            ["is", "nostream"] => member.tags.nostream = true,
            ["gives", "copies"] => member.tags.clonefrom = true,
            ["follows", from] => member.tags.replicatefrom = Some(name(from)),
            _ => return Err("what about it?".to_owned()),
        }
        Ok(())
    }

    /// Parses "request from a to b", "request to b", "request from a site west" and "request from a at 200".
    fn failover(&mut self, rest: &[&str]) -> Change {
        if rest == ["none"] {
            self.cluster.failover = None;
            return Ok(());
        }
        let after = |word: &str| {
            rest.iter()
                .position(|w| *w == word)
                .and_then(|at| rest.get(at + 1))
                .copied()
        };
        let scheduled_at = match after("at") {
            None => None,
            Some("nonsense") => Some(Schedule::Unreadable("nonsense".to_owned())),
            Some(time) => Some(Schedule::At(WallTime(
                i64::try_from(secs(time)?.as_millis()).map_err(|error| error.to_string())?,
            ))),
        };
        self.cluster.failover = Some(FailoverRequest {
            revision: Revision(9),
            leader: after("from").map(name),
            candidate: after("to").map(name),
            site: after("site").map(str::to_owned),
            scheduled_at,
        });
        Ok(())
    }
}

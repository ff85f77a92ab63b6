//! The lines of a story about the local server, its data directory and the job that works on them.

use std::time::Duration;

use howdah_core::ha::decision::{Data, Job, ReplaceReason, StopMode, StopPurpose};
use howdah_core::ha::observation::{
    ControlState, Directory, Divergence, JobEnd, JobView, Position, Process, ShutdownEnd, Upstream,
};
use howdah_core::types::{Lsn, Moment, PgState, PgVersion, ReplicationState, Role, Timeline};

use super::{Change, OTHER, Picture, number, remote, secs, system_id, upstream};

fn stopped_at(commits: &str, checkpoint: &str) -> Result<JobEnd, String> {
    Ok(JobEnd::StoppedAt(ShutdownEnd {
        commits: Lsn(number(commits)?),
        checkpoint: Lsn(number(checkpoint)?),
    }))
}

impl Picture {
    /// Parses "i am primary on 2 at 500", "i am standby on 1 at 500 streaming", "i am down", "i am down unstartable", "i am crashed" and
    /// "i am starting since 90".
    pub(super) fn postgres(&mut self, rest: &[&str]) -> Change {
        let pg = &mut self.obs.postgres;
        pg.position = None;
        match rest {
            ["am", "primary", "on", timeline, "at", lsn] => {
                let timeline =
                    Timeline(u32::try_from(number(timeline)?).map_err(|error| error.to_string())?);
                pg.process = Process::Up;
                pg.position = Some(Position::Primary {
                    timeline,
                    lsn: Lsn(number(lsn)?),
                });
                (pg.role, pg.standby_configured, pg.follows) = (Role::Primary, false, None);
                self.control_state(ControlState::InProduction, timeline);
            }
            ["am", "standby", "on", timeline, "at", lsn, how @ ..] => {
                let timeline =
                    Timeline(u32::try_from(number(timeline)?).map_err(|error| error.to_string())?);
                let lsn = Lsn(number(lsn)?);
                pg.process = Process::Up;
                pg.position = Some(Position::Standby {
                    timeline: Some(timeline),
                    received: lsn,
                    replayed: if how.contains(&"held-up") {
                        Lsn(1)
                    } else {
                        lsn
                    },
                    replication: how
                        .contains(&"streaming")
                        .then_some(ReplicationState::Streaming),
                });
                (pg.role, pg.standby_configured) = (Role::Replica, true);
                pg.replay_paused = how.contains(&"paused");
                if how.contains(&"old") {
                    pg.version = Some(PgVersion(120_000));
                }
                self.control_state(ControlState::InArchiveRecovery, timeline);
            }
            ["am", "mute"] => pg.process = Process::Up,
            ["refuse", why @ ..] => {
                pg.process = Process::Up;
                pg.refusal = Some(why.join(" "));
            }
            ["am", "down"] => pg.process = Process::Down { crashed: false },
            ["am", "down", "unstartable"] => {
                pg.process = Process::Down { crashed: false };
                pg.state = PgState::StartFailed;
            }
            ["am", "crashed"] => pg.process = Process::Down { crashed: true },
            ["am", "starting", "since", since] => {
                pg.process = Process::Starting {
                    since: Moment(secs(since)?),
                }
            }
            _ => return Err("what am i?".to_owned()),
        }
        Ok(())
    }

    fn control_state(&mut self, state: ControlState, timeline: Timeline) {
        if let Directory::Present {
            control: Some(control),
            ..
        } = &mut self.obs.postgres.directory
        {
            (control.state, control.timeline) = (state, timeline);
        }
    }

    pub(super) fn control(&mut self, rest: &[&str]) -> Change {
        let (rest, timeline) = match rest {
            [state @ .., "on", it] => (state, it.parse().map_err(|_| "which timeline?")?),
            _ => (rest, 1),
        };
        let state = match rest {
            ["production"] => ControlState::InProduction,
            ["shut", "down"] => ControlState::ShutDown,
            ["shut", "down", "in", "recovery"] => ControlState::ShutDownInRecovery,
            ["in", "recovery"] => ControlState::InArchiveRecovery,
            _ => return Err("which state?".to_owned()),
        };
        self.control_state(state, Timeline(timeline));
        let standby = matches!(
            state,
            ControlState::InArchiveRecovery | ControlState::ShutDownInRecovery
        );
        self.obs.postgres.standby_configured = standby;
        if !standby {
            self.obs.postgres.follows = None;
        }
        Ok(())
    }

    pub(super) fn directory(&mut self, rest: &[&str]) -> Change {
        self.obs.postgres.directory = match rest {
            ["empty" | "gone"] => Directory::Empty,
            ["inaccessible"] => Directory::Inaccessible("permission denied".to_owned()),
            ["broken"] => Directory::Present {
                system_id: None,
                control: None,
            },
            ["other"] => Directory::Present {
                system_id: Some(system_id(OTHER)),
                control: None,
            },
            ["mine"] => Picture::calm().obs.postgres.directory,
            _ => return Err("which directory?".to_owned()),
        };
        if rest == ["empty"] {
            self.obs.postgres.process = Process::Down { crashed: false };
            self.obs.postgres.position = None;
            self.obs.postgres.follows = None;
            self.obs.postgres.standby_configured = false;
        }
        Ok(())
    }

    pub(super) fn compared(&mut self, rest: &[&str]) -> Change {
        self.obs.postgres.divergence = match rest {
            ["prefix", "of", who] => Divergence::Prefix {
                of: upstream(who).source().ok_or("nobody")?,
            },
            ["diverged", "from", who, how @ ..] => Divergence::Diverged {
                from: upstream(who).source().ok_or("nobody")?,
                detail: "forked at 0/3E8".to_owned(),
                is_rewindable: how != ["within", "a", "timeline"],
            },
            ["rewind", "failed", "from", who, is_permanent @ ..] => Divergence::RewindFailed {
                from: upstream(who).source().ok_or("nobody")?,
                is_permanent: *is_permanent == ["for", "good"],
            },
            _ => Divergence::Unchecked,
        };
        Ok(())
    }

    pub(super) fn job(&mut self, rest: &[&str]) -> Change {
        let named = |text: &str| -> Result<Job, String> {
            let stop = |purpose| Job::Stop {
                mode: StopMode::Fast,
                bound: None,
                checkpoint: false,
                purpose,
            };
            Ok(match text {
                "bootstrap" => Job::Bootstrap,
                "clone" => Job::Clone {
                    from: upstream("b"),
                },
                "clone-from-nobody" => Job::Clone {
                    from: Upstream::Nobody,
                },
                "start-primary" => Job::StartPrimary {
                    timeout: Duration::from_secs(300),
                },
                "restart" => Job::Restart {
                    timeout: Duration::from_secs(20),
                    data: Data::Present,
                },
                "upgrade" => Job::Restart {
                    timeout: Duration::from_secs(300),
                    data: Data::Upgraded,
                },
                "start-standby" => Job::StartStandby { of: upstream("b") },
                "promote" => Job::Promote,
                "switchover-stop" => stop(StopPurpose::Switchover),
                "demote-stop" => stop(StopPurpose::DemoteCluster),
                "shutdown-stop" => stop(StopPurpose::Shutdown),
                "lost-lease-stop" => stop(StopPurpose::LostLease),
                "immediate-stop" => Job::Stop {
                    mode: StopMode::Immediate,
                    bound: None,
                    checkpoint: false,
                    purpose: StopPurpose::LostLease,
                },
                "bounded-stop" => Job::Stop {
                    mode: StopMode::Fast,
                    bound: Some(Duration::from_secs(2)),
                    checkpoint: false,
                    purpose: StopPurpose::StoreSilent,
                },
                "restart-to-follow" => Job::RestartToFollow { of: upstream("b") },
                "compare" => Job::CheckDivergence {
                    with: upstream("b"),
                },
                "compare-remote" => Job::CheckDivergence { with: remote() },
                "copy-slots" => Job::CopySlots {
                    from: upstream("b"),
                    slots: vec!["events".to_owned()],
                },
                "crash-recovery" => Job::CrashRecovery,
                "rewind" => Job::Rewind {
                    from: upstream("b"),
                },
                "replace" => Job::Replace {
                    from: upstream("b"),
                    because: ReplaceReason::Diverged,
                },
                other => return Err(format!("which job is {other}?")),
            })
        };
        self.obs.job = match rest {
            ["none"] => JobView::Idle,
            ["runs", job, how @ ..] => {
                let shut_down_at = match how {
                    ["shut", "down", "at", lsn] => Some(Lsn(number(lsn)?)),
                    _ => None,
                };
                JobView::Running {
                    job: named(job)?,
                    since: self.obs.now,
                    shut_down_at,
                    cancelled: how == ["cancelled"],
                }
            }
            ["ended", job, how @ ..] => {
                let end = match how {
                    ["well"] => JobEnd::Done,
                    ["at", lsn] => stopped_at(lsn, lsn)?,
                    ["at", lsn, "checkpoint", "at", checkpoint] => stopped_at(lsn, checkpoint)?,
                    ["cancelled"] => JobEnd::Cancelled,
                    _ => JobEnd::Failed("broken".to_owned()),
                };
                JobView::Finished {
                    job: named(job)?,
                    end,
                }
            }
            _ => return Err("which job?".to_owned()),
        };
        Ok(())
    }
}

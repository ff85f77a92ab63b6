//! The faults that can be injected into a member, and how requests name them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use howdah_config::value;

const DEFAULT_DURATION: Duration = Duration::from_secs(30);
const DEFAULT_DELAY: Duration = Duration::from_millis(100);
const MAX_DURATION: Duration = Duration::from_secs(3600);

/// A condition that lasts until its time is over or it is healed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Pause,
    Cut,
    /// The delay in each direction.
    Slow(Duration),
    Fill,
    /// The member is shut down cleanly.
    Stop,
}

impl Fault {
    /// The command that asks for this fault.
    pub(super) fn name(self) -> &'static str {
        match self {
            Fault::Kill => "kill",
            Fault::Pause => "pause",
            Fault::Cut => "cut",
            Fault::Slow(_) => "slow",
            Fault::Fill => "fill",
            Fault::Stop => "restart",
        }
    }

    /// Whether clients can still reach a member with this fault.
    pub(super) fn is_reachable(self) -> bool {
        matches!(self, Fault::Slow(_) | Fault::Fill)
    }
}

/// What a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Inject(Fault, Duration),
    Restart,
    Switchover,
}

impl Action {
    /// Reads a fault's name with the parameters of its request, and refuses those that would have no effect.
    pub(super) fn read(name: &str, mut query: BTreeMap<String, String>) -> Result<Action, String> {
        let mut take = |key: &str| {
            let time = query.remove(key).map(|text| duration(&text));
            time.transpose()
                .map_err(|reason| format!("{key}: {reason}"))
        };
        let lasting =
            |fault, length: Option<_>| Action::Inject(fault, length.unwrap_or(DEFAULT_DURATION));
        let action = match name {
            "kill" => lasting(Fault::Kill, take("for")?),
            "pause" => lasting(Fault::Pause, take("for")?),
            "cut" => lasting(Fault::Cut, take("for")?),
            "fill" => lasting(Fault::Fill, take("for")?),
            "slow" => lasting(
                Fault::Slow(take("by")?.unwrap_or(DEFAULT_DELAY)),
                take("for")?,
            ),
            "restart" => take("for")?.map_or(Action::Restart, |it| Action::Inject(Fault::Stop, it)),
            "switchover" => Action::Switchover,
            _ => {
                return Err(format!(
                    "{name:?} is not a fault: use kill, pause, cut, slow, fill, restart or switchover"
                ));
            }
        };
        match query.keys().next() {
            Some(key) => Err(format!("{name} has no parameter {key:?}")),
            None => Ok(action),
        }
    }
}

/// Reads a time in PostgreSQL's units; a bare number means seconds.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    value::parse_real(&text.into(), Some("s"))
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .filter(|time| (Duration::from_millis(1)..=MAX_DURATION).contains(time))
        .ok_or_else(|| format!("{text:?} is not a time from 1ms to 1h, such as 500ms, 5s or 2min"))
}

/// A member by its position in the cluster, counted from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member(pub(super) usize);

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member{}", self.0 + 1)
    }
}

/// Which member a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Leader,
    /// The first streaming replica that has no fault.
    Replica,
    Named(Member),
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        let position = |text: &str| {
            text.strip_prefix("member")?
                .parse::<usize>()
                .ok()?
                .checked_sub(1)
        };
        match (text, position(text)) {
            ("leader" | "primary", _) => Ok(Target::Leader),
            ("replica" | "standby", _) => Ok(Target::Replica),
            (_, Some(position)) => Ok(Target::Named(Member(position))),
            (_, None) => Err(format!(
                "{text:?} is not a member: use leader, replica, or a name such as member2"
            )),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Leader => f.write_str("leader"),
            Target::Replica => f.write_str("replica"),
            Target::Named(member) => member.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, query: &[(&str, &str)]) -> Result<Action, String> {
        let pairs = query
            .iter()
            .map(|(key, text)| (key.to_string(), text.to_string()));
        Action::read(name, pairs.collect())
    }

    #[test]
    fn every_fault_has_an_end() {
        let millis = Duration::from_millis;
        assert_eq!(
            read("kill", &[]),
            Ok(Action::Inject(Fault::Kill, millis(30_000)))
        );
        assert_eq!(
            read("slow", &[("by", "250ms"), ("for", "2")]),
            Ok(Action::Inject(Fault::Slow(millis(250)), millis(2000)))
        );
        for time in ["0", "-1s", "2h", "soon", "", "1e400"] {
            assert!(read("cut", &[("for", time)]).is_err(), "{time}");
        }
    }

    #[test]
    fn a_parameter_without_effect_is_refused() {
        assert_eq!(
            read("switchover", &[("for", "5s")]),
            Err("switchover has no parameter \"for\"".to_owned())
        );
        assert!(read("kill", &[("by", "5s")]).is_err());
    }

    #[test]
    fn members_are_counted_from_one() {
        assert_eq!("member1".parse(), Ok(Target::Named(Member(0))));
        assert!("member0".parse::<Target>().is_err());
    }
}

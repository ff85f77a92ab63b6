//! A move of a live server, the *source*, into this cluster: its record, and the steps that lead from one phase to the next (docs/move-in.md).
//!
//! The leader takes the steps of a plan in order. It stops at the first that fails, reads the record again, and asks for a new plan. Two rules keep
//! the two sides from taking writes at once, even if a former leader is still taking steps:
//!
//! - This cluster admits clients only from [`Phase::Moved`] on, and the record changes only by compare-and-set.
//! - The source's fence is set or lifted only through the session of [`Step::Lock`], and only after a [`Step::Record`] that followed that lock. Taking
//!   the lock ends the last holder's session, so a late statement of the last holder fails.
//!
//! The exception is [`Action::TakeOver`], for a source that is lost. There the operator vouches that it stays stopped, and it is fenced if it returns.
//! And with [`detach`], the operator makes the copy of a cancelled move a database of its own.

use serde_json::{Map, Value, json};

/// The key of the record in the dynamic configuration. There it changes together with `standby_cluster`, and each member keeps a copy with its data.
pub const KEY: &str = "move";

/// How the source's changes reach this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// The cluster is a standby cluster of the source.
    Physical,
    /// The cluster is imported, and subscribes to each database.
    Logical,
}

impl Route {
    pub const ALL: [Route; 2] = [Route::Physical, Route::Logical];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Route::Physical => "physical",
            Route::Logical => "logical",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The first member copies the source.
    Copying,
    /// The source takes writes, and this cluster receives them.
    Following,
    /// The source may be fenced, and its last changes are on their way.
    Fencing,
    /// A cutover was given up, and the source may still be fenced.
    Lifting,
    /// This cluster has all of the source's commits, and prepares for clients.
    Opening,
    /// This cluster takes writes. There is no way back from here.
    Moved,
    /// In addition, the move's own objects have been removed.
    Done,
    Cancelling,
    /// The source is as it was, and this cluster stays closed.
    Cancelled,
    /// The source is lost, and this cluster prepares for clients with the commits that it has.
    Salvaging,
    /// This cluster takes writes, and fences the lost source if that returns.
    Guarding,
    /// The copy of a cancelled move prepares for clients beside its source, which goes on.
    Detaching,
}

impl Phase {
    pub const ALL: [Phase; 12] = [
        Phase::Copying,
        Phase::Following,
        Phase::Fencing,
        Phase::Lifting,
        Phase::Opening,
        Phase::Moved,
        Phase::Done,
        Phase::Cancelling,
        Phase::Cancelled,
        Phase::Salvaging,
        Phase::Guarding,
        Phase::Detaching,
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Phase::Copying => "copying",
            Phase::Following => "following",
            Phase::Fencing => "fencing",
            Phase::Lifting => "lifting",
            Phase::Opening => "opening",
            Phase::Moved => "moved",
            Phase::Done => "done",
            Phase::Cancelling => "cancelling",
            Phase::Cancelled => "cancelled",
            Phase::Salvaging => "salvaging",
            Phase::Guarding => "guarding",
            Phase::Detaching => "detaching",
        }
    }

    /// Whether this cluster admits clients.
    #[must_use]
    pub fn is_open(self) -> bool {
        matches!(self, Phase::Moved | Phase::Guarding | Phase::Done)
    }

    #[must_use]
    pub fn is_cancelled(self) -> bool {
        matches!(self, Phase::Cancelling | Phase::Cancelled)
    }
}

/// The record of a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    pub route: Route,
    pub phase: Phase,
    /// Counts the writes of the record, so that a return to an earlier phase is a change too.
    pub serial: u64,
    /// The beginning of the names of this move's objects at the source. It needs no quotes.
    pub name: String,
    /// The databases that move.
    pub databases: Vec<String>,
    /// The `serial` at which the present cutover began, from which on `databases` may be fenced. It is `None` once they are known not to be.
    pub cutover: Option<u64>,
    /// Why the move was cancelled, or what it has left at the source.
    pub remark: Option<String>,
}

impl Move {
    #[must_use]
    pub fn new(route: Route, name: String) -> Move {
        Move {
            route,
            phase: Phase::Copying,
            serial: 0,
            name,
            databases: Vec::new(),
            cutover: None,
            remark: None,
        }
    }

    /// Reads the record in a dynamic configuration. Returns `None` if there is none, or if it cannot be understood.
    #[must_use]
    pub fn of(configuration: &Map<String, Value>) -> Option<Move> {
        let record = configuration.get(KEY)?;
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let is_plain = |name: &String| {
            name.bytes()
                .all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'_'))
        };
        let databases = record["databases"].as_array()?;
        Some(Move {
            route: Route::ALL
                .into_iter()
                .find(|it| record["route"] == it.name())?,
            phase: Phase::ALL
                .into_iter()
                .find(|it| record["phase"] == it.name())?,
            serial: record["serial"].as_u64()?,
            name: text(&record["name"]).filter(|it| !it.is_empty() && is_plain(it))?,
            databases: databases.iter().map(text).collect::<Option<_>>()?,
            cutover: record["cutover"].as_u64(),
            remark: text(&record["remark"]),
        })
    }

    /// Puts the record into a dynamic configuration. A cluster that prepares for clients ceases to be a standby cluster.
    pub fn write(&self, configuration: &mut Map<String, Value>) {
        let mut record = json!({
            "route": self.route.name(),
            "phase": self.phase.name(),
            "serial": self.serial,
            "name": self.name,
            "databases": self.databases,
        });
        if let Some(cutover) = self.cutover {
            record["cutover"] = cutover.into();
        }
        if let Some(remark) = &self.remark {
            record["remark"] = remark.as_str().into();
        }
        configuration.insert(KEY.to_owned(), record);
        if matches!(
            self.phase,
            Phase::Opening | Phase::Salvaging | Phase::Detaching
        ) {
            configuration.shift_remove(STANDBY_CLUSTER);
        }
    }

    /// Does [`Step::Forget`].
    pub fn forget(&self, configuration: &mut Map<String, Value>) {
        configuration.shift_remove(KEY);
        if self.phase == Phase::Detaching {
            configuration.insert(REHEARSAL.to_owned(), true.into());
        }
    }

    /// The record that [`Step::Record`] writes.
    #[must_use]
    pub fn entering(&self, phase: Phase) -> Move {
        let serial = self.serial + 1;
        let cutover = match phase {
            Phase::Fencing => Some(serial),
            Phase::Copying | Phase::Following | Phase::Cancelled | Phase::Detaching => None,
            Phase::Lifting
            | Phase::Opening
            | Phase::Moved
            | Phase::Done
            | Phase::Cancelling
            | Phase::Salvaging
            | Phase::Guarding => self.cutover,
        };
        Move {
            phase,
            serial,
            cutover,
            ..self.clone()
        }
    }
}

const STANDBY_CLUSTER: &str = "standby_cluster";
const REHEARSAL: &str = "rehearsal";

/// Whether the cluster was [detached](detach) from a source that went on.
#[must_use]
pub fn is_rehearsal(configuration: &Map<String, Value>) -> bool {
    configuration.get(REHEARSAL) == Some(&Value::Bool(true))
}

/// Whether a move keeps clients out of the cluster. A record that cannot be understood does.
#[must_use]
pub fn is_closed(configuration: &Map<String, Value>) -> bool {
    configuration.contains_key(KEY) && !Move::of(configuration).is_some_and(|it| it.phase.is_open())
}

/// What a user who [detaches](detach) a copy must know.
pub const DETACH_WARNING: &str = "the source stays in service, and this copy opens beside it, so what is written to one never reaches the other. \
    Take the members out of your applications' connection strings. The copy's sequences are raised, and its subscriptions and pg_cron jobs disabled. \
    It begins its backups, so the real move will need another PATRONI_BACKUP_STANZA";

/// Has the leader prepare the copy of a cancelled move for clients, and open it beside its source. Returns `false` if there is no such copy.
pub fn detach(configuration: &mut Map<String, Value>) -> bool {
    let cancelled = Move::of(configuration).filter(|it| it.phase == Phase::Cancelled);
    cancelled
        .map(|it| it.entering(Phase::Detaching).write(configuration))
        .is_some()
}

/// Checks a user's change of the dynamic configuration.
///
/// # Errors
/// The change could open this cluster while the source takes writes.
pub fn check_change(
    before: &Map<String, Value>,
    after: &Map<String, Value>,
) -> Result<(), &'static str> {
    let is_under_way =
        Move::of(before).is_some_and(|it| !it.phase.is_open() && it.phase != Phase::Cancelled);
    let is_kept = |key: &str| before.get(key) == after.get(key);
    if is_under_way && !(is_kept(KEY) && is_kept(STANDBY_CLUSTER)) {
        return Err(
            "a move is under way, so `move` and `standby_cluster` must stay as they are; end it with `patronictl move cutover` or `patronictl move cancel`",
        );
    }
    if Move::of(before).is_some_and(|it| it.phase == Phase::Cancelled) && !after.contains_key(KEY) {
        return Err(
            "this would open the copy of a cancelled move, whose source may take writes; `patronictl move cancel --open-copy` opens it beside a source that answers, and `patronictl move cutover --without-source` in the place of one that stays stopped",
        );
    }
    // An earlier record would make the leader open the source again.
    match after.contains_key(KEY) && !is_kept(KEY) {
        true => Err("only the leader writes the key `move`; leave it out"),
        false => Ok(()),
    }
}

/// What a user asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Say what the source's logins would find different here.
    Compare,
    /// Do all of a cutover that needs no fence.
    Rehearse,
    Cutover,
    /// Open this cluster without the source, which is stopped for good.
    TakeOver,
    Cancel,
    Finish,
    /// Finish without the source, which is gone.
    Abandon,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// List what the source's logins would find different here.
    Compare,
    /// Compare the two sides, and measure the work that needs the fence.
    Verify,
    /// Become the only one who can change the source's fence.
    Lock,
    /// Write [`Move::entering`], unless the record has changed since it was read or last written.
    Record(Phase),
    /// Refuse new sessions at the source, and end the others.
    Fence,
    /// Bring the last changes to a majority of the members, and mark the data with [`Move::cutover`].
    Drain,
    /// Check that the leader's data has that mark, and make it fit for clients.
    Open,
    /// Fail if any member reaches the source.
    Probe,
    /// Make the data fit for clients without the source's last changes.
    Salvage,
    /// Lift the fence, if [`Move::cutover`] says that there may be one.
    Lift,
    /// Remove the move's own objects on both sides.
    Clean,
    /// Remove the record.
    Forget,
}

const CUTOVER: &[Step] = &[
    Step::Verify,
    Step::Lock,
    Step::Record(Phase::Fencing),
    Step::Fence,
    Step::Drain,
    Step::Record(Phase::Opening),
    Step::Open,
    Step::Record(Phase::Moved),
    Step::Clean,
    Step::Record(Phase::Done),
];

const GIVE_UP: &[Step] = &[
    Step::Lock,
    Step::Record(Phase::Lifting),
    Step::Lift,
    Step::Record(Phase::Following),
];

/// The first record keeps the request while the source is unreachable.
const CANCEL: &[Step] = &[
    Step::Record(Phase::Cancelling),
    Step::Lock,
    Step::Record(Phase::Cancelling),
    Step::Lift,
    Step::Clean,
    Step::Record(Phase::Cancelled),
];

/// The source may return during the salvage, which can take long.
const TAKE_OVER: &[Step] = &[
    Step::Probe,
    Step::Record(Phase::Salvaging),
    Step::Salvage,
    Step::Probe,
    Step::Record(Phase::Guarding),
];

const GUARD: &[Step] = &[
    Step::Lock,
    Step::Fence,
    Step::Clean,
    Step::Record(Phase::Done),
];

/// The end of `plan`, from `first` on.
fn rest(plan: &'static [Step], first: Step) -> &'static [Step] {
    let at = plan.iter().position(|step| *step == first);
    &plan[at.unwrap_or(plan.len())..]
}

/// The steps that a leader takes unasked when it finds the move in this phase.
#[must_use]
pub fn duty(phase: Phase) -> &'static [Step] {
    match phase {
        Phase::Following | Phase::Done | Phase::Cancelled => &[],
        // A cluster has a leader only after its copy, so the record of that copy has been lost.
        Phase::Copying => CANCEL,
        // Nobody else can go on with a cutover, because a fenced database admits no new session.
        Phase::Fencing | Phase::Lifting => GIVE_UP,
        Phase::Opening => rest(CUTOVER, Step::Open),
        Phase::Moved => rest(CUTOVER, Step::Clean),
        Phase::Cancelling => rest(CANCEL, Step::Lock),
        Phase::Salvaging => rest(TAKE_OVER, Step::Salvage),
        Phase::Guarding => GUARD,
        Phase::Detaching => &[Step::Salvage, Step::Forget],
    }
}

/// The steps that give the writes back to the source when [`Step::Open`] has run out of time. A promoted copy cannot follow again.
#[must_use]
pub fn retreat(route: Route) -> &'static [Step] {
    match route {
        Route::Physical => rest(CANCEL, Step::Lock),
        Route::Logical => GIVE_UP,
    }
}

/// The steps of an action.
///
/// # Errors
/// Says why the action cannot be taken in this phase.
pub fn plan(phase: Phase, action: Action) -> Result<&'static [Step], &'static str> {
    use Phase::{
        Cancelled, Cancelling, Copying, Detaching, Done, Fencing, Following, Guarding, Lifting,
        Moved, Opening, Salvaging,
    };
    match (action, phase) {
        (Action::Cancel, Detaching) => Ok(&[Step::Record(Cancelled)]),
        (_, Detaching) => Err("this copy is being opened beside its source"),
        (Action::Compare, Following) => Ok(&[Step::Compare]),
        (Action::Rehearse, Following) => Ok(&[Step::Verify]),
        (Action::Cutover, Following) => Ok(CUTOVER),
        (Action::Cutover, Opening | Moved | Done) => Ok(duty(phase)),
        (Action::Compare, _)
        | (Action::Cancel, Cancelled)
        | (Action::TakeOver, Moved | Guarding | Done) => Ok(&[]),
        (
            Action::TakeOver,
            Following | Fencing | Lifting | Opening | Cancelling | Cancelled | Salvaging,
        ) => Ok(TAKE_OVER),
        (Action::Rehearse, Opening | Moved | Done) => Err("the cutover has been made already"),
        (Action::Rehearse | Action::Cutover, Salvaging | Guarding) => {
            Err("a cutover without the source has been asked for already")
        }
        (Action::Rehearse | Action::Cutover | Action::TakeOver, Copying) => {
            Err("the copy is not complete")
        }
        (Action::Rehearse | Action::Cutover, Fencing | Lifting) => {
            Err("an earlier cutover is being taken back; try again when the move is following")
        }
        (
            Action::Cancel,
            Copying | Following | Fencing | Lifting | Opening | Cancelling | Salvaging,
        ) => Ok(CANCEL),
        (Action::Cancel, Moved | Guarding | Done) => {
            Err("this cluster takes writes already, and the source does not have them")
        }
        (Action::Finish, Moved) => Ok(&[Step::Clean, Step::Forget]),
        (Action::Finish, Guarding) => Err(
            "the leader waits to close the source if it returns; add --without-source once it never can",
        ),
        (Action::Finish, Done) | (Action::Abandon, Moved | Guarding | Done) => Ok(&[Step::Forget]),
        (
            Action::Finish | Action::Abandon,
            Copying | Following | Fencing | Lifting | Opening | Salvaging,
        ) => Err("the cutover has not been made"),
        (
            Action::Rehearse | Action::Cutover | Action::Finish | Action::Abandon,
            Cancelling | Cancelled,
        ) => Err(
            "the move has been cancelled; remove this cluster, and create it again to move anew",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration(phase: Phase) -> Map<String, Value> {
        let mut configuration =
            Map::from_iter([(STANDBY_CLUSTER.to_owned(), json!({"host": "old"}))]);
        let record = Move::new(Route::Physical, "howdah_move_1".to_owned());
        record.entering(phase).write(&mut configuration);
        configuration
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let mut record =
            Move::new(Route::Logical, "howdah_move_1".to_owned()).entering(Phase::Fencing);
        (record.databases, record.remark) = (vec!["old shop".to_owned()], Some("why".to_owned()));
        let mut configuration = Map::new();
        record.write(&mut configuration);
        assert_eq!(Move::of(&configuration), Some(record));
    }

    #[test]
    fn a_record_that_cannot_be_understood_keeps_the_cluster_closed() {
        let mut configuration = configuration(Phase::Moved);
        assert!(!is_closed(&configuration) && !is_closed(&Map::new()));
        configuration[KEY]["name"] = json!("x'; DROP");
        assert!(is_closed(&configuration));
    }

    #[test]
    fn a_user_cannot_open_the_cluster_during_a_move() {
        let following = configuration(Phase::Following);
        for key in [KEY, STANDBY_CLUSTER] {
            let mut after = following.clone();
            after.insert("ttl".to_owned(), json!(20));
            assert_eq!(check_change(&following, &after), Ok(()));
            after.shift_remove(key);
            assert!(check_change(&following, &after).is_err());
        }
        assert!(check_change(&configuration(Phase::Cancelled), &Map::new()).is_err());
        assert_eq!(
            check_change(&configuration(Phase::Done), &Map::new()),
            Ok(())
        );
        assert!(check_change(&configuration(Phase::Done), &configuration(Phase::Fencing)).is_err());
    }
}

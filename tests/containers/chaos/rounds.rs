//! Runs the rounds. Each injects faults, repairs them, waits for a healthy cluster and checks the results.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use testkit::judge::{Ack, Rows, WritePeriod, outage, overlap, write_periods};
use testkit::members::Member as _;
use testkit::recorder::Recorder;

use crate::cluster::Node;
use crate::docker::{docker_output, setting, wait_until};
use crate::field::Field;
use crate::harm::InjectedFault;
use crate::plan::{Harm, Mode, Plan, Round};
use crate::summary::{Entry, Summary};

/// The timeout for recovery. It allows for a rewind on a busy machine.
const HEALTHY_WITHIN: Duration = Duration::from_secs(60);
/// How long a thawed server may keep running before its init stops it.
const THAW: Duration = Duration::from_secs(3);
/// An isolated leader acknowledges no commits after this time (docs/guarantees.md).
const HELD_WITHIN: Duration = Duration::from_secs(3);

/// A leader may step down this long after a fault of its own has ended, because it judges itself over a window.
const AFTERMATH: Duration = Duration::from_secs(20);

pub(crate) struct Run<'a> {
    field: &'a Field,
    recorder: Recorder,
    plan: Plan,
    mode: Mode,
    /// Every acknowledged row, in order.
    acks: Vec<Ack>,
    /// Each entry says whether rows acknowledged from that moment on are guaranteed to survive.
    promises: Vec<(Moment, bool)>,
    /// The ids of rows that were lost where the guarantees allow it.
    written_off: HashSet<u64>,
    /// When the last fault of each container ended.
    harmed: HashMap<String, Moment>,
    summary: Summary,
    history: String,
}

/// The times of a round's events that the checks depend on.
struct RoundTimes {
    /// When the last frozen member was thawed.
    thawed: Moment,
    /// When the leader was cut off from the store and all members, if that was the round's only fault.
    isolated: Option<Moment>,
}

impl<'a> Run<'a> {
    pub(crate) fn new(field: &'a Field, seed: u64) -> Run<'a> {
        let plan = Plan::new(seed, &setting("HOWDAH_CHAOS_ONLY").unwrap_or_default());
        let recorder = Recorder::roaming(&field.addresses, &field.cluster.nodes[0].password);
        Run {
            field,
            recorder,
            plan,
            mode: Mode::Asynchronous,
            acks: Vec::new(),
            promises: Vec::new(),
            written_off: HashSet::new(),
            harmed: HashMap::new(),
            summary: Summary::default(),
            history: String::new(),
        }
    }

    /// Runs rounds until `end`, or until a check fails.
    pub(crate) fn until(&mut self, end: Moment) -> Result<(), String> {
        wait_until("the first row is written", HEALTHY_WITHIN, || {
            self.recorder.wrote_after(Moment(Duration::ZERO))
        });
        while clock::now() < end {
            let round = self.plan.next();
            self.play(&round)?;
        }
        Ok(())
    }

    fn play(&mut self, round: &Round) -> Result<(), String> {
        self.change_mode(round.mode)?;
        let aimed = round
            .faults
            .iter()
            .map(|fault| InjectedFault::aim(self.field, *fault));
        let strikes = aimed.collect::<Result<Vec<_>, _>>()?;
        let names: Vec<String> = strikes.iter().map(InjectedFault::describe).collect();
        let number = self.summary.rounds() + 1;
        let name = format!(
            "round {number}, {}: {}",
            self.mode.setting(),
            names.join(" and ")
        );
        let leader = self.field.present_leader()?.name().to_owned();
        let before = self.acks.len();
        let begin = clock::now();
        let course = self
            .harm(&strikes)
            .map_err(|error| format!("{name}: {error}"))?;
        let healed = clock::now();
        let failed = |fault: String| format!("{name}: {fault}");
        let recovery = self
            .field
            .heals(self.mode, HEALTHY_WITHIN)
            .map_err(failed)?;
        let well = clock::now();
        self.await_write(well).map_err(failed)?;
        self.collect();
        let outage = outage(&self.acks, begin, well);
        let (lost, late) = self.judge(&strikes, &course).map_err(failed)?;
        self.judge_failover(&strikes, &leader, begin, healed)
            .map_err(failed)?;
        let rows = self.acks.len() - before;
        self.say(&format!(
            "{:>5.0} s {name}: {:.2} s without a write, well {:.1} s after {:.1} s of harm, {rows} rows, {lost} lost",
            begin.since(self.promises[0].0).as_secs_f64(),
            outage.as_secs_f64(),
            recovery.as_secs_f64(),
            healed.since(begin).as_secs_f64(),
        ));
        self.summary.add(Entry {
            name: entry_name(&strikes),
            mode: self.mode,
            outage,
            recovery,
            rows,
            lost,
            late,
        });
        Ok(())
    }

    fn say(&mut self, line: &str) {
        println!("{line}");
        let _ = writeln!(self.history, "{line}");
    }

    /// Changes `synchronous_mode`. During the change, rows are guaranteed only if both modes guarantee them.
    fn change_mode(&mut self, mode: Mode) -> Result<(), String> {
        if mode == self.mode && !self.promises.is_empty() {
            return Ok(());
        }
        self.promises
            .push((clock::now(), self.mode.promises() && mode.promises()));
        self.field.change_mode(mode)?;
        let failed = |fault| format!("changing to {}: {fault}", mode.setting());
        self.field.heals(mode, HEALTHY_WITHIN).map_err(failed)?;
        self.promises.push((clock::now(), mode.promises()));
        self.mode = mode;
        Ok(())
    }

    /// Injects and repairs each fault at its planned time.
    fn harm(&mut self, strikes: &[InjectedFault]) -> Result<RoundTimes, String> {
        let begin = clock::now();
        let mut events: Vec<(Duration, bool, &InjectedFault)> = Vec::new();
        for strike in strikes {
            events.push((strike.fault.begins, true, strike));
            events.push((strike.fault.begins + strike.fault.lasts, false, strike));
        }
        events.sort_by_key(|(at, ..)| *at);
        let mut course = RoundTimes {
            thawed: begin,
            isolated: None,
        };
        for (at, begins, strike) in events {
            // This sleep is the timing of the fault, not a wait for a condition.
            std::thread::sleep((begin + at).since(clock::now()));
            if begins {
                strike.begin(self.field)?;
                if strikes.len() == 1 && strike.hits_leader && strike.fault.harm.isolates() {
                    course.isolated = Some(clock::now());
                }
            } else {
                if strike.fault.harm.thaws() {
                    course.thawed = clock::now();
                }
                strike.end(self.field)?;
            }
        }
        Ok(course)
    }

    fn await_write(&self, after: Moment) -> Result<(), String> {
        while !self.recorder.wrote_after(after) {
            if clock::now().since(after) > HEALTHY_WITHIN {
                return Err("all members look well, but nobody takes a write".to_owned());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    fn collect(&mut self) {
        self.acks.extend(self.recorder.take());
    }

    fn is_promised(&self, ack: &Ack) -> bool {
        let begun = self.promises.partition_point(|(from, _)| *from <= ack.sent);
        begun > 0
            && self.promises[begun - 1].1
            && self
                .promises
                .get(begun)
                .is_none_or(|next| next.1 || next.0 > ack.acknowledged)
    }

    /// Checks for safety violations. Returns how many rows were lost and how many were acknowledged too late, where the guarantees allow that.
    fn judge(
        &mut self,
        strikes: &[InjectedFault],
        course: &RoundTimes,
    ) -> Result<(usize, usize), String> {
        let late = self.judge_writers(strikes, course.thawed)?;
        let lost = self.judge_rows(strikes, course.isolated)?;
        Ok((lost, late))
    }

    /// Checks that `leader` still leads, unless a fault gave it a reason not to.
    fn judge_failover(
        &mut self,
        strikes: &[InjectedFault],
        leader: &str,
        begin: Moment,
        healed: Moment,
    ) -> Result<(), String> {
        let is_reason = |strike: &InjectedFault| {
            let harm = strike.fault.harm;
            (strike.hits_leader && harm != Harm::BackendKilled) || !harm.strikes_a_member()
        };
        let was_harmed = self
            .harmed
            .get(leader)
            .is_some_and(|at| begin.since(*at) < AFTERMATH);
        for victim in strikes.iter().flat_map(|strike| &strike.victims) {
            self.harmed.insert(victim.name.clone(), healed);
        }
        let now = self.field.present_leader()?.name();
        match now == leader || was_harmed || strikes.iter().any(is_reason) {
            true => Ok(()),
            false => Err(format!("a false failover: {now} has replaced {leader}")),
        }
    }

    fn judge_writers(
        &mut self,
        strikes: &[InjectedFault],
        thawed: Moment,
    ) -> Result<usize, String> {
        let all = write_periods(
            self.acks
                .iter()
                .filter(|ack| !self.written_off.contains(&ack.id)),
        );
        let Some((early, late)) = overlap(&all) else {
            return Ok(0);
        };
        let told = tell(early, late);
        // Only in a synchronous mode is a thawed leader guaranteed to acknowledge nothing.
        let was_frozen = strikes.iter().any(|strike| {
            strike.fault.harm.thaws()
                && strike
                    .victims
                    .iter()
                    .any(|victim| *victim.name == *early.node)
        });
        if self.mode.promises() || !was_frozen || early.last > thawed + THAW {
            return Err(format!("two nodes took writes at the same time: {told}"));
        }
        let (from, node, timeline) = (late.first, early.node.clone(), early.timeline);
        let after =
            |ack: &&Ack| ack.node == node && ack.timeline == timeline && ack.executed > from;
        let ids: Vec<u64> = self.acks.iter().filter(after).map(|ack| ack.id).collect();
        let count = ids.len();
        self.written_off.extend(ids);
        Ok(count)
    }

    fn judge_rows(
        &mut self,
        strikes: &[InjectedFault],
        isolated: Option<Moment>,
    ) -> Result<usize, String> {
        let until = clock::now();
        let (leader, present) = self.rows_of_the_leader()?;
        let (promised, open): (Vec<&Ack>, Vec<&Ack>) = self
            .acks
            .iter()
            .filter(|ack| ack.acknowledged < until && !self.written_off.contains(&ack.id))
            .partition(|ack| self.is_promised(ack));
        let gone = present.lost(promised);
        if let Some(first) = gone.first() {
            return Err(format!(
                "{} acknowledged rows are not on {}, the first of them {first:?}, the last {:?}; write periods {:?}",
                gone.len(),
                leader.name(),
                gone.last(),
                write_periods(self.acks.iter()),
            ));
        }
        let lost = present.lost(open);
        let last = lost.iter().map(|ack| ack.acknowledged).max();
        if let (Some(isolated), Some(last)) = (isolated, last)
            && last > isolated + HELD_WITHIN
        {
            return Err(format!(
                "{} rows are gone, and the last of them was acknowledged {:?} after its server had been cut off from everybody",
                lost.len(),
                last.since(isolated)
            ));
        }
        let lost: Vec<u64> = lost.iter().map(|ack| ack.id).collect();
        let excused = strikes
            .iter()
            .any(|strike| strike.hits_leader || !strike.fault.harm.strikes_a_member());
        if !lost.is_empty() && !excused {
            return Err(format!(
                "{} rows are gone without harm to the leader",
                lost.len()
            ));
        }
        self.written_off.extend(&lost);
        self.judge_standbys()?;
        Ok(lost.len())
    }

    /// Reads the leader's rows, with retries. A leader that is late to notice its full disk may switch over during the query.
    fn rows_of_the_leader(&self) -> Result<(&Node, Rows), String> {
        let end = clock::now() + HEALTHY_WITHIN;
        loop {
            let leader = self.field.leader().ok_or("nobody leads any more");
            let read = leader
                .map_err(str::to_owned)
                .and_then(|leader| Ok((leader, self.field.rows(leader)?)));
            if read.is_ok() || clock::now() > end {
                return read;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Checks that each standby holds exactly the leader's rows, acknowledged or not: all that the leader had before, and none that it lacks afterwards.
    fn judge_standbys(&self) -> Result<(), String> {
        let (leader, before) = self.rows_of_the_leader()?;
        for standby in self.field.cluster.others(leader) {
            let end = clock::now() + Duration::from_secs(15);
            let theirs = loop {
                let theirs = match self.field.rows(standby) {
                    Ok(rows) => rows,
                    Err(error) if clock::now() > end => return Err(error),
                    Err(_) => {
                        std::thread::sleep(Duration::from_millis(100));
                        continue;
                    }
                };
                let behind = before.beyond(&theirs);
                if behind.is_empty() {
                    break theirs;
                }
                if clock::now() > end {
                    return Err(format!(
                        "{} lacks {} rows that the leader has",
                        standby.name(),
                        behind.len()
                    ));
                }
                std::thread::sleep(Duration::from_millis(100));
            };
            let own = theirs.beyond(&self.rows_of_the_leader()?.1);
            if !own.is_empty() {
                return Err(format!(
                    "{} has rows that {} lacks: {own:?}",
                    standby.name(),
                    leader.name()
                ));
            }
        }
        Ok(())
    }

    pub(crate) fn summary(&self) -> String {
        self.summary.table()
    }

    /// Saves the logs, the history and the acknowledged rows for debugging. Returns the directory.
    pub(crate) fn keep(&mut self, fault: &str) -> PathBuf {
        self.collect();
        let folder = std::env::temp_dir().join(format!("howdah-chaos-{}", clock::wall().0));
        fs::create_dir_all(&folder).unwrap();
        let wall = |moment: Moment| {
            clock::wall().0 as f64 / 1000.0 - clock::now().since(moment).as_secs_f64()
        };
        let mut rows = String::from("id,node,timeline,sent,executed,acknowledged\n");
        for ack in &self.acks {
            let [sent, executed, acknowledged] =
                [ack.sent, ack.executed, ack.acknowledged].map(wall);
            let _ = writeln!(
                rows,
                "{},{},{},{sent:.3},{executed:.3},{acknowledged:.3}",
                ack.id, ack.node, ack.timeline
            );
        }
        fs::write(folder.join("acknowledged.csv"), rows).unwrap();
        fs::write(
            folder.join("history.txt"),
            format!("{}{fault}\n", self.history),
        )
        .unwrap();
        for container in self.field.containers() {
            let output = docker_output(&["logs", "-t", &container.full]);
            let path = folder.join(format!("{}.log", container.name));
            fs::write(path, [output.stdout, output.stderr].concat()).unwrap();
        }
        folder
    }
}

fn tell(early: &WritePeriod, late: &WritePeriod) -> String {
    format!(
        "{} on timeline {} until {:?}, {} on timeline {} from {:?}: {:?} too long",
        early.node,
        early.timeline,
        early.last.0,
        late.node,
        late.timeline,
        late.first.0,
        early.last.since(late.first)
    )
}

/// The name of the round's row in the table. A fault at the leader and at a standby get separate rows, because their outages differ greatly.
fn entry_name(strikes: &[InjectedFault]) -> String {
    match strikes {
        [one] if !one.fault.harm.strikes_a_member() => one.fault.harm.name().to_owned(),
        [one] if one.hits_leader => format!("{}: leader", one.fault.harm.name()),
        [one] => format!("{}: standby", one.fault.harm.name()),
        _ => "two at once".to_owned(),
    }
}

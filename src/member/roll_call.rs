//! Asks the listed members what they hold: before this member's node joins the store, when the core wants to know, and now and then beside the
//! loop. `member_state::opening` and `ha::election::best_copy` judge the answers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use howdah_core::cluster::Cluster;
use howdah_core::member_state::opening::{self, Blocker};
use howdah_core::member_state::{AWAY_TIMEOUT, MemberState, RollCall, poll_interval, successors};
use howdah_core::types::{MemberName, Moment, WallTime};
use howdah_support::clock;
use tokio::time::sleep;

/// How long a member may take to answer.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a running member asks.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often a member asks that waits for an operator.
const CONTRADICTED_INTERVAL: Duration = Duration::from_secs(1);

/// What a roll call needs from the host.
#[async_trait(?Send)]
pub trait ListedMembers {
    /// What this member holds.
    async fn own(&self) -> MemberState;
    /// What the member at this entry of the list holds, or `None` if it does not answer within `limit`.
    async fn ask(&self, host: &str, limit: Duration) -> Option<MemberState>;
    /// The addresses of the store's configured nodes, under every name that this member's copy of the store has for them.
    async fn nodes(&self) -> Vec<String>;
    /// Marks the data as left behind, and then sets this member's copy of the store aside.
    async fn give_way(&self) -> Result<(), String>;
    /// Whether an operator has asked this member to give way.
    async fn is_rejoin_requested(&self) -> bool;
    /// Notes that the claim of this store is disputed. It returns when that is durable, or the disk has not answered in time.
    async fn note_disputed(&self, identity: String);
    /// Notes that this member serves, without waiting for the disk.
    fn note_serving(&self, at: WallTime);
    /// Shows users why this member does not start.
    fn show(&self, blocker: &Blocker);
}

/// The list of members, and what they have answered lately.
pub struct Roll {
    members: Box<dyn ListedMembers>,
    host: String,
    others: Vec<String>,
    /// The last answers of members that are starting. Such a member may be too busy to answer every time.
    starting: RefCell<BTreeMap<String, (Moment, MemberState)>>,
    /// Whether each host that has been asked has ever answered.
    has_answered: RefCell<BTreeMap<String, bool>>,
    /// Since when every call has found a majority. Before that, the silence of a host may be this member's own lack of a network.
    majority_since: Cell<Option<Moment>>,
}

impl Roll {
    /// `host` is this member's entry in the list.
    #[must_use]
    pub fn new(members: Box<dyn ListedMembers>, host: String, others: Vec<String>) -> Roll {
        Roll {
            members,
            host,
            others,
            starting: RefCell::default(),
            has_answered: RefCell::default(),
            majority_since: Cell::default(),
        }
    }

    /// Asks all members in parallel, until their answers are `enough`.
    pub async fn call(&self, limit: Duration, enough: impl Fn(&RollCall) -> bool) -> RollCall {
        let mut roll = RollCall {
            host: self.host.clone(),
            own: self.members.own().await,
            others: self.others.iter().map(|it| (it.clone(), None)).collect(),
        };
        let has_majority = |roll: &RollCall| roll.is_majority(1 + roll.answers().count());
        let ask = async |at: usize| (at, self.members.ask(&self.others[at], limit).await);
        let mut answers: FuturesUnordered<_> = (0..self.others.len()).map(ask).collect();
        while !enough(&roll)
            && let Some((at, answer)) = answers.next().await
        {
            let mut has_answered = self.has_answered.borrow_mut();
            *has_answered.entry(self.others[at].clone()).or_default() |= answer.is_some();
            roll.others[at].1 = self.remember(&self.others[at], answer);
            if has_majority(&roll) && self.majority_since.get().is_none() {
                self.majority_since.set(Some(clock::now()));
            }
        }
        if answers.is_empty() && !has_majority(&roll) {
            self.majority_since.set(None);
        }
        roll
    }

    /// See [`howdah_core::ha::Observation::unheard`].
    pub(crate) fn unheard(&self, cluster: &Cluster) -> BTreeMap<MemberName, Moment> {
        let has_answered = self.has_answered.borrow();
        let since = |host: &str| {
            let is_silent = !has_answered.get(host)?;
            self.majority_since.get().filter(|_| is_silent)
        };
        let members = cluster.members.values();
        members
            .filter_map(|it| Some((it.name.clone(), since(it.api_host()?)?)))
            .collect()
    }

    fn remember(&self, host: &str, answer: Option<MemberState>) -> Option<MemberState> {
        let (mut starting, now) = (self.starting.borrow_mut(), clock::now());
        let Some(answer) = answer else {
            let last = starting.get(host);
            let last = last.filter(|(at, _)| now.since(*at) < AWAY_TIMEOUT / 2);
            return last.map(|(_, answer)| answer.clone());
        };
        match answer.has_served {
            true => starting.remove(host),
            false => starting.insert(host.to_owned(), (now, answer.clone())),
        };
        Some(answer)
    }

    /// Waits until this member may start its node of the embedded store.
    ///
    /// # Errors
    /// Fails if an outdated copy of the store cannot be set aside.
    pub async fn await_opening(&self) -> Result<(), String> {
        let mut began = clock::now();
        let mut shown = None;
        loop {
            let nodes = self.members.nodes().await;
            let roll = self
                .call(ANSWER_TIMEOUT, |roll| opening::is_settled(roll, &nodes))
                .await;
            self.take_notes(&roll).await;
            let Some(blocker) = opening::blocker(&roll, &nodes, clock::now().since(began)) else {
                return Ok(());
            };
            if shown.as_ref() != Some(&blocker) {
                self.members.show(&blocker);
            }
            match &blocker {
                Blocker::LeftBehind(_) => self.members.give_way().await?,
                it if it.is_contradiction() => {
                    match self.members.is_rejoin_requested().await {
                        true => self.members.give_way().await?,
                        false => sleep(CONTRADICTED_INTERVAL).await,
                    }
                    // A successor that falls silent may only be restarting.
                    if matches!(it, Blocker::SuccessorGoesOn(_)) {
                        began = clock::now();
                    }
                }
                _ => sleep(poll_interval(clock::now().since(began))).await,
            }
            shown = Some(blocker);
        }
    }

    /// Resolves when the other members show that this running member must stop.
    pub async fn contradicted(&self) -> Blocker {
        let mut contested_since = None;
        loop {
            tokio::time::sleep_until(clock::beat(RECHECK_INTERVAL)).await;
            let nodes = self.members.nodes().await;
            let roll = self.call(ANSWER_TIMEOUT, |_| false).await;
            self.take_notes(&roll).await;
            let now = clock::now();
            contested_since =
                successors::is_contested(&roll).then(|| contested_since.unwrap_or(now));
            let contested = now.since(contested_since.unwrap_or(now));
            if let Some(blocker) = opening::blocker_while_running(&roll, &nodes, contested) {
                return blocker;
            }
        }
    }

    async fn take_notes(&self, roll: &RollCall) {
        for identity in successors::newly_disputed(roll) {
            self.members.note_disputed(identity).await;
        }
        if roll.own.serves() {
            self.members.note_serving(clock::wall());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use howdah_core::cluster::Member;

    use super::*;

    /// The host `b` answers while this is true, and `c` never does.
    struct Network(Rc<Cell<bool>>);

    #[async_trait(?Send)]
    impl ListedMembers for Network {
        async fn own(&self) -> MemberState {
            MemberState::default()
        }
        async fn ask(&self, host: &str, _: Duration) -> Option<MemberState> {
            (host == "b" && self.0.get()).then(|| MemberState {
                has_served: true,
                ..MemberState::default()
            })
        }
        async fn nodes(&self) -> Vec<String> {
            Vec::new()
        }
        async fn give_way(&self) -> Result<(), String> {
            Ok(())
        }
        async fn is_rejoin_requested(&self) -> bool {
            false
        }
        async fn note_disputed(&self, _: String) {}
        fn note_serving(&self, _: WallTime) {}
        fn show(&self, _: &Blocker) {}
    }

    #[tokio::test]
    async fn a_hosts_silence_counts_only_while_a_majority_answers() {
        let is_up = Rc::new(Cell::new(false));
        let roll = Roll::new(
            Box::new(Network(is_up.clone())),
            "a".into(),
            vec!["b".into(), "c".into()],
        );
        let mut cluster = Cluster::default();
        for host in ["b", "c"] {
            let mut member = Member::unknown(MemberName::new(host).unwrap());
            member.api_url = Some(format!("https://{host}:8008/patroni"));
            cluster.members.insert(member.name.clone(), member);
        }
        let unheard = async |up| {
            is_up.set(up);
            roll.call(ANSWER_TIMEOUT, |_| false).await;
            Vec::from_iter(roll.unheard(&cluster))
        };
        for _ in 0..2 {
            assert_eq!(unheard(false).await, []);
            let connected = clock::now();
            let silent = unheard(true).await;
            assert!(
                matches!(&silent[..], [(name, since)] if name.as_str() == "c" && *since >= connected)
            );
            assert_eq!(unheard(true).await, silent);
        }
    }
}

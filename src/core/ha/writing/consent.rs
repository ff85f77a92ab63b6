//! Decides whether a member makes its promise to a leader that wants to continue without the store (`failsafe`).
//!
//! Refusing is always safe, because the leader then stops before its lease ends, as it does without failsafe mode. So the only question is which
//! member should lead. A leader that merely cannot reach the store keeps its place, since its clients still reach it. A leader that the store
//! contradicts does not: its pod was deleted, its token withdrawn or its user removed, so clients are not routed to it and it is not trusted. The
//! store that shows this to a member can also make another member the leader. Nor does a leader keep its place that fails its clients, or that an
//! operator wants replaced. It would step down if it had the store.

use crate::cluster::Cluster;
use crate::ha::decision::Why;
use crate::ha::eligibility::{Eligibility, Reason, Route};
use crate::types::{MemberName, PgState};

/// A leader's request for this member's promise.
#[derive(Debug, Clone, Copy)]
pub struct FailsafeRequest<'a> {
    pub leader: &'a MemberName,
    /// The API address that the leader gives for itself.
    pub api_url: &'a str,
    /// The store answers the leader but refuses all its reads.
    pub refused: bool,
    /// The leader fails its clients.
    pub cannot_serve: bool,
}

/// The member that receives the request, and its own view of the store.
#[derive(Debug, Clone, Copy)]
pub struct Recipient<'a> {
    pub me: &'a MemberName,
    /// This member's reasons that do not depend on the store ([`Eligibility::local`]).
    pub eligibility: &'a Eligibility,
    /// The cluster as the store has shown it within the last ttl.
    pub cluster: &'a Cluster,
    /// The store has answered this member since the leader asked.
    pub answers: bool,
    /// The store lists a member for as long as it exists, however long it is silent.
    pub lists_silent_members: bool,
    /// The cluster uses quorum commits, where a member that is no voter can be elected with the voters' help.
    pub is_quorum_mode: bool,
}

/// The evidence in the store against the leader that asks for a promise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Objection {
    /// Another member has the leader key.
    AnotherLeads(MemberName),
    /// The leader has been removed from the cluster, or another process has its name.
    Removed,
    /// The store refuses the leader but answers this member, which may lead instead.
    Refused,
    /// The leader fails its clients, and this member could serve them.
    CannotServe,
    /// An operator has asked for a failover to this member.
    FailoverRequested,
}

/// Returns why this member refuses its promise, or `None` if its view of the store shows nothing against the leader.
#[must_use]
pub fn objection(request: &FailsafeRequest<'_>, recipient: &Recipient<'_>) -> Option<Objection> {
    let cluster = recipient.cluster;
    if let Some(leader) = &cluster.leader
        && leader.name != *request.leader
    {
        return Some(Objection::AnotherLeads(leader.name.clone()));
    }
    let is_listed = || {
        let member = cluster.members.get(request.leader);
        member.is_some_and(|it| {
            it.api_url
                .as_deref()
                .is_none_or(|url| url == request.api_url)
        })
    };
    if recipient.lists_silent_members && !is_listed() {
        return Some(Objection::Removed);
    }
    if !recipient.answers {
        return None;
    }
    if is_failover_requested(cluster, recipient.me)
        && could_serve(recipient)
        && recipient.eligibility.is_clear(Route::Failover)
    {
        return Some(Objection::FailoverRequested);
    }
    if request.cannot_serve && could_serve(recipient) && may_lead(recipient) {
        return Some(Objection::CannotServe);
    }
    (request.refused && may_lead(recipient)).then_some(Objection::Refused)
}

/// Whether an operator has asked for a failover to this member. A switchover does not count, because only the leader can make it lossless.
#[must_use]
pub fn is_failover_requested(cluster: &Cluster, to: &MemberName) -> bool {
    cluster.failover.as_ref().is_some_and(|it| {
        it.leader.is_none() && it.scheduled_at.is_none() && it.candidate.as_ref() == Some(to)
    })
}

fn could_serve(recipient: &Recipient<'_>) -> bool {
    let mine = recipient.cluster.members.get(recipient.me);
    // A former primary stays stopped until it has been compared with the leader, which may never answer. It starts once the key is free.
    let is_voter = recipient.cluster.sync.standbys.contains(recipient.me);
    mine.is_some_and(|it| {
        (it.state == Some(PgState::Running) || (is_voter && it.state == Some(PgState::Stopped)))
            && Eligibility::of_document(it).is_clear(Route::Election)
    })
}

/// Whether this member could replace the leader. Only then does it object, because a leader that the store refuses is better than none.
fn may_lead(recipient: &Recipient<'_>) -> bool {
    let sync = &recipient.cluster.sync;
    let is_electable = sync.leader.is_none()
        || sync.standbys.contains(recipient.me)
        || (recipient.is_quorum_mode && !sync.standbys.is_empty());
    let eligibility = recipient.eligibility.clone().with(
        Reason::NotSynchronous,
        (!is_electable).then_some(Why::NotSynchronous),
    );
    eligibility.bar(Route::Election).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Leader, Member, SyncState};
    use crate::types::Revision;

    fn name(text: &str) -> MemberName {
        MemberName::new(text).unwrap()
    }

    fn led_by(leader: &str) -> Cluster {
        Cluster {
            leader: Some(Leader {
                name: name(leader),
                revision: Revision(1),
                session: None,
            }),
            ..Cluster::default()
        }
    }

    /// The objection of member b to a request from leader a.
    fn said(
        cluster: &Cluster,
        refused: bool,
        change: impl Fn(&mut Recipient<'_>),
    ) -> Option<Objection> {
        let (leader, me, eligibility) = (name("a"), name("b"), Eligibility::default());
        let request = FailsafeRequest {
            cannot_serve: false,
            leader: &leader,
            api_url: "http://a/patroni",
            refused,
        };
        let mut recipient = Recipient {
            me: &me,
            eligibility: &eligibility,
            cluster,
            answers: true,
            lists_silent_members: false,
            is_quorum_mode: false,
        };
        change(&mut recipient);
        objection(&request, &recipient)
    }

    #[test]
    fn a_leader_that_hears_nothing_has_the_word_although_this_members_store_answers() {
        assert_eq!(said(&led_by("a"), false, |_| {}), None);
        // The leader key and the leader's member key have expired with its session.
        assert_eq!(said(&Cluster::default(), false, |_| {}), None);
    }

    #[test]
    fn one_that_the_store_refuses_has_it_only_where_the_store_answers_nobody() {
        assert_eq!(said(&led_by("a"), true, |_| {}), Some(Objection::Refused));
        assert_eq!(said(&led_by("a"), true, |it| it.answers = false), None);
    }

    #[test]
    fn a_leader_that_fails_its_clients_is_refused_only_by_a_member_that_could_serve_them() {
        let (leader, me, eligibility) = (name("a"), name("b"), Eligibility::default());
        let said = |answers, cannot_serve: Option<&str>| {
            let mine = Member {
                state: Some(PgState::Running),
                cannot_serve: cannot_serve.map(str::to_owned),
                ..Member::unknown(me.clone())
            };
            let cluster = Cluster {
                members: [(me.clone(), mine)].into(),
                ..Cluster::default()
            };
            let request = FailsafeRequest {
                leader: &leader,
                api_url: "http://a/patroni",
                refused: false,
                cannot_serve: true,
            };
            objection(
                &request,
                &Recipient {
                    me: &me,
                    eligibility: &eligibility,
                    cluster: &cluster,
                    answers,
                    lists_silent_members: false,
                    is_quorum_mode: false,
                },
            )
        };
        assert_eq!(said(true, None), Some(Objection::CannotServe));
        assert_eq!(said(false, None), None);
        assert_eq!(said(true, Some("no space")), None);
    }

    #[test]
    fn a_stopped_member_could_serve_only_if_commits_wait_for_it() {
        let (me, eligibility) = (name("b"), Eligibility::default());
        let could = |state, voter| {
            let mut cluster = led_by("a");
            cluster.sync.standbys = vec![name(voter)];
            cluster.members.insert(
                me.clone(),
                Member {
                    state: Some(state),
                    ..Member::unknown(me.clone())
                },
            );
            could_serve(&Recipient {
                me: &me,
                eligibility: &eligibility,
                cluster: &cluster,
                answers: true,
                lists_silent_members: false,
                is_quorum_mode: true,
            })
        };
        assert!(could(PgState::Stopped, "b"));
        assert!(!could(PgState::Stopped, "c") && !could(PgState::StartFailed, "b"));
    }

    #[test]
    fn a_requested_failover_ends_the_promises_and_a_switchover_does_not() {
        let asked = |leader| Cluster {
            members: [(
                name("b"),
                Member {
                    state: Some(PgState::Running),
                    ..Member::unknown(name("b"))
                },
            )]
            .into(),
            failover: Some(crate::cluster::FailoverRequest {
                revision: Revision(1),
                leader,
                candidate: Some(name("b")),
                scheduled_at: None,
                site: None,
            }),
            ..Cluster::default()
        };
        assert_eq!(
            said(&asked(None), false, |_| {}),
            Some(Objection::FailoverRequested)
        );
        assert_eq!(said(&asked(Some(name("a"))), false, |_| {}), None);
    }

    #[test]
    fn who_cannot_take_its_place_does_not_object() {
        let never = Eligibility::default().with(Reason::NoWatchdog, Some(Why::WatchdogUnusable));
        let (me, cluster) = (name("b"), led_by("a"));
        let leader = name("a");
        let request = FailsafeRequest {
            cannot_serve: false,
            leader: &leader,
            api_url: "http://a/patroni",
            refused: true,
        };
        let recipient = Recipient {
            me: &me,
            eligibility: &never,
            cluster: &cluster,
            answers: true,
            lists_silent_members: false,
            is_quorum_mode: false,
        };
        assert_eq!(objection(&request, &recipient), None);
        let synchronous = |standby: &str| Cluster {
            sync: SyncState {
                leader: Some(name("a")),
                standbys: vec![name(standby)],
                ..SyncState::default()
            },
            ..led_by("a")
        };
        assert_eq!(said(&synchronous("c"), true, |_| {}), None);
        assert_eq!(
            said(&synchronous("b"), true, |_| {}),
            Some(Objection::Refused)
        );
    }

    #[test]
    fn where_members_are_listed_for_as_long_as_they_exist_an_absent_leader_was_removed() {
        let pods = |it: &mut Recipient<'_>| it.lists_silent_members = true;
        assert_eq!(said(&led_by("a"), false, pods), Some(Objection::Removed));
        let mut cluster = led_by("a");
        let mut member = super::super::failsafe::as_member(&crate::ha::observation::Promise {
            leader: name("a"),
            conn_url: "postgres://a".to_owned(),
            api_url: "http://a/patroni".to_owned(),
            until: crate::types::Moment(std::time::Duration::ZERO),
        });
        cluster.members.insert(name("a"), member.clone());
        assert_eq!(said(&cluster, false, pods), None);
        // A new pod has the leader's name.
        member.api_url = Some("http://elsewhere/patroni".to_owned());
        cluster.members.insert(name("a"), member);
        assert_eq!(said(&cluster, false, pods), Some(Objection::Removed));
    }

    #[test]
    fn whoever_was_superseded_is_told_by_whom() {
        let other = Some(Objection::AnotherLeads(name("c")));
        assert_eq!(said(&led_by("c"), false, |_| {}), other);
    }
}

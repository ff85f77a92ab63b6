//! Decides when a callback is due, and with which role (spec/postgres-management.md §13, §6.3; spec/ha.md §5.14). Each event is reported once,
//! whichever intermediate states the loop observes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::cluster::wire;
use howdah_core::mutex::lock;
use howdah_core::types::Role;
use howdah_postgres::process::hooks::{Callbacks, Event};

use super::plan::Plan;

/// How long the `on_role_change` of a start waits for its `on_start`. Then the two run side by side.
const START_CALLBACK_TIMEOUT: Duration = Duration::from_secs(30);

/// The callback that is due, if any: the event and the role to pass to it.
pub(in crate::host) type DueCallback = Option<(Event, Role)>;

/// What has been reported to the callbacks so far.
#[derive(Debug)]
pub(in crate::host) struct CallbackState {
    /// A callback other than `on_reload` has been due. From then on, a change of role triggers `on_role_change`.
    called: bool,
    /// The role that the callbacks know. Before the first call, it is the observed role.
    role: Role,
    /// The event that is due once the server is seen running, because it was found running or its start was not awaited.
    pending: Option<Event>,
    /// A new cluster's first call waits until this node leads it (spec/postgres-management.md §7.5).
    is_new: bool,
    /// The server is being started as the primary after a clean shutdown. Patroni would promote it, and scripts rely on that `on_role_change`.
    resumes: bool,
}

impl CallbackState {
    fn new() -> Self {
        CallbackState {
            called: false,
            role: Role::Uninitialized,
            pending: Some(Event::OnStart),
            is_new: false,
            resumes: false,
        }
    }

    fn call(&mut self, event: Event, role: Role) -> DueCallback {
        self.role = match role {
            Role::Promoted => Role::Primary,
            Role::Primary
            | Role::StandbyLeader
            | Role::Replica
            | Role::Demoted
            | Role::Uninitialized => role,
        };
        self.called |= event != Event::OnReload;
        self.resumes &=
            self.role == Role::Primary && matches!(event, Event::OnStart | Event::OnReload);
        Some((event, self.role))
    }

    /// Records the role that the server had before a job began, unless a callback has already reported one.
    pub(in crate::host) fn taken(&mut self, observed: Role) {
        if !self.called {
            self.role = observed;
        }
    }

    /// Records that a job is starting the stopped server. `event` is due when the job is done, or later when the server is seen running.
    pub(in crate::host) fn starting(&mut self, event: Event) {
        self.pending = Some(event);
        self.is_new = false;
    }

    /// Records that a job is starting a primary that was shut down cleanly.
    pub(in crate::host) fn resuming(&mut self) {
        self.resumes = true;
    }

    /// Records that the `on_start` of such a primary has had its time.
    fn resumed(&mut self) -> DueCallback {
        self.resumes.then_some(())?;
        self.call(Event::OnRoleChange, Role::Primary)
    }

    /// Records that this member is creating a new cluster.
    pub(in crate::host) fn created(&mut self) {
        self.pending = Some(Event::OnStart);
        self.is_new = true;
    }

    /// Records that a job has started the server as a primary.
    pub(in crate::host) fn started_primary(&mut self) -> DueCallback {
        self.pending = None;
        self.call(Event::OnStart, Role::Primary)
    }

    /// Records that a restart is done. The role is unchanged.
    pub(in crate::host) fn restarted(&mut self) -> DueCallback {
        self.pending = None;
        self.call(Event::OnRestart, self.role)
    }

    /// Records that the server was given an upstream, in `role`. A changed role triggers `on_role_change`, even if the start did not complete.
    /// Otherwise `event` is due if `done` is set.
    pub(in crate::host) fn followed(
        &mut self,
        role: Role,
        event: Event,
        done: bool,
    ) -> DueCallback {
        if self.called && self.changes_to(role) {
            self.pending = None;
            return self.call(Event::OnRoleChange, role);
        }
        if !done {
            return None;
        }
        if event != Event::OnReload {
            self.pending = None;
        }
        self.call(event, role)
    }

    fn changes_to(&self, role: Role) -> bool {
        match self.role {
            Role::Primary | Role::Promoted | Role::Demoted => true,
            Role::Replica => role == Role::StandbyLeader,
            Role::StandbyLeader => role == Role::Replica,
            Role::Uninitialized => false,
        }
    }

    /// Records that the server was told to leave recovery.
    pub(in crate::host) fn promoted(&mut self) -> DueCallback {
        self.pending = None;
        self.call(Event::OnRoleChange, Role::Primary)
    }

    /// Records that the agent has stopped the server.
    pub(in crate::host) fn stopped(&mut self) -> DueCallback {
        self.pending = None;
        self.call(Event::OnStop, self.role)
    }

    /// Records that the leader key was given up while the server was shutting down (spec/postgres-management.md §4.2).
    pub(in crate::host) fn released_leader_key(&mut self) {
        if self.role == Role::Primary {
            self.role = Role::Demoted;
        }
    }

    /// Records that the leader's server could not be started and the key is given up (spec/ha.md §5.5).
    pub(in crate::host) fn failed_to_lead(&mut self) -> DueCallback {
        let led = matches!(self.role, Role::Primary | Role::StandbyLeader);
        (self.called && led).then_some(())?;
        self.call(Event::OnRoleChange, Role::Demoted)
    }

    /// Records that the data directory was replaced, so the previous role does not apply.
    pub(in crate::host) fn replaced(&mut self) {
        self.role = Role::Uninitialized;
        self.is_new = false;
    }

    /// Records that the configuration was reloaded.
    pub(in crate::host) fn reloaded(&mut self, observed: Role) -> DueCallback {
        self.taken(observed);
        self.call(Event::OnReload, self.role)
    }

    /// Records that the server runs in the `observed` role and no job is running.
    pub(in crate::host) fn runs_as(&mut self, observed: Role, leads: bool) -> DueCallback {
        if let Some(event) = self.pending {
            if self.is_new && !leads {
                return None;
            }
            self.is_new = false;
            self.pending = None;
            return self.call(event, observed);
        }
        let changed = matches!(
            (self.role, observed),
            (Role::Replica, Role::StandbyLeader)
                | (Role::StandbyLeader, Role::Replica)
                | (Role::Replica | Role::StandbyLeader, Role::Primary)
        );
        (self.called && changed).then_some(())?;
        self.call(Event::OnRoleChange, observed)
    }
}

/// Runs the callbacks that are due. Clones share their state, so the loop and its jobs report consistently.
#[derive(Debug, Clone)]
pub(in crate::host) struct CallbackRunner {
    known: Arc<Mutex<CallbackState>>,
    callbacks: Arc<Callbacks>,
}

impl CallbackRunner {
    /// Creates a runner that has reported nothing yet. Needs a running tokio runtime.
    pub(in crate::host) fn new() -> Self {
        CallbackRunner {
            known: Arc::new(Mutex::new(CallbackState::new())),
            callbacks: Arc::new(Callbacks::new()),
        }
    }

    /// Records an event with `happened`, and runs the callback that is due, if one is configured.
    pub(in crate::host) fn run_callback(
        &self,
        plan: &Plan,
        happened: impl FnOnce(&mut CallbackState) -> DueCallback,
    ) {
        let due = happened(&mut self.known());
        let Some((event, role)) = due else { return };
        self.call(plan, event, role, false);
        if event == Event::OnStart && self.known().resumes {
            let (runner, plan) = (self.clone(), plan.clone());
            tokio::spawn(async move {
                let _is_late =
                    tokio::time::timeout(START_CALLBACK_TIMEOUT, runner.callbacks.finished()).await;
                let due = runner.known().resumed();
                if let Some((event, role)) = due {
                    runner.call(&plan, event, role, true);
                }
            });
        }
    }

    fn call(&self, plan: &Plan, event: Event, role: Role, runs_beside: bool) {
        let callbacks = &plan.effective.callbacks;
        let command = match event {
            Event::OnStart => &callbacks.on_start,
            Event::OnStop => &callbacks.on_stop,
            Event::OnRestart => &callbacks.on_restart,
            Event::OnReload => &callbacks.on_reload,
            Event::OnRoleChange => &callbacks.on_role_change,
        };
        let Some(command) = command else { return };
        let role = wire::role_text(role);
        if let Err(error) =
            self.callbacks
                .call_beside(runs_beside, command, event, role, &plan.scope)
        {
            tracing::error!("postgresql.callbacks.{}: {error}", event.as_str());
        }
    }

    /// Locks the state, for changes that trigger no callback by themselves.
    pub(in crate::host) fn known(&self) -> std::sync::MutexGuard<'_, CallbackState> {
        lock(&self.known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server found running in this role.
    fn attached(role: Role) -> CallbackState {
        let mut tracker = CallbackState::new();
        assert_eq!(tracker.runs_as(role, false), Some((Event::OnStart, role)));
        tracker
    }

    #[test]
    fn a_server_found_running_is_told_once() {
        let mut tracker = attached(Role::Replica);
        assert_eq!(tracker.runs_as(Role::Replica, false), None);
        // No callback for an outdated sample, or for a change of role that only a job can make.
        let mut tracker = attached(Role::Primary);
        assert_eq!(tracker.runs_as(Role::Replica, false), None);
    }

    #[test]
    fn a_new_cluster_is_told_once_this_node_leads_it() {
        let mut tracker = CallbackState::new();
        tracker.taken(Role::Uninitialized);
        tracker.created();
        assert_eq!(tracker.runs_as(Role::Primary, false), None);
        assert_eq!(
            tracker.runs_as(Role::Primary, true),
            Some((Event::OnStart, Role::Primary))
        );
        assert_eq!(tracker.runs_as(Role::Primary, true), None);
    }

    #[test]
    fn a_member_whose_bootstrap_failed_is_told_of_its_start_as_a_replica() {
        let mut tracker = CallbackState::new();
        tracker.created();
        // Another member has created the cluster meanwhile; the start here is not awaited.
        tracker.starting(Event::OnStart);
        assert_eq!(
            tracker.runs_as(Role::Replica, false),
            Some((Event::OnStart, Role::Replica))
        );
    }

    #[test]
    fn a_switchover_is_told_on_both_sides() {
        let mut old = attached(Role::Primary);
        old.taken(Role::Primary);
        assert_eq!(old.stopped(), Some((Event::OnStop, Role::Primary)));
        // Meanwhile the loop has seen it as demoted and as replica; that does not matter.
        old.taken(Role::Replica);
        old.starting(Event::OnStart);
        assert_eq!(
            old.followed(Role::Replica, Event::OnStart, true),
            Some((Event::OnRoleChange, Role::Replica))
        );
        assert_eq!(old.runs_as(Role::Replica, false), None);

        let mut new = attached(Role::Replica);
        new.taken(Role::Replica);
        assert_eq!(new.promoted(), Some((Event::OnRoleChange, Role::Primary)));
        assert_eq!(new.runs_as(Role::Primary, true), None);
    }

    #[test]
    fn a_key_that_is_given_away_early_demotes_before_the_stop_is_over() {
        let mut tracker = attached(Role::Primary);
        tracker.released_leader_key();
        assert_eq!(tracker.stopped(), Some((Event::OnStop, Role::Demoted)));
        assert_eq!(
            tracker.followed(Role::Replica, Event::OnStart, true),
            Some((Event::OnRoleChange, Role::Replica))
        );
    }

    #[test]
    fn a_leader_that_failed_to_start_is_told_that_it_is_demoted_once() {
        let mut tracker = attached(Role::Primary);
        tracker.starting(Event::OnStart);
        assert_eq!(
            tracker.failed_to_lead(),
            Some((Event::OnRoleChange, Role::Demoted))
        );
        assert_eq!(tracker.failed_to_lead(), None);
        // The start as a standby does not complete either. The change of role is still reported, once.
        tracker.starting(Event::OnStart);
        assert_eq!(
            tracker.followed(Role::Replica, Event::OnStart, false),
            Some((Event::OnRoleChange, Role::Replica))
        );
        tracker.starting(Event::OnStart);
        assert_eq!(
            tracker.followed(Role::Replica, Event::OnStart, true),
            Some((Event::OnStart, Role::Replica))
        );
    }

    #[test]
    fn a_standby_leader_comes_and_goes() {
        let mut tracker = attached(Role::Replica);
        assert_eq!(
            tracker.followed(Role::StandbyLeader, Event::OnReload, true),
            Some((Event::OnRoleChange, Role::StandbyLeader))
        );
        assert_eq!(tracker.runs_as(Role::StandbyLeader, true), None);
        // The upstream stays the same, and only the role changes.
        assert_eq!(
            tracker.runs_as(Role::Replica, false),
            Some((Event::OnRoleChange, Role::Replica))
        );
        assert_eq!(
            tracker.followed(Role::Replica, Event::OnReload, true),
            Some((Event::OnReload, Role::Replica))
        );
    }

    #[test]
    fn a_start_that_is_not_awaited_is_told_when_the_server_runs() {
        let mut tracker = attached(Role::Replica);
        assert_eq!(tracker.stopped(), Some((Event::OnStop, Role::Replica)));
        tracker.starting(Event::OnStart);
        assert_eq!(tracker.followed(Role::Replica, Event::OnStart, false), None);
        assert_eq!(
            tracker.runs_as(Role::Replica, false),
            Some((Event::OnStart, Role::Replica))
        );
        tracker.starting(Event::OnRestart);
        assert_eq!(tracker.restarted(), Some((Event::OnRestart, Role::Replica)));
    }

    #[test]
    fn a_copy_begins_without_a_role() {
        let mut tracker = attached(Role::Primary);
        assert_eq!(tracker.stopped(), Some((Event::OnStop, Role::Primary)));
        tracker.replaced();
        assert_eq!(
            tracker.followed(Role::Replica, Event::OnStart, true),
            Some((Event::OnStart, Role::Replica))
        );
    }

    #[test]
    fn before_the_first_call_nothing_has_changed() {
        let mut tracker = CallbackState::new();
        tracker.taken(Role::Demoted);
        assert_eq!(
            tracker.followed(Role::Replica, Event::OnStart, true),
            Some((Event::OnStart, Role::Replica))
        );
    }
}

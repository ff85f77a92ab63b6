//! What the loop needs from the local PostgreSQL and from the process that it runs in. Configuration, files and SQL lie behind this interface.
//!
//! A call that waits keeps within [`Agent::budget`], so that the loop can stop PostgreSQL before the lease ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::cluster::{Cluster, History, Member, Status};
use howdah_core::ha::Why;
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::{
    Local, Observation, Outcome, PrimaryProbe, Process, StandbyNames, Upstream,
};
use howdah_core::types::{Lsn, MemberName, Moment, PgState, Revision, Role, Timeline};

use crate::agent::Agent;
use crate::agent::instance::Lifecycle;
use crate::agent::job::Assignment;

#[expect(async_fn_in_trait, reason = "the loop stays on one thread")]
pub trait Server {
    /// A request from a user or a peer.
    type Command;

    /// Waits for the next event. Dropping the future loses none.
    async fn event(&mut self) -> Event;
    /// Handles a command, or passes it to a method such as [`Agent::restart`]. Returns `true` if a turn is due.
    fn accept(&mut self, agent: &mut Agent, command: Self::Command) -> bool;
    fn notify(&mut self, agent: &Agent, notice: Notice<'_>);

    /// Reads the local configuration again.
    fn reload(&mut self, agent: &mut Agent);
    /// Calls [`Agent::configure`] if the cluster's dynamic configuration has changed.
    fn take_dynamic_configuration(&mut self, agent: &mut Agent, cluster: &Cluster);
    /// Whether an unchanged reason is logged once per `loop_wait`.
    fn logs_heartbeats(&self) -> bool;

    fn lifecycle(&mut self) -> &mut Lifecycle;
    /// Reads the data directory and finds the postmaster, and tells [`Server::lifecycle`] if that has changed.
    async fn look(&mut self, agent: &mut Agent) -> DirectoryProbe;
    /// Forgets the postmaster, which is gone, and everything that it had reported.
    fn forget_postmaster(&mut self);
    /// Whether the postmaster is suspended by SIGSTOP.
    fn is_suspended(&self) -> bool;
    /// Runs the status query, and keeps its result for [`Server::describe`].
    async fn sample(&mut self, agent: &Agent, limit: Duration) -> Result<(), SampleError>;
    /// Closes the connection for the status query, and forgets its last result.
    fn disconnect(&mut self);
    /// Reports what the last look and the last sample have found. The loop replaces `role`, `state` and `divergence`.
    async fn describe(&mut self, agent: &mut Agent, process: Process) -> Local;
    fn check_results(&mut self, agent: &mut Agent) -> CheckResults;
    /// When this server was last seen to receive a message from a standby's WAL receiver.
    fn standbys_heard(&self) -> Option<Moment>;

    /// Prepares the settings for the server that this job starts.
    async fn prepare_settings(&mut self, agent: &mut Agent, job: &Job);
    /// Runs [`Assignment::run`] beside the loop.
    fn start_job(&mut self, agent: &Agent, assignment: Assignment, obs: &Observation);
    /// Takes note of the job that has just ended. Returns whether a postmaster runs.
    fn settle_job(&mut self, agent: &mut Agent) -> bool;

    /// Points a running standby at another upstream.
    async fn follow(&mut self, agent: &mut Agent, upstream: &Upstream);
    /// Writes `synchronous_standby_names` and waits briefly for a running server to apply it.
    async fn set_synchronous_names(&mut self, agent: &Agent, names: StandbyNames) -> Outcome;
    /// Records with the data that it belongs to a cluster ([`LeftServer::was_in_a_cluster`]). `upkeep` does that too.
    async fn record_membership(&mut self, agent: &Agent);
    /// Lets clients write, if the last decision allows it.
    async fn open_to_clients(&mut self, agent: &Agent);
    /// Writes the marker file, rewrites the configuration, and waits for the WAL receiver to exit. Members that learn of the receive stop rely on all
    /// three.
    async fn stop_receiving(&mut self, agent: &mut Agent, from: Revision) -> Outcome;
    /// Removes the receive stop's marker file. The core then chooses the upstream again.
    async fn resume_receiving(&mut self, agent: &Agent);
    /// Ends the leftover processes of a dead postmaster. Returns `false` if that takes too long.
    async fn kill_leftovers(&mut self, agent: &Agent) -> bool;
    /// Kills all remaining processes of PostgreSQL. Returns `true` if none of them can run its own code any more.
    async fn kill_remaining(&mut self, agent: &Agent) -> bool;
    /// Puts the data from before an upgrade back in place. Returns whether it did.
    async fn undo_upgrade(&mut self, agent: &Agent) -> bool;
    /// Looks for signs that the primary at this address has stopped.
    async fn probe_primary(
        &mut self,
        agent: &Agent,
        conn_url: &str,
        obs: &Observation,
    ) -> PrimaryProbe;

    /// The dynamic configuration in force, as the store holds it.
    fn config_text(&self) -> String;
    /// Builds this primary's history document, and records in the data that this member has opened the timeline.
    async fn history(&mut self, agent: &Agent, obs: &Observation) -> Option<History>;
    /// The digest of the local WAL before `lsn`.
    async fn digest(&self, agent: &Agent, timeline: Timeline, lsn: Lsn) -> Option<u32>;
    /// The positions of the slots for a failsafe request, this member's own included.
    fn slot_positions(&self) -> BTreeMap<String, Lsn>;
    /// Updates the slots and the unarchived WAL in the published `status`. With `keeps_slots`, only this member's own slot moves.
    fn complete_status(
        &mut self,
        agent: &Agent,
        obs: &Observation,
        status: &mut Status,
        keeps_slots: bool,
    );
    /// The parts of the member document that the loop does not know.
    fn document(&self, agent: &Agent) -> Member;
    /// The members that say that they stream from this server, and have no connection to it.
    fn disconnected(&self, agent: &Agent, obs: &Observation) -> BTreeSet<MemberName>;
    /// Publishes the view that the API answers from.
    fn publish_view(&mut self, agent: &Agent, obs: &Observation, why: &Why);
    /// Does the work of a turn that needs no decision, such as slots, the checkpoint after a promotion, and the cached configuration.
    async fn upkeep(&mut self, agent: &mut Agent, obs: &mut Observation);
}

/// The server that an earlier agent may have left running, before this agent's first turn.
#[expect(async_fn_in_trait, reason = "the loop stays on one thread")]
pub trait LeftServer {
    /// Whether an agent has cached a dynamic configuration with the data.
    fn was_in_a_cluster(&self) -> bool;
    fn runs(&self) -> bool;
    /// Whether recovery is configured.
    fn is_standby(&self) -> bool;
    /// Whether the standby was told to leave recovery.
    fn is_promoting(&self) -> bool;
    /// Stops the server with a fast shutdown, which becomes an immediate one after `limit`.
    async fn stop(&self, limit: Duration) -> Result<(), String>;
}

/// What wakes the loop from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// SIGTERM, SIGINT or SIGQUIT asks the agent to shut down.
    Stop,
    /// SIGHUP.
    Reload,
    /// The postmaster is gone.
    PostmasterExit,
    /// The state of logins has changed, or a member's address may have.
    Changed,
}

/// What the loop reports as it happens, for the API, callbacks and the supervisor.
#[derive(Debug, Clone, Copy)]
pub enum Notice<'a> {
    /// The first uneventful wait since the last event has ended.
    Idle,
    Stopping,
    /// The agent is about to exit with a failure, for this reason.
    GivingUp(&'a str),
    /// The store has shown the document of this member's previous agent, which it did not at start-up.
    Predecessor(&'a Member),
    /// This snapshot is about to replace [`Agent::last_cluster`].
    Read(&'a Cluster),
    /// [`Agent::snapshot`] has changed between turns.
    Snapshot,
    /// A decision has replaced [`Agent::memory`].
    Decided,
    /// The store has accepted the member document that shows PostgreSQL in this state and role.
    Announced(PgState, Role),
    KeyTaken,
    KeyReleased,
    /// The lease is gone or PostgreSQL is being stopped. Health checks must not wait for the end of the turn.
    NotLeader,
    FailedToLead,
    /// Neither a postmaster nor a job is running.
    NotRunning,
    Killed,
}

/// What a look at the data directory has found.
#[derive(Debug, Clone, Copy)]
pub struct DirectoryProbe {
    /// The disk has answered at least once.
    pub seen: bool,
    pub has_postmaster: bool,
    /// The readiness of the postmaster, or `None` if it is still starting or there is none.
    pub readiness: Option<Readiness>,
    /// The standby was told to leave recovery, by this agent or an earlier one.
    pub promoting: bool,
}

/// How a start has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Accepting,
    /// The server is in recovery and accepts no connections until it is promoted (`hot_standby` is off).
    Standby,
    /// The server is shutting down.
    Stopping,
    /// The process has ended.
    Exited,
}

/// Why the status query has failed.
#[derive(Debug, Clone)]
pub struct SampleError {
    pub text: String,
    /// The server says that it does not accept connections yet.
    pub is_starting: bool,
    /// The server runs and answers, but rejects the query.
    pub is_refusal: bool,
}

/// The fields of [`Observation`] that checks beside the loop supply.
#[derive(Debug, Clone, Default)]
pub struct CheckResults {
    pub job_stalled_since: Option<Moment>,
    pub serving_problem: Option<String>,
    pub disk_hangs_since: Option<Moment>,
}

//! Freezes (SIGSTOP) the sessions whose commits wait for a standby, while the core says so (`ha::writing::isolation`). Other sessions go on reading.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::Lsn;
use howdah_postgres::Settings;
use howdah_postgres::process::{Postmaster, Process};
use howdah_postgres::sql::{Session, Target};
use rustix::process::Signal;
use tokio::task::JoinHandle;

use crate::host::{Agent, Host};

/// How soon a commit that begins to wait is frozen.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WAITING_SQL: &str =
    "SELECT pid FROM pg_catalog.pg_stat_activity WHERE wait_event = 'SyncRep'";

#[derive(Debug, Default)]
pub(in crate::host) struct FrozenCommits {
    task: Option<JoinHandle<()>>,
    /// The sessions that an earlier agent may have left frozen have been thawed.
    has_thawed_earlier: bool,
}

/// The frozen sessions. Dropping this thaws them.
#[derive(Default)]
struct Sessions(Vec<Process>);

impl Drop for Sessions {
    fn drop(&mut self) {
        for session in &self.0 {
            let _ = session.signal(Signal::CONT);
        }
    }
}

/// Whether a process title is that of a session whose commit waits: `… COMMIT waiting for 0/3000148`.
fn is_waiting(title: &str) -> bool {
    let position = title
        .rsplit_once(" waiting for ")
        .map(|(_, rest)| rest.trim_end_matches(['\0', ' ']));
    position.is_some_and(|it| it.parse::<Lsn>().is_ok())
}

/// The waiting sessions according to the server, for when `update_process_title` is off.
async fn waiting_by_query(
    settings: &Settings,
    session: &mut Option<Session>,
) -> Option<Vec<Process>> {
    if session.as_ref().is_none_or(Session::is_closed) {
        *session = Target::local(settings).connect().await.ok();
    }
    let rows = session.as_ref()?.simple(WAITING_SQL).await.ok()?;
    let pids = rows
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|pid| pid.parse().ok());
    Some(pids.filter_map(|pid| Process::open(pid).ok()?).collect())
}

async fn keep_frozen(settings: Settings, postmaster: Postmaster) {
    let (mut frozen, mut session) = (Sessions::default(), None);
    loop {
        // A session that has been told to end reports nothing to its client, and a shutdown waits for it.
        frozen.0.retain(|it| {
            it.is_alive() && !(it.is_told_to_end() && it.signal(Signal::CONT).is_ok())
        });
        // The titles need no free connection, and a server under load may have none.
        let mut waiting = postmaster.children_that(is_waiting);
        let asking =
            tokio::time::timeout(POLL_INTERVAL * 4, waiting_by_query(&settings, &mut session));
        waiting.extend(asking.await.ok().flatten().unwrap_or_default());
        for process in waiting {
            let is_new = !frozen.0.iter().any(|it| it.pid() == process.pid());
            if is_new && process.signal(Signal::STOP).is_ok() {
                frozen.0.push(process);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Host {
    /// Begins or ends the freeze, as the last decision says.
    pub(in crate::host) fn freeze_commits(&mut self, agent: &Agent) {
        let wanted = self
            .instance
            .postmaster
            .as_ref()
            .filter(|_| agent.memory.freezes_commits());
        let state = &mut self.frozen_commits;
        match (wanted, &state.task) {
            (Some(postmaster), None) => {
                tracing::warn!(
                    "this leader is isolated and may have been replaced: freezing the sessions with pending commits"
                );
                let settings = self.instance.plan().effective.settings.clone();
                state.task = Some(tokio::task::spawn_local(keep_frozen(
                    settings,
                    postmaster.clone(),
                )));
            }
            (None, Some(task)) => {
                task.abort();
                state.task = None;
            }
            (None, None)
                if agent.lead.is_held()
                    && !std::mem::replace(&mut state.has_thawed_earlier, true) =>
            {
                // A postmaster that is stopped itself was frozen by init.
                let postmaster = self
                    .instance
                    .postmaster
                    .as_ref()
                    .filter(|it| !it.is_stopped());
                return drop(postmaster.map(|it| Sessions(it.children_that(is_waiting))));
            }
            (Some(_), Some(_)) | (None, None) => return,
        }
        let is_isolated = state.task.is_some();
        self.view
            .send_modify(|view| Arc::make_mut(view).is_isolated = is_isolated);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_commit_counts_as_waiting() {
        assert!(is_waiting(
            "postgres: demo: app app 10.0.0.2(4242) COMMIT waiting for 0/3000148\0\0"
        ));
        assert!(!is_waiting(
            "postgres: demo: app app [local] UPDATE waiting"
        ));
        assert!(!is_waiting(
            "postgres: demo: startup waiting for 000000010000000000000003"
        ));
    }
}

//! `continue-alone` (not in Patroni): makes the member on this host the only voter of the embedded store, as the successor of lost members or as
//! a copy beside them.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use howdah_config::Config;
use howdah_config::dynamic::CACHE_FILE;
use howdah_config::inherited::{self, Inherited};
use howdah_core::cluster::{Cluster, ForkKind, Intent, wire};
use howdah_core::member_state::{Data, MemberState, RollCall, WalEnd};
use howdah_member::dcs::keys::Keys;
use howdah_member::dcs::{Document, Expect, Freshness, Write};
use howdah_member::roll_call::ANSWER_TIMEOUT;
use howdah_peers::roll_call::Caller;
use howdah_peers::{Client, ClientSettings};
use howdah_postgres::directory;
use howdah_stores::{AloneRequest, StoreDisk};
use serde_json::{Map, Value};

use super::{ClusterArgument, Done, Failure, Session, error, settings};

/// A running member takes the request well within this time.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// A member that has just started looks at its data directory well within this time.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct ContinueAlone {
    /// Make an independent copy of a cluster that still runs. This is the default on other hosts than the cluster's.
    #[arg(long, conflicts_with = "replaces")]
    copy: bool,
    /// Take the original's place, although the hosts are others or this cluster was made as a copy.
    #[arg(long)]
    replaces: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

impl Session<'_> {
    pub(super) async fn continue_alone(&mut self, arguments: ContinueAlone) -> Done {
        let config = settings::load(&self.arguments, None, self.environment)?;
        let Some(disk) =
            StoreDisk::of(&config).filter(|it| it.nodes().len() > 1 || config.production.is_some())
        else {
            return error(
                "this is not one of several nodes of the embedded store; run the command on the surviving member, with its configuration",
            );
        };
        let keys = Keys::new(
            &config.base_path(),
            config.citus.as_ref().map(|it| it.group),
        );
        let (stored, cluster) = disk.peek(keys.prefix()).map_err(|cause| {
            Failure::Error(format!("cannot read this member's Raft directory: {cause}"))
        })?;
        let is_presumed = (cluster.primaries.fork.as_ref()).is_some_and(|it| it.is_presumed);
        let settles = arguments.replaces || (arguments.copy && is_presumed);
        if settles && cluster.is_copy() && self.settle_copy(&arguments).await? {
            return Ok(());
        }
        let has_data = directory::major_version(&config.postgresql.data_dir).is_some();
        if !has_data {
            refuse_unless_all_are_empty(&config, stored.as_ref().map(|_| &cluster)).await?;
        }
        let own = refuse_unless_alone(&config, &disk).await?;
        let intent = match &stored {
            _ if arguments.replaces => Intent::Replace,
            _ if arguments.copy => Intent::Copy,
            Some(it)
                if (has_data || cluster.system_id().is_some())
                    && !disk.shares_host_with(&it.voters).await =>
            {
                Intent::PresumedCopy
            }
            Some(_) | None => Intent::Survive,
        };
        let dynamic = changed_configuration(&config, &cluster, intent);
        let position = match own.database().map(|it| it.end) {
            Some(WalEnd::At(timeline, lsn)) => {
                format!(", which ends at {lsn} on timeline {timeline}")
            }
            Some(WalEnd::Pending | WalEnd::Unknown) | None => String::new(),
        };
        self.screen.line(&match intent {
            Intent::Copy | Intent::PresumedCopy => describe_copy(&position, dynamic.as_ref()),
            _ if !has_data => "No member has a database. The store will continue with this member as its only voter.".to_owned(),
            Intent::Survive | Intent::Replace => format!(
                "The cluster will continue with this member's data{position}, and keeps its settings.\n\
                 Commits that only the other members had are lost. Unless this member was the leader, those may include acknowledged ones, \
                 even in a synchronous mode.\n\
                 If the other members are only cut off from this host, they still take writes, and there will be two primaries.\n\
                 For a drill or for staging, use --copy instead."
            ),
        })?;
        if intent == Intent::PresumedCopy {
            self.screen.line(
                "Until you pass --replaces or --copy, it keeps the WAL that it does not archive, up to a tenth of the volume.",
            )?;
        }
        if intent == Intent::Survive && cluster.is_copy() {
            self.screen.line(
                "This cluster was made as a copy, and stays one unless you pass --replaces.",
            )?;
        }
        if !arguments.force {
            let question = match intent {
                Intent::Copy | Intent::PresumedCopy => "Make this member a copy?",
                Intent::Survive | Intent::Replace => "Are the other members lost for good?",
            };
            self.screen.confirm_or(question, "Nothing was changed")?;
            refuse_unless_alone(&config, &disk).await?;
        }
        let request = AloneRequest {
            intent,
            prefix: Some(keys.prefix().to_owned()),
            config: dynamic.as_ref().map(wire::config_text),
        };
        disk.request_alone(&request).map_err(|it| unwritable(&it))?;
        self.screen.line(match is_picked_up(|| disk.is_alone_requested()).await {
            true => "This member is the only voter of the store. Add members by starting them with empty volumes.",
            false => "This member does not seem to run. It becomes the only voter of the store when it starts.",
        })
    }

    /// Turns a running copy into the original's successor, or confirms that it is a copy. Returns `false` if its store does not answer.
    async fn settle_copy(&mut self, arguments: &ContinueAlone) -> Result<bool, Failure> {
        let (cluster, group) = (None, None);
        let store = self
            .open_default(&ClusterArgument { cluster, group })
            .await?
            .store;
        let Ok(mut cluster) = store.load(Freshness::Latest).await else {
            return Ok(false);
        };
        let (effect, question) = match arguments.replaces {
            true => (
                "This copy will take the original's place, and keeps its members. It resumes the original's subscriptions, pg_cron jobs, archiving \
                 and backups. If the original still runs, both do all of that.",
                "Is the original lost for good?",
            ),
            false => (
                "This cluster will stay a copy, and discards the WAL that it has kept for the original's archive.",
                "Is this a copy?",
            ),
        };
        self.screen.line(effect)?;
        if !arguments.force {
            self.screen.confirm_or(question, "Nothing was changed")?;
        }
        let outcome = match (arguments.replaces, cluster.primaries.keeps_wal()) {
            (true, true) => {
                "This cluster has taken the original's place, and archives the WAL that it has kept."
            }
            (true, false) => {
                "This cluster has taken the original's place. Take a backup, because the archive may lack the WAL that it wrote as a copy."
            }
            (false, _) => "This cluster is a copy.",
        };
        let mut writes = Vec::new();
        if let Some(mut config) = cluster.config.filter(|_| arguments.replaces)
            && config.data.shift_remove(inherited::KEY).is_some()
        {
            writes.push((
                Document::Config,
                wire::config_text(&config.data),
                cluster.config_revision,
            ));
        }
        // The kind changes last, so that an interrupted command can be repeated.
        if let Some(fork) = &mut cluster.primaries.fork {
            match arguments.replaces {
                true => fork.kind = ForkKind::Successor,
                false => (fork.is_presumed, fork.has_dropped_wal) = (false, true),
            }
        }
        writes.push((
            Document::Primaries,
            wire::primaries_text(&cluster.primaries),
            cluster.primaries.revision,
        ));
        for (document, text, revision) in writes {
            if !matches!(
                store
                    .put(document, &text, Expect::unchanged(revision))
                    .await,
                Write::Done(_)
            ) {
                return error("the store has not confirmed the change; run the command again");
            }
        }
        self.screen.line(outcome)?;
        Ok(true)
    }
}

/// The dynamic configuration of the new store, unless it stays as it is.
fn changed_configuration(
    config: &Config,
    cluster: &Cluster,
    intent: Intent,
) -> Option<Map<String, Value>> {
    let cached = || {
        serde_json::from_slice(&std::fs::read(config.postgresql.data_dir.join(CACHE_FILE)).ok()?)
            .ok()
    };
    let stored = cluster.config.as_ref().map(|it| it.data.clone());
    let mut dynamic = stored
        .or_else(cached)
        .unwrap_or_else(|| config.bootstrap.dcs.clone());
    match intent {
        Intent::Survive => return None,
        Intent::Replace => drop(dynamic.shift_remove(inherited::KEY)?),
        Intent::Copy | Intent::PresumedCopy => {
            Inherited::list_all(config, &mut dynamic);
            inherited::keep_wal(&mut dynamic, intent == Intent::PresumedCopy);
            // Nobody would start the server of a paused cluster.
            dynamic.shift_remove("pause");
        }
    }
    Some(dynamic)
}

fn describe_copy(position: &str, dynamic: Option<&Map<String, Value>>) -> String {
    let commands = dynamic
        .map(Inherited::listed_in)
        .unwrap_or_default()
        .names();
    let commands = match commands.is_empty() {
        true => String::new(),
        false => format!("- It ignores the original's {}.\n", commands.join(", ")),
    };
    format!(
        "This member will become an independent copy of the cluster, with its data{position}. A copy leaves alone what the original uses:\n\
         - It disables all subscriptions and pg_cron jobs, and logs their names.\n\
         - It archives nothing in the original's stanza, and takes no backups until it has its own PATRONI_BACKUP_STANZA or repository.\n\
         {commands}\
         If this is the original cluster on renamed hosts, run `patronictl continue-alone --replaces`, instead or afterwards."
    )
}

pub(super) fn unwritable(cause: &std::io::Error) -> Failure {
    Failure::Error(format!(
        "cannot write to this member's Raft directory: {cause}"
    ))
}

/// Waits for the member to take a request, and returns whether it has.
pub(super) async fn is_picked_up(is_pending: impl Fn() -> bool) -> bool {
    let picked_up = async {
        while is_pending() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(PICKUP_TIMEOUT, picked_up)
        .await
        .is_ok()
}

/// Asks the listed members, including the one on this host. Returns `None` without a list.
pub(super) async fn call_roll(config: &Config) -> Result<Option<RollCall>, Failure> {
    let client = Client::new(&ClientSettings::for_daemon(config));
    let Some(caller) = Caller::of(config, client.map_err(|it| Failure::Error(it.to_string()))?)
    else {
        return Ok(None);
    };
    let others = join_all(
        caller
            .others
            .iter()
            .map(|it| once_read(|| caller.ask(it, ANSWER_TIMEOUT))),
    );
    let (own, others) = tokio::join!(caller.ask(&caller.host, ANSWER_TIMEOUT), others);
    Ok(Some(RollCall {
        host: caller.host,
        own: own.unwrap_or_default(),
        others: caller.others.into_iter().zip(others).collect(),
    }))
}

/// Repeats the question while the member has not looked at its data directory, so that an empty one does not count as a holder of data.
async fn once_read<F: Future<Output = Option<MemberState>>>(
    ask: impl Fn() -> F,
) -> Option<MemberState> {
    let mut answer = ask().await?;
    let repeating = async {
        while answer.data == Data::Unread {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some(later) = ask().await {
                answer = later;
            }
        }
    };
    // A member that has answered once is alive, and may have data unless it says otherwise.
    let _ = tokio::time::timeout(READ_TIMEOUT, repeating).await;
    Some(answer)
}

/// Fails if another member may have a database, which a member without one must not replace. `cluster` is from this member's store, if it has one.
async fn refuse_unless_all_are_empty(config: &Config, cluster: Option<&Cluster>) -> Done {
    let remedy = match call_roll(config).await? {
        Some(roll) => (roll
            .hosts(|it| it.is_none_or(|it| it.data != Data::Empty))
            .any())
        .map(|hosts| format!(". If {hosts} have none either, start them first")),
        None => cluster
            .is_none_or(|it| it.system_id().is_some())
            .then(String::new),
    };
    remedy.map_or(Ok(()), |remedy| {
        error(format!(
            "{} holds no database; run the command on a member that has one{remedy}",
            config.postgresql.data_dir.display()
        ))
    })
}

/// Fails if another member answers that has data or a vote. Returns what this member holds, as far as it says so.
async fn refuse_unless_alone(config: &Config, disk: &StoreDisk) -> Result<MemberState, Failure> {
    let (mut alive, roll) = tokio::join!(disk.voting_partners(), call_roll(config));
    let roll = roll?.unwrap_or_default();
    if alive.is_empty() {
        // A node that has not started yet may have a vote.
        let holds = |it: &MemberState| {
            it.data != Data::Empty || it.store.as_ref().is_some_and(|it| !it.is_open)
        };
        alive = roll.hosts(|it| it.is_some_and(holds)).0;
    }
    if !alive.is_empty() {
        return error(format!(
            "nothing was changed, because other members still answer: {}. If they are too few for a majority, keep the member with the newest \
             data running, stop the others, and run the command on that member",
            alive.join(", ")
        ));
    }
    if roll.own.store.as_ref().is_some_and(|it| it.is_current) {
        return error("nothing was changed, because the store has a majority");
    }
    Ok(roll.own)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_starting_member_is_judged_once_it_has_looked_at_its_data() {
        // The member is silent after its last answer.
        for (answers, expected) in [
            (
                vec![Data::Unread, Data::Unread, Data::Empty],
                Some(Data::Empty),
            ),
            (vec![Data::Unread], Some(Data::Unread)),
            (vec![], None),
        ] {
            let member_state = |data| MemberState {
                data,
                ..MemberState::default()
            };
            let answers = RefCell::new(answers.into_iter().map(member_state));
            let answer = once_read(|| std::future::ready(answers.borrow_mut().next())).await;
            assert_eq!(answer.map(|it| it.data), expected);
        }
    }
}

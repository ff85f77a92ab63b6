//! `continue-alone` (not in Patroni): makes the member on this host the only voter of the embedded store, after the others are lost for good.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use howdah_member::roll_call::ANSWER_TIMEOUT;

use super::{Done, Failure, Session, error, settings};
use crate::cluster::Intent;
use crate::config::Config;
use crate::holdings::{Data, Holdings, WalEnd};
use crate::peers::roll_call::Caller;
use crate::peers::{Client, ClientSettings};
use crate::postgres::directory;
use crate::stores::keys::Keys;
use crate::stores::{AloneRequest, StoreDisk};

/// A running member takes the request well within this time.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(15);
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
        let data_dir = &config.postgresql.data_dir;
        if directory::major_version(data_dir).is_none() {
            return error(format!(
                "{} holds no database; run the command on a member that has one",
                data_dir.display()
            ));
        }
        let own = refuse_unless_alone(&config, &disk).await?;
        let position = match own.as_ref().and_then(Holdings::database).map(|it| it.end) {
            Some(WalEnd::At(timeline, lsn)) => {
                format!(", which ends at {lsn} on timeline {timeline}")
            }
            Some(WalEnd::Pending | WalEnd::Unknown) | None => String::new(),
        };
        self.screen.line(&format!(
            "The cluster will continue with this member's data{position}, and keeps its settings.\n\
             Commits that only the other members had are lost. Unless this member was the leader, those may include acknowledged ones, \
             even in a synchronous mode.\n\
             If the other members are only cut off from this host, they still take writes, and there will be two primaries."
        ))?;
        if !arguments.force {
            self.screen.confirm_or(
                "Are the other members lost for good?",
                "Nothing was changed",
            )?;
            refuse_unless_alone(&config, &disk).await?;
        }
        let keys = Keys::new(
            &config.base_path(),
            config.citus.as_ref().map(|it| it.group),
        );
        let (stored, _) = disk.peek(keys.prefix()).map_err(|cause| {
            Failure::Error(format!("cannot read this member's Raft directory: {cause}"))
        })?;
        let intent = match &stored {
            _ if arguments.replaces => Intent::Replace,
            _ if arguments.copy => Intent::Copy,
            Some(it) if !disk.shares_host_with(&it.voters).await => Intent::Copy,
            Some(_) | None => Intent::Survive,
        };
        let prefix = Some(keys.prefix().to_owned());
        disk.request_alone(&AloneRequest { intent, prefix })
            .map_err(|cause| {
                Failure::Error(format!(
                    "cannot write to this member's Raft directory: {cause}"
                ))
            })?;
        let picked_up = async {
            while disk.is_alone_requested() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        self.screen.line(match tokio::time::timeout(PICKUP_TIMEOUT, picked_up).await {
            Ok(()) => "This member is the only voter of the store. Add members by starting them with empty volumes.",
            Err(_) => "This member does not seem to run. It becomes the only voter of the store when it starts.",
        })
    }
}

/// Fails if another member answers that has data or a copy of the store. Returns what this member holds, if it says so.
async fn refuse_unless_alone(
    config: &Config,
    disk: &StoreDisk,
) -> Result<Option<Holdings>, Failure> {
    let client = Client::new(&ClientSettings::for_daemon(config));
    let caller = Caller::of(config, client.map_err(|it| Failure::Error(it.to_string()))?);
    let mut alive = disk.partners_with_a_copy().await;
    let mut own = None;
    if let Some(caller) = caller {
        own = caller.ask(&caller.host, ANSWER_TIMEOUT).await;
        if alive.is_empty() {
            let answers = join_all(
                caller
                    .others
                    .iter()
                    .map(|it| caller.ask(it, ANSWER_TIMEOUT)),
            );
            let holds = |it: &Holdings| it.data != Data::Empty || it.store.is_some();
            let all = caller.others.iter().zip(answers.await);
            let holding = all.filter(|(_, answer)| answer.as_ref().is_some_and(holds));
            alive.extend(holding.map(|(host, _)| host.clone()));
        }
    }
    if !alive.is_empty() {
        return error(format!(
            "nothing was changed, because other members still answer: {}. If they are too few for a majority, keep the member with the newest \
             data running, stop the others, and run the command on that member",
            alive.join(", ")
        ));
    }
    if (own.as_ref().and_then(|it| it.store.as_ref())).is_some_and(|it| it.is_current) {
        return error("nothing was changed, because the store has a majority");
    }
    Ok(own)
}

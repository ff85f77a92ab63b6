//! The command line of `howdah cluster`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use howdah_config::{Fault, Faults, TEST_CLUSTER_MEMBERS};

use super::fault::{Target, duration};

#[derive(Debug, Parser)]
#[command(
    bin_name = "howdah cluster",
    about = "Runs a whole cluster on this machine, for tests; with a command, injects a fault into the running cluster",
    after_help = "PATRONI_RESTAPI_LISTEN is where the cluster accepts commands (port 8008).",
    args_conflicts_with_subcommands = true
)]
pub(super) struct Arguments {
    #[command(flatten)]
    pub(super) start: Start,
    #[command(subcommand)]
    pub(super) command: Option<Command>,
}

#[derive(Debug, Args)]
pub(super) struct Start {
    /// How many members the cluster has, 3 to 7 [default: 3].
    #[arg(long, value_parser = member_count)]
    members: Option<usize>,
    /// Keep the cluster in this directory, instead of a temporary one that is removed at the end.
    #[arg(long)]
    pub(super) directory: Option<PathBuf>,
    /// A PostgreSQL setting for all members.
    #[arg(short = 'c', value_name = "NAME=VALUE")]
    pub(super) settings: Vec<String>,
}

impl Start {
    pub(super) fn members(&self, given: &BTreeMap<String, String>) -> Result<usize, Faults> {
        let named = given.get(TEST_CLUSTER_MEMBERS).filter(|it| !it.is_empty());
        let fault = |reason| Faults(vec![Fault::new(TEST_CLUSTER_MEMBERS, reason)]);
        let named = named.map(|text| member_count(text).map_err(fault));
        Ok(self.members.or(named.transpose()?).unwrap_or(3))
    }
}

fn member_count(text: &str) -> Result<usize, String> {
    let count = text.parse().ok().filter(|count| (3..=7).contains(count));
    count.ok_or_else(|| {
        "must be a number from 3 to 7: with fewer members the store cannot survive the loss of one"
            .to_owned()
    })
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    #[command(flatten)]
    Request(Request),
    /// Run as a member or the router, and exit when the process `parent` does.
    #[command(hide = true)]
    Supervised { parent: i32, words: Vec<OsString> },
}

#[derive(Debug, Subcommand)]
pub(super) enum Request {
    /// Kill every process of a member, as when its container dies.
    Kill(FaultTarget),
    /// Freeze every process of a member, as when its machine stalls.
    Pause(FaultTarget),
    /// Cut a member off from the other members and from clients.
    Cut(FaultTarget),
    /// Delay everything that a member sends and receives.
    Slow {
        #[command(flatten)]
        target: FaultTarget,
        /// The delay in each direction [default: 100ms].
        #[arg(long, value_parser = duration, value_name = "TIME")]
        by: Option<Duration>,
    },
    /// Make every write of a member fail, as on a full disk.
    Fill(FaultTarget),
    /// Restart a member's PostgreSQL; with --for, shut the member down for that long.
    Restart(FaultTarget),
    /// Make another member the leader, as for maintenance.
    Switchover {
        /// The next leader; `leader` leaves the choice to the cluster.
        #[arg(default_value = "leader")]
        member: Target,
    },
    /// End all faults, and wait until the cluster is healthy.
    Heal,
    /// Show the role and the fault of each member, as JSON.
    Status,
}

#[derive(Debug, Args)]
pub(super) struct FaultTarget {
    /// `leader`, `replica`, or a name such as `member2`.
    #[arg(default_value = "leader")]
    pub(super) member: Target,
    /// How long the fault lasts, such as 500ms, 5s or 2min [default: 30s].
    #[arg(long = "for", value_parser = duration, value_name = "TIME")]
    pub(super) length: Option<Duration>,
}

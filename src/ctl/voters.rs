//! `voters` (not in Patroni): lists, adds and removes the voters of the embedded store. The store's leader decides whether a change is safe.

use clap::{Args, Subcommand};
use howdah_config::HostPort;
use howdah_stores::voters::{StoreNode, VoterChange};
use serde_json::{Value, json};

use super::table::{self, Format, column};
use super::{Done, Failure, Session};

/// The port of the embedded store where an address has none.
const DEFAULT_PORT: u16 = 2222;

#[derive(Debug, Args)]
pub(super) struct Voters {
    #[command(subcommand)]
    action: Option<Action>,
    /// Name of the cluster; `scope` of the configuration by default.
    #[arg(long, global = true)]
    cluster: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t, global = true)]
    format: Format,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the nodes of the store. This is the default.
    List,
    /// Give a running node a vote, and wait until it has it.
    Add(Address),
    /// Take a node's vote away, unless the store would lose its majority.
    Remove(Address),
}

#[derive(Debug, Args)]
struct Address {
    /// The node's host[:port], as in its raft.self_addr.
    address: String,
}

impl Address {
    fn with_port(&self) -> Result<String, Failure> {
        match self.address.parse::<HostPort>() {
            Ok(address) => Ok(address.or_port(DEFAULT_PORT).to_string()),
            Err(error) => Err(Failure::Usage("voters", error.to_string())),
        }
    }
}

impl Session<'_> {
    pub(super) async fn voters(&mut self, arguments: Voters) -> Done {
        let change = match &arguments.action {
            None | Some(Action::List) => None,
            Some(Action::Add(address)) => Some(VoterChange::Add(address.with_port()?)),
            Some(Action::Remove(address)) => Some(VoterChange::Remove(address.with_port()?)),
        };
        let store = self.open(arguments.cluster.as_deref(), None).await?.store;
        if let Some(change) = change {
            store.change_voters(change).await.map_err(Failure::Error)?;
        }
        let nodes = store.voters().await.map_err(Failure::Error)?;
        let columns = [column("Address"), column("Role"), column("State")];
        let rows: Vec<Vec<Value>> = nodes.iter().map(row).collect();
        self.screen
            .text(&table::render(&columns, &rows, arguments.format, "\t"))?;
        match arguments.format {
            Format::Pretty => self.screen.line(&summary(&nodes)),
            _ => Ok(()),
        }
    }
}

fn row(node: &StoreNode) -> Vec<Value> {
    let role = match (node.leads, node.votes) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "no vote",
    };
    let state = if node.answers {
        "running"
    } else {
        "unreachable"
    };
    vec![json!(node.address), json!(role), json!(state)]
}

/// Says how many more failures the store survives.
fn summary(nodes: &[StoreNode]) -> String {
    let voters = nodes.iter().filter(|node| node.votes);
    let (all, running) = (
        voters.clone().count(),
        voters.filter(|node| node.answers).count(),
    );
    let conclusion = match running.checked_sub(all / 2 + 1) {
        None => "The store has no majority.".to_owned(),
        Some(0) => "The store loses its majority if one of them stops.".to_owned(),
        Some(spare) => format!(
            "The store keeps working if {spare} of them fail{}.",
            if spare == 1 { "s" } else { "" }
        ),
    };
    format!("Running voters: {running} of {all}. {conclusion}")
}

//! `clients` (not in Patroni): which client is behind each connection of the members' routers.

use clap::Args;
use futures_util::future::join_all;
use howdah_core::cluster::Member;
use howdah_core::timestamps::iso_utc;
use howdah_core::types::WallTime;
use howdah_peers::Members;
use howdah_view::routers::clients::RoutedClient;
use hyper::Method;
use serde_json::{Value, json};

use super::check::ask;
use super::table::{self, Format, column};
use super::{ClusterArgument, Done, Session, error};

/// Where to find the clients that no member's router knows.
pub(super) const OTHER_CLIENTS: &str = "A standalone router logs its clients with PATRONI_LOG_LEVEL=DEBUG. A pooler has them in SHOW SERVERS and SHOW CLIENTS.";

#[derive(Debug, Args)]
pub(super) struct Clients {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Show the sessions, also closed ones, that PostgreSQL saw coming from this port (client_port, or %r in its log).
    #[arg(long)]
    port: Option<u16>,
    /// Show the last closed sessions too.
    #[arg(long)]
    all: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

impl Session<'_> {
    pub(super) async fn clients(&mut self, arguments: Clients) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let members = || view.cluster.members.values();
        let answers = join_all(members().map(|member| of_member(&peers, member))).await;
        let (mut found, mut failures) = (Vec::new(), Vec::new());
        for (member, answer) in members().zip(answers) {
            match answer {
                Ok(clients) => found.extend(clients.into_iter().map(|it| (&member.name, it))),
                Err(why) => {
                    failures.push(format!("the clients of {} are missing: {why}", member.name))
                }
            }
        }
        found.retain(|(_, it)| match arguments.port {
            Some(port) => it.seen_as.port() == port,
            None => arguments.all || it.closed.is_none(),
        });
        found.sort_by_key(|(_, it)| it.opened);
        let time = |millis| json!(iso_utc(WallTime(millis)));
        let rows = found.iter().map(|(router, it)| {
            let closed = it.closed.map_or(json!(""), time);
            vec![
                json!(it.client),
                json!(router.as_str()),
                json!(it.server),
                json!(it.seen_as),
                time(it.opened),
                closed,
            ]
        });
        let columns = ["Client", "Router", "Server", "Seen as", "Opened", "Closed"].map(column);
        let rows: Vec<Vec<Value>> = rows.collect();
        self.screen
            .text(&table::render(&columns, &rows, arguments.format, "\t"))?;
        if arguments.format == Format::Pretty {
            self.screen.line(OTHER_CLIENTS)?;
        }
        match failures.is_empty() {
            true => Ok(()),
            false => error(failures.join("; ")),
        }
    }
}

pub(super) async fn of_member(
    peers: &Members,
    member: &Member,
) -> Result<Vec<RoutedClient>, String> {
    let clients = ask(peers, member, Method::POST, "clients").await?;
    let clients = clients.ok_or("it runs Patroni, which keeps no list")?;
    serde_json::from_value(clients).map_err(|error| error.to_string())
}

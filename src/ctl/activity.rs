//! `activity` (not in Patroni): why an application hangs. This module asks a member, and `report` lays its answer out.

mod report;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use howdah_core::cluster::{Cluster, Member};
use howdah_peers::Members;
use howdah_support::json_text;
use howdah_support::printable::on_terminal;
use howdah_view::readings;
use howdah_view::routers::clients::RoutedClient;
use hyper::Method;
use serde::Serialize;

use super::members::{in_place, names_of};
use super::{ClusterArgument, Done, Failure, Session, Target, Watch, check, clients, error};

/// How long the routers may take to name their clients. A member that hangs must not hold up the rest.
const ROUTERS_TIMEOUT: Duration = Duration::from_millis(600);

#[derive(Debug, Args)]
pub(super) struct Activity {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// The member to show; the leader by default.
    #[arg(short, long)]
    member: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
    #[command(flatten)]
    watch: Watch,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Format {
    /// One screen.
    #[default]
    Pretty,
    /// One line of JSON, with every session.
    Json,
}

/// What is shown of one member.
#[derive(Debug, Serialize)]
struct Shown {
    member: String,
    #[serde(flatten)]
    activity: readings::Activity,
    /// The members whose routers have not named their clients.
    silent_routers: Vec<String>,
}

impl Session<'_> {
    pub(super) async fn activity(&mut self, arguments: Activity) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let pause = arguments.watch.pause();
        let live = pause.is_some() && self.screen.is_terminal && arguments.format == Format::Pretty;
        loop {
            let shown = self.look(&target, arguments.member.as_deref()).await;
            let text = match (shown, arguments.format) {
                (Ok(shown), Format::Pretty) => report::render(&shown, self.screen.width()),
                (Ok(shown), Format::Json) => json_text::render(&shown) + "\n",
                // A change of leader does not end the watch.
                (Err(Failure::Error(why)), _) if live => format!("Error: {}\n", on_terminal(&why)),
                (Err(Failure::Error(why)), _) if pause.is_some() => {
                    self.screen.complain(&format!("Error: {why}"));
                    String::new()
                }
                (Err(failure), _) => return Err(failure),
            };
            self.screen.text(&if live {
                in_place(&self.screen.top_of(&text))
            } else {
                text
            })?;
            match pause {
                None => return Ok(()),
                Some(pause) => tokio::time::sleep(pause).await,
            }
        }
    }

    async fn look(&self, target: &Target, name: Option<&str>) -> Result<Shown, Failure> {
        let view = self.load_or_diagnose(target).await?;
        let (cluster, peers) = (&view.cluster, target.peers(view.system_ids())?);
        let member = choose(cluster, name)?;
        let failure = |why: &str| Failure::Error(format!("{} is not shown: {why}", member.name));
        let (answer, (routed, silent_routers)) = tokio::join!(
            check::ask(&peers, member, Method::POST, "activity"),
            routed_to(member, cluster, &peers)
        );
        let answer = answer.map_err(|why| failure(&why))?;
        let answer = answer.ok_or_else(|| failure("it runs Patroni"))?;
        let mut activity: readings::Activity =
            serde_json::from_value(answer).map_err(|error| failure(&error.to_string()))?;
        for session in &mut activity.sessions {
            session.client = session.address.and_then(|it| routed.get(&it).cloned());
        }
        Ok(Shown {
            member: member.name.to_string(),
            activity,
            silent_routers,
        })
    }
}

fn choose<'a>(cluster: &'a Cluster, name: Option<&str>) -> Result<&'a Member, Failure> {
    let (found, problem) = match name {
        Some(name) => (
            cluster.members.values().find(|it| it.name.as_str() == name),
            format!("{name} is no running member"),
        ),
        None => (cluster.leader_member(), "nobody leads".to_owned()),
    };
    let names = names_of(cluster.members.values());
    found.map_or_else(
        || error(format!("{problem}; give --member one of: {names}")),
        Ok,
    )
}

/// The clients of the members' routers by the addresses that `server` sees, and the members that have not named theirs.
async fn routed_to(
    server: &Member,
    cluster: &Cluster,
    peers: &Members,
) -> (BTreeMap<SocketAddr, String>, Vec<String>) {
    let ours = cluster.members.values().filter(|it| it.instance.is_some());
    let asking = ours.map(async |member| {
        let answer = tokio::time::timeout(ROUTERS_TIMEOUT, clients::of_member(peers, member));
        (&member.name, answer.await.ok().and_then(Result::ok))
    });
    let (mut routed, mut silent) = (BTreeMap::new(), Vec::new());
    for (router, answer) in join_all(asking).await {
        let Some(clients) = answer else {
            silent.push(router.to_string());
            continue;
        };
        let is_there = |it: &RoutedClient| it.closed.is_none() && it.server == server.name.as_str();
        for it in clients.into_iter().filter(is_there) {
            let seen_as = SocketAddr::new(it.seen_as.ip().to_canonical(), it.seen_as.port());
            routed.insert(seen_as, format!("{} via {router}", it.client));
        }
    }
    (routed, silent)
}

//! `history`, `version`, `remove`.

use std::time::Duration;

use clap::Args;
use howdah_core::cluster::CONTRACT_VERSION;
use howdah_core::types::PgVersion;
use howdah_member::dcs::Write;
use howdah_support::build::VERSION;
use howdah_view::documents::Status;
use howdah_view::overview::Overview;
use howdah_view::topology;
use hyper::Method;
use serde_json::Value;

use super::actions::members_of;
use super::calls::call;
use super::table::{self, Format, column, numbers};
use super::{
    ClusterArgument, Done, Failure, GROUP_MISSING, Part, RoleChoice, Session, error, yaml,
};

#[derive(Debug, Args)]
pub(super) struct History {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Show why the leader changed, even if the output is not a terminal.
    #[arg(short, long)]
    extended: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

#[derive(Debug, Args)]
pub(super) struct Version {
    /// Name of the cluster.
    cluster: Option<String>,
    /// Members.
    members: Vec<String>,
    /// Citus group.
    #[arg(long)]
    group: Option<u32>,
}

#[derive(Debug, Args)]
pub(super) struct Remove {
    /// Name of the cluster.
    cluster: String,
    /// Citus group.
    #[arg(long)]
    group: Option<u32>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

impl Session<'_> {
    pub(super) async fn history(&mut self, arguments: History) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let mut columns = vec![
            numbers("TL"),
            numbers("LSN"),
            column("Reason"),
            column("Timestamp"),
            column("New Leader"),
        ];
        let cluster = target.load().await?.cluster;
        let mut rows = topology::history_rows(&cluster);
        for row in &mut rows {
            row.resize(columns.len(), Value::from(""));
        }
        let causes = topology::history_causes(&cluster);
        // Scripts expect exactly Patroni's five columns.
        let for_a_person = self.screen.is_terminal && arguments.format == Format::Pretty;
        if arguments.extended || (for_a_person && causes.iter().any(Option::is_some)) {
            columns.push(column("Cause"));
            for (row, cause) in rows.iter_mut().zip(causes) {
                row.push(cause.unwrap_or_default().into());
            }
        }
        let text = table::render(&columns, &rows, arguments.format, "\t");
        self.screen.text(&text)
    }

    pub(super) async fn show_config(&mut self, argument: ClusterArgument) -> Done {
        let target = self.open_default(&argument).await?;
        match target.load().await?.cluster.config {
            Some(config) => self.screen.exact_line(&yaml::document(&config.data.into())),
            None => Ok(()),
        }
    }

    pub(super) async fn version(&mut self, arguments: Version) -> Done {
        self.screen.line(&format!(
            "patronictl version {CONTRACT_VERSION} (Howdah {VERSION})"
        ))?;
        let Some(name) = &arguments.cluster else {
            return Ok(());
        };
        let target = self.open(Some(name), arguments.group).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        self.screen.line("")?;
        let mut ours = Vec::new();
        for member in members_of(&view, RoleChoice::Any) {
            let wanted = arguments.members.is_empty()
                || arguments
                    .members
                    .iter()
                    .any(|name| name == member.name.as_str());
            if !wanted || member.api_url.is_none() {
                continue;
            }
            let time_limit = Duration::from_secs(10);
            let answer = call(&peers, member, Method::GET, "patroni", None, time_limit).await;
            let line = match answer
                .map_err(|error| error.to_string())
                .and_then(|answer| versions(&answer.body))
            {
                Ok(versions) => {
                    let own = "overview?only=self";
                    let answer = call(&peers, member, Method::GET, own, None, time_limit).await;
                    let version = answer.ok().and_then(|it| howdah_version(&it.body));
                    ours.extend(version.map(|it| format!("{} runs Howdah {it}", member.name)));
                    format!("{}: {versions}", member.name)
                }
                Err(error) => format!("{}: failed to get version: {error}", member.name),
            };
            self.screen.line(&line)?;
        }
        // Scripts read the members' lines as Patroni prints them.
        ours.iter().for_each(|line| self.screen.complain(line));
        Ok(())
    }

    pub(super) async fn remove(&mut self, arguments: Remove) -> Done {
        let target = self.open(Some(&arguments.cluster), arguments.group).await?;
        if target.part == Part::Groups {
            return error(GROUP_MISSING);
        }
        let view = target.load().await?;
        let options = self.table_options(arguments.format);
        let text = super::members::render(&target, &view, options);
        self.screen.text(&text)?;
        if self
            .screen
            .ask("Please confirm the cluster name to remove", None)?
            != target.name
        {
            return error("Cluster names specified do not match");
        }
        let question = format!(
            "You are about to remove all information in DCS for {}, please type: \"Yes I am aware\"",
            target.name
        );
        if self.screen.ask(&question, None)? != "Yes I am aware" {
            return error("You did not exactly type \"Yes I am aware\"");
        }
        if let Some(leader) = &view.cluster.leader {
            let answer = self.screen.ask(
                "This cluster currently is healthy. Please specify the leader name to continue",
                None,
            )?;
            if answer != leader.name.as_str() {
                return error("You did not specify the current leader of the cluster");
            }
        }
        match target.store.delete_cluster().await {
            Write::Done(()) => Ok(()),
            Write::Refused(why) => {
                error(format!("the store refused to remove the cluster: {why:?}"))
            }
            Write::Unknown(why) => Err(Failure::from(why)),
        }
    }
}

/// Patroni has no overview.
fn howdah_version(body: &str) -> Option<String> {
    let own = serde_json::from_str::<Overview>(body).ok()?.members.pop()?;
    Some(own.figures?.howdah_version)
}

/// `Patroni 4.1.5 PostgreSQL 17.2`.
fn versions(body: &str) -> Result<String, String> {
    let status: Status = serde_json::from_str(body).map_err(|error| error.to_string())?;
    let patroni = status.patroni.version.ok_or("no version in its status")?;
    let server =
        (status.server_version).map(|it| format!(" PostgreSQL {}", PgVersion(it).release()));
    Ok(format!("Patroni {patroni}{}", server.unwrap_or_default()))
}

//! `move` (not in Patroni): moves a live server into a new cluster. `check` and `clean` talk to that server themselves. The leader does all the rest.

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use howdah_config::Config;
use howdah_config::import::Address;
use howdah_core::cluster::{Member, wire};
use howdah_core::moving::{DETACH_WARNING, Move, Phase, Route};
use howdah_core::secret::Secret;
use howdah_core::types::PgState;
use howdah_member::dcs::{Document, Expect, Write};
use howdah_member::move_report::{Status, fingerprint};
use howdah_moving::check::{self, ALL_WAYS, Here, SourceInventory, Way};
use howdah_moving::tools::Tools;
use howdah_moving::{LISTS_ALL, PREFIX, Source, fence};
use howdah_peers::Members;
use howdah_postgres::files::introspect;
use howdah_view::upgrade::Finding;
use hyper::Method;
use serde_json::{Value, json};

use super::backups::Leader;
use super::calls::{call, leader_first};
use super::{ClusterArgument, Done, Failure, Session, Target, error, settings};

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// A cutover reads all data on both sides before it begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long a failed cutover is watched, until one side takes writes. That may need a failover.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(super) struct Moving {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Say how a server can move in, and what would not move. It changes nothing, and needs no cluster.
    Check {
        #[command(flatten)]
        source: SourceArgument,
        /// Do not shorten lists.
        #[arg(long)]
        all: bool,
    },
    /// Show the phase, the progress, the lag, the WAL held at the source and the expected pause.
    Status(ClusterArgument),
    /// Verify the copy, close the source, and open this cluster.
    Cutover(Cutover),
    /// Give the move up, and leave the source as it was.
    Cancel(Cancel),
    /// End a move after its cutover.
    Finish(Finish),
    /// Take the objects of all moves off a server, if their cluster is gone. It opens no closed database.
    Clean(SourceArgument),
}

#[derive(Debug, Args)]
struct SourceArgument {
    /// The server, such as postgresql://admin@old/app; PATRONI_IMPORT_FROM by default. PGPASSWORD may hold the password.
    url: Option<String>,
}

#[derive(Debug, Args)]
struct Cutover {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Verify the copy and measure the pause, and leave the source open.
    #[arg(long)]
    check: bool,
    /// Open the source again if its last changes have not arrived after this long.
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0)]
    max_pause: f64,
    /// Open this cluster with the commits that it has, because the source is lost for good.
    #[arg(long, conflicts_with_all = ["check", "max_pause"])]
    without_source: bool,
    /// Do not shorten lists.
    #[arg(long)]
    all: bool,
    /// Do not ask for confirmation, and accept whatever differs.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct Cancel {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Open the copy as a database of its own, beside the source. This also works after the move was cancelled.
    #[arg(long)]
    open_copy: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct Finish {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Do not try to clean up the source, because it is gone.
    #[arg(long)]
    without_source: bool,
}

impl Session<'_> {
    pub(super) async fn moving(&mut self, arguments: Moving) -> Done {
        match arguments.action {
            Action::Check { source, all } => LISTS_ALL.scope(all, self.check_source(&source)).await,
            Action::Clean(source) => self.clean_source(&source).await,
            Action::Status(cluster) => self.move_status(&cluster).await,
            Action::Cutover(cutover) => self.cut_over(&cutover).await,
            Action::Cancel(cancel) if cancel.open_copy => self.open_copy(&cancel).await,
            Action::Cancel(Cancel { cluster, force, .. }) => {
                let target = self.open_default(&cluster).await?;
                if !force {
                    let question = format!(
                        "The new cluster {} will stay closed, and another move has to copy everything again. Cancel the move?",
                        target.name
                    );
                    self.screen.confirm_or(&question, "The move goes on")?;
                }
                self.cancel_move(&target).await?;
                self.screen
                    .line("The move is cancelled, and the source is as it was")
            }
            Action::Finish(Finish {
                cluster,
                without_source,
            }) => {
                let target = self.open_default(&cluster).await?;
                let action = if without_source { "abandon" } else { "finish" };
                self.request_action(&target, &json!({"action": action}))
                    .await?;
                self.screen.line("The move is finished. Remove PATRONI_IMPORT_FROM and PATRONI_IMPORT_FOLLOW from the members. With a repository, the first backup begins by itself: see `patronictl backup list`")
            }
        }
    }

    fn source_address(&self, argument: &SourceArgument) -> Result<(Config, Address), Failure> {
        let config = settings::load(&self.arguments, None, self.environment)?;
        let mut address = match (&argument.url, &config.bootstrap.import) {
            (Some(url), _) => {
                Address::parse(url).map_err(|why| Failure::Error(format!("the URL {why}")))?
            }
            (None, Some(import)) => import.from.clone(),
            (None, None) => {
                return error(
                    "give the server's URL, such as postgresql://admin@old/app, or set PATRONI_IMPORT_FROM",
                );
            }
        };
        let of_variable = self.environment.variables().remove("PGPASSWORD");
        address.password = address.password.or(of_variable.map(Secret::new));
        Ok((config, address))
    }

    async fn check_source(&mut self, argument: &SourceArgument) -> Done {
        let (config, address) = self.source_address(argument)?;
        let settings = (self.local_server)(&config);
        let version = introspect::usable_programs(&settings).await?;
        let name = config.move_name();
        let here = Here {
            settings: &settings,
            version,
            extensions: check::installed_extensions(&settings, version).await,
            is_production: true,
            name: name.as_deref(),
            names_at_source: &howdah_config::name_at_source::of_members(&config),
        };
        let wanted = match &config.bootstrap.import {
            Some(import) => import.databases.clone(),
            None => {
                let given = self
                    .environment
                    .variables()
                    .remove("PATRONI_IMPORT_DATABASES")
                    .unwrap_or_default();
                given
                    .split(',')
                    .map(str::trim)
                    .filter(|it| !it.is_empty())
                    .map(str::to_owned)
                    .collect()
            }
        };
        let mut inventory = SourceInventory::take(
            Tools::connect(&address, &settings).await?,
            &wanted,
            &here,
            ALL_WAYS,
        )
        .await?;
        if [Some(Route::Logical), None]
            .into_iter()
            .any(|way| !inventory.findings(way).any(|it| it.blocks))
        {
            howdah_moving::import::trial::load_schemas(&mut inventory, &settings, version).await;
        }
        let obstacles = |way: Way| inventory.findings(way).filter(|it| it.blocks).count();
        // The check of the physical route ends at these two obstacles, which are the hardest to remove.
        let fits = inventory.is_superuser && inventory.tools.version.major() == version.major();
        let ways = ALL_WAYS
            .iter()
            .copied()
            .filter(|way| fits || *way != Some(Route::Physical));
        let Some(best) = ways.min_by_key(|way| obstacles(*way)) else {
            return Ok(());
        };
        let title = |way: Way| {
            way.map_or("An import while nobody writes".to_owned(), |it| {
                format!("The {} route", it.name())
            })
        };
        self.screen.line(&format!(
            "{address} runs PostgreSQL {}, and this member {}",
            inventory.tools.version.major(),
            version.major()
        ))?;
        for way in ALL_WAYS.iter().copied().take_while(|way| *way != best) {
            self.screen
                .line(&format!("\n{} is not possible as things are:", title(way)))?;
            self.show_remedies(inventory.findings(way).filter(|it| it.blocks))?;
        }
        let conclusion = match (obstacles(best), best) {
            (0, Some(route)) => format!(
                "is possible: set PATRONI_IMPORT_FROM and PATRONI_IMPORT_FOLLOW={}",
                route.name()
            ),
            (0, None) => "is possible: set PATRONI_IMPORT_FROM".to_owned(),
            (_, _) => "is not possible as things are:".to_owned(),
        };
        self.screen
            .line(&format!("\n{} {conclusion}", title(best)))?;
        let databases = inventory.databases(best).into_iter();
        let databases: Vec<String> = databases
            .map(|it| format!("{} ({})", it.name, ByteSize(it.bytes)))
            .collect();
        let parameters: Vec<String> = inventory
            .parameters(best)
            .iter()
            .map(|(name, value)| format!("{name} = {value}"))
            .collect();
        for (what, names) in [
            ("Databases", databases),
            ("Settings taken over", parameters),
        ] {
            if !names.is_empty() {
                self.screen.line(&format!("{what}: {}", names.join(", ")))?;
            }
        }
        self.show_remedies(inventory.findings(best))?;
        if best == Some(Route::Physical) && obstacles(Some(Route::Logical)) > 0 {
            self.screen.line("\nThe logical route would need more:")?;
            let mut needs = inventory
                .findings(Some(Route::Logical))
                .filter(|it| it.blocks);
            needs.try_for_each(|it| self.screen.line(&format!("- {}", it.text)))?;
        }
        match obstacles(best) {
            0 => Ok(()),
            _ => error(format!("{address} cannot move in until that is done")),
        }
    }

    fn show_remedies<'a>(&mut self, mut findings: impl Iterator<Item = &'a Finding>) -> Done {
        findings.try_for_each(|it| {
            self.screen.line(&format!(
                "{}: {}",
                if it.blocks { "To do" } else { "Note" },
                it.text
            ))
        })
    }

    async fn clean_source(&mut self, argument: &SourceArgument) -> Done {
        let (_, address) = self.source_address(argument)?;
        let closed = fence::clean(&Source::new(&address)?, PREFIX, &[]).await?;
        if !closed.is_empty() {
            self.screen.line(&format!(
                "Note: these databases accept no connections, and were not looked at: {}",
                closed.join(", ")
            ))?;
        }
        self.screen.line(&format!("{address} is cleaned up"))
    }

    async fn move_status(&mut self, cluster: &ClusterArgument) -> Done {
        let target = self.open_default(cluster).await?;
        let view = target.load().await?;
        let (cluster, peers) = (&view.cluster, target.peers(view.system_ids())?);
        let record = cluster.config.as_ref().and_then(|it| Move::of(&it.data));
        let mut report = None;
        // Before the cluster has a leader, only the member that copies has something to say.
        for member in leader_first(cluster) {
            let theirs = report_of(&peers, member).await;
            if record.is_some() || theirs.as_ref().is_some_and(|it| it.activity.is_some()) {
                report = theirs;
                break;
            }
        }
        let phase = match &record {
            Some(record) => record.phase,
            None if report.is_some() => Phase::Copying,
            None => return error(format!("no move into {} is under way", target.name)),
        };
        let (has_answered, report) = (report.is_some(), report.unwrap_or_default());
        let megabytes = |bytes: Option<u64>| {
            bytes.map(|bytes| format!("{:.1} MB", bytes as f64 / f64::from(1 << 20)))
        };
        let copied = megabytes(report.copied_bytes).zip(megabytes(report.total_bytes));
        let rehearsed = report
            .rehearsed_seconds
            .filter(|_| phase == Phase::Following);
        let is_physical = record
            .as_ref()
            .is_some_and(|it| it.route == Route::Physical);
        let then = if is_physical {
            "promote the leader and open the ports"
        } else {
            "open the ports"
        };
        let failing = leader_first(cluster)
            .into_iter()
            .find_map(|it| Some(format!("; {}: {}", it.name, it.last_failure.as_ref()?)))
            .unwrap_or_default();
        let problem = match cluster.leader_member() {
            _ if phase == Phase::Copying || phase.is_cancelled() => report.problem,
            None => Some(format!("the cluster has no leader{failing}")),
            Some(leader) if leader.state != Some(PgState::Running) => {
                Some(format!("PostgreSQL does not run on the leader{failing}"))
            }
            Some(_) if !has_answered => Some("the leader does not answer".to_owned()),
            Some(_) => report.problem,
        };
        let lines = [
            ("Phase", Some(phase.name().to_owned())),
            (
                "Route",
                record.as_ref().map(|it| it.route.name().to_owned()),
            ),
            (
                "Databases",
                record
                    .as_ref()
                    .map(|it| it.databases.join(", "))
                    .filter(|it| !it.is_empty()),
            ),
            ("Doing", report.activity),
            (
                "Copied",
                copied.map(|(done, total)| format!("{done} of {total}")),
            ),
            ("Lag", megabytes(report.lag_bytes)),
            ("WAL held at the source", megabytes(report.held_bytes)),
            (
                "Expected pause",
                rehearsed
                    .map(|it| format!("{it:.2} s for the last changes, and the time to {then}")),
            ),
            ("Problem", problem),
            ("Note", record.and_then(|it| it.remark)),
        ];
        for (label, value) in lines {
            if let Some(value) = value {
                self.screen.line(&format!("{label}: {value}"))?;
            }
        }
        Ok(())
    }

    async fn cut_over(&mut self, arguments: &Cutover) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        if arguments.without_source {
            return self.take_over(&target, arguments.force).await;
        }
        let request = |action: &str| json!({"action": action, "max_pause": arguments.max_pause, "all": arguments.all});
        if arguments.check {
            self.request_action(&target, &request("rehearse")).await?;
            return self.screen.line("The move is ready for its cutover");
        }
        let mut cutover = request("cutover");
        if !arguments.force {
            let leader = Leader::of(&target, "can go on with the move").await?;
            let differences = match leader
                .send("move", Some(&request("compare")), REQUEST_TIMEOUT)
                .await
            {
                Ok(answer) if answer.status == 200 => answer.body,
                Ok(answer) => return error(answer.body),
                Err(why) => return error(format!("{} does not answer: {why}", leader.name)),
            };
            differences
                .lines()
                .try_for_each(|line| self.screen.line(line))?;
            cutover["accepted"] = differences.lines().map(fingerprint).collect();
            let verb = if differences.is_empty() {
                "Cut over"
            } else {
                "Accept these differences, and cut over"
            };
            let question = format!(
                "The source's databases will be closed for good, and the new cluster {} will take the writes. {verb}?",
                target.name
            );
            self.screen.confirm_or(&question, "Aborted cutover")?;
        }
        if let Err(failure) = self.request_action(&target, &cutover).await {
            let Failure::Error(reason) = failure else {
                return Err(failure);
            };
            // The leader names that option if the source does not answer, and then neither side takes writes.
            if reason.contains("--without-source") {
                return error(reason);
            }
            match tokio::time::timeout(SETTLE_TIMEOUT, settled(&target)).await {
                Ok(Some(Phase::Guarding | Phase::Salvaging)) => {
                    return error(format!(
                        "{reason}. A cutover without the source has taken its place"
                    ));
                }
                Ok(Some(phase)) if phase.is_open() => {
                    self.screen.line(&format!("Note: {reason}"))?
                }
                Ok(Some(_)) => {
                    return error(format!("{reason}. The source takes the writes, as before"));
                }
                Ok(None) => return error(reason),
                Err(_) => {
                    return error(format!(
                        "{reason}. The source may be closed: see `patronictl move status`; `patronictl move cancel` opens it again, and `cutover --without-source` is for a lost one"
                    ));
                }
            }
        }
        self.screen.line(&format!(
            "The new cluster {} takes the writes, and the source is closed",
            target.name
        ))
    }

    /// `cutover --without-source`.
    async fn take_over(&mut self, target: &Target, force: bool) -> Done {
        let view = target.load().await?;
        let Some(record) = view
            .cluster
            .config
            .as_ref()
            .and_then(|it| Move::of(&it.data))
        else {
            return error(format!("no move into {} has a complete copy", target.name));
        };
        let report = match view.cluster.leader_member() {
            Some(leader) => report_of(&target.peers(view.system_ids())?, leader)
                .await
                .unwrap_or_default(),
            None => Status::default(),
        };
        let commits = match report.lag_bytes.zip(report.measured_seconds_ago) {
            _ if record.phase.is_cancelled() => {
                format!(
                    "all commits since the cancelled move ceased to follow{}",
                    record
                        .remark
                        .map(|it| format!(" ({it})"))
                        .unwrap_or_default()
                )
            }
            Some((lag, ago)) => {
                format!("the source's last commits: the copy was {lag} bytes behind {ago} s ago")
            }
            None => {
                "the source's last commits: this leader does not know how far behind the copy is"
                    .to_owned()
            }
        };
        let unstreamed = match record.route {
            Route::Physical => "all rows of unlogged tables",
            Route::Logical => {
                "changes to large objects, materialized views, roles, and the tables that are copied during the pause, whose foreign keys may not hold"
            }
        };
        self.screen.line(&format!("May be missing: {commits}"))?;
        self.screen.line(&format!("May be missing: {unstreamed}"))?;
        if !force {
            let question = "If the source runs where no member reaches it, both sides will take writes. Is it stopped, and will it stay stopped?";
            self.screen.confirm_or(question, "Aborted cutover")?;
        }
        self.request_action(target, &json!({"action": "take-over", "all": true}))
            .await?;
        self.screen.line(&format!(
            "The new cluster {} takes the writes, with its sequences raised. Once the source can never return, run `patronictl move finish --without-source`",
            target.name
        ))
    }

    /// Without a leader, the member that copies cancels the move, or else any member that answers.
    async fn cancel_move(&mut self, target: &Target) -> Done {
        let (view, body) = (target.load().await?, json!({"action": "cancel"}));
        let (peers, mut chosen) = (target.peers(view.system_ids())?, None);
        for member in view
            .cluster
            .members
            .values()
            .filter(|_| view.cluster.leader.is_none())
        {
            let report = report_of(&peers, member).await;
            if report.is_some_and(|it| it.activity.is_some() || chosen.is_none()) {
                chosen = Some(member);
            }
        }
        let Some(member) = chosen else {
            return self.request_action(target, &body).await;
        };
        match call(
            &peers,
            member,
            Method::POST,
            "move",
            Some(&body),
            REQUEST_TIMEOUT,
        )
        .await
        {
            Ok(answer) if answer.status == 200 => Ok(()),
            Ok(answer) => error(answer.body),
            Err(why) => error(format!("{} does not answer: {why}", member.name)),
        }
    }

    /// Cancels the move, and opens its copy beside the source.
    async fn open_copy(&mut self, cancel: &Cancel) -> Done {
        let target = self.open_default(&cancel.cluster).await?;
        self.screen
            .complain(&format!("Warning: {}", DETACH_WARNING));
        if !cancel.force {
            self.screen
                .confirm_or("Cancel the move, and open its copy?", "Nothing was changed")?;
        }
        let stored = target.load().await?.cluster.config;
        if stored
            .and_then(|it| Move::of(&it.data))
            .is_none_or(|it| it.phase != Phase::Cancelled)
        {
            self.cancel_move(&target).await?;
        }
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let asking = howdah_moving::detach::is_source_reached(&peers, &view.cluster);
        if !asking.await.or_else(error)? {
            return error(
                "no member reaches the source, so the copy stays closed. If the source is lost for good, run `patronictl move cutover --without-source`",
            );
        }
        let mut data = view.cluster.config.map(|it| it.data).unwrap_or_default();
        if !howdah_core::moving::detach(&mut data) {
            return error(
                "the move is not cancelled yet; see `patronictl move status`, and try again",
            );
        }
        let (text, expect) = (
            wire::config_text(&data),
            Expect::unchanged(view.cluster.config_revision),
        );
        let Write::Done(_) = target.store.put(Document::Config, &text, expect).await else {
            return error(
                "the store has not confirmed the change; see `patronictl move status`, and try again",
            );
        };
        match has_opened(&target).await {
            true => self
                .screen
                .line("The move is cancelled, and its copy is open"),
            false => error("the copy is not open yet: see `patronictl move status`"),
        }
    }

    /// Sends a request to the leader, and prints its answer.
    async fn request_action(&mut self, target: &Target, body: &Value) -> Done {
        let leader = Leader::of(target, "can go on with the move").await?;
        let answer = leader.post("move", body, REQUEST_TIMEOUT).await?;
        answer.lines().try_for_each(|line| self.screen.line(line))
    }
}

/// A member's measurements, or `None` if it does not answer.
async fn report_of(peers: &Members, member: &Member) -> Option<Status> {
    let answer = call(
        peers,
        member,
        Method::POST,
        "move",
        Some(&json!({"action": "status"})),
        STATUS_TIMEOUT,
    )
    .await;
    serde_json::from_str(&answer.ok()?.body).ok()
}

/// Waits for a detached copy to open.
async fn has_opened(target: &Target) -> bool {
    let opening = async {
        while !target.load().await.is_ok_and(|it| {
            it.cluster
                .config
                .is_some_and(|it| !howdah_core::moving::is_closed(&it.data))
        }) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(SETTLE_TIMEOUT, opening).await.is_ok()
}

/// Waits for a phase in which one side takes writes. Returns `None` if there is no move.
async fn settled(target: &Target) -> Option<Phase> {
    loop {
        if let Ok(view) = target.load().await {
            let record = Move::of(&view.cluster.config?.data)?;
            if record.phase.is_open() || record.cutover.is_none() {
                return Some(record.phase);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

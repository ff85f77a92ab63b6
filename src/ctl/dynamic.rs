//! `edit-config`, `pause`, `resume`, `demote-cluster`, `promote-cluster`: the dynamic configuration from the command line.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use howdah_config::yaml::MAX_DEPTH;
use howdah_config::{Dynamic, text, value};
use howdah_core::cluster::{Cluster, Member, wire};
use howdah_core::types::{PgState, Role};
use howdah_member::dcs::{Document, Expect, Refusal, Write};
use howdah_peers::{Answer, CallError, Members};
use howdah_support::clock;
use howdah_support::printable::on_terminal;
use howdah_view::documents::ConfigCheck;
use howdah_view::topology;
use hyper::Method;
use serde_json::{Map, Value, json};

use super::calls::{call, leader_first};
use super::leader::leader_role;
use super::members::{local_time, names_of};
use super::{ClusterArgument, Done, Failure, Session, Target, error, interrupt, yaml};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a member to return or check a configuration.
const CONFIG_QUERY_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Debug, Args)]
pub(super) struct Pause {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Wait until all members have applied the change.
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, Args)]
pub(super) struct EditConfig {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Do not show the changes.
    #[arg(short, long)]
    quiet: bool,
    /// Set a.b.c=value; null removes.
    #[arg(short, long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Set a PostgreSQL parameter.
    #[arg(short, long = "pg", value_name = "PARAMETER=VALUE")]
    pg: Vec<String>,
    /// Merge a YAML file; - for standard input.
    #[arg(long, value_name = "FILE")]
    apply: Option<String>,
    /// Replace the whole configuration with a YAML file; - for standard input.
    #[arg(long, value_name = "FILE")]
    replace: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(super) struct DemoteCluster {
    /// Name of the cluster.
    cluster: Option<String>,
    /// Address of the remote primary.
    #[arg(long)]
    host: Option<String>,
    /// Port of the remote primary.
    #[arg(long)]
    port: Option<u16>,
    /// Command that restores WAL.
    #[arg(long)]
    restore_command: Option<String>,
    /// Slot on the remote primary.
    #[arg(long)]
    primary_slot_name: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
    /// Seconds to wait for completion; no limit by default.
    #[arg(long)]
    timeout: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct PromoteCluster {
    /// Name of the cluster.
    cluster: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
    /// Seconds to wait for completion; no limit by default.
    #[arg(long)]
    timeout: Option<u64>,
}

/// Sends the PATCH to the first member that answers, starting with the leader. A member without a configuration (503) is skipped.
pub(super) async fn patch_config(
    peers: &Members,
    cluster: &Cluster,
    patch: &Value,
) -> Option<Answer> {
    let mut last = None;
    for member in leader_first(cluster) {
        match patch_member(peers, member, patch).await {
            Ok(answer) if answer.status == 503 => last = Some(answer),
            Ok(answer) => return Some(answer),
            Err(error) => tracing::warn!("{}: {error}", member.name),
        }
    }
    last
}

/// Fetches the configuration in force from the first member that has it, starting with the leader. It is used when the store has lost its copy.
pub(super) async fn in_force(peers: &Members, cluster: &Cluster) -> Option<Map<String, Value>> {
    for member in leader_first(cluster) {
        if let Some(Value::Object(data)) = query_config(peers, member).await {
            match why_masked(member, &data) {
                Some(why) => tracing::warn!("the store has no configuration, and {why}"),
                None => return Some(data),
            }
        }
    }
    None
}

/// What to say if the member has hidden parts of this configuration.
pub(super) fn why_masked(member: &Member, data: &Map<String, Value>) -> Option<String> {
    howdah_config::masking::refusal(data).map(|_| {
        format!(
            "{} shows its configuration only with the credential for changes; give patronictl that, or run it in the member's container",
            member.name
        )
    })
}

/// Asks a member for its configuration. Returns `None` unless it gives it.
async fn query_config(peers: &Members, member: &Member) -> Option<Value> {
    let answer = call(
        peers,
        member,
        Method::GET,
        "config",
        None,
        CONFIG_QUERY_TIMEOUT,
    )
    .await;
    serde_json::from_str(&answer.ok().filter(|it| it.status == 200)?.body).ok()
}

async fn patch_member(
    peers: &Members,
    member: &Member,
    patch: &Value,
) -> Result<Answer, CallError> {
    call(
        peers,
        member,
        Method::PATCH,
        "config",
        Some(patch),
        REQUEST_TIMEOUT,
    )
    .await
}

/// Returns what PostgreSQL finds in a change, or `None` if no member can check it. The first member that can is used, starting with the leader.
async fn checked_by_postgresql(
    target: &Target,
    cluster: &Cluster,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
) -> Option<ConfigCheck> {
    let check = |data: &Map<String, Value>| {
        let body = Value::Object(data.clone());
        async move {
            let peers = target.peers(cluster.system_ids()).ok()?;
            let mut unchecked = None;
            for member in leader_first(cluster) {
                let asking = call(
                    &peers,
                    member,
                    Method::POST,
                    "config",
                    Some(&body),
                    CONFIG_QUERY_TIMEOUT,
                );
                match asking.await {
                    Ok(answer) if answer.status == 200 => {
                        return serde_json::from_str(&answer.body).ok();
                    }
                    // Patroni has no such check, which is no reason for a warning.
                    Ok(answer) if answer.status == 501 => unchecked = Some(ConfigCheck::default()),
                    _ => {}
                }
            }
            unchecked
        }
    };
    // The time is enough to pass over one member that does not answer, for both documents.
    let asking = ConfigCheck::of_change(before, after, check);
    tokio::time::timeout(3 * CONFIG_QUERY_TIMEOUT, asking)
        .await
        .ok()?
}

impl Session<'_> {
    pub(super) async fn pause(&mut self, arguments: Pause, pause: bool) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let cluster = view.cluster;
        if topology::is_paused(&cluster) == pause {
            return error(if pause {
                "Cluster is already paused"
            } else {
                "Cluster is not paused"
            });
        }
        let patch = json!({"pause": if pause { json!(true) } else { Value::Null }});
        let Some(answer) = patch_config(&peers, &cluster, &patch).await else {
            return error("Can not find accessible cluster member");
        };
        if answer.status != 200 {
            let verb = if pause { "pause" } else { "resume" };
            self.screen.line(&format!(
                "Failed: {verb} cluster management status code={}, ({})",
                answer.status, answer.body
            ))?;
            return Err(Failure::Refused);
        }
        if arguments.wait {
            self.await_pause(&target, &cluster, pause).await?;
        }
        self.screen.line(&format!(
            "Success: cluster management is {}",
            if pause { "paused" } else { "resumed" }
        ))
    }

    /// Waits until all that were members `before` the request have recognised it. Returns `Refused` if one of them is alive and has not done so
    /// in time.
    async fn await_pause(&mut self, target: &Target, before: &Cluster, pause: bool) -> Done {
        let verb = if pause { "pause" } else { "resume" };
        self.screen.line(&format!(
            "'{verb}' request sent, waiting until it is recognized by all nodes"
        ))?;
        let was_asked = |member: &Member| {
            let old = before.members.get(&member.name);
            old.is_some_and(|old| old.api_url.is_some())
        };
        let mut loop_wait = 10;
        let mut stragglers = Vec::new();
        let mut waited = 0;
        while waited <= loop_wait {
            let cluster = target.load().await?.cluster;
            loop_wait = Target::loop_wait(&cluster);
            stragglers = cluster
                .members
                .into_values()
                .filter(|member| member.pause != pause && was_asked(member))
                .collect();
            if stragglers.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            waited += 1;
        }
        // As in Patroni, a member that has written nothing since the request is probably dead, and must not hold up maintenance.
        stragglers.retain(|member| before.members.get(&member.name) != Some(member));
        if stragglers.is_empty() {
            return Ok(());
        }
        self.screen.line(&format!(
            "{} members didn't recognized pause state after {loop_wait} seconds",
            names_of(&stragglers)
        ))?;
        Err(Failure::Refused)
    }

    pub(super) async fn edit_config(&mut self, arguments: EditConfig) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let members = target.load().await?.cluster;
        let Some(current) = members.config.clone() else {
            return error(format!(
                "The config key does not exist in the cluster {}",
                target.name
            ));
        };
        let before = yaml::document(&current.data.clone().into());
        let mut data = current.data.clone();
        let untouched = arguments.replace.is_none()
            && arguments.apply.is_none()
            && arguments.set.is_empty()
            && arguments.pg.is_empty();
        if untouched {
            data = self.edit(&target.name, &before)?;
        }
        if let Some(file) = &arguments.replace {
            let text = self.read_source(file)?;
            data = Map::new();
            value::patch(&mut data, &mapping(&text, file)?);
        }
        if let Some(file) = &arguments.apply {
            let text = self.read_source(file)?;
            value::patch(&mut data, &mapping(&text, file)?);
        }
        for setting in &arguments.set {
            set(&mut data, setting)?;
        }
        for setting in &arguments.pg {
            set(&mut data, &format!("postgresql.parameters.{setting}"))?;
        }
        if value::same_map(&current.data, &data) && members.config_revision.is_some() {
            return self.screen.line("Not changed");
        }
        // A document that is unreadable already may be repaired one key at a time.
        if let Some(why) = unreadable(&data).filter(|_| unreadable(&current.data).is_none()) {
            return error(format!(
                "the members could not use this configuration: {why}; nothing was changed"
            ));
        }
        if let Some(why) = howdah_config::dynamic::passed_limit(&current.data, &data) {
            return error(format!("{why}; nothing was changed"));
        }
        if !arguments.quiet {
            let diff = unified_diff(&before, &yaml::document(&data.clone().into()));
            let diff = on_terminal(&diff).into_owned();
            let diff = if self.screen.colours {
                coloured(&diff)
            } else {
                diff
            };
            if !self.page(&diff) {
                self.screen.text(&diff)?;
            }
        }
        let from_stdin = [&arguments.apply, &arguments.replace]
            .iter()
            .any(|source| source.as_deref() == Some("-"));
        howdah_core::moving::check_change(&current.data, &data).or_else(error)?;
        let local = super::settings::load(&self.arguments, None, self.environment)?;
        for line in howdah_config::side_effects::of_change(&local, &current.data, &data) {
            self.screen.complain(&format!("Warning: {line}"));
        }
        match checked_by_postgresql(&target, &members, &current.data, &data).await {
            Some(found) => {
                for line in &found.warnings {
                    self.screen.complain(&format!("Warning: {line}"));
                }
                if let Some(why) = found.refusal() {
                    return error(format!("{why}; nothing was changed"));
                }
            }
            // The change may be the one that lets the members start. Each checks the values before it uses them.
            None => self.screen.complain(
                "Warning: no member could check the settings with PostgreSQL; the members log those that it rejects",
            ),
        }
        if !arguments.force {
            if from_stdin {
                return self.screen.line("Use --force option to apply changes");
            }
            if !self.screen.confirm("Apply these changes?")? {
                return Ok(());
            }
        }
        match target
            .store
            .put(
                Document::Config,
                &wire::config_text(&data),
                Expect::unchanged(members.config_revision),
            )
            .await
        {
            Write::Done(_) => self.screen.line("Configuration changed"),
            Write::Refused(Refusal::Rejected(why)) => {
                error(format!("the store refuses the configuration: {why}"))
            }
            Write::Refused(Refusal::Precondition) => {
                error("Config modification aborted due to concurrent changes")
            }
            Write::Unknown(why) => Err(Failure::from(why)),
        }
    }

    fn read_source(&mut self, file: &str) -> Result<String, Failure> {
        if file == "-" {
            return self.screen.read_all();
        }
        text::read(Path::new(file)).or_else(|why| error(format!("can not read {file}: {why}")))
    }

    /// The first of these programs that can be found.
    fn installed(&self, names: &[&str]) -> Option<String> {
        let path = self.environment.variables().remove("PATH")?;
        let in_path =
            |name: &&&str| std::env::split_paths(&path).any(|folder| folder.join(name).is_file());
        names.iter().find(in_path).map(|name| (*name).to_owned())
    }

    /// Shows the text on a terminal through `$PAGER`, `less` or `more`. Returns `false` if there is no terminal or pager, or it cannot be started.
    fn page(&self, text: &str) -> bool {
        if !self.screen.is_terminal {
            return false;
        }
        let variables = self.environment.variables();
        let chosen = variables.get("PAGER").cloned();
        let Some(pager) = chosen
            .filter(|pager| !pager.trim().is_empty())
            .or_else(|| self.installed(&["less", "more"]))
        else {
            return false;
        };
        let mut words = split_words(&pager).into_iter();
        let mut command = std::process::Command::new(words.next().unwrap_or_default());
        command.args(words).stdin(std::process::Stdio::piped());
        if !variables.contains_key("LESS") {
            // Pass colours through, and do not wait if the text fits on one page.
            command.env("LESS", "FRX");
        }
        let _lent = interrupt::lend();
        let Ok(mut pager) = command.spawn() else {
            return false;
        };
        if let Some(mut input) = pager.stdin.take() {
            use std::io::Write as _;
            // The user may quit the pager before it has read everything.
            let _ = input.write_all(text.as_bytes());
        }
        pager.wait().is_ok()
    }

    /// Lets the user edit the text in `$EDITOR`, `editor` or `vi`.
    fn edit(&mut self, cluster: &str, text: &str) -> Result<Map<String, Value>, Failure> {
        let variables = self.environment.variables();
        let chosen = variables
            .get("EDITOR")
            .filter(|editor| !editor.trim().is_empty())
            .cloned();
        let Some(editor) = chosen.or_else(|| self.installed(&["editor", "vi"])) else {
            self.screen.complain("Without an editor, use -p NAME=VALUE for a parameter of PostgreSQL, -s KEY=VALUE for another setting, or --apply FILE");
            return error("EDITOR environment variable is not set. editor or vi are not available");
        };
        let folder = variables.get("TMPDIR").map_or("/tmp", String::as_str);
        let name = format!(
            "{}-config-{:08x}.yaml",
            cluster.replace('/', "_"),
            rand::random::<u32>()
        );
        let file = Path::new(folder).join(name);
        let trouble =
            |why: std::io::Error| Failure::Error(format!("can not edit {}: {why}", file.display()));
        {
            use std::io::Write as _;
            use std::os::unix::fs::OpenOptionsExt as _;
            // The configuration may hold passwords, and the temporary directory is shared with other users.
            let mut new = std::fs::OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&file)
                .map_err(trouble)?;
            new.write_all(text.as_bytes()).map_err(trouble)?;
        }
        let mut words = split_words(&editor).into_iter();
        let program = words.next().unwrap_or_default();
        let lent = interrupt::lend();
        let status = std::process::Command::new(program)
            .args(words)
            .arg(&file)
            .status();
        drop(lent);
        let edited = text::read(&file);
        let _ = std::fs::remove_file(&file);
        match status {
            Ok(status) if status.success() => {
                mapping(&edited.map_err(trouble)?, "the edited configuration")
            }
            Ok(status) => error(format!(
                "Editor exited with return code {}",
                status.code().unwrap_or(-1)
            )),
            Err(why) => error(format!("can not start the editor {editor}: {why}")),
        }
    }

    pub(super) async fn demote_cluster(&mut self, arguments: DemoteCluster) -> Done {
        if arguments.host.is_none()
            && arguments.port.is_none()
            && arguments.restore_command.is_none()
        {
            return error("At least --host, --port or --restore-command should be specified");
        }
        let mut section = json!({
            "host": arguments.host,
            "port": arguments.port,
            "primary_slot_name": arguments.primary_slot_name,
            "restore_command": arguments.restore_command,
        });
        if let Value::Object(keys) = &mut section {
            keys.retain(|_, value| !value.is_null());
        }
        let kind = Kind {
            verb: "demote",
            noun: "demotion",
            past: "demoted",
            role: Role::StandbyLeader,
            timeout: arguments.timeout,
        };
        self.change_kind(arguments.cluster, section, arguments.force, kind)
            .await
    }

    pub(super) async fn promote_cluster(&mut self, arguments: PromoteCluster) -> Done {
        let kind = Kind {
            verb: "promote",
            noun: "promotion",
            past: "promoted",
            role: Role::Primary,
            timeout: arguments.timeout,
        };
        self.change_kind(arguments.cluster, Value::Null, arguments.force, kind)
            .await
    }

    async fn change_kind(
        &mut self,
        name: Option<String>,
        section: Value,
        force: bool,
        kind: Kind,
    ) -> Done {
        let Kind {
            verb,
            noun,
            past,
            role,
            timeout,
        } = kind;
        let target = self.open(name.as_deref(), None).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let cluster = &view.cluster;
        let Some(leader) = cluster.leader_member() else {
            return error(format!("Cluster has no leader, {noun} is not possible"));
        };
        if leader.role == Some(role) {
            return error("Cluster is already in the required state");
        }
        self.screen.line("Current cluster topology")?;
        self.print_members(&target, &view)?;
        if !force {
            let question = format!("Are you sure you want to {verb} {} cluster?", target.name);
            self.screen
                .confirm_or(&question, &format!("Aborted cluster {noun}"))?;
        }
        let failed = match patch_member(&peers, leader, &json!({"standby_cluster": section})).await
        {
            Ok(answer) if answer.status == 200 => None,
            Ok(answer) => Some(format!("status code={}, ({})", answer.status, answer.body)),
            Err(why) => Some(why.to_string()),
        };
        if let Some(why) = failed {
            return error(format!("Failed to {verb} {} cluster: {why}", target.name));
        }
        let old = leader.name.clone();
        let begin = clock::now();
        loop {
            if let Some(limit) = timeout
                && clock::now().since(begin) > Duration::from_secs(limit)
            {
                return error(format!(
                    "the {noun} of {} has not finished after {limit} seconds; it may still be in progress",
                    target.name
                ));
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            let view = target.load().await?;
            let cluster = &view.cluster;
            let now = cluster.leader_member();
            let state = |member: Option<&Member>| {
                member
                    .and_then(|member| member.state)
                    .map_or("", wire::state_text)
            };
            let old_member = cluster.members.get(&old);
            let others = cluster
                .leader
                .as_ref()
                .is_some_and(|leader| leader.name != old);
            let previous = if others {
                format!(", previous leader state: '{}'", state(old_member))
            } else {
                String::new()
            };
            let text = |flag: bool| if flag { "True" } else { "False" };
            let role_text = leader_role(cluster).map_or("", wire::role_text);
            self.screen.line(&format!(
                "{} cluster is unlocked: {}, leader role: {role_text}, leader state: {}{previous}",
                local_time(0),
                text(cluster.is_unlocked()),
                state(now)
            ))?;
            let runs = |member: Option<&Member>| {
                member.and_then(|member| member.state) == Some(PgState::Running)
            };
            if leader_role(cluster) == Some(role)
                && runs(now)
                && (role == Role::Primary || runs(old_member))
            {
                self.screen
                    .line(&format!("{} cluster is successfully {past}", local_time(0)))?;
                return self.print_members(&target, &view);
            }
        }
    }
}

/// The wording and the target role of `demote-cluster` or `promote-cluster`.
struct Kind {
    verb: &'static str,
    noun: &'static str,
    past: &'static str,
    role: Role,
    /// How long to wait for the result, in seconds.
    timeout: Option<u64>,
}

fn mapping(text: &str, source: &str) -> Result<Map<String, Value>, Failure> {
    match howdah_config::yaml::parse(text) {
        Ok(Value::Object(map)) => Ok(map),
        Ok(_) => error(format!(
            "{source} must be a YAML mapping; nothing was changed"
        )),
        Err(why) => error(format!(
            "{source} is not valid YAML: line {}, column {}: {}",
            why.line, why.column, why.reason
        )),
    }
}

/// Why the members would not take this document, if they would not.
fn unreadable(data: &Map<String, Value>) -> Option<String> {
    match wire::parse_config(&wire::config_text(data)) {
        Some(read) => Dynamic::read(&read).err().map(|error| error.to_string()),
        None => Some("it is nested too deeply".to_owned()),
    }
}

/// Applies `a.b.c=value`; below `postgresql.parameters` the rest of the path is one key.
fn set(data: &mut Map<String, Value>, setting: &str) -> Done {
    let invalid = || Failure::Error(format!("Invalid parameter setting {setting}"));
    let (path, text) = setting.split_once('=').ok_or_else(invalid)?;
    let new = howdah_config::yaml::parse(text).map_err(|_| invalid())?;
    let keys: Vec<&str> = match path.strip_prefix("postgresql.parameters.") {
        Some(parameter) => vec!["postgresql", "parameters", parameter],
        None => path.split('.').collect(),
    };
    if keys.len() > MAX_DEPTH || keys.iter().any(|key| key.trim().is_empty()) {
        return Err(invalid());
    }
    set_path(data, &keys, new);
    Ok(())
}

/// Sets the value at a path, or removes it if it is null. Missing parents are created, and empty ones are removed.
fn set_path(data: &mut Map<String, Value>, keys: &[&str], new: Value) {
    let [key, rest @ ..] = keys else { return };
    let key = key.trim();
    if rest.is_empty() {
        if new.is_null() {
            data.shift_remove(key);
        } else {
            data.insert(key.to_owned(), new);
        }
        return;
    }
    let child = howdah_config::env::section(data, key);
    set_path(child, rest, new);
    if child.is_empty() {
        data.shift_remove(key);
    }
}

/// The words of `PAGER` or `EDITOR`. A text with an unclosed quote is the name of a program.
fn split_words(text: &str) -> Vec<String> {
    howdah_config::words::shell_split(text).unwrap_or_else(|_| vec![text.to_owned()])
}

/// Colours a diff: removed lines red, added lines green, and hunk headers cyan.
fn coloured(diff: &str) -> String {
    let colour = |line: &str| match line.as_bytes().first() {
        Some(b'-') => format!("\x1b[31m{line}\x1b[0m\n"),
        Some(b'+') => format!("\x1b[32m{line}\x1b[0m\n"),
        Some(b'@') => format!("\x1b[36m{line}\x1b[0m\n"),
        _ => format!("{line}\n"),
    };
    diff.lines().map(colour).collect()
}

/// Returns a unified diff with three lines of context and no file names in its header.
fn unified_diff(old: &str, new: &str) -> String {
    let diff = similar::TextDiff::from_lines(old, new);
    format!("--- \n+++ \n{}", diff.unified_diff())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_by_path() {
        let Value::Object(mut data) = json!({"ttl": 30, "postgresql": {"parameters": {"a": 1}}})
        else {
            panic!()
        };
        for setting in [
            "ttl=20",
            "postgresql.parameters.x.y=on",
            "postgresql.parameters.a=null",
            "new.deep=[1, 2]",
            "pause=true",
        ] {
            set(&mut data, setting).unwrap();
        }
        let want = json!({"ttl": 20, "postgresql": {"parameters": {"x.y": true}}, "new": {"deep": [1, 2]}, "pause": true});
        assert!(
            data.get("postgresql")
                .unwrap()
                .pointer("/parameters/x.y")
                .is_some(),
            "{data:?}"
        );
        assert_eq!(data.get("new"), want.get("new"));
        set(&mut data, "postgresql.parameters.x.y=null").unwrap();
        assert!(!data.contains_key("postgresql"), "empty parents are pruned");
        assert!(
            matches!(set(&mut data, "ttl"), Err(Failure::Error(text)) if text == "Invalid parameter setting ttl")
        );
    }

    #[test]
    fn diffs() {
        let old = "a: 1\nb: 2\nc: 3\nd: 4\ne: 5\nf: 6\n";
        let new = "a: 1\nb: 2\nc: 3\nd: 40\ne: 5\nf: 6\ng: 7\n";
        let want = "--- \n+++ \n@@ -1,6 +1,7 @@\n a: 1\n b: 2\n c: 3\n-d: 4\n+d: 40\n e: 5\n f: 6\n+g: 7\n";
        assert_eq!(unified_diff(old, new), want);
        assert_eq!(unified_diff("", "a\n"), "--- \n+++ \n@@ -0,0 +1 @@\n+a\n");
    }

    #[test]
    fn editors_with_arguments() {
        assert_eq!(split_words("code --wait"), ["code", "--wait"]);
        assert_eq!(
            split_words(r#"'my editor' -x "a b" c\ d"#),
            ["my editor", "-x", "a b", "c d"]
        );
    }
}

//! The member table (spec/ctl.md §5): `list`, `topology`, and what most commands print first.

use std::collections::BTreeSet;
use std::time::Duration;

use chrono::{DateTime, Local};
use futures_util::future::join_all;
use howdah_core::cluster::{Cluster, Initialize, Member, PendingChange};
use howdah_core::types::MemberName;
use howdah_support::clock;
use howdah_support::printable::{in_log, on_terminal};
use howdah_view::topology::{self, PositionAndLag, Row};
use serde_json::{Map, Value};

use super::calls::{call, leader_first};
use super::table::{self, Column, Format, column, numbers};
use super::{Done, Failure, Part, Session, Target, View, yaml};

/// How a table is to look.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) format: Format,
    pub(super) extended: bool,
    pub(super) timestamp: bool,
    pub(super) colours: bool,
}

impl Session<'_> {
    pub(super) async fn list(
        &mut self,
        clusters: Vec<String>,
        group: Option<u32>,
        options: Options,
        pause: Option<Duration>,
    ) -> Done {
        let mut targets = Vec::new();
        if clusters.is_empty() {
            match self.open(None, group).await {
                Ok(target) => targets.push(target),
                Err(Failure::Unnamed) => {
                    self.screen
                        .complain("Listing members: No cluster names were provided");
                    return Ok(());
                }
                Err(failure) => return Err(failure),
            }
        }
        for name in &clusters {
            targets.push(self.open(Some(name), group).await?);
        }
        let is_boxed = matches!(options.format, Format::Pretty | Format::Topology);
        let live = pause.is_some() && self.screen.is_terminal;
        if live {
            self.screen.text("\x1b[2J")?;
        }
        loop {
            let mut text = String::new();
            if options.timestamp {
                text.push_str(&format!("{}\n", local_time(0)));
            }
            for target in &targets {
                let loaded = match is_boxed {
                    true => self.load_or_diagnose(target).await,
                    false => target.load().await,
                };
                match loaded {
                    Ok(view) if is_boxed => text += &with_state(target, view, options).await,
                    Ok(view) => text += &render(target, &view, options),
                    // A brief outage of the store does not end the watch.
                    Err(Failure::Error(why)) if live => {
                        let line = format!("Error: {}: {why}\n", target.name);
                        text.push_str(&on_terminal(&line));
                    }
                    Err(Failure::Error(why)) if pause.is_some() => {
                        self.screen
                            .complain(&format!("Error: {}: {why}", target.name));
                    }
                    Err(failure) => return Err(failure),
                }
            }
            self.screen
                .text(&if live { in_place(&text) } else { text })?;
            match pause {
                None => return Ok(()),
                Some(pause) => tokio::time::sleep(pause).await,
            }
        }
    }

    /// The options of a table with only the usual columns.
    pub(super) fn table_options(&self, format: Format) -> Options {
        Options {
            format,
            extended: false,
            timestamp: false,
            colours: self.screen.colours,
        }
    }

    pub(super) fn print_members(&mut self, target: &Target, view: &View) -> Done {
        let text = render(target, view, self.table_options(Format::Pretty));
        self.screen.text(&text)
    }
}

/// The table for people, with what the members say about each other.
async fn with_state(target: &Target, mut view: View, options: Options) -> String {
    let states = join_all(view.groups().map(|(_, cluster)| target.state_of(cluster)));
    let (silent, states) = tokio::join!(silent_members(&view), states);
    view.silent = silent;
    let mut alive = Vec::new();
    for (_, cluster) in view.groups().filter(|_| !view.silent.is_empty()) {
        alive.extend(
            alive_members(target, &view, cluster)
                .await
                .unwrap_or_default(),
        );
    }
    view.alive = alive;
    let mut text = render(target, &view, options);
    for state in states.into_iter().flatten() {
        text += &format!("{}\n", in_log(&state.to_string()));
    }
    text
}

/// The members that take no connection although another does. The store keeps what a dead member has published until its key expires.
async fn silent_members(view: &View) -> Vec<MemberName> {
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
    let members = view
        .groups()
        .flat_map(|(_, cluster)| cluster.members.values());
    // Only Howdah's members have an instance. A cluster of Patroni's is shown as Patroni shows it.
    let trying = members
        .filter(|it| it.instance.is_some())
        .map(async |member| {
            let (host, port) = howdah_peers::address_of(member.api_url.as_deref()?)?;
            Some((
                &member.name,
                howdah_support::dial::dial(&host, port?, CONNECT_TIMEOUT)
                    .await
                    .is_ok(),
            ))
        });
    let tried: Vec<_> = join_all(trying).await.into_iter().flatten().collect();
    let reaches_any = tried.iter().any(|(_, answers)| *answers);
    tried
        .into_iter()
        .filter(|(_, answers)| reaches_any && !answers)
        .map(|(name, _)| name.clone())
        .collect()
}

/// Asks the leader, or another member that answers, about the silent ones. This machine may reach only one host, as through a tunnel.
async fn alive_members(target: &Target, view: &View, cluster: &Cluster) -> Option<Vec<MemberName>> {
    const TIMEOUT: Duration = Duration::from_secs(4);

    let peers = target.peers(view.system_ids()).ok()?;
    let witness = leader_first(cluster).find(|it| !view.silent.contains(&it.name))?;
    let ask = async |endpoint| {
        let answer = call(&peers, witness, hyper::Method::GET, endpoint, None, TIMEOUT)
            .await
            .ok()?;
        serde_json::from_str::<Value>(&answer.body).ok()
    };
    let names = match ask("cluster?probe=on").await?.get("reached") {
        Some(names) => names.as_array()?.clone(),
        // Patroni has only PostgreSQL's list, which keeps a silent host for `wal_sender_timeout`.
        None => ask("patroni").await?["replication"]
            .as_array()?
            .iter()
            .map(|it| it["application_name"].clone())
            .collect(),
    };
    Some(
        view.silent
            .iter()
            .filter(|name| names.iter().any(|it| it == name.as_str()))
            .cloned()
            .collect(),
    )
}

/// The members' names, separated by commas.
pub(super) fn names_of<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let names: Vec<&str> = members.into_iter().map(|it| it.name.as_str()).collect();
    names.join(", ")
}

/// Local time with this many digits of its fraction.
pub(super) fn local_time(digits: usize) -> String {
    let now = DateTime::from_timestamp_millis(clock::wall().0)
        .unwrap_or_default()
        .with_timezone(&Local);
    let whole = now.format("%Y-%m-%d %H:%M:%S").to_string();
    if digits == 0 {
        whole
    } else {
        format!("{whole}.{:06}", now.timestamp_subsec_micros())
            .chars()
            .take(20 + digits)
            .collect()
    }
}

/// Adds escape codes that overwrite the screen line by line and then clear the rest, so that it does not flicker.
pub(super) fn in_place(text: &str) -> String {
    let lines: String = text.lines().map(|line| format!("{line}\x1b[K\n")).collect();
    format!("\x1b[H{lines}\x1b[J")
}

/// Chooses a cell's colour: green for healthy, yellow for in progress or pending, and red for failed.
fn colour(heading: &str, text: &str) -> Option<&'static str> {
    match (heading, text) {
        (_, "") => None,
        ("Role", "Leader" | "Standby Leader") => Some("1;32"),
        ("State", "running" | "streaming" | "in archive recovery") => Some("32"),
        ("State", "stopped" | "crashed" | "unknown") => Some("31"),
        ("State", text) if text.ends_with("failed") => Some("31"),
        ("State" | "Pending restart", _) => Some("33"),
        _ => None,
    }
}

/// A member with its Citus group and its label in the table.
type Line = (u32, String, Row);

/// The table and its footer.
pub(super) fn render(target: &Target, view: &View, options: Options) -> String {
    let name = target.name.as_str();
    let boxed = matches!(options.format, Format::Pretty | Format::Topology);
    let mut rows: Vec<Line> = Vec::new();
    for (group, cluster) in view.groups() {
        let group = match target.part {
            Part::Group(group) => group,
            Part::Whole | Part::Groups => group,
        };
        let mut members = topology::rows(cluster);
        for row in members.iter_mut().filter(|it| {
            view.silent.contains(&it.name)
                && !view.alive.contains(&it.name)
                && it.state != "stopped"
        }) {
            "unknown".clone_into(&mut row.state);
        }
        let labelled = if options.format == Format::Topology {
            as_tree(members)
        } else {
            let by_name = |row: Row| (row.name.to_string(), row);
            members.into_iter().map(by_name).collect()
        };
        rows.extend(labelled.into_iter().map(|(label, row)| (group, label, row)));
    }
    let with_group = match target.part {
        Part::Whole => false,
        Part::Group(_) => !boxed,
        Part::Groups => true,
    };
    let with_host = || {
        rows.iter()
            .map(|(_, _, row)| row)
            .filter(|row| row.address.is_some())
    };
    let show_ports = {
        let hosts: BTreeSet<&str> = with_host()
            .filter_map(|row| row.address.as_ref())
            .map(|(host, _)| host.as_str())
            .collect();
        hosts.len() < with_host().count()
            || with_host().any(|row| row.address.as_ref().is_some_and(|(_, port)| *port != 5432))
    };
    let is_shown = |has: fn(&Row) -> bool| options.extended || with_host().any(has);

    let mut columns: Vec<Column> = Vec::new();
    let mut cells: Vec<Vec<Value>> = vec![Vec::new(); rows.len()];
    let mut add = |column: Column, cell: &dyn Fn(&Line) -> Value| {
        columns.push(column);
        for (cells, line) in cells.iter_mut().zip(&rows) {
            cells.push(cell(line));
        }
    };
    let or_empty = |text: Option<&str>| Value::from(text.unwrap_or_default());
    if !boxed {
        add(column("Cluster"), &|_| name.into());
    }
    if rows.iter().any(|(.., row)| row.site.is_some()) {
        add(column("Site"), &|(.., row)| or_empty(row.site.as_deref()));
    }
    if with_group {
        add(numbers("Group"), &|(group, ..)| (*group).into());
    }
    add(column("Member"), &|(_, label, _)| label.as_str().into());
    add(column("Host"), &|(.., row)| match &row.address {
        Some((host, port)) if show_ports => format!("{host}:{port}").into(),
        Some((host, _)) => host.as_str().into(),
        None => "".into(),
    });
    add(column("Role"), &|(.., row)| row.place.title().into());
    add(column("State"), &|(.., row)| row.state.as_str().into());
    add(numbers("TL"), &|(.., row)| {
        row.timeline.map_or_else(|| "".into(), |it| it.0.into())
    });
    let lag = |heading| if boxed { "Lag" } else { heading };
    let positions = [
        "Receive LSN",
        lag("Receive Lag"),
        "Replay LSN",
        lag("Replay Lag"),
    ];
    for (at, heading) in positions.into_iter().enumerate() {
        add(numbers(heading), &|(.., row)| lag_cells(row)[at].take());
    }
    if is_shown(|row| row.pending_restart.is_some()) {
        add(column("Pending restart"), &|(.., row)| {
            or_empty(row.pending_restart.is_some().then_some("*"))
        });
    }
    if is_shown(|row| row.pending_restart.iter().any(|it| !it.is_empty())) {
        add(column("Pending restart reason"), &|(.., row)| {
            reasons_text(row, boxed).into()
        });
    }
    if is_shown(|row| row.scheduled_restart.is_some()) {
        add(column("Scheduled restart"), &|(.., row)| {
            let text = row.scheduled_restart.as_ref().map(scheduled_text);
            text.unwrap_or_default().into()
        });
    }
    if is_shown(|row| !row.tags.is_empty()) {
        add(column("Tags"), &|(.., row)| {
            tags_cell(&row.tags, options.format)
        });
    }
    // The boxed table has the problems below it, because they are long. Scripts split a TSV line into Patroni's fields.
    if matches!(options.format, Format::Json | Format::Yaml) {
        add(column("Problem"), &|(.., row)| {
            or_empty(row.problem.as_deref())
        });
    }

    match options.format {
        Format::Pretty | Format::Topology => {
            let paint = if options.colours {
                colour
            } else {
                table::PLAIN
            };
            let title = title(name, target.part, &view.cluster);
            let footers = footers(target.part, view);
            table::boxed(&columns, &cells, Some(&title), paint) + &on_terminal(&footers)
        }
        Format::Tsv => table::render(&columns, &cells, Format::Tsv, "\t"),
        format => {
            // Only JSON and YAML omit empty strings.
            let mut objects = table::objects(&columns, &cells);
            for object in objects.iter_mut().filter_map(Value::as_object_mut) {
                object.retain(|_, value| value.as_str() != Some(""));
            }
            let array = Value::from(objects);
            if format == Format::Json {
                howdah_support::json_text::render(&array) + "\n"
            } else {
                yaml::document(&array) + "\n"
            }
        }
    }
}

fn lag_cells(row: &Row) -> [Value; 4] {
    let Some(lag) = &row.lag else {
        return ["", "", "", ""].map(Value::from);
    };
    let (mut receive, mut replay) = (lag.receive, lag.replay);
    if receive.is_none() && replay.is_none() {
        // The member's agent publishes only one position.
        if row.state == "streaming" {
            receive = lag.any
        } else {
            replay = lag.any
        }
    }
    let lsn = |distance: PositionAndLag| {
        distance.map_or_else(|| "unknown".into(), |(lsn, _)| Value::from(lsn.to_string()))
    };
    let megabytes = |distance: PositionAndLag| {
        distance.map_or_else(
            || "".into(),
            |(_, bytes)| Value::from(round_to_megabytes(bytes)),
        )
    };
    [
        lsn(receive),
        megabytes(receive),
        lsn(replay),
        megabytes(replay),
    ]
}

/// Rounds half to even.
fn round_to_megabytes(bytes: u64) -> u64 {
    let (whole, rest) = (bytes >> 20, bytes & 0xf_ffff);
    whole + u64::from(rest > 0x8_0000 || (rest == 0x8_0000 && whole % 2 == 1))
}

fn reasons_text(row: &Row, boxed: bool) -> String {
    let Some(reasons) = &row.pending_restart else {
        return String::new();
    };
    let line = |(name, change): (&String, &PendingChange)| {
        let text = format!("{name}: {}->{}", change.old_value, change.new_value);
        if boxed && text.chars().count() > 50 {
            format!("{name}: [hidden - too long]")
        } else {
            text
        }
    };
    reasons.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn scheduled_text(restart: &Map<String, Value>) -> String {
    let text = |key: &str| restart.get(key).map(table::plain);
    let version = text("postgres_version")
        .map(|version| format!(" if version < {version}"))
        .unwrap_or_default();
    text("schedule").unwrap_or_default() + &version
}

fn tags_cell(tags: &Map<String, Value>, format: Format) -> Value {
    if tags.is_empty() {
        return "".into();
    }
    let tags = Value::Object(tags.clone());
    match format {
        Format::Pretty => yaml::document(&tags).trim_end().into(),
        Format::Topology | Format::Tsv => yaml::flow(&tags).into(),
        Format::Json | Format::Yaml => tags,
    }
}

fn title(name: &str, part: Part, cluster: &Cluster) -> String {
    let id = match &cluster.initialize {
        Initialize::Absent => "uninitialized",
        Initialize::InProgress => "initializing",
        Initialize::Done(id) => id.as_str(),
        Initialize::Invalid(text) => text,
    };
    match part {
        Part::Whole => format!(" Cluster: {name} ({id}) "),
        Part::Group(group) => format!(" Citus cluster: {name} (group: {group}, {id}) "),
        Part::Groups => format!(" Citus cluster: {name} "),
    }
}

fn footers(part: Part, view: &View) -> String {
    let footers = view.groups().map(|(group, cluster)| {
        let footer = footer(cluster);
        match part {
            Part::Groups if !footer.is_empty() => format!("Citus group: {group}\n{footer}"),
            Part::Groups | Part::Group(_) | Part::Whole => footer,
        }
    });
    let silent = view
        .silent
        .iter()
        .map(|name| format!(" {name}: does not answer from here\n"));
    silent.chain(footers).collect()
}

fn footer(cluster: &Cluster) -> String {
    let mut out = String::new();
    for row in topology::rows(cluster) {
        for note in row.problem.iter().chain(&row.progress) {
            out.push_str(&format!(" {}: {}\n", row.name, in_log(note)));
        }
    }
    if topology::is_paused(cluster) {
        out.push_str(" Maintenance mode: on\n");
    }
    if let Some((at, from, to)) = topology::scheduled_switchover(cluster) {
        out.push_str(&format!(" Switchover scheduled at: {at}\n"));
        for (label, name) in [("from", from), ("to", to)] {
            if let Some(name) = name {
                out.push_str(&format!(" {label:>23}: {name}\n"));
            }
        }
    }
    out
}

/// Arranges replicas below the member that they stream from. Returns `(label, row)` in display order.
fn as_tree(rows: Vec<Row>) -> Vec<(String, Row)> {
    let is_leader = |row: &Row| row.lag.is_none();
    let (leaders, mut replicas): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(is_leader);
    let known: BTreeSet<MemberName> = replicas.iter().map(|row| row.name.clone()).collect();
    let parent = |row: &Row| {
        row.replicatefrom
            .clone()
            .filter(|from| *from != row.name && known.contains(from))
    };
    let mut out: Vec<(String, Row)> = leaders
        .into_iter()
        .map(|row| (row.name.to_string(), row))
        .collect();
    place_below(None, 1, &mut replicas, &parent, &mut out);
    // The remaining replicas stream from each other in a cycle. Show them anyway.
    while !replicas.is_empty() {
        let row = replicas.remove(0);
        let name = row.name.clone();
        out.push((label(&row, 1), row));
        place_below(Some(&name), 2, &mut replicas, &parent, &mut out);
    }
    out
}

fn place_below(
    above: Option<&MemberName>,
    level: usize,
    rest: &mut Vec<Row>,
    parent: &impl Fn(&Row) -> Option<MemberName>,
    out: &mut Vec<(String, Row)>,
) {
    let (below, others): (Vec<Row>, Vec<Row>) = std::mem::take(rest)
        .into_iter()
        .partition(|row| parent(row).as_ref() == above);
    *rest = others;
    for row in below {
        let name = row.name.clone();
        out.push((label(&row, level), row));
        place_below(Some(&name), level + 1, rest, parent, out);
    }
}

fn label(row: &Row, level: usize) -> String {
    format!("{}+ {}", " ".repeat(2 * (level - 1)), row.name)
}

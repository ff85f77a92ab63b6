//! Lays a member's activity out on one screen.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;

use howdah_postgres::inspection::activity::{Activity, Backend, PREPARED};
use howdah_postgres::sql::quote_literal;
use howdah_support::printable::in_log;
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

use super::Shown;
use crate::clients::OTHER_CLIENTS;

/// How many rows a section has, and how many branches a blocker.
const MAX_ROWS: usize = 5;
/// How many lines all trees of blockers have together.
const MAX_TREE_ROWS: usize = 20;
/// A name that is wider is cut off.
const MAX_CELL_WIDTH: usize = 60;
const MIN_STATEMENT_WIDTH: usize = 40;
const SESSION_HEADINGS: [&str; 7] = [
    "PID",
    "Role",
    "Database",
    "Application",
    "Client",
    "State",
    "Statement",
];

type Row = Vec<String>;

pub(super) fn render(shown: &Shown, width: usize) -> String {
    let activity = &shown.activity;
    let mut lines = locks(activity, &shown.member, width);
    lines.extend(transactions(activity, width));
    lines.extend(connections(activity, &shown.member, width));
    lines.extend(statements(activity, width));
    let silent = shown.silent_routers.join(", ");
    if !silent.is_empty() {
        lines.push(format!(
            "\nThe routers of these members have not named their clients: {}",
            in_log(&silent)
        ));
    }
    if (activity.sessions.iter()).any(|it| it.transaction_seconds.is_some() && it.address.is_some())
    {
        lines.push(format!("\n{OTHER_CLIENTS}"));
    }
    lines.join("\n") + "\n"
}

fn locks(activity: &Activity, member: &str, width: usize) -> Vec<String> {
    let member = in_log(member);
    let waits = activity
        .sessions
        .iter()
        .filter_map(|it| Some((it, it.lock_wait.as_ref()?)));
    let mut waits = Vec::from_iter(waits);
    waits.sort_by(|(_, one), (_, other)| other.seconds.total_cmp(&one.seconds));
    let title = match waits.len() {
        0 => return vec![format!("No session on {member} waits for a lock.")],
        1 => format!("1 session on {member} waits for a lock:"),
        count => format!("{count} sessions on {member} wait for a lock:"),
    };
    let mut tree = Tree {
        sessions: activity.sessions.iter().map(|it| (it.pid, it)).collect(),
        ..Tree::default()
    };
    let mut roots = Vec::new();
    for (session, wait) in &waits {
        for blocker in &wait.blocked_by {
            tree.blocked.entry(*blocker).or_default().push(session.pid);
            let is_root = tree
                .sessions
                .get(blocker)
                .is_none_or(|it| it.lock_wait.is_none());
            if is_root && !roots.contains(blocker) {
                roots.push(*blocker);
            }
        }
    }
    // The rest wait for each other, until PostgreSQL finds the deadlock.
    for pid in roots
        .iter()
        .copied()
        .chain(waits.iter().map(|(it, _)| it.pid))
    {
        tree.add(pid, 0, true);
    }
    let mut lines = Vec::from_iter(once(title).chain(table(&SESSION_HEADINGS, &tree.rows, width)));
    if tree.left_out > 0 {
        lines.push(format!("  and {} more, which -f json shows", tree.left_out));
    }
    let endings = roots.iter().flat_map(|pid| match *pid {
        PREPARED => Vec::from_iter(activity.prepared.iter().map(|it| {
            format!(
                "ROLLBACK PREPARED {};  -- in the database {}",
                quote_literal(&it.name),
                it.database
            )
        })),
        pid => vec![format!("SELECT pg_terminate_backend({pid});")],
    });
    let endings = Vec::from_iter(
        endings
            .take(MAX_ROWS)
            .map(|it| format!("  {}", in_log(&it))),
    );
    if !endings.is_empty() {
        lines.push(format!(
            "To end a blocker and roll its transaction back, run on {member}:"
        ));
    }
    lines.extend(endings);
    lines
}

/// Who blocks whom. A session with several blockers stands below the first.
#[derive(Default)]
struct Tree<'a> {
    sessions: BTreeMap<i32, &'a Backend>,
    /// Whom each process blocks, the longest wait first.
    blocked: BTreeMap<i32, Vec<i32>>,
    placed: BTreeSet<i32>,
    rows: Vec<Row>,
    left_out: usize,
}

impl Tree<'_> {
    fn add(&mut self, pid: i32, depth: usize, has_room: bool) {
        if !self.placed.insert(pid) {
            return;
        }
        let has_room = has_room && self.rows.len() < MAX_TREE_ROWS;
        if has_room {
            let mut row = match self.sessions.get(&pid) {
                Some(session) => session_row(session),
                None if pid == PREPARED => vec!["prepared".to_owned()],
                None => vec![pid.to_string()],
            };
            if depth > 0 {
                row[0] = format!("{}└ {pid}", "\u{a0}".repeat(2 * (depth - 1)));
            }
            self.rows.push(row);
        } else {
            self.left_out += 1;
        }
        let mut blocked = self.blocked.remove(&pid).unwrap_or_default();
        blocked.retain(|it| !self.placed.contains(it));
        for (at, next) in blocked.into_iter().enumerate() {
            self.add(next, depth + 1, has_room && at < MAX_ROWS);
        }
    }
}

fn session_row(it: &Backend) -> Row {
    let state = match (&it.lock_wait, it.transaction_seconds) {
        (Some(wait), _) => format!("waits {} for {}", age(wait.seconds), wait.mode),
        (None, Some(seconds)) => format!("{}, open {}", it.state, age(seconds)),
        (None, None) => it.state.clone(),
    };
    let address = it.address.map_or("local".to_owned(), |it| it.to_string());
    vec![
        it.pid.to_string(),
        it.role.clone(),
        it.database.clone(),
        it.application.clone(),
        it.client.clone().unwrap_or(address),
        state,
        it.statement.clone(),
    ]
}

fn transactions(activity: &Activity, width: usize) -> Vec<String> {
    let open = activity
        .sessions
        .iter()
        .filter(|it| it.is_client && it.lock_wait.is_none());
    let open = open.filter_map(|it| Some((it.transaction_seconds?, session_row(it))));
    let prepared = activity.prepared.iter().map(|it| {
        let state = format!("prepared, open {}", age(it.seconds));
        let row = ["", &it.role, &it.database, "", "", &state, &it.name];
        (it.seconds, Vec::from(row.map(str::to_owned)))
    });
    let mut all = Vec::from_iter(open.chain(prepared));
    all.sort_by(|one, other| other.0.total_cmp(&one.0));
    let rows = Vec::from_iter(all.into_iter().map(|(_, row)| row));
    match rows.is_empty() {
        true => vec!["\nNo other transaction is open.".to_owned()],
        false => section(
            "The oldest transactions that do not wait",
            &SESSION_HEADINGS,
            &rows,
            width,
        ),
    }
}

fn connections(activity: &Activity, member: &str, width: usize) -> Vec<String> {
    let clients = || activity.sessions.iter().filter(|it| it.is_client);
    let mut groups: BTreeMap<_, Vec<&Backend>> = BTreeMap::new();
    for it in clients() {
        groups
            .entry((&it.role, &it.database, &it.application))
            .or_default()
            .push(it);
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, sessions)| std::cmp::Reverse(sessions.len()));
    let limited = |name: &String, limits: &BTreeMap<String, i32>, of: fn(&Backend) -> &String| {
        limits.get(name).map_or(name.clone(), |limit| {
            let used = clients().filter(|it| of(it) == name).count();
            format!("{name} ({used} of {limit})")
        })
    };
    let rows = groups
        .iter()
        .map(|((role, database, application), sessions)| {
            let count = |state: &str| {
                sessions
                    .iter()
                    .filter(|it| it.state.starts_with(state))
                    .count()
            };
            vec![
                sessions.len().to_string(),
                count("active").to_string(),
                count("idle in transaction").to_string(),
                limited(role, &activity.role_limits, |it| &it.role),
                limited(database, &activity.database_limits, |it| &it.database),
                (*application).clone(),
            ]
        });
    let (used, limit) = (clients().count(), activity.connection_limit);
    let title = format!(
        "{} has {used} of {limit} connections in use",
        in_log(member)
    );
    let headings = [
        "All",
        "Active",
        "Idle in transaction",
        "Role",
        "Database",
        "Application",
    ];
    section(&title, &headings, &Vec::from_iter(rows), width)
}

fn statements(activity: &Activity, width: usize) -> Vec<String> {
    const TITLE: &str = "The statements that have taken the most time";
    if let Some(problem) = &activity.statements_problem {
        return vec![format!("\n{TITLE} are unknown: {}", in_log(problem))];
    }
    let rows = activity.statements.iter().take(MAX_ROWS).map(|it| {
        vec![
            age(it.total_seconds),
            it.calls.to_string(),
            format!(
                "{:.1} ms",
                1000.0 * it.total_seconds / it.calls.max(1) as f64
            ),
            it.role.clone(),
            it.database.clone(),
            it.statement.clone(),
        ]
    });
    let headings = ["Total", "Calls", "Mean", "Role", "Database", "Statement"];
    section(TITLE, &headings, &Vec::from_iter(rows), width)
}

fn section(title: &str, headings: &[&str], rows: &[Row], width: usize) -> Vec<String> {
    let (shown, rest) = rows.split_at(rows.len().min(MAX_ROWS));
    let more = (!rest.is_empty()).then(|| format!("  and {} more", rest.len()));
    let title = once(format!("\n{title}:"));
    title
        .chain(table(headings, shown, width))
        .chain(more)
        .collect()
}

/// Columns without rules, so that the last one has the rest of the line. Each cell is shown as one line of plain text.
fn table(headings: &[&str], rows: &[Row], width: usize) -> Vec<String> {
    let plain = |cell: &String| {
        let words = Vec::from_iter(cell.split_ascii_whitespace());
        in_log(&words.join(" ")).replace('\u{a0}', " ")
    };
    let headings = Vec::from_iter(headings.iter().map(|&it| it.to_owned()));
    let rows = once(&headings)
        .chain(rows)
        .map(|row| Vec::from_iter(row.iter().map(plain)));
    let rows = Vec::from_iter(rows);
    let widest = |at: usize| {
        rows.iter()
            .filter_map(|row| Some(row.get(at)?.width()))
            .max()
    };
    let line = |row: &Row| {
        let mut line = String::new();
        for (at, cell) in row.iter().enumerate() {
            let room = match at + 1 == headings.len() {
                true => width
                    .saturating_sub(line.width() + 2)
                    .max(MIN_STATEMENT_WIDTH),
                false => widest(at).unwrap_or(0).min(MAX_CELL_WIDTH),
            };
            let cell = cut(cell, room);
            line += &format!("  {cell}{}", " ".repeat(room.saturating_sub(cell.width())));
        }
        line.trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

fn cut(text: &str, room: usize) -> String {
    if text.width() <= room {
        return text.to_owned();
    }
    let mut used = 0;
    let fits = |it: &char| {
        used += it.width().unwrap_or(0);
        used < room
    };
    text.chars().take_while(fits).chain(['…']).collect()
}

fn age(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} s"),
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

#[cfg(test)]
mod tests {
    use howdah_postgres::inspection::activity::{LockWait, PreparedTransaction};

    use super::*;

    fn session(pid: i32, blocked_by: &[i32]) -> Backend {
        Backend {
            pid,
            is_client: true,
            role: "app".to_owned(),
            state: "active".to_owned(),
            transaction_seconds: Some(70.0),
            lock_wait: (!blocked_by.is_empty()).then(|| LockWait {
                seconds: 1.0 / f64::from(pid),
                mode: "ShareLock".to_owned(),
                blocked_by: blocked_by.to_vec(),
            }),
            ..Backend::default()
        }
    }

    fn screen(sessions: Vec<Backend>) -> String {
        let activity = Activity {
            sessions,
            prepared: vec![PreparedTransaction {
                name: "it's".to_owned(),
                role: "app".to_owned(),
                database: "shop".to_owned(),
                seconds: 5.0,
            }],
            connection_limit: 97,
            role_limits: [("app".to_owned(), 2000)].into(),
            database_limits: BTreeMap::new(),
            statements: Vec::new(),
            statements_problem: None,
        };
        let (member, silent_routers) = ("db1".to_owned(), Vec::new());
        render(
            &Shown {
                member,
                activity,
                silent_routers,
            },
            160,
        )
    }

    #[test]
    fn a_thousand_waiting_sessions_fit_on_a_screen() {
        let queue = (3..1000).map(|pid| session(pid, &[2]));
        let text = screen(
            [session(1, &[]), session(2, &[1])]
                .into_iter()
                .chain(queue)
                .collect(),
        );
        assert!(text.lines().count() < 30, "{text}");
        for part in [
            "998 sessions on db1 wait",
            "\n  └ 2 ",
            "\n    └ 3 ",
            "and 992 more",
            "app (999 of 2000)",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert_eq!(text.matches("pg_terminate_backend").count(), 1, "{text}");
        assert!(text.contains("SELECT pg_terminate_backend(1);") && !text.contains("ROLLBACK"));
    }

    #[test]
    fn a_deadlock_and_a_prepared_transaction_are_shown() {
        let text = screen(vec![
            session(1, &[2]),
            session(2, &[1]),
            session(3, &[PREPARED]),
        ]);
        for part in [
            "\n  prepared\n  └ 3 ",
            "\n  1 ",
            "\n  └ 2 ",
            "ROLLBACK PREPARED 'it''s';",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn users_text_stays_text() {
        let text = screen(vec![Backend {
            application: "\x1b[2J".to_owned(),
            statement: "SELECT\n\t'\u{202e}\x07'".to_owned(),
            ..session(1, &[])
        }]);
        assert!(
            text.contains(r"\x1b[2J") && text.contains(r"SELECT '\u202e\x07'"),
            "{text}"
        );
    }
}

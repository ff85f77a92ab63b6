//! Lays a member's activity out on one screen.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;

use howdah_postgres::inspection::activity::{Activity, Backend};
use howdah_postgres::inspection::lock_waits::PREPARED;
use howdah_postgres::upkeep::pooler;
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
const MIN_STATEMENT_WIDTH: usize = 30;
/// Every synchronous commit waits for a moment.
const LONG_COMMIT_SECONDS: f64 = 2.0;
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
    let unconfirmed = activity.sessions.iter().filter(|it| it.awaits_standby());
    let longest = unconfirmed
        .filter_map(|it| it.transaction_seconds)
        .reduce(f64::max);
    let mut lines = Vec::from_iter(longest.filter(|it| *it >= LONG_COMMIT_SECONDS).map(|_| {
        "Commits wait for a standby to confirm them. `patronictl list` says which is missing."
            .to_owned()
    }));
    lines.extend(locks(activity, &shown.member, width));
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
    lines.extend(advice(activity, &roots, &member));
    lines
}

/// The member's statements that end the blockers at the `roots` of the trees, and why the others have none.
fn advice(activity: &Activity, roots: &[i32], member: &str) -> Vec<String> {
    let (mut endings, mut notes) = (Vec::new(), Vec::new());
    let session = |pid: &i32| activity.sessions.iter().find(|it| it.pid == *pid);
    for it in roots.iter().filter_map(session) {
        let (pid, kind) = (it.pid, &it.application);
        if let Some(ending) = &it.ending {
            endings.push(ending.clone());
        } else if it.awaits_standby() {
            notes.push(format!("Process {pid} has committed, and keeps its locks until a standby confirms that. Ending it would not roll it back."));
        } else if !it.is_client && kind == "startup" {
            notes.push(format!("Process {pid} replays WAL, and holds the locks of transactions on the primary. Look for them in the leader's activity."));
        } else if !it.is_client {
            notes.push(format!(
                "Process {pid} is no client, but the server's {kind}."
            ));
        }
    }
    if roots.contains(&PREPARED) {
        let rollbacks = Vec::from_iter(activity.prepared.iter().filter_map(|it| {
            Some(format!(
                "{}  -- in the database {}",
                it.ending.as_ref()?,
                it.database
            ))
        }));
        notes.push(match rollbacks.is_empty() {
            true => "A prepared transaction blocks, but none is known that could be rolled back. See pg_locks and pg_prepared_xacts.",
            false => "Ask a prepared transaction's coordinator first, because it may have committed the other parts.",
        }.to_owned());
        endings.extend(rollbacks);
    }
    let title = format!("To end a blocker and roll its transaction back, run on {member}:");
    let title = (!endings.is_empty()).then_some(title);
    let endings = endings
        .iter()
        .take(MAX_ROWS)
        .map(|it| format!("  {}", in_log(it)));
    let notes = notes
        .iter()
        .take(MAX_ROWS)
        .map(|it| in_log(it).into_owned());
    title.into_iter().chain(endings).chain(notes).collect()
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
        (None, Some(seconds)) => match &it.wait_event {
            Some(event) => format!("waits for {event}, open {}", age(seconds)),
            None => format!("{}, open {}", it.state, age(seconds)),
        },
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
    let waits = activity
        .sessions
        .iter()
        .filter_map(|it| it.lock_wait.as_ref());
    let blockers = BTreeSet::from_iter(waits.flat_map(|it| &it.blocked_by));
    let open = activity
        .sessions
        .iter()
        .filter(|it| it.is_client && it.lock_wait.is_none() && !blockers.contains(&it.pid));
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
            "The oldest other transactions",
            &SESSION_HEADINGS,
            &rows,
            width,
        ),
    }
}

fn connections(activity: &Activity, member: &str, width: usize) -> Vec<String> {
    let clients = || activity.sessions.iter().filter(|it| it.is_client);
    let mut groups: BTreeMap<_, Vec<&Backend>> = BTreeMap::new();
    let (none, own) = (String::new(), "Howdah's own".to_owned());
    for it in clients() {
        let is_own = it.role == pooler::ROLE || it.application.starts_with("Patroni");
        let group = match is_own {
            true => (&none, &none, &own),
            false => (&it.role, &it.database, &it.application),
        };
        groups.entry(group).or_default().push(it);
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
        "{} has {used} connections, and admits ordinary users up to {limit}",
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

/// Columns without rules, so that the last one has the rest of the line. Those that do not fit go on a further line. Each cell is shown as plain text.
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
        let (mut lines, mut line) = (Vec::new(), String::new());
        for (at, cell) in row.iter().enumerate() {
            let is_last = at + 1 == headings.len();
            let most = if is_last {
                MIN_STATEMENT_WIDTH
            } else {
                MAX_CELL_WIDTH
            };
            let mut room = widest(at).unwrap_or(0).min(most);
            if at > 0 && line.width() + 2 + room > width {
                lines.push(std::mem::replace(&mut line, " ".repeat(6)));
            }
            if is_last {
                room = room.max(width.saturating_sub(line.width() + 2));
            }
            let cell = cut(cell, room);
            line += &format!("  {cell}{}", " ".repeat(room.saturating_sub(cell.width())));
        }
        Vec::from_iter(lines.iter().chain([&line]).map(|it| it.trim_end())).join("\n")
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
            ending: Some(format!("SELECT pg_terminate_backend({pid});")),
            ..Backend::default()
        }
    }

    fn screen(sessions: Vec<Backend>) -> String {
        screen_of(160, sessions)
    }

    fn screen_of(width: usize, sessions: Vec<Backend>) -> String {
        let activity = Activity {
            sessions,
            prepared: vec![PreparedTransaction {
                name: "it's".to_owned(),
                role: "app".to_owned(),
                database: "shop".to_owned(),
                seconds: 5.0,
                ending: Some("ROLLBACK PREPARED 'it''s';".to_owned()),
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
            width,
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
    fn a_blocker_for_which_the_member_gives_no_statement_gets_none() {
        let mut blocker = serde_json::to_value(session(1, &[])).unwrap();
        blocker.as_object_mut().unwrap().remove("ending");
        let blocker = serde_json::from_value(blocker).unwrap();
        let text = screen(vec![blocker, session(2, &[1])]);
        assert!(
            text.contains("\n  └ 2 ") && !text.contains("To end"),
            "{text}"
        );
    }

    #[test]
    fn a_narrow_screen_keeps_the_statement() {
        let waiting = Backend {
            application: "a migration of the shop".to_owned(),
            client: Some("192.0.2.17:51712 via db2".to_owned()),
            statement: "ALTER TABLE orders ADD note text".repeat(9),
            ..session(2, &[1])
        };
        let text = screen_of(80, vec![session(1, &[]), waiting]);
        assert!(text.lines().all(|it| it.width() <= 80), "{text}");
        assert!(text.contains("ALTER TABLE orders ADD note"), "{text}");
    }

    #[test]
    fn only_a_commit_that_waits_long_is_blamed_on_the_standbys() {
        for (seconds, is_blamed) in [(0.1, false), (18.0, true)] {
            let text = screen(vec![Backend {
                wait_event: Some("SyncRep".to_owned()),
                transaction_seconds: Some(seconds),
                ..session(1, &[])
            }]);
            assert_eq!(text.starts_with("Commits wait"), is_blamed, "{text}");
            assert!(text.contains("waits for SyncRep"), "{text}");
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

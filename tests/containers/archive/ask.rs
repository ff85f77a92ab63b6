//! Queries to a member's API and to its PostgreSQL.

use std::time::Duration;

use howdah_support::clock;
use serde_json::Value;
use testkit::members::Member as _;
use tokio_postgres::SimpleQueryMessage;

use crate::cluster::Node;
use crate::model::{Rows, Time, read};

/// The default timeout. It is long because many histories run in parallel.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(240);

/// The result of a step, or a description of the rule that was broken.
pub(crate) type Checked<T> = Result<T, String>;

const ROWS: &str = "coalesce((SELECT string_agg(v::text, ',' ORDER BY v) FROM kept), '')";

/// Polls `ask` until it returns a value, for at most `TIMEOUT`.
pub(crate) fn until<T>(what: &str, ask: impl FnMut() -> Option<T>) -> Checked<T> {
    within(TIMEOUT, what, ask)
}

/// Like `until`, but with the timeout `time_limit`.
pub(crate) fn within<T>(
    time_limit: Duration,
    what: &str,
    mut ask: impl FnMut() -> Option<T>,
) -> Checked<T> {
    let end = clock::now() + time_limit;
    loop {
        if let Some(found) = ask() {
            return Ok(found);
        }
        if clock::now() > end {
            return Err(format!("not within {} s: {what}", time_limit.as_secs()));
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Runs each statement in its own transaction on one connection, and returns the first column of the last row. It does not use `psql`, because
/// starting a process for each call would be 5% of the whole run.
pub(crate) fn run(node: &Node, statements: &[&str]) -> Checked<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let mut config = tokio_postgres::Config::new();
    config
        .host_path(&node.dir)
        .port(node.port)
        .user("postgres")
        .dbname("postgres")
        .connect_timeout(Duration::from_secs(5));
    let asking = async {
        let (client, connection) = config.connect(tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        let mut said = String::new();
        for statement in statements {
            for message in client.simple_query(statement).await? {
                if let SimpleQueryMessage::Row(row) = message {
                    row.get(0).unwrap_or_default().clone_into(&mut said);
                }
            }
        }
        Ok(said)
    };
    let said: Result<String, tokio_postgres::Error> = runtime.unwrap().block_on(asking);
    said.map_err(|error| match error.as_db_error() {
        Some(reason) => reason.message().to_owned(),
        None => error.to_string(),
    })
}

/// The rows of a server that takes writes, or `None` if it does not.
pub(crate) fn rows(node: &Node) -> Option<Rows> {
    if node.status_of("/primary") != Some(200) {
        return None;
    }
    let asked = format!("SELECT pg_is_in_recovery() || ' ' || {ROWS}");
    let said = run(node, &[&asked]).ok()?;
    said.strip_prefix("false ").map(read)
}

/// The state of the cluster at a moment when no write is in progress.
#[derive(Debug, Clone)]
pub(crate) struct Seen {
    pub(crate) at: Time,
    /// The current timeline, which `position` refers to.
    pub(crate) timeline: u32,
    pub(crate) position: u64,
    pub(crate) rows: Rows,
}

/// Runs the statements `after`, and returns the resulting state.
pub(crate) fn look(node: &Node, after: &[&str]) -> Checked<Seen> {
    let asked = format!(
        "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint || ' ' || pg_walfile_name(pg_current_wal_insert_lsn())
            || ' ' || (pg_current_wal_insert_lsn() - '0/0')::text || ' ' || {ROWS}"
    );
    let said = run(node, &[after, &[&asked]].concat())?;
    let words: Vec<&str> = said.split(' ').collect();
    Ok(Seen {
        at: words[0].parse().unwrap(),
        timeline: u32::from_str_radix(&words[1][..8], 16).unwrap(),
        position: words[2].parse().unwrap(),
        rows: read(words[3]),
    })
}

/// `GET /backups`.
pub(crate) fn backups(node: &Node) -> Value {
    let answer = node.ask("GET", "/backups", "");
    answer
        .and_then(|(_, body)| serde_json::from_str(&body).ok())
        .unwrap_or(Value::Null)
}

/// The restorable time ranges in a response to `GET /backups`.
pub(crate) fn ranges(told: &Value) -> Checked<Vec<(Time, Time)>> {
    let ranges = told["ranges"].as_array().ok_or("no ranges are told")?;
    let range = |range: &Value| Ok((time(&range["from"])?, time(&range["to"])?));
    ranges.iter().map(range).collect()
}

/// Formats a time for the API.
pub(crate) fn written(time: Time) -> String {
    let time = chrono::DateTime::from_timestamp_micros(time).unwrap();
    time.format("%Y-%m-%d %H:%M:%S%.6f+00:00").to_string()
}

fn time(told: &Value) -> Checked<Time> {
    let text = told.as_str().ok_or("nothing can be restored")?;
    let time = chrono::DateTime::parse_from_rfc3339(text);
    time.map(|time| time.timestamp_micros())
        .map_err(|error| format!("{text}: {error}"))
}

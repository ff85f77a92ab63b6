//! What is asked of a member and of its PostgreSQL.

use std::time::Duration;

use howdah::clock;
use serde_json::Value;
use tokio_postgres::SimpleQueryMessage;

use crate::cluster::Node;
use crate::model::{Rows, Time, read};

/// How long anything may take: many histories share the processors.
pub(crate) const PATIENCE: Duration = Duration::from_secs(240);

/// What came of a step, or the rule that was broken.
pub(crate) type Told<T> = Result<T, String>;

const ROWS: &str = "coalesce((SELECT string_agg(v::text, ',' ORDER BY v) FROM kept), '')";

/// Waits until this says something.
pub(crate) fn until<T>(what: &str, ask: impl FnMut() -> Option<T>) -> Told<T> {
    within(PATIENCE, what, ask)
}

/// Like `until`, but with less patience.
pub(crate) fn within<T>(
    time_limit: Duration,
    what: &str,
    mut ask: impl FnMut() -> Option<T>,
) -> Told<T> {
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

/// Each statement in a transaction of its own, on one connection; what the last one says. Not by `psql`: a process for each of them would be
/// a twentieth of all the work.
pub(crate) fn run(node: &Node, statements: &[&str]) -> Told<String> {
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

/// The rows of a server that takes writes; `None`: it does not.
pub(crate) fn rows(node: &Node) -> Option<Rows> {
    if node.status_of("/primary") != Some(200) {
        return None;
    }
    let asked = format!("SELECT pg_is_in_recovery() || ' ' || {ROWS}");
    let said = run(node, &[&asked]).ok()?;
    said.strip_prefix("false ").map(read)
}

/// A moment in which nobody writes.
#[derive(Debug, Clone)]
pub(crate) struct Seen {
    pub(crate) at: Time,
    /// The timeline and the position on it.
    pub(crate) timeline: u32,
    pub(crate) position: u64,
    pub(crate) rows: Rows,
}

/// Runs these statements, and looks what there is then.
pub(crate) fn look(node: &Node, after: &[&str]) -> Told<Seen> {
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

/// The stretches of time that are offered there.
pub(crate) fn ranges(told: &Value) -> Told<Vec<(Time, Time)>> {
    let ranges = told["ranges"].as_array().ok_or("no ranges are told")?;
    let range = |range: &Value| Ok((time(&range["from"])?, time(&range["to"])?));
    ranges.iter().map(range).collect()
}

/// As the API reads it.
pub(crate) fn written(time: Time) -> String {
    let time = chrono::DateTime::from_timestamp_micros(time).unwrap();
    time.format("%Y-%m-%d %H:%M:%S%.6f+00:00").to_string()
}

fn time(told: &Value) -> Told<Time> {
    let text = told.as_str().ok_or("nothing can be restored")?;
    let time = chrono::DateTime::parse_from_rfc3339(text);
    time.map(|time| time.timestamp_micros())
        .map_err(|error| format!("{text}: {error}"))
}

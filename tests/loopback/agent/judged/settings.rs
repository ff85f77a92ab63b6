//! For every row of `pg_settings`, a stored spelling is used exactly when `postgres -C` accepts it. Otherwise the earlier value stays.

use std::collections::BTreeMap;
use std::process::Command;

use howdah_config::dynamic::CONTROLLED_PARAMETERS;
use howdah_postgres::files::recovery_names::is_recovery;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde::Deserialize;
use serde_json::{Value, json};
use testkit::members::Member as _;

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::etcd::Etcd;

/// The member's own configuration sets these, and hides the stored values.
const LOCAL: [&str; 3] = ["fsync", "shared_buffers", "unix_socket_directories"];

#[derive(Deserialize)]
struct Row {
    name: String,
    vartype: String,
    unit: Option<String>,
    reset_val: Option<String>,
    min_val: Option<String>,
    max_val: Option<String>,
    /// Whether the setting only steers the planner, so that another value does the server no harm.
    is_harmless: bool,
}

/// The value that `postgres` reads from this spelling, or `None` if it rejects it.
fn judged(name: &str, spelling: &str) -> Option<String> {
    let output = Command::new(format!("{PROGRAMS}/postgres"))
        .args(["-C", name, "-D", "/", "-c"])
        .arg(format!("{name}={spelling}"))
        .arg("--config-file=/dev/null")
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    output
        .status
        .success()
        .then(|| printed.trim_end().to_owned())
}

/// What `judged` says of each row's spelling. Starting the program so often takes most of the test's time.
fn all_judged(rows: &[Row], spellings: &BTreeMap<&String, String>) -> Vec<Option<String>> {
    std::thread::scope(|scope| {
        let judge = |row: &Row| judged(&row.name, &spellings[&row.name]);
        let parts = rows.chunks(rows.len().div_ceil(8));
        let threads = Vec::from_iter(
            parts.map(|part| scope.spawn(move || Vec::from_iter(part.iter().map(judge)))),
        );
        threads
            .into_iter()
            .flat_map(|it| it.join().unwrap())
            .collect()
    })
}

/// A spelling that may be right or wrong. A right one stands for the present value, unless another is harmless.
fn spelling(row: &Row, random: &mut StdRng) -> String {
    let value = row.reset_val.as_deref().unwrap_or_default();
    let truth = |is_on| match is_on {
        true => ["on", "true", "tr", "t", "yes", "ye", "y", "1", "o", "onn"],
        false => [
            "off", "of", "false", "fal", "f", "no", "n", "0", "o", "nope",
        ],
    };
    let bound = |it: &Option<String>| it.as_ref().unwrap().parse::<f64>().unwrap();
    let mut all = vec![value.to_owned()];
    match row.vartype.as_str() {
        "bool" => {
            let is_on = (value == "on") != (row.is_harmless && random.random());
            all.extend(truth(is_on).map(str::to_owned));
        }
        "enum" if ["on", "off"].contains(&value) => {
            all.extend(truth(value == "on").map(str::to_owned))
        }
        "enum" => all.extend([value.to_uppercase(), format!("{value}x")]),
        // Many take any text, and the server would try to run or load it.
        "string" if random.random() && judged(&row.name, "no, \"such").is_none() => {
            return "no, \"such".to_owned();
        }
        "string" => {}
        _ => {
            let (below, above) = (bound(&row.min_val) - 1.0, bound(&row.max_val) * 2.0 + 1.0);
            all.extend([
                below.to_string(),
                above.to_string(),
                format!("{value}mb"),
                format!("{value},5"),
            ]);
            if let Ok(number) = value.parse::<u64>() {
                all.extend([
                    format!("{number:#x}"),
                    format!("0{number:o}"),
                    format!("+{number}.0"),
                    format!("{number}e0"),
                ]);
                all.extend(row.unit.as_deref().map(|unit| match unit {
                    "8kB" => format!("{} kB", number * 8),
                    unit => format!("{number}{unit}"),
                }));
            }
        }
    }
    let chosen = all.choose(random).unwrap();
    match row.vartype == "bool" && random.random() {
        true => chosen.to_uppercase(),
        false => chosen.clone(),
    }
}

fn json_of<T: serde::de::DeserializeOwned>(node: &Node, statement: &str) -> T {
    serde_json::from_str(&node.query(statement)).unwrap()
}

/// The settings in the generated file, as the server reads it.
fn written(node: &Node) -> BTreeMap<String, String> {
    json_of(
        node,
        "SELECT json_object_agg(lower(name), setting) FROM pg_file_settings WHERE sourcefile LIKE '%/postgresql.conf'",
    )
}

#[test]
fn a_spelling_takes_effect_exactly_when_postgres_accepts_it() {
    let (etcd, mut random) = (Etcd::start(), super::generator());
    let (cluster, _wires) = Cluster::start_over(&etcd, 1, &[]);
    let node = &cluster.nodes[0];
    let mut document: Value =
        serde_json::from_str(&node.ask("GET", "/config", "").unwrap().1).unwrap();
    let mut round = 0;
    // The API would refuse these documents, and Patroni's tools write to the store like this.
    let mut store = |mut parameters: Value| {
        round += 1;
        parameters["test.round"] = json!(round);
        document["postgresql"]["parameters"] = parameters;
        etcd.put("/service/demo/config", &document.to_string());
        wait_until("the server has read the round", TIMEOUT, || {
            node.sql("SHOW test.round") == Ok(round.to_string())
        });
        written(node)
    };
    let mut rows: Vec<Row> = json_of(
        node,
        "SELECT json_agg(s) FROM (SELECT lower(name) AS name, vartype, unit, reset_val, min_val, max_val, \
         category LIKE 'Query Tuning%' AS is_harmless FROM pg_settings) s",
    );
    // A primary has no use for recovery settings.
    rows.retain(|it| !LOCAL.contains(&it.name.as_str()) && !is_recovery(&it.name));
    let mut before = written(node);
    let (mut accepted, mut rejected, mut faults) = (0, 0, Vec::new());
    for _ in 0..2 {
        let spellings =
            BTreeMap::from_iter(rows.iter().map(|it| (&it.name, spelling(it, &mut random))));
        let after = store(json!(spellings));
        let running: BTreeMap<String, String> = json_of(
            node,
            "SELECT json_object_agg(lower(name), setting) FROM pg_settings",
        );
        let values = all_judged(&rows, &spellings);
        for (row @ Row { name, .. }, value) in rows.iter().zip(values) {
            let (spelling, found) = (&spellings[name], after.get(name));
            *(if value.is_some() {
                &mut accepted
            } else {
                &mut rejected
            }) += 1;
            let is_right = match &value {
                // Howdah writes these in its own spelling, and none of their values changes here.
                _ if CONTROLLED_PARAMETERS.contains(&name.as_str()) => {
                    found.and_then(|it| judged(name, it)) == row.reset_val
                }
                Some(value) => {
                    found == Some(spelling) && (!row.is_harmless || running[name] == *value)
                }
                None => found == before.get(name),
            };
            if !is_right {
                faults.push(format!(
                    "{name} = {spelling:?} is {value:?} to postgres, and {:?} became {found:?}",
                    before.get(name)
                ));
            }
        }
        before = after;
    }
    println!("{accepted} spellings were accepted, and {rejected} rejected");
    assert!(
        faults.is_empty(),
        "{} faults:\n{}",
        faults.len(),
        faults.join("\n")
    );
    assert!(accepted > rows.len() && rejected > rows.len() / 2);

    for (name, spelling, expected) in [
        ("max_connections", "0x3c", "60"),
        ("max_connections", "6O", "60"),
        ("max_connections", "24", "100"),
        ("wal_level", "minimal", "replica"),
        ("hot_standby", "of", "on"),
        ("track_commit_timestamp", "t", "t"),
    ] {
        assert_eq!(
            store(json!({name: spelling}))[name],
            expected,
            "{name} = {spelling}"
        );
    }
}

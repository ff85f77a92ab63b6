//! Tests `howdah cluster` in the image: every fault with a recording client, and the examples in docs/try-it.md.

use std::fs;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_support::clock;
use serde_json::Value;
use testkit::judge::{assert_kept, assert_one_writer};
use testkit::members::Member as _;
use testkit::recorder::Recorder;

use crate::client;
use crate::cluster::{Node, TIMEOUT, one_off};
use crate::docker::{Lab, image, wait_for, wait_until};

const PASSWORD: [&str; 2] = ["-e", "POSTGRES_PASSWORD=secret"];

fn start(lab: &Lab, options: &[&str], words: &[&str]) -> Node {
    Node {
        container: lab.run("db", &image(), options, words),
        password: "secret".to_owned(),
    }
}

fn await_health(db: &Node) {
    wait_until("Docker calls it healthy", TIMEOUT * 2, || {
        db.container.inspect()["State"]["Health"]["Status"] == "healthy"
    });
}

fn command(db: &Node, words: &str) -> String {
    let said = db.container.shell(&format!("howdah cluster {words}"));
    said.unwrap_or_else(|error| panic!("{error}"))
}

fn leader(db: &Node) -> String {
    wait_for("there is a leader", TIMEOUT, || {
        let status: Value = serde_json::from_str(&db.get("/faults")?.1).ok()?;
        Some(status["leader"].as_str()?.to_owned())
    })
}

/// The first code block in docs/try-it.md that contains `words`.
fn example(words: &str) -> String {
    let page = fs::read_to_string("docs/try-it.md").unwrap();
    let mut blocks = page.split("```").skip(1).step_by(2);
    let block = blocks
        .find(|block| block.contains(words))
        .expect("the page has it");
    block.split_once('\n').unwrap().1.to_owned()
}

#[test]
fn every_fault_has_its_effect_and_loses_nothing() {
    let lab = Lab::new("faults");
    let confined = ["--cap-drop", "ALL", "--read-only", "--user", "1234:1234"];
    let db = start(&lab, &[&PASSWORD[..], &confined].concat(), &["cluster"]);
    await_health(&db);
    db.container.shell("pg_isready -U postgres").unwrap();
    db.sql(testkit::recorder::CREATE_TABLE).unwrap();
    let recorder = Recorder::roaming(&Arc::new(Mutex::new(vec![db.ip()])), &db.password);
    for fault in ["kill", "cut", "pause", "fill", "restart", "switchover"] {
        let length = if fault == "switchover" {
            ""
        } else {
            "--for 1h"
        };
        let said = command(&db, &format!("{fault} leader {length}"));
        let (hit, begin) = (said.split(':').next().unwrap(), clock::now());
        wait_until(
            &format!("another member leads after: {said}"),
            TIMEOUT,
            || leader(&db) != hit,
        );
        let replaced = clock::now();
        wait_until("writes go on", TIMEOUT, || recorder.wrote_after(replaced));
        println!("{said}: replaced after {:?}", replaced.since(begin));
        command(&db, "heal");
    }

    // Connecting takes several round trips.
    command(&db, "slow leader --by 50ms");
    let begin = clock::now();
    db.sql("select 1").unwrap();
    assert!(clock::now().since(begin) > Duration::from_millis(300));
    command(&db, "heal");

    let started = || {
        wait_for("it answers", TIMEOUT, || {
            db.sql("select pg_postmaster_start_time()").ok()
        })
    };
    let before = started();
    command(&db, "restart leader");
    assert_ne!(started(), before);

    command(&db, "kill replica --for 500ms");
    wait_until("the fault ends by itself", TIMEOUT, || {
        command(&db, "status").contains("\"healthy\": true")
    });

    let acks = recorder.acks();
    assert_kept(&acks, &db);
    assert_one_writer(&acks);
}

#[test]
fn it_behaves_like_the_official_image_and_survives_a_restart() {
    let lab = Lab::new("cluster-official");
    let script = tempfile::NamedTempFile::new().unwrap();
    fs::write(&script, "CREATE TABLE made AS SELECT 7 AS n").unwrap();
    rustix::fs::chmod(script.path(), 0o644.into()).unwrap();
    let mount = format!(
        "{}:/docker-entrypoint-initdb.d/1.sql:ro",
        script.path().display()
    );
    let options = [&PASSWORD[..], &["-v", &mount, "--user", "0"]].concat();
    let settings = ["cluster", "-c", "max_connections=77", "-c", "work_mem=5MB"];
    let db = start(&lab, &options, &settings);
    wait_until("pg_isready says so", TIMEOUT, || {
        db.container.shell("pg_isready -U postgres").is_ok()
    });
    let inside = db
        .container
        .shell("psql -XAtU postgres -c 'TABLE made' -c 'SHOW max_connections' -c 'SHOW work_mem'");
    assert_eq!(inside.unwrap(), "7\n77\n5MB");
    await_health(&db);
    let ask = |port, password| {
        client::query(
            (db.ip(), port).into(),
            password,
            "SELECT pg_is_in_recovery()",
        )
    };
    assert_eq!(ask(5432, "secret").unwrap(), "f");
    assert!(ask(5432, "wrong").unwrap_err().starts_with("28P01"));
    wait_until("reads go to a replica", TIMEOUT, || {
        ask(5433, "secret").as_deref() == Ok("t")
    });
    wait_until("the page is served", TIMEOUT, || {
        db.status_of("/ui") == Some(200)
    });
    assert_eq!(db.post("/faults/kill/member4", "").0, 409);
    assert_eq!(db.post("/faults/burn/leader", "").0, 400);

    db.sql("UPDATE made SET n = 8").unwrap();
    db.container.stop();
    assert_eq!(db.container.exit_status(), Some(0));
    db.container.start();
    await_health(&db);
    assert_eq!(db.sql("TABLE made").unwrap(), "8");
}

#[test]
fn a_setting_that_cannot_be_used_ends_it_with_the_reason() {
    for setting in [
        "PATRONI_TTL=soon",
        "PATRONI_NAME=one",
        "HOWDAH_CLUSTER_MEMBERS=2",
    ] {
        let (status, said) = one_off(&["-e", setting, &image(), "cluster"]);
        assert_eq!(status, 64, "{said}");
        assert!(said.contains(setting.split('=').next().unwrap()), "{said}");
    }
}

/// Runs the commands immediately after `docker run`, as a script would.
#[test]
fn the_first_commands_of_the_page() {
    let lab = Lab::new("cluster-page");
    let db = start(&lab, &PASSWORD, &["cluster"]);
    let commands = example("howdah cluster kill");
    let commands = commands
        .lines()
        .filter_map(|line| line.strip_prefix("docker exec db "));
    let said: Vec<String> = commands
        .map(|line| db.container.shell(line).unwrap())
        .collect();
    assert!(
        said[0].ends_with("kill for 5s") && said[1].contains("member"),
        "{said:?}"
    );
    assert_eq!(said[2], "the cluster is healthy");
}

#[test]
fn the_services_of_the_page() {
    let [github, gitlab] =
        ["steps:", "script:"].map(|words| howdah_config::yaml::parse(&example(words)).unwrap());
    for (variables, words, step) in [
        (
            &github["services"]["db"]["env"],
            &Value::Null,
            &github["steps"][0]["run"],
        ),
        (
            &gitlab["variables"],
            &gitlab["services"][0]["command"],
            &gitlab["script"][0],
        ),
    ] {
        let lab = Lab::new("cluster-service");
        let option =
            |(name, text): (&String, &Value)| format!("--env={name}={}", text.as_str().unwrap());
        let options: Vec<String> = variables.as_object().unwrap().iter().map(option).collect();
        let options: Vec<&str> = options.iter().map(String::as_str).collect();
        let words: Vec<&str> = words
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        let db = start(&lab, &options, &words);
        await_health(&db);
        let (status, answer) = db.post(step.as_str().unwrap().split_once(":8008").unwrap().1, "");
        assert_eq!(status, 200, "{answer}");
        assert!(!answer.contains(&leader(&db)), "{answer}");
        let is_throwaway = variables.get("PATRONI_THROWAWAY").is_some();
        assert_eq!(db.sql("SHOW fsync").unwrap() == "off", is_throwaway);
    }
}

#[test]
fn the_python_example_finds_the_application_that_does_not_retry() {
    let lab = Lab::new("cluster-python");
    let (key, value) = lab.label().split_once('=').unwrap();
    let ours = format!(
        "{:?}, driver=None).with_kwargs(labels={{{key:?}: {value:?}}})",
        image()
    );
    let program = fs::read_to_string("tests/support/testcontainers/failover.py").unwrap();
    let is_excerpt = (program.replace("\n        ", "\n")).contains(&example("PostgresContainer"));
    assert!(is_excerpt, "the page's code differs from the program");
    let program = program.replace("\"howdah\", driver=None)", &ours);
    let output = Command::new("target/interop/testcontainers/bin/python")
        .args(["-c", &program])
        // Ryuk, the cleanup helper of Testcontainers, would need an external image.
        .env("TESTCONTAINERS_RYUK_DISABLED", "true")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    for words in [
        "Ran 2 tests",
        "FAILED (errors=1)",
        "ERROR: test_without_retries",
        "in order\n",
    ] {
        assert!(said.contains(words), "{words}: {said}");
    }
}

#[test]
fn the_rust_example_survives_a_failover() {
    let lab = Lab::new("cluster-rust");
    let mut example = Command::new("target/interop/rust/debug/failover");
    let output = example.args([&image(), lab.label()]).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

//! Checks the alert rules and the dashboard in `compose/monitoring` with Prometheus' own tool.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[track_caller]
fn promtool(arguments: &[&str]) {
    let found = Command::new(Path::new(ROOT).join("tests/support/install/promtool.sh"))
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(
        found.status.success(),
        "tests/support/install/promtool.sh found no promtool"
    );
    let folder = String::from_utf8(found.stdout).unwrap();
    let ran = Command::new(Path::new(folder.trim()).join("promtool"))
        .args(arguments)
        .current_dir(Path::new(ROOT).join("compose/monitoring"))
        .output()
        .unwrap();
    let printed = [ran.stdout, ran.stderr].concat();
    assert!(
        ran.status.success(),
        "{}",
        String::from_utf8_lossy(&printed)
    );
}

#[test]
fn alerts_fire_when_they_should() {
    promtool(&["check", "config", "prometheus.yml"]);
    promtool(&["test", "rules", "rules.test.yml"]);
}

/// Grafana shows a mistake in a query only to someone who looks at that panel.
#[test]
fn the_dashboards_queries_are_valid() {
    let dashboard = include_str!("../../../compose/monitoring/dashboard.json");
    let dashboard: Value = serde_json::from_str(dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.filter_map(|it| it["targets"].as_array()).flatten();
    let rules: Vec<Value> = (targets.enumerate())
        .map(|(at, it)| json!({"record": format!("query_{at}"), "expr": it["expr"]}))
        .collect();
    assert!(rules.len() > 20, "only {} were found", rules.len());
    let file = tempfile::NamedTempFile::new().unwrap();
    let groups = json!({"groups": [{"name": "dashboard", "rules": rules}]});
    std::fs::write(file.path(), groups.to_string()).unwrap();
    promtool(&["check", "rules", file.path().to_str().unwrap()]);
}

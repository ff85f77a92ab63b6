//! Checks the alert rules and the dashboard in `compose/monitoring`, with Prometheus' own tool and against the manual.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::texts;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn shipped(name: &str) -> String {
    texts(&format!("compose/monitoring/{name}")).remove(0).1
}

#[track_caller]
fn promtool(arguments: &[&str]) {
    let found = Command::new(Path::new(ROOT).join("tests/promtool.sh"))
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(
        found.status.success(),
        "tests/promtool.sh found no promtool"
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

#[test]
fn every_alert_is_tested_and_described() {
    let (rules, tests) = (shipped("rules.yml"), shipped("rules.test.yml"));
    let page = texts("docs/monitoring.md").remove(0).1;
    let alerts: Vec<&str> = (rules.lines())
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect();
    assert!(alerts.len() > 20, "only {alerts:?} were found");
    for alert in alerts {
        let is_tested = [",", "\n"]
            .iter()
            .any(|end| tests.contains(&format!("alertname: {alert}{end}")));
        assert!(is_tested, "rules.test.yml lacks {alert}");
        assert!(
            page.contains(&format!("`{alert}`")),
            "docs/monitoring.md lacks {alert}"
        );
    }
}

/// Grafana shows a mistake in a query only to someone who looks at that panel.
#[test]
fn the_dashboards_queries_are_valid() {
    let dashboard: Value = serde_json::from_str(&shipped("dashboard.json")).unwrap();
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

/// A rule with a misspelt metric is valid, and never fires.
#[test]
fn every_metric_that_is_used_is_described() {
    let page = texts("docs/reference/metrics.md").remove(0).1;
    for file in ["rules.yml", "dashboard.json"] {
        let text = shipped(file);
        let names: Vec<&str> = text
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .filter(|word| word.starts_with("howdah_") || word.starts_with("patroni_"))
            .collect();
        assert!(names.len() > 20, "only {names:?} were found in {file}");
        for name in names {
            let name = name.strip_suffix("_bucket").unwrap_or(name);
            assert!(
                page.contains(&format!("`{name}`")),
                "{file} uses {name}, which docs/reference/metrics.md lacks"
            );
        }
    }
}

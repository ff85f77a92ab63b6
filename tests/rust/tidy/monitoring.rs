//! Checks the alert rules and the dashboard in `compose/monitoring` against the manual.

use crate::texts;

fn shipped(name: &str) -> String {
    texts(&format!("compose/monitoring/{name}")).remove(0).1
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

//! Tests that the dashboard and the alert rules in `cluster/` use existing metrics, and that every alert has a runbook.
//! promtool tests the rules themselves (`scripts/suite.sh monitoring`).

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use regex_lite::Regex;
use tallykeep_api_types::{FindingKind, Severity};

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Returns the metric names listed in `docs/reference/metrics.md`. A test in `src/runtime/metrics`
/// ensures that this list matches the metrics that nodes export.
fn documented_metrics() -> BTreeSet<String> {
    let page = read("docs/reference/metrics.md");
    let words = page.split('`').skip(1).step_by(2);
    let names = words.filter_map(|word| word.split('{').next());
    let is_metric = |name: &&str| name.starts_with("tallykeep_") || name.starts_with("process_");
    names.filter(is_metric).map(str::to_owned).collect()
}

/// Returns the metric names in `text`, without the suffixes that a histogram adds.
fn extract_metrics(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let metrics = words
        .filter(|word| word.starts_with("tallykeep_") || word.starts_with("process_"))
        .map(|word| {
            let ends = ["_bucket", "_sum", "_count"];
            ends.iter().find_map(|end| word.strip_suffix(end)).unwrap_or(word).to_owned()
        });
    metrics.collect()
}

#[test]
fn dashboard_and_alert_rules_use_only_documented_metrics() {
    let documented = documented_metrics();
    assert!(documented.len() > 40, "the page of metrics was not found");
    for file in [
        "cluster/grafana/tallykeep.json",
        "cluster/prometheus/rules.yml",
        "cluster/prometheus/rules_test.yml",
    ] {
        let used = extract_metrics(&read(file));
        assert!(used.len() > 5, "{file}");
        let unknown: Vec<_> = used.difference(&documented).collect();
        assert!(unknown.is_empty(), "{file} uses undocumented metrics: {unknown:?}");
    }
}

#[test]
fn every_alert_is_tested_and_documented() {
    let rules = read("cluster/prometheus/rules.yml");
    let tests = read("cluster/prometheus/rules_test.yml");
    let page = read("docs/operations/alerts.md");
    let alerts: Vec<_> =
        rules.lines().filter_map(|it| it.trim().strip_prefix("- alert: ")).collect();
    assert!(!alerts.is_empty(), "the rules were not found");
    for name in &alerts {
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "{name} is not tested");
        let has_runbook = rules.contains(&format!("alerts.md#{}\n", name.to_lowercase()));
        // Some alerts cover several problems, and so have no single runbook to link to. The runbook page must at least
        // mention those alerts.
        assert!(has_runbook || page.contains(&format!("`{name}`")), "{name} has no runbook");
    }
    for heading in page.lines().filter_map(|line| line.strip_prefix("### ")) {
        let is_finding = FindingKind::ALL.iter().any(|it| heading == format!("`{}`", it.code()));
        assert!(
            is_finding || alerts.contains(&heading),
            "{heading} is neither an alert nor a finding"
        );
    }
}

#[test]
fn every_kind_of_health_problem_appears_in_the_alert_rule_tests_and_has_a_runbook() {
    let tests = read("cluster/prometheus/rules_test.yml");
    let page = read("docs/operations/alerts.md").to_lowercase();
    for kind in FindingKind::ALL {
        let code = kind.code();
        let severity = if kind.severity() == Severity::Critical { "critical" } else { "warning" };
        let labels = format!("finding=\"{code}\", severity=\"{severity}\"");
        assert!(tests.contains(&labels), "no test has a series with {labels}");
        assert!(page.contains(&format!("### `{code}`\n")), "{code} has no section");
        let advice = kind.to_finding(None, String::new()).advice;
        assert!(advice.ends_with(&format!("alerts.md#{code})")), "{advice}");
    }
}

#[test]
fn alert_rules_refer_only_to_existing_health_findings() {
    let rules = read("cluster/prometheus/rules.yml");
    let matcher = Regex::new(r#"finding[=!~]+"([^"]+)""#).unwrap();
    assert!(matcher.is_match(&rules), "the rules were not found");
    for captures in matcher.captures_iter(&rules) {
        for code in captures[1].split('|') {
            assert!(FindingKind::ALL.iter().any(|kind| kind.code() == code), "{code}");
        }
    }
}

#[test]
fn dashboard_panels_have_unique_ids_and_at_least_one_query() {
    let text = read("cluster/grafana/tallykeep.json");
    let dashboard: serde_json::Value = serde_json::from_str(&text).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let mut ids = BTreeSet::new();
    for panel in panels {
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "two panels have the same id");
        if panel["type"] != "row" {
            let targets = panel["targets"].as_array().unwrap();
            assert!(!targets.is_empty(), "{}", panel["title"]);
        }
    }
}

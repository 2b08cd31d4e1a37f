//! Checks that the alert rules and the dashboard query only metrics that agents export, and that
//! each alert links to its documentation.

use regex_lite::Regex;

use super::every_metric;

const RULES: &str = include_str!("../../../../../../docs/ref/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../../../docs/ref/dashboard.json");
const MONITORING: &str = include_str!("../../../../../../docs/operate/monitoring.md");

/// Returns the metric names and label matchers in `text` that do not appear in `exported`.
fn not_exported(text: &str, exported: &str) -> Vec<String> {
    let selector = Regex::new(r#"(mtxfleet_[a-z_]+)(?:\{([^}]*)\})?"#).expect("valid");
    let matcher = Regex::new(r#"([a-z]+)[=!]~?"([^"]*)""#).expect("valid");
    let mut missing = Vec::new();
    for found in selector.captures_iter(text) {
        let name = &found[1];
        let series: Vec<&str> = exported
            .lines()
            .filter(|line| line.split(['{', ' ']).next() == Some(name))
            .collect();
        if series.is_empty() {
            missing.push(name.to_owned());
        }

        let labels = found.get(2).map_or("", |labels| labels.as_str());
        for wanted in matcher.captures_iter(labels) {
            for value in wanted[2].split('|') {
                let label = format!("{}=\"{value}\"", &wanted[1]);
                if !series.iter().any(|line| line.contains(&label)) {
                    missing.push(format!("{name}{{{label}}}"));
                }
            }
        }
    }

    missing
}

#[tokio::test]
async fn rules_and_panels_query_only_exported_metrics() {
    let exported = every_metric().await;
    assert_eq!(not_exported(RULES, &exported), [] as [&str; 0]);
    assert!(RULES.matches("- alert: ").count() >= 10);

    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels
        .iter()
        .flat_map(|panel| panel["targets"].as_array().expect("targets"));
    let queries: Vec<&str> = targets
        .map(|target| target["expr"].as_str().expect("a query"))
        .collect();
    assert!(queries.len() >= panels.len());

    let of_fleet = r#"and on (job, instance) mtxfleet_node_info{cluster="$fleet"}"#;
    assert!(
        queries.iter().all(|query| query.contains(of_fleet)),
        "a query mixes several fleets: {queries:#?}"
    );

    let queries = queries.join("\n").replace("$fleet", "test");
    assert_eq!(
        not_exported(&queries, &exported),
        [] as [&str; 0],
        "docs/ref/dashboard.json"
    );

    let wrong = r#"mtxfleet_problem > 0 or mtxfleet_problems{problem=~"node_dead|node_deaf"} > 0"#;
    assert_eq!(
        not_exported(wrong, &exported),
        [
            "mtxfleet_problem",
            "mtxfleet_problems{problem=\"node_deaf\"}"
        ]
    );
}

#[test]
fn every_alert_links_to_the_runbook() {
    for rule in RULES.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap_or_default();
        let (_, place) = rule
            .split_once("docs/operate/")
            .unwrap_or_else(|| panic!("{name} has no runbook"));
        let place = place.split('"').next().unwrap_or_default();
        if place == "runbook.md#{{ $labels.problem }}" {
            assert!(
                rule.contains("expr: mtxfleet:problems{"),
                "{name} has no such label"
            );
            assert!(
                !rule.contains("        for:") && rule.contains("keep_firing_for: 1m"),
                "{name} would fire late or flap"
            );
        } else {
            assert!(
                place == "monitoring.md#alerts" && MONITORING.contains("\n## Alerts\n"),
                "{name}: {place} is not a heading"
            );
            assert!(
                MONITORING.contains(&format!("| `{name}` |")),
                "{name} is not in the runbook"
            );
        }
    }
}

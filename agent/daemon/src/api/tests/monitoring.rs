//! Checks that the alert rules, the dashboard and the Telegraf configuration in `agent/monitoring` refer only
//! to metrics and fields that the agent exports.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use palisade_core::status::{FencePathStatus, NoteHead};

use super::*;

/// The width of a Grafana dashboard.
const GRID_COLUMNS: u64 = 24;

fn monitoring_dir() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../monitoring"))
}

fn read_monitoring_file(name: &str) -> String {
    std::fs::read_to_string(monitoring_dir().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns the names of all series that the agent can export. The sample status is extended so that no metric
/// is left out for lack of a value.
fn exported_series() -> BTreeSet<String> {
    let path = FencePathStatus {
        device: "bmc-b".into(),
        fenced_host: "b".into(),
        verified_ago_ms: Some(1),
        tested_ago_ms: Some(1),
        error: None,
    };
    let drill = NoteHead { name: "drill-1".into(), state: "passed".into(), ..NoteHead::default() };
    let coverage = Some(palisade_core::status::FailoverCoverage::default());
    let mut status = Status { fence_paths: vec![path], notes: vec![drill], coverage, ..sample_status() };
    status.add_alarm(AlarmCode::LinkClosed, "link 1".to_owned());
    let text = super::super::metrics::format_prometheus(
        &super::MemberStatuses::default().with_verdict(status),
        &crate::health::example_health(),
    ) + &Counters::default().format_prometheus();
    let name = |line: &str| line.split(['{', ' ']).next().unwrap().to_owned();
    text.lines().filter(|line| !line.starts_with('#')).map(name).collect()
}

/// Returns the names of all Palisade metrics that occur in `text`.
fn metric_names_in(text: &str) -> BTreeSet<String> {
    let is_separator = |char: char| !(char.is_ascii_lowercase() || char.is_ascii_digit() || char == '_');
    text.split(is_separator).filter(|word| word.starts_with("palisade_")).map(str::to_owned).collect()
}

#[test]
fn the_rules_and_the_dashboard_use_only_existing_metrics() {
    let series = exported_series();
    for name in ["palisade.rules.yml", "palisade.test.yml"] {
        let used_names = metric_names_in(&read_monitoring_file(name));
        assert!(used_names.len() > 10, "{name}: {used_names:?}");
        let unknown: Vec<_> = used_names.difference(&series).collect();
        assert!(unknown.is_empty(), "{name}: {unknown:?}");
    }
    let dashboard: serde_json::Value =
        serde_json::from_str(&read_monitoring_file("palisade.dashboard.json")).unwrap();
    let mut panel_count = 0;
    let mut occupied_cells = BTreeSet::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        panel_count += 1;
        let grid = |field: &str| panel["gridPos"][field].as_u64().unwrap();
        for x in grid("x")..grid("x") + grid("w") {
            for y in grid("y")..grid("y") + grid("h") {
                assert!(
                    x < GRID_COLUMNS && occupied_cells.insert((x, y)),
                    "{} lies over another panel",
                    panel["title"]
                );
            }
        }
        for target in panel["targets"].as_array().unwrap() {
            // A panel that shows a single value needs an instant query. With a range query, it would keep
            // showing the last value after the cluster has gone down.
            assert!(panel["type"] == "timeseries" || target["instant"] == true, "{}", panel["title"]);
            let used_names = metric_names_in(target["expr"].as_str().unwrap());
            let unknown: Vec<_> = used_names.difference(&series).collect();
            assert!(!used_names.is_empty() && unknown.is_empty(), "{}: {unknown:?}", panel["title"]);
        }
    }
    assert!(panel_count > 10);
    for variable in dashboard["templating"]["list"].as_array().unwrap() {
        let unknown: Vec<_> =
            metric_names_in(&variable["query"].to_string()).difference(&series).cloned().collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}

#[test]
#[ignore = "needs prometheus"]
fn the_alert_rules_pass_their_promtool_tests() {
    for arguments in [
        &["check", "rules", "palisade.rules.yml"][..],
        &["test", "rules", "palisade.test.yml"],
        &["check", "config", "--syntax-only", "prometheus.yml"],
    ] {
        let output = Command::new("promtool").current_dir(monitoring_dir()).args(arguments).output();
        let output = output.expect("promtool is not installed: apt-get install prometheus");
        let messages = [output.stdout, output.stderr].concat();
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&messages));
    }
    // Every alert needs one test in which it fires, and one in which it does not.
    let rules = read_monitoring_file("palisade.rules.yml");
    let tests = read_monitoring_file("palisade.test.yml");
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.matches(alert).count() >= 2, "{alert} is not tested");
    }
}

/// Telegraf is not installed for the tests, so the field paths in its configuration are looked up in the
/// example telemetry messages in `doc/examples`.
#[test]
fn telegraf_reads_fields_that_exist() {
    let mut topic = "";
    let text = read_monitoring_file("telegraf.conf");
    for line in text.lines().map(str::trim) {
        if let Some(topics) = line.strip_prefix("topics = ") {
            topic = topics.rsplit('/').next().unwrap().trim_end_matches(['"', ']']);
        }
        let path = line.strip_prefix("path = ").or(line.strip_prefix("timestamp_path = "));
        let Some(path) = path.map(|path| path.trim_matches('"')) else { continue };
        let example =
            PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/examples")).join(format!("{topic}.json"));
        let example: serde_json::Value = serde_json::from_slice(&std::fs::read(example).unwrap()).unwrap();
        let pointer = format!("/{}", path.replace('.', "/"));
        assert!(example.pointer(&pointer).is_some(), "{topic}: {path}");
    }
    assert_eq!(topic, "parts");
    let example: serde_json::Value =
        serde_json::from_str(&read_monitoring_file("../daemon/doc/examples/parts.json")).unwrap();
    let (_, parts_section) = text.split_once("path = \"parts\"").unwrap();
    let keys: Vec<&str> = parts_section.split('"').skip(1).step_by(2).collect();
    assert!(keys.contains(&"state") && keys.contains(&"value"));
    for key in keys {
        assert!(example["parts"][0].get(key).is_some(), "parts: {key}");
    }
}

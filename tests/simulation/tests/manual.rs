//! Checks that the manual documents every alarm, alert and metric. Alarm texts are collected from simulated
//! histories.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::fs;
use std::path::Path;

use palisade_core::record::AlarmCode;
use palisade_simulation::sim;
use serde::Serialize;

const MANUAL: &str = include_str!("../../../agent/manual/reference/alarms.md");
const RULES: &str = include_str!("../../../agent/monitoring/palisade.rules.yml");
const ALERTS: &str = include_str!("../../../agent/manual/reference/alerts.md");
/// Enough histories to raise every alarm that the simulation can cause.
const SEEDS: u64 = 300;

/// Returns the alarm texts that the manual quotes. Each text is split into fixed pieces at `...`, which
/// stands for a variable part.
fn documented_alarm_patterns() -> Vec<Vec<&'static str>> {
    let quoted = |line: &'static str| line.strip_prefix("> `")?.strip_suffix('`');
    MANUAL.lines().filter_map(quoted).map(|text| text.split("...").map(str::trim).collect()).collect()
}

/// Whether `alarm` starts with the first piece and contains the other pieces in order.
fn matches_pattern(pieces: &[&str], alarm: &str) -> bool {
    let mut rest = Some(alarm);
    for (index, piece) in pieces.iter().enumerate() {
        rest = rest.and_then(|rest| {
            let found = rest.find(piece)?;
            (index > 0 || found == 0).then(|| rest.get(found + piece.len()..)).flatten()
        });
    }
    rest.is_some()
}

#[test]
fn every_raised_alarm_is_documented() {
    let explained = documented_alarm_patterns();
    assert!(explained.len() > 30, "{explained:?}");
    let mut unexplained = BTreeMap::new();
    for seed in 0..SEEDS {
        for line in sim::run(seed, true).trace {
            let Some((_, alarm)) = line.split_once(": ALARM: ") else { continue };
            if !explained.iter().any(|pieces| matches_pattern(pieces, alarm)) {
                unexplained.entry(alarm.to_owned()).or_insert(seed);
            }
        }
    }
    assert!(
        unexplained.is_empty(),
        "agent/manual/reference/alarms.md lacks (with a seed):\n{unexplained:#?}"
    );
}

/// Concatenates all files below `folder`, and joins string literals that continue on the next line.
fn read_sources(folder: &Path) -> String {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let texts = entries.map(|path| match path.is_dir() {
        true => read_sources(&path),
        false => fs::read_to_string(&path).unwrap_or_default(),
    });
    texts.collect::<Vec<_>>().concat().split("\\\n").map(str::trim_start).collect()
}

#[test]
fn every_documented_alarm_exists_in_the_source() {
    let agent = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../agent");
    let folders = ["core/src/engine", "core/src/record", "daemon/src", "client/src/health"];
    let source = folders.map(|folder| read_sources(&agent.join(folder))).concat();
    let missing_in_source: Vec<&str> =
        documented_alarm_patterns().into_iter().flatten().filter(|text| !source.contains(text)).collect();
    assert!(
        missing_in_source.is_empty(),
        "agent/manual/reference/alarms.md explains alarms that no agent gives: {missing_in_source:#?}"
    );
}

#[test]
fn every_alert_has_its_section() {
    let alerts: Vec<&str> = RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 10);
    for alert in alerts {
        assert!(
            ALERTS.contains(&format!("\n## {alert}\n")),
            "agent/manual/reference/alerts.md has no section about {alert}"
        );
    }
    for section in ALERTS.lines().filter_map(|line| line.strip_prefix("## Palisade")) {
        assert!(
            RULES.contains(&format!("- alert: Palisade{section}\n")),
            "there is no alert Palisade{section}"
        );
    }
}

#[test]
fn alarm_sections_match_the_sorted_alarm_codes() {
    let name = |index| {
        let code: AlarmCode = postcard::from_bytes(&[index]).unwrap();
        fmt::from_fn(move |f| code.serialize(f)).to_string()
    };
    let mut codes: Vec<String> = (0..AlarmCode::Other as u8).map(name).collect();
    codes.sort();
    let sections: Vec<&str> = MANUAL.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    assert_eq!(sections, codes);
}

/// Regenerates the table of metrics from the source code, because a running agent omits metrics that have no
/// value.
#[test]
fn every_metric_is_listed() {
    const HEAD: &str = "| metric | meaning |\n|---|---|\n";
    let gauges = include_str!("../../../agent/daemon/src/api/metrics.rs").split("text.gauge(").skip(1);
    let (counters, _) =
        include_str!("../../../agent/daemon/src/counters.rs").split_once("mod tests").unwrap();
    // Each piece begins with the name of a metric. Its description is the next text of several words.
    let pieces =
        gauges.map(|call| call.split_once('"').unwrap().1).chain(counters.split("\"palisade_").skip(1));
    let mut metrics = BTreeMap::new();
    for piece in pieces {
        let mut texts = piece.split('"').step_by(2);
        if let Some(name) = texts.next().filter(|name| !name.contains('{')) {
            metrics.insert(name, texts.find(|text| text.contains(' ')).unwrap().trim_end_matches('.'));
        }
    }
    assert!(metrics.len() > 70, "{metrics:?}");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../agent/manual/reference/metrics.md");
    let current_page = fs::read_to_string(&path).unwrap();
    let mut page = format!("{}{HEAD}", current_page.split_once(HEAD).unwrap().0);
    for (name, meaning) in metrics {
        writeln!(page, "| `palisade_{name}` | {meaning} |").unwrap();
    }
    if page != current_page {
        fs::write(&path, page).unwrap();
        panic!("{} was outdated, and is written anew: commit it", path.display());
    }
}

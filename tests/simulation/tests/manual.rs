//! The operations manual explains every alarm: those that agents give in simulated histories, and the alerts of monitoring.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use palisade_simulation::sim;

const MANUAL: &str = include_str!("../../../agent/manual/14-alarms.md");
const RULES: &str = include_str!("../../../agent/monitoring/palisade.rules.yml");
const COPIES: &str = include_str!("../../../agent/manual/08-replication.md");
/// As many histories as bring up every alarm that a simulated world knows.
const SEEDS: u64 = 300;

/// The alarms' words as the manual quotes them: the first cell of a row, in backticks, with `...` for what differs.
fn explained() -> Vec<Vec<&'static str>> {
    let quoted = |line: &'static str| line.strip_prefix("| `")?.split_once("` |").map(|(words, _)| words);
    MANUAL.lines().filter_map(quoted).map(|words| words.split("...").map(str::trim).collect()).collect()
}

/// Whether these pieces come one after another, the first one at the beginning.
fn says(pieces: &[&str], alarm: &str) -> bool {
    let mut rest = Some(alarm);
    for (at, piece) in pieces.iter().enumerate() {
        rest = rest.and_then(|rest| {
            let found = rest.find(piece)?;
            (at > 0 || found == 0).then(|| rest.get(found + piece.len()..)).flatten()
        });
    }
    rest.is_some()
}

#[test]
fn every_alarm_of_an_agent_is_explained() {
    let explained = explained();
    assert!(explained.len() > 30, "{explained:?}");
    let mut unexplained = BTreeMap::new();
    for seed in 0..SEEDS {
        for line in sim::run(seed, true).trace {
            let Some((_, alarm)) = line.split_once(": ALARM: ") else { continue };
            if !explained.iter().any(|pieces| says(pieces, alarm)) {
                unexplained.entry(alarm.to_owned()).or_insert(seed);
            }
        }
    }
    assert!(unexplained.is_empty(), "agent/manual/14-alarms.md lacks (with a seed):\n{unexplained:#?}");
}

/// The text of every source file below a folder, with texts that go on in the next line as one.
fn source(folder: &Path) -> String {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let texts = entries.map(|path| match path.is_dir() {
        true => source(&path),
        false => fs::read_to_string(&path).unwrap_or_default(),
    });
    texts.collect::<Vec<_>>().concat().split("\\\n").map(str::trim_start).collect()
}

#[test]
fn what_is_explained_is_what_agents_say() {
    let agent = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../agent");
    let folders = ["core/src/engine", "core/src/record", "daemon/src"];
    let source = folders.map(|folder| source(&agent.join(folder))).concat();
    let unsaid: Vec<&str> =
        explained().into_iter().flatten().filter(|words| !source.contains(words)).collect();
    assert!(unsaid.is_empty(), "agent/manual/14-alarms.md explains alarms that no agent gives: {unsaid:#?}");
}

#[test]
fn every_alert_has_its_section() {
    let alerts: Vec<&str> = RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 10);
    for alert in alerts {
        assert!(
            MANUAL.contains(&format!("\n### {alert}\n")),
            "agent/manual/14-alarms.md has no section about {alert}"
        );
    }
    for section in MANUAL.lines().filter_map(|line| line.strip_prefix("### Palisade")) {
        assert!(
            RULES.contains(&format!("- alert: Palisade{section}\n")),
            "there is no alert Palisade{section}"
        );
    }
}

#[test]
fn the_program_for_redis_is_the_one_that_is_tested() {
    let program = include_str!("../../scenarios/redis-copied/redis-copy");
    // It is part of a list, whose lines are indented.
    let lines = COPIES.lines().map(|line| line.strip_prefix("   ").unwrap_or(line));
    let manual: String = lines.flat_map(|line| [line, "\n"]).collect();
    assert!(
        manual.contains(program),
        "agent/manual/08-replication.md has another program than tests/scenarios/redis-copied"
    );
}

//! Tests of `palisade replay`, with the recording and the audit log (journal) of a simulated host.

use std::fs;
use std::path::PathBuf;

use palisade_agent::recording::{self, DIR, with_program_version, with_wrong_digest};
use palisade_agent::testing::TempDir;
use palisade_agent::testing::recorded_host::RecordedHost;

use super::*;

fn options(from: PathBuf, set: &[&str]) -> Options {
    Options { from, set: set.iter().map(|text| (*text).to_owned()).collect(), json: false }
}

/// Writes a journal and a recording in which host `c` stops sending heartbeats and has to be fenced. If
/// `omitted_record` is given, that record is left out of the journal.
fn recorded_journal(omitted_record: Option<usize>) -> TempDir {
    let dir = TempDir::new();
    let host = run_host(&dir);
    host.write_journal(dir.path(), omitted_record);
    host.finish();
    dir
}

fn run_host(dir: &TempDir) -> RecordedHost {
    let mut host = RecordedHost::in_dir(dir.path());
    host.run_for(1_000, &[1, 2]);
    host.run_for(1_500, &[1]);
    host
}

fn first_segment(dir: &TempDir) -> PathBuf {
    recording::list(&dir.path().join(DIR)).unwrap()[0].1.clone()
}

fn exit_code(result: CommandResult) -> String {
    format!("{:?}", result.unwrap())
}

fn success() -> String {
    format!("{:?}", ExitCode::SUCCESS)
}

#[test]
fn each_kind_of_input_path_can_be_replayed() {
    let dir = recorded_journal(None);
    let file = dir.path().join("journal-000000000001.jsonl");
    for from in [first_segment(&dir), dir.path().join(DIR), dir.path().to_owned(), file] {
        assert_eq!(exit_code(run(&options(from, &[]))), success());
    }
}

/// The recording must be matched to the journal even if its wall-clock timestamps are later than all those of
/// the journal.
#[test]
fn recording_is_found_after_the_clock_was_set_back() {
    let dir = TempDir::new();
    let other = TempDir::new();
    let earlier_run = run_host(&other);
    earlier_run.write_journal(dir.path(), None);
    earlier_run.finish();
    run_host(&dir).finish();
    let file = dir.path().join("journal-000000000001.jsonl");
    assert_eq!(exit_code(run(&options(file, &[]))), success());
}

#[test]
fn first_difference_from_the_recording_is_reported() {
    let dir = recorded_journal(None);
    let path = first_segment(&dir);
    fs::write(&path, with_wrong_digest(&fs::read(&path).unwrap())).unwrap();
    assert_ne!(exit_code(run(&options(path.clone(), &[]))), success());
    let result = replay_segment(&path, &[], &[]).unwrap();
    let text = output::format_text(&result, &[]);
    assert!(
        text.contains("FIRST DIFFERENCE from the recording at ") && text.contains("the actions differ"),
        "{text}"
    );
    let value: serde_json::Value = serde_json::from_str(&output::format_json(&result)).unwrap();
    assert_eq!(value["as_recorded"], false);
    // Other programs read these fields, so none may be removed.
    for field in ["segment", "host", "life", "program", "begun", "inputs", "ending", "decisions", "parting"] {
        assert!(value.get(field).is_some(), "{field} is missing in {value}");
    }
    assert!(value["parting"]["number"].as_u64().is_some());
}

#[test]
fn only_a_recording_of_an_earlier_release_may_differ() {
    let dir = recorded_journal(None);
    let path = first_segment(&dir);
    let differing = with_wrong_digest(&fs::read(&path).unwrap());
    for (program, is_earlier) in [("0.5.0", true), (env!("CARGO_PKG_VERSION"), false), ("10.0.0", false)] {
        fs::write(&path, with_program_version(&differing, program)).unwrap();
        for from in [path.clone(), dir.path().join("journal-000000000001.jsonl")] {
            assert_eq!(exit_code(run(&options(from, &[]))) == success(), is_earlier, "{program}");
        }
        let result = replay_segment(&path, &[], &[]).unwrap();
        let text = output::format_text(&result, &[]);
        assert!(text.contains("FIRST DIFFERENCE"), "{text}");
        let remaining = text.split_once(&format!("version {program} made this recording"));
        assert_eq!(remaining.is_some_and(|(_, rest)| rest.contains("must be fenced")), is_earlier, "{text}");

        let json: serde_json::Value = serde_json::from_str(&output::format_json(&result)).unwrap();
        assert_eq!(json["as_recorded"], false);
        assert_eq!(json["earlier_release"], is_earlier);
        assert_eq!(json["remaining_as_recorded"][0].is_object(), is_earlier);
    }
}

#[test]
fn missing_decision_is_reported_with_the_preceding_record() {
    let dir = recorded_journal(Some(2));
    let file = dir.path().join("journal-000000000001.jsonl");
    assert_ne!(exit_code(run(&options(file.clone(), &[]))), success());
    let inputs = segments::find_replay_inputs(&file).unwrap();
    let result = replay_segment(&inputs.segments[0], &[], &inputs.records).unwrap();
    assert_eq!(result.missing_journal_decision.as_ref().map(|missing| missing.after_record), Some(2));
    let text = output::format_text(&result, &[]);
    assert!(text.contains("the decision that should follow record 2"), "{text}");
}

#[test]
fn timing_override_shows_the_differing_decisions() {
    let dir = recorded_journal(None);
    let path = first_segment(&dir);
    assert_eq!(exit_code(run(&options(path.clone(), &["suspect=3s"]))), success());
    let set = [TimingOverride::parse("suspect=3s").unwrap()];
    let text = output::format_text(&replay_segment(&path, &set, &[]).unwrap(), &set);
    assert!(text.lines().any(|line| line.starts_with("- ") && line.contains("must be fenced")), "{text}");
    assert!(text.contains("with suspect = 3 s, ") && text.contains("recorded answers of hosts"), "{text}");
    let error_for_override = |set: &str| run(&options(path.clone(), &[set])).unwrap_err();
    let unknown = error_for_override("suspekt=3s");
    let contradictory = error_for_override("suspect=100ms");
    assert_eq!((unknown.exit_status, contradictory.exit_status), (2, 2));
    assert!(contradictory.message.contains("must be at least"), "{}", contradictory.message);
}

#[test]
fn missing_recording_is_explained() {
    let dir = recorded_journal(None);
    palisade_testing::remove_dir_all(dir.path().join(DIR)).unwrap();
    let error = run(&options(dir.path().join("journal-000000000001.jsonl"), &[])).unwrap_err();
    assert!(error.message.contains("`palisade why` still explains"), "{}", error.message);
    let error = run(&options(dir.path().to_owned(), &[])).unwrap_err();
    assert!(error.message.contains("this directory contains no recording"), "{}", error.message);
}

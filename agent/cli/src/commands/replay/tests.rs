use std::fs;
use std::path::PathBuf;

use palisade_agent::recording::{self, DIR, with_program_version, with_wrong_digest};
use palisade_agent::testing::TempDir;
use palisade_agent::testing::recorded_host::RecordedHost;

use super::*;

fn options(from: PathBuf, set: &[&str]) -> Options {
    Options { from, set: set.iter().map(|text| (*text).to_owned()).collect(), json: false }
}

/// A journal with its recording: host c falls silent and is to be fenced.
fn journal(left_out: Option<usize>) -> TempDir {
    let dir = TempDir::new();
    let flight = flight(&dir);
    flight.write_journal(dir.path(), left_out);
    flight.finish();
    dir
}

fn flight(dir: &TempDir) -> RecordedHost {
    let mut flight = RecordedHost::in_dir(dir.path());
    flight.run_for(1_000, &[1, 2]);
    flight.run_for(1_500, &[1]);
    flight
}

fn segment(dir: &TempDir) -> PathBuf {
    recording::list(&dir.path().join(DIR)).unwrap()[0].1.clone()
}

fn code(ended: CommandResult) -> String {
    format!("{:?}", ended.unwrap())
}

fn good() -> String {
    format!("{:?}", ExitCode::SUCCESS)
}

#[test]
fn a_segment_a_directory_and_a_journals_file_replay() {
    let dir = journal(None);
    let file = dir.path().join("journal-000000000001.jsonl");
    for from in [segment(&dir), dir.path().join(DIR), dir.path().to_owned(), file] {
        assert_eq!(code(run(&options(from, &[]))), good());
    }
}

/// The recording begins at a later time than the journal ends, as after a clock that was set back.
#[test]
fn a_clock_that_was_set_back_hides_no_recording() {
    let (dir, other) = (TempDir::new(), TempDir::new());
    let before = flight(&other);
    before.write_journal(dir.path(), None);
    before.finish();
    flight(&dir).finish();
    let file = dir.path().join("journal-000000000001.jsonl");
    assert_eq!(code(run(&options(file, &[]))), good());
}

#[test]
fn a_parting_is_an_exit_code_and_a_place() {
    let dir = journal(None);
    let path = segment(&dir);
    fs::write(&path, with_wrong_digest(&fs::read(&path).unwrap())).unwrap();
    assert_ne!(code(run(&options(path.clone(), &[]))), good());
    let told = replay_segment(&path, &[], &[]).unwrap();
    let words = output::format_text(&told, &[]);
    assert!(
        words.contains("FIRST DIFFERENCE from the recording at ") && words.contains("the actions differ"),
        "{words}"
    );
    let value: serde_json::Value = serde_json::from_str(&output::format_json(&told)).unwrap();
    assert_eq!(value["as_recorded"], false);
    // Never one fewer: programs read them.
    for field in ["segment", "host", "life", "program", "begun", "inputs", "ending", "decisions", "parting"] {
        assert!(value.get(field).is_some(), "{field} is missing in {value}");
    }
    assert!(value["parting"]["number"].as_u64().is_some());
}

#[test]
fn only_a_recording_of_an_earlier_release_may_differ() {
    let dir = journal(None);
    let path = segment(&dir);
    let differing = with_wrong_digest(&fs::read(&path).unwrap());
    for (program, is_earlier) in [("0.5.0", true), (env!("CARGO_PKG_VERSION"), false), ("10.0.0", false)] {
        fs::write(&path, with_program_version(&differing, program)).unwrap();
        for from in [path.clone(), dir.path().join("journal-000000000001.jsonl")] {
            assert_eq!(code(run(&options(from, &[]))) == good(), is_earlier, "{program}");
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
fn a_journal_that_lacks_a_decision_is_told_after_which_record() {
    let dir = journal(Some(2));
    let file = dir.path().join("journal-000000000001.jsonl");
    assert_ne!(code(run(&options(file.clone(), &[]))), good());
    let found = segments::find_replay_inputs(&file).unwrap();
    let told = replay_segment(&found.event[0], &[], &found.records).unwrap();
    assert_eq!(told.missing_journal_decision.as_ref().map(|(n, _)| *n), Some(2));
    let words = output::format_text(&told, &[]);
    assert!(words.contains("the decision that should follow record 2"), "{words}");
}

#[test]
fn other_settings_are_told_beside_what_was() {
    let dir = journal(None);
    let path = segment(&dir);
    assert_eq!(code(run(&options(path.clone(), &["suspect=3s"]))), good());
    let set = [TimingOverride::parse("suspect=3s").unwrap()];
    let words = output::format_text(&replay_segment(&path, &set, &[]).unwrap(), &set);
    assert!(words.lines().any(|line| line.starts_with("- ") && line.contains("must be fenced")), "{words}");
    assert!(words.contains("with suspect = 3 s, ") && words.contains("recorded answers of hosts"), "{words}");
    let refused = |set: &str| run(&options(path.clone(), &[set])).unwrap_err();
    let (unknown, contradictory) = (refused("suspekt=3s"), refused("suspect=100ms"));
    assert_eq!((unknown.exit_status, contradictory.exit_status), (2, 2));
    assert!(contradictory.message.contains("must be at least"), "{}", contradictory.message);
}

#[test]
fn a_journal_without_a_recording_says_what_can_be_done() {
    let dir = journal(None);
    palisade_testing::remove_dir_all(dir.path().join(DIR)).unwrap();
    let failure = run(&options(dir.path().join("journal-000000000001.jsonl"), &[])).unwrap_err();
    assert!(failure.message.contains("`palisade why` still explains"), "{}", failure.message);
    let failure = run(&options(dir.path().to_owned(), &[])).unwrap_err();
    assert!(failure.message.contains("this directory has no recording"), "{}", failure.message);
}

//! Tests of the spool (the disk queue of telemetry events) with real files, including restarts after those
//! files were truncated or damaged.

use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::telemetry::store::SpoolDisk;
use crate::testing::TempDir;

fn segment_paths(dir: &TempDir) -> Vec<std::path::PathBuf> {
    let mut paths: Vec<_> = palisade_testing::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "spool"))
        .collect();
    paths.sort();
    paths
}

#[test]
fn a_restart_resumes_after_the_last_acknowledged_event() {
    let dir = TempDir::new();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, encoder());
    push_events(&mut spool, 0..40);
    spool.begin_session();
    for _ in 0..10 {
        let outgoing = spool.next_message().unwrap();
        spool.mark_sent(&outgoing);
        spool.mark_acknowledged(outgoing.number);
    }
    spool.save_position();
    drop(spool);
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, encoder());
    assert_eq!(spool.unacknowledged_events(), 30);
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    assert_eq!((consumer.received, consumer.gaps), ((10..40).collect(), Vec::new()));
    // Acknowledged events are soon removed from the disk.
    push_events(&mut spool, 40..45);
    assert!(spool.disk_bytes() < LIMITS.segment_bytes, "{:?}", spool.disk_bytes());
}

/// The lines in `GOLDEN` were written by version 0.1.0.
#[test]
fn a_spool_from_an_earlier_version_is_delivered_and_appended_to() {
    const GOLDEN: &str = r#"00e20e21 41 {"id":"41","event":{"kind":"test"}}
a77f6a1f 42 {"id":"42","event":{"kind":"test"}}
27cab3da 43 {"id":"43","event":{"kind":"test"}}
97d0ac7a 44 {"id":"44","event":{"kind":"test"}}
"#;
    let dir = TempDir::new();
    let segment = dir.path().join("00000000000000000041.spool");
    let (existing_lines, next_line) = GOLDEN.split_at(GOLDEN.find("97d0").unwrap());
    std::fs::write(&segment, existing_lines).unwrap();
    std::fs::write(dir.path().join("position"), r#"{"unacknowledged":42,"gap":null}"#).unwrap();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, encoder());
    spool.push(next_line.trim_end().splitn(3, ' ').nth(2).unwrap().into());
    assert_eq!(std::fs::read_to_string(&segment).unwrap(), GOLDEN);
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    assert_eq!((consumer.received, consumer.gaps), (vec![42, 43, 44], Vec::new()));
}

#[test]
fn an_incomplete_last_line_of_any_length_is_removed() {
    let dir = TempDir::new();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, encoder());
    push_events(&mut spool, 0..3);
    drop(spool);
    let [path] = &segment_paths(&dir)[..] else { panic!("expected exactly one segment") };
    let original = std::fs::read(path).unwrap();
    let third_line_start =
        original.iter().enumerate().filter(|(_, byte)| **byte == b'\n').nth(1).unwrap().0 + 1;
    for length in third_line_start..original.len() {
        std::fs::write(path, &original[..length]).unwrap();
        let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, encoder());
        assert_eq!(std::fs::metadata(path).unwrap().len(), third_line_start as u64, "cut at {length}");
        spool.push(payload(3));
        let mut consumer = Consumer::default();
        drain(&mut spool, &mut consumer);
        assert_eq!((consumer.received, consumer.gaps), (vec![0, 1, 3], Vec::new()), "cut at {length}");
        palisade_testing::remove_file(dir.path().join("position")).unwrap();
    }
}

#[test]
fn a_damaged_line_is_reported_as_a_gap_and_later_events_are_delivered() {
    let dir = TempDir::new();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, encoder());
    push_events(&mut spool, 0..3);
    drop(spool);
    let [path] = &segment_paths(&dir)[..] else { panic!("expected exactly one segment") };
    let mut bytes = std::fs::read(path).unwrap();
    let second_line_start = bytes.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    bytes[second_line_start + 40] ^= 1;
    std::fs::write(path, bytes).unwrap();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, encoder());
    spool.begin_session();
    let mut kinds_and_losses = Vec::new();
    while let Some(outgoing) = spool.next_message() {
        spool.mark_sent(&outgoing);
        let message: serde_json::Value = serde_json::from_slice(&outgoing.payload).unwrap();
        kinds_and_losses
            .push((message["event"]["kind"].as_str().unwrap().to_owned(), message["event"]["lost"].as_u64()));
        spool.mark_acknowledged(outgoing.number);
    }
    let [(first, None), (gap, Some(1)), (last, None)] = &kinds_and_losses[..] else {
        panic!("{kinds_and_losses:?}")
    };
    assert_eq!((first.as_str(), gap.as_str(), last.as_str()), ("test", "telemetry_gap", "test"));
    assert_eq!(spool.unacknowledged_events(), 0);
}

#[test]
fn creating_the_directory_is_retried_without_losing_events() {
    let dir = TempDir::new();
    let spool_dir = dir.path().join("spool");
    std::fs::write(&spool_dir, "a file in its place").unwrap();
    let mut spool = Spool::new(SpoolDisk::new(&spool_dir), LIMITS, encoder());
    push_events(&mut spool, 0..5);
    assert!(spool.disk_error().is_some_and(|error| error.contains("/spool: ")), "{:?}", spool.disk_error());
    palisade_testing::remove_file(&spool_dir).unwrap();
    spool.push(payload(5));
    assert_eq!((spool.disk_error(), spool.memory_bytes()), (None, 0));
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    assert_eq!((consumer.received, consumer.gaps), ((0..6).collect(), Vec::new()));
    assert_eq!(std::fs::metadata(&spool_dir).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn an_event_larger_than_the_read_buffer_is_read_completely() {
    let dir = TempDir::new();
    let limits = SpoolLimits { disk_bytes: 1 << 20, segment_bytes: 1 << 18, memory_bytes: 1 << 18 };
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), limits, encoder());
    let long_payload =
        format!("{{\"id\":\"0\",\"event\":{{\"kind\":\"test\"}},\"text\":\"{}\"}}", "y".repeat(100_000));
    spool.push(long_payload.clone().into_bytes());
    spool.push(payload(1));
    spool.begin_session();
    let outgoing = spool.next_message().unwrap();
    spool.mark_sent(&outgoing);
    assert_eq!(outgoing.payload, long_payload.as_bytes());
    assert_eq!(spool.next_message().unwrap().payload, payload(1));
}

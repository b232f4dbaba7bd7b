//! A spool on a real disk: what a restart finds, whole, torn or damaged.

use super::*;
use crate::telemetry::store::SpoolDisk;
use crate::testing::TempDir;

fn segments(dir: &TempDir) -> Vec<std::path::PathBuf> {
    let mut found: Vec<_> = palisade_testing::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "spool"))
        .collect();
    found.sort();
    found
}

#[test]
fn a_restart_goes_on_where_the_broker_had_acknowledged() {
    let dir = TempDir::new();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, teller());
    (0..40).for_each(|n| spool.push(payload(n)));
    spool.begin_session();
    for _ in 0..10 {
        let item = spool.next_message().unwrap();
        spool.mark_sent(&item);
        spool.mark_acknowledged(item.number);
    }
    spool.save_position();
    drop(spool);
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, teller());
    assert_eq!(spool.unacknowledged_events(), 30);
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    assert_eq!((consumer.heard, consumer.gaps), ((10..40).collect(), Vec::new()));
    // Acknowledged events are soon removed from the disk.
    (40..45).for_each(|n| spool.push(payload(n)));
    assert!(spool.used_bytes().0 < LIMITS.segment_bytes, "{:?}", spool.used_bytes());
}

/// The golden bytes were written by version 0.1.0.
#[test]
fn what_an_earlier_version_has_left_is_delivered_and_continued() {
    const GOLDEN: &str = r#"00e20e21 41 {"id":"41","event":{"kind":"test"}}
a77f6a1f 42 {"id":"42","event":{"kind":"test"}}
27cab3da 43 {"id":"43","event":{"kind":"test"}}
97d0ac7a 44 {"id":"44","event":{"kind":"test"}}
"#;
    let dir = TempDir::new();
    let segment = dir.path().join("00000000000000000041.spool");
    let (left, next) = GOLDEN.split_at(GOLDEN.find("97d0").unwrap());
    std::fs::write(&segment, left).unwrap();
    std::fs::write(dir.path().join("position"), r#"{"unacknowledged":42,"gap":null}"#).unwrap();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, teller());
    spool.push(next.trim_end().splitn(3, ' ').nth(2).unwrap().into());
    assert_eq!(std::fs::read_to_string(&segment).unwrap(), GOLDEN);
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    assert_eq!((consumer.heard, consumer.gaps), (vec![42, 43, 44], Vec::new()));
}

#[test]
fn a_torn_end_is_cut_off_wherever_it_tore() {
    let dir = TempDir::new();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, teller());
    (0..3).for_each(|n| spool.push(payload(n)));
    drop(spool);
    let [path] = &segments(&dir)[..] else { panic!("one segment") };
    let whole = std::fs::read(path).unwrap();
    let second = whole.iter().enumerate().filter(|(_, byte)| **byte == b'\n').nth(1).unwrap().0 + 1;
    for length in second..whole.len() {
        std::fs::write(path, &whole[..length]).unwrap();
        let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, teller());
        assert_eq!(std::fs::metadata(path).unwrap().len(), second as u64, "cut at {length}");
        spool.push(payload(3));
        let mut consumer = Consumer::default();
        drain(&mut spool, &mut consumer);
        assert_eq!((consumer.heard, consumer.gaps), (vec![0, 1, 3], Vec::new()), "cut at {length}");
        palisade_testing::remove_file(dir.path().join("position")).unwrap();
    }
}

#[test]
fn a_damaged_line_is_told_as_a_gap_and_holds_up_nothing() {
    let dir = TempDir::new();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, teller());
    (0..3).for_each(|n| spool.push(payload(n)));
    drop(spool);
    let [path] = &segments(&dir)[..] else { panic!("one segment") };
    let mut bytes = std::fs::read(path).unwrap();
    let second = bytes.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    bytes[second + 40] ^= 1;
    std::fs::write(path, bytes).unwrap();
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), LIMITS, teller());
    spool.begin_session();
    let mut told = Vec::new();
    while let Some(item) = spool.next_message() {
        spool.mark_sent(&item);
        let message: serde_json::Value = serde_json::from_slice(&item.payload).unwrap();
        told.push((message["event"]["kind"].as_str().unwrap().to_owned(), message["event"]["lost"].as_u64()));
        spool.mark_acknowledged(item.number);
    }
    let [(first, None), (gap, Some(1)), (last, None)] = &told[..] else { panic!("{told:?}") };
    assert_eq!((first.as_str(), gap.as_str(), last.as_str()), ("test", "telemetry_gap", "test"));
    assert_eq!(spool.unacknowledged_events(), 0);
}

#[test]
fn a_directory_that_cannot_be_made_is_tried_again_and_costs_nothing() {
    let dir = TempDir::new();
    let spool_dir = dir.path().join("spool");
    std::fs::write(&spool_dir, "a file in its place").unwrap();
    let mut spool = Spool::new(SpoolDisk::new(&spool_dir), LIMITS, teller());
    (0..5).for_each(|n| spool.push(payload(n)));
    assert!(
        spool.disk_error().is_some_and(|trouble| trouble.contains("/spool: ")),
        "{:?}",
        spool.disk_error()
    );
    palisade_testing::remove_file(&spool_dir).unwrap();
    spool.push(payload(5));
    assert_eq!((spool.disk_error(), spool.used_bytes().1), (None, 0));
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    assert_eq!((consumer.heard, consumer.gaps), ((0..6).collect(), Vec::new()));
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(std::fs::metadata(&spool_dir).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn an_event_longer_than_one_read_comes_whole() {
    let dir = TempDir::new();
    let limits = SpoolLimits { disk_bytes: 1 << 20, segment_bytes: 1 << 18, memory_bytes: 1 << 18 };
    let mut spool = Spool::new(SpoolDisk::new(dir.path()), limits, teller());
    let long =
        format!("{{\"id\":\"0\",\"event\":{{\"kind\":\"test\"}},\"text\":\"{}\"}}", "y".repeat(100_000));
    spool.push(long.clone().into_bytes());
    spool.push(payload(1));
    spool.begin_session();
    let item = spool.next_message().unwrap();
    spool.mark_sent(&item);
    assert_eq!(item.payload, long.as_bytes());
    assert_eq!(spool.next_message().unwrap().payload, payload(1));
}

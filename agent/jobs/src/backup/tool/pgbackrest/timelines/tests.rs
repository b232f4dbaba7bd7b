//! Tests which timeline is chosen for a point in time after failovers and restores.

use super::*;

const SEGMENT_SIZE: SegmentSize = SegmentSize(16 << 20);
const FAILOVER_LINE: &str = "1\t0/50000A0\tno recovery target specified\n";

fn point(timeline: u32, lsn: &str) -> WalPoint {
    WalPoint { timeline, position: parse_position(lsn).unwrap() }
}

/// Builds four timelines: the original, a failover, a restore with the given `reason`, and a promotion of
/// that data.
fn timelines_after_restore(reason: &str) -> Timelines {
    let mut timelines = Timelines::default();
    timelines.add_history_file(
        4,
        &format!("{FAILOVER_LINE}\n2\t0/6000100\t{reason}\n\n3\t0/70000A0\t{NO_TARGET_REASON}\n"),
    );
    timelines.last_segment_starts =
        [(1, 0x400_0000), (2, 0x900_0000), (3, 0x600_0000), (4, 0x800_0000)].into();
    timelines
}

fn timeline_at(timelines: &Timelines, second: u64) -> u32 {
    timelines.history_at(Some(second), SEGMENT_SIZE).timeline()
}

#[test]
fn a_recorded_restore_time_takes_precedence_over_file_times() {
    let mut timelines =
        timelines_after_restore(&format!("{NO_TARGET_REASON}; restored by Palisade at 1970-01-01T00:01:40Z"));
    timelines.history_stored_at_s = [(2, 900), (3, 900), (4, 900)].into();
    assert_eq!([1, 99, 100, 500].map(|second| timeline_at(&timelines, second)), [2, 2, 4, 4]);
    let current = timelines.history_at(None, SEGMENT_SIZE);
    let ends = [point(1, "0/3000100"), point(2, "0/6000100"), point(2, "0/8000100"), point(4, "0/8000100")];
    assert_eq!(ends.map(|end| current.contains_point(end)), [true, true, false, true]);
    assert_eq!(timelines.history_file_text(2), FAILOVER_LINE);
    assert_eq!(timelines.history_through(ends[2]).timeline(), 2);
    let segments: Vec<u32> =
        current.segments(0x400_0028, 0x800_0000, SEGMENT_SIZE).map(|segment| segment.timeline).collect();
    assert_eq!(segments, [1, 2, 3, 4, 4]);
}

#[test]
fn a_restore_without_a_recorded_time_is_dated_by_its_file_or_the_next_backup() {
    for reason in ["before 1970-01-01 00:00:50+00", NO_TARGET_REASON] {
        let mut timelines = timelines_after_restore(reason);
        timelines.history_stored_at_s = [(3, 100)].into();
        assert_eq!([99, 100].map(|second| timeline_at(&timelines, second)), [2, 4], "{reason}");
        timelines.history_stored_at_s = [(3, 900)].into();
        timelines.backup_ends = vec![(point(4, "0/8000100"), 110)];
        assert_eq!([99, 110].map(|second| timeline_at(&timelines, second)), [2, 4], "{reason}");
    }
}

#[test]
fn a_restore_to_before_a_failover_abandons_the_timeline_of_the_failover() {
    let mut timelines = Timelines::default();
    timelines.add_history_file(3, &format!("{FAILOVER_LINE}\n2\t0/3000100\tbefore 1970-01-01 00:00:50+00\n"));
    let current = timelines.history_at(None, SEGMENT_SIZE);
    let ends = [point(1, "0/2000100"), point(1, "0/4000100"), point(2, "0/6000100")];
    assert_eq!(ends.map(|end| current.contains_point(end)), [true, false, false]);
}

#[test]
fn the_timeline_of_a_manually_started_copy_is_ignored() {
    let mut timelines = Timelines::default();
    timelines.add_history_file(2, FAILOVER_LINE);
    timelines.history_stored_at_s = [(2, 100)].into();
    timelines.backup_ends = vec![(point(1, "0/3000100"), 50)];
    assert_eq!(timelines.history_at(None, SEGMENT_SIZE).timeline(), 2);
    timelines.backup_ends.push((point(1, "0/8000100"), 200));
    assert_eq!(timelines.history_at(None, SEGMENT_SIZE).timeline(), 1);
}

#[test]
fn segment_names_follow_the_inferred_segment_size() {
    let size = SegmentSize::infer(&[(point(1, "2/F8000028"), "00000001000000020000001F")]);
    let history = Timelines::default().history(1);
    let names: Vec<String> =
        history.segments(0x2_F800_0028, 3 << 32, size).map(|segment| size.segment_name(segment)).collect();
    assert_eq!(names, ["00000001000000020000001F", "000000010000000300000000"]);
    for name in ["000000010000000200000020", "00000002.history", "00000001000000020000001F.partial", "ä"] {
        assert_eq!(size.parse_name(name), None, "{name}");
    }
}

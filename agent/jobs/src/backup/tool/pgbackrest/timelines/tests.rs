use super::*;

const SIZE: SegmentSize = SegmentSize(16 << 20);
const TAKEOVER: &str = "1\t0/50000A0\tno recovery target specified\n";

fn point(timeline: u32, written: &str) -> WalPoint {
    WalPoint { timeline, position: parse_position(written).unwrap() }
}

/// A takeover, a restore for this reason to a point of timeline 2, and the promotion of the restored data.
fn restored(reason: &str) -> Timelines {
    let mut timelines = Timelines::default();
    timelines
        .add_history_file(4, &format!("{TAKEOVER}\n2\t0/6000100\t{reason}\n\n3\t0/70000A0\t{NO_TARGET}\n"));
    timelines.last_segment_starts =
        [(1, 0x400_0000), (2, 0x900_0000), (3, 0x600_0000), (4, 0x800_0000)].into();
    timelines
}

fn at(timelines: &Timelines, second: u64) -> u32 {
    timelines.history_at(Some(second), SIZE).timeline()
}

#[test]
fn a_restore_divides_the_time_by_its_own_note_however_old_the_files_are() {
    let mut timelines = restored(&format!("{NO_TARGET}; restored by Palisade at 1970-01-01T00:01:40Z"));
    timelines.history_stored_at_s = [(2, 900), (3, 900), (4, 900)].into();
    assert_eq!([1, 99, 100, 500].map(|second| at(&timelines, second)), [2, 2, 4, 4]);
    let now = timelines.history_at(None, SIZE);
    let ends = [point(1, "0/3000100"), point(2, "0/6000100"), point(2, "0/8000100"), point(4, "0/8000100")];
    assert_eq!(ends.map(|end| now.contains_point(end)), [true, true, false, true]);
    assert_eq!(timelines.history_file_text(2), TAKEOVER);
    assert_eq!(timelines.history_through(ends[2]).timeline(), 2);
    let segments: Vec<u32> = now.segments(0x400_0028, 0x800_0000, SIZE).map(|one| one.timeline).collect();
    assert_eq!(segments, [1, 2, 3, 4, 4]);
}

#[test]
fn a_restore_without_a_note_is_dated_by_its_file_or_by_the_next_backup() {
    for reason in ["before 1970-01-01 00:00:50+00", NO_TARGET] {
        let mut timelines = restored(reason);
        timelines.history_stored_at_s = [(3, 100)].into();
        assert_eq!([99, 100].map(|second| at(&timelines, second)), [2, 4], "{reason}");
        timelines.history_stored_at_s = [(3, 900)].into();
        timelines.backup_ends = vec![(point(4, "0/8000100"), 110)];
        assert_eq!([99, 110].map(|second| at(&timelines, second)), [2, 4], "{reason}");
    }
}

#[test]
fn a_restore_to_a_point_before_a_takeover_leaves_out_the_timeline_of_the_takeover() {
    let mut timelines = Timelines::default();
    timelines.add_history_file(3, &format!("{TAKEOVER}\n2\t0/3000100\tbefore 1970-01-01 00:00:50+00\n"));
    let now = timelines.history_at(None, SIZE);
    let ends = [point(1, "0/2000100"), point(1, "0/4000100"), point(2, "0/6000100")];
    assert_eq!(ends.map(|end| now.contains_point(end)), [true, false, false]);
}

#[test]
fn the_timeline_of_a_copy_that_was_started_by_hand_is_left_out() {
    let mut timelines = Timelines::default();
    timelines.add_history_file(2, TAKEOVER);
    timelines.history_stored_at_s = [(2, 100)].into();
    timelines.backup_ends = vec![(point(1, "0/3000100"), 50)];
    assert_eq!(timelines.history_at(None, SIZE).timeline(), 2);
    timelines.backup_ends.push((point(1, "0/8000100"), 200));
    assert_eq!(timelines.history_at(None, SIZE).timeline(), 1);
}

#[test]
fn segments_of_any_size_follow_each_other() {
    let size = SegmentSize::infer(&[(point(1, "2/F8000028"), "00000001000000020000001F")]);
    let history = Timelines::default().history(1);
    let names: Vec<String> =
        history.segments(0x2_F800_0028, 3 << 32, size).map(|one| size.segment_name(one)).collect();
    assert_eq!(names, ["00000001000000020000001F", "000000010000000300000000"]);
    for name in ["000000010000000200000020", "00000002.history", "00000001000000020000001F.partial", "ä"] {
        assert_eq!(size.parse_name(name), None, "{name}");
    }
}

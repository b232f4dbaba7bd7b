//! Tests of the recording: on real files, on disks that are full or hang, with truncated and corrupted
//! segments, and with a stored ("golden") segment of every layout so far. A *segment* is one file of a
//! recording, and a *layout* is one version of its format.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex};

use palisade_core::action::ReplicaReport;
use palisade_core::record::Event;
use palisade_core::replay::{RecordedStep, ReplayResult, replay};
use palisade_journal::incident;
use palisade_journal::testing::JournalBuilder;
use palisade_proto::WorkloadId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::format::MAGIC;
use super::reader::SegmentReadError;
use super::writer::{RecordingDisk, RecordingStorage};
use super::{frame, *};
use crate::testing::TempDir;
use crate::testing::recorded_host::{RecordedHost, config_text, incarnation};

fn options(dir: &Path) -> RecordingOptions {
    RecordingOptions { retry_delay: Duration::ZERO, ..RecordingOptions::new(dir) }
}

fn recorder(dir: &Path) -> Recorder {
    Recorder::open(options(dir), Arc::default()).unwrap()
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    list(&dir.join(DIR)).unwrap().into_iter().map(|(_, path)| path).collect()
}

fn replay_segment(segment: &mut SegmentReader) -> ReplayResult {
    let engine = segment.restore_engine(segment.config()).unwrap();
    replay(engine, segment)
}

/// Replays all segments in `dir`, and asserts that none diverges. Returns the number of inputs, the events
/// that the engine produced, and the ending of each segment.
fn replay_all(dir: &Path) -> (u64, Vec<Event>, Vec<SegmentEnding>) {
    let mut inputs = 0;
    let mut decided = Vec::new();
    let mut endings = Vec::new();
    for path in segments(dir) {
        let mut segment = SegmentReader::open(&path).unwrap();
        let replayed = replay_segment(&mut segment);
        assert!(replayed.divergence.is_none(), "{}: {:?}", path.display(), replayed.divergence);
        inputs += replayed.input_count;
        decided.extend(replayed.decisions.into_iter().map(|decision| decision.event));
        endings.push(segment.ending());
    }
    (inputs, decided, endings)
}

/// Waits until the writer thread has processed its queue.
fn wait_for_writer(shared: &RecorderState) {
    while shared.queued_bytes.load(Ordering::Acquire) > 0 {
        std::thread::yield_now();
    }
}

/// Records a host for one second, and returns the bytes of the segment.
fn short_segment() -> Vec<u8> {
    let dir = TempDir::new();
    let mut host = RecordedHost::start("", recorder(dir.path()));
    host.run_for(1_000, &[1, 2]);
    host.finish();
    fs::read(&segments(dir.path())[0]).unwrap()
}

#[test]
fn a_recording_replays_with_the_same_decisions() {
    let dir = TempDir::new();
    let mut host = RecordedHost::start("", recorder(dir.path()));
    host.run_for(2_000, &[1, 2]);
    host.run_for(2_000, &[1]);
    let inputs = host.input_count;
    let decided = host.events.clone();
    host.finish();
    assert!(decided.iter().any(|event| matches!(event, Event::FenceDecided { .. })), "{decided:?}");
    assert_eq!(replay_all(dir.path()), (inputs, decided, vec![SegmentEnding::Complete]));
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&dir.path().join(DIR)), mode(&segments(dir.path())[0])), (0o700, 0o600));
}

/// `golden/` has a segment of every layout that was ever written. The segments of released layouts are never
/// edited.
///
/// If this test fails after a change to the engine, its inputs, its actions or its decisions, raise
/// `LAYOUT_VERSION` unless that has already been done for this release. Then write the new segment with
/// `cargo test -p palisade-agent --lib -- --ignored writes_a_golden_segment`, and commit it.
#[test]
fn golden_segments_replay_unless_their_layout_is_unsupported() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/recording/golden");
    for layout in 1..=LAYOUT_VERSION {
        let path = golden.join(format!("layout-{layout}.seg"));
        if layout < old_layouts::OLDEST_LAYOUT {
            let error = SegmentReader::open(&path).unwrap_err();
            assert!(matches!(error, SegmentReadError::UnsupportedLayout { .. }), "{error}");
            continue;
        }
        let mut segment = SegmentReader::open(&path).unwrap();
        let replayed = replay_segment(&mut segment);
        assert_eq!(segment.head().is_from_earlier_release(), layout < LAYOUT_VERSION);
        assert!(layout < LAYOUT_VERSION || replayed.divergence.is_none(), "{:?}", replayed.divergence);

        // The engine's rules may have changed since an earlier layout. A replay then reproduces the decisions
        // up to the first difference, and lists the recorded ones from there on.
        let steps: Vec<_> = SegmentReader::open(&path).unwrap().collect();
        let reproduced_count = replayed
            .divergence
            .as_ref()
            .map_or(replayed.input_count, |divergence| divergence.input_number - 1);
        let unreproduced_steps = &steps[usize::try_from(reproduced_count).unwrap()..];
        let recorded: Vec<_> = unreproduced_steps.iter().flat_map(RecordedStep::recorded_decisions).collect();
        let remaining =
            replayed.divergence.map(|divergence| divergence.remaining_decisions).unwrap_or_default();
        assert_eq!(remaining, recorded, "layout {layout}");
        assert!(
            replayed.decisions.iter().any(|decision| matches!(decision.event, Event::Quorum { .. })),
            "layout {layout}"
        );
        let mut all_decisions = replayed.decisions.iter().chain(&remaining);
        assert!(
            all_decisions.any(|decision| matches!(decision.event, Event::FenceDecided { .. })),
            "layout {layout}"
        );
        assert_eq!((segment.ending(), segment.head().host.as_str()), (SegmentEnding::Complete, "a"));
        assert!(steps.len() >= 50);
    }
}

#[test]
#[ignore = "writes the golden segment of a new layout; never over an old one"]
fn writes_a_golden_segment() {
    let dir = TempDir::new();
    let replicated_workload =
        "[[workload]]\nid = 7\nname = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\n";
    let mut host = RecordedHost::start(replicated_workload, recorder(dir.path()));
    let complete = [incarnation(0), incarnation(1)].into_iter().collect();
    let sync_set = SyncSet {
        term: 3,
        written_by: Some(incarnation(1)),
        complete_replicas: complete,
        ..SyncSet::default()
    };
    for report in [
        ReplicaReport::FoundOnDisk { state: ReplicaState::Partial, sync_set },
        ReplicaReport::LagMeasured { lag_ms: 70 },
    ] {
        host.handle(palisade_core::EngineInput::ReplicaReport(WorkloadId(7), report));
    }
    host.run_for(1_000, &[1, 2]);
    host.run_for(1_500, &[1]);
    host.finish();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/recording/golden");
    fs::create_dir_all(&golden).unwrap();
    let path = golden.join(format!("layout-{LAYOUT_VERSION}.seg"));
    assert!(!path.exists(), "{} is never edited", path.display());
    fs::copy(&segments(dir.path())[0], path).unwrap();
}

#[test]
fn a_truncated_segment_yields_the_complete_steps_before_the_cut() {
    let bytes = short_segment();
    let all_steps: Vec<_> = SegmentReader::parse(bytes.clone()).unwrap().collect();
    let mut step_count = 0;
    for length in (0..bytes.len()).step_by(3) {
        let Ok(mut segment) = SegmentReader::parse(bytes[..length].to_vec()) else {
            assert_eq!(step_count, 0, "cut at {length}");
            continue;
        };
        let steps: Vec<_> = segment.by_ref().collect();
        assert_eq!(steps, all_steps[..steps.len()], "cut at {length}");
        assert!(steps.len() >= step_count, "cut at {length}");
        step_count = steps.len();
        assert!(
            matches!(segment.ending(), SegmentEnding::Unterminated | SegmentEnding::Torn { .. }),
            "cut at {length}"
        );
    }
    assert_eq!(step_count, all_steps.len(), "a segment without its end marker must yield all steps");
}

#[test]
fn a_corrupted_byte_is_detected_and_no_later_step_is_returned() {
    let bytes = short_segment();
    let all_steps: Vec<_> = SegmentReader::parse(bytes.clone()).unwrap().collect();
    for offset in (0..bytes.len()).step_by(3) {
        let mut corrupted = bytes.clone();
        corrupted[offset] ^= 0x10;
        let Ok(mut segment) = SegmentReader::parse(corrupted) else { continue };
        let steps: Vec<_> = segment.by_ref().collect();
        assert_eq!(steps, all_steps[..steps.len()], "byte {offset}");
        assert!(
            matches!(segment.ending(), SegmentEnding::Torn { .. } | SegmentEnding::Damaged { .. }),
            "byte {offset}: {:?}",
            segment.ending()
        );
    }
}

#[test]
fn a_wrong_digest_is_reported_as_a_divergence() {
    let mut segment = SegmentReader::parse(with_wrong_digest(&short_segment())).unwrap();
    let divergence = replay_segment(&mut segment).divergence.expect("the replay must diverge");
    assert_eq!(divergence.recorded_events, divergence.replayed_events);
}

/// A disk whose writes block for as long as the test wants.
#[derive(Clone, Default)]
struct HangingDisk {
    is_hanging: Arc<Mutex<bool>>,
    changed: Arc<Condvar>,
}

impl HangingDisk {
    fn set_hanging(&self, is_hanging: bool) {
        *self.is_hanging.lock().unwrap() = is_hanging;
        self.changed.notify_all();
    }
}

impl RecordingStorage for HangingDisk {
    fn write(&mut self, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        let guard =
            self.changed.wait_while(self.is_hanging.lock().unwrap(), |is_hanging| *is_hanging).unwrap();
        drop(guard);
        RecordingDisk.write(file, bytes)
    }
}

#[test]
fn a_hung_disk_leaves_a_gap_that_is_marked_and_counted() {
    let dir = TempDir::new();
    let disk = HangingDisk::default();
    let counters = Arc::<Counters>::default();
    let recorder = Recorder::with_storage(options(dir.path()), counters.clone(), disk.clone()).unwrap();
    let shared = recorder.shared.clone();
    let mut host = RecordedHost::start("", recorder);
    host.run_for(500, &[1, 2]);
    disk.set_hanging(true);
    while counters.recording_lost_inputs.value() < 100 {
        host.run_for(100, &[1, 2]);
    }
    let lost = counters.recording_lost_inputs.value();
    disk.set_hanging(false);
    wait_for_writer(&shared);
    host.run_for(500, &[1, 2]);
    let inputs = host.input_count;
    host.finish();
    let (replayed_inputs, _, endings) = replay_all(dir.path());
    assert_eq!(endings, [SegmentEnding::Gap { lost_inputs: lost }, SegmentEnding::Complete]);
    assert_eq!((replayed_inputs + lost, counters.recording_lost_inputs.value()), (inputs, lost));
}

/// A disk with a limited amount of free space.
#[derive(Clone)]
struct SmallDisk {
    free_bytes: Arc<Mutex<usize>>,
}

impl RecordingStorage for SmallDisk {
    fn write(&mut self, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        let mut free_bytes = self.free_bytes.lock().unwrap();
        let accepted = bytes.len().min(*free_bytes);
        *free_bytes -= accepted;
        RecordingDisk.write(file, &bytes[..accepted])?;
        if accepted < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

#[test]
fn a_full_disk_raises_an_alarm_and_recording_resumes_when_there_is_room() {
    let dir = TempDir::new();
    let disk = SmallDisk { free_bytes: Arc::new(Mutex::new(12_000)) };
    let counters = Arc::<Counters>::default();
    let recorder = Recorder::with_storage(options(dir.path()), counters.clone(), disk.clone()).unwrap();
    let shared = recorder.shared.clone();
    let mut host = RecordedHost::start("", recorder);
    let run_and_flush = |host: &mut RecordedHost| {
        host.run_for(200, &[1, 2]);
        wait_for_writer(&shared);
    };
    while host.engine.alarm().is_none() {
        run_and_flush(&mut host);
    }
    let alarm = host.engine.alarm().unwrap();
    assert!(alarm.contains("not recorded for `palisade replay`"), "{alarm}");
    run_and_flush(&mut host);
    *disk.free_bytes.lock().unwrap() = usize::MAX;
    while host.engine.alarm().is_some() {
        run_and_flush(&mut host);
    }
    run_and_flush(&mut host);
    let inputs = host.input_count;
    host.finish();
    let (replayed_inputs, _, endings) = replay_all(dir.path());
    assert_eq!(endings, [SegmentEnding::Unterminated, SegmentEnding::Complete]);
    assert_eq!(replayed_inputs + counters.recording_lost_inputs.value(), inputs);
}

#[test]
fn rotated_segments_stay_within_the_size_limit_and_can_be_replayed() {
    let dir = TempDir::new();
    let segment_bytes = 32 * 1024;
    let total_bytes = 128 * 1024;
    let options = RecordingOptions {
        max_segment_bytes: segment_bytes,
        rotate_at_bytes: 8 * 1024,
        max_total_bytes: total_bytes,
        ..options(dir.path())
    };
    let recorder = Recorder::open(options, Arc::default()).unwrap();
    let shared = recorder.shared.clone();
    let mut host = RecordedHost::start("", recorder);
    let oldest_number =
        |dir: &Path| list(&dir.join(DIR)).ok().and_then(|list| Some(list.first()?.0)).unwrap_or(1);
    while oldest_number(dir.path()) < 4 {
        host.run_for(1_000, &[1, 2]);
        wait_for_writer(&shared);
        let total: u64 = segments(dir.path()).iter().map(|path| fs::metadata(path).unwrap().len()).sum();
        assert!(total <= total_bytes, "{total}");
    }
    host.finish();
    let (_, _, endings) = replay_all(dir.path());
    assert!(
        endings.len() > 3 && endings.iter().all(|ending| *ending == SegmentEnding::Complete),
        "{endings:?}"
    );
}

#[test]
fn each_start_and_each_reload_begins_a_new_segment() {
    let dir = TempDir::new();
    for _ in 0..2 {
        let recorder = recorder(dir.path());
        let shared = recorder.shared.clone();
        let mut host = RecordedHost::start("", recorder);
        host.run_for(500, &[1, 2]);
        wait_for_writer(&shared);
        let other_config =
            palisade_config::ConfigWithText::parse(&config_text("# another\n"), "test").unwrap();
        host.handle(palisade_core::EngineInput::ConfigReloaded(other_config));
        host.run_for(500, &[1, 2]);
        host.finish();
    }
    let (_, _, endings) = replay_all(dir.path());
    assert_eq!(endings, vec![SegmentEnding::Complete; 4]);
    let configurations: Vec<bool> = segments(dir.path())
        .iter()
        .map(|path| SegmentReader::open(path).unwrap().head().configuration.contains("# another"))
        .collect();
    assert_eq!(configurations, [false, true, false, true]);
}

#[test]
fn a_file_of_another_format_or_a_newer_layout_is_rejected() {
    assert!(matches!(SegmentReader::parse(b"{\"n\":1}".to_vec()), Err(SegmentReadError::NotASegment)));
    let mut bytes = MAGIC.to_vec();
    assert!(frame::append(&mut bytes, &postcard::to_vec(&(LAYOUT_VERSION + 1, 7)).unwrap()));
    let error = SegmentReader::parse(bytes).unwrap_err();
    assert!(error.to_string().contains("Replay it with"), "{error}");
}

#[test]
#[ignore = "measures: run it in a release build with --nocapture"]
fn measure_the_cost_of_recording_a_step() {
    let dir = TempDir::new();
    let mut host = RecordedHost::start("", recorder(dir.path()));
    host.run_for(20_000, &[1, 2]);
    host.finish();
    let path = &segments(dir.path())[0];
    let mut segment = SegmentReader::open(path).unwrap();
    let config = segment.config().clone();
    let warm_up_engine = segment.restore_engine(&config).unwrap();
    let unrecorded_engine = segment.restore_engine(&config).unwrap();
    let engine_to_record = segment.restore_engine(&config).unwrap();
    let steps: Vec<_> = segment.by_ref().collect();
    let ns_per_step = |since: std::time::Instant| since.elapsed().as_nanos() / steps.len() as u128;
    let run = |mut engine: palisade_core::Engine, steps: Vec<palisade_core::replay::RecordedStep>| {
        let started_at = std::time::Instant::now();
        for step in steps {
            drop(engine.handle_input(step.input, step.time));
            while engine.poll_action().is_some() {}
        }
        ns_per_step(started_at)
    };
    // The first run only warms up the caches.
    let _ = run(warm_up_engine, steps.clone());
    let unrecorded_ns = run(unrecorded_engine, steps.clone());
    let mut recorded = RecordedEngine::new(engine_to_record, config, recorder(dir.path()));
    let steps_to_record = steps.clone();
    let started_at = std::time::Instant::now();
    for step in steps_to_record {
        drop(recorded.handle(step.input, step.time));
        while recorded.poll_action().is_some() {}
    }
    let recorded_ns = ns_per_step(started_at);
    let started_at = std::time::Instant::now();
    let replayed_inputs = replay_segment(&mut SegmentReader::open(path).unwrap()).input_count;
    println!(
        "\nfigure: {replayed_inputs} steps, {} bytes each; a step: {unrecorded_ns} ns alone, {recorded_ns} ns recorded; a replayed one: {} ns",
        fs::metadata(path).unwrap().len() / replayed_inputs,
        ns_per_step(started_at)
    );
}

/// The first release recorded the reasons for its decisions as sentences, where the engine now uses codes.
/// The codes that are parsed from these sentences must match what the current engine decides for the same
/// inputs. If a rule of the engine has changed since, the replay diverges there, and the remaining decisions
/// are taken from the recording.
#[test]
fn sentences_recorded_by_the_first_release_map_to_the_current_codes() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/recording/golden/layout-15.seg");
    let open = || SegmentReader::open(&path).unwrap();
    let codes = |event: &Event| {
        let mut fields = serde_json::to_value(event).unwrap();
        let code_fields = ["kind", "reason", "code", "basis", "counted", "step", "about", "order", "refused"];
        fields.as_object_mut().unwrap().retain(|name, _| code_fields.contains(&name.as_str()));
        fields
    };
    let parse_legacy_event = |event| {
        incident::parse_event(&JournalBuilder::for_host("a").with_event(0, event).entries[0]).unwrap()
    };
    let is_alarm = |event: &Event| matches!(event, Event::Alarm { .. } | Event::AlarmCleared { .. });
    let recorded = open().flat_map(|step| step.outcome.events).filter(|event| !is_alarm(event));
    let recorded: Vec<_> = recorded.map(|event| codes(&parse_legacy_event(event))).collect();
    let segment = open();
    let replayed = replay(segment.restore_engine(segment.config()).unwrap(), segment);
    let decided = replayed.decisions.iter().map(|decision| &decision.event).filter(|event| !is_alarm(event));
    let mut replayed_codes: Vec<_> = decided.map(codes).collect();
    assert!(replayed_codes.iter().any(|fields| fields.as_object().unwrap().len() > 1), "{replayed_codes:?}");
    let remaining = replayed.divergence.into_iter().flat_map(|divergence| divergence.remaining_decisions);
    replayed_codes.extend(
        remaining
            .filter(|decision| !is_alarm(&decision.event))
            .map(|decision| codes(&parse_legacy_event(decision.event))),
    );
    assert_eq!(recorded, replayed_codes);
    assert!(recorded.iter().filter(|fields| fields.as_object().unwrap().len() > 1).count() > 5);
}

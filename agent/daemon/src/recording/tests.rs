//! The recording on real files, on a disk that is full or hangs, torn and changed; and a segment of each layout so far.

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

fn fed(segment: &mut SegmentReader) -> ReplayResult {
    let engine = segment.restore_engine(segment.config()).unwrap();
    replay(engine, segment)
}

/// Everything in `dir` replays as recorded; what was decided, and how each segment ends.
fn replayed(dir: &Path) -> (u64, Vec<Event>, Vec<SegmentEnding>) {
    let (mut inputs, mut decided, mut endings) = (0, Vec::new(), Vec::new());
    for path in segments(dir) {
        let mut segment = SegmentReader::open(&path).unwrap();
        let replayed = fed(&mut segment);
        assert!(replayed.divergence.is_none(), "{}: {:?}", path.display(), replayed.divergence);
        inputs += replayed.input_count;
        decided.extend(replayed.decisions.into_iter().map(|decision| decision.event));
        endings.push(segment.ending());
    }
    (inputs, decided, endings)
}

/// Waits until nothing waits for the disk.
fn written(shared: &RecorderState) {
    while shared.queued_bytes.load(Ordering::Acquire) > 0 {
        std::thread::yield_now();
    }
}

/// The segment of a flight of a second.
fn short() -> Vec<u8> {
    let dir = TempDir::new();
    let mut flight = RecordedHost::start("", recorder(dir.path()));
    flight.run_for(1_000, &[1, 2]);
    flight.finish();
    fs::read(&segments(dir.path())[0]).unwrap()
}

#[test]
fn a_flight_is_recorded_and_replays() {
    let dir = TempDir::new();
    let mut flight = RecordedHost::start("", recorder(dir.path()));
    flight.run_for(2_000, &[1, 2]);
    flight.run_for(2_000, &[1]);
    let (inputs, decided) = (flight.input_count, flight.events.clone());
    flight.finish();
    assert!(decided.iter().any(|event| matches!(event, Event::FenceDecided { .. })), "{decided:?}");
    assert_eq!(replayed(dir.path()), (inputs, decided, vec![SegmentEnding::Complete]));
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&dir.path().join(DIR)), mode(&segments(dir.path())[0])), (0o700, 0o600));
}

/// A segment of each layout that was ever written. Those of a release are never edited. When this fails after a change of the engine,
/// its inputs, its actions or its decisions: raise `LAYOUT_VERSION`, unless this release has done so, write the new one (`cargo test -p
/// palisade-agent --lib -- --ignored writes_a_golden_segment`), and commit it beside the old ones.
#[test]
fn golden_segments_replay_or_are_refused_by_their_layout() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/recording/golden");
    for layout in 1..=LAYOUT_VERSION {
        let path = golden.join(format!("layout-{layout}.seg"));
        if layout < old_layouts::OLDEST_LAYOUT {
            let error = SegmentReader::open(&path).unwrap_err();
            assert!(matches!(error, SegmentReadError::UnsupportedLayout { .. }), "{error}");
            continue;
        }
        let mut segment = SegmentReader::open(&path).unwrap();
        let replayed = fed(&mut segment);
        assert_eq!(segment.head().is_from_earlier_release(), layout < LAYOUT_VERSION);
        assert!(layout < LAYOUT_VERSION || replayed.divergence.is_none(), "{:?}", replayed.divergence);

        // The rules have changed since an earlier layout. Its decisions are repeated up to the first difference, and listed from there on.
        let steps: Vec<_> = SegmentReader::open(&path).unwrap().collect();
        let repeated =
            replayed.divergence.as_ref().map_or(replayed.input_count, |parting| parting.input_number - 1);
        let not_repeated = &steps[usize::try_from(repeated).unwrap()..];
        let recorded: Vec<_> = not_repeated.iter().flat_map(RecordedStep::recorded_decisions).collect();
        let remaining = replayed.divergence.map(|parting| parting.remaining_decisions).unwrap_or_default();
        assert_eq!(remaining, recorded, "layout {layout}");
        assert!(
            replayed.decisions.iter().any(|one| matches!(one.event, Event::Quorum { .. })),
            "layout {layout}"
        );
        let mut listed = replayed.decisions.iter().chain(&remaining);
        assert!(listed.any(|one| matches!(one.event, Event::FenceDecided { .. })), "layout {layout}");
        assert_eq!((segment.ending(), segment.head().host.as_str()), (SegmentEnding::Complete, "a"));
        assert!(steps.len() >= 50);
    }
}

#[test]
#[ignore = "writes the golden segment of a new layout; never over an old one"]
fn writes_a_golden_segment() {
    let dir = TempDir::new();
    let copied = "[[workload]]\nid = 7\nname = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\n";
    let mut flight = RecordedHost::start(copied, recorder(dir.path()));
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
        flight.handle(palisade_core::EngineInput::ReplicaReport(WorkloadId(7), report));
    }
    flight.run_for(1_000, &[1, 2]);
    flight.run_for(1_500, &[1]);
    flight.finish();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/recording/golden");
    fs::create_dir_all(&golden).unwrap();
    let path = golden.join(format!("layout-{LAYOUT_VERSION}.seg"));
    assert!(!path.exists(), "{} is never edited", path.display());
    fs::copy(&segments(dir.path())[0], path).unwrap();
}

#[test]
fn a_segment_cut_anywhere_gives_the_whole_steps_before() {
    let bytes = short();
    let all: Vec<_> = SegmentReader::parse(bytes.clone()).unwrap().collect();
    let mut given = 0;
    for length in (0..bytes.len()).step_by(3) {
        let Ok(mut segment) = SegmentReader::parse(bytes[..length].to_vec()) else {
            assert_eq!(given, 0, "cut at {length}");
            continue;
        };
        let steps: Vec<_> = segment.by_ref().collect();
        assert_eq!(steps, all[..steps.len()], "cut at {length}");
        assert!(steps.len() >= given, "cut at {length}");
        given = steps.len();
        assert!(
            matches!(segment.ending(), SegmentEnding::Unterminated | SegmentEnding::Torn { .. }),
            "cut at {length}"
        );
    }
    assert_eq!(given, all.len(), "all but the last mark");
}

#[test]
fn a_changed_byte_is_noticed_and_nothing_after_it_is_fed() {
    let bytes = short();
    let all: Vec<_> = SegmentReader::parse(bytes.clone()).unwrap().collect();
    for at in (0..bytes.len()).step_by(3) {
        let mut bad = bytes.clone();
        bad[at] ^= 0x10;
        let Ok(mut segment) = SegmentReader::parse(bad) else { continue };
        let steps: Vec<_> = segment.by_ref().collect();
        assert_eq!(steps, all[..steps.len()], "byte {at}");
        assert!(
            matches!(segment.ending(), SegmentEnding::Torn { .. } | SegmentEnding::Damaged { .. }),
            "byte {at}: {:?}",
            segment.ending()
        );
    }
}

#[test]
fn what_was_recorded_otherwise_is_told() {
    let mut segment = SegmentReader::parse(with_wrong_digest(&short())).unwrap();
    let parting = fed(&mut segment).divergence.expect("they part");
    assert_eq!(parting.recorded_events, parting.replayed_events);
}

/// A disk that hangs while its gate is shut.
#[derive(Clone, Default)]
struct Hangs(Arc<(Mutex<bool>, Condvar)>);

impl Hangs {
    fn set(&self, hangs: bool) {
        *self.0.0.lock().unwrap() = hangs;
        self.0.1.notify_all();
    }
}

impl RecordingStorage for Hangs {
    fn write(&mut self, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        let guard = self.0.1.wait_while(self.0.0.lock().unwrap(), |hangs| *hangs).unwrap();
        drop(guard);
        RecordingDisk.write(file, bytes)
    }
}

#[test]
fn a_disk_that_hangs_leaves_a_gap_that_is_told_and_counted() {
    let dir = TempDir::new();
    let (disk, counters) = (Hangs::default(), Arc::<Counters>::default());
    let recorder = Recorder::with_storage(options(dir.path()), counters.clone(), disk.clone()).unwrap();
    let shared = recorder.shared.clone();
    let mut flight = RecordedHost::start("", recorder);
    flight.run_for(500, &[1, 2]);
    disk.set(true);
    while counters.recording_lost_inputs.value() < 100 {
        flight.run_for(100, &[1, 2]);
    }
    let lost = counters.recording_lost_inputs.value();
    disk.set(false);
    written(&shared);
    flight.run_for(500, &[1, 2]);
    let inputs = flight.input_count;
    flight.finish();
    let (fed, _, endings) = replayed(dir.path());
    assert_eq!(endings, [SegmentEnding::Gap { lost_inputs: lost }, SegmentEnding::Complete]);
    assert_eq!((fed + lost, counters.recording_lost_inputs.value()), (inputs, lost));
}

/// A disk with room for so many bytes.
#[derive(Clone)]
struct Room(Arc<Mutex<usize>>);

impl RecordingStorage for Room {
    fn write(&mut self, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        let mut room = self.0.lock().unwrap();
        let fits = bytes.len().min(*room);
        *room -= fits;
        RecordingDisk.write(file, &bytes[..fits])?;
        if fits < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

#[test]
fn a_full_disk_is_told_and_the_recording_goes_on_when_there_is_room() {
    let dir = TempDir::new();
    let (disk, counters) = (Room(Arc::new(Mutex::new(12_000))), Arc::<Counters>::default());
    let recorder = Recorder::with_storage(options(dir.path()), counters.clone(), disk.clone()).unwrap();
    let shared = recorder.shared.clone();
    let mut flight = RecordedHost::start("", recorder);
    let settle = |flight: &mut RecordedHost| {
        flight.run_for(200, &[1, 2]);
        written(&shared);
    };
    while flight.engine.alarm().is_none() {
        settle(&mut flight);
    }
    let alarm = flight.engine.alarm().unwrap();
    assert!(alarm.contains("not recorded for `palisade replay`"), "{alarm}");
    settle(&mut flight);
    *disk.0.lock().unwrap() = usize::MAX;
    while flight.engine.alarm().is_some() {
        settle(&mut flight);
    }
    settle(&mut flight);
    let inputs = flight.input_count;
    flight.finish();
    let (fed, _, endings) = replayed(dir.path());
    assert_eq!(endings, [SegmentEnding::Unterminated, SegmentEnding::Complete]);
    assert_eq!(fed + counters.recording_lost_inputs.value(), inputs);
}

#[test]
fn all_segments_together_stay_within_their_bound_and_each_replays() {
    let dir = TempDir::new();
    let (segment_bytes, total_bytes) = (32 * 1024, 128 * 1024);
    let options = RecordingOptions {
        max_segment_bytes: segment_bytes,
        rotate_at_bytes: 8 * 1024,
        max_total_bytes: total_bytes,
        ..options(dir.path())
    };
    let recorder = Recorder::open(options, Arc::default()).unwrap();
    let shared = recorder.shared.clone();
    let mut flight = RecordedHost::start("", recorder);
    let first = |dir: &Path| list(&dir.join(DIR)).ok().and_then(|list| Some(list.first()?.0)).unwrap_or(1);
    while first(dir.path()) < 4 {
        flight.run_for(1_000, &[1, 2]);
        written(&shared);
        let total: u64 = segments(dir.path()).iter().map(|path| fs::metadata(path).unwrap().len()).sum();
        assert!(total <= total_bytes, "{total}");
    }
    flight.finish();
    let (_, _, endings) = replayed(dir.path());
    assert!(
        endings.len() > 3 && endings.iter().all(|ending| *ending == SegmentEnding::Complete),
        "{endings:?}"
    );
}

#[test]
fn each_start_and_each_configuration_begins_a_segment_of_its_own() {
    let dir = TempDir::new();
    for _ in 0..2 {
        let recorder = recorder(dir.path());
        let shared = recorder.shared.clone();
        let mut flight = RecordedHost::start("", recorder);
        flight.run_for(500, &[1, 2]);
        written(&shared);
        let other = palisade_config::ConfigWithText::parse(&config_text("# another\n"), "test").unwrap();
        flight.handle(palisade_core::EngineInput::ConfigReloaded(other));
        flight.run_for(500, &[1, 2]);
        flight.finish();
    }
    let (_, _, endings) = replayed(dir.path());
    assert_eq!(endings, vec![SegmentEnding::Complete; 4]);
    let configurations: Vec<bool> = segments(dir.path())
        .iter()
        .map(|path| SegmentReader::open(path).unwrap().head().configuration.contains("# another"))
        .collect();
    assert_eq!(configurations, [false, true, false, true]);
}

#[test]
fn what_is_no_segment_or_of_another_layout_says_so() {
    assert!(matches!(SegmentReader::parse(b"{\"n\":1}".to_vec()), Err(SegmentReadError::NotASegment)));
    let mut bytes = MAGIC.to_vec();
    assert!(frame::append(&mut bytes, &postcard::to_allocvec(&(LAYOUT_VERSION + 1, 7)).unwrap()));
    let error = SegmentReader::parse(bytes).unwrap_err();
    assert!(error.to_string().contains("Replay it with"), "{error}");
}

#[test]
#[ignore = "measures: run it in a release build with --nocapture"]
fn what_recording_a_step_costs() {
    let dir = TempDir::new();
    let mut flight = RecordedHost::start("", recorder(dir.path()));
    flight.run_for(20_000, &[1, 2]);
    flight.finish();
    let path = &segments(dir.path())[0];
    let mut segment = SegmentReader::open(path).unwrap();
    let written = segment.config().clone();
    let (engine, again) =
        (|| segment.restore_engine(&written).unwrap(), segment.restore_engine(&written).unwrap());
    let (cold, warm) = (engine(), engine());
    let steps: Vec<_> = segment.by_ref().collect();
    let per_step = |since: std::time::Instant| since.elapsed().as_nanos() / steps.len() as u128;
    let run = |mut plain: palisade_core::Engine, steps: Vec<palisade_core::replay::RecordedStep>| {
        let begun = std::time::Instant::now();
        for step in steps {
            drop(plain.handle_input(step.input, step.time));
            while plain.poll_action().is_some() {}
        }
        per_step(begun)
    };
    // The first pass pays for caches and pages.
    let _ = run(cold, steps.clone());
    let alone = run(warm, steps.clone());
    let mut recorded = RecordedEngine::new(again, written, recorder(dir.path()));
    let again = steps.clone();
    let begun = std::time::Instant::now();
    for step in again {
        drop(recorded.handle(step.input, step.time));
        while recorded.poll_action().is_some() {}
    }
    let both = per_step(begun);
    let begun = std::time::Instant::now();
    let fed = fed(&mut SegmentReader::open(path).unwrap()).input_count;
    println!(
        "\nfigure: {fed} steps, {} bytes each; a step: {alone} ns alone, {both} ns recorded; a replayed one: {} ns",
        fs::metadata(path).unwrap().len() / fed,
        per_step(begun)
    );
}

/// The sentences in a recording of the first release say what today's engine decides by codes on the same inputs, up to the first rule that
/// has changed. The later sentences still have their codes.
#[test]
fn the_first_releases_sentences_say_what_the_engine_decides() {
    let flight = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/recording/golden/layout-15.seg");
    let open = || SegmentReader::open(&flight).unwrap();
    let codes = |event: &Event| {
        let mut fields = serde_json::to_value(event).unwrap();
        let codes = ["kind", "reason", "code", "basis", "counted", "step", "about", "order", "refused"];
        fields.as_object_mut().unwrap().retain(|name, _| codes.contains(&name.as_str()));
        fields
    };
    let typed = |event| {
        incident::parse_event(&JournalBuilder::for_host("a").with_event(0, event).entries[0]).unwrap()
    };
    let is_alarm = |event: &Event| matches!(event, Event::Alarm { .. } | Event::AlarmCleared { .. });
    let said = open().flat_map(|step| step.outcome.events).filter(|event| !is_alarm(event));
    let said: Vec<_> = said.map(|event| codes(&typed(event))).collect();
    let segment = open();
    let replayed = replay(segment.restore_engine(segment.config()).unwrap(), segment);
    let decided = replayed.decisions.iter().map(|decision| &decision.event).filter(|event| !is_alarm(event));
    let mut listed: Vec<_> = decided.map(codes).collect();
    assert!(listed.iter().any(|fields| fields.as_object().unwrap().len() > 1), "{listed:?}");
    let remaining = replayed.divergence.into_iter().flat_map(|parting| parting.remaining_decisions);
    listed.extend(remaining.filter(|one| !is_alarm(&one.event)).map(|one| codes(&typed(one.event))));
    assert_eq!(said, listed);
    assert!(said.iter().filter(|fields| fields.as_object().unwrap().len() > 1).count() > 5);
}

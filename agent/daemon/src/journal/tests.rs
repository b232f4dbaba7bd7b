//! Tests of the journal on real files, including disks that are full, fail, write partially or hang.
//!
//! The test prefix `safe_5` refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Condvar;

use nix::libc;
use palisade_journal::{
    ChainError, ChainErrorKind, files, last_matching, line, read_page, read_tail, scan, verify,
};
use serde::Serialize;
use tokio::sync::mpsc::Receiver;

use super::file::{JournalDisk, JournalStorage};
use super::*;
use crate::testing::{TempDir, run_async};

#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Event {
    Admitted { boot: &'static str },
    Step { text: String },
}

fn step(text: impl Into<String>) -> Event {
    Event::Step { text: text.into() }
}

fn options(dir: &Path) -> JournalWriterOptions {
    JournalWriterOptions::new(dir.to_owned(), "a", *b"\x01\x23\x45\x67\x89\xab\xcd\xef")
}

/// Waits until each of `tokens` is confirmed as durable, in this order.
fn wait_until_durable(confirmations: &mut Receiver<DurableRecord>, tokens: impl IntoIterator<Item = u64>) {
    run_async(async {
        for token in tokens {
            assert_eq!(confirmations.recv().await.expect("the writer ended").token, token);
        }
    });
}

fn close(journal: Journal) {
    run_async(async { journal.close().await.expect("the writer ended without a word") });
}

/// Opens the journal, writes `count` records, and closes it once they are durable.
fn write_records(options: JournalWriterOptions, count: u64) {
    let (mut journal, mut confirmations) = Journal::open(options).unwrap();
    for token in 0..count {
        journal.try_append(&step(format!("number {token}")), Some(token)).unwrap();
    }
    wait_until_durable(&mut confirmations, 0..count);
    assert_eq!(journal.health(), JournalHealth::Ok);
    close(journal);
}

fn read_events(dir: &Path) -> Vec<serde_json::Value> {
    let mut events = Vec::new();
    scan(dir, |line| {
        events.push(line.event);
        ControlFlow::Continue(())
    })
    .unwrap();
    events
}

/// Polls until `condition` holds. If it never does, the timeout in `run_async` fails the test.
fn wait_until(mut condition: impl FnMut() -> bool) {
    run_async(async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    });
}

#[test]
fn records_form_one_chain_across_restarts() {
    let dir = TempDir::new();
    write_records(options(dir.path()), 100);
    write_records(options(dir.path()), 50);
    let summary = verify(dir.path()).unwrap();
    assert_eq!((summary.file_count, summary.first_number, summary.last_number), (1, 1, 150));
    assert_eq!(summary.unfinished_bytes, 0);
    assert_eq!(read_events(dir.path())[149]["text"], "number 49");
}

#[test]
fn verification_reports_the_file_and_line_of_any_change() {
    let dir = TempDir::new();
    write_records(options(dir.path()), 5);
    let path = dir.path().join("journal-000000000001.jsonl");
    let original = fs::read(&path).unwrap();
    let line_starts: Vec<usize> = std::iter::once(0)
        .chain(original.iter().enumerate().filter(|(_, byte)| **byte == b'\n').map(|(offset, _)| offset + 1))
        .collect();
    for offset in (0..original.len()).filter(|offset| original[*offset] != b'\n') {
        let mut corrupted = original.clone();
        corrupted[offset] ^= 1;
        fs::write(&path, &corrupted).unwrap();
        let error = verify(dir.path()).unwrap_err();
        let line = line_starts.iter().filter(|start| **start <= offset).count() as u64;
        assert_eq!((error.file.as_path(), error.line), (path.as_path(), line), "byte {offset}: {error}");
    }
    let line = |number: usize| &original[line_starts[number - 1]..line_starts[number]];
    let verify_lines = |lines: &[usize]| {
        fs::write(&path, lines.iter().flat_map(|number| line(*number).to_vec()).collect::<Vec<_>>()).unwrap();
        verify(dir.path()).map_err(|error| (error.line, error.kind))
    };
    assert!(
        matches!(
            verify_lines(&[1, 2, 4, 5]),
            Err((3, ChainErrorKind::UnexpectedNumber { expected: 3, found: 4 }))
        ),
        "a missing line must be detected"
    );
    assert!(
        matches!(verify_lines(&[1, 3, 2, 4, 5]), Err((2, ChainErrorKind::UnexpectedNumber { .. }))),
        "swapped lines must be detected"
    );
    assert!(
        matches!(
            verify_lines(&[2, 3, 4, 5]),
            Err((1, ChainErrorKind::UnexpectedNumber { expected: 1, found: 2 }))
        ),
        "a missing first line must be detected"
    );
    assert_eq!(
        verify_lines(&[1, 2, 3]).unwrap().last_number,
        3,
        "missing last lines can be detected only by comparing with a hash that was saved elsewhere"
    );
    // A forged line with a valid hash is detected, because the next line refers to the hash of the original.
    let draft = DraftRecord { time: SystemTime::UNIX_EPOCH, boot_ms: 0, event: b"\"forged\"".to_vec() };
    let mut forged = line(1).to_vec();
    let first = line::verify_hash(line(1).trim_ascii_end()).unwrap();
    line::encode(&mut forged, 2, &draft, "a", "0123456789abcdef", first);
    forged.extend_from_slice(line(3));
    fs::write(&path, forged).unwrap();
    assert!(matches!(
        verify(dir.path()).unwrap_err(),
        ChainError { line: 3, kind: ChainErrorKind::BrokenLink, .. }
    ));
}

#[test]
fn a_torn_tail_is_moved_to_another_file_and_the_chain_continues() {
    let dir = TempDir::new();
    let path = dir.path().join("journal-000000000001.jsonl");
    write_records(options(dir.path()), 3);
    let intact = fs::read(&path).unwrap();
    let mut line_count = 3;
    // The three tails are a truncated line, a line without its newline, and blocks of zeros, which a file
    // system can leave after a crash.
    let last_start = intact[..intact.len() - 1].iter().rposition(|byte| *byte == b'\n').unwrap() + 1;
    for tail in [&intact[last_start..intact.len() - 40], &intact[last_start..intact.len() - 1], &[0; 70_000]]
    {
        let before = fs::read(&path).unwrap();
        OpenOptions::new().append(true).open(&path).unwrap().write_all(tail).unwrap();
        write_records(options(dir.path()), 1);
        line_count += 2;
        let summary = verify(dir.path()).unwrap();
        assert_eq!((summary.last_number, summary.unfinished_bytes), (line_count, 0));
        let events = read_events(dir.path());
        let torn = &events[events.len() - 2];
        assert_eq!(
            (torn["kind"].as_str(), torn["bytes"].as_u64()),
            (Some("journal_torn"), Some(tail.len() as u64))
        );
        assert_eq!(fs::read(torn["moved_to"].as_str().unwrap()).unwrap(), tail);
        assert!(fs::read(&path).unwrap().starts_with(&before), "the complete lines must be kept");
    }
}

#[test]
#[ignore = "needs root"]
fn safe_12_a_torn_tail_on_a_full_disk_is_dropped_and_the_journal_continues() {
    let dir = TempDir::new();
    let _disk = Tmpfs::mount(dir.path(), "512k");
    let options = || JournalWriterOptions { max_file_bytes: 128 * 1024, ..options(dir.path()) };
    let path = dir.path().join("journal-000000000001.jsonl");
    let append_torn_tail = || {
        let tail = [b'x'; 70_000];
        OpenOptions::new().append(true).open(&path).unwrap().write_all(&tail).unwrap();
    };
    write_records(options(), 3);
    append_torn_tail();
    write_records(options(), 1);
    let reserved = std::os::unix::fs::MetadataExt::blocks(&fs::metadata(&path).unwrap()) * 512;
    assert!(
        reserved >= 128 * 1024,
        "space must be reserved again after the torn tail is removed: {reserved}"
    );
    append_torn_tail();
    let mut filler = File::create(dir.path().join("filler")).unwrap();
    while filler.write(&[0; 4096]).is_ok() {}
    let names = || {
        palisade_testing::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect::<Vec<_>>()
    };
    let before = names();
    write_records(options(), 1);
    assert_eq!(names().len(), before.len(), "{:?}", names());
    let events = read_events(dir.path());
    let torn = &events[events.len() - 2];
    assert_eq!((torn["kind"].as_str(), &torn["moved_to"]), (Some("journal_torn"), &serde_json::Value::Null));
    assert_eq!(verify(dir.path()).unwrap().unfinished_bytes, 0);
}

#[test]
fn recovery_leaves_a_damaged_earlier_line_for_verification_to_report() {
    let dir = TempDir::new();
    write_records(options(dir.path()), 5);
    let path = dir.path().join("journal-000000000001.jsonl");
    OpenOptions::new().write(true).open(&path).unwrap().write_all_at(b"X", 20).unwrap();
    write_records(options(dir.path()), 1);
    let error = verify(dir.path()).unwrap_err();
    assert!(matches!(error, ChainError { line: 1, kind: ChainErrorKind::HashMismatch, .. }), "{error}");
    assert_eq!(read_events(dir.path()).len(), 5, "only the damaged line may be skipped");
}

#[test]
fn a_file_created_just_before_a_crash_does_not_break_the_chain() {
    let dir = TempDir::new();
    write_records(options(dir.path()), 3);
    fs::write(dir.path().join("journal-000000000004.jsonl"), b"{\"n\":4,\"ti").unwrap();
    write_records(options(dir.path()), 2);
    let summary = verify(dir.path()).unwrap();
    assert_eq!((summary.file_count, summary.last_number), (1, 6));
}

#[test]
fn rotation_continues_the_chain_and_deletes_the_oldest_files() {
    let dir = TempDir::new();
    let small_files =
        JournalWriterOptions { max_file_bytes: 4096, max_total_bytes: 4 * 4096, ..options(dir.path()) };
    write_records(small_files.clone(), 100);
    write_records(small_files, 100);
    let files = files::list(dir.path()).unwrap();
    assert_eq!(files.len(), 4);
    let sizes = files.iter().map(|(_, path)| fs::metadata(path).unwrap().len());
    assert!(sizes.max().unwrap() <= 4096);
    let summary = verify(dir.path()).unwrap();
    assert_eq!((summary.file_count, summary.last_number), (4, 200));
    assert_eq!(summary.first_number, files[0].0);
    assert!(summary.first_number > 100);
    // A missing file breaks the chain.
    palisade_testing::remove_file(&files[2].1).unwrap();
    let error = verify(dir.path()).unwrap_err();
    assert!(
        matches!(error.kind, ChainErrorKind::UnexpectedNumber { .. }) && error.file == files[3].1,
        "{error}"
    );
}

#[test]
fn the_search_for_the_newest_matching_record_covers_all_files() {
    let dir = TempDir::new();
    assert!(last_matching(&dir.path().join("none"), "", |_| true).unwrap().is_none());
    let (mut journal, mut confirmations) =
        Journal::open(JournalWriterOptions { max_file_bytes: 4096, ..options(dir.path()) }).unwrap();
    journal.try_append(&Event::Admitted { boot: "x" }, None).unwrap();
    journal.try_append(&Event::Admitted { boot: "y" }, None).unwrap();
    for token in 0..60 {
        journal.try_append(&step("admitted is only a word here"), Some(token)).unwrap();
    }
    wait_until_durable(&mut confirmations, 0..60);
    close(journal);
    assert!(files::list(dir.path()).unwrap().len() > 2);
    let found =
        last_matching(dir.path(), "admitted", |line| line.event["kind"] == "admitted").unwrap().unwrap();
    assert_eq!((found.number, found.event["boot"].as_str()), (2, Some("y")));
    assert!(last_matching(dir.path(), "admitted", |line| line.event["kind"] == "never").unwrap().is_none());
}

/// The command `palisade why` shows only a few records, and must not read a large journal in full to find
/// them.
#[test]
fn records_are_found_by_their_numbers_without_reading_the_others() {
    let dir = TempDir::new();
    write_records(
        JournalWriterOptions { max_file_bytes: 4096, max_total_bytes: 64 * 4096, ..options(dir.path()) },
        200,
    );
    let files = files::list(dir.path()).unwrap();
    assert!(files.len() > 5, "{}", files.len());
    // Reading the oldest file would now fail, which shows that unneeded files are not read.
    palisade_testing::remove_file(&files[0].1).unwrap();
    fs::create_dir(&files[0].1).unwrap();
    let page_numbers = |before, count| {
        let page = read_page(dir.path(), before, count).unwrap();
        (page.omitted_count, page.entries.iter().map(|line| line.number).collect::<Vec<_>>())
    };
    assert_eq!(page_numbers(None, 51), (149, (150..=200).collect()));
    assert_eq!(page_numbers(Some(102), 2), (99, vec![100, 101]));
    assert_eq!((page_numbers(Some(600), 1), page_numbers(Some(1), 9)), ((199, vec![200]), (0, vec![])));
    let tail_numbers =
        |from| read_tail(dir.path(), from).unwrap().iter().map(|line| line.number).collect::<Vec<_>>();
    assert_eq!(
        (tail_numbers(150), tail_numbers(200), tail_numbers(201)),
        ((150..=200).collect(), vec![200], vec![])
    );
    // Only the end of a large journal is read.
    let large = TempDir::new();
    write_records(options(large.path()), 2000);
    let numbers: Vec<u64> = read_tail(large.path(), 0).unwrap().iter().map(|line| line.number).collect();
    assert!(
        (500..1500).contains(&numbers.len()) && numbers.iter().copied().eq(numbers[0]..=2000),
        "{}",
        numbers.len()
    );
}

#[test]
#[ignore = "needs root"]
fn safe_5_a_full_disk_is_reported_and_writing_resumes_when_there_is_room() {
    let dir = TempDir::new();
    let mounted = Tmpfs::mount(dir.path(), "1m");
    let filler = dir.path().join("ballast");
    fs::write(&filler, vec![1; 1000 * 1024]).unwrap();
    let (mut journal, mut confirmations) = Journal::open(options(&dir.path().join("journal"))).unwrap();
    const RECORDS: u64 = 200;
    for token in 0..RECORDS {
        journal.try_append(&step("x".repeat(200)), Some(token)).unwrap();
    }
    wait_until(|| matches!(journal.health(), JournalHealth::Failing { .. }));
    let JournalHealth::Failing { error } = journal.health() else { panic!("{:?}", journal.health()) };
    assert!(error.contains("journal-000000000001.jsonl") && error.contains("No space left"), "{error}");
    let confirmed_early = std::iter::from_fn(|| confirmations.try_recv().ok()).count() as u64;
    assert!(confirmed_early < RECORDS);
    journal.try_append(&step("while the disk is full"), Some(RECORDS)).unwrap();
    palisade_testing::remove_file(&filler).unwrap();
    wait_until_durable(&mut confirmations, confirmed_early..=RECORDS);
    wait_until(|| journal.health() == JournalHealth::Ok);
    close(journal);
    assert_eq!(verify(&dir.path().join("journal")).unwrap().last_number, RECORDS + 1);
    drop(mounted);
}

#[test]
fn a_failed_disk_is_detected_while_the_journal_is_idle() {
    for fault in [Fault::Sync(libc::EROFS), Fault::Hang] {
        let dir = TempDir::new();
        let faults = Faults::default();
        let short_limits =
            JournalWriterOptions { disk_test_interval: Duration::from_millis(20), ..options(dir.path()) };
        let (mut journal, mut confirmations) = Journal::with_storage(short_limits, faults.disk()).unwrap();
        journal.try_append(&step("before"), Some(0)).unwrap();
        wait_until_durable(&mut confirmations, [0]);
        faults.set(fault);
        wait_until(|| journal.health() != JournalHealth::Ok);
        faults.set(Fault::None);
        wait_until(|| journal.health() == JournalHealth::Ok);
        close(journal);
        assert_eq!(verify(dir.path()).unwrap().last_number, 1);
    }
}

#[test]
fn safe_5_a_hung_disk_is_detected_without_blocking_the_caller() {
    let dir = TempDir::new();
    let faults = Faults::default();
    let short_limits =
        JournalWriterOptions { stall_timeout: Duration::from_millis(20), ..options(dir.path()) };
    let (mut journal, mut confirmations) = Journal::with_storage(short_limits, faults.disk()).unwrap();
    journal.try_append(&step("before"), Some(0)).unwrap();
    wait_until_durable(&mut confirmations, [0]);
    faults.set(Fault::Hang);
    journal.try_append(&step("stuck"), Some(1)).unwrap();
    wait_until(|| matches!(journal.health(), JournalHealth::Stalled { age_ms } if age_ms > 20));
    // The queue accepts records up to its limit and then rejects them. No call blocks.
    let mut accepted = 0;
    let refused = loop {
        match journal.try_append(&step("y".repeat(500)), None) {
            Ok(()) => accepted += 1,
            Err(error) => break error,
        }
        assert!(accepted <= MAX_QUEUED_RECORDS);
    };
    assert!(matches!(refused, AppendError::QueueFull), "{refused}");
    assert!(accepted > 1000, "{accepted}");
    assert!(confirmations.try_recv().is_err(), "no record may be confirmed before its sync");
    faults.set(Fault::None);
    wait_until_durable(&mut confirmations, [1]);
    wait_until(|| journal.health() == JournalHealth::Ok);
    journal.try_append(&step("after"), Some(2)).unwrap();
    wait_until_durable(&mut confirmations, [2]);
    close(journal);
    let events = read_events(dir.path());
    let gaps: Vec<_> = events.iter().filter(|event| event["kind"] == "journal_gap").collect();
    assert_eq!(gaps.len(), 1);
    assert_eq!(gaps[0]["lost"], 1);
    assert_eq!(verify(dir.path()).unwrap().last_number, accepted as u64 + 4);
}

#[test]
fn safe_12_the_queue_is_bounded_in_bytes() {
    let dir = TempDir::new();
    let faults = Faults::default();
    let (mut journal, mut confirmations) = Journal::with_storage(options(dir.path()), faults.disk()).unwrap();
    faults.set(Fault::Hang);
    let large = "v".repeat(60_000);
    let accepted =
        (0..).take_while(|token| journal.try_append(&step(large.clone()), Some(*token)).is_ok()).count();
    assert_eq!(accepted, MAX_QUEUED_BYTES / 60_030);
    faults.set(Fault::None);
    wait_until_durable(&mut confirmations, 0..accepted as u64);
    journal.try_append(&step(large), None).unwrap();
}

#[test]
fn safe_5_a_record_is_confirmed_only_after_a_successful_sync() {
    let dir = TempDir::new();
    let faults = Faults::default();
    let (mut journal, mut confirmations) = Journal::with_storage(options(dir.path()), faults.disk()).unwrap();
    faults.set(Fault::Sync(libc::EIO));
    journal.try_append(&step("one"), Some(1)).unwrap();
    wait_until(
        || matches!(journal.health(), JournalHealth::Failing { error } if error.contains("Input/output error")),
    );
    assert!(confirmations.try_recv().is_err());
    let writes = faults.writes();
    // A partial write is overwritten by the retry as well.
    faults.set(Fault::HalfWrite(libc::ENOSPC));
    wait_until(
        || matches!(journal.health(), JournalHealth::Failing { error } if error.contains("No space left")),
    );
    assert!(confirmations.try_recv().is_err());
    faults.set(Fault::None);
    wait_until_durable(&mut confirmations, [1]);
    wait_until(|| journal.health() == JournalHealth::Ok);
    assert!(faults.writes() > writes + 1, "the line was not written again");
    close(journal);
    assert_eq!(verify(dir.path()).unwrap().last_number, 1);
}

#[test]
fn queued_records_are_written_in_batches() {
    let dir = TempDir::new();
    let faults = Faults::default();
    let (mut journal, mut confirmations) = Journal::with_storage(options(dir.path()), faults.disk()).unwrap();
    faults.set(Fault::Hang);
    for token in 0..1000 {
        journal.try_append(&step("z"), Some(token)).unwrap();
    }
    faults.set(Fault::None);
    wait_until_durable(&mut confirmations, 0..1000);
    assert!(faults.writes() <= 4, "{} writes", faults.writes());
}

#[test]
fn an_oversized_event_is_rejected_and_an_unusable_directory_is_reported() {
    let dir = TempDir::new();
    fs::write(dir.path().join("file"), "").unwrap();
    let (mut journal, _confirmations) = Journal::open(options(&dir.path().join("file/journal"))).unwrap();
    wait_until(
        || matches!(journal.health(), JournalHealth::Failing { error } if error.contains("file/journal")),
    );
    let large = journal.try_append(&step("w".repeat(MAX_EVENT_BYTES)), None);
    assert!(matches!(large, Err(AppendError::TooLong { .. })));
    // Closing must not wait for the error to go away.
    close(journal);
}

/// A small tmpfs, which is unmounted when dropped.
struct Tmpfs<'a>(&'a Path);

impl<'a> Tmpfs<'a> {
    fn mount(path: &'a Path, size: &str) -> Self {
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(path)
            .status();
        assert!(mounted.expect("no mount program").success(), "cannot mount a tmpfs: this test needs root");
        Self(path)
    }
}

impl Drop for Tmpfs<'_> {
    fn drop(&mut self) {
        // The unmount is lazy, because the writer may still have its file open.
        let status = std::process::Command::new("umount").arg("-l").arg(self.0).status();
        assert!(status.is_ok_and(|status| status.success()), "cannot unmount {}", self.0.display());
    }
}

#[derive(Clone, Copy, Default)]
enum Fault {
    #[default]
    None,
    Hang,
    Sync(i32),
    HalfWrite(i32),
}

#[derive(Default)]
struct FaultState {
    fault: Fault,
    write_count: usize,
}

/// The handle with which a test injects faults into a [`FaultyDisk`].
#[derive(Clone, Default)]
struct Faults {
    state: Arc<Mutex<FaultState>>,
    changed: Arc<Condvar>,
}

impl Faults {
    fn disk(&self) -> FaultyDisk {
        FaultyDisk { faults: self.clone(), disk: JournalDisk }
    }

    fn set(&self, fault: Fault) {
        self.state.lock().unwrap().fault = fault;
        self.changed.notify_all();
    }

    fn writes(&self) -> usize {
        self.state.lock().unwrap().write_count
    }
}

struct FaultyDisk {
    faults: Faults,
    disk: JournalDisk,
}

impl FaultyDisk {
    /// Blocks while the fault is `Hang`, and then returns the current fault.
    fn current_fault(&self) -> Fault {
        let Faults { state, changed } = &self.faults;
        let state = changed.wait_while(state.lock().unwrap(), |state| matches!(state.fault, Fault::Hang));
        state.unwrap().fault
    }
}

impl JournalStorage for FaultyDisk {
    fn write_at(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.faults.state.lock().unwrap().write_count += 1;
        match self.current_fault() {
            Fault::HalfWrite(error) => {
                self.disk.write_at(file, &bytes[..bytes.len() / 2], offset)?;
                Err(io::Error::from_raw_os_error(error))
            }
            Fault::None | Fault::Hang | Fault::Sync(_) => self.disk.write_at(file, bytes, offset),
        }
    }

    fn sync(&mut self, file: &File) -> io::Result<()> {
        match self.current_fault() {
            Fault::Sync(error) => Err(io::Error::from_raw_os_error(error)),
            Fault::None | Fault::Hang | Fault::HalfWrite(_) => self.disk.sync(file),
        }
    }
}

#[test]
fn a_second_writer_waits_until_the_first_has_closed_the_journal() {
    let dir = TempDir::new();
    let (mut first, mut first_confirmations) = Journal::open(options(dir.path())).unwrap();
    first.try_append(&step("first"), Some(1)).unwrap();
    wait_until_durable(&mut first_confirmations, [1]);
    let (mut second, mut confirmations) = Journal::open(options(dir.path())).unwrap();
    second.try_append(&step("second"), Some(2)).unwrap();
    let mut is_refused = || match second.health() {
        JournalHealth::Failing { error } => error.contains("another process is writing this audit log"),
        JournalHealth::Ok | JournalHealth::Stalled { .. } => false,
    };
    let deadline = std::time::Instant::now() + Duration::from_secs(120);
    while !is_refused() {
        assert!(std::time::Instant::now() < deadline, "the second writer is not refused");
        std::thread::yield_now();
    }
    close(first);
    wait_until_durable(&mut confirmations, [2]);
    close(second);
    assert_eq!(verify(dir.path()).unwrap().last_number, 2);
}

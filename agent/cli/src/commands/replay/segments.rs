//! Which segments a replay is about.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use palisade_agent::recording::{self, DIR, SegmentReader};
use palisade_core::record::Event;
use palisade_journal as journal;

use super::CommandError;

/// One record of a journal's file.
#[derive(Debug)]
pub(super) struct JournalRecord {
    pub(super) number: u64,
    pub(super) incarnation: String,
    pub(super) event: Event,
}

/// The segments to replay, and the records to compare them with.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) event: Vec<PathBuf>,
    /// The records to compare with besides, where a journal's file was named.
    pub(super) records: Vec<JournalRecord>,
}

/// Finds what `from` means: a segment, a directory, a file of a journal.
pub(super) fn find_replay_inputs(from: &Path) -> Result<Found, CommandError> {
    let unreadable = |error: io::Error| CommandError::failed(format!("{}: {error}", from.display()));
    if from.is_dir() {
        let own = recording::list(from).map_err(unreadable)?;
        let segments = if own.is_empty() { beside(from) } else { own };
        if segments.is_empty() {
            return Err(CommandError::failed(format!(
                "{}: this directory has no recording of an agent (*.seg or {DIR}/*.seg). A host keeps its recording in /var/lib/palisade/journal/{DIR}",
                from.display()
            )));
        }
        return Ok(Found { event: paths(segments), records: Vec::new() });
    }
    let mut start = Vec::new();
    File::open(from).and_then(|file| file.take(1).read_to_end(&mut start)).map_err(unreadable)?;
    if start == b"{" {
        return of_journal(from).map_err(unreadable)?.ok_or_else(|| unrecorded(from));
    }
    Ok(Found { event: vec![from.to_owned()], records: Vec::new() })
}

/// The segments beside a journal in `dir`; none if there is no such directory.
fn beside(dir: &Path) -> Vec<(u64, PathBuf)> {
    recording::list(&dir.join(DIR)).unwrap_or_default()
}

fn paths(segments: Vec<(u64, PathBuf)>) -> Vec<PathBuf> {
    segments.into_iter().map(|(_, path)| path).collect()
}

fn unrecorded(journal: &Path) -> CommandError {
    CommandError::failed(format!(
        "{}: the recording of this audit log is missing ({DIR}/*.seg). Copy the directory {DIR} from the host too. If the \
         host has already deleted the recording of that time, `palisade why` still explains the audit log",
        journal.display()
    ))
}

/// The segments that cover a journal's file: those of the lives that wrote in it, from the time in which they did. The wall clock tells
/// nothing here, because it may have been set back or forward meanwhile.
fn of_journal(path: &Path) -> io::Result<Option<Found>> {
    let mut found = Found::default();
    let mut written: BTreeMap<(String, String), Span> = BTreeMap::new();
    let _ = journal::scan_file(path, |line| {
        let at = line.boot_ms;
        let span =
            written.entry((line.host, line.incarnation.clone())).or_insert(Span { first: at, last: at });
        span.last = span.last.max(at);
        if let Ok(mut event) = serde_json::from_value(line.event) {
            // The engine does not know this.
            if let Event::Workload(record) = &mut event {
                record.last_healthy_ago_ms = None;
            }
            found.records.push(JournalRecord { number: line.number, incarnation: line.incarnation, event });
        }
        ControlFlow::Continue(())
    })?;
    let dir = path.parent().unwrap_or(Path::new("."));
    let mut covering: Vec<(PathBuf, &Span)> = Vec::new();
    for (_, path) in beside(dir) {
        let Ok(segment) = SegmentReader::open(&path) else { continue };
        let head = segment.head();
        let Some(span) = written.get(&(head.host.clone(), head.incarnation.clone())) else { continue };
        if head.engine_time_ms <= span.last.saturating_add(apart(span.last)) {
            // A segment that begins before the file makes the one before it needless.
            let begins_before = head.engine_time_ms <= span.first.saturating_sub(apart(span.first));
            covering.retain(|(_, other)| !(begins_before && std::ptr::eq(*other, span)));
            covering.push((path, span));
        }
    }
    found.event = covering.into_iter().map(|(path, _)| path).collect();
    Ok((!found.event.is_empty()).then_some(found))
}

/// When a life wrote in a file, in ms since the boot.
struct Span {
    first: u64,
    last: u64,
}

/// The journal and the recording count the time since the boot by two clocks. A time service corrects only one of them, by at most 0.05 %.
fn apart(since_boot_ms: u64) -> u64 {
    since_boot_ms / 1_000
}

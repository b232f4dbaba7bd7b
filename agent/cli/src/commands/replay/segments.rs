//! Finds the segments (the files of an agent's recording) that the path argument of `palisade replay` refers
//! to.
//!
//! The path may be a segment, a directory, or one file of the audit log, which the code calls the journal.
//! For a journal file, this module selects the segments that cover the same period, and loads the records so
//! that the replay can be compared with them.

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
pub(super) struct ReplayInputs {
    pub(super) segments: Vec<PathBuf>,
    /// Empty unless the path is a journal file.
    pub(super) records: Vec<JournalRecord>,
}

/// Resolves `from`, which is a segment, a directory or a journal file.
pub(super) fn find_replay_inputs(from: &Path) -> Result<ReplayInputs, CommandError> {
    let unreadable = |error: io::Error| CommandError::failed(format!("{}: {error}", from.display()));
    if from.is_dir() {
        let direct_segments = recording::list(from).map_err(unreadable)?;
        let numbered_segments =
            if direct_segments.is_empty() { segments_of_journal_dir(from) } else { direct_segments };
        if numbered_segments.is_empty() {
            return Err(CommandError::failed(format!(
                "{}: this directory contains no recording (*.seg or {DIR}/*.seg). A host keeps its recording in /var/lib/palisade/journal/{DIR}",
                from.display()
            )));
        }
        return Ok(ReplayInputs { segments: into_paths(numbered_segments), records: Vec::new() });
    }

    let mut first_byte = Vec::new();
    File::open(from).and_then(|file| file.take(1).read_to_end(&mut first_byte)).map_err(unreadable)?;
    // A journal file consists of JSON lines, while a segment does not begin with a brace.
    if first_byte == b"{" {
        return inputs_for_journal_file(from)
            .map_err(unreadable)?
            .ok_or_else(|| missing_recording_error(from));
    }
    Ok(ReplayInputs { segments: vec![from.to_owned()], records: Vec::new() })
}

/// Lists the segments in the recording subdirectory of a journal directory. Empty if that subdirectory cannot
/// be read.
fn segments_of_journal_dir(dir: &Path) -> Vec<(u64, PathBuf)> {
    recording::list(&dir.join(DIR)).unwrap_or_default()
}

fn into_paths(segments: Vec<(u64, PathBuf)>) -> Vec<PathBuf> {
    segments.into_iter().map(|(_, path)| path).collect()
}

fn missing_recording_error(journal: &Path) -> CommandError {
    CommandError::failed(format!(
        "{}: the recording of this audit log is missing ({DIR}/*.seg). Copy the directory {DIR} from the host too. If the \
         host has already deleted the recording of that time, `palisade why` still explains the audit log",
        journal.display()
    ))
}

/// Loads a journal file and selects the segments that cover it. Returns `None` if there are no such segments.
///
/// Segments are matched by host, by incarnation (one run of the agent), and by the time since boot. The wall
/// clock is not used, because it may have been stepped.
fn inputs_for_journal_file(path: &Path) -> io::Result<Option<ReplayInputs>> {
    let mut inputs = ReplayInputs::default();
    let mut periods: BTreeMap<(String, String), WritePeriod> = BTreeMap::new();
    let _ = journal::scan_file(path, |line| {
        let boot_ms = line.boot_ms;
        let period = periods
            .entry((line.host, line.incarnation.clone()))
            .or_insert(WritePeriod { first: boot_ms, last: boot_ms });
        period.last = period.last.max(boot_ms);
        if let Ok(mut event) = serde_json::from_value(line.event) {
            // The agent adds this field after its decision engine has made the record, so a replay cannot
            // reproduce it.
            if let Event::Workload(record) = &mut event {
                record.last_healthy_ago_ms = None;
            }
            inputs.records.push(JournalRecord { number: line.number, incarnation: line.incarnation, event });
        }
        ControlFlow::Continue(())
    })?;

    let dir = path.parent().unwrap_or(Path::new("."));
    let mut covering_segments: Vec<(PathBuf, &WritePeriod)> = Vec::new();
    for (_, path) in segments_of_journal_dir(dir) {
        let Ok(segment) = SegmentReader::open(&path) else { continue };
        let head = segment.head();
        let Some(period) = periods.get(&(head.host.clone(), head.incarnation.clone())) else { continue };
        if head.engine_time_ms <= period.last.saturating_add(max_clock_difference_ms(period.last)) {
            // If this segment starts before the incarnation's first record in the file, the earlier segments
            // of that incarnation are not needed.
            let starts_before_first_record =
                head.engine_time_ms <= period.first.saturating_sub(max_clock_difference_ms(period.first));
            covering_segments
                .retain(|(_, other)| !(starts_before_first_record && std::ptr::eq(*other, period)));
            covering_segments.push((path, period));
        }
    }
    inputs.segments = covering_segments.into_iter().map(|(path, _)| path).collect();
    Ok(if inputs.segments.is_empty() { None } else { Some(inputs) })
}

/// The times of the first and the last record of one incarnation in a journal file, in milliseconds since
/// boot.
struct WritePeriod {
    first: u64,
    last: u64,
}

/// Returns how far the journal's clock and the recording's clock may have drifted apart. NTP slews only one
/// of the two clocks, by at most 0.05 %. The result is twice that, as a margin.
fn max_clock_difference_ms(since_boot_ms: u64) -> u64 {
    since_boot_ms / 1_000
}

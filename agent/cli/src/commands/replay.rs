//! `palisade replay`: what was recorded, fed to the engine of this program again.
//!
//! Prints the time line of decisions as `why` does, and whether they are those recorded, or the first at which they part. A difference
//! in a recording of an earlier release is not a failure, because the rules may have changed since.

mod output;
mod segments;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_agent::recording::{SegmentEnding, SegmentHead, SegmentReader};
use palisade_config::TimingOverride;
use palisade_core::replay::{self, TimedDecision};

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::JOURNAL_PATH;
use segments::JournalRecord;

/// Repeat an agent's decisions from its recorded inputs, and check that the decisions are the same.
///
/// Exit status 0: all decisions are as recorded, only a recording of an earlier release differs, or --set was given. 1: a decision differs
/// in a recording of this version, or something cannot be replayed.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// What to replay: a segment of a recording, a directory of segments, an audit log's directory, or one audit log file with its recording
    /// beside it.
    #[arg(default_value = JOURNAL_PATH)]
    from: PathBuf,
    /// Show which decisions would have been different with another value in `[timing]`, such as suspect=2s. May be repeated.
    ///
    /// The new value applies from the start of each segment, which is one file of the recording. The answers of hosts and devices are
    /// still the recorded ones, so the first difference is the most reliable one. `lease` and `drift` cannot be set, because all recorded
    /// hosts used the same values.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Print JSON, one line for each segment.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let set: Result<Vec<TimingOverride>, String> =
        options.set.iter().map(|text| TimingOverride::parse(text)).collect();
    let set = set.map_err(CommandError::usage)?;
    let found = segments::find_replay_inputs(&options.from)?;
    let (mut inputs, mut decisions, mut well) = (0, 0, true);
    let mut earlier_versions = BTreeSet::new();
    for path in &found.event {
        let told = match replay_segment(path, &set, &found.records) {
            Ok(told) => told,
            Err(failure) if found.event.len() == 1 => return Err(failure),
            Err(failure) => {
                // Those of an older version say nothing about the others.
                well = false;
                eprintln!("palisade: {}", failure.message);
                continue;
            }
        };
        print(&if options.json { output::format_json(&told) } else { output::format_text(&told, &set) });
        inputs += told.input_count;
        decisions += told.decisions();
        well &= told.is_acceptable();
        if told.differs_from_earlier_release() {
            earlier_versions.insert(told.head.program_version);
        }
    }
    if !options.json && set.is_empty() && well {
        print(&output::summary(inputs, decisions, &earlier_versions));
    }
    Ok(if well || !set.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The result of replaying one segment.
struct SegmentResult {
    path: String,
    head: SegmentHead,
    input_count: u64,
    timeline: ReplayedDecisions,
    divergence: Option<replay::ReplayDivergence>,
    /// A decision that the journal should hold after this record, and does not.
    missing_journal_decision: Option<(u64, TimedDecision)>,
    ending: SegmentEnding,
}

enum ReplayedDecisions {
    /// Replayed as recorded.
    AsRecorded(Vec<TimedDecision>),
    /// Beside what other settings would have decided.
    WhatIf(Vec<replay::ComparedDecision>),
}

impl SegmentResult {
    fn decisions(&self) -> usize {
        match &self.timeline {
            ReplayedDecisions::AsRecorded(decisions) => decisions.len(),
            ReplayedDecisions::WhatIf(lines) => lines.len(),
        }
    }

    fn is_as_recorded(&self) -> bool {
        self.divergence.is_none() && self.is_acceptable()
    }

    fn differs_from_earlier_release(&self) -> bool {
        self.divergence.is_some() && self.head.is_from_earlier_release()
    }

    /// Whether this segment allows the exit status 0.
    fn is_acceptable(&self) -> bool {
        let readable = match self.ending {
            SegmentEnding::Complete
            | SegmentEnding::Unterminated
            | SegmentEnding::Gap { .. }
            | SegmentEnding::Torn { .. } => true,
            SegmentEnding::Damaged { .. } => false,
        };
        let may_differ = self.head.is_from_earlier_release();
        (self.divergence.is_none() || may_differ) && self.missing_journal_decision.is_none() && readable
    }
}

fn replay_segment(
    path: &Path,
    set: &[TimingOverride],
    records: &[JournalRecord],
) -> Result<SegmentResult, CommandError> {
    let failed = |error: &dyn std::fmt::Display| CommandError::failed(format!("{}: {error}", path.display()));
    let mut segment = SegmentReader::open(path).map_err(|error| failed(&error))?;
    let head = segment.head().clone();
    let was = segment.restore_engine(segment.config()).map_err(|error| failed(&error))?;
    // The audit log of an earlier release is compared with the recorded decisions, because that release had other alarms and other words.
    let mut recorded = Vec::new();
    let (inputs, came, parting) = if set.is_empty() {
        let steps = segment.by_ref().inspect(|step| recorded.extend(step.recorded_decisions()));
        let replayed = replay::replay(was, steps);
        (replayed.input_count, ReplayedDecisions::AsRecorded(replayed.decisions), replayed.divergence)
    } else {
        let written =
            segment.config().with_overrides(set).map_err(|error| CommandError::usage(error.to_string()))?;
        let would = segment.restore_engine(&written).map_err(|error| failed(&error))?;
        let told = replay::replay_what_if(was, would, set, &mut segment)
            .map_err(|error| CommandError::usage(error.to_string()))?;
        (told.input_count, ReplayedDecisions::WhatIf(told.decisions), told.divergence)
    };
    let not_in_journal = match &came {
        ReplayedDecisions::AsRecorded(_) if head.is_from_earlier_release() => {
            missing(&recorded, &head.incarnation, records)
        }
        ReplayedDecisions::AsRecorded(decisions) => missing(decisions, &head.incarnation, records),
        ReplayedDecisions::WhatIf(_) => None,
    };
    let ending = segment.ending();
    Ok(SegmentResult {
        path: path.display().to_string(),
        head,
        input_count: inputs,
        timeline: came,
        divergence: parting,
        missing_journal_decision: not_in_journal,
        ending,
    })
}

/// The first decision that does not stand in the journal although a later one of the same segment does, and the record before
/// it. What comes before the file's first record or after its last one stands in another file, or died with the process.
fn missing(
    decisions: &[TimedDecision],
    life: &str,
    records: &[JournalRecord],
) -> Option<(u64, TimedDecision)> {
    let mut rest = records.iter().filter(|record| record.incarnation == life);
    let mut last: Option<u64> = None;
    let mut lacking: Option<(u64, TimedDecision)> = None;
    for decision in decisions {
        let found = rest.clone().position(|record| record.event == decision.event);
        match (found, last, &lacking) {
            (Some(_), _, Some(_)) => return lacking,
            (Some(at), _, None) => last = rest.nth(at).map(|record| record.number),
            (None, Some(n), None) => lacking = Some((n, decision.clone())),
            (None, Some(_), Some(_)) | (None, None, _) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests;

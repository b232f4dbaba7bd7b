//! `palisade replay`: feeds an agent's recorded inputs to this program's decision engine, and compares the
//! decisions.
//!
//! Each agent records all inputs of its engine in files called *segments*. The engine is deterministic, so a
//! replay must reproduce the recorded decisions. The command prints the timeline, and the first difference if
//! there is one. A difference in a recording from an earlier release is not a failure, because the rules may
//! have changed since then. With `--set`, the command shows what other timing settings would have decided.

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

/// Replay an agent's recorded inputs, and check that they lead to the same decisions.
///
/// Exits with 1 if a decision differs in a recording made by this version, or if a recording cannot be replayed. Differences that are due
/// to --set or to an earlier release are listed, but the exit status is 0.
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
    let overrides: Result<Vec<TimingOverride>, String> =
        options.set.iter().map(|text| TimingOverride::parse(text)).collect();
    let overrides = overrides.map_err(CommandError::usage)?;
    let inputs = segments::find_replay_inputs(&options.from)?;

    let mut input_count = 0;
    let mut decision_count = 0;
    let mut all_acceptable = true;
    let mut earlier_versions = BTreeSet::new();
    for path in &inputs.segments {
        let result = match replay_segment(path, &overrides, &inputs.records) {
            Ok(result) => result,
            Err(error) if inputs.segments.len() == 1 => return Err(error),
            Err(error) => {
                // This segment may be too old to read, while the remaining ones can still be replayed.
                all_acceptable = false;
                eprintln!("palisade: {}", error.message);
                continue;
            }
        };
        print(&if options.json {
            output::format_json(&result)
        } else {
            output::format_text(&result, &overrides)
        });
        input_count += result.input_count;
        decision_count += result.decision_count();
        all_acceptable &= result.is_acceptable();
        if result.differs_from_earlier_release() {
            earlier_versions.insert(result.head.program_version);
        }
    }

    let has_overrides = !overrides.is_empty();
    if !options.json && !has_overrides && all_acceptable {
        print(&output::summary(input_count, decision_count, &earlier_versions));
    }
    Ok(if all_acceptable || has_overrides { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The result of replaying one segment.
struct SegmentResult {
    path: String,
    head: SegmentHead,
    input_count: u64,
    timeline: ReplayedDecisions,
    divergence: Option<replay::ReplayDivergence>,
    /// The first decision that the audit log lacks, if the replay was compared with an audit log.
    missing_journal_decision: Option<MissingDecision>,
    ending: SegmentEnding,
}

/// A decision that should be in the audit log, but is not.
struct MissingDecision {
    /// The number of the record that the decision should follow.
    after_record: u64,
    decision: TimedDecision,
}

enum ReplayedDecisions {
    /// The decisions with the recorded settings.
    AsRecorded(Vec<TimedDecision>),
    /// The recorded decisions, merged with those that the `--set` overrides would have produced.
    WhatIf(Vec<replay::ComparedDecision>),
}

impl SegmentResult {
    fn decision_count(&self) -> usize {
        match &self.timeline {
            ReplayedDecisions::AsRecorded(decisions) => decisions.len(),
            ReplayedDecisions::WhatIf(lines) => lines.len(),
        }
    }

    fn matches_recording(&self) -> bool {
        self.divergence.is_none() && self.is_acceptable()
    }

    fn differs_from_earlier_release(&self) -> bool {
        self.divergence.is_some() && self.head.is_from_earlier_release()
    }

    /// Whether the command may still exit with status 0 after replaying this segment.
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
    overrides: &[TimingOverride],
    records: &[JournalRecord],
) -> Result<SegmentResult, CommandError> {
    let failed = |error: &dyn std::fmt::Display| CommandError::failed(format!("{}: {error}", path.display()));
    let mut segment = SegmentReader::open(path).map_err(|error| failed(&error))?;
    let head = segment.head().clone();
    let recorded_engine = segment.restore_engine(segment.config()).map_err(|error| failed(&error))?;

    let mut recorded = Vec::new();
    let (input_count, timeline, divergence) = if overrides.is_empty() {
        let steps = segment.by_ref().inspect(|step| recorded.extend(step.recorded_decisions()));
        let replayed = replay::replay(recorded_engine, steps);
        (replayed.input_count, ReplayedDecisions::AsRecorded(replayed.decisions), replayed.divergence)
    } else {
        let what_if_config = segment
            .config()
            .with_overrides(overrides)
            .map_err(|error| CommandError::usage(error.to_string()))?;
        let what_if_engine = segment.restore_engine(&what_if_config).map_err(|error| failed(&error))?;
        let comparison = replay::replay_what_if(recorded_engine, what_if_engine, overrides, &mut segment)
            .map_err(|error| CommandError::usage(error.to_string()))?;
        (comparison.input_count, ReplayedDecisions::WhatIf(comparison.decisions), comparison.divergence)
    };

    // An earlier release may have raised different alarms, and worded its records differently. Its audit log
    // is therefore compared with the recorded decisions instead of the replayed ones.
    let missing_journal_decision = match &timeline {
        ReplayedDecisions::AsRecorded(_) if head.is_from_earlier_release() => {
            find_missing_decision(&recorded, &head.incarnation, records)
        }
        ReplayedDecisions::AsRecorded(decisions) => {
            find_missing_decision(decisions, &head.incarnation, records)
        }
        ReplayedDecisions::WhatIf(_) => None,
    };

    let ending = segment.ending();
    Ok(SegmentResult {
        path: path.display().to_string(),
        head,
        input_count,
        timeline,
        divergence,
        missing_journal_decision,
        ending,
    })
}

/// Returns the first decision that is absent from the audit log although an earlier and a later decision are
/// there.
///
/// Decisions before the first match or after the last match are ignored. They may be in another file of the
/// audit log, or the agent may have died before it wrote them. `incarnation` identifies the run of the agent.
fn find_missing_decision(
    decisions: &[TimedDecision],
    incarnation: &str,
    records: &[JournalRecord],
) -> Option<MissingDecision> {
    let mut remaining_records = records.iter().filter(|record| record.incarnation == incarnation);
    let mut last_matched_record = None;
    let mut first_missing = None;
    for decision in decisions {
        if let Some(offset) = remaining_records.clone().position(|record| record.event == decision.event) {
            if first_missing.is_some() {
                return first_missing;
            }
            last_matched_record = remaining_records.nth(offset).map(|record| record.number);
        } else if first_missing.is_none()
            && let Some(after_record) = last_matched_record
        {
            first_missing = Some(MissingDecision { after_record, decision: decision.clone() });
        }
    }
    None
}

#[cfg(test)]
mod tests;

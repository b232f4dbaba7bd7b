//! `palisade replay`: what was recorded, fed to the engine of this program again.
//!
//! Prints the time line of decisions as `why` does, and whether they are those recorded, or the first at which they part. A difference
//! in a recording of an earlier release is not a failure, because the rules may have changed since.

mod find;
mod tell;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_agent::recording::{SegmentEnding, SegmentHead, SegmentReader};
use palisade_core::config::TimingOverride;
use palisade_core::replay::{self, TimedDecision};

use crate::command::{Ended, Failure, print};
use crate::files::JOURNAL;
use find::Record;

/// Repeat an agent's decisions from its recorded inputs, and check that the decisions are the same.
///
/// Exit status 0: all decisions are as recorded, only a recording of an earlier release differs, or --set was given. 1: a decision differs
/// in a recording of this version, or something cannot be replayed.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// What to replay: a segment of a recording, a directory of segments, an audit log's directory, or one audit log file with its recording
    /// beside it.
    #[arg(default_value = JOURNAL)]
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

pub(crate) fn run(options: &Options) -> Ended {
    let set: Result<Vec<TimingOverride>, String> =
        options.set.iter().map(|text| TimingOverride::parse(text)).collect();
    let set = set.map_err(Failure::usage)?;
    let found = find::find(&options.from)?;
    let (mut inputs, mut decisions, mut well) = (0, 0, true);
    let mut earlier_versions = BTreeSet::new();
    for path in &found.segments {
        let told = match one(path, &set, &found.records) {
            Ok(told) => told,
            Err(failure) if found.segments.len() == 1 => return Err(failure),
            Err(failure) => {
                // Those of an older version say nothing about the others.
                well = false;
                eprintln!("palisade: {}", failure.message);
                continue;
            }
        };
        print(&if options.json { tell::as_json(&told) } else { tell::in_words(&told, &set) });
        inputs += told.inputs;
        decisions += told.decisions();
        well &= told.is_acceptable();
        if told.differs_from_earlier_release() {
            earlier_versions.insert(told.head.program_version);
        }
    }
    if !options.json && set.is_empty() && well {
        print(&tell::summary(inputs, decisions, &earlier_versions));
    }
    Ok(if well || !set.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The result of replaying one segment.
struct SegmentResult {
    path: String,
    head: SegmentHead,
    inputs: u64,
    came: Timeline,
    parting: Option<replay::ReplayDivergence>,
    /// A decision that the journal should hold after this record, and does not.
    not_in_journal: Option<(u64, TimedDecision)>,
    ending: SegmentEnding,
}

enum Timeline {
    /// Replayed as recorded.
    Decided(Vec<TimedDecision>),
    /// Beside what other settings would have decided.
    Otherwise(Vec<replay::ComparedDecision>),
}

impl SegmentResult {
    fn decisions(&self) -> usize {
        match &self.came {
            Timeline::Decided(decisions) => decisions.len(),
            Timeline::Otherwise(lines) => lines.len(),
        }
    }

    fn is_as_recorded(&self) -> bool {
        self.parting.is_none() && self.is_acceptable()
    }

    fn differs_from_earlier_release(&self) -> bool {
        self.parting.is_some() && self.head.is_from_earlier_release()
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
        (self.parting.is_none() || may_differ) && self.not_in_journal.is_none() && readable
    }
}

fn one(path: &Path, set: &[TimingOverride], records: &[Record]) -> Result<SegmentResult, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::failed(format!("{}: {error}", path.display()));
    let mut segment = SegmentReader::open(path).map_err(|error| failed(&error))?;
    let head = segment.head().clone();
    let was = segment.restore_engine(segment.config()).map_err(|error| failed(&error))?;
    // The audit log of an earlier release is compared with the recorded decisions, because that release had other alarms and other words.
    let mut recorded = Vec::new();
    let (inputs, came, parting) = if set.is_empty() {
        let steps = segment.by_ref().inspect(|step| recorded.extend(step.recorded_decisions()));
        let replayed = replay::replay(was, steps);
        (replayed.input_count, Timeline::Decided(replayed.decisions), replayed.divergence)
    } else {
        let written =
            segment.config().with_overrides(set).map_err(|error| Failure::usage(error.to_string()))?;
        let would = segment.restore_engine(&written).map_err(|error| failed(&error))?;
        let told = replay::replay_what_if(was, would, set, &mut segment)
            .map_err(|error| Failure::usage(error.to_string()))?;
        (told.input_count, Timeline::Otherwise(told.decisions), told.divergence)
    };
    let not_in_journal = match &came {
        Timeline::Decided(_) if head.is_from_earlier_release() => {
            missing(&recorded, &head.incarnation, records)
        }
        Timeline::Decided(decisions) => missing(decisions, &head.incarnation, records),
        Timeline::Otherwise(_) => None,
    };
    let ending = segment.ending();
    Ok(SegmentResult {
        path: path.display().to_string(),
        head,
        inputs,
        came,
        parting,
        not_in_journal,
        ending,
    })
}

/// The first decision that does not stand in the journal although a later one of the same segment does, and the record before
/// it. What comes before the file's first record or after its last one stands in another file, or died with the process.
fn missing(decisions: &[TimedDecision], life: &str, records: &[Record]) -> Option<(u64, TimedDecision)> {
    let mut rest = records.iter().filter(|record| record.life == life);
    let mut last: Option<u64> = None;
    let mut lacking: Option<(u64, TimedDecision)> = None;
    for decision in decisions {
        let found = rest.clone().position(|record| record.event == decision.event);
        match (found, last, &lacking) {
            (Some(_), _, Some(_)) => return lacking,
            (Some(at), _, None) => last = rest.nth(at).map(|record| record.n),
            (None, Some(n), None) => lacking = Some((n, decision.clone())),
            (None, Some(_), Some(_)) | (None, None, _) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests;

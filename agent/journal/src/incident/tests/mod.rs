//! Builds small journals, and checks the incident reports that result from them.

mod clocks;
mod fences;
mod hardware;
mod incidents;
mod legacy_records;
mod other_causes;
mod summary;
mod workloads;

use palisade_core::record::{
    self, AlarmSubject, Event, LostHost, NamedIncarnation, NamedWorkload, WorkloadState,
};
use palisade_ladder::DeviceCommand;
use palisade_proto::WorkloadId;

use super::*;
use crate::testing::*;

const OFF_EVIDENCE: &str = "bmc-b acknowledged the off and then read off";

fn merged_report(journals: Vec<JournalBuilder>, host: &str) -> IncidentReport {
    let records = merge_journals(journals.into_iter().map(|journal| journal.entries).collect());
    report_for_host(&records, host, &ClusterNames::default())
}

#[track_caller]
fn assert_summary(
    journal: JournalBuilder,
    host: &str,
    cause: IncidentCause,
    summary: &str,
) -> IncidentReport {
    let report = merged_report(vec![journal], host);
    assert_eq!((report.cause, report.summary.to_string().as_str()), (cause, summary));
    report
}

#[track_caller]
fn assert_headline_starts_with(journals: Vec<JournalBuilder>, host: &str, prefix: &str) -> IncidentReport {
    let report = merged_report(journals, host);
    assert!(report.headline.starts_with(prefix), "{}", report.headline);
    report
}

/// Checks that the summary has a step that says exactly `text`.
#[track_caller]
fn assert_step(report: &IncidentReport, text: &str) {
    assert!(report.summary.steps.iter().any(|step| step.text == text), "{}", report.summary);
}

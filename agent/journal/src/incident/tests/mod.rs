//! Journals in the making, and what is told of them.

mod clocks;
mod ends;
mod fences;
mod hardware;
mod incidents;
mod untyped;
mod workloads;

use palisade_core::record::{
    self, AlarmSubject, Event, LostHost, NamedIncarnation, NamedWorkload, WorkloadState,
};
use palisade_ladder::DeviceCommand;
use palisade_proto::WorkloadId;

use super::*;
use crate::testing::*;

const OFF: &str = "bmc-b acknowledged the off and then read off";

fn merged_report(journals: Vec<JournalBuilder>, host: &str) -> IncidentReport {
    let moments = merge_journals(journals.into_iter().map(|journal| journal.entries).collect());
    report_for_host(&moments, host, &ClusterNames::default())
}

#[track_caller]
fn is_told(journal: JournalBuilder, host: &str, cause: IncidentCause, headline: &str) -> IncidentReport {
    let account = merged_report(vec![journal], host);
    assert_eq!((account.cause, account.headline.as_str()), (cause, headline));
    account
}

#[track_caller]
fn begins(journals: Vec<JournalBuilder>, host: &str, words: &str) -> IncidentReport {
    let account = merged_report(journals, host);
    assert!(account.headline.starts_with(words), "{}", account.headline);
    account
}

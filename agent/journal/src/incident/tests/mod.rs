//! Journals in the making, and what is told of them.

mod clocks;
mod ends;
mod fences;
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

fn told(journals: Vec<Journal>, host: &str) -> Account {
    let moments = merge(journals.into_iter().map(|journal| journal.entries).collect());
    of_host(&moments, host, &Names::default())
}

#[track_caller]
fn is_told(journal: Journal, host: &str, cause: Cause, headline: &str) -> Account {
    let account = told(vec![journal], host);
    assert_eq!((account.cause, account.headline.as_str()), (cause, headline));
    account
}

#[track_caller]
fn begins(journals: Vec<Journal>, host: &str, words: &str) -> Account {
    let account = told(journals, host);
    assert!(account.headline.starts_with(words), "{}", account.headline);
    account
}

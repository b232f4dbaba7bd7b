//! Drills: deliberate faults that measure how the cluster recovers.
//!
//! An operator (`order`) or the schedule (`schedule`) starts a drill if `preflight` has no objection. Three
//! jobs then carry it out, and coordinate through the note `drill-NUMBER`, a small document that all hosts
//! replicate:
//!
//! - `drill-lead` (`lead`) runs on a host that the fault does not affect. The job measures each `round` with
//!   simulated clients (`client`), and judges the results (`verdict`).
//! - `drill-fault` (`fault`) injects the fault on the affected hosts.
//! - `drill-writes` (`writes`) writes numbered rows to replicated databases, to count lost writes.
//!
//! Every fault ends even if all of these jobs die. Firewall rules time out in the kernel, and a fence powers
//! its host on again.

mod attempts;
mod client;
mod client_check;
pub(crate) mod fault;
mod ingress;
mod lead;
mod network;
pub(crate) mod order;
pub mod preflight;
pub(crate) mod remote;
mod round;
pub(crate) mod schedule;
mod verdict;
mod writes;

use palisade_client::Status;
use palisade_client::drills::{Drill, DrillEvent, DrillStage, DrillVerdict};
use palisade_client::notes::NoteHead;
use palisade_config::Cluster;
use palisade_core::record::{self, AlarmCode};

use crate::job::Job;
use crate::notes::{self, NoteChange, NoteContent, RequiredHosts};
use crate::time::now_ms;

/// SAFE-12: the number and the size of a drill's events are bounded.
const MAX_EVENTS: usize = 48;
const MAX_EVENT_BYTES: usize = 400;

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let Some(number) = running_drill_number(status) else { return Vec::new() };
    vec![
        Box::new(lead::DrillLeadJob { cluster: cluster.clone(), drill_number: number }),
        Box::new(fault::DrillFaultJob { cluster: cluster.clone(), drill_number: number }),
        Box::new(writes::DrillWritesJob { cluster: cluster.clone(), drill_number: number }),
    ]
}

fn running_drill_number(status: &Status) -> Option<u32> {
    status.newest_drill().filter(|head| head.runs_on.is_some()).and_then(NoteHead::drill_number)
}

/// The name of the note of a drill.
#[must_use]
pub fn note_name(number: u32) -> String {
    format!("{}{number}", NoteHead::DRILL_PREFIX)
}

impl NoteContent for Drill {
    fn head(&self) -> NoteHead {
        // An operator who started a drill sees it being aborted, but nobody watches a scheduled drill.
        let has_failed = self.verdict == Some(DrillVerdict::Failed)
            || (self.verdict == Some(DrillVerdict::Aborted) && self.is_scheduled);

        let mut head = NoteHead { state: self.state(), summary: self.summary(), ..NoteHead::default() };
        if has_failed && !self.is_dismissed {
            head.alarm = Some(AlarmCode::DrillFailed);
            head.summary +=
                ". Correct the cause and repeat the drill, or clear this alarm with `palisade drill stop`";
        }
        if self.stage != DrillStage::Ended {
            head.runs_on = Some(self.led_by.clone());
        }
        head
    }
}

fn read_drill(number: u32) -> Result<Drill, String> {
    notes::read(&note_name(number))?.ok_or_else(|| format!("this host has no record of drill {number}"))
}

/// Changes a drill that has not ended. If the change adds an event or ends the drill, it is also recorded in
/// the journals.
fn update_drill(
    number: u32,
    mut apply: impl FnMut(&mut Drill, &Status) -> Result<(), String>,
) -> Result<Drill, String> {
    let changed =
        notes::update(&note_name(number), RequiredHosts::LocalOnly, |drill: Option<Drill>, status| {
            let mut drill = drill
                .filter(|drill| drill.stage != DrillStage::Ended)
                .ok_or_else(|| format!("drill {number} has ended"))?;
            let previous_event = drill.events.last().cloned();
            apply(&mut drill, status)?;
            let needs_journal_record =
                drill.events.last() != previous_event.as_ref() || drill.stage == DrillStage::Ended;
            Ok(if needs_journal_record { journaled_change(drill) } else { NoteChange::unjournaled(drill) })
        });
    Ok(changed?)
}

fn journaled_change(drill: Drill) -> NoteChange<Drill> {
    let (text, report) = if drill.stage == DrillStage::Ended {
        (drill.summary(), Some(serde_json::to_string(&drill).unwrap_or_default()))
    } else {
        (format!("drill {}: {}", drill.number, drill.describe_result()), None)
    };
    let host = drill.fault.host().map(str::to_owned);
    NoteChange {
        journal_record: Some(record::Job { text, fault_host: host, report, ..record::Job::default() }),
        ..NoteChange::unjournaled(drill)
    }
}

fn new_event(text: &str) -> DrillEvent {
    DrillEvent { time_ms: now_ms(), text: crate::truncate_line(text, MAX_EVENT_BYTES) }
}

/// Adds an event, keeping the list sorted by time. A full list drops an event from the middle, so that the
/// start and end of the drill stay visible.
fn add_event(drill: &mut Drill, event: DrillEvent) {
    if drill.events.len() >= MAX_EVENTS {
        drill.events.remove(MAX_EVENTS / 2);
    }
    drill.events.push(event);
    drill.events.sort_by_key(|event| event.time_ms);
}

/// Aborts a drill, so that no further fault is injected and any current fault ends. Only the first reason is
/// kept.
fn abort(drill: &mut Drill, reason: &str) {
    if drill.stage < DrillStage::Recovering {
        drill.stage = DrillStage::Recovering;
        drill.abort_reason = Some(crate::truncate_line(reason, MAX_EVENT_BYTES));
        add_event(drill, new_event(&format!("the drill was aborted: {reason}")));
    }
}

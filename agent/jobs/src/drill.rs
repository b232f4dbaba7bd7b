//! Drills: faults on purpose.
//!
//! `order` begins a drill if `preflight` has no objection, and `schedule` does so by itself. The job `drill-lead` (`lead`) runs on a host that the
//! fault spares, measures each `round` with `client`, and judges by `verdict`. The job `drill-fault` (`fault`) runs on the hosts of the fault,
//! and `drill-writes` (`writes`) beside the copies of a database. They meet in the note `drill-NUMBER`.
//!
//! Every fault ends without them: a rule by its time-out in the kernel, and a fence by its own `on`.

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

/// The most events of a drill (SAFE-12), and the most bytes of each.
const EVENTS_MAX: usize = 48;
const EVENT_MAX: usize = 400;

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let Some(number) =
        status.newest_drill().filter(|head| head.runs_on.is_some()).and_then(NoteHead::drill_number)
    else {
        return Vec::new();
    };
    vec![
        Box::new(lead::DrillLeadJob { cluster: cluster.clone(), drill_number: number }),
        Box::new(fault::DrillFaultJob { cluster: cluster.clone(), drill_number: number }),
        Box::new(writes::DrillWritesJob { cluster: cluster.clone(), drill_number: number }),
    ]
}

/// The name of the note of a drill.
#[must_use]
pub fn note_name(number: u32) -> String {
    format!("{}{number}", NoteHead::DRILL_PREFIX)
}

impl NoteContent for Drill {
    fn head(&self) -> NoteHead {
        // An operator who has begun a drill sees that it is aborted. The schedule has no such witness.
        let has_failed = self.verdict == Some(DrillVerdict::Failed)
            || (self.verdict == Some(DrillVerdict::Aborted) && self.is_scheduled);
        let alarm = (has_failed && !self.is_dismissed).then_some(AlarmCode::DrillFailed);
        let way_out = alarm.map_or(
            "",
            |_| ". Correct the cause and repeat the drill, or end this alarm with `palisade drill stop`",
        );
        let runs_on = (self.stage != DrillStage::Ended).then(|| self.led_by.clone());
        NoteHead {
            state: self.state(),
            summary: self.summary() + way_out,
            runs_on,
            alarm,
            ..NoteHead::default()
        }
    }
}

fn read(number: u32) -> Result<Drill, String> {
    notes::read(&note_name(number))?.ok_or_else(|| format!("this host has no note of drill {number}"))
}

/// Changes a drill that has not ended. The journals record its last new event, or its report.
fn update(
    number: u32,
    mut apply: impl FnMut(&mut Drill, &Status) -> Result<(), String>,
) -> Result<Drill, String> {
    let changed =
        notes::update(&note_name(number), RequiredHosts::LocalOnly, |drill: Option<Drill>, status| {
            let mut drill = drill
                .filter(|drill| drill.stage != DrillStage::Ended)
                .ok_or_else(|| format!("drill {number} has ended"))?;
            let last = drill.events.last().cloned();
            apply(&mut drill, status)?;
            let has_news = drill.events.last() != last.as_ref() || drill.stage == DrillStage::Ended;
            Ok(if has_news { journaled_change(drill) } else { NoteChange::unjournaled(drill) })
        });
    Ok(changed?)
}

fn journaled_change(drill: Drill) -> NoteChange<Drill> {
    let report =
        (drill.stage == DrillStage::Ended).then(|| serde_json::to_string(&drill).unwrap_or_default());
    let text = if report.is_some() {
        drill.summary()
    } else {
        format!("drill {}: {}", drill.number, drill.describe_result())
    };
    let host = drill.fault.host().map(str::to_owned);
    NoteChange {
        journal_record: Some(record::Job { text, fault_host: host, report, ..record::Job::default() }),
        ..NoteChange::unjournaled(drill)
    }
}

fn new_event(text: &str) -> DrillEvent {
    DrillEvent { time_ms: now_ms(), text: crate::truncate_line(text, EVENT_MAX) }
}

/// Adds an event in the order of time. If there are too many, one in the middle makes room.
fn add_event(drill: &mut Drill, event: DrillEvent) {
    if drill.events.len() >= EVENTS_MAX {
        drill.events.remove(EVENTS_MAX / 2);
    }
    drill.events.push(event);
    drill.events.sort_by_key(|event| event.time_ms);
}

/// No fault begins after this, and one that lasts ends. The first reason counts.
fn abort(drill: &mut Drill, why: &str) {
    if drill.stage < DrillStage::Recovering {
        (drill.stage, drill.abort_reason) =
            (DrillStage::Recovering, Some(crate::truncate_line(why, EVENT_MAX)));
        add_event(drill, new_event(&format!("the drill is aborted: {why}")));
    }
}

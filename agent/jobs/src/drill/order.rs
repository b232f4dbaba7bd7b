//! The orders that begin and end a drill.

use std::collections::{BTreeMap, BTreeSet};

use palisade_client::Status;
use palisade_client::drills::{Drill, DrillFault, DrillKind, DrillStage, DrillVerdict};
use palisade_client::notes::NoteHead;
use palisade_client::status::WorkloadStatus;
use palisade_config::Cluster;

use super::{abort, journaled_change, new_event, note_name, preflight, update};
use crate::notes::{self, NoteChange, RequiredHosts};
use crate::time::now_ms;
use crate::{agent, truncate_line};

/// The most objections in a message. The first ones are usually the cause of the others.
const OBJECTIONS_MAX: usize = 4;
/// The name of the schedule in reports.
const SCHEDULE: &str = "the schedule in [drills]";

/// An operator's order.
pub(crate) fn begin(cluster: &Cluster, fault: DrillFault, by: &str, reason: &str) -> Result<String, String> {
    let status = allowed(cluster, &fault)?;
    let drill = create(new(&status, fault, by, reason), &status)?;
    Ok(format!(
        "drill {} has begun: {}. To end it early, run `palisade drill stop`",
        drill.number, drill.fault
    ))
}

/// The schedule's order. A drill that is refused gets a report too, because no operator would see the reason otherwise. Returns whether it began.
pub(super) fn begin_scheduled(cluster: &Cluster, fault: DrillFault, status: &Status) -> Result<bool, String> {
    let refusal = allowed(cluster, &fault).err();
    let mut drill = Drill { is_scheduled: true, ..new(status, fault, SCHEDULE, "a regular drill") };
    if let Some(why) = &refusal {
        abort(&mut drill, &format!("it did not begin, because {why}"));
        (drill.stage, drill.verdict, drill.ended_ms) =
            (DrillStage::Ended, Some(DrillVerdict::Aborted), Some(now_ms()));
    }
    create(drill, status)?;
    Ok(refusal.is_none())
}

fn allowed(cluster: &Cluster, fault: &DrillFault) -> Result<Status, String> {
    notes::fetch_newer_notes(&agent::status()?);
    // Before the outlook: a drill that begins in between takes the same number, so one of the two is refused.
    let status = agent::status()?;
    let mut objections = preflight::evaluate(cluster, fault)?.refusal_reasons();
    let leader = leader(&status, fault);
    if objections.is_empty() && leader != status.host {
        objections = agent::missing_requirements_at(&leader, None);
    }
    if objections.is_empty() { Ok(status) } else { Err(describe_objections(&objections)) }
}

pub(super) fn describe_objections(objections: &[String]) -> String {
    let more = objections.len().saturating_sub(OBJECTIONS_MAX);
    let more = (more > 0).then(|| format!("{more} more reasons, which --dry-run shows"));
    objections.iter().take(OBJECTIONS_MAX).cloned().chain(more).collect::<Vec<_>>().join("; ")
}

/// This host, unless the fault hits it. A host that takes no workload over comes first, because its clients come from outside.
fn leader(status: &Status, fault: &DrillFault) -> String {
    let hit = fault.hosts(status);
    let takes_over = |host: &String| {
        let is_moved = |one: &&WorkloadStatus| {
            fault.kind != DrillKind::Link && one.running_host().is_some_and(|on| hit.contains(&on))
        };
        let next = |one: &WorkloadStatus| {
            one.takeover_candidates.iter().flatten().find(|on| !hit.contains(&on.as_str())) == Some(host)
        };
        status.workloads.iter().filter(is_moved).filter(|one| next(one)).count()
    };
    let spared = [&status.host].into_iter().chain(&status.view).filter(|host| !hit.contains(&host.as_str()));
    spared.min_by_key(|host| takes_over(host)).unwrap_or(&status.host).clone()
}

fn new(status: &Status, fault: DrillFault, by: &str, reason: &str) -> Drill {
    let cut = status.hosts_at(&fault.target).filter(|_| fault.kind == DrillKind::SiteCut);
    Drill {
        number: status.newest_drill().and_then(NoteHead::drill_number).unwrap_or(0).saturating_add(1),
        ordered_by: truncate_line(by, 200),
        reason: reason.to_owned(),
        is_scheduled: false,
        led_by: leader(status, &fault),
        incarnation: fault.host().and_then(|host| status.host_named(host)?.incarnation.clone()),
        site_incarnations: cut
            .filter_map(|host| Some((host.name.clone(), host.incarnation.clone()?)))
            .collect(),
        hosts_ready_for_cut: BTreeSet::new(),
        test_writes: BTreeMap::new(),
        stage: DrillStage::Ordered,
        began_ms: now_ms(),
        ended_ms: None,
        verdict: None,
        abort_reason: None,
        failure: None,
        has_fault_begun: false,
        has_fault_ended: false,
        events: vec![new_event(&format!("{by} orders a drill of {fault}"))],
        workloads: Vec::new(),
        is_dismissed: false,
        fault: fault.clone(),
    }
}

fn create(drill: Drill, status: &Status) -> Result<Drill, String> {
    if let Some(running) = status.newest_drill().filter(|head| head.runs_on.is_some()) {
        return Err(running.summary.clone());
    }
    let created = notes::update(
        &note_name(drill.number),
        RequiredHosts::Quorum,
        |other: Option<Drill>, _| match other {
            Some(other) if other != drill => {
                Err(format!("{} has just begun another drill", other.ordered_by))
            }
            Some(_) | None => Ok(journaled_change(drill.clone())),
        },
    );
    Ok(created?)
}

/// Ends the running drill. Without one, it ends the alarms about the last ones.
pub(crate) fn stop(by: &str) -> Result<String, String> {
    let status = agent::status()?;
    if let Some(number) =
        status.newest_drill().filter(|head| head.runs_on.is_some()).and_then(NoteHead::drill_number)
    {
        update(number, |drill, status| {
            // A drill that is ending already may have lost its program. This host then writes the report, and waits for nothing.
            if drill.stage == DrillStage::Recovering && status.quorate {
                (drill.led_by, drill.is_dismissed) = (status.host.clone(), true);
            }
            abort(drill, &format!("{by} has ended it"));
            Ok(())
        })?;
        return Ok(format!(
            "drill {number} ends. A host that has fallen silent is still fenced, and comes back by itself"
        ));
    }
    let numbers: Vec<u32> =
        status.notes.iter().filter(|head| head.alarm.is_some()).filter_map(NoteHead::drill_number).collect();
    for number in &numbers {
        notes::update(&note_name(*number), RequiredHosts::LocalOnly, |drill: Option<Drill>, _| {
            Ok(NoteChange::unjournaled(Drill {
                is_dismissed: true,
                ..drill.ok_or("the drill is no longer known")?
            }))
        })?;
    }
    Ok(format!(
        "no drill is running{}",
        if numbers.is_empty() { "" } else { ". The alarm about the last one has ended" }
    ))
}

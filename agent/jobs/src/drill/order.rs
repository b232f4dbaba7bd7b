//! Starts and stops drills. Starting a drill creates its note, a small document that all hosts replicate. The
//! drill's jobs start when they see that note.

use std::collections::{BTreeMap, BTreeSet};

use palisade_client::Status;
use palisade_client::drills::{Drill, DrillFault, DrillKind, DrillStage, DrillVerdict};
use palisade_client::notes::NoteHead;
use palisade_client::status::WorkloadStatus;
use palisade_config::Cluster;

use super::{abort, journaled_change, new_event, note_name, preflight, running_drill_number, update_drill};
use crate::notes::{self, NoteChange, RequiredHosts};
use crate::time::now_ms;
use crate::{agent, truncate_line};

/// Only the first few objections are shown, because they usually cause the others.
const MAX_SHOWN_OBJECTIONS: usize = 4;
/// Shown in the report of a scheduled drill, in place of the name of an operator.
const SCHEDULE_OPERATOR_NAME: &str = "the schedule in [drills]";

/// Starts a drill for an operator.
pub(crate) fn begin(
    cluster: &Cluster,
    fault: DrillFault,
    ordered_by: &str,
    reason: &str,
) -> Result<String, String> {
    let status = check_allowed(cluster, &fault)?;
    let drill = create_note(new_drill(&status, fault, ordered_by, reason), &status)?;
    Ok(format!(
        "drill {} has begun: {}. To end it early, run `palisade drill stop`",
        drill.number, drill.fault
    ))
}

/// Starts a scheduled drill, and returns whether it began. A refused drill also gets a report, because no
/// operator would see the reason otherwise.
pub(super) fn begin_scheduled(cluster: &Cluster, fault: DrillFault, status: &Status) -> Result<bool, String> {
    let refusal = check_allowed(cluster, &fault).err();
    let mut drill =
        Drill { is_scheduled: true, ..new_drill(status, fault, SCHEDULE_OPERATOR_NAME, "a scheduled drill") };
    if let Some(reason) = &refusal {
        abort(&mut drill, &format!("it did not begin, because {reason}"));
        drill.stage = DrillStage::Ended;
        drill.verdict = Some(DrillVerdict::Aborted);
        drill.ended_ms = Some(now_ms());
    }
    create_note(drill, status)?;
    Ok(refusal.is_none())
}

/// Runs the preflight checks, and returns the status from which the new drill gets its number.
fn check_allowed(cluster: &Cluster, fault: &DrillFault) -> Result<Status, String> {
    notes::fetch_newer_notes(&agent::status()?);
    // The status is read before the checks. If another drill starts during the checks, both drills get the
    // same number, and only one of them can create its note.
    let status = agent::status()?;
    let mut objections = preflight::evaluate(cluster, fault)?.refusal_reasons();
    let leader = choose_leader(&status, fault);
    if objections.is_empty() && leader != status.host {
        objections = agent::missing_requirements_at(&leader, None);
    }
    if objections.is_empty() { Ok(status) } else { Err(describe_objections(&objections)) }
}

pub(super) fn describe_objections(objections: &[String]) -> String {
    let mut shown: Vec<String> = objections.iter().take(MAX_SHOWN_OBJECTIONS).cloned().collect();
    let hidden_count = objections.len() - shown.len();
    if hidden_count > 0 {
        shown.push(format!("{hidden_count} more reasons. Use --dry-run to see them"));
    }
    shown.join("; ")
}

/// Chooses the host that leads the drill and runs its clients. This is the unaffected host that would take
/// over the fewest workloads, because clients should reach a workload over the network. This host wins a tie.
fn choose_leader(status: &Status, fault: &DrillFault) -> String {
    let affected_hosts = fault.hosts(status);
    let is_unaffected = |host: &&String| !affected_hosts.contains(&host.as_str());
    let will_move = |workload: &&WorkloadStatus| {
        fault.kind != DrillKind::Link
            && workload.running_host().is_some_and(|host| affected_hosts.contains(&host))
    };
    let takeover_hosts: Vec<&String> = status
        .workloads
        .iter()
        .filter(will_move)
        .filter_map(|workload| workload.takeover_candidates.iter().flatten().find(is_unaffected))
        .collect();

    let candidates = [&status.host].into_iter().chain(&status.view).filter(is_unaffected);
    let leader =
        candidates.min_by_key(|candidate| takeover_hosts.iter().filter(|host| *host == candidate).count());
    leader.unwrap_or(&status.host).clone()
}

fn new_drill(status: &Status, fault: DrillFault, ordered_by: &str, reason: &str) -> Drill {
    let mut site_incarnations = BTreeMap::new();
    if fault.kind == DrillKind::SiteCut {
        let site_hosts = status.hosts_at(&fault.target);
        site_incarnations
            .extend(site_hosts.filter_map(|host| Some((host.name.clone(), host.incarnation.clone()?))));
    }
    Drill {
        number: status.newest_drill().and_then(NoteHead::drill_number).unwrap_or(0).saturating_add(1),
        ordered_by: truncate_line(ordered_by, 200),
        reason: reason.to_owned(),
        is_scheduled: false,
        led_by: choose_leader(status, &fault),
        incarnation: fault.host().and_then(|host| status.host_named(host)?.incarnation.clone()),
        site_incarnations,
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
        events: vec![new_event(&format!("{ordered_by} requested a drill of {fault}"))],
        workloads: Vec::new(),
        is_dismissed: false,
        fault: fault.clone(),
    }
}

fn create_note(drill: Drill, status: &Status) -> Result<Drill, String> {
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

/// Aborts the running drill. If there is none, dismisses the alarms about earlier drills.
pub(crate) fn stop(ordered_by: &str) -> Result<String, String> {
    let status = agent::status()?;
    if let Some(number) = running_drill_number(&status) {
        update_drill(number, |drill, status| {
            // A drill that is already ending may have lost its leader. This host then takes over, and writes
            // the report without waiting for the drilled host.
            if drill.stage == DrillStage::Recovering && status.quorate {
                drill.led_by = status.host.clone();
                drill.is_dismissed = true;
            }
            abort(drill, &format!("{ordered_by} stopped it"));
            Ok(())
        })?;
        return Ok(format!(
            "drill {number} is stopping. A host that is already unreachable will still be fenced, and comes back by itself"
        ));
    }

    let alarmed_drills: Vec<u32> =
        status.notes.iter().filter(|head| head.alarm.is_some()).filter_map(NoteHead::drill_number).collect();
    for number in &alarmed_drills {
        notes::update(&note_name(*number), RequiredHosts::LocalOnly, |drill: Option<Drill>, _| {
            Ok(NoteChange::unjournaled(Drill {
                is_dismissed: true,
                ..drill.ok_or("the drill is no longer known")?
            }))
        })?;
    }
    Ok(format!(
        "no drill is running{}",
        if alarmed_drills.is_empty() { "" } else { ". The alarm for the last one has been cleared" }
    ))
}

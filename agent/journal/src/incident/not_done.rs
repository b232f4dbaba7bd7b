//! Lists the actions that were not taken during an incident, with the reasons. An operator often needs to
//! know these as much as the actions that were taken.

use std::collections::BTreeMap;

use palisade_client::sanitize_line;
use palisade_core::record::{
    Alarm, AlarmCode, ClaimDropped, FenceFailed, Operator, OrderIntended, ProofBasis, Quorum, Withheld,
    WithheldReason, WithheldStep,
};
use palisade_ladder::DeviceCommand;

use super::facts::IncidentFacts;
use super::typed_record::TypedRecord;
use super::wording::not_done as wording;

/// Returns one sentence for each action that was not taken. Repetitions are counted instead of listed.
pub(super) fn describe(facts: &IncidentFacts<'_>) -> Vec<String> {
    let mut sentence_counts: Vec<(String, usize)> = Vec::new();
    for sentence in all_sentences(facts) {
        let sentence = sanitize_line(&sentence);
        match sentence_counts.iter_mut().find(|(known, _)| *known == sentence) {
            Some((_, count)) => *count += 1,
            None => sentence_counts.push((sentence, 1)),
        }
    }
    sentence_counts
        .into_iter()
        .map(|(sentence, count)| wording::with_repeat_count(&sentence, count))
        .collect()
}

fn all_sentences(facts: &IncidentFacts<'_>) -> Vec<String> {
    let mut sentences = Vec::new();
    for record in &facts.records {
        if TypedRecord::<FenceFailed>::from_record(record).is_some() {
            sentences.push(wording::workloads_not_started_without_proof(facts.host));
        } else if let Some(dropped) = TypedRecord::<ClaimDropped>::from_record(record) {
            sentences.push(wording::claim_dropped(&dropped));
        } else if let Some(withheld) = TypedRecord::<Withheld>::from_record(record)
            && is_omission(facts, &withheld)
        {
            sentences.push(wording::withheld(&withheld));
        } else if let Some(order) = TypedRecord::<Operator>::from_record(record)
            && order.refusal.is_some()
        {
            sentences.push(wording::order_refused(&order));
        }
    }

    // The summary about a workload already says why it is down.
    if facts.workload.is_none() {
        sentences.extend(workloads_not_started(facts));
    }

    let death = facts.death_proof();
    if death.is_some_and(|death| {
        matches!(death.basis, Some(ProofBasis::DevicesReadOff { was_already_off: true, .. }))
    }) {
        sentences.push(wording::power_was_off());
    }
    if facts.isolation_proof().is_some() && death.is_none() {
        sentences.push(wording::isolated_host_not_treated_as_off(facts.host));
    }
    if let Some(quorum) = missing_quorum(facts) {
        sentences.push(wording::no_quorum(facts.host, &quorum));
    }
    sentences
}

/// Whether a withheld step is still missing. It is not if it had become unnecessary, or was taken later.
fn is_omission(facts: &IncidentFacts<'_>, withheld: &TypedRecord<'_, Withheld>) -> bool {
    if withheld.reason == Some(WithheldReason::AlreadyDead) {
        return false;
    }
    let mut later_power_offs = facts
        .records_of_kind::<OrderIntended>()
        .filter(|order| order.command == DeviceCommand::Off && order.timed.time_ms > withheld.timed.time_ms);
    match withheld.step {
        // Only the description names the device.
        Some(WithheldStep::DeviceOrder) => {
            !later_power_offs.any(|order| withheld.action.split(' ').any(|word| word == order.device))
        }
        Some(WithheldStep::Fence | WithheldStep::PowerOff) => later_power_offs.next().is_none(),
        Some(WithheldStep::AcceptProof | WithheldStep::RestorePower | WithheldStep::Other) | None => true,
    }
}

/// Returns one sentence for each workload that is still waiting to be started.
fn workloads_not_started(facts: &IncidentFacts<'_>) -> Vec<String> {
    let mut sentence_by_workload = BTreeMap::new();
    for alarm in facts.records_of_kind::<Alarm>() {
        if matches!(alarm.code, Some(AlarmCode::RunsNowhere | AlarmCode::WorkloadHeldBack))
            && let Some(workload) = &alarm.record.subject.workload
            && facts.is_still_active(&alarm)
        {
            sentence_by_workload.insert(workload, wording::workload_not_started(workload, &alarm));
        }
    }
    sentence_by_workload.into_values().collect()
}

/// If the host was not fenced because the peer that lost contact with it had no quorum, returns the last
/// record in which that peer had no quorum.
fn missing_quorum<'a>(facts: &IncidentFacts<'a>) -> Option<TypedRecord<'a, Quorum>> {
    let loss = facts.contact_loss()?.record;
    let has_returned = facts
        .records_of_kind::<Withheld>()
        .any(|withheld| withheld.reason == Some(WithheldReason::HostReturned));
    if has_returned || facts.fence_decision().is_some() || facts.death_proof().is_some() {
        return None;
    }

    let quorum = facts
        .records_of_kind::<Quorum>()
        .rfind(|quorum| quorum.timed.writer() == loss.writer() && !quorum.quorate)?;
    // A host loses its quorum for an instant whenever the set of reachable hosts changes, so only a lasting
    // loss counts.
    let votes = facts.stable_votes(loss.writer(), loss.time_ms, quorum.timed.time_ms)?;
    if votes.is_quorate() { None } else { Some(quorum) }
}

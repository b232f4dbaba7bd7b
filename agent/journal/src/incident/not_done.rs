//! The actions that were not done, and why. They are as important as those that were done.

use palisade_client::sanitize_line;
use palisade_core::record::{
    Alarm, AlarmCode, ClaimDropped, FenceFailed, Operator, ProofBasis, Quorum, Withheld, WithheldReason,
};

use super::facts::IncidentFacts;
use super::typed_record::TypedRecord;
use super::wording::not_done as words;

/// Each once, in the order in which it began.
pub(super) fn describe(facts: &IncidentFacts<'_>) -> Vec<String> {
    let mut told: Vec<(String, usize)> = Vec::new();
    let mut add = |text: String| {
        let text = sanitize_line(&text);
        match told.iter_mut().find(|(said, _)| *said == text) {
            Some((_, times)) => *times += 1,
            None => told.push((text, 1)),
        }
    };
    for moment in &facts.records {
        if TypedRecord::<FenceFailed>::from_record(moment).is_some() {
            add(words::silence_is_no_proof(facts.host));
        } else if let Some(dropped) = TypedRecord::<ClaimDropped>::from_record(moment) {
            add(words::claim_dropped(&dropped));
        } else if let Some(held) = TypedRecord::<Withheld>::from_record(moment) {
            add(words::withheld(&held));
        } else if let Some(request) =
            TypedRecord::<Operator>::from_record(moment).filter(|request| request.refusal.is_some())
        {
            add(words::order_refused(&request));
        }
    }
    for alarm in facts.records_of_kind::<Alarm>() {
        let is_about_part = alarm.subject.host_part.is_some();
        if alarm.code != Some(AlarmCode::FenceFailed) && !is_about_part && facts.is_still_active(&alarm) {
            add(words::alarm(&alarm));
        }
    }
    if facts.death_proof().is_some_and(|death| {
        matches!(death.basis, Some(ProofBasis::DevicesReadOff { was_already_off: true, .. }))
    }) {
        add(words::power_was_off());
    }
    if facts.isolation_proof().is_some() && facts.death_proof().is_none() {
        add(words::isolation_is_no_death_proof(facts.host));
    }
    if let Some(loss) = facts.contact_loss()
        && facts.fence_decision().is_none()
        && facts.death_proof().is_none()
        && let Some(quorum) =
            facts.records_of_kind::<Quorum>().rfind(|quorum| quorum.timed.writer() == loss.record.writer() && !quorum.quorate)
        // Each change of the view takes the quorum away for an instant, and a host that has waited for the return had one.
        && facts.settled_votes(quorum.timed.writer(), loss.record.time_ms, quorum.timed.time_ms).is_some_and(|votes| !votes.is_quorate())
        && !facts.records_of_kind::<Withheld>().any(|held| held.reason == Some(WithheldReason::HostReturned))
    {
        add(words::no_quorum(facts.host, &quorum));
    }
    told.into_iter().map(|(text, times)| words::with_repeat_count(&text, times)).collect()
}

//! The actions that were not done, and why. They are as important as those that were done.

use palisade_client::sanitize_line;
use palisade_core::record::{
    Alarm, AlarmCode, ClaimDropped, FenceFailed, Operator, ProofBasis, Quorum, Withheld, WithheldReason,
};

use super::fact::Fact;
use super::facts::Facts;
use super::words::undone as words;

/// Each once, in the order in which it began.
pub(super) fn tell(facts: &Facts<'_>) -> Vec<String> {
    let mut told: Vec<(String, usize)> = Vec::new();
    let mut add = |text: String| {
        let text = sanitize_line(&text);
        match told.iter_mut().find(|(said, _)| *said == text) {
            Some((_, times)) => *times += 1,
            None => told.push((text, 1)),
        }
    };
    for moment in &facts.moments {
        if Fact::<FenceFailed>::of(moment).is_some() {
            add(words::not_dead_by_time(facts.host));
        } else if let Some(dropped) = Fact::<ClaimDropped>::of(moment) {
            add(words::claim_dropped(&dropped));
        } else if let Some(held) = Fact::<Withheld>::of(moment) {
            add(words::withheld(&held));
        } else if let Some(request) = Fact::<Operator>::of(moment).filter(|request| request.refusal.is_some())
        {
            add(words::refused(&request));
        }
    }
    for alarm in facts.each::<Alarm>() {
        if alarm.code != Some(AlarmCode::FenceFailed) && facts.stands(&alarm) {
            add(words::alarm(&alarm));
        }
    }
    if facts.death().is_some_and(|death| {
        matches!(death.basis, Some(ProofBasis::DevicesReadOff { was_already_off: true, .. }))
    }) {
        add(words::power_was_off());
    }
    if facts.isolation().is_some() && facts.death().is_none() {
        add(words::not_dead_by_isolation(facts.host));
    }
    if let Some(loss) = facts.loss()
        && facts.decision().is_none()
        && facts.death().is_none()
        && let Some(quorum) =
            facts.each::<Quorum>().rfind(|quorum| quorum.at.writer() == loss.at.writer() && !quorum.quorate)
        // Each change of the view takes the quorum away for an instant, and a host that has waited for the return had one.
        && facts.settled_votes(quorum.at.writer(), loss.at.ms, quorum.at.ms).is_some_and(|votes| !votes.are_a_quorum())
        && !facts.each::<Withheld>().any(|held| held.reason == Some(WithheldReason::HostReturned))
    {
        add(words::no_quorum(facts.host, &quorum));
    }
    told.into_iter().map(|(text, times)| words::times(&text, times)).collect()
}

//! The sentences about actions that were not done.

use palisade_core::record::{Alarm, ClaimDropped, Operator, Quorum, Withheld};

use super::super::fact::{Fact, Votes};
use super::super::untyped::person;
use super::votes;

pub(in super::super) fn withheld(held: &Fact<'_, Withheld>) -> String {
    format!("{}: {}", held.action, held.reason_text)
}

pub(in super::super) fn refused(request: &Fact<'_, Operator>) -> String {
    format!(
        "{}, which operator {} asked for: {}",
        request.order_description,
        person(&request.ordered_by),
        request.outcome
    )
}

pub(in super::super) fn not_dead_by_time(host: &str) -> String {
    format!(
        "starting the workloads of {host} elsewhere before {host} was confirmed off: two hosts could then write to the same data"
    )
}

pub(in super::super) fn claim_dropped(dropped: &Fact<'_, ClaimDropped>) -> String {
    format!("starting {} on {}: {}", dropped.workload, dropped.at.writer(), dropped.reason)
}

pub(in super::super) fn alarm(alarm: &Fact<'_, Alarm>) -> String {
    format!("{} still has an alarm: {}", alarm.at.writer(), alarm.message)
}

pub(in super::super) fn power_was_off() -> String {
    "powering the host off: this was not necessary, because the host was already off. The command to power it off was sent only to confirm this".to_owned()
}

pub(in super::super) fn not_dead_by_isolation(host: &str) -> String {
    format!(
        "treating {host} as off: {host} is isolated, but may still be running, and still counts towards the quorum"
    )
}

pub(in super::super) fn no_quorum(host: &str, quorum: &Fact<'_, Quorum>) -> String {
    let (by, votes) = (quorum.at.writer(), votes(&Votes::Counted(quorum.record)));
    format!(
        "fencing {host}: {by} had no quorum ({votes} votes), and only hosts with a quorum fence other hosts"
    )
}

pub(in super::super) fn times(text: &str, times: usize) -> String {
    if times > 1 { format!("{text} ({times} times)") } else { text.to_owned() }
}

//! The first line: what it was, in one sentence.

use palisade_core::record::{
    AdminChange, Alarm, AlarmCode, Dead, DeviceAnswerCode, Event, FenceDecided, Isolated, Operator,
    OrderAnswered, OrderKind, ProofBasis, Started, View, Withheld, WithheldReason, WithheldStep,
};
use serde::Serialize;

use super::Moment;
use super::extent::SILENT_MS;
use super::fact::{Fact, KeptOut, Votes};
use super::facts::Facts;
use super::words::headline::{self as words, Fate, line};
use super::words::{host_order, not_healthy};

/// The kind of incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// Its power was cut, and read off.
    Fenced,
    /// Its power was off before anybody cut it, and read so.
    FoundOff,
    /// It was cut from its storage or network; no death was proven.
    Isolated,
    /// It left the cluster.
    Left,
    /// It began another life by itself.
    Reborn,
    /// An operator stated its death.
    Stated,
    /// Its own watchdog reset it.
    Watchdog,
    /// Somebody else proved its death.
    ToldDead,
    /// It was to be fenced, and was not.
    NotFenced,
    /// It was lost, and nobody here decided anything.
    Lost,
    /// It rebooted itself.
    Rebooted,
    /// It gave its workloads away, since it could not serve.
    Drained,
    /// It ended its own workloads.
    SelfFenced,
    /// It had no quorum for a while.
    NoQuorum,
    /// Its life ended, and no journal at hand tells how.
    EndedUnsaid,
    /// Its agent was restarted.
    Restarted,
    /// An operator let it return, or asked for something else that was granted.
    LetReturn,
    /// An operator asked for something and was refused.
    Refused,
    /// There is only an alarm about it.
    Alarm,
    /// An operator stopped, started or moved the workload.
    Ordered,
    /// The workload failed.
    WorkloadFailed,
    /// The host of the workload could not serve, or left.
    GivenAway,
    /// The workload runs nowhere, or does not serve.
    Waits,
    /// The workload was started, and no journal at hand tells why.
    Started,
    /// Nothing.
    Nothing,
}

impl Cause {
    /// Whether it is what operators do on purpose and without harm.
    #[must_use]
    pub fn is_planned(self) -> bool {
        use Cause::{Drained, Left, LetReturn, Ordered, Refused, Restarted, Started};
        matches!(self, Left | Drained | Restarted | LetReturn | Refused | Ordered | Started)
    }

    /// Whether it is known that something happened, and not how.
    pub(super) fn is_open(self) -> bool {
        matches!(self, Self::Nothing | Self::EndedUnsaid | Self::Lost | Self::ToldDead | Self::Alarm)
    }
}

/// The cause of an incident with its headline, and whether the host has come back since.
pub(crate) fn tell(facts: &Facts<'_>) -> (Cause, String) {
    let (cause, headline) = of_host_alone(facts);
    let site = facts.lost_site().filter(|_| cause != Cause::Alarm);
    (cause, line(headline, [site.as_ref().map(words::lost_site)]))
}

/// The cause of an incident and its headline, without a word about a lost site.
pub(super) fn of_host_alone(facts: &Facts<'_>) -> (Cause, String) {
    let (cause, headline) = happened(facts);
    (cause, line(headline, [facts.stays_away().map(|alarm| words::since(&alarm))]))
}

/// The gravest facts decide.
fn happened(facts: &Facts<'_>) -> (Cause, String) {
    if let Some(reboot) = facts.reboot() {
        return rebooted(facts, reboot.at, &reboot.reason);
    }
    if let Some(told) = late_off(facts) {
        return told;
    }
    if let Some(death) = facts.death() {
        return dead(facts, &death);
    }
    if let Some(cut) = facts.isolation() {
        return isolated(facts, &cut);
    }
    if let Some(decision) = facts.decision() {
        return not_fenced(facts, &decision);
    }
    own_end(facts).or_else(|| lost(facts)).unwrap_or_else(|| lesser(facts))
}

/// Its own record counts before what the others made of its silence.
fn rebooted(facts: &Facts<'_>, at: &Moment, why: &str) -> (Cause, String) {
    let dead = facts.death().map(|death| words::dead_later(death.at.ms - at.ms));
    let head = words::rebooted(facts.host, at, why);
    (Cause::Rebooted, line(head, [dead, recovery(facts, at.ms, at.ms)]))
}

/// The host was back before its BMC had carried out the order, and has left for that reason.
fn late_off(facts: &Facts<'_>) -> Option<(Cause, String)> {
    let death = facts.death().filter(|death| matches!(death.basis, Some(ProofBasis::Left { .. })))?;
    let decision = facts.decision().filter(|_| facts.ordered_off() && facts.failures().is_none())?;
    let is_off = |answer: &Fact<'_, OrderAnswered>| {
        answer.answer_code == Some(DeviceAnswerCode::ReadsOff) && answer.at.ms >= death.at.ms
    };
    let off = facts.each().find(is_off);
    let clauses = [
        Some(words::back_before_off(facts.host, death.at.ms - decision.at.ms)),
        off.map(|off| {
            words::confirmed_off(std::slice::from_ref(&off.device), off.at.ms - decision.at.ms, None)
        }),
        recovery(facts, counted_from(facts).unwrap_or(decision.at.ms), decision.at.ms),
    ];
    let (cause, fate) =
        if off.is_some() { (Cause::Fenced, Fate::Fenced) } else { (Cause::Left, Fate::OrderedOff) };
    Some((cause, line(fate_of(facts, fate), clauses)))
}

fn dead(facts: &Facts<'_>, death: &Fact<'_, Dead>) -> (Cause, String) {
    let (host, at) = (facts.host, death.at);
    let from = facts.last_reached_ms().unwrap_or(at.ms);
    let recovered = |from| recovery(facts, from, at.ms);
    match death.basis.as_ref().unwrap_or(&ProofBasis::Other) {
        ProofBasis::DevicesReadOff { devices, was_already_off: was_off } => {
            powered_off(facts, at, devices, *was_off)
        }
        ProofBasis::Left { failed_probes } => left(facts, at, failed_probes),
        ProofBasis::Reborn => {
            let cut = facts.isolation().map(|cut| words::cut_before(&cut));
            (Cause::Reborn, line(words::reborn(host, at), [tried(facts), cut, recovered(from)]))
        }
        ProofBasis::Operator { stated_by: by, statement } => {
            let head = words::stated(host, at, by, statement);
            (Cause::Stated, line(head, [tried(facts), recovered(at.ms)]))
        }
        ProofBasis::Watchdog { silent_ms, bound_ms } => {
            let head = words::watchdog(host, at, *silent_ms, *bound_ms);
            (Cause::Watchdog, line(head, [tried(facts), recovered(from)]))
        }
        ProofBasis::ReportedByPeer { reported_by: by } => {
            (Cause::ToldDead, line(words::told_dead(host, at, by), [recovered(from)]))
        }
        ProofBasis::Other => {
            (Cause::ToldDead, line(words::dead(host, at, &death.evidence), [recovered(from)]))
        }
    }
}

fn powered_off(facts: &Facts<'_>, at: &Moment, devices: &[String], was_off: bool) -> (Cause, String) {
    let (cause, fate) =
        if was_off { (Cause::FoundOff, Fate::FoundOff) } else { (Cause::Fenced, Fate::Fenced) };
    let decision = facts.decision();
    let since = decision.map_or(at.ms, |decision| decision.at.ms);
    let failed = facts.failures().map(|(count, last)| words::after_failures(count, last));
    let clauses = [
        facts.alarm(AlarmCode::FencingSuspended).map(|alarm| words::delayed(&alarm)),
        facts.wait().map(|(by, ms)| words::waited(by, ms)),
        facts.isolation().map(|cut| words::cut_later(&cut, cut.at.ms - since)),
        Some(words::confirmed_off(devices, at.ms - since, failed)),
        quarantine(facts, at),
        recovery(facts, counted_from(facts).unwrap_or(since), facts.loss().map_or(since, |loss| loss.at.ms)),
    ];
    (cause, line(fate_of(facts, fate), clauses))
}

fn isolated(facts: &Facts<'_>, cut: &Fact<'_, Isolated>) -> (Cause, String) {
    let from = counted_from(facts).unwrap_or(cut.at.ms);
    let clauses = [
        facts.wait().map(|(by, ms)| words::waited(by, ms)),
        facts.failures().map(|(count, last)| words::after_failures(count, last)),
        Some(words::cut(cut)),
        Some(words::may_still_run()),
        recovery(facts, from, cut.at.ms),
    ];
    (Cause::Isolated, line(fate_of(facts, Fate::Isolated), clauses))
}

/// The fate of the host, who decided it, and why.
fn fate_of(facts: &Facts<'_>, fate: Fate) -> String {
    let decision = facts.decision();
    let decided = decision.map(|decision| decided(facts, &decision)).unwrap_or_default();
    words::fenced(facts.host, fate, decision.as_ref(), &decided)
}

fn decided(facts: &Facts<'_>, decision: &Fact<'_, FenceDecided>) -> String {
    let quorum = facts.votes(decision.at.writer(), decision.at).filter(Votes::are_a_quorum);
    words::decision(decision, facts.is_by_coordinator(decision.at), quorum)
}

/// When the host was lost: when it was last reachable, or when an operator had it fenced.
fn counted_from(facts: &Facts<'_>) -> Option<i64> {
    let ordered = facts.decision().filter(Fact::is_by_operator).map(|decision| decision.at.ms);
    ordered.or(facts.last_reached_ms())
}

/// It left by itself, `at` the latest.
fn left(facts: &Facts<'_>, at: &Moment, failed_probes: &[String]) -> (Cause, String) {
    let maintenance = facts.alarm(AlarmCode::HostInMaintenance).is_some()
        || facts.each::<Operator>().any(|one| one.is_granted(OrderKind::MaintenanceOn));
    let failed_probes = (!failed_probes.is_empty()).then(|| not_healthy(failed_probes));
    let leave = facts.leave();
    let why = leave.map(|leave| leave.record.reason.as_str());
    let why = why.or(maintenance.then_some(words::FOR_MAINTENANCE)).or(failed_probes.as_deref());
    // A workload that stopped early may run elsewhere before the host has left.
    let ordered =
        facts.each::<Operator>().rfind(|one| one.is_granted(OrderKind::MaintenanceOn)).map(|one| one.at.ms);
    let began = leave.map(|leave| leave.at.ms).or(ordered).unwrap_or(at.ms);
    let order = facts.ordered(KeptOut::InMaintenance, at).filter(|_| maintenance);
    let order = order.as_ref().map(host_order);
    let clauses = [Some(words::nobody_fenced_it(facts.host)), order, recovery(facts, at.ms, began)];
    (Cause::Left, line(words::left(facts.host, at, why), clauses))
}

fn not_fenced(facts: &Facts<'_>, decision: &Fact<'_, FenceDecided>) -> (Cause, String) {
    let of_step = |step| facts.each::<Withheld>().rev().find(|held| held.step == Some(step));
    let stopped = of_step(WithheldStep::Fence);
    let hinders = [
        WithheldReason::ShadowMode,
        WithheldReason::Disarmed,
        WithheldReason::BudgetSpent,
        WithheldReason::OwnPowerOffPending,
    ]
    .map(Some);
    let held = facts
        .each::<Withheld>()
        .rev()
        .find(|held| held.step == Some(WithheldStep::DeviceOrder) || hinders.contains(&held.reason));
    let shadow = held.filter(|held| held.reason == Some(WithheldReason::ShadowMode));
    let said = || facts.answered_off().map(words::answer);
    let why = if let Some(held) = shadow {
        words::held(&held)
    } else if let Some(held) = stopped {
        let said = facts.failures().map(|(_, last)| words::said(last)).or_else(said);
        said.map_or_else(|| words::held(&held), |said| words::with_answer(&words::held(&held), &said))
    } else if let Some(held) = held {
        words::held(&held)
    } else if let Some((count, last)) = facts.failures() {
        words::failed(count, last)
    } else if facts.ordered_off() {
        words::NO_ANSWER_YET.to_owned()
    } else {
        words::NO_ORDER_YET.to_owned()
    };
    let duplicate = facts.alarm(AlarmCode::DuplicateHost).map(|alarm| words::since(&alarm));
    let wanted = words::wanted(decision, &decided(facts, decision));
    (Cause::NotFenced, line(words::not_fenced(facts.host, &why), [duplicate, Some(wanted)]))
}

/// An end that the host chose by itself, from its own journal.
fn own_end(facts: &Facts<'_>) -> Option<(Cause, String)> {
    let host = facts.host;
    let quorum = |at: &Moment| words::quorum(facts.votes(host, at), &facts.had_lost(at));
    if let Some(end) = facts.self_fenced(host) {
        return Some((Cause::SelfFenced, words::self_fenced(host, end.at, &end.reason, &quorum(end.at))));
    }
    if let Some(leave) = facts.leave() {
        return Some(left(facts, leave.at, &[]));
    }
    if let Some((at, why, is_ordered)) = facts.drain() {
        let order = facts.ordered(KeptOut::Drained, at).filter(|_| is_ordered);
        let order = order.as_ref().map(host_order);
        let clauses = [Some(words::nobody_fenced_it(host)), order, recovery(facts, at.ms, at.ms)];
        return Some((Cause::Drained, line(words::drained(host, at, why), clauses)));
    }
    let (from, until) = facts.outage()?;
    Some((Cause::NoQuorum, words::no_quorum(host, from, until, &quorum(from))))
}

/// It fell out of another host's view, and nobody whose journal is at hand decided to fence it.
fn lost(facts: &Facts<'_>) -> Option<(Cause, String)> {
    let (host, loss) = (facts.host, facts.loss()?);
    let writer = loss.at.writer();
    let seen = words::lost_by(loss.at, (loss.silent_ms >= SILENT_MS).then_some(loss.silent_ms));
    if let Some(alarm) = facts.alarm(AlarmCode::FencingSuspended) {
        return Some((Cause::NotFenced, line(words::not_fenced(host, &alarm.message), [Some(seen)])));
    }
    let mut later_views = facts.each::<View>().skip_while(|view| !std::ptr::eq(view.at, loss.at)).skip(1);
    let back =
        later_views.find(|view| view.at.writer() == writer && view.view.iter().any(|who| who.host == host));
    let later = facts.moments.last().copied().unwrap_or(loss.at);
    let until = back.map_or(later, |back| back.at);
    let votes = facts.settled_votes(writer, loss.at.ms, until.ms);
    if let Some(votes) = votes.filter(|votes| !votes.are_a_quorum()) {
        let ended = facts.self_fenced(writer).map(|end| end.at);
        let head = words::not_fenced_without_quorum(host, writer, &votes, ended);
        return Some((Cause::NotFenced, line(head, [Some(seen)])));
    }
    if let Some(back) = back {
        let head = words::not_fenced(host, &words::back_later(back.at.ms - loss.at.ms));
        return Some((Cause::NotFenced, line(head, [Some(seen)])));
    }
    Some((Cause::Lost, words::lost(host, &seen, writer)))
}

fn lesser(facts: &Facts<'_>) -> (Cause, String) {
    let host = facts.host;
    if let Some(request) = facts.each::<Operator>().next_back() {
        return match request.refusal {
            Some(_) => (Cause::Refused, words::refused(host, &request)),
            None => (Cause::LetReturn, words::granted(&request)),
        };
    }
    if let Some(held) = facts.each::<Withheld>().next_back() {
        return (Cause::NotFenced, words::withheld(host, &held));
    }
    if let Some(told) = kept_out(facts) {
        return told;
    }
    if let Some((before, at)) = facts.began_anew() {
        return (Cause::EndedUnsaid, words::ended_unsaid(host, before, at));
    }
    let failed_probe = facts.failed_probe();
    if let Some(failed) = failed_probe.filter(|failed| failed.until.is_none()) {
        return (Cause::Alarm, words::failed_probe(host, &failed));
    }
    let restarted = facts.events().rev().find(|(at, event)| {
        facts.own(at) && matches!(event, Event::Away(_) | Event::Started(Started { resumed: true, .. }))
    });
    if let Some((at, _)) = restarted {
        return (Cause::Restarted, words::restarted(host, at));
    }
    let alarm = facts.each::<Alarm>().next_back().map(|alarm| (alarm, facts.stands(&alarm)));
    match (alarm, failed_probe) {
        (Some((alarm, true)), _) => (Cause::Alarm, words::alarm(host, &alarm, true)),
        (_, Some(failed)) => (Cause::Alarm, words::failed_probe(host, &failed)),
        (Some((alarm, false)), None) => (Cause::Alarm, words::alarm(host, &alarm, false)),
        (None, None) => (Cause::Nothing, words::nothing(host)),
    }
}

/// An operator keeps workloads away from the host, and this journal tells no more.
fn kept_out(facts: &Facts<'_>) -> Option<(Cause, String)> {
    let at = facts.each::<AdminChange>().next()?.at;
    let ordered = |kept_out, why| Some((facts.ordered(kept_out, at)?, why));
    let drained = ordered(KeptOut::Drained, words::DRAINED);
    let (order, why) = drained.or_else(|| ordered(KeptOut::InMaintenance, words::FOR_MAINTENANCE))?;
    Some((Cause::Drained, line(words::kept_out(facts.host, order.at(), why), [Some(host_order(&order))])))
}

/// The fence that was tried before another proof came.
fn tried(facts: &Facts<'_>) -> Option<String> {
    if facts.each::<Withheld>().any(|held| held.reason == Some(WithheldReason::ShadowMode)) {
        return Some(words::shadow_mode());
    }
    facts.failures().map(|(count, last)| words::tried(count, last))
}

/// The quarantine of the host after too many fences.
fn quarantine(facts: &Facts<'_>, death: &Moment) -> Option<String> {
    let kept_off = facts.each::<Withheld>().any(|held| held.reason == Some(WithheldReason::Quarantined));
    kept_off.then(|| words::quarantined(facts.let_return(death).as_ref()))
}

/// Where its workloads went that were started after `moved_from`. Times count from `from`.
fn recovery(facts: &Facts<'_>, from: i64, moved_from: i64) -> Option<String> {
    let reached = facts.last_reached_ms() == Some(from);
    words::recovery(facts.host, &facts.moved(moved_from.min(from)), from, reached)
}

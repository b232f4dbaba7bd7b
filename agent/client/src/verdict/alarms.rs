//! What works, and needs a person all the same.

use palisade_config::{ClusterProbe, FailurePolicy};
use palisade_core::health::{NOT_A_MEMBER, ProbeVerdict as Grade};
use palisade_core::record::AlarmCode;

use super::outages::{Outage, describe_fence_delay, host_in_fence_delay, lost_site};
use super::{ClusterCondition, Problem, ProblemTopic, causes, coverage};
use crate::duration::format_duration;
use crate::status::{
    ActiveAlarm, CheckState, DesiredState, HostHealth, HostState, HostStatus, NoteState, Status,
    UnhealthyProbeStatus,
};
use crate::wording::join_with_and;

/// The name of the problem that a workload has not answered since its start begins with this.
pub const STARTING_TOPIC_PREFIX: &str = "starts ";

/// All that no outage tells already. `status` is `whole`, or a part of it.
pub(super) fn find_problems(status: &Status, whole: &Status, outages: &[Outage<'_>]) -> Vec<Problem> {
    let has = |code: AlarmCode| status.alarm(code).is_some();
    let is_told =
        |alarm: &ActiveAlarm<'_>| outages.iter().any(|outage| outage.covered_alarms.contains(alarm));
    let mut problems = Vec::new();
    for alarm in status.active_alarms().filter(|alarm| !is_told(alarm) && !is_early(alarm, whole)) {
        let probe = alarm.subject.probe.as_ref();
        if alarm.code == AlarmCode::ProbeFailed
            && status.unhealthy_probes.iter().any(|unhealthy| Some(&unhealthy.probe) == probe)
        {
            continue;
        }
        // Alarms without a known code and without a subject differ only in their words.
        let is_known = alarm.code != AlarmCode::Other || !alarm.subject.is_whole_cluster();
        let topic = if is_known {
            ProblemTopic::Alarm(alarm.code, alarm.subject.clone())
        } else {
            ProblemTopic::Other
        };
        let mut problem = Problem::with_topic(topic, alarm.message);
        problem.duration_ms = alarm.active_for_ms;
        problem.headline = part_headline(&alarm, status);
        if alarm.code == AlarmCode::SplitBrain {
            problem.condition = ClusterCondition::Down;
        }
        if alarm.code == AlarmCode::FencingDisarmed {
            problem.cluster_response =
                status.disarmed_remaining_ms.map(|left| format!("This ends in {}", format_duration(left)));
        }
        let host = alarm.subject.host.as_ref().and_then(|host| whole.host_named(host));
        problem.planned = [AlarmCode::HostDrained, AlarmCode::WorkloadUnmanaged].contains(&alarm.code)
            || (alarm.code == AlarmCode::HostInMaintenance
                && host.is_none_or(|host| host.maintenance_remaining_ms != Some(0)));
        if let Some(host) = host.filter(|_| alarm.code == AlarmCode::HostDrained) {
            name_plan(&mut problem, &host.name, whole);
        }
        problems.push(problem);
    }
    problems.extend(
        without_alarm(status, &has).into_iter().map(|(name, what)| Problem::with_topic_name(name, what)),
    );
    problems.extend(silent(status, &has));
    problems.extend(hosts(status, outages));
    // A single failed look at a probe does not count as a problem: the next one may succeed.
    let unhealthy_probes =
        status.unhealthy_probes.iter().filter(|unhealthy| unhealthy.verdict != Grade::Healthy);
    let unhealthy_probes = unhealthy_probes.filter_map(|unhealthy| up_to_date(unhealthy, whole));
    problems.extend(unhealthy_probes.map(|unhealthy| {
        Problem::with_topic(
            ProblemTopic::FailingProbe(unhealthy.probe.clone()),
            describe_unhealthy_probe(&unhealthy),
        )
    }));
    let itself = status.hosts.iter().find(|host| host.name == status.host).filter(|host| is_unhealthy(host));
    if let Some(itself) =
        itself.filter(|_| problems.is_empty() && outages.is_empty() && status.unhealthy_probes.is_empty())
    {
        // Its own probes and alarms say why. Without any of them its agent was held up.
        let what = format!("{} is degraded: its agent got too little CPU time", itself.name);
        problems.push(Problem::with_topic_name(format!("degraded {}", itself.name), what));
    }
    problems.extend(wanted(status));
    problems
}

/// What an alarm about a part means for its host. The alarm's own sentence begins with the part.
fn part_headline(alarm: &ActiveAlarm<'_>, status: &Status) -> Option<String> {
    let part = alarm.subject.host_part.as_ref()?;
    if alarm.code == AlarmCode::HostFailing {
        Some(format!("{} is about to fail ({part})", status.host))
    } else if status.host_parts.lost_redundancy.contains(part) {
        Some(format!("{} has lost redundancy ({part})", status.host))
    } else {
        None
    }
}

/// Whether the alarm is about the loss of hosts that still have time to return.
fn is_early(alarm: &ActiveAlarm<'_>, status: &Status) -> bool {
    let workload = alarm.subject.workload.as_ref().and_then(|name| status.workload_named(name));
    (alarm.code == AlarmCode::RunsNowhere
        && workload.is_some_and(|one| host_in_fence_delay(status, one).is_some()))
        || (alarm.code == AlarmCode::SiteLost
            && status.quorate
            && status.lost_site().is_some()
            && lost_site(status).is_none())
}

/// A drain of a plan ends with a later step. If the plan was ended before that, no operator has wanted the drain to last.
fn name_plan(drain: &mut Problem, host: &str, status: &Status) {
    let heads = status.notes.iter().filter(|head| head.drained_hosts.iter().any(|drained| drained == host));
    let Some((head, plan)) =
        heads.max_by_key(|head| head.time_ms).and_then(|head| Some((head, head.plan_name()?)))
    else {
        return;
    };
    if head.state == NoteState::Stopped {
        drain.planned = false;
        drain.description = format!(
            "{host} is still drained, because plan {plan} was ended half-way. If {host} works, run `palisade host undrain {host}`"
        );
    } else if head.runs_on.is_some() || head.state == NoteState::Waiting {
        drain.description =
            format!("{host} is drained by plan {plan}. `palisade plan show {plan}` shows how far that is");
    }
}

/// A probe about the cluster looks seldom, and the status has its present answer. `None`: it has nothing to add.
fn up_to_date(unhealthy: &UnhealthyProbeStatus, status: &Status) -> Option<UnhealthyProbeStatus> {
    let Some(asked) = ClusterProbe::ALL.into_iter().find(|asked| asked.label() == unhealthy.probe) else {
        return (unhealthy.reason != NOT_A_MEMBER).then(|| unhealthy.clone());
    };
    let now = status.answer_probe(asked);
    // The outage tells of a missing quorum.
    let is_told = !status.admitted
        || (asked == ClusterProbe::QuorumMargin && !status.quorate)
        || coverage::supersedes_probe(status, asked);
    let is_over = now.verdict == Grade::Healthy || unhealthy.reason == NOT_A_MEMBER;
    (!is_told && !is_over).then(|| UnhealthyProbeStatus {
        verdict: now.verdict,
        last_sample_verdict: Some(now.verdict),
        reason: now.reason,
        ..unhealthy.clone()
    })
}

/// What operators have switched off, and may forget.
fn wanted(status: &Status) -> impl Iterator<Item = Problem> {
    let planned = |name, what| Problem {
        condition: ClusterCondition::Well,
        planned: true,
        ..Problem::with_topic_name(name, what)
    };
    let stopped = status.workloads.iter().filter(|workload| workload.desired == DesiredState::Stopped);
    let (stopped, unsure): (Vec<_>, Vec<_>) =
        stopped.partition(|workload| workload.awaits_fencing_of.is_empty());
    let unsure = unsure.iter().map(|one| {
        format!("{} is to stop, but may still run on {}", one.name, join_with_and(&one.awaits_fencing_of))
    });
    let unsure = Some(unsure.collect::<Vec<_>>().join(". ")).filter(|words| !words.is_empty());
    let stopped = match stopped.iter().map(|workload| workload.name.as_str()).collect::<Vec<_>>().as_slice() {
        [] => None,
        [one] => Some(format!("{one} is stopped. To start it, run `palisade workload start {one}`")),
        several => Some(format!(
            "{} are stopped. To start one, run `palisade workload start NAME`",
            join_with_and(several)
        )),
    };
    let stopped = stopped.into_iter().chain(unsure).reduce(|sure, unsure| format!("{unsure}. {sure}"));
    let muted = status.notes.iter().find(|head| head.state == NoteState::Muted);
    let muted = muted.map(|head| planned("muted", head.summary.clone()));
    stopped.map(|what| planned("stopped", what)).into_iter().chain(muted)
}

/// States for which an agent has an alarm too, but not each release and not at once. Each has a name and a sentence.
fn without_alarm(status: &Status, has: &dyn Fn(AlarmCode) -> bool) -> Vec<(&'static str, String)> {
    let mut wrong = Vec::new();
    if !status.journal.is_writable && !has(AlarmCode::JournalFailed) {
        let error = status.journal.error.as_deref().unwrap_or("no reason given");
        wrong.push((
            "journal",
            format!("the audit log cannot be written, so this host cannot fence others: {error}"),
        ));
    }
    if let Some(left) = status.disarmed_remaining_ms.filter(|_| !has(AlarmCode::FencingDisarmed)) {
        let left = format_duration(left);
        wrong.push(("disarmed", format!(
            "fencing is disarmed for another {left}: no host is fenced automatically. To end this, run `palisade arm`"
        )));
    }
    if !has(AlarmCode::HostNotArmed) {
        wrong.extend(
            status
                .not_armed_reasons
                .iter()
                .map(|reason| ("unfit", format!("this host takes over no workloads: {reason}"))),
        );
    }
    // The forecast knows better, because a watchdog may do instead.
    if status.fence_paths.is_empty() && status.hosts.len() > 1 && status.coverage.is_none() {
        wrong.push(("devices",
            "no fence device is configured, so no host can be fenced. Add a [[device]] for each host to cluster.toml"
                .to_owned(),
        ));
    }
    if status.witness.is_silent() && !has(AlarmCode::WitnessSilent) {
        wrong.push((
            "witness",
            "the witness does not answer: check the witness, its broker and the network".to_owned(),
        ));
    }
    wrong
}

/// Workloads on this host that did not answer their last check, or have not answered since their start.
fn silent<'a>(status: &'a Status, has: &dyn Fn(AlarmCode) -> bool) -> impl Iterator<Item = Problem> + 'a {
    let is_told = has(AlarmCode::CheckFailed);
    status.workloads.iter().filter(|workload| workload.unmanaged_remaining_ms.is_none()).filter_map(
        move |workload| {
            let check = workload.check.as_ref().filter(|check| check.state != CheckState::Hangs)?;
            let name = &workload.name;
            if check.state == CheckState::Waiting {
                return Some(Problem::with_topic_name(
                    format!("{STARTING_TOPIC_PREFIX}{name}"),
                    format!("{name} has not answered yet"),
                ));
            }
            let why = check.last_failure.as_ref().filter(|_| !is_told)?;
            Some(Problem::with_topic_name(
                format!("check {name}"),
                format!("{name} did not answer its last check: {why}"),
            ))
        },
    )
}

pub(super) fn is_unhealthy(host: &HostStatus) -> bool {
    host.health.as_ref().is_some_and(|health| *health != HostHealth::Healthy)
}

/// The other hosts. A host that is not a member itself knows too little about them.
fn hosts(status: &Status, outages: &[Outage<'_>]) -> Vec<Problem> {
    let others = || {
        let others = status.hosts.iter().filter(|host| host.name != status.host && status.admitted);
        // An alarm tells of hosts in maintenance.
        others.filter(|host| host.maintenance_remaining_ms.is_none())
    };
    let is_told = |host: &&HostStatus| {
        outages.iter().any(|outage| outage.lost_hosts.contains(&host.name))
            || lost_site(status).is_some_and(|(_, site)| host.site.as_deref() == Some(site))
    };
    let missing = others().filter(|host| host.state != HostState::Member && !is_told(host)).map(|host| {
        let mut problem = match causes::planned_absence_reason(host, status) {
            Some(plan) => Problem { planned: true, ..Problem::alarm(format!("{} {plan}", host.name)) },
            None if host.fence_delay_remaining_ms.is_some() => Problem {
                reason: (!host.last_workloads.is_empty())
                    .then(|| format!("{} may still be running there", join_with_and(&host.last_workloads))),
                cluster_response: describe_fence_delay(status, host),
                ..Problem::alarm(format!("{} is unreachable, and has time to return", host.name))
            },
            None if host.is_rebooting => Problem {
                headline: Some(format!("{} is not back yet", host.name)),
                ..Problem::alarm(format!("{} is powered on, and has not joined the cluster yet", host.name))
            },
            None if host.state == HostState::Joining => Problem {
                headline: Some(format!("{} is not a member yet", host.name)),
                ..Problem::alarm(format!("{} runs, and is not admitted to the cluster yet", host.name))
            },
            None if host.state == HostState::Dead && host.has_left => {
                Problem::alarm(format!("{} has left the cluster", host.name))
            }
            None if host.state == HostState::Dead => Problem {
                headline: Some(format!("{} is off", host.name)),
                ..Problem::alarm(format!("{} is not connected, and is confirmed off", host.name))
            },
            None => Problem::alarm(format!("{} is not connected: its state is `{}`", host.name, host.state)),
        };
        // A joining host is heard all the time, so its last heartbeat does not tell how long it has waited.
        problem.duration_ms =
            if host.state == HostState::Joining { host.state_for_ms } else { host.heard_ago_ms };
        problem.topic = ProblemTopic::HostMissing(host.name.clone());
        problem
    });
    let ailing: Vec<&str> = super::unhealthy_members(status).collect();
    let ailing = match ailing.as_slice() {
        [] => None,
        [one] => Some(format!("{one} reports a problem: run `palisade status` on {one}")),
        several => {
            Some(format!("{} report problems: run `palisade status` on these hosts", join_with_and(several)))
        }
    };
    missing.chain(ailing.map(|what| Problem::with_topic_name("hosts", what))).collect()
}

fn consequence(policy: FailurePolicy) -> &'static str {
    match policy {
        FailurePolicy::Report => "",
        FailurePolicy::Drain => ". A failure of this probe drains the host",
        FailurePolicy::SelfFence => ". A failure of this probe reboots the host",
    }
}

/// The sentence about a failing probe of this host. A verdict changes only after several looks, so the last look may already be better.
pub fn describe_unhealthy_probe(unhealthy: &UnhealthyProbeStatus) -> String {
    let why = &unhealthy.reason;
    // An agent of an earlier version does not tell the last look.
    let found = match (unhealthy.verdict, unhealthy.last_sample_verdict.unwrap_or(unhealthy.verdict)) {
        (verdict, Grade::Healthy) if why.is_empty() => {
            format!("was {verdict}, and has passed its last check. It is healthy when it has passed more")
        }
        (Grade::Healthy, _) => {
            format!("not healthy at the last check, but not yet confirmed by further checks: {why}")
        }
        (verdict, last) if verdict == last => format!("{verdict}, {why}"),
        (verdict, last) => format!("{verdict}, and {last} at the last check: {why}"),
    };
    format!("probe {}: {found}{}", unhealthy.probe, consequence(unhealthy.policy))
}

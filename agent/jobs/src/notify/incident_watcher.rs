//! Turns the state of the cluster into the problems of incidents, and asks for the jobs that have to send.
//!
//! The coordinator does this for all members. The next two members look for outages too, in case its `palisade-jobs` does not run. A host
//! without a quorum does it for itself, unless a host that it reaches has a quorum (`seat`).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use palisade_client::jobs::{JobFiles, JobStatus};
use palisade_client::notices::{NOTICES_NOTE, NoticeProblem, Notices, NotifyEvent, host_note_name};
use palisade_client::status::{CoverageGapCause, HostHealth, HostState, NoteHead};
use palisade_client::verdict::{ClusterVerdict, Problem, ProblemTopic, STARTING_TOPIC_PREFIX};
use palisade_client::{Status, routes};
use palisade_config::{Cluster, NotifyChannel};
use palisade_core::record::{AlarmCode, Event, ProofBasis};
use palisade_os::time::duration_ms;
use serde::Deserialize;

use super::debounce::ProblemDebouncer;
use super::incident_note::NotifierHost;
use super::incidents::{self, ObservedProblem};
use super::{delivery_schedule, ups_incident};
use crate::agent;
use crate::time::now_ms;

/// The time between two looks, unless [`IncidentWatcher::is_idle`].
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A workload is seen down for so long before it is told, so no outage of more than 4 s is missed. Most takeovers are over by then, and the
/// lost host is told instead.
pub(super) const OUTAGE_REPORT_DELAY: Duration = Duration::from_secs(3);
/// An alarm is sent only after it has lasted this long.
const ALARM_DELAY: Duration = Duration::from_secs(30);
/// A workload that a host stops or starts, or a host that has just booted, is reported only after this time.
const UNDER_WAY: Duration = Duration::from_secs(300);
/// A new process tells the losses of this time, unless an incident has them.
const RECENT: Duration = Duration::from_secs(300);
/// How often the journal is read while the same hosts stay members.
const JOURNAL_INTERVAL: Duration = Duration::from_secs(10);
/// A host that was not heard for longer is not asked.
const HEARD_MS: u64 = 2000;
/// The key of a lost host begins with this, followed by its name and its life.
const LOST: &str = "lost ";
/// The key of a host that is not a member begins with this, followed by its name.
const MISSING: &str = "missing ";

/// The memory between two looks.
#[derive(Default)]
pub(crate) struct IncidentWatcher {
    /// Nothing is urgent until the agent has news.
    pub(crate) is_idle: bool,
    lookout: ProblemDebouncer,
    begun: Option<Instant>,
    /// The number of the next record of this host's journal.
    next: u64,
    /// The hosts on which a drill causes a fault.
    drilled: BTreeSet<String>,
    /// The losses that no incident has yet.
    losses: Vec<ObservedProblem>,
    /// The state and the life of each host, and since when they have been so.
    hosts: Option<(Vec<HostLife>, Instant)>,
    /// When the journal last had no new record.
    journal_read: Option<Instant>,
    /// The incidents of the cluster, with the head that their note had.
    shared: Option<(Option<NoteHead>, Notices)>,
}

type HostLife = (HostState, Option<String>);

#[derive(Deserialize)]
struct Records {
    entries: Vec<Line>,
}

#[derive(Deserialize)]
struct Line {
    n: u64,
    time: String,
    event: serde_json::Value,
}

impl IncidentWatcher {
    /// Returns whether a job was asked for.
    pub(crate) fn poll(&mut self, cluster: &Cluster, status: &Status) -> Result<bool, String> {
        self.is_idle = cluster.notify_channels.is_empty();
        super::end_mute(status)?;
        if cluster.notify_channels.is_empty() {
            return Ok(false);
        }
        self.read_journal(status);
        let (now, seat) = (duration_ms(self.begun.get_or_insert_with(Instant::now).elapsed()), seat(status));
        if seat.is_quorate && hand_over(&host_note_name(seat.id), status)? {
            self.shared = None;
        }
        let (note, shared) = (seat.note_name(), self.read_shared(status)?);
        let before = if seat.is_quorate { shared.clone() } else { super::read_notices(&note, status)? };
        let mut problems = seat.sender_rank().map(|rank| problems(status, rank)).unwrap_or_default();
        problems.iter_mut().for_each(|(seen, _)| incidents::adopt_existing_key(&before, seen));
        // A host that has lost its quorum does not repeat the standing alarms.
        problems.retain(|(seen, _)| {
            seat.is_quorate
                || seen.event != NotifyEvent::Alarm
                || incidents::find_open_problem(&shared, |key| key == seen.key).is_none()
        });
        let may_end = |item: &NoticeProblem| seat.can_resolve() && !is_still_away(item, status);
        let mut findings = self.lookout.poll(&problems, &before, may_end, now);
        let losses = self.losses.iter().filter(|lost| {
            !incidents::has_key(&before, &lost.key) && !incidents::has_key(&shared, &lost.key)
        });
        findings.other_problems.retain(|seen| !is_told_as_lost(seen, &before));
        findings.other_problems.splice(0..0, losses.cloned());
        findings.sees_all_problems = seat.sender_rank() == Some(0);
        let apply = |notices: &mut Notices| {
            findings.apply(notices, now_ms());
            seat.label_incidents(notices);
        };
        let mut after = before.clone();
        apply(&mut after);
        if after != before {
            super::update_notices(&note, |notices| {
                apply(notices);
                after.clone_from(notices);
                Ok(None)
            })?;
        }
        self.losses.clear();
        after.mute = shared.mute;
        let channels = if seat.sender_ids.is_empty() { &[] } else { cluster.notify_channels.as_slice() };
        let mut turns =
            self.lookout.due_channels(&after, channels, (&seat.sender_ids, seat.id), (now, now_ms()));
        turns.extend(channels.iter().filter(|channel| has_void_failure(channel, &after)));
        // A run that is under way has not noted its messages yet.
        let jobs: Vec<String> = turns
            .into_iter()
            .map(NotifyChannel::job_name)
            .filter(|job| !JobFiles(job).is_running())
            .collect();
        jobs.iter().try_for_each(|job| JobFiles(job).request_run()).map_err(|error| error.to_string())?;
        let has_read_all = self.journal_read.is_some()
            && self.hosts.as_ref().is_some_and(|(_, changed)| changed.elapsed() > JOURNAL_INTERVAL);
        let soon_ms = now_ms() + duration_ms(crate::scheduler::POLL_INTERVAL);
        let sends_soon = channels
            .iter()
            .any(|channel| delivery_schedule::due_notices(&after, channel, soon_ms).next().is_some());
        self.is_idle =
            has_read_all && !sends_soon && !self.lookout.has_pending_changes() && shows_each_outage(status);
        Ok(!jobs.is_empty())
    }

    /// Only a change of the hosts brings a record that must not wait.
    fn read_journal(&mut self, status: &Status) {
        let hosts: Vec<HostLife> =
            status.hosts.iter().map(|host| (host.state.clone(), host.incarnation.clone())).collect();
        self.hosts.take_if(|(before, _)| *before != hosts);
        let (_, changed) = self.hosts.get_or_insert((hosts, Instant::now()));
        if changed.elapsed() > JOURNAL_INTERVAL
            && self.journal_read.is_some_and(|at| at.elapsed() < JOURNAL_INTERVAL)
        {
            return;
        }
        // A journal that cannot be read has an alarm, which must still be sent.
        if let Ok(records) = agent::send(&routes::records::<Records>(self.next)) {
            records.entries.iter().for_each(|line| self.take_record(line));
            self.journal_read = records.entries.is_empty().then(Instant::now);
        }
    }

    fn read_shared(&mut self, status: &Status) -> Result<Notices, String> {
        let head = status.notes.iter().find(|head| head.name == NOTICES_NOTE).cloned();
        let known = self.shared.take().filter(|(before, _)| *before == head);
        let notices =
            known.map_or_else(|| super::read_notices(NOTICES_NOTE, status), |(_, notices)| Ok(notices))?;
        self.shared = Some((head, notices.clone()));
        Ok(notices)
    }

    /// The host that has proven a death tells it, because a lost host may be back before the next look.
    fn take_record(&mut self, line: &Line) {
        self.next = line.n.saturating_add(1);
        let Ok(event) = Event::deserialize(&line.event) else { return };
        if let Event::Job(job) = &event
            && let Some(host) = &job.fault_host
        {
            _ = if job.report.is_some() {
                self.drilled.remove(host)
            } else {
                self.drilled.insert(host.clone())
            };
        }
        let is_old = crate::time::parse(&line.time)
            .and_then(|time| time.elapsed().ok())
            .is_some_and(|age| age > RECENT);
        if let Event::Dead(dead) = &event
            && !matches!(dead.basis, Some(ProofBasis::Left { .. } | ProofBasis::ReportedByPeer { .. }))
            && !self.drilled.remove(&dead.victim.host)
            && !is_old
        {
            let (host, life) = (&dead.victim.host, &dead.victim.life);
            let more =
                format!("It is confirmed off: {}. `palisade why {host}` shows what happened", dead.evidence);
            self.losses.push(ObservedProblem::new(
                &format!("{LOST}{host} {life}"),
                NotifyEvent::HostLost,
                &format!("host {host} was lost"),
                &more,
            ));
        }
    }
}

/// Whether the next outage changes this status. A host that needs attention already has no way to signal one more problem.
fn shows_each_outage(status: &Status) -> bool {
    let elsewhere =
        status.workloads.iter().flat_map(|one| &one.busy_hosts).filter(|name| **name != status.host);
    status.quorate && elsewhere.filter_map(|name| status.host_named(name)).all(|host| !host.needs_attention)
}

/// Gives the cluster the incidents that this host has had without a quorum, so that any member can resolve them.
/// Returns whether there were any.
fn hand_over(note: &str, status: &Status) -> Result<bool, String> {
    let (own, mut taken) = (super::read_notices(note, status)?, Vec::new());
    if own.all.is_empty()
        || incidents::adopt_local_incidents(&mut super::read_notices(NOTICES_NOTE, status)?, &own, now_ms())
            .is_empty()
    {
        return Ok(false);
    }
    super::update_notices(NOTICES_NOTE, |notices| {
        taken = incidents::adopt_local_incidents(notices, &own, now_ms());
        Ok(None)
    })?;
    super::update_notices(note, |own| {
        own.all.retain(|notice| !taken.contains(&notice.number));
        Ok(None)
    })
    .map(|()| true)
}

/// Whether this host's last attempt has failed because of the service, which works again. A run with nothing to send ends that alarm.
fn has_void_failure(channel: &NotifyChannel, notices: &Notices) -> bool {
    let Some(service) = notices.services.get(&channel.name).filter(|service| !service.is_down) else {
        return false;
    };
    let record = JobFiles(&channel.job_name()).read_record().unwrap_or_default();
    record.outcome.is_some_and(|end| end.failure.is_some())
        && record.last_started_at.is_some_and(|begun| begun.unix_ms < service.recovered_at_ms)
        && delivery_schedule::due_notices(notices, channel, now_ms()).next().is_none()
}

/// Whether a host that was lost, or has shut down for its UPS, is not back yet.
fn is_still_away(item: &NoticeProblem, status: &Status) -> bool {
    let lost = item.key.strip_prefix(LOST).and_then(|rest| rest.split(' ').next());
    let mut hosts = lost
        .into_iter()
        .chain(ups_incident::shut_down_hosts(item))
        .filter_map(|name| status.host_named(name));
    hosts.any(|host| !matches!(host.state, HostState::Member | HostState::Maintenance))
}

fn seat(status: &Status) -> NotifierHost {
    let id = |name: &String| Some(status.host_named(name)?.id);
    let mut heard = status
        .hosts
        .iter()
        .filter(|host| host.name != status.host && host.heard_ago_ms.is_some_and(|ms| ms < HEARD_MS));
    let senders = if status.quorate {
        let others = status.view.iter().filter(|name| status.coordinator.as_ref() != Some(name));
        status.coordinator.iter().chain(others).filter_map(id).collect()
    } else {
        let is_alone = !heard.any(|host| agent::status_at(&host.name).is_ok_and(|there| there.quorate));
        id(&status.host).filter(|_| is_alone).into_iter().collect()
    };
    NotifierHost {
        name: status.host.clone(),
        id: id(&status.host).unwrap_or(0),
        is_quorate: status.quorate,
        sender_ids: senders,
    }
}

/// Whether it says of a host that it is missing, while an incident says that it was lost.
fn is_told_as_lost(seen: &ObservedProblem, notices: &Notices) -> bool {
    let Some(host) = seen.key.strip_prefix(MISSING) else { return false };
    let begin = format!("{LOST}{host} ");
    incidents::find_open_problem(notices, |key| key.starts_with(&begin)).is_some()
}

/// The problems of the cluster and of each member, with the ms for which each has to last. `rank` is 0 on the coordinator.
fn problems(status: &Status, rank: usize) -> Vec<(ObservedProblem, u64)> {
    let failed_probes = |name: &&String| {
        status
            .host_named(name)
            .is_some_and(|host| host.needs_attention || host.health != Some(HostHealth::Healthy))
    };
    let others = status
        .view
        .iter()
        .filter(|name| **name != status.host && status.quorate && rank == 0)
        .filter(failed_probes);
    let others: Vec<Status> = others.filter_map(|name| agent::status_at(name).ok()).collect();
    // A guest that migrates is not down. Its own host reports a guest that is paused.
    let mut known = status.clone();
    let mut hosts = status.hosts_with_guest_details();
    hosts.retain(|host| status.workloads.iter().any(|one| one.transitioning_hosts.contains(host)));
    hosts
        .iter()
        .filter_map(|name| agent::status_at(name).ok())
        .for_each(|there| known.merge_guests_from(&there));
    let elsewhere = known.workloads.iter_mut().filter(|one| one.running_host() != Some(&status.host));
    elsewhere.filter_map(|one| one.guest.as_mut()).for_each(|guest| guest.pause_reason = None);
    let of_cluster =
        ClusterVerdict::for_cluster(&known, |name| others.iter().any(|other| other.host == name));
    let verdicts = [(status, of_cluster)]
        .into_iter()
        .chain(others.iter().map(|other| (other, ClusterVerdict::for_host(other))));
    let mut all: Vec<(ObservedProblem, u64)> = ups_incident::observe_ups_shutdown(status)
        .map(|seen| (seen, duration_ms(POLL_INTERVAL) * rank as u64))
        .into_iter()
        .collect();
    for (reporter, verdict) in verdicts {
        let unplanned = verdict.problems.iter().filter(|problem| !problem.planned);
        for (seen, hold) in unplanned.map(|problem| seen(problem, reporter)) {
            if all.iter().all(|(known, _)| known.key != seen.key)
                && (rank == 0 || !seen.down_workloads.is_empty())
            {
                let has_remedy = seen.has_hint && rank == 0;
                all.push((
                    ObservedProblem { has_hint: has_remedy, ..seen },
                    duration_ms(hold) + duration_ms(POLL_INTERVAL) * rank as u64,
                ));
            }
        }
    }
    all
}

/// Whether a member has just come back, so that its copies may still catch up.
fn has_just_rebooted(status: &Status) -> bool {
    status.hosts.iter().any(|host| {
        host.state == HostState::Member
            && status.former_incarnations.contains(&host.name)
            && host.state_for_ms.is_some_and(|since| since < duration_ms(UNDER_WAY))
    })
}

/// For so long, the lack of a quorum is not told: the cable of this host may be out for a time that the cluster bears.
fn without_quorum(status: &Status) -> Duration {
    let borne =
        status.outage_tolerance.as_ref().map(|bears| Duration::from_millis(bears.one_host_cut_off_ms));
    OUTAGE_REPORT_DELAY + borne.filter(|borne| *borne > OUTAGE_REPORT_DELAY).unwrap_or_default()
}

/// Whether a failed job runs again, or has just succeeded. Its probe looks too seldom to know that.
fn may_be_mended(job: &JobStatus) -> bool {
    match job.failure {
        Some(_) => job.progress.is_some(),
        None => {
            job.warning.is_none() && job.last_success_ago_ms.is_some_and(|age| age < duration_ms(UNDER_WAY))
        }
    }
}

fn seen(problem: &Problem, status: &Status) -> (ObservedProblem, Duration) {
    // A long text is cut at its end, so the remedy comes first.
    let more = [&problem.remedy, &problem.reason].into_iter().flatten();
    // The forecast changes with each step of a failover. Such a change must not cause another message.
    let is_lasting = |one: &&Problem| !matches!(one.topic, ProblemTopic::CoverageGap(..));
    let more: Vec<&str> = more
        .chain(problem.consequences.iter().filter(is_lasting).map(|one| &one.description))
        .map(String::as_str)
        .collect();
    let (more, host, what) = (more.join(". "), &status.host, &problem.description);
    // The drill tells its result by itself.
    let is_drill = status.newest_drill().is_some_and(|drill| drill.runs_on.is_some());
    let one = |key: String, event, what: &str, hold| {
        (
            ObservedProblem {
                has_hint: problem.remedy.is_some(),
                ..ObservedProblem::new(&key, event, what, &more)
            },
            hold,
        )
    };
    let of_host = || format!("{host}: {what}");
    // Version 0.3 does not name the note of an alarm.
    let note = |code: AlarmCode, name: Option<&String>| {
        status
            .notes
            .iter()
            .find(|head| head.alarm == Some(code) && name.is_none_or(|name| head.name == *name))
    };
    match &problem.topic {
        ProblemTopic::Down(_) if !status.quorate => one(
            format!("quorum {host}"),
            NotifyEvent::WorkloadOrQuorumDown,
            what,
            if status.admitted { without_quorum(status) } else { UNDER_WAY },
        ),
        ProblemTopic::Down(names) => {
            let is_under_way = names.iter().filter_map(|name| status.workload_named(name)).all(|workload| {
                workload.is_down()
                    && workload.awaits_fencing_of.is_empty()
                    && !workload.busy_hosts.is_empty()
                    && problem.reason.is_none()
            });
            let hold = match () {
                () if is_under_way => UNDER_WAY,
                () if is_drill => ALARM_DELAY,
                () => OUTAGE_REPORT_DELAY,
            };
            let (seen, hold) = one(
                incidents::workload_down_key(&names.join(" ")),
                NotifyEvent::WorkloadOrQuorumDown,
                what,
                hold,
            );
            (ObservedProblem { down_workloads: names.clone(), ..seen }, hold)
        }
        ProblemTopic::Alarm(code @ AlarmCode::PlanWaits, about) => {
            // Each question and each halt is a version of its own.
            let key = note(*code, about.plan_or_drill.as_ref())
                .map(|head| format!("{} {}", head.name, head.version));
            one(format!("waits {}", key.unwrap_or_default()), NotifyEvent::Plan, what, Duration::ZERO)
        }
        ProblemTopic::Alarm(code @ AlarmCode::DrillFailed, about) => one(
            format!("failed {}", note(*code, about.plan_or_drill.as_ref()).map_or("", |head| &head.name)),
            NotifyEvent::Drill,
            what,
            Duration::ZERO,
        ),
        // Both hosts have this alarm.
        ProblemTopic::Alarm(code @ AlarmCode::SplitBrain, about) => one(
            format!("{} {}", code.stored_key(), about.workload.as_deref().unwrap_or_default()),
            NotifyEvent::WorkloadOrQuorumDown,
            what,
            Duration::ZERO,
        ),
        ProblemTopic::Alarm(code, about) => {
            let about = [
                &about.site,
                &about.host,
                &about.workload,
                &about.device,
                &about.probe,
                &about.storage,
                &about.host_part,
            ];
            let about: Vec<&str> = about.into_iter().flatten().map(String::as_str).collect();
            let hold = if *code == AlarmCode::ReplicaMissing && has_just_rebooted(status) {
                UNDER_WAY
            } else {
                ALARM_DELAY
            };
            one(format!("{} {}", code.stored_key(), about.join(" ")), NotifyEvent::Alarm, &of_host(), hold)
        }
        // A server needs minutes to boot.
        ProblemTopic::HostMissing(name) => one(
            format!("{MISSING}{name}"),
            NotifyEvent::Alarm,
            what,
            if is_drill { UNDER_WAY * 3 } else { ALARM_DELAY },
        ),
        ProblemTopic::FailingProbe(name) => {
            let hold = match () {
                () if is_drill => UNDER_WAY * 3,
                () if status.jobs.iter().any(|job| job.name == *name && may_be_mended(job)) => UNDER_WAY,
                () => ALARM_DELAY,
            };
            one(format!("probe {host} {name}"), NotifyEvent::Alarm, &of_host(), hold)
        }
        ProblemTopic::CoverageGap(cause, workloads) => {
            let hold = match () {
                // The budget is spent after each fence, which has been told.
                () if *cause == CoverageGapCause::FenceBudgetSpent || is_drill => UNDER_WAY * 3,
                () if has_just_rebooted(status) => UNDER_WAY,
                () => ALARM_DELAY,
            };
            let first = workloads.first().map_or("", String::as_str);
            one(format!("uncovered {} {first}", serde_json::json!(cause)), NotifyEvent::Alarm, what, hold)
        }
        // The start has a time limit, after which the workload is down.
        ProblemTopic::NamedState(name) if name.starts_with(STARTING_TOPIC_PREFIX) => {
            one(format!("state {name}"), NotifyEvent::Alarm, &of_host(), UNDER_WAY)
        }
        ProblemTopic::NamedState(name) => {
            one(format!("state {name}"), NotifyEvent::Alarm, &of_host(), ALARM_DELAY)
        }
        ProblemTopic::Other => one(format!("other {host}"), NotifyEvent::Alarm, &of_host(), ALARM_DELAY),
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::record::AlarmSubject;

    use super::*;

    #[test]
    fn only_another_host_that_needs_attention_can_hide_the_outage_of_its_workload() {
        use palisade_client::status::{HostStatus, WorkloadStatus};
        for (on, needs_attention, is_shown) in [("a", true, true), ("b", false, true), ("b", true, false)] {
            let host =
                |name: &str| HostStatus { name: name.to_owned(), needs_attention, ..HostStatus::default() };
            let status = Status {
                host: "a".to_owned(),
                quorate: true,
                hosts: vec![host("a"), host("b")],
                workloads: vec![WorkloadStatus {
                    busy_hosts: vec![on.to_owned()],
                    ..WorkloadStatus::default()
                }],
                ..Status::default()
            };
            assert_eq!(shows_each_outage(&status), is_shown, "on {on}");
        }
    }

    #[test]
    fn the_failure_of_a_job_is_not_sent_right_after_its_repair() {
        let problem = Problem {
            topic: ProblemTopic::FailingProbe("backup-shop".to_owned()),
            ..Problem::alarm("failed")
        };
        for (name, has_failed, succeeded_ms, hold) in [
            ("backup-shop", false, 17_000, UNDER_WAY),
            ("backup-shop", true, 17_000, ALARM_DELAY),
            ("backup-shop", false, 86_400_000, ALARM_DELAY),
            ("backup-wiki", false, 17_000, ALARM_DELAY),
        ] {
            let job = JobStatus {
                name: name.to_owned(),
                failure: has_failed.then(|| "the repository does not exist".to_owned()),
                last_success_ago_ms: Some(succeeded_ms),
                ..JobStatus::default()
            };
            let status = Status { jobs: vec![job], ..Status::default() };
            assert_eq!(seen(&problem, &status).1, hold, "{:?}", status.jobs);
        }
    }

    #[test]
    fn a_split_brain_is_sent_at_once_and_once_for_both_hosts() {
        let [of_a, of_b] = ["a", "b"].map(|host| {
            let mut status = Status { host: host.to_owned(), quorate: true, ..Status::default() };
            let about = AlarmSubject {
                host: Some(host.to_owned()),
                workload: Some("db".to_owned()),
                ..AlarmSubject::default()
            };
            status.add_alarm_about(AlarmCode::SplitBrain, about, "split brain".to_owned());
            let (seen, hold) = seen(ClusterVerdict::from_status(&status).problems.first().unwrap(), &status);
            (seen.key, seen.event, hold)
        });
        assert_eq!((&of_a.0, of_a.1, of_a.2), (&of_b.0, NotifyEvent::WorkloadOrQuorumDown, Duration::ZERO));
    }
}

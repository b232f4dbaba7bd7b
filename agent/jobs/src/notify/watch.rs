//! Turns the state of the cluster into the problems of incidents, and asks for the jobs that have to send.
//!
//! The coordinator does this for all members. A host without a quorum does it for itself, unless a host that it reaches has a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use palisade_client::jobs::JobFiles;
use palisade_client::notices::{Item, NOTICES, Notices, NotifyEvent};
use palisade_client::status::{HostHealth, HostState};
use palisade_client::verdict::{Problem, Topic, Verdict};
use palisade_client::{Status, routes};
use palisade_core::config::Cluster;
use palisade_core::record::{AlarmCode, Basis, Event};
use serde::Deserialize;

use super::incidents::{self, Seen};
use crate::time::now_ms;
use crate::{agent, notes};

/// A workload is down for so long before it is told. Most takeovers are over by then, and the lost host is told instead.
const DOWN: Duration = Duration::from_secs(4);
/// The same for an alarm.
const ALARM: Duration = Duration::from_secs(30);
/// The same for a workload that a host stops or starts, and for a host that has just booted.
const UNDER_WAY: Duration = Duration::from_secs(300);
/// A problem is over when it was not seen for so long.
const OVER: Duration = Duration::from_secs(10);
/// A new process tells the losses of this time, unless an incident has them.
const RECENT: Duration = Duration::from_secs(300);
/// A host that was not heard for longer is not asked.
const HEARD_MS: u64 = 2000;
/// The key of a lost host begins with this, followed by its name and its life.
const LOST: &str = "lost ";
/// The key of a host that is not a member begins with this, followed by its name.
const MISSING: &str = "missing ";

/// The memory between two looks.
#[derive(Default)]
pub(crate) struct Watch {
    /// Since when each present problem has been seen.
    seen: BTreeMap<String, Instant>,
    /// Since when each problem of an incident has not been seen.
    missed: BTreeMap<String, Instant>,
    /// The number of the next record of this host's journal.
    next: u64,
    /// The hosts on which a drill causes a fault.
    drilled: BTreeSet<String>,
    /// The losses that no incident has yet.
    losses: Vec<Seen>,
}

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

impl Watch {
    pub(crate) fn look(&mut self, cluster: &Cluster, status: &Status) -> Result<(), String> {
        if cluster.channels.is_empty() {
            return Ok(());
        }
        // A journal that cannot be read has an alarm, which must still be sent.
        if let Ok(records) = agent::send(&routes::records::<Records>(self.next)) {
            records.entries.iter().for_each(|line| self.take_record(line));
        }
        let sends = sends(status);
        let mut problems = if sends { problems(status) } else { Vec::new() };
        let (now, before) = (Instant::now(), notes::read::<Notices>(NOTICES)?.unwrap_or_default());
        problems.iter_mut().for_each(|(seen, _)| incidents::recognise(&before, seen));
        self.seen.retain(|key, _| problems.iter().any(|(seen, _)| seen.key == *key));
        let mut lasting = Vec::new();
        for (seen, hold) in &problems {
            if now - *self.seen.entry(seen.key.clone()).or_insert(now) >= *hold {
                lasting.push(seen);
            }
        }
        // A host without a quorum does not know what has become of the other problems.
        let items = before.all.iter().flat_map(|notice| &notice.items).filter(|_| sends && status.quorate);
        let missed: Vec<&Item> = items.filter(|item| !item.is_over && !self.lasts(item, status)).collect();
        self.missed = missed
            .iter()
            .map(|item| (item.key.clone(), self.missed.get(&item.key).copied().unwrap_or(now)))
            .collect();

        let apply = |notices: &mut Notices| {
            for lost in
                self.losses.iter().filter(|lost| !incidents::has(notices, &lost.key)).collect::<Vec<_>>()
            {
                incidents::add(notices, lost, now_ms());
            }
            for seen in lasting.iter().filter(|seen| !is_told_as_lost(seen, notices)).collect::<Vec<_>>() {
                incidents::add(notices, seen, now_ms());
            }
            incidents::end(
                notices,
                |item| self.missed.get(&item.key).is_some_and(|since| now - *since >= OVER),
                now_ms(),
            );
        };
        let mut after = before.clone();
        apply(&mut after);
        if after != before {
            super::change(|notices| {
                apply(notices);
                after.clone_from(notices);
                Ok(None)
            })?;
        }
        self.losses.clear();
        for channel in cluster.channels.iter().filter(|_| sends) {
            let job = channel.job();
            // A run that is under way has not noted its messages yet.
            if after.all.iter().any(|notice| incidents::is_due(notice, channel, now_ms()))
                && !JobFiles(&job).runs()
            {
                JobFiles(&job).ask().map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    fn lasts(&self, item: &Item, status: &Status) -> bool {
        let lost = item.key.strip_prefix(LOST).and_then(|rest| status.host_named(rest.split(' ').next()?));
        self.seen.contains_key(&item.key)
            || lost.is_some_and(|host| !matches!(host.state, HostState::Member | HostState::Maintenance))
    }

    /// The host that has proven a death tells it, because a lost host may be back before the next look.
    fn take_record(&mut self, line: &Line) {
        self.next = line.n.saturating_add(1);
        let Ok(event) = Event::deserialize(&line.event) else { return };
        if let Event::Job(job) = &event
            && let Some(host) = &job.host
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
            && !matches!(dead.basis, Some(Basis::Left { .. } | Basis::Told { .. }))
            && !self.drilled.remove(&dead.victim.host)
            && !is_old
        {
            let (host, life) = (&dead.victim.host, &dead.victim.life);
            let more =
                format!("It is proven dead: {}. `palisade why {host}` shows what happened", dead.evidence);
            self.losses.push(Seen::new(
                &format!("{LOST}{host} {life}"),
                NotifyEvent::Lost,
                &format!("host {host} was lost"),
                &more,
            ));
        }
    }
}

fn sends(status: &Status) -> bool {
    if status.quorate {
        return status.coordinator.as_ref() == Some(&status.host);
    }
    let mut heard = status
        .hosts
        .iter()
        .filter(|host| host.name != status.host && host.heard_ms.is_some_and(|ms| ms < HEARD_MS));
    !heard.any(|host| agent::status_at(&host.name).is_ok_and(|there| there.quorate))
}

/// Whether it says of a host that it is missing, while an incident says that it was lost.
fn is_told_as_lost(seen: &Seen, notices: &Notices) -> bool {
    let Some(host) = seen.key.strip_prefix(MISSING) else { return false };
    let begin = format!("{LOST}{host} ");
    notices
        .all
        .iter()
        .flat_map(|notice| &notice.items)
        .any(|item| !item.is_over && item.key.starts_with(&begin))
}

/// The problems of the cluster and of each member, with the time for which each has to last.
fn problems(status: &Status) -> Vec<(Seen, Duration)> {
    let failed_probes = |name: &&String| {
        status
            .host_named(name)
            .is_some_and(|host| host.needs_attention || host.health != Some(HostHealth::Healthy))
    };
    let others =
        status.view.iter().filter(|name| **name != status.host && status.quorate).filter(failed_probes);
    let others: Vec<Status> = others.filter_map(|name| agent::status_at(name).ok()).collect();
    // A guest that migrates is not down. Its own host reports a guest that is paused.
    let mut known = status.clone();
    let hosts = status.hosts_with_news_of_guests();
    hosts.iter().filter_map(|name| agent::status_at(name).ok()).for_each(|there| known.add_guests_of(&there));
    let elsewhere = known.workloads.iter_mut().filter(|one| one.runs_on() != Some(&status.host));
    elsewhere.filter_map(|one| one.guest.as_mut()).for_each(|guest| guest.paused = None);
    let of_cluster = Verdict::of_cluster(&known, |name| others.iter().any(|other| other.host == name));
    let verdicts =
        [(status, of_cluster)].into_iter().chain(others.iter().map(|other| (other, Verdict::of_host(other))));
    let mut all: Vec<(Seen, Duration)> = Vec::new();
    for (reporter, verdict) in verdicts {
        for found in verdict
            .problems
            .iter()
            .filter(|problem| !problem.is_planned())
            .flat_map(|problem| seen(problem, reporter))
        {
            if all.iter().all(|(known, _)| known.key != found.0.key) {
                all.push(found);
            }
        }
    }
    all
}

fn seen(problem: &Problem, status: &Status) -> Vec<(Seen, Duration)> {
    let more: Vec<&str> = [&problem.why, &problem.remedy].into_iter().flatten().map(String::as_str).collect();
    let (more, host, what) = (more.join(". "), &status.host, &problem.what);
    // The drill tells its result by itself.
    let is_drill = status.newest_drill().is_some_and(|drill| drill.runs_on.is_some());
    let one = |key: String, event, what: &str, hold| {
        (Seen { has_remedy: problem.remedy.is_some(), ..Seen::new(&key, event, what, &more) }, hold)
    };
    let of_host = || format!("{host}: {what}");
    // The alarm of a note is its summary.
    let note = status.notes.iter().find(|head| head.summary == *what);
    vec![match &problem.topic {
        Topic::Down(names) => {
            let down = |name: &String| match status.workload_named(name).filter(|_| status.quorate) {
                Some(workload) => {
                    let is_under_way = workload.is_down()
                        && workload.waits_for.is_empty()
                        && !workload.on.is_empty()
                        && problem.why.is_none();
                    let hold = if is_under_way {
                        UNDER_WAY
                    } else if is_drill {
                        ALARM
                    } else {
                        DOWN
                    };
                    let what = if names.len() == 1 { what.clone() } else { format!("{name} is down") };
                    one(format!("down {name}"), NotifyEvent::Down, &what, hold)
                }
                None => one(
                    format!("quorum {host}"),
                    NotifyEvent::Down,
                    what,
                    if status.admitted { DOWN } else { UNDER_WAY },
                ),
            };
            return names.iter().map(down).collect();
        }
        Topic::Alarm(AlarmCode::PlanWaits, _) => {
            // Each question and each halt is a version of its own.
            let key = note.map(|head| format!("{} {}", head.name, head.version));
            one(format!("waits {}", key.unwrap_or_default()), NotifyEvent::Plan, what, Duration::ZERO)
        }
        Topic::Alarm(AlarmCode::DrillFailed, _) => one(
            format!("failed {}", note.map_or("", |head| &head.name)),
            NotifyEvent::Drill,
            what,
            Duration::ZERO,
        ),
        Topic::Alarm(code, about) => {
            let about =
                [&about.site, &about.host, &about.workload, &about.device, &about.probe, &about.storage];
            let about: Vec<&str> = about.into_iter().flatten().map(String::as_str).collect();
            one(format!("{} {}", code.key(), about.join(" ")), NotifyEvent::Alarm, &of_host(), ALARM)
        }
        // A server needs minutes to boot.
        Topic::Missing(name) => one(
            format!("{MISSING}{name}"),
            NotifyEvent::Alarm,
            what,
            if is_drill { UNDER_WAY * 3 } else { ALARM },
        ),
        Topic::Probe(name) => one(
            format!("probe {host} {name}"),
            NotifyEvent::Alarm,
            &of_host(),
            if is_drill { UNDER_WAY * 3 } else { ALARM },
        ),
        Topic::Named(name) => one(format!("state {name}"), NotifyEvent::Alarm, &of_host(), ALARM),
        Topic::Other => one(format!("other {host}"), NotifyEvent::Alarm, &of_host(), ALARM),
    }]
}

//! Why something happened to a workload: its last change, the order or the fault behind that, and where the workload runs now.
//!
//! A change that follows from the end of a host is told together with what happened to the host. Where the journals at hand do not tell the
//! reason, the answer says so.

mod changes;
mod copies;
mod course;
mod reason;

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeSet;

use palisade_core::record::{Alarm, AlarmCleared, Desired, Operator};

use super::extent::{self, Incident};
use super::fact::{Fact, HostOrder};
use super::words::headline::line;
use super::words::workload as words;
use super::words::{asked, host_order};
use super::{Account, Cause, Moment, Names, told};
use changes::Change;
pub(super) use course::{Course, Now};
use reason::Reason;

/// The records in which changes of workloads are looked for.
pub(super) struct Search<'a> {
    all: &'a [Moment],
    names: &'a Names,
    /// What happened to each host. It is looked for once, and only if a workload changed because of that.
    hosts: OnceCell<Vec<Incident>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(all: &'a [Moment], names: &'a Names) -> Self {
        Self { all, names, hosts: OnceCell::new() }
    }

    /// The last change of the workload. `None`: no record is about it.
    pub(super) fn last(&self, name: &str) -> Option<Account> {
        let changes = changes::find(self.all, name);
        let last = changes.iter().rfind(|change| change.grave).or(changes.last())?;
        self.account(last, name, true)
    }

    /// The place of the first record of the last change in which something was done with the workload.
    pub(super) fn last_began(&self, name: &str) -> Option<usize> {
        changes::find(self.all, name).iter().rfind(|change| change.grave).map(Change::began)
    }

    /// The change to which the record at this place belongs.
    pub(super) fn around(&self, at: usize, name: &str) -> Option<Account> {
        let changes = changes::find(self.all, name);
        let change = changes.iter().find(|change| change.moments.contains(&at))?;
        self.account(change, name, false)
    }

    /// The newest changes of all workloads with the places of their first records, at most `most` of each workload. A change that follows
    /// from what happened to a host is told with the host.
    pub(super) fn newest(&self, most: usize, only_unplanned: bool) -> Vec<(usize, Account)> {
        let mut newest = Vec::new();
        for name in &workloads(self.all) {
            let changes = changes::find(self.all, name);
            let own = changes
                .iter()
                .rev()
                .filter(|change| change.grave && self.is_own(change, name, only_unplanned));
            newest.extend(
                own.take(most)
                    .filter_map(|change| Some((change.began(), self.account(change, name, false)?))),
            );
        }
        newest
    }

    /// What keeps the workload from running, if something does.
    fn is_down(&self, name: &str) -> Option<String> {
        let changes = changes::find(self.all, name);
        let course = Course::of(self.all, changes.iter().rfind(|change| change.grave)?, name)?;
        if let Now::Down(alarm) = course.now() { Some(alarm.message.clone()) } else { None }
    }

    fn is_own(&self, change: &Change, name: &str, only_unplanned: bool) -> bool {
        Course::of(self.all, change, name).is_some_and(|course| match course.reason(self) {
            Reason::Order(_) | Reason::Wanted(_) | Reason::ByHand => !only_unplanned,
            Reason::Failed { .. } | Reason::Alarm { host: None, .. } => true,
            Reason::GivenAway { .. } | Reason::Alarm { .. } | Reason::Host(_) | Reason::Unknown { .. } => {
                false
            }
        })
    }

    /// What happened to hosts, the newest first.
    fn hosts(&self) -> impl Iterator<Item = &Incident> {
        let find = || {
            let mut hosts = extent::hosts(self.all);
            hosts.extend(self.names.hosts.iter().cloned());
            let found = hosts.iter().flat_map(|host| extent::find(self.all, host, self.names));
            let mut found: Vec<Incident> = found.filter(|incident| incident.grave).collect();
            found.sort_by_key(|incident| Reverse(incident.began));
            found
        };
        self.hosts.get_or_init(find).iter()
    }

    /// `is_last`: what has happened to its host since then is told, too.
    fn account(&self, change: &Change, name: &str, is_last: bool) -> Option<Account> {
        let course = Course::of(self.all, change, name)?;
        let reason = course.reason(self);
        let (mut cause, mut headline) = tell(&course, &reason);
        let mut moments = change.moments.clone();
        let since = course.since(self).filter(|_| is_last);
        if let Some(since) = &since {
            cause = since.cause;
            headline = words::sentences([&words::ran(&course), &since.headline]);
        }
        let host = match since.as_ref().or(reason.host()) {
            Some(behind) => {
                // The other workloads of the host say nothing about this one.
                let is_its = |at: &&usize| {
                    self.all.get(**at).and_then(workload_of).is_none_or(|workload| workload == name)
                };
                moments.extend(behind.incident.moments.iter().filter(is_its));
                behind.incident.host.clone()
            }
            None => course.host().to_owned(),
        };
        if is_last {
            let copies = copies::since(self.all, name, change.began());
            moments.extend(copies.iter().map(|(at, _)| *at));
            let left_out = copies::left_out(&copies);
            let left_out: Vec<String> = left_out.iter().map(words::left_out).collect();
            let loss = copies::loss(self.all, name, change.began());
            moments.extend(loss.iter().map(|(at, _)| *at));
            let loss = loss.map(|(_, loss)| words::loss(&loss));
            headline = words::sentences([&headline].into_iter().chain(&loss).chain(&left_out));
        }
        let order = reason.order();
        moments.extend(
            self.all.iter().position(|moment| order.is_some_and(|order| std::ptr::eq(moment, order))),
        );
        moments.sort_unstable();
        moments.dedup();
        let began = moments.first().copied().unwrap_or(0);
        let workload = Some(name.to_owned());
        let (grave, goes_on) = (change.grave, false);
        let incident = Incident { host, life: None, grave, moments, began, goes_on, workload };
        let is_open =
            since.map_or_else(|| reason.is_open() || course.is_open(), |since| since.cause.is_open());
        Some(Account { is_open, ..told(self.all, &incident, self.names, |_| (cause, headline)) })
    }
}

/// Every workload that a record is about.
pub fn workloads(all: &[Moment]) -> BTreeSet<String> {
    let stopped = all.iter().filter_map(Fact::<Desired>::of).flat_map(|one| &one.record.stopped);
    let stopped = stopped.map(|workload| workload.name.as_str());
    let workloads: BTreeSet<&str> = all.iter().filter_map(workload_of).chain(stopped).collect();
    workloads.into_iter().map(str::to_owned).collect()
}

/// The workload that a record is about.
pub(super) fn workload_of(moment: &Moment) -> Option<&str> {
    let event = moment.event.as_ref()?;
    let about = || {
        let order = event.as_kind().map(|order: &Operator| &order.subject);
        let alarm = event.as_kind().map(|alarm: &Alarm| &alarm.subject);
        let cleared = event.as_kind().map(|cleared: &AlarmCleared| &cleared.subject);
        order.or(alarm).or(cleared)?.workload.as_deref()
    };
    event.workload().map(|workload| workload.name.as_str()).or_else(about)
}

/// What happened, why, and where the workload is now.
fn tell(course: &Course<'_>, reason: &Reason<'_>) -> (Cause, String) {
    let now = course.now();
    let mut since = course.first;
    let (cause, head) = match reason {
        Reason::Order(order) if order.refusal.is_some() => {
            return (Cause::Refused, words::refused(course.name, order));
        }
        Reason::Order(order) => (Cause::Ordered, words::because(course, &now, &asked(order))),
        Reason::Wanted(wanted) => {
            (Cause::Ordered, words::because(course, &now, &words::wanted(wanted, &now)))
        }
        Reason::Failed { count, last } => {
            // A start that has failed does not end the outage.
            since = course
                .failures()
                .rfind(|one| one.last_healthy_ago_ms.is_some())
                .map_or(last.at, |one| one.at);
            (Cause::WorkloadFailed, words::failed(course.name, *count, last))
        }
        Reason::ByHand => return (Cause::Ordered, words::by_hand(course, &now)),
        Reason::GivenAway { why, order } => {
            let why = match order {
                Some(HostOrder::Order(order)) => &asked(order),
                Some(HostOrder::Reported(_)) | None => why,
            };
            (Cause::GivenAway, words::because(course, &now, why))
        }
        Reason::Alarm { alarm, host, lacks } => {
            let host = host.iter().map(|host| &host.headline);
            return (
                Cause::Waits,
                words::sentences([&words::alarm(alarm)].into_iter().chain(host).chain(lacks)),
            );
        }
        Reason::Host(host) => {
            let at = if let Now::Runs { on, .. } = now { on } else { since };
            return (host.cause, words::sentences([&words::began(course, &now, at), &host.headline]));
        }
        Reason::Unknown { first } => (Cause::Started, words::unexplained(course, &now, *first)),
    };
    // After an order, the workload may have failed where it was to run.
    let failures =
        || Some(words::failed(course.name, course.failures().count(), &course.failures().next_back()?));
    let failures = (cause != Cause::WorkloadFailed).then(failures).flatten();
    let reported = if let Reason::GivenAway { order: Some(order @ HostOrder::Reported(_)), .. } = reason {
        Some(host_order(order))
    } else {
        None
    };
    (cause, line(head, [reported, failures, words::now(course, &now, since)]))
}

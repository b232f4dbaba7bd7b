//! Why something happened to a host: its last incident, found among the records of one or more journals and put in causal order,
//! the cause first, and what was not done last.
//!
//! Decides which records belong to an incident, what to call it, and which of its steps say most. Never: reads a file or a clock
//! (the records come as an argument), or claims what no record says: where the journals at hand do not tell, it says whose would.

mod cause;
mod clocks;
mod extent;
mod fact;
mod facts;
#[cfg(test)]
mod golden;
mod moment;
pub mod outages;
mod places;
mod records;
mod site;
mod step;
pub mod story;
#[cfg(test)]
pub(crate) mod tests;
mod undone;
mod untyped;
pub mod words;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use palisade_core::record::Operator;
use serde::Serialize;

use crate::Line;
use extent::Incident;
use fact::Fact;
use facts::Facts;
use words::headline;
use workload::{Search, workload_of};

pub use cause::Cause;
pub(crate) use extent::ANY_LIFE;
pub use extent::hosts;
pub(crate) use facts::OUTAGE_MS;
pub use moment::{Moment, event, merge};
pub use site::of_site;
pub use step::Step;
pub use workload::workloads;

/// The names from the configuration; empty if it cannot be read.
#[derive(Clone, Debug, Default)]
pub struct Names {
    /// Which host each device fences.
    pub devices: BTreeMap<String, String>,
    /// Every host.
    pub hosts: Vec<String>,
    /// The site of each host, if the hosts have any.
    pub sites: BTreeMap<String, String>,
    /// Every workload, with what it needs.
    pub workloads: BTreeMap<String, Needs>,
}

/// What a workload needs to run.
#[derive(Clone, Debug, Default)]
pub struct Needs {
    /// The hosts that may run it.
    pub hosts: Vec<String>,
    /// Its storages.
    pub storages: Vec<String>,
    /// The workloads that have to run before it.
    pub workloads: Vec<String>,
}

/// One incident, told.
#[derive(Clone, Debug, Serialize)]
pub struct Account {
    /// The host. If the question was about a site, the first of its hosts.
    pub host: String,
    /// The site, if the question was about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The workload, if the question was about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// Which of its lives, where a record says so.
    pub life: Option<String>,
    /// The kind of incident.
    pub cause: Cause,
    /// One sentence: what happened, why, by whom, and what followed.
    pub headline: String,
    /// When the first record of it was written (wall clock, RFC 3339); `None` if there is none.
    pub since: Option<String>,
    /// Whose journals tell of it.
    pub told_by: Vec<String>,
    /// The time line, oldest first.
    pub steps: Vec<Step>,
    /// The actions that were not done, and why.
    pub not_done: Vec<String>,
    /// Places among the moments, oldest first.
    #[serde(skip)]
    pub moments: Vec<usize>,
    /// The workloads that the host has lost by this, each with the host that has taken it over. `None`: no record tells that it runs.
    #[serde(skip)]
    pub moved: BTreeMap<String, Option<String>>,
    /// Whether the journal of another host may say more: who gave the order, why, or what followed.
    #[serde(skip)]
    pub is_open: bool,
}

/// The last incident of `host` in which something happened to it; else the last lesser one (a restart, a refusal, an alarm); else
/// the account of nothing.
pub fn of_host(moments: &[Moment], host: &str, names: &Names) -> Account {
    let found = extent::find(moments, host, names);
    let last = found.iter().rev().find(|incident| incident.grave).or(found.last());
    last.map_or_else(|| nothing(moments, host), |incident| account(moments, incident, names))
}

/// The first record of the last incident in which something happened to this host, to the hosts of this site, or to this workload.
pub fn last_began<'a>(moments: &'a [Moment], name: &str, names: &Names) -> Option<&'a Line> {
    let of_host = |host: &str| {
        let last = extent::find(moments, host, names).into_iter().rfind(|incident| incident.grave)?;
        last.moments.into_iter().min()
    };
    let of_site =
        || names.sites.iter().filter(|(_, site)| *site == name).filter_map(|(host, _)| of_host(host)).max();
    let began = if names.hosts.iter().any(|host| host == name) {
        of_host(name)
    } else {
        of_host(name).or_else(|| Search::new(moments, names).last_began(name)).or_else(of_site)
    };
    Some(&moments.get(began?)?.entry)
}

/// The incident to which the record number `n` belongs, of the journal of `writer` if several are at hand. `None`: there is no
/// such record. A record that belongs to none is told alone.
pub fn of_record(moments: &[Moment], n: u64, writer: Option<&str>, names: &Names) -> Option<Account> {
    let is_it = |moment: &Moment| moment.entry.n == n && writer.is_none_or(|host| moment.entry.host == host);
    moments.iter().position(is_it).and_then(|at| around(moments, at, names))
}

/// The last thing that happened to this workload. `None`: neither a record nor the configuration names it.
pub fn of_workload(moments: &[Moment], name: &str, names: &Names) -> Option<Account> {
    let unmentioned = || names.workloads.get(name).map(|needs| unmentioned(moments, name, needs, names));
    Search::new(moments, names).last(name).or_else(unmentioned)
}

fn around(moments: &[Moment], at: usize, names: &Names) -> Option<Account> {
    let moment = moments.get(at)?;
    let of_workload = workload_of(moment).and_then(|name| Search::new(moments, names).around(at, name));
    if of_workload.is_some() {
        return of_workload;
    }
    let mut hosts: Vec<&str> = moment.event.as_ref().map(|event| event.hosts()).unwrap_or_default();
    hosts.extend(Fact::<Operator>::of(moment).and_then(|order| order.record.subject.host.as_deref()));
    hosts.push(&moment.entry.host);
    hosts.extend(names.hosts.iter().map(String::as_str));
    let of_it = hosts.iter().find_map(|host| {
        let found = extent::find(moments, host, names);
        found.into_iter().rev().find(|incident| incident.moments.contains(&at))
    });
    Some(match of_it {
        Some(incident) => account(moments, &incident, names),
        None => alone(moment, at),
    })
}

/// The newest incidents in which something happened to a host or a workload, at most `most`, by their beginning.
pub fn newest(moments: &[Moment], names: &Names, most: usize) -> Vec<Account> {
    newest_of(moments, names, most, false)
}

/// The newest incidents without planned work, however much of it there was since.
pub fn newest_unplanned(moments: &[Moment], names: &Names, most: usize) -> Vec<Account> {
    newest_of(moments, names, most, true)
}

fn newest_of(moments: &[Moment], names: &Names, most: usize, only_unplanned: bool) -> Vec<Account> {
    let mut hosts = extent::hosts(moments);
    hosts.extend(names.hosts.iter().cloned());
    let mut found: Vec<Incident> = hosts.iter().flat_map(|host| extent::find(moments, host, names)).collect();
    found.retain(|incident| incident.grave && !incident.is_seen_only_by_victims(moments));
    found.sort_by_key(|incident| incident.began);
    let hosts = found.iter().rev().map(|incident| (incident.began, account(moments, incident, names)));
    let hosts = hosts.filter(|(_, account)| !only_unplanned || !account.cause.is_planned()).take(most);
    let mut newest: Vec<(usize, Account)> = hosts.collect();
    newest.reverse();
    newest.extend(Search::new(moments, names).newest(most, only_unplanned));
    newest.sort_by_key(|(began, _)| *began);
    let older = newest.len().saturating_sub(most);
    newest.into_iter().skip(older).map(|(_, account)| account).collect()
}

fn account(moments: &[Moment], incident: &Incident, names: &Names) -> Account {
    let mut facts = Facts::of(moments, incident, names);
    facts.end_with_failover();
    let account = of_facts(&facts, incident, cause::tell(&facts));
    // Only the host itself tells of its quorum, so its records also name its workloads.
    let moved = facts
        .displaced()
        .iter()
        .filter(|one| account.cause != Cause::NoQuorum || facts.knows_place_of(one.workload))
        .map(|one| (one.workload.to_owned(), one.runs.map(|_| one.on.to_owned())))
        .collect();
    Account { moved, ..account }
}

/// The account of an incident that `tell` names.
fn told(
    moments: &[Moment],
    incident: &Incident,
    names: &Names,
    tell: impl FnOnce(&Facts<'_>) -> (Cause, String),
) -> Account {
    let facts = Facts::of(moments, incident, names);
    of_facts(&facts, incident, tell(&facts))
}

fn of_facts(facts: &Facts<'_>, incident: &Incident, (cause, headline): (Cause, String)) -> Account {
    let first = facts.moments.first();
    let mut told_by: Vec<String> = facts.moments.iter().map(|moment| moment.entry.host.clone()).collect();
    told_by.sort();
    told_by.dedup();
    Account {
        host: incident.host.clone(),
        site: None,
        workload: incident.workload.clone(),
        life: incident.life.clone(),
        cause,
        headline,
        since: first.map(|moment| moment.entry.time.clone()),
        told_by,
        steps: step::steps(facts),
        not_done: undone::tell(facts),
        moments: facts.places(),
        moved: BTreeMap::new(),
        is_open: cause.is_open() || facts.is_hearsay(),
    }
}

fn alone(moment: &Moment, at: usize) -> Account {
    let text = moment.entry.sentence();
    Account {
        host: moment.entry.host.clone(),
        site: None,
        workload: None,
        life: Some(moment.entry.life.clone()),
        cause: Cause::Nothing,
        headline: headline::alone(moment, &text),
        since: Some(moment.entry.time.clone()),
        told_by: vec![moment.entry.host.clone()],
        steps: Vec::new(),
        not_done: Vec::new(),
        moments: vec![at],
        moved: BTreeMap::new(),
        is_open: false,
    }
}

/// A configured workload that no record is about. A host that is lost may run it.
fn unmentioned(moments: &[Moment], name: &str, needs: &Needs, names: &Names) -> Account {
    let told_by = writers(moments);
    let mut lost = needs.hosts.iter().flat_map(|host| extent::find(moments, host, names).pop());
    let lost = lost.find(|incident| incident.goes_on).map(|incident| account(moments, &incident, names));
    let since = lost.as_ref().and_then(|lost| lost.since.clone());
    let host = lost.as_ref().map_or_else(String::new, |lost| lost.host.clone());
    let headline =
        headline::unmentioned(name, &told_by, &needs.hosts, lost.map(|lost| lost.headline).as_deref());
    let workload = Some(name.to_owned());
    Account { workload, headline, since, ..nothing(moments, &host) }
}

/// The hosts that wrote the records.
fn writers(moments: &[Moment]) -> Vec<String> {
    let writers: BTreeSet<&str> = moments.iter().map(Moment::writer).collect();
    writers.into_iter().map(str::to_owned).collect()
}

fn nothing(moments: &[Moment], host: &str) -> Account {
    let told_by = writers(moments);
    let since = moments.first().map(|moment| moment.entry.time.clone());
    let headline = match (&since, told_by.is_empty()) {
        (Some(since), false) => headline::nothing_since(host, since, &told_by),
        _ => headline::no_records(host),
    };
    Account {
        host: host.to_owned(),
        site: None,
        workload: None,
        life: None,
        cause: Cause::Nothing,
        headline,
        since,
        told_by,
        steps: Vec::new(),
        not_done: Vec::new(),
        moments: Vec::new(),
        moved: BTreeMap::new(),
        is_open: true,
    }
}

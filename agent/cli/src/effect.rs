//! Waits until an order has taken effect, so that a command says "is stopped" only about a workload that is stopped.
//!
//! Decides: from the agent's status, whether the effect is there. Never: gives an order, or takes one back.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use palisade_client::SOCKET;
use palisade_client::status::{HostState, Status, WorkloadStatus};
use palisade_core::record::AlarmCode;

use crate::command::{Ended, Failure, print};
use crate::socket;

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A command that is silent for longer seems to hang.
const SILENT: Duration = Duration::from_secs(10);
/// Longer than a stop and a start by systemd's own limits, of 90 s each.
const LONGEST: Duration = Duration::from_secs(300);

// Flattened into the options of orders, whose help a comment with three slashes would replace.
#[derive(Debug, Default, Args)]
pub(crate) struct Waiting {
    /// Return as soon as the order is accepted. By default, the command waits until the order has taken effect.
    #[arg(long)]
    no_wait: bool,
}

/// What an order is to bring about.
#[derive(Debug)]
pub(crate) enum Effect<'a> {
    /// No host runs this workload.
    Stopped(&'a str),
    /// A host runs this workload.
    Runs(&'a str),
    /// Another host than this one runs this workload.
    Moved {
        /// The workload.
        workload: &'a str,
        /// The host that ran it before the order.
        from: Option<String>,
        /// Whether that host was seen without it since.
        left: bool,
    },
    /// This host runs no workload that another host could run.
    Drained(&'a str),
    /// This host is out of the cluster.
    Out(&'a str),
    /// This site runs no workload that the other site could run, and those that have left it run.
    Away(&'a str),
    /// A host of a site could take a workload over now.
    MayRunAt {
        /// The workload.
        workload: &'a str,
        /// The site.
        site: &'a str,
        /// The host that runs the workload, and decides about a move.
        from: &'a str,
    },
}

impl Waiting {
    pub(crate) fn waits(&self) -> bool {
        !self.no_wait
    }

    /// Waits for the effect of an order that was accepted.
    pub(crate) fn until(&self, mut effect: Effect<'_>) -> Ended {
        if self.no_wait {
            return Ok(ExitCode::SUCCESS);
        }
        let begun = Instant::now();
        let (mut last, mut told) = (String::new(), false);
        while begun.elapsed() < LONGEST {
            let late = begun.elapsed() >= SILENT;
            if let Some(status) = effect.look(late) {
                match effect.seen(&status) {
                    Seen::Done(done) => {
                        print(&format!("{done}\n"));
                        return Ok(ExitCode::SUCCESS);
                    }
                    Seen::Stuck(state) if !late => last = state,
                    Seen::Failed(why) | Seen::Stuck(why) => return Err(Failure::failed(why)),
                    Seen::NotYet(state) => last = state,
                }
                if let Some(alarm) = effect.alarm(&status).filter(|_| late) {
                    return Err(Failure::failed(format!("the order was accepted, but {alarm}")));
                }
            }
            if late && !std::mem::replace(&mut told, true) {
                eprintln!("{last}. The command waits. Ctrl-C ends the command, and not the order");
            }
            std::thread::park_timeout(LOOK_EVERY);
        }
        let minutes = LONGEST.as_secs() / 60;
        Err(Failure::failed(format!(
            "the order was accepted, but after {minutes} min it has not taken effect: {last}. The order remains valid. To see the cause, run `palisade status`"
        )))
    }
}

/// The state of the cluster. `None`: an agent that leaves the cluster starts anew, and does not answer meanwhile.
fn look(late: bool) -> Option<Status> {
    let socket = Path::new(SOCKET);
    let here = socket::status(socket).ok()?;
    // The coordinator raises the alarm about a workload that no host can run.
    let coordinator = here.coordinator.as_deref().filter(|name| late && *name != here.host);
    coordinator.and_then(|name| socket::status_at(socket, name).ok()).or(Some(here))
}

/// What the status says about an effect.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Done(String),
    Failed(String),
    /// With the state so far.
    NotYet(String),
    /// Nothing is under way. The news of the order may not have reached all hosts yet.
    Stuck(String),
}

impl<'a> Effect<'a> {
    /// A move, as it stands before the order.
    pub(crate) fn moved(workload: &'a str) -> Self {
        let status = socket::status(Path::new(SOCKET)).ok();
        let from = status.as_ref().and_then(|status| runner(find(status, workload)?)).map(str::to_owned);
        Self::Moved { workload, from, left: false }
    }

    fn look(&self, late: bool) -> Option<Status> {
        if let Self::MayRunAt { from, .. } = self {
            socket::status_at(Path::new(SOCKET), from).ok()
        } else {
            look(late)
        }
    }

    /// Why a workload that is to run does not, once its hosts have tried.
    fn alarm<'s>(&self, status: &'s Status) -> Option<&'s str> {
        let (Self::Runs(name) | Self::Moved { workload: name, .. }) = self else { return None };
        find(status, name).filter(|workload| workload.on.is_empty())?;
        let failed = status.active_alarms().find(|alarm| {
            matches!(alarm.code, AlarmCode::WorkloadFailed | AlarmCode::RunsNowhere)
                && alarm.is_about_workload(name)
        });
        failed.map(|alarm| alarm.what)
    }

    fn seen(&mut self, status: &Status) -> Seen {
        match self {
            Self::Stopped(name) => match find(status, name) {
                Some(workload) if !workload.on.is_empty() => {
                    Seen::NotYet(format!("workload {name} still stops on {}", workload.on.join(", ")))
                }
                Some(_) | None => Seen::Done(format!("workload {name} is stopped")),
            },
            Self::Runs(name) => match find(status, name).and_then(runner) {
                Some(host) => Seen::Done(format!("workload {name} runs on {host}")),
                None => Seen::NotYet(format!("workload {name} does not run yet")),
            },
            Self::Moved { workload: name, from, left } => match find(status, name).and_then(runner) {
                Some(host) if Some(host) != from.as_deref() => {
                    Seen::Done(format!("workload {name} runs on {host}"))
                }
                Some(host) if *left => Seen::Failed(format!(
                    "workload {name} was not moved, and runs on {host} again. To see the cause, run `palisade why {name}`"
                )),
                Some(host) => Seen::NotYet(format!("workload {name} still runs on {host}")),
                None => {
                    *left = true;
                    Seen::NotYet(format!("workload {name} does not run yet"))
                }
            },
            Self::Drained(name) => {
                let there =
                    status.workloads.iter().filter(|workload| workload.on.iter().any(|on| on == name));
                // A host that takes a guest over live is busy with it, too, and is not among those that could.
                let (stays, leaves): (Vec<_>, Vec<_>) = there.partition(|workload| {
                    workload.on.len() == 1 && workload.can_run_on.as_ref().is_some_and(Vec::is_empty)
                });
                let names = |workloads: &[&WorkloadStatus]| {
                    workloads.iter().map(|workload| workload.name.as_str()).collect::<Vec<_>>().join(", ")
                };
                match (leaves.as_slice(), stays.as_slice()) {
                    ([], []) => Seen::Done(format!("{name} runs no workloads")),
                    ([], stays) => Seen::Done(format!(
                        "{name} runs only workloads that no other host can run: {}",
                        names(stays)
                    )),
                    (leaves, _) => Seen::NotYet(format!("{name} still runs {}", names(leaves))),
                }
            }
            Self::Out(name) => {
                let host = status.hosts.iter().find(|host| host.name == *name);
                if host.is_some_and(|host| host.state == HostState::Maintenance) {
                    return Seen::Done(format!("{name} is out of the cluster: you may switch it off"));
                }
                let state = host.map_or("unknown", |host| host.state.name());
                Seen::NotYet(format!("the state of {name} is `{state}`"))
            }
            Self::Away(site) => away(status, site),
            Self::MayRunAt { workload: name, site, .. } => {
                let is_there = |host: &str| status.site_of(host) == Some(site);
                match find(status, name) {
                    Some(one) if can_run(one, is_there) => {
                        Seen::Done(format!("workload {name} can run at site {site}"))
                    }
                    Some(one) if is_copied_to(status, one, is_there) => Seen::NotYet(format!(
                        "the copy of {name} at site {site} does not have every write yet"
                    )),
                    Some(_) | None => Seen::Stuck(format!(
                        "no host of site {site} can run workload {name}. To see the cause, run `palisade status`"
                    )),
                }
            }
        }
    }
}

fn away(status: &Status, site: &str) -> Seen {
    let is_elsewhere = |host: &str| status.site_of(host) != Some(site);
    let has_arrived = |workload: &WorkloadStatus| runner(workload).is_some_and(is_elsewhere);
    let is_concerned = |one: &&WorkloadStatus| !one.on.is_empty() || one.home.as_deref() == Some(site);
    let concerned =
        status.workloads.iter().filter(is_concerned).filter(|one| one.is_wanted() && !has_arrived(one));
    let (moving, stuck): (Vec<_>, Vec<_>) = concerned.partition(|one| {
        let is_taken = one.on.iter().any(|host| is_elsewhere(host));
        is_taken
            || can_run(one, is_elsewhere)
            || (!one.on.is_empty() && is_copied_to(status, one, is_elsewhere))
    });
    let names =
        |all: &[&WorkloadStatus]| all.iter().map(|one| one.name.as_str()).collect::<Vec<_>>().join(", ");
    match (moving.as_slice(), stuck.as_slice()) {
        ([], []) => Seen::Done(format!("site {site} runs no workloads")),
        ([], stuck) if stuck.iter().all(|one| runner(one).is_some()) => Seen::Done(format!(
            "site {site} runs only workloads that the other site cannot run: {}",
            names(stuck)
        )),
        ([], stuck) => Seen::Stuck(format!(
            "the order was accepted, but the other site does not run {}. To see the cause, run `palisade status`",
            names(stuck)
        )),
        (moving, _) => Seen::NotYet(format!("the other site does not run {} yet", names(moving))),
    }
}

fn can_run(workload: &WorkloadStatus, is_meant: impl Fn(&str) -> bool) -> bool {
    workload.can_run_on.iter().flatten().any(|host| is_meant(host))
}

/// Whether such a member has a copy of the workload's data, which may still be catching up.
fn is_copied_to(status: &Status, workload: &WorkloadStatus, is_meant: impl Fn(&str) -> bool) -> bool {
    let mut copies = workload.copies.iter().flat_map(|copies| &copies.hosts);
    copies.any(|copy| is_meant(&copy.host) && status.view.contains(&copy.host))
}

fn find<'a>(status: &'a Status, workload: &str) -> Option<&'a WorkloadStatus> {
    status.workloads.iter().find(|known| known.name == workload)
}

/// The host that runs it, and not one that only starts or stops it.
fn runner(workload: &WorkloadStatus) -> Option<&str> {
    workload.on.iter().find(|host| !workload.not_yet_on.contains(host)).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hosts that are busy with db, and those of them that do not run it.
    fn status(on: &[&str], not_yet_on: &[&str]) -> Status {
        let mut status = palisade_agent::testing::agent::status();
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        status.workloads[0].on = owned(on);
        status.workloads[0].not_yet_on = owned(not_yet_on);
        status
    }

    #[test]
    fn an_order_has_taken_effect_only_once_the_hosts_say_so() {
        let moved = || Effect::Moved { workload: "db", from: Some("a".to_owned()), left: false };
        let says = |mut effect: Effect<'_>, steps: &[(&[&str], &[&str])]| {
            let seen = steps.iter().map(|(on, not_yet_on)| effect.seen(&status(on, not_yet_on)));
            seen.map(|seen| match seen {
                Seen::Done(text) => format!("done: {text}"),
                Seen::Failed(text) | Seen::Stuck(text) => format!("failed: {text}"),
                Seen::NotYet(text) => text,
            })
            .collect::<Vec<_>>()
        };
        let stop: [(&[&str], &[&str]); 3] = [(&["a"], &[]), (&["a"], &["a"]), (&[], &[])];
        assert_eq!(
            says(Effect::Stopped("db"), &stop),
            ["workload db still stops on a", "workload db still stops on a", "done: workload db is stopped"]
        );
        let start: [(&[&str], &[&str]); 3] = [(&[], &[]), (&["b"], &["b"]), (&["b"], &[])];
        assert_eq!(
            says(Effect::Runs("db"), &start),
            ["workload db does not run yet", "workload db does not run yet", "done: workload db runs on b"]
        );
        let there: [(&[&str], &[&str]); 3] = [(&["a"], &[]), (&["a"], &["a"]), (&["c"], &[])];
        assert_eq!(says(moved(), &there)[2], "done: workload db runs on c");
        let back: [(&[&str], &[&str]); 3] = [(&["a"], &[]), (&[], &[]), (&["a"], &[])];
        assert!(
            says(moved(), &back)[2].starts_with("failed: workload db was not moved, and runs on a again")
        );
        let drained = |able: &[&str], on: &[&str]| {
            let mut status = status(on, &[]);
            status.workloads[0].can_run_on = Some(able.iter().map(|host| (*host).to_owned()).collect());
            Effect::Drained("a").seen(&status)
        };
        assert_eq!(drained(&["b"], &["a"]), Seen::NotYet("a still runs db".to_owned()));
        assert_eq!(drained(&[], &["a", "b"]), Seen::NotYet("a still runs db".to_owned()));
        assert_eq!(drained(&["c"], &["b"]), Seen::Done("a runs no workloads".to_owned()));
        let only = "a runs only workloads that no other host can run: db";
        assert_eq!(drained(&[], &["a"]), Seen::Done(only.to_owned()));
        let mut status = status(&[], &[]);
        let alarm = serde_json::json!({ "code": "runs_nowhere", "about": { "workload": "db" } });
        status.alarm_codes.push(serde_json::from_value(alarm).unwrap());
        status.alarms.push("workload db runs nowhere".to_owned());
        assert_eq!(Effect::Runs("db").alarm(&status), Some("workload db runs nowhere"));
        status.workloads[0].on.push("b".to_owned());
        assert_eq!(Effect::Runs("db").alarm(&status), None, "b tries it again");
        assert_eq!(Effect::Out("b").seen(&status), Seen::NotYet("the state of b is `dead`".to_owned()));
        status.hosts[1].state = "maintenance".into();
        assert_eq!(
            Effect::Out("b").seen(&status),
            Seen::Done("b is out of the cluster: you may switch it off".to_owned())
        );
    }
}

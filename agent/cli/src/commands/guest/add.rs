//! `palisade guest add`: brings running virtual machines under protection.

mod copy;
mod plan;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::guests::GuestSpec;
use palisade_client::status::Status;
use palisade_client::versions::VERSION;
use palisade_core::config::ConfigWithText;
use palisade_core::guest::GuestStateLocation;
use palisade_guests::adoption::{AdoptionCandidate, HostFitness};
use palisade_os::wait;
use plan::{Plan, SurveyedGuest};

use crate::command::{Ended, Failure, print};
use crate::config_change::{file_to_push, push_confirmed};
use crate::guests::processors::Comparison;
use crate::guests::{configured, copied};
use crate::hosts::{Host, Hosts, of_cluster};
use crate::terminal::ask;
use crate::{socket, tasks};

/// For so long the command waits until the hosts have checked the new guests.
const CHECKED_WITHIN: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Protect running guests, without a restart.
///
/// The command looks at all hosts, says what it will change and what stands against it, and asks. It then saves the state of each guest beside
/// its disks, switches its autostart off, and adds a workload to cluster.toml on every host. For a guest that has `xml` in cluster.toml, it
/// removes that setting.
///
/// With --copy, it first moves the disks of the running guest to volumes that DRBD keeps on two hosts. The old disks stay. The command can be
/// interrupted at any moment, and goes on when it is run again.
#[derive(Debug, Args)]
#[command(after_help = examples!("guest add --all", "guest add erp --copy --with b"))]
pub(crate) struct Options {
    /// The names of the guests, as `virsh list` shows them on any host.
    #[arg(required_unless_present = "all", conflicts_with = "all", value_name = "NAME")]
    names: Vec<String>,
    /// Add all running guests of all hosts that are not protected yet, except those that `guest ignore` has marked.
    #[arg(long)]
    all: bool,
    /// A directory that all hosts share, for the state of the guests. A guest needs it if none of its disks is a file.
    #[arg(long, value_name = "DIR")]
    state: Option<String>,
    /// Vouch that this path is the same disk on all hosts. A disk without a WWID or a UUID needs it. Also for a guest that is protected already.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["copy", "all"])]
    same_disk: Vec<PathBuf>,
    /// The disks are local: replicate them to a second host.
    #[arg(long, conflicts_with = "state")]
    copy: bool,
    /// The host for the replica. A cluster with more than two hosts needs it.
    #[arg(long, value_name = "HOST", requires = "copy")]
    with: Option<String>,
    /// The volume group of LVM for the disks, on both hosts. By default, each host takes the one with the most room.
    #[arg(long, value_name = "NAME", requires = "copy")]
    volume_group: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> Ended {
    if let Some(folder) = options.state.as_ref().filter(|folder| !folder.starts_with('/')) {
        return Err(Failure::usage(format!(
            "--state {folder}: write the whole path, which begins with a slash"
        )));
    }
    let before = file_to_push()?;
    let status = socket::status(Path::new(AGENT_SOCKET))?;
    if !status.quorate {
        return Err(Failure::failed("this host has no quorum. To see the cause, run `palisade status`"));
    }
    let hosts = Hosts::reach_living(of_cluster(before.cluster())?)?;
    complete_push(&hosts, &before, &status, options)?;
    let found = hosts.all().iter().map(|host| Ok((host, hosts.ask(host, &tasks::survey_guests())?)));
    let found = found.collect::<Result<Vec<_>, Failure>>()?;
    vouch(&hosts, &before, &status, options)?;
    // A host that is down may have an earlier release, which rejects the new settings.
    let mut plan = Plan::new(before, hosts.absent().is_empty() && is_upgraded(&status));
    let chosen = plan.choose(&found, &options.names, options.state.as_deref())?;
    if options.copy {
        return copy::add(&hosts, &plan, &chosen, options);
    }
    for host in hosts.all() {
        let guests: Vec<_> =
            chosen.iter().filter(|(on, _)| *on == host).map(|(_, guest)| guest.clone()).collect();
        if !guests.is_empty() {
            let candidates = hosts.ask(host, &tasks::examine_guests(&guests))?;
            let judged = judge(&hosts, host, &candidates, &options.same_disk);
            hosts.ask(host, &tasks::unmark_guests(&candidates))?;
            let names: Vec<String> = guests.iter().map(|guest| guest.domain.clone()).collect();
            let others = hosts.all().iter().filter(|other| *other != host);
            let processors: Rc<[_]> =
                others.map(|other| compare(&hosts, host, &names, other)).collect::<Result<_, _>>()?;
            for ((guest, candidate), others) in guests.into_iter().zip(candidates).zip(judged?) {
                let absent = hosts.absent().iter().map(|(name, _)| name.clone()).collect();
                plan.add(SurveyedGuest {
                    guest,
                    candidate,
                    on: host,
                    others,
                    absent,
                    processors: Rc::clone(&processors),
                });
            }
        }
    }
    print(&plan.in_words());
    // A guest that was named must not be left out silently in a script.
    if !plan.objections.is_empty() && (!options.all || plan.guests.is_empty()) {
        return Err(Failure::failed("nothing was changed"));
    }
    if plan.guests.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    ask(options.yes)?;
    adopt(&hosts, &plan, &options.same_disk).inspect_err(|_| undo(&hosts, &plan))?;
    let is_fit =
        |seen: &SurveyedGuest<'_>| seen.others.iter().any(|(_, fitness)| *fitness == HostFitness::CanStart);
    let added = plan.guests.iter().map(|seen| Added {
        workload: seen.guest.workload.clone(),
        on: seen.on,
        has_fit_host: is_fit(seen),
    });
    await_protection(&added.collect::<Vec<_>>())
}

/// Whether all members run the agent of this version. An earlier one may go on running after the package is installed.
fn is_upgraded(status: &Status) -> bool {
    let version = |host: &String| socket::status_at(Path::new(AGENT_SOCKET), host).ok()?.version;
    status.view.iter().all(|host| version(host).as_deref() == Some(VERSION))
}

/// Whether the processor of the host `to` fits these guests of the host `on`.
fn compare(hosts: &Hosts, on: &Host, guests: &[String], to: &Host) -> Result<Comparison, Failure> {
    Ok(Comparison {
        to: to.name.clone(),
        misfits: hosts.ask(on, &tasks::compare_processors(guests, &to.name))?,
    })
}

/// An earlier run may have been interrupted after it has written cluster.toml. The agent of this host is the last one to reload.
fn complete_push(
    hosts: &Hosts,
    file: &ConfigWithText,
    status: &Status,
    options: &Options,
) -> Result<(), Failure> {
    let is_unknown = |guest: &GuestSpec| {
        (options.all || options.names.contains(&guest.domain))
            && status.workload_named(&guest.workload).is_none_or(|workload| workload.guest.is_none())
    };
    let Some(guest) = configured(file.cluster()).into_iter().find(is_unknown) else { return Ok(()) };
    print(&format!(
        "{} is in cluster.toml, but the agent does not use that file yet. The file is copied to every host first.\n",
        guest.domain
    ));
    ask(options.yes)?;
    push(hosts, file)
}

/// Notes the disks of `--same-disk` for the guests that are protected already.
fn vouch(hosts: &Hosts, file: &ConfigWithText, status: &Status, options: &Options) -> Result<(), Failure> {
    let is_meant = |guest: &GuestSpec| {
        !options.same_disk.is_empty() && guest.xml.is_none() && options.names.contains(&guest.domain)
    };
    for guest in configured(file.cluster()).into_iter().filter(is_meant) {
        let name = &guest.workload;
        let on = status.workload_named(name).and_then(|workload| workload.running_host());
        let on = on.ok_or_else(|| Failure::failed(format!("{name} does not run. Start it, or run `palisade guest define {name}` on the host that has its disks")))?;
        print(&format!(
            "The other hosts will start {name} from the disks that they have under these paths.\n"
        ));
        ask(options.yes)?;
        hosts.ask(
            copied::host(hosts, on)?,
            &tasks::adopt_guests(on, std::slice::from_ref(&guest), &options.same_disk),
        )?;
    }
    Ok(())
}

fn push(hosts: &Hosts, new: &ConfigWithText) -> Result<(), Failure> {
    push_confirmed(hosts, new, "palisade guest add")
}

/// For each candidate, what each other host makes of it.
fn judge<'a>(
    hosts: &'a Hosts,
    on: &Host,
    candidates: &[AdoptionCandidate],
    same_disks: &[PathBuf],
) -> Result<Vec<Vec<(&'a Host, HostFitness)>>, Failure> {
    let mut judged = vec![Vec::new(); candidates.len()];
    for other in hosts.all().iter().filter(|other| *other != on) {
        let fitness = hosts.ask(other, &tasks::judge_guests(&on.name, candidates, same_disks))?;
        judged.iter_mut().zip(fitness).for_each(|(all, one)| all.push((other, one)));
    }
    Ok(judged)
}

fn adopt(hosts: &Hosts, plan: &Plan<'_>, same_disks: &[PathBuf]) -> Result<(), Failure> {
    let mut places: Vec<(&SurveyedGuest<'_>, GuestStateLocation)> = Vec::new();
    for host in hosts.all() {
        let its = || plan.guests.iter().filter(|seen| seen.on == host);
        let guests: Vec<_> = its().map(|seen| seen.guest.clone()).collect();
        // An absent host has seen no mark.
        let marked =
            its().filter(|seen| seen.absent.is_empty()).flat_map(|seen| seen.candidate.marked_folders());
        let same: Vec<PathBuf> = marked.chain(same_disks.iter().cloned()).collect();
        let saved = hosts.ask(host, &tasks::adopt_guests(&host.name, &guests, &same))?;
        places.extend(its().zip(saved));
    }
    for host in hosts.all() {
        let shared = places.iter().filter(|(seen, _)| seen.sharing().any(|other| other == host));
        hosts.ask(host, &tasks::learn_places(&shared.map(|(_, place)| place.clone()).collect::<Vec<_>>()))?;
    }
    push(hosts, &plan.new)
}

/// Without a workload, a guest needs its autostart again.
fn undo(hosts: &Hosts, plan: &Plan<'_>) {
    let new: Vec<_> = plan
        .guests
        .iter()
        .filter(|seen| !plan.had(&seen.guest.domain))
        .map(|seen| seen.guest.clone())
        .collect();
    for host in hosts.all() {
        if let Err(failure) = hosts.ask(host, &tasks::hand_guests_back(&host.name, &new)) {
            eprintln!(
                "warning: {}. Check the autostart of the guests there with `virsh list --all --autostart`",
                failure.message
            );
        }
    }
}

/// A guest that has got its workload.
struct Added<'a> {
    workload: String,
    on: &'a Host,
    has_fit_host: bool,
}

/// Reads from the agents that each guest runs as before, and that the hosts which were fit could start it.
fn await_protection(guests: &[Added<'_>]) -> Ended {
    let is_protected = |status: &Status, seen: &Added<'_>| {
        status.workload_named(&seen.workload).is_some_and(|one| {
            one.running_host() == Some(&seen.on.name)
                && (!seen.has_fit_host || one.takeover_candidates.iter().flatten().next().is_some())
        })
    };
    let read = || socket::status(Path::new(AGENT_SOCKET));
    wait::until_true(CHECKED_WITHIN, POLL_INTERVAL, || {
        read().is_ok_and(|status| guests.iter().all(|seen| is_protected(&status, seen)))
    });
    let status = read()?;
    for workload in guests.iter().filter_map(|seen| status.workload_named(&seen.workload)) {
        let name = &workload.name;
        print(
            &match (workload.running_host(), workload.takeover_candidates.as_deref().unwrap_or_default()) {
                (Some(host), []) => {
                    format!("{name} runs on {host}, but is NOT PROTECTED: no other host can start it now\n")
                }
                (Some(host), others) => {
                    format!("{name} runs on {host}, and can also run on {}\n", others.join(", "))
                }
                (None, _) => format!("no agent reports that {name} runs\n"),
            },
        );
    }
    match guests.iter().all(|seen| is_protected(&status, seen)) {
        true => Ok(ExitCode::SUCCESS),
        false => Err(Failure::failed(
            "the guests were added, but not all are protected. To see the cause, run `palisade guest list`",
        )),
    }
}

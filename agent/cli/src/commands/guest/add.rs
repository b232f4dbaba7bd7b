//! `palisade guest add`: brings running virtual machines under protection.

mod naming;
mod plan;
mod replication;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::guest_identity::{GuestIdentity, libvirt_name};
use palisade_client::guests::GuestSpec;
use palisade_client::status::Status;
use palisade_client::versions::VERSION;
use palisade_config::ConfigWithText;
use palisade_core::guest::GuestStateLocation;
use palisade_guests::adoption::{AdoptionCandidate, HostFitness};
use palisade_os::wait;
use plan::{GuestAddPlan, SurveyedGuest};

use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{load_config_to_push, push_without_asking};
use crate::guests::processors::ProcessorComparison;
use crate::guests::{configured_guests, replicated};
use crate::hosts::{HostConnections, TargetHost, from_cluster};
use crate::terminal::require_confirmation;
use crate::{agent_socket, remote_tasks};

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
    /// The name of the workload, if you add one guest. By default, it follows from the name of the guest.
    #[arg(long, value_name = "WORKLOAD", conflicts_with = "all")]
    name: Option<String>,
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

pub(crate) fn run(options: &Options) -> CommandResult {
    if let Some(folder) = options.state.as_ref().filter(|folder| !folder.starts_with('/')) {
        return Err(CommandError::usage(format!(
            "--state {folder}: write the whole path, which begins with a slash"
        )));
    }
    if let Some(name) = &options.name {
        naming::check_chosen_name(name, options.names.len())?;
    }
    let before = load_config_to_push()?;
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    if !status.quorate {
        return Err(CommandError::failed("this host has no quorum. To see the cause, run `palisade status`"));
    }
    let hosts = HostConnections::connect_available(from_cluster(before.cluster())?)?;
    complete_push(&hosts, &before, &status, options)?;
    let found = hosts.all().iter().map(|host| Ok((host, hosts.ask(host, &remote_tasks::survey_guests())?)));
    let found = found.collect::<Result<Vec<_>, CommandError>>()?;
    vouch(&hosts, &before, &status, options)?;
    // A host that is down may have an earlier release, which rejects the new settings.
    let mut plan = GuestAddPlan::new(before, hosts.absent_hosts().is_empty() && is_upgraded(&status));
    let chosen = plan.select_guests(&found, options)?;
    if options.copy {
        return replication::add(&hosts, &plan, &chosen, options);
    }
    record_aliases(&hosts, &plan)?;
    for host in hosts.all() {
        let guests: Vec<_> =
            chosen.iter().filter(|(on, _)| *on == host).map(|(_, guest)| guest.clone()).collect();
        if !guests.is_empty() {
            let candidates = hosts.ask(host, &remote_tasks::examine_guests(&guests))?;
            let judged = judge(&hosts, host, &candidates, &options.same_disk);
            hosts.ask(host, &remote_tasks::unmark_guests(&candidates))?;
            let names: Vec<String> = guests.iter().map(|guest| guest.domain.clone()).collect();
            let others = hosts.all().iter().filter(|other| *other != host);
            let processors: Rc<[_]> = others
                .map(|other| compare_processors(&hosts, host, &names, other))
                .collect::<Result<_, _>>()?;
            for ((guest, candidate), others) in guests.into_iter().zip(candidates).zip(judged?) {
                let absent = hosts.absent_hosts().iter().map(|(name, _)| name.clone()).collect();
                plan.add(SurveyedGuest {
                    guest,
                    candidate,
                    host,
                    other_hosts: others,
                    absent_hosts: absent,
                    processor_comparisons: Rc::clone(&processors),
                });
            }
        }
    }
    print(&plan.describe());
    // A guest that was named must not be left out silently in a script.
    if !plan.objections.is_empty() && (!options.all || plan.guests.is_empty()) {
        return Err(CommandError::failed("nothing was changed"));
    }
    if plan.guests.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    require_confirmation(options.yes)?;
    adopt(&hosts, &plan, &options.same_disk).inspect_err(|_| undo(&hosts, &plan))?;
    let is_fit = |seen: &SurveyedGuest<'_>| {
        seen.other_hosts.iter().any(|(_, fitness)| *fitness == HostFitness::CanStart)
    };
    let added = plan.guests.iter().map(|seen| AddedGuest {
        workload: seen.guest.workload.clone(),
        host: seen.host,
        has_failover_host: is_fit(seen),
    });
    let protection = await_protection(&added.collect::<Vec<_>>());
    check_none_left_out(&plan.objections).and(protection)
}

/// A host finds a guest whose setting `domain` is not its name only by its UUID.
fn record_aliases(hosts: &HostConnections, plan: &GuestAddPlan<'_>) -> Result<(), CommandError> {
    for (domain, (running_host, guest)) in &plan.aliased_guests {
        for host in hosts.all() {
            let (uuid, name) = (guest.uuid.clone(), guest.name.clone());
            let identity = GuestIdentity { uuid, name, is_last_host: host == *running_host };
            hosts.ask(host, &remote_tasks::identify_guest(domain, &identity))?;
        }
    }
    Ok(())
}

/// With `--all`, the other guests are added first. A script or a plan must still see that the command has not protected all of them.
fn check_none_left_out(objections: &[(String, String)]) -> CommandResult {
    if objections.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let reasons: Vec<String> =
        objections.iter().map(|(name, why)| format!("{name} is NOT PROTECTED: {why}")).collect();
    Err(CommandError::failed(format!(
        "{}. To leave a guest unprotected on purpose, run `palisade guest ignore NAME`",
        reasons.join(". ")
    )))
}

/// Whether all members run the agent of this version. An earlier one may go on running after the package is installed.
fn is_upgraded(status: &Status) -> bool {
    let version = |host: &String| agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok()?.version;
    status.view.iter().all(|host| version(host).as_deref() == Some(VERSION))
}

/// Whether the processor of the host `to` fits these guests of the host `on`.
fn compare_processors(
    hosts: &HostConnections,
    on: &TargetHost,
    guests: &[String],
    to: &TargetHost,
) -> Result<ProcessorComparison, CommandError> {
    Ok(ProcessorComparison {
        target_host: to.name.clone(),
        incompatibilities: hosts.ask(on, &remote_tasks::compare_processors(guests, &to.name))?,
    })
}

/// An earlier run may have been interrupted after it has written cluster.toml. The agent of this host is the last one to reload.
fn complete_push(
    hosts: &HostConnections,
    file: &ConfigWithText,
    status: &Status,
    options: &Options,
) -> Result<(), CommandError> {
    let is_unknown = |guest: &GuestSpec| {
        (options.all || options.names.contains(&guest.domain))
            && status.workload_named(&guest.workload).is_none_or(|workload| workload.guest.is_none())
    };
    let Some(guest) = configured_guests(file.cluster()).into_iter().find(is_unknown) else { return Ok(()) };
    print(&format!(
        "{} is in cluster.toml, but the agent does not use that file yet. The file is copied to every host first.\n",
        guest.domain
    ));
    require_confirmation(options.yes)?;
    push(hosts, file)
}

/// Notes the disks of `--same-disk` for the guests that are protected already.
fn vouch(
    hosts: &HostConnections,
    file: &ConfigWithText,
    status: &Status,
    options: &Options,
) -> Result<(), CommandError> {
    let is_meant = |guest: &GuestSpec| {
        let is_named =
            options.names.contains(&guest.domain) || options.names.contains(&libvirt_name(&guest.domain));
        !options.same_disk.is_empty() && guest.xml.is_none() && is_named
    };
    for guest in configured_guests(file.cluster()).into_iter().filter(is_meant) {
        let name = &guest.workload;
        let on = status.workload_named(name).and_then(|workload| workload.running_host());
        let on = on.ok_or_else(|| CommandError::failed(format!("{name} does not run. Start it, or run `palisade guest define {name}` on the host that has its disks")))?;
        print(&format!(
            "The other hosts will start {name} from the disks that they have under these paths.\n"
        ));
        require_confirmation(options.yes)?;
        hosts.ask(
            replicated::find_host(hosts, on)?,
            &remote_tasks::adopt_guests(on, std::slice::from_ref(&guest), &options.same_disk),
        )?;
    }
    Ok(())
}

fn push(hosts: &HostConnections, new: &ConfigWithText) -> Result<(), CommandError> {
    push_without_asking(hosts, new, "palisade guest add")
}

/// For each candidate, what each other host makes of it.
fn judge<'a>(
    hosts: &'a HostConnections,
    on: &TargetHost,
    candidates: &[AdoptionCandidate],
    same_disks: &[PathBuf],
) -> Result<Vec<Vec<(&'a TargetHost, HostFitness)>>, CommandError> {
    let mut judged = vec![Vec::new(); candidates.len()];
    for other in hosts.all().iter().filter(|other| *other != on) {
        let fitness = hosts.ask(other, &remote_tasks::judge_guests(&on.name, candidates, same_disks))?;
        judged.iter_mut().zip(fitness).for_each(|(all, one)| all.push((other, one)));
    }
    Ok(judged)
}

fn adopt(
    hosts: &HostConnections,
    plan: &GuestAddPlan<'_>,
    same_disks: &[PathBuf],
) -> Result<(), CommandError> {
    let mut places: Vec<(&SurveyedGuest<'_>, GuestStateLocation)> = Vec::new();
    for host in hosts.all() {
        let its = || plan.guests.iter().filter(|seen| seen.host == host);
        let guests: Vec<_> = its().map(|seen| seen.guest.clone()).collect();
        // An absent host has seen no mark.
        let marked = its()
            .filter(|seen| seen.absent_hosts.is_empty())
            .flat_map(|seen| seen.candidate.marked_folders());
        let same: Vec<PathBuf> = marked.chain(same_disks.iter().cloned()).collect();
        let saved = hosts.ask(host, &remote_tasks::adopt_guests(&host.name, &guests, &same))?;
        places.extend(its().zip(saved));
    }
    for host in hosts.all() {
        let shared = places.iter().filter(|(seen, _)| seen.hosts_sharing_disks().any(|other| other == host));
        hosts.ask(
            host,
            &remote_tasks::learn_places(&shared.map(|(_, place)| place.clone()).collect::<Vec<_>>()),
        )?;
    }
    push(hosts, &plan.new_config)
}

/// Without a workload, a guest needs its autostart again.
fn undo(hosts: &HostConnections, plan: &GuestAddPlan<'_>) {
    let new: Vec<_> = plan
        .guests
        .iter()
        .filter(|seen| !plan.was_configured(&seen.guest.domain))
        .map(|seen| seen.guest.clone())
        .collect();
    for host in hosts.all() {
        if let Err(failure) = hosts.ask(host, &remote_tasks::hand_guests_back(&host.name, &new)) {
            eprintln!(
                "warning: {}. Check the autostart of the guests there with `virsh list --all --autostart`",
                failure.message
            );
        }
    }
}

/// A guest that has got its workload.
struct AddedGuest<'a> {
    workload: String,
    host: &'a TargetHost,
    has_failover_host: bool,
}

/// Reads from the agents that each guest runs as before, and that the hosts which were fit could start it.
fn await_protection(guests: &[AddedGuest<'_>]) -> CommandResult {
    let is_protected = |status: &Status, seen: &AddedGuest<'_>| {
        status.workload_named(&seen.workload).is_some_and(|one| {
            one.running_host() == Some(&seen.host.name)
                && (!seen.has_failover_host || one.takeover_candidates.iter().flatten().next().is_some())
        })
    };
    let read = || agent_socket::status(Path::new(AGENT_SOCKET));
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
        false => Err(CommandError::failed(
            "the guests were added, but not all are protected. To see the cause, run `palisade guest list`",
        )),
    }
}

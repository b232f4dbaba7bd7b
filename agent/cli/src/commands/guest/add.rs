//! `palisade guest add`: puts running virtual machines (guests) under the cluster's protection, without a
//! restart.
//!
//! The command asks every host which guests it has, and whether it could start those of the other hosts.
//! [`plan`] decides from the answers which guests can be added. After the operator has confirmed, each guest
//! is *adopted*: its state (the libvirt definition, UEFI variables and so on) is saved where the other hosts
//! can read it, and its autostart is switched off. Finally, cluster.toml gets a workload for each guest.
//!
//! All of this assumes that the disks are on shared storage. With `--copy`, [`replication`] handles local
//! disks.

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
use palisade_client::status::{HostState, Status};
use palisade_client::versions::VERSION;
use palisade_config::ConfigWithText;
use palisade_core::guest::GuestStateLocation;
use palisade_guests::adoption::{AdoptionCandidate, HostFitness};
use palisade_os::wait;
use plan::{GuestAddPlan, Objection, SurveyedGuest};

use crate::command::{CommandError, CommandResult, WaitNotice, print};
use crate::config_change::{load_config_to_push, push_without_asking};
use crate::guests::processors::ProcessorComparison;
use crate::guests::{configured_guests, replicated};
use crate::hosts::{HostConnections, TargetHost, from_cluster};
use crate::terminal::require_confirmation;
use crate::{agent_socket, remote_tasks};

/// How long to wait for the agents to report that the new guests are protected.
const PROTECTION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Protect running VMs, without restarting them.
///
/// The command checks all hosts, shows what it will change and any obstacles, and asks for confirmation. It
/// then saves each VM's state next to its disks, disables its autostart, and adds a workload to cluster.toml
/// on every host. If a VM has `xml` in cluster.toml, that setting is removed.
///
/// With --copy, the disks of the running VM are first moved to volumes that DRBD replicates between two
/// hosts. The old disks are kept. If the command is interrupted at any point, run it again to continue.
#[derive(Debug, Args)]
#[command(after_help = examples!("guest add --all", "guest add erp --copy --with b"))]
pub(crate) struct Options {
    /// The names of the VMs, as shown by `virsh list` on any host.
    #[arg(required_unless_present = "all", conflicts_with = "all", value_name = "NAME")]
    names: Vec<String>,
    /// Add every running VM that is not protected yet, except those marked with `palisade guest ignore`.
    #[arg(long)]
    all: bool,
    /// The name of the workload, if you add a single VM. Defaults to a name derived from the VM's.
    #[arg(long, value_name = "WORKLOAD", conflicts_with = "all")]
    name: Option<String>,
    /// A shared directory for the VMs' saved state. Required if none of a VM's disks is a file.
    #[arg(long, value_name = "DIR")]
    state: Option<String>,
    /// Declare that this path is the same disk on all hosts. Required for a disk without a WWID or UUID. Also
    /// works for a VM that is already protected.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["copy", "all"])]
    same_disk: Vec<PathBuf>,
    /// Replicate the VM's local disks to a second host.
    #[arg(long, conflicts_with = "state")]
    copy: bool,
    /// The host for the replica. Required if the cluster has more than two hosts.
    #[arg(long, value_name = "HOST", requires = "copy")]
    with: Option<String>,
    /// The LVM volume group for the disks, on both hosts. By default, each host uses the one with the most
    /// free space.
    #[arg(long, value_name = "NAME", requires = "copy")]
    volume_group: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// A guest whose workload has been added to cluster.toml.
struct AddedGuest<'a> {
    workload: String,
    host: &'a TargetHost,
    /// Whether another host was able to start the guest when the hosts were asked.
    has_failover_host: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    if let Some(folder) = &options.state
        && !folder.starts_with('/')
    {
        return Err(CommandError::usage(format!("--state {folder}: use an absolute path")));
    }
    if let Some(name) = &options.name {
        naming::check_chosen_name(name, options.names.len())?;
    }
    let config = load_config_to_push()?;
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    if !status.quorate {
        return Err(CommandError::failed("this host has no quorum. To see the cause, run `palisade status`"));
    }

    let hosts = HostConnections::connect_available(from_cluster(config.cluster())?)?;
    finish_interrupted_push(&hosts, &config, &status, options)?;
    let mut guests_by_host = Vec::new();
    for host in hosts.all() {
        guests_by_host.push((host, hosts.ask(host, &remote_tasks::survey_guests())?));
    }
    apply_same_disk_to_protected_guests(&hosts, &config, &status, options)?;

    // A host that is down may have an older release, which would reject newer settings.
    let all_hosts_upgraded = hosts.absent_hosts().is_empty() && all_members_run_this_version(&status);
    let members = status.hosts.iter().filter(|host| host.state == HostState::Member);
    let members = members.map(|host| host.name.clone()).collect();
    let mut plan = GuestAddPlan::new(config, members, all_hosts_upgraded);
    let selected = plan.select_guests(&guests_by_host, options)?;
    if options.copy {
        return replication::add(&hosts, &plan, &selected, options);
    }
    record_aliases(&hosts, &plan)?;
    for host in hosts.all() {
        let guests =
            selected.iter().filter(|selected| selected.host == host).map(|selected| selected.guest.clone());
        for surveyed in survey_guests_on(&hosts, host, guests.collect(), &options.same_disk)? {
            plan.add(surveyed);
        }
    }

    print(&plan.describe());
    // If the operator has named the guests, either all of them are added or none. Only `--all` skips guests.
    if !plan.objections.is_empty() && (!options.all || plan.guests.is_empty()) {
        return Err(CommandError::failed("nothing was changed"));
    }
    if plan.guests.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    require_confirmation(options.yes)?;

    adopt_and_push(&hosts, &plan, &options.same_disk).inspect_err(|_| undo_adoption(&hosts, &plan))?;
    let added: Vec<_> = plan
        .guests
        .iter()
        .map(|surveyed| AddedGuest {
            workload: surveyed.guest.workload.clone(),
            host: surveyed.host,
            has_failover_host: surveyed
                .other_hosts
                .iter()
                .any(|(_, fitness)| *fitness == HostFitness::CanStart),
        })
        .collect();
    let protection = await_protection(&added);
    check_none_left_out(&plan.objections).and(protection.map(|()| ExitCode::SUCCESS))
}

/// Pushes cluster.toml again if it has a requested guest that the local agent does not know.
///
/// This happens if an earlier run was interrupted during its push. A push reloads the local agent last, so
/// the push was complete if the local agent knows the guest.
fn finish_interrupted_push(
    hosts: &HostConnections,
    config: &ConfigWithText,
    status: &Status,
    options: &Options,
) -> Result<(), CommandError> {
    let is_unknown_to_agent = |guest: &GuestSpec| {
        (options.all || options.names.contains(&guest.domain))
            && status.workload_named(&guest.workload).is_none_or(|workload| workload.guest.is_none())
    };
    let Some(guest) = configured_guests(config.cluster()).into_iter().find(is_unknown_to_agent) else {
        return Ok(());
    };
    print(&format!(
        "{} is in cluster.toml, but the agent does not use that file yet. The file will be copied to every host first.\n",
        guest.domain
    ));
    require_confirmation(options.yes)?;
    push_config(hosts, config)
}

/// Records the disks of `--same-disk` as shared, for the requested guests that are already protected.
fn apply_same_disk_to_protected_guests(
    hosts: &HostConnections,
    config: &ConfigWithText,
    status: &Status,
    options: &Options,
) -> Result<(), CommandError> {
    let is_affected = |guest: &GuestSpec| {
        let is_named =
            options.names.contains(&guest.domain) || options.names.contains(&libvirt_name(&guest.domain));
        !options.same_disk.is_empty() && guest.xml.is_none() && is_named
    };
    for guest in configured_guests(config.cluster()).into_iter().filter(is_affected) {
        let name = &guest.workload;
        let Some(running_host) = status.workload_named(name).and_then(|workload| workload.running_host())
        else {
            return Err(CommandError::failed(format!(
                "{name} is not running. Start it, or run `palisade guest define {name}` on the host that has its disks"
            )));
        };
        print(&format!("The other hosts will start {name} from their own devices at these paths.\n"));
        require_confirmation(options.yes)?;
        hosts.ask(
            replicated::find_host(hosts, running_host)?,
            &remote_tasks::adopt_guests(running_host, std::slice::from_ref(&guest), &options.same_disk),
        )?;
    }
    Ok(())
}

/// Whether every member runs the agent of this version. An older agent may still run after a package upgrade.
fn all_members_run_this_version(status: &Status) -> bool {
    let agent_version =
        |host: &String| agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok()?.version;
    status.view.iter().all(|host| agent_version(host).as_deref() == Some(VERSION))
}

/// Tells all hosts the UUID of each guest that has an alias.
///
/// A guest's `domain` setting is normally its name in libvirt. If another guest already uses that name as its
/// `domain`, the new guest gets an alias instead, and the hosts can only find it by its UUID.
fn record_aliases(hosts: &HostConnections, plan: &GuestAddPlan<'_>) -> Result<(), CommandError> {
    for (domain, (running_host, guest)) in &plan.aliased_guests {
        for host in hosts.all() {
            let identity = GuestIdentity {
                uuid: guest.uuid.clone(),
                name: guest.name.clone(),
                is_last_host: host == *running_host,
            };
            hosts.ask(host, &remote_tasks::identify_guest(domain, &identity))?;
        }
    }
    Ok(())
}

/// Finds out whether each other host could run `guests`, which are running on `host`.
///
/// To detect shared storage, `host` puts marker files next to the disks, and the other hosts look for those
/// files.
fn survey_guests_on<'a>(
    hosts: &'a HostConnections,
    host: &'a TargetHost,
    guests: Vec<GuestSpec>,
    same_disks: &[PathBuf],
) -> Result<Vec<SurveyedGuest<'a>>, CommandError> {
    if guests.is_empty() {
        return Ok(Vec::new());
    }
    let candidates = hosts.ask(host, &remote_tasks::examine_guests(&guests))?;
    // The marker files have to be removed even if another host fails, so this result is only checked below.
    let fitness_by_guest = ask_fitness(hosts, host, &candidates, same_disks);
    hosts.ask(host, &remote_tasks::unmark_guests(&candidates))?;

    let domains: Vec<String> = guests.iter().map(|guest| guest.domain.clone()).collect();
    let processor_comparisons: Rc<[_]> = hosts
        .all()
        .iter()
        .filter(|other| *other != host)
        .map(|other| compare_processors(hosts, host, &domains, other))
        .collect::<Result<_, _>>()?;

    let mut surveyed = Vec::new();
    for ((guest, candidate), other_hosts) in guests.into_iter().zip(candidates).zip(fitness_by_guest?) {
        surveyed.push(SurveyedGuest {
            guest,
            candidate,
            host,
            other_hosts,
            absent_hosts: hosts.absent_hosts().iter().map(|(name, _)| name.clone()).collect(),
            processor_comparisons: Rc::clone(&processor_comparisons),
        });
    }
    Ok(surveyed)
}

/// Asks every host but `running_host` whether it could start the `candidates`. Returns one list for each
/// candidate.
fn ask_fitness<'a>(
    hosts: &'a HostConnections,
    running_host: &TargetHost,
    candidates: &[AdoptionCandidate],
    same_disks: &[PathBuf],
) -> Result<Vec<Vec<(&'a TargetHost, HostFitness)>>, CommandError> {
    let mut fitness_by_guest = vec![Vec::new(); candidates.len()];
    for other in hosts.all().iter().filter(|other| *other != running_host) {
        let answers =
            hosts.ask(other, &remote_tasks::judge_guests(&running_host.name, candidates, same_disks))?;
        for (fitness_of_guest, answer) in fitness_by_guest.iter_mut().zip(answers) {
            fitness_of_guest.push((other, answer));
        }
    }
    Ok(fitness_by_guest)
}

/// Checks whether the processor of `target` is compatible with the `guests` that run on `source`.
fn compare_processors(
    hosts: &HostConnections,
    source: &TargetHost,
    guests: &[String],
    target: &TargetHost,
) -> Result<ProcessorComparison, CommandError> {
    Ok(ProcessorComparison {
        target_host: target.name.clone(),
        incompatibilities: hosts.ask(source, &remote_tasks::compare_processors(guests, &target.name))?,
    })
}

/// Adopts the guests of `plan`, tells the other hosts where each guest's state is saved, and pushes
/// cluster.toml.
fn adopt_and_push(
    hosts: &HostConnections,
    plan: &GuestAddPlan<'_>,
    same_disks: &[PathBuf],
) -> Result<(), CommandError> {
    let mut state_locations: Vec<(&SurveyedGuest<'_>, GuestStateLocation)> = Vec::new();
    for host in hosts.all() {
        let guests_on_host = || plan.guests.iter().filter(|surveyed| surveyed.host == host);
        let specs: Vec<_> = guests_on_host().map(|surveyed| surveyed.guest.clone()).collect();
        // A directory only counts as shared if every host was asked to look for its marker file, so none may
        // have been absent.
        let verified_folders = guests_on_host()
            .filter(|surveyed| surveyed.absent_hosts.is_empty())
            .flat_map(|surveyed| surveyed.candidate.marked_folders());
        let shared_paths: Vec<PathBuf> = verified_folders.chain(same_disks.iter().cloned()).collect();
        let locations = hosts.ask(host, &remote_tasks::adopt_guests(&host.name, &specs, &shared_paths))?;
        state_locations.extend(guests_on_host().zip(locations));
    }

    for host in hosts.all() {
        let reachable_locations: Vec<_> = state_locations
            .iter()
            .filter(|(surveyed, _)| surveyed.hosts_sharing_disks().any(|other| other == host))
            .map(|(_, location)| location.clone())
            .collect();
        hosts.ask(host, &remote_tasks::learn_places(&reachable_locations))?;
    }
    push_config(hosts, &plan.new_config)
}

fn push_config(hosts: &HostConnections, config: &ConfigWithText) -> Result<(), CommandError> {
    push_without_asking(hosts, config, "palisade guest add")
}

/// Hands the new guests back to libvirt after a failure. Otherwise they would have neither a workload nor
/// autostart.
fn undo_adoption(hosts: &HostConnections, plan: &GuestAddPlan<'_>) {
    let new_guests: Vec<_> = plan
        .guests
        .iter()
        .filter(|surveyed| !plan.was_configured(&surveyed.guest.domain))
        .map(|surveyed| surveyed.guest.clone())
        .collect();
    for host in hosts.all() {
        if let Err(error) = hosts.ask(host, &remote_tasks::hand_guests_back(&host.name, &new_guests)) {
            eprintln!(
                "warning: {}. Check the autostart of the VMs there with `virsh list --all --autostart`",
                error.message
            );
        }
    }
}

/// Waits until the agents report that each guest still runs on its host and, where expected, has a failover
/// host. Prints the state of each guest.
fn await_protection(guests: &[AddedGuest<'_>]) -> Result<(), CommandError> {
    let is_protected = |status: &Status, guest: &AddedGuest<'_>| {
        let Some(workload) = status.workload_named(&guest.workload) else { return false };
        let can_fail_over = workload.takeover_candidates.as_ref().is_some_and(|hosts| !hosts.is_empty());
        workload.running_host() == Some(&guest.host.name) && (can_fail_over || !guest.has_failover_host)
    };
    let all_protected = |status: &Status| guests.iter().all(|guest| is_protected(status, guest));
    let read_status = || agent_socket::status(Path::new(AGENT_SOCKET));
    let mut notice = WaitNotice::start();
    wait::until_true(PROTECTION_TIMEOUT, POLL_INTERVAL, || {
        let Ok(status) = read_status() else { return false };
        let Some(guest) = guests.iter().find(|guest| !is_protected(&status, guest)) else { return true };
        notice.update(&format!("the agents do not report {} as protected yet", guest.workload));
        false
    });

    let status = read_status()?;
    for workload in guests.iter().filter_map(|guest| status.workload_named(&guest.workload)) {
        let name = &workload.name;
        let failover_hosts = workload.takeover_candidates.as_deref().unwrap_or_default();
        let line = match workload.running_host() {
            Some(host) if failover_hosts.is_empty() => {
                format!("{name} runs on {host}, but is NOT PROTECTED: no other host can start it now\n")
            }
            Some(host) => {
                format!("{name} runs on {host}, and can also run on {}\n", failover_hosts.join(", "))
            }
            None => format!("no agent reports {name} as running\n"),
        };
        print(&line);
    }
    if !all_protected(&status) {
        return Err(CommandError::failed(
            "the VMs were added, but not all are protected. To see the cause, run `palisade guest list`",
        ));
    }
    Ok(())
}

/// Fails if `--all` has skipped any guests, so that a script can see that not every guest is protected.
fn check_none_left_out(objections: &[Objection]) -> CommandResult {
    if objections.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let reasons: Vec<String> = objections
        .iter()
        .map(|Objection { guest, reason }| format!("{guest} is NOT PROTECTED: {reason}"))
        .collect();
    Err(CommandError::failed(format!(
        "{}. To leave a VM unprotected on purpose, run `palisade guest ignore NAME`",
        reasons.join(". ")
    )))
}

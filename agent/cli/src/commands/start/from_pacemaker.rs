//! Takes the imported workloads over from Pacemaker. The agents form their cluster first, without these workloads, so that clients wait only
//! for one stop and one start. Each step can be repeated.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use palisade_config::{Cluster, ConfigWithText};
use palisade_os::destroy;
use palisade_os::wait::{PollResult, WaitError, until};

use crate::command::{CommandError, io_error, print};
use crate::config_change::{StagingReports, push_with_files};
use crate::config_files::CONFIG_PATH;
use crate::hosts::{HostConnections, require_all_ok};
use crate::pacemaker::import::ActiveResource;
use crate::pacemaker::{self, IMPORTED_WORKLOADS_PATH, RESUME_COMMAND};
use crate::{fence_path_checks, remote_tasks, terminal};

/// Pacemaker has its own limit for each resource. This one only ends the wait for a Pacemaker that hangs.
const STOP_LIMIT: Duration = Duration::from_secs(1800);
/// Clients are waiting.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The names of the hosts on which Pacemaker runs.
pub(super) fn pacemaker_hosts(hosts: &HostConnections) -> Result<Vec<&str>, CommandError> {
    let runs = hosts.ask_all(&remote_tasks::runs_pacemaker())?;
    Ok(hosts.all().iter().zip(runs).filter(|(_, runs)| *runs).map(|(host, _)| host.name.as_str()).collect())
}

/// Adds the `workloads` to the configuration of a running cluster, and ends Pacemaker.
pub(super) fn take_over(
    hosts: &HostConnections,
    before: &ConfigWithText,
    workloads: &str,
    yes: bool,
) -> Result<(), CommandError> {
    if workloads.trim().is_empty() || !before.text().contains(workloads) {
        switch(hosts, before, workloads, yes)?;
        // To disable a unit reloads systemd, which would delay the starts. The caller reports a workload that does not answer.
        drop(super::await_status(super::WORKLOAD_TIMEOUT, super::all_workloads_healthy));
    }
    require_all_ok(hosts.run_on_each(
        hosts.all(),
        &["sh", "-c", "! command -v pacemakerd || systemctl disable --quiet --now pacemaker corosync"],
    ))?;
    if let Some(host) = pacemaker_hosts(hosts)?.first() {
        return Err(CommandError::failed(format!(
            "Pacemaker still runs on {host}. Stop it there, then run `palisade start` again"
        )));
    }
    print("Pacemaker is stopped, and no longer starts at boot\n");
    destroy::set_aside(Path::new(IMPORTED_WORKLOADS_PATH))
        .map(drop)
        .map_err(|error| io_error(IMPORTED_WORKLOADS_PATH, &error))
}

fn switch(
    hosts: &HostConnections,
    before: &ConfigWithText,
    workloads: &str,
    yes: bool,
) -> Result<(), CommandError> {
    // In this order, an error has the number of its line in the file that the operator has edited.
    Cluster::parse(&format!("{workloads}\n{}", before.text()), IMPORTED_WORKLOADS_PATH)
        .map_err(|error| CommandError::usage(error.to_string()))?;
    let text = format!("{}\n{workloads}", before.text());
    let cluster =
        Cluster::parse(&text, CONFIG_PATH).map_err(|error| CommandError::usage(error.to_string()))?;
    let has_stopped = Cell::new(false);
    // SAFE-1: every host has accepted the workloads by now, and no agent knows them before Pacemaker has stopped them.
    let stop = |reports: &StagingReports| {
        if !pacemaker::is_running()? {
            return Err(CommandError::failed(
                "Pacemaker does not run on this host, so it cannot tell that its resources are stopped. Start it",
            ));
        }
        hosts.ask_all(&remote_tasks::check_can_fence(None))?;
        hosts.ask_all(&remote_tasks::check_armed(&text))?;
        let active = pacemaker::active_resources()?;
        print(&effects(&active, workloads, &cluster, &reports.protection_losses));
        if let Some(ActiveResource { id, .. }) =
            active.iter().find(|resource| yes && !resource.is_imported_in(workloads))
        {
            return Err(CommandError::failed(format!(
                "{id} would stay stopped. Stop it in Pacemaker first, or leave out --yes"
            )));
        }
        if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
            return Err(CommandError::failed("you did not answer yes"));
        }
        has_stopped.set(true);
        Ok(stop_resources()?)
    };
    let pushed =
        push_with_files(hosts, &cluster, text.as_bytes(), &[], Some("taken over from Pacemaker"), &stop);
    pushed.map_err(|failure| match has_stopped.get() {
        false => failure.with_hint_if(true, "Pacemaker was not changed"),
        true => failure.with_hint_if(true, &format!(
            "Pacemaker was told to stop its resources. To go on, run `palisade start` again. To go back, stop palisade on all hosts, then run `{RESUME_COMMAND}`"
        )),
    })
}

fn stop_resources() -> Result<(), String> {
    pacemaker::stop_resources()?;
    let read = || match pacemaker::active_resources().as_deref() {
        Ok([]) => PollResult::Done(()),
        Ok([ActiveResource { id, node, .. }, ..]) => {
            PollResult::Pending(format!("Pacemaker still runs {id} on {node}"))
        }
        Err(why) => PollResult::Failed(why.clone()),
    };
    until(STOP_LIMIT, LOOK_EVERY, read).map_err(|(WaitError::Failed(why) | WaitError::TimedOut(why))| why)
}

/// What the operator agrees to.
fn effects(active: &[ActiveResource], workloads: &str, cluster: &Cluster, losses: &[String]) -> String {
    let mut text = "Pacemaker stops all its resources, and is then disabled:\n".to_owned();
    for resource in active {
        let role = if resource.is_promoted { ", the primary" } else { "" };
        let fate = if resource.is_imported_in(workloads) {
            "Palisade starts it again"
        } else {
            "NOT IMPORTED, so it stays stopped"
        };
        text += &format!("  {} on {}{role}: {fate}\n", resource.id, resource.node);
    }
    for workload in cluster.workloads.iter().filter(|workload| workload.is_replicated()) {
        text += &format!(
            "warning: {0} starts only when you run `palisade replica origin {0}` on the host of its primary\n",
            workload.name
        );
    }
    for host in fence_path_checks::hosts_without_off_proof(cluster) {
        text += &format!(
            "warning: {host} has no fence device, so its workloads fail over only after `palisade watchdog setup`\n"
        );
    }
    text.extend(losses.iter().map(|loss| format!("warning: {loss}\n")));
    text
}

//! Takes the imported workloads over from Pacemaker. The agents form their cluster first, without these workloads, so that clients wait only
//! for one stop and one start. Each step can be repeated.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use palisade_core::config::{Cluster, ConfigWithText};
use palisade_os::destroy;
use palisade_os::wait::{PollResult, WaitError, until};

use crate::command::{Failure, failed, print};
use crate::config_change::{Reports, push_with};
use crate::files::CONFIG_PATH;
use crate::hosts::{Hosts, all_succeed};
use crate::pacemaker::import::Active;
use crate::pacemaker::{self, RESUME, WORKLOADS};
use crate::{fence_paths, tasks, terminal};

/// Pacemaker has its own limit for each resource. This one only ends the wait for a Pacemaker that hangs.
const STOP_LIMIT: Duration = Duration::from_secs(1800);
/// Clients are waiting.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The names of the hosts on which Pacemaker runs.
pub(super) fn hosts_of(hosts: &Hosts) -> Result<Vec<&str>, Failure> {
    let runs = hosts.ask_all(&tasks::runs_pacemaker())?;
    Ok(hosts.all().iter().zip(runs).filter(|(_, runs)| *runs).map(|(host, _)| host.name.as_str()).collect())
}

/// Adds the `workloads` to the configuration of a running cluster, and ends Pacemaker.
pub(super) fn take_over(
    hosts: &Hosts,
    before: &ConfigWithText,
    workloads: &str,
    yes: bool,
) -> Result<(), Failure> {
    if workloads.trim().is_empty() || !before.text().contains(workloads) {
        switch(hosts, before, workloads, yes)?;
        // To disable a unit reloads systemd, which would delay the starts. The caller reports a workload that does not answer.
        drop(super::wait(super::WORKLOAD_LIMIT, super::all_answer));
    }
    all_succeed(hosts.each(
        hosts.all(),
        &["sh", "-c", "! command -v pacemakerd || systemctl disable --quiet --now pacemaker corosync"],
    ))?;
    if let Some(host) = hosts_of(hosts)?.first() {
        return Err(Failure::failed(format!(
            "Pacemaker still runs on {host}. Stop it there, then run `palisade start` again"
        )));
    }
    print("Pacemaker is stopped, and no longer starts at boot\n");
    destroy::set_aside(Path::new(WORKLOADS)).map(drop).map_err(|error| failed(WORKLOADS, &error))
}

fn switch(hosts: &Hosts, before: &ConfigWithText, workloads: &str, yes: bool) -> Result<(), Failure> {
    // In this order, an error has the number of its line in the file that the operator has edited.
    Cluster::parse(&format!("{workloads}\n{}", before.text()), WORKLOADS)
        .map_err(|error| Failure::usage(error.to_string()))?;
    let text = format!("{}\n{workloads}", before.text());
    let cluster = Cluster::parse(&text, CONFIG_PATH).map_err(|error| Failure::usage(error.to_string()))?;
    let has_stopped = Cell::new(false);
    // SAFE-1: every host has accepted the workloads by now, and no agent knows them before Pacemaker has stopped them.
    let stop = |reports: &Reports| {
        if !pacemaker::runs()? {
            return Err(Failure::failed(
                "Pacemaker does not run on this host, so it cannot tell that its resources are stopped. Start it",
            ));
        }
        hosts.ask_all(&tasks::fences(None))?;
        hosts.ask_all(&tasks::check_armed(&text))?;
        let active = pacemaker::active()?;
        print(&effects(&active, workloads, &cluster, &reports.losses));
        if let Some(Active { id, .. }) = active.iter().find(|resource| yes && !resource.is_in(workloads)) {
            return Err(Failure::failed(format!(
                "{id} would stay stopped. Stop it in Pacemaker first, or leave out --yes"
            )));
        }
        if !yes && !terminal::agrees("Type yes to continue: ")? {
            return Err(Failure::failed("you did not answer yes"));
        }
        has_stopped.set(true);
        Ok(stop_resources()?)
    };
    let pushed = push_with(hosts, &cluster, text.as_bytes(), &[], Some("taken over from Pacemaker"), &stop);
    pushed.map_err(|failure| match has_stopped.get() {
        false => failure.with(true, "Pacemaker was not changed"),
        true => failure.with(true, &format!(
            "Pacemaker was told to stop its resources. To go on, run `palisade start` again. To go back, stop palisade on all hosts, then run `{RESUME}`"
        )),
    })
}

fn stop_resources() -> Result<(), String> {
    pacemaker::stop_resources()?;
    let read = || match pacemaker::active().as_deref() {
        Ok([]) => PollResult::Done(()),
        Ok([Active { id, node, .. }, ..]) => {
            PollResult::Pending(format!("Pacemaker still runs {id} on {node}"))
        }
        Err(why) => PollResult::Failed(why.clone()),
    };
    until(STOP_LIMIT, LOOK_EVERY, read).map_err(|(WaitError::Failed(why) | WaitError::TimedOut(why))| why)
}

/// What the operator agrees to.
fn effects(active: &[Active], workloads: &str, cluster: &Cluster, losses: &[String]) -> String {
    let mut text = "Pacemaker stops all its resources, and is then disabled:\n".to_owned();
    for resource in active {
        let role = if resource.is_promoted { ", the primary" } else { "" };
        let fate = if resource.is_in(workloads) {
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
    for host in fence_paths::unprovable(cluster) {
        text += &format!(
            "warning: {host} has no fence device, so its workloads fail over only after `palisade watchdog setup`\n"
        );
    }
    text.extend(losses.iter().map(|loss| format!("warning: {loss}\n")));
    text
}

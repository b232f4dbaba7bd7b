//! `palisade guest list`: shows where each virtual machine (guest) runs, and how well it is protected.
//!
//! Some facts are only known to the host concerned, such as a missing prerequisite for starting a guest. The
//! command therefore combines the status of all members.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::status::{Status, WorkloadStatus};
use palisade_config::{BackupTask, Cluster};
use serde::Serialize;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult, format_ago, format_table, print};
use crate::config_files::{CONFIG_PATH, load_config};

/// List the VMs on all hosts, with their failover targets and last tested backups.
///
/// Running VMs that are not protected are listed last. To get those as JSON, run `palisade status --json`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// One protected guest, as `--json` prints it.
#[derive(Serialize)]
struct GuestRow<'a> {
    workload: &'a str,
    state: &'static str,
    runs_on: Option<&'a str>,
    /// The hosts to which the guest can fail over. `None` if this host has no quorum, and so cannot know.
    can_run_on: Option<&'a [String]>,
    /// For each host that cannot start the guest, what is missing there.
    #[serde(rename = "lacks")]
    missing_prerequisites: BTreeMap<&'a str, &'a str>,
    has_backup: bool,
    /// How long ago a backup of the guest last passed a restore test.
    #[serde(rename = "proven_ms")]
    restore_tested_ago_ms: Option<u64>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let socket = Path::new(AGENT_SOCKET);
    let mut status = agent_socket::status(socket)?;
    let peer_statuses = status
        .view
        .iter()
        .filter(|host| **host != status.host)
        .filter_map(|host| agent_socket::status_of_host(socket, host).ok());
    let member_statuses: Vec<Status> = peer_statuses.chain([status.clone()]).collect();
    for member_status in &member_statuses {
        status.merge_guests_from(member_status);
        status.merge_unprotected_from(member_status);
    }

    let guests: Vec<GuestRow<'_>> = status
        .workloads
        .iter()
        .filter(|workload| workload.guest.is_some())
        .map(|workload| guest_row(workload, &member_statuses, &cluster))
        .collect();
    let text = if options.json {
        serde_json::to_string(&guests).map_err(CommandError::invalid_response)? + "\n"
    } else {
        format_guests(&guests, &status) + &format_notes(&guests, &status)
    };
    print(&text);
    Ok(ExitCode::SUCCESS)
}

fn guest_row<'a>(
    workload: &'a WorkloadStatus,
    member_statuses: &'a [Status],
    cluster: &Cluster,
) -> GuestRow<'a> {
    let name = workload.name.as_str();
    let restore_test_jobs: Vec<String> = cluster
        .backups
        .iter()
        .filter(|backup| backup.workload.is_some_and(|id| id.0 == workload.id))
        .map(|backup| BackupTask::RestoreTest.job_name(&backup.name))
        .collect();
    let restore_tested_ago_ms = member_statuses
        .iter()
        .flat_map(|status| &status.jobs)
        .filter(|job| restore_test_jobs.contains(&job.name) && job.last_restore_test.is_some())
        .filter_map(|job| job.last_success_ago_ms)
        .min();
    let missing_prerequisites = member_statuses
        .iter()
        .filter_map(|status| {
            Some((status.host.as_str(), status.workload_named(name)?.missing_prerequisite.as_deref()?))
        })
        .collect();
    GuestRow {
        workload: name,
        state: state_name(workload),
        runs_on: workload.running_host(),
        can_run_on: workload.takeover_candidates.as_deref(),
        missing_prerequisites,
        has_backup: !restore_test_jobs.is_empty(),
        restore_tested_ago_ms,
    }
}

fn state_name(workload: &WorkloadStatus) -> &'static str {
    let guest = workload.guest.clone().unwrap_or_default();
    let is_running = workload.running_host().is_some();
    if is_running && guest.pause_reason.is_some() {
        "paused"
    } else if guest.migration.is_some() {
        "migrating"
    } else if is_running {
        "running"
    } else if !workload.claimed_on.is_empty() {
        "starting"
    } else if !workload.busy_hosts.is_empty() {
        "stopping"
    } else if workload.should_run() {
        "down"
    } else {
        "stopped"
    }
}

/// Formats a table of the protected guests, followed by the running guests that are not protected.
fn format_guests(guests: &[GuestRow<'_>], status: &Status) -> String {
    let mut rows = Vec::new();
    for guest in guests {
        let failover_hosts = match guest.can_run_on {
            None => "unknown".to_owned(),
            Some([]) => "no other host".to_owned(),
            Some(hosts) => hosts.join(", "),
        };
        let last_tested =
            if guest.has_backup { format_ago(guest.restore_tested_ago_ms) } else { "no backup".to_owned() };
        rows.push(vec![
            guest.workload.to_owned(),
            guest.state.to_owned(),
            guest.runs_on.unwrap_or("-").to_owned(),
            failover_hosts,
            last_tested,
        ]);
    }
    for unprotected in status.unprotected_by_host() {
        for (is_ignored, label) in [(false, "NOT PROTECTED"), (true, "none, ignored")] {
            for name in unprotected.names(is_ignored) {
                rows.push([name, "running", &unprotected.host, label, "-"].map(str::to_owned).to_vec());
            }
        }
    }
    if rows.is_empty() {
        return "no VM is protected. To protect the running VMs, run `palisade guest add --all`\n".to_owned();
    }
    rows.insert(
        0,
        ["GUEST", "STATE", "ON", "FAILOVER TARGET", "LAST TESTED BACKUP"].map(str::to_owned).to_vec(),
    );
    format_table(&rows)
}

/// Formats the lines below the table, which explain problems and gaps in the information.
fn format_notes(guests: &[GuestRow<'_>], status: &Status) -> String {
    let mut notes = String::new();
    for guest in guests {
        for (host, missing) in &guest.missing_prerequisites {
            notes += &format!("{} cannot start on {host}: {missing}\n", guest.workload);
        }
    }
    for workload in guests.iter().filter_map(|guest| status.workload_named(guest.workload)) {
        if !workload.possibly_running_on.is_empty() {
            let hosts = palisade_client::status::join_with_or(&workload.possibly_running_on);
            notes += &format!("{} may still be running on {hosts}: this host has no quorum\n", workload.name);
        }
    }
    for unprotected in status.unprotected_by_host() {
        let is_unreported = unprotected.guests.is_none() && status.view.contains(&unprotected.host);
        let note = match unprotected.warning(None) {
            Some(warning) => warning,
            None if is_unreported => unprotected.describe_unreported(),
            None => continue,
        };
        notes += &(note + "\n");
    }
    notes
}

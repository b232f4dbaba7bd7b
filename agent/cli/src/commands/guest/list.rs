//! `palisade guest list`.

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

/// Show for each guest where it runs, where else it could run, and its last tested backup. This host asks the other hosts.
///
/// The running guests that are not protected follow. For these in JSON, run `palisade status --json`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Listed<'a> {
    workload: &'a str,
    state: &'static str,
    runs_on: Option<&'a str>,
    /// Absent without a quorum.
    can_run_on: Option<&'a [String]>,
    /// What each host lacks for a start.
    lacks: BTreeMap<&'a str, &'a str>,
    has_backup: bool,
    /// How long ago a backup was last restored and has answered.
    proven_ms: Option<u64>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (cluster, socket) = (load_config(Path::new(CONFIG_PATH))?, Path::new(AGENT_SOCKET));
    let mut status = agent_socket::status(socket)?;
    let others = status
        .view
        .iter()
        .filter(|host| **host != status.host)
        .filter_map(|host| agent_socket::status_of_host(socket, host).ok());
    let all: Vec<Status> = others.chain([status.clone()]).collect();
    for there in &all {
        status.merge_guests_from(there);
        status.merge_unprotected_from(there);
    }
    let guests = status.workloads.iter().filter(|workload| workload.guest.is_some());
    let guests: Vec<Listed<'_>> = guests.map(|workload| listed(workload, &all, &cluster)).collect();
    print(&match options.json {
        true => serde_json::to_string(&guests).map_err(CommandError::invalid_response)? + "\n",
        false => in_words(&guests, &status),
    });
    Ok(ExitCode::SUCCESS)
}

fn listed<'a>(workload: &'a WorkloadStatus, all: &'a [Status], cluster: &Cluster) -> Listed<'a> {
    let (name, guest) = (workload.name.as_str(), workload.guest.clone().unwrap_or_default());
    let backups =
        cluster.backups.iter().filter(|backup| backup.workload.is_some_and(|id| id.0 == workload.id));
    let proofs: Vec<String> = backups.map(|backup| BackupTask::RestoreTest.job_name(&backup.name)).collect();
    let jobs = all
        .iter()
        .flat_map(|there| &there.jobs)
        .filter(|job| proofs.contains(&job.name) && job.last_restore_test.is_some());
    let lacks = |there: &'a Status| {
        Some((there.host.as_str(), there.workload_named(name)?.missing_prerequisite.as_deref()?))
    };
    Listed {
        workload: name,
        state: match workload.running_host() {
            Some(_) if guest.pause_reason.is_some() => "paused",
            _ if guest.migration.is_some() => "migrating",
            Some(_) => "running",
            None if !workload.claimed_on.is_empty() => "starting",
            None if !workload.busy_hosts.is_empty() => "stopping",
            None if workload.should_run() => "down",
            None => "stopped",
        },
        runs_on: workload.running_host(),
        can_run_on: workload.takeover_candidates.as_deref(),
        lacks: all.iter().filter_map(lacks).collect(),
        has_backup: !proofs.is_empty(),
        proven_ms: jobs.filter_map(|job| job.last_success_ago_ms).min(),
    }
}

fn in_words(guests: &[Listed<'_>], status: &Status) -> String {
    let mut rows =
        vec![["GUEST", "STATE", "ON", "FAILOVER TARGET", "LAST TESTED BACKUP"].map(str::to_owned).to_vec()];
    let mut notes = String::new();
    for guest in guests {
        let others = match guest.can_run_on {
            None => "unknown".to_owned(),
            Some([]) => "no other host".to_owned(),
            Some(hosts) => hosts.join(", "),
        };
        let proven = if guest.has_backup { format_ago(guest.proven_ms) } else { "no backup".to_owned() };
        rows.push(vec![
            guest.workload.to_owned(),
            guest.state.to_owned(),
            guest.runs_on.unwrap_or("-").to_owned(),
            others,
            proven,
        ]);
        notes.extend(
            guest
                .lacks
                .iter()
                .map(|(host, why)| format!("{} cannot start on {host}: {why}\n", guest.workload)),
        );
    }
    for guest in guests.iter().filter_map(|guest| status.workload_named(guest.workload)) {
        if !guest.possibly_running_on.is_empty() {
            let hosts = palisade_client::status::join_with_or(&guest.possibly_running_on);
            notes += &format!("{} may still be running on {hosts}: this host has no quorum\n", guest.name);
        }
    }
    for on in status.unprotected_by_host() {
        for (is_ignored, target) in [(false, "NOT PROTECTED"), (true, "none, ignored")] {
            let row = |name| [name, "running", &on.host, target, "-"].map(str::to_owned).to_vec();
            rows.extend(on.names(is_ignored).into_iter().map(row));
        }
        let is_unknown = on.guests.is_none() && status.view.contains(&on.host);
        notes.extend(
            on.warning(None).or(is_unknown.then(|| on.describe_unreported())).map(|note| note + "\n"),
        );
    }
    match rows.len() {
        1 => {
            "no guest is protected. To protect the guests that run, run `palisade guest add --all`\n"
                .to_owned()
                + &notes
        }
        _ => format_table(&rows) + &notes,
    }
}

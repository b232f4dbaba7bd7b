//! `palisade check config`: everything that can be said about a configuration on the host that will run it.

mod guests;
mod local_host;
mod schedules;

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::identity;
use palisade_agent::workload::{CanStart, WorkloadReadiness, address};
use palisade_client::join_with_and;
use palisade_config::part::HandOverInstructions;
use palisade_config::{Cluster, FailurePolicy, OnQuorumLoss, Part, PartKind, TimingProfile, Workload};
use palisade_jobs::secrets::SecretFiles;
use palisade_proto::Duration;

use crate::command::{CommandError, CommandResult, format_table, print};
use crate::config_files::{ConfigFileArgument, load_config_without_fallback};
use crate::this_host::{running_parts, without_other_site_parts};
use crate::{config_checks, start_checks};

/// The configuration is valid, and this host cannot start one of its workloads.
const CANNOT_START: u8 = 3;

/// Check a configuration and the keys and passwords that it names, and print its time limits.
///
/// Exit status 0: it is valid. 2: it is not. 3: it is valid, but this host lacks something for one of its workloads.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    checked: ConfigFileArgument,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    check(options.checked.path())
}

fn check(file: &Path) -> CommandResult {
    let cluster = load_config_without_fallback(file)?;
    print(&summary(&cluster));
    let (lines, warnings) = local_host::report(&cluster);
    lines.iter().for_each(|line| print(&format!("{line}\n")));
    for warning in cluster.warnings() {
        print(&format!("warning: {warning}\n"));
    }
    let readings = start_checks::read(&cluster)?;
    let unfit = readings.iter().filter_map(|reading| reading.must_not_start_reason.clone());
    let warnings = warnings.into_iter().chain(runs_unguarded(&cluster)).chain(unfit);
    let warnings = warnings.chain(readings.iter().filter_map(start_checks::describe_obstacle));
    let warnings =
        warnings.chain(config_checks::unknown_machine_message(&cluster)).chain(misplaced(&cluster));
    for warning in warnings.chain(guests::migration_warnings(&cluster)) {
        print(&format!("warning: {warning}\n"));
    }
    let config_checks::ConfigFindings { skipped: notes, warnings: doubts, errors: faults } =
        config_checks::check_config(&cluster, SecretFiles::CURRENT);
    for note in notes.iter().chain(&doubts) {
        print(&format!("note: {note}\n"));
    }
    if !faults.is_empty() {
        return Err(CommandError::usage(faults.join("\npalisade: ")));
    }
    let (but, status) = result(&readings);
    print(&format!("the configuration is valid{but}\n"));
    Ok(ExitCode::from(status))
}

/// What this host cannot do with a valid configuration, and the exit status. With only a doubt, the status is 0.
fn result(readings: &[WorkloadReadiness]) -> (String, u8) {
    let those = |is_meant: fn(&CanStart) -> bool| -> Vec<&str> {
        readings.iter().filter(|one| is_meant(&one.can_start)).map(|one| one.workload.as_str()).collect()
    };
    let lacking = those(|answer| matches!(answer, CanStart::No(_)));
    let doubted = those(|answer| matches!(answer, CanStart::Doubtful(_)));
    match (lacking.is_empty(), doubted.is_empty()) {
        (false, _) => (format!(", but this host cannot start {}", join_with_and(&lacking)), CANNOT_START),
        (true, false) => (format!(", but this host may be unable to start {}", join_with_and(&doubted)), 0),
        (true, true) => (String::new(), 0),
    }
}

/// Addresses that clients may not reach. Interfaces change, so the configuration may be right.
fn misplaced(cluster: &Cluster) -> Vec<String> {
    let (me, cluster) =
        (identity::find_local_host(cluster).map(|host| host.id), without_other_site_parts(cluster));
    let here = cluster.workloads.iter().filter(|workload| me.is_some_and(|me| workload.hosts.contains(&me)));
    let wrong = |workload: &Workload, part: &Part| {
        let PartKind::Address(address) = &part.kind else { return None };
        let why = address::wrong_interface_reason(address)?;
        Some(format!("workload `{}` {why}", workload.name))
    };
    here.flat_map(|workload| workload.parts.iter().filter_map(move |part| wrong(workload, part))).collect()
}

/// The workloads that run on this host and that the first start of the agent would end, because nobody knows then where else they run.
/// If an agent already runs, there is no first start.
fn runs_unguarded(cluster: &Cluster) -> Vec<String> {
    if UnixStream::connect(palisade_client::AGENT_SOCKET).is_ok() {
        return Vec::new();
    }
    let cluster = without_other_site_parts(cluster);
    let running = match running_parts(&cluster) {
        Ok(running) => running,
        Err(why) => return vec![why],
    };
    let runs = running.into_iter().map(|(workload, HandOverInstructions { description: what, stop_command: end, .. })| {
        format!(
            "{what} is running on this host, and the agent will kill it when the agent starts for the first time. Before you start the agents, run `{end}` on every host. The agents then start workload `{}` on one host",
            workload.name
        )
    });
    runs.collect()
}

fn summary(cluster: &Cluster) -> String {
    let digest = hex::encode(cluster.digest());
    let count = |number: usize, what: &str| format!("{number} {what}{}", if number == 1 { "" } else { "s" });
    let mut text = format!(
        "cluster `{}`: {}, {}, {}, {}; digest {digest}\n\n",
        &cluster.name,
        count(cluster.hosts.len(), "host"),
        if cluster.witness.is_some() { "a witness" } else { "no witness" },
        count(cluster.devices.len(), "fence device"),
        count(cluster.workloads.len(), "workload"),
    );
    let hosts = cluster.hosts.iter().map(|host| {
        let devices: Vec<&str> = cluster.devices_of(host.id).map(|device| device.name.as_str()).collect();
        let links: Vec<String> = host.link_addresses.iter().map(ToString::to_string).collect();
        let devices = if devices.is_empty() { "none".to_owned() } else { devices.join(", ") };
        vec![host.id.to_string(), host.name.clone(), host.machine_id.to_string(), links.join(", "), devices]
    });
    let head = ["ID", "HOST", "MACHINE", "LINKS", "FENCED BY"].map(str::to_owned).to_vec();
    text.push_str(&format_table(&std::iter::once(head).chain(hosts).collect::<Vec<_>>()));
    text.push('\n');
    for site in &cluster.sites {
        let hosts: Vec<&str> = cluster.hosts_at(site).map(|host| host.name.as_str()).collect();
        let preferred = if site.is_preferred { " (preferred)" } else { "" };
        text.push_str(&format!("site {}{preferred}: {}\n", site.name, hosts.join(", ")));
    }
    text.extend(cluster.sites.first().map(|_| '\n'));
    text.push_str(&timing(cluster));
    text.push_str(&format!("\nthis configuration bears {}\n", cluster.outage_tolerance()));
    text.extend(
        cluster
            .recovery_times()
            .map(|time| format!("the workloads of a failed host start elsewhere {time}\n")),
    );
    text.extend(cluster.tolerance_advice().map(|advice| format!("note: {advice}\n")));
    text.push('\n');
    text.push_str(&probes(cluster));
    text.push('\n');
    text.push_str(&schedules::describe(cluster));
    text
}

/// The probes of each host, and how long a failure takes at most until it becomes a verdict.
fn probes(cluster: &Cluster) -> String {
    let head =
        ["PROBE", "LEVEL", "KIND", "EVERY", "DETECTED WITHIN", "ON FAILURE"].map(str::to_owned).to_vec();
    let rows = cluster.probes.iter().map(|probe| {
        let policy = match probe.on_failure {
            FailurePolicy::Report => "report",
            FailurePolicy::Drain => "drain",
            FailurePolicy::SelfFence => "fence",
        };
        vec![
            probe.name.clone(),
            probe.level.name().to_owned(),
            probe.kind.name().to_owned(),
            probe.interval.to_string(),
            probe.max_time_to_verdict().to_string(),
            probe
                .common_cause
                .as_deref()
                .map_or_else(|| policy.to_owned(), |cause| format!("{policy} (cause {cause})")),
        ]
    });
    format_table(&std::iter::once(head).chain(rows).collect::<Vec<_>>())
}

fn timing(cluster: &Cluster) -> String {
    let timing = &cluster.timing;
    let profile = match cluster.profile {
        TimingProfile::Default => "default",
        TimingProfile::Fast => "fast",
        TimingProfile::Wan => "wan",
    };
    let mut rows = vec![["TIMING".to_owned(), format!("profile {profile}"), String::new()]];
    let mut row = |name: &str, length: Duration, meaning: &str| {
        rows.push([format!("  {name}"), length.to_string(), meaning.to_owned()]);
    };
    row("heartbeat", timing.heartbeat_interval, "how often a host sends a heartbeat");
    row("lease", timing.lease, "how long a vote counts for the host that received it");
    row(
        "voter's lease",
        timing.voter_lease(),
        "how long a host cannot change its vote, and how long it cannot vote after its agent has started",
    );
    row("suspect", timing.suspect_after, "a host that has sent no heartbeat for this time is unreachable");
    row(
        "fence_delay",
        timing.fence_delay,
        "how long a lost host that is not off may take to return before it is fenced; six times as long after a time without a quorum",
    );
    let grace = match cluster.on_quorum_loss {
        OnQuorumLoss::Stop => "how long a host keeps its workloads running after it has lost its quorum",
        OnQuorumLoss::Keep => {
            "without effect on a host that has lost its quorum, because `on_quorum_loss` is `keep`"
        }
    };
    row("grace", timing.quorum_loss_grace, grace);
    row(
        "rejoin_hold",
        timing.rejoin_hold,
        "how long a host must be reachable before it may join the cluster",
    );
    row(
        "join_timeout",
        timing.join_timeout,
        "how long a host may take to join the cluster before it is fenced",
    );
    row(
        "boot_wait",
        timing.boot_wait,
        "when the whole cluster starts: how long a host may be unreachable before the other hosts read its power state",
    );
    row(
        "restart_hold",
        timing.restart_hold,
        "how long an agent may take to restart before its host is fenced",
    );
    row(
        "cold_off_wait",
        timing.cold_off_wait,
        "when the whole cluster starts: how long a host may be unreachable before it may be powered off",
    );
    row("order_deadline", timing.order_deadline, "how long it may take to fence a host, with all retries");
    row(
        "broker_round_trip",
        timing.broker_round_trip,
        "how long the witness takes to answer through its MQTT broker",
    );
    match &cluster.watchdog {
        Some(watchdog) => {
            let patience = cluster.watchdog_grace();
            let announced =
                |bound: Duration| Duration(bound.0.saturating_add(timing.clock_drift.add_margin(patience).0));
            if patience.0 > 0 {
                row(
                    "watchdog's patience",
                    patience,
                    "how long a host without a quorum still feeds its watchdog",
                );
            }
            row(
                "watchdog",
                watchdog.timeout,
                "the watchdog resets a host that has not fed it for this time, for lack of a quorum or of a running agent",
            );
            if watchdog.runs_while_frozen {
                row(
                    "watchdog's bound",
                    announced(watchdog.reset_bound(timing.clock_drift)),
                    "a host that has sent no heartbeat for this time is considered reset, if its watchdog is armed",
                );
            }
            if let Some(short) = watchdog.short_timeout() {
                row(
                    "watchdog's short bound",
                    announced(watchdog.short_reset_bound(short, timing)),
                    "the same, for a host on which `palisade check watchdog` has passed",
                );
            }
        }
        None => rows.push(["  watchdog".to_owned(), "none".to_owned(), String::new()]),
    }
    format_table(&rows.map_to_vecs())
}

/// Rows as [`format_table`] takes them.
trait MapToVecs {
    fn map_to_vecs(self) -> Vec<Vec<String>>;
}

impl MapToVecs for Vec<[String; 3]> {
    fn map_to_vecs(self) -> Vec<Vec<String>> {
        self.into_iter().map(Vec::from).collect()
    }
}

#[cfg(test)]
mod tests;

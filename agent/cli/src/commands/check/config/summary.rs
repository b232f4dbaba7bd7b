//! Formats the summary that `palisade check config` prints: hosts, sites, timeouts, probes and schedules.

use palisade_config::{Cluster, FailurePolicy, OnQuorumLoss, TimingProfile};
use palisade_proto::Duration;

use super::schedules;
use crate::command::format_table;

pub(super) fn summarize(cluster: &Cluster) -> String {
    let mut text = format_headline(cluster);
    text.push_str(&format_hosts(cluster));
    text.push('\n');
    text.push_str(&format_sites(cluster));
    text.push_str(&format_timing(cluster));

    text.push_str(&format!("\nthis configuration tolerates {}\n", cluster.outage_tolerance()));
    text.extend(
        cluster
            .recovery_times()
            .map(|time| format!("the workloads of a failed host start elsewhere {time}\n")),
    );
    text.extend(cluster.tolerance_advice().map(|advice| format!("note: {advice}\n")));
    text.push('\n');

    text.push_str(&format_probes(cluster));
    text.push('\n');
    text.push_str(&schedules::describe(cluster));
    text
}

fn format_headline(cluster: &Cluster) -> String {
    let digest = hex::encode(cluster.digest());
    let pluralize = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    format!(
        "cluster `{}`: {}, {}, {}, {}; digest {digest}\n\n",
        cluster.name,
        pluralize(cluster.hosts.len(), "host"),
        if cluster.witness.is_some() { "a witness" } else { "no witness" },
        pluralize(cluster.devices.len(), "fence device"),
        pluralize(cluster.workloads.len(), "workload"),
    )
}

fn format_hosts(cluster: &Cluster) -> String {
    let mut table = vec![["ID", "HOST", "MACHINE", "LINKS", "FENCED BY"].map(str::to_owned).to_vec()];
    for host in &cluster.hosts {
        let devices: Vec<&str> = cluster.devices_of(host.id).map(|device| device.name.as_str()).collect();
        let links: Vec<String> = host.link_addresses.iter().map(ToString::to_string).collect();
        let fenced_by = if devices.is_empty() { "none".to_owned() } else { devices.join(", ") };
        table.push(vec![
            host.id.to_string(),
            host.name.clone(),
            host.machine_id.to_string(),
            links.join(", "),
            fenced_by,
        ]);
    }
    format_table(&table)
}

fn format_sites(cluster: &Cluster) -> String {
    let mut text = String::new();
    for site in &cluster.sites {
        let hosts: Vec<&str> = cluster.hosts_at(site).map(|host| host.name.as_str()).collect();
        let preferred = if site.is_preferred { " (preferred)" } else { "" };
        text.push_str(&format!("site {}{preferred}: {}\n", site.name, hosts.join(", ")));
    }
    if !cluster.sites.is_empty() {
        text.push('\n');
    }
    text
}

/// Formats the hosts' health probes, each with the longest time that it takes to detect a failure.
fn format_probes(cluster: &Cluster) -> String {
    let header = ["PROBE", "LEVEL", "KIND", "EVERY", "DETECTED WITHIN", "ON FAILURE"];
    let mut table = vec![header.map(str::to_owned).to_vec()];
    for probe in &cluster.probes {
        let policy = match probe.on_failure {
            FailurePolicy::Report => "report",
            FailurePolicy::Drain => "drain",
            FailurePolicy::SelfFence => "fence",
        };
        let on_failure = match &probe.common_cause {
            Some(cause) => format!("{policy} (cause {cause})"),
            None => policy.to_owned(),
        };
        table.push(vec![
            probe.name.clone(),
            probe.level.name().to_owned(),
            probe.kind.name().to_owned(),
            probe.interval.to_string(),
            probe.max_time_to_verdict().to_string(),
            on_failure,
        ]);
    }
    format_table(&table)
}

fn format_timing(cluster: &Cluster) -> String {
    let profile = match cluster.profile {
        TimingProfile::Default => "default",
        TimingProfile::Fast => "fast",
        TimingProfile::Wan => "wan",
    };
    let mut table = vec![vec!["TIMING".to_owned(), format!("profile {profile}"), String::new()]];
    table.extend(protocol_timing_rows(cluster));
    table.extend(watchdog_timing_rows(cluster));
    format_table(&table)
}

fn protocol_timing_rows(cluster: &Cluster) -> Vec<Vec<String>> {
    let timing = &cluster.timing;
    let grace_meaning = match cluster.on_quorum_loss {
        OnQuorumLoss::Stop => "how long a host keeps its workloads running after losing quorum",
        OnQuorumLoss::Keep => {
            "not used: a host that loses quorum keeps its workloads running (`on_quorum_loss` is `keep`)"
        }
    };
    vec![
        timing_row("heartbeat", timing.heartbeat_interval, "how often a host sends a heartbeat"),
        timing_row("lease", timing.lease, "how long a vote counts for the host that received it"),
        timing_row(
            "voter's lease",
            timing.voter_lease(),
            "how long a host cannot change its vote, and how long it cannot vote after its agent has started",
        ),
        timing_row(
            "suspect",
            timing.suspect_after,
            "a host that has sent no heartbeat for this long is unreachable",
        ),
        timing_row(
            "fence_delay",
            timing.fence_delay,
            "how long a powered-on host may be unreachable before it is fenced; six times as long after a loss of quorum",
        ),
        timing_row("grace", timing.quorum_loss_grace, grace_meaning),
        timing_row(
            "rejoin_hold",
            timing.rejoin_hold,
            "how long a host must be reachable before it may join the cluster",
        ),
        timing_row(
            "join_timeout",
            timing.join_timeout,
            "how long a host may take to join the cluster before it is fenced",
        ),
        timing_row(
            "boot_wait",
            timing.boot_wait,
            "when the whole cluster starts: how long a host may be unreachable before the other hosts read its power state",
        ),
        timing_row(
            "restart_hold",
            timing.restart_hold,
            "how long an agent may take to restart before its host is fenced",
        ),
        timing_row(
            "cold_off_wait",
            timing.cold_off_wait,
            "when the whole cluster starts: how long a host may be unreachable before it may be powered off",
        ),
        timing_row(
            "order_deadline",
            timing.order_deadline,
            "how long it may take to fence a host, with all retries",
        ),
        timing_row(
            "broker_round_trip",
            timing.broker_round_trip,
            "how long the witness takes to answer through its MQTT broker",
        ),
    ]
}

fn watchdog_timing_rows(cluster: &Cluster) -> Vec<Vec<String>> {
    let Some(watchdog) = &cluster.watchdog else {
        return vec![vec!["  watchdog".to_owned(), "none".to_owned(), String::new()]];
    };
    let timing = &cluster.timing;
    let grace = cluster.watchdog_grace();
    // A host without a quorum keeps feeding its watchdog during the grace period, which delays its reset.
    let with_grace =
        |bound: Duration| Duration(bound.0.saturating_add(timing.clock_drift.add_margin(grace).0));

    let mut rows = Vec::new();
    if grace.0 > 0 {
        rows.push(timing_row(
            "watchdog grace",
            grace,
            "how long a host without quorum keeps feeding its watchdog",
        ));
    }
    rows.push(timing_row(
        "watchdog",
        watchdog.timeout,
        "the watchdog resets a host that has not fed it for this long, because it has no quorum or no running agent",
    ));
    if watchdog.runs_while_frozen {
        rows.push(timing_row(
            "watchdog wait",
            with_grace(watchdog.reset_bound(timing.clock_drift)),
            "a host that has sent no heartbeat for this long is considered reset, if its watchdog is active",
        ));
    }
    if let Some(short_timeout) = watchdog.short_timeout() {
        rows.push(timing_row(
            "watchdog wait, tested",
            with_grace(watchdog.short_reset_bound(short_timeout, timing)),
            "the same, for a host on which `palisade check watchdog` has passed",
        ));
    }
    rows
}

fn timing_row(name: &str, duration: Duration, meaning: &str) -> Vec<String> {
    vec![format!("  {name}"), duration.to_string(), meaning.to_owned()]
}

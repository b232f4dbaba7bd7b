//! Measures how soon clients can reach a service's floating IP address again after a crash or a planned move.
//! Compares Palisade with keepalived and Pacemaker.

use std::time::Duration;

use super::bench::{self, BenchmarkCase};
use super::start_ready_lab;
use crate::lab::client::{self, WorkloadResponse};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::{LabHardware, SystemdSpec, bmc_address, host_address};
use crate::lab::{Lab, bmc, clock_ms, wait};

const ADDRESS: &str = "10.77.1.50/24";
pub(super) const SERVICE_NAME: &str = "db";
/// Much longer than any of the compared systems needs.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

const CRASH_CASES: [BenchmarkCase; 2] = [
    BenchmarkCase { host_count: 3, has_witness: false, profile: "default", budget_ms: 1400 },
    BenchmarkCase { host_count: 2, has_witness: true, profile: "default", budget_ms: 1800 },
];
/// A planned move. Its budget excludes the time that the service itself takes to stop and start.
const MOVE_CASE: BenchmarkCase =
    BenchmarkCase { host_count: 3, has_witness: false, profile: "default", budget_ms: 500 };

/// Another system that can move an address. It is installed from Debian's packages, and set up as its
/// documentation describes.
struct Alternative {
    name: &'static str,
    packages: &'static [&'static str],
    /// Returns the setup script for the host with this index.
    setup_script: fn(usize) -> String,
    /// Returns the script that one host runs after the setup to start the service.
    start_script: fn() -> String,
    /// The command with which the active host hands the service over.
    move_command: &'static str,
}

const ALTERNATIVES: [Alternative; 2] = [
    Alternative {
        name: "keepalived",
        packages: &["keepalived", "iproute2"],
        setup_script: keepalived_script,
        start_script: String::new,
        move_command: "systemctl stop keepalived",
    },
    Alternative {
        name: "Pacemaker, IPaddr2",
        packages: &[
            "pacemaker",
            "corosync",
            "crmsh",
            "resource-agents",
            "fence-agents",
            "ipmitool",
            "psmisc",
            "kmod",
            "iproute2",
        ],
        setup_script: corosync_script,
        start_script: || pacemaker_config(&format!("systemd:{SERVICE_NAME}")),
        move_command: "crm resource move service b force",
    },
];

/// Measures `times` crashes of the active host, and as many planned moves. Returns whether Palisade is within
/// its budgets.
///
/// # Errors
/// A cluster did not come up, or its clients never got an answer again.
pub fn run(times: usize) -> Result<bool> {
    println!("\nsilent death -> first answer to a client that knows only the service's address, ms");
    let crashes_within_budget = bench::measure_cases(&CRASH_CASES, times, |hardware, phase| {
        let lab = start_ready_lab(&with_parts(hardware).with_fence_delay())?;
        client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?;
        wait::pause(phase);
        measure_host_crash(&lab, "a")
    })?;
    let results =
        ALTERNATIVES.iter().map(|alternative| Ok((alternative, measure_alternative(alternative, times)?)));
    let results = results.collect::<Result<Vec<_>>>()?;
    for (alternative, (crash_outages, _)) in &results {
        bench::report_case(alternative.name, crash_outages.clone(), None);
    }
    println!(
        "\nplanned move -> first answer, beyond what the parts themselves take to stop and to start, ms"
    );
    let mut gaps = Vec::new();
    let moves_within_budget = bench::measure_cases(&[MOVE_CASE], times, |hardware, phase| {
        let lab = start_ready_lab(&with_parts(hardware))?;
        client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?;
        wait::pause(phase);
        let since_ms = clock_ms();
        let gap = longest_outage_ms(&lab, || {
            let move_request = ["workload", "move", SERVICE_NAME, "--to", "b", "--reason", "a measurement"];
            lab.run_cli("a", &move_request).map(drop)
        })?;
        let stop_and_start_ms = time_between_states(&lab, "a", since_ms, "stopping", "stopped")?
            + time_between_states(&lab, "b", since_ms, "starting", "running")?;
        gaps.push(gap);
        Ok(gap.saturating_sub(stop_and_start_ms))
    })?;
    println!("\nplanned move: how long no client got an answer, ms");
    bench::report_case("Palisade", gaps, None);
    for (alternative, (_, move_outages)) in results {
        bench::report_case(alternative.name, move_outages, None);
    }
    Ok(crashes_within_budget && moves_within_budget)
}

/// Returns the configuration with a file system and a floating address added to each workload.
pub(super) fn with_parts(hardware: &LabHardware) -> LabHardware {
    let mut hardware = hardware.clone();
    for workload in &mut hardware.workload {
        workload.parts_before = vec![toml::toml! {
            ocf = "heartbeat:Filesystem"
            options = { device = "tmpfs", directory = "/media", fstype = "tmpfs" }
        }];
        workload.address = Some(ADDRESS.to_owned());
    }
    hardware
}

pub(super) fn measure_host_crash(lab: &Lab, host: &str) -> Result<u64> {
    let killed_ms = clock_ms();
    lab.machine(host)?.switch_off()?;
    Ok(client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?.at_ms.saturating_sub(killed_ms))
}

/// Runs `move_request` while querying the service until another host answers. Returns the longest time
/// without an answer.
fn longest_outage_ms(lab: &Lab, move_request: impl FnOnce() -> Result<()> + Send) -> Result<u64> {
    let first = client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?;
    std::thread::scope(|scope| {
        let move_thread = scope.spawn(move_request);
        let (mut last_ms, mut longest) = (first.at_ms, 0);
        loop {
            let WorkloadResponse { host, at_ms } = client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?;
            longest = longest.max(at_ms.saturating_sub(last_ms));
            if host != first.host {
                move_thread.join().ok().context("the order to move the service")??;
                return Ok(longest);
            }
            last_ms = at_ms;
            wait::pause(RETRY_INTERVAL);
        }
    })
}

/// Returns the milliseconds between the workload's states `from` and `to`, according to the host's journal.
fn time_between_states(lab: &Lab, host: &str, since_ms: u64, from: &str, to: &str) -> Result<u64> {
    let lines = lab.journal(host)?;
    let entered_at = |state: &str| {
        let mut lines = lines.iter().filter(|line| line.boot_ms >= since_ms && line.kind == "workload");
        let line = lines.find(|line| line.event.get("state").is_some_and(|found| found == state));
        line.map(|line| line.boot_ms).context(format!("{host}: a record that {SERVICE_NAME} is {state}"))
    };
    Ok(entered_at(to)?.saturating_sub(entered_at(from)?))
}

/// Measures the same service under another system. Returns the outages for crashes and for planned moves, in
/// milliseconds.
fn measure_alternative(alternative: &Alternative, times: usize) -> Result<(Vec<u64>, Vec<u64>)> {
    let (mut crash_outages, mut move_outages) = (Vec::new(), Vec::new());
    for _ in 0..times {
        let lab = start_alternative_cluster(alternative, &[])?;
        lab.run_shell("a", &(alternative.start_script)())?;
        while client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?.host != "a" {
            wait::pause(RETRY_INTERVAL);
        }
        move_outages.push(longest_outage_ms(&lab, || lab.run_shell("a", alternative.move_command))?);
        crash_outages.push(measure_host_crash(&lab, "b")?);
    }
    Ok((crash_outages, move_outages))
}

/// Starts three hosts with the other system and the additional `packages`. The service is not started yet.
fn start_alternative_cluster(alternative: &Alternative, packages: &[&str]) -> Result<Lab> {
    let mut hardware = LabHardware::with_defaults(3, false, "default");
    let packages = alternative.packages.iter().chain(packages).map(|&name| name.to_owned()).collect();
    // Use Debian 12, because Palisade's manual quotes results for its versions of Pacemaker and keepalived.
    let default_suite = Some(crate::machines::DEBIAN_12.to_owned());
    hardware.systemd = Some(SystemdSpec {
        bare_hosts: hardware.hosts.clone(),
        packages,
        default_suite,
        ..SystemdSpec::default()
    });
    for workload in &mut hardware.workload {
        (workload.is_systemd_unit, workload.address) = (true, Some(ADDRESS.to_owned()));
    }
    let lab = Lab::build(&hardware)?;
    for (id, host) in hardware.hosts.iter().enumerate() {
        lab.run_shell(host, &(alternative.setup_script)(id))?;
    }
    Ok(lab)
}

pub(super) fn start_pacemaker_cluster(packages: &[&str]) -> Result<Lab> {
    let [_, pacemaker] = &ALTERNATIVES;
    start_alternative_cluster(pacemaker, packages)
}

/// Returns the setup script for VRRP with default settings. The service runs on all hosts, because keepalived
/// moves only the address.
fn keepalived_script(id: usize) -> String {
    let priority = 100 - id;
    format!(
        "cat >/etc/keepalived/keepalived.conf <<END
vrrp_instance {SERVICE_NAME} {{
    state BACKUP
    interface eth1
    virtual_router_id 51
    priority {priority}
    virtual_ipaddress {{
        {ADDRESS}
    }}
}}
END
systemctl start {SERVICE_NAME} keepalived"
    )
}

fn corosync_script(_: usize) -> String {
    let nodes: String = ["a", "b", "c"]
        .iter()
        .enumerate()
        .map(|(id, host)| {
            format!("node {{\n ring0_addr: {}\n name: {host}\n nodeid: {}\n}}\n", host_address(1, id), id + 1)
        })
        .collect();
    format!(
        "cat >/etc/corosync/corosync.conf <<END
totem {{
 version: 2
 cluster_name: lab
 transport: knet
}}
quorum {{
 provider: corosync_votequorum
}}
logging {{
 to_syslog: yes
}}
nodelist {{
{nodes}}}
END
systemctl start --no-block corosync pacemaker"
    )
}

/// Returns a script that configures one resource group, and a fence device for each host.
pub(super) fn pacemaker_config(program: &str) -> String {
    let bmcs: String = ["a", "b", "c"]
        .iter()
        .enumerate()
        .map(|(id, host)| {
            format!(
                "primitive bmc-{host} stonith:fence_ipmilan params ip={} username={} password={} lanplus=1 cipher=3 \
                 pcmk_host_list={host}\n",
                bmc_address(id),
                bmc::USER,
                bmc::password(host)
            )
        })
        .collect();
    let (ip, prefix) = ADDRESS.split_once('/').unwrap_or((ADDRESS, "32"));
    format!(
        "until crm_mon -1 | grep -q 'Online: .* a b c '; do sleep 0.2; done
crm configure <<END
{bmcs}primitive data ocf:heartbeat:Filesystem params device=tmpfs directory=/media fstype=tmpfs
primitive program {program}
primitive address IPaddr2 params ip={ip} cidr_netmask={prefix}
group service data program address
location first service 100: a
commit
END"
    )
}

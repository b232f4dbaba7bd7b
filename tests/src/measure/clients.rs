//! How soon clients reach a service again that they know only by its address, beside other software that moves addresses.

use std::time::Duration;

use super::bench::{self, BenchmarkCase};
use super::start_ready_lab;
use crate::lab::client::{self, WorkloadResponse};
use crate::lab::error::{Context, Result};
use crate::lab::hardware::{LabHardware, SystemdSpec, bmc_address, host_address};
use crate::lab::{Lab, bmc, clock_ms, wait};

const ADDRESS: &str = "10.77.1.50/24";
pub(super) const SERVICE_NAME: &str = "db";
/// Far beyond what any of them takes.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
/// How often a client tries.
const PAUSE: Duration = Duration::from_millis(10);

const DEATHS: [BenchmarkCase; 2] = [
    BenchmarkCase { host_count: 3, has_witness: false, profile: "default", budget_ms: 1400 },
    BenchmarkCase { host_count: 2, has_witness: true, profile: "default", budget_ms: 1800 },
];
/// More than the service's own parts take to stop and to start.
const MOVE: BenchmarkCase =
    BenchmarkCase { host_count: 3, has_witness: false, profile: "default", budget_ms: 500 };

/// Other software that moves an address, as its own documentation sets it up, on Debian's packages.
struct Other {
    name: &'static str,
    packages: &'static [&'static str],
    /// What each host runs, by its number.
    set_up: fn(usize) -> String,
    /// What one host runs then.
    serve: fn() -> String,
    /// What the host that serves runs to give the service away.
    give_away: &'static str,
}

const OTHERS: [Other; 2] = [
    Other {
        name: "keepalived",
        packages: &["keepalived", "iproute2"],
        set_up: keepalived,
        serve: String::new,
        give_away: "systemctl stop keepalived",
    },
    Other {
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
        set_up: corosync,
        serve: || pacemaker_config(&format!("systemd:{SERVICE_NAME}")),
        give_away: "crm resource move service b force",
    },
];

/// Measures `times` of each: a silent death of the host that serves, and a planned move. Whether Palisade is within its budgets.
///
/// # Errors
/// A cluster did not come up, or its clients never got an answer again.
pub fn run(times: usize) -> Result<bool> {
    println!("\nsilent death -> first answer to a client that knows only the service's address, ms");
    let died = bench::measure_cases(&DEATHS, times, |hardware, phase| {
        let lab = start_ready_lab(&with_parts(hardware).with_fence_delay())?;
        client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?;
        wait::pause(phase);
        measure_host_crash(&lab, "a")
    })?;
    let others = OTHERS.iter().map(|other| Ok((other, beside(other, times)?)));
    let others = others.collect::<Result<Vec<_>>>()?;
    for (other, (deaths, _)) in &others {
        bench::report_case(other.name, deaths.clone(), None);
    }
    println!(
        "\nplanned move -> first answer, beyond what the parts themselves take to stop and to start, ms"
    );
    let mut all = Vec::new();
    let moved = bench::measure_cases(&[MOVE], times, |hardware, phase| {
        let lab = start_ready_lab(&with_parts(hardware))?;
        client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?;
        wait::pause(phase);
        let since = clock_ms();
        let gap = silence(&lab, || {
            let order = ["workload", "move", SERVICE_NAME, "--to", "b", "--reason", "a measurement"];
            lab.run_cli("a", &order).map(drop)
        })?;
        let own =
            spent(&lab, "a", since, "stopping", "stopped")? + spent(&lab, "b", since, "starting", "running")?;
        all.push(gap);
        Ok(gap.saturating_sub(own))
    })?;
    println!("\nplanned move: how long no client got an answer, ms");
    bench::report_case("Palisade", all, None);
    for (other, (_, moves)) in others {
        bench::report_case(other.name, moves, None);
    }
    Ok(died && moved)
}

/// A file system, a program and an address.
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

/// The longest time without an answer, from an order until another host answers.
fn silence(lab: &Lab, order: impl FnOnce() -> Result<()> + Send) -> Result<u64> {
    let first = client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?;
    std::thread::scope(|scope| {
        let ordered = scope.spawn(order);
        let (mut last_ms, mut longest) = (first.at_ms, 0);
        loop {
            let WorkloadResponse { host, at_ms } = client::query_until_answered(lab, SERVICE_NAME, TIMEOUT)?;
            longest = longest.max(at_ms.saturating_sub(last_ms));
            if host != first.host {
                ordered.join().ok().context("the order to move the service")??;
                return Ok(longest);
            }
            last_ms = at_ms;
            wait::pause(PAUSE);
        }
    })
}

/// How long a workload was in one state, until it was in the next, by the journal of a host.
fn spent(lab: &Lab, host: &str, since: u64, from: &str, to: &str) -> Result<u64> {
    let lines = lab.journal(host)?;
    let at = |state: &str| {
        let mut lines = lines.iter().filter(|line| line.boot_ms >= since && line.kind == "workload");
        let line = lines.find(|line| line.event.get("state").is_some_and(|found| found == state));
        line.map(|line| line.boot_ms).context(format!("{host}: a record that {SERVICE_NAME} is {state}"))
    };
    Ok(at(to)?.saturating_sub(at(from)?))
}

/// The deaths and the planned moves of another cluster of three hosts with the same service.
fn beside(other: &Other, times: usize) -> Result<(Vec<u64>, Vec<u64>)> {
    let (mut deaths, mut moves) = (Vec::new(), Vec::new());
    for _ in 0..times {
        let lab = cluster(other, &[])?;
        lab.run_shell("a", &(other.serve)())?;
        while client::query_until_answered(&lab, SERVICE_NAME, TIMEOUT)?.host != "a" {
            wait::pause(PAUSE);
        }
        moves.push(silence(&lab, || lab.run_shell("a", other.give_away))?);
        deaths.push(measure_host_crash(&lab, "b")?);
    }
    Ok((deaths, moves))
}

/// Three hosts with the other software and these further packages, which serve nothing yet.
fn cluster(other: &Other, packages: &[&str]) -> Result<Lab> {
    let mut hardware = LabHardware::with_defaults(3, false, "default");
    let packages = other.packages.iter().chain(packages).map(|&name| name.to_owned()).collect();
    // The manual names the versions of Pacemaker and keepalived that Debian 12 has.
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
        lab.run_shell(host, &(other.set_up)(id))?;
    }
    Ok(lab)
}

pub(super) fn start_pacemaker_cluster(packages: &[&str]) -> Result<Lab> {
    let [_, pacemaker] = &OTHERS;
    cluster(pacemaker, packages)
}

/// VRRP with its defaults; the service runs on all hosts, since keepalived moves the address alone.
fn keepalived(id: usize) -> String {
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

fn corosync(_: usize) -> String {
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

/// One group, and a fence device for each host.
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

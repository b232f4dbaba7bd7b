//! The job `drill-fault`: the fault of a drill on its host, as firewall rules.
//!
//! A rule drops packets only while a set has elements, and the kernel removes these after their time-out. So the fault ends also if this
//! process is killed, and no boot knows it.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use palisade_client::Status;
use palisade_client::drills::{Drill, DrillKind, DrillStage};
use palisade_config::Cluster;
use palisade_os::file;
use palisade_os::program::{TimeLimit, output};
use palisade_os::wait;

use super::{abort, add_event, new_event, preflight, read, update};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::leftovers::Leftover;
use crate::run::JobRun;
use crate::{agent, program};

const TABLE: &str = "palisade_drill";
/// A host is silent for at most so long after its `fence_delay`. A fence that works is over much sooner.
const SILENCE: Duration = Duration::from_secs(30);
/// A link is without heartbeats for so many times `suspect`.
const SUSPECTS: u32 = 3;
/// Between two links, so that the first one is known to work again.
const REST: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The note that begins a cut has reached the other site by then.
const ALL_KNOW: Duration = Duration::from_secs(2);
const NFT_LIMIT: Duration = Duration::from_secs(10);

pub(super) struct DrillFaultJob {
    pub(super) cluster: Cluster,
    pub(super) drill_number: u32,
}

/// For so long, a site is cut off. It has left well before that.
pub(super) fn site_isolation_duration(cluster: &Cluster) -> Duration {
    Duration::from_millis(cluster.losing_site_grace().0 + cluster.timing.lease.0) + Duration::from_secs(15)
}

/// For so long, the other hosts wait for a silent host before they fence it.
pub(super) fn fence_delay(cluster: &Cluster) -> Duration {
    Duration::from_millis(cluster.timing.fence_delay.0)
}

/// A host is silent for at most so long.
pub(super) fn max_silence_duration(cluster: &Cluster) -> Duration {
    fence_delay(cluster) + SILENCE
}

/// What this host lacks for a fault.
pub(crate) fn missing_requirements() -> Vec<String> {
    let missing = program::find("nft").is_none();
    missing.then(|| "`nft` is missing. Install the package nftables".to_owned()).into_iter().collect()
}

pub(crate) fn remove_rules() -> Result<(), String> {
    for family in ["inet", "bridge"] {
        let nft =
            |verb| output(Command::new("nft").args([verb, "table", family, TABLE]), TimeLimit::QUICK_QUERY);
        if nft("list")?.status.success() && !nft("delete")?.status.success() {
            return Err(format!(
                "the rules of a drill cannot be removed. Run `nft delete table {family} {TABLE}`"
            ));
        }
    }
    Ok(())
}

impl Job for DrillFaultJob {
    fn name(&self) -> &str {
        "drill-fault"
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(600)
            + max_silence_duration(&self.cluster).max(site_isolation_duration(&self.cluster))
    }

    /// SAFE-8: only the life whose fence the members do not count, and only for that time. A site that is cut off leaves without a fence.
    fn assignment(&self, status: &Status) -> JobAssignment {
        match &status.budget_exemption {
            _ if read(self.drill_number)
                .is_ok_and(|drill| drill.site_incarnations.contains_key(&status.host)) =>
            {
                JobAssignment::Assigned
            }
            Some(exempt) if exempt.incarnation == status.incarnation => JobAssignment::Assigned,
            Some(_) | None => JobAssignment::NotAssigned("the drill has no fault on this host".to_owned()),
        }
    }

    fn should_start(&self, _: bool) -> bool {
        let is_over_here = |drill: &Drill| {
            let is_meant = |status: Status| {
                drill.site_incarnations.get(&status.host) == Some(&status.incarnation)
                    && !drill.hosts_ready_for_cut.contains(&status.host)
            };
            drill.fault.kind == DrillKind::SiteCut && !agent::status().is_ok_and(is_meant)
        };
        read(self.drill_number).is_ok_and(|drill| {
            drill.stage == DrillStage::InjectingFault && !drill.has_fault_ended && !is_over_here(&drill)
        })
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        if read(self.drill_number)?.fault.kind == DrillKind::SiteCut {
            return self.cut_site(run);
        }
        let mut members = Vec::new();
        let drill = update(self.drill_number, |drill, status| {
            members.clone_from(&status.view);
            match self.objection(drill, status) {
                Some(why) => {
                    abort(drill, &why);
                    drill.has_fault_ended = true;
                }
                None => {
                    drill.has_fault_begun = true;
                    let fault = if drill.fault.kind == DrillKind::Host {
                        "falls silent"
                    } else {
                        "cuts each of its links in turn"
                    };
                    add_event(drill, new_event(&format!("{} {fault}", status.host)));
                }
            }
            Ok(())
        })?;
        if drill.has_fault_ended {
            return Ok("no fault was caused".to_owned().into());
        }
        run.register_leftover(Leftover::DrillRules)?;
        let ended = match drill.fault.kind == DrillKind::Host {
            true => self.silence(run),
            false => self.cut_links(&drill.fault.target, &members, run),
        };
        remove_rules()?;
        update(self.drill_number, |drill, status| {
            drill.has_fault_ended = true;
            match &ended {
                Ok(failure) => drill.failure = drill.failure.take().or_else(|| failure.clone()),
                Err(why) => abort(drill, &format!("the fault on {} has failed: {why}", status.host)),
            }
            add_event(drill, new_event(&format!("{} has ended the fault", status.host)));
            Ok(())
        })?;
        Ok("the fault has ended".to_owned().into())
    }
}

impl DrillFaultJob {
    /// The last look before the fault.
    fn objection(&self, drill: &Drill, status: &Status) -> Option<String> {
        let host = &status.host;
        let needed = SILENCE * 4 + fence_delay(&self.cluster);
        let has_time = status
            .budget_exemption
            .as_ref()
            .is_some_and(|exempt| Duration::from_millis(exempt.remaining_ms) > needed);
        let is_meant = drill.stage == DrillStage::InjectingFault
            && drill.incarnation.as_ref() == Some(&status.incarnation);
        match () {
            () if drill.has_fault_begun => {
                Some(format!("the program that caused the fault on {host} was interrupted"))
            }
            () if !is_meant || !has_time => {
                Some(format!("the command for the fault has reached {host} too late"))
            }
            () if !status.quorate || status.view != status.electorate => {
                Some(format!("{host} does not reach every member"))
            }
            () if !preflight::is_within_hours(&self.cluster) => {
                Some("the hours of [drills] are over".to_owned())
            }
            () => None,
        }
    }

    /// This host is powered off long before this returns. Returns why the drill has failed.
    fn silence(&self, run: &JobRun<'_>) -> Result<Option<String>, JobError> {
        // Virtual machines on a bridge must fall silent with their host.
        let interfaces = file::list("/sys/class/net".as_ref())?;
        let has_bridge = interfaces.into_iter().any(|interface| interface.join("bridge").exists());
        let length = max_silence_duration(&self.cluster);
        nft(&silence_rules(has_bridge, length), run)?;
        let begun = Instant::now();
        while begun.elapsed() < length {
            if self.is_ending() {
                return Ok(None);
            }
            run.pause(POLL_INTERVAL * 4)?;
        }
        Ok(Some(format!("the silent host was not powered off within {} s", length.as_secs())))
    }

    fn cut_links(
        &self,
        host: &str,
        members: &[String],
        run: &JobRun<'_>,
    ) -> Result<Option<String>, JobError> {
        let suspect = Duration::from_millis(self.cluster.timing.suspect_after.0);
        let links = self.cluster.host_named(host).map_or(&[][..], |host| &host.link_addresses);
        for link in links {
            nft(&link_rules(*link, suspect * SUSPECTS), run)?;
            let begun = Instant::now();
            while begun.elapsed() < suspect * SUSPECTS {
                let status = agent::status()?;
                // The link comes back before the other hosts give this one up.
                let is_silent = |name: &&String| {
                    status
                        .host_named(name)
                        .and_then(|other| other.heard_ago_ms)
                        .is_some_and(|ms| Duration::from_millis(ms) > suspect * 3 / 5)
                };
                if let Some(other) = members.iter().filter(|name| *name != host).find(is_silent) {
                    return Ok(Some(format!("{host} did not hear {other} without its link {link}")));
                }
                if self.is_ending() {
                    return Ok(None);
                }
                run.pause(POLL_INTERVAL)?;
            }
            remove_rules()?;
            run.pause(REST)?;
        }
        Ok(None)
    }

    /// All hosts of the site begin at once. A single one would be fenced. No note reaches them afterwards, so the cut lasts for its whole time.
    fn cut_site(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let me = agent::status()?.host;
        let mut drill = update(self.drill_number, |drill, status| {
            if !status.quorate || status.view != status.electorate {
                abort(drill, &format!("{me} does not reach every member"));
            } else if drill.stage == DrillStage::InjectingFault
                && drill.hosts_ready_for_cut.insert(me.clone())
                && drill.hosts_ready_for_cut.len() == drill.site_incarnations.len()
            {
                drill.has_fault_begun = true;
                add_event(drill, new_event(&format!("site {} is cut off", drill.fault.target)));
            }
            Ok(())
        })?;
        while !drill.has_fault_begun {
            if drill.stage != DrillStage::InjectingFault {
                return Ok("no fault was caused".to_owned().into());
            }
            run.pause(POLL_INTERVAL)?;
            drill = read(self.drill_number)?;
        }
        run.register_leftover(Leftover::DrillRules)?;
        run.pause(ALL_KNOW)?;
        let far = self.cluster.hosts.iter().filter(|host| host.site.as_ref() != Some(&drill.fault.target));
        let (begun, length) = (Instant::now(), site_isolation_duration(&self.cluster));
        nft(
            &site_rules(
                &far.flat_map(|host| &host.link_addresses).map(SocketAddr::ip).collect::<Vec<_>>(),
                length,
            ),
            run,
        )?;
        wait::pause(length.saturating_sub(begun.elapsed()));
        Ok("the fault has ended".to_owned().into())
    }

    fn is_ending(&self) -> bool {
        read(self.drill_number).is_ok_and(|drill| drill.stage != DrillStage::InjectingFault)
    }
}

fn nft(rules: &str, run: &JobRun<'_>) -> Result<(), JobError> {
    remove_rules()?;
    let (ended, _) = run.run_within(NFT_LIMIT, Command::new("nft").args(["-f", "-"]), rules.as_bytes())?;
    Ok(ended.check_success()?)
}

/// A table whose set `cut` has these values for so long. Each chain comes before connection tracking and all other firewalls.
fn table(family: &str, (kind, values): (&str, &[&str]), length: Duration, chains: &[(&str, &str)]) -> String {
    let elements: Vec<String> =
        values.iter().map(|value| format!("{value} timeout {}ms", length.as_millis())).collect();
    let chain = |(at, (hook, rule)): (usize, &(&str, &str))| {
        format!("chain {hook}{at} {{ type filter hook {hook} priority -500; {rule} @cut drop; }}\n")
    };
    let chains: String = chains.iter().enumerate().map(chain).collect();
    format!(
        "table {family} {TABLE} {{\nset cut {{ type {kind}; flags timeout; elements = {{ {} }}; }}\n{chains}}}\n",
        elements.join(", ")
    )
}

const IP: (&str, &[&str]) = ("nf_proto", &["ipv4", "ipv6"]);

fn silence_rules(has_bridge: bool, length: Duration) -> String {
    let chains = [("prerouting", "iif != lo meta nfproto"), ("postrouting", "oif != lo meta nfproto")];
    let frames = ("ether_type", &["ip", "ip6", "arp", "vlan"][..]);
    let bridge = has_bridge.then(|| table("bridge", frames, length, &[("forward", "ether type")]));
    table("inet", IP, length, &chains) + &bridge.unwrap_or_default()
}

/// Only the heartbeats: clients and replication may use the same network.
fn link_rules(link: SocketAddr, length: Duration) -> String {
    let (family, ip, port) = (if link.is_ipv4() { "ip" } else { "ip6" }, link.ip(), link.port());
    let [to, from] =
        ["d", "s"].map(|end| format!("{family} {end}addr {ip} udp {end}port {port} meta nfproto"));
    table("inet", IP, length, &[("prerouting", &to), ("postrouting", &from)])
}

/// Everything between this host and the links of the other site. The witness and the clients still reach it.
fn site_rules(far: &[IpAddr], length: Duration) -> String {
    let rule =
        |ip: &IpAddr, end| format!("{} {end}addr {ip} meta nfproto", if ip.is_ipv4() { "ip" } else { "ip6" });
    let rules: Vec<_> =
        far.iter().flat_map(|ip| [("prerouting", rule(ip, "s")), ("postrouting", rule(ip, "d"))]).collect();
    table("inet", IP, length, &rules.iter().map(|(hook, rule)| (*hook, rule.as_str())).collect::<Vec<_>>())
}

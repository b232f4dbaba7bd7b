//! The job `drill-fault`: injects a drill's fault on this host, with nftables rules.
//!
//! A rule drops packets only while its set has elements, and the kernel removes those after a timeout. So the
//! fault ends even if this process is killed, and it never survives a reboot.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use palisade_client::Status;
use palisade_client::drills::{Drill, DrillKind, DrillStage};
use palisade_config::Cluster;
use palisade_os::file;
use palisade_os::program::{TimeLimit, output};
use palisade_os::wait;

use super::{abort, add_event, new_event, preflight, read_drill, update_drill};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::leftovers::Leftover;
use crate::run::JobRun;
use crate::{agent, program};

const TABLE: &str = "palisade_drill";
/// How long a host's traffic stays blocked after the `fence_delay` has passed. A working fence finishes much
/// sooner.
const MAX_SILENCE_AFTER_FENCE_DELAY: Duration = Duration::from_secs(30);
/// A link's heartbeats are dropped for this multiple of the `suspect` timeout.
const LINK_CUT_SUSPECT_TIMEOUTS: u32 = 3;
/// Lets the hosts notice that one link works again before the next one is cut.
const PAUSE_BETWEEN_LINKS: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a host waits before it cuts its site off, so that the announcement of the cut reaches the other
/// site first.
const NOTE_PROPAGATION_TIME: Duration = Duration::from_secs(2);
const NFT_TIME_LIMIT: Duration = Duration::from_secs(10);

pub(super) struct DrillFaultJob {
    pub(super) cluster: Cluster,
    pub(super) drill_number: u32,
}

/// How long a site is cut off. The site's hosts leave the cluster well before this time is over.
pub(super) fn site_isolation_duration(cluster: &Cluster) -> Duration {
    Duration::from_millis(cluster.losing_site_grace().0 + cluster.timing.lease.0) + Duration::from_secs(15)
}

/// How long the other hosts wait for a silent host before they fence it.
pub(super) fn fence_delay(cluster: &Cluster) -> Duration {
    Duration::from_millis(cluster.timing.fence_delay.0)
}

pub(super) fn max_silence_duration(cluster: &Cluster) -> Duration {
    fence_delay(cluster) + MAX_SILENCE_AFTER_FENCE_DELAY
}

/// Describes what this host lacks to inject a fault.
pub(crate) fn missing_requirements() -> Vec<String> {
    if program::find("nft").is_some() {
        return Vec::new();
    }
    vec!["`nft` is missing. Install the package nftables".to_owned()]
}

pub(crate) fn remove_rules() -> Result<(), String> {
    for family in ["inet", "bridge"] {
        let nft =
            |verb| output(Command::new("nft").args([verb, "table", family, TABLE]), TimeLimit::QUICK_QUERY);
        if nft("list")?.status.success() && !nft("delete")?.status.success() {
            return Err(format!(
                "the drill's firewall rules cannot be removed. Run `nft delete table {family} {TABLE}`"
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

    /// Assigns the job to the hosts that the fault affects.
    ///
    /// The cluster limits the number of fences (SAFE-8), so a host injects a fault only while its current
    /// incarnation is exempt from that limit. Cutting off a site needs no exemption, because the site's hosts
    /// leave the cluster without being fenced.
    fn assignment(&self, status: &Status) -> JobAssignment {
        let is_in_cut_site = read_drill(self.drill_number)
            .is_ok_and(|drill| drill.site_incarnations.contains_key(&status.host));
        let is_exempt = status
            .budget_exemption
            .as_ref()
            .is_some_and(|exemption| exemption.incarnation == status.incarnation);
        if is_in_cut_site || is_exempt {
            JobAssignment::Assigned
        } else {
            JobAssignment::NotAssigned("the drill has no fault on this host".to_owned())
        }
    }

    fn should_start(&self, _: bool) -> bool {
        let is_site_cut_done_here = |drill: &Drill| {
            let has_yet_to_join_cut = |status: Status| {
                drill.site_incarnations.get(&status.host) == Some(&status.incarnation)
                    && !drill.hosts_ready_for_cut.contains(&status.host)
            };
            drill.fault.kind == DrillKind::SiteCut && !agent::status().is_ok_and(has_yet_to_join_cut)
        };
        read_drill(self.drill_number).is_ok_and(|drill| {
            drill.stage == DrillStage::InjectingFault
                && !drill.has_fault_ended
                && !is_site_cut_done_here(&drill)
        })
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        if read_drill(self.drill_number)?.fault.kind == DrillKind::SiteCut {
            return self.cut_site(run);
        }

        let mut members = Vec::new();
        let drill = update_drill(self.drill_number, |drill, status| {
            members.clone_from(&status.view);
            match self.final_objection(drill, status) {
                Some(reason) => {
                    abort(drill, &reason);
                    drill.has_fault_ended = true;
                }
                None => {
                    drill.has_fault_begun = true;
                    let fault = if drill.fault.kind == DrillKind::Host {
                        "becomes unreachable"
                    } else {
                        "cuts each of its links in turn"
                    };
                    add_event(drill, new_event(&format!("{} {fault}", status.host)));
                }
            }
            Ok(())
        })?;
        if drill.has_fault_ended {
            return Ok("no fault was injected".to_owned().into());
        }

        run.register_leftover(Leftover::DrillRules)?;
        let outcome = if drill.fault.kind == DrillKind::Host {
            self.silence_host(run)
        } else {
            self.cut_links(&drill.fault.target, &members, run)
        };
        remove_rules()?;

        update_drill(self.drill_number, |drill, status| {
            drill.has_fault_ended = true;
            match &outcome {
                Ok(failure) => drill.failure = drill.failure.take().or_else(|| failure.clone()),
                Err(reason) => abort(drill, &format!("the fault on {} failed: {reason}", status.host)),
            }
            add_event(drill, new_event(&format!("{} has ended the fault", status.host)));
            Ok(())
        })?;
        Ok("the fault has ended".to_owned().into())
    }
}

impl DrillFaultJob {
    /// Checks once more, just before the fault, that it is safe to inject.
    fn final_objection(&self, drill: &Drill, status: &Status) -> Option<String> {
        let host = &status.host;
        let needed_exemption = MAX_SILENCE_AFTER_FENCE_DELAY * 4 + fence_delay(&self.cluster);
        let exemption_lasts_long_enough = status
            .budget_exemption
            .as_ref()
            .is_some_and(|exemption| Duration::from_millis(exemption.remaining_ms) > needed_exemption);
        let is_target = drill.stage == DrillStage::InjectingFault
            && drill.incarnation.as_ref() == Some(&status.incarnation);
        if drill.has_fault_begun {
            Some(format!("the program that injected the fault on {host} was interrupted"))
        } else if !is_target || !exemption_lasts_long_enough {
            Some(format!("the command to inject the fault reached {host} too late"))
        } else if !status.quorate || status.view != status.electorate {
            Some(format!("{host} cannot reach every member"))
        } else if !preflight::is_within_hours(&self.cluster) {
            Some("the time window in [drills] has ended".to_owned())
        } else {
            None
        }
    }

    /// Drops all of this host's traffic. Normally the host is fenced before this returns. Returns
    /// `Some(reason)` if the drill has failed because no fence came.
    fn silence_host(&self, run: &JobRun<'_>) -> Result<Option<String>, JobError> {
        // Virtual machines on a bridge must fall silent with their host.
        let interfaces = file::list("/sys/class/net".as_ref())?;
        let has_bridge = interfaces.into_iter().any(|interface| interface.join("bridge").exists());
        let duration = max_silence_duration(&self.cluster);
        install_rules(&silence_rules(has_bridge, duration), run)?;
        let started_at = Instant::now();
        while started_at.elapsed() < duration {
            if self.should_end_fault() {
                return Ok(None);
            }
            run.pause(POLL_INTERVAL * 4)?;
        }
        Ok(Some(format!("the unreachable host was not powered off within {} s", duration.as_secs())))
    }

    /// Drops the heartbeats on each of this host's links in turn. Returns `Some(reason)` if the drill has
    /// failed because the remaining links did not work.
    fn cut_links(
        &self,
        host: &str,
        members: &[String],
        run: &JobRun<'_>,
    ) -> Result<Option<String>, JobError> {
        let suspect_timeout = Duration::from_millis(self.cluster.timing.suspect_after.0);
        let links = self.cluster.host_named(host).map_or(&[][..], |host| &host.link_addresses);
        for link in links {
            install_rules(&link_rules(*link, suspect_timeout * LINK_CUT_SUSPECT_TIMEOUTS), run)?;
            let started_at = Instant::now();
            while started_at.elapsed() < suspect_timeout * LINK_CUT_SUSPECT_TIMEOUTS {
                let status = agent::status()?;
                // Stop well before the other hosts would suspect this one.
                let is_silent = |name: &&String| {
                    status
                        .host_named(name)
                        .and_then(|other| other.heard_ago_ms)
                        .is_some_and(|ms| Duration::from_millis(ms) > suspect_timeout * 3 / 5)
                };
                if let Some(other) = members.iter().filter(|name| *name != host).find(is_silent) {
                    return Ok(Some(format!(
                        "{host} received no heartbeats from {other} without its link {link}"
                    )));
                }
                if self.should_end_fault() {
                    return Ok(None);
                }
                run.pause(POLL_INTERVAL)?;
            }
            remove_rules()?;
            run.pause(PAUSE_BETWEEN_LINKS)?;
        }
        Ok(None)
    }

    /// Cuts this host off from the other site. All hosts of the site wait for each other and start together,
    /// because a single silent host would be fenced. The cut cannot be ended early, because no order from the
    /// other site reaches these hosts while it lasts.
    fn cut_site(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let this_host = agent::status()?.host;
        let mut drill = update_drill(self.drill_number, |drill, status| {
            if !status.quorate || status.view != status.electorate {
                abort(drill, &format!("{this_host} cannot reach every member"));
            } else if drill.stage == DrillStage::InjectingFault
                && drill.hosts_ready_for_cut.insert(this_host.clone())
                && drill.hosts_ready_for_cut.len() == drill.site_incarnations.len()
            {
                drill.has_fault_begun = true;
                add_event(drill, new_event(&format!("site {} is cut off", drill.fault.target)));
            }
            Ok(())
        })?;
        while !drill.has_fault_begun {
            if drill.stage != DrillStage::InjectingFault {
                return Ok("no fault was injected".to_owned().into());
            }
            run.pause(POLL_INTERVAL)?;
            drill = read_drill(self.drill_number)?;
        }

        run.register_leftover(Leftover::DrillRules)?;
        run.pause(NOTE_PROPAGATION_TIME)?;
        let other_site_hosts =
            self.cluster.hosts.iter().filter(|host| host.site.as_ref() != Some(&drill.fault.target));
        let other_site_ips: Vec<IpAddr> =
            other_site_hosts.flat_map(|host| &host.link_addresses).map(SocketAddr::ip).collect();
        let started_at = Instant::now();
        let duration = site_isolation_duration(&self.cluster);
        install_rules(&site_rules(&other_site_ips, duration), run)?;
        wait::pause(duration.saturating_sub(started_at.elapsed()));
        Ok("the fault has ended".to_owned().into())
    }

    fn should_end_fault(&self) -> bool {
        read_drill(self.drill_number).is_ok_and(|drill| drill.stage != DrillStage::InjectingFault)
    }
}

fn install_rules(rules: &str, run: &JobRun<'_>) -> Result<(), JobError> {
    remove_rules()?;
    let (exit, _) =
        run.run_within(NFT_TIME_LIMIT, Command::new("nft").args(["-f", "-"]), rules.as_bytes())?;
    Ok(exit.check_success()?)
}

/// The packets that a rule drops, as an nftables set.
struct PacketSet {
    element_type: &'static str,
    elements: &'static [&'static str],
}

const ALL_IP_PACKETS: PacketSet = PacketSet { element_type: "nf_proto", elements: &["ipv4", "ipv6"] };
const BRIDGED_FRAMES: PacketSet =
    PacketSet { element_type: "ether_type", elements: &["ip", "ip6", "arp", "vlan"] };

/// Builds a table that drops the packets in `set` for `duration`. Each entry of `chains` is a netfilter hook,
/// and an expression whose value is looked up in the set. The chains run before connection tracking and all
/// other firewalls.
fn build_drop_table(family: &str, set: &PacketSet, duration: Duration, chains: &[(&str, &str)]) -> String {
    let element_type = set.element_type;
    let elements: Vec<String> =
        set.elements.iter().map(|element| format!("{element} timeout {}ms", duration.as_millis())).collect();
    let format_chain = |(index, (hook, expression)): (usize, &(&str, &str))| {
        format!("chain {hook}{index} {{ type filter hook {hook} priority -500; {expression} @cut drop; }}\n")
    };
    let chains: String = chains.iter().enumerate().map(format_chain).collect();
    format!(
        "table {family} {TABLE} {{\nset cut {{ type {element_type}; flags timeout; elements = {{ {} }}; }}\n{chains}}}\n",
        elements.join(", ")
    )
}

fn silence_rules(has_bridge: bool, duration: Duration) -> String {
    let chains = [("prerouting", "iif != lo meta nfproto"), ("postrouting", "oif != lo meta nfproto")];
    let mut rules = build_drop_table("inet", &ALL_IP_PACKETS, duration, &chains);
    if has_bridge {
        rules += &build_drop_table("bridge", &BRIDGED_FRAMES, duration, &[("forward", "ether type")]);
    }
    rules
}

/// Drops only the link's heartbeats, because clients and replication may use the same network.
fn link_rules(link: SocketAddr, duration: Duration) -> String {
    let family = if link.is_ipv4() { "ip" } else { "ip6" };
    let ip = link.ip();
    let port = link.port();
    let [incoming, outgoing] =
        ["d", "s"].map(|end| format!("{family} {end}addr {ip} udp {end}port {port} meta nfproto"));
    build_drop_table(
        "inet",
        &ALL_IP_PACKETS,
        duration,
        &[("prerouting", &incoming), ("postrouting", &outgoing)],
    )
}

/// Drops all traffic between this host and the links of the other site. The witness and the clients stay
/// reachable.
fn site_rules(other_site_ips: &[IpAddr], duration: Duration) -> String {
    let expression =
        |ip: &IpAddr, end| format!("{} {end}addr {ip} meta nfproto", if ip.is_ipv4() { "ip" } else { "ip6" });
    let expressions: Vec<_> = other_site_ips
        .iter()
        .flat_map(|ip| [("prerouting", expression(ip, "s")), ("postrouting", expression(ip, "d"))])
        .collect();
    let chains: Vec<_> = expressions.iter().map(|(hook, expression)| (*hook, expression.as_str())).collect();
    build_drop_table("inet", &ALL_IP_PACKETS, duration, &chains)
}

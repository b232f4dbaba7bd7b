//! Where the workloads of a host that is about to fail go, and why some stay. A virtual machine is never restarted for it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use palisade_config::{Cluster, Workload};

use super::{PartGroup, PartHealth, PartReport};
use crate::status::{HostState, Status};
use crate::{join_with_and, routes};

/// The parts of each member that has told them.
pub type Parts = BTreeMap<String, Vec<PartReport>>;

/// A workload on the failing host.
#[derive(Debug, PartialEq, Eq)]
pub struct EvacuationMove {
    /// Its name.
    pub workload: String,
    /// The hosts that can take it, the best one first. Or why it stays.
    pub targets: Result<Vec<String>, String>,
}

/// Asks each member for its parts. One that does not answer is left out, and so gets no workload.
#[must_use]
pub fn fetch_member_parts(socket: &Path, status: &Status) -> Parts {
    let parts =
        |host: &String| Some((host.clone(), routes::host_usage().for_host(host).send(socket).ok()?.parts));
    status.view.iter().filter_map(parts).collect()
}

/// The groups in which a host shows that it is about to fail.
#[must_use]
pub fn failing_groups(rows: &[PartReport]) -> Vec<PartGroup> {
    let is_sign = |row: &&PartReport| {
        row.has_active_finding()
            && row.reading.state == PartHealth::HostFailing
            && row.last_reading_state == PartHealth::HostFailing
    };
    rows.iter().filter(is_sign).map(|row| row.reading.group).collect()
}

/// The workloads of the host whose status this is, in the order of their moves. Empty if that host is not about to fail.
#[must_use]
pub fn plan_moves(cluster: &Cluster, status: &Status, parts: &Parts) -> Vec<EvacuationMove> {
    let signs = parts.get(&status.host).map(|rows| failing_groups(rows)).unwrap_or_default();
    let mut here: Vec<&Workload> = cluster
        .workloads
        .iter()
        .filter(|workload| !signs.is_empty() && runs_on(status, workload, &status.host))
        .collect();
    // A move waits for a backup of its workload.
    let is_saved = |name: &String| {
        status.jobs.iter().any(|job| job.workload.as_ref() == Some(name) && job.progress.is_some())
    };
    here.sort_by_key(|workload| (is_saved(&workload.name), Reverse(workload.priority), workload.id));
    let obstacle = obstacle(status, parts, &signs);
    let one = |workload: &&Workload| {
        let together = |other: &&Workload| {
            other.id == workload.id || (other.affinity.is_some() && other.affinity == workload.affinity)
        };
        let group: Vec<&Workload> = here.iter().copied().filter(together).collect();
        let to = obstacle.clone().map_or_else(|| destinations(cluster, status, parts, &signs, &group), Err);
        EvacuationMove { workload: workload.name.clone(), targets: to }
    };
    here.iter().map(one).collect()
}

fn runs_on(status: &Status, workload: &Workload, host: &str) -> bool {
    status
        .workload_named(&workload.name)
        .is_some_and(|state| state.should_run() && state.running_host() == Some(host))
}

/// Why nothing moves now.
fn obstacle(status: &Status, parts: &Parts, signs: &[PartGroup]) -> Option<String> {
    let has_it = |group: &PartGroup| {
        parts
            .values()
            .filter(|rows| rows.iter().any(|row| row.reading.group == *group && row.blocks_placement()))
            .count()
    };
    let is_busy = status
        .notes
        .iter()
        .any(|head| head.runs_on.is_some() && (head.plan_name().is_some() || head.drill_number().is_some()));
    // SAFE-8, as for probes: a cause that half of the hosts share, such as a hot room, is not this host's own.
    let is_shared = signs.iter().map(has_it).all(|hosts| hosts >= 2 && 2 * hosts >= status.view.len());
    let why = match () {
        () if !status.quorate => "the host has no quorum",
        () if is_shared => "half of the hosts or more have the same fault",
        () if status.disarmed_remaining_ms.is_some() => "fencing is disarmed",
        () if status.hosts.iter().any(|host| host.fence_delay_remaining_ms.is_some()) => {
            "another host is unreachable"
        }
        () if is_busy => "a drill or a plan is under way",
        () => return None,
    };
    Some(why.to_owned())
}

/// `group` moves together.
fn destinations(
    cluster: &Cluster,
    status: &Status,
    parts: &Parts,
    signs: &[PartGroup],
    group: &[&Workload],
) -> Result<Vec<String>, String> {
    let states = || group.iter().filter_map(|workload| status.workload_named(&workload.name));
    if let Some(guest) = group.iter().find(|workload| workload.has_guest() && !workload.can_migrate()) {
        return Err(format!("{} cannot migrate live, and is not restarted for this", guest.name));
    }
    if let Some(state) = states().find(|state| state.unmanaged_remaining_ms.is_some()) {
        return Err(format!("{} is unmanaged", state.name));
    }
    let hosts =
        group.first().into_iter().flat_map(|workload| &workload.hosts).filter_map(|id| cluster.host(*id));
    let (mut able, mut reasons) = (Vec::new(), Vec::new());
    for host in hosts.filter(|host| host.name != status.host) {
        let name = &host.name;
        let rows = parts.get(name).map(Vec::as_slice).unwrap_or_default();
        // More load would also take a warm host over its limit.
        let is_warm = |row: &PartReport| {
            row.reading.group == PartGroup::Cooling
                && signs.contains(&PartGroup::Cooling)
                && row.last_reading_state.is_finding()
                && !row.is_accepted
                && !row.reading.is_ignored_by_placement
        };
        // A link that this host lacks too makes nothing worse.
        let is_lost_here = |row: &PartReport| {
            parts
                .get(&status.host)
                .into_iter()
                .flatten()
                .any(|own| own.reading.breaks_network && own.reading.id == row.reading.id)
        };
        if let Some(link) = rows.iter().find(|row| row.may_break_network() && !is_lost_here(row)) {
            reasons.push(format!("{name} has no link on {}", link.reading.name));
            continue;
        }
        let there = cluster.workloads.iter().filter(|workload| runs_on(status, workload, name));
        let needed: u64 =
            there.chain(group.iter().copied()).filter_map(|workload| workload.memory_bytes).sum();
        let reason = match () {
            () if status.host_named(name).is_none_or(|host| host.state != HostState::Member) => {
                "is not a member"
            }
            () if rows.is_empty() => "does not report its health",
            () if rows.iter().any(|row| row.blocks_placement() || is_warm(row)) => "is not healthier",
            () if !states()
                .all(|state| state.takeover_candidates.iter().flatten().any(|able| able == name)) =>
            {
                "cannot run it now"
            }
            () if host.workload_memory_bytes.is_some_and(|memory| needed > memory) => "has too little memory",
            () => {
                able.push((
                    status.site_of(name) != status.site_of(&status.host),
                    rows.iter().any(PartReport::affects_placement),
                    name.clone(),
                ));
                continue;
            }
        };
        reasons.push(format!("{name} {reason}"));
    }
    able.sort_by_key(|(is_far, ails, _)| (*is_far, *ails));
    match () {
        () if !able.is_empty() => Ok(able.into_iter().map(|(.., name)| name).collect()),
        () if reasons.is_empty() => Err("it may run on no other host".to_owned()),
        () => Err(join_with_and(&reasons)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::PartReading;
    use crate::status::{HostStatus, WorkloadStatus};

    /// Where the workloads of `a` go. Each host is `o` sound, `p` without a spare supply, `m` failing by its memory, `u` the same but not
    /// confirmed, `t` too hot, `w` warm, `r` recovered, `l` without a link, `L` failing and without that link, or `-` silent.
    fn moves(hosts: &str, workloads: &str, change: fn(&mut Status)) -> String {
        let names = ["a", "b", "c", "d", "e"].map(str::to_owned).into_iter().take(hosts.len());
        let mut text = "[cluster]\nname = \"t\"\nkeys = [{ id = 1, file = \"/k\" }]\n".to_owned();
        for (id, name) in (1..).zip(names.clone()) {
            text += &format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"0000000{id}-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.{id}:1\"]\nmemory = \"8GiB\"\n"
            );
        }
        for (id, settings) in (1..).zip(workloads.split(';')) {
            text += &format!(
                "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = {:?}\n{settings}\n",
                names.clone().collect::<Vec<_>>()
            );
        }
        let cluster = Cluster::parse(&text, "t").unwrap();
        let state = |workload: &Workload| WorkloadStatus {
            name: workload.name.clone(),
            desired: "running".into(),
            busy_hosts: vec!["a".to_owned()],
            takeover_candidates: Some(names.clone().skip(1).collect()),
            ..WorkloadStatus::default()
        };
        let mut status = Status {
            host: "a".to_owned(),
            quorate: true,
            view: names.clone().collect(),
            hosts: names
                .clone()
                .map(|name| HostStatus { name, state: "member".into(), ..HostStatus::default() })
                .collect(),
            workloads: cluster.workloads.iter().map(state).collect(),
            ..Status::default()
        };
        change(&mut status);
        let rows = |letter| {
            let (group, state) = match letter {
                'o' => (PartGroup::Power, PartHealth::Ok),
                'p' => (PartGroup::Power, PartHealth::Fault),
                'l' => (PartGroup::Network, PartHealth::Fault),
                'm' | 'u' | 'L' => (PartGroup::Memory, PartHealth::HostFailing),
                't' => (PartGroup::Cooling, PartHealth::HostFailing),
                'w' | 'r' => (PartGroup::Cooling, PartHealth::Warning),
                _ => return Vec::new(),
            };
            let item = PartReading {
                state,
                breaks_network: "lL".contains(letter),
                ..PartReading::ok(group, "x", "")
            };
            vec![PartReport {
                check: String::new(),
                reading: item,
                last_reading_state: state,
                is_confirmed: letter != 'u',
                is_accepted: false,
                has_recovered: letter == 'r',
            }]
        };
        let parts = names.zip(hosts.chars().map(rows)).collect();
        let words = |one: EvacuationMove| one.targets.map_or_else(|why| why, |hosts| hosts.concat());
        plan_moves(&cluster, &status, &parts).into_iter().map(words).collect::<Vec<_>>().join("; ")
    }

    const UNIT: &str = "systemd = \"web.service\"";
    const SHARED: &str = "half of the hosts or more have the same fault";

    #[test]
    fn workloads_go_only_to_a_healthier_host() {
        for (hosts, expected) in [
            ("moo", "bc"),
            ("mpo", "cb"),
            ("mto", "c"),
            ("mlp", "c"),
            ("ml", "b has no link on x"),
            ("Ll", "b"),
            ("mwr", "b"),
            ("mmooo", "cde"),
            ("poo", ""),
            ("uoo", ""),
            ("roo", ""),
            ("mm", SHARED),
            ("muo", SHARED),
            ("tro", SHARED),
            ("tw-", "b is not healthier and c does not report its health"),
        ] {
            assert_eq!(moves(hosts, UNIT, |_| {}), expected, "{hosts}");
        }
    }

    #[test]
    fn a_guest_is_not_restarted_and_needs_room() {
        let guest = |migrates: bool, more: &str| {
            format!("libvirt = {{ domain = \"vm\", migrate = {migrates} }}\n{more}")
        };
        let stays = "w1 cannot migrate live, and is not restarted for this";
        for (workloads, expected) in [
            (guest(true, ""), "b".to_owned()),
            (guest(true, "memory = \"9GiB\""), "b has too little memory".to_owned()),
            (format!("{};{UNIT}", guest(false, "")), format!("{stays}; b")),
            (
                format!("{};{UNIT}\naffinity = \"x\"", guest(false, "affinity = \"x\"")),
                format!("{stays}; {stays}"),
            ),
        ] {
            assert_eq!(moves("mo", &workloads, |_| {}), expected);
        }
    }

    #[test]
    fn nothing_moves_while_the_cluster_is_disturbed_or_an_operator_works() {
        type Change = fn(&mut Status);
        let cases: [(Change, &str); 5] = [
            (|status| status.quorate = false, "the host has no quorum"),
            (|status| status.disarmed_remaining_ms = Some(1), "fencing is disarmed"),
            (|status| status.hosts[1].fence_delay_remaining_ms = Some(1), "another host is unreachable"),
            (|status| status.workloads[0].unmanaged_remaining_ms = Some(1), "w1 is unmanaged"),
            (|status| status.workloads[0].takeover_candidates = None, "b cannot run it now"),
        ];
        for (change, expected) in cases {
            assert_eq!(moves("mo", UNIT, change), expected);
        }
    }
}

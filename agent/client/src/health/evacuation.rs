//! Chooses new hosts for the workloads of a host that is about to fail, and explains why some have to stay.
//!
//! A workload only moves to a host that is healthier than its current one. A virtual machine moves only if it
//! can migrate live, because a restart would cause the very outage that the evacuation is meant to avoid.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use palisade_config::{Cluster, Host, Workload};

use super::{PartGroup, PartHealth, PartReport};
use crate::notes::is_plan_or_drill_running;
use crate::start_warnings::warning_against_move;
use crate::status::{HostState, Status, WorkloadStatus};
use crate::{join_with_and, routes};

/// What each member reports about itself, by host name.
pub type MemberReports = BTreeMap<String, MemberReport>;

/// What a member reports about itself.
pub struct MemberReport {
    /// The health of the member's parts: power supplies, drives and so on.
    pub parts: Vec<PartReport>,
    /// The member's status, including any warnings about the workloads that it could take over.
    pub status: Status,
}

/// The planned move of one workload off the failing host.
#[derive(Debug, PartialEq, Eq)]
pub struct EvacuationMove {
    /// The name of the workload.
    pub workload: String,
    /// The hosts that can take the workload, best first, or the reason why it has to stay.
    pub targets: Result<Vec<String>, String>,
}

/// Fetches the report of each member. A member that does not answer is left out, and so gets no
/// workloads.
#[must_use]
pub fn fetch_member_reports(socket: &Path, status: &Status) -> MemberReports {
    let mut members = MemberReports::new();
    for host in &status.view {
        if let Ok(usage) = routes::host_usage().for_host(host).send(socket)
            && let Ok(status) = routes::status().for_host(host).send(socket)
        {
            members.insert(host.clone(), MemberReport { parts: usage.parts, status });
        }
    }
    members
}

/// Returns the groups of parts which indicate that a host is about to fail.
#[must_use]
pub fn failing_groups(reports: &[PartReport]) -> Vec<PartGroup> {
    let indicates_failure = |report: &&PartReport| {
        report.has_active_finding()
            && report.reading.state == PartHealth::HostFailing
            && report.last_reading_state == PartHealth::HostFailing
    };
    reports.iter().filter(indicates_failure).map(|report| report.reading.group).collect()
}

/// Plans the moves of the local host's workloads, in the order in which to make them. Returns no moves unless
/// the host is about to fail.
#[must_use]
pub fn plan_moves(cluster: &Cluster, status: &Status, members: &MemberReports) -> Vec<EvacuationMove> {
    let failing_groups =
        members.get(&status.host).map(|member| failing_groups(&member.parts)).unwrap_or_default();
    if failing_groups.is_empty() {
        return Vec::new();
    }

    let mut local_workloads: Vec<&Workload> =
        cluster.workloads.iter().filter(|workload| runs_on(status, workload, &status.host)).collect();
    // A move has to wait for a running backup of its workload, so workloads with a running job go last.
    local_workloads
        .sort_by_key(|workload| (has_running_job(status, workload), Reverse(workload.priority), workload.id));

    let evacuation = Evacuation { cluster, status, members, failing_groups };
    let obstacle = evacuation.obstacle();
    let mut moves = Vec::new();
    for workload in &local_workloads {
        let affinity_group: Vec<&Workload> =
            local_workloads.iter().copied().filter(|other| must_move_together(workload, other)).collect();
        let targets = match obstacle {
            Some(obstacle) => Err(obstacle.to_owned()),
            None => evacuation.targets(&affinity_group),
        };
        moves.push(EvacuationMove { workload: workload.name.clone(), targets });
    }
    moves
}

fn has_running_job(status: &Status, workload: &Workload) -> bool {
    status.jobs.iter().any(|job| job.workload.as_ref() == Some(&workload.name) && job.progress.is_some())
}

fn must_move_together(workload: &Workload, other: &Workload) -> bool {
    other.id == workload.id || (other.affinity.is_some() && other.affinity == workload.affinity)
}

fn runs_on(status: &Status, workload: &Workload, host: &str) -> bool {
    status
        .workload_named(&workload.name)
        .is_some_and(|state| state.should_run() && state.running_host() == Some(host))
}

/// The facts on which the evacuation of the local host is decided.
struct Evacuation<'a> {
    cluster: &'a Cluster,
    status: &'a Status,
    members: &'a MemberReports,
    /// The groups of parts which indicate that the local host is about to fail.
    failing_groups: Vec<PartGroup>,
}

impl Evacuation<'_> {
    /// Returns the reason why no workload may move now, if there is one.
    fn obstacle(&self) -> Option<&'static str> {
        let status = self.status;
        if !status.quorate {
            Some("the host has no quorum")
        } else if self.failing_groups.iter().all(|group| self.is_fault_widespread(*group)) {
            Some("half of the hosts or more have the same fault")
        } else if status.disarmed_remaining_ms.is_some() {
            Some("fencing is disarmed")
        } else if status.hosts.iter().any(|host| host.fence_delay_remaining_ms.is_some()) {
            Some("another host is unreachable")
        } else if is_plan_or_drill_running(status) {
            Some("a drill or a plan is in progress")
        } else {
            None
        }
    }

    /// Whether at least two hosts, and at least half of all members, have a critical fault in `group`.
    ///
    /// Such a fault has a common cause, such as a hot room, which moving workloads would not fix. The agent
    /// applies the same limit when a health probe fails on many hosts (SAFE-8).
    fn is_fault_widespread(&self, group: PartGroup) -> bool {
        let is_critical = |report: &PartReport| report.reading.group == group && report.blocks_placement();
        let affected_hosts =
            self.members.values().filter(|member| member.parts.iter().any(is_critical)).count();
        affected_hosts >= 2 && 2 * affected_hosts >= self.status.view.len()
    }

    /// Returns the hosts that can take all of `workloads` together, best first, or the reason why there is
    /// none.
    fn targets(&self, workloads: &[&Workload]) -> Result<Vec<String>, String> {
        if let Some(guest) = workloads.iter().find(|workload| workload.has_guest() && !workload.can_migrate())
        {
            return Err(format!("{} cannot migrate live, and is not restarted for this", guest.name));
        }
        if let Some(state) = self.states_of(workloads).find(|state| state.unmanaged_remaining_ms.is_some()) {
            return Err(format!("{} is unmanaged", state.name));
        }

        let allowed_hosts = workloads
            .first()
            .into_iter()
            .flat_map(|workload| &workload.hosts)
            .filter_map(|id| self.cluster.host(*id));
        let mut targets = Vec::new();
        let mut rejections = Vec::new();
        for host in allowed_hosts.filter(|host| host.name != self.status.host) {
            let name = &host.name;
            if let Some(link) = self.broken_link_on(name) {
                rejections.push(format!("{name} has no link on {}", link.reading.name));
            } else if let Some(reason) = self.rejection_reason(host, workloads) {
                rejections.push(format!("{name} {reason}"));
            } else if let Some(warning) = self.prohibitive_warning_on(name, workloads) {
                rejections.push(format!("{name} may be unable to run it ({warning})"));
            } else {
                targets.push(name.clone());
            }
        }

        targets.sort_by_key(|name| {
            let is_at_other_site = self.status.site_of(name) != self.status.site_of(&self.status.host);
            let has_findings = self.reports_of(name).iter().any(PartReport::affects_placement);
            let has_warning = self.start_warnings_on(name, workloads).next().is_some();
            (has_warning, is_at_other_site, has_findings)
        });
        if !targets.is_empty() {
            Ok(targets)
        } else if rejections.is_empty() {
            Err("it may run on no other host".to_owned())
        } else {
            Err(join_with_and(&rejections))
        }
    }

    /// Returns a network link that is down on `host`. A link that is also down on the local host does not
    /// count, because the move would make nothing worse.
    fn broken_link_on(&self, host: &str) -> Option<&PartReport> {
        let local_reports = self.reports_of(&self.status.host);
        let is_down_locally = |link: &PartReport| {
            local_reports
                .iter()
                .any(|local| local.reading.breaks_network && local.reading.id == link.reading.id)
        };
        self.reports_of(host).iter().find(|report| report.may_break_network() && !is_down_locally(report))
    }

    /// Returns a warning of `host` that is reason enough to keep `workloads` on the failing host.
    ///
    /// A workload that was found running may have started despite the same warning, which then never ends. So
    /// its move is tried: if the start fails, the workload returns. A start does not reveal a silent network,
    /// however.
    fn prohibitive_warning_on(&self, host: &str, workloads: &[&Workload]) -> Option<&str> {
        // If the local host has lost a link, it may be the reason why `host` gets no answer from the service.
        if self.reports_of(&self.status.host).iter().any(PartReport::may_break_network) {
            return None;
        }
        let target = &self.members.get(host)?.status;
        let is_prohibitive = |name: &str| {
            target.workload_named(name).is_some_and(|state| state.has_silent_network)
                || self.status.workload_named(name).is_some_and(|state| !state.was_found_running)
        };
        self.start_warnings_on(host, workloads)
            .find(|(name, _)| is_prohibitive(name))
            .map(|(_, warning)| warning)
    }

    /// Returns the names of the `workloads` that may not work on `host`, each with that host's warning.
    fn start_warnings_on<'w>(
        &self,
        host: &str,
        workloads: &[&'w Workload],
    ) -> impl Iterator<Item = (&'w str, &str)> {
        let member = self.members.get(host);
        workloads.iter().filter_map(move |workload| {
            let warning = warning_against_move(&workload.name, self.status, &member?.status)?;
            Some((workload.name.as_str(), warning))
        })
    }

    /// Returns why `host` cannot take `workloads`, as the words that follow the host's name in a sentence.
    fn rejection_reason(&self, host: &Host, workloads: &[&Workload]) -> Option<&'static str> {
        let name = &host.name;
        let reports = self.reports_of(name);
        let is_member = self.status.host_named(name).is_some_and(|host| host.state == HostState::Member);
        let can_run_all = self
            .states_of(workloads)
            .all(|state| state.takeover_candidates.iter().flatten().any(|candidate| candidate == name));
        let already_running =
            self.cluster.workloads.iter().filter(|workload| runs_on(self.status, workload, name));
        let needed_bytes: u64 = already_running
            .chain(workloads.iter().copied())
            .filter_map(|workload| workload.memory_bytes)
            .sum();

        if !is_member {
            Some("is not a member")
        } else if reports.is_empty() {
            Some("does not report its health")
        } else if reports.iter().any(|report| report.blocks_placement() || self.would_overheat(report)) {
            Some("is not healthier")
        } else if !can_run_all {
            Some("cannot run it now")
        } else if host.workload_memory_bytes.is_some_and(|available_bytes| needed_bytes > available_bytes) {
            Some("has too little memory")
        } else {
            None
        }
    }

    /// Whether the local host is overheating and `report` shows that another host is already warm. The extra
    /// load would push that host over its limit too.
    fn would_overheat(&self, report: &PartReport) -> bool {
        report.reading.group == PartGroup::Cooling
            && self.failing_groups.contains(&PartGroup::Cooling)
            && report.last_reading_state.is_finding()
            && !report.is_accepted
            && !report.reading.is_ignored_by_placement
    }

    fn reports_of(&self, host: &str) -> &[PartReport] {
        self.members.get(host).map(|member| member.parts.as_slice()).unwrap_or_default()
    }

    fn states_of(&self, workloads: &[&Workload]) -> impl Iterator<Item = &WorkloadStatus> {
        workloads.iter().filter_map(|workload| self.status.workload_named(&workload.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::PartReading;
    use crate::status::HostStatus;

    /// Plans the evacuation of host a, and returns the targets of each workload, or the reason why it stays.
    ///
    /// `workloads` has the settings of each workload, separated by semicolons. `hosts` has one letter per
    /// host:
    /// - `o`: healthy
    /// - `d`: healthy, but warns that a start may fail
    /// - `s`: like `d`, because its network is silent
    /// - `p`: no spare power supply
    /// - `m`: about to fail because of its memory
    /// - `u`: like `m`, but not confirmed yet
    /// - `t`: too hot
    /// - `w`: warm
    /// - `r`: recently recovered
    /// - `l`: a link is down
    /// - `L`: about to fail, and the same link is down
    /// - `-`: reports nothing
    fn describe_moves(hosts: &str, workloads: &str, change: fn(&mut Status)) -> String {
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
        let reports_for = |letter| {
            let (group, state) = match letter {
                'o' | 'd' | 's' => (PartGroup::Power, PartHealth::Ok),
                'p' => (PartGroup::Power, PartHealth::Fault),
                'l' => (PartGroup::Network, PartHealth::Fault),
                'm' | 'u' | 'L' => (PartGroup::Memory, PartHealth::HostFailing),
                't' => (PartGroup::Cooling, PartHealth::HostFailing),
                'w' | 'r' => (PartGroup::Cooling, PartHealth::Warning),
                _ => return Vec::new(),
            };
            let reading = PartReading {
                state,
                breaks_network: "lL".contains(letter),
                ..PartReading::ok(group, "x", "")
            };
            vec![PartReport {
                check: String::new(),
                reading,
                last_reading_state: state,
                is_confirmed: letter != 'u',
                is_accepted: false,
                has_recovered: letter == 'r',
            }]
        };
        let member_for = |letter| {
            let mut status = status.clone();
            if "ds".contains(letter) {
                status.workloads[0].has_silent_network = letter == 's';
                status.workloads[0].start_warning = Some("no VLAN".to_owned());
            }
            MemberReport { parts: reports_for(letter), status }
        };
        let members = names.zip(hosts.chars().map(member_for)).collect();
        let describe = |planned_move: EvacuationMove| {
            planned_move.targets.map_or_else(|reason| reason, |hosts| hosts.concat())
        };
        plan_moves(&cluster, &status, &members).into_iter().map(describe).collect::<Vec<_>>().join("; ")
    }

    const SYSTEMD_WORKLOAD: &str = "systemd = \"web.service\"";
    const WIDESPREAD_FAULT: &str = "half of the hosts or more have the same fault";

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
            ("mm", WIDESPREAD_FAULT),
            ("muo", WIDESPREAD_FAULT),
            ("tro", WIDESPREAD_FAULT),
            ("tw-", "b is not healthier and c does not report its health"),
        ] {
            assert_eq!(describe_moves(hosts, SYSTEMD_WORKLOAD, |_| {}), expected, "{hosts}");
        }
    }

    #[test]
    fn a_workload_avoids_a_host_on_which_it_may_not_work() {
        assert_eq!(describe_moves("mdo", SYSTEMD_WORKLOAD, |_| {}), "c");
        assert_eq!(describe_moves("md", SYSTEMD_WORKLOAD, |_| {}), "b may be unable to run it (no VLAN)");
        assert_eq!(describe_moves("Ld", SYSTEMD_WORKLOAD, |_| {}), "b");
        let has_started_despite_warning =
            |status: &mut Status| status.workloads[0].warning_before_start = Some("no VLAN".to_owned());
        assert_eq!(describe_moves("md", SYSTEMD_WORKLOAD, has_started_despite_warning), "b");
    }

    #[test]
    fn a_workload_that_was_found_running_tries_a_host_in_doubt_last() {
        let found_running = |status: &mut Status| status.workloads[0].was_found_running = true;
        assert_eq!(describe_moves("md", SYSTEMD_WORKLOAD, found_running), "b");
        assert_eq!(describe_moves("mdp", SYSTEMD_WORKLOAD, found_running), "cb");
        assert_eq!(
            describe_moves("ms", SYSTEMD_WORKLOAD, found_running),
            "b may be unable to run it (no VLAN)"
        );
    }

    #[test]
    fn a_guest_needs_live_migration_and_enough_memory() {
        let guest = |migrates: bool, extra_settings: &str| {
            format!("libvirt = {{ domain = \"vm\", migrate = {migrates} }}\n{extra_settings}")
        };
        let cannot_migrate = "w1 cannot migrate live, and is not restarted for this";
        for (workloads, expected) in [
            (guest(true, ""), "b".to_owned()),
            (guest(true, "memory = \"9GiB\""), "b has too little memory".to_owned()),
            (format!("{};{SYSTEMD_WORKLOAD}", guest(false, "")), format!("{cannot_migrate}; b")),
            (
                format!("{};{SYSTEMD_WORKLOAD}\naffinity = \"x\"", guest(false, "affinity = \"x\"")),
                format!("{cannot_migrate}; {cannot_migrate}"),
            ),
        ] {
            assert_eq!(describe_moves("mo", &workloads, |_| {}), expected);
        }
    }

    #[test]
    fn nothing_moves_while_the_cluster_is_disturbed() {
        type Change = fn(&mut Status);
        let cases: [(Change, &str); 5] = [
            (|status| status.quorate = false, "the host has no quorum"),
            (|status| status.disarmed_remaining_ms = Some(1), "fencing is disarmed"),
            (|status| status.hosts[1].fence_delay_remaining_ms = Some(1), "another host is unreachable"),
            (|status| status.workloads[0].unmanaged_remaining_ms = Some(1), "w1 is unmanaged"),
            (|status| status.workloads[0].takeover_candidates = None, "b cannot run it now"),
        ];
        for (change, expected) in cases {
            assert_eq!(describe_moves("mo", SYSTEMD_WORKLOAD, change), expected);
        }
    }
}

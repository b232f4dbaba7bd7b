//! Predicts what a drill would do now, and collects the reasons to refuse it.
//!
//! The agent's forecast says what losing a host or site would lead to. This module adds the rules that are
//! specific to drills. A drill must start within the allowed hours, and leave the quorum margin that
//! `[drills]` requires. The cluster must have no other problems, and the drilled host must be able to come
//! back.

use std::collections::BTreeSet;
use std::path::Path;

use palisade_client::drills::{DrillFault, DrillKind};
use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::routes::{self, AgentError};
use palisade_client::status::{DepartureKind, Forecast, SiteState, WorkloadStatus};
use palisade_client::verdict::{ClusterCondition, ClusterVerdict, Problem, ProblemTopic, unmanaged_message};
use palisade_client::{AGENT_SOCKET, RunningBackups, Status, format_seconds};
use palisade_config::{CHECK_PLANS_JOB, Cluster, ClusterProbe, Host, PowerAfterFence, ProbeKind};
use palisade_core::record::AlarmCode;
use palisade_os::time::duration_ms;

use super::client_check::{self, ClientCheck};
use super::{fault, writes};
use crate::agent;
use crate::time::{local_weekday_and_minute, now_ms};

/// Alarms that do not prevent a drill, because they do not affect a failover. A failed drill and a missed
/// recovery target are even reasons to run another drill.
const HARMLESS_ALARMS: [AlarmCode; 5] = [
    AlarmCode::DrillFailed,
    AlarmCode::RecoveryTargetMissed,
    AlarmCode::PrivilegeMissing,
    AlarmCode::DataLost,
    AlarmCode::WatchdogUntested,
];

/// The predicted effects of a drill, and the objections to it.
#[derive(Debug, Default)]
pub struct Outlook {
    /// The reasons to refuse the drill, apart from running backups.
    pub objections: Vec<String>,
    /// One sentence for each thing that would happen.
    pub effects: Vec<String>,
    /// One sentence for each backup that the drill would interrupt.
    pub interrupted_backups: Vec<String>,
}

impl Outlook {
    /// Returns all reasons why the drill cannot start now.
    #[must_use]
    pub fn refusal_reasons(&self) -> Vec<String> {
        let backups = self
            .interrupted_backups
            .iter()
            .map(|backup| format!("{backup}. Wait for it to finish, or add --wait"));
        self.objections.iter().cloned().chain(backups).collect()
    }
}

/// Describes the running backups that a fault would interrupt.
pub(super) fn running_backups(fault: &DrillFault, status: &Status) -> Vec<String> {
    if fault.kind == DrillKind::Link {
        return Vec::new();
    }
    let mut backups = Vec::new();
    for host in fault.hosts(status) {
        if status.view.iter().any(|member| member == host) {
            let answer = routes::running_backups().for_host(host).send(Path::new(AGENT_SOCKET));
            backups.extend(describe_running_backups(host, answer));
        }
    }
    backups
}

fn describe_running_backups(host: &str, answer: Result<RunningBackups, AgentError>) -> Vec<String> {
    match answer {
        Ok(RunningBackups { jobs }) => {
            jobs.iter().map(|job| format!("the job {job} is running on {host}")).collect()
        }
        // An agent of an earlier release does not report its backups.
        Err(error) if error.is_unknown_route() => Vec::new(),
        Err(error) => vec![format!("a backup may be running on {host}: {error}")],
    }
}

/// The state of the cluster from which an [`Outlook`] is derived without further I/O.
struct ClusterFacts<'a> {
    cluster: &'a Cluster,
    status: &'a Status,
    /// The status reported by each member.
    members: &'a [Status],
    is_within_hours: bool,
}

/// Queries the members and predicts the drill. Nothing is changed.
///
/// # Errors
/// The fault names something that is not configured, or this host's agent does not answer.
pub fn evaluate(cluster: &Cluster, fault: &DrillFault) -> Result<Outlook, String> {
    let status = agent::status()?;
    let mut outlook = evaluate_ignoring_running_drill(cluster, fault, &status)?;
    if let Some(running) = status.newest_drill().filter(|head| head.runs_on.is_some()) {
        outlook.objections =
            vec![format!("{}. Wait for it to finish, or run `palisade drill stop`", running.summary)];
    }
    Ok(outlook)
}

/// Like [`evaluate`], but does not object if a drill is already running. A running drill calls this to repeat
/// the checks just before it injects its fault.
pub(super) fn evaluate_ignoring_running_drill(
    cluster: &Cluster,
    fault: &DrillFault,
    status: &Status,
) -> Result<Outlook, String> {
    let names = target_names(cluster, fault.kind);
    if !names.contains(&fault.target.as_str()) {
        let target_kind = fault.host().map(|_| "host").or(fault.site().map(|_| "site")).unwrap_or("workload");
        return Err(format!(
            "there is no {target_kind} `{}`. Configured: {}",
            fault.target,
            names.join(", ")
        ));
    }
    if !status.quorate {
        return Ok(Outlook { objections: vec!["this host has no quorum".to_owned()], ..Outlook::default() });
    }

    let mut members = Vec::new();
    let mut query_objections = Vec::new();
    for host in &status.view {
        match agent::status_at(host) {
            Ok(member_status) => members.push(member_status),
            Err(error) => query_objections.push(error),
        }
    }
    let hosts = fault.hosts(status);
    if query_objections.is_empty() && !matches!(fault.kind, DrillKind::Workload | DrillKind::Site) {
        query_objections.extend(hosts.iter().flat_map(|host| agent::missing_requirements_at(host, None)));
    }

    let simulated_loss = match fault.kind {
        DrillKind::Site => Some((HostsToLose::Site(&fault.target), DepartureKind::Drain)),
        DrillKind::SiteCut => Some((HostsToLose::Site(&fault.target), DepartureKind::PowerOutage)),
        DrillKind::Host | DrillKind::Link | DrillKind::Workload => {
            hosts.first().map(|host| (HostsToLose::Host(host), DepartureKind::Drill))
        }
    };
    let mut forecast = None;
    if let Some((hosts_to_lose, departure)) = simulated_loss {
        match request_forecast(Path::new(AGENT_SOCKET), hosts_to_lose, departure) {
            Ok(answer) => forecast = Some(answer),
            Err(error) => query_objections.push(error),
        }
    }

    let facts =
        ClusterFacts { cluster, status, members: &members, is_within_hours: is_within_hours(cluster) };
    let mut outlook = facts.outlook(fault, forecast.as_ref());
    outlook.objections.append(&mut query_objections);
    outlook.interrupted_backups = running_backups(fault, status);
    Ok(outlook)
}

/// Returns the names of all possible targets for a drill of this kind.
pub(super) fn target_names(cluster: &Cluster, kind: DrillKind) -> Vec<&str> {
    match kind {
        DrillKind::Host | DrillKind::Link => cluster.hosts.iter().map(|host| host.name.as_str()).collect(),
        DrillKind::Workload => cluster.workloads.iter().map(|workload| workload.name.as_str()).collect(),
        DrillKind::Site | DrillKind::SiteCut => cluster.sites.iter().map(|site| site.name.as_str()).collect(),
    }
}

pub(super) fn is_within_hours(cluster: &Cluster) -> bool {
    local_weekday_and_minute(now_ms()).is_some_and(|(day, minute)| cluster.drills.hours.contains(day, minute))
}

impl ClusterFacts<'_> {
    /// Predicts the drill. `forecast` is for the loss of the drilled host or site, or of the host that runs
    /// the drilled workload.
    fn outlook(&self, fault: &DrillFault, forecast: Option<&Forecast>) -> Outlook {
        let mut outlook = Outlook { objections: self.general_objections(), ..Outlook::default() };
        let hosts = fault.hosts(self.status);
        let is_affected = |workload: &&WorkloadStatus| match fault.kind {
            DrillKind::Workload => workload.name == fault.target,
            DrillKind::Host | DrillKind::Link | DrillKind::Site | DrillKind::SiteCut => {
                let fails_back = fault.site().is_some() && workload.home_site.as_deref() == fault.site();
                fails_back || workload.busy_hosts.iter().any(|host| hosts.contains(&host.as_str()))
            }
        };
        outlook
            .objections
            .extend(self.status.workloads.iter().filter(is_affected).filter_map(unmanaged_message));

        let host = self.cluster.host_named(&fault.target);
        match (fault.kind, host, self.status.workload_named(&fault.target)) {
            (DrillKind::Host, Some(host), _) => self.assess_host_drill(host, forecast, &mut outlook),
            (DrillKind::Link, Some(host), _) => self.assess_link_drill(host, forecast, &mut outlook),
            (DrillKind::Workload, _, Some(workload)) => {
                self.assess_workload_drill(workload, forecast, &mut outlook)
            }
            (DrillKind::Site | DrillKind::SiteCut, ..) => {
                self.assess_site_drill(fault, forecast, &mut outlook)
            }
            _ => outlook
                .objections
                .push(format!("the agent does not know about {} yet. Run `palisade reload`", fault.target)),
        }
        outlook
    }

    /// Returns the objections that apply to every kind of drill.
    fn general_objections(&self) -> Vec<String> {
        let mut objections = Vec::new();
        if !self.is_within_hours {
            objections.push(format!("[drills] allows drills only from {}", self.cluster.drills.hours));
        }
        let plans =
            self.status.notes.iter().filter(|head| head.plan_name().is_some() && head.runs_on.is_some());
        objections.extend(plans.map(|head| head.summary.clone()));

        // Members often report the same problem, so each one is listed only for the first of them.
        let mut listed_problems = BTreeSet::new();
        for member in self.members {
            let problems = ClusterVerdict::for_cluster(member, |_| true).problems;
            let with_consequences = problems
                .into_iter()
                .flat_map(|problem| [problem.consequences.clone(), vec![problem]].concat());
            for problem in with_consequences.filter(|problem| !self.is_harmless(problem)) {
                if listed_problems.insert(problem.description.clone()) {
                    objections.push(format!("{} reports a problem: {}", member.host, problem.description));
                }
            }
        }
        objections
    }

    /// Whether a drill may run despite `problem`.
    fn is_harmless(&self, problem: &Problem) -> bool {
        if problem.condition == ClusterCondition::Well {
            return true;
        }
        match &problem.topic {
            ProblemTopic::Alarm(code, _) => HARMLESS_ALARMS.contains(code) || problem.planned,
            ProblemTopic::FailingProbe(name) => self.is_harmless_probe(name),
            // A coverage gap means that some failover would not work. The drill's own forecast shows whether
            // its failover would, and the drill is exempt from the limit on the number of fences.
            ProblemTopic::CoverageGap(..) => true,
            ProblemTopic::Down(_)
            | ProblemTopic::HostMissing(_)
            | ProblemTopic::NamedState(_)
            | ProblemTopic::Other => false,
        }
    }

    fn is_harmless_probe(&self, name: &str) -> bool {
        // The quorum probe may be minutes old, and a drill calculates the margin itself.
        let is_ignored_kind = |kind: &ProbeKind| {
            matches!(kind, ProbeKind::Clock(_) | ProbeKind::ClusterProbe(ClusterProbe::QuorumMargin))
        };
        self.cluster.probes.iter().any(|probe| probe.name == name && is_ignored_kind(&probe.kind))
            || name == CHECK_PLANS_JOB
            || Some(name) == self.cluster.reminders.job_name()
    }

    fn membership_objection(&self, host: &Host) -> Option<String> {
        if self.status.view.contains(&host.name) {
            return None;
        }
        Some(format!("{} is not a member of the cluster", host.name))
    }

    fn assess_host_drill(&self, host: &Host, forecast: Option<&Forecast>, outlook: &mut Outlook) {
        let name = &host.name;
        outlook.objections.extend(self.membership_objection(host));
        if self.cluster.fencing.after_off != PowerAfterFence::On {
            outlook
                .objections
                .push(format!("{name} would stay off, because [fencing] has `after_off = \"off\"`"));
        }
        let delay_ms = self.cluster.timing.fence_delay.0;
        let delay_clause =
            if delay_ms == 0 { String::new() } else { format!(" after {}", format_seconds(delay_ms)) };
        outlook.effects.push(format!(
            "{name} becomes unreachable, and the cluster powers it off and on again{delay_clause}"
        ));

        let Some(forecast) = forecast else { return };
        outlook.objections.extend(forecast.objections());
        outlook.effects.extend(forecast.unprotected_notes());
        if forecast.quorum.is_quorate()
            && forecast.quorum.margin < 1
            && !self.cluster.drills.allows_zero_margin
        {
            outlook.objections.push("the cluster would lose quorum if another host failed during the drill. To accept this risk, set `without_margin = true` in [drills]".to_owned());
        }
        for workload in &forecast.workloads {
            let workload_name = &workload.name;
            outlook.effects.push(match &workload.starts_on {
                Some(new_host) => format!(
                    "workload {workload_name} is killed, and starts on {new_host}. {}",
                    self.describe_measurement(workload_name)
                ),
                None => format!("workload {workload_name} is killed, and stays down until {name} is back"),
            });
        }
    }

    fn assess_link_drill(&self, host: &Host, forecast: Option<&Forecast>, outlook: &mut Outlook) {
        let name = &host.name;
        outlook.objections.extend(self.membership_objection(host));
        // If a link turns out not to work, the host may be fenced.
        outlook.objections.extend(forecast.and_then(Forecast::quorum_objection));
        if host.link_addresses.len() < 2 {
            outlook.objections.push(format!(
                "{name} has only one link, so it would be fenced. Run `palisade drill host {name}` instead"
            ));
        }
        outlook
            .effects
            .push(format!("each link of {name} loses its heartbeats in turn, and no workload is affected"));
    }

    fn assess_workload_drill(
        &self,
        workload: &WorkloadStatus,
        forecast: Option<&Forecast>,
        outlook: &mut Outlook,
    ) {
        let name = &workload.name;
        match workload.running_host() {
            Some(host) => outlook.effects.push(format!(
                "workload {name} is killed on {host}, and starts again. {}",
                self.describe_measurement(name)
            )),
            None => outlook.objections.push(format!("workload {name} is not running")),
        }
        if forecast.is_some_and(|forecast| forecast.loses_last_replica_of(name)) {
            outlook.objections.push(format!("workload {name} is running on its last in-sync replica"));
        }
    }

    fn assess_site_drill(&self, fault: &DrillFault, forecast: Option<&Forecast>, outlook: &mut Outlook) {
        let name = &fault.target;
        let is_cut = fault.kind == DrillKind::SiteCut;
        for site in self.status.sites.iter().filter(|site| site.state != SiteState::Up) {
            outlook.objections.push(format!("site {} is {}", site.name, site.state.name()));
        }
        let survives_partition =
            |status: &Status| status.sites.iter().find(|site| site.name == *name)?.survives_partition;
        if let Some(member) = self.members.iter().find(|member| survives_partition(member).is_none()) {
            outlook
                .objections
                .push(format!("{} runs an earlier release, or cannot reach both sites", member.host));
        } else if is_cut && self.members.iter().any(|member| survives_partition(member) == Some(true)) {
            outlook
                .objections
                .push(format!("site {name} would keep running if the link failed. Choose the other site"));
        }
        if is_cut {
            let duration = format_seconds(duration_ms(fault::site_isolation_duration(self.cluster)));
            outlook.effects.push(format!("site {name} is cut off for {duration}. Its hosts leave the cluster, and join again without a reboot"));
        }

        let Some(forecast) = forecast else { return };
        // Hosts that are cut off announce that they have left, so no fence has to prove that they are gone.
        let departure = if is_cut { DepartureKind::Drill } else { DepartureKind::Drain };
        outlook.objections.extend(forecast.quorum_objection());
        outlook.objections.extend(forecast.workload_objections());
        outlook.objections.extend(forecast.describe_concerns(|concern| concern.is_blocking(departure)));
        let action = if is_cut { "is killed, and starts on" } else { "moves to" };
        for workload in &forecast.workloads {
            if let Some(new_host) = &workload.starts_on {
                let measurement = self.describe_measurement(&workload.name);
                outlook
                    .effects
                    .push(format!("workload {} {action} {new_host}. {measurement}", workload.name));
            }
        }
        outlook.effects.push(format!("then the workloads whose first host is at {name} fail back"));
    }

    fn describe_measurement(&self, name: &str) -> String {
        let workload = self.cluster.workload_named(name);
        let checks = workload.map(ClientCheck::for_workload).unwrap_or_default();
        if checks.is_empty() {
            return "No client can measure it: add `client` or `program` to its `target`".to_owned();
        }
        let has_database = workload.and_then(writes::database).is_some();
        let writes_clause = if has_database { ", and numbered writes count what is lost" } else { "" };
        format!("A client measures it by {}{writes_clause}", client_check::describe(checks.iter()))
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::status::{
        ClusterConcern, FencePathStatus, HostStatus, JournalStatus, NoteHead, QuorumForecast, VoteSufficiency,
    };

    use super::*;

    const HOSTS: [&str; 5] = ["a", "b", "c", "d", "e"];

    fn cluster(extra_settings: &str) -> Cluster {
        let mut text =
            format!("[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{extra_settings}\n");
        for (id, name) in HOSTS.iter().enumerate() {
            text += &format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\nlinks = [\"10.0.0.1{id}:1\"]\n"
            );
        }
        Cluster::parse(&text, "test").unwrap()
    }

    fn healthy_status() -> Status {
        let names = HOSTS.map(str::to_owned).to_vec();
        Status {
            host: "a".to_owned(),
            admitted: true,
            quorate: true,
            hosts: names
                .iter()
                .map(|name| HostStatus {
                    name: name.clone(),
                    state: "member".into(),
                    ..HostStatus::default()
                })
                .collect(),
            electorate: names.clone(),
            view: names,
            workloads: vec![WorkloadStatus {
                name: "db".into(),
                desired: "running".into(),
                busy_hosts: vec!["b".into()],
                ..WorkloadStatus::default()
            }],
            fence_paths: vec![FencePathStatus { verified_ago_ms: Some(1), ..FencePathStatus::default() }],
            journal: JournalStatus { is_writable: true, error: None },
            ..Status::default()
        }
    }

    fn harmless_forecast() -> Forecast {
        Forecast {
            departing_hosts: vec!["b".to_owned()],
            departure: DepartureKind::Drill,
            quorum: QuorumForecast {
                survivors: Vec::new(),
                votes: VoteSufficiency::Enough,
                margin: 1,
                margin_before: 2,
            },
            fences: Vec::new(),
            workloads: Vec::new(),
            concerns: Vec::new(),
            unprotected_guests: Vec::new(),
        }
    }

    #[test]
    fn a_drill_that_could_do_harm_is_refused_with_the_reason() {
        type Setup = fn(&mut Status, &mut Forecast);
        let healthy: Setup = |_, _| {};
        let no_margin: Setup = |_, forecast| forecast.quorum.margin = 0;
        let too_few_votes: Setup = |_, forecast| forecast.quorum.votes = VoteSufficiency::TooFew(2);
        let last_replica: Setup = |_, forecast| {
            forecast
                .concerns
                .push(ClusterConcern::LastInSyncReplica { workload: "db".into(), would_lose_writes: false })
        };
        let failed_drill: Setup =
            |status, _| status.add_alarm(AlarmCode::DrillFailed, "drill 1 has failed".into());
        let fence_alarm: Setup = |status, _| status.add_alarm(AlarmCode::FencePathFailed, "no answer".into());
        let running_plan: Setup = |status, _| {
            status.add_notes(&[NoteHead {
                name: "plan-x".into(),
                summary: "plan x is at".into(),
                runs_on: Some("a".into()),
                ..NoteHead::default()
            }]);
        };
        let unmanaged: Setup = |status, _| status.workloads[0].unmanaged_remaining_ms = Some(1);
        let allow_no_margin = "[drills]\nwithout_margin = true";
        let cases: &[(&str, Setup, DrillKind, &str, Option<&str>)] = &[
            ("", healthy, DrillKind::Host, "b", None),
            ("", failed_drill, DrillKind::Host, "b", None),
            (
                "",
                no_margin,
                DrillKind::Host,
                "b",
                Some("would lose quorum if another host failed during the drill"),
            ),
            (allow_no_margin, no_margin, DrillKind::Host, "b", None),
            (allow_no_margin, too_few_votes, DrillKind::Host, "b", Some("would lose quorum")),
            ("", |status, _| status.view.truncate(3), DrillKind::Host, "d", Some("d is not a member")),
            ("[fencing]\nafter_off = \"off\"", healthy, DrillKind::Host, "b", Some("b would stay off")),
            ("", fence_alarm, DrillKind::Host, "c", Some("a reports a problem: no answer")),
            ("", last_replica, DrillKind::Host, "b", Some("the last in-sync replica of db")),
            ("", last_replica, DrillKind::Workload, "db", Some("is running on its last in-sync replica")),
            ("", healthy, DrillKind::Workload, "db", None),
            ("", unmanaged, DrillKind::Workload, "db", Some("db is unmanaged")),
            ("", unmanaged, DrillKind::Host, "b", Some("db is unmanaged")),
            ("", unmanaged, DrillKind::Host, "c", None),
            ("", running_plan, DrillKind::Workload, "db", Some("plan x is at")),
            ("", healthy, DrillKind::Link, "b", Some("b has only one link")),
        ];
        for (settings, setup, kind, target, expected) in cases {
            let cluster = cluster(settings);
            let mut status = healthy_status();
            let mut forecast = harmless_forecast();
            setup(&mut status, &mut forecast);
            let members = std::slice::from_ref(&status);
            let facts = ClusterFacts { cluster: &cluster, status: &status, members, is_within_hours: true };
            let objections = facts
                .outlook(&DrillFault { kind: *kind, target: (*target).to_owned() }, Some(&forecast))
                .objections;
            assert_eq!(
                objections.len(),
                usize::from(expected.is_some()),
                "{kind:?} {target}: {objections:?}"
            );
            assert!(expected.is_none_or(|expected| objections[0].contains(expected)), "{objections:?}");
        }

        let cluster = cluster("[drills]\nhours = \"22:00-06:00\"\ndays = [\"Sat\"]");
        let status = healthy_status();
        let facts = ClusterFacts { cluster: &cluster, status: &status, members: &[], is_within_hours: false };
        let outlook = facts
            .outlook(&DrillFault { kind: DrillKind::Host, target: "b".into() }, Some(&harmless_forecast()));
        assert_eq!(outlook.objections, ["[drills] allows drills only from 22:00 to 06:00 on sat"]);
    }

    #[test]
    fn unreachable_host_is_assumed_to_be_running_a_backup() {
        let backups_after_http_status = |status| {
            describe_running_backups("b", Err(AgentError::Refused { status, reason: "no answer".to_owned() }))
        };
        assert_eq!(backups_after_http_status(502), ["a backup may be running on b: no answer"]);
        assert_eq!(backups_after_http_status(404), [""; 0]);
    }
}

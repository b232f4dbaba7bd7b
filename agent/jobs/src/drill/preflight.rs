//! What a drill would do now, and what speaks against it. The forecast says what the loss leads to. This file adds only the rules
//! of drills: their hours, the margin that `[drills]` asks for, and that the host must come back.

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

/// The outlook of one drill.
#[derive(Debug, Default)]
pub struct Outlook {
    /// Why it is refused. Empty: it may begin.
    pub objections: Vec<String>,
    /// What would happen, a sentence each.
    pub effects: Vec<String>,
    /// The backups that it would interrupt, a sentence each.
    pub interrupted_backups: Vec<String>,
}

impl Outlook {
    /// Why it does not begin now.
    #[must_use]
    pub fn refusal_reasons(&self) -> Vec<String> {
        let backups = self
            .interrupted_backups
            .iter()
            .map(|backup| format!("{backup}. Wait for its end, or add --wait"));
        self.objections.iter().cloned().chain(backups).collect()
    }
}

/// The backups that are being made on the hosts of a fault.
pub(super) fn running_backups(fault: &DrillFault, status: &Status) -> Vec<String> {
    let on =
        |host: &str| backups_on(host, routes::running_backups().for_host(host).send(Path::new(AGENT_SOCKET)));
    let is_hit =
        |host: &&str| fault.kind != DrillKind::Link && status.view.iter().any(|member| member == host);
    fault.hosts(status).into_iter().filter(is_hit).flat_map(on).collect()
}

fn backups_on(host: &str, answer: Result<RunningBackups, AgentError>) -> Vec<String> {
    match answer {
        Ok(RunningBackups { jobs }) => {
            jobs.iter().map(|job| format!("the job {job} is running on {host}")).collect()
        }
        // An agent of an earlier release does not tell.
        Err(error) if error.is_unknown_route() => Vec::new(),
        Err(error) => vec![format!("a backup may be running on {host}: {error}")],
    }
}

/// The facts of the cluster.
struct Facts<'a> {
    cluster: &'a Cluster,
    status: &'a Status,
    /// Of all members.
    members: &'a [Status],
    is_within_hours: bool,
}

/// Asks the members. It changes nothing.
///
/// # Errors
/// The fault names something that is not configured, or this host's agent does not answer.
pub fn evaluate(cluster: &Cluster, fault: &DrillFault) -> Result<Outlook, String> {
    let status = agent::status()?;
    let mut outlook = evaluate_running(cluster, fault, &status)?;
    if let Some(running) = status.newest_drill().filter(|head| head.runs_on.is_some()) {
        outlook.objections =
            vec![format!("{}. Wait for its end, or run `palisade drill stop`", running.summary)];
    }
    Ok(outlook)
}

/// The outlook for the drill that is running.
pub(super) fn evaluate_running(
    cluster: &Cluster,
    fault: &DrillFault,
    status: &Status,
) -> Result<Outlook, String> {
    let names = target_names(cluster, fault.kind);
    if !names.contains(&fault.target.as_str()) {
        let what = fault.host().map(|_| "host").or(fault.site().map(|_| "site")).unwrap_or("workload");
        return Err(format!("there is no {what} `{}`. Configured: {}", fault.target, names.join(", ")));
    }
    if !status.quorate {
        return Ok(Outlook { objections: vec!["this host has no quorum".to_owned()], ..Outlook::default() });
    }
    let (mut members, mut unknown) = (Vec::new(), Vec::new());
    for host in &status.view {
        match agent::status_at(host) {
            Ok(there) => members.push(there),
            Err(why) => unknown.push(why),
        }
    }
    let hosts = fault.hosts(status);
    if unknown.is_empty() && !matches!(fault.kind, DrillKind::Workload | DrillKind::Site) {
        unknown.extend(hosts.iter().flat_map(|host| agent::missing_requirements_at(host, None)));
    }
    let going = match fault.kind {
        DrillKind::Site => Some((HostsToLose::Site(&fault.target), DepartureKind::Drain)),
        DrillKind::SiteCut => Some((HostsToLose::Site(&fault.target), DepartureKind::PowerOutage)),
        DrillKind::Host | DrillKind::Link | DrillKind::Workload => {
            hosts.first().map(|host| (HostsToLose::Host(host), DepartureKind::Drill))
        }
    };
    let prediction =
        going.map(|(going, departure)| request_forecast(Path::new(AGENT_SOCKET), going, departure));
    let prediction = prediction.and_then(|prediction| prediction.map_err(|why| unknown.push(why)).ok());
    let facts = Facts { cluster, status, members: &members, is_within_hours: is_within_hours(cluster) };
    let mut outlook = facts.outlook(fault, prediction.as_ref());
    outlook.objections.append(&mut unknown);
    outlook.interrupted_backups = running_backups(fault, status);
    Ok(outlook)
}

/// Everything that can have a fault of this kind.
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

impl Facts<'_> {
    /// `prediction` is about the host of the fault, or about the host that runs its workload.
    fn outlook(&self, fault: &DrillFault, prediction: Option<&Forecast>) -> Outlook {
        let mut outlook = Outlook { objections: self.anything_else(), ..Outlook::default() };
        let hosts = fault.hosts(self.status);
        let is_hit = |workload: &&WorkloadStatus| match fault.kind {
            DrillKind::Workload => workload.name == fault.target,
            DrillKind::Host | DrillKind::Link | DrillKind::Site | DrillKind::SiteCut => {
                let fails_back = fault.site().is_some() && workload.home_site.as_deref() == fault.site();
                fails_back || workload.busy_hosts.iter().any(|host| hosts.contains(&host.as_str()))
            }
        };
        outlook.objections.extend(self.status.workloads.iter().filter(is_hit).filter_map(unmanaged_message));
        let host = self.cluster.host_named(&fault.target);
        match (fault.kind, host, self.status.workload_named(&fault.target)) {
            (DrillKind::Host, Some(host), _) => self.of_host(host, prediction, &mut outlook),
            (DrillKind::Link, Some(host), _) => self.of_links(host, prediction, &mut outlook),
            (DrillKind::Workload, _, Some(workload)) => self.of_workload(workload, prediction, &mut outlook),
            (DrillKind::Site | DrillKind::SiteCut, ..) => self.of_site(fault, prediction, &mut outlook),
            _ => outlook
                .objections
                .push(format!("the agent does not know {} yet. Run `palisade reload`", fault.target)),
        }
        outlook
    }

    fn anything_else(&self) -> Vec<String> {
        let mut objections = Vec::new();
        if !self.is_within_hours {
            objections.push(format!("[drills] allows drills only from {}", self.cluster.drills.hours));
        }
        let plans =
            self.status.notes.iter().filter(|head| head.plan_name().is_some() && head.runs_on.is_some());
        objections.extend(plans.map(|head| head.summary.clone()));
        // These change nothing about a takeover, and the first two are the reason to repeat a drill.
        let codes = [
            AlarmCode::DrillFailed,
            AlarmCode::RecoveryTargetMissed,
            AlarmCode::PrivilegeMissing,
            AlarmCode::DataLost,
            AlarmCode::WatchdogUntested,
        ];
        // The probe of the quorum may be minutes old, and a drill counts the margin by itself.
        let is_ignored = |kind: &ProbeKind| {
            matches!(kind, ProbeKind::Clock(_) | ProbeKind::ClusterProbe(ClusterProbe::QuorumMargin))
        };
        let is_ignored = |name: &str| {
            self.cluster.probes.iter().any(|probe| probe.name == name && is_ignored(&probe.kind))
        };
        let is_harmless = |problem: &Problem| match &problem.topic {
            _ if problem.condition == ClusterCondition::Well => true,
            ProblemTopic::Alarm(code, _) => codes.contains(code) || problem.planned,
            ProblemTopic::FailingProbe(name) => {
                is_ignored(name)
                    || name == CHECK_PLANS_JOB
                    || Some(name.as_str()) == self.cluster.reminders.job_name()
            }
            // The drill has its own forecast, and needs no fence budget.
            ProblemTopic::CoverageGap(..) => true,
            ProblemTopic::Down(_)
            | ProblemTopic::HostMissing(_)
            | ProblemTopic::NamedState(_)
            | ProblemTopic::Other => false,
        };
        let mut problems: Vec<(&str, String)> = Vec::new();
        for member in self.members {
            for problem in ClusterVerdict::for_cluster(member, |_| true)
                .problems
                .into_iter()
                .flat_map(|problem| [problem.consequences.clone(), vec![problem]].concat())
                .filter(|problem| !is_harmless(problem))
            {
                if problems.iter().all(|(_, known)| *known != problem.description) {
                    problems.push((&member.host, problem.description));
                }
            }
        }
        objections
            .extend(problems.into_iter().map(|(host, what)| format!("{host} reports a problem: {what}")));
        objections
    }

    fn not_a_member(&self, host: &Host) -> Option<String> {
        (!self.status.view.contains(&host.name))
            .then(|| format!("{} is not a member of the cluster", host.name))
    }

    fn of_host(&self, host: &Host, prediction: Option<&Forecast>, outlook: &mut Outlook) {
        let name = &host.name;
        outlook.objections.extend(self.not_a_member(host));
        if self.cluster.fencing.after_off != PowerAfterFence::On {
            outlook
                .objections
                .push(format!("{name} would stay off, because [fencing] has `after_off = \"off\"`"));
        }
        let delay_ms = self.cluster.timing.fence_delay.0;
        let after =
            if delay_ms == 0 { String::new() } else { format!(" after {}", format_seconds(delay_ms)) };
        outlook
            .effects
            .push(format!("{name} falls silent, and the cluster powers it off and on again{after}"));
        let Some(prediction) = prediction else { return };
        outlook.objections.extend(prediction.objections());
        outlook.effects.extend(prediction.unprotected_notes());
        if prediction.quorum.is_quorate()
            && prediction.quorum.margin < 1
            && !self.cluster.drills.allows_zero_margin
        {
            outlook.objections.push("the quorum would have no margin: if another host failed during the drill, the cluster would lose its quorum. To accept this, write `without_margin = true` into [drills]".to_owned());
        }
        for workload in &prediction.workloads {
            let what = &workload.name;
            outlook.effects.push(match &workload.starts_on {
                Some(on) => format!("workload {what} is killed, and starts on {on}. {}", self.measured(what)),
                None => format!("workload {what} is killed, and stays down until {name} is back"),
            });
        }
    }

    fn of_links(&self, host: &Host, prediction: Option<&Forecast>, outlook: &mut Outlook) {
        let name = &host.name;
        outlook.objections.extend(self.not_a_member(host));
        // If a link turns out not to work, the host may be fenced.
        outlook.objections.extend(prediction.and_then(Forecast::quorum_objection));
        if host.link_addresses.len() < 2 {
            outlook.objections.push(format!(
                "{name} has only one link, so it would be fenced. Run `palisade drill host {name}` instead"
            ));
        }
        outlook
            .effects
            .push(format!("each link of {name} loses its heartbeats in turn, and no workload is affected"));
    }

    fn of_workload(&self, workload: &WorkloadStatus, prediction: Option<&Forecast>, outlook: &mut Outlook) {
        let name = &workload.name;
        match workload.running_host() {
            Some(host) => outlook.effects.push(format!(
                "workload {name} is killed on {host}, and starts again. {}",
                self.measured(name)
            )),
            None => outlook.objections.push(format!("workload {name} is not running")),
        }
        if prediction.is_some_and(|prediction| prediction.loses_last_replica_of(name)) {
            outlook.objections.push(format!("workload {name} runs with the last in-sync replica"));
        }
    }

    fn of_site(&self, fault: &DrillFault, prediction: Option<&Forecast>, outlook: &mut Outlook) {
        let (name, is_cut) = (&fault.target, fault.kind == DrillKind::SiteCut);
        for site in self.status.sites.iter().filter(|site| site.state != SiteState::Up) {
            outlook.objections.push(format!("site {} is {}", site.name, site.state.name()));
        }
        let goes_on =
            |status: &Status| status.sites.iter().find(|site| site.name == *name)?.survives_partition;
        if let Some(earlier) = self.members.iter().find(|member| goes_on(member).is_none()) {
            outlook
                .objections
                .push(format!("{} has an earlier release, or does not reach both sites", earlier.host));
        } else if is_cut && self.members.iter().any(|member| goes_on(member) == Some(true)) {
            outlook
                .objections
                .push(format!("site {name} would go on if the link broke. Name the other site"));
        }
        if is_cut {
            let length = format_seconds(duration_ms(fault::site_isolation_duration(self.cluster)));
            outlook.effects.push(format!("site {name} is cut off for {length}. Its hosts leave the cluster, and join again without a reboot"));
        }
        let Some(prediction) = prediction else { return };
        // The hosts that are cut off say themselves that they have left, so no other proof is needed.
        let departure = if is_cut { DepartureKind::Drill } else { DepartureKind::Drain };
        outlook.objections.extend(prediction.quorum_objection());
        outlook.objections.extend(prediction.workload_objections());
        outlook.objections.extend(prediction.describe_concerns(|concern| concern.is_blocking(departure)));
        for workload in &prediction.workloads {
            let (what, how) = (&workload.name, if is_cut { "is killed, and starts on" } else { "moves to" });
            let effect = workload
                .starts_on
                .iter()
                .map(|on| format!("workload {what} {how} {on}. {}", self.measured(what)));
            outlook.effects.extend(effect);
        }
        outlook.effects.push(format!("then the workloads whose first host is at {name} fail back"));
    }

    fn measured(&self, name: &str) -> String {
        let workload = self.cluster.workload_named(name);
        let questions = workload.map(ClientCheck::for_workload).unwrap_or_default();
        let writes =
            workload.and_then(writes::database).map_or("", |_| ", and numbered writes count what is lost");
        match questions.is_empty() {
            true => "No client can measure it: add `client` or `program` to its `target`".to_owned(),
            false => format!("A client measures it by {}{writes}", client_check::describe(questions.iter())),
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::status::{
        ClusterConcern, FencePathStatus, HostStatus, JournalStatus, NoteHead, QuorumForecast, VoteSufficiency,
    };

    use super::*;

    const HOSTS: [&str; 5] = ["a", "b", "c", "d", "e"];

    fn cluster(more: &str) -> Cluster {
        let mut text = format!("[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{more}\n");
        for (id, name) in HOSTS.iter().enumerate() {
            text += &format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\nlinks = [\"10.0.0.1{id}:1\"]\n"
            );
        }
        Cluster::parse(&text, "test").unwrap()
    }

    fn well() -> Status {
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

    fn harmless() -> Forecast {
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
        type Spoil = fn(&mut Status, &mut Forecast);
        let nothing: Spoil = |_, _| {};
        let tight: Spoil = |_, prediction| prediction.quorum.margin = 0;
        let too_few: Spoil = |_, prediction| prediction.quorum.votes = VoteSufficiency::TooFew(2);
        let behind: Spoil = |_, prediction| {
            prediction
                .concerns
                .push(ClusterConcern::LastInSyncReplica { workload: "db".into(), would_lose_writes: false })
        };
        let failed: Spoil = |status, _| status.add_alarm(AlarmCode::DrillFailed, "drill 1 has failed".into());
        let alarmed: Spoil = |status, _| status.add_alarm(AlarmCode::FencePathFailed, "no answer".into());
        let planning: Spoil = |status, _| {
            status.add_notes(&[NoteHead {
                name: "plan-x".into(),
                summary: "plan x is at".into(),
                runs_on: Some("a".into()),
                ..NoteHead::default()
            }]);
        };
        let left_alone: Spoil = |status, _| status.workloads[0].unmanaged_remaining_ms = Some(1);
        let small = "[drills]\nwithout_margin = true";
        let cases: &[(&str, Spoil, DrillKind, &str, Option<&str>)] = &[
            ("", nothing, DrillKind::Host, "b", None),
            ("", failed, DrillKind::Host, "b", None),
            ("", tight, DrillKind::Host, "b", Some("the quorum would have no margin")),
            (small, tight, DrillKind::Host, "b", None),
            (small, too_few, DrillKind::Host, "b", Some("would lose its quorum")),
            ("", |status, _| status.view.truncate(3), DrillKind::Host, "d", Some("d is not a member")),
            ("[fencing]\nafter_off = \"off\"", nothing, DrillKind::Host, "b", Some("b would stay off")),
            ("", alarmed, DrillKind::Host, "c", Some("a reports a problem: no answer")),
            ("", behind, DrillKind::Host, "b", Some("the last in-sync replica of db")),
            ("", behind, DrillKind::Workload, "db", Some("runs with the last in-sync replica")),
            ("", nothing, DrillKind::Workload, "db", None),
            ("", left_alone, DrillKind::Workload, "db", Some("db is unmanaged")),
            ("", left_alone, DrillKind::Host, "b", Some("db is unmanaged")),
            ("", left_alone, DrillKind::Host, "c", None),
            ("", planning, DrillKind::Workload, "db", Some("plan x is at")),
            ("", nothing, DrillKind::Link, "b", Some("b has only one link")),
        ];
        for (settings, spoil, kind, about, expected) in cases {
            let (cluster, mut status, mut prediction) = (cluster(settings), well(), harmless());
            spoil(&mut status, &mut prediction);
            let members = std::slice::from_ref(&status);
            let facts = Facts { cluster: &cluster, status: &status, members, is_within_hours: true };
            let found = facts
                .outlook(&DrillFault { kind: *kind, target: (*about).to_owned() }, Some(&prediction))
                .objections;
            assert_eq!(found.len(), usize::from(expected.is_some()), "{kind:?} {about}: {found:?}");
            assert!(expected.is_none_or(|expected| found[0].contains(expected)), "{found:?}");
        }

        let (cluster, status) = (cluster("[drills]\nhours = \"22:00-06:00\"\ndays = [\"Sat\"]"), well());
        let facts = Facts { cluster: &cluster, status: &status, members: &[], is_within_hours: false };
        let found =
            facts.outlook(&DrillFault { kind: DrillKind::Host, target: "b".into() }, Some(&harmless()));
        assert_eq!(found.objections, ["[drills] allows drills only from 22:00 to 06:00 on sat"]);
    }

    #[test]
    fn a_host_that_cannot_be_asked_may_be_making_a_backup() {
        let after =
            |status| backups_on("b", Err(AgentError::Refused { status, reason: "no answer".to_owned() }));
        assert_eq!(after(502), ["a backup may be running on b: no answer"]);
        assert_eq!(after(404), [""; 0]);
    }
}

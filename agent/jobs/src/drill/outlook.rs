//! What a drill would do now, and what speaks against it. The engine of a host says where workloads would start.

use palisade_client::drills::{DrillKind, Fault};
use palisade_client::status::{Prediction, WorkloadStatus};
use palisade_client::verdict::{Problem, Topic, Verdict};
use palisade_client::{PREDICTION, Status};
use palisade_core::config::{AfterOff, CHECK_PLANS, Cluster, ClusterProbe, Host, ProbeKind};
use palisade_core::record::AlarmCode;
use palisade_ladder::Effect;

use super::client::Service;
use crate::agent;
use crate::time::{local, now_ms};

/// The outlook of one drill.
#[derive(Debug, Default)]
pub struct Outlook {
    /// Why it is refused. Empty: it may begin.
    pub objections: Vec<String>,
    /// What would happen, a sentence each.
    pub effects: Vec<String>,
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
pub fn of(cluster: &Cluster, fault: &Fault) -> Result<Outlook, String> {
    let status = agent::status()?;
    let mut outlook = without_the_newest(cluster, fault, &status)?;
    if let Some(running) = status.newest_drill().filter(|head| head.runs_on.is_some()) {
        outlook.objections =
            vec![format!("{}. Wait for its end, or run `palisade drill stop`", running.summary)];
    }
    Ok(outlook)
}

/// The same for the drill that is running.
pub(super) fn without_the_newest(
    cluster: &Cluster,
    fault: &Fault,
    status: &Status,
) -> Result<Outlook, String> {
    let names: Vec<&str> = match fault.kind {
        DrillKind::Host | DrillKind::Link => cluster.hosts.iter().map(|host| host.name.as_str()).collect(),
        DrillKind::Workload => cluster.workloads.iter().map(|workload| workload.name.as_str()).collect(),
    };
    if !names.contains(&fault.about.as_str()) {
        let what = if fault.host().is_some() { "host" } else { "workload" };
        return Err(format!("there is no {what} `{}`. Configured: {}", fault.about, names.join(", ")));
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
    unknown.extend(
        fault.host().filter(|_| unknown.is_empty()).into_iter().flat_map(|host| agent::lacks_at(host, None)),
    );
    let prediction = match fault.kind {
        DrillKind::Host => predict(status, &fault.about).map_err(|why| unknown.push(why)).unwrap_or_default(),
        DrillKind::Link | DrillKind::Workload => Prediction::default(),
    };
    let facts = Facts { cluster, status, members: &members, is_within_hours: is_within_hours(cluster) };
    let mut outlook = facts.outlook(fault, &prediction);
    outlook.objections.append(&mut unknown);
    Ok(outlook)
}

/// Where the workloads of a host would start if it were proven dead now.
///
/// # Errors
/// No other host with a quorum answers.
pub fn predict(status: &Status, host: &str) -> Result<Prediction, String> {
    let other =
        [&status.host].into_iter().chain(&status.view).find(|other| *other != host).unwrap_or(&status.host);
    agent::get(&format!("{PREDICTION}?host={host}&at={other}"))
}

/// Where the workloads of a site would start if all of its hosts were proven dead now.
///
/// # Errors
/// No host of the other site with a quorum answers.
pub fn predict_site(status: &Status, site: &str) -> Result<Prediction, String> {
    let mut members = [&status.host].into_iter().chain(&status.view);
    let other = members.find(|host| status.site_of(host) != Some(site));
    agent::get(&format!("{PREDICTION}?site={site}&at={}", other.ok_or("the other site has no member")?))
}

pub(super) fn is_within_hours(cluster: &Cluster) -> bool {
    local(now_ms()).is_some_and(|(day, minute)| cluster.drills.hours.contain(day, minute))
}

impl Facts<'_> {
    fn outlook(&self, fault: &Fault, prediction: &Prediction) -> Outlook {
        let mut outlook = Outlook { objections: self.anything_else(), effects: Vec::new() };
        let host = self.cluster.host_named(&fault.about);
        match (fault.kind, host, self.status.workload_named(&fault.about)) {
            (DrillKind::Host, Some(host), _) => self.of_host(host, prediction, &mut outlook),
            (DrillKind::Link, Some(host), _) => self.of_links(host, &mut outlook),
            (DrillKind::Workload, _, Some(workload)) => self.of_workload(workload, &mut outlook),
            _ => outlook
                .objections
                .push(format!("the agent does not know {} yet. Run `palisade reload`", fault.about)),
        }
        outlook
    }

    fn anything_else(&self) -> Vec<String> {
        let mut objections = Vec::new();
        if !self.is_within_hours {
            objections.push(format!("[drills] allows drills only from {}", self.cluster.drills.hours));
        }
        let plans = self.status.notes.iter().filter(|head| head.plan().is_some() && head.runs_on.is_some());
        objections.extend(plans.map(|head| head.summary.clone()));
        // These change nothing about a takeover, and the first two are the reason to repeat a drill.
        let codes = [AlarmCode::DrillFailed, AlarmCode::TargetMissed, AlarmCode::PrivilegeMissing];
        // The probe of the quorum may be minutes old, and a drill counts the margin by itself.
        let is_ignored = |kind: &ProbeKind| {
            matches!(kind, ProbeKind::Clock(_) | ProbeKind::ClusterProbe(ClusterProbe::Quorum))
        };
        let is_ignored = |name: &str| {
            self.cluster.probes.iter().any(|probe| probe.name == name && is_ignored(&probe.kind))
        };
        let is_harmless = |problem: &Problem| match &problem.topic {
            Topic::Alarm(code, _) => codes.contains(code) || problem.is_planned(),
            Topic::Probe(name) => {
                is_ignored(name) || name == CHECK_PLANS || Some(name.as_str()) == self.cluster.reminders.job()
            }
            Topic::Down(_) | Topic::Missing(_) | Topic::Named(_) | Topic::Other => false,
        };
        let mut problems: Vec<(&str, String)> = Vec::new();
        for member in self.members {
            for problem in Verdict::of_cluster(member, |_| true)
                .problems
                .into_iter()
                .filter(|problem| !is_harmless(problem))
            {
                if problems.iter().all(|(_, known)| *known != problem.what) {
                    problems.push((&member.host, problem.what));
                }
            }
        }
        objections
            .extend(problems.into_iter().map(|(host, what)| format!("{host} reports a problem: {what}")));
        objections
    }

    /// `needed`: how many hosts the quorum must be able to spare.
    fn with_quorum(&self, host: &Host, needed: i64, outlook: &mut Outlook) {
        let name = &host.name;
        let objection = match self.status.quorum_margin() {
            _ if !self.status.view.contains(name) => format!("{name} is not a member of the cluster"),
            ..1 => format!("the cluster would lose its quorum without {name}"),
            margin if margin < needed => "the quorum would have no margin: if another host failed during the drill, all workloads would stop. To accept this, write `without_margin = true` into [drills]".to_owned(),
            _ => return,
        };
        outlook.objections.push(objection);
    }

    fn of_host(&self, host: &Host, prediction: &Prediction, outlook: &mut Outlook) {
        let name = &host.name;
        self.with_quorum(host, if self.cluster.drills.without_margin { 1 } else { 2 }, outlook);
        let mut object = |objection: String| outlook.objections.push(objection);
        if !self.cluster.devices_of(host.id).any(|device| device.effect == Effect::Power) {
            object(format!("no fence device can power {name} off and on. Add a [[device]] for it"));
        }
        let mut others = self
            .cluster
            .hosts
            .iter()
            .filter(|other| other.id != host.id && self.status.view.contains(&other.name));
        if self.cluster.fencing.power_from_own_site && others.all(|other| other.site != host.site) {
            object(format!("{name} is the only member at its site, so no host could power it off and on"));
        }
        if self.cluster.fencing.after_off != AfterOff::On {
            object(format!("{name} would stay off, because [fencing] has `after_off = \"off\"`"));
        }
        for member in self.members {
            // A path that has failed has an alarm.
            let untested =
                member.paths_to_others().filter(|path| path.proven_ms.is_none() && path.error.is_none());
            untested.for_each(|path| {
                object(format!("{} has not tested the fence device {} yet", member.host, path.device))
            });
        }
        for workload in &self.status.workloads {
            let Some(copies) = workload.copies.as_ref().filter(|copies| copies.of(name).is_some()) else {
                continue;
            };
            if !copies
                .hosts
                .iter()
                .any(|copy| copy.host != *name && copy.complete && self.status.view.contains(&copy.host))
            {
                object(format!(
                    "{name} has the last copy of {} with every acknowledged write",
                    workload.name
                ));
            }
            for member in self.members.iter().filter(|member| member.host != *name) {
                let there = member.workloads.iter().find(|there| there.name == workload.name);
                if let Some(why) =
                    there.and_then(|there| there.copies.as_ref()?.of(&member.host)?.cannot_take_over.as_ref())
                {
                    object(format!("{} cannot take over {}: {why}", member.host, workload.name));
                }
            }
        }
        outlook.effects.push(format!("{name} falls silent, and the cluster powers it off and on again"));
        for workload in &prediction.workloads {
            let what = &workload.name;
            outlook.objections.extend(
                workload.trouble.iter().map(|why| format!("workload {what} could not be taken over: {why}")),
            );
            outlook.effects.push(match &workload.starts_on {
                Some(on) => format!("workload {what} is killed, and starts on {on}. {}", self.measured(what)),
                None => format!("workload {what} is killed, and stays down until {name} is back"),
            });
        }
    }

    fn of_links(&self, host: &Host, outlook: &mut Outlook) {
        let name = &host.name;
        // If a link turns out not to work, the host may be fenced.
        self.with_quorum(host, 1, outlook);
        if host.links.len() < 2 {
            outlook.objections.push(format!(
                "{name} has only one link, so it would be fenced. Run `palisade drill host {name} --reason TEXT` instead"
            ));
        }
        outlook
            .effects
            .push(format!("each link of {name} loses its heartbeats in turn, and no workload is affected"));
    }

    fn of_workload(&self, workload: &WorkloadStatus, outlook: &mut Outlook) {
        let name = &workload.name;
        match workload.runs_on() {
            Some(host) => outlook.effects.push(format!(
                "workload {name} is killed on {host}, and starts again. {}",
                self.measured(name)
            )),
            None => outlook.objections.push(format!("workload {name} is not running")),
        }
        if workload.copies.as_ref().is_some_and(|copies| !copies.has_second()) {
            outlook
                .objections
                .push(format!("workload {name} runs with the last copy that has every acknowledged write"));
        }
    }

    fn measured(&self, name: &str) -> String {
        match self.cluster.workload_named(name).and_then(Service::of) {
            Some(service) => format!("A client measures it at {}", service.address),
            None => "No client can measure it: add `client` to its `target`".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::status::{
        CopiesStatus, CopyStatus, FencePathStatus, HostStatus, JournalStatus, NoteHead, PredictedWorkload,
    };

    use super::*;

    const HOSTS: [&str; 5] = ["a", "b", "c", "d", "e"];

    /// Host e has no fence device.
    fn cluster(more: &str) -> Cluster {
        let mut text = format!("[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{more}\n");
        for (id, name) in HOSTS.iter().enumerate() {
            text += &format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\nlinks = [\"10.0.0.1{id}:1\"]\n"
            );
            if id < 4 {
                text += &format!(
                    "[[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\naddress = \"10.0.1.1{id}:623\"\nuser = \"u\"\n\
                     password = {{ file = \"/p\" }}\nguid = \"a123456789abcdefa123456789abcde{id}\"\n"
                );
            }
        }
        Cluster::parse(&text, "test").unwrap()
    }

    fn well() -> Status {
        let names = HOSTS.map(str::to_owned).to_vec();
        let copy = |host: &str| CopyStatus { host: host.to_owned(), complete: true, ..CopyStatus::default() };
        let copies = Some(CopiesStatus { hosts: vec![copy("b"), copy("c")], ..CopiesStatus::default() });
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
                on: vec!["b".into()],
                copies,
                ..WorkloadStatus::default()
            }],
            fence_paths: vec![FencePathStatus {
                device: "bmc-b".into(),
                fences: "b".into(),
                proven_ms: Some(1),
                ..FencePathStatus::default()
            }],
            journal: JournalStatus { ok: true, error: None },
            ..Status::default()
        }
    }

    #[test]
    fn a_drill_that_could_do_harm_is_refused_with_the_reason() {
        type Spoil = fn(&mut Status);
        let nothing: Spoil = |_| {};
        let three: Spoil = |status| {
            [&mut status.view, &mut status.electorate].into_iter().for_each(|names| names.truncate(3))
        };
        let two: Spoil = |status| {
            [&mut status.view, &mut status.electorate].into_iter().for_each(|names| names.truncate(2))
        };
        let behind: Spoil = |status| status.workloads[0].copies.as_mut().unwrap().hosts[1].complete = false;
        let failed: Spoil = |status| status.add_alarm(AlarmCode::DrillFailed, "drill 1 has failed".into());
        let planning: Spoil = |status| {
            status.add_notes(&[NoteHead {
                name: "plan-x".into(),
                summary: "plan x is at".into(),
                runs_on: Some("a".into()),
                ..NoteHead::default()
            }]);
        };
        let small = "[drills]\nwithout_margin = true";
        let cases: &[(&str, Spoil, DrillKind, &str, Option<&str>)] = &[
            ("", nothing, DrillKind::Host, "b", None),
            ("", failed, DrillKind::Host, "b", None),
            ("", three, DrillKind::Host, "b", Some("the quorum would have no margin")),
            (small, three, DrillKind::Host, "b", None),
            (small, two, DrillKind::Host, "a", Some("would lose its quorum")),
            (small, three, DrillKind::Host, "d", Some("d is not a member")),
            ("", nothing, DrillKind::Host, "e", Some("no fence device can power e")),
            ("[fencing]\nafter_off = \"off\"", nothing, DrillKind::Host, "b", Some("b would stay off")),
            (
                "",
                |status| status.fence_paths[0].proven_ms = None,
                DrillKind::Host,
                "b",
                Some("has not tested the fence device bmc-b"),
            ),
            (
                "",
                |status| status.add_alarm(AlarmCode::FencePathFailed, "no answer".into()),
                DrillKind::Host,
                "c",
                Some("a reports a problem: no answer"),
            ),
            ("", behind, DrillKind::Host, "b", Some("b has the last copy of db")),
            ("", behind, DrillKind::Host, "c", None),
            ("", behind, DrillKind::Workload, "db", Some("runs with the last copy")),
            ("", nothing, DrillKind::Workload, "db", None),
            ("", planning, DrillKind::Workload, "db", Some("plan x is at")),
            ("", nothing, DrillKind::Link, "b", Some("b has only one link")),
        ];
        for (settings, spoil, kind, about, expected) in cases {
            let (cluster, mut status) = (cluster(settings), well());
            spoil(&mut status);
            let facts = Facts {
                cluster: &cluster,
                status: &status,
                members: std::slice::from_ref(&status),
                is_within_hours: true,
            };
            let found = facts
                .outlook(&Fault { kind: *kind, about: (*about).to_owned() }, &Prediction::default())
                .objections;
            assert_eq!(found.len(), usize::from(expected.is_some()), "{kind:?} {about}: {found:?}");
            assert!(expected.is_none_or(|expected| found[0].contains(expected)), "{found:?}");
        }

        let (cluster, status) = (cluster("[drills]\nhours = \"22:00-06:00\"\ndays = [\"Sat\"]"), well());
        let facts = Facts { cluster: &cluster, status: &status, members: &[], is_within_hours: false };
        let stranded =
            PredictedWorkload { name: "db".into(), starts_on: None, trouble: Some("c is drained".into()) };
        let found = facts.outlook(
            &Fault { kind: DrillKind::Host, about: "b".into() },
            &Prediction { workloads: vec![stranded] },
        );
        assert_eq!(
            found.objections,
            [
                "[drills] allows drills only from 22:00 to 06:00 on sat",
                "workload db could not be taken over: c is drained"
            ]
        );
    }
}

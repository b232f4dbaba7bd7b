//! What an order would do, for the operator who is about to give or approve it.

use std::time::{Duration, Instant};

use palisade_client::RestorePoint;
use palisade_client::backups::BackupListing;
use palisade_client::forecast::HostsToLose;
use palisade_client::host_off_statement::SILENCE_WARNING;
use palisade_client::order::UnresolvedOrder;
use palisade_client::plans::{PlanRun, PlanRunState};
use palisade_client::routes;
use palisade_client::status::{
    DepartureKind, Forecast, HostStatus, Status, WorkloadStatus, join_with_and, join_with_or,
};
use palisade_client::verdict::candidate_hosts;
use palisade_config::OrderKind;
use palisade_os::sync::lock;
use palisade_os::time::from_unix_ms;
use serde::Serialize;

use super::submission::build_request;
use crate::access::AuthenticatedUser;
use crate::report_source::{ReportSource, agent};
use crate::request_error::RequestError;
use crate::view::{ClusterView, ViewScope};
use crate::{App, restore};

const UNITS: [&str; 9] = ["ms", "s", "min", "h", "days", "KiB", "MiB", "GiB", "TiB"];

/// Each entry is a sentence. Commands stand in backticks.
#[derive(Default, Serialize)]
pub(crate) struct OrderPreview {
    /// What the order stops or destroys.
    pub(crate) warnings: Vec<String>,
    /// The protection that it takes away.
    #[serde(rename = "losses")]
    pub(crate) protection_losses: Vec<String>,
    /// What happens.
    pub(crate) consequences: Vec<String>,
    /// Why it cannot work.
    pub(crate) obstacle: Option<String>,
    /// What the fence devices of a host that is to be confirmed off have answered. Its words change with each attempt.
    #[serde(rename = "evidence")]
    pub(crate) fence_answers: Option<String>,
    /// The life of the host that is to be powered off, or confirmed off. After a reboot, the operator has to look again.
    #[serde(skip)]
    life: Option<String>,
}

impl OrderPreview {
    pub(crate) fn is_dangerous(&self) -> bool {
        !self.warnings.is_empty() || !self.protection_losses.is_empty()
    }

    /// Changes with the consequences, but not with a time or a size in them that keeps its unit, because these change by themselves.
    pub(crate) fn digest(&self) -> String {
        let all = self
            .warnings
            .iter()
            .chain(&self.protection_losses)
            .chain(&self.consequences)
            .chain(&self.obstacle)
            .chain(&self.life);
        let mut kept: Vec<&str> = Vec::new();
        for word in all.flat_map(|sentence| sentence.split(' ')) {
            let is_unit =
                UNITS.contains(&word.trim_end_matches(|letter: char| letter.is_ascii_punctuation()));
            kept.pop_if(|last| is_unit && last.trim_start_matches('(').parse::<f64>().is_ok());
            kept.push(word);
        }
        palisade_client::tokens::hash_secret(&kept.join("/"))
    }

    fn say(&mut self, sentence: impl Into<String>) {
        self.consequences.push(sentence.into());
    }
}

pub(crate) async fn preview(
    app: &App,
    visitor: &AuthenticatedUser,
    cluster: Option<&str>,
    wanted: &UnresolvedOrder,
) -> Result<OrderPreview, RequestError> {
    let (mut preview, mut prediction) = (OrderPreview::default(), None);
    let mut present = None;
    if let ReportSource::Agent(socket) = &app.source {
        match agent::send(socket, build_request(routes::protection_losses, wanted, None, visitor)).await {
            Ok(answer) if wanted.kind.is_for_jobs() => preview.consequences = answer.losses,
            Ok(answer) => preview.protection_losses = answer.losses,
            Err(why) => {
                preview.protection_losses.push(format!("what this action takes away is unknown: {why}"))
            }
        }
        if let Some((going, how)) = departure(wanted) {
            prediction = agent::send(socket, routes::forecast(going, how)).await.ok();
        }
        // The last report can be older than a colleague's order. If the agent does not answer, the losses above say so.
        present = agent::send(socket, routes::status()).await.ok();
    }
    preview.warnings.extend(wanted.kind.warning.map(|warning| warning.replace("{}", &wanted.subject)));
    let clusters = lock(&app.clusters);
    let view = clusters.view(cluster, Instant::now())?;
    if let Some(report) = view.deciding_report {
        let status = present.as_ref().unwrap_or(report.status());
        preview.add_own(wanted, &view, status);
        preview.add_departure(wanted, prediction.as_ref(), status);
    }
    Ok(preview)
}

/// The hosts that an order takes away. A fence brings its proof at once, as if the host had left.
fn departure(
    UnresolvedOrder { kind: verb, subject: name, .. }: &UnresolvedOrder,
) -> Option<(HostsToLose<'_>, DepartureKind)> {
    let all = [
        (OrderKind::Drain, HostsToLose::Host(name), DepartureKind::Drain),
        (OrderKind::MaintenanceOn, HostsToLose::Host(name), DepartureKind::Leave),
        (OrderKind::Fence, HostsToLose::Host(name), DepartureKind::Leave),
        (OrderKind::SiteAway, HostsToLose::Site(name), DepartureKind::Drain),
    ];
    all.into_iter().find_map(|(known, going, how)| (known == *verb).then_some((going, how)))
}

impl OrderPreview {
    fn add_departure(&mut self, wanted: &UnresolvedOrder, prediction: Option<&Forecast>, status: &Status) {
        if let Some(prediction) = prediction {
            for workload in &prediction.workloads {
                let to = workload.starts_on.as_ref().and_then(|to| status.host_named(to));
                self.protection_losses.extend(to.filter(|to| to.drained).map(|HostStatus { name: to, .. }| {
                    format!("{} is down for a while, because {to} is drained and takes it only as a last resort. Undrain {to} first", workload.name)
                }));
            }
            let findings = prediction.findings().into_iter();
            self.consequences
                .extend(findings.map(|finding| format!("{}: {}", finding.topic, finding.detail)));
            self.consequences
                .extend(prediction.unprotected_guests.iter().filter_map(|on| on.note(prediction.departure)));
        } else if departure(wanted).is_some() {
            // The broker has no forecast.
            let is_meant =
                |host: &String| *host == wanted.subject || status.site_of(host) == Some(&wanted.subject);
            for workload in
                status.workloads.iter().filter(|workload| workload.busy_hosts.iter().any(is_meant))
            {
                self.say(format!("workload {}: {}", workload.name, could_start(workload)));
            }
        }
    }

    fn add_own(&mut self, wanted: &UnresolvedOrder, view: &ClusterView<'_>, status: &Status) {
        let UnresolvedOrder { kind: verb, subject: name, .. } = wanted;
        if [OrderKind::Fence, OrderKind::Confirm].contains(verb) {
            self.life = status.host_named(name).and_then(|host| host.incarnation.clone());
        }
        match (verb, status.workload_named(name)) {
            (OrderKind::Confirm, _) => self.add_confirm(name, view, status),
            (OrderKind::Move | OrderKind::MoveOrRestart, Some(workload)) => self.add_move(wanted, workload, view),
            (OrderKind::Stop, Some(workload)) => {
                let on = workload.running_host().map(|host| format!(" on {host}")).unwrap_or_default();
                self.warnings.push(format!("This stops {name}{on}. It stays stopped, also after reboots, until an operator starts it."));
            }
            (OrderKind::Start, Some(workload)) => self.say(format!("workload {name}: {}", could_start(workload))),
            (OrderKind::Drain, _) => self.say(format!("{name} stays a member, and takes no workload until an operator undrains it")),
            (OrderKind::MaintenanceOn, _) => self.say(format!("{name} leaves the cluster, and is neither fenced nor powered on")),
            (OrderKind::Undrain | OrderKind::SiteBack, _) => self.say(format!("{name} may run workloads again. Running workloads stay where they are")),
            (OrderKind::MaintenanceOff, _) => self.say(format!("{name} joins the cluster when its agent runs, and can be fenced again")),
            (OrderKind::Unmanage, _) => self.say(format!("{name} stays on its host, and is neither checked, restarted, moved nor failed over, until an operator lets the cluster manage it again")),
            (OrderKind::Manage, _) => self.say(format!("{name} is checked again, and is restarted or moved if it fails")),
            (OrderKind::Disarm, _) => {
                self.say("once all hosts have acknowledged it, they keep their workloads running without a quorum, and their watchdogs are stopped");
                self.say("no workload is restarted or moved for a failed check or probe");
            }
            (OrderKind::Arm, _) => self.say("unreachable hosts are fenced again, also those that are unreachable now"),
            (OrderKind::Acknowledge, _) => self.say("the open incidents are no longer repeated. A new outage is still sent"),
            (OrderKind::Unmute, _) => self.say("the incidents that are still open are sent now"),
            (OrderKind::DrillStop, _) => self.say("a running drill takes its fault back. The alarm about a failed one ends"),
            (OrderKind::BackUp, _) => self.say("a backup is made now, and backups that are too old are deleted. The workload goes on running"),
            (OrderKind::Prove, _) => self.say("the newest backup is restored into a scratch folder, tried, and removed. The live data is not touched"),
            (OrderKind::PlanRun | OrderKind::PlanNext | OrderKind::PlanAgain | OrderKind::PlanUndo | OrderKind::PlanStop, _) => self.add_plan(wanted, view),
            _ => {}
        }
    }

    fn add_confirm(&mut self, name: &String, view: &ClusterView<'_>, status: &Status) {
        self.warnings = vec![
            format!("Go on only if {name} has no power and cannot get any, as when its power cords are out."),
            format!(
                "Its workloads then start on other hosts, unless a power device reports `on`. If {name} is still running, both write to the same data, and destroy it."
            ),
            SILENCE_WARNING.to_owned(),
        ];
        if !status.quorate {
            let host = &status.host;
            self.warnings.push(format!(
                "Host {host} has no quorum, so it may be the one that is cut off while {name} runs the workloads. Try to reach {name} by another way first."
            ));
            self.say(format!(
                "{host} may get a quorum by this, and then starts every workload that it can run"
            ));
        }
        self.fence_answers = status.host_named(name).and_then(|host| view.fence_answers(host));
        for workload in status
            .workloads
            .iter()
            .filter(|workload| workload.should_run() && workload.awaits_fencing_of.contains(name))
        {
            let others: Vec<&String> =
                workload.awaits_fencing_of.iter().filter(|other| *other != name).collect();
            let fate = if others.is_empty() {
                could_start(workload)
            } else {
                format!("it still waits for {}", join_with_and(&others))
            };
            self.say(format!("workload {}: {fate}", workload.name));
        }
        self.say(format!("Palisade does not power {name} on again"));
        if view.cluster.inventory.confirm_needs_key {
            self.obstacle = Some(format!(
                "This cluster needs a signature for that. On a host, run `palisade confirm {name} --checked TEXT --key FILE`"
            ));
        } else if status
            .host_named(name)
            .and_then(|host| crate::offered_orders::confirm_off_order(view, host))
            .is_none()
        {
            self.obstacle = Some(format!("{name} is reachable, or is known to be off already"));
        }
    }

    fn add_move(
        &mut self,
        UnresolvedOrder { kind: verb, subject: name, target_host: to, .. }: &UnresolvedOrder,
        workload: &WorkloadStatus,
        view: &ClusterView<'_>,
    ) {
        let from = workload.running_host().unwrap_or("no host");
        let mut others = candidate_hosts(workload).unwrap_or_default();
        if others.is_empty() || !to.is_empty() {
            others.extend(view.hosts_to_retry(workload));
        }
        if others.is_empty() || !(to.is_empty() || others.contains(to)) {
            let why = format!("the move would be rejected: {}", could_start(workload));
            self.obstacle = Some(why.clone());
            return self.say(why);
        }
        let to = if to.is_empty() { join_with_or(&others) } else { to.clone() };
        if workload.guest.is_some() {
            let otherwise = if *verb == OrderKind::Move {
                format!("it goes on running on {from}")
            } else {
                "it is restarted there".to_owned()
            };
            self.say(format!(
                "a VM that is set to migrate moves live from {from} to {to}, if the processor there fits it. If that fails, {otherwise}"
            ));
            self.say(format!("any other VM is shut down on {from}, and starts on {to}"));
        } else {
            self.say(format!(
                "{name} stops on {from}, and starts on {to}. Its clients lose their connections"
            ));
        }
        if workload.replication.is_some() {
            self.say(format!("the replica on {to} is in sync before the switchover"));
        }
        let running = view.backups().into_iter().filter(|backup| {
            ViewScope::Workload(name).contains_backup(backup) && backup.backup_job.progress.is_some()
        });
        self.protection_losses.extend(
            running.map(|backup| format!("the backup {} is running, and the move ends it", backup.name)),
        );
    }

    fn add_restore(&mut self, view: &ClusterView<'_>, name: &str, point: &RestorePoint) {
        let Some(plan) = restore::restore_plan(view, name, point) else {
            if point.time().is_some() {
                self.warnings.push("No backup of that time is listed here. Without a WAL, you get the last backup before it.".to_owned());
            }
            return;
        };
        self.say(format!("{}. {}", plan.headline(), plan.describe_restore_test()));
        let paths: Vec<String> = plan.paths.iter().map(|path| path.display().to_string()).collect();
        self.say(format!("The restore replaces {}.", join_with_and(&paths)));
        self.say("The workload is stopped only when the data is ready. If it does not answer afterwards, the present data comes back.");
    }

    fn add_plan(&mut self, wanted: &UnresolvedOrder, view: &ClusterView<'_>) {
        let run =
            view.cluster.notes.plan_runs.get(&wanted.subject).filter(|_| wanted.kind != OrderKind::PlanRun);
        self.consequences.extend(run.and_then(|run| answered(run, wanted)));
        if let Some(point) = &wanted.restore_point {
            self.add_restore(view, &wanted.subject, point);
        }
        let listing = restore::backup_listing(view, &wanted.subject);
        if let (Some(time), Some(oldest_ms)) = (
            wanted.restore_point.as_ref().and_then(RestorePoint::time),
            listing.and_then(BackupListing::oldest_ms),
        ) && time + Duration::from_secs(1) <= from_unix_ms(oldest_ms)
        {
            self.obstacle = Some("No backup is that old. Choose a later time. For a backup of another cluster, run `palisade restore` on a host".to_owned());
        }
        let Ok(plan) = view.plan(&wanted.subject) else {
            return self.warnings.push(format!("The steps of the plan are not known here. To read them, run `palisade plan show {}` on a host.", wanted.subject));
        };
        if wanted.kind == OrderKind::PlanStop {
            return self.say("the plan ends. The steps that are done are not taken back");
        } else if wanted.kind == OrderKind::PlanUndo {
            return self
                .say("the steps that are done are taken back, the last one first, as far as they can be");
        }
        let first = run.map_or(0, |run| {
            run.step_index + usize::from(wanted.kind == OrderKind::PlanNext && wanted.restore_point.is_none())
        });
        for (at, step) in plan.steps.iter().enumerate().skip(first) {
            self.warnings.extend(step.warning.clone());
            self.say(format!("step {}: {}", at + 1, step.description));
        }
    }
}

fn could_start(workload: &WorkloadStatus) -> String {
    match candidate_hosts(workload) {
        None => "it is unknown which host can start it".to_owned(),
        Some(hosts) if hosts.is_empty() => "no other host can start it now".to_owned(),
        Some(hosts) => format!("it can start on {}", join_with_or(&hosts)),
    }
}

/// What an order to a plan answers.
fn answered(run: &PlanRun, wanted: &UnresolvedOrder) -> Option<String> {
    let step = run.describe_step();
    Some(match (&run.state, run.question() == Some(wanted.question?)) {
        (PlanRunState::AwaitsAnswer(text), true) => format!("The plan asks: {text}"),
        (PlanRunState::Halted(why), true)
            if wanted.kind == OrderKind::PlanNext && wanted.restore_point.is_none() =>
        {
            format!("This skips {step}, which has failed: {why}")
        }
        (PlanRunState::Halted(why), true) => format!("The plan waits at {step}: {why}"),
        _ => format!("This answer will be rejected, because the plan has gone on. Now {}", run.summary()),
    })
}

#[cfg(test)]
mod tests {
    use super::OrderPreview;

    #[test]
    fn a_forecast_changes_with_its_hosts_and_counts_and_not_with_its_times() {
        let digest = |sentence: &str| {
            OrderPreview { consequences: vec![sentence.to_owned()], ..OrderPreview::default() }.digest()
        };
        let read = digest("db starts on node1 after 59.5 s, with 2 votes");
        assert_eq!(read, digest("db starts on node1 after 41 s, with 2 votes"));
        assert_ne!(read, digest("db starts on node1 after 3 h, with 2 votes"));
        assert_ne!(read, digest("db starts on node2 after 59.5 s, with 2 votes"));
        assert_ne!(read, digest("db starts on node1 after 59.5 s, with 1 votes"));
    }
}

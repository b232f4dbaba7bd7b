//! Predicts what an order (an operator's command) would do, so that the operator can read the consequences
//! before giving or approving it.
//!
//! The local agent supplies the protection that would be lost, and a forecast if the order takes hosts out of
//! service. The rest is derived here from the cluster's status. A server that uses the telemetry broker
//! cannot query an agent, so its previews are less detailed.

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

/// The placeholder reason of an order that is only previewed. An order without a reason would be invalid.
pub(crate) const PREVIEW_REASON: &str = "a question";

/// The units of durations and sizes, whose values drift from one preview to the next.
const VOLATILE_UNITS: [&str; 9] = ["ms", "s", "min", "h", "days", "KiB", "MiB", "GiB", "TiB"];

/// The predicted effects of an order, as sentences in which commands are enclosed in backticks.
#[derive(Default, Serialize)]
pub(crate) struct OrderPreview {
    /// What the order stops or destroys.
    pub(crate) warnings: Vec<String>,
    /// The protection against failures that the order removes.
    #[serde(rename = "losses")]
    pub(crate) protection_losses: Vec<String>,
    /// Everything else that will happen.
    pub(crate) consequences: Vec<String>,
    /// Why the order cannot succeed.
    pub(crate) obstacle: Option<String>,
    /// The responses of the fence devices of a host that is to be confirmed off. Not part of the digest,
    /// because the text changes with every attempt to fence.
    #[serde(rename = "evidence")]
    pub(crate) fence_answers: Option<String>,
    /// Identifies the current boot of the host that is to be fenced or confirmed off. Part of the digest, so
    /// that the operator has to read the preview again if the host reboots.
    #[serde(skip)]
    host_incarnation: Option<String>,
}

impl OrderPreview {
    pub(crate) fn is_dangerous(&self) -> bool {
        !self.warnings.is_empty() || !self.protection_losses.is_empty()
    }

    /// Returns a hash for detecting that the consequences have changed since the operator read them.
    ///
    /// The numbers in durations and sizes are left out, because they change all the time. Their units are
    /// included.
    pub(crate) fn digest(&self) -> String {
        let sentences = self
            .warnings
            .iter()
            .chain(&self.protection_losses)
            .chain(&self.consequences)
            .chain(&self.obstacle)
            .chain(&self.host_incarnation);
        let mut words: Vec<&str> = Vec::new();
        for word in sentences.flat_map(|sentence| sentence.split(' ')) {
            let is_unit = VOLATILE_UNITS
                .contains(&word.trim_end_matches(|character: char| character.is_ascii_punctuation()));
            if is_unit {
                words.pop_if(|previous| previous.trim_start_matches('(').parse::<f64>().is_ok());
            }
            words.push(word);
        }
        palisade_client::tokens::hash_secret(&words.join("/"))
    }

    fn add_consequence(&mut self, sentence: impl Into<String>) {
        self.consequences.push(sentence.into());
    }
}

pub(crate) async fn preview(
    app: &App,
    user: &AuthenticatedUser,
    cluster: Option<&str>,
    order: &UnresolvedOrder,
) -> Result<OrderPreview, RequestError> {
    let mut preview = OrderPreview::default();
    let mut forecast = None;
    let mut latest_status = None;
    if let ReportSource::Agent(socket) = &app.source {
        match agent::send(socket, build_request(routes::protection_losses, order, None, user)).await {
            // For orders about backups, plans and drills, the field `losses` holds ordinary consequences.
            Ok(answer) if order.kind.is_for_jobs() => preview.consequences = answer.losses,
            Ok(answer) => preview.protection_losses = answer.losses,
            Err(error) => preview
                .protection_losses
                .push(format!("cannot determine which protection this action removes: {error}")),
        }
        if let Some((hosts, departure_kind)) = departure(order) {
            forecast = agent::send(socket, routes::forecast(hosts, departure_kind)).await.ok();
        }
        // Fetch the status again, because the cached report may not reflect a recent order. Errors are
        // ignored: if the agent is unreachable, the first request above has already noted that in the
        // preview.
        latest_status = agent::send(socket, routes::status()).await.ok();
    }

    preview.warnings.extend(order.kind.warning.map(|warning| warning.replace("{}", &order.subject)));
    let clusters = lock(&app.clusters);
    let view = clusters.view(cluster, Instant::now())?;
    if let Some(report) = view.deciding_report {
        let status = latest_status.as_ref().unwrap_or(report.status());
        preview.add_kind_specific_effects(order, &view, status);
        preview.add_departure(order, forecast.as_ref(), status);
    }
    Ok(preview)
}

/// Returns the hosts that an order takes out of service and how they depart, for requesting a forecast.
fn departure(order: &UnresolvedOrder) -> Option<(HostsToLose<'_>, DepartureKind)> {
    let name = &order.subject;
    if order.kind == OrderKind::Drain {
        Some((HostsToLose::Host(name), DepartureKind::Drain))
    } else if matches!(order.kind, OrderKind::MaintenanceOn | OrderKind::Fence) {
        // A fence is forecast like a clean departure rather than a crash, because the cluster knows at once
        // that the host is off.
        Some((HostsToLose::Host(name), DepartureKind::Leave))
    } else if order.kind == OrderKind::SiteAway {
        Some((HostsToLose::Site(name), DepartureKind::Drain))
    } else {
        None
    }
}

impl OrderPreview {
    /// Describes what happens to the workloads of the hosts that the order takes out of service.
    fn add_departure(&mut self, order: &UnresolvedOrder, forecast: Option<&Forecast>, status: &Status) {
        if let Some(forecast) = forecast {
            self.add_forecast(forecast, status);
        } else if departure(order).is_some() {
            // Without a forecast, list the hosts on which each affected workload could start.
            let is_departing =
                |host: &String| *host == order.subject || status.site_of(host) == Some(&order.subject);
            for workload in &status.workloads {
                if workload.busy_hosts.iter().any(is_departing) {
                    self.add_consequence(format!(
                        "workload {}: {}",
                        workload.name,
                        describe_start_candidates(workload)
                    ));
                }
            }
        }
    }

    fn add_forecast(&mut self, forecast: &Forecast, status: &Status) {
        for workload in &forecast.workloads {
            let target = workload.starts_on.as_ref().and_then(|name| status.host_named(name));
            if let Some(HostStatus { name: target_name, drained: true, .. }) = target {
                self.protection_losses.push(format!(
                    "{} will be down for a while, because {target_name} is drained and takes over only as a last resort. Undrain {target_name} first",
                    workload.name
                ));
            }
        }
        for finding in forecast.findings() {
            self.add_consequence(format!("{}: {}", finding.topic, finding.detail));
        }
        self.consequences
            .extend(forecast.unprotected_guests.iter().filter_map(|guests| guests.note(forecast.departure)));
    }

    fn add_kind_specific_effects(
        &mut self,
        order: &UnresolvedOrder,
        view: &ClusterView<'_>,
        status: &Status,
    ) {
        let UnresolvedOrder { kind, subject: name, .. } = order;
        if [OrderKind::Fence, OrderKind::Confirm].contains(kind) {
            self.host_incarnation = status.host_named(name).and_then(|host| host.incarnation.clone());
        }
        match (kind, status.workload_named(name)) {
            (OrderKind::Confirm, _) => self.add_confirm(name, view, status),
            (OrderKind::Move | OrderKind::MoveOrRestart, Some(workload)) => {
                self.add_move(order, workload, view)
            }
            (OrderKind::Stop, Some(workload)) => {
                let location = workload.running_host().map(|host| format!(" on {host}")).unwrap_or_default();
                self.warnings.push(format!(
                    "This stops {name}{location}. It stays stopped, even after a reboot, until an operator starts it."
                ));
            }
            (OrderKind::Start, Some(workload)) => {
                self.add_consequence(format!("workload {name}: {}", describe_start_candidates(workload)))
            }
            (OrderKind::Disarm, _) => {
                self.add_consequence("once all hosts have acknowledged this, they stop their watchdogs, and keep their workloads running even without quorum");
                self.add_consequence(
                    "workloads are not restarted or moved when a health check or probe fails",
                );
            }
            (
                OrderKind::PlanRun
                | OrderKind::PlanNext
                | OrderKind::PlanAgain
                | OrderKind::PlanUndo
                | OrderKind::PlanStop,
                _,
            ) => self.add_plan(order, view),
            _ => self.consequences.extend(fixed_consequence(*kind, name)),
        }
    }

    /// Describes an operator's confirmation that the host `name` is off.
    fn add_confirm(&mut self, name: &String, view: &ClusterView<'_>, status: &Status) {
        self.warnings = vec![
            format!(
                "Continue only if {name} is off and cannot power on again, for example because its power cords are unplugged."
            ),
            format!(
                "Its workloads will start on other hosts, unless a power device reports `on`. If {name} is still running, two hosts will write to the same data and destroy it."
            ),
            SILENCE_WARNING.to_owned(),
        ];
        if !status.quorate {
            let host = &status.host;
            self.warnings.push(format!(
                "Host {host} has no quorum, so it may be the one that is cut off, while {name} is still running the workloads. First try to reach {name} some other way."
            ));
            self.add_consequence(format!(
                "this may give {host} quorum, in which case it starts every workload that it can run"
            ));
        }

        self.fence_answers = status.host_named(name).and_then(|host| view.fence_answers(host));
        for workload in &status.workloads {
            if !workload.should_run() || !workload.awaits_fencing_of.contains(name) {
                continue;
            }
            let other_awaited_hosts: Vec<&String> =
                workload.awaits_fencing_of.iter().filter(|other| *other != name).collect();
            let outlook = if other_awaited_hosts.is_empty() {
                describe_start_candidates(workload)
            } else {
                format!("it still has to wait for {}", join_with_and(&other_awaited_hosts))
            };
            self.add_consequence(format!("workload {}: {outlook}", workload.name));
        }
        self.add_consequence(format!("Palisade will not power on host {name} again"));

        if view.cluster.inventory.confirm_needs_key {
            self.obstacle = Some(format!(
                "This cluster requires a signed confirmation. On a host, run `palisade confirm {name} --checked TEXT --key FILE`"
            ));
        } else if status
            .host_named(name)
            .and_then(|host| crate::offered_orders::confirm_off_order(view, host))
            .is_none()
        {
            self.obstacle = Some(format!("{name} is reachable, or is already known to be off"));
        }
    }

    fn add_move(&mut self, order: &UnresolvedOrder, workload: &WorkloadStatus, view: &ClusterView<'_>) {
        let name = &order.subject;
        let has_explicit_target = !order.target_host.is_empty();
        let mut candidates = candidate_hosts(workload).unwrap_or_default();
        if candidates.is_empty() || has_explicit_target {
            candidates.extend(view.hosts_to_retry(workload));
        }
        if candidates.is_empty() || (has_explicit_target && !candidates.contains(&order.target_host)) {
            let obstacle = format!("the move would be rejected: {}", describe_start_candidates(workload));
            self.obstacle = Some(obstacle.clone());
            self.add_consequence(obstacle);
            return;
        }

        let source = workload.running_host().unwrap_or("no host");
        let target = if has_explicit_target { order.target_host.clone() } else { join_with_or(&candidates) };
        if workload.guest.is_some() {
            let fallback = if order.kind == OrderKind::Move {
                format!("it keeps running on {source}")
            } else {
                format!("it is restarted on {target}")
            };
            self.add_consequence(format!(
                "if the VM is configured for live migration and the CPUs are compatible, it migrates from {source} to {target}. If that fails, {fallback}"
            ));
            self.add_consequence(format!(
                "a VM without live migration is shut down on {source}, and started on {target}"
            ));
        } else {
            self.add_consequence(format!(
                "{name} stops on {source}, and starts on {target}. Its clients lose their connections"
            ));
        }
        if workload.replication.is_some() {
            self.add_consequence(format!("the switchover waits until the replica on {target} is in sync"));
        }

        for backup in view.backups() {
            if ViewScope::Workload(name).contains_backup(&backup) && backup.backup_job.progress.is_some() {
                self.protection_losses
                    .push(format!("the backup {} is running, and the move will abort it", backup.name));
            }
        }
    }

    fn add_restore(&mut self, view: &ClusterView<'_>, plan_name: &str, point: &RestorePoint) {
        let Some(plan) = restore::restore_plan(view, plan_name, point) else {
            if point.time().is_some() {
                self.warnings.push("No backup from that time is listed here. Without a WAL archive, the last backup before that time is restored.".to_owned());
            }
            return;
        };
        self.add_consequence(format!("{}. {}", plan.headline(), plan.describe_restore_test()));
        let paths: Vec<String> = plan.paths.iter().map(|path| path.display().to_string()).collect();
        self.add_consequence(format!("The restore replaces {}.", join_with_and(&paths)));
        self.add_consequence("The workload is stopped only once the restored data is ready. If it does not respond afterwards, the current data is put back.");
    }

    /// Describes an order that starts a plan (a runbook), or that continues, undoes or ends the plan's
    /// current run.
    fn add_plan(&mut self, order: &UnresolvedOrder, view: &ClusterView<'_>) {
        let plan_name = &order.subject;
        let run =
            if order.kind == OrderKind::PlanRun { None } else { view.cluster.notes.plan_runs.get(plan_name) };
        self.consequences.extend(run.and_then(|run| describe_answered_question(run, order)));

        if let Some(point) = &order.restore_point {
            self.add_restore(view, plan_name, point);
            if predates_all_backups(view, plan_name, point) {
                self.obstacle = Some("No backup is that old. Choose a later time. To restore another cluster's backup, run `palisade restore` on a host".to_owned());
            }
        }

        let Ok(plan) = view.plan(plan_name) else {
            self.warnings.push(format!(
                "This server does not have the plan's steps. To see them, run `palisade plan show {}` on a host.",
                order.subject
            ));
            return;
        };
        if order.kind == OrderKind::PlanStop {
            self.add_consequence("the plan ends. Completed steps are not undone");
        } else if order.kind == OrderKind::PlanUndo {
            self.add_consequence("completed steps are undone in reverse order, where possible");
        } else {
            let first_index = run.map_or(0, |run| run.step_index + usize::from(advances_to_next_step(order)));
            for (index, step) in plan.steps.iter().enumerate().skip(first_index) {
                self.warnings.extend(step.warning.clone());
                self.add_consequence(format!("step {}: {}", index + 1, step.description));
            }
        }
    }
}

/// Returns the consequence of an order whose effect does not depend on the state of the cluster.
#[allow(clippy::wildcard_enum_match_arm, reason = "most kinds of order have no fixed consequence")]
fn fixed_consequence(kind: OrderKind, name: &str) -> Option<String> {
    let sentence = match kind {
        OrderKind::Drain => format!("{name} stays in the cluster, but takes no workloads until an operator undrains it"),
        OrderKind::MaintenanceOn => format!("{name} leaves the cluster, and is neither fenced nor powered on"),
        OrderKind::Undrain | OrderKind::SiteBack => format!("{name} may run workloads again. Running workloads stay where they are"),
        OrderKind::MaintenanceOff => format!("{name} rejoins the cluster as soon as its agent is running, and can be fenced again"),
        OrderKind::Unmanage => format!(
            "{name} stays on its host, with no health checks, restarts, moves or failover, until an operator has the cluster manage it again"
        ),
        OrderKind::Manage => format!("health checks of {name} resume, and it is restarted or moved if it fails"),
        OrderKind::Arm => "automatic fencing resumes, including for hosts that are already unreachable".to_owned(),
        OrderKind::Acknowledge => "notifications about the open incidents are no longer repeated. New outages are still reported".to_owned(),
        OrderKind::Unmute => "notifications about the open incidents are sent now".to_owned(),
        OrderKind::DrillStop => "a running drill stops and removes its fault. The alarm about a failed drill is cleared".to_owned(),
        OrderKind::BackUp => "a backup starts now, and backups past their retention are deleted. The workload keeps running".to_owned(),
        OrderKind::Prove => {
            "the newest backup is restored into a scratch directory, tested, and removed. The live data is not touched".to_owned()
        }
        _ => return None,
    };
    Some(sentence)
}

/// Whether the order moves a plan past its current step. With a restore point, `PlanNext` instead supplies
/// the input that the current step is waiting for.
fn advances_to_next_step(order: &UnresolvedOrder) -> bool {
    order.kind == OrderKind::PlanNext && order.restore_point.is_none()
}

fn predates_all_backups(view: &ClusterView<'_>, plan_name: &str, point: &RestorePoint) -> bool {
    let Some(time) = point.time() else { return false };
    let oldest_ms = restore::backup_listing(view, plan_name).and_then(BackupListing::oldest_ms);
    // A restore point has whole seconds, so it includes a backup that was made later within the same second.
    oldest_ms.is_some_and(|oldest_ms| time + Duration::from_secs(1) <= from_unix_ms(oldest_ms))
}

fn describe_start_candidates(workload: &WorkloadStatus) -> String {
    match candidate_hosts(workload) {
        None => "it is not known which hosts can start it".to_owned(),
        Some(hosts) if hosts.is_empty() => "no other host can start it now".to_owned(),
        Some(hosts) => format!("it can start on {}", join_with_or(&hosts)),
    }
}

/// Describes the question of a waiting plan that `order` answers. Returns `None` if the order is not an
/// answer.
fn describe_answered_question(run: &PlanRun, order: &UnresolvedOrder) -> Option<String> {
    let is_still_asked = run.question() == Some(order.question?);
    let step = run.describe_step();
    Some(match (&run.state, is_still_asked) {
        (PlanRunState::AwaitsAnswer(question), true) => format!("The plan asks: {question}"),
        (PlanRunState::Halted(reason), true) if advances_to_next_step(order) => {
            format!("This skips {step}, which has failed: {reason}")
        }
        (PlanRunState::Halted(reason), true) => format!("The plan is waiting at {step}: {reason}"),
        _ => format!("This answer will be rejected, because the plan has moved on: {}", run.summary()),
    })
}

#[cfg(test)]
mod tests {
    use super::OrderPreview;

    #[test]
    fn the_digest_covers_hosts_counts_and_units_but_not_exact_durations() {
        let digest = |sentence: &str| {
            OrderPreview { consequences: vec![sentence.to_owned()], ..OrderPreview::default() }.digest()
        };
        let original = digest("db starts on node1 after 59.5 s, with 2 votes");
        assert_eq!(original, digest("db starts on node1 after 41 s, with 2 votes"));
        assert_ne!(original, digest("db starts on node1 after 3 h, with 2 votes"));
        assert_ne!(original, digest("db starts on node2 after 59.5 s, with 2 votes"));
        assert_ne!(original, digest("db starts on node1 after 59.5 s, with 1 votes"));
    }
}

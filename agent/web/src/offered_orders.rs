//! Chooses the orders (operator commands) to offer for a host, a workload or the whole cluster.
//!
//! The web UI shows each offer as a button, and the API lists them. An offer only means that the order makes
//! sense in the current state. The agent still decides whether to carry it out.

use palisade_client::home_host;
use palisade_client::order::is_valid_name;
use palisade_client::status::{HostState, HostStatus, NoteState, Status, WorkloadStatus};
use palisade_client::verdict::Problem;
use palisade_config::OrderKind;
use palisade_config::order::SubjectKind;

use crate::view::{ClusterView, ReportedBackup, ViewScope};

/// A host must have been silent for longer than this before an operator may confirm that it is off. A host
/// that was heard from more recently may be in the process of joining the cluster.
pub(crate) const MIN_SILENCE_TO_CONFIRM_MS: u64 = 1000;
/// The maximum number of failbacks (moves of a workload back to its home host) that one page offers.
pub(crate) const MAX_FAILBACKS: usize = 4;
/// The CLI commands that have an equivalent order, each with a button label. `{}` stands for the subject.
const COMMAND_BUTTONS: [(&str, OrderKind, &str); 22] = [
    ("fence", OrderKind::Fence, "Fence {}"),
    ("unfence", OrderKind::Unfence, "Unfence {}"),
    ("host drain", OrderKind::Drain, "Drain {}"),
    ("host undrain", OrderKind::Undrain, "Undrain {}"),
    ("maintenance on", OrderKind::MaintenanceOn, "Start maintenance of {}"),
    ("maintenance off", OrderKind::MaintenanceOff, "End maintenance of {}"),
    ("arm", OrderKind::Arm, "Arm fencing"),
    ("workload start", OrderKind::Start, "Start {}"),
    ("workload stop", OrderKind::Stop, "Stop {}"),
    ("workload move", OrderKind::Move, "Move {}"),
    ("switchover", OrderKind::Move, "Move {}"),
    ("failover", OrderKind::Move, "Move {}"),
    ("workload manage", OrderKind::Manage, "Manage {} again"),
    ("site away", OrderKind::SiteAway, "Move workloads off site {}"),
    ("site back", OrderKind::SiteBack, "Let site {} run workloads"),
    ("notify ack", OrderKind::Acknowledge, "Acknowledge"),
    ("notify unmute", OrderKind::Unmute, "Unmute notifications"),
    ("drill stop", OrderKind::DrillStop, "End the drill"),
    ("plan stop", OrderKind::PlanStop, "End plan {}"),
    ("backup run", OrderKind::BackUp, "Back up {} now"),
    ("backup test", OrderKind::Prove, "Test the restore of {}"),
    ("backup prove", OrderKind::Prove, "Test the restore of {}"),
];

#[derive(PartialEq, Eq)]
pub(crate) struct OfferedOrder {
    pub(crate) kind: OrderKind,
    /// The name of the host, workload, site, plan or backup. Empty for an order about the whole cluster.
    pub(crate) subject: String,
    /// The host to which a workload moves, or which makes a backup. Empty for other orders.
    pub(crate) target_host: String,
    /// The text of the button.
    pub(crate) label: String,
}

impl OfferedOrder {
    pub(crate) fn new(kind: OrderKind, subject: &str, label: impl Into<String>) -> Self {
        Self { kind, subject: subject.to_owned(), target_host: String::new(), label: label.into() }
    }

    fn with_target_host(self, host: &str) -> Self {
        Self { target_host: host.to_owned(), ..self }
    }
}

pub(crate) fn for_host(view: &ClusterView<'_>, host: &HostStatus) -> Vec<OfferedOrder> {
    let is_member = host.state == HostState::Member;
    let is_in_maintenance = host.maintenance_remaining_ms.is_some();

    let mut offers = Vec::from_iter(confirm_off_order(view, host));
    let failbacks = failback_orders(view).into_iter().filter(|failback| failback.target_host == host.name);
    offers.extend(failbacks.take(MAX_FAILBACKS));

    let mut offer = |kind, label| offers.push(OfferedOrder::new(kind, &host.name, label));
    if host.drained {
        offer(OrderKind::Undrain, "Undrain");
    } else if !is_in_maintenance {
        offer(OrderKind::Drain, "Drain");
    }
    if is_in_maintenance {
        offer(OrderKind::MaintenanceOff, "End maintenance");
    } else {
        offer(OrderKind::MaintenanceOn, "Start maintenance");
        if !is_member {
            offer(OrderKind::Unfence, "Unfence");
        }
        // A host that has left the cluster may still need fencing, because its shutdown can hang.
        if host.has_left || !host.is_out_of_cluster() {
            offer(OrderKind::Fence, "Fence");
        }
    }
    offers.extend(host_drills(view, host));
    offers
}

/// Returns the drills (deliberately injected faults) that can be run on a host.
pub(crate) fn host_drills(view: &ClusterView<'_>, host: &HostStatus) -> Vec<OfferedOrder> {
    if host.state != HostState::Member {
        return Vec::new();
    }
    let mut offers = vec![OfferedOrder::new(OrderKind::DrillHost, &host.name, "Drill a host failure")];
    // This drill cuts a heartbeat link. Cutting a host's only link would get the host fenced.
    if view.cluster.inventory.link_counts.get(&host.name) != Some(&1) {
        offers.push(OfferedOrder::new(OrderKind::DrillLink, &host.name, "Drill a link failure"));
    }
    offers
}

/// Offers to confirm that a silent host is off, if the cluster does not know that yet. Nothing is offered if
/// the cluster requires a signed confirmation, because this server has no signing key.
pub(crate) fn confirm_off_order(view: &ClusterView<'_>, host: &HostStatus) -> Option<OfferedOrder> {
    let is_silent = view.deciding_report?.host != host.name
        && host.heard_ago_ms.is_none_or(|ms| ms > MIN_SILENCE_TO_CONFIRM_MS);
    let is_fate_unknown = host.state != HostState::Member && !host.is_out_of_cluster();
    if !is_silent || !is_fate_unknown || view.cluster.inventory.confirm_needs_key {
        return None;
    }
    Some(OfferedOrder::new(OrderKind::Confirm, &host.name, format!("Confirm that {} is off…", host.name)))
}

/// Returns an offer for each CLI command that the texts of a problem suggest in backticks.
pub(crate) fn for_problem(view: &ClusterView<'_>, problem: &Problem) -> Vec<OfferedOrder> {
    let texts = [&problem.reason, &problem.cluster_response, &problem.remedy]
        .into_iter()
        .flatten()
        .chain([&problem.description]);
    let commands = texts.flat_map(|text| text.split('`').skip(1).step_by(2));

    let mut offers = Vec::new();
    let mut offer_once = |offer: OfferedOrder| {
        if !offers.contains(&offer) {
            offers.push(offer);
        }
    };
    for command in commands {
        if command.starts_with("palisade confirm")
            && let Some(report) = view.deciding_report
        {
            for offer in report.status().hosts.iter().filter_map(|host| confirm_off_order(view, host)) {
                offer_once(offer);
            }
        }
        if let Some(offer) = from_command(command) {
            offer_once(offer);
        }
    }
    offers
}

/// Returns the order that is equivalent to a CLI command. There is none if the command has an option other
/// than `--reason` and `--for`, or a placeholder instead of a name.
fn from_command(command: &str) -> Option<OfferedOrder> {
    let mut segments = command.strip_prefix("palisade ")?.split(" --");
    let without_options = segments.next()?;
    if !segments.all(|option| option.starts_with("reason") || option.starts_with("for ")) {
        return None;
    }
    COMMAND_BUTTONS.iter().find_map(|(subcommand, kind, label)| {
        let subject = parse_subject(*kind, without_options.strip_prefix(subcommand)?)?;
        Some(OfferedOrder::new(*kind, subject, label.replace("{}", subject)))
    })
}

/// Extracts the subject of an order from the text that follows the subcommand.
fn parse_subject(kind: OrderKind, arguments: &str) -> Option<&str> {
    if kind.subject_kind() == SubjectKind::Nothing {
        return if arguments.is_empty() { Some(arguments) } else { None };
    }
    let is_placeholder = |name: &str| ["HOST", "NAME", "SITE"].contains(&name);
    arguments.strip_prefix(' ').filter(|name| is_valid_name(name) && !is_placeholder(name))
}

/// Returns a move for each workload that can go back to its home host now.
pub(crate) fn failback_orders(view: &ClusterView<'_>) -> Vec<OfferedOrder> {
    let workloads = view.deciding_report.iter().flat_map(|report| &report.status().workloads);
    workloads.filter_map(|workload| failback_order(view, workload)).collect()
}

fn failback_order(view: &ClusterView<'_>, workload: &WorkloadStatus) -> Option<OfferedOrder> {
    let name = &workload.name;
    let home = view.cluster.inventory.workloads.get(name)?.home.as_ref()?;
    let is_away = workload.should_run() && workload.running_host()? != home;
    if !is_away || home_host::failback_obstacle(view.deciding_report?.status(), workload, home).is_some() {
        return None;
    }
    Some(
        OfferedOrder::new(OrderKind::Move, name, format!("Fail back {name} to {home}"))
            .with_target_host(home),
    )
}

pub(crate) fn for_workload(view: &ClusterView<'_>, workload: &WorkloadStatus) -> Vec<OfferedOrder> {
    let name = &workload.name;
    if workload.unmanaged_remaining_ms.is_some() {
        return vec![OfferedOrder::new(OrderKind::Manage, name, "Manage again")];
    }

    let is_running = workload.running_host().is_some();
    let mut offers = if is_running {
        move_orders(view, workload)
    } else if workload.should_run() && !workload.awaits_fencing_of.is_empty() {
        // The workload starts by itself once its old host is confirmed off, and no order can start it sooner.
        Vec::new()
    } else {
        vec![OfferedOrder::new(OrderKind::Start, name, "Start")]
    };
    if workload.should_run() {
        offers.push(OfferedOrder::new(OrderKind::Stop, name, "Stop"));
    }
    if is_running && can_be_unmanaged(view, workload) {
        offers.push(OfferedOrder::new(OrderKind::Unmanage, name, "Unmanage"));
    }
    offers.extend(workload_drill(workload));
    offers
}

/// Offers to drill the crash of a workload that is running and managed.
pub(crate) fn workload_drill(workload: &WorkloadStatus) -> Option<OfferedOrder> {
    if workload.running_host().is_none() || workload.unmanaged_remaining_ms.is_some() {
        return None;
    }
    Some(OfferedOrder::new(OrderKind::DrillWorkload, &workload.name, "Drill a crash"))
}

/// Returns a move to each host that could take over a running workload.
fn move_orders(view: &ClusterView<'_>, workload: &WorkloadStatus) -> Vec<OfferedOrder> {
    let hosts_to_retry = view.hosts_to_retry(workload);
    let targets = workload.takeover_candidates.iter().flatten().chain(&hosts_to_retry);
    targets
        .map(|target| match failback_order(view, workload) {
            Some(failback) if failback.target_host == *target => failback,
            Some(_) | None => OfferedOrder::new(OrderKind::Move, &workload.name, format!("Move to {target}"))
                .with_target_host(target),
        })
        .collect()
}

/// Whether the agent would accept an order to stop managing the workload. The agent refuses that for a server
/// that replicates its own data, such as PostgreSQL, but allows it if DRBD replicates the disk.
fn can_be_unmanaged(view: &ClusterView<'_>, workload: &WorkloadStatus) -> bool {
    let inventory = view.cluster.inventory.workloads.get(&workload.name);
    let uses_drbd = inventory.is_some_and(|inventory| inventory.parts.iter().any(|(kind, _)| kind == "drbd"));
    workload.replication.is_none() || uses_drbd
}

/// Returns the orders for one backup. A restore replaces a workload's data wherever it runs, so it is not
/// offered in the scope of a host.
pub(crate) fn for_backup(
    view: &ClusterView<'_>,
    backup: &ReportedBackup<'_>,
    scope: ViewScope<'_>,
) -> Vec<OfferedOrder> {
    let mut offers = Vec::new();
    if backup.is_assigned {
        let job_order =
            |kind, label| OfferedOrder::new(kind, backup.name, label).with_target_host(&backup.report.host);
        offers.push(job_order(OrderKind::BackUp, "Back up now"));
        if backup.restore_test_job.is_some() {
            offers.push(job_order(OrderKind::Prove, "Test restore"));
        }
    }
    let restore_plan = format!("restore-{}", backup.name);
    if backup.backup_job.workload.is_some()
        && !matches!(scope, ViewScope::Host(_))
        && view.plan(&restore_plan).is_ok()
    {
        offers.push(OfferedOrder::new(OrderKind::PlanRun, &restore_plan, "Restore…"));
    }
    offers
}

/// Returns the orders that switch fencing and notifications off and on for the whole cluster.
pub(crate) fn for_cluster(status: &Status) -> Vec<OfferedOrder> {
    let mut offers = Vec::new();
    let mut offer = |kind, label| offers.push(OfferedOrder::new(kind, "", label));
    offer(OrderKind::Disarm, "Disarm fencing");
    if status.disarmed_remaining_ms.is_some() {
        offer(OrderKind::Arm, "Arm fencing");
    }
    offer(OrderKind::Mute, "Mute notifications");
    if status.notes.iter().any(|note| note.state == NoteState::Muted) {
        offer(OrderKind::Unmute, "Unmute notifications");
    }
    offers
}

/// Returns the orders that drain and undrain a site.
pub(crate) fn for_site(status: &Status, site: &str) -> Vec<OfferedOrder> {
    let mut offers =
        vec![OfferedOrder::new(OrderKind::SiteAway, site, format!("Move workloads off site {site}"))];
    if status.hosts_at(site).any(|host| host.drained) {
        offers.push(OfferedOrder::new(OrderKind::SiteBack, site, format!("Let site {site} run workloads")));
    }
    offers
}

pub(crate) fn site_drills(site: &str) -> Vec<OfferedOrder> {
    vec![
        OfferedOrder::new(OrderKind::DrillSite, site, "Drill a switchover"),
        OfferedOrder::new(OrderKind::DrillSiteCut, site, "Drill a site link failure"),
    ]
}

/// Offers to end the newest drill if it is still running, or has raised an alarm.
pub(crate) fn drill_stop(status: &Status) -> Option<OfferedOrder> {
    let drill = status.newest_drill()?;
    if drill.runs_on.is_none() && drill.alarm.is_none() {
        return None;
    }
    Some(OfferedOrder::new(OrderKind::DrillStop, "", "End the drill"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_commands_with_an_equivalent_order_get_a_button() {
        for (command, expected) in [
            ("palisade host undrain b", Some("Undrain b")),
            ("palisade maintenance on b --for 1h --reason TEXT", Some("Start maintenance of b")),
            ("palisade arm --reason TEXT", Some("Arm fencing")),
            ("palisade backup test db", Some("Test the restore of db")),
            ("palisade switchover db", Some("Move db")),
            ("palisade workload start db --reason TEXT --accept-loss", None),
            ("palisade backup run db --init", None),
            ("palisade fence HOST", None),
            ("palisade fence a b", None),
            ("palisade armour", None),
            ("fence a", None),
        ] {
            assert_eq!(
                super::from_command(command).map(|offer| offer.label).as_deref(),
                expected,
                "{command}"
            );
        }
    }
}

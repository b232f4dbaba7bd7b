//! The orders that make sense now for a host, a workload or the cluster. The agent decides whether it carries one out.

use palisade_client::home_host;
use palisade_client::order::is_valid_name;
use palisade_client::status::{HostState, HostStatus, NoteState, Status, WorkloadStatus};
use palisade_client::verdict::Problem;
use palisade_config::OrderKind;
use palisade_config::order::SubjectKind;

use crate::view::{ClusterView, ReportedBackup, ViewScope};

/// A host that was heard more recently may only be joining.
pub(crate) const MIN_SILENCE_TO_CONFIRM_MS: u64 = 1000;
/// The failbacks that a page offers at once. The next ones follow when these are done.
pub(crate) const MAX_FAILBACKS: usize = 4;
/// The commands that have an order of the same effect, with the words of its button.
const COMMANDS: [(&str, OrderKind, &str); 19] = [
    ("fence", OrderKind::Fence, "Fence {}"),
    ("unfence", OrderKind::Unfence, "Unfence {}"),
    ("host drain", OrderKind::Drain, "Drain {}"),
    ("host undrain", OrderKind::Undrain, "Undrain {}"),
    ("maintenance on", OrderKind::MaintenanceOn, "Begin maintenance of {}"),
    ("maintenance off", OrderKind::MaintenanceOff, "End maintenance of {}"),
    ("arm", OrderKind::Arm, "Arm fencing"),
    ("workload start", OrderKind::Start, "Start {}"),
    ("workload stop", OrderKind::Stop, "Stop {}"),
    ("workload move", OrderKind::Move, "Move {}"),
    ("workload manage", OrderKind::Manage, "Manage {} again"),
    ("site away", OrderKind::SiteAway, "Move away from site {}"),
    ("site back", OrderKind::SiteBack, "Let site {} run workloads"),
    ("notify ack", OrderKind::Acknowledge, "Acknowledge"),
    ("notify unmute", OrderKind::Unmute, "Unmute notifications"),
    ("drill stop", OrderKind::DrillStop, "End the drill"),
    ("plan stop", OrderKind::PlanStop, "End plan {}"),
    ("backup run", OrderKind::BackUp, "Back up {} now"),
    ("backup prove", OrderKind::Prove, "Test the restore of {}"),
];

/// An order that is offered.
#[derive(PartialEq, Eq)]
pub(crate) struct OfferedOrder {
    pub(crate) kind: OrderKind,
    pub(crate) subject: String,
    /// The host to which a workload moves, or which makes a backup.
    pub(crate) target_host: String,
    /// For a link.
    pub(crate) label: String,
}

impl OfferedOrder {
    pub(crate) fn new(verb: OrderKind, about: &str, words: impl Into<String>) -> Self {
        Self { kind: verb, subject: about.to_owned(), target_host: String::new(), label: words.into() }
    }
}

/// Those of the offers whose condition holds.
fn offered(about: &str, offers: &[(bool, OrderKind, &str)]) -> Vec<OfferedOrder> {
    offers
        .iter()
        .filter(|(holds, ..)| *holds)
        .map(|(_, verb, words)| OfferedOrder::new(*verb, about, *words))
        .collect()
}

pub(crate) fn for_host(view: &ClusterView<'_>, host: &HostStatus) -> Vec<OfferedOrder> {
    let (is_member, is_in) = (host.state == HostState::Member, host.maintenance_remaining_ms.is_none());
    // The loss of its only link would have the host fenced.
    let has_one_link = view.cluster.inventory.link_counts.get(&host.name) == Some(&1);
    let others = offered(
        &host.name,
        &[
            (is_in && !host.drained, OrderKind::Drain, "Drain"),
            (host.drained, OrderKind::Undrain, "Undrain"),
            (is_in, OrderKind::MaintenanceOn, "Begin maintenance"),
            (!is_in, OrderKind::MaintenanceOff, "End maintenance"),
            (is_in && !is_member, OrderKind::Unfence, "Unfence"),
            // A host that has left may hang in its shutdown.
            (is_in && (host.has_left || !host.is_out_of_cluster()), OrderKind::Fence, "Fence"),
            (is_member, OrderKind::DrillHost, "Drill its loss"),
            (is_member && !has_one_link, OrderKind::DrillLink, "Drill its links"),
        ],
    );
    let coming_home = failback_orders(view).into_iter().filter(|failback| failback.target_host == host.name);
    confirm_off_order(view, host).into_iter().chain(coming_home.take(MAX_FAILBACKS)).chain(others).collect()
}

/// Offered for a silent host of which it is not known whether it is off. A signature can be made only where the key is.
pub(crate) fn confirm_off_order(view: &ClusterView<'_>, host: &HostStatus) -> Option<OfferedOrder> {
    let is_silent = view.deciding_report?.host != host.name
        && host.heard_ago_ms.is_none_or(|ms| ms > MIN_SILENCE_TO_CONFIRM_MS);
    (is_silent
        && host.state != HostState::Member
        && !host.is_out_of_cluster()
        && !view.cluster.inventory.confirm_needs_key)
        .then(|| {
            OfferedOrder::new(OrderKind::Confirm, &host.name, format!("Confirm that {} is off…", host.name))
        })
}

/// The orders for the commands that a problem suggests.
pub(crate) fn for_problem(view: &ClusterView<'_>, problem: &Problem) -> Vec<OfferedOrder> {
    let texts = [&problem.reason, &problem.cluster_response, &problem.remedy]
        .into_iter()
        .flatten()
        .chain([&problem.description]);
    let mut all: Vec<OfferedOrder> = Vec::new();
    for command in texts.flat_map(|text| text.split('`').skip(1).step_by(2)) {
        let hosts = view
            .deciding_report
            .iter()
            .filter(|_| command.starts_with("palisade confirm"))
            .flat_map(|report| &report.status().hosts);
        for action in hosts.filter_map(|host| confirm_off_order(view, host)).chain(of_command(command)) {
            if !all.contains(&action) {
                all.push(action);
            }
        }
    }
    all
}

/// `None` also for a command with an option that changes its meaning, or with a placeholder for its name.
fn of_command(command: &str) -> Option<OfferedOrder> {
    let mut options = command.strip_prefix("palisade ")?.split(" --");
    let words =
        options.next().filter(|_| options.all(|one| one.starts_with("reason") || one.starts_with("for ")))?;
    COMMANDS.iter().find_map(|(begin, verb, button)| {
        let name = match (words.strip_prefix(begin)?, verb.subject_kind() == SubjectKind::Nothing) {
            (rest, true) => Some(rest).filter(|rest| rest.is_empty())?,
            (rest, false) => rest
                .strip_prefix(' ')
                .filter(|name| is_valid_name(name) && !["HOST", "NAME", "SITE"].contains(name))?,
        };
        Some(OfferedOrder::new(*verb, name, button.replace("{}", name)))
    })
}

/// The moves of all workloads that can return to their homes now.
pub(crate) fn failback_orders(view: &ClusterView<'_>) -> Vec<OfferedOrder> {
    let workloads = view.deciding_report.iter().flat_map(|report| &report.status().workloads);
    workloads.filter_map(|workload| failback(view, workload)).collect()
}

fn failback(view: &ClusterView<'_>, workload: &WorkloadStatus) -> Option<OfferedOrder> {
    let name = &workload.name;
    let home = view.cluster.inventory.workloads.get(name)?.home.as_ref()?;
    let is_away = workload.should_run() && workload.running_host()? != home;
    if !is_away || home_host::failback_obstacle(view.deciding_report?.status(), workload, home).is_some() {
        return None;
    }
    Some(OfferedOrder {
        target_host: home.clone(),
        ..OfferedOrder::new(OrderKind::Move, name, format!("Fail back {name} to {home}"))
    })
}

pub(crate) fn for_workload(view: &ClusterView<'_>, workload: &WorkloadStatus) -> Vec<OfferedOrder> {
    let (name, runs) = (&workload.name, workload.running_host().is_some());
    if workload.unmanaged_remaining_ms.is_some() {
        return vec![OfferedOrder::new(OrderKind::Manage, name, "Manage again")];
    }
    let retries = view.hosts_to_retry(workload);
    let others = workload.takeover_candidates.iter().flatten().chain(&retries).filter(|_| runs);
    let moves = others.map(|to| match failback(view, workload) {
        Some(failback) if failback.target_host == *to => failback,
        Some(_) | None => OfferedOrder {
            target_host: to.clone(),
            ..OfferedOrder::new(OrderKind::Move, name, format!("Move to {to}"))
        },
    });
    // The agent never hands over a server that replicates its own data.
    let inventory = view.cluster.inventory.workloads.get(name);
    let is_on_drbd = inventory.is_some_and(|found| found.parts.iter().any(|(kind, _)| kind == "drbd"));
    let may_be_unmanaged = workload.replication.is_none() || is_on_drbd;
    let offers = [
        (!runs, OrderKind::Start, "Start"),
        (workload.should_run(), OrderKind::Stop, "Stop"),
        (runs && may_be_unmanaged, OrderKind::Unmanage, "Unmanage"),
        (runs, OrderKind::DrillWorkload, "Drill its crash"),
    ];
    moves.chain(offered(name, &offers)).collect()
}

/// The orders of the backups of a host or a workload.
pub(crate) fn for_backups(view: &ClusterView<'_>, part: ViewScope<'_>) -> Vec<OfferedOrder> {
    let of = |ReportedBackup { name, report, restore_test_job: prove, is_assigned: is_here, .. }: &ReportedBackup<'_>| {
        let (is_made, plan) = (*is_here, format!("restore-{name}"));
        let offers = [
            (is_made, OrderKind::BackUp, &*format!("Back up {name} now")),
            (is_made && prove.is_some(), OrderKind::Prove, &*format!("Test the restore of {name}")),
        ];
        let jobs = offered(name, &offers).into_iter().map(|job| OfferedOrder { target_host: report.host.clone(), ..job });
        let is_restored = matches!(part, ViewScope::Workload(_)) && view.plan(&plan).is_ok();
        jobs.chain(offered(&plan, &[(is_restored, OrderKind::PlanRun, &format!("Restore {name} to a time"))]))
            .collect::<Vec<_>>()
    };
    view.backups().iter().filter(|backup| part.contains_backup(backup)).flat_map(of).collect()
}

pub(crate) fn for_cluster(status: &Status) -> Vec<OfferedOrder> {
    let is_muted = status.notes.iter().any(|head| head.state == NoteState::Muted);
    let mut all = offered(
        "",
        &[
            (true, OrderKind::Disarm, "Disarm fencing"),
            (status.disarmed_remaining_ms.is_some(), OrderKind::Arm, "Arm fencing"),
            (true, OrderKind::Mute, "Mute notifications"),
            (is_muted, OrderKind::Unmute, "Unmute notifications"),
            (
                status.newest_drill().is_some_and(|drill| drill.runs_on.is_some() || drill.alarm.is_some()),
                OrderKind::DrillStop,
                "End the drill",
            ),
        ],
    );
    for name in status.sites.iter().map(|site| &site.name) {
        let is_away = status.hosts_at(name).any(|host| host.drained);
        all.extend(offered(
            name,
            &[
                (true, OrderKind::SiteAway, &format!("Move away from site {name}")),
                (is_away, OrderKind::SiteBack, &format!("Let site {name} run workloads")),
                (true, OrderKind::DrillSite, &format!("Drill a failover from site {name}")),
                (true, OrderKind::DrillSiteCut, &format!("Drill the loss of the link to site {name}")),
            ],
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_command_that_an_order_does_alike_gets_a_button() {
        for (command, expected) in [
            ("palisade host undrain b", Some("Undrain b")),
            ("palisade maintenance on b --for 1h --reason TEXT", Some("Begin maintenance of b")),
            ("palisade arm --reason TEXT", Some("Arm fencing")),
            ("palisade workload start db --reason TEXT --accept-loss", None),
            ("palisade backup run db --init", None),
            ("palisade fence HOST", None),
            ("palisade fence a b", None),
            ("palisade armour", None),
            ("fence a", None),
        ] {
            assert_eq!(
                super::of_command(command).map(|action| action.label).as_deref(),
                expected,
                "{command}"
            );
        }
    }
}

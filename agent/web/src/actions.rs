//! The orders that make sense now for a host, a workload or the cluster. The agent decides whether it carries one out.

use palisade_client::status::{HostState, HostStatus, NoteState, Status, WorkloadStatus};
use palisade_core::config::Verb;

use crate::view::{Backup, Part, View};

/// An order that is offered.
pub(crate) struct Action {
    pub(crate) verb: Verb,
    pub(crate) about: String,
    /// The host to which a workload moves, or which makes a backup.
    pub(crate) to: String,
    /// For a link.
    pub(crate) words: String,
}

impl Action {
    pub(crate) fn new(verb: Verb, about: &str, words: impl Into<String>) -> Self {
        Self { verb, about: about.to_owned(), to: String::new(), words: words.into() }
    }
}

/// Those of the offers whose condition holds.
fn offered(about: &str, offers: &[(bool, Verb, &str)]) -> Vec<Action> {
    offers
        .iter()
        .filter(|(holds, ..)| *holds)
        .map(|(_, verb, words)| Action::new(*verb, about, *words))
        .collect()
}

pub(crate) fn of_host(host: &HostStatus) -> Vec<Action> {
    let (is_member, is_in) = (host.state == HostState::Member, host.maintenance_ms.is_none());
    offered(
        &host.name,
        &[
            (is_in && !host.drained, Verb::Drain, "Drain"),
            (host.drained, Verb::Undrain, "Undrain"),
            (is_in, Verb::MaintenanceOn, "Begin maintenance"),
            (!is_in, Verb::MaintenanceOff, "End maintenance"),
            (is_in && !is_member, Verb::Unfence, "Unfence"),
            (is_in && !host.is_out(), Verb::Fence, "Fence"),
            (is_member, Verb::DrillHost, "Drill its loss"),
            (is_member, Verb::DrillLink, "Drill its links"),
        ],
    )
}

pub(crate) fn of_workload(workload: &WorkloadStatus) -> Vec<Action> {
    let (name, runs) = (&workload.name, workload.runs_on().is_some());
    let others = workload.can_run_on.iter().flatten().filter(|_| runs);
    let moves =
        others.map(|to| Action { to: to.clone(), ..Action::new(Verb::Move, name, format!("Move to {to}")) });
    let offers = [
        (!runs, Verb::Start, "Start"),
        (workload.is_wanted(), Verb::Stop, "Stop"),
        (runs, Verb::DrillWorkload, "Drill its crash"),
    ];
    moves.chain(offered(name, &offers)).collect()
}

/// The orders of the backups of a host or a workload.
pub(crate) fn of_backups(view: &View<'_>, part: Part<'_>) -> Vec<Action> {
    let of = |Backup { name, report, prove, is_here, .. }: &Backup<'_>| {
        let (is_made, plan) = (*is_here, format!("restore-{name}"));
        let offers = [
            (is_made, Verb::BackUp, &*format!("Back up {name} now")),
            (is_made && prove.is_some(), Verb::Prove, &*format!("Prove {name}")),
        ];
        let jobs =
            offered(name, &offers).into_iter().map(|job| Action { to: report.status.host.clone(), ..job });
        let is_restored = matches!(part, Part::Workload(_)) && view.plan(&plan).is_ok();
        jobs.chain(offered(&plan, &[(is_restored, Verb::PlanRun, &format!("Restore {name} to a time"))]))
            .collect::<Vec<_>>()
    };
    view.backups().iter().filter(|backup| part.has_backup(backup)).flat_map(of).collect()
}

pub(crate) fn of_cluster(status: &Status) -> Vec<Action> {
    let is_muted = status.notes.iter().any(|head| head.state == NoteState::Muted);
    let mut all = offered(
        "",
        &[
            (true, Verb::Disarm, "Disarm fencing"),
            (status.disarmed_ms.is_some(), Verb::Arm, "Arm fencing"),
            (true, Verb::Mute, "Mute notifications"),
            (is_muted, Verb::Unmute, "Unmute notifications"),
            (
                status.newest_drill().is_some_and(|drill| drill.runs_on.is_some() || drill.alarm.is_some()),
                Verb::DrillStop,
                "End the drill",
            ),
        ],
    );
    for name in status.sites.iter().map(|site| &site.name) {
        let is_away = status.hosts_at(name).any(|host| host.drained);
        all.extend(offered(
            name,
            &[
                (true, Verb::SiteAway, &format!("Move away from site {name}")),
                (is_away, Verb::SiteBack, &format!("Let site {name} run workloads")),
                (true, Verb::DrillSite, &format!("Drill a takeover from site {name}")),
                (true, Verb::DrillSiteCut, &format!("Drill the loss of the link to site {name}")),
            ],
        ));
    }
    all
}

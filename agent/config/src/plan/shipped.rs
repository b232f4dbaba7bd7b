//! The plans that every cluster has. They are made from its configuration.

use super::{POWER_DOWN_PLAN, Plan, PlanStep, update, upgrade};
use crate::cluster::Cluster;
use crate::workload::Workload;

pub(super) fn shipped_plans(cluster: &Cluster) -> Vec<Plan> {
    let plan = |name: String, about: String, steps| Plan { name, description: about, steps };
    let order = start_order(cluster);
    let starts = order.iter().map(|workload| PlanStep::WaitUnlessStopped(workload.name.clone()));
    let mut plans = vec![
        plan(
            POWER_DOWN_PLAN.to_owned(),
            "Stops the workloads and shuts down the hosts. When the hosts are back, the workloads start in order".to_owned(),
            [PlanStep::PowerOff].into_iter().chain(starts).collect(),
        ),
        plan("rotate-keys".to_owned(), "Changes all keys while the cluster keeps running".to_owned(), vec![PlanStep::RotateKeys]),
        plan("protect-guests".to_owned(), "Protects the guests that run, without a restart".to_owned(), vec![PlanStep::ProtectGuests]),
    ];
    for backup in &cluster.backups {
        let Some(workload) = backup.workload.and_then(|id| cluster.workload(id)) else { continue };
        let (name, workload) = (&backup.name, &workload.name);
        // The restore itself stops the workload as late as it can, and brings the previous data back if the workload does not answer.
        // Release 0.3 has other steps, so its hosts halt this run, and never restore the newest data in place of the chosen data.
        let steps = vec![
            PlanStep::AskRestoreTime(name.clone()),
            PlanStep::RestoreChosen(name.clone()),
            PlanStep::Start(workload.clone()),
            PlanStep::AskOperator(format!("Does {workload} have the data that you expect?")),
        ];
        plans.push(plan(
            format!("restore-{name}"),
            format!("Restores {workload} to the time that you choose, and verifies it"),
            steps,
        ));
    }
    plans.extend(cluster.workloads.iter().filter_map(|workload| upgrade::upgrade_plan(cluster, workload)));
    for name in cluster.hosts.iter().map(|host| &host.name) {
        let steps = vec![
            PlanStep::AskOperator(format!(
                "Does the repaired {name} have its previous addresses, the package palisade and the programs of its workloads, and can root log in by ssh?"
            )),
            PlanStep::ReplaceHost(name.clone()),
        ];
        plans.push(plan(
            format!("rebuild-{name}"),
            format!("Takes host {name} back after it was repaired or reinstalled"),
            steps,
        ));
    }
    plans.extend(update::update_plans(cluster));
    plans
}

/// Each workload comes after those of its `start_after`. Otherwise, the higher priority comes first.
fn start_order(cluster: &Cluster) -> Vec<&Workload> {
    let mut left: Vec<&Workload> = cluster.workloads.iter().collect();
    left.sort_by_key(|workload| std::cmp::Reverse(workload.priority));
    let mut order: Vec<&Workload> = Vec::new();
    while let Some(at) = left
        .iter()
        .position(|next| next.start_after.iter().all(|id| order.iter().any(|earlier| earlier.id == *id)))
    {
        order.push(left.remove(at));
    }
    order
}

//! Generates the built-in plans (runbooks that the cluster executes) from the cluster's configuration.

use std::cmp::Reverse;

use super::{POWER_DOWN_PLAN, Plan, PlanStep, update, upgrade};
use crate::cluster::Cluster;
use crate::workload::Workload;

pub(super) fn shipped_plans(cluster: &Cluster) -> Vec<Plan> {
    let mut plans = vec![power_down_plan(cluster), rotate_keys_plan(), protect_guests_plan()];
    for backup in &cluster.backups {
        if let Some(workload) = backup.workload.and_then(|id| cluster.workload(id)) {
            plans.push(restore_plan(&backup.name, &workload.name));
        }
    }
    plans.extend(cluster.workloads.iter().filter_map(|workload| upgrade::upgrade_plan(cluster, workload)));
    plans.extend(cluster.hosts.iter().map(|host| rebuild_plan(&host.name)));
    plans.extend(update::update_plans(cluster));
    plans
}

fn power_down_plan(cluster: &Cluster) -> Plan {
    let mut steps = vec![PlanStep::PowerOff];
    for workload in start_order(cluster) {
        steps.push(PlanStep::WaitUnlessStopped(workload.name.clone()));
    }
    let description =
        "Stops the workloads and shuts down the hosts. When the hosts are back, the workloads start in order";
    Plan { name: POWER_DOWN_PLAN.to_owned(), description: description.to_owned(), steps }
}

fn rotate_keys_plan() -> Plan {
    Plan {
        name: "rotate-keys".to_owned(),
        description: "Rotates all keys while the cluster keeps running".to_owned(),
        steps: vec![PlanStep::RotateKeys],
    }
}

fn protect_guests_plan() -> Plan {
    Plan {
        name: "protect-guests".to_owned(),
        description: "Protects the running VMs, without a restart".to_owned(),
        steps: vec![PlanStep::ProtectGuests],
    }
}

/// Builds the plan that restores a workload. No step stops the workload, because the restore itself does
/// that as late as possible, and rolls back if the workload does not answer afterwards.
fn restore_plan(backup: &str, workload: &str) -> Plan {
    // These steps deliberately differ from those of release 0.3, which always restores the newest backup. If
    // a host with that release takes over the running plan, it notices the difference and stops, instead of
    // restoring the wrong backup.
    let steps = vec![
        PlanStep::AskRestoreTime(backup.to_owned()),
        PlanStep::RestoreChosen(backup.to_owned()),
        PlanStep::Start(workload.to_owned()),
        PlanStep::AskOperator(format!("Does {workload} have the data that you expect?")),
    ];
    Plan {
        name: format!("restore-{backup}"),
        description: format!("Restores {workload} to the time that you choose, and verifies it"),
        steps,
    }
}

fn rebuild_plan(host: &str) -> Plan {
    let steps = vec![
        PlanStep::AskOperator(format!(
            "Does the repaired {host} have its previous addresses, the package palisade and the programs of its workloads, and can root log in by ssh?"
        )),
        PlanStep::ReplaceHost(host.to_owned()),
    ];
    Plan {
        name: format!("rebuild-{host}"),
        description: format!("Takes host {host} back after it was repaired or reinstalled"),
        steps,
    }
}

/// Sorts the workloads so that each comes after those in its `start_after`, and otherwise by descending
/// priority.
fn start_order(cluster: &Cluster) -> Vec<&Workload> {
    let mut remaining: Vec<&Workload> = cluster.workloads.iter().collect();
    remaining.sort_by_key(|workload| Reverse(workload.priority));
    let mut order: Vec<&Workload> = Vec::new();
    while let Some(index) = remaining.iter().position(|workload| dependencies_are_started(workload, &order)) {
        order.push(remaining.remove(index));
    }
    order
}

fn dependencies_are_started(workload: &Workload, started: &[&Workload]) -> bool {
    workload.start_after.iter().all(|id| started.iter().any(|earlier| earlier.id == *id))
}

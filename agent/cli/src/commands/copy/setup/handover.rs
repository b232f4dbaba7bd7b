//! Hands a PostgreSQL database over to the cluster's agents.
//!
//! The handover copies PostgreSQL's configuration to the other hosts, stops the database, pushes the new
//! cluster.toml, and waits until the agents have started the database. If any of these steps fails, all hosts
//! are rolled back.

use std::path::Path;

use palisade_client::AGENT_SOCKET;
use palisade_config::{ConfigWithText, OrderKind};
use palisade_proto::HostId;
use palisade_replication::setup::{self, DatabaseRequirements};

use super::plan::SetupPlan;
use super::{DatabasesBeforeSetup, ReplicaHosts};
use crate::command::{CommandError, print};
use crate::config_change::{ConfirmPush, push_with_files};
use crate::file_bundle::BundledFile;
use crate::hosts::TargetHost;
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::{agent_socket, orders, remote_tasks};

const AUDIT_REASON: &str = "palisade replica setup";

/// How far the handover has progressed, which determines what a rollback has to undo.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The other hosts are receiving PostgreSQL's configuration. The database is still running.
    Preparing,
    /// The database is being stopped and marked as the origin of the replicas.
    Stopping,
    /// The agents have the new cluster.toml, and are starting the database.
    Starting,
}

pub(super) fn hand_over_to_agents(
    hosts: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    databases: &DatabasesBeforeSetup<'_>,
    peer_requirements: &DatabaseRequirements,
) -> Result<(), CommandError> {
    for host in hosts.all() {
        hosts.connections.ask(host, &remote_tasks::save_database_configuration(&plan.database))?;
    }

    let stage = std::cell::Cell::new(Stage::Preparing);
    let prepared = discard_earlier_replicas(hosts, plan, databases)
        .and_then(|()| configure_peers(hosts, plan, peer_requirements));
    let result = prepared.and_then(|()| {
        setup::set_autostart(&plan.database, false)?;
        // The callback runs after all hosts have checked the new configuration, and before any of them uses
        // it.
        push_config(hosts, &plan.new_config, &|reports| {
            for loss in &reports.protection_losses {
                print(&format!("warning: {loss}\n"));
            }
            stage.set(Stage::Stopping);
            stop_and_declare_origin(plan, hosts.local)
        })?;
        stage.set(Stage::Starting);
        if plan.agents_running { await_workload_start(plan, plan.is_already_managed) } else { Ok(()) }
    });
    let Err(error) = result else { return Ok(()) };
    // If cluster.toml already had a `postgres` part, a rollback would not take the database away from the
    // agents. The agents need PostgreSQL's new configuration files, so nothing is rolled back.
    if plan.was_replicated {
        return Err(error);
    }

    eprintln!("The setup failed. Rolling back all changes");
    let outcome = match roll_back(hosts, plan, databases, stage.get()) {
        Ok(()) if databases.local.is_running => {
            "PostgreSQL runs as before. Fix the cause, then run the same command again".to_owned()
        }
        Ok(()) => "PostgreSQL is as it was before. Fix the cause, then run the same command again".to_owned(),
        Err(rollback_error) => format!("the previous state was NOT restored: {}", rollback_error.message),
    };
    Err(CommandError::failed(format!("{}\npalisade: {outcome}", error.message)))
}

/// Sets aside the replicas of an earlier setup, which the operator has chosen to discard with
/// `--discard-replicas`.
///
/// SAFE-13: otherwise the agents would start the database from such a replica instead of from this host's
/// data.
fn discard_earlier_replicas(
    hosts: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    databases: &DatabasesBeforeSetup<'_>,
) -> Result<(), CommandError> {
    for host in databases.earlier_replicas() {
        hosts.connections.ask(host, &remote_tasks::discard_replica(&plan.database, &host_id(plan, host)?))?;
    }
    Ok(())
}

fn host_id(plan: &SetupPlan, host: &TargetHost) -> Result<HostId, CommandError> {
    let id = plan.new_config.cluster().host_named(&host.name).map(|host| host.id);
    id.ok_or_else(|| CommandError::failed(format!("{} is not in the configuration", host.name)))
}

/// Copies PostgreSQL's configuration to the other hosts. The agents copy the data later.
fn configure_peers(
    hosts: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    requirements: &DatabaseRequirements,
) -> Result<(), CommandError> {
    let files = setup::read_configuration(&plan.database)?;
    let bundle: Vec<BundledFile<'_>> =
        files.iter().map(|(path, mode, content)| BundledFile { path, mode: *mode, content }).collect();
    for host in &hosts.others {
        let host_error = |reason: String| CommandError::failed(format!("{}: {reason}", host.name));
        hosts.connections.ask(host, &remote_tasks::prepare_database(&plan.database, requirements))?;
        hosts.connections.ask(host, &remote_tasks::receive_database(&plan.database, &bundle))?;
        let facts = hosts.connections.ask(host, &remote_tasks::database_facts(&plan.database))?;
        if (facts.port, facts.data_folder.as_ref())
            != (Some(requirements.port), Some(&requirements.data.path))
        {
            return Err(host_error(facts.config_error.unwrap_or_else(|| {
                format!(
                    "with the configuration of {}, PostgreSQL has a different `port` or `data_directory` on this host. Remove them from its own files in conf.d",
                    hosts.local.name
                )
            })));
        }
    }
    Ok(())
}

fn push_config(
    hosts: &ReplicaHosts<'_>,
    config: &ConfigWithText,
    before_commit: ConfirmPush<'_>,
) -> Result<(), CommandError> {
    push_with_files(
        hosts.connections,
        config.cluster(),
        config.text().as_bytes(),
        &[],
        Some(AUDIT_REASON),
        before_commit,
    )
}

/// Stops the database, and declares its data to be the origin of all replicas.
fn stop_and_declare_origin(plan: &SetupPlan, local_host: &TargetHost) -> Result<(), CommandError> {
    let id = host_id(plan, local_host)?;
    if plan.is_already_managed {
        stop_workload(plan)?;
    }
    if plan.agents_running {
        setup::stop(&plan.database)?;
    }
    Ok(palisade_replication::declare_origin("postgres", &plan.database.to_string(), id)?)
}

fn stop_workload(plan: &SetupPlan) -> Result<(), CommandError> {
    orders::give(OrderKind::Stop, &plan.workload, AUDIT_REASON, true)?;
    WaitOptions::default().wait_for(OrderEffect::Stopped(&plan.workload))
}

/// Waits until the workload runs. If this command has stopped the workload (`was_stopped`), first orders the
/// agents to start it.
fn await_workload_start(plan: &SetupPlan, was_stopped: bool) -> Result<(), CommandError> {
    if was_stopped {
        orders::give(OrderKind::Start, &plan.workload, AUDIT_REASON, true)?;
    }
    WaitOptions::default().wait_for(OrderEffect::Runs(&plan.workload))
}

/// Undoes a handover that has failed in `stage`.
fn roll_back(
    hosts: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    databases: &DatabasesBeforeSetup<'_>,
    stage: Stage,
) -> Result<(), CommandError> {
    if stage == Stage::Starting {
        stop_workload(plan)?;
        check_no_peer_in_sync(plan, hosts.local)?;
        push_config(hosts, &plan.old_config, &|_| Ok(()))?;
    }
    // The local database is restored first. An error on another host is only reported at the end, so that it
    // cannot prevent the restart of the database.
    let local_result =
        restore_host(hosts, plan, hosts.local, databases.local.is_running && !plan.is_already_managed);
    let peer_results: Vec<_> = databases
        .others
        .iter()
        .map(|(host, facts)| restore_host(hosts, plan, host, facts.is_running))
        .collect();
    local_result?;
    if stage > Stage::Preparing && plan.should_run {
        await_workload_start(plan, true)?;
    }
    peer_results.into_iter().collect()
}

/// Restores PostgreSQL's saved configuration on `host`, and starts the database there if `should_start` is
/// set.
fn restore_host(
    hosts: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    host: &TargetHost,
    should_start: bool,
) -> Result<(), CommandError> {
    hosts.connections.ask(host, &remote_tasks::restore_database_configuration(&plan.database))?;
    if should_start {
        hosts.connections.ask(host, &remote_tasks::start_database(&plan.database))
    } else {
        Ok(())
    }
}

/// Fails if another host already has a replica that is in sync.
///
/// SAFE-13: such a replica may have been the primary for a moment, and may have writes that this host lacks.
/// A rollback would lose those writes.
fn check_no_peer_in_sync(plan: &SetupPlan, local_host: &TargetHost) -> Result<(), CommandError> {
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let synced_peer = status
        .workloads
        .iter()
        .filter(|workload| workload.name == plan.workload)
        .flat_map(|workload| &workload.replication)
        .flat_map(|replication| &replication.replicas)
        .find(|replica| replica.is_in_sync && replica.host != local_host.name);
    match synced_peer {
        Some(replica) => Err(CommandError::failed(format!(
            "{} already has a complete replica. Fix the cause, then run `palisade workload start {}`",
            replica.host, plan.workload
        ))),
        None => Ok(()),
    }
}

//! Hands the database over to the agents. If any step fails, up to its first start, all hosts get back what they had.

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

/// The part of the journal's sentence about the reload.
const REASON: &str = "palisade replica setup";

/// How far the setup has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The other hosts get the configuration of PostgreSQL, and the database goes on.
    Preparing,
    /// The database is stopped, and changed.
    Stopping,
    /// The agents have the new cluster.toml.
    Starting,
}

pub(super) fn hand_over_to_agents(
    copies: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    seen: &DatabasesBeforeSetup<'_>,
    needs: &DatabaseRequirements,
) -> Result<(), CommandError> {
    copies.all().try_for_each(|host| {
        copies.connections.ask(host, &remote_tasks::save_database_configuration(&plan.database))
    })?;
    let stage = std::cell::Cell::new(Stage::Preparing);
    let prepared = discard_replicas(copies, plan, seen).and_then(|()| prepare(copies, plan, needs));
    let switched = prepared.and_then(|()| {
        setup::set_autostart(&plan.database, false)?;
        push(copies, &plan.new_config, &|reports| {
            reports.protection_losses.iter().for_each(|loss| print(&format!("warning: {loss}\n")));
            stage.set(Stage::Stopping);
            release(plan, copies.local)
        })?;
        stage.set(Stage::Starting);
        if plan.agents_running { start(plan, plan.is_already_managed) } else { Ok(()) }
    });
    // If the agents had the part before, they go on with these files.
    let Some(failure) = switched.as_ref().err().filter(|_| !plan.was_replicated) else {
        return switched;
    };
    eprintln!("The setup has failed, and everything is put back as it was");
    let outcome = match put_back(copies, plan, seen, stage.get()) {
        Ok(()) if seen.local.is_running => {
            "PostgreSQL runs as before. Correct the cause, then run the same command again".to_owned()
        }
        Ok(()) => {
            "PostgreSQL is as it was before. Correct the cause, then run the same command again".to_owned()
        }
        Err(left) => format!("the previous state was NOT restored: {}", left.message),
    };
    Err(CommandError::failed(format!("{}\npalisade: {outcome}", failure.message)))
}

/// SAFE-13: the agents would start an earlier replica in the place of this host's data. The operator has given these replicas up.
fn discard_replicas(
    copies: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    seen: &DatabasesBeforeSetup<'_>,
) -> Result<(), CommandError> {
    for host in seen.earlier_replicas() {
        copies.connections.ask(host, &remote_tasks::discard_replica(&plan.database, &id_of(plan, host)?))?;
    }
    Ok(())
}

fn id_of(plan: &SetupPlan, host: &TargetHost) -> Result<HostId, CommandError> {
    let id = plan.new_config.cluster().host_named(&host.name).map(|host| host.id);
    id.ok_or_else(|| CommandError::failed(format!("{} is not in the configuration", host.name)))
}

/// Gives the other hosts the configuration of PostgreSQL. Their data follows when the agents run.
fn prepare(
    copies: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    needs: &DatabaseRequirements,
) -> Result<(), CommandError> {
    let files = setup::read_configuration(&plan.database)?;
    let packed: Vec<BundledFile<'_>> =
        files.iter().map(|(path, mode, content)| BundledFile { path, mode: *mode, content }).collect();
    for host in &copies.others {
        let failed = |why: String| CommandError::failed(format!("{}: {why}", host.name));
        copies.connections.ask(host, &remote_tasks::prepare_database(&plan.database, needs))?;
        copies.connections.ask(host, &remote_tasks::receive_database(&plan.database, &packed))?;
        let there = copies.connections.ask(host, &remote_tasks::database_facts(&plan.database))?;
        if (there.port, there.data_folder.as_ref()) != (Some(needs.port), Some(&needs.data.path)) {
            return Err(failed(there.config_error.unwrap_or_else(|| {
                format!(
                    "with the configuration of {}, PostgreSQL has another `port` or `data_directory` on this host. Remove them from its own files in conf.d",
                    copies.local.name
                )
            })));
        }
    }
    Ok(())
}

fn push(
    copies: &ReplicaHosts<'_>,
    written: &ConfigWithText,
    agree: ConfirmPush<'_>,
) -> Result<(), CommandError> {
    push_with_files(
        copies.connections,
        written.cluster(),
        written.text().as_bytes(),
        &[],
        Some(REASON),
        agree,
    )
}

/// Stops the database, and declares its data the origin of all copies.
fn release(plan: &SetupPlan, here: &TargetHost) -> Result<(), CommandError> {
    let id = id_of(plan, here)?;
    if plan.is_already_managed {
        stop(plan)?;
    }
    if plan.agents_running {
        setup::stop(&plan.database)?;
    }
    Ok(palisade_replication::declare_origin("postgres", &plan.database.to_string(), id)?)
}

fn stop(plan: &SetupPlan) -> Result<(), CommandError> {
    orders::give(OrderKind::Stop, &plan.workload, REASON, true)?;
    WaitOptions::default().wait_for(OrderEffect::Stopped(&plan.workload)).map(drop)
}

fn start(plan: &SetupPlan, was_stopped: bool) -> Result<(), CommandError> {
    if was_stopped {
        orders::give(OrderKind::Start, &plan.workload, REASON, true)?;
    }
    WaitOptions::default().wait_for(OrderEffect::Runs(&plan.workload)).map(drop)
}

fn put_back(
    copies: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    seen: &DatabasesBeforeSetup<'_>,
    stage: Stage,
) -> Result<(), CommandError> {
    if stage == Stage::Starting {
        stop(plan)?;
        keeps_newest_data(plan, copies.local)?;
        push(copies, &plan.old_config, &|_| Ok(()))?;
    }
    // The database comes first, and does not wait for a host that has failed.
    let own = restore(copies, plan, copies.local, seen.local.is_running && !plan.is_already_managed);
    let others: Vec<_> =
        seen.others.iter().map(|(host, was)| restore(copies, plan, host, was.is_running)).collect();
    own?;
    if stage > Stage::Preparing && plan.should_run {
        start(plan, true)?;
    }
    others.into_iter().collect()
}

fn restore(
    copies: &ReplicaHosts<'_>,
    plan: &SetupPlan,
    host: &TargetHost,
    starts: bool,
) -> Result<(), CommandError> {
    copies.connections.ask(host, &remote_tasks::restore_database_configuration(&plan.database))?;
    if starts { copies.connections.ask(host, &remote_tasks::start_database(&plan.database)) } else { Ok(()) }
}

/// SAFE-13: the database has run for a moment, so another host may have writes that this one lacks.
fn keeps_newest_data(plan: &SetupPlan, here: &TargetHost) -> Result<(), CommandError> {
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let own = status.workloads.iter().filter(|workload| workload.name == plan.workload);
    let mut copies = own.flat_map(|workload| &workload.replication).flat_map(|copies| &copies.replicas);
    match copies.find(|copy| copy.is_in_sync && copy.host != here.name) {
        Some(copy) => Err(CommandError::failed(format!(
            "{} already has a complete replica. Correct the cause, then run `palisade workload start {}`",
            copy.host, plan.workload
        ))),
        None => Ok(()),
    }
}

//! Hands the database over to the agents. If any step fails, up to its first start, all hosts get back what they had.

use std::path::Path;

use palisade_client::AGENT_SOCKET;
use palisade_copies::setup::{self, DatabaseRequirements};
use palisade_core::config::{ConfigWithText, OrderKind};
use palisade_proto::HostId;

use super::plan::Plan;
use super::{Copies, InitialState};
use crate::command::{Failure, print};
use crate::config_change::{Agree, push_with};
use crate::effect::{OrderEffect, Waiting};
use crate::hosts::Host;
use crate::parcel::Packed;
use crate::{orders, socket, tasks};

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

pub(super) fn switch(
    copies: &Copies<'_>,
    plan: &Plan,
    seen: &InitialState<'_>,
    needs: &DatabaseRequirements,
) -> Result<(), Failure> {
    copies
        .all()
        .try_for_each(|host| copies.hosts.ask(host, &tasks::save_database_configuration(&plan.database)))?;
    let stage = std::cell::Cell::new(Stage::Preparing);
    let prepared = discard_replicas(copies, plan, seen).and_then(|()| prepare(copies, plan, needs));
    let switched = prepared.and_then(|()| {
        setup::set_autostart(&plan.database, false)?;
        push(copies, &plan.new, &|reports| {
            reports.losses.iter().for_each(|loss| print(&format!("warning: {loss}\n")));
            stage.set(Stage::Stopping);
            release(plan, copies.here)
        })?;
        stage.set(Stage::Starting);
        if plan.is_live { start(plan, plan.is_guarded) } else { Ok(()) }
    });
    // If the agents had the part before, they go on with these files.
    let Some(failure) = switched.as_ref().err().filter(|_| !plan.was_copied) else {
        return switched;
    };
    eprintln!("The setup has failed, and everything is put back as it was");
    let outcome = match put_back(copies, plan, seen, stage.get()) {
        Ok(()) if seen.own.is_running => {
            "PostgreSQL runs as before. Correct the cause, then run the same command again".to_owned()
        }
        Ok(()) => {
            "PostgreSQL is as it was before. Correct the cause, then run the same command again".to_owned()
        }
        Err(left) => format!("the previous state was NOT restored: {}", left.message),
    };
    Err(Failure::failed(format!("{}\npalisade: {outcome}", failure.message)))
}

/// SAFE-13: the agents would start an earlier replica in the place of this host's data. The operator has given these replicas up.
fn discard_replicas(copies: &Copies<'_>, plan: &Plan, seen: &InitialState<'_>) -> Result<(), Failure> {
    for host in seen.earlier_replicas() {
        copies.hosts.ask(host, &tasks::discard_replica(&plan.database, &id_of(plan, host)?))?;
    }
    Ok(())
}

fn id_of(plan: &Plan, host: &Host) -> Result<HostId, Failure> {
    let id = plan.new.cluster().host_named(&host.name).map(|host| host.id);
    id.ok_or_else(|| Failure::failed(format!("{} is not in the configuration", host.name)))
}

/// Gives the other hosts the configuration of PostgreSQL. Their data follows when the agents run.
fn prepare(copies: &Copies<'_>, plan: &Plan, needs: &DatabaseRequirements) -> Result<(), Failure> {
    let files = setup::read_configuration(&plan.database)?;
    let packed: Vec<Packed<'_>> =
        files.iter().map(|(path, mode, content)| Packed { path, mode: *mode, content }).collect();
    for host in &copies.others {
        let failed = |why: String| Failure::failed(format!("{}: {why}", host.name));
        copies.hosts.ask(host, &tasks::prepare_database(&plan.database, needs))?;
        copies.hosts.ask(host, &tasks::receive_database(&plan.database, &packed))?;
        let there = copies.hosts.ask(host, &tasks::database_facts(&plan.database))?;
        if (there.port, there.data_folder.as_ref()) != (Some(needs.port), Some(&needs.data.path)) {
            return Err(failed(there.config_error.unwrap_or_else(|| {
                format!(
                    "with the configuration of {}, PostgreSQL has another `port` or `data_directory` on this host. Remove them from its own files in conf.d",
                    copies.here.name
                )
            })));
        }
    }
    Ok(())
}

fn push(copies: &Copies<'_>, written: &ConfigWithText, agree: Agree<'_>) -> Result<(), Failure> {
    push_with(copies.hosts, written.cluster(), written.text().as_bytes(), &[], Some(REASON), agree)
}

/// Stops the database, and declares its data the origin of all copies.
fn release(plan: &Plan, here: &Host) -> Result<(), Failure> {
    let id = id_of(plan, here)?;
    if plan.is_guarded {
        stop(plan)?;
    }
    if plan.is_live {
        setup::stop(&plan.database)?;
    }
    Ok(palisade_copies::declare_origin("postgres", &plan.database.to_string(), id)?)
}

fn stop(plan: &Plan) -> Result<(), Failure> {
    orders::give(OrderKind::Stop, &plan.workload, REASON, true)?;
    Waiting::default().until(OrderEffect::Stopped(&plan.workload)).map(drop)
}

fn start(plan: &Plan, was_stopped: bool) -> Result<(), Failure> {
    if was_stopped {
        orders::give(OrderKind::Start, &plan.workload, REASON, true)?;
    }
    Waiting::default().until(OrderEffect::Runs(&plan.workload)).map(drop)
}

fn put_back(copies: &Copies<'_>, plan: &Plan, seen: &InitialState<'_>, stage: Stage) -> Result<(), Failure> {
    if stage == Stage::Starting {
        stop(plan)?;
        keeps_newest_data(plan, copies.here)?;
        push(copies, &plan.before, &|_| Ok(()))?;
    }
    // The database comes first, and does not wait for a host that has failed.
    let own = restore(copies, plan, copies.here, seen.own.is_running && !plan.is_guarded);
    let others: Vec<_> =
        seen.others.iter().map(|(host, was)| restore(copies, plan, host, was.is_running)).collect();
    own?;
    if stage > Stage::Preparing && plan.was_wanted {
        start(plan, true)?;
    }
    others.into_iter().collect()
}

fn restore(copies: &Copies<'_>, plan: &Plan, host: &Host, starts: bool) -> Result<(), Failure> {
    copies.hosts.ask(host, &tasks::restore_database_configuration(&plan.database))?;
    if starts { copies.hosts.ask(host, &tasks::start_database(&plan.database)) } else { Ok(()) }
}

/// SAFE-13: the database has run for a moment, so another host may have writes that this one lacks.
fn keeps_newest_data(plan: &Plan, here: &Host) -> Result<(), Failure> {
    let status = socket::status(Path::new(AGENT_SOCKET))?;
    let own = status.workloads.iter().filter(|workload| workload.name == plan.workload);
    let mut copies = own.flat_map(|workload| &workload.replication).flat_map(|copies| &copies.replicas);
    match copies.find(|copy| copy.is_in_sync && copy.host != here.name) {
        Some(copy) => Err(Failure::failed(format!(
            "{} already has a complete replica. Correct the cause, then run `palisade workload start {}`",
            copy.host, plan.workload
        ))),
        None => Ok(()),
    }
}

//! `palisade replica remove`: takes a replicated PostgreSQL database out of the cluster.
//!
//! The command stops the workload, removes it from cluster.toml, and starts the database as an ordinary
//! Debian service on the host of the last primary. The standbys keep their data, but stay stopped.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_config::{Cluster, OrderKind, PartKind, Workload};
use palisade_postgres::PgCluster as Database;

use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{edit_config_with_diff, load_config_to_push, push_without_asking};
use crate::hosts::{HostConnections, TargetHost, from_cluster};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::terminal::require_confirmation;
use crate::{agent_socket, hand_back, orders, remote_tasks};

const AUDIT_REASON: &str = "palisade replica remove";

/// Stop replicating a PostgreSQL database, and return it to Debian's own tools.
///
/// The database restarts once on the host of its primary. From then on it runs there without a standby, and
/// starts at boot. Its workload and virtual IP are removed. On the other hosts, PostgreSQL is stopped and the
/// data is kept.
#[derive(Debug, Args)]
#[command(after_help = examples!("replica remove shop"))]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let name = &options.workload;
    let old_config = load_config_to_push()?;
    let cluster = old_config.cluster();
    let known_names: Vec<String> = cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
    let workload = cluster
        .workload_named(name)
        .ok_or_else(|| orders::unknown_name_error("workload", name, &known_names))?;
    let (part, database) = removable_database(cluster, workload)?;
    let (new_config, diff) =
        edit_config_with_diff(&old_config, |edit| edit.remove_workload(name)).map_err(|reason| {
            CommandError::failed(format!(
                "cluster.toml would not be valid without workload {name}:\n{reason}"
            ))
        })?;

    let hosts = HostConnections::connect_available(from_cluster(cluster)?)?;
    let has_replica = |host: &&TargetHost| {
        cluster.host_named(&host.name).is_some_and(|host| workload.hosts.contains(&host.id))
    };
    let replica_hosts: Vec<&TargetHost> = hosts.all().iter().filter(has_replica).collect();
    // Only the primary of a running workload is known to have every write.
    let primary = find_primary_host(&replica_hosts, name, PrimaryRequirement::Running)?;
    print(&format!(
        "PostgreSQL {database} will restart on {0}, and run there outside the cluster. It will have no standby and no failover, and clients must connect to {0} directly.\ncluster.toml changes on every host:\n{diff}",
        primary.name
    ));
    require_confirmation(options.yes)?;

    orders::give(OrderKind::Stop, name, AUDIT_REASON, true)?;
    WaitOptions::default().wait_for(OrderEffect::Stopped(name))?;
    // The workload may have failed over while the prompt was waiting for an answer, so look up the primary
    // again.
    let pushed = find_primary_host(&replica_hosts, name, PrimaryRequirement::MostRecent)
        .and_then(|primary| push_without_asking(&hosts, &new_config, AUDIT_REASON).map(|()| primary));
    let primary = pushed.map_err(|error| {
        CommandError::failed(format!(
            "{}\npalisade: {name} is stopped. To resume it, run `palisade workload start {name}`",
            error.message
        ))
    })?;

    start_standalone(&hosts, primary, &database).map_err(|error| {
        let command = hand_back::start_command(part);
        CommandError::failed(format!(
            "{}\npalisade: to start the database by hand, run `{command}` on {}",
            error.message, primary.name
        ))
    })?;
    print(&format!(
        "PostgreSQL {database} accepts writes on {}, and is no longer managed by Palisade\n",
        primary.name
    ));

    for host in replica_hosts.iter().filter(|host| **host != primary) {
        hosts.ask(host, &remote_tasks::remove_database_settings(&database, &false))?;
        let Database { version, name } = &database;
        print(&format!(
            "{} still has its data, but PostgreSQL is stopped. To delete the data, run `pg_dropcluster {version} {name}` there\n",
            host.name
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the workload's PostgreSQL part (an entry of its `parts` list) and the database of that part.
///
/// Fails if removing the workload would affect anything else: a part other than a virtual IP, or a backup.
fn removable_database<'a>(
    cluster: &Cluster,
    workload: &'a Workload,
) -> Result<(&'a PartKind, Database), CommandError> {
    let name = &workload.name;
    let kinds = || workload.parts.iter().map(|part| &part.kind);
    let database_part = kinds().find_map(|kind| {
        let PartKind::Postgres(part) = kind else { return None };
        Some((kind, Database { version: part.version, name: part.name.clone() }))
    });
    let database_part = database_part.ok_or_else(|| {
        CommandError::failed(format!(
            "workload {name} has no `postgres` part. For a VM, run `palisade guest remove`"
        ))
    })?;
    if !kinds().all(|kind| matches!(kind, PartKind::Postgres(_) | PartKind::Address(_))) {
        return Err(CommandError::failed(format!(
            "workload {name} has other parts besides its database. Remove them from cluster.toml first, and run `palisade push`"
        )));
    }
    if let Some(backup) = cluster.backup_tables().find(|backup| backup.workload == Some(workload.id)) {
        return Err(CommandError::failed(format!(
            "backup {} covers {name}. Remove that [[backup]] from cluster.toml first. Its repository will be kept",
            backup.name
        )));
    }
    Ok(database_part)
}

/// Which host [`find_primary_host`] accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PrimaryRequirement {
    /// The host must be running the primary now.
    Running,
    /// The host was the last to run the primary, which may have stopped since.
    MostRecent,
}

fn find_primary_host<'a>(
    replica_hosts: &[&'a TargetHost],
    name: &str,
    required: PrimaryRequirement,
) -> Result<&'a TargetHost, CommandError> {
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let workload = status.workloads.iter().find(|workload| workload.name == name);
    if let Some(replication) = workload.and_then(|workload| workload.replication.as_ref())
        && let Some(host) =
            replica_hosts.iter().find(|host| replication.last_primary.as_ref() == Some(&host.name))
    {
        let is_running = replication.replica_on(&host.name).is_some_and(|replica| replica.is_primary());
        if is_running || required == PrimaryRequirement::MostRecent {
            return Ok(host);
        }
    }
    Err(CommandError::failed(format!(
        "no reachable host is the primary of {name}. Run `palisade workload start {name}` first"
    )))
}

/// Removes the replication settings on `primary`, starts the database there, and checks that it accepts
/// writes.
fn start_standalone(
    hosts: &HostConnections,
    primary: &TargetHost,
    database: &Database,
) -> Result<(), CommandError> {
    hosts.ask(primary, &remote_tasks::remove_database_settings(database, &true))?;
    hosts.ask(primary, &remote_tasks::enable_database(database))?;
    hosts.ask(primary, &remote_tasks::start_database(database))?;
    if let Some(reason) = hosts.ask(primary, &remote_tasks::prove_database_writes(database))? {
        print(&format!("warning: the role palisade was not dropped: {reason}\n"));
    }
    Ok(())
}

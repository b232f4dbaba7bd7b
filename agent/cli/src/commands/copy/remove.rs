//! `palisade replica remove`.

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

const REASON: &str = "palisade replica remove";

/// Hand a replicated PostgreSQL database back to Debian.
///
/// The database restarts once on the host of its primary, and runs there without a standby from then on, also after a reboot. Its workload
/// and its virtual IP are removed. The other hosts keep their data, stopped.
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
    let (name, before) = (&options.workload, load_config_to_push()?);
    let cluster = before.cluster();
    let names: Vec<String> = cluster.workloads.iter().map(|one| one.name.clone()).collect();
    let workload =
        cluster.workload_named(name).ok_or_else(|| orders::unknown_name_error("workload", name, &names))?;
    let (part, database) = database_of(cluster, workload)?;
    let (new, lines) = edit_config_with_diff(&before, |edit| edit.remove_workload(name)).map_err(|why| {
        CommandError::failed(format!("cluster.toml would not be valid without workload {name}:\n{why}"))
    })?;
    let hosts = HostConnections::connect_available(from_cluster(cluster)?)?;
    let has_replica = |host: &&TargetHost| {
        cluster.host_named(&host.name).is_some_and(|one| workload.hosts.contains(&one.id))
    };
    let replicas: Vec<&TargetHost> = hosts.all().iter().filter(has_replica).collect();
    // Only the primary of a running workload is known to have every write.
    let primary = replica_on(&replicas, name, true)?;
    print(&format!(
        "PostgreSQL {database} restarts on {0}, and Debian runs it there from then on. It has no standby and no failover, and clients have to \
         use an address of {0}.\ncluster.toml changes on every host:\n{lines}",
        primary.name
    ));
    require_confirmation(options.yes)?;
    orders::give(OrderKind::Stop, name, REASON, true)?;
    WaitOptions::default().wait_for(OrderEffect::Stopped(name))?;
    let pushed = replica_on(&replicas, name, false)
        .and_then(|primary| push_without_asking(&hosts, &new, REASON).map(|()| primary));
    let primary = pushed.map_err(|failure| {
        CommandError::failed(format!(
            "{}\npalisade: {name} is stopped. To go on as before, run `palisade workload start {name}`",
            failure.message
        ))
    })?;
    start(&hosts, primary, &database).map_err(|failure| {
        let command = hand_back::start_command(part);
        CommandError::failed(format!(
            "{}\npalisade: to start the database by hand, run `{command}` on {}",
            failure.message, primary.name
        ))
    })?;
    print(&format!(
        "PostgreSQL {database} accepts writes on {}, and belongs to Debian there\n",
        primary.name
    ));
    for host in replicas.iter().filter(|host| **host != primary) {
        hosts.ask(host, &remote_tasks::remove_database_settings(&database, &false))?;
        let Database { version, name } = &database;
        print(&format!(
            "{} keeps its data, stopped. To delete it, run `pg_dropcluster {version} {name}` there\n",
            host.name
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails if the workload has more than a database and virtual IPs.
fn database_of<'a>(
    cluster: &Cluster,
    workload: &'a Workload,
) -> Result<(&'a PartKind, Database), CommandError> {
    let name = &workload.name;
    let kinds = || workload.parts.iter().map(|part| &part.kind);
    let found = kinds().find_map(|kind| {
        let PartKind::Postgres(part) = kind else { return None };
        Some((kind, Database { version: part.version, name: part.name.clone() }))
    });
    let found = found.ok_or_else(|| {
        CommandError::failed(format!(
            "workload {name} has no part `postgres`. For a VM, run `palisade guest remove`"
        ))
    })?;
    if !kinds().all(|kind| matches!(kind, PartKind::Postgres(_) | PartKind::Address(_))) {
        return Err(CommandError::failed(format!(
            "workload {name} has other parts besides its database. Remove them from cluster.toml first, and run `palisade push`"
        )));
    }
    if let Some(backup) = cluster.backup_tables().find(|backup| backup.workload == Some(workload.id)) {
        return Err(CommandError::failed(format!(
            "backup {} saves {name}. Remove that [[backup]] from cluster.toml first. Its repository stays",
            backup.name
        )));
    }
    Ok(found)
}

/// The host of the last primary. With `must_run`, it has to be the primary now.
fn replica_on<'a>(
    replicas: &[&'a TargetHost],
    name: &str,
    must_run: bool,
) -> Result<&'a TargetHost, CommandError> {
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let copies =
        status.workloads.iter().find(|one| one.name == name).and_then(|one| one.replication.as_ref());
    let runs =
        |host: &&str| copies.and_then(|copies| copies.replica_on(host)).is_some_and(|copy| copy.is_primary());
    let last =
        copies.and_then(|copies| copies.last_primary.as_deref()).filter(|host| !must_run || runs(host));
    let host = replicas.iter().copied().find(|host| Some(host.name.as_str()) == last);
    host.ok_or_else(|| {
        CommandError::failed(format!(
            "no reachable host is the primary of {name}. Run `palisade workload start {name}` first"
        ))
    })
}

fn start(hosts: &HostConnections, primary: &TargetHost, database: &Database) -> Result<(), CommandError> {
    hosts.ask(primary, &remote_tasks::remove_database_settings(database, &true))?;
    hosts.ask(primary, &remote_tasks::enable_database(database))?;
    hosts.ask(primary, &remote_tasks::start_database(database))?;
    if let Some(why) = hosts.ask(primary, &remote_tasks::prove_database_writes(database))? {
        print(&format!("warning: the role palisade was not dropped: {why}\n"));
    }
    Ok(())
}

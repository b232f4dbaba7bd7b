//! `palisade replica setup`: turns a standalone PostgreSQL database into a replicated workload.
//!
//! The command runs on the host that has the data, and works in three stages. [`plan`] chooses the database
//! and the hosts, and drafts the new cluster.toml. [`checks`] verifies the prerequisites on all hosts. After
//! the operator has confirmed, [`handover`] makes the changes, and rolls them back if the database does not
//! start.

mod checks;
mod handover;
mod plan;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use clap::Args;
use palisade_client::{AGENT_SOCKET, format_size, is_agent_absent};
use palisade_os::time;
use palisade_replication::setup::{DatabaseFacts, OriginDatabase};
use plan::SetupPlan;

use crate::command::{CommandError, CommandResult, format_duration, print};
use crate::config_files::load_config_with_text;
use crate::hosts::{HostConnections, TargetHost, from_cluster};
use crate::{agent_socket, remote_tasks, terminal};

/// How many bytes are sent to another host to measure the network's throughput.
const THROUGHPUT_SAMPLE_BYTES: usize = 32 << 20;

/// Set up replication for a PostgreSQL database on this host.
///
/// Run this command on the host that has the data. It checks all hosts, shows what it will do and how long
/// that will take, and asks for confirmation. If PostgreSQL then fails to start, all changes are rolled back.
#[derive(Debug, Args)]
#[command(after_help = examples!("replica setup shop --with b --address 10.0.0.50/24"))]
pub(crate) struct Options {
    /// The workload's name in the configuration. If there is no such workload, the command adds it.
    workload: String,
    /// The PostgreSQL cluster, as `pg_lsclusters` lists it. Not needed if this host has only one.
    #[arg(long, value_name = "VERSION/NAME")]
    cluster: Option<String>,
    /// The host for the standby. Not needed if the cluster has two hosts, or if the workload's `hosts`
    /// already lists several.
    #[arg(long, value_name = "HOST")]
    with: Option<String>,
    /// A virtual IP for the clients, which moves with the database, such as 10.0.0.50/24.
    #[arg(long, value_name = "ADDRESS/PREFIX")]
    address: Option<String>,
    /// Continue even if another host still has an old replica of this database. That replica is moved aside,
    /// and any writes that only it has are discarded.
    #[arg(long)]
    discard_replicas: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// The hosts that will have a replica.
struct ReplicaHosts<'a> {
    connections: &'a HostConnections,
    local: &'a TargetHost,
    others: Vec<&'a TargetHost>,
}

impl<'a> ReplicaHosts<'a> {
    fn all(&self) -> impl Iterator<Item = &'a TargetHost> {
        [self.local].into_iter().chain(self.others.iter().copied())
    }
}

/// The state of PostgreSQL on each of the [`ReplicaHosts`] before anything is changed.
struct DatabasesBeforeSetup<'a> {
    local: DatabaseFacts,
    others: Vec<(&'a TargetHost, DatabaseFacts)>,
}

impl<'a> DatabasesBeforeSetup<'a> {
    fn read(hosts: &ReplicaHosts<'a>, plan: &SetupPlan) -> Result<Self, CommandError> {
        let local = DatabaseFacts::read(&plan.database)?;
        let mut others = Vec::new();
        for &host in &hosts.others {
            others.push((host, hosts.connections.ask(host, &remote_tasks::database_facts(&plan.database))?));
        }
        Ok(Self { local, others })
    }

    /// Returns the other hosts that still have a replica of this database from an earlier setup.
    fn earlier_replicas(&self) -> impl Iterator<Item = &'a TargetHost> {
        self.others
            .iter()
            .filter(|(_, facts)| facts.is_earlier_replica_of(&self.local))
            .map(|(host, _)| *host)
    }
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let config = load_config_with_text()?;
    let all_hosts = from_cluster(config.cluster())?;
    let Some(local_host) = all_hosts.iter().find(|host| host.ssh_destination.is_none()).cloned() else {
        return Err(CommandError::failed("this host is not in the configuration"));
    };
    let socket = Path::new(AGENT_SOCKET);
    let status = if is_agent_absent(socket) { None } else { Some(agent_socket::status(socket)?) };
    let plan = plan::plan_setup(options, config, &local_host.name, status.as_ref())?;
    if status.is_some_and(|status| !status.quorate) {
        return Err(CommandError::failed(
            "this host has no quorum, so it could not start the database. To see the cause, run `palisade status`",
        ));
    }

    let connections = HostConnections::connect_all(all_hosts)?;
    let hosts = select_replica_hosts(&connections, &local_host, &plan);
    let databases = DatabasesBeforeSetup::read(&hosts, &plan)?;
    let origin = checks::check_prerequisites(&hosts, &plan, &databases)?;
    let bytes_per_second = match hosts.others.first() {
        Some(host) => measure_bytes_per_second(&connections, host)?,
        None => 1,
    };

    print(&describe_setup(&plan, &hosts, &origin, bytes_per_second));
    for host in databases.earlier_replicas() {
        print(&format!(
            "warning: the earlier replica on {} will be stopped, and its data directory moved aside. Any writes that only it has will be discarded\n",
            host.name
        ));
    }
    if !options.yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }

    handover::hand_over_to_agents(&hosts, &plan, &databases, &origin.peer_requirements)?;
    if plan.agents_running {
        print(&format!(
            "The other replicas are being built. To see when they are in sync, run `palisade replica list {}`\n",
            plan.workload
        ));
    } else {
        print("PostgreSQL runs as before. To start the cluster and the replication, run `palisade start`\n");
    }
    Ok(ExitCode::SUCCESS)
}

/// Selects the hosts that the new configuration lists for the workload.
fn select_replica_hosts<'a>(
    connections: &'a HostConnections,
    local: &'a TargetHost,
    plan: &SetupPlan,
) -> ReplicaHosts<'a> {
    let cluster = plan.new_config.cluster();
    let host_ids =
        cluster.workload_named(&plan.workload).map(|workload| workload.hosts.as_slice()).unwrap_or_default();
    let gets_replica =
        |host: &TargetHost| cluster.host_named(&host.name).is_some_and(|host| host_ids.contains(&host.id));
    let others = connections.all().iter().filter(|host| *host != local && gets_replica(host)).collect();
    ReplicaHosts { connections, local, others }
}

/// Measures the throughput of ssh to `host`. The result is at least 1, so that it can be used as a divisor.
fn measure_bytes_per_second(connections: &HostConnections, host: &TargetHost) -> Result<u64, CommandError> {
    let started_at = Instant::now();
    let sent = connections.run(host, &["sh", "-c", "cat >/dev/null"], &vec![0; THROUGHPUT_SAMPLE_BYTES]);
    sent.map_err(|error| CommandError::failed(format!("{}: {error}", host.name)))?;
    let elapsed_ms = time::duration_ms(started_at.elapsed()).max(1);
    Ok((THROUGHPUT_SAMPLE_BYTES as u64 * 1000 / elapsed_ms).max(1))
}

fn describe_setup(
    plan: &SetupPlan,
    hosts: &ReplicaHosts<'_>,
    origin: &OriginDatabase,
    bytes_per_second: u64,
) -> String {
    let SetupPlan { workload, database, .. } = plan;
    let local_host = &hosts.local.name;
    let other_hosts = hosts.others.iter().map(|host| host.name.as_str()).collect::<Vec<_>>().join(" and ");
    let bytes = origin.local_requirements.total_bytes();
    let downtime = if plan.agents_running {
        format!(
            "PostgreSQL is stopped on {local_host} for a few seconds. Then it runs as workload {workload}"
        )
    } else {
        format!("PostgreSQL runs as before until `palisade start`. Then it runs as workload {workload}")
    };

    let mut text = format!(
        "PostgreSQL {database} on {local_host} gets a replica on {other_hosts}:\n\
         - The PostgreSQL configuration on {other_hosts} is replaced with the one from {local_host}.\n\
         - {downtime}.\n\
         - {} of data is copied to {other_hosts} while PostgreSQL runs. At the measured {} per second, this takes {}.\n\
         - When the replica is in sync, each commit waits until {other_hosts} has it too.\n\
         - From now on, only Palisade starts PostgreSQL {database}, even after a reboot.\n",
        format_size(bytes),
        format_size(bytes_per_second),
        format_duration(bytes.saturating_mul(1000) / bytes_per_second)
    );
    if !plan.diff.is_empty() {
        text += &format!("cluster.toml changes on every host:\n{}", plan.diff);
    }
    for warning in &origin.findings.warnings {
        // Warnings quote the names of tables and roles, in which database users could hide escape sequences.
        text += &format!("warning: {}\n", warning.replace(char::is_control, " "));
    }
    text
}

//! `palisade copy setup`: turns a single PostgreSQL database into one with a copy on each host of its workload.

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

/// Sent to the other host to see how fast the network is.
const SAMPLE: usize = 32 << 20;

/// Replicate a PostgreSQL database of this host to the other hosts of its workload.
///
/// Run this command on the host that has the data. It checks all hosts first, then says what it will do and how long that takes, and asks.
/// If PostgreSQL then does not start, the command puts everything back as it was.
#[derive(Debug, Args)]
#[command(after_help = examples!("replica setup shop --with b --address 10.0.0.50/24"))]
pub(crate) struct Options {
    /// The workload's name in the configuration. If there is no such workload, the command adds it.
    workload: String,
    /// The PostgreSQL cluster, as `pg_lsclusters` lists it. Not needed if this host has only one.
    #[arg(long, value_name = "VERSION/NAME")]
    cluster: Option<String>,
    /// The other host that gets a replica. Not needed if the cluster has two hosts, or if `hosts` of the workload names several.
    #[arg(long, value_name = "HOST")]
    with: Option<String>,
    /// A virtual IP for the clients, which moves with the database, such as 10.0.0.50/24.
    #[arg(long, value_name = "ADDRESS/PREFIX")]
    address: Option<String>,
    /// Go on although another host still has an earlier replica of this database. That replica is set aside, and its writes are given up.
    #[arg(long)]
    discard_replicas: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// The hosts that are to have a copy.
struct ReplicaHosts<'a> {
    connections: &'a HostConnections,
    local: &'a TargetHost,
    others: Vec<&'a TargetHost>,
}

/// Their clusters before anything changes.
struct DatabasesBeforeSetup<'a> {
    local: DatabaseFacts,
    others: Vec<(&'a TargetHost, DatabaseFacts)>,
}

impl<'a> DatabasesBeforeSetup<'a> {
    /// The other hosts that still have an earlier replica of this database.
    fn earlier_replicas(&self) -> impl Iterator<Item = &'a TargetHost> {
        self.others
            .iter()
            .filter(|(_, facts)| facts.is_earlier_replica_of(&self.local))
            .map(|(host, _)| *host)
    }
}

impl<'a> ReplicaHosts<'a> {
    fn all(&self) -> impl Iterator<Item = &'a TargetHost> {
        [self.local].into_iter().chain(self.others.iter().copied())
    }
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let before = load_config_with_text()?;
    let all = from_cluster(before.cluster())?;
    let here = all.iter().find(|host| host.ssh_destination.is_none()).cloned();
    let here = here.ok_or_else(|| CommandError::failed("this host is not in the configuration"))?;
    let status = if is_agent_absent(Path::new(AGENT_SOCKET)) {
        None
    } else {
        Some(agent_socket::status(Path::new(AGENT_SOCKET))?)
    };
    let plan = plan::plan_setup(options, before, &here.name, status.as_ref())?;
    if status.is_some_and(|status| !status.quorate) {
        return Err(CommandError::failed(
            "this host has no quorum, so it could not start the database. To see the cause, run `palisade status`",
        ));
    }
    let (hosts, cluster) = (HostConnections::connect_all(all)?, plan.new_config.cluster());
    let ids = cluster.workload_named(&plan.workload).map(|one| one.hosts.as_slice()).unwrap_or_default();
    let has_copy =
        |host: &&TargetHost| cluster.host_named(&host.name).is_some_and(|host| ids.contains(&host.id));
    let others = hosts.all().iter().filter(|host| **host != here).filter(has_copy).collect();
    let copies = ReplicaHosts { connections: &hosts, local: &here, others };

    let others = copies
        .others
        .iter()
        .map(|host| Ok((*host, hosts.ask(host, &remote_tasks::database_facts(&plan.database))?)));
    let seen = DatabasesBeforeSetup {
        local: DatabaseFacts::read(&plan.database)?,
        others: others.collect::<Result<_, CommandError>>()?,
    };
    let origin = checks::check_prerequisites(&copies, &plan, &seen)?;
    let speed = copies.others.first().map(|host| bytes_per_second(&hosts, host)).transpose()?.unwrap_or(1);
    print(&in_words(&plan, &copies, &origin, speed));
    for host in seen.earlier_replicas() {
        print(&format!(
            "warning: the earlier replica on {} is stopped, and set aside beside its data directory. Writes that only it has are given up\n",
            host.name
        ));
    }
    if !options.yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }
    handover::hand_over_to_agents(&copies, &plan, &seen, &origin.peer_requirements)?;
    print(&match plan.agents_running {
        true => format!(
            "The other replicas are being built. `palisade replica list {}` shows when they are in sync\n",
            plan.workload
        ),
        false => {
            "PostgreSQL runs as before. To start the cluster and the replication, run `palisade start`\n"
                .to_owned()
        }
    });
    Ok(ExitCode::SUCCESS)
}

fn bytes_per_second(hosts: &HostConnections, host: &TargetHost) -> Result<u64, CommandError> {
    let begun = Instant::now();
    let sent = hosts.run(host, &["sh", "-c", "cat >/dev/null"], &vec![0; SAMPLE]);
    sent.map_err(|why| CommandError::failed(format!("{}: {why}", host.name)))?;
    let ms = time::duration_ms(begun.elapsed()).max(1);
    Ok((SAMPLE as u64 * 1000 / ms).max(1))
}

fn in_words(plan: &SetupPlan, copies: &ReplicaHosts<'_>, origin: &OriginDatabase, speed: u64) -> String {
    let (name, title, here, bytes) =
        (&plan.workload, &plan.database, &copies.local.name, origin.local_requirements.total_bytes());
    let others = copies.others.iter().map(|host| host.name.as_str()).collect::<Vec<_>>().join(" and ");
    let when = match plan.agents_running {
        true => format!("PostgreSQL is stopped on {here} for some seconds. Then it runs as workload {name}"),
        false => format!("PostgreSQL runs as before until `palisade start`. Then it runs as workload {name}"),
    };
    let mut text = format!(
        "PostgreSQL {title} on {here} gets a replica on {others}:\n\
         - The configuration of PostgreSQL on {others} is replaced by the one of {here}.\n\
         - {when}.\n\
         - {} of data is copied to {others} while PostgreSQL runs. At {} a second, as measured now, this takes {}.\n\
         - When the replica is in sync, each commit waits until {others} has it too.\n\
         - From now on, only Palisade starts PostgreSQL {title}, also after a reboot.\n",
        format_size(bytes),
        format_size(speed),
        format_duration(bytes.saturating_mul(1000) / speed)
    );
    if !plan.diff.is_empty() {
        text += &format!("cluster.toml changes on every host:\n{}", plan.diff);
    }
    for warning in &origin.findings.warnings {
        // The names of tables and roles are the users' own.
        text += &format!("warning: {}\n", warning.replace(char::is_control, " "));
    }
    text
}

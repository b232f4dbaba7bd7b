//! Gives the steps of a major PostgreSQL upgrade access to the workload's configuration, status and hosts.
//!
//! In this module, a *cluster* of type [`PgCluster`] is a PostgreSQL instance with its data directory, such
//! as `15/main`. During an upgrade, each host has an old and a new cluster, and cluster.toml selects the one
//! in use.

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::AGENT_SOCKET;
use palisade_client::status::{DesiredState, ReplicaStatus, ReplicationStatus, WorkloadStatus};
use palisade_config::{Backup, ConfigWithText, PartKind, Workload};
use palisade_core::record::AlarmCode;
use palisade_os::wait;
use palisade_postgres::PgCluster;
use palisade_replication::upgrade::{MajorUpgrade, UpgradeRecord};

use crate::command::{CommandError, WaitNotice, print};
use crate::config_change::{edit_or_advise_manual_push, push_with_files};
use crate::config_files::load_config_with_text;
use crate::hosts::{HostConnections, TargetHost, from_cluster, require_all_ok};
use crate::remote_tasks::{self, RemoteTask};
use crate::{agent_socket, orders};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a replica may keep failing before the command stops waiting for it. Such a replica is unlikely to
/// recover without an operator.
const REPLICA_FAILURE_TIMEOUT: Duration = Duration::from_secs(300);

/// A PostgreSQL workload, with connections to all hosts.
pub(super) struct DatabaseToUpgrade {
    pub(super) configuration: ConfigWithText,
    pub(super) workload: Workload,
    /// The PostgreSQL cluster that cluster.toml selected when the command started.
    pub(super) configured_cluster: PgCluster,
    hosts: HostConnections,
    pub(super) local_host: TargetHost,
}

impl DatabaseToUpgrade {
    /// Looks up the workload `name`, and connects to all hosts. Fails unless this host has one of its
    /// replicas.
    pub(super) fn find(name: &str) -> Result<Self, CommandError> {
        let configuration = load_config_with_text()?;
        let cluster = configuration.cluster();
        let known_names: Vec<String> =
            cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
        let workload = cluster.workload_named(name).cloned();
        let workload = workload.ok_or_else(|| orders::unknown_name_error("workload", name, &known_names))?;
        let configured_cluster = workload.parts.iter().find_map(|part| {
            let PartKind::Postgres(part) = &part.kind else { return None };
            Some(PgCluster { version: part.version, name: part.name.clone() })
        });
        let configured_cluster = configured_cluster
            .ok_or_else(|| CommandError::usage(format!("workload {name} has no `postgres` part")))?;

        let hosts = HostConnections::connect_all(from_cluster(cluster)?)?;
        let local_host = hosts.all().iter().find(|host| host.ssh_destination.is_none()).cloned();
        let local_host = local_host
            .filter(|local_host| has_replica(&configuration, &workload, local_host))
            .ok_or_else(|| {
            CommandError::failed(format!(
                "this host has no replica of {name}. Run this command on a host in its `hosts`"
            ))
        })?;
        Ok(Self { configuration, workload, configured_cluster, hosts, local_host })
    }

    pub(super) fn replica_hosts(&self) -> impl Iterator<Item = &TargetHost> {
        self.hosts.all().iter().filter(|host| has_replica(&self.configuration, &self.workload, host))
    }

    /// Returns the workload's backup that archives the write-ahead log, if there is one.
    pub(super) fn backup(&self) -> Option<&Backup> {
        let mut backups = self.configuration.cluster().backups.iter();
        backups.find(|backup| backup.workload == Some(self.workload.id) && backup.archives_wal())
    }

    /// Reads the record of the upgrade that was prepared last.
    pub(super) fn prepared_upgrade_record(&self) -> Result<Option<UpgradeRecord>, CommandError> {
        Ok(UpgradeRecord::read(&self.workload.name)?)
    }

    /// Returns the upgrade that was prepared last. Fails unless cluster.toml selects the old or the new
    /// cluster of that upgrade.
    pub(super) fn current_upgrade(&self) -> Result<MajorUpgrade, CommandError> {
        if let Some(UpgradeRecord { upgrade, .. }) = self.prepared_upgrade_record()?
            && (upgrade.old == self.configured_cluster || upgrade.new == self.configured_cluster)
        {
            return Ok(upgrade);
        }
        let name = &self.workload.name;
        Err(CommandError::failed(format!(
            "no upgrade of {name} is prepared. Run `palisade replica upgrade prepare {name}`"
        )))
    }

    /// Returns the upgrade that was prepared last. Fails unless cluster.toml has already been switched to the
    /// new cluster of that upgrade.
    pub(super) fn switched_upgrade(&self) -> Result<MajorUpgrade, CommandError> {
        let name = &self.workload.name;
        let upgrade = self.current_upgrade()?;
        if self.configured_cluster == upgrade.new {
            return Ok(upgrade);
        }
        Err(CommandError::failed(format!(
            "cluster.toml still selects PostgreSQL {}. Run `palisade replica upgrade switch {name}` first",
            upgrade.old
        )))
    }

    /// Runs `task` on every host with a replica. Fails if the task fails on any of them.
    pub(super) fn ask_replica_hosts<A: Send>(&self, task: &RemoteTask<A>) -> Result<Vec<A>, CommandError> {
        require_all_ok(self.hosts.ask_each(self.replica_hosts(), task))
    }

    pub(super) fn ask_local_host<A>(&self, task: &RemoteTask<A>) -> Result<A, CommandError> {
        self.hosts.ask(&self.local_host, task)
    }

    /// Reads the status of the workload. Fails without a quorum, because the status may then be out of date.
    fn read_status(&self) -> Result<(WorkloadStatus, ReplicationStatus), CommandError> {
        let name = &self.workload.name;
        let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
        if status.quorate
            && let Some(workload) = status.workload_named(name)
            && let Some(replication) = &workload.replication
        {
            return Ok((workload.clone(), replication.clone()));
        }
        Err(CommandError::failed(format!(
            "this host has no quorum, or does not know {name} yet. See `palisade status`"
        )))
    }

    pub(super) fn require_running_locally(&self) -> Result<ReplicationStatus, CommandError> {
        let name = &self.workload.name;
        let (workload, replication) = self.read_status()?;
        match workload.running_host() {
            Some(host) if host == self.local_host.name => Ok(replication),
            Some(host) => Err(CommandError::failed(format!("{name} runs on {host}. Run this command there"))),
            None => Err(CommandError::failed(format!(
                "{name} is not running. Run `palisade workload start {name} --reason upgrade` first"
            ))),
        }
    }

    pub(super) fn require_stopped(&self) -> Result<ReplicationStatus, CommandError> {
        let name = &self.workload.name;
        let (workload, replication) = self.read_status()?;
        if workload.desired == DesiredState::Stopped && workload.busy_hosts.is_empty() {
            return Ok(replication);
        }
        Err(CommandError::failed(format!(
            "{name} is not stopped. Run `palisade workload stop {name} --reason upgrade` first"
        )))
    }

    /// Fails unless the workload is stopped and this host was its last primary.
    ///
    /// SAFE-13: only the last primary is certain to have every write.
    pub(super) fn require_stopped_locally(&self) -> Result<(), CommandError> {
        match self.require_stopped()?.last_primary {
            Some(host) if host == self.local_host.name => Ok(()),
            Some(host) => {
                Err(CommandError::failed(format!("the last primary was on {host}. Run this command there")))
            }
            None => Err(CommandError::failed(
                "it is unknown which host was the last primary. Start the workload, and stop it again",
            )),
        }
    }

    /// Whether `replica` is in sync or, if the workload replicates asynchronously, at least usable.
    pub(super) fn is_standby_ready(&self, replica: &ReplicaStatus) -> bool {
        replica.is_in_sync || (self.workload.replicates_async && is_usable(replica))
    }

    /// Writes `cluster` into cluster.toml on all hosts, and waits until the other cluster of `upgrade` has
    /// stopped everywhere.
    pub(super) fn switch_configuration(
        &self,
        cluster: &PgCluster,
        upgrade: &MajorUpgrade,
    ) -> Result<(), CommandError> {
        if self.configured_cluster != *cluster {
            let name = cluster.to_string();
            let new_config = edit_or_advise_manual_push(&self.configuration, |edit| {
                edit.set_database(&self.workload.name, &name)
            })?
            .config;
            let reason = Some("palisade replica upgrade");
            push_with_files(
                &self.hosts,
                new_config.cluster(),
                new_config.text().as_bytes(),
                &[],
                reason,
                &|reports| {
                    for loss in &reports.protection_losses {
                        print(&format!("warning: {loss}\n"));
                    }
                    Ok(())
                },
            )?;
        }
        let replaced_cluster = if *cluster == upgrade.new { &upgrade.old } else { &upgrade.new };
        self.ask_replica_hosts(&remote_tasks::await_database_end(replaced_cluster)).map(drop)
    }

    /// Waits until `is_ready` holds for every replica.
    ///
    /// Fails after `timeout`, or earlier if a replica keeps failing or its host stays unreachable.
    pub(super) fn await_replicas(
        &self,
        timeout: Duration,
        is_ready: impl Fn(&ReplicaStatus) -> bool,
    ) -> Result<(), CommandError> {
        let name = &self.workload.name;
        let started_at = Instant::now();
        let mut last_healthy_at = Instant::now();
        let mut notice = WaitNotice::start();
        loop {
            let (_, replication) = self.read_status()?;
            let Some(replica) = replication.replicas.iter().find(|replica| !is_ready(replica)) else {
                return Ok(());
            };

            let host_status = agent_socket::status_of_host(Path::new(AGENT_SOCKET), &replica.host);
            let is_healthy = host_status.is_ok_and(|status| {
                !status
                    .active_alarms()
                    .any(|alarm| alarm.code == AlarmCode::ReplicaFailed && alarm.is_about_workload(name))
            });
            if is_healthy {
                last_healthy_at = Instant::now();
            }
            if started_at.elapsed() > timeout || last_healthy_at.elapsed() > REPLICA_FAILURE_TIMEOUT {
                return Err(CommandError::failed(format!(
                    "the replica of {name} on {0} is still `{1}`. To see why, run `palisade status` on {0}",
                    replica.host, replica.state
                )));
            }
            // A plan that runs this step would quote standard error as the cause of a later failure.
            if std::io::stderr().is_terminal() {
                notice.update(&format!(
                    "the replica of {name} on {} is still `{}`",
                    replica.host, replica.state
                ));
            }
            wait::pause(POLL_INTERVAL);
        }
    }
}

fn has_replica(configuration: &ConfigWithText, workload: &Workload, host: &TargetHost) -> bool {
    configuration.cluster().host_named(&host.name).is_some_and(|host| workload.hosts.contains(&host.id))
}

pub(super) fn is_usable(replica: &ReplicaStatus) -> bool {
    replica.state.is_usable()
}

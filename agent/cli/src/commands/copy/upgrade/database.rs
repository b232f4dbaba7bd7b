//! The database that is upgraded: its configuration, its state, and the way to its hosts.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::AGENT_SOCKET;
use palisade_client::status::{DesiredState, ReplicaStatus, ReplicationStatus, WorkloadStatus};
use palisade_config::{Backup, ConfigWithText, PartKind, Workload};
use palisade_core::record::AlarmCode;
use palisade_os::wait;
use palisade_postgres::PgCluster;
use palisade_replication::upgrade::{MajorUpgrade, UpgradeRecord};

use crate::command::{CommandError, print};
use crate::config_change::{edit_or_advise_manual_push, push_with_files};
use crate::config_files::load_config_with_text;
use crate::hosts::{HostConnections, TargetHost, from_cluster, require_all_ok};
use crate::remote_tasks::{self, RemoteTask};
use crate::{agent_socket, orders};

/// Between two readings of the status.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// An alarm about a copy that lasts so long needs an operator.
const ALARM_TIMEOUT: Duration = Duration::from_secs(300);

/// The workload, and the way to its hosts.
pub(super) struct DatabaseToUpgrade {
    pub(super) configuration: ConfigWithText,
    pub(super) workload: Workload,
    /// The cluster that the configuration names now.
    pub(super) configured_cluster: PgCluster,
    hosts: HostConnections,
    pub(super) local_host: TargetHost,
}

impl DatabaseToUpgrade {
    pub(super) fn find(name: &str) -> Result<Self, CommandError> {
        let configuration = load_config_with_text()?;
        let cluster = configuration.cluster();
        let names: Vec<String> = cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
        let workload = cluster.workload_named(name).cloned();
        let workload = workload.ok_or_else(|| orders::unknown_name_error("workload", name, &names))?;
        let configured = workload.parts.iter().find_map(|part| {
            let PartKind::Postgres(part) = &part.kind else { return None };
            Some(PgCluster { version: part.version, name: part.name.clone() })
        });
        let configured = configured
            .ok_or_else(|| CommandError::usage(format!("workload {name} has no part `postgres`")))?;
        let hosts = HostConnections::connect_all(from_cluster(cluster)?)?;
        let here = hosts.all().iter().find(|host| host.ssh_destination.is_none()).cloned();
        let here = here.filter(|here| has_copy(&configuration, &workload, here)).ok_or_else(|| {
            CommandError::failed(format!(
                "this host has no replica of {name}. Run this command on a host in its `hosts`"
            ))
        })?;
        Ok(Self { configuration, workload, configured_cluster: configured, hosts, local_host: here })
    }

    pub(super) fn replica_hosts(&self) -> impl Iterator<Item = &TargetHost> {
        self.hosts.all().iter().filter(|host| has_copy(&self.configuration, &self.workload, host))
    }

    pub(super) fn backup(&self) -> Option<&Backup> {
        let mut backups = self.configuration.cluster().backups.iter();
        backups.find(|backup| backup.workload == Some(self.workload.id) && backup.archives_wal())
    }

    /// The upgrade that was prepared last.
    pub(super) fn prepared_upgrade_record(&self) -> Result<Option<UpgradeRecord>, CommandError> {
        Ok(UpgradeRecord::read(&self.workload.name)?)
    }

    /// The upgrade that was prepared last, if the configuration names one of its two clusters.
    pub(super) fn current_upgrade(&self) -> Result<MajorUpgrade, CommandError> {
        let upgrade = self.prepared_upgrade_record()?.map(|record| record.upgrade);
        upgrade.filter(|upgrade| [&upgrade.old, &upgrade.new].contains(&&self.configured_cluster)).ok_or_else(
            || {
                let name = &self.workload.name;
                CommandError::failed(format!(
                    "no upgrade of {name} is prepared. Run `palisade replica upgrade prepare {name}`"
                ))
            },
        )
    }

    /// The upgrade that was prepared last, once the configuration has been switched to its new cluster.
    pub(super) fn switched_upgrade(&self) -> Result<MajorUpgrade, CommandError> {
        let (upgrade, name) = (self.current_upgrade()?, &self.workload.name);
        if self.configured_cluster == upgrade.new {
            return Ok(upgrade);
        }
        Err(CommandError::failed(format!(
            "cluster.toml still names PostgreSQL {}. Run `palisade replica upgrade switch {name}` first",
            upgrade.old
        )))
    }

    /// Has each host with a copy carry a task out, which must succeed on all of them.
    pub(super) fn ask_replica_hosts<A: Send>(&self, task: &RemoteTask<A>) -> Result<Vec<A>, CommandError> {
        require_all_ok(self.hosts.ask_each(self.replica_hosts(), task))
    }

    pub(super) fn ask_local_host<A>(&self, task: &RemoteTask<A>) -> Result<A, CommandError> {
        self.hosts.ask(&self.local_host, task)
    }

    fn state(&self) -> Result<(WorkloadStatus, ReplicationStatus), CommandError> {
        let (status, name) = (agent_socket::status(Path::new(AGENT_SOCKET))?, &self.workload.name);
        let state = status.workload_named(name).filter(|_| status.quorate);
        state.and_then(|state| Some((state.clone(), state.replication.clone()?))).ok_or_else(|| {
            CommandError::failed(format!(
                "this host has no quorum, or does not know {name} yet. See `palisade status`"
            ))
        })
    }

    pub(super) fn require_running_locally(&self) -> Result<ReplicationStatus, CommandError> {
        let ((state, copies), name) = (self.state()?, &self.workload.name);
        match state.running_host() {
            Some(host) if host == self.local_host.name => Ok(copies),
            Some(host) => Err(CommandError::failed(format!("{name} runs on {host}. Run this command there"))),
            None => Err(CommandError::failed(format!(
                "{name} is not running. Run `palisade workload start {name} --reason upgrade` first"
            ))),
        }
    }

    pub(super) fn require_stopped(&self) -> Result<ReplicationStatus, CommandError> {
        let ((state, copies), name) = (self.state()?, &self.workload.name);
        if state.desired == DesiredState::Stopped && state.busy_hosts.is_empty() {
            return Ok(copies);
        }
        Err(CommandError::failed(format!(
            "{name} is not stopped. Run `palisade workload stop {name} --reason upgrade` first"
        )))
    }

    /// SAFE-13: only the last primary surely has every write.
    pub(super) fn require_stopped_locally(&self) -> Result<(), CommandError> {
        match self.require_stopped()?.last_primary {
            Some(host) if host == self.local_host.name => Ok(()),
            Some(host) => {
                Err(CommandError::failed(format!("the last primary was on {host}. Run this command there")))
            }
            None => Err(CommandError::failed(
                "no host is known as the last primary. Start the workload, and stop it again",
            )),
        }
    }

    /// Whether a standby is as good as the configuration wants it.
    pub(super) fn is_standby_ready(&self, copy: &ReplicaStatus) -> bool {
        copy.is_in_sync || (self.workload.replicates_async && is_usable(copy))
    }

    /// Names this cluster in the configuration of all hosts, and waits until the other one has stopped everywhere.
    pub(super) fn switch_configuration(
        &self,
        cluster: &PgCluster,
        upgrade: &MajorUpgrade,
    ) -> Result<(), CommandError> {
        if self.configured_cluster != *cluster {
            let name = cluster.to_string();
            let new = edit_or_advise_manual_push(&self.configuration, |edit| {
                edit.set_database(&self.workload.name, &name)
            })?
            .config;
            let reason = Some("palisade replica upgrade");
            push_with_files(&self.hosts, new.cluster(), new.text().as_bytes(), &[], reason, &|reports| {
                reports.protection_losses.iter().for_each(|loss| print(&format!("warning: {loss}\n")));
                Ok(())
            })?;
        }
        let other = if *cluster == upgrade.new { &upgrade.old } else { &upgrade.new };
        self.ask_replica_hosts(&remote_tasks::await_database_end(other)).map(drop)
    }

    /// Waits until the agents report each copy like this.
    pub(super) fn await_replicas(
        &self,
        limit: Duration,
        is_right: impl Fn(&ReplicaStatus) -> bool,
    ) -> Result<(), CommandError> {
        let (begun, mut quiet, name) = (Instant::now(), Instant::now(), &self.workload.name);
        loop {
            let (_, copies) = self.state()?;
            let Some(copy) = copies.replicas.iter().find(|copy| !is_right(copy)) else { return Ok(()) };
            let there = agent_socket::status_of_host(Path::new(AGENT_SOCKET), &copy.host).ok();
            let has_failed = there.is_none_or(|there| {
                there
                    .active_alarms()
                    .any(|alarm| alarm.code == AlarmCode::ReplicaFailed && alarm.is_about_workload(name))
            });
            quiet = if has_failed { quiet } else { Instant::now() };
            if begun.elapsed() > limit || quiet.elapsed() > ALARM_TIMEOUT {
                return Err(CommandError::failed(format!(
                    "the replica of {name} on {0} is still `{1}`. To see why, run `palisade status` on {0}",
                    copy.host, copy.state
                )));
            }
            wait::pause(POLL_INTERVAL);
        }
    }
}

fn has_copy(configuration: &ConfigWithText, workload: &Workload, host: &TargetHost) -> bool {
    configuration.cluster().host_named(&host.name).is_some_and(|host| workload.hosts.contains(&host.id))
}

pub(super) fn is_usable(copy: &ReplicaStatus) -> bool {
    copy.state.is_usable()
}

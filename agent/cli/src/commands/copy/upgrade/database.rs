//! The database that is upgraded: its configuration, its state, and the way to its hosts.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::AGENT_SOCKET;
use palisade_client::status::{DesiredState, ReplicaStatus, ReplicationStatus, WorkloadStatus};
use palisade_copies::upgrade::{MajorUpgrade, UpgradeRecord};
use palisade_core::config::{Backup, ConfigWithText, PartKind, Workload};
use palisade_core::record::AlarmCode;
use palisade_os::wait;
use palisade_postgres::PgCluster;

use crate::command::{Failure, print};
use crate::config_change::{edited, push_with};
use crate::files::written;
use crate::hosts::{Host, Hosts, all_succeed, of_cluster};
use crate::tasks::{self, Task};
use crate::{orders, socket};

/// Between two readings of the status.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// An alarm about a copy that lasts so long needs an operator.
const ALARM_TIMEOUT: Duration = Duration::from_secs(300);

/// The workload, and the way to its hosts.
pub(super) struct Database {
    pub(super) configuration: ConfigWithText,
    pub(super) workload: Workload,
    /// The cluster that the configuration names now.
    pub(super) configured: PgCluster,
    hosts: Hosts,
    pub(super) here: Host,
}

impl Database {
    pub(super) fn find(name: &str) -> Result<Self, Failure> {
        let configuration = written()?;
        let cluster = configuration.cluster();
        let names: Vec<String> = cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
        let workload = cluster.workload_named(name).cloned();
        let workload = workload.ok_or_else(|| orders::unknown_name("workload", name, &names))?;
        let configured = workload.parts.iter().find_map(|part| {
            let PartKind::Postgres(part) = &part.kind else { return None };
            Some(PgCluster { version: part.version, name: part.name.clone() })
        });
        let configured =
            configured.ok_or_else(|| Failure::usage(format!("workload {name} has no part `postgres`")))?;
        let hosts = Hosts::reach(of_cluster(cluster)?)?;
        let here = hosts.all().iter().find(|host| host.at.is_none()).cloned();
        let here = here.filter(|here| has_copy(&configuration, &workload, here)).ok_or_else(|| {
            Failure::failed(format!(
                "this host has no replica of {name}. Run this command on a host in its `hosts`"
            ))
        })?;
        Ok(Self { configuration, workload, configured, hosts, here })
    }

    pub(super) fn copy_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.all().iter().filter(|host| has_copy(&self.configuration, &self.workload, host))
    }

    pub(super) fn backup(&self) -> Option<&Backup> {
        let mut backups = self.configuration.cluster().backups.iter();
        backups.find(|backup| backup.workload == Some(self.workload.id) && backup.archives_wal())
    }

    /// The upgrade that was prepared last.
    pub(super) fn prepared(&self) -> Result<Option<UpgradeRecord>, Failure> {
        Ok(UpgradeRecord::read(&self.workload.name)?)
    }

    /// The upgrade that was prepared last, if the configuration names one of its two clusters.
    pub(super) fn upgrade(&self) -> Result<MajorUpgrade, Failure> {
        let upgrade = self.prepared()?.map(|record| record.upgrade);
        upgrade.filter(|upgrade| [&upgrade.old, &upgrade.new].contains(&&self.configured)).ok_or_else(|| {
            let name = &self.workload.name;
            Failure::failed(format!(
                "no upgrade of {name} is prepared. Run `palisade replica upgrade prepare {name}`"
            ))
        })
    }

    /// The upgrade that was prepared last, once the configuration has been switched to its new cluster.
    pub(super) fn switched(&self) -> Result<MajorUpgrade, Failure> {
        let (upgrade, name) = (self.upgrade()?, &self.workload.name);
        if self.configured == upgrade.new {
            return Ok(upgrade);
        }
        Err(Failure::failed(format!(
            "cluster.toml still names PostgreSQL {}. Run `palisade replica upgrade switch {name}` first",
            upgrade.old
        )))
    }

    /// Has each host with a copy carry a task out, which must succeed on all of them.
    pub(super) fn everywhere<A: Send>(&self, task: &Task<A>) -> Result<Vec<A>, Failure> {
        all_succeed(self.hosts.ask_each(self.copy_hosts(), task))
    }

    pub(super) fn ask_here<A>(&self, task: &Task<A>) -> Result<A, Failure> {
        self.hosts.ask(&self.here, task)
    }

    fn state(&self) -> Result<(WorkloadStatus, ReplicationStatus), Failure> {
        let (status, name) = (socket::status(Path::new(AGENT_SOCKET))?, &self.workload.name);
        let state = status.workload_named(name).filter(|_| status.quorate);
        state.and_then(|state| Some((state.clone(), state.replication.clone()?))).ok_or_else(|| {
            Failure::failed(format!(
                "this host has no quorum, or does not know {name} yet. See `palisade status`"
            ))
        })
    }

    pub(super) fn require_running_here(&self) -> Result<ReplicationStatus, Failure> {
        let ((state, copies), name) = (self.state()?, &self.workload.name);
        match state.running_host() {
            Some(host) if host == self.here.name => Ok(copies),
            Some(host) => Err(Failure::failed(format!("{name} runs on {host}. Run this command there"))),
            None => Err(Failure::failed(format!(
                "{name} is not running. Run `palisade workload start {name} --reason upgrade` first"
            ))),
        }
    }

    pub(super) fn require_stopped(&self) -> Result<ReplicationStatus, Failure> {
        let ((state, copies), name) = (self.state()?, &self.workload.name);
        if state.desired == DesiredState::Stopped && state.busy_hosts.is_empty() {
            return Ok(copies);
        }
        Err(Failure::failed(format!(
            "{name} is not stopped. Run `palisade workload stop {name} --reason upgrade` first"
        )))
    }

    /// SAFE-13: only the last primary surely has every write.
    pub(super) fn require_stopped_here(&self) -> Result<(), Failure> {
        match self.require_stopped()?.last_primary {
            Some(host) if host == self.here.name => Ok(()),
            Some(host) => {
                Err(Failure::failed(format!("the last primary was on {host}. Run this command there")))
            }
            None => Err(Failure::failed(
                "no host is known as the last primary. Start the workload, and stop it again",
            )),
        }
    }

    /// Whether a standby is as good as the configuration wants it.
    pub(super) fn follows(&self, copy: &ReplicaStatus) -> bool {
        copy.is_in_sync || (self.workload.replicates_async && is_usable(copy))
    }

    /// Names this cluster in the configuration of all hosts, and waits until the other one has stopped everywhere.
    pub(super) fn configure(&self, cluster: &PgCluster, upgrade: &MajorUpgrade) -> Result<(), Failure> {
        if self.configured != *cluster {
            let name = cluster.to_string();
            let new =
                edited(&self.configuration, |edit| edit.set_database(&self.workload.name, &name))?.written;
            let reason = Some("palisade replica upgrade");
            push_with(&self.hosts, new.cluster(), new.text().as_bytes(), &[], reason, &|reports| {
                reports.losses.iter().for_each(|loss| print(&format!("warning: {loss}\n")));
                Ok(())
            })?;
        }
        let other = if *cluster == upgrade.new { &upgrade.old } else { &upgrade.new };
        self.everywhere(&tasks::await_database_end(other)).map(drop)
    }

    /// Waits until the agents report each copy like this.
    pub(super) fn await_copies(
        &self,
        limit: Duration,
        is_right: impl Fn(&ReplicaStatus) -> bool,
    ) -> Result<(), Failure> {
        let (begun, mut quiet, name) = (Instant::now(), Instant::now(), &self.workload.name);
        loop {
            let (_, copies) = self.state()?;
            let Some(copy) = copies.replicas.iter().find(|copy| !is_right(copy)) else { return Ok(()) };
            let there = socket::status_at(Path::new(AGENT_SOCKET), &copy.host).ok();
            let has_failed = there.is_none_or(|there| {
                there
                    .active_alarms()
                    .any(|alarm| alarm.code == AlarmCode::ReplicaFailed && alarm.is_about_workload(name))
            });
            quiet = if has_failed { quiet } else { Instant::now() };
            if begun.elapsed() > limit || quiet.elapsed() > ALARM_TIMEOUT {
                return Err(Failure::failed(format!(
                    "the replica of {name} on {0} is still `{1}`. To see why, run `palisade status` on {0}",
                    copy.host, copy.state
                )));
            }
            wait::pause(POLL_INTERVAL);
        }
    }
}

fn has_copy(configuration: &ConfigWithText, workload: &Workload, host: &Host) -> bool {
    configuration.cluster().host_named(&host.name).is_some_and(|host| workload.hosts.contains(&host.id))
}

pub(super) fn is_usable(copy: &ReplicaStatus) -> bool {
    copy.state.is_usable()
}

//! Implements the steps of a major PostgreSQL upgrade.
//!
//! The normal order is `prepare`, `switch`, `convert`, `upgrade_stanza` and `finish`. The workload is stopped
//! during `switch` and `convert`. The old PostgreSQL cluster (the instance with its data directory) stays on
//! every host, so that `roll_back` can return to it. Each step returns a one-line summary, which the runbook
//! that runs the steps records.
//!
//! The conversion, and a rollback that loses writes, each begin a new *data generation*: they declare that
//! the data on one host supersedes all other replicas, which are then rebuilt from it.

use std::time::Duration;

use palisade_jobs::backup::LocalBackup;
use palisade_postgres::PgCluster;
use palisade_replication::upgrade::{self, MajorUpgrade, UpgradeRecord};

use super::database::{DatabaseToUpgrade, is_usable};
use crate::command::CommandError;
use crate::data_generation::NewDataGeneration;
use crate::hosts::combine_errors;
use crate::remote_tasks;

const AUDIT_REASON: &str = "palisade replica upgrade";
/// How long the agents may take to report the replicas' states after a change of the configuration or the
/// data.
const STATUS_UPDATE_TIMEOUT: Duration = Duration::from_secs(120);
/// A generous limit for copying the whole database to the standbys.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

impl DatabaseToUpgrade {
    /// Creates an empty cluster of the new version on each host, and runs `pg_upgrade --check`.
    pub(super) fn prepare(&self, requested_version: Option<u32>) -> Result<String, CommandError> {
        let name = &self.workload.name;
        let old = &self.configured_cluster;
        let resume_hint = format!(
            "If its upgrade to {old} was interrupted, run `palisade replica upgrade convert {name}` or `palisade replica upgrade back {name}`"
        );
        let is_switched = self.switched_upgrade().is_ok() && self.require_stopped().is_ok();
        let replication =
            self.require_running_locally().map_err(|error| error.with_hint_if(is_switched, &resume_hint))?;
        if let Some(replica) = replication.replicas.iter().find(|replica| !self.is_standby_ready(replica)) {
            return Err(CommandError::failed(format!(
                "the replica on {} is not in sync, so a rollback would have only one replica to rely on. See `palisade replica list {name}`",
                replica.host
            )));
        }

        let previous = self
            .prepared_upgrade_record()?
            .map(|record| record.upgrade)
            .filter(|previous| previous.old == *old);
        let version = requested_version
            .or(previous.as_ref().map(|previous| previous.new.version))
            .or_else(upgrade::newest_version);
        let version = version.filter(|version| *version > old.version).ok_or_else(|| {
            CommandError::usage(format!(
                "{name} has PostgreSQL {}, and no newer version is installed or was given with --to. Install one on every host of {name}",
                old.version
            ))
        })?;
        let upgrade = MajorUpgrade {
            workload: name.clone(),
            old: old.clone(),
            new: PgCluster { version, name: old.name.clone() },
            origin_host: self.local_host.name.clone(),
            has_backup: self.backup().is_some(),
        };

        // The old cluster's settings may have changed since a previous `prepare`, so the clusters that the
        // previous `prepare` created are not reused.
        if let Some(previous) = previous {
            self.remove_new_clusters(&previous)?;
        }
        self.ask_replica_hosts(&remote_tasks::check_upgrade(&upgrade))?;
        let created = self.ask_replica_hosts(&remote_tasks::create_upgrade(&upgrade));
        match created.and_then(|_| self.ask_local_host(&remote_tasks::rehearse_upgrade(&upgrade))) {
            Ok(notes) => Ok(format!(
                "{name} can be upgraded from {old} to {}{}",
                upgrade.new,
                format_appended_notes(notes.as_slice())
            )),
            Err(error) => {
                let cleanup_error = self.remove_new_clusters(&upgrade).err().map(|error| error.message);
                Err(combine_errors(&[error.message].into_iter().chain(cleanup_error).collect::<Vec<_>>()))
            }
        }
    }

    /// Switches cluster.toml to the new cluster on all hosts.
    pub(super) fn switch(&self) -> Result<String, CommandError> {
        let upgrade = MajorUpgrade { origin_host: self.local_host.name.clone(), ..self.current_upgrade()? };
        self.require_stopped_locally()?;
        if self.configured_cluster == upgrade.old {
            self.ask_replica_hosts(&remote_tasks::reserve_upgrade(&upgrade))?;
        }
        self.switch_configuration(&upgrade.new, &upgrade)?;
        if self.configured_cluster == upgrade.old {
            self.await_replicas(STATUS_UPDATE_TIMEOUT, |replica| !is_usable(replica))?;
        }
        Ok(format!("cluster.toml selects PostgreSQL {} on every host", upgrade.new))
    }

    /// Copies the data of the last primary into the new cluster with `pg_upgrade`.
    pub(super) fn convert(&self) -> Result<String, CommandError> {
        let name = &self.workload.name;
        let upgrade = self.switched_upgrade()?;
        self.require_stopped_locally()?;
        self.ask_replica_hosts(&remote_tasks::await_database_end(&upgrade.old))?;
        let notes = self.ask_local_host(&remote_tasks::convert_data(&upgrade)).map_err(|error| {
            let rollback_hint =
                format!("The old data is intact. To roll back, run `palisade replica upgrade back {name}`");
            CommandError::failed(format!("{rollback_hint}. {}", error.message))
        })?;
        self.await_replicas(STATUS_UPDATE_TIMEOUT, |replica| {
            replica.host != self.local_host.name || is_usable(replica)
        })?;
        NewDataGeneration::begin(name, &self.local_host.name, AUDIT_REASON)?.await_stored()?;
        Ok(format!(
            "PostgreSQL {} has all the data from {}{}",
            upgrade.new,
            upgrade.old,
            format_appended_notes(notes.as_slice())
        ))
    }

    /// Updates pgBackRest's stanza (its record of the database) to the version that is running now.
    pub(super) fn upgrade_stanza(&self) -> Result<String, CommandError> {
        let name = &self.workload.name;
        let Some(backup) = self.backup() else { return Ok(format!("{name} has no pgBackRest backup")) };
        self.require_running_locally()?;
        let local_backup = LocalBackup::new(self.configuration.cluster(), backup, &self.local_host.name);
        local_backup.upgrade_stanzas()?;
        Ok(format!("the stanza {} accepts WAL from PostgreSQL {}", backup.name, self.configured_cluster))
    }

    /// Gathers planner statistics, and waits until the standbys have been rebuilt with the new version.
    pub(super) fn finish(&self) -> Result<String, CommandError> {
        let upgrade = self.switched_upgrade()?;
        self.require_running_locally()?;
        self.ask_local_host(&remote_tasks::analyze_data(&upgrade.new))?;
        self.await_replicas(REBUILD_TIMEOUT, |replica| is_usable(replica) && self.is_standby_ready(replica))?;
        Ok(format!(
            "every replica has PostgreSQL {}. When you no longer need to roll back, run {}",
            upgrade.new,
            self.drop_instructions(&upgrade.old)
        ))
    }

    /// Switches cluster.toml back to the old cluster. If the new cluster has ever been started, its writes
    /// are lost, so the operator has to accept that.
    pub(super) fn roll_back(&self, accepts_loss: bool) -> Result<String, CommandError> {
        let name = &self.workload.name;
        let upgrade = self.current_upgrade()?;
        let MajorUpgrade { old, new, origin_host, .. } = &upgrade;
        let is_switched = self.configured_cluster == *new;
        if is_switched {
            self.require_stopped()?;
        }
        let may_have_writes =
            self.ask_replica_hosts(&remote_tasks::may_have_writes(&upgrade))?.contains(&true);
        if may_have_writes && !accepts_loss {
            return Err(CommandError::failed(format!(
                "PostgreSQL {new} has been started, and may have writes that {old} lacks. To keep them, start {name} again. To discard them, run `palisade replica upgrade back {name} --accept-loss`"
            )));
        }

        // SAFE-13: the agents remember which replicas were in sync, but that record now describes the new
        // cluster. Without a new generation, the agents would wrongly trust the old data on the other hosts
        // too.
        let generation = if may_have_writes && is_switched {
            Some(NewDataGeneration::begin(name, origin_host, AUDIT_REASON)?)
        } else {
            None
        };
        self.switch_configuration(old, &upgrade)?;
        if is_switched {
            self.await_replicas(STATUS_UPDATE_TIMEOUT, |replica| {
                replica.host != *origin_host || is_usable(replica)
            })?;
        }
        if let Some(generation) = generation {
            generation.await_stored()?;
        }
        let cleanup = if may_have_writes {
            remote_tasks::forget_upgrade(&upgrade)
        } else {
            remote_tasks::release_upgrade(&upgrade)
        };
        self.ask_replica_hosts(&cleanup)?;

        let mut notes = Vec::new();
        if may_have_writes {
            notes.push(format!(
                "The discarded writes remain in {new} until you run {}",
                self.drop_instructions(new)
            ));
            notes.extend(self.backup().map(|backup| {
                format!(
                    "After the start, run `palisade replica upgrade stanza {name}` and `palisade backup run {}`",
                    backup.name
                )
            }));
        }
        Ok(format!("cluster.toml selects PostgreSQL {old} on every host{}", format_appended_notes(&notes)))
    }

    /// Removes the clusters that [`Self::prepare`] has created, unless cluster.toml has been switched to
    /// them.
    pub(super) fn discard(&self) -> Result<String, CommandError> {
        let Some(UpgradeRecord { upgrade, .. }) = self.prepared_upgrade_record()? else {
            return Ok(format!("no upgrade of {} is prepared", self.workload.name));
        };
        if upgrade.new == self.configured_cluster {
            return Ok(format!(
                "nothing was removed, because cluster.toml selects PostgreSQL {}",
                upgrade.new
            ));
        }
        self.remove_new_clusters(&upgrade)?;
        Ok(format!("the unused clusters {} were removed", upgrade.new))
    }

    fn remove_new_clusters(&self, upgrade: &MajorUpgrade) -> Result<(), CommandError> {
        self.ask_replica_hosts(&remote_tasks::remove_upgrade(upgrade))?;
        self.ask_replica_hosts(&remote_tasks::forget_upgrade(upgrade)).map(drop)
    }

    fn drop_instructions(&self, PgCluster { version, name }: &PgCluster) -> String {
        let hosts: Vec<&str> = self.replica_hosts().map(|host| host.name.as_str()).collect();
        format!("`pg_dropcluster {version} {name}` on {}", hosts.join(" and "))
    }
}

/// Formats `notes` for appending to a sentence that has no final full stop.
fn format_appended_notes(notes: &[String]) -> String {
    notes.iter().flat_map(|note| [". ", note]).collect()
}

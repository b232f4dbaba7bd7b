//! The steps of a major upgrade, each with its conditions.

use std::time::Duration;

use palisade_jobs::backup::LocalBackup;
use palisade_postgres::PgCluster;
use palisade_replication::upgrade::{self, MajorUpgrade, UpgradeRecord};

use super::database::{DatabaseToUpgrade, is_usable};
use crate::command::CommandError;
use crate::data_generation::NewDataGeneration;
use crate::hosts::combine_errors;
use crate::remote_tasks;

/// For the audit log.
const REASON: &str = "palisade replica upgrade";
/// The agents have read the copies of a new configuration by then.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(120);
/// A copy of all data takes less.
const COPY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Each step returns its result in one line, which the plan keeps.
impl DatabaseToUpgrade {
    pub(super) fn prepare(&self, to: Option<u32>) -> Result<String, CommandError> {
        let (name, old) = (&self.workload.name, &self.configured_cluster);
        let way_on = format!(
            "If its upgrade to {old} was broken off, run `palisade replica upgrade convert {name}` or `palisade replica upgrade back {name}`"
        );
        let is_switched = self.switched_upgrade().is_ok() && self.require_stopped().is_ok();
        let copies =
            self.require_running_locally().map_err(|failure| failure.with_hint_if(is_switched, &way_on))?;
        if let Some(copy) = copies.replicas.iter().find(|copy| !self.is_standby_ready(copy)) {
            return Err(CommandError::failed(format!(
                "the replica on {} lacks data, so there would be only one replica to go back to. See `palisade replica list {name}`",
                copy.host
            )));
        }
        let earlier = self
            .prepared_upgrade_record()?
            .map(|record| record.upgrade)
            .filter(|earlier| earlier.old == *old);
        let version =
            to.or(earlier.as_ref().map(|earlier| earlier.new.version)).or_else(upgrade::newest_version);
        let version = version.filter(|version| *version > old.version).ok_or_else(|| {
            CommandError::usage(format!(
                "{name} has PostgreSQL {}, and no newer version is installed or named. Install one on every host of {name}",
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
        // The settings may have changed since.
        earlier.map_or(Ok(()), |earlier| self.remove(&earlier))?;
        self.ask_replica_hosts(&remote_tasks::check_upgrade(&upgrade))?;
        let created = self.ask_replica_hosts(&remote_tasks::create_upgrade(&upgrade));
        match created.and_then(|_| self.ask_local_host(&remote_tasks::rehearse_upgrade(&upgrade))) {
            Ok(notes) => Ok(format!(
                "{name} can be upgraded from {old} to {}{}",
                upgrade.new,
                sentences(notes.as_slice())
            )),
            Err(failure) => {
                let left = self.remove(&upgrade).err().map(|failure| failure.message);
                Err(combine_errors(&[failure.message].into_iter().chain(left).collect::<Vec<_>>()))
            }
        }
    }

    pub(super) fn switch(&self) -> Result<String, CommandError> {
        let upgrade = MajorUpgrade { origin_host: self.local_host.name.clone(), ..self.current_upgrade()? };
        self.require_stopped_locally()?;
        if self.configured_cluster == upgrade.old {
            self.ask_replica_hosts(&remote_tasks::reserve_upgrade(&upgrade))?;
        }
        self.switch_configuration(&upgrade.new, &upgrade)?;
        if self.configured_cluster == upgrade.old {
            self.await_replicas(NOTICE_TIMEOUT, |copy| !is_usable(copy))?;
        }
        Ok(format!("cluster.toml names PostgreSQL {} on every host", upgrade.new))
    }

    pub(super) fn convert(&self) -> Result<String, CommandError> {
        let (upgrade, name) = (self.switched_upgrade()?, &self.workload.name);
        self.require_stopped_locally()?;
        self.ask_replica_hosts(&remote_tasks::await_database_end(&upgrade.old))?;
        let notes = self.ask_local_host(&remote_tasks::convert_data(&upgrade)).map_err(|failure| {
            let way_back = format!(
                "The previous data is intact, and `palisade replica upgrade back {name}` returns to it"
            );
            CommandError::failed(format!("{way_back}. {}", failure.message))
        })?;
        self.await_replicas(NOTICE_TIMEOUT, |copy| copy.host != self.local_host.name || is_usable(copy))?;
        NewDataGeneration::begin(name, &self.local_host.name, REASON)?.await_stored()?;
        Ok(format!(
            "PostgreSQL {} has all data of {}{}",
            upgrade.new,
            upgrade.old,
            sentences(notes.as_slice())
        ))
    }

    pub(super) fn upgrade_stanza(&self) -> Result<String, CommandError> {
        let name = &self.workload.name;
        let Some(backup) = self.backup() else { return Ok(format!("{name} has no backup by pgBackRest")) };
        self.require_running_locally()?;
        let here = LocalBackup::new(self.configuration.cluster(), backup, &self.local_host.name);
        here.upgrade_stanzas()?;
        Ok(format!("the stanza {} takes the WAL of PostgreSQL {}", backup.name, self.configured_cluster))
    }

    pub(super) fn finish(&self) -> Result<String, CommandError> {
        let upgrade = self.switched_upgrade()?;
        self.require_running_locally()?;
        self.ask_local_host(&remote_tasks::analyze_data(&upgrade.new))?;
        self.await_replicas(COPY_TIMEOUT, |copy| is_usable(copy) && self.is_standby_ready(copy))?;
        Ok(format!(
            "every replica has PostgreSQL {}. When you no longer need the way back, run {}",
            upgrade.new,
            self.how_to_drop(&upgrade.old)
        ))
    }

    pub(super) fn roll_back(&self, accepts_loss: bool) -> Result<String, CommandError> {
        let (upgrade, name) = (self.current_upgrade()?, &self.workload.name);
        let MajorUpgrade { old, new, origin_host: origin, .. } = &upgrade;
        let is_switched = self.configured_cluster == *new;
        if is_switched {
            self.require_stopped()?;
        }
        let has_writes = self.ask_replica_hosts(&remote_tasks::may_have_writes(&upgrade))?.contains(&true);
        if has_writes && !accepts_loss {
            return Err(CommandError::failed(format!(
                "PostgreSQL {new} has been started, and may have writes that {old} lacks. To keep them, start {name} again. To lose them, run `palisade replica upgrade back {name} --accept-loss`"
            )));
        }
        // SAFE-13: the sync sets since the upgrade say nothing about the previous data of the other hosts.
        let generation = if has_writes && is_switched {
            Some(NewDataGeneration::begin(name, origin, REASON)?)
        } else {
            None
        };
        self.switch_configuration(old, &upgrade)?;
        if is_switched {
            self.await_replicas(NOTICE_TIMEOUT, |copy| copy.host != *origin || is_usable(copy))?;
        }
        if let Some(generation) = generation {
            generation.await_stored()?;
        }
        self.ask_replica_hosts(&if has_writes {
            remote_tasks::forget_upgrade(&upgrade)
        } else {
            remote_tasks::release_upgrade(&upgrade)
        })?;
        let mut notes = Vec::new();
        if has_writes {
            notes.push(format!("The lost writes stay in {new}, until you run {}", self.how_to_drop(new)));
            notes.extend(self.backup().map(|backup| {
                format!(
                    "After the start, run `palisade replica upgrade stanza {name}` and `palisade backup run {}`",
                    backup.name
                )
            }));
        }
        Ok(format!("cluster.toml names PostgreSQL {old} on every host{}", sentences(&notes)))
    }

    pub(super) fn discard(&self) -> Result<String, CommandError> {
        let Some(UpgradeRecord { upgrade, .. }) = self.prepared_upgrade_record()? else {
            return Ok(format!("no upgrade of {} is prepared", self.workload.name));
        };
        if upgrade.new == self.configured_cluster {
            return Ok(format!("nothing was removed, because cluster.toml names PostgreSQL {}", upgrade.new));
        }
        self.remove(&upgrade)?;
        Ok(format!("the unused clusters {} were removed", upgrade.new))
    }

    fn remove(&self, upgrade: &MajorUpgrade) -> Result<(), CommandError> {
        self.ask_replica_hosts(&remote_tasks::remove_upgrade(upgrade))?;
        self.ask_replica_hosts(&remote_tasks::forget_upgrade(upgrade)).map(drop)
    }

    fn how_to_drop(&self, PgCluster { version, name }: &PgCluster) -> String {
        let hosts: Vec<&str> = self.replica_hosts().map(|host| host.name.as_str()).collect();
        format!("`pg_dropcluster {version} {name}` on {}", hosts.join(" and "))
    }
}

/// These sentences after another one.
fn sentences(notes: &[String]) -> String {
    notes.iter().flat_map(|note| [". ", note]).collect()
}

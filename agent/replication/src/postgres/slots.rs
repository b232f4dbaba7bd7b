//! Preserves replication slots across a failover or a planned move of the primary. PostgreSQL itself keeps a
//! slot only on the server where it was created.
//!
//! Each standby keeps a copy of the primary's physical slots. From version 17 on, PostgreSQL copies logical
//! failover slots itself, provided that the standby streams through a slot. Only in that case does Palisade
//! create slots of its own, called *managed* slots, and only for standbys that are connected.

mod droppable;
mod lost;
mod managed;
mod mirror;

use std::collections::BTreeSet;
use std::fs;

pub(super) use lost::{ExpectedSlots, LostSlots};
pub(super) use managed::ManagedSlots;
pub(super) use mirror::{PrimarySlots, SlotMirror};
use nix::sys::signal::{Signal, kill};
use palisade_os::destroy::{OwnershipCheck as _, rename_no_replace};
use palisade_os::file;
use palisade_postgres::files::{GeneratedFiles, SLOT_SETTINGS_FILE};
use palisade_postgres::{Lsn, PostmasterState, RunningServer};
use serde::Deserialize;

use super::server::REPLICATION_ROLE;
use super::upkeep::{LazyConnection, LocalCluster, SharedUpkeepState};
use crate::files::{with_path, write_if_changed};

/// The first version of PostgreSQL with failover slots.
const FAILOVER_SLOTS_VERSION: u32 = 17;
/// PostgreSQL's name for the process that copies failover slots.
const SLOT_SYNC_WORKER: &str = "slotsync worker";

/// A row of `pg_replication_slots`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ReplicationSlot {
    pub(super) slot_name: String,
    /// The output plugin, which only a logical slot has.
    pub(super) plugin: Option<String>,
    temporary: bool,
    active: bool,
    xmin: Option<String>,
    catalog_xmin: Option<String>,
    restart_lsn: Option<String>,
    confirmed_flush_lsn: Option<String>,
    wal_status: Option<WalStatus>,
    invalidation_reason: Option<String>,
    failover: bool,
    synced: bool,
}

/// Whether the server still has the WAL that a slot needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum WalStatus {
    Lost,
    /// `reserved`, `extended` or `unreserved`.
    #[serde(other)]
    Kept,
}

impl ReplicationSlot {
    /// Returns the oldest WAL position that the slot retains.
    fn restart_position(&self) -> Option<Lsn> {
        self.restart_lsn.as_ref()?.parse().ok()
    }

    fn is_valid(&self) -> bool {
        self.wal_status != Some(WalStatus::Lost) && self.invalidation_reason.is_none()
    }

    /// Whether this is the slot of one of Palisade's standbys.
    fn is_managed(&self) -> bool {
        let number = self.slot_name.strip_prefix(REPLICATION_ROLE).and_then(|rest| rest.strip_prefix('_'));
        self.plugin.is_none() && number.is_some_and(|number| number.parse::<u8>().is_ok())
    }

    /// Whether the slot belongs to a user's program, which expects it to survive a failover.
    fn is_user_slot(&self) -> bool {
        !self.temporary && !self.is_managed()
    }
}

pub(super) fn list(server: &mut LazyConnection) -> Result<Vec<ReplicationSlot>, String> {
    server.rows("select * from pg_replication_slots order by slot_name", &[])
}

pub(super) fn user_slot_names(slots: &[ReplicationSlot]) -> BTreeSet<String> {
    slots.iter().filter(|slot| slot.is_user_slot()).map(|slot| slot.slot_name.clone()).collect()
}

/// Returns a note about the primary's slots that cannot be copied to a standby, if there are any.
pub(super) fn describe_uncopyable_slots(cluster: &LocalCluster, slots: &[ReplicationSlot]) -> Vec<String> {
    let uncopyable =
        slots.iter().filter(|slot| slot.is_user_slot() && slot.plugin.is_some() && !slot.failover);
    let names: Vec<&str> = uncopyable.map(|slot| slot.slot_name.as_str()).collect();
    let reason = if cluster.pg_cluster.version < FAILOVER_SLOTS_VERSION {
        "PostgreSQL copies logical slots to a standby only from version 17 on. A subscriber then needs a new slot and a new copy of its tables"
    } else {
        "PostgreSQL copies only failover slots to a standby. Set `failover = true` for the subscription, or create the slot with `failover => true`"
    };
    let slot = if names.len() == 1 { "slot" } else { "slots" };
    let note = format!(
        "a move or a failover loses the logical replication {slot} {}, because {reason}",
        names.join(", ")
    );
    if names.is_empty() { Vec::new() } else { vec![note] }
}

pub(super) fn is_streaming(local: &mut LazyConnection) -> bool {
    local
        .query("select from pg_stat_wal_receiver where status = 'streaming'", &[])
        .is_ok_and(|rows| !rows.is_empty())
}

/// Makes a disconnected standby stream without a slot. This is for when the primary cannot be queried,
/// because a standby that asks for a missing slot receives nothing.
pub(super) fn stream_without_slot(
    cluster: &LocalCluster,
    local: &mut LazyConnection,
    shared: &SharedUpkeepState,
) {
    if cluster.config_folder().join(SLOT_SETTINGS_FILE).exists() && !is_streaming(local) {
        // After a failure, the next poll tries again.
        drop(configure(cluster, "", shared));
    }
}

/// Stops the process that copies failover slots. A promotion waits for that process, which may in turn be
/// waiting for a dead host. Call this after the server has been told to forget its primary.
pub(super) fn stop_slot_sync(cluster: &LocalCluster) {
    if cluster.pg_cluster.version < FAILOVER_SLOTS_VERSION {
        return;
    }
    if cluster.config_folder().join(SLOT_SETTINGS_FILE).exists() && remove_settings(cluster).is_ok() {
        cluster.reload();
    }
    for (pid, title) in RunningServer::process_titles(&cluster.data_folder) {
        if title.ends_with(&format!(": {SLOT_SYNC_WORKER}")) {
            // The process may already have exited.
            let _ = kill(pid, Signal::SIGTERM);
        }
    }
}

/// Removes Palisade's slots and their settings from a stopped server, which an operator may start without
/// Palisade next.
pub(super) fn remove_managed(cluster: &LocalCluster) {
    if !matches!(PostmasterState::find(&cluster.data_folder), Ok(PostmasterState::Absent)) {
        return;
    }
    drop(remove_settings(cluster));
    // Errors are ignored. A leftover slot only retains WAL, and must not make the stop fail.
    for entry in file::entries(&cluster.data_folder.join("pg_replslot")).flatten() {
        let slot = ReplicationSlot {
            slot_name: entry.file_name().to_string_lossy().into_owned(),
            ..ReplicationSlot::default()
        };
        // The folder is renamed, because PostgreSQL does not start with a half-deleted slot. It removes
        // folders with this extension itself.
        if slot.is_managed() {
            drop(rename_no_replace(&entry.path(), &entry.path().with_added_extension("tmp")));
        }
    }
}

/// Writes the settings file for slots and reloads the server. If `settings` is empty, the file is removed.
fn configure(cluster: &LocalCluster, settings: &str, shared: &SharedUpkeepState) -> Result<(), String> {
    let path = cluster.config_folder().join(SLOT_SETTINGS_FILE);
    let text =
        format!("# Written by the Palisade agent for failover slots. It overwrites all changes.\n{settings}");
    let wanted = if settings.is_empty() { None } else { Some(text) };
    if fs::read_to_string(&path).ok() == wanted {
        return Ok(());
    }
    let _permit = shared.permit_file_changes()?;
    match wanted {
        Some(text) => write_if_changed(&path, &text, 0o600)?,
        None => remove_settings(cluster)?,
    }
    cluster.reload();
    Ok(())
}

fn remove_settings(cluster: &LocalCluster) -> Result<(), String> {
    let config = cluster.config_folder();
    let path = config.join(SLOT_SETTINGS_FILE);
    GeneratedFiles(&config).remove(&path).map_err(with_path(&path))
}

/// Runs a query that returns a WAL position.
fn query_position(server: &mut LazyConnection, query: &str) -> Result<Lsn, String> {
    server.query_first_column(query, &[])?.concat().parse()
}

/// Whether a slot that retains `kept_bytes` of WAL threatens to fill the disk. That is assumed once it
/// retains more than the remaining free space.
fn fills_disk(cluster: &LocalCluster, kept_bytes: u64) -> bool {
    crate::files::free_bytes(&cluster.data_folder.join("pg_wal")).is_ok_and(|free| kept_bytes > free)
}

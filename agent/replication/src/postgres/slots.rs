//! Replication slots across a move. PostgreSQL keeps a slot only on the server where it was made.
//!
//! Each standby keeps a copy of the primary's physical slots. From version 17 on, PostgreSQL copies logical failover slots itself, if the
//! standby streams through a slot. Only then does Palisade have slots of its own, and only for a standby that is there.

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
    /// Only a logical slot has one.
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
    /// From where the slot keeps the WAL.
    fn restart_position(&self) -> Option<Lsn> {
        self.restart_lsn.as_ref()?.parse().ok()
    }

    fn is_valid(&self) -> bool {
        self.wal_status != Some(WalStatus::Lost) && self.invalidation_reason.is_none()
    }

    /// Whether a standby of Palisade streams through it.
    fn is_managed(&self) -> bool {
        let number = self.slot_name.strip_prefix(REPLICATION_ROLE).and_then(|rest| rest.strip_prefix('_'));
        self.plugin.is_none() && number.is_some_and(|number| number.parse::<u8>().is_ok())
    }

    /// Whether a user's program expects to find it again.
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

/// Tells of the primary's slots that no standby can have.
pub(super) fn describe_unmovable_slots(cluster: &LocalCluster, slots: &[ReplicationSlot]) -> Vec<String> {
    let lost = slots.iter().filter(|slot| slot.is_user_slot() && slot.plugin.is_some() && !slot.failover);
    let names: Vec<&str> = lost.map(|slot| slot.slot_name.as_str()).collect();
    let why = if cluster.cluster.version < FAILOVER_SLOTS_VERSION {
        "PostgreSQL copies logical slots to a standby only from version 17 on. A subscriber then needs a new slot and a new copy of its tables"
    } else {
        "PostgreSQL copies only failover slots to a standby. Set `failover = true` for the subscription, or create the slot with `failover => true`"
    };
    let slot = if names.len() == 1 { "slot" } else { "slots" };
    let note = format!(
        "a move or a failover loses the logical replication {slot} {}, because {why}",
        names.join(", ")
    );
    if names.is_empty() { Vec::new() } else { vec![note] }
}

pub(super) fn is_streaming(here: &mut LazyConnection) -> bool {
    here.query("select from pg_stat_wal_receiver where status = 'streaming'", &[])
        .is_ok_and(|rows| !rows.is_empty())
}

/// A standby that names a slot which the primary lacks receives nothing. So it names none while it cannot ask the primary.
pub(super) fn stream_without_slot(
    cluster: &LocalCluster,
    here: &mut LazyConnection,
    shared: &SharedUpkeepState,
) {
    if cluster.cluster.config_folder().join(SLOT_SETTINGS_FILE).exists() && !is_streaming(here) {
        // The next round tries again.
        drop(configure(cluster, "", shared));
    }
}

/// Before a promotion, and after the server was told to forget its primary. The promotion waits for the process that copies slots, which may
/// wait for an answer of a dead host.
pub(super) fn stop_slot_sync(cluster: &LocalCluster) {
    if cluster.cluster.version < FAILOVER_SLOTS_VERSION {
        return;
    }
    if cluster.cluster.config_folder().join(SLOT_SETTINGS_FILE).exists() && remove_settings(cluster).is_ok() {
        cluster.reload();
    }
    for (pid, title) in RunningServer::process_titles(&cluster.data_folder) {
        if title.ends_with(&format!(": {SLOT_SYNC_WORKER}")) {
            // It may have ended by itself.
            let _ = kill(pid, Signal::SIGTERM);
        }
    }
}

/// Removes Palisade's slots and their settings from a stopped server, which an operator may start without Palisade next.
pub(super) fn remove_managed(cluster: &LocalCluster) {
    if !matches!(PostmasterState::find(&cluster.data_folder), Ok(PostmasterState::Absent)) {
        return;
    }
    drop(remove_settings(cluster));
    // A slot that stays only keeps WAL, and must not fail the stop.
    for entry in file::entries(&cluster.data_folder.join("pg_replslot")).flatten() {
        let slot = ReplicationSlot {
            slot_name: entry.file_name().to_string_lossy().into_owned(),
            ..ReplicationSlot::default()
        };
        // PostgreSQL does not start with half a slot, and removes a folder with this ending by itself.
        if slot.is_managed() {
            drop(rename_no_replace(&entry.path(), &entry.path().with_added_extension("tmp")));
        }
    }
}

/// Gives the server these settings, or none.
fn configure(cluster: &LocalCluster, settings: &str, shared: &SharedUpkeepState) -> Result<(), String> {
    let path = cluster.cluster.config_folder().join(SLOT_SETTINGS_FILE);
    let text =
        format!("# Written by the Palisade agent for failover slots. It overwrites all changes.\n{settings}");
    let wanted = (!settings.is_empty()).then_some(text);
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
    let config = cluster.cluster.config_folder();
    let path = config.join(SLOT_SETTINGS_FILE);
    GeneratedFiles(&config).remove(&path).map_err(with_path(&path))
}

/// The position that a query returns.
fn query_position(server: &mut LazyConnection, query: &str) -> Result<Lsn, String> {
    server.query_first_column(query, &[])?.concat().parse()
}

/// Whether a slot that keeps so much WAL is about to fill the disk: it keeps more than is left.
fn fills_disk(cluster: &LocalCluster, kept_bytes: u64) -> bool {
    crate::files::free_bytes(&cluster.data_folder.join("pg_wal")).is_ok_and(|free| kept_bytes > free)
}

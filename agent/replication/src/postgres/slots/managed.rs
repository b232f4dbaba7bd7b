//! Maintains the *managed* slots on the primary, through which Palisade's standbys stream when failover slots
//! are in use.
//!
//! A standby creates its own slot, and the primary drops it when the standby is gone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::droppable::DroppableSlot;
use super::{ReplicationSlot, configure, fills_disk, query_position};
use crate::postgres::server::standby_name;
use crate::postgres::upkeep::{LazyConnection, LocalCluster, SharedUpkeepState};

/// How long logical replication subscribers are held back for a synchronous standby that is disconnected, as
/// can happen with `synchronous_strict`.
const SUBSCRIBER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The slot of a standby that has been gone for this long is dropped. This is longer than a restart of the
/// standby takes.
const ABSENT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(in crate::postgres) struct ManagedSlots {
    unused_since: BTreeMap<String, Instant>,
    /// When each lagging slot was first seen at its current position. This is needed because PostgreSQL shows
    /// the slot of a dead host as active until `wal_sender_timeout`.
    stalled_since: BTreeMap<(String, Lsn), Instant>,
}

impl ManagedSlots {
    /// Makes the subscribers of failover slots receive only changes that the `sync_standbys` have, and drops
    /// slots that would retain WAL forever.
    pub(in crate::postgres) fn maintain(
        &mut self,
        cluster: &LocalCluster,
        local: &mut LazyConnection,
        slots: &[ReplicationSlot],
        sync_standbys: &[HostId],
        shared: &SharedUpkeepState,
    ) -> Result<(), String> {
        let managed: Vec<&ReplicationSlot> = slots.iter().filter(|slot| slot.is_managed()).collect();
        let unused = managed.iter().filter(|slot| !slot.active).map(|slot| &slot.slot_name);
        let since = |name: &String| self.unused_since.get(name).copied().unwrap_or_else(Instant::now);
        self.unused_since = unused.map(|name| (name.clone(), since(name))).collect();
        let unused_for = |slot: &ReplicationSlot| {
            self.unused_since.get(&slot.slot_name).map(Instant::elapsed).unwrap_or_default()
        };
        let is_synchronous =
            |slot: &ReplicationSlot| sync_standbys.iter().any(|host| standby_name(*host) == slot.slot_name);

        // Only usable slots are listed, because PostgreSQL also blocks the subscribers for a slot that is
        // missing or invalid.
        let sync_slots = managed
            .iter()
            .filter(|slot| is_synchronous(slot) && slot.is_valid() && slot.restart_position().is_some());
        let sync_slots = sync_slots.filter(|slot| unused_for(slot) < SUBSCRIBER_WAIT_TIMEOUT);
        let names: Vec<&str> = sync_slots.map(|slot| slot.slot_name.as_str()).collect();
        let setting = format!("synchronized_standby_slots = '{}'\n", names.join(", "));
        // An error is returned only at the end, so that slots are dropped even if the disk is full.
        let configure_result = configure(cluster, if names.is_empty() { "" } else { &setting }, shared);

        let stalled_before = std::mem::take(&mut self.stalled_since);
        for slot in managed {
            let wal_end = query_position(local, "select pg_current_wal_flush_lsn()::text")?;
            let restart = slot.restart_position().unwrap_or(wal_end);
            let key = (slot.slot_name.clone(), restart);
            let stalled_since = stalled_before.get(&key).copied().unwrap_or_else(Instant::now);
            if restart < wal_end {
                self.stalled_since.insert(key, stalled_since);
            }
            let is_harmful =
                stalled_since.elapsed() > ABSENT_TIMEOUT || fills_disk(cluster, wal_end.bytes_since(restart));
            if unused_for(slot) > ABSENT_TIMEOUT || !slot.is_valid() || (is_harmful && !is_synchronous(slot))
            {
                let terminate_query = "select pg_terminate_backend(active_pid, 1000) from pg_replication_slots where slot_name = $1";
                local.query(terminate_query, &[&slot.slot_name])?;
                if let Some(droppable) = DroppableSlot::if_managed(slot) {
                    droppable.drop_on(local)?;
                }
            }
        }
        configure_result
    }
}

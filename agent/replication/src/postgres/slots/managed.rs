//! The slots on the primary through which its standbys stream. A standby creates its own, and the primary drops it when the standby is gone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::droppable::DroppableSlot;
use super::{ReplicationSlot, configure, fills_disk, query_position};
use crate::postgres::server::standby_name;
use crate::postgres::upkeep::{LazyConnection, LocalCluster, SharedUpkeepState};

/// Subscribers wait so long for a standby that is gone and still counts, as in the strict mode.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The slot of a standby that is gone for so long is dropped. It outlasts a restart of the standby.
const ABSENT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(in crate::postgres) struct ManagedSlots {
    unused_since: BTreeMap<String, Instant>,
    /// Since when each slot that is behind has stood at its position. PostgreSQL takes a slot of a dead host for used until `wal_sender_timeout`.
    stalled_since: BTreeMap<(String, Lsn), Instant>,
}

impl ManagedSlots {
    /// Lets subscribers of failover slots receive only what the `counted` standbys have, and drops slots that would keep the WAL for ever.
    pub(in crate::postgres) fn maintain(
        &mut self,
        cluster: &LocalCluster,
        here: &mut LazyConnection,
        slots: &[ReplicationSlot],
        counted: &[HostId],
        shared: &SharedUpkeepState,
    ) -> Result<(), String> {
        let own: Vec<&ReplicationSlot> = slots.iter().filter(|slot| slot.is_managed()).collect();
        let unused = own.iter().filter(|slot| !slot.active).map(|slot| &slot.slot_name);
        let since = |name: &String| self.unused_since.get(name).copied().unwrap_or_else(Instant::now);
        self.unused_since = unused.map(|name| (name.clone(), since(name))).collect();
        let unused_for = |slot: &ReplicationSlot| {
            self.unused_since.get(&slot.slot_name).map(Instant::elapsed).unwrap_or_default()
        };
        let counts =
            |slot: &ReplicationSlot| counted.iter().any(|host| standby_name(*host) == slot.slot_name);

        // PostgreSQL holds up the subscribers for a slot that it lacks, too.
        let awaited =
            own.iter().filter(|slot| counts(slot) && slot.is_valid() && slot.restart_position().is_some());
        let awaited = awaited.filter(|slot| unused_for(slot) < WAIT_TIMEOUT);
        let names: Vec<&str> = awaited.map(|slot| slot.slot_name.as_str()).collect();
        let setting = format!("synchronized_standby_slots = '{}'\n", names.join(", "));
        // On a full disk, the slots are dropped all the same.
        let configured = configure(cluster, if names.is_empty() { "" } else { &setting }, shared);

        let stalled_before = std::mem::take(&mut self.stalled_since);
        for slot in own {
            let written = query_position(here, "select pg_current_wal_flush_lsn()::text")?;
            let restart = slot.restart_position().unwrap_or(written);
            let key = (slot.slot_name.clone(), restart);
            let stalled_since = stalled_before.get(&key).copied().unwrap_or_else(Instant::now);
            if restart < written {
                self.stalled_since.insert(key, stalled_since);
            }
            let is_harmful =
                stalled_since.elapsed() > ABSENT_TIMEOUT || fills_disk(cluster, written.bytes_since(restart));
            if unused_for(slot) > ABSENT_TIMEOUT || !slot.is_valid() || (is_harmful && !counts(slot)) {
                let end = "select pg_terminate_backend(active_pid, 1000) from pg_replication_slots where slot_name = $1";
                here.query(end, &[&slot.slot_name])?;
                DroppableSlot::if_managed(slot).map_or(Ok(()), |slot| slot.drop_on(here))?;
            }
        }
        configured
    }
}

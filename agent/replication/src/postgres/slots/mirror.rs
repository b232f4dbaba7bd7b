//! Mirrors the primary's replication slots on a standby, as far as PostgreSQL allows, and drops slots that
//! would retain the standby's WAL forever.
//!
//! A slot on the primary is called the *origin* of its *copy* on the standby. Palisade copies physical slots
//! itself. Logical failover slots are copied by PostgreSQL's slot sync worker, which this module enables and
//! assists. The *ledger* records which files and replication slots this host has shared with other replicas.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::droppable::{DroppableSlot, StandbySlotFacts, TEMPORARY_SLOT_PREFIX};
use super::{
    FAILOVER_SLOTS_VERSION, ReplicationSlot, SLOT_SYNC_WORKER, configure, fills_disk, list, query_position,
    user_slot_names,
};
use crate::postgres::configuration::SyncLedger;
use crate::postgres::server::standby_name;
use crate::postgres::upkeep::{LazyConnection, LocalCluster, SharedUpkeepState, UpkeepFindings};

/// The most WAL that a standby retains for a physical slot that is unused on the primary, so that a dead
/// client does not fill both disks at once. An unused slot that an administrator created on the standby
/// raises an alarm at this size.
const UNUSED_BYTES_MAX: u64 = 1 << 30;
/// The temporary slots on a standby are dropped if the slot sync worker has not created its copies after this
/// long.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The worker is woken for this long after a failover slot has advanced. The period is limited, because each
/// of its attempts may write to the log.
const WAKE_PERIOD: Duration = Duration::from_secs(3);
const CREATE_SLOT_QUERY: &str = "select from pg_create_physical_replication_slot($1::name, $2::boolean)";

/// The slots of the primary, as a standby sees them.
pub(in crate::postgres) struct PrimarySlots<'a> {
    pub(in crate::postgres) host_name: &'a str,
    pub(in crate::postgres) slots: &'a [ReplicationSlot],
    /// Whether the primary drops the slot of a standby that is gone. Palisade 0.3 does not.
    pub(in crate::postgres) drops_absent_standby_slots: bool,
}

impl PrimarySlots<'_> {
    fn has_failover_slot(&self, name: &str) -> bool {
        self.copyable().any(|slot| slot.failover && slot.slot_name == name)
    }

    /// Returns the slots that can be copied to a standby.
    fn copyable(&self) -> impl Iterator<Item = &ReplicationSlot> {
        self.slots
            .iter()
            .filter(|slot| slot.is_user_slot() && slot.is_valid() && (slot.plugin.is_none() || slot.failover))
    }
}

#[derive(Default)]
pub(in crate::postgres) struct SlotMirror {
    /// The positions of the primary's failover slots, and when they last changed.
    last_advance: Option<(Vec<Option<String>>, Instant)>,
    /// When temporary slots were last created to preserve the positions of failover slots.
    pinned_since: Option<Instant>,
    findings: UpkeepFindings,
}

impl SlotMirror {
    pub(in crate::postgres) fn findings(&self) -> &UpkeepFindings {
        &self.findings
    }

    pub(in crate::postgres) fn sync(
        &mut self,
        cluster: &LocalCluster,
        local: &mut LazyConnection,
        remote: &mut LazyConnection,
        primary: &PrimarySlots<'_>,
        local_host: HostId,
        shared: &SharedUpkeepState,
    ) -> Result<(), String> {
        let slots = list(local);
        // The worker stays enabled while its copies exist, because only it can drop them.
        let has_copies = slots.as_ref().is_ok_and(|slots| slots.iter().any(|slot| slot.synced));
        let needs_worker = cluster.pg_cluster.version >= FAILOVER_SLOTS_VERSION
            && primary.drops_absent_standby_slots
            && (has_copies || primary.copyable().any(|slot| slot.failover));
        // If a local slot has the name of a failover slot, the worker fails and pauses for 10 s.
        let has_conflicting_name =
            |slot: &ReplicationSlot| !slot.synced && primary.has_failover_slot(&slot.slot_name);
        let has_no_conflict = slots.as_ref().is_ok_and(|slots| !slots.iter().any(has_conflicting_name));
        let managed_slot = if needs_worker { Some(standby_name(local_host)) } else { None };
        let slot_creation_error =
            stream_through_slot(cluster, remote, primary, managed_slot, has_no_conflict, shared)?;
        let slots = slots?;
        let mut findings = UpkeepFindings::default();
        if !slots.is_empty() || primary.copyable().next().is_some() {
            // The query returns no row, and so fails, if the server has been promoted in the meantime.
            let replayed =
                query_position(local, "select pg_last_wal_replay_lsn()::text where pg_is_in_recovery()")?;
            self.pin_failover_slot_positions(local, primary, &slots, needs_worker)?;
            drop_leftovers(cluster, local, primary, &slots, replayed, &mut findings, shared)?;
            let mut failures = copy_physical(local, primary, replayed)?;
            failures.extend(slot_creation_error);
            self.wake_worker(local, primary)?;
            findings.notes.extend(describe_incomplete_copies(local, primary, failures.first())?);
        }
        self.findings = findings;
        Ok(())
    }

    /// Wakes the worker after a failover slot has advanced. After an idle period, the worker sleeps for up to
    /// 30 s.
    fn wake_worker(&mut self, local: &mut LazyConnection, primary: &PrimarySlots<'_>) -> Result<(), String> {
        let origins = primary.copyable().filter(|origin| origin.failover);
        let positions: Vec<_> = origins.map(|origin| origin.confirmed_flush_lsn.clone()).collect();
        self.last_advance.take_if(|(previous, _)| *previous != positions);
        let (_, changed_at) = self.last_advance.get_or_insert_with(|| (positions, Instant::now()));
        if changed_at.elapsed() < WAKE_PERIOD {
            let workers = local.query_first_column(
                "select pid::text from pg_stat_activity where backend_type = $1",
                &[SLOT_SYNC_WORKER],
            )?;
            for pid in workers.iter().filter_map(|pid| pid.parse().ok()) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGUSR1);
            }
        }
        Ok(())
    }

    /// Preserves the position of a former primary's failover slots with temporary slots.
    ///
    /// The failover slots have to be dropped before the worker can copy them from the new primary. A copy
    /// starts at the oldest row version and WAL that any slot on the standby retains, and is complete only
    /// when the subscriber has passed that point. The temporary slots keep that point at the old position, so
    /// that the copy is complete sooner.
    fn pin_failover_slot_positions(
        &mut self,
        local: &mut LazyConnection,
        primary: &PrimarySlots<'_>,
        slots: &[ReplicationSlot],
        needs_worker: bool,
    ) -> Result<(), String> {
        let has_synced_copy = |origin: &ReplicationSlot| {
            slots.iter().any(|slot| slot.synced && slot.slot_name == origin.slot_name)
        };
        let is_needed =
            needs_worker && !primary.copyable().filter(|origin| origin.failover).all(has_synced_copy);
        if !is_needed || self.pinned_since.is_none_or(|since| since.elapsed() > PIN_TIMEOUT) {
            for slot in slots.iter().filter(|slot| slot.temporary).filter_map(DroppableSlot::if_managed) {
                slot.drop_on(local)?;
            }
        }
        if !is_needed {
            return Ok(());
        }

        let previous = slots
            .iter()
            .filter(|slot| !slot.synced && slot.failover && primary.has_failover_slot(&slot.slot_name));
        for (number, slot) in previous.enumerate() {
            let copy = "select from pg_copy_logical_replication_slot($1::name, $2::name, true)";
            // A failure only makes the copy take longer.
            drop(local.query(copy, &[&slot.slot_name, &format!("{TEMPORARY_SLOT_PREFIX}{number}")]));
            self.pinned_since = Some(Instant::now());
        }
        Ok(())
    }
}

/// Makes the standby stream through the slot `name`, or without a slot if it is `None`. `enable_worker` turns
/// the slot sync worker on. Returns the error if the primary has refused to create the slot.
fn stream_through_slot(
    cluster: &LocalCluster,
    remote: &mut LazyConnection,
    primary: &PrimarySlots<'_>,
    name: Option<String>,
    enable_worker: bool,
    shared: &SharedUpkeepState,
) -> Result<Option<String>, String> {
    let Some(name) = name else { return configure(cluster, "", shared).map(|()| None) };
    let exists = primary.slots.iter().any(|slot| slot.slot_name == name && slot.is_managed());
    // The slot retains no WAL until the standby uses it.
    if !exists && let Err(error) = remote.query(CREATE_SLOT_QUERY, &[&name, "false"]) {
        return configure(cluster, "", shared).map(|()| Some(format!("{}: {error}", primary.host_name)));
    }
    let settings = format!(
        "primary_slot_name = '{name}'\nhot_standby_feedback = on\nsync_replication_slots = {enable_worker}\n"
    );
    configure(cluster, &settings, shared).map(|()| None)
}

/// Drops the slots that are left from this host's time as the primary, and the copies of slots that the
/// primary no longer has.
fn drop_leftovers(
    cluster: &LocalCluster,
    local: &mut LazyConnection,
    primary: &PrimarySlots<'_>,
    slots: &[ReplicationSlot],
    replayed: Lsn,
    findings: &mut UpkeepFindings,
    shared: &SharedUpkeepState,
) -> Result<(), String> {
    let old_ledger = SyncLedger::read(cluster)?;
    for slot in slots.iter().filter(|slot| !slot.active && !slot.temporary) {
        let name = &slot.slot_name;
        let kept_bytes = slot.restart_position().map_or(0, |restart| replayed.bytes_since(restart));
        let origin = primary.copyable().find(|origin| origin.slot_name == *name);
        let facts = StandbySlotFacts {
            primary_slot: origin,
            is_abandoned: origin.is_some_and(|origin| is_abandoned(origin, replayed)),
            is_in_ledger: old_ledger.slots.contains(name),
            fills_disk: fills_disk(cluster, kept_bytes),
            major_version: cluster.pg_cluster.version,
        };
        if let Some(unwanted) = DroppableSlot::on_standby(slot, facts) {
            // `permit_file_changes` fails if the server is about to be promoted, in which case the slot has
            // to stay.
            drop(shared.permit_file_changes()?);
            unwanted.drop_on(local)?;
            eprintln!("the replication slot {name} was dropped on this standby, because {}", unwanted.reason);
        } else if slot.synced && facts.fills_disk {
            findings.problems.push(format!(
                "the failover slot {name} retains more WAL on this standby than its disk has free space. Start its subscriber, or drop the slot on {}",
                primary.host_name
            ));
        } else if origin.is_none() && kept_bytes > UNUSED_BYTES_MAX {
            findings.problems.push(format!(
                "the unused replication slot {name} retains more than {} GiB of WAL on this standby. Start its client, or run `select pg_drop_replication_slot('{name}')` on this host",
                UNUSED_BYTES_MAX >> 30
            ));
        }
    }
    let remaining = user_slot_names(&list(local)?);
    let mut ledger = old_ledger.clone();
    ledger.slots.retain(|name| remaining.contains(name));
    ledger.slots.extend(primary.copyable().map(|slot| slot.slot_name.clone()));
    if ledger == old_ledger {
        Ok(())
    } else {
        shared.permit_file_changes().and_then(|_permit| ledger.write(cluster))
    }
}

fn is_abandoned(origin: &ReplicationSlot, replayed: Lsn) -> bool {
    let kept_bytes = origin.restart_position().map_or(0, |restart| replayed.bytes_since(restart));
    origin.plugin.is_none() && !origin.active && kept_bytes > UNUSED_BYTES_MAX
}

/// Creates copies of the primary's physical slots, and advances them to the positions of their origins.
/// Returns the failures.
fn copy_physical(
    local: &mut LazyConnection,
    primary: &PrimarySlots<'_>,
    replayed: Lsn,
) -> Result<Vec<String>, String> {
    let mut failures = Vec::new();
    let physical = || primary.copyable().filter(|slot| slot.plugin.is_none());
    let slots = list(local)?;
    for origin in physical() {
        let name = &origin.slot_name;
        if is_abandoned(origin, replayed) {
            failures.push(format!(
                "The client of {name} is not connected, and is more than {} GiB behind",
                UNUSED_BYTES_MAX >> 30
            ));
            continue;
        }

        let copy = slots.iter().find(|slot| slot.slot_name == *name);
        let mismatched = copy.and_then(|copy| DroppableSlot::if_mismatched(copy, origin));
        if let Some(slot) = &mismatched {
            slot.drop_on(local)?;
        }
        if mismatched.is_some() || copy.is_none() {
            failures.extend(
                local
                    .query(CREATE_SLOT_QUERY, &[name, &origin.restart_position().is_some().to_string()])
                    .err(),
            );
        }
        if let Some(target) = origin.restart_position().map(|restart| restart.min(replayed).to_string()) {
            let advance = "select pg_replication_slot_advance(slot_name, $2::pg_lsn)::text from pg_replication_slots \
                           where slot_name = $1 and not active and restart_lsn < $2::pg_lsn";
            failures.extend(local.query(advance, &[name, &target]).err());
        }
    }
    Ok(failures)
}

/// Returns a note about the slots that a failover would lose now, because their copies are not complete yet.
fn describe_incomplete_copies(
    local: &mut LazyConnection,
    primary: &PrimarySlots<'_>,
    reason: Option<&String>,
) -> Result<Option<String>, String> {
    let slots = list(local)?;
    let copy_of = |origin: &ReplicationSlot| {
        slots.iter().find(|slot| {
            slot.slot_name == origin.slot_name
                && slot.is_valid()
                && !slot.temporary
                && slot.synced == origin.failover
        })
    };
    let mut names = Vec::new();
    for origin in primary.copyable() {
        // A new copy starts at the last restartpoint. Earlier WAL is only available as long as
        // `wal_keep_size` retains it.
        let lacks_wal =
            |copy: &ReplicationSlot| !origin.failover && copy.restart_position() > origin.restart_position();
        match copy_of(origin) {
            Some(copy) if !lacks_wal(copy) || has_wal(local, origin.restart_position())? => {}
            Some(_) | None => names.push(origin.slot_name.as_str()),
        }
    }

    let reason = reason.map_or("A copy is complete when the client of the slot has caught up. PostgreSQL's log on this host has the details", String::as_str);
    if names.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "a move or a failover would now lose replication slots that are not fully copied to this host: {}. {reason}",
        names.join(", ")
    )))
}

/// Whether this server still has the WAL segment that contains `position`.
fn has_wal(local: &mut LazyConnection, position: Option<Lsn>) -> Result<bool, String> {
    let size = local
        .query_first_column("select setting from pg_settings where name = 'wal_segment_size'", &[])?
        .concat();
    let segment = position.unwrap_or_default().segment_name(size.parse().unwrap_or_default());
    Ok(!local.query("select from pg_ls_waldir() where substr(name, 9) = $1", &[&segment])?.is_empty())
}

//! The slots of a standby: it has those of the primary, as far as PostgreSQL allows, and none that keeps its WAL for ever.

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

/// A standby keeps no more WAL for a physical slot that is unused on the primary, so that a dead client does not fill both disks at once. An
/// unused slot that a person has made on the standby is an alarm from then on.
const UNUSED_BYTES_MAX: u64 = 1 << 30;
/// The temporary slots of a standby are dropped after so long if PostgreSQL does not begin its copies.
const HOLD_TIMEOUT: Duration = Duration::from_secs(60);
/// For so long after a failover slot has moved, PostgreSQL's process is woken. Each of its attempts may write to the log.
const WAKE_TIME: Duration = Duration::from_secs(3);
const CREATE: &str = "select from pg_create_physical_replication_slot($1::name, $2::boolean)";

/// The primary, as a standby sees it.
pub(in crate::postgres) struct PrimarySlots<'a> {
    pub(in crate::postgres) host_name: &'a str,
    pub(in crate::postgres) slots: &'a [ReplicationSlot],
    /// Whether it drops the slot of a standby that is gone. Version 0.3 does not.
    pub(in crate::postgres) drops_absent_standby_slots: bool,
}

impl PrimarySlots<'_> {
    fn has_failover_slot(&self, name: &str) -> bool {
        self.movable().any(|slot| slot.failover && slot.slot_name == name)
    }

    /// The slots that a standby can have.
    fn movable(&self) -> impl Iterator<Item = &ReplicationSlot> {
        self.slots
            .iter()
            .filter(|slot| slot.is_user_slot() && slot.is_valid() && (slot.plugin.is_none() || slot.failover))
    }
}

#[derive(Default)]
pub(in crate::postgres) struct SlotMirror {
    /// The positions of the primary's failover slots, and when they last changed.
    moved: Option<(Vec<Option<String>>, Instant)>,
    /// Since when temporary slots stand in for failover slots.
    held_since: Option<Instant>,
    findings: UpkeepFindings,
}

impl SlotMirror {
    pub(in crate::postgres) fn findings(&self) -> &UpkeepFindings {
        &self.findings
    }

    pub(in crate::postgres) fn sync(
        &mut self,
        cluster: &LocalCluster,
        (here, there): (&mut LazyConnection, &mut LazyConnection),
        primary: &PrimarySlots<'_>,
        me: HostId,
        shared: &SharedUpkeepState,
    ) -> Result<(), String> {
        let slots = list(here);
        // Only PostgreSQL's own process can drop a slot that it has copied.
        let has_copies = slots.as_ref().is_ok_and(|slots| slots.iter().any(|slot| slot.synced));
        let copies = cluster.cluster.version >= FAILOVER_SLOTS_VERSION
            && primary.drops_absent_standby_slots
            && (has_copies || primary.movable().any(|slot| slot.failover));
        // At a slot in its way, PostgreSQL's process gives up for 10 s.
        let is_in_way = |slot: &ReplicationSlot| !slot.synced && primary.has_failover_slot(&slot.slot_name);
        let is_free = slots.as_ref().is_ok_and(|slots| !slots.iter().any(is_in_way));
        let own = copies.then(|| standby_name(me));
        let refusal = stream_through_slot(cluster, there, primary, own, is_free, shared)?;
        let (slots, mut findings) = (slots?, UpkeepFindings::default());
        if !slots.is_empty() || primary.movable().next().is_some() {
            // No row: the server has been promoted meanwhile.
            let replayed =
                query_position(here, "select pg_last_wal_replay_lsn()::text where pg_is_in_recovery()")?;
            self.hold_horizon(here, primary, &slots, copies)?;
            drop_leftovers(cluster, here, primary, (&slots, replayed), &mut findings, shared)?;
            let mut failures = copy_physical(here, primary, replayed)?;
            failures.extend(refusal);
            self.wake_worker(here, primary)?;
            findings.notes.extend(not_ready(here, primary, failures.first())?);
        }
        self.findings = findings;
        Ok(())
    }

    /// After a quiet time, PostgreSQL's process sleeps for up to 30 s. This signal only wakes it.
    fn wake_worker(&mut self, here: &mut LazyConnection, primary: &PrimarySlots<'_>) -> Result<(), String> {
        let origins = primary.movable().filter(|origin| origin.failover);
        let positions: Vec<_> = origins.map(|origin| origin.confirmed_flush_lsn.clone()).collect();
        self.moved.take_if(|(before, _)| *before != positions);
        if self.moved.get_or_insert_with(|| (positions, Instant::now())).1.elapsed() < WAKE_TIME {
            let workers = here.query_first_column(
                "select pid::text from pg_stat_activity where backend_type = $1",
                &[SLOT_SYNC_WORKER],
            )?;
            for pid in workers.iter().filter_map(|pid| pid.parse().ok()) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGUSR1);
            }
        }
        Ok(())
    }

    /// A previous primary has to drop its failover slots before PostgreSQL copies them. A copy begins at the oldest row and WAL that any slot
    /// of the standby holds, and is complete only when the subscriber has passed that point. So a temporary slot holds them meanwhile.
    fn hold_horizon(
        &mut self,
        here: &mut LazyConnection,
        primary: &PrimarySlots<'_>,
        slots: &[ReplicationSlot],
        copies: bool,
    ) -> Result<(), String> {
        let has_begun = |origin: &ReplicationSlot| {
            slots.iter().any(|slot| slot.synced && slot.slot_name == origin.slot_name)
        };
        let is_needed = copies && !primary.movable().filter(|origin| origin.failover).all(has_begun);
        if !is_needed || self.held_since.is_none_or(|since| since.elapsed() > HOLD_TIMEOUT) {
            for slot in slots.iter().filter(|slot| slot.temporary).filter_map(DroppableSlot::if_managed) {
                slot.drop_on(here)?;
            }
        }
        let previous = slots
            .iter()
            .filter(|slot| !slot.synced && slot.failover && primary.has_failover_slot(&slot.slot_name));
        for (number, slot) in previous.enumerate().filter(|_| is_needed) {
            let copy = "select from pg_copy_logical_replication_slot($1::name, $2::name, true)";
            // Without it, the copy only takes longer.
            drop(here.query(copy, &[&slot.slot_name, &format!("{TEMPORARY_SLOT_PREFIX}{number}")]));
            self.held_since = Some(Instant::now());
        }
        Ok(())
    }
}

/// Has the standby stream through the slot with this name and copy failover slots, or not. Returns why the primary has rejected the slot.
fn stream_through_slot(
    cluster: &LocalCluster,
    there: &mut LazyConnection,
    primary: &PrimarySlots<'_>,
    name: Option<String>,
    may_copy: bool,
    shared: &SharedUpkeepState,
) -> Result<Option<String>, String> {
    let Some(name) = name else { return configure(cluster, "", shared).map(|()| None) };
    let exists = primary.slots.iter().any(|slot| slot.slot_name == name && slot.is_managed());
    // The slot keeps no WAL until the standby uses it.
    if !exists && let Err(why) = there.query(CREATE, &[&name, "false"]) {
        return configure(cluster, "", shared).map(|()| Some(format!("{}: {why}", primary.host_name)));
    }
    let settings = format!(
        "primary_slot_name = '{name}'\nhot_standby_feedback = on\nsync_replication_slots = {may_copy}\n"
    );
    configure(cluster, &settings, shared).map(|()| None)
}

/// Drops the slots that are left from this host's time as the primary, and the copies of slots that the primary no longer has.
fn drop_leftovers(
    cluster: &LocalCluster,
    here: &mut LazyConnection,
    primary: &PrimarySlots<'_>,
    (slots, replayed): (&[ReplicationSlot], Lsn),
    findings: &mut UpkeepFindings,
    shared: &SharedUpkeepState,
) -> Result<(), String> {
    let known = SyncLedger::read(cluster)?;
    for slot in slots.iter().filter(|slot| !slot.active && !slot.temporary) {
        let name = &slot.slot_name;
        let kept_bytes = slot.restart_position().map_or(0, |restart| replayed.bytes_since(restart));
        let origin = primary.movable().find(|origin| origin.slot_name == *name);
        let facts = StandbySlotFacts {
            primary_slot: origin,
            is_abandoned: origin.is_some_and(|origin| is_deserted(origin, replayed)),
            is_in_ledger: known.slots.contains(name),
            fills_disk: fills_disk(cluster, kept_bytes),
            major_version: cluster.cluster.version,
        };
        if let Some(unwanted) = DroppableSlot::on_standby(slot, facts) {
            // The server may be about to be promoted.
            drop(shared.permit_file_changes()?);
            unwanted.drop_on(here)?;
            eprintln!("the replication slot {name} was dropped on this standby, because {}", unwanted.reason);
        } else if slot.synced && facts.fills_disk {
            findings.problems.push(format!(
                "the failover slot {name} keeps more WAL on this standby than its disk has left. Start its subscriber, or drop the slot on {}",
                primary.host_name
            ));
        } else if origin.is_none() && kept_bytes > UNUSED_BYTES_MAX {
            findings.problems.push(format!(
                "the unused replication slot {name} keeps more than {} GiB of WAL on this standby. Start its client, or run `select pg_drop_replication_slot('{name}')` on this host",
                UNUSED_BYTES_MAX >> 30
            ));
        }
    }
    let (mut ledger, left) = (known.clone(), user_slot_names(&list(here)?));
    ledger.slots.retain(|name| left.contains(name));
    ledger.slots.extend(primary.movable().map(|slot| slot.slot_name.clone()));
    if ledger == known {
        Ok(())
    } else {
        shared.permit_file_changes().and_then(|_permit| ledger.write(cluster))
    }
}

fn is_deserted(origin: &ReplicationSlot, replayed: Lsn) -> bool {
    let kept_bytes = origin.restart_position().map_or(0, |restart| replayed.bytes_since(restart));
    origin.plugin.is_none() && !origin.active && kept_bytes > UNUSED_BYTES_MAX
}

/// Creates the physical slots of the primary, and advances them to where they are there. Returns what has failed.
fn copy_physical(
    here: &mut LazyConnection,
    primary: &PrimarySlots<'_>,
    replayed: Lsn,
) -> Result<Vec<String>, String> {
    let mut failures = Vec::new();
    let physical = || primary.movable().filter(|slot| slot.plugin.is_none());
    let slots = list(here)?;
    for origin in physical() {
        let name = &origin.slot_name;
        if is_deserted(origin, replayed) {
            failures.push(format!(
                "The client of {name} is not connected, and more than {} GiB behind",
                UNUSED_BYTES_MAX >> 30
            ));
            continue;
        }
        let copy = slots.iter().find(|slot| slot.slot_name == *name);
        let unlike = copy.and_then(|copy| DroppableSlot::if_mismatched(copy, origin));
        unlike.iter().try_for_each(|slot| slot.drop_on(here))?;
        if unlike.is_some() || copy.is_none() {
            failures
                .extend(here.query(CREATE, &[name, &origin.restart_position().is_some().to_string()]).err());
        }
        if let Some(target) = origin.restart_position().map(|restart| restart.min(replayed).to_string()) {
            let advance = "select pg_replication_slot_advance(slot_name, $2::pg_lsn)::text from pg_replication_slots \
                           where slot_name = $1 and not active and restart_lsn < $2::pg_lsn";
            failures.extend(here.query(advance, &[name, &target]).err());
        }
    }
    Ok(failures)
}

/// Tells of the slots that a move would lose now, although this standby could have them.
fn not_ready(
    here: &mut LazyConnection,
    primary: &PrimarySlots<'_>,
    why: Option<&String>,
) -> Result<Option<String>, String> {
    let slots = list(here)?;
    let copy_of = |origin: &ReplicationSlot| {
        slots.iter().find(|slot| {
            slot.slot_name == origin.slot_name
                && slot.is_valid()
                && !slot.temporary
                && slot.synced == origin.failover
        })
    };
    let mut names = Vec::new();
    for origin in primary.movable() {
        // A new copy begins at the last restartpoint. The WAL before that is here only as long as `wal_keep_size` keeps it.
        let lacks_wal =
            |copy: &ReplicationSlot| !origin.failover && copy.restart_position() > origin.restart_position();
        match copy_of(origin) {
            Some(copy) if !lacks_wal(copy) || has_wal(here, origin.restart_position())? => {}
            Some(_) | None => names.push(origin.slot_name.as_str()),
        }
    }
    let why = why.map_or("A copy is complete when the client of the slot has caught up. PostgreSQL's log on this host has the details", String::as_str);
    Ok((!names.is_empty()).then(|| {
        format!("a move or a failover would now lose replication slots that this host has no complete copy of: {}. {why}", names.join(", "))
    }))
}

/// Whether this server still has the file with this position.
fn has_wal(here: &mut LazyConnection, position: Option<Lsn>) -> Result<bool, String> {
    let size = here
        .query_first_column("select setting from pg_settings where name = 'wal_segment_size'", &[])?
        .concat();
    let segment = position.unwrap_or_default().segment_name(size.parse().unwrap_or_default());
    Ok(!here.query("select from pg_ls_waldir() where substr(name, 9) = $1", &[&segment])?.is_empty())
}

//! Encodes a heartbeat in the layout that the parent module describes.
//!
//! If a heartbeat is too large, the encoder omits information that can wait for a later heartbeat, piece by
//! piece, until the rest fits. Lists are sorted, so that equal heartbeats have equal bytes.
//!
//! An *incarnation* is one membership of a host. The heartbeat's *table* lists each incarnation once, and the
//! other fields refer to the table's entries by index.

use heapless::Vec;
use serde::Serialize;

use super::{
    Body, FLAG_QUORATE, FLAG_SILENT_PERIOD, FirewallSection, MS_PER_MINUTE, MaintenanceSection, NO_GRANT,
    NeighbourSection, PowerOffSection, PowerOnSection, ProbesAndOrdersSection, Sections, TableMask,
    UnmanagedSection, WireColdStartId, WireEcho, find_duplicate_host,
};
use crate::message::{AdminOrders, HealthClass, HostMaintenance, MAX_INCARNATIONS, MemberPresence};
use crate::replication::{NoticeAge, ReplicaNotice};
use crate::wire::replication::{
    encode_ages, encode_notices, encode_standbys, encode_successors, has_migration, has_standby_info,
    has_successors,
};
use crate::wire::{
    BASE_VERSION, EncodeError, FENCE_AGES_VERSION, KNOWN_WORKLOADS_VERSION, LIVE_MIGRATION_VERSION,
    MACS_VERSION, MAINTENANCE_VERSION, PEER_FIREWALL_VERSION, POWER_DEBT_VERSION, POWER_OFFS_VERSION,
    PROBES_AND_ADMIN_VERSION, REPLICAS_VERSION, STANDBY_VERSION, SUCCESSORS_VERSION, UNMANAGED_VERSION,
    encode_with_version, incarnation_to_wire,
};
use crate::{ColdStartId, Heartbeat, Incarnation, IncarnationSet, MAX_HOSTS};

/// Writes `heartbeat` without `from` and `seq`, and returns the number of bytes written.
///
/// Entries that the decoder would reject are dropped: a grant without a matching echo, a fenced incarnation
/// that is not dead, and a verified firewall block that is not in the list of blocks.
pub(in crate::wire) fn encode_up_to_version_14(
    heartbeat: &Heartbeat,
    out: &mut [u8],
) -> Result<usize, EncodeError> {
    let required = required_incarnations(heartbeat)?;
    let mut optional = OptionalParts::all(heartbeat, &required);
    loop {
        let result = try_encode(heartbeat, &required, &optional, out);
        if result != Err(EncodeError::TooLarge) || !optional.omit_next() {
            return result;
        }
    }
}

/// The parts of a heartbeat that are included only if there is room, in the order in which they are omitted.
struct OptionalParts<'a> {
    has_fence_ages: bool,
    has_neighbour_info: bool,
    /// How many of the [`extra_dead`] incarnations to include.
    extra_dead_count: usize,
    /// Omitting a notice is safe, because a change to a replica takes effect only after it has been reported.
    replica_notices: &'a [ReplicaNotice],
    notice_ages: &'a [NoticeAge],
}

impl<'a> OptionalParts<'a> {
    fn all(heartbeat: &'a Heartbeat, required: &IncarnationSet) -> Self {
        let free_table_entries = MAX_INCARNATIONS - required.len();
        Self {
            has_fence_ages: heartbeat.fenced_secs_ago.len() == heartbeat.fenced.len()
                && !heartbeat.fenced.is_empty(),
            has_neighbour_info: !heartbeat.neighbour_info.macs.is_empty(),
            extra_dead_count: extra_dead(heartbeat, required).count().min(free_table_entries),
            replica_notices: &heartbeat.replica_notices,
            notice_ages: &heartbeat.notice_ages,
        }
    }

    /// Omits the least important remaining part. Returns `false` if nothing is left to omit.
    fn omit_next(&mut self) -> bool {
        if self.has_fence_ages {
            self.has_fence_ages = false;
        } else if self.has_neighbour_info {
            self.has_neighbour_info = false;
        } else if self.extra_dead_count > 0 {
            self.extra_dead_count -= 1;
        } else if let Some((_, remaining)) = self.replica_notices.split_last() {
            self.replica_notices = remaining;
        } else if !self.notice_ages.is_empty() {
            self.notice_ages = &[];
        } else {
            return false;
        }
        true
    }
}

/// Returns the incarnations that must be in the table.
fn required_incarnations(heartbeat: &Heartbeat) -> Result<IncarnationSet, EncodeError> {
    let sets = [
        &heartbeat.electorate,
        &heartbeat.isolated,
        &heartbeat.firewall_blocks,
        &heartbeat.view,
        &heartbeat.recently_heard,
        &heartbeat.awaited_claim_echoes,
    ];
    let members = sets.into_iter().flat_map(IncarnationSet::iter);
    let cold_starts = [heartbeat.lineage, heartbeat.cold_start_lock];
    let deciders = cold_starts.into_iter().flatten().map(|cold_start| cold_start.decider);
    let echoed = heartbeat.echoes.iter().map(|echo| echo.sender);
    let placement_targets = heartbeat.placements.iter().map(|placement| placement.target);

    let mut required = IncarnationSet::new();
    for incarnation in members.chain(deciders).chain(echoed).chain(placement_targets) {
        if !required.insert(incarnation) {
            return Err(EncodeError::TooManyIncarnations);
        }
    }
    Ok(required)
}

/// Returns the dead incarnations that no other field refers to. These no longer vote, so their deaths can be
/// reported later.
fn extra_dead(heartbeat: &Heartbeat, required: &IncarnationSet) -> impl Iterator<Item = Incarnation> {
    heartbeat.dead.iter().filter(|incarnation| !required.contains(*incarnation))
}

fn try_encode(
    heartbeat: &Heartbeat,
    required: &IncarnationSet,
    optional: &OptionalParts<'_>,
    out: &mut [u8],
) -> Result<usize, EncodeError> {
    let mut table = required.clone();
    for incarnation in extra_dead(heartbeat, required).take(optional.extra_dead_count) {
        table.insert(incarnation);
    }
    let known_workloads = heartbeat.known_workloads.to_bytes();
    let conflicting_addresses = heartbeat.neighbour_info.conflicting_addresses.to_bytes();
    let (replicated_workloads, ages) = encode_ages(optional.notice_ages);
    let replicated_workloads = replicated_workloads.to_bytes();
    let power = &heartbeat.pending_power_offs;

    let mut sections = Sections {
        firewall: encode_firewall_blocks(heartbeat, &table),
        probes_and_orders: encode_probes_and_orders(heartbeat),
        maintenance: encode_maintenance(&heartbeat.admin_orders),
        known_workloads: trim_trailing_zeros(&known_workloads),
        fenced_secs_ago: Vec::new(),
        neighbour: NeighbourSection::default(),
        replica_notices: encode_notices(optional.replica_notices),
        successors: encode_successors(optional.replica_notices),
        notice_ages: (trim_trailing_zeros(&replicated_workloads), ages),
        power_offs: PowerOffSection {
            expected_off_mask: power.expected_off_mask,
            possibly_off_mask: power.possibly_off_mask,
        },
        unmanaged: UnmanagedSection {
            workloads: heartbeat.admin_orders.unmanaged.clone(),
            is_disarm_acknowledged: heartbeat.admin_orders.is_disarm_acknowledged,
        },
        power_ons: PowerOnSection {
            power_on_owed_mask: power.power_on_owed_mask,
            confirmed_off_mask: power.confirmed_off_mask,
            no_exclusion_for_ms: power.no_exclusion_for_ms,
        },
        standbys: encode_standbys(optional.replica_notices),
    };
    if optional.has_fence_ages {
        sections.fenced_secs_ago = encode_fence_ages(heartbeat, &table);
    }
    if optional.has_neighbour_info {
        sections.neighbour = NeighbourSection {
            macs: sorted_without_duplicates(&heartbeat.neighbour_info.macs),
            conflicting_addresses: trim_trailing_zeros(&conflicting_addresses),
        };
    }

    let version = lowest_version(&sections);
    let len = write_body(version, heartbeat, &table, out)?;
    let mut writer = SectionWriter { version, out, len };
    writer.write_all(&sections)?;
    Ok(writer.len)
}

/// Returns the lowest version that has all non-empty sections.
fn lowest_version(sections: &Sections<'_>) -> u8 {
    let (_, notice_ages) = &sections.notice_ages;
    if has_standby_info(&sections.standbys) {
        STANDBY_VERSION
    } else if sections.power_ons != PowerOnSection::default() {
        POWER_DEBT_VERSION
    } else if sections.unmanaged != UnmanagedSection::default() {
        UNMANAGED_VERSION
    } else if sections.power_offs != PowerOffSection::default() {
        POWER_OFFS_VERSION
    } else if !notice_ages.is_empty() || has_migration(&sections.replica_notices) {
        LIVE_MIGRATION_VERSION
    } else if has_successors(&sections.successors) {
        SUCCESSORS_VERSION
    } else if !sections.replica_notices.is_empty() {
        REPLICAS_VERSION
    } else if !sections.neighbour.macs.is_empty() {
        MACS_VERSION
    } else if !sections.fenced_secs_ago.is_empty() {
        FENCE_AGES_VERSION
    } else if !sections.known_workloads.is_empty() {
        KNOWN_WORKLOADS_VERSION
    } else if sections.maintenance.hosts != 0 {
        MAINTENANCE_VERSION
    } else if sections.probes_and_orders != ProbesAndOrdersSection::default() {
        PROBES_AND_ADMIN_VERSION
    } else if sections.firewall != FirewallSection::default() {
        PEER_FIREWALL_VERSION
    } else {
        BASE_VERSION
    }
}

/// Writes the version byte and the body, and returns the number of bytes written.
fn write_body(
    version: u8,
    heartbeat: &Heartbeat,
    table: &IncarnationSet,
    out: &mut [u8],
) -> Result<usize, EncodeError> {
    let (echoed, echoes) = encode_echoes(heartbeat, table)?;
    let dead = encode_set(&heartbeat.dead, table);
    let silent_period_flag = if heartbeat.in_silent_period { FLAG_SILENT_PERIOD } else { 0 };
    let quorate_flag = if heartbeat.quorate { FLAG_QUORATE } else { 0 };
    let busy_workloads = heartbeat.busy_workloads.to_bytes();
    let refused_workloads = heartbeat.refused_workloads.to_bytes();
    let stopped_workloads = heartbeat.desired_workloads.stopped.to_bytes();
    let placements = heartbeat
        .placements
        .iter()
        .filter_map(|placement| Some((placement.workload.0, table_index(placement.target, table)?)));

    let body = Body {
        machine_id: heartbeat.machine_id,
        max_wire_version: heartbeat.max_wire_version,
        presence: encode_presence(heartbeat.presence),
        flags: silent_period_flag | quorate_flag,
        config_digest: heartbeat.config_digest,
        lease_ms: heartbeat.lease.0,
        drift_ppm: heartbeat.drift.ppm,
        table: table.iter().map(incarnation_to_wire).collect(),
        lineage: encode_cold_start(heartbeat.lineage, table),
        cold_start_lock: encode_cold_start(heartbeat.cold_start_lock, table),
        electorate: encode_set(&heartbeat.electorate, table),
        dead,
        fenced: encode_set(&heartbeat.fenced, table) & dead,
        isolated: encode_set(&heartbeat.isolated, table),
        view: encode_set(&heartbeat.view, table),
        recently_heard: encode_set(&heartbeat.recently_heard, table),
        awaited_claim_echoes: encode_set(&heartbeat.awaited_claim_echoes, table),
        echoed,
        echoes,
        busy_workloads: trim_trailing_zeros(&busy_workloads),
        refused_workloads: trim_trailing_zeros(&refused_workloads),
        placements: placements.collect(),
        desired_version: heartbeat.desired_workloads.version,
        stopped_workloads: trim_trailing_zeros(&stopped_workloads),
        health: encode_health(heartbeat.health),
        guest_memory_units: heartbeat.guest_memory_units,
        watchdog_bound_ms: heartbeat.watchdog_bound.0,
    };
    encode_with_version(version, &body, out)
}

/// Appends the sections that a heartbeat of `version` has to the first `len` bytes of `out`.
struct SectionWriter<'a> {
    version: u8,
    out: &'a mut [u8],
    len: usize,
}

impl SectionWriter<'_> {
    fn write_all(&mut self, sections: &Sections<'_>) -> Result<(), EncodeError> {
        self.write(PEER_FIREWALL_VERSION, &sections.firewall)?;
        self.write(PROBES_AND_ADMIN_VERSION, &sections.probes_and_orders)?;
        self.write(MAINTENANCE_VERSION, &sections.maintenance)?;
        self.write(KNOWN_WORKLOADS_VERSION, &sections.known_workloads)?;
        self.write(FENCE_AGES_VERSION, &sections.fenced_secs_ago)?;
        self.write(MACS_VERSION, &sections.neighbour)?;
        self.write(REPLICAS_VERSION, &sections.replica_notices)?;
        self.write(SUCCESSORS_VERSION, &sections.successors)?;
        self.write(LIVE_MIGRATION_VERSION, &sections.notice_ages)?;
        self.write(POWER_OFFS_VERSION, &sections.power_offs)?;
        self.write(UNMANAGED_VERSION, &sections.unmanaged)?;
        self.write(POWER_DEBT_VERSION, &sections.power_ons)?;
        self.write(STANDBY_VERSION, &sections.standbys)
    }

    fn write<T: Serialize>(&mut self, added_in_version: u8, section: &T) -> Result<(), EncodeError> {
        if self.version >= added_in_version {
            let free = self.out.get_mut(self.len..).ok_or(EncodeError::TooLarge)?;
            self.len += postcard::to_slice(section, free).map_err(|_| EncodeError::TooLarge)?.len();
        }
        Ok(())
    }
}

/// Returns the set of echoed incarnations, and the echo for each of them.
fn encode_echoes(
    heartbeat: &Heartbeat,
    table: &IncarnationSet,
) -> Result<(TableMask, Vec<WireEcho, MAX_HOSTS>), EncodeError> {
    let mut echoes = heartbeat.echoes.clone();
    echoes.sort_unstable_by_key(|echo| echo.sender);
    if let Some(host) = find_duplicate_host(&echoes) {
        return Err(EncodeError::DuplicateEcho { host });
    }
    let senders: IncarnationSet = echoes.iter().map(|echo| echo.sender).collect();
    let wire_echoes = echoes.iter().map(|echo| {
        let distance =
            heartbeat.grant_to(echo.sender).and_then(|granted_seq| echo.seq.checked_sub(granted_seq));
        (echo.seq, distance.and_then(|distance| distance.checked_add(1)).unwrap_or(NO_GRANT))
    });
    Ok((encode_set(&senders, table), wire_echoes.collect()))
}

fn encode_firewall_blocks(heartbeat: &Heartbeat, table: &IncarnationSet) -> FirewallSection {
    let blocks = encode_set(&heartbeat.firewall_blocks, table);
    FirewallSection {
        blocks,
        verified_blocks: encode_set(&heartbeat.verified_firewall_blocks, table) & blocks,
    }
}

fn encode_probes_and_orders(heartbeat: &Heartbeat) -> ProbesAndOrdersSection {
    let orders = &heartbeat.admin_orders;
    ProbesAndOrdersSection {
        failed_probes: sorted_without_duplicates(&heartbeat.failed_probes),
        orders_version: orders.version,
        drained_hosts_mask: orders.drained_hosts_mask,
        disarmed_ms: orders.disarmed_for.0,
    }
}

/// Encodes the hosts in maintenance. If a host is listed twice, the shorter remaining time wins.
fn encode_maintenance(orders: &AdminOrders) -> MaintenanceSection {
    let mut entries = orders.maintenance.clone();
    entries.sort_unstable_by_key(|entry| (entry.host, entry.remaining.0));

    let mut section = MaintenanceSection::default();
    for HostMaintenance { host, remaining } in entries {
        let host_bit = 1 << host.number();
        if section.hosts & host_bit == 0 {
            section.hosts |= host_bit;
            let minutes = u32::try_from(remaining.0.div_ceil(MS_PER_MINUTE)).unwrap_or(u32::MAX);
            // This cannot fail, because both lists have the same capacity.
            let _ = section.remaining_minutes.push(minutes);
        }
    }
    section
}

/// Returns the ages of only those fenced incarnations that the body lists.
fn encode_fence_ages(heartbeat: &Heartbeat, table: &IncarnationSet) -> Vec<u32, MAX_INCARNATIONS> {
    heartbeat
        .fenced
        .iter()
        .zip(&heartbeat.fenced_secs_ago)
        .filter(|(fenced, _)| table.contains(*fenced) && heartbeat.dead.contains(*fenced))
        .map(|(_, secs_ago)| *secs_ago)
        .collect()
}

fn sorted_without_duplicates<T: Clone + Ord, const N: usize>(items: &Vec<T, N>) -> Vec<T, N> {
    let mut sorted = items.clone();
    sorted.sort_unstable();
    let mut unique = Vec::new();
    for item in sorted {
        if unique.last() != Some(&item) {
            // This cannot fail, because both lists have the same capacity.
            let _ = unique.push(item);
        }
    }
    unique
}

fn table_index(incarnation: Incarnation, table: &IncarnationSet) -> Option<u8> {
    let index = table.as_slice().binary_search(&incarnation).ok()?;
    u8::try_from(index).ok()
}

/// Encodes `set` as a bitmask over the table. Members that are not in the table are omitted.
fn encode_set(set: &IncarnationSet, table: &IncarnationSet) -> TableMask {
    let indexes = set.iter().filter_map(|incarnation| table_index(incarnation, table));
    indexes.fold(0, |mask, index| mask | (1 << index))
}

fn encode_cold_start(cold_start: Option<ColdStartId>, table: &IncarnationSet) -> Option<WireColdStartId> {
    let ColdStartId { decider, epoch } = cold_start?;
    Some((table_index(decider, table)?, epoch))
}

fn trim_trailing_zeros(bitmap: &[u8]) -> &[u8] {
    let len = bitmap.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    bitmap.get(..len).unwrap_or(bitmap)
}

fn encode_presence(presence: MemberPresence) -> u8 {
    match presence {
        MemberPresence::Joining => 0,
        MemberPresence::Admitted => 1,
        MemberPresence::AgentRestarting => 2,
        MemberPresence::Left => 3,
    }
}

fn encode_health(health: HealthClass) -> u8 {
    match health {
        HealthClass::Healthy => 0,
        HealthClass::Degraded => 1,
        HealthClass::Failed => 2,
    }
}

//! Decodes a heartbeat in the layout that the parent module describes.
//!
//! The decoder is strict. It rejects fields that contradict each other, and lists that are not sorted. Each
//! version appends one *section* of fields. A heartbeat whose last section is empty is rejected too, because
//! the encoder would have chosen a lower version.

use heapless::Vec;
use serde::Deserialize;

use super::{
    Body, FLAG_QUORATE, FLAG_SILENT_PERIOD, MS_PER_MINUTE, MaintenanceSection, NO_GRANT, PowerOffSection,
    PowerOnSection, ProbesAndOrdersSection, Sections, TableMask, UnmanagedSection, WireColdStartId,
    find_duplicate_host,
};
use crate::message::{
    AdminOrders, DesiredWorkloads, HealthClass, HeartbeatEcho, HostMaintenance, MAX_INCARNATIONS,
    MAX_PLACEMENTS, MemberPresence, NeighbourInfo, PendingPowerOffs, Placement, StorageLossNotice, VoteGrant,
    WorkloadDoubts,
};
use crate::wire::replication::{decode_ages, decode_notices, has_migration, has_successors};
use crate::wire::{
    BASE_VERSION, DecodeError, FENCE_AGES_VERSION, KNOWN_WORKLOADS_VERSION, LIVE_MIGRATION_VERSION,
    MACS_VERSION, MAINTENANCE_VERSION, MessageField, PEER_FIREWALL_VERSION, POWER_DEBT_VERSION,
    POWER_OFFS_VERSION, PROBES_AND_ADMIN_VERSION, REPLICAS_VERSION, STANDBY_VERSION, SUCCESSORS_VERSION,
    UNMANAGED_VERSION, decode_prefix, incarnations_from_wire, reject_trailing_bytes,
};
use crate::{
    ClockDrift, ColdStartId, Duration, Heartbeat, HostId, Incarnation, IncarnationSet, MAX_HOSTS,
    MAX_WORKLOADS, Seq, WorkloadId, WorkloadSet,
};

/// Reads a heartbeat of a version up to `STANDBY_VERSION` (14). The module `storage_loss` reads later
/// versions, which wrap such a heartbeat. `from` and `seq` come from the sealed header.
///
/// A sender uses the oldest version that can hold its data. A heartbeat is therefore invalid if the section that
/// its version adds is empty. Each section has one error, which covers both an empty and a malformed section.
pub(in crate::wire) fn decode_up_to_version_14(
    from: Incarnation,
    seq: Seq,
    bytes: &[u8],
) -> Result<Heartbeat, DecodeError> {
    let (&version, rest) = bytes.split_first().ok_or(DecodeError::Truncated)?;
    if !(BASE_VERSION..=STANDBY_VERSION).contains(&version) {
        return Err(DecodeError::UnsupportedVersion { got: version });
    }
    let (body, rest): (Body<'_>, _) = decode_prefix(rest)?;
    let sections = SectionReader { version, rest }.read_all()?;

    check_early_sections(version, &sections)?;
    let known_workloads = decode_workloads(sections.known_workloads, MessageField::KnownWorkloads)?;
    if version == KNOWN_WORKLOADS_VERSION && known_workloads.is_empty() {
        return Err(DecodeError::MissingKnownWorkloads);
    }
    check_fence_ages(version, &body, &sections)?;
    check_macs(version, &sections)?;
    check_replica_sections(version, &sections)?;
    check_power_sections(version, &sections)?;
    check_unmanaged(version, &sections)?;
    if !sections.probes_and_orders.failed_probes.is_sorted_by(|a, b| a < b) {
        return Err(DecodeError::FailedProbesNotSorted);
    }
    if sections.firewall.verified_blocks & !sections.firewall.blocks != 0 {
        return Err(DecodeError::VerifiedBlockNotListed);
    }
    build_heartbeat(from, seq, version, &body, sections, known_workloads)
}

/// Reads the sections that a heartbeat of `version` has.
struct SectionReader<'a> {
    version: u8,
    rest: &'a [u8],
}

impl<'a> SectionReader<'a> {
    fn read_all(mut self) -> Result<Sections<'a>, DecodeError> {
        let sections = Sections {
            firewall: self.read(PEER_FIREWALL_VERSION)?,
            probes_and_orders: self.read(PROBES_AND_ADMIN_VERSION)?,
            maintenance: self.read(MAINTENANCE_VERSION)?,
            known_workloads: self.read(KNOWN_WORKLOADS_VERSION)?,
            fenced_secs_ago: self.read(FENCE_AGES_VERSION)?,
            neighbour: self.read(MACS_VERSION)?,
            replica_notices: self.read(REPLICAS_VERSION)?,
            successors: self.read(SUCCESSORS_VERSION)?,
            notice_ages: self.read(LIVE_MIGRATION_VERSION)?,
            power_offs: self.read(POWER_OFFS_VERSION)?,
            unmanaged: self.read(UNMANAGED_VERSION)?,
            power_ons: self.read(POWER_DEBT_VERSION)?,
            standbys: self.read(STANDBY_VERSION)?,
        };
        reject_trailing_bytes(self.rest)?;
        Ok(sections)
    }

    /// Returns an empty section if the heartbeat's version is too old to have this one.
    fn read<T: Default + Deserialize<'a>>(&mut self, added_in_version: u8) -> Result<T, DecodeError> {
        if self.version < added_in_version {
            return Ok(T::default());
        }
        let (section, rest) = decode_prefix(self.rest)?;
        self.rest = rest;
        Ok(section)
    }
}

/// Rejects a heartbeat of version 2, 3 or 4 if the section that this version adds is empty.
fn check_early_sections(version: u8, sections: &Sections<'_>) -> Result<(), DecodeError> {
    if version == PEER_FIREWALL_VERSION && sections.firewall.blocks == 0 {
        return Err(if sections.firewall.verified_blocks == 0 {
            DecodeError::MissingFirewallBlocks
        } else {
            DecodeError::VerifiedBlockNotListed
        });
    }
    if version == PROBES_AND_ADMIN_VERSION && sections.probes_and_orders == ProbesAndOrdersSection::default()
    {
        return Err(DecodeError::MissingProbesAndOrders);
    }
    if version == MAINTENANCE_VERSION && sections.maintenance.hosts == 0 {
        return Err(DecodeError::MissingMaintenance);
    }
    Ok(())
}

fn check_fence_ages(version: u8, body: &Body<'_>, sections: &Sections<'_>) -> Result<(), DecodeError> {
    let fenced_count = usize::try_from(body.fenced.count_ones()).unwrap_or(usize::MAX);
    let is_valid = if sections.fenced_secs_ago.is_empty() {
        version != FENCE_AGES_VERSION
    } else {
        sections.fenced_secs_ago.len() == fenced_count
    };
    if is_valid { Ok(()) } else { Err(DecodeError::FenceAgeCountMismatch) }
}

fn check_macs(version: u8, sections: &Sections<'_>) -> Result<(), DecodeError> {
    let macs = &sections.neighbour.macs;
    let is_valid = match macs.first() {
        None => version != MACS_VERSION,
        // In a sorted list, only the first address could be empty.
        Some(first) => !first.is_empty() && macs.is_sorted_by(|a, b| a < b),
    };
    if is_valid { Ok(()) } else { Err(DecodeError::MacsNotSorted) }
}

fn check_replica_sections(version: u8, sections: &Sections<'_>) -> Result<(), DecodeError> {
    if version == REPLICAS_VERSION && sections.replica_notices.is_empty() {
        return Err(DecodeError::ReplicaNoticesNotSorted);
    }
    if version == SUCCESSORS_VERSION && !has_successors(&sections.successors) {
        return Err(DecodeError::SuccessorCountMismatch);
    }
    let (_, ages) = &sections.notice_ages;
    if version == LIVE_MIGRATION_VERSION && ages.is_empty() && !has_migration(&sections.replica_notices) {
        return Err(DecodeError::NoticeAgeCountMismatch);
    }
    Ok(())
}

fn check_power_sections(version: u8, sections: &Sections<'_>) -> Result<(), DecodeError> {
    let lacks_power_offs = version == POWER_OFFS_VERSION && sections.power_offs == PowerOffSection::default();
    let lacks_power_ons = version == POWER_DEBT_VERSION && sections.power_ons == PowerOnSection::default();
    if lacks_power_offs || lacks_power_ons { Err(DecodeError::MissingPowerOffs) } else { Ok(()) }
}

fn check_unmanaged(version: u8, sections: &Sections<'_>) -> Result<(), DecodeError> {
    let is_missing = version == UNMANAGED_VERSION && sections.unmanaged == UnmanagedSection::default();
    let is_sorted = sections.unmanaged.workloads.is_sorted_by(|a, b| a.workload < b.workload);
    if is_missing || !is_sorted { Err(DecodeError::UnmanagedNotSorted) } else { Ok(()) }
}

/// Builds the heartbeat and validates the fields of `body`. Those fields refer to hosts by their index in
/// `body.table`, which lists each incarnation (membership of a host) once.
fn build_heartbeat(
    from: Incarnation,
    seq: Seq,
    version: u8,
    body: &Body<'_>,
    sections: Sections<'_>,
    known_workloads: WorkloadSet,
) -> Result<Heartbeat, DecodeError> {
    let table = &incarnations_from_wire(&body.table)?;
    let (echoes, grants) = decode_echoes(body, table)?;
    if body.fenced & !body.dead != 0 {
        return Err(DecodeError::FencedNotDead);
    }
    if body.flags & !(FLAG_SILENT_PERIOD | FLAG_QUORATE) != 0 {
        return Err(DecodeError::UnknownCode { field: MessageField::Flags, code: body.flags });
    }
    let placements = decode_placements(body, table)?;
    let (replicated_workloads, ages) = &sections.notice_ages;

    Ok(Heartbeat {
        from,
        seq,
        machine_id: body.machine_id,
        max_wire_version: body.max_wire_version,
        presence: decode_presence(body.presence)?,
        in_silent_period: body.flags & FLAG_SILENT_PERIOD != 0,
        quorate: body.flags & FLAG_QUORATE != 0,
        lineage: decode_cold_start(body.lineage, table, MessageField::Lineage)?,
        config_digest: body.config_digest,
        lease: Duration(body.lease_ms),
        drift: ClockDrift { ppm: body.drift_ppm },
        electorate: decode_set(body.electorate, table, MessageField::Electorate)?,
        dead: decode_set(body.dead, table, MessageField::Dead)?,
        fenced: decode_set(body.fenced, table, MessageField::Fenced)?,
        isolated: decode_set(body.isolated, table, MessageField::Isolated)?,
        firewall_blocks: decode_set(sections.firewall.blocks, table, MessageField::FirewallBlocks)?,
        verified_firewall_blocks: decode_set(
            sections.firewall.verified_blocks,
            table,
            MessageField::VerifiedFirewallBlocks,
        )?,
        view: decode_set(body.view, table, MessageField::View)?,
        recently_heard: decode_set(body.recently_heard, table, MessageField::RecentlyHeard)?,
        echoes,
        grants,
        cold_start_lock: decode_cold_start(body.cold_start_lock, table, MessageField::ColdStartLock)?,
        busy_workloads: decode_workloads(body.busy_workloads, MessageField::BusyWorkloads)?,
        refused_workloads: decode_workloads(body.refused_workloads, MessageField::RefusedWorkloads)?,
        known_workloads,
        awaited_claim_echoes: decode_set(body.awaited_claim_echoes, table, MessageField::AwaitedClaimEchoes)?,
        placements,
        desired_workloads: DesiredWorkloads {
            version: body.desired_version,
            stopped: decode_workloads(body.stopped_workloads, MessageField::StoppedWorkloads)?,
        },
        health: decode_health(body.health)?,
        guest_memory_units: body.guest_memory_units,
        failed_probes: sections.probes_and_orders.failed_probes,
        admin_orders: AdminOrders {
            version: sections.probes_and_orders.orders_version,
            drained_hosts_mask: sections.probes_and_orders.drained_hosts_mask,
            disarmed_for: Duration(sections.probes_and_orders.disarmed_ms),
            maintenance: decode_maintenance(&sections.maintenance)?,
            unmanaged: sections.unmanaged.workloads,
            is_disarm_acknowledged: sections.unmanaged.is_disarm_acknowledged,
        },
        watchdog_bound: Duration(body.watchdog_bound_ms),
        fenced_secs_ago: sections.fenced_secs_ago,
        neighbour_info: NeighbourInfo {
            macs: sections.neighbour.macs,
            conflicting_addresses: decode_workloads(
                sections.neighbour.conflicting_addresses,
                MessageField::ConflictingAddresses,
            )?,
        },
        replica_notices: decode_notices(
            version,
            &sections.replica_notices,
            &sections.successors,
            &sections.standbys,
        )?,
        notice_ages: decode_ages(
            &decode_workloads(replicated_workloads, MessageField::ReplicaNotices)?,
            ages,
        )?,
        pending_power_offs: PendingPowerOffs {
            expected_off_mask: sections.power_offs.expected_off_mask,
            possibly_off_mask: sections.power_offs.possibly_off_mask,
            power_on_owed_mask: sections.power_ons.power_on_owed_mask,
            confirmed_off_mask: sections.power_ons.confirmed_off_mask,
            no_exclusion_for_ms: sections.power_ons.no_exclusion_for_ms,
        },
        storage_loss: StorageLossNotice::default(),
        doubts: WorkloadDoubts::default(),
        restore_notes_version: 0,
    })
}

type EchoesAndGrants = (Vec<HeartbeatEcho, MAX_HOSTS>, Vec<VoteGrant, MAX_HOSTS>);

fn decode_echoes(body: &Body<'_>, table: &IncarnationSet) -> Result<EchoesAndGrants, DecodeError> {
    let senders = decode_set(body.echoed, table, MessageField::Echo)?;
    if senders.len() != body.echoes.len() {
        return Err(DecodeError::EchoCountMismatch);
    }
    let mut echoes = Vec::new();
    let mut grants = Vec::new();
    for (sender, &(seq, grant_code)) in senders.iter().zip(&body.echoes) {
        echoes.push(HeartbeatEcho { sender, seq }).map_err(|_| DecodeError::EchoCountMismatch)?;
        if grant_code != NO_GRANT {
            let distance = grant_code - 1;
            let granted_seq = seq.checked_sub(distance).ok_or(DecodeError::NegativeGrantSeq)?;
            let grant = VoteGrant { grantee: sender, seq: granted_seq };
            grants.push(grant).map_err(|_| DecodeError::EchoCountMismatch)?;
        }
    }
    match find_duplicate_host(&echoes) {
        Some(host) => Err(DecodeError::DuplicateEcho { host }),
        None => Ok((echoes, grants)),
    }
}

fn decode_placements(
    body: &Body<'_>,
    table: &IncarnationSet,
) -> Result<Vec<Placement, MAX_PLACEMENTS>, DecodeError> {
    let mut placements = Vec::new();
    for &(workload, target_index) in &body.placements {
        let target = table_entry(target_index, table, MessageField::Placements)?;
        let placement = Placement { workload: WorkloadId(workload), target };
        placements.push(placement).map_err(|_| DecodeError::Malformed)?;
    }
    Ok(placements)
}

fn decode_maintenance(section: &MaintenanceSection) -> Result<Vec<HostMaintenance, MAX_HOSTS>, DecodeError> {
    let all_hosts = (0..).take(MAX_HOSTS).filter_map(HostId::new);
    let hosts = all_hosts.filter(|host| section.hosts & (1 << host.number()) != 0);
    if hosts.clone().count() != section.remaining_minutes.len() {
        return Err(DecodeError::MaintenanceCountMismatch);
    }
    let remaining_times =
        section.remaining_minutes.iter().map(|minutes| Duration(u64::from(*minutes) * MS_PER_MINUTE));
    Ok(hosts.zip(remaining_times).map(|(host, remaining)| HostMaintenance { host, remaining }).collect())
}

fn table_entry(index: u8, table: &IncarnationSet, field: MessageField) -> Result<Incarnation, DecodeError> {
    table.as_slice().get(usize::from(index)).copied().ok_or(DecodeError::IndexOutOfRange { field })
}

fn decode_set(
    mask: TableMask,
    table: &IncarnationSet,
    field: MessageField,
) -> Result<IncarnationSet, DecodeError> {
    let valid_bits = if table.len() < MAX_INCARNATIONS { (1 << table.len()) - 1 } else { TableMask::MAX };
    if mask & !valid_bits != 0 {
        return Err(DecodeError::IndexOutOfRange { field });
    }
    let members = table.iter().enumerate().filter(|(index, _)| mask & (1 << index) != 0);
    Ok(members.map(|(_, incarnation)| incarnation).collect())
}

fn decode_cold_start(
    cold_start: Option<WireColdStartId>,
    table: &IncarnationSet,
    field: MessageField,
) -> Result<Option<ColdStartId>, DecodeError> {
    let Some((decider_index, epoch)) = cold_start else { return Ok(None) };
    Ok(Some(ColdStartId { decider: table_entry(decider_index, table, field)?, epoch }))
}

fn decode_workloads(bitmap: &[u8], field: MessageField) -> Result<WorkloadSet, DecodeError> {
    if bitmap.len() > MAX_WORKLOADS / 8 {
        return Err(DecodeError::SetTooLong { field });
    }
    Ok(WorkloadSet::from_bytes(bitmap))
}

fn decode_presence(code: u8) -> Result<MemberPresence, DecodeError> {
    match code {
        0 => Ok(MemberPresence::Joining),
        1 => Ok(MemberPresence::Admitted),
        2 => Ok(MemberPresence::AgentRestarting),
        3 => Ok(MemberPresence::Left),
        code => Err(DecodeError::UnknownCode { field: MessageField::Presence, code }),
    }
}

fn decode_health(code: u8) -> Result<HealthClass, DecodeError> {
    match code {
        0 => Ok(HealthClass::Healthy),
        1 => Ok(HealthClass::Degraded),
        2 => Ok(HealthClass::Failed),
        code => Err(DecodeError::UnknownCode { field: MessageField::Health, code }),
    }
}

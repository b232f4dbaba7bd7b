//! Generates heartbeats from peers. Each starts as a plausible heartbeat of a live member, and then has some
//! fields mutated.
//!
//! An *incarnation* is one run of a host, which lasts until the host reboots or leaves the cluster.

use palisade_proto::fuzz::FuzzInput;
use palisade_proto::message::{
    AdminOrders, DesiredWorkloads, HealthClass, HeartbeatEcho, HostMaintenance, MemberPresence, Placement,
    VoteGrant,
};
use palisade_proto::{
    ClockDrift, ColdStartId, Duration, Heartbeat, HostId, Incarnation, IncarnationSet, WorkloadId,
    WorkloadSet,
};

use super::harness::EngineHarness;

/// The id of the cold start (the initial formation of the cluster) in runs where the host under test begins
/// as a member.
pub(super) const FOUNDING_COLD_START: ColdStartId = ColdStartId { decider: incarnation(1, 0), epoch: 1 };

/// Returns the incarnation of `host` with the given number.
pub(super) const fn incarnation(host: u8, number: u8) -> Incarnation {
    match HostId::new(host) {
        Some(host) => Incarnation::new(host, [number; 8]),
        None => unreachable!(),
    }
}

/// Picks one of four incarnations of one of the hosts 0 to 3. Host 3 is not configured.
pub(super) fn arbitrary_incarnation(bytes: &mut FuzzInput<'_>) -> Incarnation {
    let byte = bytes.read_u8();
    incarnation((byte & 7) % 4, byte >> 3 & 3)
}

/// Picks a set of incarnations, which may include that of the host under test.
fn arbitrary_incarnations(harness: &EngineHarness, bytes: &mut FuzzInput<'_>) -> IncarnationSet {
    let mask = bytes.read_u16();
    let mut incarnations: IncarnationSet =
        (0..15).filter(|bit| mask >> bit & 1 == 1).map(|bit| incarnation(bit % 4, bit / 4)).collect();
    if mask >> 15 == 1 {
        incarnations.insert(harness.engine.me());
    }
    incarnations
}

/// Builds the heartbeat that a fellow member would send now, and applies up to seven mutations.
pub(super) fn mutated_heartbeat(harness: &EngineHarness, bytes: &mut FuzzInput<'_>) -> Heartbeat {
    let me = harness.engine.me();
    let from = arbitrary_incarnation(bytes);
    let members: IncarnationSet = [me, incarnation(1, 0), incarnation(2, 0), from].into_iter().collect();
    let machine = harness.cluster.host(from.host).map_or([0; 16], |host| host.machine_id.bytes());
    let timing = &harness.cluster.timing;
    let mut heartbeat = Heartbeat {
        from,
        seq: harness.now().0 * 1000,
        machine_id: machine,
        max_wire_version: 1,
        presence: MemberPresence::Admitted,
        in_silent_period: false,
        quorate: true,
        lineage: harness.cold_start_id(),
        config_digest: harness.cluster.digest(),
        lease: timing.lease,
        drift: timing.clock_drift,
        electorate: members.clone(),
        dead: IncarnationSet::new(),
        fenced: IncarnationSet::new(),
        isolated: IncarnationSet::new(),
        failed_probes: Default::default(),
        admin_orders: palisade_proto::message::AdminOrders::default(),
        firewall_blocks: IncarnationSet::new(),
        verified_firewall_blocks: IncarnationSet::new(),
        view: members.clone(),
        recently_heard: members,
        echoes: [HeartbeatEcho { sender: me, seq: harness.last_seq }].into_iter().collect(),
        grants: [VoteGrant { grantee: me, seq: harness.last_seq }].into_iter().collect(),
        cold_start_lock: None,
        busy_workloads: WorkloadSet::EMPTY,
        refused_workloads: WorkloadSet::EMPTY,
        known_workloads: WorkloadSet::EMPTY,
        awaited_claim_echoes: IncarnationSet::new(),
        placements: Default::default(),
        desired_workloads: DesiredWorkloads::default(),
        health: HealthClass::Healthy,
        guest_memory_units: 0,
        watchdog_bound: Duration(0),
        fenced_secs_ago: Default::default(),
        neighbour_info: Default::default(),
        replica_notices: Default::default(),
        notice_ages: Default::default(),
        pending_power_offs: Default::default(),
        storage_loss: Default::default(),
        doubts: Default::default(),
        restore_notes_version: 0,
    };
    for _ in 0..bytes.read_u8() % 8 {
        mutate_field(&mut heartbeat, harness, bytes);
    }
    heartbeat
}

fn mutate_field(heartbeat: &mut Heartbeat, harness: &EngineHarness, bytes: &mut FuzzInput<'_>) {
    let workloads = |bytes: &mut FuzzInput<'_>| WorkloadSet::from_bytes(&[bytes.read_u8()]);
    match bytes.read_u8() % 24 {
        0 => heartbeat.seq = heartbeat.seq.wrapping_add(u64::from(bytes.read_u8())).wrapping_sub(128),
        1 => heartbeat.seq = bytes.read_u64(),
        2 => heartbeat.machine_id = bytes.read_array(),
        3 => {
            heartbeat.presence = match bytes.read_u8() % 4 {
                0 => MemberPresence::Joining,
                1 => MemberPresence::Admitted,
                2 => MemberPresence::AgentRestarting,
                _ => MemberPresence::Left,
            }
        }
        4 => heartbeat.in_silent_period = !heartbeat.in_silent_period,
        5 => heartbeat.quorate = !heartbeat.quorate,
        6 => heartbeat.lineage = arbitrary_cold_start(harness, bytes),
        7 => heartbeat.cold_start_lock = arbitrary_cold_start(harness, bytes),
        8 => heartbeat.config_digest = bytes.read_array(),
        9 => heartbeat.lease = Duration(bytes.read_u64()),
        10 => heartbeat.drift = ClockDrift { ppm: bytes.read_u16().into() },
        11 => heartbeat.electorate = arbitrary_incarnations(harness, bytes),
        12 => heartbeat.dead = arbitrary_incarnations(harness, bytes),
        13 => heartbeat.fenced = heartbeat.dead.clone(),
        14 => match bytes.read_u8() % 6 {
            0 => heartbeat.isolated = arbitrary_incarnations(harness, bytes),
            1 => heartbeat.firewall_blocks = arbitrary_incarnations(harness, bytes),
            2 => {
                heartbeat.failed_probes =
                    (0..bytes.read_below(8)).map(|_| harness.pick_probe(bytes)).collect()
            }
            3 => {
                let (version, disarmed) = (bytes.read_u16().into(), Duration(bytes.read_u16().into()));
                let maintained = (0..bytes.read_u8() % 4).map(|_| HostMaintenance {
                    host: HostId::new(bytes.read_u8() % 32).expect("below 32"),
                    remaining: Duration(bytes.read_u16().into()),
                });
                let maintenance = maintained.collect();
                heartbeat.admin_orders = AdminOrders {
                    version,
                    drained_hosts_mask: bytes.read_u8().into(),
                    disarmed_for: disarmed,
                    maintenance,
                    ..AdminOrders::default()
                };
            }
            4 => heartbeat.known_workloads = workloads(bytes),
            _ => heartbeat.verified_firewall_blocks = arbitrary_incarnations(harness, bytes),
        },
        15 => heartbeat.view = arbitrary_incarnations(harness, bytes),
        16 => heartbeat.recently_heard = arbitrary_incarnations(harness, bytes),
        17 => {
            heartbeat.echoes = [HeartbeatEcho { sender: arbitrary_incarnation(bytes), seq: bytes.read_u64() }]
                .into_iter()
                .collect()
        }
        18 => {
            heartbeat.grants.clear();
            let seq = harness.last_seq.wrapping_add(u64::from(bytes.read_u8())).wrapping_sub(8);
            heartbeat.grants = [VoteGrant { grantee: harness.engine.me(), seq }].into_iter().collect();
        }
        19 => heartbeat.busy_workloads = workloads(bytes),
        20 => heartbeat.refused_workloads = workloads(bytes),
        21 => heartbeat.awaited_claim_echoes = arbitrary_incarnations(harness, bytes),
        22 => {
            let target = if bytes.read_u8().is_multiple_of(2) {
                harness.engine.me()
            } else {
                arbitrary_incarnation(bytes)
            };
            // The list has room, because a heartbeat gets at most seven mutations.
            let _ =
                heartbeat.placements.push(Placement { workload: WorkloadId(bytes.read_u8() % 3), target });
        }
        _ => {
            heartbeat.desired_workloads =
                DesiredWorkloads { version: bytes.read_u16().into(), stopped: workloads(bytes) };
            heartbeat.health =
                if bytes.read_u8().is_multiple_of(2) { HealthClass::Failed } else { HealthClass::Degraded };
            heartbeat.watchdog_bound = Duration(bytes.read_u16().into());
            heartbeat.guest_memory_units = bytes.read_u16();
        }
    }
}

fn arbitrary_cold_start(harness: &EngineHarness, bytes: &mut FuzzInput<'_>) -> Option<ColdStartId> {
    match bytes.read_u8() % 4 {
        0 => None,
        1 => harness.engine.cold_start_lock(),
        2 => Some(ColdStartId { decider: harness.engine.me(), epoch: harness.last_seq }),
        _ => Some(ColdStartId { decider: arbitrary_incarnation(bytes), epoch: bytes.read_u16().into() }),
    }
}

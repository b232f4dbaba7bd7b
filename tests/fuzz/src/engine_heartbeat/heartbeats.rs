//! What a peer says: a sound word of a live member, with any part of it changed.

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

/// The cold start that an admitted life stems from.
pub(super) const FOUNDING_COLD_START: ColdStartId = ColdStartId { decider: incarnation(1, 0), epoch: 1 };

/// A life of a host.
pub(super) const fn incarnation(host: u8, life: u8) -> Incarnation {
    match HostId::new(host) {
        Some(host) => Incarnation::new(host, [life; 8]),
        None => unreachable!(),
    }
}

/// One of four lives of host 0, 1, 2, or 3, which is not configured.
pub(super) fn arbitrary_incarnation(bytes: &mut FuzzInput<'_>) -> Incarnation {
    let byte = bytes.read_u8();
    incarnation((byte & 7) % 4, byte >> 3 & 3)
}

/// Any set of these lives, and this host's own.
fn names(bench: &EngineHarness, bytes: &mut FuzzInput<'_>) -> IncarnationSet {
    let mask = bytes.read_u16();
    let mut names: IncarnationSet =
        (0..15).filter(|bit| mask >> bit & 1 == 1).map(|bit| incarnation(bit % 4, bit / 4)).collect();
    if mask >> 15 == 1 {
        names.insert(bench.engine.me());
    }
    names
}

/// A heartbeat as a member of a's view would say it now, then changed as the bytes say.
pub(super) fn mutated_heartbeat(bench: &EngineHarness, bytes: &mut FuzzInput<'_>) -> Heartbeat {
    let me = bench.engine.me();
    let from = arbitrary_incarnation(bytes);
    let all: IncarnationSet = [me, incarnation(1, 0), incarnation(2, 0), from].into_iter().collect();
    let machine = bench.cluster.host(from.host).map_or([0; 16], |host| host.machine_id.bytes());
    let timing = &bench.cluster.timing;
    let mut word = Heartbeat {
        from,
        seq: bench.now().0 * 1000,
        machine_id: machine,
        max_wire_version: 1,
        presence: MemberPresence::Admitted,
        in_silent_period: false,
        quorate: true,
        lineage: bench.cold_start_id(),
        config_digest: bench.cluster.digest(),
        lease: timing.lease,
        drift: timing.clock_drift,
        electorate: all.clone(),
        dead: IncarnationSet::new(),
        fenced: IncarnationSet::new(),
        isolated: IncarnationSet::new(),
        failed_probes: Default::default(),
        admin_orders: palisade_proto::message::AdminOrders::default(),
        firewall_blocks: IncarnationSet::new(),
        verified_firewall_blocks: IncarnationSet::new(),
        view: all.clone(),
        recently_heard: all,
        echoes: [HeartbeatEcho { sender: me, seq: bench.last_seq }].into_iter().collect(),
        grants: [VoteGrant { grantee: me, seq: bench.last_seq }].into_iter().collect(),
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
    };
    for _ in 0..bytes.read_u8() % 8 {
        change(&mut word, bench, bytes);
    }
    word
}

fn change(word: &mut Heartbeat, bench: &EngineHarness, bytes: &mut FuzzInput<'_>) {
    let workloads = |bytes: &mut FuzzInput<'_>| WorkloadSet::from_bytes(&[bytes.read_u8()]);
    match bytes.read_u8() % 24 {
        0 => word.seq = word.seq.wrapping_add(u64::from(bytes.read_u8())).wrapping_sub(128),
        1 => word.seq = bytes.read_u64(),
        2 => word.machine_id = bytes.read_array(),
        3 => {
            word.presence = match bytes.read_u8() % 4 {
                0 => MemberPresence::Joining,
                1 => MemberPresence::Admitted,
                2 => MemberPresence::AgentRestarting,
                _ => MemberPresence::Left,
            }
        }
        4 => word.in_silent_period = !word.in_silent_period,
        5 => word.quorate = !word.quorate,
        6 => word.lineage = founding(bench, bytes),
        7 => word.cold_start_lock = founding(bench, bytes),
        8 => word.config_digest = bytes.read_array(),
        9 => word.lease = Duration(bytes.read_u64()),
        10 => word.drift = ClockDrift { ppm: bytes.read_u16().into() },
        11 => word.electorate = names(bench, bytes),
        12 => word.dead = names(bench, bytes),
        13 => word.fenced = word.dead.clone(),
        14 => match bytes.read_u8() % 6 {
            0 => word.isolated = names(bench, bytes),
            1 => word.firewall_blocks = names(bench, bytes),
            2 => word.failed_probes = (0..bytes.read_below(8)).map(|_| bench.pick_probe(bytes)).collect(),
            3 => {
                let (version, disarmed) = (bytes.read_u16().into(), Duration(bytes.read_u16().into()));
                let maintained = (0..bytes.read_u8() % 4).map(|_| HostMaintenance {
                    host: HostId::new(bytes.read_u8() % 32).expect("below 32"),
                    remaining: Duration(bytes.read_u16().into()),
                });
                let maintenance = maintained.collect();
                word.admin_orders = AdminOrders {
                    version,
                    drained_hosts_mask: bytes.read_u8().into(),
                    disarmed_for: disarmed,
                    maintenance,
                    ..AdminOrders::default()
                };
            }
            4 => word.known_workloads = workloads(bytes),
            _ => word.verified_firewall_blocks = names(bench, bytes),
        },
        15 => word.view = names(bench, bytes),
        16 => word.recently_heard = names(bench, bytes),
        17 => {
            word.echoes = [HeartbeatEcho { sender: arbitrary_incarnation(bytes), seq: bytes.read_u64() }]
                .into_iter()
                .collect()
        }
        18 => {
            word.grants.clear();
            let seq = bench.last_seq.wrapping_add(u64::from(bytes.read_u8())).wrapping_sub(8);
            word.grants = [VoteGrant { grantee: bench.engine.me(), seq }].into_iter().collect();
        }
        19 => word.busy_workloads = workloads(bytes),
        20 => word.refused_workloads = workloads(bytes),
        21 => word.awaited_claim_echoes = names(bench, bytes),
        22 => {
            let on = if bytes.read_u8().is_multiple_of(2) {
                bench.engine.me()
            } else {
                arbitrary_incarnation(bytes)
            };
            // At most seven changes: there is room.
            let _ = word.placements.push(Placement { workload: WorkloadId(bytes.read_u8() % 3), target: on });
        }
        _ => {
            word.desired_workloads =
                DesiredWorkloads { version: bytes.read_u16().into(), stopped: workloads(bytes) };
            word.health =
                if bytes.read_u8().is_multiple_of(2) { HealthClass::Failed } else { HealthClass::Degraded };
            word.watchdog_bound = Duration(bytes.read_u16().into());
            word.guest_memory_units = bytes.read_u16();
        }
    }
}

fn founding(bench: &EngineHarness, bytes: &mut FuzzInput<'_>) -> Option<ColdStartId> {
    match bytes.read_u8() % 4 {
        0 => None,
        1 => bench.engine.cold_start_lock(),
        2 => Some(ColdStartId { decider: bench.engine.me(), epoch: bench.last_seq }),
        _ => Some(ColdStartId { decider: arbitrary_incarnation(bytes), epoch: bytes.read_u16().into() }),
    }
}

//! Defines the scenes that the model checker explores.
//!
//! A *scene* is a small cluster, a scripted *prelude* that brings it into an interesting state, and the
//! faults (*deviations*) that the checker may then inject at any step. The comments call the hosts with the
//! indexes 0 to 3 `a` to `d`. The *witness* is a tie-breaking voter outside the cluster, a *BMC* switches the
//! power of one host, and a *cold start* forms a cluster while none is running. For other protocol terms and
//! tags such as I9, see `witness/proto/PROTOCOL.md`.

use std::sync::Arc;

use palisade_config::Cluster;

use super::deviation::{Deviation as D, LONG_FAULT_STEPS, NO_GROUP, SHORT_FAULT_STEPS};
use super::world::ModelWorld;

/// A partition assigns a group number to each host. The names of these constants show the groups.
const CONNECTED: [u8; 4] = [0, 0, 0, NO_GROUP];
const A_BC: [u8; 4] = [0, 1, 1, NO_GROUP];
const B_AC: [u8; 4] = [1, 0, 1, NO_GROUP];
const C_AB: [u8; 4] = [0, 0, 1, NO_GROUP];
const ALL_SEPARATE: [u8; 4] = [0, 1, 2, NO_GROUP];

/// The script that sets up a scene. Each entry is an optional deviation and the number of steps to run.
type Prelude = Vec<(Option<D>, u64)>;

/// A starting state, and the deviations to explore from there.
#[derive(Clone, Debug)]
pub struct Scene {
    /// The name on the command line.
    pub name: &'static str,
    /// A summary for the output.
    pub description: &'static str,
    /// The number of hosts.
    pub host_count: usize,
    /// Whether there is a witness.
    pub has_witness: bool,
    /// The hosts that must never be fenced in this scene.
    pub spared_hosts: Vec<usize>,
    /// How long an unreachable host has to return before it is fenced. If this is nonzero and `spared_hosts`
    /// is not empty, the workload must also never stop.
    pub fence_delay_ms: u64,
    /// The deviations that may be injected at any step.
    pub allowed_deviations: Vec<D>,
    /// Whether the workload's data is replicated to every host.
    pub has_replication: bool,
    /// Whether the replicated workload is a VM that migrates live.
    pub has_migrating_guest: bool,
    /// The default limit on the number of deviations in one history.
    pub max_deviations: u8,
    prelude: Prelude,
}

impl Scene {
    /// Creates the world and runs the prelude.
    pub(super) fn initial_world(&self, cluster: &Arc<Cluster>, is_tracing: bool) -> ModelWorld {
        let mut world = ModelWorld::new(cluster, is_tracing);
        (0..self.host_count).for_each(|host| world.power_on(host));
        for (deviation, steps) in &self.prelude {
            world.step(*deviation);
            (1..*steps).for_each(|_| world.step(None));
        }
        world.state.was_powered_off.fill(false);
        world
    }

    /// Whether `deviation` may be injected now.
    ///
    /// In a scene with `spared_hosts`, a member's agent may only restart while all members are in contact
    /// with it. The other members wait only a limited time (`restart_hold`) for a restarting agent. Two
    /// restarts in a row could exceed that time, and the host would then rightly be fenced.
    pub(super) fn allows(&self, deviation: D, world: &ModelWorld) -> bool {
        let may_exceed_restart_hold = matches!(deviation, D::AgentRestart(host, _) if !self.spared_hosts.is_empty() && !world.is_stable_member(host) && !world.is_joining(host));
        !may_exceed_restart_hold && world.can_deviate(deviation)
    }

    /// Returns the number of steps in the prelude.
    pub(super) fn setup_steps(&self) -> u64 {
        self.prelude.iter().map(|(_, steps)| (*steps).max(1)).sum()
    }
}

/// Creates one deviation per host.
fn per_host(hosts: usize, make_deviation: impl Fn(usize) -> D) -> Vec<D> {
    (0..hosts).map(make_deviation).collect()
}

/// Creates one deviation per ordered pair of hosts.
fn per_link(hosts: usize, make_deviation: impl Fn(usize, usize) -> D) -> Vec<D> {
    (0..hosts)
        .flat_map(|from| (0..hosts).map(move |to| (from, to)))
        .filter(|(from, to)| from != to)
        .map(|(from, to)| make_deviation(from, to))
        .collect()
}

fn partitions(hosts: usize) -> Vec<D> {
    let all = if hosts == 2 {
        vec![CONNECTED, ALL_SEPARATE]
    } else {
        vec![CONNECTED, A_BC, B_AC, C_AB, ALL_SEPARATE]
    };
    all.into_iter().map(D::Partition).collect()
}

fn packet_delays(hosts: usize) -> Vec<D> {
    [
        per_link(hosts, |from, to| D::DelayPackets(from, to, 2)),
        per_link(hosts, |from, to| D::DelayPackets(from, to, SHORT_FAULT_STEPS)),
    ]
    .concat()
}

/// Returns a prelude that runs until the cluster has formed and is idle.
fn form_cluster() -> Prelude {
    vec![(None, 40)]
}

/// Creates a scene with default settings. By default, only a two-host cluster has a witness.
fn scene(
    name: &'static str,
    description: &'static str,
    hosts: usize,
    max_deviations: u8,
    prelude: Prelude,
    deviations: Vec<Vec<D>>,
) -> Scene {
    Scene {
        name,
        description,
        host_count: hosts,
        has_witness: hosts == 2,
        spared_hosts: Vec::new(),
        fence_delay_ms: 0,
        has_replication: false,
        has_migrating_guest: false,
        allowed_deviations: deviations.concat(),
        max_deviations,
        prelude,
    }
}

/// Returns a prelude that delays the next power-off of each host, so that a fence does not end a partition at
/// once.
fn delay_next_power_offs(hosts: usize) -> Prelude {
    (0..hosts).map(|host| (Some(D::DelayPowerOff(host, LONG_FAULT_STEPS)), 1)).collect()
}

/// Returns all scenes.
#[must_use]
pub fn scenes() -> Vec<Scene> {
    [
        healthy_cluster_scenes(),
        unreliable_bmc_scenes(),
        join_scenes(),
        cold_start_scenes(),
        stale_packet_scenes(),
        stale_knowledge_scenes(),
        harmless_scenes(),
        fence_delay_scenes(),
        replication_scenes(),
        power_dip_scenes(),
    ]
    .concat()
}

/// Scenes in which some hosts lose power permanently, and the others must recover without an operator (I9).
fn power_dip_scenes() -> Vec<Scene> {
    let power_dip_scene = |name, hosts| {
        let deviations = vec![
            per_host(hosts, D::PermanentPowerLoss),
            per_host(hosts, |host| D::Reboot(host, 1)),
            per_host(hosts, |host| D::AgentCrash(host, 1)),
            vec![D::Partition(ALL_SEPARATE), D::Partition(CONNECTED)],
        ];
        let description = "hosts without a witness lose their power, and some stay off";
        Scene { has_witness: false, ..scene(name, description, hosts, 2, form_cluster(), deviations) }
    };
    vec![power_dip_scene("power-dip-two", 2), power_dip_scene("power-dip-three", 3)]
}

/// Scenes that start from a healthy cluster.
fn healthy_cluster_scenes() -> Vec<Scene> {
    let two_hosts = scene(
        "two-and-witness",
        "two hosts and the witness stand well",
        2,
        2,
        form_cluster(),
        vec![
            partitions(2),
            per_link(2, D::CutLinkBriefly),
            packet_delays(2),
            per_host(2, D::WitnessUnreachable),
            per_host(2, |host| D::DelayWitnessRequest(host, LONG_FAULT_STEPS)),
            per_host(2, |host| D::DelayWitnessAnswer(host, 2)),
            vec![D::WitnessRestart(1)],
            per_host(2, |host| D::Reboot(host, 1)),
            per_host(2, |host| D::AgentCrash(host, 1)),
            per_host(2, |host| D::AgentRestart(host, 1)),
            per_host(2, |host| D::Leave(host, 2)),
            per_host(2, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
            per_host(2, |host| D::DelayPowerOff(host, LONG_FAULT_STEPS)),
            per_host(2, |host| D::DelayBmcAnswer(host, LONG_FAULT_STEPS)),
        ],
    );
    let two_hosts_with_slow_bmcs = scene(
        "two-deep",
        "two hosts and the witness, a slow BMC each: splits, late asks, crashes",
        2,
        3,
        [form_cluster(), delay_next_power_offs(2)].concat(),
        vec![
            partitions(2),
            per_link(2, D::CutLinkBriefly),
            per_host(2, |host| D::DelayWitnessRequest(host, 3)),
            per_host(2, |host| D::AgentCrash(host, 0)),
            vec![D::WitnessRestart(1)],
        ],
    );
    let three_hosts = scene(
        "three",
        "three hosts stand well",
        3,
        2,
        form_cluster(),
        vec![
            partitions(3),
            per_link(3, D::CutLinkBriefly),
            packet_delays(3),
            per_host(3, |host| D::Reboot(host, 1)),
            per_host(3, |host| D::AgentCrash(host, 1)),
            per_host(3, |host| D::AgentRestart(host, 1)),
            per_host(3, |host| D::Leave(host, 2)),
            per_host(3, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
        ],
    );
    let three_hosts_with_slow_bmcs = scene(
        "three-deep",
        "three hosts, a slow BMC each: one-way cuts, late packets, crashes",
        3,
        2,
        [form_cluster(), delay_next_power_offs(3)].concat(),
        vec![
            per_link(3, D::CutLinkBriefly),
            per_link(3, |from, to| D::DelayPackets(from, to, 3)),
            per_host(3, |host| D::AgentCrash(host, 0)),
        ],
    );
    let three_hosts_with_witness = Scene {
        has_witness: true,
        ..scene(
            "three-and-witness",
            "three hosts and a witness, a slow BMC each: splits and reboots",
            3,
            2,
            [form_cluster(), delay_next_power_offs(3)].concat(),
            vec![partitions(3), per_host(3, |host| D::Reboot(host, 1))],
        )
    };
    // Host `a` holds the witness's vote but cannot fence `b` yet. Whatever happens to the witness, `b` must
    // not win the vote and fence `a`.
    let partition_during_bmc_outage = vec![
        (Some(D::BmcOutage(0, 40)), 1),
        (Some(D::BmcOutage(1, 40)), 1),
        (Some(D::Partition(ALL_SEPARATE)), 12),
    ];
    let partitioned_pair = Scene {
        spared_hosts: vec![0],
        ..scene(
            "split",
            "two hosts are split, one has the witness, and no BMC answers for a while",
            2,
            2,
            [form_cluster(), partition_during_bmc_outage].concat(),
            vec![
                // After two longer restarts in a row, the witness would no longer give priority to host `a`,
                // and could vote for either host.
                vec![D::WitnessRestart(2)],
                per_host(2, |host| D::DelayWitnessRequest(host, 2)),
                per_host(2, |host| D::DelayWitnessAnswer(host, 2)),
            ],
        )
    };
    vec![
        two_hosts,
        two_hosts_with_slow_bmcs,
        three_hosts,
        three_hosts_with_slow_bmcs,
        three_hosts_with_witness,
        partitioned_pair,
    ]
}

/// Scenes with BMCs that are slow or give one wrong reading.
fn unreliable_bmc_scenes() -> Vec<Scene> {
    let false_readings = per_host(2, D::FalseOffReading);
    let freezes_during_power_off = scene(
        "by-turns",
        "two hosts and the witness, a slow BMC each, and an order for a under way: freezes, crashes, a wrong reading",
        2,
        2,
        [form_cluster(), delay_next_power_offs(2), vec![(Some(D::Freeze(0, SHORT_FAULT_STEPS + 2)), 1)]]
            .concat(),
        vec![
            per_host(2, |host| D::Freeze(host, SHORT_FAULT_STEPS + 2)),
            per_host(2, |host| D::AgentCrash(host, 1)),
            false_readings.clone(),
        ],
    );
    let false_reading_after_fence = scene(
        "off-for-a-moment",
        "the link is broken, and the fenced host has booted and reads the BMC of the other one",
        2,
        2,
        [form_cluster(), vec![(Some(D::Partition(ALL_SEPARATE)), 20)]].concat(),
        vec![
            false_readings,
            partitions(2),
            per_host(2, |host| D::Reboot(host, 1)),
            per_host(2, |host| D::DelayBmcAnswer(host, SHORT_FAULT_STEPS)),
        ],
    );
    vec![freezes_during_power_off, false_reading_after_fence]
}

/// Scenes in which a host joins an existing cluster.
fn join_scenes() -> Vec<Scene> {
    let reboot_third_host = [form_cluster(), vec![(Some(D::Reboot(2, 1)), 4)]].concat();
    let join_with_many_faults = Scene {
        has_witness: true,
        ..scene(
            "growth-three",
            "a third host joins an electorate of two, with a witness",
            3,
            2,
            reboot_third_host.clone(),
            vec![
                partitions(3),
                per_link(3, D::CutLinkBriefly),
                per_link(3, |from, to| D::DelayPackets(from, to, SHORT_FAULT_STEPS)),
                per_host(3, |host| D::Reboot(host, 1)),
                per_host(3, |host| D::AgentCrash(host, 1)),
                per_host(3, |host| D::Leave(host, 2)),
            ],
        )
    };
    let join_with_few_faults = Scene {
        has_witness: true,
        ..scene(
            "growth-deep",
            "a third host joins an electorate of two, with a witness: splits, reboots, crashes",
            3,
            2,
            reboot_third_host,
            vec![partitions(3), per_host(3, |host| D::Reboot(host, 1)), vec![D::AgentCrash(2, 1)]],
        )
    };
    // The others accept `d` as a voter while `d` receives nothing. Then `b` receives nothing, but still
    // counts the votes of `a` and `c` for a while.
    let accept_d_then_cut_off_b: Prelude = vec![
        (None, 40),
        (Some(D::Reboot(3, 1)), 7),
        (Some(D::DropIncoming(3, 3)), 2),
        (Some(D::DropIncoming(1, SHORT_FAULT_STEPS)), 1),
    ];
    let leave_during_join = Scene {
        has_witness: true,
        ..scene(
            "growth-leaving",
            "a fourth host joins three, and one of them leaves while another does not hear it",
            4,
            2,
            accept_d_then_cut_off_b,
            vec![per_host(4, |host| D::Leave(host, 2)), per_host(4, |host| D::Reboot(host, 1))],
        )
    };
    vec![join_with_many_faults, join_with_few_faults, leave_during_join]
}

/// Scenes that start before the cluster has formed.
fn cold_start_scenes() -> Vec<Scene> {
    let deviations = |hosts| {
        vec![
            partitions(hosts),
            per_link(hosts, D::CutLinkBriefly),
            per_link(hosts, |from, to| D::DelayPackets(from, to, SHORT_FAULT_STEPS)),
            per_host(hosts, |host| D::Reboot(host, 1)),
            per_host(hosts, |host| D::AgentCrash(host, 1)),
            per_host(hosts, D::PowerLoss),
            per_host(hosts, D::PowerOn),
            per_host(hosts, |host| D::Leave(host, 2)),
            per_host(hosts, |host| D::DelayBmcAnswer(host, SHORT_FAULT_STEPS)),
        ]
    };
    let boot_hosts = || vec![(None, 1)];
    vec![
        scene("cold-two-witness", "two hosts found an electorate", 2, 2, boot_hosts(), deviations(2)),
        scene("cold-three", "three hosts found an electorate", 3, 2, boot_hosts(), deviations(3)),
    ]
}

/// Scenes in which packets from an earlier cluster or an earlier boot are still in flight.
fn stale_packet_scenes() -> Vec<Scene> {
    // Host `c` is cut off and fenced, and then `a` loses power. This leaves `b` alone with the witness, while
    // `a` and `c` boot without reaching anyone.
    let leave_b_as_only_member: Prelude = vec![
        (None, 40),
        (Some(D::Partition(C_AB)), 16),
        (Some(D::Partition(ALL_SEPARATE)), 1),
        (Some(D::PowerLoss(0)), 18),
        (Some(D::PowerOn(0)), 12),
    ];
    // Host `b` accepts `c` as a voter. The heartbeat that announces this is held back, and `b` loses power.
    let hold_back_acceptance_of_c: Prelude = vec![
        (Some(D::Partition(A_BC)), 5),
        (Some(D::HoldPackets(1, 2)), 4),
        (Some(D::PowerLoss(1)), 1),
        (Some(D::Partition(CONNECTED)), 1),
    ];
    let stale_acceptance = Scene {
        has_witness: true,
        ..scene(
            "old-lineage",
            "a cold start while a dead lineage's word is under way to one of its hosts",
            3,
            2,
            [leave_b_as_only_member.clone(), hold_back_acceptance_of_c].concat(),
            vec![
                vec![
                    D::ReleaseFirstPacket(1, 2),
                    D::Partition(C_AB),
                    D::Partition(CONNECTED),
                    D::CutLinkBriefly(0, 2),
                    D::CutLinkBriefly(2, 0),
                    D::PowerOn(1),
                ],
                vec![
                    D::DelayPackets(2, 0, 3),
                    D::DelayPackets(2, 0, 4),
                    D::HoldPackets(0, 2),
                    D::ReleaseFirstPacket(0, 2),
                ],
                vec![D::Reboot(0, 1), D::Reboot(2, 1), D::AgentCrash(0, 1), D::AgentCrash(2, 1)],
            ],
        )
    };
    let stale_acceptance_and_silent_peer = Scene {
        name: "old-silence",
        description: "the same, and the decider is no longer heard just before it forms the cluster",
        allowed_deviations: vec![D::ReleaseFirstPacket(1, 2), D::ReleaseFirstPacket(0, 2)],
        prelude: [stale_acceptance.prelude.clone(), vec![(None, 12), (Some(D::HoldPackets(0, 2)), 1)]]
            .concat(),
        ..stale_acceptance.clone()
    };
    // Hosts `b` and `d` accept `c` as a voter and then lose power, each with a heartbeat still in flight.
    // Also in flight is `a`'s first heartbeat after its reboot, sent before `a` committed to its own cold
    // start.
    let delay_heartbeats_to_c: Prelude = vec![
        (None, 40),
        (Some(D::Partition([0, 1, 2, 1])), 20),
        (Some(D::Partition([0, 1, 1, 1])), 5),
        (Some(D::DelayPackets(3, 2, 28)), 1),
        (Some(D::PowerLoss(3)), 1),
        (Some(D::DelayPackets(1, 2, 26)), 1),
        (Some(D::PowerLoss(1)), 1),
        (Some(D::Partition([0, 0, 0, 0])), 1),
        (Some(D::Reboot(0, 1)), 3),
        (Some(D::DelayPackets(0, 2, 19)), 1),
    ];
    let stale_uncommitted_heartbeat = Scene {
        has_witness: true,
        ..scene(
            "old-unlocked",
            "a decider's word from before it decided is under way to one that is locked on it",
            4,
            2,
            delay_heartbeats_to_c,
            vec![vec![D::CutLinkBriefly(0, 2), D::AgentCrash(2, 1), D::AgentCrash(0, 1)]],
        )
    };
    // Host `c` commits to `a`'s cold start, but the heartbeat that announces this is held back. Then `c`
    // reboots and joins `b`, which begins to leave.
    let hold_back_commitment_of_c: Prelude = vec![
        (Some(D::Partition(B_AC)), 6),
        (Some(D::HoldPackets(2, 0)), 2),
        (Some(D::Partition(A_BC)), 1),
        (Some(D::Reboot(2, 1)), 14),
        (Some(D::Leave(1, LONG_FAULT_STEPS)), 1),
    ];
    let stale_commitment = Scene {
        has_witness: true,
        ..scene(
            "old-lock",
            "an old life's word of its lock is under way while its host's new life is a member elsewhere",
            3,
            2,
            [leave_b_as_only_member, hold_back_commitment_of_c].concat(),
            vec![
                vec![
                    D::ReleaseFirstPacket(2, 0),
                    D::ReleaseHeldPackets(2, 0),
                    D::PowerLoss(1),
                    D::PowerOn(1),
                ],
                partitions(3),
                per_host(3, |host| D::Reboot(host, 1)),
            ],
        )
    };
    // Host `a` is not a member and has heard `c` leave. Then `a` is cut off, before `c` rejoins `b`.
    let cut_off_a_after_c_leaves: Prelude = vec![
        (None, 40),
        (Some(D::Partition(A_BC)), 16),
        (Some(D::CutLinkBriefly(0, 1)), 1),
        (Some(D::Partition(CONNECTED)), 2),
        (Some(D::Leave(2, 8)), 2),
        (Some(D::Partition(A_BC)), 2),
    ];
    // This scene has no witness. A witness would vote for the remaining member, which would prevent host `a`
    // from forming a second cluster and so hide any bug in the hosts' own logic.
    let stale_leave = Scene {
        has_witness: false,
        ..scene(
            "leaving",
            "a host has left, and comes back unheard by one that heard it leave",
            3,
            2,
            cut_off_a_after_c_leaves,
            vec![
                partitions(3),
                per_host(3, |host| D::Leave(host, 2)),
                per_host(3, |host| D::AgentRestart(host, 1)),
                per_host(3, |host| D::Reboot(host, 1)),
                per_host(3, |host| D::AgentCrash(host, 1)),
                per_host(3, D::PowerLoss),
                per_host(3, D::PowerOn),
            ],
        )
    };
    // Host `a` asks the witness for a vote while cut off from `b`, and reboots. By the time the request
    // arrives, host `a` is a member again.
    let delay_request_and_reboot_a: Prelude = vec![
        (None, 40),
        (Some(D::CutLinkBriefly(0, 1)), 5),
        (Some(D::DelayWitnessRequest(0, 25)), 1),
        (Some(D::Reboot(0, 1)), 1),
    ];
    let stale_witness_request = scene(
        "old-ask",
        "a dead life's ask to the witness is under way",
        2,
        2,
        delay_request_and_reboot_a,
        vec![
            partitions(2),
            packet_delays(2),
            per_host(2, |host| D::Reboot(host, 1)),
            per_host(2, |host| D::AgentCrash(host, 1)),
            per_host(2, |host| D::AgentRestart(host, 1)),
            per_host(2, D::WitnessUnreachable),
            vec![D::WitnessRestart(1)],
        ],
    );
    vec![
        stale_acceptance,
        stale_acceptance_and_silent_peer,
        stale_uncommitted_heartbeat,
        stale_commitment,
        stale_leave,
        stale_witness_request,
    ]
}

/// Scenes with heartbeats and power readings that were once true and are now out of date.
fn stale_knowledge_scenes() -> Vec<Scene> {
    // Host `a` accepts `c` as a voter, tells only `c`, and loses power. Then `b` admits the rebooted `a`,
    // while `c` hears from no other host.
    let lose_a_after_it_accepts_c: Prelude = vec![
        (None, 40),
        (Some(D::Reboot(2, 1)), 8),
        (Some(D::CutLink(0, 1)), 1),
        (Some(D::PowerLoss(0)), 1),
        (Some(D::Partition(C_AB)), 7),
        (Some(D::PowerOn(0)), 5),
        (Some(D::RestoreLink(0, 1)), 18),
    ];
    let lost_acceptance = Scene {
        has_witness: true,
        ..scene(
            "lost-word",
            "a host was counted by one that is lost, and the others go on without its word",
            3,
            2,
            lose_a_after_it_accepts_c,
            vec![
                partitions(3),
                per_host(3, |host| D::Reboot(host, 1)),
                per_host(3, |host| D::AgentCrash(host, 1)),
                per_host(3, D::PowerLoss),
            ],
        )
    };
    // Host `a` reads `off` from the BMC of `c`. Then `c` is powered on and joins `b`, while `a` hears from
    // neither.
    let power_on_c_after_off_reading: Prelude = vec![
        (None, 40),
        (Some(D::Partition(C_AB)), 16),
        (Some(D::Partition(ALL_SEPARATE)), 1),
        (Some(D::PowerLoss(0)), 8),
        (Some(D::PowerOn(0)), 12),
        (Some(D::PowerLoss(2)), 12),
        (Some(D::PowerOn(2)), 1),
        (Some(D::Partition(A_BC)), 12),
    ];
    let stale_off_reading = Scene {
        has_witness: true,
        ..scene(
            "old-reading",
            "a host was read off by one that hears nobody, and is a member elsewhere since",
            3,
            2,
            power_on_c_after_off_reading,
            vec![
                partitions(3),
                per_host(3, |host| D::Reboot(host, 1)),
                per_host(3, |host| D::AgentCrash(host, 1)),
                per_host(3, D::PowerLoss),
                per_host(3, D::PowerOn),
            ],
        )
    };
    vec![lost_acceptance, stale_off_reading]
}

/// Scenes in which no host may be fenced: restarts, planned leaves, and delays below the `suspect` timeout.
fn harmless_scenes() -> Vec<Scene> {
    let deviations = |hosts| {
        vec![
            per_link(hosts, |from, to| D::DelayPackets(from, to, 2)),
            per_host(hosts, |host| D::AgentRestart(host, 1)),
            per_host(hosts, |host| D::AgentRestart(host, 8)),
            per_host(hosts, |host| D::AgentRestart(host, 3)),
            per_host(hosts, |host| D::Leave(host, 2)),
            vec![D::WitnessRestart(1)],
        ]
    };
    let with_all_hosts_spared =
        |scene: Scene| Scene { spared_hosts: (0..scene.host_count).collect(), ..scene };
    // Host `d` has booted and is about to become a voter.
    let reboot_fourth_host: Prelude = vec![(None, 40), (Some(D::Reboot(3, 1)), 4)];
    let restarts_during_join = Scene {
        has_witness: true,
        ..with_all_hosts_spared(scene(
            "harmless-join",
            "a fourth host joins three, agents are restarted, and words between it and them are late",
            4,
            2,
            reboot_fourth_host,
            vec![
                per_host(4, |host| D::AgentRestart(host, 1)),
                vec![D::DelayPackets(3, 0, 2), D::DelayPackets(3, 0, 3)],
                (0..3).map(|host| D::DelayPackets(host, 3, 2)).collect(),
            ],
        ))
    };
    vec![
        restarts_during_join,
        with_all_hosts_spared(scene(
            "harmless-two",
            "nothing happens to two that should cost a host its power",
            2,
            2,
            form_cluster(),
            deviations(2),
        )),
        with_all_hosts_spared(scene(
            "harmless-three",
            "nothing happens to three that should cost a host its power",
            3,
            2,
            form_cluster(),
            deviations(3),
        )),
    ]
}

/// Scenes with a `fence_delay`, and with faults that are shorter or longer than that delay.
fn fence_delay_scenes() -> Vec<Scene> {
    let short_fault_scene = |name, hosts| {
        let deviations = vec![
            per_link(hosts, D::CutLinkBriefly),
            per_host(hosts, |host| D::DropIncoming(host, SHORT_FAULT_STEPS)),
            per_host(hosts, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
            per_host(hosts, D::FalseOffReading),
        ];
        let description = "links and hosts are silent for less than `fence_delay`, and a BMC errs";
        Scene {
            spared_hosts: (0..hosts).collect(),
            fence_delay_ms: 1500,
            ..scene(name, description, hosts, 2, form_cluster(), deviations)
        }
    };
    let deviations = vec![
        partitions(2),
        per_link(2, D::CutLinkBriefly),
        per_host(2, |host| D::Reboot(host, 1)),
        per_host(2, |host| D::AgentCrash(host, 1)),
        per_host(2, |host| D::Freeze(host, LONG_FAULT_STEPS)),
        per_host(2, |host| D::DelayPowerOff(host, LONG_FAULT_STEPS)),
    ];
    let description =
        "two hosts and the witness keep their workload without a quorum: splits, reboots, crashes";
    let long_fault_scene =
        Scene { fence_delay_ms: 200, ..scene("delayed-two", description, 2, 2, form_cluster(), deviations) };
    vec![short_fault_scene("borne-two", 2), short_fault_scene("borne-three", 3), long_fault_scene]
}

/// Scenes with replicated data.
fn replication_scenes() -> Vec<Scene> {
    let deviations = |hosts| {
        vec![
            per_host(hosts, |host| D::Reboot(host, 1)),
            per_host(hosts, D::PowerLoss),
            per_host(hosts, D::PowerOn),
            per_host(hosts, |host| D::AgentCrash(host, 1)),
            vec![D::Partition(ALL_SEPARATE), D::Partition(CONNECTED)],
        ]
    };
    let replication_scene = |name, description, hosts| Scene {
        has_replication: true,
        ..scene(name, description, hosts, 2, form_cluster(), deviations(hosts))
    };
    let base_scene =
        replication_scene("migration", "a guest with copies begins to migrate between two hosts", 2);
    let migration_deviations = [
        per_link(2, D::CutLinkBriefly),
        packet_delays(2),
        per_host(2, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
        per_host(2, D::MoveGuest),
    ];
    let migration = Scene {
        has_migrating_guest: true,
        allowed_deviations: [base_scene.allowed_deviations.clone(), migration_deviations.concat()].concat(),
        // The move is the last step of the prelude, so that a deviation can hit every step of the migration.
        prelude: [form_cluster(), vec![(Some(D::MoveGuest(0)), 1)]].concat(),
        ..base_scene
    };
    vec![
        migration,
        replication_scene("copies-two", "two hosts and the witness copy a database", 2),
        replication_scene("copies-three", "three hosts copy a database", 3),
    ]
}

//! Defines the scenes that the model checker explores.
//!
//! A *scene* is a small cluster, a scripted *prelude* that brings it into an interesting state, and the
//! faults (*deviations*) that the checker may then inject at any step. The comments call the hosts with the
//! indexes 0 to 3 `a` to `d`. For protocol terms and tags such as I9, see `witness/proto/PROTOCOL.md`.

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
    /// The `fence_delay` setting. If it is nonzero and there are spared hosts, the workload must never stop
    /// either.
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
    /// In a scene with spared hosts, a member's agent only restarts while that member is in every view.
    /// Otherwise a second restart could outlast the hold time of the first, and the protocol would rightly
    /// fence the host.
    pub(super) fn allows(&self, deviation: D, world: &ModelWorld) -> bool {
        let may_outlast_hold = matches!(deviation, D::AgentRestart(host, _) if !self.spared_hosts.is_empty() && !world.is_stable_member(host) && !world.is_joining(host));
        !may_outlast_hold && world.can_deviate(deviation)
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

/// A prelude that runs until the cluster has formed and is idle.
fn formed() -> Prelude {
    vec![(None, 40)]
}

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

/// A prelude that delays the next power-off of each host, so that a fence does not end a partition at once.
fn slow_bmcs(hosts: usize) -> Prelude {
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

/// I9: some hosts stay off, and the others must recover without an operator.
fn power_dip_scenes() -> Vec<Scene> {
    let dip = |name, hosts| {
        let deviations = vec![
            per_host(hosts, D::PermanentPowerLoss),
            per_host(hosts, |host| D::Reboot(host, 1)),
            per_host(hosts, |host| D::AgentCrash(host, 1)),
            vec![D::Partition(ALL_SEPARATE), D::Partition(CONNECTED)],
        ];
        let description = "hosts without a witness lose their power, and some stay off";
        Scene { has_witness: false, ..scene(name, description, hosts, 2, formed(), deviations) }
    };
    vec![dip("power-dip-two", 2), dip("power-dip-three", 3)]
}

/// Scenes that start from a healthy cluster.
fn healthy_cluster_scenes() -> Vec<Scene> {
    let two = scene(
        "two-and-witness",
        "two hosts and the witness stand well",
        2,
        2,
        formed(),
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
    let two_deep = scene(
        "two-deep",
        "two hosts and the witness, a slow BMC each: splits, late asks, crashes",
        2,
        3,
        [formed(), slow_bmcs(2)].concat(),
        vec![
            partitions(2),
            per_link(2, D::CutLinkBriefly),
            per_host(2, |host| D::DelayWitnessRequest(host, 3)),
            per_host(2, |host| D::AgentCrash(host, 0)),
            vec![D::WitnessRestart(1)],
        ],
    );
    let three = scene(
        "three",
        "three hosts stand well",
        3,
        2,
        formed(),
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
    let three_deep = scene(
        "three-deep",
        "three hosts, a slow BMC each: one-way cuts, late packets, crashes",
        3,
        2,
        [formed(), slow_bmcs(3)].concat(),
        vec![
            per_link(3, D::CutLinkBriefly),
            per_link(3, |from, to| D::DelayPackets(from, to, 3)),
            per_host(3, |host| D::AgentCrash(host, 0)),
        ],
    );
    let three_and_witness = Scene {
        has_witness: true,
        ..scene(
            "three-and-witness",
            "three hosts and a witness, a slow BMC each: splits and reboots",
            3,
            2,
            [formed(), slow_bmcs(3)].concat(),
            vec![partitions(3), per_host(3, |host| D::Reboot(host, 1))],
        )
    };
    // Host a holds the witness's vote but cannot fence b yet. Whatever happens to the witness, b must not win
    // the vote and fence a.
    let no_bmcs = vec![
        (Some(D::BmcOutage(0, 40)), 1),
        (Some(D::BmcOutage(1, 40)), 1),
        (Some(D::Partition(ALL_SEPARATE)), 12),
    ];
    let split = Scene {
        spared_hosts: vec![0],
        ..scene(
            "split",
            "two hosts are split, one has the witness, and no BMC answers for a while",
            2,
            2,
            [formed(), no_bmcs].concat(),
            vec![
                // After two longer restarts in a row, the witness would no longer favour a, and could vote
                // for either host.
                vec![D::WitnessRestart(2)],
                per_host(2, |host| D::DelayWitnessRequest(host, 2)),
                per_host(2, |host| D::DelayWitnessAnswer(host, 2)),
            ],
        )
    };
    vec![two, two_deep, three, three_deep, three_and_witness, split]
}

/// Scenes with BMCs that are slow or give one wrong reading.
fn unreliable_bmc_scenes() -> Vec<Scene> {
    let false_readings = per_host(2, D::FalseOffReading);
    let by_turns = scene(
        "by-turns",
        "two hosts and the witness, a slow BMC each, and an order for a under way: freezes, crashes, a wrong reading",
        2,
        2,
        [formed(), slow_bmcs(2), vec![(Some(D::Freeze(0, SHORT_FAULT_STEPS + 2)), 1)]].concat(),
        vec![
            per_host(2, |host| D::Freeze(host, SHORT_FAULT_STEPS + 2)),
            per_host(2, |host| D::AgentCrash(host, 1)),
            false_readings.clone(),
        ],
    );
    let booted = scene(
        "off-for-a-moment",
        "the link is broken, and the fenced host has booted and reads the BMC of the other one",
        2,
        2,
        [formed(), vec![(Some(D::Partition(ALL_SEPARATE)), 20)]].concat(),
        vec![
            false_readings,
            partitions(2),
            per_host(2, |host| D::Reboot(host, 1)),
            per_host(2, |host| D::DelayBmcAnswer(host, SHORT_FAULT_STEPS)),
        ],
    );
    vec![by_turns, booted]
}

/// Scenes in which a host joins an existing cluster.
fn join_scenes() -> Vec<Scene> {
    let joining = [formed(), vec![(Some(D::Reboot(2, 1)), 4)]].concat();
    let wide = Scene {
        has_witness: true,
        ..scene(
            "growth-three",
            "a third host joins an electorate of two, with a witness",
            3,
            2,
            joining.clone(),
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
    let deep = Scene {
        has_witness: true,
        ..scene(
            "growth-deep",
            "a third host joins an electorate of two, with a witness: splits, reboots, crashes",
            3,
            2,
            joining,
            vec![partitions(3), per_host(3, |host| D::Reboot(host, 1)), vec![D::AgentCrash(2, 1)]],
        )
    };
    // The others accept d as a voter while d receives nothing. Then b receives nothing, but still counts the
    // votes of a and c for a while.
    let counted: Prelude = vec![
        (None, 40),
        (Some(D::Reboot(3, 1)), 7),
        (Some(D::DropIncoming(3, 3)), 2),
        (Some(D::DropIncoming(1, SHORT_FAULT_STEPS)), 1),
    ];
    let leaving = Scene {
        has_witness: true,
        ..scene(
            "growth-leaving",
            "a fourth host joins three, and one of them leaves while another does not hear it",
            4,
            2,
            counted,
            vec![per_host(4, |host| D::Leave(host, 2)), per_host(4, |host| D::Reboot(host, 1))],
        )
    };
    vec![wide, deep, leaving]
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
    let boots = || vec![(None, 1)];
    vec![
        scene("cold-two-witness", "two hosts found an electorate", 2, 2, boots(), deviations(2)),
        scene("cold-three", "three hosts found an electorate", 3, 2, boots(), deviations(3)),
    ]
}

/// Scenes in which packets from an earlier cluster or an earlier boot are still in flight.
fn stale_packet_scenes() -> Vec<Scene> {
    // Host c is cut off and fenced, and then a loses power. This leaves b alone with the witness, while a and
    // c boot without reaching anyone.
    let alone: Prelude = vec![
        (None, 40),
        (Some(D::Partition(C_AB)), 16),
        (Some(D::Partition(ALL_SEPARATE)), 1),
        (Some(D::PowerLoss(0)), 18),
        (Some(D::PowerOn(0)), 12),
    ];
    // Host b accepts c as a voter. The heartbeat that announces this is held back, and b loses power.
    let counted: Prelude = vec![
        (Some(D::Partition(A_BC)), 5),
        (Some(D::HoldPackets(1, 2)), 4),
        (Some(D::PowerLoss(1)), 1),
        (Some(D::Partition(CONNECTED)), 1),
    ];
    let old_lineage = Scene {
        has_witness: true,
        ..scene(
            "old-lineage",
            "a cold start while a dead lineage's word is under way to one of its hosts",
            3,
            2,
            [alone.clone(), counted].concat(),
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
    let old_silence = Scene {
        name: "old-silence",
        description: "the same, and the decider is no longer heard just before it forms the cluster",
        allowed_deviations: vec![D::ReleaseFirstPacket(1, 2), D::ReleaseFirstPacket(0, 2)],
        prelude: [old_lineage.prelude.clone(), vec![(None, 12), (Some(D::HoldPackets(0, 2)), 1)]].concat(),
        ..old_lineage.clone()
    };
    // Hosts b and d accept c as a voter and then lose power, each with a heartbeat still in flight. Also in
    // flight is a's first heartbeat after its reboot, sent before a committed to its own cold start.
    let before_lock: Prelude = vec![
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
    let old_unlocked = Scene {
        has_witness: true,
        ..scene(
            "old-unlocked",
            "a decider's word from before it decided is under way to one that is locked on it",
            4,
            2,
            before_lock,
            vec![vec![D::CutLinkBriefly(0, 2), D::AgentCrash(2, 1), D::AgentCrash(0, 1)]],
        )
    };
    // Host c commits to a's cold start, but the heartbeat that announces this is held back. Then c reboots
    // and joins b, which begins to leave.
    let locked: Prelude = vec![
        (Some(D::Partition(B_AC)), 6),
        (Some(D::HoldPackets(2, 0)), 2),
        (Some(D::Partition(A_BC)), 1),
        (Some(D::Reboot(2, 1)), 14),
        (Some(D::Leave(1, LONG_FAULT_STEPS)), 1),
    ];
    let old_lock = Scene {
        has_witness: true,
        ..scene(
            "old-lock",
            "an old life's word of its lock is under way while its host's new life is a member elsewhere",
            3,
            2,
            [alone, locked].concat(),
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
    // Host a is not a member and has heard c leave. Then a is cut off, before c rejoins b.
    let left: Prelude = vec![
        (None, 40),
        (Some(D::Partition(A_BC)), 16),
        (Some(D::CutLinkBriefly(0, 1)), 1),
        (Some(D::Partition(CONNECTED)), 2),
        (Some(D::Leave(2, 8)), 2),
        (Some(D::Partition(A_BC)), 2),
    ];
    // This scene has no witness, because the witness's vote for the remaining member would by itself keep a
    // from forming a cluster.
    let leaving = Scene {
        has_witness: false,
        ..scene(
            "leaving",
            "a host has left, and comes back unheard by one that heard it leave",
            3,
            2,
            left,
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
    // Host a asks the witness to support it alone, and reboots. By the time the request arrives, a is a
    // member again.
    let asked: Prelude = vec![
        (None, 40),
        (Some(D::CutLinkBriefly(0, 1)), 5),
        (Some(D::DelayWitnessRequest(0, 25)), 1),
        (Some(D::Reboot(0, 1)), 1),
    ];
    let old_ask = scene(
        "old-ask",
        "a dead life's ask to the witness is under way",
        2,
        2,
        asked,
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
    vec![old_lineage, old_silence, old_unlocked, old_lock, leaving, old_ask]
}

/// Scenes with heartbeats and power readings that were once true and are now out of date.
fn stale_knowledge_scenes() -> Vec<Scene> {
    // Host a accepts c as a voter, tells only c, and loses power. Then b admits the rebooted a, while c hears
    // from no other host.
    let counted_by_one: Prelude = vec![
        (None, 40),
        (Some(D::Reboot(2, 1)), 8),
        (Some(D::CutLink(0, 1)), 1),
        (Some(D::PowerLoss(0)), 1),
        (Some(D::Partition(C_AB)), 7),
        (Some(D::PowerOn(0)), 5),
        (Some(D::RestoreLink(0, 1)), 18),
    ];
    let lost_word = Scene {
        has_witness: true,
        ..scene(
            "lost-word",
            "a host was counted by one that is lost, and the others go on without its word",
            3,
            2,
            counted_by_one,
            vec![
                partitions(3),
                per_host(3, |host| D::Reboot(host, 1)),
                per_host(3, |host| D::AgentCrash(host, 1)),
                per_host(3, D::PowerLoss),
            ],
        )
    };
    // Host a reads c as off. Then c is powered on and joins b, while a hears from neither.
    let read_off: Prelude = vec![
        (None, 40),
        (Some(D::Partition(C_AB)), 16),
        (Some(D::Partition(ALL_SEPARATE)), 1),
        (Some(D::PowerLoss(0)), 8),
        (Some(D::PowerOn(0)), 12),
        (Some(D::PowerLoss(2)), 12),
        (Some(D::PowerOn(2)), 1),
        (Some(D::Partition(A_BC)), 12),
    ];
    let old_reading = Scene {
        has_witness: true,
        ..scene(
            "old-reading",
            "a host was read off by one that hears nobody, and is a member elsewhere since",
            3,
            2,
            read_off,
            vec![
                partitions(3),
                per_host(3, |host| D::Reboot(host, 1)),
                per_host(3, |host| D::AgentCrash(host, 1)),
                per_host(3, D::PowerLoss),
                per_host(3, D::PowerOn),
            ],
        )
    };
    vec![lost_word, old_reading]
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
    // Host d has booted and is about to become a voter.
    let joins: Prelude = vec![(None, 40), (Some(D::Reboot(3, 1)), 4)];
    let joining = Scene {
        has_witness: true,
        ..with_all_hosts_spared(scene(
            "harmless-join",
            "a fourth host joins three, agents are restarted, and words between it and them are late",
            4,
            2,
            joins,
            vec![
                per_host(4, |host| D::AgentRestart(host, 1)),
                vec![D::DelayPackets(3, 0, 2), D::DelayPackets(3, 0, 3)],
                (0..3).map(|host| D::DelayPackets(host, 3, 2)).collect(),
            ],
        ))
    };
    vec![
        joining,
        with_all_hosts_spared(scene(
            "harmless-two",
            "nothing happens to two that should cost a host its power",
            2,
            2,
            formed(),
            deviations(2),
        )),
        with_all_hosts_spared(scene(
            "harmless-three",
            "nothing happens to three that should cost a host its power",
            3,
            2,
            formed(),
            deviations(3),
        )),
    ]
}

/// Scenes with a `fence_delay`, and with faults that are shorter or longer than that delay.
fn fence_delay_scenes() -> Vec<Scene> {
    let tolerated = |name, hosts| {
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
            ..scene(name, description, hosts, 2, formed(), deviations)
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
    let longer =
        Scene { fence_delay_ms: 200, ..scene("delayed-two", description, 2, 2, formed(), deviations) };
    vec![tolerated("borne-two", 2), tolerated("borne-three", 3), longer]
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
    let scene = |name, description, hosts| Scene {
        has_replication: true,
        ..scene(name, description, hosts, 2, formed(), deviations(hosts))
    };
    let two = scene("migration", "a guest with copies begins to migrate between two hosts", 2);
    let more = [
        per_link(2, D::CutLinkBriefly),
        packet_delays(2),
        per_host(2, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
        per_host(2, D::MoveGuest),
    ];
    let migration = Scene {
        has_migrating_guest: true,
        allowed_deviations: [two.allowed_deviations.clone(), more.concat()].concat(),
        // The move is the last step of the prelude, so that a deviation can hit every step of the migration.
        prelude: [formed(), vec![(Some(D::MoveGuest(0)), 1)]].concat(),
        ..two
    };
    vec![
        migration,
        scene("copies-two", "two hosts and the witness copy a database", 2),
        scene("copies-three", "three hosts copy a database", 3),
    ]
}

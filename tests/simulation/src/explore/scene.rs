//! Where an exploration begins, and what the adversary may do there.

use std::sync::Arc;

use palisade_config::Cluster;

use super::deviation::{Deviation as D, LONG_FAULT_STEPS, NO_GROUP, SHORT_FAULT_STEPS};
use super::world::ModelWorld;

const ALL: [u8; 4] = [0, 0, 0, NO_GROUP];
const A_BC: [u8; 4] = [0, 1, 1, NO_GROUP];
const B_AC: [u8; 4] = [1, 0, 1, NO_GROUP];
const C_AB: [u8; 4] = [0, 0, 1, NO_GROUP];
const ALONE: [u8; 4] = [0, 1, 2, NO_GROUP];

/// How a scene begins: what is done, and how many steps pass after it.
type Prelude = Vec<(Option<D>, u64)>;

/// One scene.
#[derive(Clone, Debug)]
pub struct Scene {
    /// Its name.
    pub name: &'static str,
    /// What it is about.
    pub description: &'static str,
    /// How many hosts.
    pub host_count: usize,
    /// Whether there is a witness.
    pub has_witness: bool,
    /// Whose power nothing that may happen costs.
    pub spared_hosts: Vec<usize>,
    /// In ms. With it, nothing that spares the hosts stops the workload either.
    pub fence_delay_ms: u64,
    /// What may happen, at any step.
    pub allowed_deviations: Vec<D>,
    /// Whether each host copies the data of a workload.
    pub has_replication: bool,
    /// Whether that workload is a guest that migrates live.
    pub has_migrating_guest: bool,
    /// The bound that the program explores to.
    pub max_deviations: u8,
    prelude: Prelude,
}

impl Scene {
    /// The world as the scene begins.
    pub(super) fn initial_world(&self, cluster: &Arc<Cluster>, tells: bool) -> ModelWorld {
        let mut world = ModelWorld::new(cluster, tells);
        (0..self.host_count).for_each(|host| world.power_on(host));
        for (deviation, steps) in &self.prelude {
            world.step(*deviation);
            (1..*steps).for_each(|_| world.step(None));
        }
        world.state.was_powered_off.fill(false);
        world
    }

    /// Whether this may happen now. A harmless scene restarts only who stands in every view: a second restart beyond the
    /// hold of the first is fenced as the protocol says.
    pub(super) fn allows(&self, deviation: D, world: &ModelWorld) -> bool {
        let unheld = matches!(deviation, D::AgentRestart(host, _) if !self.spared_hosts.is_empty() && !world.is_stable_member(host) && !world.is_joining(host));
        !unheld && world.can_deviate(deviation)
    }

    /// How many steps its beginning takes.
    pub(super) fn setup_steps(&self) -> u64 {
        self.prelude.iter().map(|(_, steps)| (*steps).max(1)).sum()
    }
}

/// For each host one.
fn each(hosts: usize, kind: impl Fn(usize) -> D) -> Vec<D> {
    (0..hosts).map(kind).collect()
}

/// For each way between two hosts one.
fn ways(hosts: usize, kind: impl Fn(usize, usize) -> D) -> Vec<D> {
    (0..hosts)
        .flat_map(|from| (0..hosts).map(move |to| (from, to)))
        .filter(|(from, to)| from != to)
        .map(|(from, to)| kind(from, to))
        .collect()
}

fn parts(hosts: usize) -> Vec<D> {
    let all = if hosts == 2 { vec![ALL, ALONE] } else { vec![ALL, A_BC, B_AC, C_AB, ALONE] };
    all.into_iter().map(D::Partition).collect()
}

fn late_ways(hosts: usize) -> Vec<D> {
    [
        ways(hosts, |from, to| D::DelayPackets(from, to, 2)),
        ways(hosts, |from, to| D::DelayPackets(from, to, SHORT_FAULT_STEPS)),
    ]
    .concat()
}

/// A cluster that has formed and stands still.
fn formed() -> Prelude {
    vec![(None, 40)]
}

fn scene(
    name: &'static str,
    words: &'static str,
    hosts: usize,
    deviations: u8,
    prelude: Prelude,
    kinds: Vec<Vec<D>>,
) -> Scene {
    Scene {
        name,
        description: words,
        host_count: hosts,
        has_witness: hosts == 2,
        spared_hosts: Vec::new(),
        fence_delay_ms: 0,
        has_replication: false,
        has_migrating_guest: false,
        allowed_deviations: kinds.concat(),
        max_deviations: deviations,
        prelude,
    }
}

/// The next off for each host is carried out late: a split lasts longer than the fence that would end it.
fn slow_bmcs(hosts: usize) -> Prelude {
    (0..hosts).map(|host| (Some(D::DelayPowerOff(host, LONG_FAULT_STEPS)), 1)).collect()
}

/// Every scene.
#[must_use]
pub fn scenes() -> Vec<Scene> {
    [
        quorum(),
        real_bmcs(),
        growing(),
        cold(),
        old_packets(),
        old_answers(),
        harmless(),
        delayed(),
        copies(),
        power_dips(),
    ]
    .concat()
}

/// I9: hosts stay off, and the other ones go on without an operator.
fn power_dips() -> Vec<Scene> {
    let dip = |name, hosts| {
        let kinds = vec![
            each(hosts, D::PermanentPowerLoss),
            each(hosts, |host| D::Reboot(host, 1)),
            each(hosts, |host| D::AgentCrash(host, 1)),
            vec![D::Partition(ALONE), D::Partition(ALL)],
        ];
        let words = "hosts without a witness lose their power, and some stay off";
        Scene { has_witness: false, ..scene(name, words, hosts, 2, formed(), kinds) }
    };
    vec![dip("power-dip-two", 2), dip("power-dip-three", 3)]
}

/// Clusters that stand well when trouble begins.
fn quorum() -> Vec<Scene> {
    let two = scene(
        "two-and-witness",
        "two hosts and the witness stand well",
        2,
        2,
        formed(),
        vec![
            parts(2),
            ways(2, D::CutLinkBriefly),
            late_ways(2),
            each(2, D::WitnessUnreachable),
            each(2, |host| D::DelayWitnessRequest(host, LONG_FAULT_STEPS)),
            each(2, |host| D::DelayWitnessAnswer(host, 2)),
            vec![D::WitnessRestart(1)],
            each(2, |host| D::Reboot(host, 1)),
            each(2, |host| D::AgentCrash(host, 1)),
            each(2, |host| D::AgentRestart(host, 1)),
            each(2, |host| D::Leave(host, 2)),
            each(2, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
            each(2, |host| D::DelayPowerOff(host, LONG_FAULT_STEPS)),
            each(2, |host| D::DelayBmcAnswer(host, LONG_FAULT_STEPS)),
        ],
    );
    let two_deep = scene(
        "two-deep",
        "two hosts and the witness, a slow BMC each: splits, late asks, crashes",
        2,
        3,
        [formed(), slow_bmcs(2)].concat(),
        vec![
            parts(2),
            ways(2, D::CutLinkBriefly),
            each(2, |host| D::DelayWitnessRequest(host, 3)),
            each(2, |host| D::AgentCrash(host, 0)),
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
            parts(3),
            ways(3, D::CutLinkBriefly),
            late_ways(3),
            each(3, |host| D::Reboot(host, 1)),
            each(3, |host| D::AgentCrash(host, 1)),
            each(3, |host| D::AgentRestart(host, 1)),
            each(3, |host| D::Leave(host, 2)),
            each(3, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
        ],
    );
    let three_deep = scene(
        "three-deep",
        "three hosts, a slow BMC each: one-way cuts, late packets, crashes",
        3,
        2,
        [formed(), slow_bmcs(3)].concat(),
        vec![
            ways(3, D::CutLinkBriefly),
            ways(3, |from, to| D::DelayPackets(from, to, 3)),
            each(3, |host| D::AgentCrash(host, 0)),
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
            vec![parts(3), each(3, |host| D::Reboot(host, 1))],
        )
    };
    // a has the witness and cannot fence b yet: whatever becomes of the witness, b must not get it and fence a in turn.
    let no_bmcs =
        vec![(Some(D::BmcOutage(0, 40)), 1), (Some(D::BmcOutage(1, 40)), 1), (Some(D::Partition(ALONE)), 12)];
    let split = Scene {
        spared_hosts: vec![0],
        ..scene(
            "split",
            "two hosts are split, one has the witness, and no BMC answers for a while",
            2,
            2,
            [formed(), no_bmcs].concat(),
            vec![
                // Two longer restarts in a row would outlast a's incumbency, after which either host may get the vote.
                vec![D::WitnessRestart(2)],
                each(2, |host| D::DelayWitnessRequest(host, 2)),
                each(2, |host| D::DelayWitnessAnswer(host, 2)),
            ],
        )
    };
    vec![two, two_deep, three, three_deep, three_and_witness, split]
}

/// BMCs that are slow, or wrong once.
fn real_bmcs() -> Vec<Scene> {
    let wrong = each(2, D::FalseOffReading);
    let by_turns = scene(
        "by-turns",
        "two hosts and the witness, a slow BMC each, and an order for a under way: freezes, crashes, a wrong reading",
        2,
        2,
        [formed(), slow_bmcs(2), vec![(Some(D::Freeze(0, SHORT_FAULT_STEPS + 2)), 1)]].concat(),
        vec![
            each(2, |host| D::Freeze(host, SHORT_FAULT_STEPS + 2)),
            each(2, |host| D::AgentCrash(host, 1)),
            wrong.clone(),
        ],
    );
    let booted = scene(
        "off-for-a-moment",
        "the link is broken, and the fenced host has booted and reads the BMC of the other one",
        2,
        2,
        [formed(), vec![(Some(D::Partition(ALONE)), 20)]].concat(),
        vec![
            wrong,
            parts(2),
            each(2, |host| D::Reboot(host, 1)),
            each(2, |host| D::DelayBmcAnswer(host, SHORT_FAULT_STEPS)),
        ],
    );
    vec![by_turns, booted]
}

/// A third host joins an electorate of two.
fn growing() -> Vec<Scene> {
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
                parts(3),
                ways(3, D::CutLinkBriefly),
                ways(3, |from, to| D::DelayPackets(from, to, SHORT_FAULT_STEPS)),
                each(3, |host| D::Reboot(host, 1)),
                each(3, |host| D::AgentCrash(host, 1)),
                each(3, |host| D::Leave(host, 2)),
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
            vec![parts(3), each(3, |host| D::Reboot(host, 1)), vec![D::AgentCrash(2, 1)]],
        )
    };
    // The others count d while it hears nobody. Then b hears nobody, and still counts the votes of a and c for a while.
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
            vec![each(4, |host| D::Leave(host, 2)), each(4, |host| D::Reboot(host, 1))],
        )
    };
    vec![wide, deep, leaving]
}

/// Nothing stands yet.
fn cold() -> Vec<Scene> {
    let kinds = |hosts| {
        vec![
            parts(hosts),
            ways(hosts, D::CutLinkBriefly),
            ways(hosts, |from, to| D::DelayPackets(from, to, SHORT_FAULT_STEPS)),
            each(hosts, |host| D::Reboot(host, 1)),
            each(hosts, |host| D::AgentCrash(host, 1)),
            each(hosts, D::PowerLoss),
            each(hosts, D::PowerOn),
            each(hosts, |host| D::Leave(host, 2)),
            each(hosts, |host| D::DelayBmcAnswer(host, SHORT_FAULT_STEPS)),
        ]
    };
    let boots = || vec![(None, 1)];
    vec![
        scene("cold-two-witness", "two hosts found an electorate", 2, 2, boots(), kinds(2)),
        scene("cold-three", "three hosts found an electorate", 3, 2, boots(), kinds(3)),
    ]
}

/// A lineage of b's lives or has lived, and packets of it are still under way.
fn old_packets() -> Vec<Scene> {
    // c has been isolated and fenced, then a has lost its power: b stands alone with the witness, and a and c boot isolated.
    let alone: Prelude = vec![
        (None, 40),
        (Some(D::Partition(C_AB)), 16),
        (Some(D::Partition(ALONE)), 1),
        (Some(D::PowerLoss(0)), 18),
        (Some(D::PowerOn(0)), 12),
    ];
    // b counts c, its word of it does not arrive, and b is gone.
    let counted: Prelude = vec![
        (Some(D::Partition(A_BC)), 5),
        (Some(D::HoldPackets(1, 2)), 4),
        (Some(D::PowerLoss(1)), 1),
        (Some(D::Partition(ALL)), 1),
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
                    D::Partition(ALL),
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
    // b and d count c; d's word of it and one of b's are under way when both are gone. So is a's first word of its new life, from
    // before it locked on itself.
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
    // c locks on a, its word of it does not arrive; c then begins a new life and joins b, which begins to leave.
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
                parts(3),
                each(3, |host| D::Reboot(host, 1)),
            ],
        )
    };
    // a is no member and has heard c leave; it is cut off before c comes back to b.
    let left: Prelude = vec![
        (None, 40),
        (Some(D::Partition(A_BC)), 16),
        (Some(D::CutLinkBriefly(0, 1)), 1),
        (Some(D::Partition(ALL)), 2),
        (Some(D::Leave(2, 8)), 2),
        (Some(D::Partition(A_BC)), 2),
    ];
    // With a witness, the vote that the only member holds would keep a from forming a cluster anyway.
    let leaving = Scene {
        has_witness: false,
        ..scene(
            "leaving",
            "a host has left, and comes back unheard by one that heard it leave",
            3,
            2,
            left,
            vec![
                parts(3),
                each(3, |host| D::Leave(host, 2)),
                each(3, |host| D::AgentRestart(host, 1)),
                each(3, |host| D::Reboot(host, 1)),
                each(3, |host| D::AgentCrash(host, 1)),
                each(3, D::PowerLoss),
                each(3, D::PowerOn),
            ],
        )
    };
    // a asks the witness for itself alone and loses its power before the ask arrives: its next life is a member by then.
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
            parts(2),
            late_ways(2),
            each(2, |host| D::Reboot(host, 1)),
            each(2, |host| D::AgentCrash(host, 1)),
            each(2, |host| D::AgentRestart(host, 1)),
            each(2, D::WitnessUnreachable),
            vec![D::WitnessRestart(1)],
        ],
    );
    vec![old_lineage, old_silence, old_unlocked, old_lock, leaving, old_ask]
}

/// What was so once is no more: words and readings that were true when they were said.
fn old_answers() -> Vec<Scene> {
    // a counts c and tells c alone before it is lost; b counts a's next life instead, and c hears nobody.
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
                parts(3),
                each(3, |host| D::Reboot(host, 1)),
                each(3, |host| D::AgentCrash(host, 1)),
                each(3, D::PowerLoss),
            ],
        )
    };
    // a reads c off, then c has power and joins b, and a hears neither.
    let read_off: Prelude = vec![
        (None, 40),
        (Some(D::Partition(C_AB)), 16),
        (Some(D::Partition(ALONE)), 1),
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
                parts(3),
                each(3, |host| D::Reboot(host, 1)),
                each(3, |host| D::AgentCrash(host, 1)),
                each(3, D::PowerLoss),
                each(3, D::PowerOn),
            ],
        )
    };
    vec![lost_word, old_reading]
}

/// What must never cost anybody his power: restarts, leaves, packets late by less than `suspect`.
fn harmless() -> Vec<Scene> {
    let kinds = |hosts| {
        vec![
            ways(hosts, |from, to| D::DelayPackets(from, to, 2)),
            each(hosts, |host| D::AgentRestart(host, 1)),
            each(hosts, |host| D::AgentRestart(host, 8)),
            each(hosts, |host| D::AgentRestart(host, 3)),
            each(hosts, |host| D::Leave(host, 2)),
            vec![D::WitnessRestart(1)],
        ]
    };
    let harmless = |scene: Scene| Scene { spared_hosts: (0..scene.host_count).collect(), ..scene };
    // d has booted and is about to be counted.
    let joins: Prelude = vec![(None, 40), (Some(D::Reboot(3, 1)), 4)];
    let joining = Scene {
        has_witness: true,
        ..harmless(scene(
            "harmless-join",
            "a fourth host joins three, agents are restarted, and words between it and them are late",
            4,
            2,
            joins,
            vec![
                each(4, |host| D::AgentRestart(host, 1)),
                vec![D::DelayPackets(3, 0, 2), D::DelayPackets(3, 0, 3)],
                (0..3).map(|host| D::DelayPackets(host, 3, 2)).collect(),
            ],
        ))
    };
    vec![
        joining,
        harmless(scene(
            "harmless-two",
            "nothing happens to two that should cost a host its power",
            2,
            2,
            formed(),
            kinds(2),
        )),
        harmless(scene(
            "harmless-three",
            "nothing happens to three that should cost a host its power",
            3,
            2,
            formed(),
            kinds(3),
        )),
    ]
}

/// With `fence_delay`: what it bears, and what it does not.
fn delayed() -> Vec<Scene> {
    let borne = |name, hosts| {
        let kinds = vec![
            ways(hosts, D::CutLinkBriefly),
            each(hosts, |host| D::DropIncoming(host, SHORT_FAULT_STEPS)),
            each(hosts, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
            each(hosts, D::FalseOffReading),
        ];
        let words = "links and hosts are silent for less than `fence_delay`, and a BMC errs";
        Scene {
            spared_hosts: (0..hosts).collect(),
            fence_delay_ms: 1500,
            ..scene(name, words, hosts, 2, formed(), kinds)
        }
    };
    let kinds = vec![
        parts(2),
        ways(2, D::CutLinkBriefly),
        each(2, |host| D::Reboot(host, 1)),
        each(2, |host| D::AgentCrash(host, 1)),
        each(2, |host| D::Freeze(host, LONG_FAULT_STEPS)),
        each(2, |host| D::DelayPowerOff(host, LONG_FAULT_STEPS)),
    ];
    let words = "two hosts and the witness keep their workload without a quorum: splits, reboots, crashes";
    let longer = Scene { fence_delay_ms: 200, ..scene("delayed-two", words, 2, 2, formed(), kinds) };
    vec![borne("borne-two", 2), borne("borne-three", 3), longer]
}

/// Each host copies the data of the workload.
fn copies() -> Vec<Scene> {
    let kinds = |hosts| {
        vec![
            each(hosts, |host| D::Reboot(host, 1)),
            each(hosts, D::PowerLoss),
            each(hosts, D::PowerOn),
            each(hosts, |host| D::AgentCrash(host, 1)),
            vec![D::Partition(ALONE), D::Partition(ALL)],
        ]
    };
    let scene = |name, words, hosts| Scene {
        has_replication: true,
        ..scene(name, words, hosts, 2, formed(), kinds(hosts))
    };
    let two = scene("migration", "a guest with copies begins to migrate between two hosts", 2);
    let more = [
        ways(2, D::CutLinkBriefly),
        late_ways(2),
        each(2, |host| D::Freeze(host, SHORT_FAULT_STEPS)),
        each(2, D::MoveGuest),
    ];
    let migration = Scene {
        has_migrating_guest: true,
        allowed_deviations: [two.allowed_deviations.clone(), more.concat()].concat(),
        // The operator's order comes at the end, so a deviation can meet each step of the migration.
        prelude: [formed(), vec![(Some(D::MoveGuest(0)), 1)]].concat(),
        ..two
    };
    vec![
        migration,
        scene("copies-two", "two hosts and the witness copy a database", 2),
        scene("copies-three", "three hosts copy a database", 3),
    ]
}

//! Moves by an operator's hand, and room.

use std::sync::Arc;

use palisade_config::Cluster;
use palisade_core::action::{
    OrderRequest, RequestRefusedError, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_proto::message::{HealthClass, Placement, VoteGrant};
use palisade_proto::{ColdStartId, Heartbeat, HostId, Incarnation, Time, WorkloadId};

use crate::common::{BEGIN, Bench, life, parsed, text};

const W: WorkloadId = WorkloadId(0);

fn b_and_c() -> [Incarnation; 2] {
    [life(1, 1), life(2, 1)]
}

/// Three hosts, of which each may run workload 0, and what else is written of them.
fn cluster(host: &str, workloads: &str) -> Arc<Cluster> {
    let command = |number: usize| {
        format!("[workload.command]\nstart = [\"/s\", \"{number}\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n")
    };
    let mut text = text(3, "", &[]).replace("[[device]]", &format!("{host}\n[[device]]"));
    for (number, part) in workloads.split("COMMAND").enumerate() {
        text += part;
        if !part.is_empty() {
            text += &command(number);
        }
    }
    parsed(&text)
}

fn anywhere() -> Arc<Cluster> {
    cluster("", "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"a\", \"b\", \"c\"]\nCOMMAND")
}

/// a is a member that runs these, and coordinates b and c.
fn runs(cluster: &Arc<Cluster>, claims: &[WorkloadId]) -> Bench {
    runs_beside(cluster, claims, |_| ())
}

/// a runs these workloads, and coordinates b and c, which say so much more.
fn runs_beside(cluster: &Arc<Cluster>, claims: &[WorkloadId], change: impl Fn(&mut Heartbeat)) -> Bench {
    let mut saved = PersistedState::new(0);
    (saved.admitted, saved.cold_start_id) = (true, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
    let me =
        Bench::start_unseen(cluster.clone(), StateFileContent::Found(Box::new(saved.clone())), BEGIN).me();
    saved.electorate = b_and_c().into_iter().chain([me]).collect();
    saved.claims = claims.to_vec();
    let mut bench = Bench::start_unseen(cluster.clone(), StateFileContent::Found(Box::new(saved)), BEGIN);
    for workload in &cluster.workloads {
        let id = workload.id;
        let seen = if claims.contains(&id) { WorkloadRunState::Running } else { WorkloadRunState::Stopped };
        bench.engine.handle_workload_report(id, WorkloadReport::StateObserved(seen), Time(BEGIN));
    }
    bench.drain();
    bench.engine.handle_unhealthy_probes(Vec::new(), Time(BEGIN));
    bench.live_saying(2_500, change);
    bench
}

impl Bench {
    fn moves(&mut self, to: Option<u8>) -> Result<String, RequestRefusedError> {
        let to = to.map(|host| HostId::new(host).unwrap());
        let (reason, by) = ("a new board".to_owned(), "root".to_owned());
        let outcome = self.engine.handle_request(
            OrderRequest::Move { workload: W, target_host: to, reason, ordered_by: by },
            Time(self.now),
        );
        self.drain();
        outcome
    }

    /// b and c live, and say so much more.
    fn live_saying(&mut self, ms: u64, change: impl Fn(&mut Heartbeat)) {
        for _ in 0..ms / 50 {
            self.wait(50);
            for member in b_and_c() {
                let mut word = self.word(member, self.now * 1000, &b_and_c());
                word.grants = [VoteGrant { grantee: self.me(), seq: self.last_seq() }].into_iter().collect();
                change(&mut word);
                self.hear(word);
            }
        }
    }

    /// The other host that has to carry out a move.
    fn executing_host(&self) -> Option<HostId> {
        let (reason, by) = ("a new board".to_owned(), "root".to_owned());
        self.engine.executing_host(
            &OrderRequest::Move { workload: W, target_host: None, reason, ordered_by: by },
            Time(self.now),
        )
    }

    fn placed(&self) -> Vec<Incarnation> {
        let told = self.last_heartbeat();
        // Its own workloads that do not run yet stand there, too, and are not orders.
        let orders =
            told.placements.iter().filter(|place| place.workload == W && !told.busy_workloads.contains(W));
        orders.map(|place| place.target).collect()
    }
}

fn busy_on(host: u8) -> impl Fn(&mut Heartbeat) {
    move |word| {
        if word.from == life(host, 1) {
            word.busy_workloads.insert(W);
        }
    }
}

#[test]
fn a_move_is_a_stop_here_and_a_start_there() {
    let mut bench = runs(&anywhere(), &[W]);
    bench.moves(Some(2)).unwrap();
    assert_eq!(bench.acts, [(W, WorkloadAction::Stop)]);
    bench.live(500, &b_and_c());
    assert_eq!(bench.placed(), [], "nobody may start what still stops here");
    bench.report(WorkloadReport::Stopped);
    bench.live(300, &b_and_c());
    assert_eq!(bench.placed(), [life(2, 1)], "not b, which is named first");
    assert!(bench.last_heartbeat().refused_workloads.contains(W));
    bench.live_saying(300, busy_on(2));
    assert!(bench.placed().is_empty() && !bench.last_heartbeat().refused_workloads.contains(W), "it is over");
    // Should c be lost, a may run it again.
    bench.live(300, &b_and_c());
    assert!(bench.last_heartbeat().busy_workloads.contains(W));
}

#[test]
fn without_a_name_it_goes_where_it_would_be_placed() {
    let mut bench = runs(&anywhere(), &[W]);
    bench.moves(None).unwrap();
    bench.report(WorkloadReport::Stopped);
    bench.live(300, &b_and_c());
    assert_eq!(bench.placed(), [life(1, 1)]);
}

#[test]
fn a_host_that_is_about_to_fail_comes_after_one_that_is_degraded() {
    let mut bench = runs(&anywhere(), &[W]);
    bench.engine.handle_about_to_fail(true, Time(bench.now));
    bench.live_saying(300, |word| word.max_wire_version = u8::MAX);
    let sign = bench.last_heartbeat().failed_probes.clone();
    bench.moves(None).unwrap();
    let ail = |word: &mut Heartbeat| {
        word.health = HealthClass::Degraded;
        if word.from == life(1, 1) {
            word.failed_probes = sign.clone();
        }
    };
    bench.live_saying(100, ail);
    bench.report(WorkloadReport::Stopped);
    bench.live_saying(300, ail);
    assert_eq!(bench.placed(), [life(2, 1)]);
}

#[test]
fn a_coordinator_follows_only_the_request_of_the_host_that_gives_a_workload_away() {
    for refuses in [true, false] {
        let mut bench = runs_beside(&anywhere(), &[], busy_on(1));
        assert!(bench.placed().is_empty());
        bench.live_saying(100, |word| {
            if word.from == life(1, 1) {
                let _ = word.placements.push(Placement { workload: W, target: life(2, 1) });
                if refuses {
                    word.refused_workloads.insert(W);
                }
            }
        });
        let placed = if refuses { vec![life(2, 1)] } else { vec![] };
        assert_eq!((bench.placed(), bench.last_heartbeat().busy_workloads.contains(W)), (placed, !refuses));
    }
}

#[test]
fn nothing_is_stopped_that_nobody_can_take() {
    let mut bench = runs_beside(&anywhere(), &[], busy_on(1));
    let on = "b".to_owned();
    assert_eq!(
        bench.moves(None),
        Err(RequestRefusedError::RunsOnOtherHost { host: on }),
        "it is moved from where it runs"
    );
    assert_eq!(bench.executing_host(), Some(life(1, 1).host), "and so b gets the order");
    let mut bench = runs(&anywhere(), &[W]);
    assert_eq!(bench.executing_host(), None);
    let not_moved = |bench: &mut Bench, to: Option<u8>, why: &str| {
        assert_eq!(bench.moves(to), Err(RequestRefusedError::NoDestination { reason: why.to_owned() }));
    };
    not_moved(&mut bench, Some(0), "workload db already runs on a");
    let refuses = |host: u8| {
        move |word: &mut Heartbeat| {
            if host == 9 || word.from == life(host, 1) {
                word.refused_workloads.insert(W);
            }
        }
    };
    bench.live_saying(100, refuses(2));
    let c = "c reports that it cannot start workload db: see `palisade status` on c";
    not_moved(&mut bench, Some(2), c);
    bench.live_saying(100, refuses(9));
    not_moved(
        &mut bench,
        None,
        &format!("{}; {c}", c.replace("c reports", "b reports").replace("on c", "on b")),
    );
    let failed = |word: &mut Heartbeat| (word.max_wire_version, word.health) = (u8::MAX, HealthClass::Failed);
    bench.live_saying(100, failed);
    not_moved(&mut bench, Some(1), "a health probe fails on b: see `palisade status` on b");
    bench.drain_host(2, true).unwrap();
    not_moved(&mut bench, Some(2), "c is drained: to end the drain, run `palisade host undrain c`");
    let two = cluster("", "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"a\", \"b\"]\nCOMMAND");
    not_moved(&mut runs(&two, &[W]), Some(2), "the configuration does not list c in `hosts` of workload db");
    bench.wait(3_000);
    assert_eq!(bench.moves(None), Err(RequestRefusedError::NotQuorate));
    assert!(bench.acts.iter().all(|(_, act)| *act != WorkloadAction::Stop), "{:?}", bench.acts);
}

/// 60 s for its stop, 30 s for its start, and ten to take it.
#[test]
fn what_nobody_has_taken_in_time_may_run_here_again() {
    let mut bench = runs(&anywhere(), &[W]);
    bench.moves(Some(2)).unwrap();
    bench.report(WorkloadReport::Stopped);
    bench.live(99_000, &b_and_c());
    assert_eq!(
        (bench.placed(), bench.last_heartbeat().refused_workloads.contains(W)),
        (vec![life(2, 1)], true)
    );
    bench.live_saying(2_000, |word| word.refused_workloads = [W].into_iter().collect());
    assert!(bench.last_heartbeat().busy_workloads.contains(W));
}

const ROOMY: &str = "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"a\", \"b\", \"c\"]\nmemory = \"6GiB\"\nCOMMAND\
    [[workload]]\nid = 1\nname = \"web\"\nhosts = [\"a\", \"b\"]\nmemory = \"4GiB\"\npriority = 5\nCOMMAND\
    [[workload]]\nid = 2\nname = \"mail\"\nhosts = [\"b\", \"c\"]\nmemory = \"6GiB\"\nCOMMAND\
    [[workload]]\nid = 3\nname = \"pinned\"\nhosts = [\"a\"]\nmemory = \"1GiB\"\nCOMMAND";

/// What a host has no memory left for goes to one that has, if there is one.
#[test]
fn what_is_placed_goes_where_there_is_room() {
    for (memory, expected) in
        [("", life(1, 1)), ("memory = \"8GiB\"", life(2, 1)), ("memory = \"4GiB\"", life(1, 1))]
    {
        let mut bench = runs(&cluster(memory, ROOMY), &[W]);
        bench.moves(None).unwrap();
        bench.live_saying(100, |word| {
            if word.from == life(1, 1) {
                word.busy_workloads.insert(WorkloadId(2));
            }
        });
        bench.report(WorkloadReport::Stopped);
        bench.live_saying(300, |word| {
            if word.from == life(1, 1) {
                word.busy_workloads.insert(WorkloadId(2));
            }
        });
        assert_eq!(bench.placed(), [expected], "{memory}");
    }
}

/// N-1, counted by what the configuration says: by priority, each where it would be placed, together with what runs there.
#[test]
fn what_nobody_could_take_is_told_before_it_happens() {
    let claims = [W, WorkloadId(1), WorkloadId(3)];
    let stranded = |memory: &str, mail_on: u8| {
        let mut bench = runs(&cluster(memory, ROOMY), &claims);
        bench.live_saying(100, |word| {
            if word.from == life(mail_on, 1) {
                word.busy_workloads.insert(WorkloadId(2));
            }
        });
        bench.engine.status(Time(bench.now)).stranded_workloads
    };
    // web needs b; db then has c. What may run on a alone strands nobody's plans.
    assert_eq!(stranded("", 1), Vec::<String>::new());
    assert_eq!(stranded("memory = \"10GiB\"", 1), Vec::<String>::new());
    assert_eq!(stranded("memory = \"8GiB\"", 1), ["web"], "mail leaves 2 GiB on b");
    assert_eq!(stranded("memory = \"8GiB\"", 2), ["db"], "mail on c, web on b");
    assert_eq!(stranded("memory = \"2GiB\"", 2), ["web", "db"]);
}

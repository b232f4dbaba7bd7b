//! What operators want of hosts: drained ones, disarmed fencing.

use palisade_core::action::{
    EngineAction, ExitKind, OrderRequest, ReceivedRemoteOrder, RequestRefusedError, WorkloadAction,
    WorkloadReport, WorkloadRunState,
};
use palisade_core::admin::AdminState;
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::Event;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::{AdminOrders, HostMaintenance, MemberPresence};
use palisade_proto::wire::UNMANAGED_VERSION;
use palisade_proto::{
    ColdStartId, Duration, Heartbeat, HostId, Incarnation, IncarnationSet, Time, WorkloadId,
};

use crate::common::{BEGIN, Bench, cluster, life};

const HOUR: Duration = Duration::secs(3600);

fn b_and_c() -> [Incarnation; 2] {
    [life(1, 1), life(2, 1)]
}

/// a is a member that runs workload 0, and coordinates b and c.
fn runs(change: impl Fn(&mut PersistedState)) -> Bench {
    let mut saved = PersistedState::new(0);
    (saved.admitted, saved.cold_start_id) = (true, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
    let me = Bench::start(cluster(3, ""), StateFileContent::Found(Box::new(saved.clone())), BEGIN).me();
    saved.electorate = b_and_c().into_iter().chain([me]).collect();
    saved.claims = vec![WorkloadId(0)];
    change(&mut saved);
    let mut bench = Bench::start_unseen(cluster(3, ""), StateFileContent::Found(Box::new(saved)), BEGIN);
    bench.report(WorkloadReport::StateObserved(palisade_core::action::WorkloadRunState::Running));
    bench.engine.handle_unhealthy_probes(Vec::new(), Time(BEGIN));
    bench.live_new(2_500, &b_and_c(), |_| ());
    bench
}

impl Bench {
    /// These live, speak the newest version, and say so much more.
    pub(crate) fn live_new(&mut self, ms: u64, members: &[Incarnation], change: impl Fn(&mut Heartbeat)) {
        for _ in 0..ms / 50 {
            self.wait(50);
            for member in members {
                let mut word = self.word(*member, self.now * 1000, members);
                word.max_wire_version = 4;
                word.grants =
                    [palisade_proto::message::VoteGrant { grantee: self.me(), seq: self.last_seq() }]
                        .into_iter()
                        .collect();
                change(&mut word);
                self.hear(word);
            }
        }
    }

    fn asks(&mut self, request: OrderRequest) -> Result<String, RequestRefusedError> {
        let outcome = self.engine.handle_request(request, Time(self.now));
        self.drain();
        outcome
    }

    pub(crate) fn drain_host(&mut self, host: u8, drain: bool) -> Result<String, RequestRefusedError> {
        let host = HostId::new(host).unwrap();
        self.asks(OrderRequest::SetDrain {
            host,
            drain,
            reason: "a new disk".to_owned(),
            ordered_by: "root".to_owned(),
        })
    }

    fn disarm(&mut self, disarmed: Duration) -> Result<String, RequestRefusedError> {
        self.asks(OrderRequest::SetDisarm {
            disarm_for: disarmed,
            reason: "a new switch".to_owned(),
            ordered_by: "root".to_owned(),
        })
    }
}

#[test]
fn a_drained_host_gives_its_workloads_away_and_stays_a_member() {
    let mut starts = runs(|_| ());
    starts.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "part 2 has stopped".to_owned(),
    )));
    assert_eq!(starts.acts, [(WorkloadId(0), WorkloadAction::Start)]);
    starts.drain_host(0, true).unwrap();
    starts.live_new(200, &b_and_c(), |_| ());
    assert_eq!(starts.acts[1..], [(WorkloadId(0), WorkloadAction::Stop)], "also what takes long to start");
    let mut bench = runs(|_| ());
    bench.drain_host(0, true).unwrap();
    bench.live_new(200, &b_and_c(), |_| ());
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Stop)]);
    bench.report(WorkloadReport::Stopped);
    bench.live_new(300, &b_and_c(), |_| ());
    assert!(
        bench.last_heartbeat().placements.iter().all(|place| place.target == life(1, 1))
            && !bench.last_heartbeat().placements.is_empty()
    );
    assert_eq!(
        (bench.last_heartbeat().admin_orders.version, bench.last_heartbeat().admin_orders.drained_hosts_mask),
        (1, 1)
    );
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.has_alarm("a is drained by an operator"));
    // A host never fences itself because of an operator's order, even if the stop fails.
    bench.drain_host(0, false).unwrap();
    bench.live_new(100, &b_and_c(), |_| ());
    assert!(!bench.has_alarm("drained") && bench.last_heartbeat().admin_orders.version == 2);
}

#[test]
fn a_host_that_cannot_stop_what_an_operator_drains_lives_on() {
    let mut bench = runs(|_| ());
    bench.drain_host(0, true).unwrap();
    bench.live_new(100, &b_and_c(), |_| ());
    bench.report(WorkloadReport::StopFailed("no end".to_owned()));
    bench.report(WorkloadReport::StopFailed("in the kernel".to_owned()));
    bench.live_new(3_000, &b_and_c(), |_| ());
    assert_eq!(bench.recorded(|event| matches!(event, Event::Reboots { .. })), 0);
}

#[test]
fn nothing_is_placed_on_a_drained_host_and_what_has_nowhere_to_go_stays() {
    let mut bench = runs(|_| ());
    bench.drain_host(1, true).unwrap();
    bench.drain_host(0, true).unwrap();
    bench.live_new(2_000, &b_and_c(), |_| ());
    assert!(
        bench.acts.is_empty() && bench.has_alarm("workload w0 should leave a (an operator drains this host)")
    );
    bench.drain_host(1, false).unwrap();
    bench.live_new(200, &b_and_c(), |_| ());
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Stop)]);
}

#[test]
fn a_disarmed_cluster_fences_nobody_and_arms_itself() {
    let mut bench = runs(|_| ());
    bench.disarm(Duration::secs(10)).unwrap();
    assert!(bench.has_alarm("fencing is disarmed by an operator"));
    bench.live_new(8_000, &b_and_c()[..1], |_| ());
    assert!(bench.offs().is_empty() && !bench.is_dead(life(2, 1)));
    assert_eq!(bench.recorded(|event| matches!(event, Event::Withheld { .. })), 1, "said once");
    bench.live_new(3_000, &b_and_c()[..1], |_| ());
    assert!(!bench.offs().is_empty(), "its time is over");
    assert!(!bench.has_alarm("disarmed"));
}

/// A fence that has begun goes no further, and begins anew afterwards.
#[test]
fn disarming_ends_what_goes_on() {
    let mut bench = runs(|_| ());
    bench.live_new(2_000, &b_and_c()[..1], |_| ());
    assert_eq!(bench.offs(), [2]);
    bench.disarm(HOUR).unwrap();
    bench.live_new(5_000, &b_and_c()[..1], |_| ());
    assert_eq!(bench.offs(), [2]);
    bench.disarm(Duration(0)).unwrap();
    bench.live_new(500, &b_and_c()[..1], |_| ());
    assert_eq!(bench.offs(), [2, 2]);
}

#[test]
fn an_operator_may_fence_while_nobody_else_does() {
    let mut bench = runs(|_| ());
    bench.disarm(HOUR).unwrap();
    let host = HostId::new(2).unwrap();
    bench
        .asks(OrderRequest::Fence { host, reason: "smoke".to_owned(), ordered_by: "root".to_owned() })
        .unwrap();
    bench.live_new(200, &b_and_c(), |_| ());
    assert_eq!(bench.looks(2), 1);
}

#[test]
fn the_higher_version_holds_everywhere_and_is_told_on() {
    let mut bench = runs(|_| ());
    let admin_orders = AdminOrders {
        version: 7,
        drained_hosts_mask: 1,
        disarmed_for: Duration::secs(5),
        ..AdminOrders::default()
    };
    bench.live_new(100, &b_and_c(), |word| word.admin_orders = admin_orders.clone());
    let told = bench.last_heartbeat().admin_orders.clone();
    assert!(
        told.version == 7 && told.drained_hosts_mask == 1 && (4_000..=5_000).contains(&told.disarmed_for.0),
        "{told:?}"
    );
    // What is older, and what is the same, changes nothing: no clock is set back by it.
    let older =
        AdminOrders { version: 6, drained_hosts_mask: 0, disarmed_for: HOUR, ..AdminOrders::default() };
    bench.live_new(1_000, &b_and_c(), |word| word.admin_orders = older.clone());
    let same = AdminOrders { disarmed_for: Duration::secs(9), ..admin_orders };
    bench.live_new(1_000, &b_and_c(), |word| word.admin_orders = same.clone());
    assert!(bench.last_heartbeat().admin_orders.disarmed_for.0 < 4_000);
    assert_eq!(bench.recorded(|event| matches!(event, Event::AdminChange { .. })), 1);
    assert_eq!(
        (bench.saved.admin_state.version, bench.saved.admin_state.drained_host_mask),
        (7, 1),
        "a restart of the agent knows it"
    );
}

/// After a boot the journal says what was ordered; a peer says for how much longer.
#[test]
fn a_new_boot_asks_a_peer_for_how_much_longer() {
    let journal = |saved: &mut PersistedState| {
        (saved.admin_state.version, saved.admin_state.is_disarm_time_unknown) = (3, true);
    };
    let mut bench = runs(journal);
    assert_eq!(bench.last_heartbeat().admin_orders.disarmed_for, Duration(0));
    bench.live_new(100, &b_and_c(), |word| {
        word.admin_orders = AdminOrders { version: 3, disarmed_for: HOUR, ..AdminOrders::default() };
    });
    assert!(bench.last_heartbeat().admin_orders.disarmed_for.0 > 3_000_000);
}

/// Two operators at once, on two hosts: neither's word is lost, and both hosts end with the same.
#[test]
fn two_orders_of_one_version_both_hold() {
    let mut bench = runs(|_| ());
    bench.disarm(HOUR).unwrap();
    bench.live_new(100, &b_and_c(), |word| {
        word.admin_orders = AdminOrders { version: 1, drained_hosts_mask: 4, ..AdminOrders::default() };
    });
    let told = bench.last_heartbeat().admin_orders.clone();
    assert!(told.version == 2 && told.drained_hosts_mask == 4 && told.disarmed_for.0 > 3_000_000, "{told:?}");
    bench.live_new(500, &b_and_c(), |word| word.admin_orders = told.clone());
    assert_eq!(bench.last_heartbeat().admin_orders.version, 2, "they agree");
    // One disarmed where the other armed: the longer time holds on both.
    bench.disarm(Duration(0)).unwrap();
    bench.live_new(100, &b_and_c(), |word| {
        word.admin_orders =
            AdminOrders { version: 3, drained_hosts_mask: 4, disarmed_for: HOUR, ..AdminOrders::default() };
    });
    let told = &bench.last_heartbeat().admin_orders;
    assert!(told.version == 4 && told.disarmed_for.0 > 3_000_000, "{told:?}");
}

#[test]
fn what_cannot_be_told_to_all_or_for_ever_is_refused() {
    let mut bench = runs(|_| ());
    assert_eq!(
        bench.disarm(Duration::secs(25 * 3600)).unwrap_err(),
        RequestRefusedError::DurationTooLong { max: Duration::secs(86_400) }
    );
    bench.live_new(100, &b_and_c(), |word| word.max_wire_version = 2);
    assert_eq!(bench.drain_host(1, true), Err(RequestRefusedError::OlderAgentsPresent));
    bench.wait(2_000);
    assert_eq!(bench.disarm(HOUR), Err(RequestRefusedError::NotQuorate));
}

impl Bench {
    fn maintain(&mut self, host: u8, length: Option<Duration>) -> Result<String, RequestRefusedError> {
        let host = HostId::new(host).unwrap();
        let (reason, by) = ("a new board".to_owned(), "root".to_owned());
        self.asks(OrderRequest::SetMaintenance { host, duration: length, reason, ordered_by: by })
    }

    /// b hears what a told last, and c lives as ever, until there is nothing new to tell.
    fn settle_admin_orders(&mut self) {
        for _ in 0..3 {
            let admin_orders = self.last_heartbeat().admin_orders.clone();
            self.live_new(100, &b_and_c(), |word| word.admin_orders = admin_orders.clone());
        }
    }
}

fn maintained(host: u8, left: Duration) -> AdminOrders {
    let one = HostMaintenance { host: HostId::new(host).unwrap(), remaining: left };
    AdminOrders { version: 1, maintenance: [one].into_iter().collect(), ..AdminOrders::default() }
}

/// PROTOCOL, "Leaving and restarting": "(in maintenance: on every heartbeat)".
#[test]
fn a_host_in_maintenance_leaves_and_says_so_until_it_is_let_back() {
    let mut bench = runs(|_| ());
    bench.maintain(0, Some(HOUR)).unwrap();
    bench.settle_admin_orders();
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Stop)]);
    assert_eq!(
        bench.last_heartbeat().presence,
        MemberPresence::Admitted,
        "not before what it runs is stopped"
    );
    bench.report(WorkloadReport::Stopped);
    bench.live_new(1_000, &b_and_c(), |word| word.admin_orders = maintained(0, HOUR));
    let told = bench.last_heartbeat().clone();
    assert_eq!(told.presence, MemberPresence::Left);
    assert!(bench.saved.has_left && bench.exits().is_empty(), "the process stays");
    bench.live_new(20_000, &b_and_c(), |word| word.admin_orders = maintained(0, HOUR));
    let said = bench.sent.iter().filter(|word| word.presence == MemberPresence::Left).count();
    assert!(said >= 100 && bench.last_heartbeat().seq > told.seq && bench.offs().is_empty(), "{said}");
    let of_b = bench.last_heartbeat().echo_of(HostId::new(1).unwrap()).map(|echo| echo.sender);
    assert_eq!(of_b, Some(life(1, 1)), "a cold start waits for its echo");
    assert!(bench.has_alarm("a is in maintenance: it runs no workloads"));
    bench.maintain(0, None).unwrap();
    assert_eq!(bench.exits(), [ExitKind::NewIncarnation]);
    assert!(bench.saved.admin_state.maintenance_until.is_empty(), "else the next life is out at once");
}

/// A host that knows of its maintenance from the journal looks at its workloads, and is out without ever joining.
#[test]
fn a_new_life_in_maintenance_looks_first_and_joins_nobody() {
    let mut saved = PersistedState::new(0);
    saved.admin_state.maintenance_until.insert(HostId::new(0).unwrap(), Time(BEGIN + 3_600_000));
    saved.admin_state.version = 1;
    let mut bench = Bench::start_unseen(cluster(3, ""), StateFileContent::Found(Box::new(saved)), BEGIN);
    bench.wait(3_000);
    assert!(bench.sent.is_empty(), "SAFE-9: nothing is said before every workload was looked at");
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Kill)]);
    bench.report(WorkloadReport::Stopped);
    bench.wait(30_000);
    assert!(bench.sent.len() > 100 && bench.sent.iter().all(|word| word.presence == MemberPresence::Left));
    assert!(bench.sent.iter().all(|word| word.cold_start_lock.is_none()) && bench.exits().is_empty());
    assert!(!bench.has_alarm("has not joined"), "that is what was wanted");
}

/// Its next life does the same, after a restart as after a stop.
#[test]
fn a_process_in_maintenance_ends_when_it_is_to() {
    for restarts in [false, true] {
        let mut bench = runs(|_| ());
        bench.maintain(0, Some(HOUR)).unwrap();
        bench.report(WorkloadReport::Stopped);
        bench.live_new(1_000, &b_and_c(), |_| ());
        assert!(bench.exits().is_empty());
        match restarts {
            true => bench.engine.handle_restart(Time(bench.now)),
            false => bench.engine.handle_leave("stopped", Time(bench.now)),
        }
        bench.drain();
        assert_eq!(bench.exits(), [ExitKind::LeftCluster]);
        let again =
            Bench::start(cluster(3, ""), StateFileContent::Found(Box::new(bench.saved.clone())), bench.now);
        assert!(again.me() != bench.me() && again.saved.admin_state.maintenance_until.len() == 1);
    }
}

/// What it left behind is nobody's prey: no fence, no power, and no place in the electorate while it does not know yet.
#[test]
fn nothing_fences_a_host_in_maintenance_or_takes_it_in() {
    let mut bench = runs(|_| ());
    bench.maintain(2, Some(HOUR)).unwrap();
    let admin_orders = maintained(2, HOUR);
    bench.live_new(100, &b_and_c(), |word| {
        word.admin_orders = admin_orders.clone();
        if word.from == life(2, 1) {
            word.presence = MemberPresence::Left;
        }
    });
    bench.live_new(20_000, &b_and_c()[..1], |word| word.admin_orders = admin_orders.clone());
    assert!(bench.is_dead(life(2, 1)) || !bench.engine.voters().contains(&life(2, 1)));
    let of_c = |bench: &Bench| bench.orders.iter().filter(|order| order.host.number() == 2).count();
    assert_eq!(of_c(&bench), 0);
    assert_eq!(
        bench.asks(OrderRequest::Unfence {
            host: HostId::new(2).unwrap(),
            reason: "too soon".to_owned(),
            ordered_by: "root".to_owned(),
        }),
        Err(RequestRefusedError::InMaintenance)
    );
    // An agent of c that has lost its journal wants to join.
    for maintenance in [true, false] {
        if !maintenance {
            bench.maintain(2, None).unwrap();
        }
        bench.live_new(15_000, &[life(1, 1), life(2, 2)], |word| {
            if word.from == life(2, 2) {
                (word.presence, word.lineage) = (MemberPresence::Joining, None);
                (word.electorate, word.view) = (IncarnationSet::new(), IncarnationSet::new());
            } else {
                word.electorate = word.electorate.iter().filter(|who| *who != life(2, 2)).collect();
            }
        });
        assert_eq!(bench.engine.voters().contains(&life(2, 2)), !maintenance);
    }
}

/// A host that was fenced and has been put into maintenance meanwhile does not get its power back.
#[test]
fn nothing_powers_a_host_in_maintenance_on() {
    for maintenance in [false, true] {
        let mut bench = runs(|_| ());
        bench.live_new(2_000, &b_and_c()[..1], |_| ());
        assert_eq!(bench.offs(), [2]);
        if maintenance {
            bench.maintain(2, Some(HOUR)).unwrap();
        }
        for _ in 0..20 {
            for order in std::mem::take(&mut bench.orders) {
                let response = match order.command {
                    DeviceCommand::Off | DeviceCommand::On => DeviceResponse::Acknowledged,
                    DeviceCommand::Read | DeviceCommand::VerifyPath => {
                        DeviceResponse::Reading(DeviceReading::Off)
                    }
                };
                bench.answer(&order, response);
            }
            bench.live_new(100, &b_and_c()[..1], |_| ());
        }
        assert!(bench.is_dead(life(2, 1)), "the fence went on");
        assert_eq!(bench.ons().is_empty(), maintenance);
    }
}

#[test]
fn a_maintenance_that_lasts_too_long_is_told_and_goes_on() {
    let mut bench = runs(|_| ());
    bench.maintain(1, Some(Duration::secs(5))).unwrap();
    bench.live_new(4_000, &b_and_c(), |_| ());
    assert!(bench.has_alarm("b is in maintenance: "));
    bench.live_new(2_000, &b_and_c(), |_| ());
    assert!(bench.has_alarm("b is in maintenance for longer than planned"));
    assert_eq!(
        bench.last_heartbeat().admin_orders.maintenance,
        [HostMaintenance { host: HostId::new(1).unwrap(), remaining: Duration(0) }]
    );
    bench.maintain(1, None).unwrap();
    bench.live_new(100, &b_and_c(), |_| ());
    assert!(!bench.has_alarm("maintenance") && bench.last_heartbeat().admin_orders.maintenance.is_empty());
}

#[test]
fn an_older_agent_that_returns_does_not_keep_a_workload_unmanaged() {
    let mut bench = runs(|saved| {
        saved.admin_state.version = 1;
        saved.admin_state.unmanaged_until.insert(WorkloadId(0), Time(BEGIN).after(HOUR));
        saved.admin_state.maintenance_until.insert(life(2, 1).host, Time(BEGIN).after(HOUR));
    });
    bench.live_new(500, &b_and_c(), |word| word.max_wire_version = UNMANAGED_VERSION - 1);
    assert_eq!(bench.last_heartbeat().admin_orders, AdminOrders::default());
    assert_eq!(bench.maintain(2, None), Err(RequestRefusedError::OlderAgentsPresent));

    let (reason, by) = ("test".to_owned(), "root".to_owned());
    bench
        .asks(OrderRequest::SetUnmanaged { workload: WorkloadId(0), duration: None, reason, ordered_by: by })
        .unwrap();
    bench.maintain(2, None).unwrap();
    bench.live_new(500, &b_and_c(), |word| word.max_wire_version = UNMANAGED_VERSION - 1);
    assert_eq!(bench.last_heartbeat().admin_orders, AdminOrders { version: 3, ..AdminOrders::default() });
}

#[test]
fn somebody_is_left_and_can_read_it() {
    let mut bench = runs(|_| ());
    let most = Duration::secs(31 * 86_400);
    assert_eq!(
        bench.maintain(1, Some(Duration(most.0 + 1))),
        Err(RequestRefusedError::DurationTooLong { max: most })
    );
    bench.maintain(1, Some(HOUR)).unwrap();
    bench.maintain(2, Some(HOUR)).unwrap();
    assert_eq!(bench.maintain(0, Some(HOUR)), Err(RequestRefusedError::LastHost));
    bench.live_new(500, &b_and_c(), |word| word.max_wire_version = 3);
    assert_eq!(
        bench.last_heartbeat().admin_orders,
        AdminOrders::default(),
        "who cannot read all of it hears nothing of it"
    );
    assert_eq!(bench.maintain(1, Some(HOUR)), Err(RequestRefusedError::OlderAgentsPresent));
    // Nor is anything else taken that would be told to nobody.
    assert_eq!(bench.drain_host(2, true), Err(RequestRefusedError::OlderAgentsPresent));
    assert_eq!(bench.disarm(HOUR), Err(RequestRefusedError::OlderAgentsPresent));
    assert_eq!(bench.maintain(1, None), Err(RequestRefusedError::OlderAgentsPresent));
    // And takes nothing away by a newer order of its own.
    bench.live_new(100, &b_and_c()[..1], |word| {
        word.max_wire_version = 3;
        word.admin_orders = AdminOrders { version: 9, drained_hosts_mask: 4, ..AdminOrders::default() };
    });
    let admin_state = &bench.saved.admin_state;
    assert!(
        admin_state.maintenance_until.len() == 2
            && admin_state.drained_host_mask == 4
            && admin_state.version == 9,
        "{admin_state:?}"
    );
    // Whoever has no quorum may still let a host back: it may be the one that is needed for it.
    bench.wait(3_000);
    assert_eq!(bench.maintain(1, Some(HOUR)), Err(RequestRefusedError::NotQuorate));
    assert!(bench.maintain(1, None).unwrap().contains("b is no longer in maintenance"));
    assert!(bench.maintain(1, None).unwrap().contains("b is not in maintenance"));
}

/// The operator hears it before the order is given, and what does not harm is not mentioned.
#[test]
fn an_order_tells_beforehand_what_it_takes_away() {
    let (reason, by) = ("a new board".to_owned(), "root".to_owned());
    let host = |host: u8| HostId::new(host).unwrap();
    let drain = |id| OrderRequest::SetDrain {
        host: host(id),
        drain: true,
        reason: reason.clone(),
        ordered_by: by.clone(),
    };
    let maintain = |id| OrderRequest::SetMaintenance {
        host: host(id),
        duration: Some(HOUR),
        reason: reason.clone(),
        ordered_by: by.clone(),
    };
    let disarm = |disarmed| OrderRequest::SetDisarm {
        disarm_for: disarmed,
        reason: reason.clone(),
        ordered_by: by.clone(),
    };
    let mut bench = runs(|_| ());
    let losses = |bench: &Bench, request: &OrderRequest| {
        bench.engine.protection_losses(request, None, Time(bench.now)).join("\n")
    };
    assert_eq!(losses(&bench, &drain(0)), "");
    // Of three hosts without a witness, one may fail.
    let last = losses(&bench, &maintain(1));
    assert!(
        last.starts_with(
            "until b is back, no other host may fail. If one of a, c does, no host has a quorum"
        ),
        "{last}"
    );
    let fence = OrderRequest::Fence { host: host(2), reason: reason.clone(), ordered_by: by.clone() };
    assert!(losses(&bench, &fence).starts_with("until c is back, no other host may fail"));
    assert!(
        bench.engine.protection_losses_of_stop()[0].starts_with("until a is back, no other host may fail")
    );
    assert!(losses(&bench, &disarm(HOUR)).starts_with("for 1 h, lost hosts are not fenced"));
    assert_eq!(losses(&bench, &disarm(Duration(0))), "");
    // The last host that can run it. The remote order has the same answer.
    bench.drain_host(1, true).unwrap();
    bench.drain_host(2, true).unwrap();
    let stays = "workload w0 stays on a, because no other host can run it: b is drained. \
                 First end its drain with `palisade host undrain b`";
    assert_eq!(losses(&bench, &drain(0)), stays);
    assert_eq!(losses(&bench, &drain(1)), "", "it is drained already");
    assert!(!losses(&bench, &maintain(0)).contains("w0"), "b takes back what no other host can run");
    let order = ReceivedRemoteOrder {
        request: Ok(drain(0)),
        signed_by: "eve".to_owned(),
        description: "drain a".to_owned(),
        signed_text: None,
    };
    let told = bench.engine.handle_remote_order(order, Time(bench.now)).unwrap();
    assert!(told.ends_with(&format!(". Warning: {stays}")), "{told}");
    bench.disarm(HOUR).unwrap();
    assert_eq!(losses(&bench, &disarm(Duration::secs(10))), "");
    let mut bench = runs(|_| ());
    bench.maintain(1, Some(HOUR)).unwrap();
    let stops = "workload w0 stops, and stays stopped until a is back, because no other host can run it: b is in maintenance. ";
    assert!(losses(&bench, &maintain(0)).contains(stops));
}

/// A boot knows what its journal said last, and the time that was left then.
#[test]
fn a_journal_tells_the_next_boot() {
    let mut bench = runs(|_| ());
    bench.drain_host(2, true).unwrap();
    bench.maintain(1, Some(HOUR)).unwrap();
    let mut events = bench.done.iter().filter_map(|(_, action)| match action {
        EngineAction::Record { event, .. } if matches!(**event, Event::AdminChange { .. }) => Some(event),
        _ => None,
    });
    let admin_state =
        AdminState::from_record(events.next_back().unwrap(), &bench.cluster, Time(5_000)).unwrap();
    assert_eq!(
        (admin_state.version, admin_state.drained_host_mask, admin_state.is_disarm_time_unknown),
        (2, 4, true)
    );
    assert_eq!(
        admin_state.maintenance_until,
        [(HostId::new(1).unwrap(), Time(3_605_000))].into_iter().collect()
    );
}

//! What people are told about the copies of a workload's data, and the orders that they can give.

use palisade_core::action::{
    Action, CopyOrder, CopyReport, Request, RequestRefused, RunState, WorkloadAction, WorkloadReport,
};
use palisade_core::persisted::{Saved, SavedState};
use palisade_core::record::{AlarmCode, CopyChange, Event};
use palisade_core::status::CopiesStatus;
use palisade_proto::copies::{CopyNotice, CopyState, SyncSet};
use palisade_proto::message::Grant;
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Duration, Founding, HostId, Incarnation, Time, WorkloadId};

use crate::common::{BEGIN, Bench, life, parsed, text};

const SHOP: WorkloadId = WorkloadId(0);
const WORKLOAD: &str =
    "[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\n";

fn b() -> Incarnation {
    life(1, 1)
}

fn c() -> Incarnation {
    life(2, 1)
}

fn sync_set(losses: &[u64], version: u64, by: Incarnation, complete: &[Incarnation]) -> SyncSet {
    let (losses, complete) = (losses.iter().copied().collect(), complete.iter().copied().collect());
    SyncSet { losses, term: 2, version, by: Some(by), complete, ..SyncSet::default() }
}

/// Host a with a copy, in a cluster with b, which has the other copy, and c.
struct Shop(Bench);

impl Shop {
    fn new(sync_set: SyncSet) -> Self {
        Self::of(WORKLOAD, sync_set)
    }

    fn of(workload: &str, sync_set: SyncSet) -> Self {
        let cluster = parsed(&(text(3, "", &[]) + workload));
        let mut saved = Saved::new(0);
        (saved.admitted, saved.found) = (true, Some(Founding { decider: life(9, 9), epoch: 1 }));
        let me = Bench::start_unseen(cluster.clone(), SavedState::Found(Box::new(saved.clone())), BEGIN).me();
        saved.electorate = [b(), c(), me].into_iter().collect();
        let mut bench = Bench::start_unseen(cluster, SavedState::Found(Box::new(saved)), BEGIN);
        bench.report(WorkloadReport::Seen(RunState::Stopped));
        bench.engine.handle_unhealthy_probes(Vec::new(), Time(BEGIN));
        let mut shop = Self(bench);
        shop.report(CopyReport::Found { state: CopyState::Usable, sync_set });
        shop
    }

    fn report(&mut self, report: CopyReport) {
        self.0.engine.handle_copy(SHOP, report, Time(self.0.now));
        self.0.drain();
    }

    /// Time passes while c speaks, and b too if it has a notice to give. b runs the workload if the notice is in force. All orders about the
    /// copy on a are carried out.
    fn live(&mut self, ms: u64, of_b: Option<&CopyNotice>) {
        let members: &[Incarnation] = if of_b.is_some() { &[b(), c()] } else { &[c()] };
        for _ in 0..ms / 50 {
            self.0.wait(50);
            for member in members {
                let mut word = self.0.word(*member, self.0.now * 1000, members);
                word.speaks = HEARTBEAT_VERSION;
                word.grants = [Grant { to: self.0.me(), seq: self.0.last_seq() }].into_iter().collect();
                if let Some(notice) = of_b.filter(|_| *member == b()) {
                    word.copies = [notice.clone()].into_iter().collect();
                    if notice.in_force {
                        word.busy.insert(SHOP);
                    } else {
                        word.refused.insert(SHOP);
                    }
                }
                self.0.hear(word);
            }
            self.carry_out();
        }
    }

    fn carry_out(&mut self) {
        let is_order = |action: &Action| matches!(action, Action::Copy { .. } | Action::Workload { .. });
        while let Some(at) = self.0.done.iter().position(|(_, action)| is_order(action)) {
            match self.0.done.remove(at).1 {
                Action::Copy { order: CopyOrder::Store(sync_set), .. } => {
                    self.report(CopyReport::Stored(sync_set));
                }
                Action::Copy { order: CopyOrder::WaitFor { order, .. }, .. } => {
                    self.report(CopyReport::Waits(order));
                }
                Action::Workload { act: WorkloadAction::Start, .. } => self.0.report(WorkloadReport::Started),
                Action::Copy { order: CopyOrder::CatchUp { host, order }, .. } => {
                    self.report(CopyReport::CaughtUp { host, order });
                }
                Action::Copy { order: CopyOrder::Rebuild, .. } => self.report(CopyReport::CannotFollow),
                _ => {}
            }
        }
    }

    /// Time passes while b follows the copy on a.
    fn follow(&mut self, ms: u64) {
        self.follow_behind(ms, None);
    }

    fn follow_behind(&mut self, ms: u64, behind: Option<Duration>) {
        for _ in 0..ms / 50 {
            let told = self.0.sent.last().and_then(|told| told.copies.first());
            let known = told.map(|notice| notice.sync_set.clone());
            let notice = notice(known.unwrap_or_default(), CopyState::Usable, false);
            self.live(50, Some(&CopyNotice { behind, ..notice }));
        }
    }

    fn copies(&self) -> CopiesStatus {
        self.0.engine.status(Time(self.0.now)).workloads[0].copies.clone().unwrap()
    }

    fn alarm(&self, code: AlarmCode) -> Option<String> {
        let status = self.0.engine.status(Time(self.0.now));
        status.alarm(code).map(|alarm| alarm.what.to_owned())
    }

    fn changes(&self) -> Vec<(CopyChange, String)> {
        let events = self.0.done.iter().filter_map(|(_, action)| match action {
            Action::Record { event, .. } => match &**event {
                Event::Copies(copies) => Some((copies.change, copies.host.clone())),
                _ => None,
            },
            _ => None,
        });
        events.collect()
    }

    fn order(&mut self, order: impl FnOnce(String, String) -> Request) -> Result<String, RequestRefused> {
        let request = order("the disk of b burnt".to_owned(), "root".to_owned());
        let told = self.0.engine.handle_request(request, Time(self.0.now));
        self.0.drain();
        told
    }

    fn accept_loss(&mut self) -> Result<String, RequestRefused> {
        self.order(|reason, by| Request::AcceptLoss { workload: SHOP, loss: 7, reason, by })
    }

    fn rebuild(&mut self, on: Option<u8>) -> Result<String, RequestRefused> {
        let on = on.and_then(HostId::new);
        self.order(|reason, by| Request::RebuildCopy { workload: SHOP, on, reason, by })
    }
}

fn notice(sync_set: SyncSet, state: CopyState, in_force: bool) -> CopyNotice {
    CopyNotice { workload: SHOP, sync_set, state, behind: None, in_force, migration: Default::default() }
}

#[test]
fn safe_13_a_host_says_which_copy_it_waits_for_until_an_operator_accepts_the_loss() {
    let mut shop = Shop::new(SyncSet::default());
    let a = shop.0.me();
    let runs = |version, complete: &[Incarnation]| {
        notice(sync_set(&[], version, b(), complete), CopyState::Usable, true)
    };
    shop.live(2_500, Some(&runs(0, &[a, b()])));
    let copies = shop.copies();
    let told = |copies: &CopiesStatus| -> Vec<(String, bool)> {
        copies.hosts.iter().map(|copy| (copy.state.to_string(), copy.complete)).collect()
    };
    assert_eq!(told(&copies), [("standby".to_owned(), true), ("primary".to_owned(), true)]);
    assert_eq!(copies.waits, None);
    let refused = shop.accept_loss().unwrap_err().to_string();
    assert!(refused.starts_with("the replica of shop on b is in sync"), "{refused}");

    // b goes on without this copy, and is lost for good.
    shop.live(500, Some(&runs(1, &[b()])));
    assert_eq!(told(&shop.copies()), [("standby".to_owned(), false), ("primary".to_owned(), true)]);
    assert_eq!(shop.changes(), [(CopyChange::LeftOut, "a".to_owned())]);
    shop.live(2_000, None);
    shop.0.confirm(1).unwrap();
    shop.live(15_000, None);
    let waits = "shop waits for b, which may have newer writes than the replica on a. Start b, or repair the network to it. If its data is lost for good, run `palisade workload start shop --accept-loss` on a";
    assert_eq!(shop.copies().waits.as_deref(), Some(waits));
    let alarm = shop.alarm(AlarmCode::RunsNowhere).unwrap();
    assert!(alarm.contains(waits), "{alarm}");
    let refused = shop.rebuild(None).unwrap_err().to_string();
    assert!(refused.starts_with("no other host accepts writes to shop now"), "{refused}");

    shop.accept_loss().unwrap();
    shop.live(3_000, None);
    assert_eq!(shop.copies().hosts[0].state.name(), "primary");
    assert_eq!(shop.changes().last(), Some(&(CopyChange::TakenOver, "a".to_owned())));
    assert_eq!(shop.alarm(AlarmCode::CopyMissing), None, "a standby that restarts is back sooner");
    shop.live(10_000, None);
    let alarm = shop.alarm(AlarmCode::CopyMissing).unwrap();
    assert!(
        alarm.starts_with("only a has an in-sync replica of shop") && alarm.contains("Start b"),
        "{alarm}"
    );
    let refused = shop.rebuild(None).unwrap_err().to_string();
    assert!(refused.starts_with("a runs shop, and the other replicas follow this one"), "{refused}");
}

/// The data on a was there before it was copied.
fn origin() -> SyncSet {
    SyncSet { by: None, ..sync_set(&[], 0, life(0, 0), &[life(0, 0)]) }
}

#[test]
fn a_copy_that_is_recent_enough_for_the_configuration_raises_no_alarm() {
    let programs = "copy = { folder = \"/x\", promote = [\"/x\"], follow = [\"/x\"], stop = [\"/x\"], state = [\"/x\"] }\n";
    for (max_loss, behind, expected) in [
        ("max_loss = \"1min\"\n", Some(Duration::secs(1)), None),
        ("max_loss = \"1min\"\n", Some(Duration::secs(61)), Some("does not follow a yet")),
        ("", None, Some("set `max_loss`")),
    ] {
        let workload =
            format!("[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\n{max_loss}{programs}");
        let mut shop = Shop::of(&workload, origin());
        shop.follow_behind(14_000, behind);
        assert_eq!(shop.copies().hosts[0].state.name(), "primary");
        let alarm = shop.alarm(AlarmCode::CopyMissing);
        assert_eq!(alarm.is_some(), expected.is_some(), "{alarm:?}");
        assert!(alarm.unwrap_or_default().contains(expected.unwrap_or_default()), "{expected:?}");
    }
}

#[test]
fn writes_that_wait_for_a_lost_standby_raise_an_alarm_until_it_is_confirmed_off() {
    let mut shop = Shop::new(origin());
    shop.follow(3_000);
    shop.report(CopyReport::Follows(b().host));
    shop.follow(1_000);
    let changes = [(CopyChange::TakenOver, "a".to_owned()), (CopyChange::Complete, "b".to_owned())];
    assert_eq!(shop.changes(), changes);
    assert!(shop.copies().has_second());

    shop.report(CopyReport::Lags(b().host));
    shop.live(2_000, None);
    assert_eq!(shop.alarm(AlarmCode::CopyWaits), None, "it is usually confirmed off sooner");
    shop.live(2_000, None);
    let alarm = shop.alarm(AlarmCode::CopyWaits).unwrap();
    assert!(alarm.starts_with("writes to shop wait for the replica on b, which does not follow"), "{alarm}");
    assert!(
        alarm.contains("b must be confirmed off first") && alarm.contains("`palisade confirm b"),
        "{alarm}"
    );
    shop.0.confirm(1).unwrap();
    shop.live(200, None);
    assert_eq!(shop.alarm(AlarmCode::CopyWaits), None);
    assert_eq!(shop.changes().last(), Some(&(CopyChange::LeftOut, "b".to_owned())));

    let problem = "the replica could not be rebuilt: no space left on device".to_owned();
    shop.report(CopyReport::Problem(Some(problem.clone())));
    let alarm = format!("the replica of shop on a has a problem: {problem}");
    assert_eq!(shop.alarm(AlarmCode::CopyFailed), Some(alarm));
    shop.report(CopyReport::Problem(None));
    assert_eq!(shop.alarm(AlarmCode::CopyFailed), None);
}

#[test]
fn an_operator_has_a_standby_made_anew_on_its_own_host() {
    let mut shop = Shop::new(SyncSet::default());
    let a = shop.0.me();
    let runs = |version, complete: &[Incarnation]| {
        notice(sync_set(&[], version, b(), complete), CopyState::Usable, true)
    };
    shop.live(2_500, Some(&runs(0, &[a, b()])));
    let (reason, by) = ("no room".to_owned(), "root".to_owned());
    let on_b = Request::RebuildCopy { workload: SHOP, on: Some(b().host), reason, by };
    assert_eq!(shop.0.engine.executing_host(&on_b, Time(shop.0.now)), Some(b().host));
    assert_eq!(
        shop.0.engine.losses(
            &Request::RebuildCopy { workload: SHOP, on: None, reason: String::new(), by: String::new() },
            None,
            Time(shop.0.now)
        ),
        [
            "until the replica on a is rebuilt, only b has an in-sync replica of shop. If b fails meanwhile, no other host can start it"
        ]
    );
    shop.rebuild(None).unwrap();
    shop.live(200, Some(&runs(0, &[a, b()])));
    assert_eq!(shop.changes(), [], "the copy may still be needed");
    shop.live(200, Some(&runs(1, &[b()])));
    assert_eq!(
        shop.changes(),
        [(CopyChange::LeftOut, "a".to_owned()), (CopyChange::MadeAnew, "a".to_owned())]
    );
}

#[test]
fn after_two_accepted_losses_an_operator_chooses_the_data() {
    let mut shop = Shop::new(sync_set(&[1], 0, life(0, 8), &[life(0, 8)]));
    let of_b = notice(sync_set(&[2], 0, life(1, 8), &[life(1, 8)]), CopyState::Usable, false);
    shop.live(15_000, Some(&of_b));
    let words =
        "the replicas of shop have different writes, because two hosts have written without each other";
    assert!(shop.alarm(AlarmCode::CopiesDiverged).unwrap().starts_with(words));
    assert!(shop.copies().waits.unwrap().starts_with(words));
    shop.accept_loss().unwrap();
    shop.follow(3_000);
    assert_eq!(shop.copies().hosts[0].state.name(), "primary");
    assert_eq!(shop.alarm(AlarmCode::CopiesDiverged), None);
}

/// Seed 173334 of the simulation: b was taken out of `hosts` while it had the only complete copy. Starting b would not help.
#[test]
fn a_host_without_a_copy_asks_for_the_host_that_was_taken_out() {
    let only_b = sync_set(&[], 1, life(1, 8), &[life(1, 8)]);
    for (hosts, way_out) in [("\"b\"", "Start b"), ("\"c\"", "Add b there again")] {
        let mut shop = Shop::of(&WORKLOAD.replace("\"b\"", hosts), only_b.clone());
        shop.report(CopyReport::Found { state: CopyState::Partial, sync_set: SyncSet::default() });
        shop.live(15_000, Some(&notice(only_b.clone(), CopyState::Usable, false)));
        let waits = shop.copies().waits.unwrap();
        assert!(waits.contains(way_out), "{waits}");
    }
}

/// The only complete copy has turned out to be rolled back. The copy on b was left out, so it does not start by itself.
#[test]
fn a_host_whose_copy_has_given_way_says_where_to_accept_the_loss() {
    let only_a = sync_set(&[], 1, life(0, 8), &[life(0, 8)]);
    for (of_b, way_out) in
        [(CopyState::Usable, "--accept-loss` on b"), (CopyState::Absent, "`palisade replica setup shop`")]
    {
        let mut shop = Shop::new(only_a.clone());
        shop.report(CopyReport::Found { state: CopyState::Partial, sync_set: only_a.clone() });
        shop.live(15_000, Some(&notice(only_a.clone(), of_b, false)));
        let waits = shop.copies().waits.unwrap();
        assert!(waits.ends_with(way_out), "{waits}");
    }
}

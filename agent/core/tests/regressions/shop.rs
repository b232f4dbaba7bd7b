//! The engine of a host with a copy of the database `shop`, beside a fake keeper and two scripted members.

use palisade_core::action::{
    EngineAction, OrderRequest, ReplicaOrder, ReplicaReport, RequestRefusedError, WorkloadAction,
    WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{AlarmCode, Event, ReplicaChange};
use palisade_core::status::ReplicationStatus;
use palisade_proto::message::VoteGrant;
use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{ColdStartId, Duration, HostId, Incarnation, Time, WorkloadId};

use crate::common::{BEGIN, Bench, life, parsed, text};

pub(crate) const SHOP: WorkloadId = WorkloadId(0);
pub(crate) const WORKLOAD: &str =
    "[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\n";

pub(crate) fn b() -> Incarnation {
    life(1, 1)
}

pub(crate) fn c() -> Incarnation {
    life(2, 1)
}

pub(crate) fn sync_set(losses: &[u64], version: u64, by: Incarnation, complete: &[Incarnation]) -> SyncSet {
    let (losses, complete) = (losses.iter().copied().collect(), complete.iter().copied().collect());
    SyncSet {
        generations: losses,
        term: 2,
        version,
        written_by: Some(by),
        complete_replicas: complete,
        ..SyncSet::default()
    }
}

/// Host a with a copy, in a cluster with b, which has the other copy, and c.
pub(crate) struct Shop(pub(crate) Bench, pub(crate) Script);

/// What the keeper on a and the standby on b do besides.
#[derive(Default)]
pub(crate) struct Script {
    pub(crate) awaits_recovery: bool,
    standby_timeout: Option<Duration>,
}

impl Shop {
    pub(crate) fn new(sync_set: SyncSet) -> Self {
        Self::with_workload(WORKLOAD, sync_set)
    }

    pub(crate) fn with_workload(workload: &str, sync_set: SyncSet) -> Self {
        let cluster = parsed(&(text(3, "", &[]) + workload));
        let mut saved = PersistedState::new(0);
        (saved.admitted, saved.cold_start_id) = (true, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
        let me =
            Bench::start_unseen(cluster.clone(), StateFileContent::Found(Box::new(saved.clone())), BEGIN)
                .me();
        saved.electorate = [b(), c(), me].into_iter().collect();
        let mut bench = Bench::start_unseen(cluster, StateFileContent::Found(Box::new(saved)), BEGIN);
        bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
        bench.engine.handle_unhealthy_probes(Vec::new(), Time(BEGIN));
        let mut shop = Self(bench, Script::default());
        shop.report(ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set });
        shop
    }

    /// a is the primary, and b's copy counts. b promises this timeout.
    pub(crate) fn with_standby(workload: &str, standby_timeout: Option<Duration>) -> Self {
        let mut shop = Self::with_workload(workload, origin());
        shop.1.standby_timeout = standby_timeout;
        shop.follow(3_000);
        shop.report(ReplicaReport::StandbyConnected(b().host));
        shop.follow(1_000);
        assert!(shop.copies().has_two_in_sync());
        shop
    }

    pub(crate) fn report(&mut self, report: ReplicaReport) {
        self.0.engine.handle_replica_report(SHOP, report, Time(self.0.now));
        self.0.drain();
    }

    /// Time passes while c speaks, and b too if it has a notice to give. b runs the workload if the notice is in force. All orders about the
    /// copy on a are carried out.
    pub(crate) fn live(&mut self, ms: u64, of_b: Option<&ReplicaNotice>) {
        let members: &[Incarnation] = if of_b.is_some() { &[b(), c()] } else { &[c()] };
        for _ in 0..ms / 50 {
            self.0.wait(50);
            for member in members {
                let mut word = self.0.word(*member, self.0.now * 1000, members);
                word.max_wire_version = HEARTBEAT_VERSION;
                word.grants =
                    [VoteGrant { grantee: self.0.me(), seq: self.0.last_seq() }].into_iter().collect();
                if let Some(notice) = of_b.filter(|_| *member == b()) {
                    word.replica_notices = [notice.clone()].into_iter().collect();
                    if notice.is_in_force {
                        word.busy_workloads.insert(SHOP);
                    } else {
                        word.refused_workloads.insert(SHOP);
                    }
                }
                self.0.hear(word);
            }
            self.carry_out();
        }
    }

    pub(crate) fn carry_out(&mut self) {
        let is_order = |action: &EngineAction| {
            matches!(action, EngineAction::Replica { .. } | EngineAction::Workload { .. })
        };
        while let Some(at) = self.0.done.iter().position(|(_, action)| is_order(action)) {
            match self.0.done.remove(at).1 {
                EngineAction::Replica { order: ReplicaOrder::StoreSyncSet(sync_set), .. } => {
                    if self.1.awaits_recovery {
                        self.report(ReplicaReport::DataReplaced);
                    }
                    self.report(ReplicaReport::SyncSetStored(sync_set));
                }
                EngineAction::Replica {
                    order: ReplicaOrder::WaitForStandbys { order_number: order, .. },
                    ..
                } => {
                    self.report(ReplicaReport::WaitOrderConfirmed(order));
                }
                EngineAction::Workload { action: WorkloadAction::Start, .. } => {
                    self.0.report(WorkloadReport::Started)
                }
                EngineAction::Workload { action: WorkloadAction::Stop, .. } => {
                    self.0.report(WorkloadReport::Stopped)
                }
                EngineAction::Replica {
                    order: ReplicaOrder::AwaitCatchUp { host, order_number: order },
                    ..
                } => {
                    self.report(ReplicaReport::CaughtUp { host, order_number: order });
                }
                EngineAction::Replica { order: ReplicaOrder::Rebuild, .. } => {
                    self.report(ReplicaReport::CannotFollow)
                }
                _ => {}
            }
        }
    }

    /// Time passes while b follows the copy on a.
    pub(crate) fn follow(&mut self, ms: u64) {
        self.follow_behind(ms, None);
    }

    pub(crate) fn follow_behind(&mut self, ms: u64, behind: Option<Duration>) {
        for _ in 0..ms / 50 {
            let told = self.0.sent.last().and_then(|told| told.replica_notices.first());
            let known = told.map(|notice| notice.sync_set.clone());
            let notice = notice(known.unwrap_or_default(), ReplicaState::Usable, false);
            self.live(
                50,
                Some(&ReplicaNotice { max_lag: behind, standby_timeout: self.1.standby_timeout, ..notice }),
            );
        }
    }

    pub(crate) fn copies(&self) -> ReplicationStatus {
        self.0.engine.status(Time(self.0.now)).workloads[0].replication.clone().unwrap()
    }

    pub(crate) fn alarm(&self, code: AlarmCode) -> Option<String> {
        let status = self.0.engine.status(Time(self.0.now));
        status.alarm(code).map(|alarm| alarm.message.to_owned())
    }

    pub(crate) fn changes(&self) -> Vec<(ReplicaChange, String)> {
        let events = self.0.done.iter().filter_map(|(_, action)| match action {
            EngineAction::Record { event, .. } => match &**event {
                Event::Replicas(copies) => Some((copies.change, copies.host.clone())),
                _ => None,
            },
            _ => None,
        });
        events.collect()
    }

    pub(crate) fn order(
        &mut self,
        order: impl FnOnce(String, String) -> OrderRequest,
    ) -> Result<String, RequestRefusedError> {
        let request = order("the disk of b burnt".to_owned(), "root".to_owned());
        let told = self.0.engine.handle_request(request, Time(self.0.now));
        self.0.drain();
        told
    }

    pub(crate) fn accept_loss(&mut self) -> Result<String, RequestRefusedError> {
        self.order(|reason, by| OrderRequest::AcceptLoss {
            workload: SHOP,
            generation_nonce: 7,
            reason,
            ordered_by: by,
        })
    }

    pub(crate) fn rebuild(&mut self, on: Option<u8>) -> Result<String, RequestRefusedError> {
        let on = on.and_then(HostId::new);
        self.order(|reason, by| OrderRequest::RebuildReplica {
            workload: SHOP,
            host: on,
            reason,
            ordered_by: by,
        })
    }
}

pub(crate) fn notice(sync_set: SyncSet, state: ReplicaState, in_force: bool) -> ReplicaNotice {
    ReplicaNotice {
        workload: SHOP,
        sync_set,
        state,
        max_lag: None,
        is_in_force: in_force,
        migration: Default::default(),
        is_disk_unread: false,
        standby_timeout: None,
    }
}

/// The data on a was there before it was copied.
pub(crate) fn origin() -> SyncSet {
    SyncSet { written_by: None, ..sync_set(&[], 0, life(0, 0), &[life(0, 0)]) }
}

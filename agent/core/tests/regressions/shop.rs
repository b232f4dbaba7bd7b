//! A fixture for tests of replication: host a with a replica of the database `shop`.
//!
//! Host b has the other replica, and c has none. The fixture plays both peers, and the *keeper*, which is the
//! process that manages the replica on a. The *sync set* lists the replicas that have every acknowledged
//! write. Each host announces the latest sync set that it knows in a *notice* in its heartbeats.

use palisade_core::action::{
    EngineAction, OrderRequest, ReplicaOrder, ReplicaReport, RequestRefusedError, WorkloadAction,
    WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{AlarmCode, Event, ReplicaChange};
use palisade_core::status::ReplicationStatus;
use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};

use crate::common::{
    Bench, HOST_A, HOST_B, HOST_C, START_MS, admitted_state, config_text, incarnation, parse_cluster,
};

pub(crate) const SHOP: WorkloadId = WorkloadId(0);
pub(crate) const WORKLOAD: &str =
    "[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\n";

pub(crate) fn host_b() -> Incarnation {
    incarnation(HOST_B, 1)
}

pub(crate) fn host_c() -> Incarnation {
    incarnation(HOST_C, 1)
}

pub(crate) fn sync_set(
    generations: &[u64],
    version: u64,
    writer: Incarnation,
    in_sync: &[Incarnation],
) -> SyncSet {
    let generations = generations.iter().copied().collect();
    let in_sync = in_sync.iter().copied().collect();
    SyncSet {
        generations,
        term: 2,
        version,
        written_by: Some(writer),
        complete_replicas: in_sync,
        ..SyncSet::default()
    }
}

/// The engine of host a, with a simulated keeper and simulated peers.
pub(crate) struct Shop {
    pub(crate) bench: Bench,
    pub(crate) script: Script,
}

/// Optional behaviour of the keeper on a and of the standby on b.
#[derive(Default)]
pub(crate) struct Script {
    /// Whether the keeper reports that an administrator has replaced the data.
    pub(crate) reports_replaced_data: bool,
    /// The `standby_timeout` that b announces.
    standby_timeout: Option<Duration>,
}

impl Shop {
    /// Creates a fixture in which host a has a usable replica, with this sync set stored on its disk.
    pub(crate) fn new(sync_set: SyncSet) -> Self {
        Self::with_workload(WORKLOAD, sync_set)
    }

    pub(crate) fn with_workload(workload: &str, sync_set: SyncSet) -> Self {
        let cluster = parse_cluster(&(config_text(3, "", &[]) + workload));
        let mut saved = admitted_state();
        let me = Bench::start_unpolled(
            cluster.clone(),
            StateFileContent::Found(Box::new(saved.clone())),
            START_MS,
        )
        .me();
        saved.electorate = [host_b(), host_c(), me].into_iter().collect();
        let mut bench = Bench::start_unpolled(cluster, StateFileContent::Found(Box::new(saved)), START_MS);
        bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
        bench.engine.handle_unhealthy_probes(Vec::new(), Time(START_MS));
        let mut shop = Self { bench, script: Script::default() };
        shop.report(ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set });
        shop
    }

    /// Creates a fixture in which host a is the primary, and b is an in-sync standby that announces this
    /// timeout.
    pub(crate) fn with_standby(workload: &str, standby_timeout: Option<Duration>) -> Self {
        let mut shop = Self::with_workload(workload, initial_sync_set());
        shop.script.standby_timeout = standby_timeout;
        shop.run_with_standby(3_000);
        shop.report(ReplicaReport::StandbyConnected(host_b().host));
        shop.run_with_standby(1_000);
        assert!(shop.replication().has_two_in_sync());
        shop
    }

    pub(crate) fn report(&mut self, report: ReplicaReport) {
        self.bench.engine.handle_replica_report(SHOP, report, Time(self.bench.now));
        self.bench.process_actions();
    }

    /// Advances the clock while c sends heartbeats. If `notice_of_b` is set, b also sends heartbeats, which
    /// carry that notice. Host b reports that it runs the workload if the notice has `is_in_force` set. The
    /// keeper on a carries out all orders.
    pub(crate) fn run_with_peers(&mut self, ms: u64, notice_of_b: Option<&ReplicaNotice>) {
        let members: &[Incarnation] = if notice_of_b.is_some() { &[host_b(), host_c()] } else { &[host_c()] };
        for _ in 0..ms / 50 {
            self.bench.advance(50);
            for member in members {
                let mut heartbeat = self.bench.heartbeat_from(*member, self.bench.peer_seq(), members);
                heartbeat.max_wire_version = HEARTBEAT_VERSION;
                heartbeat.grants = [self.bench.peer_vote()].into_iter().collect();
                if let Some(notice) = notice_of_b
                    && *member == host_b()
                {
                    heartbeat.replica_notices = [notice.clone()].into_iter().collect();
                    if notice.is_in_force {
                        heartbeat.busy_workloads.insert(SHOP);
                    } else {
                        heartbeat.refused_workloads.insert(SHOP);
                    }
                }
                self.bench.receive(heartbeat);
            }
            self.carry_out_orders();
        }
    }

    /// Reports success for each pending order to the keeper or the workload's driver.
    pub(crate) fn carry_out_orders(&mut self) {
        let is_order = |action: &EngineAction| {
            matches!(action, EngineAction::Replica { .. } | EngineAction::Workload { .. })
        };
        while let Some(index) = self.bench.actions.iter().position(|(_, action)| is_order(action)) {
            match self.bench.actions.remove(index).1 {
                EngineAction::Replica { order: ReplicaOrder::StoreSyncSet(sync_set), .. } => {
                    if self.script.reports_replaced_data {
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
                    self.bench.report(WorkloadReport::Started)
                }
                EngineAction::Workload { action: WorkloadAction::Stop, .. } => {
                    self.bench.report(WorkloadReport::Stopped)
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

    /// Advances the clock while b follows the primary on a, and confirms each sync set that a announces.
    pub(crate) fn run_with_standby(&mut self, ms: u64) {
        self.run_with_lagging_standby(ms, None);
    }

    pub(crate) fn run_with_lagging_standby(&mut self, ms: u64, lag: Option<Duration>) {
        for _ in 0..ms / 50 {
            let own_notice =
                self.bench.sent_heartbeats.last().and_then(|heartbeat| heartbeat.replica_notices.first());
            let known = own_notice.map(|notice| notice.sync_set.clone());
            let notice = notice(known.unwrap_or_default(), ReplicaState::Usable, false);
            self.run_with_peers(
                50,
                Some(&ReplicaNotice { max_lag: lag, standby_timeout: self.script.standby_timeout, ..notice }),
            );
        }
    }

    pub(crate) fn replication(&self) -> ReplicationStatus {
        self.bench.engine.status(Time(self.bench.now)).workloads[0].replication.clone().unwrap()
    }

    pub(crate) fn alarm(&self, code: AlarmCode) -> Option<String> {
        let status = self.bench.engine.status(Time(self.bench.now));
        status.alarm(code).map(|alarm| alarm.message.to_owned())
    }

    /// Returns the recorded changes of replicas, each with the name of its host.
    pub(crate) fn replica_changes(&self) -> Vec<(ReplicaChange, String)> {
        let events = self.bench.actions.iter().filter_map(|(_, action)| match action {
            EngineAction::Record { event, .. } => match &**event {
                Event::Replicas(record) => Some((record.change, record.host.clone())),
                _ => None,
            },
            _ => None,
        });
        events.collect()
    }

    /// Submits the request that is built from a reason and an operator's name.
    pub(crate) fn submit(
        &mut self,
        build_request: impl FnOnce(String, String) -> OrderRequest,
    ) -> Result<String, RequestRefusedError> {
        let request = build_request("the disk of b burnt".to_owned(), "root".to_owned());
        let outcome = self.bench.engine.handle_request(request, Time(self.bench.now));
        self.bench.process_actions();
        outcome
    }

    pub(crate) fn accept_loss(&mut self) -> Result<String, RequestRefusedError> {
        self.submit(|reason, ordered_by| OrderRequest::AcceptLoss {
            workload: SHOP,
            generation_nonce: 7,
            reason,
            ordered_by,
        })
    }

    pub(crate) fn rebuild(&mut self, host: Option<u8>) -> Result<String, RequestRefusedError> {
        let host = host.and_then(HostId::new);
        self.submit(|reason, ordered_by| OrderRequest::RebuildReplica {
            workload: SHOP,
            host,
            reason,
            ordered_by,
        })
    }
}

pub(crate) fn notice(sync_set: SyncSet, state: ReplicaState, is_in_force: bool) -> ReplicaNotice {
    ReplicaNotice {
        workload: SHOP,
        sync_set,
        state,
        max_lag: None,
        is_in_force,
        migration: Default::default(),
        is_disk_unread: false,
        standby_timeout: None,
    }
}

/// Returns the sync set of data that existed on a before replication was set up.
pub(crate) fn initial_sync_set() -> SyncSet {
    SyncSet { written_by: None, ..sync_set(&[], 0, incarnation(HOST_A, 0), &[incarnation(HOST_A, 0)]) }
}

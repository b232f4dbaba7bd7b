//! A simulated cluster in which every host runs a real engine.
//!
//! [`World`] takes the place of the daemons, the network, the BMCs and the workloads. The network delivers
//! every heartbeat after a fixed delay, and all devices work. No witness answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use palisade_config::Cluster;
use palisade_core::Engine;
use palisade_core::action::{
    EngineAction, ExitKind, OrderRequest, ReplicaOrder, ReplicaReport, StorageHealth, WorkloadAction,
    WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{
    PersistedState, StartupDecision, StartupFacts, StateFileContent, decide_startup,
};
use palisade_core::record::Event;
use palisade_core::status::Status;
use palisade_ladder::{
    DeviceCommand, DeviceId, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::wire::{MAX_MESSAGE, decode_heartbeat, encode_heartbeat};
use palisade_proto::{Heartbeat, HostId, Incarnation, Time, WorkloadId};

/// The time that a packet takes from one host to another.
const NETWORK_DELAY_MS: u64 = 2;
const START_MS: u64 = 100_000;

/// A host whose agent is running.
pub(crate) struct Host {
    pub(crate) engine: Engine,
    saved: PersistedState,
    pub(crate) runs: BTreeSet<WorkloadId>,
    /// For each workload, the hosts whose replicas a write has to wait for.
    pub(crate) awaited_replicas: BTreeMap<WorkloadId, Vec<HostId>>,
}

/// A simulated cluster. Hosts are identified by their ids, and all times are in milliseconds.
pub(crate) struct World {
    pub(crate) now: u64,
    cluster: Arc<Cluster>,
    pub(crate) hosts: BTreeMap<u8, Host>,
    powered_on: BTreeSet<u8>,
    pub(crate) boot_counts: BTreeMap<u8, u8>,
    /// The heartbeats in transit, each with its time of arrival and its receiver.
    in_flight: Vec<(u64, u8, Arc<Heartbeat>)>,
    /// The recorded events, each with its time and its host.
    log: Vec<(u64, u8, Event)>,
    pub(crate) exits: Vec<(u8, ExitKind)>,
    /// The workloads that ignore a request to stop, and end only when they are killed.
    pub(crate) unstoppable: BTreeSet<WorkloadId>,
}

/// Returns a `cluster.toml` in which each host has a BMC, and may run each of the workloads.
pub(crate) fn world_config(hosts: u8, workloads: u8) -> String {
    let mut text = String::from("[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n");
    let name = |host: u8| char::from(b'a' + host);
    for host in 0..hosts {
        let name = name(host);
        let number = host + 1;
        write!(
            text,
            "[[host]]\nid = {host}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-0000000000{number:02x}\"\n\
             links = [\"10.0.0.{number}:7411\"]\n[[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\n\
             address = \"10.0.1.{number}:623\"\nuser = \"u\"\npassword = {{ file = \"/p\" }}\nguid = \"a123456789abcdefa123456789abcd{number:02x}\"\n"
        )
        .unwrap();
    }
    let names: Vec<String> = (0..hosts).map(|host| format!("\"{}\"", name(host))).collect();
    for id in 0..workloads {
        write!(
            text,
            "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [{}]\n[workload.command]\nstart = [\"/s\", \"{id}\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n",
            names.join(", ")
        )
        .unwrap();
    }
    text
}

impl World {
    /// Boots the first `hosts` hosts of this configuration.
    pub(crate) fn new(text: &str, hosts: u8) -> Self {
        let mut world = Self {
            now: START_MS,
            cluster: Arc::new(Cluster::parse(text, "test").unwrap_or_else(|error| panic!("{error}"))),
            hosts: BTreeMap::new(),
            powered_on: BTreeSet::new(),
            boot_counts: BTreeMap::new(),
            in_flight: Vec::new(),
            log: Vec::new(),
            exits: Vec::new(),
            unstoppable: BTreeSet::new(),
        };
        for host in 0..hosts {
            world.boot(host);
        }
        world
    }

    /// Returns a cluster in which all hosts have a quorum, and each workload runs on exactly one host.
    pub(crate) fn settled(hosts: u8, workloads: u8) -> Self {
        let mut world = Self::new(&world_config(hosts, workloads), hosts);
        world.run_until(20_000, "all quorate", Self::all_quorate);
        world.run_until(5_000, "workloads run", Self::each_runs_once);
        world
    }

    pub(crate) fn boot(&mut self, host: u8) {
        *self.boot_counts.entry(host).or_insert(0) += 1;
        self.powered_on.insert(host);
        self.start(host, StateFileContent::Absent, BTreeSet::new());
    }

    fn start(&mut self, host: u8, saved: StateFileContent, runs: BTreeSet<WorkloadId>) {
        let id = HostId::new(host).unwrap();
        let facts = StartupFacts {
            host: id,
            boot_id: [self.boot_counts[&host]; 16],
            machine_id: self.cluster.host(id).unwrap().machine_id.bytes(),
            first_seq: self.now * 1000,
            state_file: saved,
            was_admitted_this_boot: false,
        };
        let StartupDecision::Proceed { incarnation: me, state: saved, is_resumed } = decide_startup(&facts)
        else {
            panic!("the engine demanded a reboot instead of starting")
        };
        let mut engine =
            Engine::new(Arc::clone(&self.cluster), &facts, me, *saved.clone(), is_resumed, Time(self.now));
        for workload in &self.cluster.workloads {
            let state = if runs.contains(&workload.id) {
                WorkloadRunState::Running
            } else {
                WorkloadRunState::Stopped
            };
            engine.handle_workload_report(workload.id, WorkloadReport::StateObserved(state), Time(self.now));
        }
        self.hosts.insert(host, Host { engine, saved: *saved, runs, awaited_replicas: BTreeMap::new() });
        self.process_actions(host);
    }

    /// Stops the host as a kernel panic would: its power stays on.
    pub(crate) fn panic(&mut self, host: u8) {
        self.hosts.remove(&host);
    }

    /// Stops the host and turns its power off.
    pub(crate) fn crash(&mut self, host: u8) {
        self.panic(host);
        self.powered_on.remove(&host);
    }

    pub(crate) fn restart_agent(&mut self, host: u8) {
        let old = self.hosts.remove(&host).unwrap();
        self.start(host, StateFileContent::Found(Box::new(old.saved)), old.runs);
    }

    /// Carries out all pending actions of the host's engine. Disks, fence devices and workloads respond at
    /// once.
    pub(crate) fn process_actions(&mut self, host: u8) {
        let now = Time(self.now);
        while let Some(action) = self.hosts.get_mut(&host).and_then(|state| state.engine.poll_action()) {
            let state = self.hosts.get_mut(&host).unwrap();
            match action {
                EngineAction::SaveState(saved) => state.saved = *saved,
                EngineAction::SendHeartbeat(heartbeat) => {
                    let mut bytes = [0; MAX_MESSAGE];
                    let length = encode_heartbeat(&heartbeat, &mut bytes).unwrap();
                    let heartbeat =
                        Arc::new(decode_heartbeat(heartbeat.from, heartbeat.seq, &bytes[..length]).unwrap());
                    let others = self.boot_counts.keys().filter(|to| **to != host);
                    self.in_flight
                        .extend(others.map(|to| (self.now + NETWORK_DELAY_MS, *to, Arc::clone(&heartbeat))));
                }
                EngineAction::Record { ticket, event } => {
                    self.log.push((self.now, host, *event));
                    if let Some(ticket) = ticket {
                        state.engine.handle_record_durable(ticket, now);
                    }
                }
                EngineAction::SendDeviceOrder(order) | EngineAction::ReadDeviceVia { order, .. } => {
                    let target = order.host.number();
                    let was_on = self.powered_on.contains(&target);
                    let answer = match order.command {
                        DeviceCommand::Off => {
                            self.crash(target);
                            if was_on { DeviceResponse::Acknowledged } else { DeviceResponse::AlreadyInState }
                        }
                        DeviceCommand::On | DeviceCommand::VerifyPath => DeviceResponse::Acknowledged,
                        DeviceCommand::Read => DeviceResponse::Reading(if was_on {
                            DeviceReading::On
                        } else {
                            DeviceReading::Off
                        }),
                    };
                    let state = self.hosts.get_mut(&host).unwrap();
                    state.engine.handle_device_answer(order.id, Ok(answer), now);
                    if order.command == DeviceCommand::On && !was_on && self.boot_counts.contains_key(&target)
                    {
                        self.boot(target);
                    }
                }
                EngineAction::Workload { id, action } => {
                    let report = match action {
                        WorkloadAction::Start | WorkloadAction::Restart { .. } => {
                            state.runs.insert(id);
                            WorkloadReport::Started
                        }
                        WorkloadAction::Stop if self.unstoppable.contains(&id) => continue,
                        WorkloadAction::Stop | WorkloadAction::Kill => {
                            state.runs.remove(&id);
                            WorkloadReport::Stopped
                        }
                        WorkloadAction::PollState if state.runs.contains(&id) => {
                            WorkloadReport::StateObserved(WorkloadRunState::Running)
                        }
                        WorkloadAction::PollState => WorkloadReport::StateObserved(WorkloadRunState::Stopped),
                        WorkloadAction::Migrate { .. }
                        | WorkloadAction::AbortMigration { .. }
                        | WorkloadAction::Resume => {
                            panic!("this simulation does not support migration")
                        }
                    };
                    state.engine.handle_workload_report(id, report, now);
                }
                EngineAction::Replica { id, order: ReplicaOrder::StoreSyncSet(sync_set) } => {
                    state.engine.handle_replica_report(id, ReplicaReport::SyncSetStored(sync_set), now)
                }
                EngineAction::Replica {
                    id,
                    order: ReplicaOrder::WaitForStandbys { order_number: order, hosts },
                } => {
                    state.awaited_replicas.insert(id, hosts);
                    state.engine.handle_replica_report(id, ReplicaReport::WaitOrderConfirmed(order), now)
                }
                EngineAction::Replica {
                    id,
                    order: ReplicaOrder::AwaitCatchUp { host, order_number: order },
                } => state.engine.handle_replica_report(
                    id,
                    ReplicaReport::CaughtUp { host, order_number: order },
                    now,
                ),
                EngineAction::Exit(kind) => {
                    self.exits.push((host, kind));
                    if kind == ExitKind::NewIncarnation {
                        self.restart_agent(host);
                    } else {
                        self.hosts.remove(&host);
                    }
                }
                EngineAction::CancelDeviceOrder(_)
                | EngineAction::AskWitness(_)
                | EngineAction::PublishLeft(_)
                | EngineAction::FlushDisks(_)
                | EngineAction::ArmWatchdog
                | EngineAction::Replica { .. }
                | EngineAction::FeedWatchdog
                | EngineAction::DisarmWatchdog => {}
                EngineAction::Reboot { reason } => {
                    panic!("unexpected reboot in a simulation without probes: {reason}")
                }
            }
        }
    }

    /// Advances the clock by one millisecond.
    fn step(&mut self) {
        self.now += 1;
        let (due, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.in_flight).into_iter().partition(|(arrival, ..)| *arrival <= self.now);
        self.in_flight = later;
        for (_, to, heartbeat) in due {
            if let Some(state) = self.hosts.get_mut(&to) {
                state.engine.handle_heartbeat(heartbeat, Time(self.now));
                self.process_actions(to);
            }
        }
        for host in self.hosts.keys().copied().collect::<Vec<_>>() {
            if let Some(state) = self.hosts.get_mut(&host)
                && state.engine.next_wakeup().0 <= self.now
            {
                state.engine.handle_tick(Time(self.now));
                self.process_actions(host);
            }
        }
    }

    pub(crate) fn status(&self, host: u8) -> Status {
        self.hosts[&host].engine.status(Time(self.now))
    }

    pub(crate) fn query<T>(&self, host: u8, question: impl FnOnce(&Engine, Time) -> T) -> T {
        question(&self.hosts[&host].engine, Time(self.now))
    }

    pub(crate) fn submit(&mut self, host: u8, request: OrderRequest) {
        self.hosts.get_mut(&host).unwrap().engine.handle_request(request, Time(self.now)).unwrap();
        self.process_actions(host);
    }

    /// Reports on every host that the first configured storage is healthy.
    pub(crate) fn report_healthy_storage(&mut self) {
        for host in self.hosts.keys().copied().collect::<Vec<_>>() {
            let engine = &mut self.hosts.get_mut(&host).unwrap().engine;
            engine.handle_storage_health(0, StorageHealth::Healthy, Time(self.now));
            self.process_actions(host);
        }
    }

    pub(crate) fn report_for_all_replicas(&mut self, host: u8, report: &ReplicaReport) {
        for workload in &Arc::clone(&self.cluster).workloads {
            self.hosts.get_mut(&host).unwrap().engine.handle_replica_report(
                workload.id,
                report.clone(),
                Time(self.now),
            );
            self.process_actions(host);
        }
    }

    /// Tells the engine on `host` that its periodic test of this fence device has found the power on.
    pub(crate) fn report_device_on(&mut self, host: u8, device: u16) {
        let verified_path = VerifiedFencePath {
            identity: DeviceIdentity("0a".to_owned()),
            may_fence: true,
            reading: DeviceReading::On,
        };
        self.hosts.get_mut(&host).unwrap().engine.handle_fence_path_test(
            DeviceId(device),
            Ok(verified_path),
            Time(self.now),
        );
        self.process_actions(host);
    }

    /// Makes these hosts reload their configuration from `text`.
    pub(crate) fn reload(&mut self, text: &str, hosts: &[u8]) {
        self.cluster = Arc::new(Cluster::parse(text, "test").unwrap());
        for host in hosts {
            let engine = &mut self.hosts.get_mut(host).unwrap().engine;
            engine.handle_reload(Arc::clone(&self.cluster), Time(self.now)).unwrap();
            self.process_actions(*host);
        }
    }

    /// Starts a workload by hand, as an operator would, without telling the agent.
    pub(crate) fn start_by_hand(&mut self, host: u8, id: WorkloadId) {
        self.hosts.get_mut(&host).unwrap().runs.insert(id);
    }

    /// Reports the result of the agent's regular poll of a workload.
    pub(crate) fn report_state(&mut self, host: u8, id: WorkloadId, state: WorkloadRunState) {
        let engine = &mut self.hosts.get_mut(&host).unwrap().engine;
        engine.handle_workload_report(id, WorkloadReport::StateObserved(state), Time(self.now));
        self.process_actions(host);
    }

    /// Passes a report of the workload's driver to the engine on this host.
    pub(crate) fn report(&mut self, host: u8, id: WorkloadId, report: WorkloadReport) {
        self.hosts.get_mut(&host).unwrap().engine.handle_workload_report(id, report, Time(self.now));
        self.process_actions(host);
    }

    /// Returns the host that runs this workload.
    pub(crate) fn runs_on(&self, id: u8) -> Option<u8> {
        self.hosts.iter().find(|(_, state)| state.runs.contains(&WorkloadId(id))).map(|(host, _)| *host)
    }

    /// Starts the replicated workloads on `primary`, and lets the replicas on `standby` catch up.
    pub(crate) fn start_replication(&mut self, primary: u8, standby: u8) {
        let incarnation_on = |host| Incarnation::new(HostId::new(host).unwrap(), [0; 8]);
        let sync_set = SyncSet {
            term: 1,
            written_by: Some(incarnation_on(primary)),
            complete_replicas: [incarnation_on(primary)].into_iter().collect(),
            ..SyncSet::default()
        };
        let found = ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set };
        for host in [primary, standby] {
            self.report_for_all_replicas(host, &found);
        }
        self.run_until(20_000, "all run", Self::each_runs_once);
        self.report_for_all_replicas(primary, &ReplicaReport::StandbyConnected(incarnation_on(standby).host));
        self.run(2_000);
    }

    pub(crate) fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.step();
        }
    }

    /// Runs until `condition` holds, and returns how long that took. Panics after `limit_ms`.
    pub(crate) fn run_until(
        &mut self,
        limit_ms: u64,
        description: &str,
        condition: impl Fn(&Self) -> bool,
    ) -> u64 {
        let begin = self.now;
        while !condition(self) {
            assert!(
                self.now < begin + limit_ms,
                "{description}: not within {limit_ms} ms\n{}",
                self.event_log()
            );
            self.step();
        }
        self.now - begin
    }

    /// Returns whether every running host has a quorum, and reaches and counts exactly the running hosts.
    pub(crate) fn all_quorate(&self) -> bool {
        let running_hosts = self.hosts.len();
        let now = Time(self.now);
        self.hosts.values().all(|state| {
            state.engine.is_quorate(now)
                && state.engine.view().len() == running_hosts
                && state.engine.voters().len() == running_hosts
        })
    }

    /// Returns whether each workload runs on exactly one host.
    pub(crate) fn each_runs_once(&self) -> bool {
        let runs = |id| self.hosts.values().filter(|state| state.runs.contains(&id)).count();
        self.cluster.workloads.iter().all(|workload| runs(workload.id) == 1)
    }

    /// Returns the events of all hosts as text, one per line.
    pub(crate) fn event_log(&self) -> String {
        self.log.iter().fold(String::new(), |mut log, (time, host, event)| {
            let _ = writeln!(log, "{:>8} {} {event}", time - START_MS, char::from(b'a' + host));
            log
        })
    }

    /// Returns how often an agent has decided to start a workload.
    pub(crate) fn start_count(&self) -> usize {
        self.log.iter().filter(|(_, _, event)| matches!(event, Event::StartIntended { .. })).count()
    }

    pub(crate) fn fence_count(&self) -> usize {
        self.log.iter().filter(|(_, _, event)| matches!(event, Event::FenceDecided { .. })).count()
    }
}

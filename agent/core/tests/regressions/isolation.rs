//! Tests isolation, which cuts a lost host off from its storage or network when it cannot be powered off.
//!
//! An *isolated* host may still be running, so only the workloads whose storage is completely blocked may
//! start elsewhere. The host gets its access back when it joins as a new incarnation. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves. Fence devices are tried in the order
//! of their *level*, unless `race` starts them at once.
//!
//! The engine under test runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-4, or the test prefix `safe_4`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_config::Cluster;
use palisade_core::action::{
    DeviceOrder, EngineAction, StorageHealth, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{self, Event};
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceId, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::{Incarnation, Time, WorkloadId};

use crate::common::{
    Bench, HOST_B, HOST_C, START_MS, admitted_state, config_text, incarnation, parse_cluster,
    past_cold_start, peers,
};
use crate::pending_power_offs::run_with_bmcs;
use crate::split_brain::{alarms_and_kill, report_workload_running};

/// The BMC of host c.
pub(crate) const BMC: DeviceId = DeviceId(2);
/// The device that blocks the access of host c to the storage `lun`.
pub(crate) const SAN: DeviceId = DeviceId(3);

/// Returns a cluster of hosts a, b and c, in which c has a BMC and a storage fence with these settings.
/// Workload w0 uses `lun`, w1 uses `lun` and `local`, and w2 declares no storage.
fn san_cluster(san_settings: &str) -> Arc<Cluster> {
    san_cluster_with_bmc_level(san_settings, if san_settings == "level = 1" { 2 } else { 1 })
}

fn san_cluster_with_bmc_level(san_settings: &str, bmc_level: u8) -> Arc<Cluster> {
    let tables = format!(
        "[[storage]]\nname = \"lun\"\npath = \"/lun\"\n[[storage]]\nname = \"local\"\npath = \"/local\"\n\
         [[device]]\nname = \"san-c\"\nkind = \"agent\"\nfences = \"c\"\nagent = \"fence_san\"\noptions = {{ plug = 3 }}\n\
         proof = \"storage_revoked\"\nstorage = [\"lun\"]\n{san_settings}\n"
    );
    let mut text = config_text(3, "", &[0, 1, 2]).replace("hosts = [\"a\", \"b\"]", "hosts = [\"c\", \"a\"]");
    text = text.replacen("[[workload]]", &format!("{tables}[[workload]]"), 1);
    text = text.replacen("name = \"bmc-c\"\n", &format!("name = \"bmc-c\"\nlevel = {bmc_level}\n"), 1);
    let add_storage = |id: u8, storage: &str| {
        (format!("name = \"w{id}\"\n"), format!("name = \"w{id}\"\nstorage = {storage}\n"))
    };
    for (from, to) in [add_storage(0, "[\"lun\"]"), add_storage(1, "[\"lun\", \"local\"]")] {
        text = text.replacen(&from, &to, 1);
    }
    parse_cluster(&text)
}

/// Returns a test bench in which host a has just lost contact with c, which was running all workloads.
pub(crate) fn after_losing_c(san_settings: &str) -> Bench {
    after_losing_c_in(san_cluster(san_settings))
}

pub(crate) fn after_losing_c_in(cluster: Arc<Cluster>) -> Bench {
    let [b, c] = peers();
    let mut saved = admitted_state();
    let me =
        Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), START_MS);
    for index in 0..2 {
        bench.engine.handle_storage_health(index, StorageHealth::Healthy, Time(bench.now));
    }
    for id in 1..3 {
        let report = WorkloadReport::StateObserved(WorkloadRunState::Stopped);
        bench.engine.handle_workload_report(WorkloadId(id), report, Time(bench.now));
    }
    bench.process_actions();
    bench.run_with_busy_c(2_500, b, c);
    assert!(bench.workload_actions.is_empty());
    bench.run_with_peers(1_300, &[b]);
    bench
}

impl Bench {
    /// Advances the clock while c reports that it runs all workloads.
    fn run_with_busy_c(&mut self, ms: u64, b: Incarnation, c: Incarnation) {
        for _ in 0..ms / 50 {
            self.run_with_peers(50, &[b, c]);
            let mut heartbeat = self.heartbeat_from(c, self.peer_seq() + 1, &[b, c]);
            heartbeat.busy_workloads = (0..3).map(WorkloadId).collect();
            self.receive(heartbeat);
        }
    }

    /// Returns the last order for this device.
    pub(crate) fn last_order(&self, device: DeviceId) -> Option<DeviceOrder> {
        self.device_orders.iter().rev().find(|order| order.device == device).copied()
    }

    /// Advances the clock while every order to the BMC fails, as if it had lost its power together with c.
    pub(crate) fn run_with_dead_bmc(&mut self, ms: u64, members: &[Incarnation]) {
        let mut handled = 0;
        for _ in 0..ms / 50 {
            let orders: Vec<DeviceOrder> = self.device_orders[handled..].to_vec();
            handled = self.device_orders.len();
            for order in orders.iter().filter(|order| order.device == BMC) {
                let unreachable = Err(DeviceError::Unreachable { error: "no route".to_owned() });
                self.engine.handle_device_answer(order.id, unreachable, Time(self.now));
                self.process_actions();
            }
            self.run_with_peers(50, members);
        }
    }

    /// Acknowledges the pending `command` to the storage fence, and answers the following state query with
    /// `reading`. A storage fence reports `Off` while it blocks the access.
    pub(crate) fn complete_san_order(&mut self, command: DeviceCommand, reading: DeviceReading) {
        let order = self.last_order(SAN).unwrap();
        assert_eq!(order.command, command);
        self.answer_order(&order, DeviceResponse::Acknowledged);
        let read = self.last_order(SAN).unwrap();
        assert_eq!(read.command, DeviceCommand::Read);
        self.answer_order(&read, DeviceResponse::Reading(reading));
    }

    pub(crate) fn announces_isolated(&self, member: Incarnation) -> bool {
        self.last_heartbeat().isolated.contains(member)
    }

    fn host_state(&self, host: usize) -> String {
        self.engine.status(Time(self.now)).hosts[host].state.to_string()
    }
}

/// Follows an isolation from start to end. Only the workloads whose storage is completely blocked start
/// elsewhere, and the host gets its storage back when it rejoins.
#[test]
fn a_host_is_isolated_from_storage_if_its_bmc_fails() {
    let [b, c] = peers();
    let mut bench = after_losing_c("level = 2");
    assert_eq!(bench.last_order(SAN), None, "the ladder begins with its first level");
    bench.run_with_dead_bmc(1_000, &[b]);
    assert_eq!(bench.last_order(SAN).map(|order| order.command), Some(DeviceCommand::Off));
    bench.run_with_peers(200, &[b]);
    assert!(
        !bench.announces_isolated(c) && bench.workload_actions.is_empty(),
        "a block that was only ordered does not count as isolation"
    );
    bench.complete_san_order(DeviceCommand::Off, DeviceReading::Off);
    bench.run_with_dead_bmc(1_500, &[b]);
    assert!(
        bench.announces_isolated(c) && bench.saved.isolated == [c] && !bench.is_dead(c),
        "an isolated host does not count as dead"
    );
    assert_eq!(
        bench.workload_actions,
        [(WorkloadId(0), WorkloadAction::Start)],
        "w1 uses another disk, and w2 does not declare its storage"
    );
    let cites_isolation = |event: &Event| {
        matches!(event, Event::StartIntended(record::StartIntended { safety_evidence: evidence, .. })
            if evidence.contains("isolated: c"))
    };
    assert_eq!(bench.count_events(cites_isolation), 1);
    assert_eq!(bench.host_state(2), "isolated");
    assert!(bench.has_alarm("c cannot be fenced"), "c has not been confirmed off yet");

    // A person unblocks the storage, and the next test of the device notices that.
    for (reading, has_alarm) in [(DeviceReading::On, true), (DeviceReading::Off, false)] {
        let verified_path =
            VerifiedFencePath { identity: DeviceIdentity("san".to_owned()), may_fence: true, reading };
        bench.engine.handle_fence_path_test(SAN, Ok(verified_path), Time(bench.now));
        assert_eq!(bench.has_alarm("fence device san-c no longer isolates c"), has_alarm);
    }

    // Host c resumes and is reachable again, but this incarnation does not get its storage back.
    bench.run_with_busy_c(2_000, b, c);
    assert!(
        bench.announces_isolated(c)
            && bench.device_orders.iter().all(|order| order.command != DeviceCommand::On)
    );

    // Host c returns as a new incarnation. Its storage must be unblocked and read back before it is admitted.
    let new_c = incarnation(HOST_C, 2);
    let run_with_joining_c = |bench: &mut Bench, ms: u64| {
        for _ in 0..ms / 50 {
            bench.run_with_peers(50, &[b]);
            let mut heartbeat = bench.heartbeat_from(new_c, bench.peer_seq() + 1, &[]);
            heartbeat.presence = MemberPresence::Joining;
            heartbeat.recently_heard = [bench.me(), b].into_iter().collect();
            bench.receive(heartbeat);
            let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 2, &[b]);
            heartbeat.recently_heard = [bench.me(), new_c].into_iter().collect();
            bench.receive(heartbeat);
        }
    };
    let mut answered = bench.device_orders.len();
    let mut is_access_confirmed = false;
    for _ in 0..1_200 {
        run_with_joining_c(&mut bench, 50);
        assert!(
            is_access_confirmed || !bench.engine.voters().contains(&new_c),
            "c is not counted before its storage paths are confirmed open"
        );
        while let Some(order) = bench.device_orders.get(answered).copied() {
            answered += 1;
            if order.device == SAN {
                let is_unblock_order = order.command == DeviceCommand::On;
                is_access_confirmed |= !is_unblock_order;
                bench.answer_order(
                    &order,
                    if is_unblock_order {
                        DeviceResponse::Acknowledged
                    } else {
                        DeviceResponse::Reading(DeviceReading::On)
                    },
                );
            }
        }
    }
    assert!(bench.is_dead(c) && bench.engine.voters().contains(&new_c) && !bench.announces_isolated(c));
}

#[test]
fn a_storage_fence_starts_at_once_with_race_or_on_the_first_level() {
    for (san_settings, bmc_level) in [("level = 2\nrace = true", 1), ("level = 1", 2)] {
        let bench = after_losing_c_in(san_cluster_with_bmc_level(san_settings, bmc_level));
        assert_eq!(
            bench.last_order(SAN).map(|order| order.command),
            Some(DeviceCommand::Off),
            "{san_settings}"
        );
        assert_eq!(
            bench.last_order(BMC).map(|order| order.command),
            Some(DeviceCommand::Read),
            "{san_settings}"
        );
    }
}

/// The device acknowledges the order to block the storage, but then reports the storage as accessible. The
/// host must not count as isolated.
#[test]
fn safe_4_no_workload_starts_while_the_lost_host_can_access_the_storage() {
    let [b, c] = peers();
    let mut bench = after_losing_c("level = 2\nrace = true");
    bench.complete_san_order(DeviceCommand::Off, DeviceReading::On);
    for _ in 0..40 {
        if let Some(read) = bench.last_order(SAN).filter(|order| order.command == DeviceCommand::Read) {
            bench.answer_order(&read, DeviceResponse::Reading(DeviceReading::On));
        }
        bench.run_with_peers(50, &[b]);
    }
    assert!(!bench.announces_isolated(c) && bench.workload_actions.is_empty());
}

/// A host that learns of its own isolation kills its workloads, and has to join again. A report that another
/// host is isolated is accepted only if its sender has the same configuration.
#[test]
fn a_host_acts_on_an_isolation_that_a_peer_reports() {
    let [b, c] = peers();
    for same_digest in [false, true] {
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.report(WorkloadReport::Started);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b, c]);
        heartbeat.isolated = [c].into_iter().collect();
        if !same_digest {
            heartbeat.config_digest = [0; 8];
        }
        bench.receive(heartbeat.clone());
        bench.run_with_peers(300, &[b, c]);
        assert_eq!(bench.announces_isolated(c), same_digest);
        heartbeat.seq = bench.peer_seq() + 1;
        heartbeat.isolated = [bench.me()].into_iter().collect();
        bench.receive(heartbeat);
        assert_eq!(
            bench.workload_actions.last(),
            Some(&(WorkloadId(0), WorkloadAction::Kill)),
            "an isolated host kills its workloads, whichever storage it has lost"
        );
    }
}

/// The peers unblock a host that has left. Its kernel would then complete the writes of the stopped workloads,
/// and overwrite the data of the host that has taken over.
#[test]
fn safe_1_a_host_that_may_be_isolated_leaves_only_after_flushing_its_disks() {
    let [b, c] = peers();
    let san_a = "[[storage]]\nname = \"lun\"\npath = \"/lun\"\n[[device]]\nname = \"san-a\"\nkind = \"agent\"\n\
                 fences = \"a\"\nagent = \"fence_san\"\noptions = { plug = 3 }\nproof = \"storage_revoked\"\n\
                 storage = [\"lun\"]\nlevel = 2\n";
    let has_left = |bench: &Bench| bench.last_heartbeat().presence == MemberPresence::Left;
    for knows_of_isolation in [true, false] {
        let mut bench = Bench::new(3, san_a, &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.report(WorkloadReport::Started);
        if knows_of_isolation {
            let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b, c]);
            heartbeat.isolated = [bench.me()].into_iter().collect();
            bench.receive(heartbeat);
        } else {
            bench.run_with_peers(2_000, &[]);
            bench.engine.handle_leave("an operator stops the agent", Time(bench.now));
        }
        bench.report(WorkloadReport::Stopped);
        bench.run_with_peers(10_000, &[]);
        assert!(!has_left(&bench) && bench.exits().is_empty(), "knows: {knows_of_isolation}");

        let last_flush = bench.actions.iter().rev().find_map(|(_, action)| match action {
            EngineAction::FlushDisks(requested_at) => Some(*requested_at),
            _ => None,
        });
        bench.engine.handle_flushed(last_flush.unwrap(), Time(bench.now));
        bench.process_actions();
        assert!(has_left(&bench), "knows: {knows_of_isolation}");
    }
}

/// A host whose switch port stays closed cannot ask to rejoin. So the coordinator has to end an isolation even
/// if another host, or an earlier process, has carried it out.
#[test]
fn a_coordinator_ends_an_isolation_that_it_has_not_ordered() {
    let [b, c] = peers();
    let mut bench = after_losing_c("level = 2");
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
    heartbeat.isolated = [c].into_iter().collect();
    bench.receive(heartbeat);
    bench.run_with_dead_bmc(2_000, &[b]);
    assert!(bench.announces_isolated(c) && bench.last_order(SAN).is_none());

    bench.confirm_off(HOST_C).unwrap();
    bench.run_with_dead_bmc(60_000, &[b]);
    assert!(
        bench.device_orders.iter().any(|order| order.device == SAN && order.command == DeviceCommand::On)
    );
}

/// When hosts form a new cluster (a cold start), they check whether the silent hosts are off. The state of a
/// storage fence says nothing about the power of its host.
#[test]
fn a_cold_start_reads_only_power_devices() {
    let cluster = san_cluster("level = 1");
    let mut bench = Bench::start(cluster, StateFileContent::Absent, START_MS);
    for id in 1..3 {
        let report = WorkloadReport::StateObserved(WorkloadRunState::Stopped);
        bench.engine.handle_workload_report(WorkloadId(id), report, Time(bench.now));
    }
    bench.process_actions();
    bench.advance(8_000);
    let read: Vec<DeviceId> = bench.device_orders.iter().map(|order| order.device).collect();
    assert!(read.contains(&BMC) && !read.contains(&SAN), "{read:?}");
}

/// An isolation covers the storage that was blocked at the time. A new configuration with more devices does
/// not extend it.
#[test]
fn a_reload_does_not_widen_an_isolation() {
    let [b, c] = peers();
    let mut bench = after_losing_c("level = 2\nrace = true");
    bench.complete_san_order(DeviceCommand::Off, DeviceReading::Off);
    bench.run_with_dead_bmc(1_500, &[b]);
    assert!(bench.announces_isolated(c));
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Start)]);
    let handled = bench.device_orders.len();
    let wider = san_cluster(
        "level = 2\nrace = true\n[[device]]\nname = \"san2-c\"\nkind = \"agent\"\nfences = \"c\"\nagent = \"fence_san\"\n\
         options = { plug = 4 }\nproof = \"storage_revoked\"\nstorage = [\"local\"]\nlevel = 2\nrace = true",
    );
    bench.cluster = Arc::clone(&wider);
    bench.engine.handle_reload(wider, Time(bench.now)).unwrap();
    bench.process_actions();
    bench.run_with_peers(3_000, &[b]);
    assert_eq!(
        bench.workload_actions,
        [(WorkloadId(0), WorkloadAction::Start)],
        "w1 must not start before `local` is blocked as well"
    );
    assert!(!bench.announces_isolated(c), "the isolation is not announced under another configuration");
    let ordered: Vec<DeviceId> = bench.device_orders[handled..].iter().map(|order| order.device).collect();
    assert!(ordered.contains(&SAN) && ordered.contains(&DeviceId(4)), "both devices are blocked again");
}

/// The coordinator is the member that fences lost hosts. Its agent has restarted, and the new process has
/// never received a heartbeat from the lost host.
#[test]
fn a_restarted_coordinator_isolates_a_member_that_was_lost_before_the_restart() {
    let b = incarnation(HOST_B, 1);
    let bench = after_losing_c("level = 2");
    let mut restarted = Bench::start(
        san_cluster("level = 2"),
        StateFileContent::Found(Box::new(bench.saved.clone())),
        bench.now + 1_000,
    );
    for id in 1..3 {
        let report = WorkloadReport::StateObserved(WorkloadRunState::Stopped);
        restarted.engine.handle_workload_report(WorkloadId(id), report, Time(restarted.now));
    }
    restarted.process_actions();
    restarted.run_with_dead_bmc(20_000, &[b]);
    assert!(
        restarted
            .device_orders
            .iter()
            .any(|order| order.device == SAN && order.command == DeviceCommand::Off)
    );
}

#[test]
fn alarms_about_an_incarnation_end_when_it_is_dead() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let new_c = incarnation(HOST_C, 2);
    let mut bench = after_losing_c("level = 2\nrace = true");
    bench.run_with_dead_bmc(2_000, &[b]);
    bench.run_with_peers(400, &[b, c]);
    assert!(bench.has_alarm("the isolation of c was cancelled half-way"));
    for _ in 0..100 {
        bench.run_with_peers(50, &[b]);
        let mut heartbeat = bench.heartbeat_from(new_c, bench.peer_seq() + 1, &[]);
        heartbeat.presence = MemberPresence::Joining;
        bench.receive(heartbeat);
    }
    assert!(bench.is_dead(c));
    for id in 0..3 {
        bench.engine.handle_workload_report(WorkloadId(id), WorkloadReport::Started, Time(bench.now));
    }
    let alarms = bench.engine.status(Time(bench.now)).alarms;
    assert!(alarms.is_empty(), "{alarms:?}");
}

/// Two devices with the same `plug` control the same switch port. Blocking that port twice would leave the
/// second storage accessible (SAFE-4).
#[test]
fn two_devices_with_the_same_plug_are_rejected() {
    let duplicate = "level = 2\n[[device]]\nname = \"san2-c\"\nkind = \"agent\"\nfences = \"c\"\nagent = \"fence_san\"\n\
                 options = { plug = 3 }\nproof = \"storage_revoked\"\nstorage = [\"local\"]\nlevel = 2";
    let error = std::panic::catch_unwind(|| san_cluster(duplicate)).unwrap_err();
    let error = error.downcast_ref::<String>().unwrap();
    assert!(error.contains("device `san2-c` is the same as `san-c`"), "{error}");
}

/// An isolated host must learn of its isolation even after the coordinator has restarted or reloaded.
/// Otherwise it would keep the workloads that another host has taken over.
#[test]
fn an_isolation_is_still_announced_after_a_restart_or_a_reload() {
    let [b, c] = peers();
    for reload in [false, true] {
        let mut bench = after_losing_c("level = 2\nrace = true");
        bench.complete_san_order(DeviceCommand::Off, DeviceReading::Off);
        bench.run_with_dead_bmc(1_500, &[b]);
        assert!(bench.announces_isolated(c) && bench.saved.isolated == [c]);
        let mut coordinator = if reload {
            let other = san_cluster("level = 3\nrace = true");
            bench.cluster = Arc::clone(&other);
            bench.engine.handle_reload(other, Time(bench.now)).unwrap();
            bench.process_actions();
            bench
        } else {
            let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
            let mut restarted = Bench::start(san_cluster("level = 2\nrace = true"), saved, bench.now + 1_000);
            for id in 1..3 {
                let report = WorkloadReport::StateObserved(WorkloadRunState::Stopped);
                restarted.engine.handle_workload_report(WorkloadId(id), report, Time(restarted.now));
            }
            restarted.process_actions();
            restarted
        };
        // Host c resumes, and the storage fence answers all new orders.
        let first_new = coordinator.sent_heartbeats.len();
        let mut answered = coordinator.device_orders.len();
        for _ in 0..200 {
            coordinator.run_with_busy_c(50, b, c);
            while let Some(order) = coordinator.device_orders.get(answered).copied() {
                answered += 1;
                if order.device == SAN {
                    let is_block_order = order.command == DeviceCommand::Off;
                    coordinator.answer_order(
                        &order,
                        if is_block_order {
                            DeviceResponse::Acknowledged
                        } else {
                            DeviceResponse::Reading(DeviceReading::Off)
                        },
                    );
                }
            }
        }
        assert!(
            coordinator.sent_heartbeats[first_new..].iter().any(|heartbeat| heartbeat.isolated.contains(c)),
            "reload: {reload}"
        );
        assert!(!coordinator.engine.view().contains(&c), "an isolated incarnation stays out of the view");
    }
}

/// The host that has taken a workload over keeps it, even if it needs the isolated host for a quorum.
#[test]
fn a_host_that_was_isolated_before_a_reload_causes_no_split_brain() {
    let [b, c] = peers();
    for members in [vec![b, c], vec![c]] {
        let mut bench = after_losing_c("level = 2\nrace = true");
        bench.complete_san_order(DeviceCommand::Off, DeviceReading::Off);
        bench.run_with_dead_bmc(1_500, &[b]);
        bench.report(WorkloadReport::Started);
        bench.cluster = san_cluster("level = 3\nrace = true");
        bench.engine.handle_reload(Arc::clone(&bench.cluster), Time(bench.now)).unwrap();
        run_with_bmcs(&mut bench, 2_000, &members, DeviceReading::On, |heartbeat| {
            if heartbeat.from == c {
                report_workload_running(heartbeat);
            }
        });
        assert_eq!(alarms_and_kill(&bench), (0, false), "{members:?}");
        assert!(!bench.last_heartbeat().recently_heard.contains(c), "{members:?}");
    }
}

/// Hosts a and b both report that they run w0. Host b acknowledges the heartbeats of a, but does not list a
/// as reachable, which a host does only for a peer that it has isolated. Host a must then kill its instance.
#[test]
fn a_host_that_infers_its_own_isolation_kills_a_duplicate_workload() {
    let [b, c] = peers();
    let san_tables = "[[storage]]\nname = \"lun\"\npath = \"/lun\"\n[[device]]\nname = \"san-a\"\nkind = \"agent\"\nfences = \"a\"\n\
               agent = \"fence_san\"\noptions = { plug = 3 }\nproof = \"storage_revoked\"\nstorage = [\"lun\"]\nlevel = 2\n\
               [[workload]]";
    let text = config_text(3, "", &[0]).replacen("[[workload]]", san_tables, 1);
    let cluster = parse_cluster(&text.replacen("name = \"w0\"\n", "name = \"w0\"\nstorage = [\"lun\"]\n", 1));
    let start = |saved| {
        Bench::start_unpolled(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved)), START_MS)
    };
    for b_receives_heartbeats in [true, false] {
        let electorate = vec![start(PersistedState::new(0)).me(), b, c];
        let cold_start_id = Some(past_cold_start(5));
        let claims = vec![WorkloadId(0)];
        let mut bench = start(PersistedState {
            admitted: true,
            cold_start_id,
            electorate,
            claims,
            ..PersistedState::new(0)
        });
        bench.engine.handle_storage_health(0, StorageHealth::Healthy, Time(bench.now));
        bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        // As the host with the lower id, a decides to keep the workload.
        run_with_bmcs(&mut bench, 300, &[b, c], DeviceReading::On, |heartbeat| {
            if heartbeat.from == b {
                report_workload_running(heartbeat);
            }
        });
        run_with_bmcs(&mut bench, 300, &[b, c], DeviceReading::On, |heartbeat| {
            if heartbeat.from == b {
                report_workload_running(heartbeat);
                heartbeat.recently_heard = [c].into_iter().collect();
                heartbeat.view = [b, c].into_iter().collect();
                if !b_receives_heartbeats {
                    for echo in &mut heartbeat.echoes {
                        echo.seq = 1;
                    }
                }
            }
        });
        assert_eq!(alarms_and_kill(&bench), (1, b_receives_heartbeats));
    }
}

/// A power-off long after the isolation of the same incarnation counts again towards the limit on fences
/// within a time window (SAFE-8).
#[test]
fn a_later_power_off_of_an_isolated_host_counts_as_a_new_fence() {
    let [b, c] = peers();
    let mut bench = after_losing_c("level = 2\nrace = true");
    bench.complete_san_order(DeviceCommand::Off, DeviceReading::Off);
    bench.run_with_dead_bmc(1_500, &[b]);
    bench.now += 660_000;
    bench.run_with_peers(3_000, &[b]);
    let mut handled = bench.device_orders.len();
    let mut is_off = false;
    for _ in 0..3_000 {
        bench.run_with_peers(50, &[b]);
        while let Some(order) = bench.device_orders.get(handled).copied() {
            handled += 1;
            if order.device == BMC && !bench.is_dead(c) {
                is_off |= order.command == DeviceCommand::Off;
                let reading = if is_off { DeviceReading::Off } else { DeviceReading::On };
                let is_power_off = order.command == DeviceCommand::Off;
                bench.answer_order(
                    &order,
                    if is_power_off {
                        DeviceResponse::Acknowledged
                    } else {
                        DeviceResponse::Reading(reading)
                    },
                );
            }
        }
    }
    assert!(bench.is_dead(c));
    let counted: Vec<_> =
        bench.saved.fence_times.iter().map(|(member, time)| (*member, time.0 > START_MS + 600_000)).collect();
    assert_eq!(counted, [(c, true)]);
}

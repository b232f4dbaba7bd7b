//! Tests what happens when a host loses the storage of a guest (a virtual machine).
//!
//! The guest is killed, so that it can start on a host that still reaches the storage. If its I/O hangs, a
//! kill is not enough, and the host has to be fenced. The host then asks all members for their consent, moves
//! its other workloads away, and *withdraws*: it falls silent, so that the other members fence it. A guest
//! that has lost one of its disks is called *stranded*.
//!
//! The engine under test runs on host a, and the test plays the other hosts.
//!
//! A test prefix such as `safe_1` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{EngineAction, ServiceHealth, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestReading, GuestReport, StorageFault, StorageFaultImpact};
use palisade_core::record::{AlarmCode, Event, FenceReason};
use palisade_ladder::{DeviceCommand, DeviceError};
use palisade_proto::message::StorageLossNotice;
use palisade_proto::wire::{HEARTBEAT_VERSION, POWER_OFFS_VERSION, STANDBY_VERSION};
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, HOST_B, HOST_C, incarnation, peers};

const SERVICE: WorkloadId = WorkloadId(0);
const ERP: WorkloadId = WorkloadId(1);
const MAIL: WorkloadId = WorkloadId(2);

/// A test bench in which host a runs a service and two guests, in a cluster of three hosts. Host b may run
/// these workloads too.
struct GuestHost {
    bench: Bench,
    refused_by_peers: Vec<WorkloadId>,
    peer_wire_version: u8,
    /// The notices about lost storage that b and c send. `None` means that the host is silent.
    notices: [Option<StorageLossNotice>; 2],
}

const NO_LOSS: StorageLossNotice = StorageLossNotice {
    has_stranded_guests: false,
    requests_fence: false,
    consent_mask: 0,
    reboot_order_mask: 0,
};
const STRANDED: StorageLossNotice = StorageLossNotice { has_stranded_guests: true, ..NO_LOSS };
const REQUESTS_FENCE: StorageLossNotice = StorageLossNotice { requests_fence: true, ..STRANDED };
const CONSENTS_TO_A: StorageLossNotice = StorageLossNotice { consent_mask: 1, ..NO_LOSS };
const EVACUATION: [(WorkloadId, WorkloadAction); 2] =
    [(SERVICE, WorkloadAction::Stop), (MAIL, WorkloadAction::Stop)];

impl GuestHost {
    fn new() -> Self {
        Self::with_fencing("")
    }

    fn with_consent() -> Self {
        Self { notices: [Some(CONSENTS_TO_A); 2], ..Self::new() }
    }

    fn with_fencing(settings: &str) -> Self {
        let guest = |id, name| {
            format!(
                "[[workload]]\nid = {id}\nname = \"{name}\"\nhosts = [\"a\", \"b\"]\nlibvirt = {{ domain = \"{name}\" }}\n"
            )
        };
        let tables = format!("[fencing]\n{settings}\n{}{}", guest(1, "erp"), guest(2, "mail"));
        let bench = Bench::new(3, &tables, &peers());
        let mut host = Self {
            bench,
            refused_by_peers: Vec::new(),
            peer_wire_version: HEARTBEAT_VERSION,
            notices: [Some(NO_LOSS); 2],
        };
        assert_eq!(host.run_for_secs(3).len(), 3);
        for id in [SERVICE, ERP, MAIL] {
            host.report(id, WorkloadReport::Started);
        }
        host
    }

    /// Advances the clock, and returns the workload actions that the engine has requested since the last
    /// call.
    fn run_for_secs(&mut self, seconds: u64) -> Vec<(WorkloadId, WorkloadAction)> {
        let b = incarnation(HOST_B, 1);
        let c = incarnation(HOST_C, 1);
        let bench = &mut self.bench;
        for _ in 0..seconds * 10 {
            bench.advance(100);
            let senders =
                [b, c].into_iter().zip(self.notices).filter_map(|(peer, notice)| Some((peer, notice?)));
            let view: Vec<_> = senders.clone().map(|(peer, _)| peer).collect();
            for (from, notice) in senders {
                let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &view);
                heartbeat.electorate = [bench.me(), b, c].into_iter().collect();
                heartbeat.storage_loss = notice;
                heartbeat.max_wire_version = self.peer_wire_version;
                heartbeat.refused_workloads = self.refused_by_peers.iter().copied().collect();
                heartbeat.grants = [bench.peer_vote()].into_iter().collect();
                bench.receive(heartbeat);
            }
        }
        std::mem::take(&mut bench.workload_actions)
    }

    fn report(&mut self, id: WorkloadId, report: WorkloadReport) {
        self.bench.engine.handle_workload_report(id, report, Time(self.bench.now));
        self.bench.process_actions();
    }

    fn report_reading(&mut self, id: WorkloadId, reading: GuestReading) {
        self.report(id, WorkloadReport::Guest(GuestReport::Reading(Box::new(reading))));
    }

    fn has_rebooted(&self) -> bool {
        self.bench.actions.iter().any(|(_, action)| matches!(action, EngineAction::Reboot { .. }))
    }

    fn has_withdrawn(&self) -> bool {
        self.bench.engine.is_leaving()
    }

    fn notice(&self) -> StorageLossNotice {
        self.bench.last_heartbeat().storage_loss
    }

    fn fence_reasons(&self) -> Vec<FenceReason> {
        let events = self.bench.actions.iter().filter_map(|(_, action)| {
            let EngineAction::Record { event, .. } = action else { return None };
            let Event::FenceDecided(decided) = &**event else { return None };
            decided.reason.clone()
        });
        events.collect()
    }

    fn alarms(&self) -> Vec<AlarmCode> {
        let status = self.bench.engine.status(Time(self.bench.now));
        let codes = status.active_alarms().map(|alarm| alarm.code);
        codes
            .filter(|code| {
                [AlarmCode::GuestStorageLost, AlarmCode::GuestCannotStart, AlarmCode::WorkloadFailed]
                    .contains(code)
            })
            .collect()
    }
}

fn storage_lost(impact: StorageFaultImpact) -> GuestReading {
    let storage = StorageFault {
        name: "/srv/vm".to_owned(),
        reason: "it fails".to_owned(),
        impact,
        unprotected_guest: None,
    };
    GuestReading {
        start_obstacle: Some("it fails".to_owned()),
        storage_fault: Some(storage),
        ..GuestReading::default()
    }
}

#[test]
fn a_guest_whose_disk_fails_only_on_this_host_is_killed_and_not_restarted_here() {
    let mut host = GuestHost::new();
    host.report_reading(ERP, storage_lost(StorageFaultImpact::IoFails));
    assert_eq!(host.run_for_secs(179), []);
    assert_eq!(host.run_for_secs(2), [(ERP, WorkloadAction::Kill)]);
    host.report(ERP, WorkloadReport::Stopped);
    assert_eq!(host.run_for_secs(60), []);
    assert!(host.bench.last_heartbeat().refused_workloads.contains(ERP) && !host.has_rebooted());
}

#[test]
fn no_guest_is_killed_if_its_storage_stalls_returns_or_is_lost_everywhere() {
    for (impact, refused_by_peers, peer_wire_version) in [
        (StorageFaultImpact::FileMissing, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::PreventsStart, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoStalled, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoFails, vec![ERP, MAIL], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoHangs, vec![ERP, MAIL], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoFails, vec![], POWER_OFFS_VERSION),
    ] {
        let mut host = GuestHost { refused_by_peers, peer_wire_version, ..GuestHost::with_consent() };
        for id in [ERP, MAIL] {
            host.report_reading(id, storage_lost(impact));
        }
        assert_eq!(host.run_for_secs(200), [], "{impact:?}");
        assert_eq!(host.alarms(), [AlarmCode::GuestStorageLost], "{impact:?}");
        // The storage returns on the other host first.
        host.refused_by_peers.clear();
        assert_eq!(host.run_for_secs(295), [], "{impact:?}");
        for id in [ERP, MAIL] {
            host.report_reading(id, GuestReading::default());
        }
        assert_eq!((host.run_for_secs(60), host.alarms(), host.has_rebooted()), (vec![], vec![], false));
    }
}

#[test]
fn a_guest_without_its_storage_is_not_restarted_for_a_failed_check() {
    let mut host = GuestHost::new();
    host.report_reading(ERP, storage_lost(StorageFaultImpact::IoStalled));
    host.report(
        ERP,
        WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
            first_part_to_restart: 0,
            reason: "silent".to_owned(),
            has_answered: true,
        }),
    );
    assert_eq!(host.run_for_secs(100), []);
    host.report_reading(ERP, GuestReading::default());
    assert_eq!(host.run_for_secs(59), []);
    assert_eq!(host.run_for_secs(2).len(), 1);
}

#[test]
fn a_missing_disk_file_raises_only_the_alarm_of_its_guest() {
    let mut host = GuestHost::new();
    host.report_reading(ERP, storage_lost(StorageFaultImpact::FileMissing));
    assert_eq!(host.alarms(), [AlarmCode::GuestCannotStart]);
}

#[test]
fn storage_timeout_sets_the_time_until_a_guest_is_killed() {
    for (setting, killed_after) in [("\"20s\"", Some(20)), ("\"10min\"", Some(600)), ("\"never\"", None)] {
        let mut host = GuestHost::with_fencing(&format!("storage_timeout = {setting}"));
        host.report_reading(ERP, storage_lost(StorageFaultImpact::IoFails));
        assert_eq!((1..700).find(|_| !host.run_for_secs(1).is_empty()), killed_after, "{setting}");
    }
}

/// Before it withdraws, the host stops its other workloads, so that they can start elsewhere.
#[test]
fn safe_1_a_host_with_hung_storage_withdraws_once_all_members_consent() {
    let mut host = GuestHost { notices: [Some(CONSENTS_TO_A), Some(NO_LOSS)], ..GuestHost::new() };
    host.report_reading(ERP, storage_lost(StorageFaultImpact::IoHangs));
    assert_eq!((host.run_for_secs(179), host.notice()), (vec![], STRANDED));
    assert_eq!((host.run_for_secs(60), host.notice()), (vec![], REQUESTS_FENCE));
    assert!(host.bench.has_alarm("c has not agreed"));

    host.notices[1] = Some(CONSENTS_TO_A);
    assert_eq!(host.run_for_secs(1), EVACUATION);
    host.report(SERVICE, WorkloadReport::Stopped);
    assert!(host.run_for_secs(5).is_empty() && !host.has_withdrawn());
    host.report(MAIL, WorkloadReport::Stopped);
    assert!(host.has_withdrawn());

    // The host stays silent, and its last heartbeat still lists the guest, so no other host starts it. The
    // host reboots only when a member orders that.
    let sent = host.bench.sent_heartbeats.len();
    host.report(ERP, WorkloadReport::StopFailed("writes are left".to_owned()));
    host.run_for_secs(30);
    assert!(
        host.bench.sent_heartbeats.len() == sent && host.bench.last_heartbeat().busy_workloads.contains(ERP)
    );
    assert!(!host.has_rebooted());
    host.notices[0] = Some(StorageLossNotice { reboot_order_mask: 1, ..NO_LOSS });
    host.run_for_secs(1);
    assert!(host.has_rebooted());
}

#[test]
fn a_host_that_has_not_withdrawn_ignores_an_order_to_reboot() {
    let mut host = GuestHost {
        notices: [Some(StorageLossNotice { reboot_order_mask: 1, ..NO_LOSS }); 2],
        ..GuestHost::new()
    };
    host.report_reading(ERP, storage_lost(StorageFaultImpact::IoHangs));
    assert!(host.run_for_secs(200).is_empty() && !host.has_rebooted());
}

/// A member gives no consent while another member is silent, or in shadow mode (a dry run of fencing).
#[test]
fn safe_8_a_member_consents_to_at_most_one_fence_at_a_time() {
    for (settings, notices, consent_mask) in [
        ("", [Some(NO_LOSS), Some(REQUESTS_FENCE)], 0b100),
        ("", [Some(REQUESTS_FENCE), Some(REQUESTS_FENCE)], 0b010),
        ("", [None, Some(REQUESTS_FENCE)], 0),
        ("mode = \"shadow\"", [Some(NO_LOSS), Some(REQUESTS_FENCE)], 0),
    ] {
        let mut host = GuestHost { notices, ..GuestHost::with_fencing(settings) };
        host.run_for_secs(3);
        assert_eq!(host.notice().consent_mask, consent_mask, "{settings} {notices:?}");
    }
}

#[test]
fn a_withdrawn_host_is_ordered_to_reboot_only_if_fencing_fails() {
    let mut host = GuestHost { notices: [Some(NO_LOSS), Some(REQUESTS_FENCE)], ..GuestHost::new() };
    host.run_for_secs(1);
    host.notices[1] = None;
    host.run_for_secs(3);
    assert_eq!((host.fence_reasons(), host.notice()), (vec![FenceReason::LostStorage], NO_LOSS));

    for _ in 0..60 {
        for order in std::mem::take(&mut host.bench.device_orders) {
            assert_ne!(order.command, DeviceCommand::On);
            let answer = Err(DeviceError::NoAnswer { waited_ms: 1 });
            host.bench.engine.handle_device_answer(order.id, answer, Time(host.bench.now));
        }
        host.run_for_secs(1);
    }
    assert_eq!(host.fence_reasons(), [FenceReason::LostStorage, FenceReason::LostStorageWithoutDevice]);
    assert_eq!(host.notice().reboot_order_mask, 0b100);
}

#[test]
fn a_host_does_not_withdraw_if_a_working_guest_cannot_move_or_a_peer_runs_an_old_release() {
    for (refused_by_peers, unprotected_guest, peer_wire_version, alarm) in [
        (vec![MAIL], None, HEARTBEAT_VERSION, "no other host can run mail"),
        (vec![], Some("lab".to_owned()), HEARTBEAT_VERSION, "the unprotected VM lab"),
        (vec![], None, STANDBY_VERSION, "an earlier release"),
    ] {
        let mut host = GuestHost { refused_by_peers, peer_wire_version, ..GuestHost::with_consent() };
        let mut reading = storage_lost(StorageFaultImpact::IoHangs);
        reading.storage_fault.as_mut().unwrap().unprotected_guest = unprotected_guest;
        host.report_reading(ERP, reading);
        assert!(
            host.run_for_secs(200).is_empty() && !host.has_withdrawn() && host.bench.has_alarm(alarm),
            "{alarm}"
        );
        assert!(!host.notice().requests_fence);
    }
}

#[test]
fn a_host_withdraws_even_if_one_of_its_hung_guests_cannot_move() {
    let mut host = GuestHost { refused_by_peers: vec![MAIL], ..GuestHost::with_consent() };
    for id in [ERP, MAIL] {
        host.report_reading(id, storage_lost(StorageFaultImpact::IoHangs));
    }
    assert_eq!(host.run_for_secs(182), [(SERVICE, WorkloadAction::Stop)]);
    host.report(SERVICE, WorkloadReport::Stopped);
    assert!(host.has_withdrawn());
}

#[test]
fn safe_1_a_host_withdraws_if_a_killed_guest_still_has_pending_writes() {
    let mut host = GuestHost::with_consent();
    host.report_reading(ERP, storage_lost(StorageFaultImpact::IoFails));
    assert_eq!(host.run_for_secs(181), [(ERP, WorkloadAction::Kill)]);
    host.report_reading(ERP, storage_lost(StorageFaultImpact::PreventsStart));
    host.report(ERP, WorkloadReport::StopFailed("writes are left".to_owned()));
    assert_eq!(host.run_for_secs(179), []);
    assert_eq!(host.run_for_secs(2), EVACUATION);
    for id in [SERVICE, MAIL] {
        host.report(id, WorkloadReport::Stopped);
    }
    assert!(host.has_withdrawn());
}

#[test]
fn a_start_that_fails_on_a_locked_disk_does_not_count_as_a_failure() {
    let mut host = GuestHost { refused_by_peers: vec![ERP], ..GuestHost::new() };
    host.report(ERP, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    for _ in 0..4 {
        assert_eq!(host.run_for_secs(1), [(ERP, WorkloadAction::Start)]);
        host.report_reading(
            ERP,
            GuestReading {
                start_obstacle: Some("locked".to_owned()),
                is_disk_locked_elsewhere: true,
                ..GuestReading::default()
            },
        );
        host.report(ERP, WorkloadReport::StartFailed("locked".to_owned()));
        assert_eq!((host.run_for_secs(30), host.alarms()), (vec![], vec![AlarmCode::GuestCannotStart]));
        host.report_reading(ERP, GuestReading::default());
    }
}

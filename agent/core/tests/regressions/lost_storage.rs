//! A guest leaves a host that has lost its storage if another host reads it, and a fence for that needs the consent of all members.

use palisade_core::action::{EngineAction, ServiceHealth, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestReading, GuestReport, StorageFault, StorageFaultImpact};
use palisade_core::record::{AlarmCode, Event, FenceReason};
use palisade_ladder::{DeviceCommand, DeviceError};
use palisade_proto::message::{StorageLossNotice, VoteGrant};
use palisade_proto::wire::{HEARTBEAT_VERSION, POWER_OFFS_VERSION, STANDBY_VERSION};
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, life};

const SERVICE: WorkloadId = WorkloadId(0);
const ERP: WorkloadId = WorkloadId(1);
const MAIL: WorkloadId = WorkloadId(2);

/// Host a of three runs a service and two guests, which b may run too.
struct Host {
    bench: Bench,
    b_refuses: Vec<WorkloadId>,
    b_speaks: u8,
    /// What b and c say about lost storage. `None`: the host is silent.
    notices: [Option<StorageLossNotice>; 2],
}

const QUIET: StorageLossNotice = StorageLossNotice {
    has_stranded_guests: false,
    requests_fence: false,
    consent_mask: 0,
    reboot_order_mask: 0,
};
const STRANDED: StorageLossNotice = StorageLossNotice { has_stranded_guests: true, ..QUIET };
const REQUESTS: StorageLossNotice = StorageLossNotice { requests_fence: true, ..STRANDED };
const CONSENTS_TO_A: StorageLossNotice = StorageLossNotice { consent_mask: 1, ..QUIET };
const EVACUATION: [(WorkloadId, WorkloadAction); 2] =
    [(SERVICE, WorkloadAction::Stop), (MAIL, WorkloadAction::Stop)];

impl Host {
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
        let bench = Bench::new(3, &tables, &[life(1, 1), life(2, 1)]);
        let mut host =
            Self { bench, b_refuses: Vec::new(), b_speaks: HEARTBEAT_VERSION, notices: [Some(QUIET); 2] };
        assert_eq!(host.live(3).len(), 3);
        [SERVICE, ERP, MAIL].into_iter().for_each(|id| host.report(id, WorkloadReport::Started));
        host
    }

    /// Returns the orders of this time.
    fn live(&mut self, seconds: u64) -> Vec<(WorkloadId, WorkloadAction)> {
        let (b, c, bench) = (life(1, 1), life(2, 1), &mut self.bench);
        for _ in 0..seconds * 10 {
            bench.wait(100);
            let speakers =
                [b, c].into_iter().zip(self.notices).filter_map(|(who, notice)| Some((who, notice?)));
            let view: Vec<_> = speakers.clone().map(|(who, _)| who).collect();
            for (from, notice) in speakers {
                let mut word = bench.word(from, bench.now * 1000, &view);
                word.electorate = [bench.me(), b, c].into_iter().collect();
                word.storage_loss = notice;
                (word.max_wire_version, word.refused_workloads) =
                    (self.b_speaks, self.b_refuses.iter().copied().collect());
                word.grants =
                    [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
                bench.hear(word);
            }
        }
        std::mem::take(&mut bench.acts)
    }

    fn report(&mut self, id: WorkloadId, report: WorkloadReport) {
        self.bench.engine.handle_workload_report(id, report, Time(self.bench.now));
        self.bench.drain();
    }

    fn reads(&mut self, id: WorkloadId, reading: GuestReading) {
        self.report(id, WorkloadReport::Guest(GuestReport::Reading(Box::new(reading))));
    }

    fn has_rebooted(&self) -> bool {
        self.bench.done.iter().any(|(_, action)| matches!(action, EngineAction::Reboot { .. }))
    }

    fn has_withdrawn(&self) -> bool {
        self.bench.engine.is_leaving()
    }

    fn notice(&self) -> StorageLossNotice {
        self.bench.last_heartbeat().storage_loss
    }

    fn fence_reasons(&self) -> Vec<FenceReason> {
        let events = self.bench.done.iter().filter_map(|(_, action)| {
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

fn lost(impact: StorageFaultImpact) -> GuestReading {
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
fn a_guest_whose_disk_fails_on_this_host_alone_is_killed_and_refused() {
    let mut host = Host::new();
    host.reads(ERP, lost(StorageFaultImpact::IoFails));
    assert_eq!(host.live(179), []);
    assert_eq!(host.live(2), [(ERP, WorkloadAction::Kill)]);
    host.report(ERP, WorkloadReport::Stopped);
    assert_eq!(host.live(60), []);
    assert!(host.bench.last_heartbeat().refused_workloads.contains(ERP) && !host.has_rebooted());
}

#[test]
fn nothing_is_killed_for_a_storage_that_stalls_returns_or_is_lost_everywhere() {
    for (impact, b_refuses, b_speaks) in [
        (StorageFaultImpact::FileMissing, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::PreventsStart, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoStalled, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoFails, vec![ERP, MAIL], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoHangs, vec![ERP, MAIL], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoFails, vec![], POWER_OFFS_VERSION),
    ] {
        let mut host = Host { b_refuses, b_speaks, ..Host::with_consent() };
        [ERP, MAIL].into_iter().for_each(|id| host.reads(id, lost(impact)));
        assert_eq!(host.live(200), [], "{impact:?}");
        assert_eq!(host.alarms(), [AlarmCode::GuestStorageLost], "{impact:?}");
        // The other host finds the storage sooner.
        host.b_refuses.clear();
        assert_eq!(host.live(295), [], "{impact:?}");
        [ERP, MAIL].into_iter().for_each(|id| host.reads(id, GuestReading::default()));
        assert_eq!((host.live(60), host.alarms(), host.has_rebooted()), (vec![], vec![], false));
    }
}

#[test]
fn a_guest_without_its_storage_is_not_restarted_for_its_check() {
    let mut host = Host::new();
    host.reads(ERP, lost(StorageFaultImpact::IoStalled));
    host.report(
        ERP,
        WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
            first_part_to_restart: 0,
            reason: "silent".to_owned(),
            has_answered: true,
        }),
    );
    assert_eq!(host.live(100), []);
    host.reads(ERP, GuestReading::default());
    assert_eq!(host.live(59), []);
    assert_eq!(host.live(2).len(), 1);
}

#[test]
fn the_missing_disk_of_one_guest_is_its_own_alarm() {
    let mut host = Host::new();
    host.reads(ERP, lost(StorageFaultImpact::FileMissing));
    assert_eq!(host.alarms(), [AlarmCode::GuestCannotStart]);
}

#[test]
fn the_timeout_is_a_setting() {
    for (setting, killed_after) in [("\"20s\"", Some(20)), ("\"10min\"", Some(600)), ("\"never\"", None)] {
        let mut host = Host::with_fencing(&format!("storage_timeout = {setting}"));
        host.reads(ERP, lost(StorageFaultImpact::IoFails));
        assert_eq!((1..700).find(|_| !host.live(1).is_empty()), killed_after, "{setting}");
    }
}

#[test]
fn safe_1_a_host_whose_storage_hangs_moves_the_rest_and_withdraws_once_all_members_agree() {
    let mut host = Host { notices: [Some(CONSENTS_TO_A), Some(QUIET)], ..Host::new() };
    host.reads(ERP, lost(StorageFaultImpact::IoHangs));
    assert_eq!((host.live(179), host.notice()), (vec![], STRANDED));
    assert_eq!((host.live(60), host.notice()), (vec![], REQUESTS));
    assert!(host.bench.has_alarm("c has not agreed"));

    host.notices[1] = Some(CONSENTS_TO_A);
    assert_eq!(host.live(1), EVACUATION);
    host.report(SERVICE, WorkloadReport::Stopped);
    assert!(host.live(5).is_empty() && !host.has_withdrawn());
    host.report(MAIL, WorkloadReport::Stopped);
    assert!(host.has_withdrawn());

    // The host stays silent and busy with the guest, and reboots only on an order.
    let sent = host.bench.sent.len();
    host.report(ERP, WorkloadReport::StopFailed("writes are left".to_owned()));
    host.live(30);
    assert!(host.bench.sent.len() == sent && host.bench.last_heartbeat().busy_workloads.contains(ERP));
    assert!(!host.has_rebooted());
    host.notices[0] = Some(StorageLossNotice { reboot_order_mask: 1, ..QUIET });
    host.live(1);
    assert!(host.has_rebooted());
}

#[test]
fn a_host_that_has_not_withdrawn_ignores_an_order_to_reboot() {
    let mut host =
        Host { notices: [Some(StorageLossNotice { reboot_order_mask: 1, ..QUIET }); 2], ..Host::new() };
    host.reads(ERP, lost(StorageFaultImpact::IoHangs));
    assert!(host.live(200).is_empty() && !host.has_rebooted());
}

#[test]
fn safe_8_a_member_agrees_to_one_fence_that_the_cluster_can_afford() {
    for (settings, notices, consent_mask) in [
        ("", [Some(QUIET), Some(REQUESTS)], 0b100),
        ("", [Some(REQUESTS), Some(REQUESTS)], 0b010),
        ("", [None, Some(REQUESTS)], 0),
        ("mode = \"shadow\"", [Some(QUIET), Some(REQUESTS)], 0),
    ] {
        let mut host = Host { notices, ..Host::with_fencing(settings) };
        host.live(3);
        assert_eq!(host.notice().consent_mask, consent_mask, "{settings} {notices:?}");
    }
}

#[test]
fn the_coordinator_fences_a_withdrawn_host_and_orders_a_reboot_only_if_the_devices_fail() {
    let mut host = Host { notices: [Some(QUIET), Some(REQUESTS)], ..Host::new() };
    host.live(1);
    host.notices[1] = None;
    host.live(3);
    assert_eq!((host.fence_reasons(), host.notice()), (vec![FenceReason::LostStorage], QUIET));

    for _ in 0..60 {
        for order in std::mem::take(&mut host.bench.orders) {
            assert_ne!(order.command, DeviceCommand::On);
            let answer = Err(DeviceError::NoAnswer { waited_ms: 1 });
            host.bench.engine.handle_device_answer(order.id, answer, Time(host.bench.now));
        }
        host.live(1);
    }
    assert_eq!(host.fence_reasons(), [FenceReason::LostStorage, FenceReason::LostStorageWithoutDevice]);
    assert_eq!(host.notice().reboot_order_mask, 0b100);
}

#[test]
fn a_host_is_spared_for_what_works_and_cannot_move() {
    for (b_refuses, bystander, b_speaks, words) in [
        (vec![MAIL], None, HEARTBEAT_VERSION, "no other host can run mail"),
        (vec![], Some("lab".to_owned()), HEARTBEAT_VERSION, "the unprotected guest lab"),
        (vec![], None, STANDBY_VERSION, "an earlier release"),
    ] {
        let mut host = Host { b_refuses, b_speaks, ..Host::with_consent() };
        let mut reading = lost(StorageFaultImpact::IoHangs);
        reading.storage_fault.as_mut().unwrap().unprotected_guest = bystander;
        host.reads(ERP, reading);
        assert!(host.live(200).is_empty() && !host.has_withdrawn() && host.bench.has_alarm(words), "{words}");
        assert!(!host.notice().requests_fence);
    }
}

#[test]
fn a_guest_that_cannot_move_and_hangs_too_does_not_spare_the_host() {
    let mut host = Host { b_refuses: vec![MAIL], ..Host::with_consent() };
    [ERP, MAIL].into_iter().for_each(|id| host.reads(id, lost(StorageFaultImpact::IoHangs)));
    assert_eq!(host.live(182), [(SERVICE, WorkloadAction::Stop)]);
    host.report(SERVICE, WorkloadReport::Stopped);
    assert!(host.has_withdrawn());
}

#[test]
fn safe_1_a_killed_guest_that_leaves_writes_behind_stays_claimed_until_the_fence() {
    let mut host = Host::with_consent();
    host.reads(ERP, lost(StorageFaultImpact::IoFails));
    assert_eq!(host.live(181), [(ERP, WorkloadAction::Kill)]);
    host.reads(ERP, lost(StorageFaultImpact::PreventsStart));
    host.report(ERP, WorkloadReport::StopFailed("writes are left".to_owned()));
    assert_eq!(host.live(179), []);
    assert_eq!(host.live(2), EVACUATION);
    [SERVICE, MAIL].into_iter().for_each(|id| host.report(id, WorkloadReport::Stopped));
    assert!(host.has_withdrawn());
}

#[test]
fn a_lock_is_waited_for_without_a_failure() {
    let mut host = Host { b_refuses: vec![ERP], ..Host::new() };
    host.report(ERP, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    for _ in 0..4 {
        assert_eq!(host.live(1), [(ERP, WorkloadAction::Start)]);
        host.reads(
            ERP,
            GuestReading {
                start_obstacle: Some("locked".to_owned()),
                is_disk_locked_elsewhere: true,
                ..GuestReading::default()
            },
        );
        host.report(ERP, WorkloadReport::StartFailed("locked".to_owned()));
        assert_eq!((host.live(30), host.alarms()), (vec![], vec![AlarmCode::GuestCannotStart]));
        host.reads(ERP, GuestReading::default());
    }
}

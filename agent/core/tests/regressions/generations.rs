//! Tests that an outdated replica never undoes the setup of replication, a restore, or an operator's decision
//! to accept the loss of data.
//!
//! Each of these replaces the data of a workload, and so begins a new *generation*. A replica of an older
//! generation must not take over. The *sync set* identifies the generation, and lists the replicas that have
//! every acknowledged write. The *keeper* is the process that manages a replica.
//!
//! [`Shop`] runs the engine of host a, which shares the database `shop` with b.
//!
//! A test prefix such as `safe_13` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, ReplicaReport, RequestRefusedError};
use palisade_core::record::{AlarmCode, ReplicaChange};
use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};

use crate::common::{HOST_A, HOST_B, incarnation};
use crate::shop::{SHOP, Shop, WORKLOAD, host_b, initial_sync_set, notice, sync_set};

const FIRST_GENERATION: u64 = 1 << 32;

impl Shop {
    fn is_primary(&self) -> bool {
        self.replication().replicas[0].is_primary()
    }

    fn begin_generation(&mut self) -> Result<String, RequestRefusedError> {
        self.submit(|reason, ordered_by| OrderRequest::NewGeneration {
            workload: SHOP,
            host: None,
            reason,
            ordered_by,
        })
    }

    fn announced_sync_set(&self) -> SyncSet {
        self.bench.last_heartbeat().replica_notices[0].sync_set.clone()
    }
}

#[test]
fn safe_13_a_new_generation_is_stored_only_after_the_standby_has_learned_of_it() {
    let mut shop = Shop::with_standby(WORKLOAD, None);
    let refused = shop.begin_generation().unwrap_err().to_string();
    assert!(refused.starts_with("shop is not stopped"), "{refused}");
    shop.submit(|reason, ordered_by| OrderRequest::SetDesiredState {
        workload: SHOP,
        should_run: false,
        reason,
        ordered_by,
    })
    .unwrap();
    shop.run_with_standby(1_000);
    let before = shop.announced_sync_set();
    shop.begin_generation().unwrap();
    shop.run_with_peers(1_000, Some(&notice(before.clone(), ReplicaState::Usable, false)));
    let replication = shop.replication();
    assert_eq!(
        (replication.unaware_of_generation, replication.replicas[0].data_generation),
        (vec!["b".to_owned()], None)
    );
    assert_eq!(shop.announced_sync_set().complete_replicas.as_slice(), [shop.bench.me()]);

    shop.run_with_standby(1_000);
    let replication = shop.replication();
    assert!(
        replication.data_generation.is_some()
            && replication.unaware_of_generation.is_empty()
            && !replication.replicas[1].is_in_sync
    );
    assert_eq!(replication.replicas[0].data_generation, replication.data_generation);
    assert_eq!(shop.replica_changes().last(), Some(&(ReplicaChange::NewGeneration, "a".to_owned())));

    // Rolling back the disk restores the previous sync set together with the previous data.
    shop.report(ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set: before });
    shop.run_with_standby(200);
    assert_eq!(shop.replication().replicas[0].data_generation, replication.data_generation);
}

#[test]
fn safe_13_no_generation_begins_while_a_member_is_silent() {
    let mut shop = Shop::with_standby(WORKLOAD, None);
    shop.submit(|reason, ordered_by| OrderRequest::SetDesiredState {
        workload: SHOP,
        should_run: false,
        reason,
        ordered_by,
    })
    .unwrap();
    shop.run_with_standby(1_000);
    shop.run_with_peers(2_000, None);
    let refused = shop.begin_generation().unwrap_err().to_string();
    assert!(refused.starts_with("b does not answer"), "{refused}");
    shop.bench.confirm_off(HOST_B).unwrap();
    shop.run_with_peers(15_000, None);
    shop.begin_generation().unwrap();
}

#[test]
pub(crate) fn safe_13_a_replica_of_an_older_generation_does_not_take_over() {
    let mut shop = Shop::new(SyncSet::default());
    let a = shop.bench.me();
    shop.run_with_peers(
        2_500,
        Some(&notice(sync_set(&[], 0, host_b(), &[a, host_b()]), ReplicaState::Usable, true)),
    );

    // Host b announces a newer generation, which it wrote before its last reboot. Host a does not adopt that
    // sync set while b may still be running the workload.
    let newer = sync_set(&[FIRST_GENERATION], 0, incarnation(HOST_B, 0), &[incarnation(HOST_B, 0)]);
    let mut notice_of_b = notice(newer, ReplicaState::Usable, true);
    shop.run_with_peers(500, Some(&notice_of_b));
    assert!(
        shop.bench.last_heartbeat().refused_workloads.contains(SHOP),
        "a must refuse the workload, or it would start as soon as b has stopped"
    );
    notice_of_b.is_in_force = false;
    shop.run_with_peers(5_000, Some(&notice_of_b));
    assert!(!shop.is_primary());

    // Host a still remembers the newer generation when b is gone.
    shop.run_with_peers(2_000, None);
    shop.bench.confirm_off(HOST_B).unwrap();
    shop.run_with_peers(15_000, None);
    assert!(!shop.is_primary());
}

#[test]
fn safe_13_a_host_that_has_booted_waits_for_the_first_report_of_each_keeper() {
    let mut shop = Shop::new(initial_sync_set());
    let unread =
        ReplicaNotice { is_disk_unread: true, ..notice(SyncSet::default(), ReplicaState::Absent, false) };
    shop.run_with_peers(20_000, Some(&unread));
    assert!(!shop.is_primary());
    assert_eq!(shop.alarm(AlarmCode::RunsNowhere), None, "a keeper may need some time for its first report");
    shop.run_with_peers(15_000, Some(&unread));
    let alarm = shop.alarm(AlarmCode::RunsNowhere).unwrap();
    assert!(alarm.contains("waits until b has read its replica"), "{alarm}");
    shop.run_with_standby(3_000);
    assert!(shop.is_primary());
}

/// Replication has just been set up with the data on host a, but b still announces an earlier sync set. Host
/// a replaces that sync set only if b has no usable replica.
#[test]
fn safe_13_setting_up_replication_does_not_override_a_usable_replica() {
    let remembered = sync_set(&[FIRST_GENERATION], 7, host_b(), &[host_b()]);
    for (state, supersedes) in
        [(ReplicaState::Absent, true), (ReplicaState::Partial, true), (ReplicaState::Usable, false)]
    {
        let mut shop = Shop::new(SyncSet::for_origin(incarnation(HOST_A, 0).host));
        shop.run_with_peers(3_000, Some(&notice(remembered.clone(), state, false)));
        assert_eq!(shop.announced_sync_set().is_newer(&remembered), supersedes, "{state:?}");
        assert!(!shop.is_primary(), "b has not confirmed anything");
    }
}

#[test]
fn safe_13_data_that_an_administrator_has_replaced_begins_a_new_generation() {
    let mut shop = Shop::with_standby(WORKLOAD, None);
    shop.submit(|reason, ordered_by| OrderRequest::SetDesiredState {
        workload: SHOP,
        should_run: false,
        reason,
        ordered_by,
    })
    .unwrap();
    shop.run_with_standby(1_000);
    shop.script.reports_replaced_data = true;
    shop.submit(|reason, ordered_by| OrderRequest::SetDesiredState {
        workload: SHOP,
        should_run: true,
        reason,
        ordered_by,
    })
    .unwrap();
    shop.run_with_standby(3_000);
    assert!(shop.is_primary());
    let sync_set = shop.announced_sync_set();
    assert_eq!(
        (sync_set.generations.len(), sync_set.complete_replicas.as_slice()),
        (1, [shop.bench.me()].as_slice())
    );
}

#[test]
fn an_operator_can_return_to_an_older_generation_while_the_workload_is_down() {
    let mut shop = Shop::new(sync_set(&[], 0, host_b(), &[host_b()]));
    let recovered = sync_set(&[FIRST_GENERATION], 0, host_b(), &[host_b()]);
    shop.run_with_peers(2_500, Some(&notice(recovered.clone(), ReplicaState::Usable, true)));
    let refused = shop.accept_loss().unwrap_err().to_string();
    assert!(refused.starts_with("shop is not stopped"), "{refused}");
    shop.run_with_peers(2_500, Some(&notice(recovered.clone(), ReplicaState::Usable, false)));
    shop.accept_loss().unwrap();
    shop.run_with_standby(3_000);
    assert!(shop.is_primary() && shop.announced_sync_set().is_newer(&recovered));
}

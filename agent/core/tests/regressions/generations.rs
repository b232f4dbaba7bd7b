//! Older data never undoes a setup, a restore or an accepted loss (PROTOCOL, "Generations").

use palisade_core::action::{OrderRequest, ReplicaReport, RequestRefusedError};
use palisade_core::record::{AlarmCode, ReplicaChange};
use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};

use crate::common::life;
use crate::shop::{SHOP, Shop, b, notice, origin, sync_set};

const FIRST: u64 = 1 << 32;

impl Shop {
    fn is_primary(&self) -> bool {
        self.copies().replicas[0].is_primary()
    }

    fn begin_generation(&mut self) -> Result<String, RequestRefusedError> {
        self.order(|reason, by| OrderRequest::NewGeneration {
            workload: SHOP,
            host: None,
            reason,
            ordered_by: by,
        })
    }

    fn reported(&self) -> SyncSet {
        self.0.sent.last().unwrap().replica_notices[0].sync_set.clone()
    }
}

#[test]
fn safe_13_a_restore_is_stored_when_the_standby_knows_that_it_is_superseded() {
    let mut shop = Shop::with_standby(crate::shop::WORKLOAD, None);
    let refused = shop.begin_generation().unwrap_err().to_string();
    assert!(refused.starts_with("shop is not stopped"), "{refused}");
    shop.order(|reason, by| OrderRequest::SetDesiredState {
        workload: SHOP,
        should_run: false,
        reason,
        ordered_by: by,
    })
    .unwrap();
    shop.follow(1_000);
    let before = shop.reported();
    shop.begin_generation().unwrap();
    shop.live(1_000, Some(&notice(before.clone(), ReplicaState::Usable, false)));
    let copies = shop.copies();
    assert_eq!(
        (copies.unaware_of_generation, copies.replicas[0].data_generation),
        (vec!["b".to_owned()], None)
    );
    assert_eq!(shop.reported().complete_replicas.as_slice(), [shop.0.me()]);

    shop.follow(1_000);
    let copies = shop.copies();
    assert!(
        copies.data_generation.is_some()
            && copies.unaware_of_generation.is_empty()
            && !copies.replicas[1].is_in_sync
    );
    assert_eq!(copies.replicas[0].data_generation, copies.data_generation);
    assert_eq!(shop.changes().last(), Some(&(ReplicaChange::NewGeneration, "a".to_owned())));

    // A rollback brings the previous file back together with the previous data.
    shop.report(ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set: before });
    shop.follow(200);
    assert_eq!(shop.copies().replicas[0].data_generation, copies.data_generation);
}

#[test]
fn safe_13_no_generation_begins_while_a_member_is_silent() {
    let mut shop = Shop::with_standby(crate::shop::WORKLOAD, None);
    shop.order(|reason, by| OrderRequest::SetDesiredState {
        workload: SHOP,
        should_run: false,
        reason,
        ordered_by: by,
    })
    .unwrap();
    shop.follow(1_000);
    shop.live(2_000, None);
    let refused = shop.begin_generation().unwrap_err().to_string();
    assert!(refused.starts_with("b does not answer"), "{refused}");
    shop.0.confirm(1).unwrap();
    shop.live(15_000, None);
    shop.begin_generation().unwrap();
}

#[test]
pub(crate) fn safe_13_a_life_of_an_older_generation_does_not_take_over() {
    let mut shop = Shop::new(SyncSet::default());
    let a = shop.0.me();
    shop.live(2_500, Some(&notice(sync_set(&[], 0, b(), &[a, b()]), ReplicaState::Usable, true)));
    // An earlier life of b has written the newer generation, so a does not learn it as long as b is busy.
    let newer = sync_set(&[FIRST], 0, life(1, 0), &[life(1, 0)]);
    let mut stopping = notice(newer, ReplicaState::Usable, true);
    shop.live(500, Some(&stopping));
    assert!(
        shop.0.sent.last().unwrap().refused_workloads.contains(SHOP),
        "a would start as soon as b has stopped"
    );
    stopping.is_in_force = false;
    shop.live(5_000, Some(&stopping));
    assert!(!shop.is_primary());
    // It remembers that when b is gone.
    shop.live(2_000, None);
    shop.0.confirm(1).unwrap();
    shop.live(15_000, None);
    assert!(!shop.is_primary());
}

#[test]
fn safe_13_a_host_that_has_booted_waits_for_the_first_report_of_each_keeper() {
    let mut shop = Shop::new(origin());
    let unread =
        ReplicaNotice { is_disk_unread: true, ..notice(SyncSet::default(), ReplicaState::Absent, false) };
    shop.live(20_000, Some(&unread));
    assert!(!shop.is_primary());
    assert_eq!(shop.alarm(AlarmCode::RunsNowhere), None, "a keeper may take its time");
    shop.live(15_000, Some(&unread));
    let alarm = shop.alarm(AlarmCode::RunsNowhere).unwrap();
    assert!(alarm.contains("waits until b has read its replica"), "{alarm}");
    shop.follow(3_000);
    assert!(shop.is_primary());
}

#[test]
fn safe_13_an_origin_supersedes_what_agents_remember_but_no_usable_copy() {
    let remembered = sync_set(&[FIRST], 7, b(), &[b()]);
    for (state, supersedes) in
        [(ReplicaState::Absent, true), (ReplicaState::Partial, true), (ReplicaState::Usable, false)]
    {
        let mut shop = Shop::new(SyncSet::for_origin(life(0, 0).host));
        shop.live(3_000, Some(&notice(remembered.clone(), state, false)));
        assert_eq!(shop.reported().is_newer(&remembered), supersedes, "{state:?}");
        assert!(!shop.is_primary(), "b has not confirmed anything");
    }
}

#[test]
fn safe_13_a_recovery_by_an_administrator_starts_in_a_new_generation() {
    let mut shop = Shop::with_standby(crate::shop::WORKLOAD, None);
    shop.order(|reason, by| OrderRequest::SetDesiredState {
        workload: SHOP,
        should_run: false,
        reason,
        ordered_by: by,
    })
    .unwrap();
    shop.follow(1_000);
    shop.1.awaits_recovery = true;
    shop.order(|reason, by| OrderRequest::SetDesiredState {
        workload: SHOP,
        should_run: true,
        reason,
        ordered_by: by,
    })
    .unwrap();
    shop.follow(3_000);
    assert!(shop.is_primary());
    let sync_set = shop.reported();
    assert_eq!(
        (sync_set.generations.len(), sync_set.complete_replicas.as_slice()),
        (1, [shop.0.me()].as_slice())
    );
}

#[test]
fn an_operator_can_return_to_superseded_data_when_the_new_data_does_not_start() {
    let mut shop = Shop::new(sync_set(&[], 0, b(), &[b()]));
    let recovered = sync_set(&[FIRST], 0, b(), &[b()]);
    shop.live(2_500, Some(&notice(recovered.clone(), ReplicaState::Usable, true)));
    let refused = shop.accept_loss().unwrap_err().to_string();
    assert!(refused.starts_with("shop is not stopped"), "{refused}");
    shop.live(2_500, Some(&notice(recovered.clone(), ReplicaState::Usable, false)));
    shop.accept_loss().unwrap();
    shop.follow(3_000);
    assert!(shop.is_primary() && shop.reported().is_newer(&recovered));
}

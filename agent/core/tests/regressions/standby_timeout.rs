//! A primary goes on without a silent standby, which then no longer takes over (PROTOCOL, "A standby that stays silent").

use palisade_core::action::ReplicaReport;
use palisade_core::record::{AlarmCode, ReplicaChange};
use palisade_proto::Duration;
use palisade_proto::replication::{ReplicaState, SyncSet};

use crate::shop::{Shop, WORKLOAD, b, notice, sync_set};

fn workload(timeout: Option<&str>) -> String {
    let Some(timeout) = timeout else { return WORKLOAD.to_owned() };
    WORKLOAD.replace("\"15/main\"", &format!("{{ cluster = \"15/main\", standby_timeout = \"{timeout}\" }}"))
}

fn has_left_out_standby(shop: &Shop) -> bool {
    shop.changes().contains(&(ReplicaChange::RemovedFromSyncSet, "b".to_owned()))
}

#[test]
pub(crate) fn safe_13_a_primary_goes_on_only_without_a_standby_that_has_promised() {
    for (configured, promised, goes_on_after_ms) in [
        (Some("10s"), Some(10), Some(10_000)),
        (Some("10s"), Some(20), Some(20_000)),
        (Some("20s"), Some(10), Some(20_000)),
        (Some("10s"), None, None),
        (None, Some(10), None),
    ] {
        let mut shop = Shop::with_standby(&workload(configured), promised.map(Duration::secs));
        shop.report(ReplicaReport::StandbyLagging(b().host));
        shop.live(goes_on_after_ms.unwrap_or(30_000), None);
        assert!(!has_left_out_standby(&shop), "{configured:?} {promised:?}");
        let alarm = shop.alarm(AlarmCode::WritesWaitForReplica).unwrap();
        assert_eq!(alarm.contains("standby_timeout"), goes_on_after_ms.is_some(), "{alarm}");
        shop.live(3_000, None);
        assert_eq!(has_left_out_standby(&shop), goes_on_after_ms.is_some(), "{configured:?} {promised:?}");
    }
}

#[test]
fn safe_13_a_primary_waits_anew_after_it_has_lost_its_quorum() {
    let mut shop = Shop::with_standby(&workload(Some("10s")), Some(Duration::secs(10)));
    shop.report(ReplicaReport::StandbyLagging(b().host));
    shop.live(8_000, None);
    shop.0.wait(2_500);
    shop.live(8_000, None);
    assert!(!has_left_out_standby(&shop));
}

#[test]
fn safe_13_a_standby_without_a_quorum_counts_again_only_when_it_has_heard_the_primary() {
    for (silence_ms, hears_primary, takes_over) in
        [(5_000, false, true), (11_000, false, false), (11_000, true, true)]
    {
        let mut shop = Shop::with_workload(&workload(Some("10s")), SyncSet::default());
        let primary = notice(sync_set(&[], 0, b(), &[shop.0.me(), b()]), ReplicaState::Usable, true);
        shop.live(2_500, Some(&primary));
        shop.0.wait(silence_ms);
        shop.live(2_000, Some(&primary).filter(|_| hears_primary));
        shop.live(2_000, None);
        shop.0.confirm(1).unwrap();
        shop.live(15_000, None);
        assert_eq!(shop.copies().replicas[0].is_primary(), takes_over, "{silence_ms} {hears_primary}");
    }
}

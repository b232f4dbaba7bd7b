//! Tests `standby_timeout`, which lets a primary continue without a standby that stays silent.
//!
//! This is safe only if the standby has promised that it will not take over once it has been without a quorum
//! for that long. [`Shop`] runs the engine of host a, which shares the database `shop` with b.
//!
//! A test prefix such as `safe_13` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::ReplicaReport;
use palisade_core::record::{AlarmCode, ReplicaChange};
use palisade_proto::Duration;
use palisade_proto::replication::{ReplicaState, SyncSet};

use crate::common::HOST_B;
use crate::shop::{Shop, WORKLOAD, host_b, notice, sync_set};

fn workload_config(timeout: Option<&str>) -> String {
    let Some(timeout) = timeout else { return WORKLOAD.to_owned() };
    WORKLOAD.replace("\"15/main\"", &format!("{{ cluster = \"15/main\", standby_timeout = \"{timeout}\" }}"))
}

fn has_removed_standby(shop: &Shop) -> bool {
    shop.replica_changes().contains(&(ReplicaChange::RemovedFromSyncSet, "b".to_owned()))
}

#[test]
pub(crate) fn safe_13_a_primary_drops_only_a_standby_that_has_promised_a_timeout() {
    for (configured, promised, continues_after_ms) in [
        (Some("10s"), Some(10), Some(10_000)),
        (Some("10s"), Some(20), Some(20_000)),
        (Some("20s"), Some(10), Some(20_000)),
        (Some("10s"), None, None),
        (None, Some(10), None),
    ] {
        let mut shop = Shop::with_standby(&workload_config(configured), promised.map(Duration::secs));
        shop.report(ReplicaReport::StandbyLagging(host_b().host));
        shop.run_with_peers(continues_after_ms.unwrap_or(30_000), None);
        assert!(!has_removed_standby(&shop), "{configured:?} {promised:?}");
        let alarm = shop.alarm(AlarmCode::WritesWaitForReplica).unwrap();
        assert_eq!(alarm.contains("or stay unreachable for"), continues_after_ms.is_some(), "{alarm}");
        shop.run_with_peers(3_000, None);
        assert_eq!(has_removed_standby(&shop), continues_after_ms.is_some(), "{configured:?} {promised:?}");
    }
}

#[test]
fn safe_13_standby_timeout_restarts_after_the_primary_has_lost_its_quorum() {
    let mut shop = Shop::with_standby(&workload_config(Some("10s")), Some(Duration::secs(10)));
    shop.report(ReplicaReport::StandbyLagging(host_b().host));
    shop.run_with_peers(8_000, None);
    shop.bench.advance(2_500);
    shop.run_with_peers(8_000, None);
    assert!(!has_removed_standby(&shop));
}

#[test]
fn safe_13_a_timed_out_standby_takes_over_only_after_new_contact_with_the_primary() {
    for (silence_ms, hears_primary, takes_over) in
        [(5_000, false, true), (11_000, false, false), (11_000, true, true)]
    {
        let mut shop = Shop::with_workload(&workload_config(Some("10s")), SyncSet::default());
        let primary =
            notice(sync_set(&[], 0, host_b(), &[shop.bench.me(), host_b()]), ReplicaState::Usable, true);
        shop.run_with_peers(2_500, Some(&primary));
        shop.bench.advance(silence_ms);
        shop.run_with_peers(2_000, if hears_primary { Some(&primary) } else { None });
        shop.run_with_peers(2_000, None);
        shop.bench.confirm_off(HOST_B).unwrap();
        shop.run_with_peers(15_000, None);
        assert_eq!(shop.replication().replicas[0].is_primary(), takes_over, "{silence_ms} {hears_primary}");
    }
}

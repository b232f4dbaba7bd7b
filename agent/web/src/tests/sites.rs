//! Tests the overview page of a cluster with two sites.

use palisade_client::status::{AlarmStatus, SiteState, SiteStatus};
use palisade_core::record::{AlarmCode, AlarmSubject};

use super::*;

const SITE_LOST_ALARM: &str = "site south is unreachable. Wait for the watchdogs";

/// Returns the status of host `a` after the site `south` has become unreachable. That site has the hosts `b`
/// and `c`, and was running the workload `db`.
fn status_with_lost_site() -> Status {
    let mut status = healthy_status("edge-a", "a");
    let site = |name: &str, state| SiteStatus {
        name: name.to_owned(),
        preferred: name == "north",
        survives_partition: None,
        state,
    };
    status.sites = vec![site("north", SiteState::Up), site("south", SiteState::Unreachable)];
    status.view.truncate(1);
    status.hosts[0].site = Some("north".to_owned());
    for host in &mut status.hosts[1..] {
        host.site = Some("south".to_owned());
        host.state = "suspect".into();
        host.unconfirmed_reason = Some("run `palisade confirm`".to_owned());
    }
    let db = &mut status.workloads[0];
    db.busy_hosts = Vec::new();
    db.awaits_fencing_of = vec!["b".to_owned()];
    db.home_site = Some("south".to_owned());
    let subject = AlarmSubject { site: Some("south".to_owned()), ..AlarmSubject::default() };
    status.alarm_codes.push(AlarmStatus { code: AlarmCode::SiteLost, subject, active_for_ms: None });
    status.alarms.push(SITE_LOST_ALARM.to_owned());
    status
}

#[test]
fn a_lost_site_is_reported_once_instead_of_for_each_host() {
    let mut after_failover = status_with_lost_site();
    after_failover.workloads[0].busy_hosts = vec!["a".to_owned()];
    after_failover.workloads[0].awaits_fencing_of = Vec::new();
    for (status, expected) in [(status_with_lost_site(), "db is down"), (after_failover, "from site south")] {
        palisade_testing::run_async(async {
            let server = TestServer::with_status(status).await;
            let page = server.request("GET /", &[&server.log_in("viewer").await], "").await.text;
            assert!(
                between(&page, "Site south", "</p>").contains("unreachable") && page.contains(expected),
                "{page}"
            );
            for cause_or_remedy in SITE_LOST_ALARM.split(". ") {
                assert_eq!(between(&page, "<main", "</main>").matches(cause_or_remedy).count(), 1, "{page}");
            }
            let page = page.replace(between(&page, "id=\"watchdog\"", "</p>"), "");
            assert!(!page.contains("and its state is") && !page.contains("palisade confirm"), "{page}");
        });
    }
}

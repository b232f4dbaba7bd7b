//! The page of a cluster with two sites.

use palisade_client::status::{AlarmStatus, SiteState, SiteStatus};
use palisade_core::record::{AlarmCode, AlarmSubject};

use super::*;

const ALARM: &str = "site south is unreachable. Wait for the watchdogs";

/// Hosts b and c stand at the site south, which is lost with db.
fn south_is_lost() -> Status {
    let mut status = well("edge-a", "a");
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
        (host.site, host.state) = (Some("south".to_owned()), "suspect".into());
        host.unconfirmed_reason = Some("run `palisade confirm`".to_owned());
    }
    let db = &mut status.workloads[0];
    (db.busy_hosts, db.awaits_fencing_of, db.home_site) =
        (Vec::new(), vec!["b".to_owned()], Some("south".to_owned()));
    let about = AlarmSubject { site: Some("south".to_owned()), ..AlarmSubject::default() };
    status.alarm_codes.push(AlarmStatus { code: AlarmCode::SiteLost, subject: about, active_for_ms: None });
    status.alarms.push(ALARM.to_owned());
    status
}

#[test]
fn a_lost_site_is_told_once_and_not_host_by_host() {
    let mut taken_over = south_is_lost();
    (taken_over.workloads[0].busy_hosts, taken_over.workloads[0].awaits_fencing_of) =
        (vec!["a".to_owned()], Vec::new());
    for (status, says) in [(south_is_lost(), "db is down"), (taken_over, "from site south")] {
        palisade_testing::run_async(async {
            let server = Server::with(status).await;
            let page = server.ask("GET /", &[&server.log_in("viewer").await], "").await.text;
            assert!(
                between(&page, "Site south", "</p>").contains("unreachable") && page.contains(says),
                "{page}"
            );
            assert_eq!(page.matches(ALARM).count(), 1, "{page}");
            let page = page.replace(between(&page, "id=\"watchdog\"", "</p>"), "");
            assert!(!page.contains("is not connected") && !page.contains("palisade confirm"), "{page}");
        });
    }
}

//! Tests that the pages show each problem once, with its remedy directly below its cause.

use palisade_core::record::{AlarmCode, AlarmSubject};
use palisade_testing::run_async;

use super::*;

const FENCE_FAILED_ALARM: &str = "bmc-b is broken. Run `palisade confirm b`";

/// Returns the content of a page, as the holder of `token` sees it.
async fn main_content(server: &TestServer, path: &str, token: &str) -> String {
    let page = server.request(&format!("GET {path}"), &[&server.log_in(token).await], "").await.text;
    between(&page, "<main", "</main>").to_owned()
}

/// Returns the status of a cluster whose only member is a, so that no other host's report is missing.
fn single_member_status() -> Status {
    Status { view: vec!["a".to_owned()], ..healthy_status("edge", "a") }
}

#[test]
fn the_headline_is_not_repeated() {
    run_async(async {
        let mut status = single_member_status();
        status.workloads[0].busy_hosts.clear();
        let server = TestServer::with_status(status).await;
        for path in ["/", "/workloads/db"] {
            let page = main_content(&server, path, "viewer").await;
            assert_eq!(page.matches("db is down").count(), 1, "{path}: {page}");
        }
    });
}

#[test]
fn the_worst_alarm_is_in_the_verdict_and_the_others_are_listed() {
    run_async(async {
        let mut status = single_member_status();
        status.alarms = vec!["fan 1 has stopped. Replace fan 1".to_owned(), "fan 2 is slow".to_owned()];
        let page = main_content(&TestServer::with_status(status).await, "/", "viewer").await;
        assert!(between(&page, "class=\"verdict", "</section>").contains("Replace fan 1"), "{page}");
        assert!(between(&page, "id=\"alarms\"", "</section>").contains("fan 2 is slow"), "{page}");
        assert_eq!(page.matches("Replace fan 1").count(), 1, "{page}");
    });
}

/// A user without the button for confirming that a host is off needs the command instead.
#[test]
fn the_remedy_for_a_failed_fence_is_not_collapsed() {
    run_async(async {
        let mut status = single_member_status();
        status.hosts[1].state = "fencing".into();
        status.hosts[1].heard_ago_ms = Some(20_000);
        status.workloads[0].busy_hosts.clear();
        status.workloads[0].awaits_fencing_of = vec!["b".to_owned()];
        let subject = AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() };
        status.add_alarm_about(AlarmCode::FenceFailed, subject, FENCE_FAILED_ALARM.to_owned());
        let server = TestServer::with_status(status).await;
        write_tokens(&server.dir, &["viewer", "admin"]);
        for (token, expected) in [("viewer", "palisade confirm b"), ("admin", "Unplug the power cords of b")]
        {
            let page = main_content(&server, "/", token).await;
            let before_buttons = between(&page, "class=\"verdict", "class=\"act offers");
            assert!(between(before_buttons, "class=\"remedy", "</p>").contains(expected), "{token}: {page}");
            assert_eq!(page.matches("bmc-b is broken").count(), 1, "{token}: {page}");
        }
    });
}

//! Tests the pages that a host shows when it has no quorum.

use super::*;

/// Host b is silent and host c is rejoining, so only b may be reported as missing.
#[test]
fn a_workload_on_a_silent_host_is_shown_as_possibly_running() {
    let mut status = healthy_status("edge-a", "a");
    status.quorate = false;
    status.coordinator = None;
    status.view.truncate(1);
    status.hosts[1].state = "suspect".into();
    status.hosts[2].state = "joining".into();
    status.hosts[2].same_configuration = Some(true);
    status.workloads[0].busy_hosts.clear();
    status.workloads[0].possibly_running_on = vec!["b".to_owned()];
    palisade_testing::run_async(async {
        let server = TestServer::with_status(status).await;
        let cookie = server.log_in("viewer").await;
        let page = server.request("GET /", &[&cookie], "").await.text;
        for expected in ["a cannot reach b.", "2 of 3 online", "may still be running on b"] {
            assert!(page.contains(expected), "{expected}: {page}");
        }
        assert!(!page.contains("b and c"), "{page}");
        let page = server.request("GET /workloads/db", &[&cookie], "").await.text;
        assert!(page.contains("db may still be running on b"), "{page}");
    });
}

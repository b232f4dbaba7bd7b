//! The pages of a host without a quorum.

use super::*;

#[test]
fn only_the_silent_host_is_missing_and_it_may_still_run_the_workload() {
    let mut status = well("edge-a", "a");
    status.quorate = false;
    status.coordinator = None;
    status.view.truncate(1);
    status.hosts[1].state = "suspect".into();
    status.hosts[2].state = "joining".into();
    status.hosts[2].same_configuration = Some(true);
    status.workloads[0].busy_hosts.clear();
    status.workloads[0].possibly_running_on = vec!["b".to_owned()];
    palisade_testing::run_async(async {
        let server = Server::with(status).await;
        let login = server.log_in("viewer").await;
        let page = server.ask("GET /", &[&login], "").await.text;
        for words in ["a does not reach b.", "2 of 3 online", "may still be running on b"] {
            assert!(page.contains(words), "{words}: {page}");
        }
        assert!(!page.contains("b and c"), "{page}");
        let page = server.ask("GET /workloads/db", &[&login], "").await.text;
        assert!(page.contains("db may still be running on b"), "{page}");
    });
}

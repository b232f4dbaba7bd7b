//! Tests that each action is offered on the page that lists its subject, and that links to pages keep working.

use palisade_client::plans::PrintablePlan;
use palisade_client::status::{SiteState, SiteStatus};
use palisade_testing::run_async;

use super::*;

/// Starts a server for a cluster with the site `north`, the backup `db` and two plans.
async fn server_with_backup_and_plans() -> TestServer {
    let mut status = healthy_status("edge", "b");
    status.jobs = palisade_testing::sample_status().jobs;
    status.jobs[0].workload = Some("db".into());
    status.sites = vec![SiteStatus {
        name: "north".to_owned(),
        preferred: false,
        survives_partition: None,
        state: SiteState::Up,
    }];
    let server = TestServer::with_status(status).await;
    let plan = |name: &str| PrintablePlan {
        name: name.to_owned(),
        purpose: String::new(),
        steps: Vec::new(),
        asks_restore_time: false,
    };
    lock(&server.app.clusters).by_name.get_mut("edge").unwrap().notes.plans =
        vec![plan("tidy"), plan("restore-db")];
    server
}

/// Returns the `order` parameter of each link to a confirmation page.
fn offered_orders(page: &str) -> Vec<&str> {
    page.split("orders/new?order=").skip(1).map(|rest| between(rest, "", "\"")).collect()
}

#[test]
fn each_list_offers_the_actions_for_its_items() {
    run_async(async {
        let server = server_with_backup_and_plans().await;
        let operator = server.log_in("anna").await;
        let viewer = server.log_in("viewer").await;
        let cases: [(&str, &[&str]); 4] = [
            ("/", &["site-away+north", "disarm+", "notify-mute+"]),
            ("/backups", &["backup-run+db&amp;to=b", "backup-prove+db&amp;to=b", "plan-run+restore-db"]),
            (
                "/drills",
                &[
                    "drill-site+north",
                    "drill-site-cut+north",
                    "drill-host+a",
                    "drill-link+c",
                    "drill-workload+db",
                ],
            ),
            ("/plans", &["plan-run+tidy", "plan-run+restore-db"]),
        ];
        for (path, expected_orders) in cases {
            let page = server.request(&format!("GET {path}"), &[&operator], "").await.text;
            let offered = offered_orders(&page);
            for order in expected_orders {
                assert!(offered.contains(order), "{path} lacks {order}: {offered:?}");
                let request_line = format!("GET /orders/new?order={}", order.replace("&amp;", "&"));
                assert_eq!(server.request(&request_line, &[&operator], "").await.status, 200, "{order}");
            }

            let page = server.request(&format!("GET {path}"), &[&viewer], "").await.text;
            assert!(offered_orders(&page).is_empty() && !page.contains(">Actions<"), "{path}: {page}");
        }
    });
}

/// Operators bookmark these paths, so a release must not remove one, even if no tab links to it.
#[test]
fn released_paths_keep_working() {
    run_async(async {
        let host_server = server_with_backup_and_plans().await;
        let fleet_server = TestServer::start(ReportSource::Broker(tokio::sync::mpsc::channel(1).0)).await;
        fleet_server.add_report(healthy_status("edge", "b"));
        let paths =
            ["/", "/hosts/b", "/workloads/db", "/incidents", "/backups", "/drills", "/plans", "/orders"];
        for server in [&host_server, &fleet_server] {
            let cookie = server.log_in("anna").await;
            for path in paths {
                let response = server.request(&format!("GET {path}?cluster=edge"), &[&cookie], "").await;
                assert_eq!(response.status, 200, "{path}");
                let has_plans_tab = between(&response.text, "<nav", "</nav>").contains("Plans");
                assert_eq!(has_plans_tab, !server.app.source.is_fleet(), "{path}");
            }
        }

        let cookie = host_server.log_in("anna").await;
        assert_eq!(host_server.request("GET /plans/tidy", &[&cookie], "").await.status, 200);
        for (path, expected) in [
            ("/drills/7", "no report of this drill"),
            ("/incidents/7", "no record of this incident"),
            ("/orders/7", "no record of this action"),
        ] {
            let page = host_server.request(&format!("GET {path}"), &[&cookie], "").await.text;
            assert!(page.contains(expected), "{path}: {page}");
        }
    });
}

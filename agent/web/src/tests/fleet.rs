//! Tests the handling of broker messages, and the page that lists all clusters.

use std::time::SystemTime;

use palisade_broker::SessionHandler as _;
use palisade_os::sync::lock;
use palisade_testing::run_async;
use rumqttc::{Publish, QoS};
use serde_json::json;

use super::*;
use crate::report_source::broker::BrokerListener;
use crate::view::HealthState;

/// Returns the payload that a host would have published `age_s` seconds ago.
fn state_message(status: &Status, age_s: i64) -> String {
    let now_ms = i64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    let mut message = json!(status);
    message["agent"] = json!("running");
    message["time_ms"] = json!(now_ms - age_s * 1000);
    message.to_string()
}

fn publish(listener: &mut BrokerListener<'_>, cluster: &str, host: &str, payload: &str, retain: bool) {
    let topic = format!("palisade/{cluster}/host/{host}/state");
    listener.on_message(Publish { retain, ..Publish::new(topic, QoS::AtMostOnce, payload) });
}

#[test]
fn only_a_recent_report_on_its_own_topic_is_trusted() {
    let app =
        App::new(ReportSource::Agent("/nonexistent".into()), "/nonexistent".into(), "/nonexistent".as_ref());
    let mut listener = BrokerListener::new(&app, "/nonexistent".as_ref());
    let single_member_status =
        |cluster: &str| Status { view: vec!["a".to_owned()], ..healthy_status(cluster, "a") };
    let report = |cluster: &str, age_s| state_message(&single_member_status(cluster), age_s);
    let last_will = r#"{"schema":1,"agent":"gone"}"#.to_owned();
    for (cluster, messages, expected) in [
        ("retained", vec![(report("retained", 20), true)], Some(HealthState::Healthy)),
        ("retained-for-long", vec![(report("retained-for-long", 31), true)], Some(HealthState::Unknown)),
        ("clock-ahead", vec![(report("clock-ahead", -60), true)], Some(HealthState::Unknown)),
        (
            "live-with-a-wrong-clock",
            vec![(report("live-with-a-wrong-clock", 3600), false)],
            Some(HealthState::Healthy),
        ),
        (
            "last-will",
            vec![(report("last-will", 0), false), (last_will.clone(), false)],
            Some(HealthState::Unknown),
        ),
        ("only-a-last-will", vec![(last_will.clone(), true)], Some(HealthState::Unknown)),
        ("back", vec![(last_will, true), (report("back", 0), false)], Some(HealthState::Healthy)),
        ("removed", vec![(report("removed", 0), true), (String::new(), false)], None),
        ("in-the-name-of-another", vec![(report("retained", 0), false)], None),
        ("garbage", vec![("{".to_owned(), false), (r#"{"agent":"running"}"#.to_owned(), false)], None),
        ("<x>", vec![(report("<x>", 0), false)], None),
    ] {
        for (payload, retain) in messages {
            publish(&mut listener, cluster, "a", &payload, retain);
        }
        let state = lock(&app.clusters).view(Some(cluster), Instant::now()).ok().map(|view| view.state);
        assert_eq!(state, expected, "{cluster}");
    }
}

/// The server has to remember its clusters, because RabbitMQ sends no retained reports to a wildcard
/// subscription.
#[test]
fn a_silent_cluster_survives_a_restart_until_it_is_removed() {
    let dir = palisade_testing::TempDir::new();
    // Starts a new server and returns the cluster's initial state. The server then receives `payload`.
    let state_after_restart = |payload: Option<&str>| {
        let app = App::new(ReportSource::Agent("/nonexistent".into()), "/nonexistent".into(), dir.path());
        let mut listener = BrokerListener::new(&app, dir.path());
        let state = lock(&app.clusters).view(Some("edge"), Instant::now()).ok().map(|view| view.state);
        if let Some(payload) = payload {
            publish(&mut listener, "edge", "a", payload, false);
        }
        state
    };
    assert_eq!(state_after_restart(Some(&state_message(&healthy_status("edge", "a"), 0))), None);
    assert_eq!(state_after_restart(Some("")), Some(HealthState::Unknown));
    assert_eq!(state_after_restart(None), None);
}

#[test]
fn a_thousand_clusters_fit_on_a_small_page_with_the_worst_first() {
    run_async(async {
        let server = TestServer::start(ReportSource::Broker(tokio::sync::mpsc::channel(1).0)).await;
        let viewer = server.log_in("viewer").await;
        let mut listener = BrokerListener::new(&server.app, "/nonexistent".as_ref());
        for alarm_count in [0, 300, 1000] {
            for index in 0..1000 {
                let name = format!("customer-site-{index:04}");
                let mut status = Status { view: vec!["a".to_owned()], ..healthy_status(&name, "a") };
                if index < alarm_count {
                    status.alarms.push("a long sentence ".repeat(50));
                }
                if index == 777 {
                    status.workloads[0].busy_hosts.clear();
                }
                publish(&mut listener, &name, "a", &state_message(&status, 0), false);
            }
            let page = server.request("GET /", &[&viewer], "").await.text;
            assert!(page.len() < 200_000, "{alarm_count} alarms: {} bytes", page.len());
            assert_eq!(between(&page, "<title>", " ·"), "DOWN: 1 of 1000 clusters");
            assert_eq!(between(&page, "?cluster=", "\""), "customer-site-0777");
        }
        let found = server.request("GET /?name=SITE-012", &[&viewer], "").await.text;
        assert_eq!(found.matches("?cluster=").count(), 10);
    });
}

/// Also checks that the page says that new clusters are left out.
#[test]
fn known_clusters_are_still_updated_when_the_memory_budget_is_exhausted() {
    run_async(async {
        let server = TestServer::start(ReportSource::Broker(tokio::sync::mpsc::channel(1).0)).await;
        let viewer = server.log_in("viewer").await;
        let mut listener = BrokerListener::new(&server.app, "/nonexistent".as_ref());
        listener.max_bytes = 16 << 10;
        let single_member_status =
            |name: &str| Status { view: vec!["a".to_owned()], ..healthy_status(name, "a") };
        for name in (0..30).map(|index| format!("site-{index}")) {
            publish(&mut listener, &name, "a", &state_message(&single_member_status(&name), 0), false);
        }
        assert_eq!(
            between(&server.request("GET /", &[&viewer], "").await.text, "<title>", " ·"),
            "Some clusters are not shown"
        );
        let down = Status { quorate: false, ..single_member_status("site-0") };
        publish(&mut listener, "site-0", "a", &state_message(&down, 0), false);
        let page = server.request("GET /", &[&viewer], "").await.text;
        assert!(page.contains("<title>DOWN: 1 of") && page.contains("not shown"), "{page}");
        assert_eq!(json!(lock(&server.app.clusters).by_name["site-0"].reports["a"].status()), json!(down));
    });
}

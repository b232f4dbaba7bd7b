//! Tests which autostart settings keep a host from running a workload.

use super::*;
use crate::testing::{TempDir, run_async};

/// A missing unit cannot start by itself. An enabled unit can, even on a host where the workload is not
/// allowed.
#[test]
fn safe_9_enabled_or_unknown_autostart_blocks_a_start() {
    let not_installed = Autostart::NotInstalled { missing: "pay.service".to_owned() };
    assert_eq!(autostart_obstacle("pay", false, &not_installed), None);
    let alarm = autostart_obstacle("pay", true, &not_installed);
    assert!(
        matches!(&alarm, Some(AutostartObstacle::NotInstalled(reason)) if reason.contains("pay.service does not exist")),
        "{alarm:?}"
    );
    let on = Autostart::On { description: "pay.service is enabled".to_owned() };
    let unknown = Autostart::Unknown { reason: "no answer".to_owned() };
    for may_run_here in [false, true] {
        assert_eq!(autostart_obstacle("pay", may_run_here, &Autostart::Off), None);
        assert!(matches!(
            autostart_obstacle("pay", may_run_here, &on),
            Some(AutostartObstacle::MustNotStart(_))
        ));
        assert!(matches!(
            autostart_obstacle("pay", may_run_here, &unknown),
            Some(AutostartObstacle::MustNotStart(_))
        ));
    }
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_an_enabled_unit_is_reported_before_the_agent_starts() {
    let unit = "palisade-test-enabled.service";
    let dir = TempDir::new();
    let text = "[Service]\nExecStart=/bin/sleep 1000\n[Install]\nWantedBy=multi-user.target\n";
    std::fs::write(format!("/etc/systemd/system/{unit}"), text).unwrap();
    let text = format!(
        r#"
        cluster = {{ name = "x", keys = [ {{ id = 1, file = "/k" }} ] }}
        host = [ {{ id = 0, name = "a", machine = "4c4c4544-0051-3510-8052-b4c04f4d3130", links = ["10.77.1.1:7411"] }} ]
        workload = [ {{ id = 1, name = "db", hosts = ["a"], systemd = {{ unit = "{unit}" }} }} ]
        "#
    );
    let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
    for (verb, count) in [("enable", 1), ("disable", 0)] {
        let status = std::process::Command::new("systemctl").args([verb, unit]).status().unwrap();
        assert!(status.success());
        let readings = run_async(read_readiness(
            &cluster,
            cluster.hosts[0].id,
            WorkloadOptions::new(dir.path().to_owned()),
        ));
        let reasons: Vec<String> =
            readings.into_iter().filter_map(|reading| reading.must_not_start_reason).collect();
        assert_eq!(reasons.len(), count, "{reasons:?}");
        assert!(
            reasons
                .iter()
                .all(|reason| reason.starts_with("workload db could start outside the agent's control: ")),
            "{reasons:?}"
        );
    }
}

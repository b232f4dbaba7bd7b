//! The obstacles that autostart settings of workloads cause.

use super::*;
use crate::testing::{TempDir, run_async};

/// A missing unit cannot start. An enabled unit can, also on a host where the workload may not run.
#[test]
fn safe_9_what_is_not_installed_does_not_start_by_itself() {
    let absent = Autostart::NotInstalled { missing: "pay.service".to_owned() };
    assert_eq!(obstacle("pay", false, &absent), None);
    let alarm = obstacle("pay", true, &absent);
    assert!(
        matches!(&alarm, Some(AutostartObstacle::NotInstalled(why)) if why.contains("pay.service does not exist")),
        "{alarm:?}"
    );
    let on = Autostart::On { description: "pay.service is enabled".to_owned() };
    let unknown = Autostart::Unknown { reason: "no answer".to_owned() };
    for here in [false, true] {
        assert_eq!(obstacle("pay", here, &Autostart::Off), None);
        assert!(matches!(obstacle("pay", here, &on), Some(AutostartObstacle::MustNotStart(_))));
        assert!(matches!(obstacle("pay", here, &unknown), Some(AutostartObstacle::MustNotStart(_))));
    }
}

#[test]
#[ignore = "needs systemd as PID 1"]
fn on_systemd_an_enabled_unit_is_told_before_the_agent_starts() {
    let (unit, dir) = ("palisade-test-enabled.service", TempDir::new());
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
        let told = run_async(read_readiness(
            &cluster,
            cluster.hosts[0].id,
            WorkloadOptions::new(dir.path().to_owned()),
        ));
        let told: Vec<String> =
            told.into_iter().filter_map(|reading| reading.must_not_start_reason).collect();
        assert_eq!(told.len(), count, "{told:?}");
        assert!(told.iter().all(|why| why.starts_with("workload db would start by itself: ")), "{told:?}");
    }
}

//! Tests of the health checks and timeouts of workloads and their parts.

use super::*;
use crate::sample::{ProbeSample, ProbeVerdict};

/// Parses the valid configuration with `line` added to the workload `db`.
fn parse_with_line(line: &str) -> Result<Cluster, String> {
    let text = VALID_CONFIG.replacen("priority = 10\n", &format!("priority = 10\n{line}\n"), 1);
    Cluster::parse(&text, "f").map_err(|error| error.to_string())
}

#[test]
fn check_is_parsed_as_a_probe() {
    let parse_valid = |line: &str| parse_with_line(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    let cluster = parse_valid(
        "check = { http = \"http://10.0.0.50/ready\", every = \"2s\", timeout = \"1s\", after = 2 }",
    );
    let db = cluster.workload(WorkloadId(1)).unwrap();
    let [check] = db.checks().collect::<Vec<_>>()[..] else { panic!("one check") };
    let Probe { interval: every, timeout, failure_threshold: after, kind, .. } = check.probe;
    assert_eq!((*every, *timeout, *after, kind.name()), (Duration::secs(2), Duration::secs(1), 2, "http"));
    assert_eq!((check.first_part_to_restart, check.startup_grace), (0, Duration::secs(30)));
    // A redirect counts as healthy, and an error status does not.
    let http = |status| check.probe.grade_as_check(&ProbeSample::Http { status, took_us: 1 }).verdict;
    assert_eq!(
        [204, 301, 404, 503].map(http),
        [ProbeVerdict::Healthy, ProbeVerdict::Healthy, ProbeVerdict::Failed, ProbeVerdict::Failed]
    );
    // Adding a check changes neither the workload's resources nor the digest.
    assert!(db.starts_same_resources(valid_cluster().workload(WorkloadId(1)).unwrap()));
    assert_eq!(cluster.digest(), valid_cluster().digest());
    for line in [
        "check = { tcp = \"10.0.0.50:80\" }",
        "check = { command = [\"/usr/bin/curl\", \"https://db.lan\"] }",
    ] {
        let cluster = parse_valid(line);
        let check = cluster.workload(WorkloadId(1)).and_then(|db| db.checks().next()).unwrap().probe;
        assert_eq!(
            (check.interval, check.timeout, check.failure_threshold),
            (Duration::secs(10), Duration::secs(10), 3)
        );
    }
}

#[test]
fn parts_have_checks_of_their_own() {
    let text = VALID_CONFIG.replacen(
        "[workload.systemd]\nunit = \"dns.service\"\n",
        "start_timeout = \"5min\"\nparts = [\n\
        { systemd = \"db.service\" },\n\
        { systemd = \"web.service\", start_timeout = \"20s\", check = { tcp = \"127.0.0.1:80\" } },\n\
        { address = \"10.0.0.50/24\" },\n]\ncheck = { tcp = \"10.0.0.50:80\" }\n",
        1,
    );
    let cluster = Cluster::parse(&text, "f").unwrap_or_else(|error| panic!("{error}"));
    let checks = cluster
        .workload(WorkloadId(7))
        .unwrap()
        .checks()
        .map(|check| (check.first_part_to_restart, check.startup_grace));
    assert_eq!(checks.collect::<Vec<_>>(), [(0, Duration::secs(300)), (1, Duration::secs(20))]);
}

/// The short stop timeout applies only if the failed check identifies the hung service. Storage and address
/// parts that are listed before that service are not restarted.
#[test]
fn short_stop_timeout_applies_only_if_the_hung_part_is_known() {
    let check = "check = { tcp = \"127.0.0.1:80\" }";
    let mount = "{ ocf = \"heartbeat:Filesystem\" }";
    let address = "{ address = \"10.0.0.50/24\" }";
    let db = "{ systemd = \"db.service\" }";
    let web = "{ systemd = \"web.service\" }";
    let web_with_check = format!("{{ systemd = \"web.service\", {check} }}");
    for (parts, extra, first_restarted, stop_timeout_ms) in [
        (vec![mount, address, web], check.to_owned(), 2, Some(10_000)),
        (vec![mount, web], format!("{check}\nstop_timeout = \"5min\""), 1, None),
        (vec![mount, db, web], check.to_owned(), 1, None),
        (vec![db, &web_with_check], String::new(), 1, Some(10_000)),
        (vec![&web_with_check, db], check.to_owned(), 0, None),
        (vec![mount, address], check.to_owned(), 0, None),
    ] {
        let workload = format!("parts = [{}]\n{extra}\n", parts.join(", "));
        let text = VALID_CONFIG.replacen("[workload.systemd]\nunit = \"dns.service\"\n", &workload, 1);
        let cluster = Cluster::parse(&text, "f").unwrap_or_else(|error| panic!("{error}"));
        let dns = cluster.workload(WorkloadId(7)).unwrap();
        let actual = (
            dns.checks().next().unwrap().first_part_to_restart,
            dns.hung_stop_timeout(first_restarted).map(|timeout| timeout.0),
        );
        assert_eq!(actual, (first_restarted, stop_timeout_ms), "{workload}");
    }
}

#[test]
fn hung_vm_gets_a_shorter_default_stop_timeout() {
    let parse = |workload: &str| {
        let text = VALID_CONFIG.replacen(
            "[workload.systemd]\nunit = \"dns.service\"\n",
            &format!("{workload}\n"),
            1,
        );
        Cluster::parse(&text, "f").unwrap_or_else(|error| panic!("{error}"))
    };
    for (workload, stop_s, hung_s) in [
        ("libvirt = { domain = \"win\" }", 300, Some(60)),
        ("libvirt = { domain = \"win\" }\nstop_timeout = \"5min\"", 300, None),
        ("parts = [{ libvirt = { domain = \"win\" }, stop_timeout = \"20s\" }]", 20, None),
    ] {
        let cluster = parse(workload);
        let win = cluster.workload(WorkloadId(7)).unwrap();
        let expected = (Some(Duration::secs(stop_s)), hung_s.map(Duration::secs));
        assert_eq!((win.parts[0].stop_timeout, win.hung_stop_timeout(0)), expected, "{workload}");
        assert_eq!(cluster.digest(), valid_cluster().digest(), "hosts with another default form one cluster");
    }
}

#[test]
fn invalid_checks_are_rejected() {
    for (line, expected) in [
        ("check = \"http://10.0.0.50\"", "`check` must be a table"),
        ("check = { every = \"2s\" }", "`check` needs exactly one of `tcp`, `http`, `postgres`, `command`"),
        ("check = { tcp = \"10.0.0.50:80\", http = \"http://10.0.0.50\" }", "`check` needs exactly one of"),
        ("check = { http = \"https://10.0.0.500\" }", "`https://10.0.0.500` is not a valid URL"),
        ("check = { tcp = \"10.0.0.50\" }", "`10.0.0.50` is not a valid"),
        ("check = { tcp = \"10.0.0.50:80\", evry = \"2s\" }", "did you mean `every`?"),
        (
            "check = { tcp = \"10.0.0.50:80\", on_failure = \"drain\" }",
            "`on_failure` is not a valid setting here",
        ),
        (
            "check = { tcp = \"10.0.0.50:80\", every = \"2s\", timeout = \"3s\" }",
            "is longer than its `every` (2 s)",
        ),
    ] {
        let error = parse_with_line(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn a_standby_timeout_is_optional_and_at_least_ten_seconds() {
    let timeout = |setting: &str| {
        let workload = "[[workload]]\nid = 99\nname = \"shop\"\nhosts = [\"a\", \"b\"]";
        let text = format!("{VALID_CONFIG}\n{workload}\npostgres = {{ cluster = \"15/main\"{setting} }}\n");
        let cluster = Cluster::parse(&text, "f").map_err(|error| error.to_string())?;
        let kind = &cluster.workload(WorkloadId(99)).unwrap().parts[0].kind;
        let crate::PartKind::Postgres(postgres) = kind else { panic!("{kind:?}") };
        Ok::<_, String>(postgres.standby_timeout)
    };
    assert_eq!(timeout(""), Ok(None));
    assert_eq!(timeout(", standby_timeout = \"10s\""), Ok(Some(Duration::secs(10))));
    assert!(timeout(", standby_timeout = \"9s\"").unwrap_err().contains("write at least \"10s\""));
}

#[test]
fn hang_timeout_is_at_least_five_seconds() {
    let timeout = |setting: &str| {
        let workload = "[[workload]]\nid = 99\nname = \"shop\"\nhosts = [\"a\", \"b\"]";
        let text = format!("{VALID_CONFIG}\n{workload}\npostgres = {{ cluster = \"15/main\"{setting} }}\n");
        let cluster = Cluster::parse(&text, "f").map_err(|error| error.to_string())?;
        let kind = &cluster.workload(WorkloadId(99)).unwrap().parts[0].kind;
        let crate::PartKind::Postgres(postgres) = kind else { panic!("{kind:?}") };
        Ok::<_, String>(postgres.hang_timeout)
    };
    assert_eq!(timeout(""), Ok(Duration::secs(10)));
    assert_eq!(timeout(", hang_timeout = \"5s\""), Ok(Duration::secs(5)));
    assert!(timeout(", hang_timeout = \"4999ms\"").unwrap_err().contains("write at least \"5s\""));
}

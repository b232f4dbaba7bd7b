//! Tests of `[[probe]]`: the default probes, the parsed settings, and the error messages.
//!
//! Several tests check the digest, the hash of the safety-relevant settings. Hosts only form a cluster if
//! their digests are equal.

use super::*;

fn parse(settings: &str) -> Result<Cluster, String> {
    Cluster::parse(&format!("{VALID_CONFIG}{settings}"), "cluster.toml").map_err(|error| error.to_string())
}

fn probe(settings: &str) -> String {
    format!("[[probe]]\nname = \"x\"\n{settings}\n")
}

#[test]
fn every_host_has_the_default_probes() {
    let cluster = parse("").unwrap();
    let actual: Vec<_> = cluster
        .probes
        .iter()
        .map(|probe| (probe.name.as_str(), probe.level, probe.on_failure, probe.interval, probe.timeout))
        .collect();
    let drain = FailurePolicy::Drain;
    let report = FailurePolicy::Report;
    let ten_seconds = Duration::secs(10);
    let thirty_seconds = Duration::secs(30);
    let storages =
        cluster.storages.iter().map(|storage| format!("storage-{}", storage.name)).collect::<Vec<_>>();
    let mut expected: Vec<_> = storages
        .iter()
        .map(|name| (name.as_str(), ProbeLevel::Readiness, drain, thirty_seconds, ten_seconds))
        .collect();
    expected.push(("capacity", ProbeLevel::Capacity, report, Duration::secs(60), ten_seconds));
    expected.push(("clock", ProbeLevel::Cluster, report, Duration::secs(300), ten_seconds));
    expected.push(("fit", ProbeLevel::Capacity, report, Duration::secs(60), ten_seconds));
    let cluster_probes = ["quorum", "fence-paths", "witness", "configuration"];
    expected.extend(
        cluster_probes.map(|name| (name, ProbeLevel::Cluster, report, Duration::secs(300), ten_seconds)),
    );
    assert_eq!(actual, expected);
    assert!(cluster.probes.iter().all(|probe| cluster.hosts.iter().all(|host| probe.runs_on(host.id))));
    assert_eq!(cluster.probes[0].max_time_to_verdict(), Duration::secs(100));
}

#[test]
fn probe_settings_override_the_defaults_of_its_level() {
    let health = "[health]\nafter = 5\nback = 2\nl2 = \"1s\"\non_l2 = \"report\"\n";
    let cluster = parse(&format!("{health}{}", probe("kind = \"tcp\"\naddress = \"10.0.0.1:80\""))).unwrap();
    let parsed = &cluster.probes[0];
    assert_eq!(
        (parsed.failure_threshold, parsed.recovery_threshold, parsed.interval, parsed.timeout),
        (5, 2, Duration::secs(1), Duration::secs(1))
    );
    assert_eq!(
        (parsed.on_failure, parsed.level, parsed.slow_threshold),
        (FailurePolicy::Report, ProbeLevel::Readiness, None)
    );
    let custom = "kind = \"tcp\"\naddress = \"10.0.0.1:80\"\nlevel = \"l1\"\non = [\"b\"]\nevery = \"2s\"\ntimeout = \"500ms\"\n\
               slow = \"100ms\"\nafter = 1\nback = 7\non_failure = \"fence\"";
    let cluster = parse(&format!("{health}{}", probe(custom))).unwrap();
    let parsed = &cluster.probes[0];
    assert_eq!(
        (parsed.failure_threshold, parsed.recovery_threshold, parsed.interval, parsed.timeout),
        (1, 7, Duration::secs(2), Duration::ms(500))
    );
    assert_eq!(
        (parsed.on_failure, parsed.level, parsed.slow_threshold),
        (FailurePolicy::SelfFence, ProbeLevel::Liveness, Some(Duration::ms(100)))
    );
    let on: Vec<bool> = cluster.hosts.iter().map(|host| parsed.runs_on(host.id)).collect();
    assert_eq!(on, [false, true, false]);
}

/// Hosts must agree on the probes that can drain or fence a host. A probe that only reports may differ
/// between hosts.
#[test]
fn report_only_probes_do_not_change_the_digest() {
    let digest = |settings: &str| parse(settings).unwrap().digest();
    let gateway_probe =
        |settings: &str| probe(&format!("kind = \"gateway\"\naddress = \"10.0.0.1\"\n{settings}"));
    let without_probe = digest("");
    assert_eq!(digest(&gateway_probe("on_failure = \"report\"")), without_probe);
    let digests = [
        digest(&gateway_probe("")),
        digest(&gateway_probe("on_failure = \"fence\"")),
        digest(&gateway_probe("every = \"9s\"\ntimeout = \"5s\"")),
        digest(&gateway_probe("on = [\"a\"]")),
        digest(&gateway_probe("").replace("10.0.0.1", "10.0.0.2")),
        digest("[health]\nafter = 4\n"),
        without_probe,
    ];
    for (index, digest) in digests.iter().enumerate() {
        assert!(!digests[index + 1..].contains(digest), "{index}");
    }
}

/// The digest of these probes must never change, because hosts with different releases have to form one
/// cluster.
#[test]
fn digest_of_each_probe_kind_is_stable() {
    let kinds = [
        "kind = \"process\"\nprocess = \"libvirtd\"",
        "kind = \"unit\"\nunit = \"nfs.service\"\nlevel = \"l2\"",
        "kind = \"tcp\"\naddress = \"[fd00::1]:80\"\nslow = \"1s\"",
        "kind = \"http\"\nurl = \"http://10.0.0.1/x?y=1\"",
        "kind = \"command\"\ncommand = [\"/bin/test\", \"a\\\"b\"]",
        "kind = \"storage\"\nstorage = \"images\"",
        "kind = \"storage\"\npath = \"/srv\"",
        "kind = \"gateway\"\naddress = \"10.0.0.1\"",
        "kind = \"libvirt\"\nuri = \"qemu:///system\"",
        "kind = \"capacity\"\ndisk = 70\ndisks = [\"/srv\", \"/\"]\non_failure = \"drain\"",
        "kind = \"clock\"\nwithin = \"50ms\"\non_failure = \"fence\"",
        "kind = \"bmc\"",
    ];
    let all =
        kinds.iter().enumerate().map(|(index, kind)| format!("[[probe]]\nname = \"p{index}\"\n{kind}\n"));
    let text = format!("[health]\non_l1 = \"drain\"\n{}", all.collect::<String>());
    assert_eq!(parse(&text).unwrap().digest(), [19, 155, 23, 3, 241, 153, 220, 115]);
}

/// Probes with the same `cause` announce their failures under one id, so that a host can recognise a fault
/// that also affects other hosts. This includes probes that only report.
#[test]
fn probes_with_one_cause_share_an_announced_id() {
    let array_probe = |on: &str, settings: &str| {
        format!(
            "[[probe]]\nname = \"array-{on}\"\nkind = \"tcp\"\naddress = \"10.0.0.1:3260\"\non = [\"{on}\"]\n{settings}\n"
        )
    };
    let cause = "cause = \"array\"";
    let cause_and_report = "cause = \"array\"\non_failure = \"report\"";
    let cluster = parse(&format!(
        "{}{}{}",
        array_probe("a", cause),
        array_probe("b", cause_and_report),
        array_probe("c", "")
    ))
    .unwrap();
    let actual: Vec<_> =
        cluster.probes.iter().take(3).map(|probe| (probe.announced_id, probe.is_announced())).collect();
    let array = (ProbeId::from_name("array"), true);
    assert_eq!(actual, [array, array, (ProbeId::from_name("array-c"), true)]);
    assert!(!cluster.warnings().iter().any(|warning| warning.contains("cause")));
    let digests = [
        format!("{}{}", array_probe("a", cause), array_probe("b", cause)),
        format!("{}{}", array_probe("a", cause), array_probe("b", cause_and_report)),
        format!("{}{}", array_probe("a", cause), array_probe("b", "cause = \"rack\"")),
        format!("{}{}", array_probe("a", cause), array_probe("b", "")),
        format!("{}{}", array_probe("a", ""), array_probe("b", "")),
    ]
    .map(|text| parse(&text).unwrap().digest());
    for (index, digest) in digests.iter().enumerate() {
        assert!(!digests[index + 1..].contains(digest), "{index}");
    }
    let misspelt =
        parse(&format!("{}{}", array_probe("a", cause), array_probe("b", "cause = \"aray\""))).unwrap();
    let has_warning = |cause: &str| misspelt.warnings().iter().any(|warning| warning.contains(cause));
    assert!(
        has_warning("`array-b` is the only probe with the cause `aray`")
            && has_warning("`array-a` is the only probe with the cause `array`")
    );
}

/// The test compares the text that the parsed settings contribute to the digest.
#[test]
fn settings_of_each_kind_are_parsed() {
    for (written, kind) in [
        ("process\"\nprocess = \"libvirtd\"", r#"Process { name: "libvirtd" }"#),
        ("unit\"\nunit = \"nfs.service\"", r#"Unit { unit: "nfs.service" }"#),
        ("tcp\"\naddress = \"[fd00::1]:80\"", "Tcp { address: [fd00::1]:80 }"),
        (
            "http\"\nurl = \"http://127.0.0.1:8080/healthz?deep=1\"",
            r#"Http(HttpProbe { address: 127.0.0.1:8080, path: "/healthz?deep=1" })"#,
        ),
        ("http\"\nurl = \"http://[fd00::1]\"", r#"Http(HttpProbe { address: [fd00::1]:80, path: "/" })"#),
        ("command\"\ncommand = [\"/bin/true\", \"x\"]", r#"Command { command: ["/bin/true", "x"] }"#),
        ("storage\"\npath = \"/srv\"", r#"Storage { storage: None, path: "/srv" }"#),
        ("gateway\"\naddress = \"fd00::1\"", "Gateway { address: fd00::1 }"),
        ("libvirt\"\nuri = \"qemu:///system\"", r#"Libvirt { uri: "qemu:///system" }"#),
        (
            "upsc\"\nups = \"ups@localhost\"\nruntime = \"5min\"",
            r#"Upsc { ups: "ups@localhost", charge: None, runtime: Some(Duration(300000)) }"#,
        ),
        ("quorum\"\nevery = \"1s\"", "Quorum"),
        ("bmc\"", "Bmc { expected: true }"),
        ("fence-paths\"", "FencePaths"),
        ("clock\"\nwithin = \"50ms\"", "Clock { within: Duration(50) }"),
        (
            "capacity\"\nmemory = 80\ndisk = 70\ndisk_full = 95\npressure = 20\ndisks = [\"/srv\"]",
            r#"Capacity(CapacityLimits { memory: 800, pressure: 200, disk: 700, disk_full: 950, disks: ["/srv"] })"#,
        ),
    ] {
        let cluster = parse(&probe(&format!("kind = \"{written}"))).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(cluster.probes[0].kind.digest_text(), kind);
    }
    let custom = parse(&probe("kind = \"capacity\"")).unwrap();
    // A configured probe replaces the default probe of the same kind.
    assert!(!custom.probes.iter().any(|probe| probe.name == "capacity"));
}

/// Each example in the reference must be valid. The test also sets each setting to a table, which must be
/// rejected. This proves that the setting is not ignored.
#[test]
fn reference_examples_of_each_kind_are_valid() {
    for kind in crate::probe::KINDS {
        for setting in kind.settings {
            let others =
                kind.settings.iter().filter(|other| other.default.is_none() && other.name != setting.name);
            let others: String =
                others.map(|other| format!("{} = {}\n", other.name, other.example)).collect();
            let parse_with = |value| {
                let probe =
                    probe(&format!("kind = \"{}\"\n{others}{} = {value}", kind.names[0], setting.name));
                parse(&format!("{}{probe}", backups::BACKUP))
            };
            assert_eq!(parse_with(setting.example).err(), None);
            assert!(parse_with("{ a = 1 }").is_err(), "{} reads no `{}`", kind.names[0], setting.name);
        }
    }
}

/// In the first release, a failed BMC probe drained the host by default. The default is now to report, but
/// the digest must stay the same so that both releases can form one cluster.
#[test]
fn bmc_probe_defaults_to_report_without_changing_the_digest() {
    let with_bmc_probe = |settings: &str| parse(&probe(&format!("kind = \"bmc\"{settings}"))).unwrap();
    let by_default = with_bmc_probe("");
    let drains = with_bmc_probe("\non_failure = \"drain\"");
    assert_eq!(
        [&by_default, &drains].map(|cluster| cluster.probes[0].on_failure),
        [FailurePolicy::Report, FailurePolicy::Drain]
    );
    assert_eq!(by_default.digest(), drains.digest());
    assert_ne!(by_default.digest(), with_bmc_probe("\non_failure = \"report\"").digest());
}

#[test]
fn invalid_probe_settings_are_rejected() {
    let tcp = "kind = \"tcp\"\naddress = \"10.0.0.1:80\"";
    for (text, message) in [
        (probe("kind = \"ping\""), "`ping` is not a valid kind of probe"),
        (probe("kind = \"tcp\""), "probe `x`: a probe of kind `tcp` needs `address`"),
        (probe("kind = \"tcp\"\naddress = \"gw:80\""), "`gw:80` is not a valid address"),
        (
            probe("kind = \"tcp\"\naddress = \"10.0.0.1:80\"\nunit = \"x.service\""),
            "`unit` cannot be used with a probe of kind `tcp`",
        ),
        (probe("kind = \"process\"\nprocess = \"a-name-that-is-too-long\""), "is not a valid process name"),
        (probe("kind = \"http\"\nurl = \"ftp://10.0.0.1/\""), "is not a valid URL for a probe"),
        (probe("kind = \"http\"\nurl = \"http://u:p@10.0.0.1/\""), "is not a valid URL for a probe"),
        (probe("kind = \"http\"\nurl = \"http://10.0.0.1/a b\""), "is not a valid URL for a probe"),
        (probe("kind = \"command\""), "probe `x`: a probe of kind `command` needs `command`"),
        (probe("kind = \"command\"\ncommand = [\"true\"]"), "`true` is not an absolute path"),
        (
            probe("kind = \"storage\""),
            "probe `x`: a probe of kind `storage` needs exactly one of `storage` and `path`",
        ),
        (probe("kind = \"storage\"\nstorage = \"none\""), "there is no storage `none`"),
        (probe("kind = \"storage\"\nstorage = \"images\"\non = [\"a\"]"), "probe `x` must run on all hosts"),
        (probe("kind = \"gateway\"\naddress = \"gw\""), "`gw` is not a valid address"),
        (probe("kind = \"upsc\"\nups = \"-l\""), "`-l` is not a valid UPS name"),
        (
            probe("kind = \"libvirt\"\nuri = \"qemu+ssh://root@b/system\""),
            "is not a valid URI of a local libvirt",
        ),
        (probe(&format!("{tcp}\nlevel = \"l5\"")), "`l5` is not a valid level"),
        (probe(&format!("{tcp}\non_failure = \"shoot\"")), "`shoot` is not a valid policy"),
        (probe(&format!("{tcp}\non = [\"z\"]")), "there is no host `z`"),
        (probe(&format!("{tcp}\nevery = \"50ms\"")), "50 ms is too short an interval for a probe"),
        (
            probe(&format!("{tcp}\nevery = \"1s\"\ntimeout = \"2s\"")),
            "the `timeout` of probe `x` (2 s) is longer than its `every` (1 s)",
        ),
        (
            probe(&format!("{tcp}\ntimeout = \"1s\"\nslow = \"1s\"")),
            "the `slow` of probe `x` is not shorter than its `timeout`",
        ),
        (probe(&format!("{tcp}\nafter = 0")), "after 0 is out of range"),
        (probe(&format!("{tcp}\n{}", probe(tcp))), "probe `x` is already used in line"),
        (
            probe("kind = \"witness\"\non_failure = \"drain\""),
            "probe `x`: the `on_failure` of a probe that checks the cluster can only be \"report\"",
        ),
        (
            probe("kind = \"fit\"\naddress = \"10.0.0.1:1\""),
            "`address` cannot be used with a probe of kind `fit`",
        ),
        (probe(&format!("{tcp}\ncause = \"an array\"")), "`an array` is not a valid cause name"),
        (probe(&format!("{tcp}\ncause = \"{}\"", "a".repeat(65))), "is not a valid cause name"),
        (probe(&format!("{tcp}\ncause = \"x\"")), "cannot be `x`, because it is the name of a probe"),
        (probe(&format!("{tcp}\ncause = \"clock\"")), "cannot be `clock`, because it is the name of a probe"),
        (
            probe("kind = \"quorum\"\ncause = \"array\""),
            "probe `x`: a probe that checks the cluster cannot have a `cause`",
        ),
        ("[health]\nl1 = \"10ms\"\n".to_owned(), "10 ms is too short an interval for a probe"),
        ("[health]\non_l4 = \"reboot\"\n".to_owned(), "`reboot` is not a valid policy"),
        (
            format!("[[probe]]\nname = \"clock\"\n{tcp}\n"),
            "probe `clock` has the same name as a built-in probe, or a name with the same hash",
        ),
    ] {
        let error_text = parse(&text).expect_err(&text);
        assert!(error_text.contains(message), "{text}\n{error_text}");
    }
}

/// A problem of the whole cluster must not move workloads, whatever `[health]` says. There are no default
/// probes for features that are not configured.
#[test]
fn cluster_probes_only_report() {
    let cluster = parse("[health]\non_l3 = \"drain\"\non_l4 = \"fence\"\n").unwrap();
    let cluster_probes: Vec<_> =
        cluster.probes.iter().filter(|probe| matches!(&probe.kind, ProbeKind::ClusterProbe(_))).collect();
    assert_eq!(cluster_probes.len(), ClusterProbe::ALL.len());
    assert!(cluster_probes.iter().all(|probe| probe.on_failure == FailurePolicy::Report));
    let custom = parse(&probe("kind = \"quorum\"\nevery = \"1s\"")).unwrap();
    let is_quorum = |probe: &&Probe| probe.kind == ProbeKind::ClusterProbe(ClusterProbe::QuorumMargin);
    let quorum: Vec<&str> = custom.probes.iter().filter(is_quorum).map(|probe| probe.name.as_str()).collect();
    assert_eq!(quorum, ["x"], "in place of the one that every host has");
    let minimal = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
        [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
        [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n";
    let minimal = Cluster::parse(minimal, "t").unwrap();
    let names: Vec<&str> = minimal.probes.iter().map(|probe| probe.name.as_str()).collect();
    assert_eq!(names, ["capacity", "clock", "quorum", "configuration"]);
}

/// A memory size needs a unit, and is `None` if the setting is absent.
#[test]
fn memory_sizes_are_parsed_and_validated() {
    let parse_with = |host: &str, workload: &str| {
        let text = VALID_CONFIG
            .replacen("links = [\"10.77.1.1:7411\"]", &format!("links = [\"10.77.1.1:7411\"]\n{host}"), 1)
            .replacen("[[workload]]", &format!("[[workload]]\n{workload}"), 1);
        Cluster::parse(&text, "cluster.toml").map_err(|error| error.to_string())
    };
    let cluster = parse_with("memory = \"64GiB\"", "memory = \"512MiB\"").unwrap();
    assert_eq!(
        (cluster.hosts[0].workload_memory_bytes, cluster.hosts[1].workload_memory_bytes),
        (Some(64 << 30), None)
    );
    assert_eq!(
        cluster.workloads.iter().filter_map(|workload| workload.memory_bytes).collect::<Vec<_>>(),
        [512 << 20]
    );
    assert!(parse_with("memory = \"64\"", "").unwrap_err().contains("`64` is not a valid size"));
    assert!(parse_with("", "memory = \"1KiB\"").unwrap_err().contains("`1KiB` is out of range"));
}

/// Probe ids are sent in heartbeats, so they must never change.
#[test]
fn probe_ids_are_stable() {
    assert_eq!(ProbeId::from_name("gateway"), ProbeId(0x4ea5_ee68));
}

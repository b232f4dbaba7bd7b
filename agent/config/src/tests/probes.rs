//! Probes: what a file gives, and every mistake with its message.

use super::*;

fn parse(more: &str) -> Result<Cluster, String> {
    Cluster::parse(&format!("{SOUND}{more}"), "cluster.toml").map_err(|error| error.to_string())
}

fn probe(more: &str) -> String {
    format!("[[probe]]\nname = \"x\"\n{more}\n")
}

#[test]
fn what_every_host_looks_at() {
    let cluster = parse("").unwrap();
    let told: Vec<_> = cluster
        .probes
        .iter()
        .map(|probe| (probe.name.as_str(), probe.level, probe.on_failure, probe.interval, probe.timeout))
        .collect();
    let (drain, report) = (FailurePolicy::Drain, FailurePolicy::Report);
    let (ten, thirty) = (Duration::secs(10), Duration::secs(30));
    let storages =
        cluster.storages.iter().map(|storage| format!("storage-{}", storage.name)).collect::<Vec<_>>();
    let mut expected: Vec<_> =
        storages.iter().map(|name| (name.as_str(), ProbeLevel::Readiness, drain, thirty, ten)).collect();
    expected.push(("capacity", ProbeLevel::Capacity, report, Duration::secs(60), ten));
    expected.push(("clock", ProbeLevel::Cluster, report, Duration::secs(300), ten));
    expected.push(("fit", ProbeLevel::Capacity, report, Duration::secs(60), ten));
    let of_cluster = ["quorum", "fence-paths", "witness", "configuration"];
    expected.extend(of_cluster.map(|name| (name, ProbeLevel::Cluster, report, Duration::secs(300), ten)));
    assert_eq!(told, expected);
    assert!(cluster.probes.iter().all(|probe| cluster.hosts.iter().all(|host| probe.runs_on(host.id))));
    assert_eq!(cluster.probes[0].max_time_to_verdict(), Duration::secs(100));
}

#[test]
fn a_probe_says_what_differs_from_its_level() {
    let health = "[health]\nafter = 5\nback = 2\nl2 = \"1s\"\non_l2 = \"report\"\n";
    let cluster = parse(&format!("{health}{}", probe("kind = \"tcp\"\naddress = \"10.0.0.1:80\""))).unwrap();
    let x = &cluster.probes[0];
    assert_eq!(
        (x.failure_threshold, x.recovery_threshold, x.interval, x.timeout),
        (5, 2, Duration::secs(1), Duration::secs(1))
    );
    assert_eq!(
        (x.on_failure, x.level, x.slow_threshold),
        (FailurePolicy::Report, ProbeLevel::Readiness, None)
    );
    let own = "kind = \"tcp\"\naddress = \"10.0.0.1:80\"\nlevel = \"l1\"\non = [\"b\"]\nevery = \"2s\"\ntimeout = \"500ms\"\n\
               slow = \"100ms\"\nafter = 1\nback = 7\non_failure = \"fence\"";
    let cluster = parse(&format!("{health}{}", probe(own))).unwrap();
    let x = &cluster.probes[0];
    assert_eq!(
        (x.failure_threshold, x.recovery_threshold, x.interval, x.timeout),
        (1, 7, Duration::secs(2), Duration::ms(500))
    );
    assert_eq!(
        (x.on_failure, x.level, x.slow_threshold),
        (FailurePolicy::SelfFence, ProbeLevel::Liveness, Some(Duration::ms(100)))
    );
    let on: Vec<bool> = cluster.hosts.iter().map(|host| x.runs_on(host.id)).collect();
    assert_eq!(on, [false, true, false]);
}

/// Hosts that look at other things, or draw other conclusions, say so: they do not vouch for one another. What leads to nothing, and
/// what every host has anyway, is nobody's business.
#[test]
fn what_leads_to_something_is_in_the_digest() {
    let digest = |more: &str| parse(more).unwrap().digest();
    let gate = |more: &str| probe(&format!("kind = \"gateway\"\naddress = \"10.0.0.1\"\n{more}"));
    let plain = digest("");
    assert_eq!(digest(&gate("on_failure = \"report\"")), plain);
    let acting = [
        digest(&gate("")),
        digest(&gate("on_failure = \"fence\"")),
        digest(&gate("every = \"9s\"\ntimeout = \"5s\"")),
        digest(&gate("on = [\"a\"]")),
        digest(&gate("").replace("10.0.0.1", "10.0.0.2")),
        digest("[health]\nafter = 4\n"),
        plain,
    ];
    for (at, one) in acting.iter().enumerate() {
        assert!(!acting[at + 1..].contains(one), "{at}");
    }
}

/// Golden: hosts of several releases are one cluster, and each kind of probe is in the digest with all of its settings.
#[test]
fn every_kind_keeps_its_digest() {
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
    let all = kinds.iter().enumerate().map(|(at, kind)| format!("[[probe]]\nname = \"p{at}\"\n{kind}\n"));
    let text = format!("[health]\non_l1 = \"drain\"\n{}", all.collect::<String>());
    assert_eq!(parse(&text).unwrap().digest(), [19, 155, 23, 3, 241, 153, 220, 115]);
}

/// One thing by several addresses: whoever counts the others' failures has to know which belong together, also of those that report
/// alone.
#[test]
fn probes_of_one_cause_are_told_as_one() {
    let of = |on: &str, more: &str| {
        format!(
            "[[probe]]\nname = \"array-{on}\"\nkind = \"tcp\"\naddress = \"10.0.0.1:3260\"\non = [\"{on}\"]\n{more}\n"
        )
    };
    let (cause, reports) = ("cause = \"array\"", "cause = \"array\"\non_failure = \"report\"");
    let cluster = parse(&format!("{}{}{}", of("a", cause), of("b", reports), of("c", ""))).unwrap();
    let told: Vec<_> =
        cluster.probes.iter().take(3).map(|probe| (probe.announced_id, probe.is_announced())).collect();
    let array = (ProbeId::from_name("array"), true);
    assert_eq!(told, [array, array, (ProbeId::from_name("array-c"), true)]);
    assert!(!cluster.warnings().iter().any(|warning| warning.contains("cause")));
    let digests = [
        format!("{}{}", of("a", cause), of("b", cause)),
        format!("{}{}", of("a", cause), of("b", reports)),
        format!("{}{}", of("a", cause), of("b", "cause = \"rack\"")),
        format!("{}{}", of("a", cause), of("b", "")),
        format!("{}{}", of("a", ""), of("b", "")),
    ]
    .map(|text| parse(&text).unwrap().digest());
    for (at, one) in digests.iter().enumerate() {
        assert!(!digests[at + 1..].contains(one), "{at}");
    }
    let misspelt = parse(&format!("{}{}", of("a", cause), of("b", "cause = \"aray\""))).unwrap();
    let warned = |cause: &str| misspelt.warnings().iter().any(|warning| warning.contains(cause));
    assert!(
        warned("`array-b` is the only probe with the cause `aray`")
            && warned("`array-a` is the only probe with the cause `array`")
    );
}

/// In the words that the digest has of it.
#[test]
fn each_kind_is_read() {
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
    let own = parse(&probe("kind = \"capacity\"")).unwrap();
    // In place of the one that every host has.
    assert!(!own.probes.iter().any(|probe| probe.name == "capacity"));
}

/// Each kind takes the examples of the reference and reads all of its settings: a table is the value of none.
#[test]
fn the_examples_of_each_kind_can_be_written() {
    for kind in crate::probe::KINDS {
        for setting in kind.settings {
            let others =
                kind.settings.iter().filter(|other| other.default.is_none() && other.name != setting.name);
            let others: String =
                others.map(|other| format!("{} = {}\n", other.name, other.example)).collect();
            let with = |value| {
                let probe =
                    probe(&format!("kind = \"{}\"\n{others}{} = {value}", kind.names[0], setting.name));
                parse(&format!("{}{probe}", backups::BACKUP))
            };
            assert_eq!(with(setting.example).err(), None);
            assert!(with("{ a = 1 }").is_err(), "{} reads no `{}`", kind.names[0], setting.name);
        }
    }
}

/// The first release drained a host for its own BMC. Hosts of both releases are one cluster, so the digest stays.
#[test]
fn a_probe_of_the_bmc_reports_and_keeps_its_digest() {
    let of = |more: &str| parse(&probe(&format!("kind = \"bmc\"{more}"))).unwrap();
    let (silent, drains) = (of(""), of("\non_failure = \"drain\""));
    assert_eq!(
        [&silent, &drains].map(|cluster| cluster.probes[0].on_failure),
        [FailurePolicy::Report, FailurePolicy::Drain]
    );
    assert_eq!(silent.digest(), drains.digest());
    assert_ne!(silent.digest(), of("\non_failure = \"report\"").digest());
}

#[test]
fn each_mistake_is_named() {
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
        let said = parse(&text).expect_err(&text);
        assert!(said.contains(message), "{text}\n{said}");
    }
}

/// A problem of the whole cluster moves no workload, whatever the level is set to. Nothing is asked about parts that are not configured.
#[test]
fn questions_about_the_cluster_lead_to_reports() {
    let cluster = parse("[health]\non_l3 = \"drain\"\non_l4 = \"fence\"\n").unwrap();
    let asked: Vec<_> =
        cluster.probes.iter().filter(|probe| matches!(&probe.kind, ProbeKind::ClusterProbe(_))).collect();
    assert_eq!(asked.len(), ClusterProbe::ALL.len());
    assert!(asked.iter().all(|probe| probe.on_failure == FailurePolicy::Report));
    let own = parse(&probe("kind = \"quorum\"\nevery = \"1s\"")).unwrap();
    let is_quorum = |probe: &&Probe| probe.kind == ProbeKind::ClusterProbe(ClusterProbe::QuorumMargin);
    let quorum: Vec<&str> = own.probes.iter().filter(is_quorum).map(|probe| probe.name.as_str()).collect();
    assert_eq!(quorum, ["x"], "in place of the one that every host has");
    let bare = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
        [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
        [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n";
    let bare = Cluster::parse(bare, "t").unwrap();
    let names: Vec<&str> = bare.probes.iter().map(|probe| probe.name.as_str()).collect();
    assert_eq!(names, ["capacity", "clock", "quorum", "configuration"]);
}

/// Memory is written in whole units. Without a value, it is not counted.
#[test]
fn memory_is_read() {
    let with = |host: &str, workload: &str| {
        let text = SOUND
            .replacen("links = [\"10.77.1.1:7411\"]", &format!("links = [\"10.77.1.1:7411\"]\n{host}"), 1)
            .replacen("[[workload]]", &format!("[[workload]]\n{workload}"), 1);
        Cluster::parse(&text, "cluster.toml").map_err(|error| error.to_string())
    };
    let cluster = with("memory = \"64GiB\"", "memory = \"512MiB\"").unwrap();
    assert_eq!(
        (cluster.hosts[0].workload_memory_bytes, cluster.hosts[1].workload_memory_bytes),
        (Some(64 << 30), None)
    );
    assert_eq!(
        cluster.workloads.iter().filter_map(|workload| workload.memory_bytes).collect::<Vec<_>>(),
        [512 << 20]
    );
    assert!(with("memory = \"64\"", "").unwrap_err().contains("`64` is not a valid size"));
    assert!(with("", "memory = \"1KiB\"").unwrap_err().contains("`1KiB` is out of range"));
}

/// Packets name them by it: it is never to change.
#[test]
fn a_short_name_is_what_it_always_was() {
    assert_eq!(ProbeId::from_name("gateway"), ProbeId(0x4ea5_ee68));
}

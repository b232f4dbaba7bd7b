//! Tests of whole files: a valid configuration with its digest, hazards and warnings, and arbitrary text that
//! must not cause a panic. The submodules test single tables.

mod backups;
mod checks;
mod defaults;
mod devices;
mod edit;
mod grades;
mod hints;
mod links;
mod losses;
mod manual;
mod misread;
mod probes;
mod refused;
mod services;
mod slips;
mod timing;

use palisade_ladder::FenceEffect;
use palisade_proto::{ClockDrift, Duration, HostId, WorkloadId};
use proptest::prelude::*;

use super::*;

#[test]
fn switching_to_enforce_mode_changes_only_that_value() {
    for (before, after) in [
        (
            "[fencing]\nmode = \"shadow\"  # for the test\nbudget = 1\n",
            "[fencing]\nmode = \"enforce\"  # for the test\nbudget = 1\n",
        ),
        ("[fencing]\nmode='shadow'", "[fencing]\nmode=\"enforce\""),
        ("fencing = { mode = \"shadow\", budget = 1 }", "fencing = { mode = \"enforce\", budget = 1 }"),
        ("fencing.mode = \"enforce\"", "fencing.mode = \"enforce\""),
        ("# mode = \"shadow\"", "# mode = \"shadow\""),
    ] {
        let rest = VALID_CONFIG.replacen("[fencing]\nbudget = 2\n", "", 1);
        // In TOML, top-level keys must come before the first table.
        let file = |part: &str| {
            if part.starts_with('[') { format!("{rest}\n{part}") } else { format!("{part}\n{rest}") }
        };
        let config =
            ConfigWithText::parse(&file(before), "x").unwrap_or_else(|error| panic!("{before}: {error}"));
        assert_eq!(config.text_with_enforce_mode(), file(after));
    }
}

/// A valid configuration of three hosts that uses most settings.
const VALID_CONFIG: &str = r#"
[cluster]
name = "edge-a"
keys = [ { id = 1, file = "/etc/palisade/cluster.key" } ]

[timing]
lease = "1s"
suspect = "1020ms"
grace = "3s"

[watchdog]
device = "/dev/watchdog0"
timeout = "10s"
runs_while_frozen = true

[witness]
broker = "mqtt://10.0.0.9:1883"
keys = [ { id = 1, file = "/etc/palisade/witness.key" } ]

[fencing]
budget = 2

[[host]]
id = 0
name = "a"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3130"
links = ["10.77.1.1:7411"]

[[host]]
id = 1
name = "b"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3131"
links = ["10.77.1.2:7411"]

[[host]]
id = 2
name = "c"
machine = "4C4C4544-0051-3510-8052-B4C04F4D3132"
links = ["10.77.1.3:7411", "[fd00::3]:7411"]

[[device]]
name = "bmc-a"
kind = "ipmi"
fences = "a"
address = "10.77.1.101:623"
user = "admin"
password = { file = "/etc/palisade/bmc-a.pass" }
guid = "a123456789abcdefa123456789abcde1"
deadline = "4s"

[[device]]
name = "bmc-b"
kind = "ipmi"
fences = "b"
address = "10.77.1.102:623"
user = "admin"
password = { credential = "bmc-b" }
cipher_suite = 3
guid = "A123456789ABCDEFA123456789ABCDE2"

[[storage]]
name = "images"
path = "/srv/images"

[[workload]]
id = 7
name = "dns"
hosts = ["b", "a"]
[workload.systemd]
unit = "dns.service"

[[workload]]
id = 1
name = "db"
hosts = ["a", "b", "c"]
priority = 10
start_after = ["dns"]
storage = ["images"]
start_timeout = "30s"
[workload.command]
start = ["/usr/local/bin/db", "start"]
stop = ["/usr/local/bin/db", "stop"]
status = ["/usr/local/bin/db", "status"]
"#;

fn valid_cluster() -> Cluster {
    Cluster::parse(VALID_CONFIG, "cluster.toml").unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn valid_file_is_parsed_with_its_values_and_defaults() {
    let cluster = valid_cluster();
    assert_eq!(cluster.name, "edge-a");
    assert_eq!(cluster.hosts.len(), 3);
    assert_eq!(cluster.host_named("c").map(|host| host.id), HostId::new(2));
    let machine = MachineId::parse("4c4c4544-0051-3510-8052-b4c04f4d3132").unwrap();
    assert_eq!(cluster.host_of_machine(machine).map(|host| host.name.as_str()), Some("c"));
    assert_eq!(
        cluster.workloads.iter().map(|workload| workload.name.as_str()).collect::<Vec<_>>(),
        ["db", "dns"]
    );
    let db = cluster.workload(WorkloadId(1)).unwrap();
    assert_eq!(db.start_after, [WorkloadId(7)]);
    assert_eq!(db.parts[0].stop_timeout, Some(Duration::secs(60)));
    let device = cluster.devices_of(HostId::new(1).unwrap()).next().unwrap();
    let DeviceKind::Ipmi(ipmi) = &device.kind else { panic!("a BMC") };
    assert_eq!(ipmi.identity.digits().0, "a123456789abcdefa123456789abcde2");
    assert_eq!(ipmi.cipher_suite, CipherSuite::Suite3);
    assert_eq!(ipmi.password, SecretRef::SystemdCredential("bmc-b".to_owned()));
    assert_eq!((device.answer_timeout, device.max_tries, device.level), (Duration::secs(4), 3, 1));
    assert_eq!(cluster.fencing.budget, 2);
    assert_eq!(
        cluster.watchdog.as_ref().map(|watchdog| watchdog.reset_bound(ClockDrift { ppm: 10_000 })),
        Some(Duration::ms(32_300))
    );
    assert_eq!(
        cluster.warnings(),
        [
            "host `c` has no fence device that switches its power: if the host fails, its workloads stay stopped until the host returns, its watchdog has \
             expired, or an operator runs `palisade confirm`"
        ]
    );
}

#[test]
fn digest_covers_only_safety_relevant_settings() {
    let digest_after_edit = |from: &str, to: &str| {
        assert!(VALID_CONFIG.contains(from), "the sound text has no {from:?}");
        Cluster::parse(&VALID_CONFIG.replacen(from, to, 1), "")
            .unwrap_or_else(|error| panic!("{error}"))
            .digest()
    };
    let original = valid_cluster().digest();
    for (from, to) in [
        ("[cluster]", "# a comment\n[cluster]"),
        ("name = \"edge-a\"", "profile = \"default\"\nname = \"edge-a\""),
        ("\"1s\"", "\"1000ms\""),
        ("/etc/palisade/bmc-a.pass", "/root/bmc-a.pass"),
        ("user = \"admin\"", "user = \"fencer\""),
        ("priority = 10", "priority = 11"),
        ("runs_while_frozen = true", "runs_while_frozen = true\nrequire_test = true"),
        ("\"10.77.1.3:7411\", \"[fd00::3]:7411\"", "\"[fd00::3]:7411\", \"10.77.1.3:7411\""),
    ] {
        assert_eq!(digest_after_edit(from, to), original, "{from} -> {to}");
    }
    for (from, to) in [
        ("id = 2", "id = 3"),
        ("name = \"edge-a\"", "name = \"edge-b\""),
        ("4D3132", "4D3139"),
        ("10.77.1.3:7411", "10.77.1.4:7411"),
        ("grace = \"3s\"", "grace = \"4s\""),
        ("timeout = \"10s\"", "timeout = \"11s\""),
        ("A123456789ABCDEFA123456789ABCDE2", "A123456789ABCDEFA123456789ABCDE3"),
        ("10.77.1.102:623", "10.77.1.102:624"),
        ("storage = [\"images\"]", ""),
        ("/srv/images", "/srv/image"),
        ("fences = \"b\"", "fences = \"c\""),
    ] {
        assert_ne!(digest_after_edit(from, to), original, "{from} -> {to}");
    }
    // This value must never change, because members of one cluster may run different versions.
    assert_eq!(original, [33, 229, 124, 42, 36, 226, 156, 144]);
}

/// An agent still starts with such a file, but `check config` and a reload reject it, and report the lines of
/// both workloads.
#[test]
fn safe_1_two_workloads_that_start_the_same_resource_are_a_hazard() {
    let with_two_workloads = |part: &str| {
        let workload_table = |id: u8| {
            format!(
                "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [\"a\"]\n{}\n",
                part.replace('#', &id.to_string())
            )
        };
        Cluster::parse(&format!("{VALID_CONFIG}{}{}", workload_table(20), workload_table(21)), "x")
            .unwrap_or_else(|error| panic!("{error}"))
    };
    for (part, expected) in [
        ("systemd = { unit = \"pay.service\" }", "unit `pay.service` is already used in line"),
        ("libvirt = { domain = \"vm\", xml = \"/srv/#.xml\" }", "domain `vm` is already used in line"),
        (
            "command = { start = [\"/s\", \"x\"], stop = [\"/s\", \"#\"], status = [\"/s\"] }",
            "this start command is already used in line",
        ),
    ] {
        let cluster = with_two_workloads(part);
        let [hazard] = cluster.hazards.as_slice() else { panic!("{part}: {:?}", cluster.hazards) };
        assert!(hazard.error().message().starts_with(expected) && hazard.error().line_column().is_some());
        let blocked =
            cluster.workloads.iter().filter(|workload| cluster.workload_hazard(workload.id).is_some());
        assert_eq!(blocked.map(|workload| workload.id.0).collect::<Vec<_>>(), [20, 21], "and nothing else");
    }
    let distinct_parts = "command = { start = [\"/s\", \"#\"], stop = [\"/s\"], status = [\"/s\"] }";
    assert!(with_two_workloads(distinct_parts).hazards.is_empty());
}

/// An earlier release accepted these settings, so an agent starts with them, but `check config` and a reload
/// reject them.
#[test]
fn device_of_another_host_and_misleading_settings_are_hazards() {
    let machine = |text: &str, host: &str| {
        let cluster = Cluster::parse(text, "").unwrap();
        let host =
            cluster.hosts.iter().find(|candidate| candidate.name == host).unwrap().machine_id.to_string();
        host.replace('-', "")
    };
    let guid = "a123456789abcdefa123456789abcde1";
    let uuid_of_a = machine(VALID_CONFIG, "a");
    let uuid_of_b = machine(VALID_CONFIG, "b");
    for (from, to, expected) in [
        (guid, uuid_of_b.as_str(), Some("device `bmc-a` fences host `a`, but has the UUID of host `b`")),
        (guid, uuid_of_a.as_str(), None),
        (
            "name = \"b\"",
            "name = \"A\"",
            Some("host name `A` (ignoring upper and lower case) is already used in line"),
        ),
        (
            "[[host]]",
            "[[probe]]\nname = \"p\"\nkind = \"capacity\"\ndisk = 95\ndisk_full = 90\n[[host]]",
            Some("`disk_full` (90 %) is less than `disk` (95 %)"),
        ),
    ] {
        let text = if to == "name = \"A\"" {
            VALID_CONFIG.replace("\"b\"", "\"A\"")
        } else {
            VALID_CONFIG.replacen(from, to, 1)
        };
        let cluster = Cluster::parse(&text, "").unwrap_or_else(|error| panic!("{error}"));
        let messages: Vec<&str> = cluster.hazards.iter().map(|hazard| hazard.error().message()).collect();
        assert_eq!(messages.len(), usize::from(expected.is_some()), "{to}: {messages:?}");
        assert!(
            messages.iter().all(|message| expected.is_some_and(|expected| message.starts_with(expected))),
            "{messages:?}"
        );
        let is_device_blocked = cluster.device_hazard(palisade_ladder::DeviceId(0)).is_some();
        assert_eq!(is_device_blocked, to == uuid_of_b, "the device alone is not used");
    }
}

#[test]
fn witness_broker_on_a_cluster_host_gets_a_warning() {
    for (broker, host) in
        [("10.77.1.2", Some("b")), ("c.lan", Some("c")), ("b", Some("b")), ("10.77.1.9", None)]
    {
        let text = VALID_CONFIG.replacen("10.0.0.9:1883", broker, 1);
        let cluster = Cluster::parse(&text, "").unwrap_or_else(|error| panic!("{error}"));
        let expected = host.map(|host| format!("the witness's broker runs on host `{host}`"));
        let warning = cluster.warnings().into_iter().find(|warning| warning.contains("broker runs on"));
        assert_eq!(warning.is_some(), expected.is_some(), "{broker}");
        assert!(warning.unwrap_or_default().starts_with(&expected.unwrap_or_default()), "{broker}");
    }
}

#[test]
fn two_hosts_without_a_witness_get_a_warning() {
    let start = VALID_CONFIG.find("[[host]]\nid = 2").unwrap();
    let text =
        format!("{}{}", &VALID_CONFIG[..start], &VALID_CONFIG[VALID_CONFIG.find("[[device]]").unwrap()..])
            .replacen("hosts = [\"a\", \"b\", \"c\"]", "hosts = [\"a\"]", 1);
    let witness = &text[text.find("[witness]").unwrap()..text.find("[fencing]").unwrap()];
    let cluster =
        Cluster::parse(&text.replacen(witness, "", 1), "").unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(
        cluster.warnings(),
        [
            "the cluster has two hosts and no witness: if one host fails, the other host stops its workloads until an operator runs `palisade confirm`. Add a [witness]",
            "workload `db` has only one host in `hosts`, so no other host can run the workload if that host fails: add another host to `hosts`",
        ]
    );
}

proptest! {
    #[test]
    fn arbitrary_text_does_not_panic(text in "\\PC{0,400}") {
        drop(Cluster::parse(&text, "x").map_err(|error| error.to_string()));
    }

    /// Replaces a short piece of a valid file, which is what most real mistakes look like.
    #[test]
    fn edited_valid_file_does_not_panic(from in 0..2000usize, len in 0..40usize, piece in "[\\PC\\n]{0,12}") {
        let mut characters: Vec<char> = VALID_CONFIG.chars().collect();
        let from = from.min(characters.len());
        let to = (from + len).min(characters.len());
        characters.splice(from..to, piece.chars());
        let text: String = characters.into_iter().collect();
        if let Err(error) = Cluster::parse(&text, "x") {
            prop_assert!(error.to_string().starts_with("x:"), "{}", error);
        }
    }
}

//! Tests of `palisade import pacemaker`, with configurations written by `pcs` and `crmsh`, hand-made ones,
//! and invalid input.
//!
//! A CIB (Cluster Information Base) is Pacemaker's configuration in XML.

use std::fmt::Write as _;

use palisade_agent::testing::TempDir;
use palisade_config::{Cluster, DeviceKind, FencingMode, PartKind};

use super::*;

mod generated;
mod vanished;

const PCS: &str = include_str!("golden/pcs.xml");
const CRMSH: &str = include_str!("golden/crmsh.xml");

/// Returns the text of the generated `cluster.toml`, and the messages for the operator.
fn import(xml: &str) -> (String, Vec<String>) {
    let imported = convert::import_cib(xml).unwrap_or_else(|error| panic!("{error}"));
    (imported.text, imported.messages)
}

/// Enables the settings that the import has commented out. A `#` followed by exactly one space starts a real
/// comment, which stays.
fn uncomment_settings(text: &str) -> String {
    let uncomment = |line: &str| match line.strip_prefix('#') {
        Some(rest) if !rest.starts_with(' ') || rest.starts_with("  ") => format!("{rest}\n"),
        _ => format!("{line}\n"),
    };
    text.lines().map(uncomment).collect()
}

fn assert_message_contains(messages: &[String], expected: &str) {
    assert!(
        messages.iter().any(|message| message.contains(expected)),
        "{expected}:\n{}",
        messages.join("\n")
    );
}

/// After an intended change, regenerate the golden files with `PALISADE_GOLDEN=1 cargo nextest run -p
/// palisade import`.
#[test]
fn pcs_cluster_is_imported_completely() {
    let (text, messages) = import(PCS);
    let messages = messages.join("\n") + "\n";
    if std::env::var_os("PALISADE_GOLDEN").is_some() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/commands/import/golden");
        std::fs::write(folder.join("pcs.toml"), &text).unwrap();
        std::fs::write(folder.join("pcs.messages"), &messages).unwrap();
    }
    assert_eq!(text, include_str!("golden/pcs.toml"));
    assert_eq!(messages, include_str!("golden/pcs.messages"));
    let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(cluster.fencing.mode, FencingMode::Shadow);
    assert!(cluster.hazards.is_empty());
    let [workload] = cluster.workloads.as_slice() else { panic!("{text}") };
    assert_eq!(workload.parts.len(), 5);
    assert_eq!(workload.hosts[0], cluster.host_named("beta").unwrap().id);
    // The import comments out a workload that Pacemaker had stopped. Uncommenting that workload must give a
    // valid file.
    let with_stopped_workload =
        Cluster::parse(&uncomment_settings(&text), "x").unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(with_stopped_workload.workloads.len(), 2);
}

/// The input has templates, references, constraints of every kind, and secrets.
#[test]
fn crmsh_cluster_is_imported_as_far_as_possible() {
    let (text, messages) = import(CRMSH);
    let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
    assert!(cluster.hazards.is_empty() && cluster.watchdog.is_none());
    let workloads: Vec<(&str, usize, usize)> = cluster
        .workloads
        .iter()
        .map(|workload| (workload.name.as_str(), workload.hosts.len(), workload.parts.len()))
        .collect();
    assert_eq!(workloads, [("vm-dns1", 3, 1), ("vm-dns2", 3, 1), ("wiki", 2, 2)]);
    let [dns1, dns2, wiki] = cluster.workloads.as_slice() else { panic!("{text}") };
    assert!(dns1.anti_affinity.is_some() && dns1.anti_affinity.as_deref() == dns2.anti_affinity.as_deref());
    assert_eq!((wiki.start_after.as_slice(), wiki.anti_affinity.as_deref()), ([dns1.id].as_slice(), None));
    let PartKind::Libvirt(domain) = &dns2.parts[0].kind else { panic!("{text}") };
    assert_eq!((domain.domain.as_str(), domain.migrates_live), ("dns2", true));
    // A resource's own operations take precedence over those of its template.
    let timeouts_ms =
        |part: &palisade_config::Part| [part.start_timeout, part.stop_timeout].map(|time| time.unwrap().0);
    assert_eq!(
        [timeouts_ms(&dns1.parts[0]), timeouts_ms(&dns2.parts[0])],
        [[90_000, 180_000], [90_000, 20_000]]
    );
    let devices: Vec<(&str, u8)> =
        cluster.devices.iter().map(|device| (device.name.as_str(), device.level)).collect();
    assert_eq!(devices, [("st-n1", 1), ("st-pdu-n1", 2), ("st-pdu-n2", 1)]);
    let DeviceKind::FenceAgent(pdu) = &cluster.devices[2].kind else { panic!("{text}") };
    assert_eq!(pdu.options["plug"], "5");
    for expected in [
        "constraint `l-ping` was left out, because its rule depends on the cluster state",
        "constraint `o-report` was left out, ",
        "promotable clone `ms-drbd` (drbd) was left out",
        "clone `cl-ping` (ping) was left out",
        "workload `fs-db` (c-db) is commented out, because it must run on the same host as a promotable clone",
        "workload `report` (report: test_passwd) is commented out, because options of its parts may contain secrets",
        "workload `scratch` (scratch: scratch.mount) is commented out, because a mount unit is not a service",
        "the Pacemaker cluster uses a watchdog (`st-sbd`, `have-watchdog`)",
        "host `n2` is in standby",
        "host `n3` has no fence device",
        "fence device `st-n1` (bmc-n1.lan) is not numeric",
    ] {
        assert_message_contains(&messages, expected);
    }
}

#[test]
fn drbd_clone_and_its_dependents_become_one_workload() {
    let pair = include_str!("golden/drbd.xml");
    let part_kinds = |xml: &str| -> Vec<String> {
        let cluster = Cluster::parse(&import(xml).0, "x").unwrap();
        cluster
            .workloads
            .iter()
            .map(|workload| workload.parts.iter().map(|part| part.kind.name()).collect::<Vec<_>>().join(" "))
            .collect()
    };
    assert_eq!(part_kinds(pair), ["drbd ocf address systemd"]);
    // Without a group, nothing says whether the address starts before the file system.
    let constraints = ["files", "ip"].map(|id| {
        format!(r#"<rsc_colocation id="c-{id}" rsc="server" with-rsc="{id}" score="INFINITY"/><rsc_order id="o-{id}" first="{id}" then="server"/>"#)
    });
    let ungrouped =
        pair.replace("<group id=\"web\">", "").replace("</group>", "").replace("\"web\"", "\"files\"");
    assert_eq!(
        part_kinds(&ungrouped.replace("</constraints>", &(constraints.concat() + "</constraints>"))),
        part_kinds(pair)
    );
    assert_eq!(part_kinds(&pair.replace("\"Promoted\"", "\"Unpromoted\"")), ["drbd"]);
    assert_eq!(
        part_kinds(&pair.replace(
            "</meta_attributes>",
            r#"<nvpair id="m2" name="promoted-max" value="2"/></meta_attributes>"#
        )),
        [""; 0]
    );
}

/// Every element of a CIB must appear in the generated file or in a message.
///
/// This checks the golden CIBs and some random ones (more with `tests/all.sh --deep`). To check a folder of
/// other CIBs, run `PALISADE_CIBS=/srv/cibs cargo nextest run -p palisade nothing_vanishes`.
#[test]
fn nothing_vanishes() {
    let cases: u64 = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(64);
    let mut cibs = vec![("pcs".to_owned(), PCS.to_owned()), ("crmsh".to_owned(), CRMSH.to_owned())];
    cibs.extend((0..cases / 4).map(|seed| (format!("seed {seed}"), generated::random_cib(seed))));
    if let Some(folder) = std::env::var_os("PALISADE_CIBS") {
        let files = palisade_testing::read_dir(folder).unwrap().map(|file| file.unwrap().path());
        let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "xml"));
        cibs =
            files.map(|path| (path.display().to_string(), std::fs::read_to_string(&path).unwrap())).collect();
        assert!(!cibs.is_empty(), "PALISADE_CIBS has no files *.xml");
    }
    let mut lost = String::new();
    for (name, xml) in &cibs {
        let (text, messages) = import(xml);
        for element in vanished::find_vanished_elements(xml, &text, &messages) {
            let _ = writeln!(lost, "{name}: {element}");
        }
    }
    let count = lost.lines().count();
    assert!(lost.is_empty(), "{count} things have vanished from {} configurations:\n{lost}", cibs.len());
}

/// SAFE-6: passwords never appear in the output. All passwords in the golden CIBs begin with `Tulip-`.
#[test]
fn passwords_never_appear_in_the_output() {
    for xml in [PCS, CRMSH] {
        let (text, messages) = import(xml);
        assert!(xml.contains("Tulip-") && !text.contains("Tulip") && !messages.concat().contains("Tulip"));
    }
}

/// Builds a CIB with the nodes `a` and `b`, and the given resources and constraints.
fn two_node_cib(resources: &str, constraints: &str) -> String {
    format!(
        "<cib><configuration><crm_config/><nodes><node id=\"1\" uname=\"a\"/><node id=\"2\" uname=\"b\"/></nodes>\
         <resources>{resources}</resources><constraints>{constraints}</constraints></configuration></cib>"
    )
}

fn systemd_resources(names: &[&str]) -> String {
    names.iter().map(|name| format!("<primitive id=\"{name}\" class=\"systemd\" type=\"{name}\"/>")).collect()
}

#[test]
fn colocated_resources_are_merged_only_if_totally_ordered() {
    let colocation = |resource: &str, with_resource: &str| {
        format!(
            "<rsc_colocation id=\"c-{resource}\" rsc=\"{resource}\" with-rsc=\"{with_resource}\" score=\"INFINITY\"/>"
        )
    };
    let order =
        |first: &str, then: &str| format!("<rsc_order id=\"o-{first}\" first=\"{first}\" then=\"{then}\"/>");
    let set_constraint = |tag: &str, attributes: &str| {
        let references = ["x", "y", "z"].map(|name| format!("<resource_ref id=\"{name}\"/>")).concat();
        format!(
            "<{tag} id=\"{tag}\" {attributes}><resource_set id=\"{tag}-0\">{references}</resource_set></{tag}>"
        )
    };
    let colocated = [colocation("z", "y"), colocation("y", "x")].concat();
    for (constraints, expect_one_workload) in [
        (format!("{colocated}{}{}", order("x", "y"), order("y", "z")), true),
        (set_constraint("rsc_colocation", "score=\"INFINITY\"") + &set_constraint("rsc_order", ""), true),
        (format!("{colocated}{}", order("x", "y")), false),
        (colocated.clone(), false),
        (format!("{colocated}{}{}{}", order("x", "y"), order("y", "z"), order("z", "x")), false),
    ] {
        let (text, messages) = import(&two_node_cib(&systemd_resources(&["z", "x", "y"]), &constraints));
        let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
        let units: Vec<String> = cluster
            .workloads
            .iter()
            .flat_map(|workload| &workload.parts)
            .map(|part| format!("{:?}", part.kind))
            .collect();
        if expect_one_workload {
            assert_eq!(cluster.workloads.len(), 1, "{text}");
            assert!(units[0].contains("x.service") && units[2].contains("z.service"), "{units:?}");
            assert_message_contains(&messages, "workload `z` (x, y, z) has several resources as parts");
        } else {
            assert!(units.is_empty(), "{text}");
            assert_message_contains(
                &messages,
                "each must share a host with others, and the constraints do not say",
            );
        }
    }
}

/// A virtual IP that must run on the same host as a service is useless if that service was not imported.
#[test]
fn workload_with_an_omitted_dependency_is_commented_out() {
    let address = "<primitive id=\"vip\" class=\"ocf\" provider=\"heartbeat\" type=\"IPaddr2\"/>";
    let clone = |meta: &str| {
        let meta = format!(
            "<meta_attributes id=\"m\"><nvpair id=\"n\" name=\"{meta}\" value=\"true\"/></meta_attributes>"
        );
        format!("{address}<clone id=\"lb\">{}{meta}</clone>", systemd_resources(&["haproxy"]))
    };
    let promotable = clone("promotable");
    let bundle = format!("{address}<bundle id=\"lb\"><podman image=\"web\"/></bundle>");
    let templated = format!(
        "<template id=\"ips\" class=\"ocf\" provider=\"heartbeat\" type=\"IPaddr2\"/>{}",
        clone("notify").replace("class=\"ocf\" provider=\"heartbeat\" type=\"IPaddr2\"", "template=\"ips\"")
    );
    let colocation_with_lb = |resource: &str, extra_xml: &str| {
        format!("<rsc_colocation id=\"c\" rsc=\"{resource}\" with-rsc=\"lb\" {extra_xml}/>")
    };
    let set_colocation = "<rsc_colocation id=\"c\" score=\"INFINITY\"><resource_set id=\"s\"><resource_ref id=\"lb\"/>\
               <resource_ref id=\"tagged\"/></resource_set></rsc_colocation>";
    for (resources, constraint, expected) in [
        (&clone("notify"), colocation_with_lb("vip", "score=\"INFINITY\""), "the same host as a clone"),
        (&clone("notify"), colocation_with_lb("tagged", "score=\"INFINITY\""), "the same host as a clone"),
        (&clone("notify"), set_colocation.to_owned(), "the same host as a clone"),
        (&templated, colocation_with_lb("ips", "score=\"INFINITY\""), "the same host as a clone"),
        (
            &promotable,
            colocation_with_lb("vip", "score=\"2000\" with-rsc-role=\"Promoted\""),
            "the same host as a promotable clone",
        ),
        (
            &bundle,
            colocation_with_lb("vip", "score=\"INFINITY\""),
            "the same host as a resource that was left out",
        ),
        (
            &bundle,
            colocation_with_lb("vip", "score=\"-INFINITY\""),
            "must not share a host with a resource that was left out",
        ),
    ] {
        let cib = two_node_cib(resources, &constraint).replace(
            "</configuration>",
            "<tags><tag id=\"tagged\"><obj_ref id=\"vip\"/></tag></tags></configuration>",
        );
        let (text, messages) = import(&cib);
        assert!(Cluster::parse(&text, "x").unwrap().workloads.is_empty(), "{constraint}: {text}");
        assert_message_contains(&messages, "workload `vip` (c) is commented out, because");
        assert_message_contains(&messages, expected);
        assert!(text.contains("# workload `vip` (c) is commented out, because"), "{text}");
    }
}

/// The generated file must be valid even if the CIB has a resource that Palisade would reject.
#[test]
fn invalid_workload_is_commented_out() {
    let mail =
        |id: &str| format!("<primitive id=\"{id}\" class=\"ocf\" provider=\"heartbeat\" type=\"MailTo\"/>");
    let (text, messages) =
        import(&two_node_cib(&(systemd_resources(&["db"]) + &mail("m1") + &mail("m2")), ""));
    let cluster = Cluster::parse(&text, "x").unwrap();
    assert!(cluster.hazards.is_empty() && cluster.workloads.len() == 2, "{text}");
    assert_message_contains(
        &messages,
        "would reject it: `m2` (resource agent `heartbeat:MailTo` with the same options is already used in workload `m1`",
    );
}

#[test]
fn fencing_topology_assigns_devices_to_hosts() {
    let device = |id: &str| {
        format!(
            "<primitive id=\"{id}\" class=\"stonith\" type=\"fence_ipmilan\"><instance_attributes id=\"i{id}\">\
             <nvpair id=\"n{id}\" name=\"ip\" value=\"10.0.0.9\"/></instance_attributes></primitive>"
        )
    };
    let devices = device("bmc") + &device("pdu");
    let rack = "<node id=\"1\" uname=\"a\"><instance_attributes id=\"r\"><nvpair id=\"rn\" name=\"rack\" value=\"r1\"/></instance_attributes></node>";
    for target in
        ["target=\"a\"", "target-pattern=\"^[ax]\"", "target-attribute=\"rack\" target-value=\"r1\""]
    {
        let level = |index: usize, device: &str| {
            format!("<fencing-level id=\"l{index}\" {target} index=\"{index}\" devices=\"{device}\"/>")
        };
        let levels = level(1, "bmc") + &level(2, "pdu");
        let cib = two_node_cib(&devices, "").replace("<node id=\"1\" uname=\"a\"/>", rack).replace(
            "</configuration>",
            &format!("<fencing-topology>{levels}</fencing-topology></configuration>"),
        );
        let cluster = Cluster::parse(&import(&cib).0, "x").unwrap();
        let a = cluster.host_named("a").unwrap().id;
        let found: Vec<(&str, u8)> =
            cluster.devices_of(a).map(|device| (device.name.as_str(), device.level)).collect();
        assert_eq!(found, [("bmc", 1), ("pdu", 2)], "{target}");
    }
}

#[test]
fn location_constraints_choose_the_hosts() {
    let location = |node: &str, score: &str| {
        format!("<rsc_location id=\"l{node}{score}\" rsc=\"x\" node=\"{node}\" score=\"{score}\"/>")
    };
    let location_by_rule = |operation: &str| {
        format!(
            "<rsc_location id=\"cli-prefer-x\" rsc=\"x\"><rule id=\"r\" score=\"INFINITY\">\
             <expression id=\"e\" attribute=\"#uname\" operation=\"{operation}\" value=\"b\" type=\"string\"/></rule></rsc_location>"
        )
    };
    for (constraints, hosts) in [
        (String::new(), "[\"a\", \"b\"]"),
        (location("b", "50"), "[\"b\", \"a\"]"),
        (location("b", "50") + &location("a", "INFINITY"), "[\"a\", \"b\"]"),
        (location("a", "-INFINITY") + &location("a", "INFINITY"), "[\"b\"]"),
        (location("a", "-10"), "[\"b\"]"),
        (location_by_rule("eq"), "[\"b\", \"a\"]"),
        (location_by_rule("ne"), "[\"a\", \"b\"]"),
        (location_by_rule("ne").replace("INFINITY", "-INFINITY"), "[\"b\"]"),
        (location("b", "0").replace("score", "resource-discovery=\"exclusive\" score"), "[\"b\"]"),
    ] {
        let (text, _) = import(&two_node_cib(&systemd_resources(&["x"]), &constraints));
        assert!(text.contains(&format!("\nhosts = {hosts}")), "{constraints}: {text}");
    }
    assert_message_contains(
        &import(&two_node_cib(&systemd_resources(&["x"]), &location_by_rule("eq"))).1,
        "constraint `cli-prefer-x` comes from a manual move or ban",
    );
    let ban_all_hosts = location("a", "-INFINITY") + &location("b", "-INFINITY");
    let (text, messages) = import(&two_node_cib(&systemd_resources(&["x"]), &ban_all_hosts));
    assert!(text.contains("\n#hosts = []"));
    assert_message_contains(
        &messages,
        "workload `x` is commented out, because the location constraints exclude all hosts",
    );
    let opt_in = two_node_cib(&systemd_resources(&["x"]), &location("b", "0")).replace(
        "<crm_config/>",
        "<crm_config><cluster_property_set id=\"p\"><nvpair id=\"s\" name=\"symmetric-cluster\" value=\"false\"/></cluster_property_set></crm_config>",
    );
    assert!(import(&opt_in).0.contains("\nhosts = [\"b\"]"));
}

/// A resource that cannot be imported is reported, and the rest of the file stays valid.
#[test]
fn unsupported_resources_are_reported() {
    let dummy_with = |extra_xml: &str| {
        format!(
            "<primitive id=\"x\" class=\"ocf\" provider=\"heartbeat\" type=\"Dummy\">{extra_xml}</primitive>"
        )
    };
    let dummy_with_meta = |name: &str, value: &str| {
        dummy_with(&format!(
            "<meta_attributes id=\"m\"><nvpair id=\"n\" name=\"{name}\" value=\"{value}\"/></meta_attributes>"
        ))
    };
    let dummy_with_option = |value: &str, extra_xml: &str| {
        dummy_with(&format!(
            "<instance_attributes id=\"i\">{extra_xml}<nvpair id=\"n\" name=\"state\" value=\"{value}\"/></instance_attributes>"
        ))
    };
    for (resource, expected) in [
        (
            dummy_with_meta("maintenance", "true"),
            "workload `x` is commented out, because it is in maintenance",
        ),
        (dummy_with_meta("is-managed", "false"), "workload `x` is commented out, because it is unmanaged"),
        (
            dummy_with_meta("target-role", "stopped"),
            "workload `x` is commented out, because Pacemaker has stopped it",
        ),
        (
            dummy_with_option("lrm://", ""),
            "workload `x` (x: state) is commented out, because options of its parts are Pacemaker secrets",
        ),
        (
            dummy_with_option("mongodb://u:p@db/x", ""),
            "workload `x` (x: state) is commented out, because options of its parts may contain secrets",
        ),
        (
            dummy_with_option("/x", "<rule id=\"r\"/>"),
            "workload `x` (x: state) is commented out, because options of its parts depend on a rule",
        ),
        (
            "<primitive id=\"x\" template=\"gone\"/>".to_owned(),
            "workload `x` (x: gone) is commented out, because resource templates are missing",
        ),
        (
            "<primitive id=\"x\" class=\"nagios\" type=\"check_tcp\"/>".to_owned(),
            "workload `x` (x: nagios) is commented out, because Palisade cannot run agents of this class",
        ),
        ("<bundle id=\"x\"><podman image=\"web\"/></bundle>".to_owned(), "bundle `x` was left out"),
        (
            "<primitive id=\"x\" class=\"ocf\" provider=\"pacemaker\" type=\"remote\"/>".to_owned(),
            "resource `x` was left out, because it connects to remote nodes",
        ),
        (
            "<primitive id=\"x\" class=\"stonith\" type=\"fence_scsi\"/>".to_owned(),
            "a [[device]] of kind \"scsi\" for every host",
        ),
        (
            "<primitive id=\"x\" class=\"stonith\" type=\"fence_ipmilan\"/>".to_owned(),
            "nothing says which hosts it fences",
        ),
        (
            format!("<group id=\"g\">{}</group>", systemd_resources(&["x"; 17])),
            "workload `g` is commented out, because a workload has at most 16 parts",
        ),
    ] {
        let (text, messages) = import(&two_node_cib(&resource, ""));
        let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert!(cluster.workloads.is_empty() && cluster.devices.is_empty(), "{text}");
        assert_message_contains(&messages, expected);
    }
    // A name with line breaks must not inject a table into the file or a line into the messages.
    let (text, messages) = import(
        &two_node_cib(&dummy_with_option("&#10;[orders]&#10;&quot;", ""), "")
            .replace("id=\"x\"", "id=\"x&#10;[orders]&#10;\""),
    );
    assert!(!text.lines().any(|line| line.starts_with("[orders]")), "{text}");
    assert!(messages.iter().all(|message| !message.starts_with("[orders]")), "{messages:?}");
}

#[test]
fn invalid_input_is_rejected_with_a_hint() {
    let dir = TempDir::new();
    let path = dir.path().join("cib.xml");
    let import_bytes = |bytes: &[u8], out: Option<&Path>| {
        std::fs::write(&path, bytes).unwrap();
        import_pacemaker(&ImportOptions { file: path.clone(), out: out.map(Path::to_owned) })
    };
    let deeply_nested = "<cib>".repeat(200_000);
    let too_many_elements = format!("<cib>{}</cib>", "<a/>".repeat(1_000_001));
    for (bytes, expected) in [
        (b"".as_slice(), "the input is not valid XML: "),
        (
            b"<crm_mon/>",
            "the input is not a Pacemaker CIB, because it begins with <crm_mon> instead of <cib>",
        ),
        (b"<cib/>", "this CIB has no <configuration>"),
        (b"<cib><configuration/></cib>", "this CIB has no nodes"),
        (b"<!DOCTYPE x [<!ENTITY a \"b\">]><cib>&a;</cib>", "the input is not valid XML: "),
        (b"\x1f\x8b\x08\xff", "the input is compressed, and `gzip -dc` cannot unpack it"),
        (b"<cib>\xff</cib>", "the input is not UTF-8 text"),
        (deeply_nested.as_bytes(), "the input is not valid XML: "),
        (too_many_elements.as_bytes(), "the input is not valid XML: "),
        (&vec![b' '; 33 << 20], "the input is larger than 32 MiB"),
    ] {
        let error = import_bytes(bytes, None).unwrap_err();
        let message = error.message;
        assert_eq!(error.exit_status, 1);
        assert!(
            message.contains(expected) && message.ends_with(NOT_A_CIB_HINT) && message.len() < 500,
            "{expected}: {message}"
        );
    }
    for (text, command) in [
        ("Cluster Name: shop\nCorosync Nodes:\n a b\n", "Run `pcs cluster cib cib.xml` on a host"),
        ("node 1: a\nprimitive x Dummy\n", "Run `crm configure show xml >cib.xml` on a host"),
    ] {
        let message = import_bytes(text.as_bytes(), None).unwrap_err().message;
        assert!(message.contains(command), "{message}");
    }
    let out = dir.path().join("cluster.toml");
    assert_eq!(import_bytes(PCS.as_bytes(), Some(&out)).unwrap(), ExitCode::SUCCESS);
    assert_eq!(std::fs::read_to_string(&out).unwrap(), import(PCS).0);
    let error = import_bytes(CRMSH.as_bytes(), Some(&out)).unwrap_err();
    assert!(error.message.ends_with("Choose another file name"), "{}", error.message);
}

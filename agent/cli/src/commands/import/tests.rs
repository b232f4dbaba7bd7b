//! Configurations as `pcs` and `crmsh` write them, and files that are not CIBs.

use std::fmt::Write as _;

use palisade_agent::testing::TempDir;
use palisade_config::{Cluster, DeviceKind, FencingMode, PartKind};

use super::*;

mod generated;
mod vanished;

const PCS: &str = include_str!("golden/pcs.xml");
const CRMSH: &str = include_str!("golden/crmsh.xml");

fn imported(xml: &str) -> (String, Vec<String>) {
    let imported = convert::import_cib(xml).unwrap_or_else(|why| panic!("{why}"));
    (imported.text, imported.messages)
}

/// The configuration with the lines that are not in use: those with a # that no space follows, or two.
fn in_use(text: &str) -> String {
    let line = |line: &str| match line.strip_prefix('#') {
        Some(rest) if !rest.starts_with(' ') || rest.starts_with("  ") => format!("{rest}\n"),
        _ => format!("{line}\n"),
    };
    text.lines().map(line).collect()
}

fn said(messages: &[String], about: &str) {
    assert!(messages.iter().any(|message| message.contains(about)), "{about}:\n{}", messages.join("\n"));
}

/// To write the golden files anew after a change that is meant: `PALISADE_GOLDEN=1 cargo nextest run -p palisade import`.
#[test]
fn a_cluster_of_pcs_is_carried_over_in_full() {
    let (text, messages) = imported(PCS);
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
    // A workload that was stopped can be put to use as it stands.
    let whole = Cluster::parse(&in_use(&text), "x").unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(whole.workloads.len(), 2);
}

/// Templates, references, constraints of every kind, and secrets.
#[test]
fn a_cluster_of_crmsh_is_carried_over_as_far_as_it_can_be() {
    let (text, messages) = imported(CRMSH);
    let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
    assert!(cluster.hazards.is_empty() && cluster.watchdog.is_none());
    let workloads: Vec<(&str, usize, usize)> =
        cluster.workloads.iter().map(|w| (w.name.as_str(), w.hosts.len(), w.parts.len())).collect();
    assert_eq!(workloads, [("vm-dns1", 3, 1), ("vm-dns2", 3, 1), ("wiki", 2, 2)]);
    let [dns1, dns2, wiki] = cluster.workloads.as_slice() else { panic!("{text}") };
    assert!(dns1.anti_affinity.is_some() && dns1.anti_affinity.as_deref() == dns2.anti_affinity.as_deref());
    assert_eq!((wiki.start_after.as_slice(), wiki.anti_affinity.as_deref()), ([dns1.id].as_slice(), None));
    let PartKind::Libvirt(domain) = &dns2.parts[0].kind else { panic!("{text}") };
    assert_eq!((domain.domain.as_str(), domain.migrates_live), ("dns2", true));
    // Its own list of operations comes before that of its template.
    let limits =
        |part: &palisade_config::Part| [part.start_timeout, part.stop_timeout].map(|time| time.unwrap().0);
    assert_eq!([limits(&dns1.parts[0]), limits(&dns2.parts[0])], [[90_000, 180_000], [90_000, 20_000]]);
    let devices: Vec<(&str, u8)> =
        cluster.devices.iter().map(|device| (device.name.as_str(), device.level)).collect();
    assert_eq!(devices, [("st-n1", 1), ("st-pdu-n1", 2), ("st-pdu-n2", 1)]);
    let DeviceKind::FenceAgent(pdu) = &cluster.devices[2].kind else { panic!("{text}") };
    assert_eq!(pdu.options["plug"], "5");
    for about in [
        "constraint `l-ping` was left out, because its rule depends on the state of the cluster",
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
        said(&messages, about);
    }
}

#[test]
fn a_drbd_pair_is_one_workload() {
    let pair = include_str!("golden/drbd.xml");
    let kinds = |xml: &str| -> Vec<String> {
        let cluster = Cluster::parse(&imported(xml).0, "x").unwrap();
        cluster
            .workloads
            .iter()
            .map(|one| one.parts.iter().map(|part| part.kind.name()).collect::<Vec<_>>().join(" "))
            .collect()
    };
    assert_eq!(kinds(pair), ["drbd ocf address systemd"]);
    // Without a group, nothing says whether the address starts before the file system.
    let needs = ["files", "ip"].map(|id| {
        format!(r#"<rsc_colocation id="c-{id}" rsc="server" with-rsc="{id}" score="INFINITY"/><rsc_order id="o-{id}" first="{id}" then="server"/>"#)
    });
    let loose =
        pair.replace("<group id=\"web\">", "").replace("</group>", "").replace("\"web\"", "\"files\"");
    assert_eq!(kinds(&loose.replace("</constraints>", &(needs.concat() + "</constraints>"))), kinds(pair));
    assert_eq!(kinds(&pair.replace("\"Promoted\"", "\"Unpromoted\"")), ["drbd"]);
    assert_eq!(
        kinds(&pair.replace(
            "</meta_attributes>",
            r#"<nvpair id="m2" name="promoted-max" value="2"/></meta_attributes>"#
        )),
        [""; 0]
    );
}

/// The configurations that these tests know, and made ones, more of them with `tests/all.sh --deep`. To look at others, name their folder:
/// `PALISADE_CIBS=/srv/cibs cargo nextest run -p palisade nothing_vanishes`.
#[test]
fn nothing_vanishes() {
    let cases: u64 = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(64);
    let mut cibs = vec![("pcs".to_owned(), PCS.to_owned()), ("crmsh".to_owned(), CRMSH.to_owned())];
    cibs.extend((0..cases / 4).map(|seed| (format!("seed {seed}"), generated::cib(seed))));
    if let Some(folder) = std::env::var_os("PALISADE_CIBS") {
        let files = palisade_testing::read_dir(folder).unwrap().map(|file| file.unwrap().path());
        let files = files.filter(|path| path.extension().is_some_and(|end| end == "xml"));
        cibs =
            files.map(|path| (path.display().to_string(), std::fs::read_to_string(&path).unwrap())).collect();
        assert!(!cibs.is_empty(), "PALISADE_CIBS has no files *.xml");
    }
    let mut lost = String::new();
    for (name, xml) in &cibs {
        let (text, messages) = imported(xml);
        for thing in vanished::vanished(xml, &text, &messages) {
            let _ = writeln!(lost, "{name}: {thing}");
        }
    }
    let count = lost.lines().count();
    assert!(lost.is_empty(), "{count} things have vanished from {} configurations:\n{lost}", cibs.len());
}

/// SAFE-6
#[test]
fn no_password_is_repeated() {
    for xml in [PCS, CRMSH] {
        let (text, messages) = imported(xml);
        assert!(xml.contains("Tulip-") && !text.contains("Tulip") && !messages.concat().contains("Tulip"));
    }
}

/// A configuration of two nodes with these resources and constraints.
fn cib(resources: &str, constraints: &str) -> String {
    format!(
        "<cib><configuration><crm_config/><nodes><node id=\"1\" uname=\"a\"/><node id=\"2\" uname=\"b\"/></nodes>\
         <resources>{resources}</resources><constraints>{constraints}</constraints></configuration></cib>"
    )
}

fn services(names: &[&str]) -> String {
    names.iter().map(|name| format!("<primitive id=\"{name}\" class=\"systemd\" type=\"{name}\"/>")).collect()
}

#[test]
fn resources_that_share_a_host_are_joined_only_in_a_plain_order() {
    let together = |one: &str, other: &str| {
        format!("<rsc_colocation id=\"c-{one}\" rsc=\"{one}\" with-rsc=\"{other}\" score=\"INFINITY\"/>")
    };
    let order =
        |first: &str, then: &str| format!("<rsc_order id=\"o-{first}\" first=\"{first}\" then=\"{then}\"/>");
    let set = |tag: &str, more: &str| {
        let named = ["x", "y", "z"].map(|name| format!("<resource_ref id=\"{name}\"/>")).concat();
        format!("<{tag} id=\"{tag}\" {more}><resource_set id=\"{tag}-0\">{named}</resource_set></{tag}>")
    };
    let colocated = [together("z", "y"), together("y", "x")].concat();
    for (constraints, joined) in [
        (format!("{colocated}{}{}", order("x", "y"), order("y", "z")), true),
        (set("rsc_colocation", "score=\"INFINITY\"") + &set("rsc_order", ""), true),
        (format!("{colocated}{}", order("x", "y")), false),
        (colocated.clone(), false),
        (format!("{colocated}{}{}{}", order("x", "y"), order("y", "z"), order("z", "x")), false),
    ] {
        let (text, messages) = imported(&cib(&services(&["z", "x", "y"]), &constraints));
        let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
        let units: Vec<String> =
            cluster.workloads.iter().flat_map(|w| &w.parts).map(|part| format!("{:?}", part.kind)).collect();
        if joined {
            assert_eq!(cluster.workloads.len(), 1, "{text}");
            assert!(units[0].contains("x.service") && units[2].contains("z.service"), "{units:?}");
            said(&messages, "workload `z` (x, y, z) has several resources as parts");
        } else {
            assert!(units.is_empty(), "{text}");
            said(&messages, "each must share a host with others, and the constraints do not say");
        }
    }
}

/// An address runs where its service does, or it does not run.
#[test]
fn a_workload_that_depends_on_something_left_out_is_held_back() {
    let address = "<primitive id=\"vip\" class=\"ocf\" provider=\"heartbeat\" type=\"IPaddr2\"/>";
    let clone = |meta: &str| {
        let meta = format!(
            "<meta_attributes id=\"m\"><nvpair id=\"n\" name=\"{meta}\" value=\"true\"/></meta_attributes>"
        );
        format!("{address}<clone id=\"lb\">{}{meta}</clone>", services(&["haproxy"]))
    };
    let promotable = clone("promotable");
    let bundle = format!("{address}<bundle id=\"lb\"><podman image=\"web\"/></bundle>");
    let templated = format!(
        "<template id=\"ips\" class=\"ocf\" provider=\"heartbeat\" type=\"IPaddr2\"/>{}",
        clone("notify").replace("class=\"ocf\" provider=\"heartbeat\" type=\"IPaddr2\"", "template=\"ips\"")
    );
    let with = |resource: &str, more: &str| {
        format!("<rsc_colocation id=\"c\" rsc=\"{resource}\" with-rsc=\"lb\" {more}/>")
    };
    let set = "<rsc_colocation id=\"c\" score=\"INFINITY\"><resource_set id=\"s\"><resource_ref id=\"lb\"/>\
               <resource_ref id=\"tagged\"/></resource_set></rsc_colocation>";
    for (resources, constraint, about) in [
        (&clone("notify"), with("vip", "score=\"INFINITY\""), "the same host as a clone"),
        (&clone("notify"), with("tagged", "score=\"INFINITY\""), "the same host as a clone"),
        (&clone("notify"), set.to_owned(), "the same host as a clone"),
        (&templated, with("ips", "score=\"INFINITY\""), "the same host as a clone"),
        (
            &promotable,
            with("vip", "score=\"2000\" with-rsc-role=\"Promoted\""),
            "the same host as a promotable clone",
        ),
        (&bundle, with("vip", "score=\"INFINITY\""), "the same host as a resource that was left out"),
        (
            &bundle,
            with("vip", "score=\"-INFINITY\""),
            "must not share a host with a resource that was left out",
        ),
    ] {
        let cib = cib(resources, &constraint).replace(
            "</configuration>",
            "<tags><tag id=\"tagged\"><obj_ref id=\"vip\"/></tag></tags></configuration>",
        );
        let (text, messages) = imported(&cib);
        assert!(Cluster::parse(&text, "x").unwrap().workloads.is_empty(), "{constraint}: {text}");
        said(&messages, "workload `vip` (c) is commented out, because");
        said(&messages, about);
        assert!(text.contains("# workload `vip` (c) is commented out, because"), "{text}");
    }
}

/// The new file is valid, whatever Pacemaker accepts.
#[test]
fn what_the_configuration_rejects_is_held_back() {
    let mail =
        |id: &str| format!("<primitive id=\"{id}\" class=\"ocf\" provider=\"heartbeat\" type=\"MailTo\"/>");
    let (text, messages) = imported(&cib(&(services(&["db"]) + &mail("m1") + &mail("m2")), ""));
    let cluster = Cluster::parse(&text, "x").unwrap();
    assert!(cluster.hazards.is_empty() && cluster.workloads.len() == 2, "{text}");
    said(
        &messages,
        "would reject it: `m2` (resource agent `heartbeat:MailTo` with the same options is already used in workload `m1`",
    );
}

#[test]
fn the_fencing_topology_ties_devices_to_hosts() {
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
        let cib = cib(&devices, "").replace("<node id=\"1\" uname=\"a\"/>", rack).replace(
            "</configuration>",
            &format!("<fencing-topology>{levels}</fencing-topology></configuration>"),
        );
        let cluster = Cluster::parse(&imported(&cib).0, "x").unwrap();
        let a = cluster.host_named("a").unwrap().id;
        let found: Vec<(&str, u8)> =
            cluster.devices_of(a).map(|device| (device.name.as_str(), device.level)).collect();
        assert_eq!(found, [("bmc", 1), ("pdu", 2)], "{target}");
    }
}

#[test]
fn location_constraints_choose_the_hosts() {
    let place = |node: &str, score: &str| {
        format!("<rsc_location id=\"l{node}{score}\" rsc=\"x\" node=\"{node}\" score=\"{score}\"/>")
    };
    let by_name = |operation: &str| {
        format!(
            "<rsc_location id=\"cli-prefer-x\" rsc=\"x\"><rule id=\"r\" score=\"INFINITY\">\
             <expression id=\"e\" attribute=\"#uname\" operation=\"{operation}\" value=\"b\" type=\"string\"/></rule></rsc_location>"
        )
    };
    for (constraints, hosts) in [
        (String::new(), "[\"a\", \"b\"]"),
        (place("b", "50"), "[\"b\", \"a\"]"),
        (place("b", "50") + &place("a", "INFINITY"), "[\"a\", \"b\"]"),
        (place("a", "-INFINITY") + &place("a", "INFINITY"), "[\"b\"]"),
        (place("a", "-10"), "[\"b\"]"),
        (by_name("eq"), "[\"b\", \"a\"]"),
        (by_name("ne"), "[\"a\", \"b\"]"),
        (by_name("ne").replace("INFINITY", "-INFINITY"), "[\"b\"]"),
        (place("b", "0").replace("score", "resource-discovery=\"exclusive\" score"), "[\"b\"]"),
    ] {
        let (text, _) = imported(&cib(&services(&["x"]), &constraints));
        assert!(text.contains(&format!("\nhosts = {hosts}")), "{constraints}: {text}");
    }
    said(
        &imported(&cib(&services(&["x"]), &by_name("eq"))).1,
        "constraint `cli-prefer-x` is from a manual move or ban",
    );
    let none = place("a", "-INFINITY") + &place("b", "-INFINITY");
    let (text, messages) = imported(&cib(&services(&["x"]), &none));
    assert!(text.contains("\n#hosts = []"));
    said(&messages, "workload `x` is commented out, because the location constraints exclude all hosts");
    let opt_in = cib(&services(&["x"]), &place("b", "0")).replace(
        "<crm_config/>",
        "<crm_config><cluster_property_set id=\"p\"><nvpair id=\"s\" name=\"symmetric-cluster\" value=\"false\"/></cluster_property_set></crm_config>",
    );
    assert!(imported(&opt_in).0.contains("\nhosts = [\"b\"]"));
}

/// Resources that cannot be used are named, and the others become a valid configuration.
#[test]
fn unusual_resources_are_named() {
    let with = |more: &str| {
        format!("<primitive id=\"x\" class=\"ocf\" provider=\"heartbeat\" type=\"Dummy\">{more}</primitive>")
    };
    let meta = |name: &str, value: &str| {
        with(&format!(
            "<meta_attributes id=\"m\"><nvpair id=\"n\" name=\"{name}\" value=\"{value}\"/></meta_attributes>"
        ))
    };
    let option = |value: &str, more: &str| {
        with(&format!(
            "<instance_attributes id=\"i\">{more}<nvpair id=\"n\" name=\"state\" value=\"{value}\"/></instance_attributes>"
        ))
    };
    for (resource, about) in [
        (meta("maintenance", "true"), "workload `x` is commented out, because it is in maintenance"),
        (meta("is-managed", "false"), "workload `x` is commented out, because it is unmanaged"),
        (meta("target-role", "stopped"), "workload `x` is commented out, because Pacemaker has stopped it"),
        (
            option("lrm://", ""),
            "workload `x` (x: state) is commented out, because options of its parts are secrets of Pacemaker",
        ),
        (
            option("mongodb://u:p@db/x", ""),
            "workload `x` (x: state) is commented out, because options of its parts may contain secrets",
        ),
        (
            option("/x", "<rule id=\"r\"/>"),
            "workload `x` (x: state) is commented out, because options of its parts depend on a rule",
        ),
        (
            "<primitive id=\"x\" template=\"gone\"/>".to_owned(),
            "workload `x` (x: gone) is commented out, because the templates of resources are missing",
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
            format!("<group id=\"g\">{}</group>", services(&["x"; 17])),
            "workload `g` is commented out, because a workload has at most 16 parts",
        ),
    ] {
        let (text, messages) = imported(&cib(&resource, ""));
        let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert!(cluster.workloads.is_empty() && cluster.devices.is_empty(), "{text}");
        said(&messages, about);
    }
    // Names stay text, in the file and on the terminal.
    let (text, messages) = imported(
        &cib(&option("&#10;[orders]&#10;&quot;", ""), "").replace("id=\"x\"", "id=\"x&#10;[orders]&#10;\""),
    );
    assert!(!text.lines().any(|line| line.starts_with("[orders]")), "{text}");
    assert!(messages.iter().all(|message| !message.starts_with("[orders]")), "{messages:?}");
}

#[test]
fn a_file_that_is_not_a_cib_is_refused_with_the_way_out() {
    let dir = TempDir::new();
    let path = dir.path().join("cib.xml");
    let run = |bytes: &[u8], out: Option<&Path>| {
        std::fs::write(&path, bytes).unwrap();
        pacemaker(&ImportOptions { file: path.clone(), out: out.map(Path::to_owned) })
    };
    let deep = "<cib>".repeat(200_000);
    let many = format!("<cib>{}</cib>", "<a/>".repeat(1_000_001));
    for (bytes, about) in [
        (b"".as_slice(), "the input is not valid XML: "),
        (
            b"<crm_mon/>",
            "the input is not a CIB of Pacemaker, because it begins with <crm_mon> instead of <cib>",
        ),
        (b"<cib/>", "this CIB has no <configuration>"),
        (b"<cib><configuration/></cib>", "this CIB has no nodes"),
        (b"<!DOCTYPE x [<!ENTITY a \"b\">]><cib>&a;</cib>", "the input is not valid XML: "),
        (b"\x1f\x8b\x08\xff", "the input is compressed, and `gzip -dc` cannot unpack it"),
        (b"<cib>\xff</cib>", "the input is not UTF-8 text"),
        (deep.as_bytes(), "the input is not valid XML: "),
        (many.as_bytes(), "the input is not valid XML: "),
        (&vec![b' '; 33 << 20], "the input is larger than 32 MiB"),
    ] {
        let failure = run(bytes, None).unwrap_err();
        let message = failure.message;
        assert_eq!(failure.exit_status, 1);
        assert!(
            message.contains(about) && message.ends_with(NOT_A_CIB_HINT) && message.len() < 500,
            "{about}: {message}"
        );
    }
    for (text, command) in [
        ("Cluster Name: shop\nCorosync Nodes:\n a b\n", "Run `pcs cluster cib cib.xml` on a host"),
        ("node 1: a\nprimitive x Dummy\n", "Run `crm configure show xml >cib.xml` on a host"),
    ] {
        let message = run(text.as_bytes(), None).unwrap_err().message;
        assert!(message.contains(command), "{message}");
    }
    let out = dir.path().join("cluster.toml");
    assert_eq!(run(PCS.as_bytes(), Some(&out)).unwrap(), ExitCode::SUCCESS);
    assert_eq!(std::fs::read_to_string(&out).unwrap(), imported(PCS).0);
    let failure = run(CRMSH.as_bytes(), Some(&out)).unwrap_err();
    assert!(failure.message.ends_with("Choose another file name"), "{}", failure.message);
}

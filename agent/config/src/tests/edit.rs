//! Tests of [`ConfigEditor`], which changes `cluster.toml` while preserving all other text, including
//! comments and formatting.

use crate::{Cluster, ConfigEditor};

const HOST: &str = "# Host d\n[[host]]\nid = 3\nname = \"d\"\nmachine = \"00000004-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.4:7411\"]\n";
const DEVICE: &str = "[[device]]\nname = \"bmc-d\"\nkind = \"ipmi\"\nfences = \"d\"\naddress = \"10.0.1.4:623\"\nuser = \"u\"\n\
    password = { file = \"/d.pass\" }\nguid = \"a123456789abcdefa123456789abcde4\"\n";

/// Applies `change` to `text`, and returns the edited text and the diff.
fn edited(text: &str, change: impl Fn(&mut ConfigEditor<'_>)) -> (String, String) {
    let mut edit = ConfigEditor::parse(text).unwrap();
    change(&mut edit);
    (edit.edited_text(), edit.diff())
}

/// Returns the tables of a host and its BMC. The id, UUID and addresses are derived from the letter `name`.
fn host(name: char) -> String {
    let number = u32::from(name) - u32::from('a') + 1;
    let tables = format!("{HOST}\n{DEVICE}")
        .replace("id = 3", &format!("id = {}", number - 1))
        .replace("\"d\"", &format!("\"{name}\""));
    tables
        .replace("Host d", &format!("Host {name}"))
        .replace("0000004-", &format!("000000{number}-"))
        .replace(".4:", &format!(".{number}:"))
        .replace("bmc-d", &format!("bmc-{name}"))
        .replace("e4\"", &format!("e{number}\""))
}

const CLUSTER_TABLE: &str =
    "# Ours.\n[cluster]\nname = 'x'   # short\nkeys = [ { id = 1, file = \"/k\" } ]\n\n";

#[test]
fn adding_and_removing_a_host_preserves_formatting() {
    let [a, b, d] = ['a', 'b', 'd'].map(host);
    let workload = |hosts: &str| {
        format!(
            "\n[[workload]]\nid = 1\nname = \"db\"\nhosts = {hosts}\nsystemd = {{ unit = \"db.service\" }}\n"
        )
    };
    let note = "# The id 3 belonged to host d. Do not give this id to another host.\n";
    for (before, after) in [
        ("[\"a\", \"b\"]  # a first", "[\"a\", \"b\", \"d\"]  # a first"),
        ("['a','b',]", "['a','b', \"d\",]"),
        ("[\n  \"a\",\n  \"b\"   # spare\n]", "[\n  \"a\",\n  \"b\",   # spare\n  \"d\",\n]"),
        ("[\n  \"a\",\n  \"b\",\n]", "[\n  \"a\",\n  \"b\",\n  \"d\",\n]"),
    ] {
        let before = workload(before);
        let after = workload(after);
        let text = format!("{CLUSTER_TABLE}{a}\n{b}{before}");
        let (new, diff) = edited(&text, |edit| {
            assert_eq!(edit.free_host_id(), Some(2));
            edit.add_host(HOST, DEVICE);
            edit.allow_on_host("db", "d");
        });
        assert_eq!(new, format!("{CLUSTER_TABLE}{a}\n{b}\n{d}{after}"));
        let cluster = Cluster::parse(&new, "x").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!((cluster.hosts.len(), cluster.devices.len(), cluster.workloads[0].hosts.len()), (3, 3, 3));
        assert!(
            diff.starts_with("+\n+ # Host d\n+ [[host]]\n+ id = 3\n") && !diff.contains("cluster"),
            "{diff}"
        );
        let crlf = edited(&text.replace('\n', "\r\n"), |edit| edit.add_host(HOST, DEVICE)).0;
        assert!(!crlf.replace("\r\n", "").contains('\n'), "{crlf:?}");

        let (after_removal, diff) = edited(&new, |edit| edit.remove_hosts(&["d"]));
        // The removal may leave a trailing comma in the list, which the comparison ignores.
        let expected = format!("{CLUSTER_TABLE}{a}\n{b}\n{note}{before}");
        assert_eq!(
            after_removal.replace("b\",   #", "b\"   #").replace("'b',]", "'b']"),
            expected.replace("'b',]", "'b']")
        );
        assert!(diff.contains("- fences = \"d\"\n") && diff.contains(&format!("+ {note}")), "{diff}");
        let cluster = Cluster::parse(&after_removal, "x").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!((cluster.hosts.len(), cluster.devices.len(), cluster.workloads[0].hosts.len()), (2, 2, 2));
        assert_eq!(ConfigEditor::parse(&after_removal).unwrap().free_host_id(), Some(2));
    }
}

#[test]
fn grouped_hosts_and_devices_stay_grouped() {
    let split = |name: char| {
        let tables = host(name);
        let (host, device) = tables.split_once("\n\n").unwrap();
        (host.trim_start_matches(|char| char != '[').to_owned(), device.to_owned())
    };
    let [(a, bmc_a), (b, bmc_b), (_, bmc_d)] = ['a', 'b', 'd'].map(split);
    let text = format!("{CLUSTER_TABLE}# All hosts.\n{a}\n\n{b}\n\n# All BMCs.\n{bmc_a}\n{bmc_b}");
    let (new, _) = edited(&text, |edit| edit.add_host(HOST, DEVICE));
    assert_eq!(
        new,
        format!("{CLUSTER_TABLE}# All hosts.\n{a}\n\n{b}\n\n{HOST}\n# All BMCs.\n{bmc_a}\n{bmc_b}\n{bmc_d}")
    );
    // The comments above the first host and the first BMC describe the whole group, so they are kept.
    let (new, _) = edited(&text, |edit| edit.remove_hosts(&["a"]));
    let note = "# The id 0 belonged to host a. Do not give this id to another host.\n";
    assert_eq!(new, format!("{CLUSTER_TABLE}# All hosts.\n{note}\n{b}\n\n# All BMCs.\n{bmc_b}"));
    assert_eq!(ConfigEditor::parse(&new).unwrap().free_host_id(), Some(2));
}

#[test]
fn a_value_is_changed_in_place() {
    let text = format!("{CLUSTER_TABLE}{}", host('a')).replace("\nmachine = \"", "\nmachine    =  \"");
    let (new, diff) = edited(&text, |edit| {
        edit.set_value("host", "a", "machine", "\"00000009-0000-0000-0000-000000000001\"");
        edit.set_value("host", "a", "id", "0");
        edit.set_value("device", "bmc-a", "cipher_suite", "3");
        edit.set_value("device", "bmc-q", "cipher_suite", "3");
    });
    assert_eq!(
        new,
        text.replace("00000001-", "00000009-")
            .replace("name = \"bmc-a\"\n", "name = \"bmc-a\"\ncipher_suite = 3\n")
    );
    assert_eq!(
        diff,
        "- machine    =  \"00000001-0000-0000-0000-000000000001\"\n+ machine    =  \"00000009-0000-0000-0000-000000000001\"\n+ cipher_suite = 3\n"
    );
}

/// Removing a host removes it from every list, and removes any probe that ran only on that host.
#[test]
fn removed_host_is_deleted_from_all_lists() {
    let [a, b] = ['a', 'b'].map(host);
    let probe = |name: &str, on: &str| {
        format!("\n[[probe]]\nname = \"{name}\"\nkind = \"tcp\"\naddress = \"10.0.0.9:80\"\non = {on}\n")
    };
    let text =
        format!("{CLUSTER_TABLE}{a}\n{b}{}{}", probe("one", "[\"a\"]"), probe("two", "[\"a\", \"b\"]"));
    Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
    let (new, _) = edited(&text, |edit| edit.remove_hosts(&["a"]));
    let note = "# The id 0 belonged to host a. Do not give this id to another host.\n";
    assert_eq!(new, format!("{CLUSTER_TABLE}{note}\n{b}{}", probe("two", "[\"b\"]")));
    let inline = "host = [ { id = 0, name = \"a\" }, { id = 1, name = \"b\" } ]\n";
    let (new, _) = edited(inline, |edit| edit.remove_hosts(&["b"]));
    assert_eq!(new, "host = [ { id = 0, name = \"a\" } ]\n");
}

#[test]
fn a_part_is_replaced_in_place() {
    let unit = ("systemd", "pg.service");
    let hosts = [host('a'), host('b')].join("\n");
    for (before, after) in [
        ("systemd = { unit = \"pg.service\" }  # ours", "postgres = \"15/main\"  # ours"),
        (
            "parts = [\n  { systemd = 'pg.service' },\n  { systemd = \"web.service\" },\n]",
            "parts = [\n  { postgres = \"15/main\" },\n  { systemd = \"web.service\" },\n]",
        ),
    ] {
        let workload = |part: &str| {
            format!(
                "{CLUSTER_TABLE}{hosts}\n[[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\", \"b\"]\n{part}\n"
            )
        };
        let (new, _) = edited(&workload(before), |edit| {
            assert!(edit.replace_part("db", unit, "postgres = \"15/main\""));
            assert!(!edit.replace_part("db", ("systemd", "other.service"), ""));
        });
        assert_eq!(new, workload(after));
        Cluster::parse(&new, "x").unwrap_or_else(|error| panic!("{error}"));
    }
    let with_sub_table = format!(
        "{CLUSTER_TABLE}{hosts}\n[[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\"]\n[workload.systemd]\nunit = \"pg.service\"\n"
    );
    let (new, _) = edited(&with_sub_table, |edit| assert!(!edit.replace_part("db", unit, "")));
    assert_eq!(new, with_sub_table);
    let (new, diff) = edited(&with_sub_table, |edit| {
        edit.add_workload("name = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\n")
    });
    assert!(diff.starts_with("+\n+ [[workload]]\n+ id = 2\n+ name = \"shop\"\n"), "{diff}");
    assert_eq!(Cluster::parse(&new, "x").unwrap_or_else(|error| panic!("{error}")).workloads.len(), 2);
}

#[test]
fn one_edit_can_add_a_part_and_replace_another() {
    let hosts = [host('a'), host('b')].join("\n");
    let workload = |part: &str| {
        format!(
            "{CLUSTER_TABLE}{hosts}\n[[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\", \"b\"]\n{part}\n"
        )
    };
    let address = "address = \"10.0.0.50/24\"";
    for before in ["systemd = 'pg.service'", "parts = [ { systemd = 'pg.service' } ]"] {
        let (new, _) = edited(&workload(before), |edit| {
            assert!(edit.add_part("db", "systemd", address));
            assert!(edit.replace_part("db", ("systemd", "pg.service"), "postgres = \"15/main\""));
        });
        assert_eq!(new, workload(&format!("parts = [ {{ postgres = \"15/main\" }}, {{ {address} }} ]")));
    }
    for with_sub_table in
        ["[workload.systemd]\nunit = 'pg.service'", "[[workload.parts]]\nsystemd = 'pg.service'"]
    {
        edited(&workload(with_sub_table), |edit| assert!(!edit.add_part("db", "systemd", address)));
    }
}

#[test]
fn the_revision_is_set_in_every_toml_syntax() {
    let note = " # A host that has missed a change has a lower revision, and cannot join.";
    for (before, after) in [
        (
            "[cluster]\nname = \"x\" # ours\n".to_owned(),
            format!("[cluster]\nname = \"x\" # ours\nrevision = 7{note}\n"),
        ),
        ("cluster.name = \"x\"\n".to_owned(), format!("cluster.name = \"x\"\ncluster.revision = 7{note}\n")),
        ("cluster = { name = \"x\" }\n".to_owned(), "cluster = { name = \"x\", revision = 7 }\n".to_owned()),
        ("[cluster]\nrevision = 6 # old\n".to_owned(), "[cluster]\nrevision = 7 # old\n".to_owned()),
    ] {
        let mut edit = ConfigEditor::parse(&before).unwrap();
        edit.set_revision(7);
        assert_eq!(edit.edited_text(), after);
    }
}

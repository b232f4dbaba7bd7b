//! `cluster.toml` after a host was added, changed or removed: all other letters stay.

use crate::{Cluster, ConfigEditor};

const HOST: &str = "# Host d\n[[host]]\nid = 3\nname = \"d\"\nmachine = \"00000004-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.4:7411\"]\n";
const DEVICE: &str = "[[device]]\nname = \"bmc-d\"\nkind = \"ipmi\"\nfences = \"d\"\naddress = \"10.0.1.4:623\"\nuser = \"u\"\n\
    password = { file = \"/d.pass\" }\nguid = \"a123456789abcdefa123456789abcde4\"\n";

fn edited(text: &str, change: impl Fn(&mut ConfigEditor<'_>)) -> (String, String) {
    let mut edit = ConfigEditor::parse(text).unwrap();
    change(&mut edit);
    (edit.edited_text(), edit.diff())
}

/// A host is named by its letter, which is part of its UUID, its link and its BMC.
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

const HEAD: &str = "# Ours.\n[cluster]\nname = 'x'   # short\nkeys = [ { id = 1, file = \"/k\" } ]\n\n";

#[test]
fn a_host_is_added_and_removed_as_the_file_is_written() {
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
        let (before, after) = (workload(before), workload(after));
        let text = format!("{HEAD}{a}\n{b}{before}");
        let (new, lines) = edited(&text, |edit| {
            assert_eq!(edit.free_host_id(), Some(2));
            edit.add_host(HOST, DEVICE);
            edit.allow_on_host("db", "d");
        });
        assert_eq!(new, format!("{HEAD}{a}\n{b}\n{d}{after}"));
        let cluster = Cluster::parse(&new, "x").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!((cluster.hosts.len(), cluster.devices.len(), cluster.workloads[0].hosts.len()), (3, 3, 3));
        assert!(
            lines.starts_with("+\n+ # Host d\n+ [[host]]\n+ id = 3\n") && !lines.contains("cluster"),
            "{lines}"
        );
        let crlf = edited(&text.replace('\n', "\r\n"), |edit| edit.add_host(HOST, DEVICE)).0;
        assert!(!crlf.replace("\r\n", "").contains('\n'), "{crlf:?}");

        let (old, lines) = edited(&new, |edit| edit.remove_hosts(&["d"]));
        // A comma may stay behind the last host of a list.
        let expected = format!("{HEAD}{a}\n{b}\n{note}{before}");
        assert_eq!(
            old.replace("b\",   #", "b\"   #").replace("'b',]", "'b']"),
            expected.replace("'b',]", "'b']")
        );
        assert!(lines.contains("- fences = \"d\"\n") && lines.contains(&format!("+ {note}")), "{lines}");
        let cluster = Cluster::parse(&old, "x").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!((cluster.hosts.len(), cluster.devices.len(), cluster.workloads[0].hosts.len()), (2, 2, 2));
        assert_eq!(ConfigEditor::parse(&old).unwrap().free_host_id(), Some(2));
    }
}

#[test]
fn hosts_and_devices_that_stand_apart_stay_apart() {
    let split = |name: char| {
        let tables = host(name);
        let (host, device) = tables.split_once("\n\n").unwrap();
        (host.trim_start_matches(|char| char != '[').to_owned(), device.to_owned())
    };
    let [(a, bmc_a), (b, bmc_b), (_, bmc_d)] = ['a', 'b', 'd'].map(split);
    let text = format!("{HEAD}# All hosts.\n{a}\n\n{b}\n\n# All BMCs.\n{bmc_a}\n{bmc_b}");
    let (new, _) = edited(&text, |edit| edit.add_host(HOST, DEVICE));
    assert_eq!(
        new,
        format!("{HEAD}# All hosts.\n{a}\n\n{b}\n\n{HOST}\n# All BMCs.\n{bmc_a}\n{bmc_b}\n{bmc_d}")
    );
    // The comments above the first host and the first BMC are about all of them.
    let (new, _) = edited(&text, |edit| edit.remove_hosts(&["a"]));
    let note = "# The id 0 belonged to host a. Do not give this id to another host.\n";
    assert_eq!(new, format!("{HEAD}# All hosts.\n{note}\n{b}\n\n# All BMCs.\n{bmc_b}"));
    assert_eq!(ConfigEditor::parse(&new).unwrap().free_host_id(), Some(2));
}

#[test]
fn a_setting_gets_another_value_in_its_place() {
    let text = format!("{HEAD}{}", host('a')).replace("\nmachine = \"", "\nmachine    =  \"");
    let (new, lines) = edited(&text, |edit| {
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
        lines,
        "- machine    =  \"00000001-0000-0000-0000-000000000001\"\n+ machine    =  \"00000009-0000-0000-0000-000000000001\"\n+ cipher_suite = 3\n"
    );
}

/// A probe that runs on the removed host alone goes with it, and the last host of a list may be any of them.
#[test]
fn no_list_keeps_a_removed_host() {
    let [a, b] = ['a', 'b'].map(host);
    let probe = |name: &str, on: &str| {
        format!("\n[[probe]]\nname = \"{name}\"\nkind = \"tcp\"\naddress = \"10.0.0.9:80\"\non = {on}\n")
    };
    let text = format!("{HEAD}{a}\n{b}{}{}", probe("one", "[\"a\"]"), probe("two", "[\"a\", \"b\"]"));
    Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
    let (new, _) = edited(&text, |edit| edit.remove_hosts(&["a"]));
    let note = "# The id 0 belonged to host a. Do not give this id to another host.\n";
    assert_eq!(new, format!("{HEAD}{note}\n{b}{}", probe("two", "[\"b\"]")));
    let inline = "host = [ { id = 0, name = \"a\" }, { id = 1, name = \"b\" } ]\n";
    let (new, _) = edited(inline, |edit| edit.remove_hosts(&["b"]));
    assert_eq!(new, "host = [ { id = 0, name = \"a\" } ]\n");
}

#[test]
fn a_part_becomes_another_one_where_it_stands() {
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
            format!("{HEAD}{hosts}\n[[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\", \"b\"]\n{part}\n")
        };
        let (new, _) = edited(&workload(before), |edit| {
            assert!(edit.replace_part("db", unit, "postgres = \"15/main\""));
            assert!(!edit.replace_part("db", ("systemd", "other.service"), ""));
        });
        assert_eq!(new, workload(after));
        Cluster::parse(&new, "x").unwrap_or_else(|error| panic!("{error}"));
    }
    let apart = format!(
        "{HEAD}{hosts}\n[[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\"]\n[workload.systemd]\nunit = \"pg.service\"\n"
    );
    let (new, _) = edited(&apart, |edit| assert!(!edit.replace_part("db", unit, "")));
    assert_eq!(new, apart);
    let (new, lines) = edited(&apart, |edit| {
        edit.add_workload("name = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\n")
    });
    assert!(lines.starts_with("+\n+ [[workload]]\n+ id = 2\n+ name = \"shop\"\n"), "{lines}");
    assert_eq!(Cluster::parse(&new, "x").unwrap_or_else(|error| panic!("{error}")).workloads.len(), 2);
}

#[test]
fn a_part_is_added_after_one_that_is_replaced() {
    let hosts = [host('a'), host('b')].join("\n");
    let workload = |part: &str| {
        format!("{HEAD}{hosts}\n[[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\", \"b\"]\n{part}\n")
    };
    let address = "address = \"10.0.0.50/24\"";
    for before in ["systemd = 'pg.service'", "parts = [ { systemd = 'pg.service' } ]"] {
        let (new, _) = edited(&workload(before), |edit| {
            assert!(edit.add_part("db", "systemd", address));
            assert!(edit.replace_part("db", ("systemd", "pg.service"), "postgres = \"15/main\""));
        });
        assert_eq!(new, workload(&format!("parts = [ {{ postgres = \"15/main\" }}, {{ {address} }} ]")));
    }
    for apart in ["[workload.systemd]\nunit = 'pg.service'", "[[workload.parts]]\nsystemd = 'pg.service'"] {
        edited(&workload(apart), |edit| assert!(!edit.add_part("db", "systemd", address)));
    }
}

#[test]
fn the_revision_is_set_however_the_table_is_written() {
    let note = " # A host that has missed a change has a lower one, and cannot join.";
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

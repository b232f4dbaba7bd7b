//! Checks the exact error messages for invalid configurations. This file covers TOML syntax and the file as a
//! whole, and the submodules cover individual tables.

mod devices;
mod hosts;
mod jobs;
mod timing;
mod workloads;

use std::fmt::Write as _;

use super::{super::Cluster, VALID_CONFIG};

/// Returns the error for the valid configuration with `from` replaced by `to`, or "accepted" if there is
/// none.
fn parse_outcome(from: &str, to: &str) -> String {
    assert!(VALID_CONFIG.contains(from), "the sound text has no {from:?}");
    match Cluster::parse(&VALID_CONFIG.replacen(from, to, 1), "cluster.toml") {
        Ok(_) => "accepted".to_owned(),
        Err(error) => error.to_string(),
    }
}

#[track_caller]
fn assert_refused(from: &str, to: &str, message: &str) {
    let actual = parse_outcome(from, to);
    assert_eq!(actual, message.trim_matches('\n'), "\n--- said:\n{actual}\n---");
}

/// The TOML parser's own messages for these mistakes are misleading. For `[host]`, the user might even
/// conclude that a host has to be deleted.
#[test]
fn common_toml_mistakes_get_specific_messages() {
    const SPECIAL_SPACE: &str = "the line has a Unicode space (U+00A0) that looks like an ordinary one\n";
    for (from, to, expected) in [
        ("[[host]]", "[host]", "`[host]` can be written only once, but the file has several\n"),
        ("name = \"edge-a\"", "name = \u{201c}edge-a\u{201d}", "the line has typographic quotation marks\n"),
        ("hosts = [\"b\", \"a\"]", "hosts = \"a\"", "`hosts` must be a list in brackets\n"),
        ("name = \"edge-a\"", "name =\u{a0}\"edge-a\"", SPECIAL_SPACE),
        ("name = \"edge-a\"", "name\u{a0}= \"edge-a\"", SPECIAL_SPACE),
        ("name = \"edge-a\"", "\u{a0}name = \"edge-a\"", SPECIAL_SPACE),
        ("name = \"edge-a\"", "name = \"edge-a\"\u{a0}", SPECIAL_SPACE),
    ] {
        let error = parse_outcome(from, to);
        assert!(error.contains(expected) && error.contains("fix: "), "{error}");
    }
}

#[test]
fn syntax_errors_and_unknown_keys_are_rejected() {
    assert_refused(
        "budget = 2",
        "bugdet = 2",
        r#"
cluster.toml:21:1: `bugdet` is not a valid setting here
21 | bugdet
   | ^^^^^^
  fix: did you mean `budget`?
"#,
    );
    assert_refused(
        "budget = 2",
        "grace = \"2s\"",
        r#"
cluster.toml:21:1: `grace` is not a valid setting here
21 | grace
   | ^^^^^
  fix: if it is meant for [timing], move it there. Otherwise, valid settings here are: mode, budget, budget_window, after_off, after_power_failure, power_from, quarantine_after, quarantine_window, storage_timeout
"#,
    );
    assert_refused(
        "budget = 2",
        "budget = \"2\"",
        r#"
cluster.toml:21:10: `budget` must be a whole number without quotation marks
21 | budget = "2"
   |          ^^^
  fix: write budget = 2
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "grace = 3",
        r#"
cluster.toml:9:9: `grace` must be a string in quotation marks
9 | grace = 3
  |         ^
  fix: write the value with its unit (ms, s, min or h), such as grace = "3s"
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "grace = ",
        r#"
cluster.toml:9:9: `grace` has no value
9 | grace = 
  |         ^
  fix: write a value such as grace = "5s"
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "grace = \"3s\"\ngrace = \"4s\"",
        r#"
cluster.toml:10:1: `grace` is written twice
10 | grace
   | ^^^^^
  fix: remove one of the two entries with the same name, or write the header of the next table above the second one
"#,
    );
    assert_refused(
        "user = \"admin\"\n",
        "",
        r#"
cluster.toml:42:8: device `bmc-a` has no `user`
42 | name = "bmc-a"
   |        ^^^^^^^
  fix: add `user`, which a device of kind "ipmi" needs
"#,
    );
    assert_refused(
        "[cluster]\n",
        "[claster]\n",
        r#"
cluster.toml:2:2: `claster` is not a valid table
2 | [claster
  |  ^^^^^^^
  fix: did you mean [cluster]?
"#,
    );
}

#[test]
fn invalid_cluster_settings_and_oversized_files_are_rejected() {
    assert_refused(
        "name = \"edge-a\"",
        "name = \"Edge A\"",
        r#"
cluster.toml:3:8: `Edge A` is not a valid cluster name
3 | name = "Edge A"
  |        ^^^^^^^^
  fix: use 1 to 32 lower-case letters, digits and hyphens
"#,
    );
    assert_refused(
        "name = \"edge-a\"",
        "name = \"edge-a\"\nprofile = \"slow\"",
        r#"
cluster.toml:4:11: `slow` is not a valid profile
4 | profile = "slow"
  |           ^^^^^^
  fix: write "default" or "fast" or "wan"
"#,
    );
    // SAFE-3: a watchdog resets a host that has lost quorum, which contradicts keeping its workloads running.
    assert_refused(
        "name = \"edge-a\"",
        "name = \"edge-a\"\non_quorum_loss = \"keep\"",
        r#"
cluster.toml:12:1: [watchdog] cannot be used with on_quorum_loss = "keep"
12 | [watchdog]
   | ^^^^^^^^^^
  fix: remove [watchdog], or write on_quorum_loss = "stop"
"#,
    );
    assert_refused(
        "budget = 2",
        "budget = 0",
        r#"
cluster.toml:21:10: fencing.budget 0 is out of range
21 | budget = 0
   |          ^
  fix: write a number from 1 to 31
"#,
    );
    assert_refused(
        "mqtt://10.0.0.9:1883",
        "http://10.0.0.9",
        r#"
cluster.toml:17:10: `http://10.0.0.9` is not a valid broker address
17 | broker = "http://10.0.0.9"
   |          ^^^^^^^^^^^^^^^^^
  fix: write "mqtt://HOST" or "mqtt://HOST:PORT", or with TLS "mqtts://HOST"
"#,
    );
    assert_refused(
        "mqtt://10.0.0.9:1883",
        "mqtts://10.0.0.9:8883",
        r#"
cluster.toml:17:10: a broker with TLS needs `ca`
17 | broker = "mqtts://10.0.0.9:8883"
   |          ^^^^^^^^^^^^^^^^^^^^^^^
  fix: add ca = "/path", the PEM file of the CA that signed the broker's certificate
"#,
    );
    assert_refused(
        "broker = \"mqtt://10.0.0.9:1883\"",
        "broker = \"mqtt://10.0.0.9\"\nusername = \"agent\"",
        r#"
cluster.toml:18:12: `username` needs a `password`
18 | username = "agent"
   |            ^^^^^^^
  fix: add password = { file = "..." }
"#,
    );
    let without_hosts = "[cluster]\nname=\"x\"\nkeys=[{id=1,file=\"/k\"}]\n";
    assert_eq!(
        Cluster::parse(without_hosts, "f").unwrap_err().to_string(),
        "f: the file has no [[host]]\n  fix: add a [[host]] for each host"
    );
    let mut oversized = without_hosts.to_owned();
    for id in 0..33 {
        let machine = format!("4c4c4544-0051-3510-8052-b4c04f4d{id:04x}");
        write!(
            oversized,
            "[[host]]\nid={id}\nname=\"h{id}\"\nmachine=\"{machine}\"\nlinks=[\"10.0.0.{}:1\"]\n",
            id + 1
        )
        .unwrap();
    }
    assert_eq!(
        Cluster::parse(&oversized, "f").unwrap_err().to_string(),
        "f:164:1: the file has more than 32 hosts\n164 | [[host]]\n    | ^^^^^^^^\n  fix: split the hosts into several clusters"
    );
    let mut oversized = VALID_CONFIG.to_owned();
    for id in 0..255 {
        write!(
            oversized,
            "[[workload]]\nid={id}\nname=\"w{id}\"\nhosts=[\"a\"]\nlibvirt={{domain=\"d\",xml=\"/x\"}}\n"
        )
        .unwrap();
    }
    assert_eq!(
        Cluster::parse(&oversized, "f").unwrap_err().message(),
        "the file has more than 256 workloads"
    );
    assert_eq!(
        Cluster::parse(&" ".repeat(1 << 21), "f").unwrap_err().to_string(),
        "f: the file has 2097152 bytes, more than 1048576\n  fix: check that the path of the configuration file is correct"
    );
}

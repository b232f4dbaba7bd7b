//! Checks the error messages for invalid fence devices and references to secrets.

use super::{assert_refused, parse_outcome};
use crate::Cluster;
use crate::tests::VALID_CONFIG;

#[test]
fn invalid_ipmi_devices_are_rejected() {
    assert_refused(
        "fences = \"b\"",
        "fences = \"q\"",
        r#"
cluster.toml:54:10: there is no host `q`
54 | fences = "q"
   |          ^^^
  fix: add a [[host]] with the name `q`, or write one of: a, b, c
"#,
    );
    assert_refused(
        "name = \"bmc-b\"",
        "name = \"bmc-a\"",
        r#"
cluster.toml:52:8: device `bmc-a` is already used in line 42
52 | name = "bmc-a"
   |        ^^^^^^^
  fix: choose another name
"#,
    );
    assert_refused(
        "kind = \"ipmi\"",
        "kind = \"redfisch\"",
        r#"
cluster.toml:43:8: `redfisch` is not a valid kind of device
43 | kind = "redfisch"
   |        ^^^^^^^^^^
  fix: did you mean `redfish`? Valid values are: "ipmi", "redfish", "hypervisor", "switch", "haproxy", "agent", "plug", "scsi", "nft", "route", "lun"
"#,
    );
    assert_refused(
        "kind = \"ipmi\"",
        "kind = \"redfish\"",
        r#"
cluster.toml:48:1: `guid` is not a valid setting of a device of kind "redfish"
48 | guid
   | ^^^^
  fix: did you mean `uuid`?
"#,
    );
    // SAFE-4: a GUID that is a factory default, or that two hosts share, cannot prove which host a BMC
    // controls.
    assert_refused(
        "A123456789ABCDEFA123456789ABCDE2",
        "00000000000000000000000000000000",
        r#"
cluster.toml:59:8: many BMCs ship with this GUID, so the GUID does not identify the BMC
59 | guid = "00000000000000000000000000000000"
   |        ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  fix: replace `guid` with `mac`, the MAC address that `ipmitool lan print` shows on the BMC's host
"#,
    );
    assert_refused(
        "A123456789ABCDEFA123456789ABCDE2",
        "ffffffffffffffffffffffffffffffff",
        r#"
cluster.toml:59:8: many BMCs ship with this GUID, so the GUID does not identify the BMC
59 | guid = "ffffffffffffffffffffffffffffffff"
   |        ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  fix: replace `guid` with `mac`, the MAC address that `ipmitool lan print` shows on the BMC's host
"#,
    );
    assert_refused(
        "A123456789ABCDEFA123456789ABCDE2",
        "a123456789abcdefa123456789abcde1",
        r#"
cluster.toml:59:8: device `bmc-b` has the same GUID as `bmc-a`, which fences host `a`
59 | guid = "a123456789abcdefa123456789abcde1"
   |        ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  fix: write the GUID of the fenced host's BMC. If both BMCs have the same GUID, replace `guid` in both devices with `mac`, the MAC address that `ipmitool lan print` shows
"#,
    );
    assert_refused(
        "A123456789ABCDEFA123456789ABCDE2",
        "E1CDAB89-6745-23A1-EFCD-AB89674523A1",
        r#"
cluster.toml:59:8: device `bmc-b` has the same GUID as `bmc-a`, which fences host `a`
59 | guid = "E1CDAB89-6745-23A1-EFCD-AB89674523A1"
   |        ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  fix: write the GUID of the fenced host's BMC. If both BMCs have the same GUID, replace `guid` in both devices with `mac`, the MAC address that `ipmitool lan print` shows
"#,
    );
    assert_refused(
        "A123456789ABCDEFA123456789ABCDE2",
        "a1234567-89ab-cdef-a123",
        r#"
cluster.toml:59:8: `a1234567-89ab-cdef-a123` is not a valid BMC GUID
59 | guid = "a1234567-89ab-cdef-a123"
   |        ^^^^^^^^^^^^^^^^^^^^^^^^^
  fix: write the 32 hexadecimal digits that `ipmitool mc guid` prints
"#,
    );
    assert_refused(
        "10.77.1.102:623",
        "10.77.1.101:623",
        r#"
cluster.toml:55:11: device `bmc-b` has the same address as `bmc-a`, which fences host `a`
55 | address = "10.77.1.101:623"
   |           ^^^^^^^^^^^^^^^^^
  fix: write the address of the fenced host's BMC
"#,
    );
    assert_refused(
        "10.77.1.102:623",
        "10.77.1.102",
        r#"
cluster.toml:55:11: `10.77.1.102` is not a valid BMC address
55 | address = "10.77.1.102"
   |           ^^^^^^^^^^^^^
  fix: write a numeric address with its port, such as "10.0.0.1:7411" or "[fd00::1]:7411". Host names are not accepted, because they depend on DNS
"#,
    );
    assert_refused(
        "cipher_suite = 3",
        "cipher_suite = 0",
        r#"
cluster.toml:58:16: cipher suite 0 is not supported
58 | cipher_suite = 0
   |                ^
  fix: write cipher suite 17 (SHA-256), or cipher suite 3 (SHA-1) if the BMC does not support 17
"#,
    );
    assert_refused(
        "deadline = \"4s\"",
        "retries = 99",
        r#"
cluster.toml:49:11: device retries 99 is out of range
49 | retries = 99
   |           ^^
  fix: write a number from 1 to 10
"#,
    );
}

#[test]
fn ipmi_user_name_is_validated() {
    let outcome_for_user = |user: &str| parse_outcome("user = \"admin\"", &format!("user = \"{user}\""));
    assert_eq!(outcome_for_user(&"u".repeat(16)), "accepted");
    for user in ["", "a b", "\u{e9}", &"u".repeat(17)] {
        let error = outcome_for_user(user);
        assert!(error.contains("is not a valid IPMI user name"), "{user}: {error}");
    }
}

#[test]
fn invalid_secrets_are_rejected_without_being_quoted() {
    // SAFE-6: neither the value nor its line is shown.
    assert_refused(
        "{ file = \"/etc/palisade/bmc-a.pass\" }",
        // The value is as long as a private key.
        &format!("\"{}\"", "hunter2 ".repeat(400)),
        r#"
cluster.toml:47:12: a secret must not be written in the configuration file
  fix: put the secret in a file that belongs to root and has mode 0600, and write { file = "/path" } in place of the secret. Also change the secret, because others may have read it
"#,
    );
    assert_refused(
        "{ file = \"/etc/palisade/bmc-a.pass\" }",
        "\"hunter2",
        r#"
cluster.toml:47:20: a quotation mark is missing
  fix: write a value such as password = { file = "/etc/palisade/bmc-b.pass" }
"#,
    );
    assert_refused(
        "password = { credential = \"bmc-b\" }",
        "pasword = \"hunter2\"",
        r#"
cluster.toml:57:1: `pasword` is not a valid setting here
57 | pasword
   | ^^^^^^^
  fix: did you mean `password`?
"#,
    );
    assert_refused(
        "[ { id = 1, file = \"/etc/palisade/cluster.key\" } ]",
        "[ \"00ff\" ]",
        r#"
cluster.toml:4:10: a secret must not be written in the configuration file
  fix: put the secret in a file that belongs to root and has mode 0600, and write { file = "/path" } in place of the secret. Also change the secret, because others may have read it
"#,
    );
    assert_refused(
        "{ credential = \"bmc-b\" }",
        "{ credential = \"bmc-b\", file = \"/x\" }",
        r#"
cluster.toml:57:12: a secret needs exactly one of `file` and `credential`
  fix: write { file = "/path" } or { credential = "name" }
"#,
    );
    assert_refused(
        "{ credential = \"bmc-b\" }",
        "{ credential = \"../x\" }",
        r#"
cluster.toml:57:27: `credential` is not a valid name
  fix: write the name of a systemd credential: 1 to 64 letters, digits, dots, underscores and hyphens
"#,
    );
    assert_refused(
        "\"/etc/palisade/cluster.key\"",
        "\"cluster.key\"",
        r#"
cluster.toml:4:27: `file` is not an absolute path
  fix: put the secret in a file that belongs to root and has mode 0600, and write the full path of this file, beginning with a slash
"#,
    );
    assert_refused(
        "/etc/palisade/witness.key",
        "/etc/palisade/cluster.key",
        r#"
cluster.toml:18:8: the witness must not share a key with [cluster]
18 | keys = [ { id = 1, file = "/etc/palisade/cluster.key" } ]
   |        ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  fix: create a key with `palisade keygen witness`, and add the path of the new key file to `keys` in [witness]
"#,
    );
    assert_refused(
        "file = \"/etc/palisade/cluster.key\" }",
        "file = \"/etc/palisade/cluster.key\" }, { id = 1, file = \"/etc/palisade/new.key\" }",
        r#"
cluster.toml:4:65: key id 1 is already used in line 4
4 | keys = [ { id = 1, file = "/etc/palisade/cluster.key" }, { id = 1, file = "/etc/palisade/new.key" } ]
  |                                                                 ^
  fix: choose another id for the new key
"#,
    );
}

#[test]
fn safe_4_a_mac_address_binds_one_bmc_to_one_host() {
    let parse = |identity_a: &str, identity_b: &str| {
        let text = VALID_CONFIG.replacen("guid = \"a123456789abcdefa123456789abcde1\"", identity_a, 1);
        let text = text.replacen("guid = \"A123456789ABCDEFA123456789ABCDE2\"", identity_b, 1);
        Cluster::parse(&text, "cluster.toml").map(drop).map_err(|error| error.to_string())
    };
    let first = "mac = \"3C:EC:EF:12:34:56\"";
    assert_eq!(parse(first, "mac = \"3cecef123457\""), Ok(()));
    for (second, expected) in [
        ("mac = \"3c-ec-ef-12-34-56\"", "has the same MAC address as `bmc-a`"),
        ("mac = \"00:00:00:00:00:00\"", "does not identify a BMC"),
        ("mac = \"3c:ec:ef\"", "is not a valid MAC address"),
        ("mac = \"3cecef123457\"\nguid = \"a123456789abcdefa123456789abcde2\"", "cannot be used together"),
        ("", "`guid`"),
    ] {
        let error = parse(first, second).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

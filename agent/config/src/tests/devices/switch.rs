//! Tests of the device kind `switch`, which disables a host's switch port over SNMP.

use super::*;

/// Parses the valid configuration, with an additional switch device for host b that has these settings.
fn with_switch(settings: &str) -> Result<Cluster, ConfigError> {
    let device = format!(
        "[[device]]\nname = \"port-b\"\nkind = \"switch\"\nfences = \"b\"\nlevel = 2\n{settings}\n\n[[storage]]"
    );
    Cluster::parse(&VALID_CONFIG.replacen("[[storage]]", &device, 1), "cluster.toml")
}

#[test]
fn switch_settings_are_parsed_and_validated() {
    let v2c = "address = \"10.77.1.50:161\"\ncommunity = { file = \"/c\" }\n";
    let passwords = "auth_password = { file = \"/a\" }\npriv_password = { file = \"/p\" }\n";
    let v3 = format!("address = \"10.77.1.50:161\"\nuser = \"palisade\"\n{passwords}");
    for (settings, port, alias, is_unencrypted) in [
        (format!("{v2c}port = \"Gi1/0/12\""), SwitchPort::Name("Gi1/0/12".to_owned()), "b", true),
        (format!("{v2c}port = 12\nalias = \"rack 3\"\nrace = true"), SwitchPort::Index(12), "rack 3", true),
        (format!("{v3}port = \"12\""), SwitchPort::Name("12".to_owned()), "b", false),
        (
            format!("{v3}port = 12\nauth_protocol = \"sha1\"\npriv_protocol = \"aes128\""),
            SwitchPort::Index(12),
            "b",
            false,
        ),
    ] {
        let cluster = with_switch(&settings).unwrap_or_else(|error| panic!("{error}"));
        let device = cluster.devices.iter().find(|device| device.name == "port-b").unwrap();
        let DeviceKind::Switch(switch) = &device.kind else { panic!("a switch") };
        assert_eq!((&switch.port, switch.alias.0.as_str()), (&port, alias));
        assert_eq!(
            (device.effect, device.races_with_power),
            (FenceEffect::Network, settings.contains("race"))
        );
        assert_eq!(cluster.warnings().iter().any(|warning| warning.contains("SNMPv2c")), is_unencrypted);
        let uses_sha1 = matches!(switch.login, SnmpLogin::User { auth: SnmpAuth::Sha1, .. });
        assert_eq!(uses_sha1, settings.contains("sha1"));
        let with_moved_secrets = settings.replace("/c", "/elsewhere").replace("/a\"", "/elsewhere\"");
        assert_eq!(
            with_switch(&with_moved_secrets).unwrap().digest(),
            cluster.digest(),
            "where a secret lies"
        );
        let with_other_port = settings.replace("port = 12", "port = 13").replace("12\"", "13\"");
        assert_ne!(with_switch(&with_other_port).unwrap().digest(), cluster.digest(), "another port");
    }

    for (settings, expected) in [
        (v2c.to_owned(), "has no `port`"),
        (format!("{v2c}port = 0"), "not a valid switch port"),
        (format!("{v2c}port = \"\""), "not a valid switch port"),
        // SAFE-4: the alias identifies the port, so it must be a value that a switch can report.
        (format!("{v2c}port = 1\nalias = \"\""), "not a valid port alias"),
        (format!("{v2c}port = 1\nalias = \"{}\"", "b".repeat(65)), "not a valid port alias"),
        (format!("{}port = 1", v3.replace("\"palisade\"", "\"\"")), "not a valid SNMP user name"),
        (format!("{v2c}port = 1\nuser = \"x\""), "cannot be used together"),
        (
            format!("{v2c}port = 1\nauth_protocol = \"sha1\""),
            "an SNMPv3 setting cannot be used with `community`",
        ),
        ("address = \"10.77.1.50:161\"\nport = 1".to_owned(), "has no `user` and no `community`"),
        (format!("{v3}port = 1\nauth_protocol = \"md5\""), "`auth_protocol`"),
        (format!("{v3}port = 1\npriv_protocol = \"des\""), "`priv_protocol`"),
        (
            format!("{}port = 1", v3.replace("priv_password = { file = \"/p\" }\n", "")),
            "has no `priv_password`",
        ),
        (
            format!("{}port = 1", v3.replace("auth_password = { file = \"/a\" }\n", "")),
            "has no `auth_password`",
        ),
        (
            format!("{v2c}port = 1\nproof = \"power_off\""),
            "not a valid setting of a device of kind \"switch\"",
        ),
        (
            format!("{v2c}port = 1\npassword = {{ file = \"/x\" }}"),
            "not a valid setting of a device of kind \"switch\"",
        ),
        (format!("{v2c}port = 1\nstorage = [\"images\"]"), "does not block the host from storage"),
    ] {
        let error = with_switch(&settings).unwrap_err().to_string();
        assert!(error.contains(expected), "{settings}: {error}");
        assert!(!error.contains("write proof"), "no way out of a switch's: {error}");
    }

    let with_second_device = |fences: &str, rest: &str| {
        with_switch(&format!(
            "{v2c}port = 1\n\n[[device]]\nname = \"second\"\nkind = \"switch\"\nfences = \"{fences}\"\nlevel = 2\n{v2c}{rest}"
        ))
    };
    assert!(with_second_device("b", "port = 2").is_ok(), "two links of one host");
    assert!(with_second_device("c", "port = 2").is_ok());
    // SAFE-4: two devices must not share a port, and two hosts must not share an alias.
    for (fences, rest, expected) in [
        ("b", "port = 1", "is the same as"),
        ("c", "port = 1", "is the same as"),
        ("c", "port = 2\nalias = \"b\"", "the same port alias as"),
    ] {
        let error = with_second_device(fences, rest).unwrap_err().to_string();
        assert!(error.contains(expected), "{fences} {rest}: {error}");
    }
}

//! Tests of the device kind `redfish`, which powers off a host through its management controller (BMC).

use super::*;

/// Parses the valid configuration, with host b's BMC replaced by a Redfish device that has these settings.
fn with_redfish(settings: &str) -> Result<Cluster, ConfigError> {
    Cluster::parse(&with_redfish_text(settings), "cluster.toml")
}

fn with_redfish_text(settings: &str) -> String {
    let start = VALID_CONFIG.find("[[device]]\nname = \"bmc-b\"").unwrap();
    let end = start + VALID_CONFIG[start..].find("[[storage]]").unwrap();
    let device = format!(
        "[[device]]\nname = \"bmc-b\"\nkind = \"redfish\"\nfences = \"b\"\naddress = \"10.77.1.102:443\"\n\
         user = \"admin\"\npassword = {{ credential = \"bmc-b\" }}\n{settings}\n\n"
    );
    VALID_CONFIG.replacen(&VALID_CONFIG[start..end], &device, 1)
}

#[test]
fn redfish_settings_and_defaults_are_parsed() {
    let cluster = with_redfish("ca = \"/etc/palisade/bmc-ca.pem\"").unwrap_or_else(|error| panic!("{error}"));
    let host = cluster.host_named("b").unwrap();
    let device = cluster.devices_of(host.id).next().unwrap();
    let DeviceKind::Redfish(redfish) = &device.kind else { panic!("a Redfish service") };
    let machine: String = host.machine_id.bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(redfish.uuid.0, machine);
    let tls = redfish.tls.as_ref().unwrap();
    assert_eq!(
        (tls.ca.to_str(), tls.server_name.as_str()),
        (Some("/etc/palisade/bmc-ca.pem"), "10.77.1.102")
    );
    assert_eq!((redfish.auth, redfish.system.as_deref()), (RedfishAuth::Session, None));
    assert_eq!((device.answer_timeout, device.max_tries), (Duration::secs(6), 3));
    for name in ["bmc-b.lab.example", "fd00::66"] {
        let with_tls_name = with_redfish(&format!("ca = \"/x\"\ntls_name = \"{name}\"")).unwrap();
        let device = &with_tls_name.devices_of(host.id).next().unwrap().kind;
        assert!(
            matches!(device, DeviceKind::Redfish(redfish) if redfish.tls.as_ref().unwrap().server_name == name)
        );
    }
    let settings = "insecure_http = true\nauth = \"basic\"\nsystem = \"/redfish/v1/Systems/2\"\n\
                    uuid = \"4C4C4544-0051-3510-8052-00000000000A\"";
    let cluster = with_redfish(settings).unwrap_or_else(|error| panic!("{error}"));
    let device = cluster.devices_of(host.id).next().unwrap();
    let DeviceKind::Redfish(redfish) = &device.kind else { panic!("a Redfish service") };
    assert_eq!(redfish.uuid.0, "4c4c454400513510805200000000000a");
    assert_eq!((redfish.tls.as_ref(), redfish.auth), (None, RedfishAuth::Basic));
    assert_eq!(redfish.system.as_deref(), Some("/redfish/v1/Systems/2"));
    assert!(cluster.warnings().iter().any(|warning| warning.contains("plain HTTP")));
}

/// SAFE-4: a Redfish device and an IPMI device with the same IP address are the same BMC.
#[test]
fn two_hosts_cannot_share_a_bmc_across_protocols() {
    let text = with_redfish_text("ca = \"/x\"").replace("10.77.1.102:443", "10.77.1.101:443");
    let error = Cluster::parse(&text, "cluster.toml").unwrap_err().to_string();
    assert!(error.contains("device `bmc-b` has the same address as `bmc-a`"), "{error}");
}

#[test]
fn invalid_redfish_settings_are_rejected() {
    let table = [
        ("", "device `bmc-b` has no `ca`"),
        ("insecure_http = false", "device `bmc-b` has no `ca`"),
        ("ca = \"/x\"\ninsecure_http = true", "cannot be used together"),
        ("ca = \"x\"", "`x` is not an absolute path"),
        ("ca = \"/x\"\nauth = \"digest\"", "`digest` is not a valid `auth`"),
        ("ca = \"/x\"\nsystem = \"http://other/\"", "is not a valid path of a Redfish system"),
        ("ca = \"/x\"\nsystem = \"//other/x\"", "is not a valid path of a Redfish system"),
        ("ca = \"/x\"\ntls_name = \"a b\"", "is not a valid host name"),
        ("ca = \"/x\"\ntls_name = \"10.0.0.1:443\"", "is not a valid host name"),
        (
            "ca = \"/x\"\ncipher_suite = 3",
            "`cipher_suite` is not a valid setting of a device of kind \"redfish\"",
        ),
    ];
    for (settings, expected) in table {
        let error = with_redfish(settings).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("  fix: "), "{settings}: {error}");
    }
    // SAFE-4: a malformed UUID or a factory default cannot identify a machine.
    for uuid in ["", "a1", &"0".repeat(32), &"F".repeat(32), &"g".repeat(32)] {
        let error = with_redfish(&format!("ca = \"/x\"\nuuid = \"{uuid}\"")).unwrap_err().to_string();
        assert!(error.contains("not a valid system UUID"), "{uuid}: {error}");
    }
    for user in ["", "a:b", "a\\nb"] {
        let text = with_redfish_text("ca = \"/x\"").replacen(
            "user = \"admin\"\npassword = { credential",
            &format!("user = \"{user}\"\npassword = {{ credential"),
            1,
        );
        let error = Cluster::parse(&text, "cluster.toml").unwrap_err().to_string();
        assert!(error.contains("is not a valid Redfish user name"), "{user}: {error}");
    }
}

/// SAFE-10: if the host has a fallback device on a later level, a slow BMC must not delay that device by more
/// than `deadline * retries`.
#[test]
fn safe_10_a_fallback_device_shortens_the_slow_reading_timeout() {
    let plug = "[[device]]\nname = \"plug-b\"\nkind = \"plug\"\nfences = \"b\"\nmodel = \"shelly_gen1\"\n\
                address = \"10.77.1.9:80\"\nmac = \"a8:03:2a:b6:36:ec\"\nlevel = 2";
    for (extra, seconds) in [(String::new(), 60), (plug.to_owned(), 12), (format!("level = 3\n{plug}"), 60)] {
        let cluster =
            with_redfish(&format!("ca = \"/x\"\n{extra}")).unwrap_or_else(|error| panic!("{error}"));
        for device in &cluster.devices {
            let expected = if device.name == "bmc-b" { seconds } else { 0 };
            assert_eq!(device.slow_reading_timeout, Duration::secs(expected), "{}: {extra}", device.name);
        }
    }
}

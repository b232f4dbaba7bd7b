//! Tests of the settings for external services: MQTT brokers, metrics, telemetry, and signed commands from
//! remote operators.

use super::*;

#[test]
fn broker_tls_settings_must_be_complete() {
    let parse_with = |broker: &str, extra: &str| {
        let witness = format!("broker = \"{broker}\"\n{extra}");
        Cluster::parse(&VALID_CONFIG.replacen("broker = \"mqtt://10.0.0.9:1883\"", &witness, 1), "f")
    };
    let ca = "ca = \"/c\"\n";
    let certificate = "certificate = \"/p\"\n";
    let key = "key = { credential = \"mqtt\" }\n";
    let broker = |broker: &str, extra: &str| {
        let cluster = parse_with(broker, extra).unwrap_or_else(|error| panic!("{error}"));
        cluster.witness.as_ref().map(|witness| witness.broker.clone()).unwrap()
    };
    let with_ca = broker("mqtts://broker.lan", ca);
    assert_eq!((with_ca.to_string().as_str(), with_ca.port), ("mqtts://broker.lan:8883", 8883));
    let tls = with_ca.tls.as_ref().unwrap();
    assert_eq!((tls.ca.as_path(), tls.client_identity()), (std::path::Path::new("/c"), None));
    let with_client_certificate = broker("mqtts://10.0.0.9:9000", &format!("{ca}{certificate}{key}"));
    let (path, secret) = with_client_certificate.tls.as_ref().and_then(BrokerTls::client_identity).unwrap();
    assert_eq!((path.to_str(), secret), (Some("/p"), &SecretRef::SystemdCredential("mqtt".to_owned())));
    for (address, extra, expected) in [
        ("mqtts://10.0.0.9", "", "a broker with TLS needs `ca`"),
        ("mqtts://10.0.0.9", certificate, "a broker with TLS needs `ca`"),
        ("mqtt://10.0.0.9", ca, "cannot be used with a broker address that begins with mqtt://"),
        ("mqtt://10.0.0.9", key, "cannot be used with a broker address that begins with mqtt://"),
        ("mqtts://10.0.0.9", &format!("{ca}{certificate}"), "`certificate` needs a `key`"),
        ("mqtts://10.0.0.9", &format!("{ca}{key}"), "`key` needs a `certificate`"),
        ("mqtts://[fd00::9]", ca, "needs a name, not an IPv6 address"),
    ] {
        let error = parse_with(address, extra).unwrap_err().to_string();
        assert!(error.contains(expected), "{address} {extra}: {error}");
    }
    // A password gets a warning only if it is sent without TLS.
    let login = "username = \"u\"\npassword = { file = \"/w\" }\n";
    let has_warning = |address: &str, extra: &str| {
        let cluster = parse_with(address, extra).unwrap_or_else(|error| panic!("{error}"));
        cluster.warnings().iter().any(|warning| warning.contains("witness broker is sent unencrypted"))
    };
    assert!(has_warning("mqtt://10.0.0.9", login));
    assert!(!has_warning("mqtts://10.0.0.9", &format!("{ca}{login}")) && !has_warning("mqtt://10.0.0.9", ""));
}

#[test]
fn metrics_are_served_only_if_configured() {
    let parse_with = |metrics: &str| Cluster::parse(&VALID_CONFIG.replacen("[fencing]", metrics, 1), "f");
    assert_eq!(parse_with("[fencing]").map(|cluster| cluster.metrics_address), Ok(None));
    let listening = parse_with("[metrics]\nlisten = \"0.0.0.0:9753\"\n[fencing]");
    assert_eq!(listening.map(|cluster| cluster.metrics_address), Ok("0.0.0.0:9753".parse().ok()));
    let error = parse_with("[metrics]\nlisten = \"9753\"\n[fencing]").unwrap_err().to_string();
    assert!(error.contains("9753"), "{error}");
}

/// Signed commands need a telemetry broker to arrive through, and enough operators to sign them.
#[test]
fn signed_orders_need_a_broker_and_operators() {
    let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT";
    let other = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";
    let anna = format!("[[operator]]\nname = \"anna\"\nkey = \"{key}\"\n");
    let bert = format!("[[operator]]\nname = \"bert\"\nkey = \"{other}\"\n");
    let broker = "[telemetry]\nbroker = \"mqtt://10.0.0.8\"\n";
    let parse_with = |extra: &str| {
        Cluster::parse(&VALID_CONFIG.replacen("[fencing]", &format!("{extra}[fencing]"), 1), "f")
    };
    assert!(parse_with(broker).is_ok_and(|cluster| cluster.signed_orders.is_none()));
    let enabled =
        parse_with(&format!("{broker}{anna}{bert}[orders]\ntwo_operators = [\"fence\", \"disarm\"]\n"));
    let enabled = enabled.unwrap_or_else(|error| panic!("{error}"));
    let orders = enabled.signed_orders.as_ref().unwrap();
    let signature_counts = [OrderKind::Fence, OrderKind::Disarm, OrderKind::Unfence, OrderKind::Stop]
        .map(|kind| orders.required_signatures(kind));
    assert_eq!(signature_counts, [2, 2, 1, 1]);
    for (extra, expected) in [
        (format!("{anna}[orders]\n"), "needs [telemetry]"),
        (format!("{broker}[orders]\n"), "needs an [[operator]]"),
        (format!("{broker}{anna}[orders]\ntwo_operators = [\"fence\"]\n"), "`anna` is the only one"),
        (
            format!("{broker}{anna}{bert}[orders]\ntwo_operators = [\"confirm\"]\n"),
            "`confirm` is not a valid command",
        ),
        (
            format!("{broker}{anna}[orders]\nthree_operators = []\n"),
            "`three_operators` is not a valid setting here",
        ),
    ] {
        let error = parse_with(&extra).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn dotted_host_name_with_telemetry_gets_a_warning() {
    let telemetry = "[telemetry]\nbroker = \"mqtt://10.0.0.8\"\n";
    for (name, extra, warns) in [("b.lan", telemetry, true), ("b.lan", "", false), ("b", telemetry, false)] {
        let text = VALID_CONFIG.replace("\"b\"", &format!("\"{name}\""));
        let cluster =
            Cluster::parse(&text.replacen("[fencing]", &format!("{extra}[fencing]"), 1), "f").unwrap();
        assert_eq!(cluster.warnings().iter().any(|warning| warning.contains("RabbitMQ")), warns, "{name}");
    }
}

#[test]
fn telemetry_spool_size_is_parsed_and_validated() {
    let parse_with = |spool: &str| {
        let telemetry = format!("[telemetry]\nbroker = \"mqtt://10.0.0.8\"\n{spool}\n[fencing]");
        Cluster::parse(&VALID_CONFIG.replacen("[fencing]", &telemetry, 1), "f")
    };
    let bytes = |spool: &str| {
        parse_with(spool).map(|cluster| cluster.telemetry.as_ref().map(|telemetry| telemetry.spool_bytes))
    };
    assert_eq!(bytes(""), Ok(Some(64 << 20)));
    assert_eq!(bytes("spool = \"16MiB\""), Ok(Some(16 << 20)));
    // Telemetry has no effect on the safety of the cluster, so the digest does not contain it.
    let digest_without_telemetry = Cluster::parse(VALID_CONFIG, "f").map(|cluster| cluster.digest());
    assert_eq!(parse_with("spool = \"16MiB\"").map(|cluster| cluster.digest()), digest_without_telemetry);
    for (spool, expected) in [("64", "`64` is not a valid size"), ("64KiB", "`64KiB` is out of range")] {
        let error = parse_with(&format!("spool = \"{spool}\"")).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("\"1MiB\" to \"4GiB\""), "{error}");
    }
}

//! Connections other than those between the hosts: brokers, monitoring, remote operators.

use super::*;

#[test]
fn tls_with_a_broker_is_whole_or_refused() {
    let with = |broker: &str, more: &str| {
        let witness = format!("broker = \"{broker}\"\n{more}");
        Cluster::parse(&SOUND.replacen("broker = \"mqtt://10.0.0.9:1883\"", &witness, 1), "f")
    };
    let (ca, certificate, key) =
        ("ca = \"/c\"\n", "certificate = \"/p\"\n", "key = { credential = \"mqtt\" }\n");
    let broker = |broker: &str, more: &str| {
        let cluster = with(broker, more).unwrap_or_else(|error| panic!("{error}"));
        cluster.witness.as_ref().map(|witness| witness.broker.clone()).unwrap()
    };
    let plain = broker("mqtts://broker.lan", ca);
    assert_eq!((plain.to_string().as_str(), plain.port), ("mqtts://broker.lan:8883", 8883));
    let tls = plain.tls.as_ref().unwrap();
    assert_eq!((tls.ca.as_path(), tls.client_identity()), (std::path::Path::new("/c"), None));
    let both = broker("mqtts://10.0.0.9:9000", &format!("{ca}{certificate}{key}"));
    let (path, secret) = both.tls.as_ref().and_then(BrokerTls::client_identity).unwrap();
    assert_eq!((path.to_str(), secret), (Some("/p"), &SecretRef::SystemdCredential("mqtt".to_owned())));
    for (address, more, what) in [
        ("mqtts://10.0.0.9", "", "a broker with TLS needs `ca`"),
        ("mqtts://10.0.0.9", certificate, "a broker with TLS needs `ca`"),
        ("mqtt://10.0.0.9", ca, "cannot be used with a broker address that begins with mqtt://"),
        ("mqtt://10.0.0.9", key, "cannot be used with a broker address that begins with mqtt://"),
        ("mqtts://10.0.0.9", &format!("{ca}{certificate}"), "`certificate` needs a `key`"),
        ("mqtts://10.0.0.9", &format!("{ca}{key}"), "`key` needs a `certificate`"),
        ("mqtts://[fd00::9]", ca, "needs a name, not an IPv6 address"),
    ] {
        let error = with(address, more).unwrap_err().to_string();
        assert!(error.contains(what), "{address} {more}: {error}");
    }
    // A password in clear is warned of, one in TLS is not.
    let login = "username = \"u\"\npassword = { file = \"/w\" }\n";
    let warned = |address: &str, more: &str| {
        let cluster = with(address, more).unwrap_or_else(|error| panic!("{error}"));
        cluster.warnings().iter().any(|warning| warning.contains("witness broker is sent unencrypted"))
    };
    assert!(warned("mqtt://10.0.0.9", login));
    assert!(!warned("mqtts://10.0.0.9", &format!("{ca}{login}")) && !warned("mqtt://10.0.0.9", ""));
}

#[test]
fn monitoring_is_answered_where_it_is_said_and_nowhere_else() {
    let with = |metrics: &str| Cluster::parse(&SOUND.replacen("[fencing]", metrics, 1), "f");
    assert_eq!(with("[fencing]").map(|cluster| cluster.metrics_address), Ok(None));
    let listening = with("[metrics]\nlisten = \"0.0.0.0:9753\"\n[fencing]");
    assert_eq!(listening.map(|cluster| cluster.metrics_address), Ok("0.0.0.0:9753".parse().ok()));
    let error = with("[metrics]\nlisten = \"9753\"\n[fencing]").unwrap_err().to_string();
    assert!(error.contains("9753"), "{error}");
}

/// A remote order counts only if the file names the operators, the broker, and the operators that have to agree.
#[test]
fn remote_orders_are_taken_where_the_file_says_so() {
    let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT";
    let other = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";
    let anna = format!("[[operator]]\nname = \"anna\"\nkey = \"{key}\"\n");
    let bert = format!("[[operator]]\nname = \"bert\"\nkey = \"{other}\"\n");
    let broker = "[telemetry]\nbroker = \"mqtt://10.0.0.8\"\n";
    let with = |more: &str| Cluster::parse(&SOUND.replacen("[fencing]", &format!("{more}[fencing]"), 1), "f");
    assert!(with(broker).is_ok_and(|cluster| cluster.signed_orders.is_none()));
    let taken = with(&format!("{broker}{anna}{bert}[orders]\ntwo_operators = [\"fence\", \"disarm\"]\n"));
    let taken = taken.unwrap_or_else(|error| panic!("{error}"));
    let orders = taken.signed_orders.as_ref().unwrap();
    let needed = [OrderKind::Fence, OrderKind::Disarm, OrderKind::Unfence, OrderKind::Stop]
        .map(|verb| orders.required_signatures(verb));
    assert_eq!(needed, [2, 2, 1, 1]);
    for (more, what) in [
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
        let error = with(&more).unwrap_err().to_string();
        assert!(error.contains(what), "{error}");
    }
}

#[test]
fn a_dot_in_the_name_of_a_host_with_telemetry_is_warned_of() {
    let telemetry = "[telemetry]\nbroker = \"mqtt://10.0.0.8\"\n";
    for (name, more, warns) in [("b.lan", telemetry, true), ("b.lan", "", false), ("b", telemetry, false)] {
        let text = SOUND.replace("\"b\"", &format!("\"{name}\""));
        let cluster =
            Cluster::parse(&text.replacen("[fencing]", &format!("{more}[fencing]"), 1), "f").unwrap();
        assert_eq!(cluster.warnings().iter().any(|warning| warning.contains("RabbitMQ")), warns, "{name}");
    }
}

#[test]
fn the_spool_has_a_size() {
    let with = |spool: &str| {
        let telemetry = format!("[telemetry]\nbroker = \"mqtt://10.0.0.8\"\n{spool}\n[fencing]");
        Cluster::parse(&SOUND.replacen("[fencing]", &telemetry, 1), "f")
    };
    let bytes = |spool: &str| {
        with(spool).map(|cluster| cluster.telemetry.as_ref().map(|telemetry| telemetry.spool_bytes))
    };
    assert_eq!(bytes(""), Ok(Some(64 << 20)));
    assert_eq!(bytes("spool = \"16MiB\""), Ok(Some(16 << 20)));
    // Telemetry has no effect on the safety of the cluster, so the digest does not contain it.
    let plain = Cluster::parse(SOUND, "f").map(|cluster| cluster.digest());
    assert_eq!(with("spool = \"16MiB\"").map(|cluster| cluster.digest()), plain);
    for (spool, what) in [("64", "`64` is not a valid size"), ("64KiB", "`64KiB` is out of range")] {
        let error = with(&format!("spool = \"{spool}\"")).unwrap_err().to_string();
        assert!(error.contains(what) && error.contains("\"1MiB\" to \"4GiB\""), "{error}");
    }
}

//! Tests of the device kind `haproxy`, which disables a host's server in a load balancer.

use super::*;

/// Parses the valid configuration, with an additional HAProxy device for host b that has these settings.
fn with_haproxy(settings: &str) -> Result<Cluster, ConfigError> {
    let device = format!(
        "[[device]]\nname = \"web-b\"\nkind = \"haproxy\"\nfences = \"b\"\nlevel = 2\n{settings}\n\n[[storage]]"
    );
    Cluster::parse(&VALID_CONFIG.replacen("[[storage]]", &device, 1), "cluster.toml")
}

/// The settings of a valid device, except for `socket`.
const SERVER_SETTINGS: &str = "backend = \"web\"\nserver = \"b\"\nserver_address = \"10.77.1.2\"\n";

#[test]
fn haproxy_settings_are_parsed() {
    for (socket, is_tcp) in [("/run/haproxy/admin.sock", false), ("10.77.1.60:9999", true)] {
        let cluster = with_haproxy(&format!("{SERVER_SETTINGS}socket = \"{socket}\"")).unwrap();
        let device = cluster.devices.iter().find(|device| device.name == "web-b").unwrap();
        let DeviceKind::HaProxy(balancer) = &device.kind else { panic!("a load balancer") };
        assert_eq!(balancer.socket.to_string(), socket);
        assert_eq!((balancer.backend.as_str(), balancer.server.as_str()), ("web", "b"));
        assert_eq!(balancer.server_address.to_string(), "10.77.1.2");
        assert_eq!((device.effect, device.answer_timeout), (FenceEffect::Network, Duration::secs(4)));
        let has_warning =
            |expected: &str| cluster.warnings().iter().any(|warning| warning.contains(expected));
        assert_eq!(
            (
                has_warning("no authentication over TCP"),
                has_warning("the HAProxy on the host that carries out the fence")
            ),
            (is_tcp, !is_tcp)
        );
        assert!(!device.kind.is_unfenced_by_own_host() && device.kind.has_fast_read());
        let other = with_haproxy(&format!("{}socket = \"{socket}\"", SERVER_SETTINGS.replace("web", "api")));
        assert_ne!(other.unwrap().digest(), cluster.digest());
    }
}

#[test]
fn invalid_haproxy_settings_are_rejected() {
    let without = |setting: &str| {
        SERVER_SETTINGS.lines().filter(|line| !line.starts_with(setting)).collect::<Vec<_>>().join("\n")
    };
    for (settings, expected) in [
        (SERVER_SETTINGS.to_owned(), "has no `socket`"),
        (format!("{}\nsocket = \"/s\"", without("backend")), "has no `backend`"),
        (format!("{}\nsocket = \"/s\"", without("server ")), "has no `server`"),
        (format!("{}\nsocket = \"/s\"", without("server_address")), "has no `server_address`"),
        (format!("{SERVER_SETTINGS}socket = \"admin.sock\""), "runtime API"),
        (
            format!("{}socket = \"/s\"", SERVER_SETTINGS.replace(".2\"", ".2:80\"")),
            "not a valid server address",
        ),
        (
            format!("{SERVER_SETTINGS}socket = \"/s\"\nproof = \"network_cut\""),
            "not a valid setting of a device of kind \"haproxy\"",
        ),
    ] {
        let error = with_haproxy(&settings).unwrap_err().to_string();
        assert!(error.contains(expected), "{settings}: {error}");
    }
    let error_after_edit = |from: &str, to: &str| {
        with_haproxy(&format!("{}socket = \"/s\"", SERVER_SETTINGS.replace(from, to)))
            .unwrap_err()
            .to_string()
    };
    // A name must not be able to end a command of the runtime API, or to inject another one.
    for name in ["", "a b", "a;quit", "a/b", "a\\n", &"x".repeat(256)] {
        for setting in ["\"web\"", "\"b\""] {
            let error = error_after_edit(setting, &format!("\"{name}\""));
            assert!(error.contains("is not a valid HAProxy name"), "{setting} {name}: {error}");
        }
    }
    // SAFE-4: the address must identify a single server.
    for address in ["0.0.0.0", "::", "224.0.0.1"] {
        let error = error_after_edit("10.77.1.2", address);
        assert!(error.contains("is not a valid server address"), "{address}: {error}");
    }
}

/// SAFE-4: if two hosts shared a server, fencing one would disable the other.
#[test]
fn two_devices_cannot_share_a_server() {
    let with_second_device = |fences: &str, socket: &str, server: &str, address: &str| {
        with_haproxy(&format!(
            "{SERVER_SETTINGS}socket = \"/s\"\n\n[[device]]\nname = \"second\"\nkind = \"haproxy\"\nfences = \"{fences}\"\nlevel = 2\n\
             socket = \"{socket}\"\nbackend = \"web\"\nserver = \"{server}\"\nserver_address = \"{address}\""
        ))
    };
    assert!(with_second_device("b", "10.77.1.61:9999", "b", "10.77.1.2").is_ok(), "two load balancers");
    assert!(with_second_device("c", "/s", "c", "10.77.1.3").is_ok());
    for (fences, server, address, expected) in [
        ("b", "b", "10.77.1.2", "is the same as"),
        ("c", "b", "10.77.1.3", "is the same as"),
        ("c", "c", "10.77.1.2", "the same server address as"),
    ] {
        let error = with_second_device(fences, "/s", server, address).unwrap_err().to_string();
        assert!(error.contains(expected), "{fences} {server} {address}: {error}");
    }
}

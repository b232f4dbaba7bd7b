//! Tests of isolation: devices that cut a host off from its storage or network instead of powering it off,
//! and the setting `proofs`, by which a workload accepts such isolation as sufficient for a failover.

use super::*;

/// Parses the valid configuration, with an additional fence agent for host b that has the settings `device`.
/// The settings `workload` replace the storage of the workload `db`.
fn with_isolation(device: &str, workload: &str) -> Result<Cluster, ConfigError> {
    let device = format!(
        "[[device]]\nname = \"san-b\"\nkind = \"agent\"\nfences = \"b\"\nagent = \"fence_san\"\n{device}\n\n[[storage]]"
    );
    let text = VALID_CONFIG.replacen("storage = [\"images\"]\n", &format!("{workload}\n"), 1);
    Cluster::parse(&text.replacen("[[storage]]", &device, 1), "cluster.toml")
}

#[test]
fn isolation_settings_of_devices_and_workloads_are_parsed() {
    let images = "storage = [\"images\"]";
    let san = "level = 2\nproof = \"storage_revoked\"\nrace = true\nstorage = [\"images\"]";
    let cluster = with_isolation(san, images).unwrap_or_else(|error| panic!("{error}"));
    let devices: Vec<_> = cluster.devices_of(cluster.host_named("b").unwrap().id).collect();
    assert_eq!((devices[0].effect, devices[0].races_with_power), (FenceEffect::Power, false));
    assert_eq!((devices[1].effect, devices[1].races_with_power), (FenceEffect::Storage, true));
    assert_eq!(devices[1].blocked_storages, ["images"]);
    let proofs = |workload: &str| {
        let cluster = with_isolation(san, workload).unwrap_or_else(|error| panic!("{error}"));
        let db = cluster.workloads.iter().find(|workload| workload.name == "db").unwrap();
        db.accepted_isolation.clone()
    };
    assert_eq!(proofs(images), [FenceEffect::Storage], "from its storage");
    assert_eq!(proofs("proofs = [\"network_cut\"]"), [FenceEffect::Network]);
    assert_eq!(proofs(&format!("{images}\nproofs = []")), []);
    assert_eq!(proofs(""), []);
    // All hosts must agree on which isolation allows a failover, so these settings are part of the digest.
    let digest = |device: &str, workload: &str| with_isolation(device, workload).unwrap().digest();
    let original = digest(san, images);
    assert_ne!(
        digest(
            &san.replace("storage_revoked", "power_off").replace("\nrace = true\nstorage = [\"images\"]", ""),
            images
        ),
        original
    );
    assert_ne!(digest(&san.replace("\nrace = true", ""), images), original);
    assert_ne!(digest(san, &format!("{images}\nproofs = []")), original);
}

/// SAFE-1: a virtual IP may only move if clients can no longer reach the old host. Disabling its switch port
/// ensures that, but firewall rules on the other hosts do not.
#[test]
fn only_some_network_devices_block_clients() {
    let address = "proofs = [\"network_cut\"]\nparts = [ { systemd = \"db.service\" }, { address = \"10.0.0.50/24\" } ]";
    let blocks_clients_and_warns = |device: &str, workload: &str| {
        let device =
            format!("[[device]]\nname = \"net-b\"\nfences = \"b\"\nlevel = 2\n{device}\n\n[[storage]]");
        let text = VALID_CONFIG.replacen("[[storage]]", &device, 1);
        let (before, _) = text.split_once("storage = [\"images\"]\n").unwrap();
        let cluster = Cluster::parse(&format!("{before}{workload}\n"), "cluster.toml");
        let cluster = cluster.unwrap_or_else(|error| panic!("{error}"));
        let host_b = cluster.host_named("b").unwrap().id;
        let has_warning =
            cluster.warnings().iter().any(|warning| warning.contains("only after `b` is confirmed off"));
        (cluster.isolation_blocks_clients(host_b), has_warning)
    };
    let peer_firewall = "kind = \"nft\"\non = \"survivors\"\naddresses = [\"10.0.0.2\"]";
    let port = "kind = \"switch\"\naddress = \"10.0.0.200:161\"\nport = 3\ncommunity = { file = \"/c\" }";
    let agent = "kind = \"agent\"\nagent = \"fence_ifmib\"\nproof = \"network_cut\"";
    for (device, workload, expected) in [
        (peer_firewall, address, (false, true)),
        (peer_firewall, "proofs = [\"network_cut\"]\nsystemd = \"db.service\"", (false, false)),
        (port, address, (true, false)),
        (agent, address, (true, false)),
    ] {
        assert_eq!(blocks_clients_and_warns(device, workload), expected, "{device}\n{workload}");
    }
}

#[test]
fn invalid_isolation_settings_are_rejected() {
    let images = "storage = [\"images\"]";
    let revoked = "proof = \"storage_revoked\"\nstorage = [\"images\"]";
    let table = [
        ("proof = \"storage_revoked\"\nlevel = 2".to_owned(), images, "has no `storage`"),
        (
            "proof = \"network_cut\"\nlevel = 2\nstorage = [\"images\"]".to_owned(),
            images,
            "does not block the host from storage",
        ),
        ("level = 2\nrace = true".to_owned(), images, "`race` cannot be used with"),
        ("proof = \"left\"".to_owned(), images, "`left` is not a valid `proof`"),
        (format!("{revoked}\nlevel = 1"), images, "choose another `level` for device `"),
        (
            format!(
                "{revoked}\nlevel = 2\n[[device]]\nname = \"net-b\"\nkind = \"agent\"\nfences = \"b\"\nagent = \"fence_net\"\n\
                 proof = \"network_cut\"\nlevel = 3"
            ),
            images,
            "isolated in only one of these ways",
        ),
        (
            format!("{revoked}\nlevel = 2"),
            "proofs = [\"storage_revoked\"]",
            "has no `storage`, so storage_revoked cannot be",
        ),
        (
            format!("{revoked}\nlevel = 2"),
            "proofs = [\"power_off\"]",
            "`power_off` is not a valid entry of `proofs`",
        ),
    ];
    for (device, workload, expected) in table {
        let error = with_isolation(&device, workload).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("  fix: "), "{device}: {error}");
    }
    let on_ipmi = VALID_CONFIG.replacen("deadline = \"4s\"", "proof = \"network_cut\"", 1);
    let error = Cluster::parse(&on_ipmi, "cluster.toml").unwrap_err().to_string();
    assert!(error.contains("`proof` is not a valid setting of a device of kind \"ipmi\""), "{error}");
}

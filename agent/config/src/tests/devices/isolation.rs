//! Devices that take storage or network from a host, and the workloads that may start elsewhere after that.

use super::*;

/// The sound file with a device that isolates host b beside its BMC, and settings of its workload.
fn with_isolation(device: &str, workload: &str) -> Result<Cluster, ConfigError> {
    let device = format!(
        "[[device]]\nname = \"san-b\"\nkind = \"agent\"\nfences = \"b\"\nagent = \"fence_san\"\n{device}\n\n[[storage]]"
    );
    let text = SOUND.replacen("storage = [\"images\"]\n", &format!("{workload}\n"), 1);
    Cluster::parse(&text.replacen("[[storage]]", &device, 1), "cluster.toml")
}

#[test]
fn a_device_says_what_it_takes_and_a_workload_what_suffices() {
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
    // Peers must agree on what a cut frees.
    let digest = |device: &str, workload: &str| with_isolation(device, workload).unwrap().digest();
    let same = digest(san, images);
    assert_ne!(
        digest(
            &san.replace("storage_revoked", "power_off").replace("\nrace = true\nstorage = [\"images\"]", ""),
            images
        ),
        same
    );
    assert_ne!(digest(&san.replace("\nrace = true", ""), images), same);
    assert_ne!(digest(san, &format!("{images}\nproofs = []")), same);
}

/// SAFE-1: clients are kept from a host by what closes its network, not by what closes the way to shared data.
#[test]
fn a_device_says_whether_it_keeps_clients_out() {
    let address = "proofs = [\"network_cut\"]\nparts = [ { systemd = \"db.service\" }, { address = \"10.0.0.50/24\" } ]";
    let with = |device: &str, workload: &str| {
        let device =
            format!("[[device]]\nname = \"net-b\"\nfences = \"b\"\nlevel = 2\n{device}\n\n[[storage]]");
        let text = SOUND.replacen("[[storage]]", &device, 1);
        let (before, _) = text.split_once("storage = [\"images\"]\n").unwrap();
        let cluster = Cluster::parse(&format!("{before}{workload}\n"), "cluster.toml");
        let cluster = cluster.unwrap_or_else(|error| panic!("{error}"));
        let b = cluster.host_named("b").unwrap().id;
        let warned =
            cluster.warnings().iter().any(|warning| warning.contains("only after `b` is confirmed off"));
        (cluster.isolation_blocks_clients(b), warned)
    };
    let wall = "kind = \"nft\"\non = \"survivors\"\naddresses = [\"10.0.0.2\"]";
    let port = "kind = \"switch\"\naddress = \"10.0.0.200:161\"\nport = 3\ncommunity = { file = \"/c\" }";
    let agent = "kind = \"agent\"\nagent = \"fence_ifmib\"\nproof = \"network_cut\"";
    for (device, workload, expected) in [
        (wall, address, (false, true)),
        (wall, "proofs = [\"network_cut\"]\nsystemd = \"db.service\"", (false, false)),
        (port, address, (true, false)),
        (agent, address, (true, false)),
    ] {
        assert_eq!(with(device, workload), expected, "{device}\n{workload}");
    }
}

#[test]
fn isolation_that_is_set_wrongly_is_refused() {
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
        (format!("{revoked}\nlevel = 1"), images, "write another `level` for device `"),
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
    let on_ipmi = SOUND.replacen("deadline = \"4s\"", "proof = \"network_cut\"", 1);
    let error = Cluster::parse(&on_ipmi, "cluster.toml").unwrap_err().to_string();
    assert!(error.contains("`proof` is not a valid setting of a device of kind \"ipmi\""), "{error}");
}

//! Tests of the device kinds `nft`, `route` and `lun`, which isolate a host by changing a firewall, a routing
//! table or an iSCSI target, usually over SSH.

use super::*;

/// Parses the valid configuration, with an additional device of this kind that isolates host b over SSH.
fn with_ssh_device(kind: &str, settings: &str) -> Result<Cluster, ConfigError> {
    Cluster::parse(&ssh_device_config(kind, settings), "cluster.toml")
}

/// Parses a configuration with an `nft` device that has this SSH login and key file.
fn with_ssh_login(login: &str, identity: &str) -> Result<Cluster, ConfigError> {
    let text =
        ssh_device_config("nft", "addresses = [\"10.0.0.2\"]").replacen("palisade@10.77.1.9", login, 1);
    Cluster::parse(&text.replacen("/etc/palisade/id", identity, 1), "cluster.toml")
}

fn ssh_device_config(kind: &str, settings: &str) -> String {
    let ssh = "ssh = \"palisade@10.77.1.9\"\nidentity = \"/etc/palisade/id\"\nknown_hosts = \"/etc/palisade/known_hosts\"";
    let device = format!(
        "[[device]]\nname = \"cut-b\"\nkind = \"{kind}\"\nfences = \"b\"\nlevel = 2\nrace = true\n{ssh}\n{settings}\n\n[[storage]]"
    );
    VALID_CONFIG.replacen("[[storage]]", &device, 1)
}

#[test]
fn ssh_device_settings_are_parsed() {
    let cluster = with_ssh_device("nft", "addresses = [\"fd00::2\", \"10.0.0.2\", \"10.0.0.2\"]").unwrap();
    let device = cluster.devices.last().unwrap();
    assert_eq!((device.effect, device.races_with_power, device.level), (FenceEffect::Network, true, 2));
    let DeviceKind::Nft(nft) = &device.kind else { panic!("nftables") };
    assert_eq!(nft.addresses.iter().map(ToString::to_string).collect::<Vec<_>>(), ["10.0.0.2", "fd00::2"]);
    assert_eq!(nft.ssh.as_ref().unwrap().to_string(), "palisade@10.77.1.9:22");
    assert!(device.kind.address().is_none() && !device.kind.has_fast_read());
    let cluster = with_ssh_device("route", "addresses = [\"10.0.0.2\"]").unwrap();
    let device = cluster.devices.last().unwrap();
    assert!(matches!(&device.kind, DeviceKind::Route(_)) && device.effect == FenceEffect::Network);
    assert_ne!(cluster.digest(), with_ssh_device("nft", "addresses = [\"10.0.0.2\"]").unwrap().digest());
    // All hosts must agree on the blocked addresses, so they are part of the digest.
    let digest_after_edit = |from: &str, to: &str| {
        let text = "addresses = [\"10.0.0.2\"]".replacen(from, to, 1);
        with_ssh_device("nft", &text).unwrap().digest()
    };
    assert_ne!(digest_after_edit("10.0.0.2", "10.0.0.3"), digest_after_edit("", ""));
    for (login, shown) in [
        ("root@10.77.1.9:2222", "root@10.77.1.9:2222"),
        ("p@fd00::9", "p@[fd00::9]:22"),
        ("p@[fd00::9]", "p@[fd00::9]:22"),
        ("p@[fd00::9]:2222", "p@[fd00::9]:2222"),
    ] {
        let cluster = with_ssh_login(login, "/i").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(cluster.devices.last().unwrap().kind.ssh().unwrap().to_string(), shown);
    }
}

/// Parses the valid configuration, with an additional `nft` device for host b that has no SSH settings.
fn with_firewall(settings: &str) -> Result<Cluster, ConfigError> {
    let device = format!(
        "[[device]]\nname = \"wall-b\"\nkind = \"nft\"\nfences = \"b\"\nlevel = 2\nrace = true\n{settings}\n\n[[storage]]"
    );
    Cluster::parse(&VALID_CONFIG.replacen("[[storage]]", &device, 1), "cluster.toml")
}

#[test]
fn nft_on_survivors_needs_no_ssh_login() {
    let addresses = "addresses = [\"fd00::2\", \"10.0.0.2\"]";
    let cluster = with_firewall(&format!("on = \"survivors\"\n{addresses}")).unwrap();
    let device = cluster.devices.last().unwrap();
    assert_eq!((device.effect, device.races_with_power), (FenceEffect::Network, true));
    let DeviceKind::Nft(nft) = &device.kind else { panic!("everybody's nftables") };
    assert_eq!(nft.addresses.iter().map(ToString::to_string).collect::<Vec<_>>(), ["10.0.0.2", "fd00::2"]);
    assert!(device.kind.is_peer_firewall() && device.kind.ssh().is_none() && device.kind.has_fast_read());
    let other = with_firewall("on = \"survivors\"\naddresses = [\"10.0.0.2\"]").unwrap();
    assert_ne!(cluster.digest(), other.digest(), "peers must agree on whom they keep out");
    let duplicate_device = "[[device]]\nname = \"wall-2\"\nkind = \"nft\"\nfences = \"b\"\nlevel = 2\non = \"survivors\"\naddresses = [\"10.0.0.4\"]";
    for (settings, expected) in [
        (addresses.to_owned(), "has no `ssh`"),
        (format!("on = \"all\"\n{addresses}"), "`all` is not a valid `on`"),
        ("on = \"survivors\"".to_owned(), "has no `addresses`"),
        ("on = \"survivors\"\naddresses = [\"10.77.1.1\"]".to_owned(), "10.77.1.1 belongs to host `a`"),
        (format!("on = \"survivors\"\nssh = \"root@10.0.0.9\"\n{addresses}"), "cannot be used with on"),
        (
            format!("on = \"survivors\"\n{addresses}\n{duplicate_device}"),
            "device `wall-2` is the same as `wall-b`",
        ),
    ] {
        let error = with_firewall(&settings).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("  fix: "), "{settings}: {error}");
    }
}

/// SAFE-4: a wrong address would block another machine, and leave the fenced host running.
#[test]
fn invalid_blocked_addresses_are_rejected() {
    let with_second_device = |host: &str, address: &str| {
        format!(
            "addresses = [\"10.0.0.2\"]\n[[device]]\nname = \"cut-2\"\nkind = \"nft\"\nfences = \"{host}\"\nlevel = 2\n\
             ssh = \"palisade@10.77.1.9\"\nidentity = \"/etc/palisade/id\"\nknown_hosts = \"/etc/palisade/known_hosts\"\n\
             addresses = [\"{address}\"]"
        )
    };
    assert!(with_ssh_device("nft", &with_second_device("a", "10.0.0.1")).is_ok());
    for (settings, expected) in [
        (String::new(), "has no `addresses`"),
        ("addresses = []".to_owned(), "`addresses` has 0 entries"),
        ("addresses = [\"b\"]".to_owned(), "`b` is not a valid host address"),
        ("addresses = [\"10.0.0.0/24\"]".to_owned(), "is not a valid host address"),
        ("addresses = [\"10.77.1.1\"]".to_owned(), "10.77.1.1 belongs to host `a`"),
        ("addresses = [\"10.77.1.9\"]".to_owned(), "10.77.1.9 belongs to the host in `ssh`"),
        (
            with_second_device("a", "10.0.0.2"),
            "devices `cut-2` and `cut-b` fence different hosts, but both block 10.0.0.2",
        ),
        (with_second_device("b", "10.0.0.2"), "device `cut-2` is the same as `cut-b`"),
        (
            with_second_device("b", "10.0.0.2").replace("palisade@", "root@"),
            "device `cut-2` is the same as `cut-b`",
        ),
        (
            "addresses = [\"10.0.0.2\"]\nproof = \"power_off\"".to_owned(),
            "`proof` is not a valid setting of a device of kind \"nft\"",
        ),
        (
            "addresses = [\"10.0.0.2\"]\npassword = { file = \"/p\" }".to_owned(),
            "`password` is not a valid setting",
        ),
        (
            "addresses = [\"10.0.0.2\"]\nstorage = [\"images\"]".to_owned(),
            "does not block the host from storage",
        ),
    ] {
        let error = with_ssh_device("nft", &settings).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("  fix: "), "{settings}: {error}");
    }
    for address in ["0.0.0.0", "::", "127.0.0.1", "::1", "224.0.0.1", "255.255.255.255", "::ffff:10.0.0.2"] {
        for kind in ["nft", "route"] {
            let settings = format!("addresses = [\"10.0.0.2\", \"{address}\"]");
            let error = with_ssh_device(kind, &settings).unwrap_err().to_string();
            assert!(error.contains(&format!("`{address}` is not a valid host address")), "{kind}: {error}");
        }
    }
    let too_many: Vec<String> = (1..=65).map(|last| format!("10.0.0.{last}")).collect();
    let error = with_ssh_device("nft", &format!("addresses = {too_many:?}")).unwrap_err().to_string();
    assert!(error.contains("`addresses` has 65 entries"), "{error}");
    let error = with_ssh_device("route", "addresses = [\"10.0.0.2\", \"fd00::2\"]").unwrap_err().to_string();
    assert!(error.contains("cannot block the IPv6 address fd00::2"), "{error}");
    let error = with_ssh_device("route", &with_second_device("a", "10.0.0.2")).unwrap_err().to_string();
    assert!(error.contains("fence different hosts, but both block 10.0.0.2"), "{error}");
}

#[test]
fn unsafe_ssh_logins_and_paths_are_rejected() {
    assert!(with_ssh_login("palisade@10.77.1.9", "/etc/palisade/id").is_ok());
    for login in [
        "10.77.1.9",
        "@10.77.1.9",
        "-p@10.77.1.9",
        "-oProxyCommand=x@10.77.1.9",
        "a b@10.77.1.9",
        "a@b@10.77.1.9",
        "Root@10.77.1.9",
        &format!("{}@10.77.1.9", "a".repeat(33)),
        "p@store.example",
        "p@10.77.1.9:0",
        "p@0.0.0.0",
        "p@[fe80::9%2]:22",
        "p@",
    ] {
        let error = with_ssh_login(login, "/etc/palisade/id").unwrap_err().to_string();
        assert!(error.contains(&format!("`{login}` is not a valid SSH login")), "{error}");
    }
    let error_for_key_path = |path: &str| with_ssh_login("palisade@10.77.1.9", path).unwrap_err().to_string();
    assert!(error_for_key_path("id").contains("`id` is not an absolute path"));
    for path in ["/a b", "/%h", "/~/x", "/${HOME}", "/a\\n", "/a\\\"b"] {
        let error = error_for_key_path(path);
        assert!(error.contains("characters that the SSH client would interpret"), "{path}: {error}");
    }
}

#[test]
fn lun_settings_are_parsed_and_validated() {
    let names =
        "iqn = \"iqn.2026-01.example:store\"\ninitiator = \"iqn.2026-01.example:b\"\nstorage = [\"images\"]";
    let with_target = |target: &str| with_ssh_device("lun", &format!("target = \"{target}\"\n{names}"));
    let cluster = with_target("tgt").unwrap_or_else(|error| panic!("{error}"));
    let device = cluster.devices.last().unwrap();
    assert_eq!((device.effect, &device.blocked_storages), (FenceEffect::Storage, &vec!["images".to_owned()]));
    let DeviceKind::Lun(lun) = &device.kind else { panic!("a LUN") };
    assert_eq!(
        (lun.iqn.as_str(), lun.initiator.as_str()),
        ("iqn.2026-01.example:store", "iqn.2026-01.example:b")
    );
    assert_eq!((lun.target, device.kind.has_fast_read()), (LunTarget::Tgt, false));
    assert_ne!(cluster.digest(), with_target("lio").unwrap().digest());
    let with_second_device = |host: &str, iqn: &str| {
        format!(
            "target = \"tgt\"\n{names}\n[[device]]\nname = \"cut-2\"\nkind = \"lun\"\nfences = \"{host}\"\nlevel = 2\n\
             ssh = \"palisade@10.77.1.9\"\nidentity = \"/etc/palisade/id\"\nknown_hosts = \"/etc/palisade/known_hosts\"\n\
             target = \"tgt\"\n{}",
            names.replace(":store", iqn)
        )
    };
    assert!(with_ssh_device("lun", &with_second_device("b", ":store2")).is_ok());
    for (settings, expected) in [
        (names.to_owned(), "has no `target`"),
        (format!("target = \"scst\"\n{names}"), "`scst` is not a valid kind of iSCSI target"),
        (
            format!("target = \"tgt\"\n{}", names.replace(":b", ":store")),
            "`initiator` is the same as `iqn`, but must be the iSCSI name of the fenced host",
        ),
        (format!("target = \"tgt\"\n{}", names.replace("storage = [\"images\"]", "")), "has no `storage`"),
        (
            format!("target = \"tgt\"\n{names}\naddresses = [\"10.0.0.2\"]"),
            "`addresses` is not a valid setting",
        ),
        // SAFE-4: an initiator belongs to one host, and a device must not be configured twice.
        (
            with_second_device("a", ":store2"),
            "device `cut-2` has the same initiator as `cut-b`, which fences host `b`",
        ),
        (with_second_device("b", ":store"), "device `cut-2` is the same as `cut-b`"),
        (
            with_second_device("b", ":store").replace("palisade@", "root@"),
            "device `cut-2` is the same as `cut-b`",
        ),
    ] {
        let error = with_ssh_device("lun", &settings).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("  fix: "), "{settings}: {error}");
    }
    // These names become part of shell scripts, so they must not contain special characters.
    let too_long = format!("iqn.{}", "a".repeat(220));
    for name in ["", "b", "iqn.", "ALL", "iqn.2026-01.Example:b", "iqn.a b", "iqn.a;b", "iqn.a/..", &too_long]
    {
        for valid_name in ["iqn.2026-01.example:store", "iqn.2026-01.example:b"] {
            let settings = format!("target = \"tgt\"\n{}", names.replace(valid_name, name));
            let error = with_ssh_device("lun", &settings).unwrap_err().to_string();
            assert!(error.contains("is not a valid iSCSI name"), "{name}: {error}");
        }
    }
}

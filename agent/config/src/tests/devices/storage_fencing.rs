//! Tests of which workloads may fail over once their host has been isolated from its storage or network, and
//! of the warning about workloads that may not. The messages say that such a device "frees" the workload.

use super::*;

const BMC: &str = "kind = 'agent'\nagent = 'fence_power'";
const SAN: &str =
    "kind = 'agent'\nagent = 'fence_san'\nlevel = 2\nproof = 'storage_revoked'\nstorage = ['lun']";
const PORT: &str = "kind = 'agent'\nagent = 'fence_port'\nlevel = 2\nproof = 'network_cut'";
const SERVICE: &str =
    "storage = ['lun']\nparts = [ { systemd = 'db.service' }, { address = '10.0.0.50/24' } ]";
const ACCEPTED: &str = "proofs = ['storage_revoked']";

/// Returns a cluster of three hosts that each have these devices, and one workload with these settings.
fn cluster(devices: &[&str], workload: &str) -> Cluster {
    let mut text = "[cluster]\nname = 't'\nkeys = [ { id = 1, file = '/k' } ]\n\
                    [[storage]]\nname = 'lun'\npath = '/lun'\n[[storage]]\nname = 'nfs'\npath = '/nfs'\n"
        .to_owned();
    for id in 1..=3 {
        text += &format!(
            "[[host]]\nid = {id}\nname = 'h{id}'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d310{id}'\nlinks = ['10.0.0.{id}:7411']\n"
        );
        for (index, device) in devices.iter().enumerate() {
            text += &format!(
                "[[device]]\nname = 'd{id}-{index}'\nfences = 'h{id}'\noptions = {{ plug = {id} }}\n{device}\n"
            );
        }
    }
    text += &format!("[[workload]]\nid = 1\nname = 'db'\nhosts = ['h1', 'h2']\n{workload}\n");
    Cluster::parse(&text, "").unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn safe_1_storage_fencing_moves_a_virtual_ip_only_if_proofs_allows_it() {
    let default = cluster(&[BMC, SAN], SERVICE);
    let accepted = cluster(&[BMC, SAN], &format!("{SERVICE}\n{ACCEPTED}"));
    let host = default.hosts[0].id;
    assert!(!default.isolation_allows_failover(host, &default.workloads[0]));
    assert!(accepted.isolation_allows_failover(host, &accepted.workloads[0]));
    assert_ne!(accepted.digest(), default.digest());
    assert_eq!(cluster(&[BMC, SAN], &format!("{SERVICE}\nproofs = []")).digest(), default.digest());
}

#[test]
fn insufficient_isolation_gets_a_warning() {
    let accepted = format!("{SERVICE}\n{ACCEPTED}");
    let declined = format!("{SERVICE}\nproofs = []");
    let with_watchdog = format!("{SERVICE}\n[watchdog]\ndevice = '/dev/watchdog0'\nruns_while_frozen = true");
    let two_storages = accepted.replace("['lun']", "['lun', 'nfs']");
    for (devices, workload, expected) in [
        (&[BMC, SAN][..], SERVICE, Some("set proofs = [\"storage_revoked\"]")),
        (&[BMC, SAN], &two_storages, Some("storage `nfs`")),
        (&[BMC, SAN], &accepted, None),
        (&[BMC, SAN], &declined, None),
        (&[BMC, SAN], &with_watchdog, None),
        (&[BMC, SAN], "systemd = 'db.service'\nstorage = ['lun']", None),
        (&[BMC, SAN], "systemd = 'db.service'\nstorage = ['nfs']", None),
        (&[BMC, SAN], "systemd = 'db.service'", None),
        (&[BMC, PORT], SERVICE, None),
        (&[BMC], SERVICE, None),
        (&[], SERVICE, None),
        (&[SAN], SERVICE, Some("no fence device lets workload `db` fail over")),
        (&[SAN], &declined, Some("no fence device lets workload `db` fail over")),
        (&[SAN], &accepted, None),
        (&[SAN], "systemd = 'db.service'", Some("has no `storage`")),
        (&[SAN], "postgres = '15/main'", Some("its replica")),
        (&[PORT], SERVICE, Some("set proofs = [\"network_cut\"]")),
    ] {
        let mut warnings = cluster(devices, workload).warnings();
        warnings.retain(|warning| warning.contains("workload `db`"));
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{devices:?}\n{workload}\n{warnings:?}");
        if let Some(expected) = expected {
            assert!(warnings[0].contains(expected), "{warnings:?}");
        }
    }
}

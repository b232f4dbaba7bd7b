//! Tests of the device kind `scsi`, which isolates a host from shared disks with persistent reservations.

use super::*;

/// Parses the valid configuration with the additional table `device`, and a storage `san` with the setting
/// `luns`.
fn with_reservations(luns: &str, device: &str) -> Result<Cluster, ConfigError> {
    let storage = format!("[[storage]]\nname = \"san\"\npath = \"/san\"\n{luns}\n\n");
    let text = VALID_CONFIG.replacen("[[storage]]", &format!("{device}\n\n{storage}[[storage]]"), 1);
    Cluster::parse(&text, "cluster.toml")
}

const SCSI: &str =
    "[[device]]\nname = \"san-b\"\nkind = \"scsi\"\nfences = \"b\"\nlevel = 2\nstorage = [\"san\"]";

const LUNS: &str = "luns = [\"naa.6001405AAAAAAAAAAAAAAAAAAAAAAAA1\", \"eui.0025385b71b00f00\", \"uuid.E63AD639-d398-4bb1-9cb4-8f7abb3e6910\"]";

#[test]
fn scsi_device_uses_the_luns_of_its_storage() {
    let cluster = with_reservations(LUNS, SCSI).unwrap_or_else(|error| panic!("{error}"));
    let device = cluster.devices.iter().find(|device| device.name == "san-b").unwrap();
    let DeviceKind::Scsi(scsi) = &device.kind else { panic!("reservations") };
    assert_eq!(
        scsi.luns,
        [
            "naa.6001405aaaaaaaaaaaaaaaaaaaaaaaa1",
            "eui.0025385b71b00f00",
            "uuid.e63ad639-d398-4bb1-9cb4-8f7abb3e6910"
        ]
    );
    assert_eq!(device.effect, palisade_ladder::FenceEffect::Storage);
    assert!(device.kind.is_unfenced_by_own_host() && device.kind.has_fast_read());
    let other = with_reservations("luns = [\"naa.6001405aaaaaaaaaaaaaaaaaaaaaaaa2\"]", SCSI).unwrap();
    let reservation_warnings = |cluster: &Cluster| -> Vec<String> {
        cluster
            .warnings()
            .into_iter()
            .filter(|warning| warning.contains("to storage `san`, which is reserved"))
            .collect()
    };
    let warnings = reservation_warnings(&cluster);
    assert!(
        !warnings.is_empty() && warnings.iter().all(|warning| !warning.contains("host `b`")),
        "{warnings:?}"
    );
    assert_ne!(cluster.digest(), other.digest(), "which units a host is cut from is everybody's business");
}

#[test]
fn invalid_scsi_settings_are_rejected() {
    for (luns, device, expected) in [
        ("", SCSI.to_owned(), "storage `san` has no `luns`"),
        ("luns = [\"/dev/sda\"]", SCSI.to_owned(), "`/dev/sda` is not a valid name of a logical unit"),
        ("luns = [\"naa.0000000000000000\"]", SCSI.to_owned(), "is not a valid name of a logical unit"),
        ("luns = [\"naa.6001405aaaaaaaaa\", \"naa.6001405AAAAAAAAA\"]", SCSI.to_owned(), "is written twice"),
        (LUNS, SCSI.replace("storage = [\"san\"]", ""), "has no `storage`"),
        (LUNS, format!("{SCSI}\nuser = \"x\""), "`user` is not a valid setting of a device of kind \"scsi\""),
        (
            LUNS,
            format!("{SCSI}\nproof = \"power_off\""),
            "`proof` is not a valid setting of a device of kind \"scsi\"",
        ),
        (
            LUNS,
            format!(
                "{SCSI}\n\n[[device]]\nname = \"zone-b\"\nkind = \"agent\"\nfences = \"b\"\nlevel = 3\nstorage = [\"san\"]\n\
                 agent = \"fence_brocade\"\nproof = \"storage_revoked\""
            ),
            "cannot isolate the same host",
        ),
    ] {
        let error = with_reservations(luns, &device).unwrap_err().to_string();
        assert!(error.contains(expected), "{luns} {device}: {error}");
    }
}

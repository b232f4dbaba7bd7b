//! Tests of the device kind `hypervisor`, which powers off a host that is a virtual machine.

use super::*;

const UUID: &str = "4c4c4544-0051-3510-8052-b4c04f4d3132";

/// Parses the valid configuration, with host b's BMC replaced by a hypervisor that has these settings.
fn with_hypervisor(settings: &str) -> Result<Cluster, ConfigError> {
    let start = VALID_CONFIG.find("[[device]]\nname = \"bmc-b\"").unwrap();
    let end = start + VALID_CONFIG[start..].find("[[storage]]").unwrap();
    let device =
        format!("[[device]]\nname = \"vm-b\"\nkind = \"hypervisor\"\nfences = \"b\"\n{settings}\n\n");
    Cluster::parse(&VALID_CONFIG.replacen(&VALID_CONFIG[start..end], &device, 1), "cluster.toml")
}

#[test]
fn each_hypervisor_transport_is_parsed() {
    for (settings, transport, has_fast_read) in [
        ("qmp = \"/run/b.qmp\"", HypervisorTransport::QmpSocket("/run/b.qmp".into()), true),
        (
            "qmp = \"10.77.1.9:4444\"",
            HypervisorTransport::QmpAddress("10.77.1.9:4444".parse().unwrap()),
            true,
        ),
        (
            "libvirt = \"qemu+ssh://x@y/system\"",
            HypervisorTransport::Libvirt("qemu+ssh://x@y/system".into()),
            false,
        ),
    ] {
        let cluster = with_hypervisor(settings).unwrap_or_else(|error| panic!("{error}"));
        let host = cluster.host_named("b").unwrap();
        let device = cluster.devices_of(host.id).next().unwrap();
        let DeviceKind::Hypervisor(hypervisor) = &device.kind else { panic!("a hypervisor") };
        let machine: String = host.machine_id.bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!((&hypervisor.transport, &hypervisor.uuid.0), (&transport, &machine));
        assert_eq!(device.kind.has_fast_read(), has_fast_read);
        let is_tcp = matches!(transport, HypervisorTransport::QmpAddress(_));
        assert_eq!(
            cluster.warnings().iter().any(|warning| warning.contains("QMP has no authentication over TCP")),
            is_tcp
        );
    }
}

#[test]
fn invalid_hypervisor_settings_are_rejected() {
    for (settings, expected) in [
        ("", "has no `qmp` and no `libvirt`"),
        ("qmp = \"/x\"\nlibvirt = \"qemu:///system\"", "cannot be used together"),
        ("qmp = \"b.qmp\"", "QEMU monitor"),
        ("libvirt = \"\"", "not a valid libvirt URI"),
        ("libvirt = \"system\"", "not a valid libvirt URI"),
        ("libvirt = \"qemu:///system x\"", "not a valid libvirt URI"),
        ("libvirt = \"qemu:\\n\"", "not a valid libvirt URI"),
        ("libvirt = \"-c:x\"", "not a valid libvirt URI"),
        // SAFE-6: the URI is passed as a program argument, so it must not contain a password.
        ("libvirt = \"qemu+ssh://u:p@h/system\"", "contains a password"),
        ("qmp = \"/x\"\nuser = \"x\"", "not a valid setting of a device of kind \"hypervisor\""),
    ] {
        let error = with_hypervisor(settings).unwrap_err().to_string();
        assert!(error.contains(expected), "{settings}: {error}");
    }
    // SAFE-4: a malformed UUID or a factory default cannot identify a machine.
    for uuid in ["", "a1", &"0".repeat(32), &"f".repeat(32), &"F".repeat(32), &"g".repeat(32)] {
        let error = with_hypervisor(&format!("qmp = \"/x\"\nuuid = \"{uuid}\"")).unwrap_err().to_string();
        assert!(error.contains("not a valid system UUID"), "{uuid}: {error}");
    }
}

/// SAFE-4: if two hosts shared a virtual machine's UUID or monitor, fencing one would power off the other.
#[test]
fn two_hosts_cannot_share_a_vm_uuid_or_monitor() {
    let with_second_device = |monitor: &str, uuid: &str| {
        with_hypervisor(&format!(
            "qmp = \"/run/b.qmp\"\nuuid = \"{UUID}\"\n\n\
             [[device]]\nname = \"vm-c\"\nkind = \"hypervisor\"\nfences = \"c\"\nqmp = \"{monitor}\"\nuuid = \"{uuid}\""
        ))
    };
    let other_uuid = UUID.replace("3132", "3133");
    assert!(with_second_device("/run/c.qmp", &other_uuid).is_ok());
    let error = with_second_device("/run/c.qmp", UUID).unwrap_err().to_string();
    assert!(error.contains("device `vm-c` has the same machine UUID as `vm-b`"), "{error}");
    let error = with_second_device("/run/b.qmp", &other_uuid).unwrap_err().to_string();
    assert!(error.contains("device `vm-c` has the same monitor as `vm-b`"), "{error}");
}

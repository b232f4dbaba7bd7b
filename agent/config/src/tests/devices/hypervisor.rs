//! Devices of kind `hypervisor`.

use super::*;

const UUID: &str = "4c4c4544-0051-3510-8052-b4c04f4d3132";

/// The sound file with the second BMC as the hypervisor below a machine.
fn with_hypervisor(settings: &str) -> Result<Cluster, ConfigError> {
    let start = SOUND.find("[[device]]\nname = \"bmc-b\"").unwrap();
    let end = start + SOUND[start..].find("[[storage]]").unwrap();
    let device =
        format!("[[device]]\nname = \"vm-b\"\nkind = \"hypervisor\"\nfences = \"b\"\n{settings}\n\n");
    Cluster::parse(&SOUND.replacen(&SOUND[start..end], &device, 1), "cluster.toml")
}

#[test]
fn a_machine_is_known_by_its_uuid_and_reached_in_one_way() {
    for (settings, way, soon) in [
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
        let DeviceKind::Hypervisor(below) = &device.kind else { panic!("a hypervisor") };
        let machine: String = host.machine_id.bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!((&below.transport, &below.uuid.0), (&way, &machine));
        assert_eq!(device.kind.has_fast_read(), soon);
        let tcp = matches!(way, HypervisorTransport::QmpAddress(_));
        assert_eq!(
            cluster.warnings().iter().any(|warning| warning.contains("QMP has no login over TCP")),
            tcp
        );
    }
    for (settings, words) in [
        ("", "has no `qmp` and no `libvirt`"),
        ("qmp = \"/x\"\nlibvirt = \"qemu:///system\"", "cannot be used together"),
        ("qmp = \"b.qmp\"", "QEMU monitor"),
        ("libvirt = \"\"", "not a valid libvirt URI"),
        ("libvirt = \"system\"", "not a valid libvirt URI"),
        ("libvirt = \"qemu:///system x\"", "not a valid libvirt URI"),
        ("libvirt = \"qemu:\\n\"", "not a valid libvirt URI"),
        ("libvirt = \"-c:x\"", "not a valid libvirt URI"),
        // SAFE-6
        ("libvirt = \"qemu+ssh://u:p@h/system\"", "contains a password"),
        ("qmp = \"/x\"\nuser = \"x\"", "not a valid setting of a device of kind \"hypervisor\""),
    ] {
        let error = with_hypervisor(settings).unwrap_err().to_string();
        assert!(error.contains(words), "{settings}: {error}");
    }
    // SAFE-4: a UUID that many machines have identifies none of them.
    for uuid in ["", "a1", &"0".repeat(32), &"f".repeat(32), &"F".repeat(32), &"g".repeat(32)] {
        let error = with_hypervisor(&format!("qmp = \"/x\"\nuuid = \"{uuid}\"")).unwrap_err().to_string();
        assert!(error.contains("not a valid system UUID"), "{uuid}: {error}");
    }
}

/// SAFE-4: one virtual machine never stands for two hosts.
#[test]
fn a_machine_or_its_monitor_belongs_to_one_host() {
    let second = |monitor: &str, uuid: &str| {
        with_hypervisor(&format!(
            "qmp = \"/run/b.qmp\"\nuuid = \"{UUID}\"\n\n\
             [[device]]\nname = \"vm-c\"\nkind = \"hypervisor\"\nfences = \"c\"\nqmp = \"{monitor}\"\nuuid = \"{uuid}\""
        ))
    };
    let other = UUID.replace("3132", "3133");
    assert!(second("/run/c.qmp", &other).is_ok());
    let error = second("/run/c.qmp", UUID).unwrap_err().to_string();
    assert!(error.contains("device `vm-c` has the same machine UUID as `vm-b`"), "{error}");
    let error = second("/run/b.qmp", &other).unwrap_err().to_string();
    assert!(error.contains("device `vm-c` has the same monitor as `vm-b`"), "{error}");
}

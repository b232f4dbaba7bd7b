//! Detects whether this host is a virtual machine, whose watchdog stops while the machine is paused.
//!
//! The checks follow `systemd-detect-virt --vm` (`src/basic/virt.c` in systemd). That program is not used,
//! because the agent's main loop needs the answer and must not wait for a child process.

use std::fs;
use std::path::Path;

use palisade_os::file;

/// Prefixes of the DMI vendor and product names of virtual machines.
const VIRTUAL_DMI_PREFIXES: [&str; 17] = [
    "KVM",
    "OpenStack",
    "KubeVirt",
    "Amazon EC2",
    "QEMU",
    "VMware",
    "VMW",
    "innotek GmbH",
    "VirtualBox",
    "Oracle Corporation",
    "Xen",
    "Bochs",
    "Parallels",
    "BHYVE",
    "Hyper-V",
    "Apple Virtualization",
    "Google Compute Engine",
];
/// The files in `/sys/class/dmi/id` that are compared with these prefixes.
const DMI_FIELDS: [&str; 5] =
    ["product_name", "sys_vendor", "board_vendor", "bios_vendor", "product_version"];
/// The feature flag of Xen's dom0, the domain that owns the physical hardware.
const XEN_FEATURE_DOM0: u64 = 1 << 11;
/// The "virtual machine" flag in the SMBIOS field "BIOS Characteristics Extension Byte 2".
const SMBIOS_VIRTUAL_FLAG: u8 = 1 << 4;
/// Offsets in the SMBIOS structure "BIOS Information".
const SMBIOS_LENGTH_OFFSET: usize = 1;
const SMBIOS_EXTENSION_2_OFFSET: usize = 19;

/// Whether this host is a virtual machine. `root` is the directory that contains `proc` and `sys`, and is `/`
/// except in tests.
pub(super) fn is_virtual_machine(root: &Path) -> bool {
    // Xen's dom0 also runs under a hypervisor, but it has the real watchdog.
    (!is_xen_dom0(root) && kernel_reports_hypervisor(root))
        || has_virtual_dmi_name(root)
        || has_smbios_virtual_flag(root)
        || has_virtual_device_tree(root)
        || is_s390_guest(root)
}

fn read_text(root: &Path, path: &str) -> Option<String> {
    let bytes = fs::read(root.join(path)).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn is_xen_dom0(root: &Path) -> bool {
    read_text(root, "sys/hypervisor/properties/features")
        .and_then(|text| u64::from_str_radix(text.trim(), 16).ok())
        .is_some_and(|features| features & XEN_FEATURE_DOM0 != 0)
}

fn kernel_reports_hypervisor(root: &Path) -> bool {
    let cpuinfo = read_text(root, "proc/cpuinfo").unwrap_or_default();
    let indicates_hypervisor = |line: &str| {
        // Only x86 processors have this flag.
        let has_flag = line.starts_with("flags") && line.split_whitespace().any(|flag| flag == "hypervisor");
        has_flag || (line.starts_with("vendor_id") && line.contains("User Mode Linux"))
    };
    cpuinfo.lines().any(indicates_hypervisor) || root.join("sys/hypervisor/type").exists()
}

fn has_virtual_dmi_name(root: &Path) -> bool {
    let product = read_text(root, "sys/class/dmi/id/product_name").unwrap_or_default();
    DMI_FIELDS.iter().filter_map(|field| read_text(root, &format!("sys/class/dmi/id/{field}"))).any(|name| {
        // Amazon also offers physical machines, such as `m5.metal`.
        let is_bare_metal = name.starts_with("Amazon EC2") && product.contains(".metal");
        !is_bare_metal && VIRTUAL_DMI_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    })
}

fn has_smbios_virtual_flag(root: &Path) -> bool {
    let Ok(bios_info) = fs::read(root.join("sys/firmware/dmi/entries/0-0/raw")) else { return false };
    let has_extension = bios_info
        .get(SMBIOS_LENGTH_OFFSET)
        .is_some_and(|length| usize::from(*length) > SMBIOS_EXTENSION_2_OFFSET);
    has_extension
        && bios_info.get(SMBIOS_EXTENSION_2_OFFSET).is_some_and(|flags| flags & SMBIOS_VIRTUAL_FLAG != 0)
}

fn is_s390_guest(root: &Path) -> bool {
    read_text(root, "proc/sysinfo").is_some_and(|text| text.contains("VM00"))
}

/// Checks the device tree, which describes the machine on ARM, POWER and RISC-V.
fn has_virtual_device_tree(root: &Path) -> bool {
    let tree = root.join("proc/device-tree");
    // Most machines have no device tree, so errors are ignored.
    let nodes = file::entries(&tree).flatten();
    let compatible = fs::read(tree.join("compatible")).unwrap_or_default();
    tree.join("hypervisor/compatible").exists()
        || tree.join("ibm,partition-name").exists()
        || compatible.starts_with(b"qemu,pseries")
        || nodes.map(|node| node.file_name()).any(|name| name.to_string_lossy().contains("fw-cfg"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn virtual_machines_are_detected_by_cpu_flags_dmi_names_and_the_device_tree() {
        let server = ("proc/cpuinfo", "flags\t\t: fpu vmx\n");
        let amazon = ("sys/class/dmi/id/sys_vendor", "Amazon EC2\n");
        let xen = [("proc/cpuinfo", "flags\t\t: fpu hypervisor lm\n"), ("sys/hypervisor/type", "xen\n")];
        let dom0 = ("sys/hypervisor/properties/features", "00000800\n");
        let cases = [
            ("a server", vec![server, ("sys/class/dmi/id/sys_vendor", "Dell Inc.\n")], false),
            (
                "an ARM server",
                vec![("proc/cpuinfo", "Features\t: fp asimd\n"), ("proc/device-tree/model", "x")],
                false,
            ),
            ("KVM on x86", vec![xen[0]], true),
            ("QEMU on ARM with a firmware", vec![("sys/class/dmi/id/sys_vendor", "QEMU\n")], true),
            (
                "QEMU on ARM without one",
                vec![("proc/device-tree/fw-cfg@9020000/compatible", "qemu,fw-cfg-mmio")],
                true,
            ),
            ("KVM on ARM", vec![("proc/device-tree/hypervisor/compatible", "linux,kvm")], true),
            ("POWER", vec![("proc/device-tree/compatible", "qemu,pseries")], true),
            ("Amazon on ARM", vec![amazon, ("sys/class/dmi/id/product_name", "m6g.large\n")], true),
            ("Amazon's own hardware", vec![amazon, ("sys/class/dmi/id/product_name", "m6g.metal\n")], false),
            ("s390", vec![("proc/sysinfo", "VM00 Control Program: KVM/Linux\n")], true),
            ("a Xen guest", xen.to_vec(), true),
            ("Xen's own domain", vec![xen[0], xen[1], dom0], false),
            ("nothing is known", vec![], false),
        ];
        for (machine, files, is_virtual) in cases {
            let dir = TempDir::new();
            for (path, text) in files {
                let path = dir.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            assert_eq!(is_virtual_machine(dir.path()), is_virtual, "{machine}");
        }
    }

    #[test]
    fn virtual_machines_are_detected_by_the_smbios_flag() {
        let dir = TempDir::new();
        fs::create_dir_all(dir.path().join("sys/firmware/dmi/entries/0-0")).unwrap();
        for (flags, is_virtual) in [(0x08, false), (0x18, true)] {
            let mut raw = [0; 24];
            raw[SMBIOS_LENGTH_OFFSET] = 24;
            raw[SMBIOS_EXTENSION_2_OFFSET] = flags;
            fs::write(dir.path().join("sys/firmware/dmi/entries/0-0/raw"), raw).unwrap();
            assert_eq!(is_virtual_machine(dir.path()), is_virtual);
        }
    }
}

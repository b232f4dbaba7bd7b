//! Whether this machine is a virtual one, by the signs that `systemd-detect-virt --vm` looks for (systemd's `src/basic/virt.c`). That program
//! is not run, since the agent asks in a loop that waits for no program.

use std::fs;
use std::path::Path;

use palisade_os::file;

/// How the firmware of virtual machines begins to name its maker or its product.
const MAKERS: [&str; 17] = [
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
/// Where the firmware does so.
const NAMES: [&str; 5] = ["product_name", "sys_vendor", "board_vendor", "bios_vendor", "product_version"];
/// Of the features of a Xen domain, in hexadecimal: it has the hardware itself.
const XEN_HARDWARE: u64 = 1 << 11;
/// In the second byte of the BIOS's extensions (SMBIOS, "BIOS Characteristics Extension Byte 2").
const SMBIOS_GUEST: u8 = 1 << 4;

/// `root`: where `/proc` and `/sys` are.
pub(super) fn is_virtual_machine(root: &Path) -> bool {
    let read = |path: &str| fs::read(root.join(path)).ok();
    let text = |path: &str| read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    // Only x86 processors have this flag. They also have it in the Xen domain that owns the hardware, which is not a guest.
    let features = text("sys/hypervisor/properties/features");
    let features = features.and_then(|text| u64::from_str_radix(text.trim(), 16).ok());
    if features.is_none_or(|features| features & XEN_HARDWARE == 0) {
        let processors = text("proc/cpuinfo").unwrap_or_default();
        let tells = |line: &str| {
            let has_flag =
                line.starts_with("flags") && line.split_whitespace().any(|flag| flag == "hypervisor");
            has_flag || (line.starts_with("vendor_id") && line.contains("User Mode Linux"))
        };
        if processors.lines().any(tells) || root.join("sys/hypervisor/type").exists() {
            return true;
        }
    }
    let product = text("sys/class/dmi/id/product_name").unwrap_or_default();
    let is_named = NAMES.iter().filter_map(|name| text(&format!("sys/class/dmi/id/{name}"))).any(|name| {
        MAKERS.iter().any(|maker| name.starts_with(maker))
            // This maker also has machines without a hypervisor, such as `m5.metal`.
            && !(name.starts_with("Amazon EC2") && product.contains(".metal"))
    });
    let smbios = read("sys/firmware/dmi/entries/0-0/raw");
    let is_marked = smbios.is_some_and(|raw| {
        raw.get(1).is_some_and(|length| *length >= 20)
            && raw.get(19).is_some_and(|extension| extension & SMBIOS_GUEST != 0)
    });
    is_named
        || is_marked
        || is_in_device_tree(root)
        || text("proc/sysinfo").is_some_and(|text| text.contains("VM00"))
}

/// The sign of ARM, POWER and RISC-V.
fn is_in_device_tree(root: &Path) -> bool {
    let tree = root.join("proc/device-tree");
    // Most machines have no such tree, and each sign counts only where it is found.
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
    fn virtual_machines_are_known_by_their_firmware_and_device_tree_too() {
        let server = ("proc/cpuinfo", "flags\t\t: fpu vmx\n");
        let amazon = ("sys/class/dmi/id/sys_vendor", "Amazon EC2\n");
        let xen = [("proc/cpuinfo", "flags\t\t: fpu hypervisor lm\n"), ("sys/hypervisor/type", "xen\n")];
        let dom0 = ("sys/hypervisor/properties/features", "00000800\n");
        let table = [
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
        for (machine, files, guest) in table {
            let dir = TempDir::new();
            for (path, text) in files {
                let path = dir.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            assert_eq!(is_virtual_machine(dir.path()), guest, "{machine}");
        }
        let dir = TempDir::new();
        fs::create_dir_all(dir.path().join("sys/firmware/dmi/entries/0-0")).unwrap();
        for (mark, guest) in [(0x08, false), (0x18, true)] {
            let mut raw = [0; 24];
            (raw[1], raw[19]) = (24, mark);
            fs::write(dir.path().join("sys/firmware/dmi/entries/0-0/raw"), raw).unwrap();
            assert_eq!(is_virtual_machine(dir.path()), guest);
        }
    }
}

//! Compares the devices that a guest gets by their address. Another host may have its RAID controller at that address, which libvirt would
//! take away from it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};
use palisade_libvirt::definition::{GuestDefinition, HostRequirement};

/// The ids of vendor and product, such as `10de:25b6`, by the description of the address.
pub(crate) type PassthroughModels = BTreeMap<String, String>;

/// The models of those devices that this host has.
pub(crate) fn read_models(guest: &GuestDefinition) -> PassthroughModels {
    let model = |need: &HostRequirement| {
        let HostRequirement::PassthroughDevice(address, path) = need else { return None };
        Some((address.clone(), read_model(path)?))
    };
    guest.requirements.iter().filter_map(model).collect()
}

/// Why a device of this host is not the one that the guest has had on the host `there`.
pub(crate) fn model_mismatch(
    guest: &GuestDefinition,
    there: &str,
    expected: &PassthroughModels,
) -> Option<String> {
    read_models(guest).into_iter().find_map(|(address, here)| {
        let expected = expected.get(&address).filter(|expected| **expected != here)?;
        Some(format!("the {address} is a {here} here, but the guest has used a {expected} on {there}"))
    })
}

/// `device` is the folder of a PCI device in sysfs, or the node of a USB device.
fn read_model(device: &Path) -> Option<String> {
    let (folder, files) = if device.starts_with("/dev") {
        let number = fs::metadata(device).ok()?.rdev();
        (
            PathBuf::from(format!("/sys/dev/char/{}:{}", major(number), minor(number))),
            ["idVendor", "idProduct"],
        )
    } else {
        (device.to_owned(), ["vendor", "device"])
    };
    let [vendor, product] = files.map(|file| fs::read_to_string(folder.join(file)).ok());
    let digits = |id: String| id.trim().trim_start_matches("0x").to_owned();
    Some(format!("{}:{}", digits(vendor?), digits(product?)))
}

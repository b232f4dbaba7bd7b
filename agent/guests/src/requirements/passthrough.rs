//! Checks that a passed-through device is the same model on every host.
//!
//! A guest's definition identifies such a device by its bus address. Another host may have its RAID
//! controller at that address, and libvirt would detach the controller from the host in order to give it to
//! the guest.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};
use palisade_libvirt::definition::{GuestDefinition, HostRequirement};

/// The vendor and product id of each device, such as `10de:25b6`, by the description of its address.
pub(crate) type PassthroughModels = BTreeMap<String, String>;

/// Reads the models of the guest's passed-through devices. Devices that this host lacks are left out.
pub(crate) fn read_models(guest: &GuestDefinition) -> PassthroughModels {
    let model = |requirement: &HostRequirement| {
        let HostRequirement::PassthroughDevice(address, path) = requirement else { return None };
        Some((address.clone(), read_model(path)?))
    };
    guest.requirements.iter().filter_map(model).collect()
}

/// Returns a message if a device on this host is not the model that the guest used on `other_host`.
pub(crate) fn model_mismatch(
    guest: &GuestDefinition,
    other_host: &str,
    expected: &PassthroughModels,
) -> Option<String> {
    read_models(guest).into_iter().find_map(|(address, local_model)| {
        let expected = expected.get(&address).filter(|expected| **expected != local_model)?;
        Some(format!(
            "the {address} is a {local_model} here, but the VM has used a {expected} on {other_host}"
        ))
    })
}

/// Reads the vendor and product id of `device`, which is the sysfs folder of a PCI device or the node of a
/// USB device.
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

//! Tests whether this host's libvirt accepts a guest's definition.
//!
//! A *trial start* creates a paused copy of the guest without its disks and its network, and destroys it at
//! once. That reveals problems such as an unsupported machine type before a failover does. A failed trial is
//! only a warning sign, because the real start may still succeed.
//!
//! Results are cached in files, so that guests with the same virtual hardware share a trial, and so do
//! `palisade guest add` and the periodic check.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use palisade_libvirt::STATUS_FOLDER;
use palisade_libvirt::definition::GuestDefinition;
use palisade_libvirt::trial_start::{DOMAIN_NAME, TrialStartDefinition};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::wait;
use ring::digest::{SHA256, digest};

use crate::libvirt::{self, VirshError};

const RESULTS_FOLDER: &str = "/run/palisade/guest-trials";
/// Modifying one of these files invalidates all results: libvirt was restarted or reconfigured, or packages
/// have changed.
const HOST_CHANGE_INDICATORS: [&str; 4] = [
    "/run/libvirt/qemu/driver.pid",
    "/etc/libvirt/qemu.conf",
    "/var/log/dpkg.log",
    "/var/lib/rpm/rpmdb.sqlite",
];
/// How long a result is cached. A failure expires sooner, so that a repair is noticed quickly.
const SUCCESS_LIFETIME: Duration = Duration::from_secs(3600);
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);
/// How long to wait for libvirt to destroy the trial guest after `virsh` has exited.
const END_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The size of the dummy file for the UEFI variables. An ARM machine accepts no other size.
const FLASH_BYTES: u64 = if cfg!(target_arch = "aarch64") { 64 << 20 } else { 128 << 10 };

/// The outcome of a trial start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TrialResult {
    Passed,
    /// libvirt refused the start with this message.
    Failed(String),
}

impl TrialResult {
    pub(crate) fn into_failure(self) -> Option<String> {
        match self {
            Self::Passed => None,
            Self::Failed(message) => Some(message),
        }
    }

    /// Interprets the outcome of `virsh create`. Returns `None` if that says nothing about the definition.
    fn from_virsh(created: Result<String, VirshError>) -> Option<Self> {
        // After `virsh` has timed out, a slow libvirt may still be starting or removing that earlier trial.
        let name_in_use = format!("domain '{DOMAIN_NAME}' is already ");
        match created {
            Ok(_) => Some(Self::Passed),
            Err(VirshError::NoAnswer(_)) => None,
            Err(VirshError::Refused(errors)) if errors.contains(&name_in_use) => None,
            Err(VirshError::Refused(errors)) => {
                Some(Self::Failed(format!("a trial start failed: {}", stable_reason(&errors))))
            }
        }
    }

    /// Reads a result file, which contains the message of a failure, and is empty after a success.
    fn read(path: &Path) -> Option<Self> {
        let message = fs::read_to_string(path).ok()?;
        Some(if message.is_empty() { Self::Passed } else { Self::Failed(message) })
    }

    fn write(&self, path: &Path) {
        let message = self.clone().into_failure().unwrap_or_default();
        // A write error is ignored, because it only causes the trial to be repeated sooner.
        drop(file::replace(path, message.as_bytes(), FileAccess::Private, Durability::ProcessCrash));
    }
}

/// What to do while another trial is running on this host.
#[derive(Clone, Copy)]
pub(crate) enum IfBusy {
    Wait,
    Skip,
}

/// A trial start of one definition on this host in its current condition.
pub(crate) struct TrialStart {
    definition: TrialStartDefinition,
    result_file: PathBuf,
    /// Holds the last result for this guest, regardless of what has changed on the host since.
    guest_result_file: PathBuf,
}

impl TrialStart {
    pub(crate) fn for_definition(guest: &GuestDefinition) -> Option<Self> {
        let definition = TrialStartDefinition::from_guest_xml(&guest.xml, Path::new(libvirt::NVRAM_FOLDER))?;

        // The name of the result file is a hash of everything that can affect the result.
        let modified_times =
            HOST_CHANGE_INDICATORS.map(|path| fs::metadata(path).and_then(|file| file.modified()).ok());
        let folders_exist: Vec<bool> =
            definition.created_files.iter().map(|file| file.parent().is_some_and(Path::is_dir)).collect();
        let network = if definition.has_listener { addresses_and_running_guests() } else { Vec::new() };
        let cache_key = format!("{} {modified_times:?} {folders_exist:?} {network:?}", definition.xml);

        let file_for =
            |key: &str| Path::new(RESULTS_FOLDER).join(hex::encode(digest(&SHA256, key.as_bytes())));
        Some(Self { result_file: file_for(&cache_key), guest_result_file: file_for(&guest.name), definition })
    }

    /// Returns the result of the guest's last trial, such as the one by `palisade guest add`. A guest that
    /// was never tried counts as passed.
    pub(crate) fn last_result_of_guest(&self) -> TrialResult {
        TrialResult::read(&self.guest_result_file).unwrap_or(TrialResult::Passed)
    }

    /// Returns the cached result, or `None` if there is none or it has expired.
    pub(crate) fn cached_result(&self) -> Option<TrialResult> {
        let result = TrialResult::read(&self.result_file)?;
        let lifetime = if result == TrialResult::Passed { SUCCESS_LIFETIME } else { FAILURE_LIFETIME };
        if age(&self.result_file)? < lifetime { Some(result) } else { None }
    }

    /// Runs the trial and caches its result. Returns `None` if the trial was skipped or could not be set up,
    /// or if libvirt did not answer.
    pub(crate) fn run(&self, if_busy: IfBusy) -> Option<TrialResult> {
        let folder = Path::new(RESULTS_FOLDER);
        DirBuilder::new().recursive(true).mode(0o700).create(folder).ok()?;
        let folder_lock = File::open(folder).ok()?;
        match if_busy {
            IfBusy::Wait => folder_lock.lock().ok()?,
            IfBusy::Skip => folder_lock.try_lock().ok()?,
        }
        if !wait_for_trial_guest_to_exit() {
            return None;
        }

        let xml_file = libvirt::write_scratch_file(&folder.join("trial.xml"), &self.definition.xml).ok()?;
        if let Some(variables) = &self.definition.uefi_variables {
            drop(File::create(variables).and_then(|file| file.set_len(FLASH_BYTES)));
        }
        let created = libvirt::virsh(&["create", "--paused", "--autodestroy", "--file", &xml_file]);
        wait_for_trial_guest_to_exit();

        // If the cleanup fails, the next trial removes what is left.
        let result_files = file::list(folder).unwrap_or_default().into_iter();
        let expired = result_files.filter(|path| age(path).is_some_and(|age| age > SUCCESS_LIFETIME));
        let log = PathBuf::from(format!("/var/log/libvirt/qemu/{DOMAIN_NAME}.log"));
        for path in self.definition.created_files.iter().cloned().chain([log]).chain(expired) {
            drop(PrivateFiles.remove(&path));
        }

        let result = TrialResult::from_virsh(created)?;
        result.write(&self.result_file);
        result.write(&self.guest_result_file);
        Some(result)
    }
}

/// Lists what determines whether a guest can listen on a fixed address and port.
fn addresses_and_running_guests() -> Vec<String> {
    let addresses = getifaddrs().into_iter().flatten().filter_map(|interface| interface.address);
    let mut names: Vec<String> = addresses
        .filter(|address| address.as_link_addr().is_none())
        .map(|address| address.to_string())
        .collect();
    // A failed listing changes the cache key, which only repeats the trial.
    let files = file::list_names(Path::new(STATUS_FOLDER)).unwrap_or_default().into_iter();
    names.extend(files.filter(|name| name.ends_with(".pid") && !name.starts_with(DOMAIN_NAME)));
    names.sort();
    names
}

/// Waits until no trial guest is running. Returns false on a timeout.
fn wait_for_trial_guest_to_exit() -> bool {
    wait::until_true(END_TIMEOUT, POLL_INTERVAL, || !libvirt::is_active(DOMAIN_NAME))
}

fn age(path: &Path) -> Option<Duration> {
    fs::metadata(path).and_then(|file| file.modified()).ok()?.elapsed().ok()
}

/// Strips the name of the XML file and QEMU's timestamps from libvirt's error. The message has to be the same
/// for each trial, because a changed message raises a new alarm.
fn stable_reason(errors: &str) -> String {
    let is_timestamp = |word: &&str| word.starts_with("20") && word.ends_with('Z') && word.contains('T');
    let reason = errors.split_once("trial.xml; ").map_or(errors, |(_, reason)| reason);
    reason.split(' ').filter(|word| !is_timestamp(word)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collision_with_an_earlier_trial_is_not_a_failure() {
        let result_of = |errors: &str| TrialResult::from_virsh(Err(VirshError::Refused(errors.to_owned())));
        for state in ["active", "being started", "being removed"] {
            let errors =
                format!("Requested operation is not valid: domain '.palisade-trial' is already {state}");
            assert_eq!(result_of(&errors), None, "{state}");
        }
        assert_eq!(
            result_of("unsupported machine type"),
            Some(TrialResult::Failed("a trial start failed: unsupported machine type".to_owned()))
        );
    }
}

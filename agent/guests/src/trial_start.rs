//! Lets this host's libvirt try a guest's definition, without its disks and its network. A failure is only a doubt.
//!
//! Results lie in files, so guests with the same machine share a trial, and so do `palisade guest add` and the regular check.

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

const RESULTS: &str = "/run/palisade/guest-trials";
/// A change of one of these repeats the trials.
const OF_HOST: [&str; 4] = [
    "/run/libvirt/qemu/driver.pid",
    "/etc/libvirt/qemu.conf",
    "/var/log/dpkg.log",
    "/var/lib/rpm/rpmdb.sqlite",
];
/// For so long a result counts. A failure is tried again sooner, so that a repair counts soon.
const SUCCESS_LASTS: Duration = Duration::from_secs(3600);
const FAILURE_LASTS: Duration = Duration::from_secs(30);
/// libvirt ends a trial within this time after `virsh` has ended.
const END_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Of the stand-in for the UEFI variables. An ARM machine takes no other size.
const FLASH_BYTES: u64 = if cfg!(target_arch = "aarch64") { 64 << 20 } else { 128 << 10 };

/// `Some`: libvirt's reason against the start.
pub(crate) type TrialFailure = Option<String>;

/// The trial of one definition on this host as it is now.
pub(crate) struct TrialStart {
    trial: TrialStartDefinition,
    result: PathBuf,
    /// Has the last result for this guest, whatever has changed on the host since.
    guest_result: PathBuf,
}

impl TrialStart {
    pub(crate) fn for_definition(guest: &GuestDefinition) -> Option<Self> {
        let trial = TrialStartDefinition::from_guest_xml(&guest.xml, Path::new(libvirt::NVRAM_FOLDER))?;
        let changed = OF_HOST.map(|path| fs::metadata(path).and_then(|file| file.modified()).ok());
        let folders: Vec<bool> =
            trial.created_files.iter().map(|file| file.parent().is_some_and(Path::is_dir)).collect();
        let mut network = Vec::new();
        if trial.has_listener {
            let addresses = getifaddrs().into_iter().flatten().filter_map(|one| one.address);
            network.extend(addresses.filter(|one| one.as_link_addr().is_none()).map(|one| one.to_string()));
            // A failure gives the result another name, and so only repeats the trial.
            let files = file::list_names(Path::new(STATUS_FOLDER)).unwrap_or_default().into_iter();
            network.extend(files.filter(|name| name.ends_with(".pid") && !name.starts_with(DOMAIN_NAME)));
            network.sort();
        }
        let all = format!("{} {changed:?} {folders:?} {network:?}", trial.xml);
        let file_for = |key: &str| Path::new(RESULTS).join(hex::encode(digest(&SHA256, key.as_bytes())));
        Some(Self { result: file_for(&all), guest_result: file_for(&guest.name), trial })
    }

    /// Why the last trial of this guest has failed, such as the one of `palisade guest add`.
    pub(crate) fn last_failure_of_guest(&self) -> TrialFailure {
        fs::read_to_string(&self.guest_result).ok().filter(|why| !why.is_empty())
    }

    /// `None`: the trial is due.
    pub(crate) fn cached_result(&self) -> Option<TrialFailure> {
        let doubt = Some(fs::read_to_string(&self.result).ok()?).filter(|why| !why.is_empty());
        (age(&self.result)? < if doubt.is_some() { FAILURE_LASTS } else { SUCCESS_LASTS }).then_some(doubt)
    }

    /// `None`: libvirt has not answered, or another trial is under way and the caller does not `wait` for it.
    pub(crate) fn run(&self, waits: bool) -> Option<TrialFailure> {
        let folder = Path::new(RESULTS);
        let turn = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)
            .and_then(|()| File::open(folder))
            .ok()?;
        if waits {
            turn.lock().ok()?
        } else {
            turn.try_lock().ok()?
        }
        let has_ended = || wait::until_true(END_TIMEOUT, POLL_INTERVAL, || !libvirt::is_active(DOMAIN_NAME));
        has_ended().then_some(())?;
        let xml = libvirt::write_scratch_file(&folder.join("trial.xml"), &self.trial.xml).ok()?;
        if let Some(variables) = &self.trial.uefi_variables {
            drop(File::create(variables).and_then(|file| file.set_len(FLASH_BYTES)));
        }
        let created = libvirt::virsh(&["create", "--paused", "--autodestroy", "--file", &xml]);
        has_ended();
        // The next trial removes what is left.
        let results = file::list(folder).unwrap_or_default().into_iter();
        let outdated = results.filter(|path| age(path).is_some_and(|age| age > SUCCESS_LASTS));
        let log = PathBuf::from(format!("/var/log/libvirt/qemu/{DOMAIN_NAME}.log"));
        self.trial
            .created_files
            .iter()
            .cloned()
            .chain([log])
            .chain(outdated)
            .for_each(|path| drop(PrivateFiles.remove(&path)));
        let doubt = match created {
            Ok(_) => None,
            Err(VirshError::NoAnswer(_)) => return None,
            Err(VirshError::Refused(why)) => Some(format!("a trial start has failed: {}", reason(&why))),
        };
        for path in [&self.result, &self.guest_result] {
            // Without the file, the trial is only repeated sooner.
            drop(file::replace(
                path,
                doubt.as_deref().unwrap_or_default().as_bytes(),
                FileAccess::Private,
                Durability::ProcessCrash,
            ));
        }
        Some(doubt)
    }
}

fn age(path: &Path) -> Option<Duration> {
    fs::metadata(path).and_then(|file| file.modified()).ok()?.elapsed().ok()
}

/// Without the name of the file for `virsh`, and without QEMU's times, by which each trial would be a new alarm.
fn reason(errors: &str) -> String {
    let is_time = |word: &&str| word.starts_with("20") && word.ends_with('Z') && word.contains('T');
    let why = errors.split_once("trial.xml; ").map_or(errors, |(_, why)| why);
    why.split(' ').filter(|word| !is_time(word)).collect::<Vec<_>>().join(" ")
}

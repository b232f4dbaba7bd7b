//! Whether this host has what a guest needs. An obstacle keeps the guest from starting here, so what cannot be found out is not an obstacle.

pub(crate) mod disks;
mod media;
pub(crate) mod passthrough;
pub(crate) mod reading;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disks::{DiskMonitor, UsedStorage};
use nix::net::if_::if_nametoindex;
use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk, HostRequirement};
use palisade_libvirt::network;
use palisade_os::file;
use palisade_os::sync::lock;
use reading::StorageLocation;

use crate::backup::overlay;
use crate::image_staleness::DiskImage;
use crate::libvirt::{VirshError, virsh};

/// For so long an answer of libvirt is used for all guests. A refusal is asked again sooner, so that a repair counts soon.
const ANSWER_LASTS: Duration = Duration::from_secs(30);
const REFUSAL_LASTS: Duration = Duration::from_secs(5);
/// A hook of libvirt may make a device or a bridge just before the start.
const HOOKS: [&str; 2] = ["/etc/libvirt/hooks/qemu", "/etc/libvirt/hooks/qemu.d"];

type Answer = Result<String, VirshError>;
type Remembered = Option<(Instant, Answer)>;

/// What the guests of this host have in common.
#[derive(Default)]
pub(crate) struct GuestHost {
    /// Each question has a lock of its own, so a pool that hangs holds up only the guests that ask for it.
    answers: Mutex<BTreeMap<String, Arc<Mutex<Remembered>>>>,
    /// The raw images of each guest. The guest itself writes their first bytes, so these say nothing about a backing file.
    raw_images: Mutex<BTreeMap<String, Vec<PathBuf>>>,
    /// Whether a passphrase is wrong, by the disk and the hash of the passphrase.
    passphrase_results: Mutex<BTreeMap<(PathBuf, String), bool>>,
    pub(crate) disks: DiskMonitor,
}

/// Why a guest cannot start here.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StartObstacle {
    pub(crate) reason: String,
    /// It is a disk that the guest writes to.
    pub(crate) is_writable_disk: bool,
}

impl GuestHost {
    /// For a program that reads the disks regularly.
    pub(crate) fn with_disk_polling() -> Self {
        Self { disks: DiskMonitor::with_polling(), ..Self::default() }
    }

    fn remembered(&self, question: &str, ask: impl FnOnce() -> Answer) -> Answer {
        let is_valid = |(asked, answer): &(Instant, Answer)| {
            asked.elapsed() < if answer.is_ok() { ANSWER_LASTS } else { REFUSAL_LASTS }
        };
        let mut answers = lock(&self.answers);
        answers.retain(|_, one| {
            Arc::strong_count(one) > 1 || one.try_lock().is_ok_and(|one| one.as_ref().is_some_and(is_valid))
        });
        let one = Arc::clone(answers.entry(question.to_owned()).or_default());
        drop(answers);
        let mut one = lock(&one);
        one.take_if(|known| !is_valid(known));
        one.get_or_insert_with(|| (Instant::now(), ask())).1.clone()
    }

    /// Remembers a result that takes long to find out, as long as an answer of libvirt.
    pub(crate) fn remembered_flag(&self, question: &str, find_out: impl FnOnce() -> bool) -> bool {
        self.remembered(question, || Ok(find_out().to_string())) == Ok(true.to_string())
    }

    fn ask(&self, words: &[&str]) -> Answer {
        self.remembered(&words.join(" "), || virsh(words))
    }

    /// The file or device of a disk. `None`: it has none.
    pub(crate) fn path_of(&self, source: &DiskSource) -> Result<Option<PathBuf>, VirshError> {
        match source {
            DiskSource::File(path) | DiskSource::Device(path) => Ok(Some(path.clone())),
            DiskSource::Volume { pool, volume } => {
                let path = || virsh(&["vol-path", "--pool", pool, "--vol", volume]);
                // A pool does not know the volumes that another host has made.
                let refreshed = |_| virsh(&["pool-refresh", "--pool", pool]).and_then(|_| path());
                Ok(Some(
                    self.remembered(&source.to_string(), || path().or_else(refreshed))?.trim_end().into(),
                ))
            }
            DiskSource::Network(_) | DiskSource::Empty => Ok(None),
        }
    }

    /// The image files that a guest writes to, each with its disk.
    pub(crate) fn images<'a>(&self, guest: &'a GuestDefinition) -> Vec<(&'a GuestDisk, DiskImage)> {
        let written = guest.disks.iter().filter(|disk| disk.is_writable);
        let paths = written.filter_map(|disk| Some((disk, self.path_of(&disk.source).ok()??)));
        let files = paths.filter(|(disk, path)| {
            !matches!(disk.source, DiskSource::Device(_)) && !path.starts_with("/dev")
        });
        let images: Vec<_> =
            files.map(|(disk, path)| (disk, DiskImage { path, is_qcow2: disk.format == "qcow2" })).collect();
        let raw =
            images.iter().filter(|(_, image)| !image.is_qcow2).map(|(_, image)| image.path.clone()).collect();
        lock(&self.raw_images).insert(guest.name.clone(), raw);
        images
    }

    pub(crate) fn raw_images(&self) -> BTreeSet<PathBuf> {
        lock(&self.raw_images).values().flatten().cloned().collect()
    }

    /// All that this host lacks of what a trial start leaves out, the disks first. If the guest `gets_disks_later`, an earlier part may also
    /// provide files and interfaces.
    pub(crate) fn start_obstacle(
        &self,
        domain: &str,
        guest: &GuestDefinition,
        gets_disks_later: bool,
    ) -> Option<StartObstacle> {
        note_interfaces(domain, guest);
        self.note_disks(domain, guest);
        let gets_devices_later = gets_disks_later || has_hook();
        let missing = if gets_disks_later {
            Vec::new()
        } else {
            self.unreadable_disks(domain, guest, gets_devices_later)
        };
        let is_storage = missing.iter().any(|(disk, _)| disk.is_writable);
        let lacks = |need: &HostRequirement| match need {
            HostRequirement::File(what, path) if !gets_disks_later => lacking(fs::metadata(path).map(drop))
                .map(|why| format!("its {what} {} {why}. Install or copy it", path.display())),
            HostRequirement::Interface(name)
                if !gets_devices_later && if_nametoindex(name.as_str()).is_err() =>
            {
                Some(format!("the bridge or interface {name} does not exist. Create it"))
            }
            HostRequirement::PassthroughDevice(what, path) if !gets_devices_later && !path.exists() => {
                Some(format!("the {what} is not there"))
            }
            HostRequirement::PassthroughUsb(vendor, product) if !has_usb_device(*vendor, *product) => {
                Some(format!("the USB device {vendor:04x}:{product:04x} is not there"))
            }
            HostRequirement::Network(name) => {
                let is_active = |active: Answer| {
                    active.and_then(|all| {
                        all.lines().any(|one| one == name).then(String::new).ok_or(VirshError::Refused(all))
                    })
                };
                refusal(self.remembered(&format!("network {name}"), || is_active(virsh(&["net-list", "--name"]))))
                    .map(|_| format!("libvirt's network {name} is not active. Define it, and run `virsh net-autostart {name}` and `virsh net-start {name}`"))
            }
            HostRequirement::Secret(secret) => self.secret_obstacle(secret),
            HostRequirement::File(..)
            | HostRequirement::Interface(_)
            | HostRequirement::PassthroughDevice(..)
            | HostRequirement::PassthroughUsb(..) => None,
        };
        let lacks_tpm = || {
            (guest.tpm_folder.is_some() && palisade_os::program::find("swtpm").is_none())
                .then(|| "its TPM needs the packages swtpm and swtpm-tools".to_owned())
        };
        // A disk that cannot be read would hang the check of its passphrase. The guest's own host has opened its disks.
        let has_disks = missing.is_empty() && !gets_disks_later && !crate::libvirt::is_active(domain);
        let encrypted = guest.disks.iter().filter(|_| has_disks);
        let unserved = if has_disks { overlay::start_obstacle(self, guest) } else { None };
        let all = missing
            .into_iter()
            .map(|(_, why)| why)
            .chain(unserved)
            .chain(encrypted.filter_map(|disk| self.passphrase_obstacle(disk)))
            .chain(guest.requirements.iter().filter_map(lacks))
            .chain(lacks_tpm());
        all.reduce(|all, why| format!("{all}. Also, {why}"))
            .map(|why| StartObstacle { reason: why, is_writable_disk: is_storage })
    }

    /// Tells the host's checks where the guest's disks are. Without this note, they assume that the guest uses every disk.
    fn note_disks(&self, domain: &str, guest: &GuestDefinition) {
        let mut lines = String::new();
        for disk in &guest.disks {
            let Ok(path) = self.path_of(&disk.source) else { return };
            lines.extend(path.map(|path| format!("{}\n", path.display())));
        }
        let note = palisade_client::health::disks_file(domain);
        if file::read_if_exists(&note).is_ok_and(|known| known.as_deref() != Some(lines.as_bytes())) {
            drop(file::replace(
                &note,
                lines.as_bytes(),
                file::FileAccess::Private,
                file::Durability::ProcessCrash,
            ));
        }
    }

    /// The disk itself, and then its backing files. `running` is the guest as it runs on this host.
    fn places_of(
        &self,
        disk: &GuestDisk,
        running: Option<&GuestDefinition>,
    ) -> Result<Vec<StorageLocation>, VirshError> {
        // The volume of a pool on Ceph has a name instead of a path.
        let Some(path) = self.path_of(&disk.source)?.filter(|path| path.is_absolute()) else {
            return Ok(disk.network_disk.clone().map(StorageLocation::Network).into_iter().collect());
        };
        // On NFS, a look at an image makes its guest wait until all its cached writes are sent. So libvirt's word counts for a running one.
        let in_use = running.and_then(|running| running.disks.iter().find(|used| used.source == disk.source));
        let backing = match in_use {
            Some(used) => used.backing_files.clone(),
            None => DiskImage { is_qcow2: disk.format == "qcow2" && path.is_file(), path: path.clone() }
                .backing_chain(),
        };
        Ok([path].into_iter().chain(backing).map(StorageLocation::Path).collect())
    }

    /// The disks that this host cannot read, the written ones first. All are read regularly from now on.
    fn unreadable_disks<'a>(
        &self,
        domain: &str,
        guest: &'a GuestDefinition,
        gets_devices_later: bool,
    ) -> Vec<(&'a GuestDisk, String)> {
        let mut disks: Vec<&GuestDisk> = guest.disks.iter().filter(|disk| !disk.is_optional).collect();
        let running = crate::libvirt::running_definition(domain);
        disks.sort_by_key(|disk| !disk.is_writable);
        let mut unreadable = Vec::new();
        for disk in &disks {
            let GuestDisk { target, source, .. } = disk;
            let comes_later = gets_devices_later && matches!(source, DiskSource::Device(_));
            let places = match self.places_of(disk, running.as_ref()) {
                Ok(places) => places,
                Err(_) if guest.is_spare_medium(disk) => continue,
                Err(failure) => {
                    let why = refusal(Err(failure))
                        .map(|why| format!("its disk {target}, {source}, is not there: {why}"));
                    unreadable.extend(why.map(|why| (*disk, why)));
                    continue;
                }
            };
            let used = |(at, place)| UsedStorage {
                location: place,
                disk: Some((*disk).clone()),
                is_backing_file: at > 0,
                is_created_by_hook: comes_later,
            };
            let used: Vec<UsedStorage> = places.into_iter().enumerate().map(used).collect();
            self.disks.watch(
                domain,
                |old| old.disk.as_ref().is_some_and(|old| old.target == *target),
                used.clone(),
            );
            if guest.is_spare_medium(disk) {
                continue;
            }
            let why = used
                .iter()
                .find_map(|used| used.start_obstacle(domain, &self.disks.last_reading(&used.location)));
            unreadable.extend(why.map(|why| (*disk, why)));
        }
        let is_gone = |old: &GuestDisk| disks.iter().all(|disk| disk.target != old.target);
        self.disks.watch(domain, |old| old.disk.as_ref().is_some_and(is_gone), Vec::new());
        unreadable
    }

    /// Names a device that is missing on a host with a hook of libvirt. The hook may make it, but only an operator can vouch for that.
    pub(crate) fn missing_device_doubt(&self, domain: &str, vouched: &BTreeSet<PathBuf>) -> Option<String> {
        self.disks.guest_readings(domain).into_iter().find_map(|(used, answer)| {
            let StorageLocation::Path(device) = &used.location else { return None };
            if !used.is_created_by_hook || answer != reading::StorageReading::Missing || vouched.contains(device) {
                return None;
            }
            Some(format!(
                "its disk {}, {1}, does not exist. Connect its storage. If a hook of libvirt makes this device at each start, run `palisade guest add {2} --same-disk {1}`",
                used.disk?.target,
                device.display(),
                palisade_libvirt::quote_for_shell(domain)
            ))
        })
    }

    /// Lets the disks of a running guest be read before its state is, whose storage may hang.
    pub(crate) fn watch_running_disks(&self, domain: &str, running: Option<GuestDefinition>) {
        let disks = running.into_iter().flat_map(|guest| guest.disks);
        let used = disks.filter(|disk| disk.is_writable).filter_map(|disk| {
            let place = match &disk.source {
                DiskSource::File(path) | DiskSource::Device(path) => StorageLocation::Path(path.clone()),
                DiskSource::Network(_) | DiskSource::Volume { .. } | DiskSource::Empty => {
                    StorageLocation::Network(disk.network_disk.clone()?)
                }
            };
            let comes_later = matches!(disk.source, DiskSource::Device(_)) && has_hook();
            Some(UsedStorage {
                location: place,
                disk: Some(disk),
                is_backing_file: false,
                is_created_by_hook: comes_later,
            })
        });
        self.disks.watch(domain, |old| old.disk.is_some(), used.collect());
    }

    /// Reads the images and devices that a guest writes to now. Returns why one of them cannot be read.
    pub(crate) fn find_unreadable_disk(&self, domain: &str) -> Option<String> {
        let all = self.disks.guest_readings(domain).into_iter().map(|(used, _)| used);
        let mut local = all.filter(|used| {
            matches!(used.location, StorageLocation::Path(_))
                && used.disk.as_ref().is_some_and(|disk| disk.is_writable)
        });
        local.find_map(|used| used.start_obstacle(domain, &self.disks.read(&used.location).0))
    }

    /// The bytes of each device that a guest writes to, at its last reading.
    pub(crate) fn device_sizes(&self, domain: &str) -> BTreeMap<String, u64> {
        let size = |(used, answer): (UsedStorage, _)| {
            let reading::StorageReading::DeviceSize(bytes) = answer else { return None };
            used.disk
                .filter(|disk| disk.is_writable && !used.is_backing_file)
                .map(|disk| (disk.source.to_string(), bytes))
        };
        self.disks.guest_readings(domain).into_iter().filter_map(size).collect()
    }

    /// Why the guest has to wait for the lock on one of its images.
    pub(crate) fn image_lock_conflict(&self, guest: &GuestDefinition) -> Option<String> {
        // Several guests may write to a shared disk.
        let mut own = self
            .images(guest)
            .into_iter()
            .filter(|(disk, _)| disk.copy_obstacle.is_none() || disk.is_encrypted);
        let (disk, image) = own.find(|(_, image)| reading::is_locked(&image.path))?;
        Some(format!(
            "its disk {}, {}, is still locked. An NFS 4 server keeps the locks of a lost host until their lease ends, by default for 90 s. The guest starts when the lock has ended",
            disk.target,
            image.path.display()
        ))
    }
}

impl UsedStorage {
    /// Why this answer keeps the guest from starting, with the way out.
    pub(crate) fn start_obstacle(&self, domain: &str, answer: &reading::StorageReading) -> Option<String> {
        let is_missing = *answer == reading::StorageReading::Missing;
        let (place, why) =
            (&self.location, answer.fault().filter(|_| !(is_missing && self.is_created_by_hook))?);
        let Some(GuestDisk { target, is_writable: is_written, .. }) = &self.disk else {
            return Some(format!("its saved state {place} {why}. Check its storage"));
        };
        let way_out = match () {
            () if !is_missing => "Check its storage".to_owned(),
            () if self.is_backing_file => "Mount its storage, or copy it".to_owned(),
            () if *is_written => format!(
                "Mount its storage. If the guest was deleted, run `palisade guest remove {}`",
                palisade_libvirt::quote_for_shell(domain)
            ),
            () => "Copy it to this host, or eject it".to_owned(),
        };
        Some(match self.is_backing_file {
            true => format!("the backing file {place} of its disk {target} {why}. {way_out}"),
            false => format!("its disk {target}, {place}, {why}. {way_out}"),
        })
    }
}

fn has_hook() -> bool {
    // A hook is a file or a folder of files. One that cannot be read may provide devices too.
    HOOKS.iter().any(|hook| !file::list(Path::new(hook)).is_ok_and(|hooks| hooks.is_empty()))
}

fn refusal(answer: Answer) -> Option<String> {
    match answer {
        Err(VirshError::Refused(why)) => Some(why),
        Ok(_) | Err(VirshError::NoAnswer(_)) => None,
    }
}

/// An NFS server may keep root from files that QEMU's user can read.
fn lacking(found: io::Result<()>) -> Option<String> {
    let error = found.err().filter(|error| error.kind() != ErrorKind::PermissionDenied)?;
    Some(if error.kind() == ErrorKind::NotFound {
        "does not exist".to_owned()
    } else {
        format!("cannot be read ({error})")
    })
}

fn has_usb_device(vendor: u64, product: u64) -> bool {
    // If the devices cannot be listed, the start shows whether it is there.
    let Ok(devices) = file::list(Path::new("/sys/bus/usb/devices")) else { return true };
    devices.iter().any(|device| {
        let id = |name| u64::from_str_radix(fs::read_to_string(device.join(name)).ok()?.trim(), 16).ok();
        (id("idVendor"), id("idProduct")) == (Some(vendor), Some(product))
    })
}

/// Tells the host's checks which links the guest needs. If that fails, they find its bridges once it runs.
fn note_interfaces(domain: &str, guest: &GuestDefinition) {
    let link = |need: &HostRequirement| match need {
        HostRequirement::Interface(name) => Some(name.clone()),
        HostRequirement::Network(name) => {
            network::host_bridge(&fs::read_to_string(format!("{}/{name}.xml", network::STATUS_FOLDER)).ok()?)
        }
        HostRequirement::File(..)
        | HostRequirement::Secret(_)
        | HostRequirement::PassthroughDevice(..)
        | HostRequirement::PassthroughUsb(..) => None,
    };
    let names = guest.requirements.iter().filter_map(link).map(|name| name + "\n");
    let (names, path) = (names.collect::<String>(), palisade_client::health::interfaces_file(domain));
    if file::read_text_or_empty(&path).is_ok_and(|known| known != names) {
        drop(file::replace(
            &path,
            names.as_bytes(),
            file::FileAccess::Private,
            file::Durability::ProcessCrash,
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_question_that_hangs_holds_up_no_other_one() {
        let (host, (asks, is_asked), (answers, answered)) = (&GuestHost::default(), channel(), channel());
        std::thread::scope(|threads| {
            let hangs = move || {
                asks.send(()).unwrap();
                answered.recv_timeout(ANSWER_LASTS).map_err(|error| VirshError::NoAnswer(error.to_string()))
            };
            let hanging = threads.spawn(move || host.remembered("pool on NFS", hangs));
            is_asked.recv().unwrap();
            drop(answers.send(host.remembered("local pool", || Ok("there".to_owned())).unwrap()));
            assert_eq!(hanging.join().unwrap().as_deref(), Ok("there"));
        });
    }
}

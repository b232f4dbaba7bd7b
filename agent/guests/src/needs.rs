//! Whether this host has what a guest needs. An obstacle keeps the guest from starting here, so what cannot be found out is not an obstacle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use nix::net::if_::if_nametoindex;
use palisade_libvirt::definition::{Definition, Disk, Need, Source};
use roxmltree::Document;

use crate::images::Image;
use crate::libvirt::{self, Failure, virsh};

/// For so long an answer of libvirt is used for all guests. A refusal is asked again sooner, so that a repair counts soon.
const ANSWER_LASTS: Duration = Duration::from_secs(30);
const REFUSAL_LASTS: Duration = Duration::from_secs(5);
/// A hook of libvirt may make a device or a bridge just before the start.
const HOOKS: [&str; 2] = ["/etc/libvirt/hooks/qemu", "/etc/libvirt/hooks/qemu.d"];

type Answer = Result<String, Failure>;

/// What the guests of this host have in common.
#[derive(Default)]
pub(crate) struct Host {
    answers: Mutex<BTreeMap<String, (Instant, Answer)>>,
    /// The raw images of each guest. The guest itself writes their first bytes, so these say nothing about a backing file.
    raw_images: Mutex<BTreeMap<String, Vec<PathBuf>>>,
}

/// Why a guest cannot start here.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Obstacle {
    pub(crate) why: String,
    /// It is a disk that the guest writes to.
    pub(crate) is_storage: bool,
}

impl Host {
    fn remembered(&self, question: &str, ask: impl FnOnce() -> Answer) -> Answer {
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        answers.retain(|_, (asked, answer)| {
            asked.elapsed() < if answer.is_ok() { ANSWER_LASTS } else { REFUSAL_LASTS }
        });
        answers.entry(question.to_owned()).or_insert_with(|| (Instant::now(), ask())).1.clone()
    }

    fn ask(&self, words: &[&str]) -> Answer {
        self.remembered(&words.join(" "), || virsh(words))
    }

    /// The file or device of a disk. `None`: it has none.
    fn path_of(&self, source: &Source) -> Result<Option<PathBuf>, Failure> {
        match source {
            Source::File(path) | Source::Device(path) => Ok(Some(path.clone())),
            Source::Volume { pool, volume } => {
                let path = || virsh(&["vol-path", "--pool", pool, "--vol", volume]);
                // A pool does not know the volumes that another host has made.
                let refreshed = |_| virsh(&["pool-refresh", "--pool", pool]).and_then(|_| path());
                Ok(Some(
                    self.remembered(&source.to_string(), || path().or_else(refreshed))?.trim_end().into(),
                ))
            }
            Source::Network(_) | Source::Empty => Ok(None),
        }
    }

    /// The image files that a guest writes to, each with its disk.
    pub(crate) fn images<'a>(&self, guest: &'a Definition) -> Vec<(&'a Disk, Image)> {
        let written = guest.disks.iter().filter(|disk| disk.is_written);
        let paths = written.filter_map(|disk| Some((disk, self.path_of(&disk.source).ok()??)));
        let files = paths
            .filter(|(disk, path)| !matches!(disk.source, Source::Device(_)) && !path.starts_with("/dev"));
        let images: Vec<_> =
            files.map(|(disk, path)| (disk, Image { path, is_qcow2: disk.format == "qcow2" })).collect();
        let raw =
            images.iter().filter(|(_, image)| !image.is_qcow2).map(|(_, image)| image.path.clone()).collect();
        self.raw_images.lock().unwrap_or_else(PoisonError::into_inner).insert(guest.name.clone(), raw);
        images
    }

    pub(crate) fn raw_images(&self) -> BTreeSet<PathBuf> {
        self.raw_images.lock().unwrap_or_else(PoisonError::into_inner).values().flatten().cloned().collect()
    }

    /// The first thing that this host lacks. If it `gets_disks_later`, an earlier part may also provide files and interfaces.
    pub(crate) fn obstacle(
        &self,
        guest: &Definition,
        gets_disks_later: bool,
        scratch: &Path,
    ) -> Option<Obstacle> {
        let gets_devices_later = gets_disks_later
            || HOOKS.iter().any(|hook| {
                fs::read_dir(hook).map_or(Path::new(hook).is_file(), |mut all| all.next().is_some())
            });
        let mut disks: Vec<&Disk> =
            guest.disks.iter().filter(|disk| !disk.is_optional && !gets_disks_later).collect();
        disks.retain(|disk| !(gets_devices_later && matches!(disk.source, Source::Device(_))));
        disks.sort_by_key(|disk| !disk.is_written);
        if let Some((disk, why)) = disks.into_iter().find_map(|disk| Some((disk, self.lacks_disk(disk)?))) {
            return Some(Obstacle { why, is_storage: disk.is_written });
        }
        let machine = guest
            .needs
            .iter()
            .find_map(|need| if let Need::Machine(options) = need { Some(options) } else { None });
        let machine: Vec<&str> = machine.into_iter().flatten().map(String::as_str).collect();
        let lacks = |need: &Need| match need {
            Need::File(what, path) if !gets_disks_later => lacking(fs::metadata(path).map(drop))
                .map(|why| format!("its {what} {} {why}. Install or copy it", path.display())),
            Need::Interface(name) if !gets_devices_later && if_nametoindex(name.as_str()).is_err() => {
                Some(format!("the bridge or interface {name} does not exist. Create it"))
            }
            Need::Device(what, path) if !gets_devices_later && !path.exists() => {
                Some(format!("the {what} is not there"))
            }
            Need::Usb(vendor, product) if !has_usb_device(*vendor, *product) => {
                Some(format!("the USB device {vendor:04x}:{product:04x} is not there"))
            }
            Need::Network(name) => {
                let is_active = |active: Answer| {
                    active.and_then(|all| {
                        all.lines().any(|one| one == name).then(String::new).ok_or(Failure::Refused(all))
                    })
                };
                refusal(self.remembered(&format!("network {name}"), || is_active(virsh(&["net-list", "--name"]))))
                    .map(|_| format!("libvirt's network {name} is not active. Define it, and run `virsh net-autostart {name}` and `virsh net-start {name}`"))
            }
            Need::Secret(uuid) => refusal(self.ask(&["secret-dumpxml", "--secret", uuid]))
                .map(|_| format!("libvirt lacks the secret {uuid}. Define it with its value")),
            Need::Machine(_) => self.lacks_machine(guest, &machine),
            Need::Processor(cpu) => {
                let compare = || {
                    let file = libvirt::written(scratch, cpu).map_err(Failure::Silent)?;
                    virsh(
                        &[&["hypervisor-cpu-compare", "--error", "--file", &file], machine.as_slice()]
                            .concat(),
                    )
                };
                let why = refusal(self.remembered(&format!("{cpu} {machine:?}"), compare))
                    .filter(|why| why.contains("incompatible"))?;
                Some(format!(
                    "this host cannot provide its processor model: {}",
                    why.replace(&scratch.display().to_string(), "the guest")
                ))
            }
            Need::File(..) | Need::Interface(_) | Need::Device(..) | Need::Usb(..) => None,
        };
        let lacks_tpm = || {
            (guest.tpm.is_some() && palisade_os::program::find("swtpm").is_none())
                .then(|| "its TPM needs the packages swtpm and swtpm-tools".to_owned())
        };
        guest.needs.iter().find_map(lacks).or_else(lacks_tpm).map(|why| Obstacle { why, is_storage: false })
    }

    fn lacks_disk(&self, disk: &Disk) -> Option<String> {
        let Disk { target, source, .. } = disk;
        let path = match self.path_of(source) {
            Ok(path) => path?,
            Err(failure) => {
                return refusal(Err(failure))
                    .map(|why| format!("its disk {target}, {source}, is not there: {why}"));
            }
        };
        let way_out = if disk.is_written { "Mount its storage" } else { "Copy it to this host, or eject it" };
        let is_file = |path: &Path| fs::metadata(path).is_ok_and(|found| found.is_file());
        let read = |path: &Path| {
            if is_file(path) {
                File::open(path)?.read(&mut [0; 512]).map(drop)
            } else {
                fs::metadata(path).map(drop)
            }
        };
        let backing =
            Image { is_qcow2: disk.format == "qcow2" && is_file(&path), path: path.clone() }.chain();
        let own = lacking(read(&path))
            .map(|why| format!("its disk {target}, {}, {why}. {way_out}", path.display()));
        own.or_else(|| {
            let (file, why) = backing.iter().find_map(|file| Some((file, lacking(read(file))?)))?;
            Some(format!(
                "the backing file {} of its disk {target} {why}. Mount its storage, or copy it",
                file.display()
            ))
        })
    }

    fn lacks_machine(&self, guest: &Definition, options: &[&str]) -> Option<String> {
        let capabilities = match self.ask(&[&["domcapabilities"], options].concat()) {
            Ok(capabilities) => capabilities,
            failed => {
                return refusal(failed)
                    .map(|why| format!("this host's QEMU cannot run its kind of machine: {why}"));
            }
        };
        let names_firmware = guest.needs.iter().any(|need| matches!(need, Need::File("firmware", _)));
        let document = Document::parse(&capabilities).ok().filter(|_| guest.has_uefi && !names_firmware)?;
        let firmwares = document
            .descendants()
            .find(|node| node.has_tag_name("enum") && node.attribute("name") == Some("firmware"))?;
        firmwares
            .children()
            .all(|value| value.text() != Some("efi"))
            .then(|| "this host has no UEFI firmware. Install the package ovmf".to_owned())
    }
}

fn refusal(answer: Answer) -> Option<String> {
    match answer {
        Err(Failure::Refused(why)) => Some(why),
        Ok(_) | Err(Failure::Silent(_)) => None,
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
    fs::read_dir("/sys/bus/usb/devices").into_iter().flatten().flatten().any(|device| {
        let id =
            |name| u64::from_str_radix(fs::read_to_string(device.path().join(name)).ok()?.trim(), 16).ok();
        (id("idVendor"), id("idProduct")) == (Some(vendor), Some(product))
    })
}

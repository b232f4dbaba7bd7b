//! The steps of `palisade guest` on one host. The command runs them on each host over ssh.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use palisade_client::format_size;
use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_core::guest::GuestStateLocation;
use palisade_libvirt::definition::GuestDefinition;
use palisade_libvirt::{DomainRef, STATUS_FOLDER, unprotected_mark};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, remove_empty_folder};
use palisade_os::file;
use serde::{Deserialize, Serialize};

use crate::custody::Custody;
use crate::identity::{self, Identity, Storage};
use crate::libvirt::{self, Domain};
use crate::needs::{Host, Obstacle};
use crate::state::{FILE, LocalGuestState};
use crate::trial::Attempt;
use crate::{unique, with_path};

/// Begins the name of a file by which the other hosts see whether they share a folder. It is removed at once.
const MARK: &str = ".palisade-shared-";

/// A guest that the libvirt of a host knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// Its name.
    pub name: String,
    /// Its UUID.
    pub uuid: String,
    /// Whether it has a process.
    pub is_active: bool,
    /// Whether libvirt starts it at boot.
    pub has_autostart: bool,
    /// Whether it runs, and is marked as meant to be unprotected.
    pub is_ignored: bool,
}

/// A running guest that is to be protected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub xml: String,
    /// The folder for its state. `None`: it has no image file, and needs `state`.
    pub folder: Option<PathBuf>,
    /// A new file in each folder that the other hosts must share.
    pub marks: Vec<PathBuf>,
    /// Why its state cannot be saved.
    pub unwritable: Option<String>,
    /// Whether it has UEFI variables, and whether it has a TPM.
    pub has: (bool, bool),
    /// Whether devices of the host are passed through, so that it cannot migrate.
    pub is_tied: bool,
    identities: BTreeMap<String, Identity>,
}

/// What another host makes of a candidate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fitness {
    /// It could start the guest.
    Fit,
    /// It has the disks, but lacks this.
    Lacks(String),
    /// It does not have the disks, for this reason.
    Apart(String),
}

/// All guests of this host. A host without libvirt has none.
///
/// # Errors
/// libvirt does not answer.
pub fn survey() -> Result<Vec<Found>, String> {
    if palisade_os::program::find("virsh").is_none()
        || !Path::new(palisade_libvirt::DEFINITIONS_FOLDER).exists()
    {
        return Ok(Vec::new());
    }
    let (active, autostarted) = (libvirt::list(&[])?, libvirt::list(&["--all", "--autostart"])?);
    let found = |guest: (DomainRef, String)| {
        Ok(Found {
            is_active: active.contains(&guest),
            has_autostart: autostarted.contains(&guest),
            is_ignored: is_ignored(&guest.1)?,
            uuid: guest.0.to_string(),
            name: guest.1,
        })
    };
    let all = libvirt::list(&["--all"])?.into_iter();
    all.filter(|(_, name)| name != palisade_libvirt::trial_start::DOMAIN_NAME).map(found).collect()
}

fn is_ignored(name: &str) -> Result<bool, String> {
    Ok(unprotected_mark::is_set(&file::read_text_or_empty(
        &Path::new(STATUS_FOLDER).join(format!("{name}.xml")),
    )?))
}

/// Marks a guest of this host as meant to be unprotected, or removes that mark. This holds now, and after its next start.
///
/// # Errors
/// libvirt does not answer, or no longer has the guest.
pub fn set_ignored(name: &str, is_ignored: bool) -> Result<(), String> {
    let domain = Domain::read(name)?.ok_or_else(|| format!("libvirt no longer has the guest {name}"))?;
    let set = unprotected_mark::set_args(&domain.uuid.to_string());
    let mut words = if is_ignored {
        set.iter().map(String::as_str).collect()
    } else {
        unprotected_mark::REMOVE_ARGS.to_vec()
    };
    words.extend(domain.running.as_ref().map(|_| "--live"));
    words.extend(domain.lasting.as_ref().map(|_| "--config"));
    Ok(domain.order(&words).map(drop)?)
}

fn custody(me: &str, guest: &GuestSpec) -> Custody {
    Custody::new(me, guest.clone(), Arc::default())
}

/// Looks at a guest that runs here, and marks its folders. [`unmark`] must follow.
///
/// # Errors
/// libvirt does not answer.
pub fn examine(guest: &GuestSpec) -> Result<Candidate, String> {
    let domain = Domain::read(&guest.domain)?.and_then(|domain| domain.lasting.or(domain.running));
    let (custody, definition) = (
        custody("", guest),
        domain.ok_or_else(|| format!("libvirt no longer has the guest {}", guest.domain))?,
    );
    let folder =
        Some(custody.folder_for(&definition, None)).filter(|folder| *folder != custody.own.unshared());
    let mut shared: Vec<PathBuf> = custody
        .disks_of(&definition)
        .iter()
        .filter_map(|image| Some(image.path.parent()?.to_owned()))
        .collect();
    let of_state = guest.state_setting.as_deref().or_else(|| folder.as_deref()?.ancestors().nth(2));
    shared.extend(of_state.map(Path::to_owned));
    shared.sort();
    shared.dedup();
    let (name, mut marks, mut unwritable) = (format!("{MARK}{}", unique()?), Vec::new(), None);
    for folder in shared {
        match fs::write(folder.join(&name), "") {
            Ok(()) => marks.push(folder.join(&name)),
            Err(error) if Some(folder.as_path()) == of_state => unwritable = Some(with_path(&folder)(error)),
            // An NFS server may keep root from the images.
            Err(_) => {}
        }
    }
    let storage = folder.as_deref().map_or(Storage::Unknown, |folder| custody.storage_of(folder));
    Ok(Candidate {
        identities: custody.host.identities(&definition, &storage, &BTreeMap::new()),
        name: guest.domain.clone(),
        folder,
        marks,
        unwritable,
        has: (definition.has_uefi, definition.tpm_folder.is_some()),
        is_tied: definition.passthrough_device_count() > 0,
        xml: definition.xml,
    })
}

/// Removes the files that [`examine`] has made.
pub fn unmark(candidate: &Candidate) {
    candidate.marks.iter().for_each(|mark| drop(PrivateFiles.remove(mark)));
}

impl Candidate {
    /// The folders in which the other hosts have to see a mark.
    pub fn marked_folders(&self) -> impl Iterator<Item = PathBuf> {
        self.marks.iter().filter_map(|mark| Some(mark.parent()?.to_owned()))
    }
}

/// All that keeps this host from starting a guest that runs on another one.
pub(crate) fn lacks(host: &Host, guest: &GuestDefinition) -> Option<Obstacle> {
    let obstacle = host.obstacle(guest, false);
    let is_storage = obstacle.as_ref().is_some_and(|obstacle| obstacle.is_storage);
    let doubt = Attempt::of(guest)
        .filter(|_| !is_storage)
        .and_then(|attempt| attempt.known().filter(Option::is_none).or_else(|| attempt.run(true))?);
    let free = crate::memory::for_guests(|_| false)
        .filter(|free| *free < guest.memory_bytes && !guest.has_huge_pages);
    let memory = free.map(|free| {
        format!(
            "it needs {} of memory, and only {} are left. To overcommit, write `memory` for the host",
            format_size(guest.memory_bytes),
            format_size(free)
        )
    });
    let all = obstacle.map(|obstacle| obstacle.why).into_iter().chain(doubt).chain(memory);
    all.reduce(|all, why| format!("{all}. Also, {why}")).map(|why| Obstacle { why, is_storage })
}

/// Whether this host could start the guests that run on the host `there`. An operator vouches for the `same_disks`.
///
/// # Errors
/// A definition cannot be read.
pub fn judge(there: &str, candidates: &[Candidate], same_disks: &[PathBuf]) -> Result<Vec<Fitness>, String> {
    let (host, has_libvirt) = (Host::default(), libvirt::list(&[]).is_ok());
    let judge = |candidate: &Candidate| {
        // NFS lists a folder anew when it is opened.
        let is_seen = |mark: &&PathBuf| {
            file::entries(mark.parent().unwrap_or(mark)).next().is_some_and(|entry| entry.is_ok())
                && mark.exists()
        };
        if let Some(folder) =
            candidate.marks.iter().find(|mark| !is_seen(mark)).and_then(|mark| mark.parent())
        {
            return Ok(Fitness::Apart(format!("it does not share {}", folder.display())));
        }
        let guest = GuestDefinition::parse(&candidate.xml)?;
        let same: BTreeSet<PathBuf> = candidate.marked_folders().chain(same_disks.iter().cloned()).collect();
        let is_vouched = |path: &Path| identity::is_among(path, &same);
        if let Some(why) =
            host.other_disk(&guest, &Storage::Unknown, (there, &candidate.identities), is_vouched)
        {
            return Ok(Fitness::Apart(why));
        }
        Ok(match lacks(&host, &guest) {
            _ if !has_libvirt => Fitness::Apart("libvirt does not answer there".to_owned()),
            Some(obstacle) if obstacle.is_storage => Fitness::Apart(obstacle.why),
            Some(obstacle) => Fitness::Lacks(obstacle.why),
            None => Fitness::Fit,
        })
    };
    candidates.iter().map(judge).collect()
}

/// Saves the state of a guest that runs on this host, named `me`, and switches its autostart off. `same_disks` are disks and folders
/// that all its hosts share.
///
/// # Errors
/// libvirt does not answer, or the state cannot be written.
pub fn adopt(me: &str, guest: &GuestSpec, same_disks: &[PathBuf]) -> Result<GuestStateLocation, String> {
    let mut custody = custody(me, guest);
    let _lock = custody.own.lock()?;
    if is_ignored(&guest.domain)? {
        set_ignored(&guest.domain, false)?;
    }
    // A state that an earlier stay in the cluster has left is outdated.
    let found = custody.find()?;
    let is_held = custody.holds(found.as_ref())?;
    let mut saved = match found.filter(|_| is_held) {
        Some(saved) => custody.take_over(Some(saved))?,
        None => custody.take_over(None)?,
    };
    custody.save(&mut saved)?;
    saved.state.had_autostart |= has_autostart(&guest.domain)?.is_some();
    saved.state.same_disks.extend(same_disks.iter().cloned());
    custody.write(&mut saved)?;
    disable_autostart(&guest.domain).map(|()| custody.place_of(&saved))
}

fn has_autostart(name: &str) -> Result<Option<DomainRef>, String> {
    Ok(libvirt::list(&["--all", "--autostart"])?
        .into_iter()
        .find(|(_, other)| other == name)
        .map(|(uuid, _)| uuid))
}

fn disable_autostart(name: &str) -> Result<(), String> {
    let Some(uuid) = has_autostart(name)? else { return Ok(()) };
    libvirt::virsh(&uuid.command_args(&["autostart", "--disable"]))?;
    has_autostart(name)?.map_or(Ok(()), |_| Err(format!("libvirt still starts {name} at boot")))
}

/// Tells this host where another host has saved a guest. This host must not start a definition of its own at boot.
///
/// # Errors
/// This host's disk takes no file, or libvirt does not answer.
pub fn learn(place: &GuestStateLocation) -> Result<(), String> {
    let own = LocalGuestState::of(&place.domain);
    let _lock = own.lock()?;
    own.note_place(place)?;
    if libvirt::is_defined(&place.domain)? { disable_autostart(&place.domain) } else { Ok(()) }
}

/// Defines a guest that runs nowhere in the libvirt of this host, named `me`. If the operator `trusts` the state, it needs no seal.
///
/// # Errors
/// This host does not have the state, or libvirt rejects it.
pub fn define(me: &str, guest: &GuestSpec, trusts: bool) -> Result<(), String> {
    let mut custody = custody(me, guest);
    custody.trusts = trusts;
    let _lock = custody.own.lock()?;
    custody.define().map(drop)
}

/// Ends what this host does for a guest that the configuration no longer has. If this host holds the claim, its libvirt keeps the guest, the
/// saved state is removed, and the result is whether libvirt starts the guest at boot again.
///
/// # Errors
/// libvirt does not answer, or rejects the guest. The saved state then stays.
pub fn hand_back(me: &str, guest: &GuestSpec) -> Result<Option<bool>, String> {
    let mut custody = custody(me, guest);
    let lock = custody.own.lock()?;
    let mut has_autostart = None;
    let running = libvirt::is_active(&guest.domain).then(|| Domain::read(&guest.domain)).transpose()?;
    let running = running.flatten().and_then(|domain| domain.running);
    if let Some(saved) = custody.find()?
        && let is_held = custody.own.holds(&saved.state)?
        && (is_held || running.is_some_and(|running| !custody.is_namesake(&saved.state, &running)))
    {
        if !is_held {
            custody.take_over(Some(saved))?;
        }
        // The volume is closed by now, and libvirt has the guest.
        let saved = match custody.find()?.filter(|saved| is_drbd_volume(&saved.folder)) {
            Some(saved) => saved,
            None => custody.define()?,
        };
        if let Some(domain) = Domain::read(&guest.domain)?.filter(|_| saved.state.had_autostart) {
            domain.order(&["autostart"])?;
        }
        has_autostart = Some(saved.state.had_autostart);
        let _writing = custody.own.lock_writing()?;
        if !is_drbd_volume(&saved.folder) {
            saved.remove(&saved.folder.join(FILE)).map_err(with_path(&saved.folder))?;
            // These fail while other files are left.
            let folders = saved.folder.ancestors().take(1 + usize::from(guest.state_setting.is_none()));
            folders.for_each(|folder| drop(remove_empty_folder(folder)));
        }
    }
    custody.own.forget();
    drop(lock);
    Ok(has_autostart)
}

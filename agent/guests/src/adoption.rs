//! The steps of `palisade guest` on one host. The command runs them on each host over ssh.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::statfs::{NFS_SUPER_MAGIC, statfs};
use palisade_client::format_size;
use palisade_client::guest_identity::{self, GuestIdentity, LOCAL_STATE_FOLDER, libvirt_name};
use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_core::guest::GuestStateLocation;
use palisade_libvirt::definition::GuestDefinition;
use palisade_libvirt::{DomainRef, STATUS_FOLDER, unprotected_mark};
use palisade_os::config_file::CONFIG_PATH;
use palisade_os::config_file::accepted::load_usable;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, remove_empty_folder};
use palisade_os::file;
use serde::{Deserialize, Serialize};

use crate::custody::GuestCustody;
use crate::disk_identity::{self, DiskIdentity, SharedStorage};
use crate::libvirt::{self, Domain};
use crate::requirements::passthrough::{self, PassthroughModels};
use crate::requirements::{GuestHost, StartObstacle};
use crate::state::{LocalGuestState, SHARED_STATE_FOLDER, STATE_FILE};
use crate::trial_start::TrialStart;
use crate::{unique_token, with_path};

/// Begins the name of a file by which the other hosts see whether they share a folder. It is removed at once.
const MARK: &str = ".palisade-shared-";

/// A guest that the libvirt of a host knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscoveredGuest {
    /// Its name.
    pub name: String,
    /// Its UUID.
    pub uuid: String,
    /// Whether it has a process.
    pub is_active: bool,
    /// Whether libvirt starts it at boot.
    pub has_autostart: bool,
    /// Whether it runs, and is marked as meant to be unprotected.
    #[serde(rename = "is_ignored")]
    pub is_marked_unprotected: bool,
    /// Its setting `domain`, if cluster.toml has it. That differs from its name after a rename.
    #[serde(default)]
    pub configured_domain: Option<String>,
}

/// A running guest that is to be protected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptionCandidate {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub xml: String,
    /// The folder for its state. `None`: it has no image file, and needs `state`.
    #[serde(rename = "folder")]
    pub state_folder: Option<PathBuf>,
    /// A new file in each folder that the other hosts must share.
    pub marks: Vec<PathBuf>,
    /// Where and why its state cannot be saved, with the way out.
    #[serde(rename = "unwritable")]
    pub state_write_problem: Option<String>,
    /// Whether it has UEFI variables, and whether it has a TPM.
    #[serde(rename = "has")]
    pub has_uefi_and_tpm: (bool, bool),
    /// Whether devices of the host are passed through, so that it cannot migrate.
    #[serde(rename = "is_tied")]
    pub has_passthrough_devices: bool,
    identities: BTreeMap<String, DiskIdentity>,
    #[serde(default)]
    passthrough_models: PassthroughModels,
}

/// What another host makes of a candidate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostFitness {
    /// It could start the guest.
    #[serde(rename = "Fit")]
    CanStart,
    /// It has the disks, but lacks this.
    #[serde(rename = "Lacks")]
    MissingRequirement(String),
    /// It does not have the disks, for this reason.
    #[serde(rename = "Apart")]
    DisksNotShared(String),
}

/// All guests of this host. A host without libvirt has none.
///
/// # Errors
/// libvirt does not answer.
pub fn discover_guests() -> Result<Vec<DiscoveredGuest>, String> {
    if palisade_os::program::find("virsh").is_none()
        || !Path::new(palisade_libvirt::DEFINITIONS_FOLDER).exists()
    {
        return Ok(Vec::new());
    }
    let (active, autostarted) =
        (libvirt::list_domains(&[])?, libvirt::list_domains(&["--all", "--autostart"])?);
    let configured = configured_domains()?;
    let found = |guest: (DomainRef, String)| {
        Ok(DiscoveredGuest {
            configured_domain: configured.get(&guest.1).cloned(),
            is_active: active.contains(&guest),
            has_autostart: autostarted.contains(&guest),
            is_marked_unprotected: is_ignored(&guest.1)?,
            uuid: guest.0.to_string(),
            name: guest.1,
        })
    };
    let all = libvirt::list_domains(&["--all"])?.into_iter();
    all.filter(|(_, name)| name != palisade_libvirt::trial_start::DOMAIN_NAME).map(found).collect()
}

/// The setting `domain` of each guest in this host's configuration, by the guest's name in libvirt.
///
/// A host that was away while a guest was removed still has its UUID. That is forgotten here, before a new guest can get the same `domain`.
fn configured_domains() -> Result<BTreeMap<String, String>, String> {
    if !file::exists(Path::new(CONFIG_PATH))? {
        return Ok(BTreeMap::new());
    }
    let file = load_usable(Path::new(CONFIG_PATH))?;
    let guests = file.config.cluster().workloads.iter().flat_map(|workload| workload.guests());
    let domains: BTreeSet<&String> = guests.map(|guest| &guest.domain).collect();
    for known in file::list_names(Path::new(LOCAL_STATE_FOLDER))? {
        if !domains.contains(&known) {
            guest_identity::forget(&known)?;
        }
    }
    Ok(domains.into_iter().map(|domain| (libvirt_name(domain), domain.clone())).collect())
}

/// Records which guest the setting `domain` will mean, before that guest is added.
///
/// # Errors
/// This host's disk takes no file.
pub fn record_identity(domain: &str, identity: &GuestIdentity) -> Result<(), String> {
    let _lock = LocalGuestState::for_domain(domain).lock()?;
    guest_identity::record(domain, identity)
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
pub fn set_marked_unprotected(name: &str, is_ignored: bool) -> Result<(), String> {
    let domain =
        Domain::read_by_name(name)?.ok_or_else(|| format!("libvirt no longer has the guest {name}"))?;
    let set = unprotected_mark::set_args(&domain.uuid.to_string());
    let mut words = if is_ignored {
        set.iter().map(String::as_str).collect()
    } else {
        unprotected_mark::REMOVE_ARGS.to_vec()
    };
    words.extend(domain.running.as_ref().map(|_| "--live"));
    words.extend(domain.persistent.as_ref().map(|_| "--config"));
    Ok(domain.run_virsh(&words).map(drop)?)
}

fn custody(me: &str, guest: &GuestSpec) -> GuestCustody {
    GuestCustody::new(me, guest.clone(), Arc::default())
}

/// Looks at a guest that runs here, and marks its folders. [`remove_markers`] must follow.
///
/// # Errors
/// libvirt does not answer.
pub fn examine_candidate(guest: &GuestSpec) -> Result<AdoptionCandidate, String> {
    let domain = Domain::read(&guest.domain)?.and_then(|domain| domain.persistent.or(domain.running));
    let (custody, definition) = (
        custody("", guest),
        domain.ok_or_else(|| format!("libvirt no longer has the guest {}", guest.domain))?,
    );
    let folder = Some(custody.state_folder_for(&definition, None))
        .filter(|folder| *folder != custody.local_state.unshared_state_folder());
    let mut shared: Vec<PathBuf> = custody
        .disk_images(&definition)
        .iter()
        .filter_map(|image| Some(image.path.parent()?.to_owned()))
        .collect();
    let of_state = guest.state_setting.as_deref().or_else(|| folder.as_deref()?.ancestors().nth(2));
    shared.extend(of_state.map(Path::to_owned));
    shared.sort();
    shared.dedup();
    let (name, mut marks, mut unwritable) = (format!("{MARK}{}", unique_token()?), Vec::new(), None);
    for folder in shared {
        let holds_state = Some(folder.as_path()) == of_state;
        let is_beside_disks = guest.state_setting.is_none();
        // An NFS server may keep root from the folder of the images. An administrator then makes the folder for the states.
        let mut written = write_mark(&folder, &name);
        if holds_state && is_beside_disks && written.is_err() && has_state_folder(&folder) {
            written = write_mark(&folder.join(SHARED_STATE_FOLDER), &name);
        }
        match written {
            Ok(mark) => marks.push(mark),
            Err(error) if holds_state => {
                unwritable = Some(describe_write_problem(&folder, is_beside_disks, &error))
            }
            Err(_) => {}
        }
    }
    let storage =
        folder.as_deref().map_or(SharedStorage::Unknown, |folder| custody.shared_storage_of(folder));
    Ok(AdoptionCandidate {
        identities: custody.host.disk_identities(&guest.domain, &definition, &storage, &BTreeMap::new()),
        passthrough_models: passthrough::read_models(&definition),
        name: guest.domain.clone(),
        state_folder: folder,
        marks,
        state_write_problem: unwritable,
        has_uefi_and_tpm: (definition.has_uefi, definition.tpm_folder.is_some()),
        has_passthrough_devices: definition.passthrough_device_count() > 0,
        xml: definition.xml,
    })
}

fn write_mark(folder: &Path, name: &str) -> io::Result<PathBuf> {
    let mark = folder.join(name);
    fs::write(&mark, "").map(|()| mark)
}

/// The folder is listed, because an NFS client remembers for a while that a name was missing.
fn has_state_folder(images: &Path) -> bool {
    file::list_names(images).is_ok_and(|names| names.iter().any(|name| name == SHARED_STATE_FOLDER))
}

/// Completes the sentence "its state cannot be saved in".
fn describe_write_problem(folder: &Path, is_beside_disks: bool, error: &io::Error) -> String {
    let problem = with_path(folder)(error);
    let is_nfs = statfs(folder).is_ok_and(|found| found.filesystem_type() == NFS_SUPER_MAGIC);
    if !is_nfs || error.kind() != ErrorKind::PermissionDenied {
        return format!("{problem}. Name a shared directory that root may write with --state DIR");
    }
    let name = if is_beside_disks { SHARED_STATE_FOLDER } else { "." };
    format!(
        "{problem}. The NFS server treats root as the user nobody (`root_squash`). On the server, run `install -d -o nobody -m 700 {name}` in that directory, or export it with `no_root_squash`"
    )
}

/// Removes the files that [`examine_candidate`] has made.
pub fn remove_markers(candidate: &AdoptionCandidate) {
    candidate.marks.iter().for_each(|mark| drop(PrivateFiles.remove(mark)));
}

impl AdoptionCandidate {
    /// The folders in which the other hosts have to see a mark.
    pub fn marked_folders(&self) -> impl Iterator<Item = PathBuf> {
        self.marks.iter().filter_map(|mark| Some(mark.parent()?.to_owned()))
    }
}

/// All that keeps this host from starting a guest that runs on another one.
pub(crate) fn find_start_obstacle(host: &GuestHost, guest: &GuestDefinition) -> Option<StartObstacle> {
    let obstacle = host.start_obstacle(&guest.name, guest, false);
    let is_storage = obstacle.as_ref().is_some_and(|obstacle| obstacle.is_writable_disk);
    let doubt = TrialStart::for_definition(guest)
        .filter(|_| !is_storage)
        .and_then(|attempt| attempt.cached_result().filter(Option::is_none).or_else(|| attempt.run(true))?);
    let free = crate::memory::total_bytes_for_guests(|_| false)
        .filter(|free| *free < guest.memory_bytes && !guest.has_huge_pages);
    let memory = free.map(|free| {
        format!(
            "it needs {} of memory, and only {} are left. To overcommit, write `memory` for the host",
            format_size(guest.memory_bytes),
            format_size(free)
        )
    });
    let all = obstacle.map(|obstacle| obstacle.reason).into_iter().chain(doubt).chain(memory);
    all.reduce(|all, why| format!("{all}. Also, {why}"))
        .map(|why| StartObstacle { reason: why, is_writable_disk: is_storage })
}

/// Whether this host could start the guests that run on the host `there`. An operator vouches for the `same_disks`.
///
/// # Errors
/// A definition cannot be read.
pub fn check_host_fitness(
    there: &str,
    candidates: &[AdoptionCandidate],
    same_disks: &[PathBuf],
) -> Result<Vec<HostFitness>, String> {
    let (host, has_libvirt) = (GuestHost::default(), libvirt::list_domains(&[]).is_ok());
    let judge = |candidate: &AdoptionCandidate| {
        // NFS lists a folder anew when it is opened.
        let is_seen = |mark: &&PathBuf| {
            file::entries(mark.parent().unwrap_or(mark)).next().is_some_and(|entry| entry.is_ok())
                && mark.exists()
        };
        if let Some(folder) =
            candidate.marks.iter().find(|mark| !is_seen(mark)).and_then(|mark| mark.parent())
        {
            return Ok(HostFitness::DisksNotShared(format!("it does not share {}", folder.display())));
        }
        let guest = GuestDefinition::parse(&candidate.xml)?;
        let same: BTreeSet<PathBuf> = candidate.marked_folders().chain(same_disks.iter().cloned()).collect();
        let is_vouched = |path: &Path| disk_identity::is_disk_listed(path, &same);
        if let Some(why) =
            host.disk_mismatch(&guest, &SharedStorage::Unknown, (there, &candidate.identities), is_vouched)
        {
            return Ok(HostFitness::DisksNotShared(why));
        }
        Ok(match find_start_obstacle(&host, &guest) {
            _ if !has_libvirt => HostFitness::DisksNotShared("libvirt does not answer there".to_owned()),
            Some(obstacle) if obstacle.is_writable_disk => HostFitness::DisksNotShared(obstacle.reason),
            Some(obstacle) => HostFitness::MissingRequirement(obstacle.reason),
            None => passthrough::model_mismatch(&guest, there, &candidate.passthrough_models)
                .or_else(|| host.missing_device_doubt(&guest.name, &same))
                .or_else(|| host.missing_medium_now(&guest))
                .map_or(HostFitness::CanStart, HostFitness::MissingRequirement),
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
    let _lock = custody.local_state.lock()?;
    let name = libvirt_name(&guest.domain);
    if is_ignored(&name)? {
        set_marked_unprotected(&name, false)?;
    }
    // A state that an earlier stay in the cluster has left is outdated.
    let found = custody.read_saved_state()?;
    let is_held = custody.holds_claim(found.as_ref())?;
    let mut saved = match found.filter(|_| is_held) {
        Some(saved) => custody.claim_running(Some(saved))?,
        None => custody.claim_running(None)?,
    };
    custody.save(&mut saved)?;
    saved.state.had_autostart |= has_autostart(&guest.domain)?.is_some();
    saved.state.vouched_shared_disks.extend(same_disks.iter().cloned());
    custody.write_state(&mut saved)?;
    disable_autostart(&guest.domain).map(|()| custody.state_location(&saved))
}

fn has_autostart(domain: &str) -> Result<Option<DomainRef>, String> {
    let name = &libvirt_name(domain);
    Ok(libvirt::list_domains(&["--all", "--autostart"])?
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
pub fn record_state_location(place: &GuestStateLocation) -> Result<(), String> {
    let own = LocalGuestState::for_domain(&place.domain);
    let _lock = own.lock()?;
    own.record_state_location(place)?;
    if libvirt::is_defined(&place.domain)? { disable_autostart(&place.domain) } else { Ok(()) }
}

/// Defines a guest that runs nowhere in the libvirt of this host, named `me`. If the operator `trusts` the state, it needs no seal.
///
/// # Errors
/// This host does not have the state, or libvirt rejects it.
pub fn define(me: &str, guest: &GuestSpec, trusts: bool) -> Result<(), String> {
    let mut custody = custody(me, guest);
    custody.is_state_trusted = trusts;
    let _lock = custody.local_state.lock()?;
    custody.define().map(drop)
}

/// Saves a stopped guest now if this host, named `me`, holds its claim. The agent's program would do so only a moment after a change.
///
/// # Errors
/// libvirt does not answer, or the state cannot be read or written.
pub fn save_stopped_guest(me: &str, guest: &GuestSpec) -> Result<(), String> {
    let mut custody = custody(me, guest);
    let is_known =
        custody.local_state.state_location().is_some_and(|place| !is_drbd_volume(place.folder.as_ref()));
    if !is_known
        || guest.gets_disks_later
        || libvirt::is_active(&guest.domain)
        || !libvirt::is_defined(&guest.domain)?
    {
        return Ok(());
    }
    let _lock = custody.local_state.lock()?;
    match custody.read_saved_state()? {
        Some(mut saved) if custody.local_state.holds_claim(&saved.state)? => {
            custody.save(&mut saved).map(drop)
        }
        Some(_) | None => Ok(()),
    }
}

/// Ends what this host does for a guest that the configuration no longer has. If this host holds the claim, its libvirt keeps the guest, the
/// saved state is removed, and the result is whether libvirt starts the guest at boot again.
///
/// # Errors
/// libvirt does not answer, or rejects the guest. The saved state then stays.
pub fn unprotect(me: &str, guest: &GuestSpec) -> Result<Option<bool>, String> {
    let mut custody = custody(me, guest);
    let lock = custody.local_state.lock()?;
    let mut has_autostart = None;
    let running = libvirt::is_active(&guest.domain).then(|| Domain::read(&guest.domain)).transpose()?;
    let running = running.flatten().and_then(|domain| domain.running);
    if let Some(saved) = custody.read_saved_state()?
        && let is_held = custody.local_state.holds_claim(&saved.state)?
        && (is_held || running.is_some_and(|running| !custody.is_name_collision(&saved.state, &running)))
    {
        if !is_held {
            custody.claim_running(Some(saved))?;
        }
        // The volume is closed by now, and libvirt has the guest.
        let saved = match custody.read_saved_state()?.filter(|saved| is_drbd_volume(&saved.folder)) {
            Some(saved) => saved,
            None => custody.define()?,
        };
        if let Some(domain) = Domain::read(&guest.domain)?.filter(|_| saved.state.had_autostart) {
            domain.run_virsh(&["autostart"])?;
        }
        has_autostart = Some(saved.state.had_autostart);
        let _writing = custody.local_state.lock_writing()?;
        if !is_drbd_volume(&saved.folder) {
            saved.remove(&saved.folder.join(STATE_FILE)).map_err(with_path(&saved.folder))?;
            // These fail while other files are left.
            let folders = saved.folder.ancestors().take(1 + usize::from(guest.state_setting.is_none()));
            folders.for_each(|folder| drop(remove_empty_folder(folder)));
        }
    }
    custody.local_state.forget();
    drop(lock);
    Ok(has_autostart)
}

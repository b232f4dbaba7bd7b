//! The steps that `palisade guest` runs over ssh on each host, to start or stop protecting a guest.
//!
//! To *adopt* a running guest, its host describes it as an [`AdoptionCandidate`], and the other hosts check
//! whether they could start it. To prove that the storage is shared, the guest's host puts an empty *marker*
//! file into each folder, which the other hosts have to see. Finally, the guest's host saves the guest's
//! *state*: its definition, UEFI variables, TPM and snapshot list. That host then holds the *claim* on the
//! state, which is the exclusive right to update it.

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
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file;
use serde::{Deserialize, Serialize};

use crate::custody::GuestCustody;
use crate::disk_identity::{self, DiskIdentity, SharedStorage};
use crate::libvirt::{self, Domain};
use crate::requirements::passthrough::{self, PassthroughModels};
use crate::requirements::{GuestHost, StartObstacle};
use crate::state::{LocalGuestState, SHARED_STATE_FOLDER};
use crate::trial_start::{IfBusy, TrialResult, TrialStart};
use crate::{unique_token, with_path};

/// The prefix of a marker file's name.
const MARKER_PREFIX: &str = ".palisade-shared-";

/// A guest that a host's libvirt knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscoveredGuest {
    /// The guest's name in libvirt.
    pub name: String,
    /// The guest's UUID.
    pub uuid: String,
    /// Whether the guest has a QEMU process.
    pub is_active: bool,
    /// Whether libvirt starts the guest at boot.
    pub has_autostart: bool,
    /// Whether the guest is running and was marked with `palisade guest ignore`.
    #[serde(rename = "is_ignored")]
    pub is_marked_unprotected: bool,
    /// The name under which cluster.toml lists the guest (its setting `domain`), if any. This differs from
    /// `name` if the guest was renamed in libvirt.
    #[serde(default)]
    pub configured_domain: Option<String>,
}

/// A running guest that is to be protected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptionCandidate {
    /// The guest's name in libvirt.
    pub name: String,
    /// The guest's XML definition.
    pub xml: String,
    /// The folder for the guest's state. `None` if the guest has no image file, and so needs the setting
    /// `state`.
    #[serde(rename = "folder")]
    pub state_folder: Option<PathBuf>,
    /// A marker file in each folder that the other hosts must share.
    #[serde(rename = "marks")]
    pub markers: Vec<PathBuf>,
    /// Where and why the state cannot be saved, and how to fix that.
    #[serde(rename = "unwritable")]
    pub state_write_problem: Option<String>,
    /// Whether the guest has UEFI variables, and whether it has a TPM.
    #[serde(rename = "has")]
    pub has_uefi_and_tpm: (bool, bool),
    /// Whether host devices are passed through, which rules out live migration.
    #[serde(rename = "is_tied")]
    pub has_passthrough_devices: bool,
    identities: BTreeMap<String, DiskIdentity>,
    #[serde(default)]
    passthrough_models: PassthroughModels,
}

/// Whether another host could start an [`AdoptionCandidate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostFitness {
    /// The host could start the guest.
    #[serde(rename = "Fit")]
    CanStart,
    /// The host has the disks, but lacks something else, which the message describes.
    #[serde(rename = "Lacks")]
    MissingRequirement(String),
    /// The host does not have the disks, for the given reason.
    #[serde(rename = "Apart")]
    DisksNotShared(String),
}

/// Lists all guests of this host. A host without libvirt has none.
///
/// # Errors
/// Fails if libvirt does not answer.
pub fn discover_guests() -> Result<Vec<DiscoveredGuest>, String> {
    if palisade_os::program::find("virsh").is_none()
        || !Path::new(palisade_libvirt::DEFINITIONS_FOLDER).exists()
    {
        return Ok(Vec::new());
    }
    let active = libvirt::list_domains(&[])?;
    let autostarted = libvirt::list_domains(&["--all", "--autostart"])?;
    let configured = configured_domains()?;

    let mut guests = Vec::new();
    for listed in libvirt::list_domains(&["--all"])? {
        let (uuid, name) = &listed;
        if name == palisade_libvirt::trial_start::DOMAIN_NAME {
            continue;
        }
        guests.push(DiscoveredGuest {
            name: name.clone(),
            uuid: uuid.to_string(),
            is_active: active.contains(&listed),
            has_autostart: autostarted.contains(&listed),
            is_marked_unprotected: is_marked_unprotected(name)?,
            configured_domain: configured.get(name).cloned(),
        });
    }
    Ok(guests)
}

/// Maps the libvirt name of each guest in this host's configuration to its setting `domain`.
///
/// This also forgets the UUIDs of guests that were removed while this host was down, before a new guest can
/// get the same `domain`.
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

/// Records which guest the setting `domain` will refer to, before that guest is added.
///
/// # Errors
/// Fails if the local disk cannot be written.
pub fn record_identity(domain: &str, identity: &GuestIdentity) -> Result<(), String> {
    let _lock = LocalGuestState::for_domain(domain).lock()?;
    guest_identity::record(domain, identity)
}

fn is_marked_unprotected(name: &str) -> Result<bool, String> {
    let status_file = Path::new(STATUS_FOLDER).join(format!("{name}.xml"));
    Ok(unprotected_mark::is_set(&file::read_text_or_empty(&status_file)?))
}

/// Marks a guest of this host as deliberately unprotected, or removes that mark, in both its live and its
/// persistent definition.
///
/// # Errors
/// Fails if libvirt does not answer, or no longer has the guest.
pub fn set_marked_unprotected(name: &str, is_marked: bool) -> Result<(), String> {
    let domain =
        Domain::read_by_name(name)?.ok_or_else(|| format!("the VM {name} no longer exists in libvirt"))?;
    let set_args = unprotected_mark::set_args(&domain.uuid.to_string());
    let mut args = if is_marked {
        set_args.iter().map(String::as_str).collect()
    } else {
        unprotected_mark::REMOVE_ARGS.to_vec()
    };
    if domain.running.is_some() {
        args.push("--live");
    }
    if domain.persistent.is_some() {
        args.push("--config");
    }
    domain.run_virsh(&args)?;
    Ok(())
}

fn new_custody(host_name: &str, guest: &GuestSpec) -> GuestCustody {
    GuestCustody::new(host_name, guest.clone(), Arc::default())
}

/// Describes a guest that runs on this host, and puts markers into its folders. The caller has to call
/// [`remove_markers`] afterwards.
///
/// # Errors
/// Fails if libvirt does not answer.
pub fn examine_candidate(guest: &GuestSpec) -> Result<AdoptionCandidate, String> {
    let definition = Domain::read(&guest.domain)?
        .and_then(|domain| domain.persistent.or(domain.running))
        .ok_or_else(|| format!("the VM {} no longer exists in libvirt", guest.domain))?;
    let custody = new_custody("", guest);
    let state_folder = Some(custody.state_folder_for(&definition, None))
        .filter(|folder| *folder != custody.local_state.unshared_state_folder());

    let images = custody.disk_images(&definition);
    let mut shared_folders: BTreeSet<&Path> = images.iter().filter_map(|image| image.path.parent()).collect();
    let state_storage =
        guest.state_setting.as_deref().or_else(|| state_folder.as_deref()?.ancestors().nth(2));
    shared_folders.extend(state_storage);

    let marker_name = format!("{MARKER_PREFIX}{}", unique_token()?);
    let is_next_to_disks = guest.state_setting.is_none();
    let mut markers = Vec::new();
    let mut state_write_problem = None;
    for folder in shared_folders {
        let holds_state = Some(folder) == state_storage;
        let mut marker = write_marker(folder, &marker_name);
        // An NFS server may deny root access to the folder of the images. In that case an administrator
        // creates a writable folder for the states.
        if holds_state && is_next_to_disks && marker.is_err() && has_state_folder(folder) {
            marker = write_marker(&folder.join(SHARED_STATE_FOLDER), &marker_name);
        }
        match marker {
            Ok(path) => markers.push(path),
            Err(error) if holds_state => {
                state_write_problem = Some(describe_write_problem(folder, is_next_to_disks, &error));
            }
            Err(_) => {}
        }
    }

    let storage =
        state_folder.as_deref().map_or(SharedStorage::Unknown, |folder| custody.shared_storage_of(folder));
    Ok(AdoptionCandidate {
        identities: custody.host.disk_identities(&guest.domain, &definition, &storage, &BTreeMap::new()),
        passthrough_models: passthrough::read_models(&definition),
        name: guest.domain.clone(),
        state_folder,
        markers,
        state_write_problem,
        has_uefi_and_tpm: (definition.has_uefi, definition.tpm_folder.is_some()),
        has_passthrough_devices: definition.passthrough_device_count() > 0,
        xml: definition.xml,
    })
}

fn write_marker(folder: &Path, name: &str) -> io::Result<PathBuf> {
    let marker = folder.join(name);
    fs::write(&marker, "").map(|()| marker)
}

/// Whether `image_folder` contains the folder for guest states. This lists the folder instead of looking the
/// name up, because an NFS client caches failed lookups.
fn has_state_folder(image_folder: &Path) -> bool {
    file::list_names(image_folder).is_ok_and(|names| names.iter().any(|name| name == SHARED_STATE_FOLDER))
}

/// Describes why `folder` is not writable and how to fix that. The caller prefixes the text with "its state
/// cannot be saved in".
fn describe_write_problem(folder: &Path, is_next_to_disks: bool, error: &io::Error) -> String {
    let problem = with_path(folder)(error);
    let is_nfs = statfs(folder).is_ok_and(|file_system| file_system.filesystem_type() == NFS_SUPER_MAGIC);
    if !is_nfs || error.kind() != ErrorKind::PermissionDenied {
        return format!("{problem}. Use --state DIR to choose a shared directory that root can write to");
    }
    let name = if is_next_to_disks { SHARED_STATE_FOLDER } else { "." };
    format!(
        "{problem}. The NFS server treats root as the user nobody (`root_squash`). On the server, run `install -d -o nobody -m 700 {name}` in that directory, or export it with `no_root_squash`"
    )
}

/// Removes the marker files that [`examine_candidate`] has created.
pub fn remove_markers(candidate: &AdoptionCandidate) {
    for marker in &candidate.markers {
        drop(PrivateFiles.remove(marker));
    }
}

impl AdoptionCandidate {
    /// The folders in which the other hosts have to see a marker.
    pub fn marked_folders(&self) -> impl Iterator<Item = PathBuf> {
        self.markers.iter().filter_map(|marker| Some(marker.parent()?.to_owned()))
    }
}

/// Collects everything that keeps this host from starting a guest that runs on another host.
pub(crate) fn find_start_obstacle(host: &GuestHost, guest: &GuestDefinition) -> Option<StartObstacle> {
    let obstacle = host.start_obstacle(&guest.name, guest, false);
    let is_writable_disk = obstacle.as_ref().is_some_and(|obstacle| obstacle.is_writable_disk);
    let mut reasons = Vec::from_iter(obstacle.map(|obstacle| obstacle.reason));

    // A trial starts a paused copy of the guest. A failed trial is repeated instead of being taken from the
    // cache, because the operator may just have fixed its cause.
    if !is_writable_disk
        && let Some(trial) = TrialStart::for_definition(guest)
        && trial.cached_result() != Some(TrialResult::Passed)
        && let Some(TrialResult::Failed(reason)) = trial.run(IfBusy::Wait)
    {
        reasons.push(reason);
    }

    if let Some(free_bytes) = crate::memory::total_bytes_for_guests(|_| false)
        && free_bytes < guest.memory_bytes
        && !guest.has_huge_pages
    {
        reasons.push(format!(
            "it needs {} of memory, but only {} is left. To overcommit, set `memory` for the host",
            format_size(guest.memory_bytes),
            format_size(free_bytes)
        ));
    }
    StartObstacle::from_reasons(reasons, is_writable_disk)
}

/// Checks whether this host could start each of the guests that run on `guest_host`. `same_disks` are the
/// disks that an operator has declared to be shared.
///
/// # Errors
/// Fails if a definition cannot be parsed.
pub fn check_host_fitness(
    guest_host: &str,
    candidates: &[AdoptionCandidate],
    same_disks: &[PathBuf],
) -> Result<Vec<HostFitness>, String> {
    let host = GuestHost::default();
    let has_libvirt = libvirt::list_domains(&[]).is_ok();
    let check_candidate = |candidate: &AdoptionCandidate| {
        if let Some(folder) = candidate
            .markers
            .iter()
            .find(|marker| !is_marker_visible(marker))
            .and_then(|marker| marker.parent())
        {
            return Ok(HostFitness::DisksNotShared(format!("it does not share {}", folder.display())));
        }
        let guest = GuestDefinition::parse(&candidate.xml)?;
        let shared_paths: BTreeSet<PathBuf> =
            candidate.marked_folders().chain(same_disks.iter().cloned()).collect();
        let is_vouched = |path: &Path| disk_identity::is_disk_listed(path, &shared_paths);
        if let Some(reason) =
            host.disk_mismatch(&guest, &SharedStorage::Unknown, guest_host, &candidate.identities, is_vouched)
        {
            return Ok(HostFitness::DisksNotShared(reason));
        }
        Ok(match find_start_obstacle(&host, &guest) {
            _ if !has_libvirt => HostFitness::DisksNotShared("libvirt is not responding there".to_owned()),
            Some(obstacle) if obstacle.is_writable_disk => HostFitness::DisksNotShared(obstacle.reason),
            Some(obstacle) => HostFitness::MissingRequirement(obstacle.reason),
            None => passthrough::model_mismatch(&guest, guest_host, &candidate.passthrough_models)
                .or_else(|| host.missing_device_warning(&guest.name, &shared_paths))
                .or_else(|| host.probe_for_missing_medium(&guest))
                .map_or(HostFitness::CanStart, HostFitness::MissingRequirement),
        })
    };
    candidates.iter().map(check_candidate).collect()
}

fn is_marker_visible(marker: &Path) -> bool {
    // Opening the folder makes an NFS client refresh its cached listing.
    let has_entries =
        file::entries(marker.parent().unwrap_or(marker)).next().is_some_and(|entry| entry.is_ok());
    has_entries && marker.exists()
}

/// Saves the state of a guest that runs on this host, and disables its autostart in libvirt. `same_disks` are
/// the disks and folders that all of its hosts share.
///
/// # Errors
/// Fails if libvirt does not answer, or if the state cannot be written.
pub fn adopt(
    host_name: &str,
    guest: &GuestSpec,
    same_disks: &[PathBuf],
) -> Result<GuestStateLocation, String> {
    let mut custody = new_custody(host_name, guest);
    let _lock = custody.local_state.lock()?;
    let name = libvirt_name(&guest.domain);
    if is_marked_unprotected(&name)? {
        set_marked_unprotected(&name, false)?;
    }

    // If this host does not hold the claim, the stored state dates from an earlier period in which the guest
    // was protected. Such a state is outdated, and is ignored.
    let stored = custody.read_saved_state()?;
    let current = if custody.holds_claim(stored.as_ref())? { stored } else { None };
    let mut saved = custody.claim_running(current)?;
    custody.save(&mut saved)?;
    saved.state.had_autostart |= find_autostarted(&guest.domain)?.is_some();
    saved.state.vouched_shared_disks.extend(same_disks.iter().cloned());
    custody.write_state(&mut saved)?;
    disable_autostart(&guest.domain)?;
    Ok(custody.state_location(&saved))
}

/// Returns the guest's UUID if libvirt starts it at boot.
fn find_autostarted(domain: &str) -> Result<Option<DomainRef>, String> {
    let name = &libvirt_name(domain);
    Ok(libvirt::list_domains(&["--all", "--autostart"])?
        .into_iter()
        .find(|(_, other)| other == name)
        .map(|(uuid, _)| uuid))
}

fn disable_autostart(name: &str) -> Result<(), String> {
    let Some(uuid) = find_autostarted(name)? else { return Ok(()) };
    libvirt::virsh(&uuid.command_args(&["autostart", "--disable"]))?;
    if find_autostarted(name)?.is_some() {
        return Err(format!("libvirt still starts {name} at boot"));
    }
    Ok(())
}

/// Records where another host has saved a guest's state, and keeps this host from starting its own definition
/// of the guest at boot.
///
/// # Errors
/// Fails if the local disk cannot be written, or if libvirt does not answer.
pub fn record_state_location(location: &GuestStateLocation) -> Result<(), String> {
    let local_state = LocalGuestState::for_domain(&location.domain);
    let _lock = local_state.lock()?;
    local_state.record_state_location(location)?;
    if libvirt::is_defined(&location.domain)? { disable_autostart(&location.domain) } else { Ok(()) }
}

/// Defines a stopped guest in this host's libvirt. With `trust_state`, its saved state is used even if it
/// cannot be authenticated.
///
/// # Errors
/// Fails if this host does not have the state, or if libvirt rejects the definition.
pub fn define(host_name: &str, guest: &GuestSpec, trust_state: bool) -> Result<(), String> {
    let mut custody = new_custody(host_name, guest);
    custody.is_state_trusted = trust_state;
    let _lock = custody.local_state.lock()?;
    custody.define().map(drop)
}

/// Saves a stopped guest at once if this host holds the claim on its state. The background process
/// `palisade keep-guests` also saves changes, but only after a short delay.
///
/// # Errors
/// Fails if libvirt does not answer, or if the state cannot be read or written.
pub fn save_stopped_guest(host_name: &str, guest: &GuestSpec) -> Result<(), String> {
    let mut custody = new_custody(host_name, guest);
    let has_state_in_folder = custody
        .local_state
        .state_location()
        .is_some_and(|location| !is_drbd_volume(location.folder.as_ref()));
    if !has_state_in_folder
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

/// Stops protecting a guest that was removed from the configuration.
///
/// If this host runs the guest or holds the claim on its state, the guest stays in this host's libvirt, and
/// the saved state is deleted. The result then tells whether libvirt's autostart was enabled again. Other
/// hosts return `None`.
///
/// # Errors
/// Fails if libvirt does not answer or rejects the guest. The saved state is kept in that case.
pub fn unprotect(host_name: &str, guest: &GuestSpec) -> Result<Option<bool>, String> {
    let mut custody = new_custody(host_name, guest);
    let lock = custody.local_state.lock()?;
    let mut has_autostart = None;
    let domain = if libvirt::is_active(&guest.domain) { Domain::read(&guest.domain)? } else { None };
    let running = domain.and_then(|domain| domain.running);
    if let Some(saved) = custody.read_saved_state()?
        && let holds_claim = custody.local_state.holds_claim(&saved.state)?
        && (holds_claim || running.is_some_and(|running| !custody.is_name_collision(&saved.state, &running)))
    {
        if !holds_claim {
            custody.claim_running(Some(saved))?;
        }
        // A DRBD volume is no longer writable at this point, and libvirt already has the guest.
        let saved = match custody.read_saved_state()?.filter(|saved| is_drbd_volume(&saved.folder)) {
            Some(saved) => saved,
            None => custody.define()?,
        };
        if let Some(domain) = Domain::read(&guest.domain)?
            && saved.state.had_autostart
        {
            domain.run_virsh(&["autostart"])?;
        }
        has_autostart = Some(saved.state.had_autostart);
        let _writing = custody.local_state.lock_writing()?;
        if !is_drbd_volume(&saved.folder) {
            saved.delete(guest)?;
        }
    }
    custody.local_state.forget();
    drop(lock);
    Ok(has_autostart)
}

//! Saves and claims the state of one guest on this host, and hands the state to libvirt before a start.
//!
//! A guest's *state* (its definition, UEFI variables, TPM and snapshot list) is saved on shared storage. The
//! host whose libvirt is authoritative holds the *claim* on the state, and only that host saves changes.
//!
//! A host takes the claim only when the agent is about to start the guest there, or has accepted it as
//! running there. So a guest that somebody starts by hand from an old definition never overwrites the state.
//!
//! Normally, libvirt's persistent definition is authoritative. A *file-based* guest is instead started as a
//! transient domain from the file that its setting `xml` names.

mod rules;
mod save;
mod start;
mod uefi_variables;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use palisade_client::guest_identity::{self, GuestIdentity};
use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_core::guest::GuestStateLocation;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::{OwnershipCheck, remove_empty_folder};
use rules::SupersededDomain;
use uefi_variables::CachedUefiWarning;

use crate::disk_identity::{self, SharedStorage};
use crate::image_staleness::DiskImage;
use crate::libvirt::{self, DomainCache};
use crate::requirements::{GuestHost, passthrough};
use crate::state::seal::SealStatus;
use crate::state::{GuestState, LocalGuestState, SHARED_STATE_FOLDER, STATE_FILE, StateClaim, StateReader};
use crate::{unique_token, with_path};

/// Bounds two loops: following the pointers that a moved state leaves behind, and rereading a definition
/// whose disks keep changing.
const MAX_ITERATIONS: usize = 8;

/// Manages the saved state of one guest on this host.
pub(crate) struct GuestCustody {
    /// The name of this host.
    host_name: String,
    pub(crate) guest: GuestSpec,
    pub(crate) local_state: LocalGuestState,
    pub(crate) host: Arc<GuestHost>,
    state_reader: StateReader,
    domain_cache: DomainCache,
    uefi_warning: RefCell<CachedUefiWarning>,
    /// Whether an operator has reviewed the state, so that it is accepted even without a valid seal (the HMAC
    /// that authenticates it).
    pub(crate) is_state_trusted: bool,
}

/// A state, together with the folder or DRBD volume in which it is stored.
#[derive(Clone)]
pub(crate) struct SavedGuestState {
    pub(crate) folder: PathBuf,
    pub(crate) state: GuestState,
}

/// Permits deleting only the file from which this state was read.
impl OwnershipCheck for SavedGuestState {
    fn owns(&self, path: &Path) -> bool {
        path == self.folder.join(STATE_FILE)
    }
}

impl SavedGuestState {
    /// Deletes the state file, and then the folders that Palisade created for it if they are empty.
    pub(crate) fn delete(&self, guest: &GuestSpec) -> Result<(), String> {
        self.remove(&self.folder.join(STATE_FILE)).map_err(with_path(&self.folder))?;
        // The parent folder is `.palisade`, unless the administrator has chosen it with the setting `state`.
        let created_folder_count = if guest.state_setting.is_none() { 2 } else { 1 };
        for folder in self.folder.ancestors().take(created_folder_count) {
            drop(remove_empty_folder(folder));
        }
        Ok(())
    }
}

/// How the identities found on this host are merged with the saved ones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IdentityUpdate {
    /// This host's disks and devices are known to be the right ones, for example because the guest uses them.
    Replace,
    /// Saved identities take precedence, so that a swapped disk or device is still detected at the next
    /// start.
    AddMissing,
}

impl GuestCustody {
    pub(crate) fn new(host_name: &str, guest: GuestSpec, host: Arc<GuestHost>) -> Self {
        Self {
            host_name: host_name.to_owned(),
            local_state: LocalGuestState::for_domain(&guest.domain),
            guest,
            host,
            state_reader: StateReader::default(),
            domain_cache: DomainCache::default(),
            uefi_warning: RefCell::default(),
            is_state_trusted: false,
        }
    }

    fn name(&self) -> &str {
        &self.guest.domain
    }

    pub(crate) fn has_settings_of(&self, other: &Self) -> bool {
        self.host_name == other.host_name && self.guest == other.guest
    }

    /// Whether libvirt's persistent definition is authoritative, which means that the guest is not
    /// file-based.
    pub(crate) fn uses_libvirt_definition(&self) -> bool {
        self.guest.xml.is_none()
    }

    /// Finds and reads the saved state. Returns `None` if this host knows of none.
    pub(crate) fn read_saved_state(&mut self) -> Result<Option<SavedGuestState>, String> {
        let recorded = self.local_state.state_location();
        let recorded_folder = recorded.as_ref().map(|location| PathBuf::from(&location.folder));
        let configured_folder = self.guest.configured_state_path();
        let xml_file = self.read_xml_file().ok().flatten();
        let folder_for_xml_file = xml_file.map(|file| self.state_folder_for(&file.definition, None));

        for mut folder in [recorded_folder, configured_folder, folder_for_xml_file].into_iter().flatten() {
            for _ in 0..MAX_ITERATIONS {
                let Some(state) = self.read_state_in(&folder)? else { break };
                if state.seal == SealStatus::Broken && !self.is_state_trusted {
                    // The state of a running guest can be rebuilt from libvirt.
                    if libvirt::is_active(self.name()) {
                        return Ok(None);
                    }
                    return Err(self.describe_broken_seal(&folder));
                }
                if let Some(new_folder) = state.moved_to {
                    folder = new_folder;
                    continue;
                }
                let is_unrelated =
                    recorded.as_ref().is_some_and(|location| location.series_id != state.series);
                if self.uses_libvirt_definition() && is_unrelated {
                    break;
                }

                let saved = SavedGuestState { folder, state };
                self.local_state.record_state_location(&self.state_location(&saved))?;
                return Ok(Some(saved));
            }
        }
        Ok(None)
    }

    fn read_state_in(&mut self, folder: &Path) -> Result<Option<GuestState>, String> {
        let stored = self.state_reader.read(folder, &self.local_state)?;
        if is_drbd_volume(folder) { self.local_state.effective_state(stored) } else { Ok(stored) }
    }

    fn describe_broken_seal(&self, folder: &Path) -> String {
        let path = folder.join(STATE_FILE);
        let name = &self.guest.workload;
        format!(
            "{} has no valid seal, so it may have been changed outside the cluster. Read its definition with `jq -r .definition`. If it is correct, run `palisade workload stop {name}` and `palisade guest define {name} --trust`",
            path.display()
        )
    }

    pub(crate) fn state_location(&self, saved: &SavedGuestState) -> GuestStateLocation {
        GuestStateLocation {
            domain: self.name().to_owned(),
            folder: saved.folder.display().to_string(),
            series_id: saved.state.series.clone(),
        }
    }

    /// Chooses the folder for the state of `guest`: the configured one, or else one next to the disks, or
    /// else one on this host's local disk.
    pub(crate) fn state_folder_for(&self, guest: &GuestDefinition, current_folder: Option<&Path>) -> PathBuf {
        let images = self.host.images(guest);
        let storage_folders =
            images.iter().filter_map(|(_, image)| image.path.parent()).chain(self.guest.storage.as_deref());
        let candidates: Vec<PathBuf> =
            storage_folders.map(|folder| folder.join(SHARED_STATE_FOLDER).join(self.name())).collect();
        self.guest
            .configured_state_path()
            .or_else(|| rules::choose_state_folder(candidates, current_folder.map(Path::to_owned)))
            .unwrap_or_else(|| self.local_state.unshared_state_folder())
    }

    /// Infers from the location of the state which storage the guest's hosts share.
    pub(crate) fn shared_storage_of(&self, state_folder: &Path) -> SharedStorage {
        if is_drbd_volume(state_folder) {
            return SharedStorage::Drbd;
        }
        if state_folder == self.local_state.unshared_state_folder() {
            return SharedStorage::Unknown;
        }
        match state_folder.ancestors().find(|folder| folder.exists()) {
            Some(folder) => SharedStorage::FileSystemOf(folder.to_owned()),
            None => SharedStorage::Unknown,
        }
    }

    /// Checks that this host has the disks that the guest last used, or that were restored. Otherwise returns
    /// a message with the problem and its remedy.
    pub(crate) fn disk_mismatch(
        &self,
        guest: &GuestDefinition,
        SavedGuestState { folder, state }: &SavedGuestState,
    ) -> Option<String> {
        let restored = if state.claim.is_none() { state.restored_on.as_ref() } else { None };
        let last_host = match &state.claim {
            Some(claim) => &claim.host,
            None => &restored?.host,
        };
        if *last_host == self.host_name {
            let device = self.host.replaced_device(guest, &state.disk_identities)?;
            if !self.uses_libvirt_definition() {
                return None;
            }
            let device = device.display();
            let name = &self.guest.workload;
            return Some(format!(
                "{device} is not the disk that the VM last ran with. If you have replaced it, run `palisade workload stop {name}` and `palisade guest define {name}`"
            ));
        }
        if restored.is_some_and(|restored| restored.needs_move_to_devices) {
            return Some(format!(
                "{last_host} is restoring its devices. If that was interrupted, run `palisade restore` again"
            ));
        }

        // If the guest is file-based, or another part of its workload provides the disks, the administrator
        // has chosen the guest's hosts by hand, and has thereby vouched for their disks.
        let is_vouched = |path: &Path| {
            !self.uses_libvirt_definition()
                || self.guest.gets_disks_later
                || disk_identity::is_disk_listed(path, &state.vouched_shared_disks)
        };
        self.host
            .disk_mismatch(
                guest,
                &self.shared_storage_of(folder),
                last_host,
                &state.disk_identities,
                is_vouched,
            )
            .or_else(|| self.host.device_size_mismatch(self.name(), last_host, &state.device_sizes))
    }

    /// Checks that the passed-through devices are the same models that the guest last used. Otherwise returns
    /// a message with the problem and its remedy.
    pub(crate) fn passthrough_mismatch(&self, guest: &GuestDefinition, state: &GuestState) -> Option<String> {
        let mismatch =
            passthrough::model_mismatch(guest, &state.claim.as_ref()?.host, &state.passthrough_models)?;
        let name = &self.guest.workload;
        Some(format!(
            "{mismatch}. Move the right device to that address. If this one is right, run `palisade workload stop {name}` and `palisade guest define {name}` on this host"
        ))
    }

    pub(crate) fn disk_images(&self, guest: &GuestDefinition) -> Vec<DiskImage> {
        self.host.images(guest).into_iter().map(|(_, image)| image).collect()
    }

    /// Creates a state in memory for a guest that has none, or whose state is lost. Its location is recorded
    /// at once, so that the other hosts learn of it even if writing the state fails. The other hosts then
    /// know that a state exists, and do not start the guest from their own, possibly outdated definitions.
    fn create_state(&self, guest: &GuestDefinition) -> Result<SavedGuestState, String> {
        let series = match self.local_state.state_location() {
            Some(location) => location.series_id,
            None => unique_token()?,
        };
        let state = GuestState { series, definition: guest.xml.clone(), ..GuestState::default() };
        let saved = SavedGuestState { folder: self.state_folder_for(guest, None), state };
        self.local_state.record_state_location(&self.state_location(&saved))?;
        Ok(saved)
    }

    /// Writes a state that this host has claimed. Fails if another host or a restore has replaced the state
    /// since it was read.
    pub(crate) fn write_state(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        if !is_drbd_volume(&saved.folder) {
            // A missing or damaged state is simply overwritten.
            let stored = StateReader::default().read(&saved.folder, &self.local_state).unwrap_or_default();
            if stored.is_some_and(|stored| saved.state.is_superseded_by(&stored)) {
                return Err("its state was replaced while this host was saving it".to_owned());
            }
        }
        self.overwrite_state(saved)
    }

    /// Writes the state regardless of who holds the claim. If the disks have moved, the state follows them.
    fn overwrite_state(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        let guest = saved.state.definition()?;
        let folder = self.state_folder_for(&guest, Some(&saved.folder));
        let _write_lock = self.local_state.lock_writing()?;
        // Another thread may have saved newer firmware files since this state was read.
        if libvirt::is_active(self.name()) {
            saved.state.import_firmware_files(&guest, SystemTime::UNIX_EPOCH)?;
        }
        saved.state.update_save_time();
        saved.state.write(&folder, &self.local_state)?;
        saved.state.seal = SealStatus::CurrentKey;

        let old_folder = std::mem::replace(&mut saved.folder, folder.clone());
        if old_folder != folder && old_folder.exists() {
            // A failure is ignored, because the old storage may already be gone, and the other hosts also
            // learn the new location from the cluster status.
            let pointer = GuestState { moved_to: Some(folder), ..GuestState::default() };
            drop(pointer.write(&old_folder, &self.local_state));
        }
        self.local_state.record_state_location(&self.state_location(saved))
    }

    /// Records the identities that the disks and the passed-through devices have on this host.
    fn identify_disks(&self, saved: &mut SavedGuestState, update: IdentityUpdate) -> Result<(), String> {
        let guest = saved.state.definition()?;
        let old_identities = std::mem::take(&mut saved.state.disk_identities);
        let storage = self.shared_storage_of(&self.state_folder_for(&guest, Some(&saved.folder)));
        saved.state.disk_identities =
            self.host.disk_identities(self.name(), &guest, &storage, &old_identities);
        let old_models =
            std::mem::replace(&mut saved.state.passthrough_models, passthrough::read_models(&guest));

        if update == IdentityUpdate::AddMissing {
            saved.state.disk_identities.extend(old_identities);
            saved.state.passthrough_models.extend(old_models);
        }
        Ok(())
    }

    /// Replaces the saved definition. A different UUID discards the firmware state and the snapshots, so a
    /// copy of the old state is kept first (SAFE-14).
    fn redefine(&self, state: &mut GuestState, new: &GuestDefinition) -> Result<(), String> {
        let has_data =
            state.uefi_variables.is_some() || !state.tpm_files.is_empty() || !state.snapshots.is_empty();
        if state.is_for_other_guest(new) && has_data {
            self.local_state.set_aside(STATE_FILE, &state.encode()?)?;
        }
        state.redefine(new);
        Ok(())
    }

    /// Records the guest's UUID locally, so that all Palisade processes on this host find the guest after a
    /// rename.
    pub(crate) fn record_identity(&self, state: &GuestState) -> Result<(), String> {
        let GuestDefinition { uuid, name, .. } = state.definition()?;
        match uuid {
            Some(uuid) if self.uses_libvirt_definition() => {
                let is_last_host = self.local_state.holds_claim(state)?;
                guest_identity::record(self.name(), &GuestIdentity { uuid, name, is_last_host })
            }
            Some(_) | None => guest_identity::forget(self.name()),
        }
    }

    /// Returns a message if this guest cannot be installed here without harming another guest.
    pub(crate) fn conflict_with_other_guest(&self, guest: &GuestDefinition) -> Option<String> {
        self.name_conflict(guest).or_else(|| self.uefi_variables_conflict(guest))
    }

    /// Returns a message if another guest on this host already has this guest's name.
    fn name_conflict(&self, guest: &GuestDefinition) -> Option<String> {
        let existing_uuid = guest_identity::uuid_of(&guest.name)?;
        let is_same_guest = guest.uuid.as_ref() == Some(&existing_uuid)
            || guest_identity::libvirt_name(self.name()) == guest.name;
        if is_same_guest || !self.uses_libvirt_definition() {
            return None;
        }
        Some(format!(
            "this host has another VM named {}, with the UUID {existing_uuid}. Shut that one down, and rename it with `virsh domrename`",
            guest.name
        ))
    }

    /// Whether there is a state, and this host holds the claim on it.
    pub(crate) fn holds_claim(&self, saved: Option<&SavedGuestState>) -> Result<bool, String> {
        saved.map_or(Ok(false), |saved| self.local_state.holds_claim(&saved.state))
    }

    /// Whether the `running` guest merely shares its name with the guest whose state another host has
    /// claimed.
    pub(crate) fn is_name_collision(&self, state: &GuestState, running: &GuestDefinition) -> bool {
        self.uses_libvirt_definition()
            && state.claim.is_some()
            && self.local_state.holds_claim(state) == Ok(false)
            && state.is_for_other_guest(running)
    }

    /// Takes the claim by writing a new token to the state, and then to this host's local disk.
    fn claim(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        let token = unique_token()?;
        self.identify_disks(saved, IdentityUpdate::Replace)?;
        saved.state.restored_on = None;
        saved.state.claim =
            Some(StateClaim { host: self.host_name.clone(), token: token.clone(), ..StateClaim::default() });
        self.overwrite_state(saved)?;
        self.local_state.record_claim(&token)?;
        self.record_identity(&saved.state)
    }

    /// Claims the state of a guest that runs here although this host did not start it. The guest has either
    /// arrived by live migration, or is new to Palisade.
    pub(crate) fn claim_running(&self, saved: Option<SavedGuestState>) -> Result<SavedGuestState, String> {
        let domain = self.domain_cache.read(self.name())?;
        let running =
            domain.as_ref().and_then(|domain| domain.running.as_ref()).ok_or("the VM is not running")?;
        let mut saved = match saved {
            Some(saved) => saved,
            None => self.create_state(running)?,
        };
        if self.is_name_collision(&saved.state, running) {
            return Err(format!(
                "the VM running here has a different UUID from the protected one. Shut it down, and rename it with `virsh domrename`. To protect it instead, run `palisade guest remove {0}` and add it again",
                self.guest.workload
            ));
        }

        // libvirt's persistent definition may be left over from the last time the guest ran on this host.
        let previous = saved.state.definition()?;
        let was_claimed = self.uses_libvirt_definition() && saved.state.claim.is_some();
        let claimed = if was_claimed { Some(&previous) } else { None };
        if let Some(persistent) = domain.as_ref().and_then(|domain| domain.persistent.as_ref())
            && let Some(next) = rules::replacement_definition(
                persistent,
                libvirt::is_defined_since_start(self.name()),
                running,
                claimed,
            )
        {
            self.local_state.set_aside("definition.xml", persistent.xml.as_bytes())?;
            libvirt::define(&next.xml, &self.local_state.scratch_file())?;
        }

        saved.state.needs_snapshot_restore = true;
        self.import_definition(&mut saved.state)?;
        self.claim(&mut saved)?;
        Ok(saved)
    }

    /// Saves the state before a live migration. libvirt refuses to migrate a guest that has snapshots, so
    /// they are removed from its list. The next full save, on either host, registers them again.
    pub(crate) fn prepare_migration(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        let running = self.save(saved)?;
        let storage = self.shared_storage_of(&saved.folder);
        if self.uses_libvirt_definition()
            && let Some(running) = running
            && let Some(disk) = self.host.unverified_disk(&running, &storage, &saved.state.disk_identities)
            && !disk_identity::is_disk_listed(&disk, &saved.state.vouched_shared_disks)
        {
            return Err(format!(
                "{} is attached only to the running VM, so no host has checked that it sees the same disk. Attach it with `--config` too, or detach it",
                disk.display()
            ));
        }

        if saved.state.snapshots.is_empty() {
            return Ok(());
        }
        saved.state.needs_snapshot_restore = true;
        self.write_state(saved)?;
        if let Some(domain) = self.domain_cache.read(self.name())? {
            domain.forget_snapshots(&saved.state.snapshots)?;
        }
        Ok(())
    }

    /// Removes this host's definition of a guest whose state another host has claimed. Otherwise, starting
    /// the guest by hand could boot it from outdated disks.
    pub(crate) fn undefine_outdated(&self, state: &GuestState) -> Result<(), String> {
        if !self.uses_libvirt_definition() || libvirt::is_active(self.name()) {
            return Ok(());
        }
        let Some(domain) = self.domain_cache.read(self.name())? else { return Ok(()) };
        let Some(superseded) = SupersededDomain::check(&domain, state)? else { return Ok(()) };
        if let Some(xml) = superseded.differing_xml {
            self.local_state.set_aside("definition.xml", xml.as_bytes())?;
        }
        superseded.undefine()
    }
}

//! One guest on this host: saving its state, claiming the state, and giving it to libvirt before a start.
//!
//! The claim is taken only when the agent starts the guest here, or has accepted it as running here. So a guest that somebody starts by hand
//! from an old definition never overwrites the state.

mod rules;
mod start;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use palisade_client::guest_identity::{self, GuestIdentity};
use palisade_client::guests::{GuestSpec, is_drbd_volume, status_file};
use palisade_core::guest::GuestStateLocation;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::OwnershipCheck;
use palisade_os::time::from_unix_ms;
use rules::SupersededDomain;

use crate::disk_identity::{self, SharedStorage};
use crate::image_staleness::{self, DiskImage, FileStamp};
use crate::libvirt::{self, Domain, DomainCache};
use crate::requirements::{GuestHost, passthrough};
use crate::state::seal::SealStatus;
use crate::state::{GuestState, LocalGuestState, SHARED_STATE_FOLDER, StateClaim, StateReader};
use crate::unique_token;

/// A state is followed through so many moves, and a definition is read so often while its disks change.
const TURNS_MAX: usize = 8;

pub(crate) struct GuestCustody {
    /// The name of this host.
    host_name: String,
    pub(crate) guest: GuestSpec,
    pub(crate) local_state: LocalGuestState,
    pub(crate) host: Arc<GuestHost>,
    reader: StateReader,
    answer: DomainCache,
    /// An operator has read the state, and vouches for it.
    pub(crate) is_state_trusted: bool,
}

/// A state in its folder.
#[derive(Clone)]
pub(crate) struct SavedGuestState {
    pub(crate) folder: PathBuf,
    pub(crate) state: GuestState,
}

/// Owns the file that was read as the state of this guest.
impl OwnershipCheck for SavedGuestState {
    fn owns(&self, path: &std::path::Path) -> bool {
        path == self.folder.join(crate::state::STATE_FILE)
    }
}

impl GuestCustody {
    pub(crate) fn new(me: &str, guest: GuestSpec, host: Arc<GuestHost>) -> Self {
        Self {
            host_name: me.to_owned(),
            local_state: LocalGuestState::for_domain(&guest.domain),
            guest,
            host,
            reader: StateReader::default(),
            answer: DomainCache::default(),
            is_state_trusted: false,
        }
    }

    fn name(&self) -> &str {
        &self.guest.domain
    }

    pub(crate) fn has_settings_of(&self, other: &Self) -> bool {
        (&self.host_name, &self.guest) == (&other.host_name, &other.guest)
    }

    /// Whether its definition in libvirt counts, and not a file.
    pub(crate) fn uses_libvirt_definition(&self) -> bool {
        self.guest.xml.is_none()
    }

    /// The saved state. `None`: this host knows of none.
    pub(crate) fn read_saved_state(&mut self) -> Result<Option<SavedGuestState>, String> {
        let place = self.local_state.state_location();
        let configured = self.guest.configured_state_path();
        let of_file = self.read_xml_file().ok().flatten().map(|(file, _)| self.state_folder_for(&file, None));
        let known = place.as_ref().map(|place| PathBuf::from(&place.folder));
        for mut folder in [known, configured, of_file].into_iter().flatten() {
            for _ in 0..TURNS_MAX {
                let read = self.reader.read(&folder, &self.local_state)?;
                let Some(state) =
                    (if is_drbd_volume(&folder) { self.local_state.effective_state(read)? } else { read })
                else {
                    break;
                };
                if state.seal == SealStatus::Broken && !self.is_state_trusted {
                    // The state of a running guest is saved anew from libvirt.
                    return if libvirt::is_active(self.name()) {
                        Ok(None)
                    } else {
                        Err(self.distrust(&folder))
                    };
                }
                if let Some(new) = state.moved_to {
                    folder = new;
                } else if self.uses_libvirt_definition()
                    && place.as_ref().is_some_and(|place| place.series_id != state.series)
                {
                    break;
                } else {
                    let saved = SavedGuestState { folder, state };
                    self.local_state.record_state_location(&self.state_location(&saved))?;
                    return Ok(Some(saved));
                }
            }
        }
        Ok(None)
    }

    fn distrust(&self, folder: &Path) -> String {
        let (path, name) = (folder.join(crate::state::STATE_FILE), &self.guest.workload);
        format!(
            "{} has no valid seal, so somebody outside of the cluster may have changed it. Read its definition with `jq -r .definition`. If that is right, run `palisade workload stop {name}` and `palisade guest define {name} --trust`",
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

    /// Where the state of this definition belongs.
    pub(crate) fn state_folder_for(&self, guest: &GuestDefinition, present: Option<&Path>) -> PathBuf {
        let images = self.host.images(guest);
        let folders =
            images.iter().filter_map(|(_, image)| image.path.parent()).chain(self.guest.storage.as_deref());
        let possible: Vec<PathBuf> =
            folders.map(|folder| folder.join(SHARED_STATE_FOLDER).join(self.name())).collect();
        let beside = || rules::choose_state_folder(possible, present.map(Path::to_owned));
        self.guest
            .configured_state_path()
            .or_else(beside)
            .unwrap_or_else(|| self.local_state.unshared_state_folder())
    }

    /// What a state in this folder tells about the storage that the guest's hosts share.
    pub(crate) fn shared_storage_of(&self, folder: &Path) -> SharedStorage {
        match () {
            () if is_drbd_volume(folder) => SharedStorage::Drbd,
            () if folder == self.local_state.unshared_state_folder() => SharedStorage::Unknown,
            () => folder
                .ancestors()
                .find(|one| one.exists())
                .map_or(SharedStorage::Unknown, |one| SharedStorage::FileSystemOf(one.to_owned())),
        }
    }

    /// Why a disk on this host may not be the one that the guest has used last, or that was restored, with the way out.
    pub(crate) fn disk_mismatch(
        &self,
        guest: &GuestDefinition,
        SavedGuestState { folder, state }: &SavedGuestState,
    ) -> Option<String> {
        let restored = state.restored_on.as_ref().filter(|_| state.claim.is_none());
        let there = state.claim.as_ref().map(|claim| &claim.host).or(restored.map(|on| &on.host))?;
        if *there == self.host_name {
            let device = self
                .host
                .replaced_device(guest, &state.disk_identities)
                .filter(|_| self.uses_libvirt_definition())?;
            let (device, name) = (device.display(), &self.guest.workload);
            return Some(format!(
                "{device} is another disk than when the guest last ran. If you have replaced it, run `palisade workload stop {name}` and `palisade guest define {name}`"
            ));
        }
        if restored.is_some_and(|on| on.needs_move_to_devices) {
            return Some(format!(
                "{there} restores its devices. If that was interrupted, run `palisade restore` again"
            ));
        }
        // With `xml`, or with a part that brings the disks, the administrator has named the guest's hosts by hand.
        let is_vouched = |path: &Path| {
            !self.uses_libvirt_definition()
                || self.guest.gets_disks_later
                || disk_identity::is_disk_listed(path, &state.vouched_shared_disks)
        };
        let other = self.host.disk_mismatch(
            guest,
            &self.shared_storage_of(folder),
            (there, &state.disk_identities),
            is_vouched,
        );
        other.or_else(|| self.host.device_size_mismatch(self.name(), there, &state.device_sizes))
    }

    /// Why a device that is passed through is not the one that the guest has used last, with the way out.
    pub(crate) fn passthrough_mismatch(&self, guest: &GuestDefinition, state: &GuestState) -> Option<String> {
        let why = passthrough::model_mismatch(guest, &state.claim.as_ref()?.host, &state.passthrough_models)?;
        let name = &self.guest.workload;
        Some(format!(
            "{why}. Move the right device to that address. If this one is right, run `palisade workload stop {name}` and `palisade guest define {name}` on this host"
        ))
    }

    pub(crate) fn disk_images(&self, guest: &GuestDefinition) -> Vec<DiskImage> {
        self.host.images(guest).into_iter().map(|(_, image)| image).collect()
    }

    /// A state for a guest that has none, or whose state is lost. The other hosts hear of it at once, so that they do not start the guest
    /// from a definition of their own, also if the state cannot be written.
    fn create_state(&self, guest: &GuestDefinition) -> Result<SavedGuestState, String> {
        let series =
            self.local_state.state_location().map_or_else(unique_token, |place| Ok(place.series_id))?;
        let state = GuestState { series, definition: guest.xml.clone(), ..GuestState::default() };
        let saved = SavedGuestState { folder: self.state_folder_for(guest, None), state };
        self.local_state.record_state_location(&self.state_location(&saved)).map(|()| saved)
    }

    /// Writes a state that this host has claimed, unless another host or a restore has replaced it since it was read.
    pub(crate) fn write_state(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        if !is_drbd_volume(&saved.folder) {
            let token = |state: &GuestState| state.claim.as_ref().map(|claim| claim.token.clone());
            // A state that is missing or damaged is written anew.
            let stored = StateReader::default().read(&saved.folder, &self.local_state).unwrap_or_default();
            let is_replaced = |stored: GuestState| {
                stored.seal != SealStatus::Broken
                    && stored.series == saved.state.series
                    && token(&stored) != token(&saved.state)
            };
            if stored.is_some_and(is_replaced) {
                return Err("its state was replaced while this host saved it".to_owned());
            }
        }
        self.overwrite_state(saved)
    }

    fn overwrite_state(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        let guest = saved.state.definition()?;
        let folder = self.state_folder_for(&guest, Some(&saved.folder));
        let _writing = self.local_state.lock_writing()?;
        // Newer files may have been saved since this state was read.
        if libvirt::is_active(self.name()) {
            saved.state.import_firmware_files(&guest, SystemTime::UNIX_EPOCH)?;
        }
        saved.state.update_save_time();
        saved.state.write(&folder, &self.local_state)?;
        saved.state.seal = SealStatus::CurrentKey;
        let before = std::mem::replace(&mut saved.folder, folder.clone());
        if before != folder && before.exists() {
            // The previous storage may be gone already. The other hosts also learn the new place from the status.
            drop(
                GuestState { moved_to: Some(folder), ..GuestState::default() }
                    .write(&before, &self.local_state),
            );
        }
        self.local_state.record_state_location(&self.state_location(saved))
    }

    /// Notes what the disks and the passed-through devices are on this host. What is known of a disk changes only if they `are_right`, as for a guest that runs on them.
    fn identify_disks(&self, saved: &mut SavedGuestState, are_right: bool) -> Result<(), String> {
        let (guest, known) = (saved.state.definition()?, std::mem::take(&mut saved.state.disk_identities));
        let storage = self.shared_storage_of(&self.state_folder_for(&guest, Some(&saved.folder)));
        saved.state.disk_identities = self.host.disk_identities(self.name(), &guest, &storage, &known);
        if !are_right {
            saved.state.disk_identities.extend(known);
        }
        let known_models =
            std::mem::replace(&mut saved.state.passthrough_models, passthrough::read_models(&guest));
        if !are_right {
            saved.state.passthrough_models.extend(known_models);
        }
        Ok(())
    }

    /// SAFE-14: gives the state another definition. What belongs to a guest with another UUID is set aside first.
    fn redefine(&self, state: &mut GuestState, new: &GuestDefinition) -> Result<(), String> {
        if state.is_for_other_guest(new)
            && (state.uefi_variables.is_some() || !state.tpm_files.is_empty() || !state.snapshots.is_empty())
        {
            self.local_state.set_aside(crate::state::STATE_FILE, &state.encode()?)?;
        }
        state.redefine(new);
        Ok(())
    }

    /// Lets all programs of this host find the guest of this state by its UUID.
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

    /// Why the name of the guest keeps it from being defined on this host.
    pub(crate) fn name_conflict(&self, guest: &GuestDefinition) -> Option<String> {
        let other = guest_identity::uuid_of(&guest.name)?;
        let is_ours =
            guest.uuid.as_ref() == Some(&other) || guest_identity::libvirt_name(self.name()) == guest.name;
        if is_ours || !self.uses_libvirt_definition() {
            return None;
        }
        Some(format!(
            "this host has another guest named {}, with the UUID {other}. Shut that one down, and rename it with `virsh domrename`",
            guest.name
        ))
    }

    /// Whether there is a state, and this host holds the claim on it.
    pub(crate) fn holds_claim(&self, found: Option<&SavedGuestState>) -> Result<bool, String> {
        found.map_or(Ok(false), |saved| self.local_state.holds_claim(&saved.state))
    }

    /// Whether a guest that runs here has only the name of the one whose state a host has claimed.
    pub(crate) fn is_name_collision(&self, state: &GuestState, running: &GuestDefinition) -> bool {
        self.uses_libvirt_definition()
            && state.claim.is_some()
            && self.local_state.holds_claim(state) == Ok(false)
            && state.is_for_other_guest(running)
    }

    fn claim(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        let token = unique_token()?;
        self.identify_disks(saved, true)?;
        saved.state.restored_on = None;
        saved.state.claim =
            Some(StateClaim { host: self.host_name.clone(), token: token.clone(), ..StateClaim::default() });
        self.overwrite_state(saved)?;
        self.local_state.record_claim(&token)?;
        self.record_identity(&saved.state)
    }

    /// Saves the UEFI variables and the TPM of a state that this host has claimed. This needs no answer of libvirt, so it is quick.
    pub(crate) fn save_firmware_files(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        let (guest, before) = (saved.state.definition()?, saved.state.clone());
        let boot = palisade_os::host::boot_id()?;
        let earlier_boot =
            before.claim.as_ref().filter(|claim| claim.boot_id != boot && !libvirt::is_active(self.name()));
        // After a power failure, the files of this host may lack what the state has.
        let since = from_unix_ms(earlier_boot.map_or(0, |claim| claim.saved_ms));
        saved.state.import_firmware_files(&guest, since)?;
        if earlier_boot.is_some() {
            saved.state.install_firmware_files(&guest, &saved.folder, &self.local_state)?;
        }
        if saved.state != before || earlier_boot.is_some() { self.write_state(saved) } else { Ok(()) }
    }

    /// Saves the sizes of the devices in a state that this host has claimed. Returns whether one has grown.
    pub(crate) fn save_device_sizes(&self, saved: &mut SavedGuestState) -> Result<bool, String> {
        let (before, sizes) = (saved.state.device_sizes.clone(), self.host.device_sizes(self.name()));
        let has_grown =
            sizes.iter().any(|(device, size)| before.get(device).is_some_and(|before| size > before));
        // A device that cannot be read now keeps its size.
        saved.state.device_sizes.retain(|device, _| saved.state.disk_identities.contains_key(device));
        saved
            .state
            .device_sizes
            .extend(sizes.into_iter().filter(|(device, _)| saved.state.disk_identities.contains_key(device)));
        if saved.state.device_sizes != before {
            self.write_state(saved)?;
        }
        Ok(has_grown)
    }

    /// Saves all of a state that this host has claimed. Returns the guest as it runs.
    pub(crate) fn save(&self, saved: &mut SavedGuestState) -> Result<Option<GuestDefinition>, String> {
        self.save_firmware_files(saved)?;
        let before = saved.state.clone();
        let domain = self.read_into(&mut saved.state)?;
        let listed =
            domain.as_ref().map_or(Ok(()), |domain| self.exchange_snapshots(domain, &mut saved.state));
        self.identify_disks(saved, libvirt::is_active(self.name()))?;
        let has_moved =
            self.state_folder_for(&saved.state.definition()?, Some(&saved.folder)) != saved.folder;
        if saved.state != before || has_moved {
            self.write_state(saved)?;
        }
        listed.map(|()| domain.and_then(|domain| domain.running))
    }

    /// Takes libvirt's definition. The images around its disks are noted first, so that a later write to one of them is noticed.
    fn read_into(&self, state: &mut GuestState) -> Result<Option<Domain>, String> {
        for _ in 0..TURNS_MAX {
            let noted = state.definition()?;
            let mut around =
                image_staleness::stamp_nearby_images(&self.disk_images(&noted), &self.host.raw_images());
            let targets = state.block_job_targets.values();
            around.extend(targets.filter_map(|target| Some((target.clone(), FileStamp::read(target)?))));
            let Some(domain) = self.answer.read(self.name())? else { return Ok(None) };
            let next = match (&domain.persistent, &domain.running) {
                (Some(lasting), _) if self.uses_libvirt_definition() => lasting,
                (None, Some(running)) if self.uses_libvirt_definition() => {
                    let kept = if noted.uuid == running.uuid && noted.has_same_disks(running) {
                        &noted
                    } else {
                        running
                    };
                    libvirt::define(&kept.xml, &self.local_state.scratch_file())?;
                    continue;
                }
                (_, Some(running)) => running,
                // An administrator's own definition of a guest with `xml` is not used.
                (_, None) => return Ok(None),
            };
            self.redefine(state, next)?;
            let targets_before = state.block_job_targets.clone();
            self.note_block_jobs(domain.running.as_ref(), state);
            if !next.has_same_disks(&noted) || state.block_job_targets != targets_before {
                continue;
            }
            state.import_firmware_files(next, SystemTime::UNIX_EPOCH)?;
            state.image_stamps = around;
            if let Some((_, sum)) =
                self.read_xml_file().ok().flatten().filter(|(file, _)| next.differences(file).is_empty())
            {
                state.xml_file_sha256 = Some(sum);
            }
            return Ok(Some(domain));
        }
        Err("the guest's disks change all the time".to_owned())
    }

    fn note_block_jobs(&self, running: Option<&GuestDefinition>, state: &mut GuestState) {
        state.forget_block_jobs();
        // Without the file, a written backing file only counts as a doubt.
        let status = std::fs::read_to_string(status_file(self.name())).unwrap_or_default();
        let merging = palisade_libvirt::disks_with_inner_commit(&status);
        for (disk, image) in running.iter().flat_map(|running| self.host.images(running)) {
            if merging.contains(&disk.target) {
                state.inner_commits.insert(image.path.clone(), image.backing_chain());
            }
            let Some(target) = &disk.mirror_file else { continue };
            if let Some(format) = &disk.incomplete_mirror_format {
                state.incomplete_block_jobs.insert(image.path.clone(), format.clone());
            }
            state.block_job_targets.insert(image.path, target.clone());
        }
    }

    fn exchange_snapshots(&self, domain: &Domain, state: &mut GuestState) -> Result<(), String> {
        if state.needs_snapshot_restore {
            domain.restore_snapshots(&state.snapshots, &self.local_state.scratch_file())?;
        }
        let snapshots = domain.snapshots(self.name())?;
        // libvirt drops the list of a guest that has just ended, or that was undefined.
        if libvirt::is_active(self.name())
            || (self.uses_libvirt_definition() && libvirt::is_defined(self.name())?)
        {
            (state.snapshots, state.needs_snapshot_restore) = (snapshots, false);
        }
        Ok(())
    }

    /// Claims the state of a guest that runs here without a start by this host: it has arrived, or it is new to Palisade.
    pub(crate) fn claim_running(&self, saved: Option<SavedGuestState>) -> Result<SavedGuestState, String> {
        let domain = self.answer.read(self.name())?;
        let running =
            domain.as_ref().and_then(|domain| domain.running.as_ref()).ok_or("the guest does not run")?;
        let mut saved = saved.map_or_else(|| self.create_state(running), Ok)?;
        if self.is_name_collision(&saved.state, running) {
            return Err(format!(
                "the guest that runs here has another UUID than the protected one. Shut it down, and rename it with `virsh domrename`. To protect it instead, run `palisade guest remove {0}` and add it again",
                self.guest.workload
            ));
        }
        let previous = saved.state.definition()?;
        let claimed =
            Some(&previous).filter(|_| self.uses_libvirt_definition() && saved.state.claim.is_some());
        if let Some(lasting) = domain.as_ref().and_then(|domain| domain.persistent.as_ref())
            && let Some(next) = rules::replacement_definition(
                lasting,
                libvirt::is_defined_since_start(self.name()),
                running,
                claimed,
            )
        {
            self.local_state.set_aside("definition.xml", lasting.xml.as_bytes())?;
            libvirt::define(&next.xml, &self.local_state.scratch_file())?;
        }
        saved.state.needs_snapshot_restore = true;
        self.read_into(&mut saved.state)?;
        self.claim(&mut saved).map(|()| saved)
    }

    /// Saves the state before a migration, and takes the snapshots out of libvirt's list. The next save or claim puts them back.
    pub(crate) fn prepare_migration(&self, saved: &mut SavedGuestState) -> Result<(), String> {
        let running = self.save(saved)?.filter(|_| self.uses_libvirt_definition());
        let (storage, compared) = (self.shared_storage_of(&saved.folder), &saved.state.disk_identities);
        let local = running.and_then(|running| self.host.unverified_disk(&running, &storage, compared));
        if let Some(disk) =
            local.filter(|disk| !disk_identity::is_disk_listed(disk, &saved.state.vouched_shared_disks))
        {
            return Err(format!(
                "only the running guest has {}, so no host has checked that it has the same disk. Attach it with `--config` too, or detach it",
                disk.display()
            ));
        }
        if saved.state.snapshots.is_empty() {
            return Ok(());
        }
        saved.state.needs_snapshot_restore = true;
        self.write_state(saved)?;
        Ok(self
            .answer
            .read(self.name())?
            .map_or(Ok(()), |domain| domain.forget_snapshots(&saved.state.snapshots))?)
    }

    /// Removes this host's definition of a guest whose state another host has claimed. A start by hand would boot old data from it.
    pub(crate) fn undefine_outdated(&self, state: &GuestState) -> Result<(), String> {
        if !self.uses_libvirt_definition() || libvirt::is_active(self.name()) {
            return Ok(());
        }
        let Some(domain) = self.answer.read(self.name())? else { return Ok(()) };
        let Some(superseded) = SupersededDomain::check(&domain, state)? else { return Ok(()) };
        superseded
            .differing_xml
            .map_or(Ok(()), |xml| self.local_state.set_aside("definition.xml", xml.as_bytes()))?;
        superseded.undefine()
    }
}

//! One guest on this host: saving its state, claiming the state, and giving it to libvirt before a start.
//!
//! The claim is taken only when the agent starts the guest here, or has accepted it as running here. So a guest that somebody starts by hand
//! from an old definition never overwrites the state.

mod rules;
mod start;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_core::guest::GuestStateLocation;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::OwnershipCheck;
use palisade_os::time::from_unix_ms;
use rules::Superseded;

use crate::identity::{self, Storage};
use crate::images::{self, Image};
use crate::libvirt::{self, Domain, LastAnswer};
use crate::needs::Host;
use crate::state::seal::Seal;
use crate::state::{BESIDE_DISKS, Claim, LocalGuestState, Reader, State};
use crate::unique;

/// A state is followed through so many moves, and a definition is read so often while its disks change.
const TURNS_MAX: usize = 8;

pub(crate) struct Custody {
    /// The name of this host.
    me: String,
    pub(crate) guest: GuestSpec,
    pub(crate) own: LocalGuestState,
    pub(crate) host: Arc<Host>,
    reader: Reader,
    answer: LastAnswer,
    /// An operator has read the state, and vouches for it.
    pub(crate) trusts: bool,
}

/// A state in its folder.
#[derive(Clone)]
pub(crate) struct Saved {
    pub(crate) folder: PathBuf,
    pub(crate) state: State,
}

/// Owns the file that was read as the state of this guest.
impl OwnershipCheck for Saved {
    fn owns(&self, path: &std::path::Path) -> bool {
        path == self.folder.join(crate::state::FILE)
    }
}

impl Custody {
    pub(crate) fn new(me: &str, guest: GuestSpec, host: Arc<Host>) -> Self {
        Self {
            me: me.to_owned(),
            own: LocalGuestState::of(&guest.domain),
            guest,
            host,
            reader: Reader::default(),
            answer: LastAnswer::default(),
            trusts: false,
        }
    }

    fn name(&self) -> &str {
        &self.guest.domain
    }

    pub(crate) fn has_settings_of(&self, other: &Self) -> bool {
        (&self.me, &self.guest) == (&other.me, &other.guest)
    }

    /// Whether its definition in libvirt counts, and not a file.
    pub(crate) fn travels(&self) -> bool {
        self.guest.xml.is_none()
    }

    /// The saved state. `None`: this host knows of none.
    pub(crate) fn find(&mut self) -> Result<Option<Saved>, String> {
        let place = self.own.place();
        let configured = self.guest.configured_state_path();
        let of_file = self.file().ok().flatten().map(|(file, _)| self.folder_for(&file, None));
        let known = place.as_ref().map(|place| PathBuf::from(&place.folder));
        for mut folder in [known, configured, of_file].into_iter().flatten() {
            for _ in 0..TURNS_MAX {
                let read = self.reader.read(&folder, &self.own)?;
                let Some(state) =
                    (if is_drbd_volume(&folder) { self.own.unless_restored(read)? } else { read })
                else {
                    break;
                };
                if state.seal == Seal::Broken && !self.trusts {
                    // The state of a running guest is saved anew from libvirt.
                    return if libvirt::is_active(self.name()) {
                        Ok(None)
                    } else {
                        Err(self.distrust(&folder))
                    };
                }
                if let Some(new) = state.moved_to {
                    folder = new;
                } else if self.travels()
                    && place.as_ref().is_some_and(|place| place.series_id != state.series)
                {
                    break;
                } else {
                    let saved = Saved { folder, state };
                    self.own.note_place(&self.place_of(&saved))?;
                    return Ok(Some(saved));
                }
            }
        }
        Ok(None)
    }

    fn distrust(&self, folder: &Path) -> String {
        let (path, name) = (folder.join(crate::state::FILE), &self.guest.workload);
        format!(
            "{} has no valid seal, so somebody outside of the cluster may have changed it. Read its definition with `jq -r .definition`. If that is right, run `palisade workload stop {name}` and `palisade guest define {name} --trust`",
            path.display()
        )
    }

    pub(crate) fn place_of(&self, saved: &Saved) -> GuestStateLocation {
        GuestStateLocation {
            domain: self.name().to_owned(),
            folder: saved.folder.display().to_string(),
            series_id: saved.state.series.clone(),
        }
    }

    /// Where the state of this definition belongs.
    pub(crate) fn folder_for(&self, guest: &GuestDefinition, present: Option<&Path>) -> PathBuf {
        let images = self.host.images(guest);
        let folders =
            images.iter().filter_map(|(_, image)| image.path.parent()).chain(self.guest.storage.as_deref());
        let possible: Vec<PathBuf> =
            folders.map(|folder| folder.join(BESIDE_DISKS).join(self.name())).collect();
        let beside = || rules::folder(possible, present.map(Path::to_owned));
        self.guest.configured_state_path().or_else(beside).unwrap_or_else(|| self.own.unshared())
    }

    /// What a state in this folder tells about the storage that the guest's hosts share.
    pub(crate) fn storage_of(&self, folder: &Path) -> Storage {
        match () {
            () if is_drbd_volume(folder) => Storage::Drbd,
            () if folder == self.own.unshared() => Storage::Unknown,
            () => folder
                .ancestors()
                .find(|one| one.exists())
                .map_or(Storage::Unknown, |one| Storage::Beside(one.to_owned())),
        }
    }

    /// Why a disk on this host may not be the one that the guest has used last, or that was restored, with the way out.
    pub(crate) fn other_disk(
        &self,
        guest: &GuestDefinition,
        Saved { folder, state }: &Saved,
    ) -> Option<String> {
        let restored = state.restored_on.as_ref().filter(|_| state.claim.is_none());
        let there = state.claim.as_ref().map(|claim| &claim.host).or(restored.map(|on| &on.host))?;
        if *there == self.me {
            let device = self.host.replaced_device(guest, &state.identities).filter(|_| self.travels())?;
            let (device, name) = (device.display(), &self.guest.workload);
            return Some(format!(
                "{device} is another disk than when the guest last ran. If you have replaced it, run `palisade workload stop {name}` and `palisade guest define {name}`"
            ));
        }
        if restored.is_some_and(|on| on.has_devices) {
            return Some(format!(
                "{there} restores its devices. If that was interrupted, run `palisade restore` again"
            ));
        }
        // With `xml`, or with a part that brings the disks, the administrator has named the guest's hosts by hand.
        let is_vouched = |path: &Path| {
            !self.travels() || self.guest.gets_disks_later || identity::is_among(path, &state.same_disks)
        };
        let other =
            self.host.other_disk(guest, &self.storage_of(folder), (there, &state.identities), is_vouched);
        other.or_else(|| self.host.smaller_device(self.name(), there, &state.sizes))
    }

    pub(crate) fn disks_of(&self, guest: &GuestDefinition) -> Vec<Image> {
        self.host.images(guest).into_iter().map(|(_, image)| image).collect()
    }

    /// A state for a guest that has none, or whose state is lost. The other hosts hear of it at once, so that they do not start the guest
    /// from a definition of their own, also if the state cannot be written.
    fn begin(&self, guest: &GuestDefinition) -> Result<Saved, String> {
        let series = self.own.place().map_or_else(unique, |place| Ok(place.series_id))?;
        let state = State { series, definition: guest.xml.clone(), ..State::default() };
        let saved = Saved { folder: self.folder_for(guest, None), state };
        self.own.note_place(&self.place_of(&saved)).map(|()| saved)
    }

    pub(crate) fn write(&self, saved: &mut Saved) -> Result<(), String> {
        let guest = saved.state.definition()?;
        let folder = self.folder_for(&guest, Some(&saved.folder));
        let _writing = self.own.lock_writing()?;
        // Newer files may have been saved since this state was read.
        if libvirt::is_active(self.name()) {
            saved.state.take_files(&guest, SystemTime::UNIX_EPOCH)?;
        }
        saved.state.stamp();
        saved.state.write(&folder, &self.own)?;
        saved.state.seal = Seal::Current;
        let before = std::mem::replace(&mut saved.folder, folder.clone());
        if before != folder && before.exists() {
            // The previous storage may be gone already. The other hosts also learn the new place from the status.
            drop(State { moved_to: Some(folder), ..State::default() }.write(&before, &self.own));
        }
        self.own.note_place(&self.place_of(saved))
    }

    /// Notes what the disks are on this host. What is known of a disk changes only if they `are_right`, as for a guest that runs on them.
    fn identify_disks(&self, saved: &mut Saved, are_right: bool) -> Result<(), String> {
        let (guest, known) = (saved.state.definition()?, std::mem::take(&mut saved.state.identities));
        let storage = self.storage_of(&self.folder_for(&guest, Some(&saved.folder)));
        saved.state.identities = self.host.identities(&guest, &storage, &known);
        if !are_right {
            saved.state.identities.extend(known);
        }
        Ok(())
    }

    /// SAFE-14: gives the state another definition. What belongs to a guest with another UUID is set aside first.
    fn redefine(&self, state: &mut State, new: &GuestDefinition) -> Result<(), String> {
        if state.is_of_another(new)
            && (state.variables.is_some() || !state.tpm.is_empty() || !state.snapshots.is_empty())
        {
            self.own.set_aside(crate::state::FILE, &state.encode()?)?;
        }
        state.redefine(new);
        Ok(())
    }

    /// Whether there is a state, and this host holds the claim on it.
    pub(crate) fn holds(&self, found: Option<&Saved>) -> Result<bool, String> {
        found.map_or(Ok(false), |saved| self.own.holds(&saved.state))
    }

    /// Whether a guest that runs here has only the name of the one whose state a host has claimed.
    pub(crate) fn is_namesake(&self, state: &State, running: &GuestDefinition) -> bool {
        self.travels()
            && state.claim.is_some()
            && self.own.holds(state) == Ok(false)
            && state.is_of_another(running)
    }

    fn claim(&self, saved: &mut Saved) -> Result<(), String> {
        let token = unique()?;
        self.identify_disks(saved, true)?;
        saved.state.restored_on = None;
        saved.state.claim = Some(Claim { host: self.me.clone(), token: token.clone(), ..Claim::default() });
        self.write(saved)?;
        self.own.note_claim(&token)
    }

    /// Saves the UEFI variables and the TPM of a state that this host has claimed. This needs no answer of libvirt, so it is quick.
    pub(crate) fn save_files(&self, saved: &mut Saved) -> Result<(), String> {
        let (guest, before) = (saved.state.definition()?, saved.state.clone());
        let boot = palisade_os::host::boot_id()?;
        let earlier_boot =
            before.claim.as_ref().filter(|claim| claim.boot != boot && !libvirt::is_active(self.name()));
        // After a power failure, the files of this host may lack what the state has.
        let since = from_unix_ms(earlier_boot.map_or(0, |claim| claim.saved_ms));
        saved.state.take_files(&guest, since)?;
        if earlier_boot.is_some() {
            saved.state.give_files(&guest, &saved.folder, &self.own)?;
        }
        if saved.state != before || earlier_boot.is_some() { self.write(saved) } else { Ok(()) }
    }

    /// Saves the sizes of the devices in a state that this host has claimed. Returns whether one has grown.
    pub(crate) fn save_sizes(&self, saved: &mut Saved) -> Result<bool, String> {
        let (before, sizes) = (saved.state.sizes.clone(), self.host.device_sizes(self.name()));
        let has_grown =
            sizes.iter().any(|(device, size)| before.get(device).is_some_and(|before| size > before));
        // A device that cannot be read now keeps its size.
        saved.state.sizes.retain(|device, _| saved.state.identities.contains_key(device));
        saved
            .state
            .sizes
            .extend(sizes.into_iter().filter(|(device, _)| saved.state.identities.contains_key(device)));
        if saved.state.sizes != before {
            self.write(saved)?;
        }
        Ok(has_grown)
    }

    /// Saves all of a state that this host has claimed. Returns the guest as it runs.
    pub(crate) fn save(&self, saved: &mut Saved) -> Result<Option<GuestDefinition>, String> {
        self.save_files(saved)?;
        let before = saved.state.clone();
        let domain = self.read_into(&mut saved.state)?;
        let listed =
            domain.as_ref().map_or(Ok(()), |domain| self.exchange_snapshots(domain, &mut saved.state));
        self.identify_disks(saved, libvirt::is_active(self.name()))?;
        let has_moved = self.folder_for(&saved.state.definition()?, Some(&saved.folder)) != saved.folder;
        if saved.state != before || has_moved {
            self.write(saved)?;
        }
        listed.map(|()| domain.and_then(|domain| domain.running))
    }

    /// Takes libvirt's definition. The images around its disks are noted first, so that a later write to one of them is noticed.
    fn read_into(&self, state: &mut State) -> Result<Option<Domain>, String> {
        for _ in 0..TURNS_MAX {
            let noted = state.definition()?;
            let around = images::around(&self.disks_of(&noted), &self.host.raw_images());
            let Some(domain) = self.answer.or_read(self.name())? else { return Ok(None) };
            let next = match (&domain.lasting, &domain.running) {
                (Some(lasting), _) if self.travels() => lasting,
                (None, Some(running)) if self.travels() => {
                    let kept = if noted.uuid == running.uuid && noted.has_same_disks(running) {
                        &noted
                    } else {
                        running
                    };
                    libvirt::define(&kept.xml, &self.own.scratch())?;
                    continue;
                }
                (_, Some(running)) => running,
                // An administrator's own definition of a guest with `xml` is not used.
                (_, None) => return Ok(None),
            };
            self.redefine(state, next)?;
            if !next.has_same_disks(&noted) {
                continue;
            }
            state.take_files(next, SystemTime::UNIX_EPOCH)?;
            let jobs = domain.running.iter().flat_map(|running| self.host.images(running));
            (state.images, state.mirrors) = (
                around,
                jobs.filter_map(|(disk, image)| Some((image.path, disk.mirror_file.clone()?))).collect(),
            );
            if let Some((_, sum)) =
                self.file().ok().flatten().filter(|(file, _)| next.differences(file).is_empty())
            {
                state.origin = Some(sum);
            }
            return Ok(Some(domain));
        }
        Err("the guest's disks change all the time".to_owned())
    }

    fn exchange_snapshots(&self, domain: &Domain, state: &mut State) -> Result<(), String> {
        if state.owes_snapshots {
            domain.restore_snapshots(&state.snapshots, &self.own.scratch())?;
        }
        let snapshots = domain.snapshots(self.name())?;
        // libvirt drops the list of a guest that has just ended, or that was undefined.
        if libvirt::is_active(self.name()) || (self.travels() && libvirt::is_defined(self.name())?) {
            (state.snapshots, state.owes_snapshots) = (snapshots, false);
        }
        Ok(())
    }

    /// Claims the state of a guest that runs here without a start by this host: it has arrived, or it is new to Palisade.
    pub(crate) fn take_over(&self, saved: Option<Saved>) -> Result<Saved, String> {
        let domain = self.answer.or_read(self.name())?;
        let running =
            domain.as_ref().and_then(|domain| domain.running.as_ref()).ok_or("the guest does not run")?;
        let mut saved = saved.map_or_else(|| self.begin(running), Ok)?;
        if self.is_namesake(&saved.state, running) {
            return Err(format!(
                "the guest that runs here has another UUID than the protected one. Shut it down, and rename it with `virsh domrename`. To protect it instead, run `palisade guest remove {0}` and add it again",
                self.guest.workload
            ));
        }
        let previous = saved.state.definition()?;
        let claimed = Some(&previous).filter(|_| self.travels() && saved.state.claim.is_some());
        if let Some(lasting) = domain.as_ref().and_then(|domain| domain.lasting.as_ref())
            && let Some(next) = rules::instead_of_outdated(
                lasting,
                libvirt::is_defined_since_start(self.name()),
                running,
                claimed,
            )
        {
            self.own.set_aside("definition.xml", lasting.xml.as_bytes())?;
            libvirt::define(&next.xml, &self.own.scratch())?;
        }
        saved.state.owes_snapshots = true;
        self.read_into(&mut saved.state)?;
        self.claim(&mut saved).map(|()| saved)
    }

    /// Saves the state before a migration, and takes the snapshots out of libvirt's list. The next save or claim puts them back.
    pub(crate) fn release(&self, saved: &mut Saved) -> Result<(), String> {
        let running = self.save(saved)?.filter(|_| self.travels());
        let (storage, compared) = (self.storage_of(&saved.folder), &saved.state.identities);
        let local = running.and_then(|running| self.host.uncompared_disk(&running, &storage, compared));
        if let Some(disk) = local.filter(|disk| !identity::is_among(disk, &saved.state.same_disks)) {
            return Err(format!(
                "only the running guest has {}, so no host has checked that it has the same disk. Attach it with `--config` too, or detach it",
                disk.display()
            ));
        }
        if saved.state.snapshots.is_empty() {
            return Ok(());
        }
        saved.state.owes_snapshots = true;
        self.write(saved)?;
        Ok(self
            .answer
            .or_read(self.name())?
            .map_or(Ok(()), |domain| domain.forget_snapshots(&saved.state.snapshots))?)
    }

    /// Removes this host's definition of a guest whose state another host has claimed. A start by hand would boot old data from it.
    pub(crate) fn drop_outdated(&self, state: &State) -> Result<(), String> {
        if !self.travels() || libvirt::is_active(self.name()) {
            return Ok(());
        }
        let Some(domain) = self.answer.or_read(self.name())? else { return Ok(()) };
        let Some(superseded) = Superseded::check(&domain, state)? else { return Ok(()) };
        superseded.differing.map_or(Ok(()), |xml| self.own.set_aside("definition.xml", xml.as_bytes()))?;
        superseded.undefine()
    }
}

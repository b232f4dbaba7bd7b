//! The saved state of a guest, and what a host keeps about it on its own disk.

mod firmware_files;
pub(crate) mod seal;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

pub(crate) use firmware_files::is_on_shared_storage;
use palisade_client::format_versions::GUEST_STATE;
pub(crate) use palisade_client::guest_identity::LOCAL_STATE_FOLDER;
use palisade_client::guests::is_drbd_volume;
use palisade_core::guest::GuestStateLocation;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, remove_empty_folder};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::host;
use palisade_os::time::now_ms;
use seal::SealStatus;
use serde::{Deserialize, Serialize};
pub(crate) use volume::{is_blank_volume, is_standby_volume};

use crate::disk_identity::DiskIdentity;
use crate::image_staleness::FileStamp;
use crate::libvirt::Snapshot;
use crate::requirements::passthrough::PassthroughModels;
use crate::with_path;

/// The folder beside the disks, which has a folder for each guest.
pub(crate) const SHARED_STATE_FOLDER: &str = ".palisade";
pub(crate) const STATE_FILE: &str = "state.json";
/// SAFE-12: the UEFI variables of an ARM guest have 64 MiB.
const BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GuestState {
    /// See [`GuestStateLocation::series_id`].
    pub(crate) series: String,
    /// The host whose libvirt is the truth. `None`: the state is restored from a backup.
    pub(crate) claim: Option<StateClaim>,
    /// Whether the last restore has also brought back all disks of this definition.
    #[serde(default)]
    #[serde(rename = "came_with_disks")]
    pub(crate) was_restored_with_disks: bool,
    /// Where a state without a claim was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) restored_on: Option<RestoredOnHost>,
    /// libvirt's XML for the next start.
    pub(crate) definition: String,
    /// For a guest with `xml`: the SHA-256 of that file when the guest last agreed with it.
    #[serde(rename = "origin")]
    pub(crate) xml_file_sha256: Option<String>,
    /// The UEFI variables, in Base64.
    #[serde(rename = "variables")]
    pub(crate) uefi_variables: Option<String>,
    /// The files of the TPM by their names, in Base64.
    #[serde(rename = "tpm")]
    pub(crate) tpm_files: BTreeMap<String, String>,
    pub(crate) snapshots: Vec<Snapshot>,
    /// Whether the claimant's libvirt has yet to get the snapshots. Until then, its empty list is not the truth.
    #[serde(rename = "owes_snapshots")]
    pub(crate) needs_snapshot_restore: bool,
    /// See [`crate::image_staleness::stamp_nearby_images`].
    #[serde(rename = "images")]
    pub(crate) image_stamps: BTreeMap<PathBuf, FileStamp>,
    /// The target of each running block job, by its disk.
    #[serde(rename = "mirrors")]
    pub(crate) block_job_targets: BTreeMap<PathBuf, PathBuf>,
    /// The format of the target of each of these jobs that has not finished its copy yet, by its disk.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) incomplete_block_jobs: BTreeMap<PathBuf, String>,
    /// The backing files of each disk for which a job merges a layer below the top one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) inner_commits: BTreeMap<PathBuf, Vec<PathBuf>>,
    /// What the claimant has at the addresses of the devices that are passed through.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) passthrough_models: PassthroughModels,
    /// Whether libvirt has started the guest at boot before Palisade got it.
    pub(crate) had_autostart: bool,
    /// The folder to which the state has moved, together with the disks.
    pub(crate) moved_to: Option<PathBuf>,
    /// What each disk and each backing file is on the claimant, by its source.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "identities")]
    pub(crate) disk_identities: BTreeMap<String, DiskIdentity>,
    /// The disks, and the folders of disks, that are the same on all hosts although they cannot be compared.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "same_disks")]
    pub(crate) vouched_shared_disks: BTreeSet<PathBuf>,
    /// The bytes of each device on the claimant, by its source. Each host's kernel keeps the size of a LUN until a rescan.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "sizes")]
    pub(crate) device_sizes: BTreeMap<String, u64>,
    #[serde(skip)]
    pub(crate) seal: SealStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateClaim {
    /// For people.
    pub(crate) host: String,
    /// New for each claim. The host keeps it too, so a state that comes back from a backup is never taken for its own.
    pub(crate) token: String,
    /// The boot of that host in which the state was saved last, and the time on its clock.
    #[serde(rename = "boot")]
    pub(crate) boot_id: String,
    pub(crate) saved_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoredOnHost {
    pub(crate) host: String,
    /// The command on that host has yet to move the guest from restored images to its devices.
    #[serde(rename = "has_devices")]
    pub(crate) needs_move_to_devices: bool,
}

impl GuestState {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        GUEST_STATE.decode(bytes).map_err(|why| why.to_string())
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, String> {
        GUEST_STATE.encode(self).map_err(|error| error.to_string())
    }

    pub(crate) fn definition(&self) -> Result<GuestDefinition, String> {
        GuestDefinition::parse(&self.definition).map_err(|why| format!("its saved definition is {why}"))
    }

    /// Whether it belongs to a guest with another UUID.
    pub(crate) fn is_for_other_guest(&self, guest: &GuestDefinition) -> bool {
        let own = self.definition().ok().and_then(|own| own.uuid);
        own.zip(guest.uuid.as_ref()).is_some_and(|(own, other)| own != *other)
    }

    /// Takes another definition. A guest with another UUID gets nothing of this one.
    pub(crate) fn redefine(&mut self, new: &GuestDefinition) {
        if self.is_for_other_guest(new) {
            (self.uefi_variables, self.tpm_files, self.snapshots) = Default::default();
        }
        self.definition.clone_from(&new.xml);
    }

    pub(crate) fn forget_block_jobs(&mut self) {
        self.block_job_targets.clear();
        self.incomplete_block_jobs.clear();
        self.inner_commits.clear();
    }

    /// Notes in the claim that the state is saved now.
    pub(crate) fn update_save_time(&mut self) {
        let now = now_ms();
        if let Some(claim) = &mut self.claim {
            // An unknown boot counts as an earlier one, whose files are not trusted.
            (claim.boot_id, claim.saved_ms) = (host::boot_id().unwrap_or_default(), now);
        }
    }

    /// The last folder may be missing, but not the storage that it lies on.
    pub(crate) fn write(&self, folder: &Path, own: &LocalGuestState) -> Result<(), String> {
        if is_drbd_volume(folder) {
            return volume::write(folder, &self.encode()?);
        }
        for folder in folder.parent().into_iter().chain([folder]).filter(|folder| !folder.exists()) {
            match DirBuilder::new().mode(0o700).create(folder) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                    return Err(with_path(folder)(error));
                }
                Ok(()) | Err(_) => {
                    folder.parent().map_or(Ok(()), file::sync_folder).map_err(with_path(folder))?
                }
            }
        }
        let path = folder.join(STATE_FILE);
        file::replace(&path, &own.seal(&self.encode()?)?, FileAccess::Private, Durability::PowerFailure)
            .map_err(with_path(&path))
    }
}

/// The state that was read last. A guest's state is large, and seldom changes.
#[derive(Default)]
pub(crate) struct StateReader(Option<((u64, FileStamp), GuestState)>, volume::VolumeStateReader);

impl StateReader {
    /// `None`: the folder has no state.
    pub(crate) fn read(
        &mut self,
        folder: &Path,
        own: &LocalGuestState,
    ) -> Result<Option<GuestState>, String> {
        if is_drbd_volume(folder) {
            return self.1.read(folder);
        }
        let path = folder.join(STATE_FILE);
        let file = match crate::requirements::reading::open_undelegated(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(with_path(&path))?,
        };
        let found = file.metadata().map_err(with_path(&path))?;
        let stamp = (found.ino(), FileStamp::from_metadata(&found));
        if self.0.as_ref().is_none_or(|(known, state)| *known != stamp || state.seal == SealStatus::Broken) {
            let mut bytes = Vec::new();
            file.take(BYTES_MAX).read_to_end(&mut bytes).map_err(with_path(&path))?;
            let state = GuestState::decode(&bytes).map_err(with_path(&path))?;
            let seal = own.check_seal(&bytes)?;
            let seal = if seal == SealStatus::Broken && folder == own.unshared_state_folder() {
                SealStatus::EarlierKey
            } else {
                seal
            };
            self.0 = Some((stamp, GuestState { seal, ..state }));
        }
        Ok(self.0.as_ref().map(|(_, state)| state.clone()))
    }
}

/// A restored state that has yet to be written to its volume.
#[derive(Serialize, Deserialize)]
struct Restored {
    /// The claim in the volume's state. Once any host has started the guest, it is another one, and this state is outdated.
    replaces: Option<String>,
    state: GuestState,
}

fn token(state: Option<&GuestState>) -> Option<String> {
    Some(state?.claim.as_ref()?.token.clone())
}

/// The folder that this host keeps for one guest.
pub(crate) struct LocalGuestState {
    name: String,
    folder: PathBuf,
}

impl LocalGuestState {
    pub(crate) fn for_domain(domain: &str) -> Self {
        Self { name: domain.to_owned(), folder: Path::new(LOCAL_STATE_FOLDER).join(domain) }
    }

    /// Commands and the agent's program take turns, until the file is closed.
    pub(crate) fn lock(&self) -> Result<File, String> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.folder)
            .map_err(with_path(&self.folder))?;
        File::open(&self.folder)
            .and_then(|folder| folder.lock().map(|()| folder))
            .map_err(with_path(&self.folder))
    }

    /// One writer of the state at a time, until the file is closed. Unlike [`Self::lock`], this is never held while libvirt is asked.
    pub(crate) fn lock_writing(&self) -> Result<File, String> {
        let path = self.folder.join("writing");
        File::create(&path).and_then(|file| file.lock().map(|()| file)).map_err(with_path(&path))
    }

    pub(crate) fn state_location(&self) -> Option<GuestStateLocation> {
        GUEST_STATE.read(&self.folder.join("place.json")).ok()?
    }

    pub(crate) fn record_state_location(&self, place: &GuestStateLocation) -> Result<(), String> {
        if self.state_location().as_ref() == Some(place) {
            return Ok(());
        }
        let (path, bytes) =
            (self.folder.join("place.json"), GUEST_STATE.encode(place).map_err(|error| error.to_string())?);
        file::replace(&path, &bytes, FileAccess::Private, Durability::PowerFailure).map_err(with_path(&path))
    }

    pub(crate) fn restored_state_path(&self) -> PathBuf {
        self.folder.join("restored.json")
    }

    pub(crate) fn record_restored(
        &self,
        state: GuestState,
        present: Option<&GuestState>,
    ) -> Result<(), String> {
        let bytes = GUEST_STATE
            .encode(&Restored { replaces: token(present), state })
            .map_err(|error| error.to_string())?;
        file::replace(&self.restored_state_path(), &bytes, FileAccess::Private, Durability::PowerFailure)
            .map_err(with_path(&self.restored_state_path()))
    }

    /// The state that counts, if a volume has this one.
    pub(crate) fn effective_state(&self, present: Option<GuestState>) -> Result<Option<GuestState>, String> {
        match GUEST_STATE.read(&self.restored_state_path()).map_err(|error| error.to_string())? {
            Some(Restored { replaces, state }) if replaces == token(present.as_ref()) => Ok(Some(state)),
            Some(_) => PrivateFiles
                .remove(&self.restored_state_path())
                .map(|()| present)
                .map_err(with_path(&self.restored_state_path())),
            None => Ok(present),
        }
    }

    /// Whether this host holds the claim on the state.
    pub(crate) fn holds_claim(&self, state: &GuestState) -> Result<bool, String> {
        let Some(claim) = &state.claim else { return Ok(false) };
        Ok(file::read_if_exists(&self.folder.join("claim"))?
            .is_some_and(|token| token == claim.token.as_bytes()))
    }

    /// A host that loses this file takes the saved state at the next start, which is safe.
    pub(crate) fn record_claim(&self, token: &str) -> Result<(), String> {
        let path = self.folder.join("claim");
        file::replace(&path, token.as_bytes(), FileAccess::Private, Durability::ProcessCrash)
            .map_err(with_path(&path))
    }

    /// Whether this host has never run the guest under Palisade. What it has of the guest is then not ours to delete.
    pub(crate) fn has_never_run_here(&self) -> bool {
        !self.folder.join("claim").exists()
    }

    /// Keeps a file that is about to be replaced. The first one of each name stays for good, and so does the last one.
    pub(crate) fn set_aside(&self, name: &str, content: &[u8]) -> Result<(), String> {
        let path = self.set_aside_path(name);
        file::replace(&path, content, FileAccess::Private, Durability::PowerFailure).map_err(with_path(&path))
    }

    /// Where the next file with this name is set aside.
    pub(crate) fn set_aside_path(&self, name: &str) -> PathBuf {
        let first = self.folder.join(format!("first-{name}"));
        if first.exists() { self.folder.join(format!("last-{name}")) } else { first }
    }

    /// Forgets the guest, but not the files that were set aside.
    pub(crate) fn forget(&self) {
        for name in ["place.json", "identity.json", "claim", "accepted", "scratch.xml", "writing"] {
            drop(PrivateFiles.remove(&self.folder.join(name)));
        }
        drop(remove_empty_folder(&self.folder));
    }

    /// A file by which `virsh` gets a text.
    pub(crate) fn scratch_file(&self) -> PathBuf {
        self.folder.join("scratch.xml")
    }

    /// For a guest without shared storage for its state.
    pub(crate) fn unshared_state_folder(&self) -> PathBuf {
        self.folder.join("state")
    }
}

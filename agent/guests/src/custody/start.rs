//! Prepares the start of a guest on this host.
//!
//! This module chooses the definition to start from, checks that starting is safe, installs the guest's saved
//! state in libvirt, and takes the *claim*, which makes this host responsible for saving that state. A
//! *file-based* guest starts as a transient domain from the file that its setting `xml` names.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::time::Instant;

use palisade_client::guests::GuestStartMethod;
use palisade_libvirt::definition::{GuestDefinition, MAX_XML_LEN};
use ring::digest::{SHA256, digest};

use super::{GuestCustody, IdentityUpdate, SavedGuestState, rules};
use crate::backup::overlay;
use crate::block_jobs::{self, UndecidedJob};
use crate::image_staleness::DiskImage;
use crate::libvirt::{self, Domain};
use crate::state::GuestState;
use crate::state::seal::SealStatus;
use crate::{image_staleness, with_path};

/// The definition file of a file-based guest.
pub(crate) struct XmlFile {
    pub(crate) definition: GuestDefinition,
    pub(crate) sha256: String,
}

impl GuestCustody {
    /// Reads the guest's definition file. Returns `None` if the guest is not file-based.
    pub(crate) fn read_xml_file(&self) -> Result<Option<XmlFile>, String> {
        let Some(path) = &self.guest.xml else { return Ok(None) };
        let mut text = String::new();
        File::open(path)
            .and_then(|file| file.take(MAX_XML_LEN as u64 + 1).read_to_string(&mut text))
            .map_err(with_path(path))?;
        if text.len() > MAX_XML_LEN {
            return Err(with_path(path)("not a VM definition: larger than 1 MiB"));
        }

        let definition = GuestDefinition::parse(&text).map_err(with_path(path))?;
        // The agent would not notice a guest that runs under a different name.
        if definition.name != self.name() {
            let problem = format!("expected the domain name {:?}, found {:?}", self.name(), definition.name);
            return Err(with_path(path)(problem));
        }
        Ok(Some(XmlFile { definition, sha256: hex::encode(digest(&SHA256, text.as_bytes())) }))
    }

    /// Returns the definition from which the guest would start on this host.
    pub(crate) fn next_definition(&self, state: Option<&GuestState>) -> Result<GuestDefinition, String> {
        let saved = state.map(GuestState::definition).transpose()?;
        if let Some(file) = self.read_xml_file()? {
            if let Some((state, saved)) = state.zip(saved) {
                let is_on_snapshot = self.is_on_snapshot_of(&saved, &file.definition);
                if rules::prefers_saved_definition(state, &saved, &file, is_on_snapshot) {
                    return Ok(saved);
                }
            }
            return Ok(file.definition);
        }
        match (saved, self.local_state.state_location()) {
            (Some(saved), _) => Ok(saved),
            (None, Some(location)) => Err(format!(
                "this host does not have the VM's saved state in {0}. Mount that storage here, or copy that directory along with the images. If the state is lost, run `palisade workload stop {1}`, and then `palisade guest define {1}` on the host that last ran the VM. If the VM's disks are not files on shared storage, set `state` in its `libvirt` table to a shared directory",
                location.folder, self.guest.workload
            )),
            (None, None) => {
                Domain::read(self.name())?.and_then(|domain| domain.persistent).ok_or_else(|| {
                    format!(
                        "libvirt has no VM named {} here, and no other host has saved its definition",
                        self.name()
                    )
                })
            }
        }
    }

    /// Whether a disk of `original` has become a backing file of one of the disks of `guest`.
    fn is_on_snapshot_of(&self, guest: &GuestDefinition, original: &GuestDefinition) -> bool {
        let disks = self.disk_images(guest);
        let original_disks = self.disk_images(original);
        let mut backing_files = disks.iter().flat_map(DiskImage::backing_chain);
        backing_files.any(|backing_file| original_disks.iter().any(|disk| disk.path == backing_file))
    }

    /// Checks whether a snapshot or a block job that was never saved may have outdated the definition. If
    /// so, returns a message with the problem and its remedy.
    pub(crate) fn staleness_reason(
        &self,
        guest: &GuestDefinition,
        state: Option<&GuestState>,
    ) -> Option<String> {
        let empty_state = GuestState::default();
        let state = state.unwrap_or(&empty_state);
        // By restoring all disks, the operator has deliberately discarded any newer images.
        if state.claim.is_none() && state.was_restored_with_disks {
            return None;
        }

        let disks = self.disk_images(guest);
        // An image that a guest is running on is not a forgotten snapshot, and on NFS, examining the image
        // would stall that guest.
        let mut ignored_images = self.host.raw_images();
        ignored_images.extend(libvirt::images_in_use());
        let introduction = match &state.claim {
            Some(claim) if claim.host != self.host_name => {
                format!("Start {}, which may have a newer one. Otherwise ", claim.host)
            }
            Some(_) | None => "To continue, ".to_owned(),
        };

        if let Some(job) = block_jobs::find_undecided_job(&disks, state, block_jobs::target_lacks_data) {
            return Some(self.describe_undecided_job(&job, &introduction));
        }
        let reason = image_staleness::staleness_reason(&disks, &state.image_stamps, &ignored_images)?;
        let remedy = match &self.guest.xml {
            Some(file) => {
                format!("point {} at the newest image, or move the other image away", file.display())
            }
            None => {
                let name = &self.guest.workload;
                format!(
                    "run `palisade workload stop {name}` and `palisade guest define {name}`, point the VM at the newest image with `virsh edit`, remove its `backingStore` there, and start the workload"
                )
            }
        };
        Some(format!("its definition may be older than its disks: {reason}. {introduction}{remedy}"))
    }

    /// Describes a block job that may have replaced a disk, and the remedy. `introduction` starts the
    /// sentence with the remedy.
    fn describe_undecided_job(&self, job: &UndecidedJob<'_>, introduction: &str) -> String {
        let disk = job.disk.display();
        let target = job.target.display();
        let name = &self.guest.workload;
        let remedy = match &self.guest.xml {
            Some(file) => {
                format!("move {target} away, or point {} at it if the job was pivoted", file.display())
            }
            None => format!(
                "run `palisade workload stop {name}` and `palisade guest define {name}`, and start the workload. If the job was pivoted, and only then, point the VM at {target} with `virsh edit` before you start it"
            ),
        };
        format!(
            "a block job may have replaced its disk {disk} with {target}. Unless that job was pivoted, {disk} is the right image, and {target} may be incomplete. {introduction}{remedy}"
        )
    }

    /// Returns a warning if the guest has a block job that may switch it to another image at any moment. If
    /// the guest's host failed now, this host could not tell which image is current.
    pub(crate) fn block_job_warning(&self, guest: &GuestDefinition, state: &GuestState) -> Option<String> {
        if state.block_job_targets.is_empty() {
            return None;
        }
        let lacks_data = |disk: &DiskImage, target: &Path, format: &str| {
            let cache_key = format!("block job {} {}", disk.path.display(), target.display());
            self.host.cached_flag(&cache_key, || block_jobs::target_lacks_data(disk, target, format))
        };
        let disks = self.disk_images(guest);
        let job = block_jobs::find_undecided_job(&disks, state, lacks_data)?;
        Some(format!(
            "a block job may replace its disk {} with {} at any moment, and this host could then not tell which one is right. Finish the job with `virsh blockjob --pivot`, or cancel it with `--abort`",
            job.disk.display(),
            job.target.display()
        ))
    }

    /// Updates the set of monitored disks, because a restore may have changed them since the last periodic
    /// check.
    fn watch_disks_of_next_start(&mut self) {
        // Errors are ignored here, because the start reads the state and the definition again.
        let Ok(stored) = self.read_saved_state() else { return };
        if let Ok(guest) = self.next_definition(stored.as_ref().map(|saved| &saved.state)) {
            drop(self.host.start_obstacle(self.name(), &guest, self.guest.gets_disks_later));
        }
    }

    /// Installs the saved state in libvirt and claims it, just before the agent starts the guest. After
    /// `deadline`, the agent has stopped waiting and another host may start the guest, so no claim is taken.
    pub(crate) fn prepare_start(&mut self, deadline: Instant) -> Result<GuestStartMethod, String> {
        self.check_disks_readable()?;

        let mut stored = self.read_saved_state()?;
        if let Some(saved) = &stored {
            self.record_identity(&saved.state)?;
        }
        let holds_claim = self.holds_claim(stored.as_ref())?;
        // If this host's libvirt already has the complete guest, an unwritable state only raises an alarm.
        let is_libvirt_current =
            holds_claim && self.uses_libvirt_definition() && libvirt::is_defined(self.name())?;
        if holds_claim
            && let Some(saved) = &mut stored
            && let Err(error) = self.save(saved)
        {
            // A snapshot that libvirt rejects also raises an alarm without preventing the start.
            let is_tolerable = is_libvirt_current || saved.state.needs_snapshot_restore;
            if !is_tolerable {
                return Err(error);
            }
        }

        let mut guest = self.next_definition(stored.as_ref().map(|saved| &saved.state))?;
        if let Some(reason) = self.reason_to_refuse_start(&guest, stored.as_ref()) {
            return Err(reason);
        }
        if !holds_claim && let Some(saved) = &stored {
            self.undefine_outdated(&saved.state)?;
        }

        let is_new_state = stored.is_none();
        let mut saved = match stored {
            Some(saved) => saved,
            None => self.create_state(&guest)?,
        };
        if let Some(file) = self.read_xml_file()? {
            guest = adapt_file_based_guest(&guest, file, &mut saved.state)?;
        }
        let is_defined = self.uses_libvirt_definition() && libvirt::is_defined(self.name())?;
        self.redefine(&mut saved.state, &guest)?;
        saved.state.needs_snapshot_restore |= !is_defined;
        saved.state.forget_block_jobs();
        let guest = self.install_firmware_files(&mut saved)?;
        let empty_drives = self.host.drives_to_empty(self.name(), &guest);
        let disks_on_backup = overlay::disks_on_backup(&self.host, &guest);

        if Instant::now() > deadline {
            return Err("another host may have started the VM in the meantime".to_owned());
        }
        // A file-based guest may also start while its state is unwritable, unless it has firmware state to
        // lose.
        let has_firmware_state = saved.state.uefi_variables.is_some() || !saved.state.tpm_files.is_empty();
        let may_start_unclaimed =
            is_libvirt_current || (!self.uses_libvirt_definition() && (is_new_state || !has_firmware_state));
        if let Err(error) = self.claim(&mut saved)
            && !may_start_unclaimed
        {
            return Err(error);
        }

        if !empty_drives.is_empty() || !disks_on_backup.is_empty() {
            // libvirt can start a defined guest from modified XML, and keeps the definition for later starts.
            if is_defined {
                self.discard_saved_memory()?;
            } else if self.uses_libvirt_definition() {
                libvirt::define(&guest.xml, &self.local_state.scratch_file())?;
            }
            let for_this_start =
                GuestDefinition::parse(&guest.xml_with_empty_drives(empty_drives.into_iter()))?;
            // If the server of a live restore has to restart, the guest is paused instead of getting I/O
            // errors, and the agent resumes it afterwards.
            let targets: Vec<&str> = disks_on_backup.iter().map(|disk| disk.target).collect();
            return Ok(GuestStartMethod::CreateTransient(for_this_start.xml_pausing_at_errors(&targets)));
        }
        if !self.uses_libvirt_definition() {
            return Ok(GuestStartMethod::CreateTransient(guest.xml));
        }
        Ok(match guest.uuid {
            Some(uuid) if is_defined => GuestStartMethod::AlreadyDefined(uuid),
            Some(_) | None => GuestStartMethod::DefineAndStart(guest.xml),
        })
    }

    /// Discards the image that `virsh managedsave` may have left, before the guest boots from modified XML.
    /// libvirt ignores the image at such a boot, but would resume from it at the next start. The guest's old
    /// memory would then corrupt the disks, which have changed since.
    fn discard_saved_memory(&self) -> Result<(), String> {
        if let Some(domain) = self.domain_cache.read(self.name())? {
            domain.run_virsh(&["managedsave-remove"])?;
        }
        Ok(())
    }

    /// Reads the guest's disks now, because they may have been deleted since the last periodic check.
    fn check_disks_readable(&mut self) -> Result<(), String> {
        if self.host.find_unreadable_disk(self.name()).is_none() {
            return Ok(());
        }
        self.watch_disks_of_next_start();
        match self.host.find_unreadable_disk(self.name()) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    fn reason_to_refuse_start(
        &self,
        guest: &GuestDefinition,
        saved: Option<&SavedGuestState>,
    ) -> Option<String> {
        let state = saved.map(|saved| &saved.state);
        self.conflict_with_other_guest(guest)
            .or_else(|| self.staleness_reason(guest, state))
            .or_else(|| overlay::start_obstacle(&self.host, guest))
            .or_else(|| self.disk_mismatch(guest, saved?))
            .or_else(|| self.passthrough_mismatch(guest, state?))
    }

    /// Defines a stopped guest in this host's libvirt and claims its state, so that an operator can edit it
    /// here. The disks that this host has are accepted as the right ones.
    pub(crate) fn define(&mut self) -> Result<SavedGuestState, String> {
        let mut saved = match self.read_saved_state()? {
            Some(saved) if self.local_state.holds_claim(&saved.state)? => saved,
            Some(mut saved) => {
                self.record_identity(&saved.state)?;
                self.conflict_with_other_guest(&saved.state.definition()?).map_or(Ok(()), Err)?;
                self.undefine_outdated(&saved.state)?;
                self.install_firmware_files(&mut saved)?;
                saved
            }
            None => match Domain::read(self.name())?.and_then(|domain| domain.persistent) {
                Some(persistent) => self.create_state(&persistent)?,
                None => {
                    // `next_definition` usually has a more specific error.
                    self.next_definition(None)?;
                    return Err("the VM has no definition".to_owned());
                }
            },
        };

        if !self.local_state.holds_claim(&saved.state)? || saved.state.seal == SealStatus::Broken {
            self.claim(&mut saved)?;
        }
        if !libvirt::is_defined(self.name())? {
            self.install_firmware_files(&mut saved)?;
            saved.state.needs_snapshot_restore = true;
            libvirt::define(&saved.state.definition, &self.local_state.scratch_file())?;
        }

        self.save(&mut saved)?;
        self.identify_disks(&mut saved, IdentityUpdate::Replace)?;
        self.write_state(&mut saved)?;
        Ok(saved)
    }
}

/// Updates `state` for the start of a file-based guest, and returns the definition to start it from.
fn adapt_file_based_guest(
    guest: &GuestDefinition,
    file: XmlFile,
    state: &mut GuestState,
) -> Result<GuestDefinition, String> {
    let previous = state.definition()?;
    if !previous.has_same_disks(guest) {
        state.snapshots.clear();
    }
    if *guest == file.definition {
        state.xml_file_sha256 = Some(file.sha256);
    }

    // The TPM and the snapshots are tied to the UUID, which libvirt would otherwise generate at each start.
    let needs_stable_uuid = guest.tpm_folder.is_some() || !state.snapshots.is_empty();
    let uuid = if needs_stable_uuid { previous.uuid.as_deref() } else { None };
    GuestDefinition::parse(&guest.xml_with_persistent_tpm(uuid))
}

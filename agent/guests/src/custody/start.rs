//! The definition from which a guest starts on this host, and what holds the start back.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::time::Instant;

use palisade_client::guests::GuestStartMethod;
use palisade_libvirt::definition::{GuestDefinition, MAX_XML_LEN};
use ring::digest::{SHA256, digest};

use super::{GuestCustody, SavedGuestState, rules};
use crate::backup::overlay;
use crate::block_jobs::{self, UndecidedJob};
use crate::image_staleness::DiskImage;
use crate::libvirt::{self, Domain};
use crate::state::GuestState;
use crate::state::seal::SealStatus;
use crate::{image_staleness, with_path};

impl GuestCustody {
    /// The file `xml`, and its SHA-256. `None`: the guest has no such file.
    pub(crate) fn read_xml_file(&self) -> Result<Option<(GuestDefinition, String)>, String> {
        let Some(path) = &self.guest.xml else { return Ok(None) };
        let mut text = String::new();
        File::open(path)
            .and_then(|file| file.take(MAX_XML_LEN as u64 + 1).read_to_string(&mut text))
            .map_err(with_path(path))?;
        if text.len() > MAX_XML_LEN {
            return Err(with_path(path)("not the definition of a guest: larger than 1 MiB"));
        }
        let file = GuestDefinition::parse(&text).map_err(with_path(path))?;
        if file.name != self.name() {
            // Under another name it would run unseen.
            return Err(with_path(path)(format!(
                "expected the domain name {:?}, found {:?}",
                self.name(),
                file.name
            )));
        }
        Ok(Some((file, hex::encode(digest(&SHA256, text.as_bytes())))))
    }

    /// The definition for the next start on this host.
    pub(crate) fn next_definition(&self, state: Option<&GuestState>) -> Result<GuestDefinition, String> {
        let saved = state.map(GuestState::definition).transpose()?;
        if let Some((file, sum)) = self.read_xml_file()? {
            let has_gone_on = |saved: &GuestDefinition| {
                let (own, of_file) = (self.disk_images(saved), self.disk_images(&file));
                let is_on_snapshot = own
                    .iter()
                    .flat_map(|disk| disk.backing_chain())
                    .any(|base| of_file.iter().any(|disk| disk.path == base));
                state.is_some_and(|state| {
                    rules::prefers_saved_definition(state, saved, (&file, &sum), is_on_snapshot)
                })
            };
            return Ok(saved.filter(has_gone_on).unwrap_or(file));
        }
        match (saved, self.local_state.state_location()) {
            (Some(saved), _) => Ok(saved),
            (None, Some(place)) => Err(format!(
                "this host does not have the guest's saved state in {0}. Mount that storage here, or copy that folder along with the images. If the state is lost, run `palisade workload stop {1}`, and then `palisade guest define {1}` on the host that has run the guest last. If the guest's disks are not files on shared storage, write a shared directory as `state` into its table `libvirt`",
                place.folder, self.guest.workload
            )),
            (None, None) => {
                Domain::read(self.name())?.and_then(|domain| domain.persistent).ok_or_else(|| {
                    format!(
                        "libvirt has no guest named {} here, and no other host has saved its definition",
                        self.name()
                    )
                })
            }
        }
    }

    /// Why the definition may be older than the disks, with the way out.
    pub(crate) fn staleness_reason(
        &self,
        guest: &GuestDefinition,
        state: Option<&GuestState>,
    ) -> Option<String> {
        let none = GuestState::default();
        let GuestState { image_stamps: images, claim, was_restored_with_disks: came_with_disks, .. } =
            state.unwrap_or(&none);
        // The operator has given up the newer images.
        if claim.is_none() && *came_with_disks {
            return None;
        }
        let disks = self.disk_images(guest);
        // An image that a guest runs on is not a forgotten snapshot, and a look at it would make that guest wait on NFS.
        let mut foreign = self.host.raw_images();
        foreign.extend(libvirt::images_in_use());
        let last = claim
            .as_ref()
            .filter(|claim| claim.host != self.host_name)
            .map(|claim| format!("Start {}, which may have a newer one. Otherwise ", claim.host));
        let last = last.as_deref().unwrap_or("To go on, ");
        if let Some(job) =
            block_jobs::find_undecided_job(&disks, state.unwrap_or(&none), block_jobs::target_lacks_data)
        {
            return Some(self.describe_undecided_job(&job, last));
        }
        let why = image_staleness::staleness_reason(&disks, images, &foreign)?;
        let way_out = match &self.guest.xml {
            Some(file) => {
                format!("write the newest image into {}, or move the other image away", file.display())
            }
            None => {
                let name = &self.guest.workload;
                format!(
                    "run `palisade workload stop {name}` and `palisade guest define {name}`, write the newest image into the guest with `virsh edit`, remove its `backingStore` there, and start the workload"
                )
            }
        };
        Some(format!("its definition may be older than its disks: {why}. {last}{way_out}"))
    }

    /// `introduction` begins the sentence with the way out.
    fn describe_undecided_job(&self, job: &UndecidedJob<'_>, introduction: &str) -> String {
        let (disk, target, name) = (job.disk.display(), job.target.display(), &self.guest.workload);
        let way_out = match &self.guest.xml {
            Some(file) => {
                format!("move {target} away, or write it into {} if the job was pivoted", file.display())
            }
            None => format!(
                "run `palisade workload stop {name}` and `palisade guest define {name}`, and start the workload. Only if the job was pivoted, write {target} into the guest with `virsh edit` before that start"
            ),
        };
        format!(
            "a block job may have replaced its disk {disk} with {target}. Unless that job was pivoted, {disk} is the right image, and {target} may be incomplete. {introduction}{way_out}"
        )
    }

    /// Why this host could not tell the right image if the guest's host were lost now, during a block job.
    pub(crate) fn block_job_doubt(&self, guest: &GuestDefinition, state: &GuestState) -> Option<String> {
        if state.block_job_targets.is_empty() {
            return None;
        }
        let lacks_data = |disk: &DiskImage, target: &Path, format: &str| {
            let question = format!("block job {} {}", disk.path.display(), target.display());
            self.host.remembered_flag(&question, || block_jobs::target_lacks_data(disk, target, format))
        };
        let disks = self.disk_images(guest);
        let job = block_jobs::find_undecided_job(&disks, state, lacks_data)?;
        Some(format!(
            "a block job may replace its disk {} with {} at any moment, so that this host could not tell which one is right. Finish the job with `virsh blockjob --pivot`, or end it with `--abort`",
            job.disk.display(),
            job.target.display()
        ))
    }

    /// A restore may have given the guest other disks since the last regular reading.
    fn watch_disks_of_next_start(&mut self) {
        // The start fails anyway if the state or the definition cannot be read.
        let Ok(found) = self.read_saved_state() else { return };
        if let Ok(guest) = self.next_definition(found.as_ref().map(|saved| &saved.state)) {
            drop(self.host.start_obstacle(self.name(), &guest, self.guest.gets_disks_later));
        }
    }

    /// Gives libvirt the state of a guest that the agent is about to start, and claims the state. The agent waits until `deadline`.
    pub(crate) fn prepare_start(&mut self, deadline: Instant) -> Result<GuestStartMethod, String> {
        // The last regular reading may be older than the deletion of the guest.
        if self.host.find_unreadable_disk(self.name()).is_some() {
            self.watch_disks_of_next_start();
            self.host.find_unreadable_disk(self.name()).map_or(Ok(()), Err)?;
        }
        let mut found = self.read_saved_state()?;
        if let Some(saved) = &found {
            self.record_identity(&saved.state)?;
        }
        let is_held = self.holds_claim(found.as_ref())?;
        // This host's libvirt has all of the guest, so it also starts while the storage takes no state, with an alarm.
        let is_at_home = is_held && self.uses_libvirt_definition() && libvirt::is_defined(self.name())?;
        if let Some(saved) = found.as_mut().filter(|_| is_held) {
            // A snapshot that libvirt rejects has an alarm, and does not keep the guest from starting.
            self.save(saved).map(drop).or_else(|why| {
                if is_at_home || saved.state.needs_snapshot_restore { Ok(()) } else { Err(why) }
            })?;
        }
        let state = found.as_ref().map(|saved| &saved.state);
        let mut guest = self.next_definition(state)?;
        self.name_conflict(&guest).map_or(Ok(()), Err)?;
        self.staleness_reason(&guest, state).map_or(Ok(()), Err)?;
        overlay::start_obstacle(&self.host, &guest).map_or(Ok(()), Err)?;
        found.as_ref().and_then(|saved| self.disk_mismatch(&guest, saved)).map_or(Ok(()), Err)?;
        state.and_then(|state| self.passthrough_mismatch(&guest, state)).map_or(Ok(()), Err)?;
        if let Some(state) = state.filter(|_| !is_held) {
            self.undefine_outdated(state)?;
        }
        let is_new = found.is_none();
        let mut saved = found.map_or_else(|| self.create_state(&guest), Ok)?;
        if let Some((file, sum)) = self.read_xml_file()? {
            let before = saved.state.definition()?;
            if !before.has_same_disks(&guest) {
                saved.state.snapshots.clear();
            }
            saved.state.xml_file_sha256 = if guest == file { Some(sum) } else { saved.state.xml_file_sha256 };
            let keeps_uuid = guest.tpm_folder.is_some() || !saved.state.snapshots.is_empty();
            guest = GuestDefinition::parse(
                &guest.xml_with_persistent_tpm(before.uuid.as_deref().filter(|_| keeps_uuid)),
            )?;
        }
        let is_defined = self.uses_libvirt_definition() && libvirt::is_defined(self.name())?;
        self.redefine(&mut saved.state, &guest)?;
        saved.state.needs_snapshot_restore |= !is_defined;
        saved.state.forget_block_jobs();
        saved.state.install_firmware_files(&guest, &saved.folder, &self.local_state)?;
        let empty_drives = self.host.drives_to_empty(self.name(), &guest);
        let overlays = overlay::disks_on_backup(&self.host, &guest);
        if Instant::now() > deadline {
            return Err("another host may have started the guest meanwhile".to_owned());
        }
        // A guest with `xml` also starts from a storage that takes no state, unless it would lose something.
        let has_more = saved.state.uefi_variables.is_some() || !saved.state.tpm_files.is_empty();
        let may_go_unclaimed = is_at_home || (!self.uses_libvirt_definition() && (is_new || !has_more));
        self.claim(&mut saved).or_else(|why| if may_go_unclaimed { Ok(()) } else { Err(why) })?;
        if !empty_drives.is_empty() || !overlays.is_empty() {
            // libvirt starts a guest that is defined from other XML too, and keeps the definition for its next start.
            if self.uses_libvirt_definition() && !is_defined {
                libvirt::define(&guest.xml, &self.local_state.scratch_file())?;
            }
            let for_this_start =
                GuestDefinition::parse(&guest.xml_with_empty_drives(empty_drives.into_iter()))?;
            // If the server of the backup has to restart, the guest waits instead of seeing its disk fail. The agent resumes it.
            let targets: Vec<&str> = overlays.iter().map(|disk| disk.target).collect();
            return Ok(GuestStartMethod::CreateTransient(for_this_start.xml_pausing_at_errors(&targets)));
        }
        Ok(match guest.uuid {
            _ if !self.uses_libvirt_definition() => GuestStartMethod::CreateTransient(guest.xml),
            Some(uuid) if is_defined => GuestStartMethod::AlreadyDefined(uuid),
            Some(_) | None => GuestStartMethod::DefineAndStart(guest.xml),
        })
    }

    /// Defines a guest that runs nowhere on this host, whose libvirt is the truth from now on. That ends any doubt about its disks.
    pub(crate) fn define(&mut self) -> Result<SavedGuestState, String> {
        let mut saved = match self.read_saved_state()? {
            Some(saved) if self.local_state.holds_claim(&saved.state)? => saved,
            Some(saved) => {
                self.record_identity(&saved.state)?;
                self.name_conflict(&saved.state.definition()?).map_or(Ok(()), Err)?;
                self.undefine_outdated(&saved.state)?;
                saved.state.install_firmware_files(
                    &saved.state.definition()?,
                    &saved.folder,
                    &self.local_state,
                )?;
                saved
            }
            None => match Domain::read(self.name())?.and_then(|domain| domain.persistent) {
                Some(lasting) => self.create_state(&lasting)?,
                None => return self.next_definition(None).and(Err("the guest has no definition".to_owned())),
            },
        };
        if !self.local_state.holds_claim(&saved.state)? || saved.state.seal == SealStatus::Broken {
            self.claim(&mut saved)?;
        }
        if !libvirt::is_defined(self.name())? {
            saved.state.install_firmware_files(
                &saved.state.definition()?,
                &saved.folder,
                &self.local_state,
            )?;
            saved.state.needs_snapshot_restore = true;
            libvirt::define(&saved.state.definition, &self.local_state.scratch_file())?;
        }
        self.save(&mut saved)?;
        self.identify_disks(&mut saved, true)?;
        self.write_state(&mut saved).map(|()| saved)
    }
}

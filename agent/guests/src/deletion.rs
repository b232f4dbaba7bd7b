//! A protected guest that was deleted with its disks: whether it was, and the removal of what is left. No disk is ever deleted here.

use std::sync::Arc;

use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_libvirt::definition::{GuestDefinition, GuestDisk};
use palisade_os::destroy::{OwnershipCheck as _, remove_empty_folder};
use palisade_os::file;
use serde::{Deserialize, Serialize};

use crate::custody::GuestCustody;
use crate::libvirt::{self, Domain, VirshError};
use crate::requirements::GuestHost;
use crate::state::{GuestState, STATE_FILE};

/// What one host has of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestLeftovers {
    /// The guest runs, or a disk that it writes to is not known to be missing.
    may_have_data: bool,
    is_defined: bool,
    /// The definition in its saved state.
    saved: Option<String>,
}

/// SAFE-14: a guest of which no host has a process or a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedGuest {
    /// The guest.
    pub guest: GuestSpec,
    /// The definition in its saved state, unless that is gone too.
    saved: Option<String>,
}

impl DeletedGuest {
    /// By what each host that has answered has of the guest. `None`: it may exist, for example on a storage that is not mounted.
    #[must_use]
    pub fn check(guest: &GuestSpec, hosts: &[&GuestLeftovers], have_all_answered: bool) -> Option<Self> {
        let saved = hosts.iter().find_map(|host| host.saved.clone());
        // A state beside the disks shows that their storage is there.
        let is_storage_seen = saved.is_some() && guest.state_setting.is_none();
        let is_undefined = have_all_answered && hosts.iter().all(|host| !host.is_defined);
        let is_deleted = hosts.iter().all(|host| !host.may_have_data) && (is_storage_seen || is_undefined);
        is_deleted.then(|| Self { guest: guest.clone(), saved })
    }

    /// Removes the guest from this host's libvirt, and sets its saved state aside on this host's disk. The configuration no longer has it.
    ///
    /// # Errors
    /// libvirt does not answer, has another guest of this name, or a file cannot be written.
    pub fn discard(&self) -> Result<(), String> {
        let mut custody = GuestCustody::new("", self.guest.clone(), Arc::default());
        let _lock = custody.local_state.lock()?;
        if let Some(definition) = self.saved.clone() {
            custody.undefine_outdated(&GuestState { definition, ..GuestState::default() })?;
        }
        if let Some(saved) = custody.read_saved_state()? {
            custody.local_state.set_aside(STATE_FILE, &saved.state.encode()?)?;
            saved.remove(&saved.folder.join(STATE_FILE)).map_err(file::with_path(&saved.folder))?;
            // These fail while other files are left.
            let folders = saved.folder.ancestors().take(1 + usize::from(self.guest.state_setting.is_none()));
            folders.for_each(|folder| drop(remove_empty_folder(folder)));
        }
        custody.local_state.forget();
        Ok(())
    }
}

/// What this host has of a guest.
///
/// # Errors
/// libvirt does not answer, or the saved state cannot be read.
pub fn find_leftovers(guest: &GuestSpec) -> Result<GuestLeftovers, String> {
    // The disks of such a guest are missing whenever it does not run.
    let has_hidden_disks =
        guest.gets_disks_later || guest.state_setting.as_deref().is_some_and(is_drbd_volume);
    if has_hidden_disks || libvirt::is_active(&guest.domain) {
        return Ok(GuestLeftovers { may_have_data: true, ..GuestLeftovers::default() });
    }
    let mut custody = GuestCustody::new("", guest.clone(), Arc::default());
    let _lock = custody.local_state.lock()?;
    let saved = custody.read_saved_state()?.map(|saved| saved.state.definition()).transpose()?;
    let defined = Domain::read(&guest.domain)?.and_then(|domain| domain.persistent);
    Ok(GuestLeftovers {
        may_have_data: saved.iter().chain(&defined).any(|one| !has_lost_its_disks(&custody.host, one)),
        is_defined: defined.is_some(),
        saved: saved.map(|saved| saved.xml),
    })
}

fn has_lost_its_disks(host: &GuestHost, guest: &GuestDefinition) -> bool {
    let is_missing = |disk: &GuestDisk| match host.path_of(&disk.source) {
        Ok(Some(path)) => file::exists(&path).is_ok_and(|exists| !exists),
        Err(VirshError::Refused(why)) => why.contains("Storage volume not found"),
        Ok(None) | Err(VirshError::NoAnswer(_)) => false,
    };
    let mut written = guest.disks.iter().filter(|disk| disk.is_writable).peekable();
    written.peek().is_some() && written.all(is_missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_guest_whose_storage_may_only_be_away_is_not_deleted() {
        let nothing = GuestLeftovers::default();
        let defined = GuestLeftovers { is_defined: true, ..GuestLeftovers::default() };
        let saved = GuestLeftovers { saved: Some("<domain/>".to_owned()), ..GuestLeftovers::default() };
        let disk = GuestLeftovers { may_have_data: true, ..saved.clone() };
        for (hosts, state, have_all_answered, expected) in [
            ([&saved, &saved], None, true, true),
            ([&defined, &saved], None, false, true),
            ([&nothing, &nothing], None, true, true),
            ([&saved, &saved], Some("/srv/state"), true, true),
            ([&saved, &disk], None, true, false),
            ([&defined, &nothing], None, true, false),
            ([&nothing, &nothing], None, false, false),
            ([&defined, &saved], Some("/srv/state"), true, false),
        ] {
            let guest = GuestSpec {
                domain: "old".to_owned(),
                workload: "old".to_owned(),
                xml: None,
                state_setting: state.map(Into::into),
                storage: None,
                gets_disks_later: false,
            };
            assert_eq!(
                DeletedGuest::check(&guest, &hosts, have_all_answered).is_some(),
                expected,
                "{hosts:?} {state:?}"
            );
        }
    }

    #[test]
    fn only_a_guest_without_any_of_its_disks_has_lost_them() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("there"), "").unwrap();
        let disk =
            |name: &str| format!("<disk><source file='{}'/></disk>", folder.path().join(name).display());
        let cdrom = disk("there").replace("<disk>", "<disk device='cdrom'>");
        for (disks, expected) in [
            (disk("gone") + &cdrom, true),
            (disk("gone") + &disk("there"), false),
            ("<disk><source protocol='rbd' name='old'/></disk>".to_owned(), false),
            (String::new(), false),
        ] {
            let guest =
                GuestDefinition::parse(&format!("<domain><devices>{disks}</devices></domain>")).unwrap();
            assert_eq!(has_lost_its_disks(&GuestHost::default(), &guest), expected, "{disks}");
        }
    }
}

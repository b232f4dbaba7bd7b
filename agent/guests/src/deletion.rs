//! Cleans up after a guest that an administrator has deleted together with its disks.
//!
//! A deleted guest looks much like one whose storage is not mounted. So `palisade guest remove` first
//! collects [`GuestLeftovers`] from each host, and [`DeletedGuest::check`] decides whether they prove a
//! deletion. Only then are the guest's definition and saved state removed. This module never deletes a disk.

use std::sync::Arc;

use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_libvirt::VirshRefusal;
use palisade_libvirt::definition::{GuestDefinition, GuestDisk};
use palisade_os::file;
use serde::{Deserialize, Serialize};

use crate::custody::GuestCustody;
use crate::libvirt::{self, Domain, VirshError};
use crate::requirements::GuestHost;
use crate::state::{GuestState, STATE_FILE};

/// What remains of a guest on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestLeftovers {
    /// Whether the guest is running, or has a writable disk that is not known to be missing.
    may_have_data: bool,
    is_defined: bool,
    /// The XML definition in the guest's saved state.
    saved: Option<String>,
}

/// Proof that no host has a process or a disk of a guest, so that its remains may be removed (SAFE-14).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedGuest {
    /// The guest's configuration.
    pub guest: GuestSpec,
    /// The XML definition in the guest's saved state, unless the state is gone too.
    saved: Option<String>,
}

impl DeletedGuest {
    /// Evaluates the reports of the `hosts` that have answered. Returns `None` if the guest may still exist,
    /// for example on storage that is not mounted.
    #[must_use]
    pub fn check(guest: &GuestSpec, hosts: &[&GuestLeftovers], have_all_answered: bool) -> Option<Self> {
        let saved = hosts.iter().find_map(|host| host.saved.clone());
        // A readable state next to the disks proves that their storage is mounted.
        let is_storage_mounted = saved.is_some() && guest.state_setting.is_none();
        let is_undefined_everywhere = have_all_answered && hosts.iter().all(|host| !host.is_defined);
        let is_deleted =
            hosts.iter().all(|host| !host.may_have_data) && (is_storage_mounted || is_undefined_everywhere);
        if is_deleted { Some(Self { guest: guest.clone(), saved }) } else { None }
    }

    /// Removes the guest from this host's libvirt and deletes its saved state, after keeping a copy of the
    /// state on the local disk. The guest must already have been removed from the configuration.
    ///
    /// # Errors
    /// Fails if libvirt does not answer or has another guest with this name, or if a file cannot be written.
    pub fn discard(&self) -> Result<(), String> {
        let mut custody = GuestCustody::new("", self.guest.clone(), Arc::default());
        let _lock = custody.local_state.lock()?;
        if let Some(definition) = self.saved.clone() {
            custody.undefine_outdated(&GuestState { definition, ..GuestState::default() })?;
        }
        if let Some(saved) = custody.read_saved_state()? {
            custody.local_state.set_aside(STATE_FILE, &saved.state.encode()?)?;
            saved.delete(&self.guest)?;
        }
        custody.local_state.forget();
        Ok(())
    }
}

/// Reports what remains of a guest on this host.
///
/// # Errors
/// Fails if libvirt does not answer, or if the saved state cannot be read.
pub fn find_leftovers(guest: &GuestSpec) -> Result<GuestLeftovers, String> {
    // Disks on DRBD, and disks that another part of the workload provides, are visible only while the
    // workload runs.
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
        may_have_data: saved
            .iter()
            .chain(&defined)
            .any(|definition| !are_all_disks_missing(&custody.host, definition)),
        is_defined: defined.is_some(),
        saved: saved.map(|saved| saved.xml),
    })
}

fn are_all_disks_missing(host: &GuestHost, guest: &GuestDefinition) -> bool {
    let is_missing = |disk: &GuestDisk| match host.path_of(&disk.source) {
        Ok(Some(path)) => file::exists(&path).is_ok_and(|exists| !exists),
        Err(VirshError::Refused(message)) => VirshRefusal::VolumeNotFound.is_reported_in(&message),
        Ok(None) | Err(VirshError::NoAnswer(_)) => false,
    };
    let mut writable_disks = guest.disks.iter().filter(|disk| disk.is_writable).peekable();
    writable_disks.peek().is_some() && writable_disks.all(is_missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_guest_whose_storage_may_be_unmounted_is_not_considered_deleted() {
        let no_leftovers = GuestLeftovers::default();
        let defined = GuestLeftovers { is_defined: true, ..GuestLeftovers::default() };
        let saved = GuestLeftovers { saved: Some("<domain/>".to_owned()), ..GuestLeftovers::default() };
        let with_disk = GuestLeftovers { may_have_data: true, ..saved.clone() };
        for (hosts, state, have_all_answered, expected) in [
            ([&saved, &saved], None, true, true),
            ([&defined, &saved], None, false, true),
            ([&no_leftovers, &no_leftovers], None, true, true),
            ([&saved, &saved], Some("/srv/state"), true, true),
            ([&saved, &with_disk], None, true, false),
            ([&defined, &no_leftovers], None, true, false),
            ([&no_leftovers, &no_leftovers], None, false, false),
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
    fn disks_count_as_missing_only_if_every_writable_disk_is_gone() {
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
            assert_eq!(are_all_disks_missing(&GuestHost::default(), &guest), expected, "{disks}");
        }
    }
}

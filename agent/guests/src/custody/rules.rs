//! Decides which of several definitions of a guest is authoritative, and where its state is stored.
//!
//! A guest can have a persistent definition in this host's libvirt, a live definition while it runs, a
//! definition in its saved state, and, if it is *file-based*, one in the file that its setting `xml` names.
//! The host that ran the guest last holds the *claim* on the saved state. The decisions here do no I/O. Only
//! [`SupersededDomain::undefine`] calls libvirt.

use std::path::PathBuf;

use palisade_libvirt::definition::GuestDefinition;

use super::start::XmlFile;
use crate::libvirt::Domain;
use crate::state::GuestState;

/// Proof that a local guest may be undefined without losing anything (SAFE-14): the guest is not running
/// here, and the saved state has its definition, snapshots, UEFI variables and TPM.
pub(crate) struct SupersededDomain<'a> {
    domain: &'a Domain,
    /// The local definition if it differs from the saved one. The caller keeps a copy of it.
    pub(super) differing_xml: Option<&'a str>,
}

impl<'a> SupersededDomain<'a> {
    /// Checks `domain` against a `state` that another host has claimed. Returns `None` if the guest is
    /// running here, or has no persistent definition.
    pub(super) fn check(domain: &'a Domain, state: &GuestState) -> Result<Option<Self>, String> {
        let (Some(persistent), None) = (&domain.persistent, &domain.running) else { return Ok(None) };
        if state.definition()?.uuid != persistent.uuid {
            return Err(format!(
                "this host has another VM named {}, with the UUID {}. Rename that one with `virsh domrename`",
                persistent.name, domain.uuid
            ));
        }
        let differing_xml =
            if persistent.xml == state.definition { None } else { Some(persistent.xml.as_str()) };
        Ok(Some(Self { domain, differing_xml }))
    }

    /// Removes the definition together with any saved memory image. Resuming from that image would corrupt
    /// disks that have changed since.
    pub(super) fn undefine(self) -> Result<(), String> {
        let options =
            ["undefine", "--managed-save", "--snapshots-metadata", "--checkpoints-metadata", "--keep-nvram"];
        // libvirt before 8.9 has no `--keep-tpm` and deletes the TPM, of which the saved state has a copy.
        if self.domain.run_virsh(&[&options[..], &["--keep-tpm"]].concat()).is_err() {
            self.domain.run_virsh(&options)?;
        }
        Ok(())
    }
}

/// Whether a file-based guest has to start from its `saved` definition instead of its `file`.
///
/// The saved definition wins if the guest has changed while the file has not. It also wins if a snapshot has
/// turned one of the file's disks into a backing file (`is_on_snapshot`), which must no longer be written.
pub(super) fn prefers_saved_definition(
    state: &GuestState,
    saved: &GuestDefinition,
    file: &XmlFile,
    is_on_snapshot: bool,
) -> bool {
    // A state without a claim was restored from a backup, and so is newer than the file.
    let is_file_unchanged = state.xml_file_sha256.as_ref() == Some(&file.sha256) || state.claim.is_none();
    is_on_snapshot || (is_file_unchanged && !saved.differences(&file.definition).is_empty())
}

/// For a guest that has migrated to this host, returns the definition that must replace libvirt's
/// `persistent` one. Returns `None` unless `persistent` is left over from an earlier time when the guest ran
/// here. `claimed` is the definition that the previous host saved.
///
/// Different disks alone do not make a definition outdated. An administrator may have configured them for the
/// next boot before Palisade managed the guest, on the previous host, or since the arrival.
pub(super) fn replacement_definition<'a>(
    persistent: &GuestDefinition,
    is_written_since_arrival: bool,
    running: &'a GuestDefinition,
    claimed: Option<&'a GuestDefinition>,
) -> Option<&'a GuestDefinition> {
    if is_written_since_arrival && persistent.includes_disks_of(running) {
        return None;
    }
    let claimed = claimed?;
    if persistent.has_same_disks(running) || persistent.has_same_disks(claimed) {
        return None;
    }
    Some(if claimed.has_same_disks(running) { claimed } else { running })
}

/// Chooses the state folder among `candidates`, of which there is one next to each disk. The state stays in
/// its `current` folder unless all disks have moved elsewhere.
pub(super) fn choose_state_folder(candidates: Vec<PathBuf>, current: Option<PathBuf>) -> Option<PathBuf> {
    current
        .filter(|current| candidates.is_empty() || candidates.contains(current))
        .or(candidates.into_iter().next())
}

#[cfg(test)]
mod tests {
    use palisade_libvirt::DomainRef;

    use super::*;
    use crate::state::StateClaim;

    /// The output of `virsh dumpxml` in libvirt 9.0.
    const GUEST_XML: &str = include_str!("../../tests/answers/dumpxml.xml");

    fn guest_on_image(image: &str) -> GuestDefinition {
        GuestDefinition::parse(&GUEST_XML.replace("erp.qcow2", image)).unwrap()
    }

    #[test]
    fn safe_14_only_a_guest_that_is_off_and_has_the_saved_uuid_is_undefined() {
        let saved = guest_on_image("erp.qcow2");
        let uuid = saved.uuid.clone().unwrap();
        let state = GuestState { definition: saved.xml.clone(), ..GuestState::default() };
        let same_name_other_uuid =
            GuestDefinition::parse(&GUEST_XML.replace(&uuid, "00000000-0000-4000-8000-000000000001"))
                .unwrap();
        // `Some` means that the guest is undefined. The flag tells whether a copy of its definition is kept.
        for (persistent, running, expected) in [
            (Some(saved.clone()), None, Ok(Some(false))),
            (Some(guest_on_image("old.qcow2")), None, Ok(Some(true))),
            (Some(saved.clone()), Some(saved.clone()), Ok(None)),
            (None, Some(saved), Ok(None)),
            (Some(same_name_other_uuid), None, Err(())),
        ] {
            let domain = Domain { uuid: DomainRef::by_uuid(&uuid).unwrap(), persistent, running };
            let checked = SupersededDomain::check(&domain, &state).map_err(drop);
            assert_eq!(
                checked.map(|superseded| superseded.map(|superseded| superseded.differing_xml.is_some())),
                expected
            );
        }
    }

    #[test]
    fn edited_file_wins_unless_its_disk_has_become_a_backing_file() {
        let file = XmlFile { definition: guest_on_image("erp.qcow2"), sha256: "same".to_owned() };
        for (image, saved_sha256, is_claimed, is_on_snapshot, expected) in [
            ("erp.qcow2", "same", true, false, false),
            ("moved.qcow2", "same", true, false, true),
            ("moved.qcow2", "other", true, false, false),
            ("moved.qcow2", "other", false, false, true),
            ("erp.snapshot", "other", true, true, true),
        ] {
            let state = GuestState {
                xml_file_sha256: Some(saved_sha256.to_owned()),
                claim: if is_claimed { Some(StateClaim::default()) } else { None },
                ..GuestState::default()
            };
            assert_eq!(
                prefers_saved_definition(&state, &guest_on_image(image), &file, is_on_snapshot),
                expected,
                "{image} {saved_sha256}"
            );
        }
    }

    #[test]
    fn outdated_definition_is_replaced_after_a_migration() {
        for (persistent, running, claimed, expected) in [
            ("new", "new", Some("new"), None),
            ("old", "new", Some("new"), Some("new")),
            ("old", "newest", Some("new"), Some("newest")),
            // An administrator has configured other disks for the next boot.
            ("next", "new", Some("next"), None),
            ("next", "new", None, None),
        ] {
            let running = guest_on_image(running);
            let claimed = claimed.map(guest_on_image);
            for is_written_since_arrival in [false, true] {
                let chosen = replacement_definition(
                    &guest_on_image(persistent),
                    is_written_since_arrival,
                    &running,
                    claimed.as_ref(),
                );
                assert_eq!(chosen, expected.map(guest_on_image).as_ref(), "{persistent}");
            }
        }
    }

    #[test]
    fn extra_disk_is_kept_only_if_attached_since_the_arrival() {
        let disk =
            "<disk type='file' device='disk'><source file='/srv/more'/><target dev='vdz'/></disk></devices>";
        let running = guest_on_image("erp.qcow2");
        let with_extra_disk = GuestDefinition::parse(&GUEST_XML.replace("</devices>", disk)).unwrap();
        assert_eq!(replacement_definition(&with_extra_disk, true, &running, Some(&running)), None);
        assert_eq!(replacement_definition(&with_extra_disk, false, &running, Some(&running)), Some(&running));
    }

    #[test]
    fn state_stays_in_its_folder_while_a_disk_is_next_to_it() {
        for (candidates, current, expected) in [
            (&["/a", "/b"][..], None, Some("/a")),
            (&["/a", "/b"], Some("/b"), Some("/b")),
            (&["/a"], Some("/b"), Some("/a")),
            (&[], Some("/b"), Some("/b")),
            (&[], None, None),
        ] {
            let chosen = choose_state_folder(
                candidates.iter().map(PathBuf::from).collect(),
                current.map(PathBuf::from),
            );
            assert_eq!(chosen, expected.map(PathBuf::from));
        }
    }
}

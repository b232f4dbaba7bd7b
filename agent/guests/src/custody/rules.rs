//! Which of two definitions of a guest counts. Nothing here reads a file or asks libvirt.

use std::path::PathBuf;

use palisade_libvirt::definition::GuestDefinition;

use crate::libvirt::Domain;
use crate::state::GuestState;

/// SAFE-14: a guest that is off here, and whose definition, snapshots, UEFI variables and TPM the saved state has.
pub(crate) struct SupersededDomain<'a> {
    domain: &'a Domain,
    /// This host's definition, if the state has another one.
    pub(super) differing_xml: Option<&'a str>,
}

impl<'a> SupersededDomain<'a> {
    /// Another host has claimed `state`. `None`: the guest has a process here, or no definition.
    pub(super) fn check(domain: &'a Domain, state: &GuestState) -> Result<Option<Self>, String> {
        let (Some(lasting), None) = (&domain.persistent, &domain.running) else { return Ok(None) };
        if state.definition()?.uuid != lasting.uuid {
            return Err(format!(
                "this host has another guest named {}, with the UUID {}. Rename that one with `virsh domrename`",
                lasting.name, domain.uuid
            ));
        }
        Ok(Some(Self {
            domain,
            differing_xml: Some(lasting.xml.as_str()).filter(|xml| *xml != state.definition),
        }))
    }

    /// Removes the definition. Its saved memory goes too: it would damage disks that have changed since.
    pub(super) fn undefine(self) -> Result<(), String> {
        let options =
            ["undefine", "--managed-save", "--snapshots-metadata", "--checkpoints-metadata", "--keep-nvram"];
        // Before version 8.9, libvirt lacks this option, and removes the TPM. The saved state has it.
        let with_tpm = self.domain.run_virsh(&[&options[..], &["--keep-tpm"]].concat());
        Ok(with_tpm.or_else(|_| self.domain.run_virsh(&options)).map(drop)?)
    }
}

/// Whether a guest with `xml` starts from its saved definition, and not from its `file`, whose SHA-256 is `sum`. `is_on_snapshot`: a
/// disk of the file has become a backing file of the saved definition.
pub(super) fn prefers_saved_definition(
    state: &GuestState,
    saved: &GuestDefinition,
    (file, sum): (&GuestDefinition, &str),
    is_on_snapshot: bool,
) -> bool {
    let is_file_unchanged = state.xml_file_sha256.as_deref() == Some(sum) || state.claim.is_none();
    is_on_snapshot || (is_file_unchanged && !saved.differences(file).is_empty())
}

/// The definition for the next start of a guest that has arrived, if libvirt's `lasting` one is from its last stay here. A guest that is new
/// to Palisade may just wait for its next boot with other disks. So may one that was given a further disk since its arrival.
pub(super) fn replacement_definition<'a>(
    lasting: &GuestDefinition,
    is_written_since_arrival: bool,
    running: &'a GuestDefinition,
    claimed: Option<&'a GuestDefinition>,
) -> Option<&'a GuestDefinition> {
    if is_written_since_arrival && lasting.includes_disks_of(running) {
        return None;
    }
    let claimed =
        claimed.filter(|claimed| !lasting.has_same_disks(running) && !lasting.has_same_disks(claimed))?;
    Some(if claimed.has_same_disks(running) { claimed } else { running })
}

/// Of the `possible` folders for a state, the one that it gets. It stays in its `present` folder for as long as a disk lies beside it.
pub(super) fn choose_state_folder(possible: Vec<PathBuf>, present: Option<PathBuf>) -> Option<PathBuf> {
    present
        .filter(|present| possible.is_empty() || possible.contains(present))
        .or(possible.into_iter().next())
}

#[cfg(test)]
mod tests {
    use palisade_libvirt::DomainRef;

    use super::*;
    use crate::state::StateClaim;

    /// `virsh dumpxml` of libvirt 9.0.
    const DUMPED: &str = include_str!("../../tests/answers/dumpxml.xml");

    fn on(image: &str) -> GuestDefinition {
        GuestDefinition::parse(&DUMPED.replace("erp.qcow2", image)).unwrap()
    }

    #[test]
    fn safe_14_only_a_guest_that_is_off_and_has_the_saved_uuid_is_undefined() {
        let saved = on("erp.qcow2");
        let uuid = saved.uuid.clone().unwrap();
        let state = GuestState { definition: saved.xml.clone(), ..GuestState::default() };
        let namesake =
            GuestDefinition::parse(&DUMPED.replace(&uuid, "00000000-0000-4000-8000-000000000001")).unwrap();
        // Whether it is undefined, and if so, whether its definition is set aside.
        for (lasting, running, expected) in [
            (Some(saved.clone()), None, Ok(Some(false))),
            (Some(on("old.qcow2")), None, Ok(Some(true))),
            (Some(saved.clone()), Some(saved.clone()), Ok(None)),
            (None, Some(saved), Ok(None)),
            (Some(namesake), None, Err(())),
        ] {
            let domain = Domain { uuid: DomainRef::by_uuid(&uuid).unwrap(), persistent: lasting, running };
            let checked = SupersededDomain::check(&domain, &state).map_err(drop);
            assert_eq!(checked.map(|found| found.map(|one| one.differing_xml.is_some())), expected);
        }
    }

    #[test]
    fn an_edited_file_counts_unless_its_disk_is_a_backing_file_now() {
        let file = on("erp.qcow2");
        for (image, origin, is_claimed, is_on_snapshot, expected) in [
            ("erp.qcow2", "same", true, false, false),
            ("moved.qcow2", "same", true, false, true),
            ("moved.qcow2", "other", true, false, false),
            ("moved.qcow2", "other", false, false, true),
            ("erp.snapshot", "other", true, true, true),
        ] {
            let state = GuestState {
                xml_file_sha256: Some(origin.to_owned()),
                claim: is_claimed.then(StateClaim::default),
                ..GuestState::default()
            };
            assert_eq!(
                prefers_saved_definition(&state, &on(image), (&file, "same"), is_on_snapshot),
                expected,
                "{image} {origin}"
            );
        }
    }

    #[test]
    fn a_guest_that_returns_never_boots_from_the_disks_of_its_last_stay() {
        for (lasting, running, claimed, expected) in [
            ("new", "new", Some("new"), None),
            ("old", "new", Some("new"), Some("new")),
            ("old", "newest", Some("new"), Some("newest")),
            // An administrator has given it other disks for its next boot.
            ("next", "new", Some("next"), None),
            ("next", "new", None, None),
        ] {
            let (running, claimed) = (on(running), claimed.map(on));
            for is_new in [false, true] {
                let chosen = replacement_definition(&on(lasting), is_new, &running, claimed.as_ref());
                assert_eq!(chosen, expected.map(on).as_ref(), "{lasting}");
            }
        }
    }

    #[test]
    fn a_further_disk_stays_only_if_it_was_attached_since_the_arrival() {
        let disk =
            "<disk type='file' device='disk'><source file='/srv/more'/><target dev='vdz'/></disk></devices>";
        let (running, more) =
            (on("erp.qcow2"), GuestDefinition::parse(&DUMPED.replace("</devices>", disk)).unwrap());
        assert_eq!(replacement_definition(&more, true, &running, Some(&running)), None);
        assert_eq!(replacement_definition(&more, false, &running, Some(&running)), Some(&running));
    }

    #[test]
    fn a_state_moves_only_when_no_disk_is_left_beside_it() {
        for (possible, present, expected) in [
            (&["/a", "/b"][..], None, Some("/a")),
            (&["/a", "/b"], Some("/b"), Some("/b")),
            (&["/a"], Some("/b"), Some("/a")),
            (&[], Some("/b"), Some("/b")),
            (&[], None, None),
        ] {
            let chosen =
                choose_state_folder(possible.iter().map(PathBuf::from).collect(), present.map(PathBuf::from));
            assert_eq!(chosen, expected.map(PathBuf::from));
        }
    }
}

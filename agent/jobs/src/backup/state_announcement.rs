//! Announces the folder to which a restore has moved a guest's state, so that no host starts the guest from
//! its previous disks.

use palisade_client::Status;
use palisade_client::notes::NoteHead;
use palisade_core::guest::GuestStateLocation;
use palisade_guests::backup::state_note_name;
use serde::{Deserialize, Serialize};

use crate::agent;
use crate::notes::{self, NoteChange, NoteContent, RequiredHosts};

#[derive(Clone, Serialize, Deserialize)]
struct StateAnnouncement {
    folder: String,
}

impl NoteContent for StateAnnouncement {
    fn head(&self) -> NoteHead {
        NoteHead { summary: self.folder.clone(), ..NoteHead::default() }
    }
}

/// Announces `location` to all hosts. A failure is only a warning, because a restore has to work without an
/// agent.
pub(super) fn announce(location: &GuestStateLocation) {
    let change = |_, _: &Status| {
        let content = StateAnnouncement { folder: location.folder.clone() };
        Ok(NoteChange { overrides_absent_hosts: true, ..NoteChange::unjournaled(content) })
    };
    if let Err(error) = notes::update(&state_note_name(location), RequiredHosts::LocalOnly, change) {
        eprintln!(
            "warning: the other hosts cannot be told that the state of {} is now in {}: {}. Start the VM on this host first",
            location.domain,
            location.folder,
            String::from(error)
        );
    } else if let Ok(status) = agent::status() {
        warn_about_uninformed_hosts(&status, location);
    }
}

/// Names the hosts that may still look for the state in its previous folder. Such a host may have to start
/// the guest before it hears from any other.
fn warn_about_uninformed_hosts(status: &Status, location: &GuestStateLocation) {
    for host in status.hosts.iter().map(|host| &host.name).filter(|host| **host != status.host) {
        let is_informed = status.view.contains(host)
            && agent::status_at(host).is_ok_and(|peer_status| follows_announcement(&peer_status, location));
        if !is_informed {
            eprintln!(
                "warning: {host} is unreachable or runs a release before 0.6, and may start {} from its previous disks. Keep their storage unmounted on {host}, even after a reboot, until {host} is a member while the VM runs. If {host} gets heartbeats but cannot connect over TCP, it starts no VM at all",
                location.domain
            );
        }
    }
}

/// Whether the host that reports `status` has the announcement of `location`, and acts on it. Release 0.5
/// stores every note, but ignores this one.
fn follows_announcement(status: &Status, location: &GuestStateLocation) -> bool {
    let name = state_note_name(location);
    status.version.as_ref().is_some_and(|version| !version.starts_with("0.5."))
        && status.notes.iter().any(|head| head.name == name && head.summary == location.folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_host_with_the_latest_announcement_follows_it() {
        let location = GuestStateLocation {
            domain: "erp".to_owned(),
            folder: "/new".to_owned(),
            series_id: "own".to_owned(),
        };
        for (version, folder, expected) in
            [("0.6.0", "/new", true), ("0.6.0", "/lost", false), ("0.5.0", "/new", false)]
        {
            let head = NoteHead {
                name: state_note_name(&location),
                summary: folder.to_owned(),
                ..NoteHead::default()
            };
            let status = Status { version: Some(version.to_owned()), notes: vec![head], ..Status::default() };
            assert_eq!(follows_announcement(&status, &location), expected, "{version} {folder}");
        }
    }
}

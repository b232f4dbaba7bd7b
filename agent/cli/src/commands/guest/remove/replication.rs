//! The steps of `palisade guest remove` for a guest on DRBD.

use std::path::{Path, PathBuf};

use palisade_client::guests::GuestSpec;
use palisade_config::Cluster;

use crate::command::{CommandError, print};
use crate::guests::replicated::{self, ReplicatedGuest};
use crate::hosts::{HostConnections, PROGRAM_NAME};
use crate::remote_tasks;

/// A guest that goes back to image files.
pub(super) struct ReplicatedGuestRemoval<'a> {
    copied: ReplicatedGuest<'a>,
    /// The file for each disk.
    places: Vec<(String, PathBuf)>,
}

impl<'a> ReplicatedGuestRemoval<'a> {
    pub(super) fn read(
        hosts: &'a HostConnections,
        cluster: &Cluster,
        guest: &GuestSpec,
        folder: &Path,
    ) -> Result<Self, CommandError> {
        if !folder.is_absolute() || folder.starts_with("/dev") {
            return Err(CommandError::usage(format!(
                "--to {}: write the whole path of a directory",
                folder.display()
            )));
        }
        let copied = ReplicatedGuest::read(hosts, cluster, &guest.domain)?;
        let file = |disk: &str| folder.join(format!("{}-{disk}.qcow2", copied.layout.name));
        let files: Vec<_> =
            copied.layout.disks().iter().map(|volume| (volume.minor, file(&volume.disk))).collect();
        let places = hosts.ask(copied.host, &remote_tasks::places_of_disks(&guest.domain, &files))?;
        Ok(Self { copied, places })
    }

    pub(super) fn describe(&self) -> String {
        let files: Vec<String> = self.places.iter().map(|(_, file)| file.display().to_string()).collect();
        format!(
            "\nThe disks of {} move to {} on {}. Then the guest is RESTARTED once.",
            self.copied.layout.name,
            files.join(", "),
            self.copied.host.name
        )
    }

    /// An agent gives up copied data only while its workload is stopped.
    pub(super) fn move_off_volumes(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let ReplicatedGuest { host: on, layout, status, .. } = &self.copied;
        replicated::move_disks(hosts, on, layout.domain(), &self.places)?;
        let stop = [PROGRAM_NAME, "workload", "stop", &status.name, "--reason", super::AUDIT_REASON];
        hosts.run(on, &stop, &[])?;
        Ok(())
    }

    pub(super) fn start_guest(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        hosts.ask(self.copied.host, &remote_tasks::start_guest(self.copied.layout.domain()))
    }

    pub(super) fn retire_volumes(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let layout = &self.copied.layout;
        for side in &layout.hosts {
            if hosts.is_absent(&side.host) {
                let (host, name, paths) = (&side.host, &layout.name, layout.volume_paths(side).join(" "));
                print(&format!(
                    "If {host} comes back, run there: rm /etc/drbd.d/{name}.res; lvremove {paths}\n"
                ));
                continue;
            }
            hosts.ask(replicated::find_host(hosts, &side.host)?, &remote_tasks::retire_volumes(layout))?;
            print(&format!(
                "{} still has the old volumes. To delete them, run there: lvremove {}\n",
                side.host,
                layout.volume_paths(side).join(" ")
            ));
        }
        Ok(())
    }
}

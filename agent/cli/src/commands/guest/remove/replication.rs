//! The extra steps of `palisade guest remove` for a virtual machine (guest) whose disks are on DRBD.
//!
//! The DRBD volumes cannot be used without the cluster. The disks of the running guest are therefore moved to
//! image files, and the guest is restarted outside the cluster. The old volumes are left for the operator to
//! delete.

use std::path::{Path, PathBuf};

use palisade_client::guests::GuestSpec;
use palisade_config::Cluster;

use crate::command::{CommandError, print};
use crate::guests::replicated::{self, ReplicatedGuest};
use crate::hosts::{HostConnections, PROGRAM_NAME};
use crate::remote_tasks;

pub(super) struct ReplicatedGuestRemoval<'a> {
    guest: ReplicatedGuest<'a>,
    /// The name of each disk, with the image file to which it moves.
    destinations: Vec<(String, PathBuf)>,
}

impl<'a> ReplicatedGuestRemoval<'a> {
    /// Reads the guest's volumes, and chooses an image file in `folder` for each disk.
    pub(super) fn read(
        hosts: &'a HostConnections,
        cluster: &Cluster,
        guest: &GuestSpec,
        folder: &Path,
    ) -> Result<Self, CommandError> {
        if !folder.is_absolute() || folder.starts_with("/dev") {
            return Err(CommandError::usage(format!(
                "--to {}: use the absolute path of a directory",
                folder.display()
            )));
        }
        let replicated = ReplicatedGuest::read(hosts, cluster, &guest.domain)?;
        let image_path = |disk: &str| folder.join(format!("{}-{disk}.qcow2", replicated.layout.name));
        let files: Vec<_> =
            replicated.layout.disks().iter().map(|volume| (volume.minor, image_path(&volume.disk))).collect();
        let destinations =
            hosts.ask(replicated.host, &remote_tasks::places_of_disks(&guest.domain, &files))?;
        Ok(Self { guest: replicated, destinations })
    }

    pub(super) fn describe(&self) -> String {
        let files: Vec<String> =
            self.destinations.iter().map(|(_, file)| file.display().to_string()).collect();
        format!(
            "\nThe disks of {} move to {} on {}. Then the VM is RESTARTED once.",
            self.guest.layout.name,
            files.join(", "),
            self.guest.host.name
        )
    }

    /// Moves the disks to the image files, and stops the workload. An agent only accepts the removal of a
    /// workload with replicated data while that workload is stopped.
    pub(super) fn move_off_volumes(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let ReplicatedGuest { host, layout, status, .. } = &self.guest;
        replicated::move_disks(hosts, host, layout.domain(), &self.destinations)?;
        let stop_command = [PROGRAM_NAME, "workload", "stop", &status.name, "--reason", super::AUDIT_REASON];
        hosts.run(host, &stop_command, &[])?;
        Ok(())
    }

    pub(super) fn start_guest(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        hosts.ask(self.guest.host, &remote_tasks::start_guest(self.guest.layout.domain()))
    }

    /// Takes the DRBD resource out of service on both hosts, and tells the operator how to delete the
    /// volumes.
    pub(super) fn retire_volumes(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let layout = &self.guest.layout;
        for layout_host in &layout.hosts {
            if hosts.is_absent(&layout_host.host) {
                let host = &layout_host.host;
                let name = &layout.name;
                let paths = layout.volume_paths(layout_host).join(" ");
                print(&format!(
                    "If {host} comes back, run there: rm /etc/drbd.d/{name}.res; lvremove {paths}\n"
                ));
                continue;
            }
            hosts.ask(
                replicated::find_host(hosts, &layout_host.host)?,
                &remote_tasks::retire_volumes(layout),
            )?;
            print(&format!(
                "{} still has the old volumes. To delete them, run there: lvremove {}\n",
                layout_host.host,
                layout.volume_paths(layout_host).join(" ")
            ));
        }
        Ok(())
    }
}

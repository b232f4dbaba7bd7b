//! The steps of `palisade guest remove` for a guest on DRBD.

use std::path::{Path, PathBuf};

use palisade_client::guests::GuestSpec;
use palisade_core::config::Cluster;

use crate::command::{Failure, print};
use crate::guests::copied::{self, Copied};
use crate::hosts::{Hosts, PALISADE};
use crate::tasks;

/// A guest that goes back to image files.
pub(super) struct Leaving<'a> {
    copied: Copied<'a>,
    /// The file for each disk.
    places: Vec<(String, PathBuf)>,
}

impl<'a> Leaving<'a> {
    pub(super) fn read(
        hosts: &'a Hosts,
        cluster: &Cluster,
        guest: &GuestSpec,
        folder: &Path,
    ) -> Result<Self, Failure> {
        if !folder.is_absolute() || folder.starts_with("/dev") {
            return Err(Failure::usage(format!(
                "--to {}: write the whole path of a directory",
                folder.display()
            )));
        }
        let copied = Copied::read(hosts, cluster, &guest.domain)?;
        let file = |disk: &str| folder.join(format!("{}-{disk}.qcow2", copied.layout.name));
        let files: Vec<_> =
            copied.layout.disks().iter().map(|volume| (volume.minor, file(&volume.disk))).collect();
        let places = hosts.ask(copied.on, &tasks::places_of_disks(&guest.domain, &files))?;
        Ok(Self { copied, places })
    }

    pub(super) fn in_words(&self) -> String {
        let files: Vec<String> = self.places.iter().map(|(_, file)| file.display().to_string()).collect();
        format!(
            "\nThe disks of {} move to {} on {}. Then the guest is RESTARTED once.",
            self.copied.layout.name,
            files.join(", "),
            self.copied.on.name
        )
    }

    /// An agent gives up copied data only while its workload is stopped.
    pub(super) fn leave_volumes(&self, hosts: &Hosts) -> Result<(), Failure> {
        let Copied { on, layout, status, .. } = &self.copied;
        copied::move_disks(hosts, on, layout.domain(), &self.places)?;
        let stop = [PALISADE, "workload", "stop", &status.name, "--reason", super::REASON];
        hosts.run(on, &stop, &[])?;
        Ok(())
    }

    pub(super) fn start(&self, hosts: &Hosts) -> Result<(), Failure> {
        hosts.ask(self.copied.on, &tasks::start_guest(self.copied.layout.domain()))
    }

    pub(super) fn retire(&self, hosts: &Hosts) -> Result<(), Failure> {
        let layout = &self.copied.layout;
        for side in &layout.hosts {
            if hosts.is_absent(&side.host) {
                let (host, name, paths) = (&side.host, &layout.name, layout.volume_paths(side).join(" "));
                print(&format!(
                    "If {host} comes back, run there: rm /etc/drbd.d/{name}.res; lvremove {paths}\n"
                ));
                continue;
            }
            hosts.ask(copied::host(hosts, &side.host)?, &tasks::retire_volumes(layout))?;
            print(&format!(
                "{} still has the old volumes. To delete them, run there: lvremove {}\n",
                side.host,
                layout.volume_paths(side).join(" ")
            ));
        }
        Ok(())
    }
}

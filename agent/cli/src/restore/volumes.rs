//! Gives a copied guest empty volumes before its restore, if no host has a copy any more. A volume that a guest has used is never taken.

use std::path::Path;

use palisade_client::AGENT_SOCKET;
use palisade_client::status::ReplicaRole;
use palisade_config::Cluster;
use palisade_guests::disk_replication::{DrbdLayout, LayoutHost};
use palisade_jobs::backup::restore::PlannedRestore;

use crate::command::{CommandError, print};
use crate::guests::replicated;
use crate::hosts::{HostConnections, from_cluster};
use crate::{agent_socket, remote_tasks};

/// SAFE-14: the volumes of a resource, of which neither host has any data.
pub(super) struct LostVolumes {
    hosts: HostConnections,
    layout: DrbdLayout,
    /// What each host needs, for people.
    room: String,
}

impl LostVolumes {
    /// Changes nothing.
    pub(super) fn read(cluster: &Cluster, here: &str, resource: &str) -> Result<Self, CommandError> {
        let hosts = HostConnections::connect_available(from_cluster(cluster)?)?;
        let read = |host: &str| {
            hosts.ask(replicated::find_host(&hosts, host)?, &remote_tasks::volume_facts(resource, &None))
        };
        let layout = read(here)?.layout.ok_or_else(|| {
            CommandError::failed(format!(
                "no host has the volumes of {resource}, and /etc/drbd.d/{resource}.res is missing. Take that file from another host or from the backup of the cluster, or restore with --as DIR"
            ))
        })?;
        let [first, second] = layout.hosts.each_ref().map(|side| read(&side.host));
        let facts = [first?, second?];
        let room = replicated::check_free_space(&layout, facts.each_ref())?;
        for side in &layout.hosts {
            if !hosts.ask(
                replicated::find_host(&hosts, &side.host)?,
                &remote_tasks::are_volumes_unused(&layout, &side.volume_group),
            )? {
                return Err(CommandError::failed(format!(
                    "{} has volumes of {resource}, which may have newer data than the backup. To use them, run `palisade replica origin {resource}` there. To give them up, run `lvrename` there for each of {}",
                    side.host,
                    layout.volume_paths(side).join(" ")
                )));
            }
        }
        Ok(Self { hosts, layout, room })
    }

    pub(super) fn describe(&self) -> String {
        format!(
            "No host has a replica of {}, so its volumes are created again.\n{}",
            self.layout.name, self.room
        )
    }

    /// A backup may be from a time when the guest had other devices.
    pub(super) fn check(&self, restore: &PlannedRestore<'_>) -> Result<(), CommandError> {
        let DrbdLayout { name, volumes, .. } = &self.layout;
        let mut devices = restore.paths.iter().filter(|place| place.is_for_device);
        devices.find(|place| volumes.iter().all(|volume| volume.device() != place.live_path)).map_or(Ok(()), |place| {
            Err(CommandError::failed(format!(
                "the backup has {}, which is not a device in /etc/drbd.d/{name}.res. Choose a backup from the time of that file, or restore with --as DIR",
                place.live_path.display()
            )))
        })
    }

    /// Returns when DRBD has equal volumes on both hosts. The workload must be stopped.
    pub(super) fn recreate(&self, here: &str, workload: &str) -> Result<(), CommandError> {
        let Self { hosts, layout, .. } = self;
        print(&format!("making the volumes of {workload}\n"));
        for side in &layout.hosts {
            let host = replicated::find_host(hosts, &side.host)?;
            hosts.ask(host, &remote_tasks::replace_volumes(layout, &side.host))?;
            hosts.ask(host, &remote_tasks::reload(None))?;
        }
        // The programs that keep the copies attach the volumes, and would disturb a command that did so too.
        for LayoutHost { host, .. } in &layout.hosts {
            let what =
                format!("{host} does not use its new volumes. See `palisade replica list {workload}` there");
            replicated::wait_until(&what, || {
                // Other hosts cannot tell an empty copy from a missing one.
                let status = agent_socket::status_of_host(Path::new(AGENT_SOCKET), host)?;
                let copy = status
                    .workload_named(workload)
                    .and_then(|one| one.replication.as_ref()?.replica_on(host));
                Ok(copy.is_some_and(|copy| copy.state == ReplicaRole::Partial))
            })?;
        }
        replicated::create_volumes(hosts, replicated::find_host(hosts, here)?, layout)
    }
}

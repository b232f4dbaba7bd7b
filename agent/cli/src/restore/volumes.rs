//! Recreates the DRBD volumes of a replicated guest (VM) before a restore, if both hosts have lost them.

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

/// The volumes of a DRBD resource for which neither host has any data.
///
/// SAFE-14 (`agent/ARCHITECTURE.md`): only [`Self::read`] constructs this type, and it fails if a guest has
/// ever used one of the volumes. So recreating them cannot destroy data.
pub(super) struct LostVolumes {
    hosts: HostConnections,
    layout: DrbdLayout,
    /// The text that tells the operator how much space each host needs.
    space_summary: String,
}

impl LostVolumes {
    /// Checks that the volumes can be recreated, without changing anything.
    pub(super) fn read(cluster: &Cluster, local_host: &str, resource: &str) -> Result<Self, CommandError> {
        let hosts = HostConnections::connect_available(from_cluster(cluster)?)?;
        let read = |host: &str| {
            hosts.ask(replicated::find_host(&hosts, host)?, &remote_tasks::volume_facts(resource, &None))
        };
        let layout = read(local_host)?.layout.ok_or_else(|| {
            CommandError::failed(format!(
                "no host has the volumes of {resource}, and /etc/drbd.d/{resource}.res is missing. Copy that file from another host or from the cluster backup, or restore with --as DIR"
            ))
        })?;
        let [first, second] = layout.hosts.each_ref().map(|host_layout| read(&host_layout.host));
        let facts = [first?, second?];
        let space_summary = replicated::check_free_space(&layout, facts.each_ref())?;
        for host_layout in &layout.hosts {
            if !hosts.ask(
                replicated::find_host(&hosts, &host_layout.host)?,
                &remote_tasks::are_volumes_unused(&layout, &host_layout.volume_group),
            )? {
                return Err(CommandError::failed(format!(
                    "{} has volumes of {resource}, which may have newer data than the backup. To use them, run `palisade replica origin {resource}` there. To discard them, run `lvrename` there for each of {}",
                    host_layout.host,
                    layout.volume_paths(host_layout).join(" ")
                )));
            }
        }
        Ok(Self { hosts, layout, space_summary })
    }

    pub(super) fn describe(&self) -> String {
        format!(
            "No host has a replica of {}, so its volumes will be recreated.\n{}",
            self.layout.name, self.space_summary
        )
    }

    /// Fails if the backup has a device that the DRBD resource lacks, because the guest's disks have changed
    /// since.
    pub(super) fn check(&self, restore: &PlannedRestore<'_>) -> Result<(), CommandError> {
        let DrbdLayout { name, volumes, .. } = &self.layout;
        let mut devices = restore.paths.iter().filter(|path| path.is_for_device);
        let Some(unknown) =
            devices.find(|path| volumes.iter().all(|volume| volume.device() != path.live_path))
        else {
            return Ok(());
        };
        Err(CommandError::failed(format!(
            "the backup has {}, which is not a device in /etc/drbd.d/{name}.res. Choose a backup from the time of that file, or restore with --as DIR",
            unknown.live_path.display()
        )))
    }

    /// Creates empty volumes on both hosts, and waits until DRBD has connected them. The workload must be
    /// stopped.
    pub(super) fn recreate(&self, local_host: &str, workload: &str) -> Result<(), CommandError> {
        let Self { hosts, layout, .. } = self;
        print(&format!("creating the volumes of {workload}\n"));
        for host_layout in &layout.hosts {
            let host = replicated::find_host(hosts, &host_layout.host)?;
            hosts.ask(host, &remote_tasks::replace_volumes(layout, &host_layout.host))?;
            hosts.ask(host, &remote_tasks::reload(None))?;
        }
        // The helper process that manages the replica on each host attaches the new volumes. Wait for that,
        // so that this command does not race with it.
        for LayoutHost { host, .. } in &layout.hosts {
            let timeout_message =
                format!("{host} is not using its new volumes. Run `palisade replica list {workload}` there");
            replicated::wait_until(&timeout_message, || {
                // Ask the host itself, because the others cannot tell an empty replica from a missing one.
                let status = agent_socket::status_of_host(Path::new(AGENT_SOCKET), host)?;
                let replica = status
                    .workload_named(workload)
                    .and_then(|workload| workload.replication.as_ref()?.replica_on(host));
                Ok(replica.is_some_and(|replica| replica.state == ReplicaRole::Partial))
            })?;
        }
        replicated::create_volumes(hosts, replicated::find_host(hosts, local_host)?, layout)
    }
}

//! Recreates the DRBD replicas of guests (VMs) on a host whose disks were replaced. Meanwhile each guest
//! keeps running on its *peer*, the other host of its DRBD pair.

use std::path::Path;
use std::time::Instant;

use palisade_client::{AGENT_SOCKET, format_size};
use palisade_config::Cluster;
use palisade_guests::disk_replication::{DiskCopyProgress, DrbdLayout};
use palisade_os::wait;

use super::replicated::{self, POLL_INTERVAL, STEP_TIMEOUT};
use crate::command::{CommandError, print};
use crate::hosts::{HostConnections, TargetHost};
use crate::{agent_socket, remote_tasks};

/// The plan for rebuilding the replicas on one host.
pub(crate) struct ReplicaRebuild<'a> {
    hosts: &'a HostConnections,
    host: &'a TargetHost,
    /// An empty disk on which to create a new LVM volume group.
    disk: Option<&'a str>,
    guests: Vec<GuestReplica<'a>>,
}

/// A guest that should have a replica on the host that is being rebuilt.
struct GuestReplica<'a> {
    workload: String,
    peer: &'a TargetHost,
    /// The DRBD layout as the peer has it.
    layout: DrbdLayout,
    /// Whether the volumes are missing on the host that is being rebuilt.
    is_lost: bool,
}

impl<'a> ReplicaRebuild<'a> {
    /// Finds out which replicas `host` has lost, without changing anything.
    pub(crate) fn read(
        hosts: &'a HostConnections,
        cluster: &Cluster,
        host: &'a TargetHost,
        disk: Option<&'a str>,
    ) -> Result<Self, CommandError> {
        let host_id = cluster.host_named(&host.name).map(|host| host.id);
        let mut guests = Vec::new();
        for workload in
            cluster.workloads.iter().filter(|workload| host_id.is_some_and(|id| workload.hosts.contains(&id)))
        {
            let peer = workload
                .hosts
                .iter()
                .find(|peer| Some(**peer) != host_id)
                .and_then(|peer| cluster.host(*peer));
            let Some((resource, peer)) = replicated::drbd_resource(workload).zip(peer) else { continue };
            if hosts.is_absent(&peer.name) {
                print(&format!(
                    "note: the volumes of {} were not checked, because {} is unreachable\n",
                    workload.name, peer.name
                ));
                continue;
            }
            let peer = replicated::find_host(hosts, &peer.name)?;
            let task = remote_tasks::volume_facts(resource, &None);
            // An unreadable layout is only a warning, because a DRBD resource that an administrator has set
            // up by hand has no layout file either.
            let missing_file_error = || format!("{} has no file for that resource", peer.name);
            let read = hosts.ask(peer, &task).map_err(|failure| failure.message);
            let layout = match read.and_then(|facts| facts.layout.ok_or_else(missing_file_error)) {
                Ok(layout) => layout,
                Err(reason) => {
                    eprintln!(
                        "warning: the volumes of {} were not checked or created: {reason}",
                        workload.name
                    );
                    continue;
                }
            };
            let is_lost = layout.is_replica_lost_on(&host.name, &hosts.ask(host, &task)?, disk.is_some());
            guests.push(GuestReplica { workload: workload.name.clone(), peer, layout, is_lost });
        }
        let rebuild = Self { hosts, host, disk, guests };
        if disk.is_none() {
            rebuild.plan_layouts(None)?;
        }
        Ok(rebuild)
    }

    fn lost_replicas(&self) -> impl Iterator<Item = &GuestReplica<'a>> {
        self.guests.iter().filter(|guest| guest.is_lost)
    }

    /// Returns the new layout for each lost replica. Fails unless the host has room for all of them.
    fn plan_layouts(&self, group: Option<&str>) -> Result<Vec<DrbdLayout>, CommandError> {
        let name = &self.host.name;
        let mut planned = Vec::<DrbdLayout>::new();
        for GuestReplica { layout: old, .. } in self.lost_replicas() {
            let mut facts = self.hosts.ask(self.host, &remote_tasks::volume_facts(&old.name, &None))?;
            for earlier in &planned {
                earlier.reserve(name, &mut facts);
            }
            let new = old.with_new_disks(name, &facts, group).map_err(|reason| {
                CommandError::failed(format!("{reason}. Alternatively, specify an empty disk with --disk"))
            })?;
            for host_layout in new.hosts.iter().filter(|host_layout| host_layout.host == *name) {
                let (needed, free) = new.needed_and_free_bytes(host_layout, &facts)?;
                if needed > free {
                    let guest = &new.name;
                    let group = &host_layout.volume_group;
                    return Err(CommandError::failed(format!(
                        "{name} needs {} for {guest} in its volume group {group}, which has only {} free. Extend it with `vgextend`",
                        format_size(needed),
                        format_size(free)
                    )));
                }
            }
            planned.push(new);
        }
        Ok(planned)
    }

    /// Returns one line for each planned change, for the confirmation prompt.
    pub(crate) fn describe(&self) -> Vec<String> {
        let name = &self.host.name;
        let mut lines = Vec::new();
        if let Some(disk) = self.disk
            && self.lost_replicas().next().is_some()
        {
            lines.push(format!("{disk} on {name} will be used for an LVM volume group"));
        }
        for GuestReplica { workload, peer, layout, .. } in self.lost_replicas() {
            lines.push(format!(
                "{name} will get the volumes of {workload}, and copy up to {} from {}",
                format_size(total_bytes(layout)),
                peer.name
            ));
        }
        lines
    }

    /// Creates the missing volumes, and waits until all replicas are in sync.
    pub(crate) fn run(&self) -> Result<(), CommandError> {
        let Self { hosts, host, .. } = *self;
        let old_host_layout = self
            .lost_replicas()
            .flat_map(|guest| &guest.layout.hosts)
            .find(|host_layout| host_layout.host == host.name);
        let group = self
            .disk
            .zip(old_host_layout)
            .map(|(disk, old_host_layout)| {
                hosts.ask(host, &remote_tasks::group_on_disk(disk, &old_host_layout.volume_group))
            })
            .transpose()?;
        for (GuestReplica { workload: guest, peer, .. }, layout) in
            self.lost_replicas().zip(self.plan_layouts(group.as_deref())?)
        {
            print(&format!("creating the volumes of {guest} on {}\n", host.name));
            hosts.ask(peer, &remote_tasks::configure_volumes(&layout))?;
            hosts.ask(host, &remote_tasks::replace_volumes(&layout, &host.name))?;
        }
        if old_host_layout.is_some() {
            hosts.ask(host, &remote_tasks::reload(None))?;
        }
        self.guests.iter().try_for_each(|guest| self.await_sync(&guest.workload, guest.peer, &guest.layout))
    }

    /// Waits until a replica is in sync. Fails if the synchronisation makes no progress for [`STEP_TIMEOUT`].
    fn await_sync(&self, guest: &str, peer: &TargetHost, layout: &DrbdLayout) -> Result<(), CommandError> {
        let name = &self.host.name;
        let total = total_bytes(layout);
        let mut min_lag_bytes = u64::MAX;
        let mut last_progress_at = Instant::now();
        loop {
            let status = agent_socket::status_of_host(Path::new(AGENT_SOCKET), &peer.name)?;
            let Some(workload) = status.workload_named(guest).filter(|workload| workload.should_run()) else {
                print(&format!("{guest} is stopped. Its replica on {name} will be synced when it starts\n"));
                return Ok(());
            };
            let is_in_sync = replicated::is_in_sync(workload);
            let lag_bytes = workload
                .replication
                .as_ref()
                .and_then(|replication| replication.replica_on(name)?.behind_bytes)
                .unwrap_or(total);
            replicated::show_progress_bar(
                format!("syncing the replica of {guest}"),
                DiskCopyProgress {
                    copied_bytes: total.saturating_sub(lag_bytes),
                    total_bytes: total,
                    has_switched_disks: is_in_sync,
                },
            );
            if is_in_sync {
                print(&format!("{name} has an in-sync replica of {guest}\n"));
                return Ok(());
            }
            if lag_bytes < min_lag_bytes {
                min_lag_bytes = lag_bytes;
                last_progress_at = Instant::now();
            } else if last_progress_at.elapsed() > STEP_TIMEOUT {
                return Err(CommandError::failed(format!(
                    "the replica of {guest} on {name} is not making progress. To see the cause, run `palisade replica list {guest}`"
                )));
            }
            wait::pause(POLL_INTERVAL);
        }
    }
}

fn total_bytes(layout: &DrbdLayout) -> u64 {
    layout.volumes.iter().map(|volume| volume.bytes).sum()
}

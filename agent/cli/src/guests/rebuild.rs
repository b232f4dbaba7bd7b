//! Gives a host the copies of guests' disks again that it has lost with its own disks. The guests go on running on their other hosts.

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

pub(crate) struct ReplicaRebuild<'a> {
    hosts: &'a HostConnections,
    host: &'a TargetHost,
    /// An empty disk for a new volume group.
    disk: Option<&'a str>,
    /// Each copied guest of the host: its workload, its other host, the layout there, and whether this host has lost its volumes.
    guests: Vec<(String, &'a TargetHost, DrbdLayout, bool)>,
}

impl<'a> ReplicaRebuild<'a> {
    /// Changes nothing.
    pub(crate) fn read(
        hosts: &'a HostConnections,
        cluster: &Cluster,
        host: &'a TargetHost,
        disk: Option<&'a str>,
    ) -> Result<Self, CommandError> {
        let (id, mut guests) = (cluster.host_named(&host.name).map(|host| host.id), Vec::new());
        for workload in
            cluster.workloads.iter().filter(|workload| id.is_some_and(|id| workload.hosts.contains(&id)))
        {
            let other = workload
                .hosts
                .iter()
                .find(|other| Some(**other) != id)
                .and_then(|other| cluster.host(*other));
            let Some((resource, other)) = replicated::drbd_resource(workload).zip(other) else { continue };
            if hosts.is_absent(&other.name) {
                print(&format!(
                    "note: the volumes of {} are not checked, because {} is away\n",
                    workload.name, other.name
                ));
                continue;
            }
            let (other, ask) =
                (replicated::find_host(hosts, &other.name)?, remote_tasks::volume_facts(resource, &None));
            // The reading also fails for a resource that an administrator has made.
            let no_file = || format!("{} has no file for that resource", other.name);
            let read = hosts.ask(other, &ask).map_err(|failure| failure.message);
            let layout = match read.and_then(|facts| facts.layout.ok_or_else(no_file)) {
                Ok(layout) => layout,
                Err(why) => {
                    eprintln!("warning: the volumes of {} are not checked or made: {why}", workload.name);
                    continue;
                }
            };
            let is_lost = layout.is_replica_lost_on(&host.name, &hosts.ask(host, &ask)?, disk.is_some());
            guests.push((workload.name.clone(), other, layout, is_lost));
        }
        let refill = Self { hosts, host, disk, guests };
        if disk.is_none() {
            refill.layouts(None)?;
        }
        Ok(refill)
    }

    fn lost(&self) -> impl Iterator<Item = (&String, &'a TargetHost, &DrbdLayout)> {
        self.guests
            .iter()
            .filter(|(.., is_lost)| *is_lost)
            .map(|(name, other, layout, _)| (name, *other, layout))
    }

    /// The new layout of each lost guest, if the host has room for all of them.
    fn layouts(&self, group: Option<&str>) -> Result<Vec<DrbdLayout>, CommandError> {
        let (name, mut all) = (&self.host.name, Vec::<DrbdLayout>::new());
        for (_, _, old) in self.lost() {
            let mut facts = self.hosts.ask(self.host, &remote_tasks::volume_facts(&old.name, &None))?;
            all.iter().for_each(|earlier| earlier.reserve(name, &mut facts));
            let new = old
                .with_new_disks(name, &facts, group)
                .map_err(|why| CommandError::failed(format!("{why}. Or name an empty disk with --disk")))?;
            for side in new.hosts.iter().filter(|side| side.host == *name) {
                let (needed, free) = new.needed_and_free_bytes(side, &facts)?;
                if needed > free {
                    let (guest, group) = (&new.name, &side.volume_group);
                    return Err(CommandError::failed(format!(
                        "{name} needs {} for {guest} in its volume group {group}, which has only {} left. Enlarge it with `vgextend`",
                        format_size(needed),
                        format_size(free)
                    )));
                }
            }
            all.push(new);
        }
        Ok(all)
    }

    /// What the operator agrees to.
    pub(crate) fn describe(&self) -> Vec<String> {
        let name = &self.host.name;
        let disk = self
            .disk
            .filter(|_| self.lost().next().is_some())
            .map(|disk| format!("{disk} on {name} gets a volume group of LVM"));
        let guests = self.lost().map(|(guest, other, layout)| {
            format!(
                "{name} gets the volumes of {guest}, and up to {} from {}",
                format_size(bytes(layout)),
                other.name
            )
        });
        disk.into_iter().chain(guests).collect()
    }

    /// Makes the volumes, and returns when they have all data.
    pub(crate) fn run(&self) -> Result<(), CommandError> {
        let (hosts, host) = (self.hosts, self.host);
        let before = self.lost().flat_map(|(.., layout)| &layout.hosts).find(|side| side.host == host.name);
        let group = self
            .disk
            .zip(before)
            .map(|(disk, before)| hosts.ask(host, &remote_tasks::group_on_disk(disk, &before.volume_group)))
            .transpose()?;
        for ((guest, other, _), layout) in self.lost().zip(self.layouts(group.as_deref())?) {
            print(&format!("making the volumes of {guest} on {}\n", host.name));
            hosts.ask(other, &remote_tasks::configure_volumes(&layout))?;
            hosts.ask(host, &remote_tasks::replace_volumes(&layout, &host.name))?;
        }
        if before.is_some() {
            hosts.ask(host, &remote_tasks::reload(None))?;
        }
        self.guests.iter().try_for_each(|(guest, other, layout, _)| self.await_copy(guest, other, layout))
    }

    /// It waits for as long as the copy makes progress.
    fn await_copy(&self, guest: &str, other: &TargetHost, layout: &DrbdLayout) -> Result<(), CommandError> {
        let (name, total, mut least, mut since) = (&self.host.name, bytes(layout), u64::MAX, Instant::now());
        loop {
            let status = agent_socket::status_of_host(Path::new(AGENT_SOCKET), &other.name)?;
            let Some(workload) = status.workload_named(guest).filter(|workload| workload.should_run()) else {
                print(&format!("{guest} is stopped. Its replica on {name} is filled when it starts\n"));
                return Ok(());
            };
            let has_ended = replicated::is_in_sync(workload);
            let behind = workload
                .replication
                .as_ref()
                .and_then(|copies| copies.replica_on(name)?.behind_bytes)
                .unwrap_or(total);
            replicated::show_progress_bar(
                format!("filling the replica of {guest}"),
                DiskCopyProgress {
                    copied_bytes: total.saturating_sub(behind),
                    total_bytes: total,
                    has_switched_disks: has_ended,
                },
            );
            if has_ended {
                print(&format!("{name} has an in-sync replica of {guest}\n"));
                return Ok(());
            }
            if behind < least {
                (least, since) = (behind, Instant::now());
            } else if since.elapsed() > STEP_TIMEOUT {
                return Err(CommandError::failed(format!(
                    "the replica of {guest} on {name} makes no progress. To see the cause, run `palisade replica list {guest}`"
                )));
            }
            wait::pause(POLL_INTERVAL);
        }
    }
}

fn bytes(layout: &DrbdLayout) -> u64 {
    layout.volumes.iter().map(|volume| volume.bytes).sum()
}

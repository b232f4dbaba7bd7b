//! Helpers for the commands that manage guests (VMs) whose disks are replicated between two hosts with DRBD.

use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_client::guests::is_drbd_volume;
use palisade_client::status::WorkloadStatus;
use palisade_client::{AGENT_SOCKET, format_size, jobs};
use palisade_config::{Cluster, PartKind, Workload};
use palisade_guests::disk_replication::{DiskCopyProgress, DrbdLayout, GuestFacts, HostStorageFacts};
use palisade_os::wait::{self, PollResult, WaitError};

use crate::command::{CommandError, print};
use crate::hosts::{HostConnections, TargetHost};
use crate::{agent_socket, backups, remote_tasks, terminal};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a command waits for the hosts or the agents to complete one step.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn find_host<'a>(hosts: &'a HostConnections, name: &str) -> Result<&'a TargetHost, CommandError> {
    hosts.require_host(name)?;
    hosts
        .all()
        .iter()
        .find(|host| host.name == name)
        .ok_or_else(|| CommandError::failed(format!("cluster.toml has no host {name}")))
}

/// Returns the DRBD resource of a workload that `palisade guest add --copy` has set up. Such a workload is
/// recognised by a guest whose state is stored on a DRBD volume.
pub(crate) fn drbd_resource(workload: &Workload) -> Option<&str> {
    workload.guests().find(|guest| guest.state_path.as_deref().is_some_and(is_drbd_volume))?;
    workload.parts.iter().find_map(|part| {
        if let PartKind::Drbd(drbd) = &part.kind { Some(drbd.resource.as_str()) } else { None }
    })
}

/// Updates the progress bar on a terminal, or erases it once the copy has finished.
pub(crate) fn show_progress_bar(step: String, progress: DiskCopyProgress) {
    let Some((columns, _)) = terminal::size() else { return };
    let DiskCopyProgress { copied_bytes, total_bytes, has_switched_disks } = progress;
    let progress = jobs::JobProgress { step, done_bytes: copied_bytes, total_bytes, unchanged_ms: None };
    let bar = if has_switched_disks { String::new() } else { backups::format_progress_bar(&progress) };
    print(&format!("\r\x1b[K{}", terminal::truncate(&bar, columns)));
}

/// Polls `is_done` until it returns true or fails. Fails with `timeout_message` after [`STEP_TIMEOUT`].
pub(crate) fn wait_until(
    timeout_message: &str,
    mut is_done: impl FnMut() -> Result<bool, CommandError>,
) -> Result<(), CommandError> {
    let read = || match is_done() {
        Ok(true) => PollResult::Done(()),
        Ok(false) => PollResult::Pending(format!("{timeout_message}. Then run the command again")),
        Err(failure) => PollResult::Failed(failure.message),
    };
    wait::until(STEP_TIMEOUT, POLL_INTERVAL, read)
        .map_err(|(WaitError::Failed(reason) | WaitError::TimedOut(reason))| CommandError::failed(reason))
}

pub(crate) fn workload_status(workload: &str) -> Result<Option<WorkloadStatus>, CommandError> {
    Ok(agent_socket::status(Path::new(AGENT_SOCKET))?.workload_named(workload).cloned())
}

/// Whether both replicas are in sync.
pub(crate) fn is_in_sync(workload: &WorkloadStatus) -> bool {
    workload.replication.as_ref().is_some_and(|replication| {
        replication.replicas.iter().filter(|replica| replica.is_in_sync).count() == 2
    })
}

/// Returns a line for each host with the space that `layout` needs there. Fails if a host has too little.
pub(crate) fn check_free_space(layout: &DrbdLayout, facts: [&HostStorageFacts; 2]) -> Result<String, String> {
    let mut summary = String::new();
    for (host_layout, facts) in layout.hosts.iter().zip(facts) {
        let (needed, free) = layout.needed_and_free_bytes(host_layout, facts)?;
        let host = &host_layout.host;
        let group = &host_layout.volume_group;
        if needed > free {
            return Err(format!(
                "{host} needs {} in its volume group {group}, which has only {} free. Extend it with `vgextend`",
                format_size(needed),
                format_size(free)
            ));
        }
        summary += &format!(
            "{host} needs {} in its volume group {group}, which has {} free.\n",
            format_size(needed),
            format_size(free)
        );
    }
    Ok(summary)
}

/// Creates the volumes on both hosts, waits until DRBD has connected them, and then writes DRBD's
/// configuration file.
pub(crate) fn create_volumes(
    hosts: &HostConnections,
    active_host: &TargetHost,
    layout: &DrbdLayout,
) -> Result<(), CommandError> {
    for host_layout in &layout.hosts {
        hosts.ask(
            find_host(hosts, &host_layout.host)?,
            &remote_tasks::make_volumes(layout, &host_layout.host),
        )?;
    }
    let timeout_message = format!(
        "DRBD does not have all volumes on both hosts. Open TCP port {} between them, and check `cat /proc/drbd`",
        layout.port
    );
    wait_until(&timeout_message, || hosts.ask(active_host, &remote_tasks::connect_volumes(layout)))?;
    configure_volumes(hosts, layout)
}

pub(crate) fn configure_volumes(hosts: &HostConnections, layout: &DrbdLayout) -> Result<(), CommandError> {
    layout.hosts.iter().try_for_each(|host_layout| {
        hosts.ask(find_host(hosts, &host_layout.host)?, &remote_tasks::configure_volumes(layout))
    })
}

/// Copies the disks of a running guest to `destinations` and switches the guest over to them, with a progress
/// bar. Each destination pairs a disk's name with its new path.
pub(crate) fn move_disks(
    hosts: &HostConnections,
    active_host: &TargetHost,
    name: &str,
    destinations: &[(String, PathBuf)],
) -> Result<(), CommandError> {
    let mut is_first_call = true;
    loop {
        let task = remote_tasks::copy_disks(name, destinations, &std::mem::take(&mut is_first_call));
        let progress = hosts.ask(active_host, &task)?;
        show_progress_bar(format!("copying the disks of {name}"), progress);
        if progress.has_switched_disks {
            return Ok(());
        }
        wait::pause(POLL_INTERVAL);
    }
}

/// A guest that `palisade guest add --copy` has added.
pub(crate) struct ReplicatedGuest<'a> {
    /// The host that runs the guest, or that ran it last.
    pub(crate) host: &'a TargetHost,
    pub(crate) status: WorkloadStatus,
    /// The more recent of the two hosts' DRBD layouts. The layouts differ if an earlier command was
    /// interrupted.
    pub(crate) layout: DrbdLayout,
    /// The storage of each host, in the order of `layout.hosts`.
    facts: [HostStorageFacts; 2],
}

impl<'a> ReplicatedGuest<'a> {
    pub(crate) fn read(
        hosts: &'a HostConnections,
        cluster: &Cluster,
        name: &str,
    ) -> Result<Self, CommandError> {
        let guest = super::find_guest(cluster, name)?;
        let not_replicated = || {
            CommandError::failed(format!("VM {name} was not added with --copy. Change its disks with virsh"))
        };
        let status = workload_status(&guest.workload)?.ok_or_else(not_replicated)?;
        let last_primary = status.replication.as_ref().ok_or_else(not_replicated)?.last_primary.as_ref();
        let active_host = find_host(
            hosts,
            status.running_host().or(last_primary.map(String::as_str)).ok_or_else(not_replicated)?,
        )?;
        let workload = cluster.workload_named(&guest.workload).ok_or_else(not_replicated)?;
        let resource = drbd_resource(workload);
        let read =
            |host| hosts.ask(host, &remote_tasks::volume_facts(resource.ok_or_else(not_replicated)?, &None));
        let active_host_layout = read(active_host)?.layout.ok_or_else(not_replicated)?;
        let [first, second] = active_host_layout.hosts.each_ref().map(|host_layout| {
            if hosts.is_absent(&host_layout.host) {
                Ok(HostStorageFacts::default())
            } else {
                read(find_host(hosts, &host_layout.host)?)
            }
        });
        let facts = [first?, second?];
        // Ranks layouts by how far the addition of a disk has got. That operation first adds the volume to
        // the layout, then zeroes it, and finally attaches it to the guest.
        let progress = |layout: &&DrbdLayout| {
            let total_bytes: u64 = layout.volumes.iter().map(|volume| volume.bytes).sum();
            (total_bytes, layout.unattached_disk.is_none(), layout.zeroed_bytes)
        };
        let layout = facts
            .iter()
            .filter_map(|facts| facts.layout.as_ref())
            .max_by_key(progress)
            .cloned()
            .unwrap_or(active_host_layout);
        Ok(Self { host: active_host, status, layout, facts })
    }

    pub(crate) fn facts(&self) -> [&HostStorageFacts; 2] {
        self.facts.each_ref()
    }

    /// Returns the guest's facts. Fails unless it is running with both replicas in sync, which a change to
    /// its disks requires.
    pub(crate) fn require_running(&self, hosts: &HostConnections) -> Result<GuestFacts, CommandError> {
        let name = &self.status.name;
        if self.status.running_host().is_none() || !is_in_sync(&self.status) {
            return Err(CommandError::failed(format!(
                "the VM must be running, and both replicas must be in sync. Run `palisade replica list {name}`"
            )));
        }
        hosts.ask(self.host, &remote_tasks::guest_facts(self.layout.domain()))
    }

    /// Prints the space that the changed layout needs, calls `confirm`, and then creates and attaches `disk`.
    /// Returns the disk's name in the guest.
    pub(crate) fn attach_disk_after_confirmation(
        &mut self,
        hosts: &HostConnections,
        disk: &str,
        confirm: impl FnOnce() -> Result<(), CommandError>,
    ) -> Result<String, CommandError> {
        print(&check_free_space(&self.layout, self.facts())?);
        confirm()?;
        create_volumes(hosts, self.host, &self.layout)?;
        hosts.ask(self.host, &remote_tasks::zero_new_blocks(&self.layout, disk))?;
        if self.layout.unattached_disk.as_deref() == Some(disk) {
            // SAFE-14 (`agent/ARCHITECTURE.md`): record how much was zeroed before the guest gets the disk.
            // If this command is interrupted, the next run must not zero data that the guest has written
            // since.
            let volume = self.layout.volumes.iter().find(|volume| volume.disk == disk);
            self.layout.zeroed_bytes = volume.map(|volume| volume.bytes);
            configure_volumes(hosts, &self.layout)?;
        }
        hosts.ask(self.host, &remote_tasks::offer_disk(&self.layout, disk))
    }
}

/// Parses a size with a binary unit, such as `40G`, as LVM and QEMU do.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let upper = text.to_ascii_uppercase();
    let (number, unit) =
        upper.split_at(upper.find(|character: char| !character.is_ascii_digit()).unwrap_or(upper.len()));
    let shift = [("M", 20), ("G", 30), ("T", 40)]
        .into_iter()
        .find(|(name, _)| matches!(unit.strip_prefix(name), Some("" | "IB")));
    let bytes =
        number.parse::<u64>().ok().zip(shift).and_then(|(number, (_, shift))| number.checked_mul(1 << shift));
    // DRBD 8.4 supports at most 1 PiB.
    bytes
        .filter(|bytes| (1..1 << 50).contains(bytes))
        .ok_or_else(|| "write a whole number with M, G or T, such as 40G, and less than 1024T".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_require_a_binary_unit() {
        assert_eq!(["40G", "512m", "2TiB"].map(parse_size), [Ok(40 << 30), Ok(512 << 20), Ok(2 << 40)]);
        for invalid in ["40", "G", "0G", "1.5G", "+5G", "40GB", "1024T", "99999999999999T", "4ä"] {
            assert!(parse_size(invalid).is_err(), "{invalid}");
        }
    }
}

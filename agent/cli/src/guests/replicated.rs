//! What the commands for guests on DRBD have in common.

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
/// For so long a command waits until the hosts or the agents have done their part of a step.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn find_host<'a>(hosts: &'a HostConnections, name: &str) -> Result<&'a TargetHost, CommandError> {
    hosts.require_host(name)?;
    hosts
        .all()
        .iter()
        .find(|host| host.name == name)
        .ok_or_else(|| CommandError::failed(format!("cluster.toml has no host {name}")))
}

/// The DRBD resource of a workload whose guest has its state there, as `palisade guest add --copy` sets it up.
pub(crate) fn drbd_resource(workload: &Workload) -> Option<&str> {
    workload.guests().find(|guest| guest.state_path.as_deref().is_some_and(is_drbd_volume))?;
    workload.parts.iter().find_map(|part| {
        if let PartKind::Drbd(drbd) = &part.kind { Some(drbd.resource.as_str()) } else { None }
    })
}

/// Shows how far a step is, or removes the bar.
pub(crate) fn show_progress_bar(
    step: String,
    DiskCopyProgress { copied_bytes: done, total_bytes: total, has_switched_disks: has_ended }: DiskCopyProgress,
) {
    if let Some((columns, _)) = terminal::size() {
        let progress = jobs::JobProgress { step, done_bytes: done, total_bytes: total, unchanged_ms: None };
        let bar = if has_ended { String::new() } else { backups::format_progress_bar(&progress) };
        print(&format!("\r\x1b[K{}", terminal::truncate(&bar, columns)));
    }
}

/// Waits until `is_done` says so. `what` is the failure otherwise.
pub(crate) fn wait_until(
    what: &str,
    mut is_done: impl FnMut() -> Result<bool, CommandError>,
) -> Result<(), CommandError> {
    let read = || match is_done() {
        Ok(true) => PollResult::Done(()),
        Ok(false) => PollResult::Pending(format!("{what}. Then run the command again")),
        Err(failure) => PollResult::Failed(failure.message),
    };
    wait::until(STEP_TIMEOUT, POLL_INTERVAL, read)
        .map_err(|(WaitError::Failed(why) | WaitError::TimedOut(why))| CommandError::failed(why))
}

pub(crate) fn workload_status(workload: &str) -> Result<Option<WorkloadStatus>, CommandError> {
    Ok(agent_socket::status(Path::new(AGENT_SOCKET))?.workload_named(workload).cloned())
}

/// Whether both hosts have all data.
pub(crate) fn is_in_sync(workload: &WorkloadStatus) -> bool {
    workload
        .replication
        .as_ref()
        .is_some_and(|copies| copies.replicas.iter().filter(|copy| copy.is_in_sync).count() == 2)
}

/// A line for each host about the room that the layout needs there, or the host that lacks it.
pub(crate) fn check_free_space(layout: &DrbdLayout, facts: [&HostStorageFacts; 2]) -> Result<String, String> {
    let line = |(side, facts)| {
        let (needed, free) = layout.needed_and_free_bytes(side, facts)?;
        let (host, group, bytes) = (&side.host, &side.volume_group, (format_size(needed), format_size(free)));
        match needed <= free {
            true => Ok(format!(
                "{host} needs {} in its volume group {group}, which has {} free.\n",
                bytes.0, bytes.1
            )),
            false => Err(format!(
                "{host} needs {} in its volume group {group}, which has only {} free. Enlarge it with `vgextend`",
                bytes.0, bytes.1
            )),
        }
    };
    layout.hosts.iter().zip(facts).map(line).collect()
}

/// Makes the volumes on both hosts, waits until DRBD keeps them, and writes the resource into its configuration.
pub(crate) fn create_volumes(
    hosts: &HostConnections,
    on: &TargetHost,
    layout: &DrbdLayout,
) -> Result<(), CommandError> {
    for side in &layout.hosts {
        hosts.ask(find_host(hosts, &side.host)?, &remote_tasks::make_volumes(layout, &side.host))?;
    }
    let what = format!(
        "DRBD does not have all volumes on both hosts. Open TCP port {} between them, and see `cat /proc/drbd`",
        layout.port
    );
    wait_until(&what, || hosts.ask(on, &remote_tasks::connect_volumes(layout)))?;
    configure_volumes(hosts, layout)
}

pub(crate) fn configure_volumes(hosts: &HostConnections, layout: &DrbdLayout) -> Result<(), CommandError> {
    layout.hosts.iter().try_for_each(|side| {
        hosts.ask(find_host(hosts, &side.host)?, &remote_tasks::configure_volumes(layout))
    })
}

/// Moves the disks of a running guest to these places, with a bar.
pub(crate) fn move_disks(
    hosts: &HostConnections,
    on: &TargetHost,
    name: &str,
    places: &[(String, PathBuf)],
) -> Result<(), CommandError> {
    let mut begins = true;
    loop {
        let task = remote_tasks::copy_disks(name, places, &std::mem::take(&mut begins));
        let progress = hosts.ask(on, &task)?;
        show_progress_bar(format!("copying the disks of {name}"), progress);
        if progress.has_switched_disks {
            return Ok(());
        }
        wait::pause(POLL_INTERVAL);
    }
}

/// A guest that `palisade guest add --copy` has added.
pub(crate) struct ReplicatedGuest<'a> {
    /// The host that runs it, or has run it last.
    pub(crate) host: &'a TargetHost,
    pub(crate) status: WorkloadStatus,
    /// Of both hosts, the one with the most volumes and bytes: a command may have been interrupted.
    pub(crate) layout: DrbdLayout,
    /// In the order of the layout's hosts.
    facts: [HostStorageFacts; 2],
}

impl<'a> ReplicatedGuest<'a> {
    pub(crate) fn read(
        hosts: &'a HostConnections,
        cluster: &Cluster,
        name: &str,
    ) -> Result<Self, CommandError> {
        let guest = super::find_guest(cluster, name)?;
        let not_ours = || {
            CommandError::failed(format!(
                "guest {name} was not added with --copy. Change its disks with virsh"
            ))
        };
        let status = workload_status(&guest.workload)?.ok_or_else(not_ours)?;
        let last = status.replication.as_ref().ok_or_else(not_ours)?.last_primary.as_ref();
        let on = find_host(hosts, status.running_host().or(last.map(String::as_str)).ok_or_else(not_ours)?)?;
        let workload = cluster.workload_named(&guest.workload).ok_or_else(not_ours)?;
        let resource = drbd_resource(workload);
        let read = |host| hosts.ask(host, &remote_tasks::volume_facts(resource.ok_or_else(not_ours)?, &None));
        let known = read(on)?.layout.ok_or_else(not_ours)?;
        let [first, second] = known.hosts.each_ref().map(|side| match hosts.is_absent(&side.host) {
            true => Ok(HostStorageFacts::default()),
            false => read(find_host(hosts, &side.host)?),
        });
        let facts = [first?, second?];
        let bytes = |layout: &&DrbdLayout| {
            // A disk that the guest has got no longer counts as unused.
            let all: u64 = layout.volumes.iter().map(|volume| volume.bytes).sum();
            (all, layout.unattached_disk.is_none(), layout.zeroed_bytes)
        };
        let layout = facts
            .iter()
            .filter_map(|facts| facts.layout.as_ref())
            .max_by_key(bytes)
            .cloned()
            .unwrap_or(known);
        Ok(Self { host: on, status, layout, facts })
    }

    pub(crate) fn facts(&self) -> [&HostStorageFacts; 2] {
        self.facts.each_ref()
    }

    /// The guest, if its disks can be changed now.
    pub(crate) fn require_running(&self, hosts: &HostConnections) -> Result<GuestFacts, CommandError> {
        let name = &self.status.name;
        if self.status.running_host().is_none() || !is_in_sync(&self.status) {
            return Err(CommandError::failed(format!(
                "the guest must run, and both hosts must be in sync. See `palisade replica list {name}`"
            )));
        }
        hosts.ask(self.host, &remote_tasks::guest_facts(self.layout.domain()))
    }

    /// Says how much room the changed layout needs, lets the operator `agree`, and gives the guest this disk of it. Returns the
    /// disk's name in the guest.
    pub(crate) fn attach_disk_after_confirmation(
        &mut self,
        hosts: &HostConnections,
        disk: &str,
        agree: impl FnOnce() -> Result<(), CommandError>,
    ) -> Result<String, CommandError> {
        print(&check_free_space(&self.layout, self.facts())?);
        agree()?;
        create_volumes(hosts, self.host, &self.layout)?;
        hosts.ask(self.host, &remote_tasks::zero_new_blocks(&self.layout, disk))?;
        if self.layout.unattached_disk.as_deref() == Some(disk) {
            // SAFE-14: if the command is interrupted, the next one must not zero what the guest has written meanwhile.
            let volume = self.layout.volumes.iter().find(|volume| volume.disk == disk);
            self.layout.zeroed_bytes = volume.map(|volume| volume.bytes);
            configure_volumes(hosts, &self.layout)?;
        }
        hosts.ask(self.host, &remote_tasks::offer_disk(&self.layout, disk))
    }
}

/// A size as LVM and QEMU read it, such as `40G`.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let upper = text.to_ascii_uppercase();
    let (number, unit) =
        upper.split_at(upper.find(|digit: char| !digit.is_ascii_digit()).unwrap_or(upper.len()));
    let shift = [("M", 20), ("G", 30), ("T", 40)]
        .into_iter()
        .find(|(name, _)| matches!(unit.strip_prefix(name), Some("" | "IB")));
    let bytes =
        number.parse::<u64>().ok().zip(shift).and_then(|(number, (_, shift))| number.checked_mul(1 << shift));
    // DRBD 8.4 keeps at most 1 PiB.
    bytes
        .filter(|bytes| (1..1 << 50).contains(bytes))
        .ok_or_else(|| "write a whole number with M, G or T, such as 40G, and less than 1024T".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_a_binary_unit() {
        assert_eq!(["40G", "512m", "2TiB"].map(parse_size), [Ok(40 << 30), Ok(512 << 20), Ok(2 << 40)]);
        for wrong in ["40", "G", "0G", "1.5G", "+5G", "40GB", "1024T", "99999999999999T", "4ä"] {
            assert!(parse_size(wrong).is_err(), "{wrong}");
        }
    }
}

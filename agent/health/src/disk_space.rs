//! Checks the free bytes and inodes of each file system that holds data, and that it still answers.
//!
//! `statvfs` can block forever on a network file system, so it is called in threads that the check can
//! abandon.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::sys::statvfs::statvfs;
use palisade_client::format_size;
use palisade_os::host::{self, Mount};
use palisade_os::sync;

use super::disk_use::{Disk, DiskUse};
use super::{
    FillLevel, HostCheckContext, HostCheckError, HostCheckResult, LockOutcome, PartGroup, PartHealth,
    PartReading, SpaceLimits, with_fill_level,
};

pub(super) const LOCAL_FS_TYPES: [&str; 9] =
    ["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "jfs"];
/// Network and cluster file systems. Each mount of these can hang independently of the others.
const SHARED_FS_TYPES: [&str; 11] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "fuse.ceph-fuse",
    "fuse.glusterfs",
    "gfs2",
    "ocfs2",
    "lustre",
    "virtiofs",
];
/// Mounts at or below these folders belong to the system, or are short-lived.
const IGNORED_FOLDERS: [&str; 7] =
    ["/boot", "/run", "/tmp", "/snap", "/media", "/var/lib/palisade", "/var/cache/palisade"];
/// A mount below one of these folders belongs to a single container, and is ignored. A mount at the folder
/// itself holds the volumes of all containers, and is checked.
const CONTAINER_FOLDERS: [&str; 3] = ["/var/lib/docker", "/var/lib/containers", "/var/lib/kubelet"];
/// Bounds the work and the size of the result (SAFE-12).
const MAX_FILE_SYSTEMS: usize = 128;
/// A file system that does not answer within this time counts as hanging.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let all_mounts = host::mounts()?;
    let mounts: Vec<&Mount> = data_mounts(&all_mounts, &host.request.writable_folders)
        .into_iter()
        .filter(|mount| !mount.is_read_only)
        .collect();
    let answers = read_usage_in_threads(host, &mounts)?;

    let current_mounts = host::mounts()?;
    let mut parts = Vec::new();
    let disk_use = DiskUse::new(host);
    for (index, mount) in mounts.iter().enumerate() {
        let is_still_mounted = current_mounts.iter().any(|current| current.id == mount.id);
        if !is_still_mounted {
            continue;
        }
        let part = PartReading::ok(PartGroup::Storage, &mount.mount_point.display().to_string(), "");
        let name = part.name.clone();
        let is_probed = host
            .request
            .probed_paths
            .iter()
            .filter_map(|path| containing_mount(&all_mounts, path))
            .any(|probed| probed.device == mount.device);
        let part = match answers.get(&index) {
            Some(Ok(usage)) => with_usage(part, &mount.fs_type, usage, host.request.space_limits, is_probed),
            // An NFS share with `root_squash`, or a user's private mount.
            Some(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                part.not_checked(&format!("{name}: {error}"))
            }
            Some(Err(error)) => part.with_finding(
                PartHealth::Fault,
                "error",
                &format!("the file system {name} cannot be read: {error}"),
            ),
            None if SHARED_FS_TYPES.contains(&mount.fs_type.as_str()) => part.with_finding(
                PartHealth::Fault,
                "hangs",
                &format!("the file system {name} is not responding. Programs that use it will hang"),
            ),
            None => part.not_checked(&format!("{name}: this or another local file system is not responding")),
        };
        parts.push(disk_use.mark_if_unused(part, Disk::FileSystem(mount)));
    }
    Ok(parts)
}

/// Reads the usage of each mount, and returns the results keyed by index into `mounts`. A file system that
/// does not answer in time has no entry.
fn read_usage_in_threads(
    host: &HostCheckContext,
    mounts: &[&Mount],
) -> Result<BTreeMap<usize, io::Result<Usage>>, HostCheckError> {
    // Each shared file system gets its own thread, and all others share one.
    let mut groups: BTreeMap<&str, Vec<(usize, PathBuf)>> = BTreeMap::new();
    for (index, mount) in mounts.iter().enumerate() {
        let group = if SHARED_FS_TYPES.contains(&mount.fs_type.as_str()) { &mount.device } else { "local" };
        groups.entry(group).or_default().push((index, mount.mount_point.clone()));
    }

    let (sender, receiver) = mpsc::channel();
    for (group, mount_points) in groups {
        // If the lock is taken, a thread from an earlier run of this check is still blocked on these file
        // systems.
        let LockOutcome::Acquired(lock) = host.lock(&format!("space-{group}"))? else { continue };
        let sender = sender.clone();
        let reader = thread::spawn(move || {
            for (index, mount_point) in mount_points {
                // Sending fails if the check has stopped waiting.
                drop(sender.send((index, read_usage(&mount_point))));
            }
            drop(lock);
        });
        sync::lock(&host.leftover_threads).push(reader);
    }
    drop(sender);

    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let mut answers = BTreeMap::new();
    while let Ok((index, usage)) = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        answers.insert(index, usage);
    }
    Ok(answers)
}

/// Finds the mount that contains `path`. Only names are compared, because accessing the path could hang.
pub(super) fn containing_mount<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.mount_point))
        .max_by_key(|mount| mount.mount_point.components().count())
}

/// Chooses one mount for each file system that is meant for data, or that holds one of `data_paths`.
pub(super) fn data_mounts<'a>(mounts: &'a [Mount], data_paths: &[PathBuf]) -> Vec<&'a Mount> {
    let required: Vec<&Mount> = data_paths
        .iter()
        .filter_map(|path| containing_mount(mounts, path))
        .filter(|mount| mount.fs_type != "autofs")
        .collect();
    let mut candidates: Vec<&Mount> = mounts
        .iter()
        .filter(|mount| is_meant_for_data(mount))
        .take(MAX_FILE_SYSTEMS * MAX_FILE_SYSTEMS)
        .collect();
    // If a file system has several mounts, prefer a writable one with a short path.
    candidates.sort_by_key(|mount| (mount.is_read_only, mount.mount_point.components().count()));

    // The required file systems come first, so that the limit does not exclude them.
    let is_on_required_fs = |mount: &&&Mount| required.iter().any(|other| other.device == mount.device);
    let mut chosen: Vec<&Mount> = Vec::new();
    for &mount in candidates.iter().filter(is_on_required_fs).chain(&required).chain(&candidates) {
        if chosen.len() < MAX_FILE_SYSTEMS
            && chosen.iter().all(|known| known.device != mount.device)
            && is_visible(mounts, mount)
        {
            chosen.push(mount);
        }
    }
    chosen.sort_by_key(|mount| &mount.mount_point);
    chosen
}

fn is_meant_for_data(mount: &Mount) -> bool {
    let path = &mount.mount_point;
    let has_data_fs_type =
        LOCAL_FS_TYPES.iter().chain(&SHARED_FS_TYPES).any(|fs_type| *fs_type == mount.fs_type);
    let is_ignored = IGNORED_FOLDERS.iter().any(|folder| path.starts_with(folder));
    let belongs_to_container =
        CONTAINER_FOLDERS.iter().any(|folder| path.parent().is_some_and(|parent| parent.starts_with(folder)));
    let is_zfs_snapshot = path.iter().any(|name| name == ".zfs");
    has_data_fs_type && !is_ignored && !belongs_to_container && !is_zfs_snapshot
}

/// Whether no later mount hides `mount`.
fn is_visible(mounts: &[Mount], mount: &Mount) -> bool {
    containing_mount(mounts, &mount.mount_point).is_some_and(|top| top.id == mount.id)
}

struct Usage {
    bytes: FillLevel,
    inodes: FillLevel,
}

/// Reads the usage of a file system. As in `df`, the total does not include the space that is reserved for
/// root.
#[allow(clippy::useless_conversion, reason = "the numbers have 32 bits on some machines")]
fn read_usage(mount_point: &Path) -> io::Result<Usage> {
    let stats = statvfs(mount_point)?;
    // `statvfs` still succeeds on an XFS that has shut down after an error, but `stat` fails.
    fs::metadata(mount_point)?;
    let to_bytes = |blocks| u64::from(blocks).saturating_mul(stats.fragment_size().into());
    let used = to_bytes(stats.blocks().saturating_sub(stats.blocks_free()));
    Ok(Usage {
        bytes: FillLevel { used, total: used.saturating_add(to_bytes(stats.blocks_available())) },
        inodes: FillLevel {
            used: stats.files().saturating_sub(stats.files_free()).into(),
            total: stats.files().into(),
        },
    })
}

/// Adds the fill levels of bytes and inodes. If `is_probed`, a probe already raises an alarm about the bytes,
/// so only a finding about the inodes needs an alarm from this check.
fn with_usage(
    part: PartReading,
    fs_type: &str,
    usage: &Usage,
    limits: SpaceLimits,
    is_probed: bool,
) -> PartReading {
    let name = part.name.clone();
    let value = format!("{} % of {}", usage.bytes.percent(), format_size(usage.bytes.total));
    let part = with_fill_level(
        PartReading { value, ..part },
        &format!("disk {name}"),
        usage.bytes,
        limits,
        &format!("the file system {name} is"),
        "When it is full, its workloads will fail",
    );
    let key_without_inodes = part.finding_key.clone();

    // Ceph has no limit on inodes, but its FUSE client may report that none is free.
    let inodes = if fs_type == "fuse.ceph-fuse" { FillLevel { used: 0, total: 0 } } else { usage.inodes };
    let part = with_fill_level(
        part,
        &format!("inodes {name}"),
        inodes,
        limits,
        &format!("the inode table of {name} is"),
        "When it is full, no file can be created",
    );
    PartReading { is_alarm_redundant: is_probed && part.finding_key == key_without_inodes, ..part }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_system_with_data_is_read_once() {
        let lines = [
            "8:1 / / rw - ext4",
            "0:1 / /proc rw - proc",
            "0:2 / /run rw - tmpfs",
            "8:2 / /boot rw - ext4",
            "8:1 /home /mnt/bound rw - ext4",
            "8:3 / /srv rw - xfs",
            "0:3 / /mnt/nas rw - autofs",
            "0:4 / /mnt/nas rw - nfs4",
            "0:5 / /opt/images rw - tmpfs",
            "0:6 / /mnt/later rw - autofs",
            "8:5 / /var/lib/docker rw - xfs",
            "0:7 / /var/lib/docker/zfs/graph/1 rw - zfs",
            "8:4 / /hidden rw - ext4",
            "0:8 / /hidden rw - tmpfs",
        ];
        let text: String = (1..).zip(lines).map(|(id, line)| format!("{id} 1 {line} source rw\n")).collect();
        let mounts = host::parse_mounts(text.as_bytes());
        let chosen =
            data_mounts(&mounts, &["/opt/images/a", "/mnt/later/b", "/mnt/bound/c"].map(PathBuf::from));
        let points: Vec<_> = chosen.iter().map(|mount| mount.mount_point.to_str().unwrap()).collect();
        assert_eq!(points, ["/", "/mnt/nas", "/opt/images", "/srv", "/var/lib/docker"]);
    }

    #[test]
    fn ceph_does_not_run_out_of_inodes() {
        let usage =
            Usage { bytes: FillLevel { used: 1, total: 1000 }, inodes: FillLevel { used: 52, total: 52 } };
        let limits = SpaceLimits { warning_permille: 900, fault_permille: 990 };
        let state = |kind| {
            with_usage(PartReading::ok(PartGroup::Storage, "/srv", ""), kind, &usage, limits, false).state
        };
        assert_eq!(["fuse.ceph-fuse", "nfs4"].map(state), [PartHealth::Ok, PartHealth::Fault]);
    }

    #[test]
    fn fill_limits_apply_to_both_bytes_and_inodes() {
        for (used_bytes, (used_inodes, total_inodes), is_probed, state, has_alarm) in [
            (900, (900, 1000), false, PartHealth::Ok, true),
            (901, (0, 0), false, PartHealth::Warning, true),
            (991, (0, 0), true, PartHealth::Fault, false),
            (950, (980, 1000), true, PartHealth::Warning, true),
        ] {
            let usage = Usage {
                bytes: FillLevel { used: used_bytes, total: 1000 },
                inodes: FillLevel { used: used_inodes, total: total_inodes },
            };
            let part = with_usage(
                PartReading::ok(PartGroup::Storage, "/srv", ""),
                "ext4",
                &usage,
                SpaceLimits { warning_permille: 900, fault_permille: 990 },
                is_probed,
            );
            assert_eq!((part.state, !part.is_alarm_redundant), (state, has_alarm), "{part:?}");
        }
    }
}

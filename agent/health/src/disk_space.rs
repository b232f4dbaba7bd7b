//! The bytes and inodes of each file system that holds data.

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
    HostCheckContext, HostCheckResult, LockOutcome, PartGroup, PartHealth, PartReading, SpaceLimits,
    with_fill_level,
};

pub(super) const LOCAL: [&str; 9] =
    ["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "jfs"];
/// Each of these may hang by itself.
const SHARED: [&str; 11] = [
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
/// What is mounted here is the system's, or there for a moment.
const ELSE: [&str; 7] =
    ["/boot", "/run", "/tmp", "/snap", "/media", "/var/lib/palisade", "/var/cache/palisade"];
/// What is mounted below these belongs to one container. A disk that is mounted at one of them holds the volumes of all.
const CONTAINERS: [&str; 3] = ["/var/lib/docker", "/var/lib/containers", "/var/lib/kubelet"];
/// The most file systems (SAFE-12).
const FILE_SYSTEMS_MAX: usize = 128;
/// A file system that takes longer does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let all = host::mounts()?;
    let mounts: Vec<&Mount> = data_mounts(&all, &host.request.writable_folders)
        .into_iter()
        .filter(|mount| !mount.is_read_only)
        .collect();
    // A thread for each file system that may hang by itself, and one for all others.
    let mut lanes: BTreeMap<&str, Vec<(usize, PathBuf)>> = BTreeMap::new();
    for (at, mount) in mounts.iter().enumerate() {
        let lane = if SHARED.contains(&mount.fs_type.as_str()) { &mount.device } else { "local" };
        lanes.entry(lane).or_default().push((at, mount.mount_point.clone()));
    }
    let (sender, answers) = mpsc::channel();
    for (lane, points) in &lanes {
        let LockOutcome::Acquired(lock) = host.lock(&format!("space-{lane}"))? else { continue };
        let (sender, points) = (sender.clone(), points.clone());
        let reader = thread::spawn(move || {
            // The round may be over.
            points.into_iter().for_each(|(at, point)| drop(sender.send((at, usage(&point)))));
            drop(lock);
        });
        sync::lock(&host.leftover_threads).push(reader);
    }
    drop(sender);
    let end = Instant::now() + ANSWER_TIMEOUT;
    let answers: BTreeMap<usize, io::Result<Usage>> =
        std::iter::from_fn(|| answers.recv_timeout(end.saturating_duration_since(Instant::now())).ok())
            .collect();
    // It may have been unmounted meanwhile.
    let still = host::mounts()?;
    let mut items = Vec::new();
    let disk_use = DiskUse::new(host);
    for (at, mount) in
        mounts.iter().enumerate().filter(|(_, mount)| still.iter().any(|still| still.id == mount.id))
    {
        let item = PartReading::ok(PartGroup::Storage, &mount.mount_point.display().to_string(), "");
        let name = item.name.clone();
        let is_probed = host
            .request
            .probed_paths
            .iter()
            .filter_map(|path| containing_mount(&all, path))
            .any(|probed| probed.device == mount.device);
        let item = match answers.get(&at) {
            Some(Ok(usage)) => with_usage(item, &mount.fs_type, usage, host.request.space_limits, is_probed),
            // A share that is not for root, or a mount of a user.
            Some(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                item.not_checked(&format!("{name}: {error}"))
            }
            Some(Err(error)) => item.with_finding(
                PartHealth::Fault,
                "error",
                &format!("the file system {name} cannot be read: {error}"),
            ),
            None if SHARED.contains(&mount.fs_type.as_str()) => item.with_finding(
                PartHealth::Fault,
                "hangs",
                &format!("the file system {name} does not answer. Whatever uses it hangs"),
            ),
            None => item.not_checked(&format!("{name}: it, or another local file system, does not answer")),
        };
        items.push(disk_use.mark(item, Disk::FileSystem(mount)));
    }
    Ok(items)
}

/// The mount on which a path lies, by its name alone: a look at the path could hang.
pub(super) fn containing_mount<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.mount_point))
        .max_by_key(|mount| mount.mount_point.components().count())
}

/// One mount of each file system that is made for data, or that holds one of these paths.
pub(super) fn data_mounts<'a>(mounts: &'a [Mount], data: &[PathBuf]) -> Vec<&'a Mount> {
    let named: Vec<&Mount> = data
        .iter()
        .filter_map(|path| containing_mount(mounts, path))
        .filter(|mount| mount.fs_type != "autofs")
        .collect();
    let mut others: Vec<&Mount> = mounts
        .iter()
        .filter(|mount| LOCAL.iter().chain(&SHARED).any(|kind| *kind == mount.fs_type))
        .filter(|mount| {
            !ELSE.iter().any(|folder| mount.mount_point.starts_with(folder))
                && !CONTAINERS
                    .iter()
                    .any(|folder| mount.mount_point.parent().is_some_and(|above| above.starts_with(folder)))
                && !mount.mount_point.iter().any(|name| name == ".zfs")
        })
        .take(FILE_SYSTEMS_MAX * FILE_SYSTEMS_MAX)
        .collect();
    others.sort_by_key(|mount| (mount.is_read_only, mount.mount_point.components().count()));
    let mut chosen: Vec<&Mount> = Vec::new();
    let is_named = |mount: &&Mount| named.iter().any(|named| named.device == mount.device);
    for mount in
        others.iter().copied().filter(is_named).chain(named.iter().copied()).chain(others.iter().copied())
    {
        // A later mount may hide it.
        if chosen.len() < FILE_SYSTEMS_MAX
            && chosen.iter().all(|known| known.device != mount.device)
            && containing_mount(mounts, &mount.mount_point).is_some_and(|top| top.id == mount.id)
        {
            chosen.push(mount);
        }
    }
    chosen.sort_by_key(|mount| &mount.mount_point);
    chosen
}

/// Each pair is the used part and the whole.
struct Usage {
    bytes: (u64, u64),
    inodes: (u64, u64),
}

/// As in `df`, the space that is reserved for root is not part of the whole.
#[allow(clippy::useless_conversion, reason = "the numbers have 32 bits on some machines")]
fn usage(point: &Path) -> io::Result<Usage> {
    let room = statvfs(point)?;
    // XFS still tells its room after an error has shut it down.
    fs::metadata(point)?;
    let bytes = |blocks| u64::from(blocks).saturating_mul(room.fragment_size().into());
    let used = bytes(room.blocks().saturating_sub(room.blocks_free()));
    let inodes = (room.files().saturating_sub(room.files_free()).into(), room.files().into());
    Ok(Usage { bytes: (used, used.saturating_add(bytes(room.blocks_available()))), inodes })
}

/// `is_probed`: a probe raises the alarm about its bytes.
fn with_usage(
    item: PartReading,
    kind: &str,
    Usage { bytes, inodes }: &Usage,
    limits: SpaceLimits,
    is_probed: bool,
) -> PartReading {
    let name = item.name.clone();
    let item = PartReading {
        value: format!("{} % of {}", bytes.0.saturating_mul(100) / bytes.1.max(1), format_size(bytes.1)),
        ..item
    };
    let item = with_fill_level(
        item,
        &format!("disk {name}"),
        *bytes,
        limits,
        &format!("the file system {name} is"),
        "When it is full, its workloads fail",
    );
    // It has no limit on inodes, and may report that none is free.
    let inodes = if kind == "fuse.ceph-fuse" { (0, 0) } else { *inodes };
    let of_bytes = item.finding_key.clone();
    let subject = format!("the table of inodes of {name} is");
    let item = with_fill_level(
        item,
        &format!("inodes {name}"),
        inodes,
        limits,
        &subject,
        "When it is full, no file can be created",
    );
    PartReading { is_alarm_redundant: is_probed && item.finding_key == of_bytes, ..item }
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
        let (usage, limits) = (
            Usage { bytes: (1, 1000), inodes: (52, 52) },
            SpaceLimits { warning_permille: 900, fault_permille: 990 },
        );
        let state = |kind| {
            with_usage(PartReading::ok(PartGroup::Storage, "/srv", ""), kind, &usage, limits, false).state
        };
        assert_eq!(["fuse.ceph-fuse", "nfs4"].map(state), [PartHealth::Ok, PartHealth::Fault]);
    }

    #[test]
    fn bytes_and_inodes_have_the_same_limits_and_one_alarm() {
        for (bytes, inodes, is_probed, state, has_alarm) in [
            (900, (900, 1000), false, PartHealth::Ok, true),
            (901, (0, 0), false, PartHealth::Warning, true),
            (991, (0, 0), true, PartHealth::Fault, false),
            (950, (980, 1000), true, PartHealth::Warning, true),
        ] {
            let usage = Usage { bytes: (bytes, 1000), inodes };
            let item = with_usage(
                PartReading::ok(PartGroup::Storage, "/srv", ""),
                "ext4",
                &usage,
                SpaceLimits { warning_permille: 900, fault_permille: 990 },
                is_probed,
            );
            assert_eq!((item.state, !item.is_alarm_redundant), (state, has_alarm), "{item:?}");
        }
    }
}

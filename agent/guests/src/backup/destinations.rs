//! Decides where each disk of a backup is restored.
//!
//! Saved disks are matched with the guest's present disks by their target name, such as `vda`, because paths
//! change when a guest moves to other storage. This module does no I/O.

use std::path::{Path, PathBuf};

use palisade_libvirt::definition::{DiskSource, GuestDisk};

/// A disk in a backup.
pub(super) struct SavedDisk {
    pub(super) disk: GuestDisk,
    pub(super) path: PathBuf,
}

/// A writable disk that the guest has at present.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PresentDisk {
    pub(super) disk: GuestDisk,
    /// `None` for a network disk, and for a volume that libvirt cannot find.
    pub(super) path: Option<PathBuf>,
    pub(super) backing_chain: Vec<PathBuf>,
}

impl PresentDisk {
    fn is_at(&self, path: &Path) -> bool {
        self.path.as_deref() == Some(path)
    }

    fn depends_on(&self, path: &Path) -> bool {
        self.is_at(path) || self.backing_chain.iter().any(|file| file == path)
    }
}

/// Where a disk of a backup is restored, and in which format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskDestination {
    /// The name of the disk, such as `vda`.
    pub target: String,
    /// The path of the disk in the backup.
    pub saved_path: PathBuf,
    /// The file or device that holds the disk after the restore.
    pub path: PathBuf,
    /// The format of the restored image, and the driver type in the restored definition.
    pub format: String,
    /// The source in the restored definition. `None` leaves the disk as the backup defines it.
    pub source: Option<DiskSource>,
    /// Whether a definition may still list a backing file for the restored image.
    pub has_backing: bool,
}

impl DiskDestination {
    fn at_saved_path(saved: &SavedDisk) -> Self {
        Self {
            target: saved.disk.target.clone(),
            saved_path: saved.path.clone(),
            path: saved.path.clone(),
            format: saved.disk.format.clone(),
            source: None,
            has_backing: saved.disk.has_backing,
        }
    }
}

/// Finds the present disk that corresponds to a saved one. A disk that was moved to another bus has a new
/// target, but keeps its path.
pub(super) fn matching_disk<'a>(
    saved: &SavedDisk,
    all_saved: &[SavedDisk],
    present: &'a [PresentDisk],
) -> Option<&'a PresentDisk> {
    let has_new_target =
        |current: &PresentDisk| all_saved.iter().all(|other| other.disk.target != current.disk.target);
    present
        .iter()
        .find(|current| current.disk.target == saved.disk.target)
        .or_else(|| present.iter().find(|current| has_new_target(current) && current.depends_on(&saved.path)))
}

/// Maps a saved disk to its present location. `is_full_restore` means that all disks and the definition are
/// restored together.
pub(super) fn destination_in_place(
    saved: &SavedDisk,
    all_saved: &[SavedDisk],
    present: &[PresentDisk],
    is_full_restore: bool,
) -> Result<DiskDestination, String> {
    let target = &saved.disk.target;
    let at_saved_path = DiskDestination::at_saved_path(saved);
    let Some(current) = matching_disk(saved, all_saved, present) else {
        if let Some(other) = present.iter().find(|current| current.depends_on(&saved.path)) {
            return Err(format!(
                "the VM no longer has disk {target}, and its disk {} now uses {}. Restore with --to DIR or --as DIR",
                other.disk.target,
                saved.path.display()
            ));
        }
        return Ok(at_saved_path);
    };
    // If the saved image has since become the backing file of a snapshot, a full restore discards that
    // snapshot and returns the guest to the saved image.
    let is_on_snapshot = current.backing_chain.contains(&saved.path);
    if is_full_restore && is_on_snapshot && !matches!(saved.disk.source, DiskSource::Device(_)) {
        return Ok(at_saved_path);
    }
    let Some(path) = &current.path else {
        // A volume has no path while its storage pool is stopped, which may be the case while the guest is
        // down. If the source is unchanged, the saved path is still right.
        if current.disk.source == saved.disk.source {
            return Ok(at_saved_path);
        }
        return Err(format!(
            "disk {target} is now {}, which has no path on this host. Restore with --to DIR or --as DIR",
            current.disk.source
        ));
    };
    Ok(DiskDestination {
        path: path.clone(),
        format: current.disk.format.clone(),
        source: Some(current.disk.source.clone()),
        has_backing: current.disk.has_backing || saved.disk.has_backing,
        ..at_saved_path
    })
}

/// Maps all saved disks to image files in `folder`. A disk keeps its file name, unless that name belongs to
/// another file.
pub(super) fn destinations_in_folder(
    guest_name: &str,
    all_saved: &[SavedDisk],
    present: &[PresentDisk],
    folder: &Path,
    exists: impl Fn(&Path) -> bool,
) -> Vec<DiskDestination> {
    let mut destinations: Vec<DiskDestination> = Vec::new();
    for saved in all_saved {
        let current = matching_disk(saved, all_saved, present);
        let (disk, last_path) = match current {
            Some(current) => (&current.disk, current.path.as_ref()),
            None => (&saved.disk, Some(&saved.path)),
        };
        let format = if disk.format == "raw" { "raw" } else { "qcow2" };
        let is_image = |path: &&PathBuf| {
            !matches!(disk.source, DiskSource::Device(_))
                && !path.starts_with("/dev")
                && disk.format == format
        };
        let is_own_file = |path: &Path| match current {
            Some(current) => current.is_at(path),
            None => present.is_empty() && path == saved.path,
        };
        let is_free = |path: &PathBuf| {
            destinations.iter().all(|other| other.path != *path) && (is_own_file(path) || !exists(path))
        };
        let stem = format!("{guest_name}-{}", saved.disk.target).replace('/', "-");
        let new_name = |number: u32| match number {
            1 => folder.join(format!("{stem}.{format}")),
            _ => folder.join(format!("{stem}-{number}.{format}")),
        };
        let same_name =
            last_path.filter(is_image).and_then(|path| path.file_name()).map(|name| folder.join(name));
        let mut names = same_name.into_iter().chain((1..u32::MAX).map(new_name));
        let path = names.find(is_free).unwrap_or_else(|| new_name(1));
        destinations.push(DiskDestination {
            source: Some(DiskSource::File(path.clone())),
            path,
            format: format.to_owned(),
            ..DiskDestination::at_saved_path(saved)
        });
    }
    destinations
}

/// Returns the saved paths of the disks that `name` may refer to. An operator can give a target, a saved path
/// or a present path.
pub(super) fn disks_matching<'a>(
    name: &Path,
    all_saved: &'a [SavedDisk],
    present: &[PresentDisk],
) -> Vec<&'a Path> {
    let is_match = |saved: &&SavedDisk| {
        name == Path::new(&saved.disk.target)
            || name == saved.path
            || matching_disk(saved, all_saved, present).is_some_and(|current| current.is_at(name))
    };
    all_saved.iter().filter(is_match).map(|saved| saved.path.as_path()).collect()
}

#[cfg(test)]
mod tests {
    use palisade_libvirt::definition::GuestDefinition;

    use super::*;

    /// Parses disks such as `vda qcow2 /top /base, vdb raw /dev/sdb, vdc raw nbd`.
    fn present(disks: &str) -> Vec<PresentDisk> {
        let parse = |text: &str| {
            let words: Vec<&str> = text.split_whitespace().collect();
            let kind = match words[2] {
                path if path.starts_with("/dev") => "dev",
                path if path.starts_with('/') => "file",
                _ => "protocol",
            };
            let xml = format!(
                "<domain><devices><disk><target dev='{}'/><driver type='{}'/><source {kind}='{}'/></disk></devices></domain>",
                words[0], words[1], words[2]
            );
            PresentDisk {
                disk: GuestDefinition::parse(&xml).unwrap().disks.remove(0),
                path: Some(PathBuf::from(words[2])).filter(|path| path.is_absolute()),
                backing_chain: words[3..].iter().map(PathBuf::from).collect(),
            }
        };
        disks.split_terminator(',').map(parse).collect()
    }

    fn saved(disks: &str) -> Vec<SavedDisk> {
        let convert = |disk: PresentDisk| SavedDisk {
            disk: disk.disk,
            path: disk.path.unwrap_or_else(|| "/dev/network/disk".into()),
        };
        present(disks).into_iter().map(convert).collect()
    }

    fn describe(destinations: &[DiskDestination]) -> String {
        let descriptions = destinations
            .iter()
            .map(|destination| format!("{} {}", destination.format, destination.path.display()));
        descriptions.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn disk_is_restored_to_its_present_location() {
        for (in_backup, current, is_full_restore, expected) in [
            ("vda qcow2 /old/a", "vda qcow2 /old/a", true, Some("qcow2 /old/a")),
            ("vda qcow2 /old/a", "vda raw /new/b", true, Some("raw /new/b")),
            ("vda qcow2 /old/a", "vda raw /dev/vg/a", true, Some("raw /dev/vg/a")),
            ("vda raw /dev/vg/a", "vda qcow2 /new/a", false, Some("qcow2 /new/a")),
            ("vda raw /a, vdb raw /b", "vda raw /b, vdb raw /a", true, Some("raw /b, raw /a")),
            // The guest has lost a disk, or is not known at all.
            ("vda raw /a, vdb raw /b", "vda raw /new/a", true, Some("raw /new/a, raw /b")),
            ("vda raw /a", "", true, Some("raw /a")),
            ("vda raw /a, vdb raw /b", "vda raw /b", true, None),
            ("vda raw /a, vdb raw /b", "vda qcow2 /top /b", false, None),
            // The disk is on another bus.
            ("vda raw /a", "sda qcow2 /a", false, Some("qcow2 /a")),
            // Snapshots.
            ("vda raw /a", "vda qcow2 /top /a", true, Some("raw /a")),
            ("vda raw /a", "vda qcow2 /top /a", false, Some("qcow2 /top")),
            ("vda raw /a", "vda qcow2 /top /template", true, Some("qcow2 /top")),
            ("vda raw /dev/sdb", "vda qcow2 /top /dev/sdb", true, Some("qcow2 /top")),
            ("vda qcow2 /top", "vda raw /a", true, Some("raw /a")),
            // Network disks.
            ("vda raw nbd", "vda raw /a", true, Some("raw /a")),
            ("vda raw nbd", "vda raw nbd", true, Some("raw /dev/network/disk")),
            ("vda raw /a", "vda raw nbd", true, None),
        ] {
            let disks = saved(in_backup);
            let mapped: Result<Vec<_>, _> = disks
                .iter()
                .map(|disk| destination_in_place(disk, &disks, &present(current), is_full_restore))
                .collect();
            assert_eq!(
                mapped.ok().map(|disks| describe(&disks)).as_deref(),
                expected,
                "{in_backup} -> {current}"
            );
        }
    }

    #[test]
    fn safe_14_a_disk_in_a_new_folder_never_takes_the_place_of_another_file() {
        let exists = |path: &Path| path == Path::new("/new/taken") || path == Path::new("/new/vm-vdb.raw");
        for (in_backup, current, expected) in [
            ("vda qcow2 /old/a", "", "qcow2 /new/a"),
            ("vda qcow2 /old/a", "vda raw /other/b", "raw /new/b"),
            ("vda raw /one/a, vdc raw /two/a", "", "raw /new/a, raw /new/vm-vdc.raw"),
            ("vda raw /dev/sdb, vdb raw nbd", "", "raw /new/vm-vda.raw, raw /new/vm-vdb-2.raw"),
            ("vda raw /old/taken", "", "raw /new/vm-vda.raw"),
            ("vda raw /new/taken", "vda raw /old/taken", "raw /new/vm-vda.raw"),
            ("vda raw /old/a", "vda raw /new/taken", "raw /new/taken"),
            ("vda raw /new/taken", "", "raw /new/taken"),
        ] {
            let mapped =
                destinations_in_folder("vm", &saved(in_backup), &present(current), Path::new("/new"), exists);
            assert_eq!(describe(&mapped), expected, "{in_backup} -> {current}");
        }
    }

    #[test]
    fn disk_is_selected_by_target_saved_path_or_present_path() {
        let disks = saved("vda raw /a, vdb raw /b");
        for (name, expected) in [("vdb", 1), ("/a", 1), ("/c", 1), ("/b", 2), ("vdc", 0)] {
            let found = disks_matching(Path::new(name), &disks, &present("vda raw /b, vdb raw /c"));
            assert_eq!(found.len(), expected, "{name}");
        }
    }
}

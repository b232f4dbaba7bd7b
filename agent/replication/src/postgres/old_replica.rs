//! Deletes or moves the files of an old replica, and moves a new replica into its place.
//!
//! The cluster's folders (the data directory, the WAL folder and the tablespaces) are never renamed or
//! deleted, only their content. Each of them may be a mount point, be reached through a link, or have a
//! parent that PostgreSQL's user cannot write to.
//!
//! *Foreign files* are files in these folders that PostgreSQL did not create. They are never deleted.

use std::ffi::OsStr;
use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_client::replication::REPLICA_FILE;
use palisade_os::destroy::{CopiedFile, NEW_REPLICA_FOLDER, OwnershipCheck, PrivateFiles, rename_no_replace};
use palisade_os::file::{ReadError, exists, list};
use palisade_os::host::mounts;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::{AUTO_CONF_FILE, ConfigFileOwnership, WAL_POSITIONS_FILE};
use palisade_postgres::{DataFolders, LOST_AND_FOUND, PgCluster, folder_size, is_mount_point};

use super::full_copy::OutdatedReplica;
use super::tablespaces::{LINK_FOLDER, relink};
use super::write_probe::MIN_FREE_BYTES;
use crate::files::{free_bytes, sync_folder, with_path};

/// The subfolder in each of the cluster's folders that receives the new files.
pub(super) const STAGING_FOLDER: &str = NEW_REPLICA_FOLDER;
pub(super) const WAL: &str = "pg_wal";
/// The folder with the control file. Without that file, no program mistakes an incomplete directory for valid
/// data.
const GLOBAL: &str = "global";
/// The subfolder that holds the tablespaces of a replica that was moved aside.
const MOVED_TABLESPACES: &str = "palisade-tablespaces";
/// The entries that PostgreSQL and Palisade create in a data directory (PostgreSQL's manual, "Database File
/// Layout").
const POSTGRES_ENTRIES: [&str; 34] = [
    "PG_VERSION",
    "backup_label",
    "backup_label.old",
    "backup_manifest",
    "base",
    "current_logfiles",
    GLOBAL,
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_multixact",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    LINK_FOLDER,
    "pg_twophase",
    WAL,
    "pg_xact",
    AUTO_CONF_FILE,
    "postmaster.opts",
    "postmaster.pid",
    "recovery.conf",
    "recovery.done",
    "recovery.signal",
    "standby.signal",
    "tablespace_map",
    "tablespace_map.old",
    REPLICA_FILE,
    WAL_POSITIONS_FILE,
    MOVED_TABLESPACES,
];
/// The lengths of the hexadecimal names of WAL segments and timeline history files.
const SEGMENT_NAME_DIGITS: usize = 24;
const TIMELINE_DIGITS: usize = 8;

pub(super) struct OldReplica<'a> {
    cluster: &'a PgCluster,
    folders: DataFolders,
    /// The server's log folder, relative to the data directory if it is inside it.
    log_folder: Option<PathBuf>,
}

/// Proof that `pg_rewind` would change only PostgreSQL's own files. Foreign files must not be destroyed
/// (SAFE-14).
pub(super) struct RewindableReplica(());

/// Permits the deletion of PostgreSQL's own files in an outdated replica.
struct OutdatedFiles<'a>(&'a OldReplica<'a>);

impl OwnershipCheck for OutdatedFiles<'_> {
    fn owns(&self, path: &Path) -> bool {
        let OldReplica { cluster, folders, .. } = self.0;
        let top_entry = path.strip_prefix(&folders.data).ok().and_then(|relative| relative.iter().next());
        top_entry.is_some_and(|top_entry| self.0.belongs_to_postgres(Path::new(top_entry)))
            || folders.tablespaces.values().any(|location| {
                cluster
                    .tablespace_folders(location)
                    .is_ok_and(|folders| folders.iter().any(|folder| folder == path))
            })
    }
}

impl<'a> OldReplica<'a> {
    /// Locates the replica's folders. Creates the data directory and the WAL folder if they are missing, as
    /// they are on a new disk.
    pub(super) fn find(cluster: &'a PgCluster, data: &Path) -> Result<Self, String> {
        let folders = DataFolders::read(data)?;
        for folder in [&folders.data].into_iter().chain(&folders.wal).filter(|folder| !folder.is_dir()) {
            DirBuilder::new().mode(0o700).create(folder).map_err(|error| {
                format!(
                    "{0} does not exist, and cannot be created: {error}. Mount its disk, or run `install -d -o postgres -g postgres -m 0700 {0}`",
                    folder.display()
                )
            })?;
        }

        for folder in [&folders.data].into_iter().chain(&folders.wal).chain(folders.tablespaces.values()) {
            if let Some(other) = cluster.other_cluster_in(folder)? {
                return Err(format!(
                    "PostgreSQL cluster {other} also has files in {}. Give one of the clusters another folder",
                    folder.display()
                ));
            }
        }

        let has_log_collector = cluster.read_setting("logging_collector").is_ok_and(|value| value == "on");
        let log_folder = match cluster.read_setting("log_directory").map(PathBuf::from) {
            Ok(path) if has_log_collector => Some(path.strip_prefix(data).unwrap_or(&path).to_owned()),
            Ok(_) | Err(_) => None,
        };
        Ok(Self { cluster, folders, log_folder })
    }

    pub(super) fn data_folders(&self) -> &DataFolders {
        &self.folders
    }

    /// Returns the WAL folder if it is a link or a mount point.
    pub(super) fn separate_wal_folder(&self) -> Option<PathBuf> {
        let wal = self.folders.data.join(WAL);
        if self.folders.wal.is_some() || is_mount_point(&wal) { Some(wal) } else { None }
    }

    fn belongs_to_postgres(&self, file: &Path) -> bool {
        let name = file_name(file);
        POSTGRES_ENTRIES.contains(&name)
            || self.log_folder.as_deref() == Some(Path::new(name))
            || ConfigFileOwnership::from_path(Path::new(name)) == ConfigFileOwnership::Generated
    }

    /// Returns the foreign files in the data directory, as relative paths. A link or an unreadable folder
    /// counts as a file.
    fn foreign_files_in_data(&self) -> Result<Vec<PathBuf>, ReadError> {
        let mut pending = self.movable_entries(|file| !self.belongs_to_postgres(file))?;
        let mut files = Vec::new();
        while let Some(file) = pending.pop() {
            if self.folders.tablespaces.values().any(|location| *location == file) {
                continue;
            }
            if !file.is_symlink()
                && let Ok(children) = list(&file)
            {
                pending.extend(children);
            } else {
                files.extend(file.strip_prefix(&self.folders.data).map(Path::to_owned));
            }
        }
        Ok(files)
    }

    fn foreign_files_in_wal(&self) -> Result<Vec<PathBuf>, ReadError> {
        let mut files = list(&self.folders.data.join(WAL))?;
        files.retain(|file| !is_wal_entry(file_name(file)) && file_name(file) != STAGING_FOLDER);
        Ok(files)
    }

    /// Returns the foreign files in the data directory and in the WAL folder, relative to the data directory.
    pub(super) fn foreign_files(&self) -> Result<Vec<PathBuf>, ReadError> {
        let in_wal =
            self.foreign_files_in_wal()?.into_iter().filter(|file| file_name(file) != LOST_AND_FOUND);
        let mut files = self.foreign_files_in_data()?;
        files.extend(in_wal.map(|file| Path::new(WAL).join(file.file_name().unwrap_or_default())));
        // Links are left out, because `pg_rewind` would replace a missing link with the content behind the
        // primary's link.
        files.retain(|file| !self.folders.data.join(file).is_symlink());
        Ok(files)
    }

    /// Checks that `pg_rewind`, which makes every file match the primary, would not destroy a foreign file.
    /// The inner error is the first such file.
    pub(super) fn check_rewindable(&self) -> Result<Result<RewindableReplica, PathBuf>, ReadError> {
        let data = &self.folders.data;
        let lost_and_found = data.join(LOST_AND_FOUND);
        let mut in_data = Vec::new();
        if exists(&lost_and_found)? {
            in_data.push(lost_and_found);
        }
        in_data.extend(self.foreign_files_in_data()?.into_iter().map(|file| data.join(file)));

        let mut elsewhere = self.foreign_files_in_wal()?;
        for location in self.folders.tablespaces.values() {
            let cluster_folders = self.cluster.tablespace_folders(location)?;
            elsewhere.extend(list(location)?.into_iter().filter(|file| !cluster_folders.contains(file)));
        }
        match in_data.into_iter().chain(elsewhere).find(|file| file_name(file) != STAGING_FOLDER) {
            Some(foreign_file) => Ok(Err(foreign_file)),
            None => Ok(Ok(RewindableReplica(()))),
        }
    }

    /// Fails if a file system is mounted inside a folder that a full copy has to remove or move. The removal
    /// would stop at that folder, with the old replica already unusable.
    pub(super) fn check_removable(&self) -> Result<(), String> {
        let mount_points: Vec<PathBuf> = mounts()?.into_iter().map(|mount| mount.mount_point).collect();
        self.check_no_mount_inside(&mount_points)
    }

    fn check_no_mount_inside(&self, mount_points: &[PathBuf]) -> Result<(), String> {
        let holds_tablespace =
            |file: &Path| self.folders.tablespaces.values().any(|location| location.starts_with(file));
        let mut entries =
            self.movable_entries(|file| self.belongs_to_postgres(file) && !holds_tablespace(file))?;
        for location in self.folders.tablespaces.values() {
            entries.extend(self.cluster.tablespace_folders(location)?);
        }

        // A link is removed without the folder behind it.
        for folder in entries.iter().filter(|entry| entry.is_dir() && !entry.is_symlink()) {
            let folder = folder.canonicalize().map_err(with_path(folder))?;
            if let Some(mount_point) = mount_points.iter().find(|path| path.starts_with(&folder)) {
                return Err(format!(
                    "the old replica cannot be replaced, because a file system is mounted at {}. Unmount it, or use a tablespace instead",
                    mount_point.display()
                ));
            }
        }
        Ok(())
    }

    /// Removes everything from the staging folder that would overwrite a foreign file on this host.
    pub(super) fn protect_foreign_files(&self, staging: &Path) -> Result<(), String> {
        for file in self.foreign_files_in_data()? {
            let is_in_the_way = |path: &&Path| *path == file || staging.join(path).is_file();
            if let Some(path) = file.ancestors().filter(is_in_the_way).last().map(|path| staging.join(path)) {
                PrivateFiles.remove_all(&path).map_err(with_path(&path))?;
            }
        }
        Ok(())
    }

    /// Deletes the old replica. Only PostgreSQL's own files are deleted, and only with proof that they are
    /// outdated (SAFE-14). The server's log is kept, unless the staging folder contains a replacement.
    pub(super) fn remove(&self, _: &OutdatedReplica, staging: &Path) -> Result<(), String> {
        let data = &self.folders.data;
        let remove = |path: &Path| OutdatedFiles(self).remove_all(path).map_err(with_path(path));
        // Invalidate the data first, so that no server starts on it after an interruption.
        remove(&data.join(GLOBAL).join("pg_control"))?;
        remove(&data.join("PG_VERSION"))?;
        sync_folder(data)?;
        // Delete the tablespaces before their links, which are the proof that they belong to this cluster.
        for location in self.folders.tablespaces.values() {
            self.cluster.tablespace_folders(location)?.iter().try_for_each(|folder| remove(folder))?;
        }

        let is_replaced = |file: &Path| {
            POSTGRES_ENTRIES.contains(&file_name(file))
                || (self.belongs_to_postgres(file) && staging.join(file_name(file)).exists())
        };
        let locations: Vec<PathBuf> = DataFolders::read(data)?
            .tablespaces
            .into_values()
            .chain(DataFolders::read(staging)?.tablespaces.into_values())
            .collect();
        let holds_tablespace = |file: &Path| locations.iter().any(|location| location.starts_with(file));
        let replaced = self.movable_entries(|file| is_replaced(file) && !holds_tablespace(file))?;
        replaced.iter().try_for_each(|file| remove(file))
    }

    /// Moves the old replica into `destination`, which becomes a self-contained data directory. Calling this
    /// again after an interruption moves the rest.
    pub(super) fn move_to(&self, destination: &Path) -> Result<(), String> {
        let data = &self.folders.data;
        let mut moves = Vec::new();
        for (oid, location) in &self.folders.tablespaces {
            let folders = self.cluster.tablespace_folders(location)?.into_iter();
            moves.extend(folders.map(|folder| {
                (destination.join(MOVED_TABLESPACES).join(oid).join(file_name(&folder)), folder)
            }));
        }
        let holds_tablespace =
            |file: &Path| self.folders.tablespaces.values().any(|location| location.starts_with(file));
        // Palisade's replica file stays, because it marks this data directory as incomplete.
        let files = self
            .movable_entries(|file| !holds_tablespace(file) && file_name(file) != REPLICA_FILE)?
            .into_iter();
        moves.extend(files.filter_map(|file| Some((destination.join(file.strip_prefix(data).ok()?), file))));

        let disk = |path: &Path| path.symlink_metadata().ok().map(|metadata| metadata.dev());
        let needed: u64 = moves
            .iter()
            .filter(|(_, from)| disk(from) != disk(destination))
            .map(|(_, from)| folder_size(from))
            .sum();
        let free = free_bytes(destination)?;
        if needed > 0 && free < needed + MIN_FREE_BYTES {
            return Err(format!(
                "the old replica has to be kept, and needs {} MiB in {}, which has {} MiB free. Free some space there",
                (needed + MIN_FREE_BYTES).div_ceil(1 << 20),
                destination.display(),
                free >> 20
            ));
        }

        moves.iter().try_for_each(|(to, from)| move_file(from, to))?;
        // The links must point to the moved tablespaces. These cannot stay in their original locations, where
        // the next `pg_rewind` would delete them.
        for oid in list(&destination.join(MOVED_TABLESPACES))? {
            relink(
                destination,
                file_name(&oid),
                &Path::new("..").join(MOVED_TABLESPACES).join(file_name(&oid)),
            )?;
        }
        sync_folder(destination)?;
        sync_folder(data)
    }

    /// Returns the entries of the data directory that `is_wanted` selects. A folder that has to stay in place
    /// is represented by its content.
    fn movable_entries(&self, is_wanted: impl Fn(&Path) -> bool) -> Result<Vec<PathBuf>, ReadError> {
        let is_movable = |file: &PathBuf| ![STAGING_FOLDER, LOST_AND_FOUND].contains(&file_name(file));
        let mut files = Vec::new();
        for file in list(&self.folders.data)?.into_iter().filter(is_movable).filter(|file| is_wanted(file)) {
            if file_name(&file) == WAL
                && (self.separate_wal_folder().is_some() || !self.foreign_files_in_wal()?.is_empty())
            {
                files.extend(list(&file)?.into_iter().filter(|file| is_wal_entry(file_name(file))));
            } else if is_mount_point(&file) {
                // An administrator may have mounted a disk here that only root can read. PostgreSQL's
                // programs cannot change such a disk either, so it is treated as empty.
                let children = list(&file).or_else(|error| {
                    if self.belongs_to_postgres(&file) { Err(error) } else { error.default_if_denied() }
                })?;
                files.extend(children.into_iter().filter(is_movable));
            } else {
                files.push(file);
            }
        }
        Ok(files)
    }
}

/// Moves a new replica from the staging folder into the data directory. The control file is moved last, so
/// that an incomplete replica cannot start.
///
/// `move_tablespaces` is called just before that, when the links to the tablespaces are in place.
pub(super) fn move_new_replica_in(
    staging: &Path,
    data: &Path,
    move_tablespaces: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    // The replica file describes the primary's replica, and `lost+found` belongs to the primary's disk.
    let is_wanted =
        |file: &PathBuf| ![REPLICA_FILE, LOST_AND_FOUND, STAGING_FOLDER, GLOBAL].contains(&file_name(file));
    let move_entry = |from: &Path| {
        let to = data.join(file_name(from));
        if !to.is_dir() {
            return move_file(from, &to);
        }
        list(from)?.iter().try_for_each(|file| move_file(file, &to.join(file_name(file))))?;
        sync_folder(&to)
    };

    for file in list(staging)?.into_iter().filter(is_wanted) {
        match move_entry(&file) {
            // An administrator's folder may belong to root. PostgreSQL does not need the files in it, and the
            // primary still has them.
            Err(error) if !POSTGRES_ENTRIES.contains(&file_name(&file)) => {
                eprintln!("the new replica is missing a file from the primary: {error}")
            }
            moved => moved?,
        }
    }

    sync_folder(data)?;
    move_tablespaces()?;
    move_entry(&staging.join(GLOBAL))?;
    sync_folder(data)
}

/// Moves a file or folder. Between two disks, the original is deleted only after the copy has been flushed to
/// disk.
pub(super) fn move_file(from: &Path, to: &Path) -> Result<(), String> {
    let folder = to.parent().unwrap_or(to);
    DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(with_path(folder))?;
    match rename_no_replace(from, to) {
        Err(error) if [ErrorKind::CrossesDevices, ErrorKind::AlreadyExists].contains(&error.kind()) => {
            let mut copy = Command::new("cp");
            copy.args(["--archive", "--remove-destination", "--no-target-directory", "--"]).arg(from).arg(to);
            program::stdout(&mut copy, TimeLimit::Unlimited)?;
            program::stdout(
                Command::new("sync").args(["--file-system", "--"]).arg(folder),
                TimeLimit::Unlimited,
            )?;
            CopiedFile(to).remove_all(from).map_err(with_path(from))
        }
        moved => moved.map_err(with_path(from)),
    }
}

/// Whether PostgreSQL creates an entry with this name in the WAL folder.
fn is_wal_entry(name: &str) -> bool {
    let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
    let is_number = |length| stem.len() == length && stem.chars().all(|digit| digit.is_ascii_hexdigit());
    let is_segment = is_number(SEGMENT_NAME_DIGITS)
        && (["", "partial"].contains(&extension) || extension.ends_with(".backup"));
    is_segment
        || (is_number(TIMELINE_DIGITS) && extension == "history")
        || stem == "xlogtemp"
        || ["archive_status", "summaries", "RECOVERYXLOG", "RECOVERYHISTORY"].contains(&name)
}

/// Returns the last component of a path. A name that is not UTF-8 cannot be PostgreSQL's, so it is mapped to
/// `lost+found`, which is always left alone.
fn file_name(file: &Path) -> &str {
    file.file_name().and_then(OsStr::to_str).unwrap_or(LOST_AND_FOUND)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    const SEGMENT: &str = "000000010000000000000003";

    fn write(root: &Path, text: &str, files: &[&str]) {
        for file in files.iter().map(|file| root.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
    }

    /// Creates an old replica whose WAL and tablespace are outside the data directory, next to foreign files.
    fn create_old_replica() -> (tempfile::TempDir, PgCluster) {
        let disks = tempfile::tempdir().unwrap();
        let root = disks.path();
        write(
            root,
            "old",
            &["data/PG_VERSION", "data/global/pg_control", "data/base/1/2", "fast/PG_15_1/1/3"],
        );
        write(root, "old", &[&format!("wal/{SEGMENT}"), "wal/00000002.history"]);
        write(root, "other", &FOREIGN_FILES);
        fs::create_dir(root.join("data/pg_tblspc")).unwrap();
        symlink(root.join("fast"), root.join("data/pg_tblspc/7")).unwrap();
        symlink(root.join("wal"), root.join("data/pg_wal")).unwrap();
        (disks, "15/test".parse().unwrap())
    }

    const FOREIGN_FILES: [&str; 4] =
        ["data/lost+found/#12", "wal/notes.txt", "wal/lost+found/#13", "fast/PG_14_1/1/3"];

    #[test]
    fn a_new_replica_replaces_only_postgres_files() {
        let (disks, cluster) = create_old_replica();
        let root = disks.path();
        let data = root.join("data");
        let staging = data.join(STAGING_FOLDER);
        let read = |file: &str| fs::read_to_string(root.join(file)).unwrap_or_default();
        write(&data, "other", &["dump.sql", "dumps/own.sql", "dumps/nightly.sql"]);
        write(
            &staging,
            "new",
            &["PG_VERSION", "global/pg_control", "base/1/5", "lost+found/#12", "dumps/nightly.sql"],
        );
        write(&staging, "new", &["dumps/weekly.sql"]);
        write(&root.join("wal").join(STAGING_FOLDER), "new", &[SEGMENT]);
        symlink(root.join("wal").join(STAGING_FOLDER), staging.join(WAL)).unwrap();

        let old_replica = OldReplica::find(&cluster, &data).unwrap();
        assert!(old_replica.check_rewindable().unwrap().is_err());
        old_replica.protect_foreign_files(&staging).unwrap();
        old_replica.remove(&OutdatedReplica::for_tests(), &staging).unwrap();
        // A crash before the last step leaves no control file.
        assert!(
            move_new_replica_in(&staging, &data, || Err("crash".to_owned())).is_err()
                && !data.join(GLOBAL).exists()
        );
        move_new_replica_in(&staging, &data, || Ok(())).unwrap();
        assert!(data.join(WAL).is_symlink());
        assert_eq!(
            ["data/global/pg_control", "data/base/1/5", "data/dumps/weekly.sql", &format!("wal/{SEGMENT}")]
                .map(read),
            ["new"; 4]
        );
        assert_eq!(["data/base/1/2", "fast/PG_15_1/1/3", "wal/00000002.history"].map(read), [""; 3]);
        assert_eq!(
            (
                FOREIGN_FILES.map(read),
                ["data/dump.sql", "data/dumps/own.sql", "data/dumps/nightly.sql"].map(read)
            ),
            (["other"; 4].map(str::to_owned), ["other"; 3].map(str::to_owned))
        );
    }

    #[test]
    fn a_foreign_file_prevents_a_rewind() {
        let data = tempfile::tempdir().unwrap();
        let cluster = "15/test".parse().unwrap();
        write(
            data.path(),
            "",
            &[
                "PG_VERSION",
                "base/1/2",
                "pg_wal/00000002.history",
                REPLICA_FILE,
                ".palisade-new-7-0",
                "palisade-new/base",
            ],
        );
        let old_replica = OldReplica::find(&cluster, data.path()).unwrap();
        assert!(old_replica.check_rewindable().unwrap().is_ok());
        for file in ["dumps/own.sql", "autoprewarm.blocks", "log/audit.csv", "pg_wal/notes"] {
            write(data.path(), "", &[file]);
            assert_eq!(old_replica.check_rewindable().unwrap().err(), Some(data.path().join(file)));
            assert_eq!(old_replica.foreign_files().unwrap(), [Path::new(file)]);
            palisade_testing::remove_file(data.path().join(file)).unwrap();
        }
    }

    #[test]
    fn a_replica_that_is_moved_aside_keeps_its_wal_and_tablespaces() {
        let (disks, cluster) = create_old_replica();
        let root = disks.path();
        let destination = root.join("kept");
        fs::create_dir(&destination).unwrap();
        for _ in 0..2 {
            OldReplica::find(&cluster, &root.join("data")).unwrap().move_to(&destination).unwrap();
        }
        let read = |file: &str| fs::read_to_string(root.join(file)).unwrap_or_default();
        let files = ["kept/base/1/2", "kept/pg_tblspc/7/PG_15_1/1/3", &format!("kept/pg_wal/{SEGMENT}")];
        assert_eq!(files.map(read), ["old"; 3]);
        assert_eq!(FOREIGN_FILES.map(read), ["other"; 4]);
        assert!(root.join("data/pg_wal").is_symlink() && !root.join("wal").join(SEGMENT).exists());
    }

    #[test]
    fn a_mount_inside_a_replaced_folder_prevents_a_full_copy() {
        let (disks, cluster) = create_old_replica();
        let root = disks.path().canonicalize().unwrap();
        let old_replica = OldReplica::find(&cluster, &root.join("data")).unwrap();
        let is_refused = |path| old_replica.check_no_mount_inside(&[root.join(path)]).is_err();
        assert_eq!(["data/base/1", "fast/PG_15_1/1"].map(is_refused), [true; 2]);
        assert_eq!(["data", "data/dumps", "wal", "fast", "fast/PG_14_1"].map(is_refused), [false; 5]);
    }

    /// Replaces a folder with a link to itself, which not even root can list.
    fn make_unreadable(folder: &Path) {
        drop(palisade_testing::remove_dir_all(folder));
        symlink(folder, folder).unwrap();
    }

    #[test]
    fn a_folder_that_cannot_be_read_does_not_count_as_empty() {
        for folder in ["data/pg_tblspc", "fast", "wal"] {
            let (disks, cluster) = create_old_replica();
            let data = disks.path().join("data");
            let destination = disks.path().join("kept");
            fs::create_dir(&destination).unwrap();
            make_unreadable(&disks.path().join(folder));
            let moved =
                OldReplica::find(&cluster, &data).and_then(|old_replica| old_replica.move_to(&destination));
            assert!(moved.is_err() && data.join("base/1/2").exists(), "{folder}");
        }
        let (disks, _) = create_old_replica();
        make_unreadable(&disks.path().join("data/base/1"));
        assert!(palisade_postgres::has_user_data(&disks.path().join("data")).is_err());
    }

    #[test]
    fn an_unreadable_new_replica_gets_no_control_file() {
        let data = tempfile::tempdir().unwrap();
        let staging = data.path().join(STAGING_FOLDER);
        write(&staging, "new", &["global/pg_control"]);
        fs::create_dir(data.path().join(WAL)).unwrap();
        make_unreadable(&staging.join(WAL));
        assert!(
            move_new_replica_in(&staging, data.path(), || Ok(())).is_err()
                && !data.path().join(GLOBAL).exists()
        );
    }
}

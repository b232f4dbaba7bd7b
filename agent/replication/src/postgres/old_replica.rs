//! The files of the old copy while a new one takes its place.
//!
//! No folder of the cluster is renamed or deleted, only its content: each may be a mount point, lie behind a link, or have a parent in which
//! PostgreSQL's user cannot write. Files that PostgreSQL has not made stay where they are.

use std::ffi::OsStr;
use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_client::replication::REPLICA_FILE;
use palisade_os::destroy::{CopiedFile, NEW_REPLICA_FOLDER, OwnershipCheck, PrivateFiles, rename_no_replace};
use palisade_os::file::{ReadError, exists, list};
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::{AUTO_CONF_FILE, ConfigFileOwnership, WAL_POSITIONS_FILE};
use palisade_postgres::{DataFolders, LOST_AND_FOUND, PgCluster, folder_size, is_mount_point};

use super::full_copy::OutdatedReplica;
use super::tablespaces::{LINK_FOLDER, relink};
use super::write_probe::MIN_FREE_BYTES;
use crate::files::{free_bytes, sync_folder, with_path};

/// The folder in each place of the cluster that gets the new files.
pub(super) const STAGING_FOLDER: &str = NEW_REPLICA_FOLDER;
pub(super) const WAL: &str = "pg_wal";
/// The folder with the control file. Without that file, no program takes the rest for a copy.
const GLOBAL: &str = "global";
/// The folder in a kept copy that has its tablespaces.
const ENCLOSED: &str = "palisade-tablespaces";
/// The names in a data directory (PostgreSQL's manual, "Database File Layout").
const OF_POSTGRES: [&str; 34] = [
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
    ENCLOSED,
];
/// The letters in the name of a file of the WAL.
const SEGMENT_NAME: usize = 24;

pub(super) struct OldReplica<'a> {
    cluster: &'a PgCluster,
    places: DataFolders,
    /// The name in the data directory below which the server writes its log.
    log: Option<PathBuf>,
}

/// SAFE-14: `pg_rewind` would change only PostgreSQL's own files in the old copy.
pub(super) struct RewindableReplica(());

/// Owns the files of PostgreSQL in an old copy that is outdated.
struct OutdatedFiles<'a>(&'a OldReplica<'a>);

impl OwnershipCheck for OutdatedFiles<'_> {
    fn owns(&self, path: &Path) -> bool {
        let OldReplica { cluster, places, .. } = self.0;
        let top = path.strip_prefix(&places.data).ok().and_then(|inside| inside.iter().next());
        top.is_some_and(|top| self.0.is_of_postgres(Path::new(top)))
            || places.tablespaces.values().any(|location| {
                cluster.tablespace_folders(location).is_ok_and(|own| own.iter().any(|own| own == path))
            })
    }
}

impl<'a> OldReplica<'a> {
    /// Creates the data directory and the folder of the WAL if they are missing, as on a new disk.
    pub(super) fn find(cluster: &'a PgCluster, data: &Path) -> Result<Self, String> {
        let places = DataFolders::read(data)?;
        for folder in [&places.data].into_iter().chain(&places.wal).filter(|folder| !folder.is_dir()) {
            DirBuilder::new().mode(0o700).create(folder).map_err(|error| {
                format!(
                    "{0} does not exist, and cannot be created: {error}. Mount its disk, or run `install -d -o postgres -g postgres -m 0700 {0}`",
                    folder.display()
                )
            })?;
        }
        for folder in [&places.data].into_iter().chain(&places.wal).chain(places.tablespaces.values()) {
            if let Some(other) = cluster.other_cluster_in(folder)? {
                return Err(format!(
                    "PostgreSQL cluster {other} also has files in {}. Give one of the clusters another folder",
                    folder.display()
                ));
            }
        }
        let collects = cluster.read_setting("logging_collector").is_ok_and(|collects| collects == "on");
        let log = cluster.read_setting("log_directory").ok().filter(|_| collects).map(PathBuf::from);
        let log = log.map(|log| log.strip_prefix(data).unwrap_or(&log).to_owned());
        Ok(Self { cluster, places, log })
    }

    pub(super) fn data_folders(&self) -> &DataFolders {
        &self.places
    }

    /// The folder of the WAL, if it is a link or a disk.
    pub(super) fn separate_wal_folder(&self) -> Option<PathBuf> {
        let wal = self.places.data.join(WAL);
        (self.places.wal.is_some() || is_mount_point(&wal)).then_some(wal)
    }

    fn is_of_postgres(&self, file: &Path) -> bool {
        let name = name(file);
        OF_POSTGRES.contains(&name)
            || self.log.as_deref() == Some(Path::new(name))
            || ConfigFileOwnership::from_path(Path::new(name)) == ConfigFileOwnership::Generated
    }

    /// The files in the data directory that are not PostgreSQL's, by their paths in it. A link or an unreadable folder counts as a file.
    fn other_files(&self) -> Result<Vec<PathBuf>, ReadError> {
        let (mut open, mut files) = (self.files(|file| !self.is_of_postgres(file))?, Vec::new());
        while let Some(file) = open.pop() {
            if self.places.tablespaces.values().any(|location| *location == file) {
                continue;
            }
            if !file.is_symlink()
                && let Ok(inside) = list(&file)
            {
                open.extend(inside);
            } else {
                files.extend(file.strip_prefix(&self.places.data).map(Path::to_owned));
            }
        }
        Ok(files)
    }

    fn other_files_in_wal(&self) -> Result<Vec<PathBuf>, ReadError> {
        let mut files = list(&self.places.data.join(WAL))?;
        files.retain(|file| !is_of_wal(name(file)) && name(file) != STAGING_FOLDER);
        Ok(files)
    }

    /// The files in the data directory and in the folder of the WAL that are not PostgreSQL's, by their paths in the data directory.
    pub(super) fn foreign_files(&self) -> Result<Vec<PathBuf>, ReadError> {
        let in_wal = self.other_files_in_wal()?.into_iter().filter(|file| name(file) != LOST_AND_FOUND);
        let mut files = self.other_files()?;
        files.extend(in_wal.map(|file| Path::new(WAL).join(file.file_name().unwrap_or_default())));
        // `pg_rewind` would bring what the primary's link leads to.
        files.retain(|file| !self.places.data.join(file).is_symlink());
        Ok(files)
    }

    /// The inner error is a file that `pg_rewind` would destroy although it is not PostgreSQL's: that program makes every file as it is on
    /// the primary.
    pub(super) fn check_rewindable(&self) -> Result<Result<RewindableReplica, PathBuf>, ReadError> {
        let data = &self.places.data;
        let lost = exists(&data.join(LOST_AND_FOUND))?.then(|| data.join(LOST_AND_FOUND));
        let in_data = lost.into_iter().chain(self.other_files()?.into_iter().map(|file| data.join(file)));
        let mut elsewhere = self.other_files_in_wal()?;
        for location in self.places.tablespaces.values() {
            let own = self.cluster.tablespace_folders(location)?;
            elsewhere.extend(list(location)?.into_iter().filter(|file| !own.contains(file)));
        }
        Ok(in_data
            .chain(elsewhere)
            .find(|file| name(file) != STAGING_FOLDER)
            .map_or(Ok(RewindableReplica(())), Err))
    }

    /// Takes out of the `new` copy whatever would replace a file of this host that is not PostgreSQL's.
    pub(super) fn protect_foreign_files(&self, new: &Path) -> Result<(), String> {
        for file in self.other_files()? {
            let is_in_the_way = |path: &&Path| *path == file || new.join(path).is_file();
            if let Some(path) = file.ancestors().filter(is_in_the_way).last().map(|path| new.join(path)) {
                PrivateFiles.remove_all(&path).map_err(with_path(&path))?;
            }
        }
        Ok(())
    }

    /// SAFE-14: deletes the files of PostgreSQL. Its log stays unless the `new` copy brings one.
    pub(super) fn remove(&self, _: &OutdatedReplica, new: &Path) -> Result<(), String> {
        let data = &self.places.data;
        let remove = |path: &Path| OutdatedFiles(self).remove_all(path).map_err(with_path(path));
        remove(&data.join(GLOBAL).join("pg_control"))?;
        remove(&data.join("PG_VERSION"))?;
        sync_folder(data)?;
        // Before their links, which prove whose they are.
        for location in self.places.tablespaces.values() {
            self.cluster.tablespace_folders(location)?.iter().try_for_each(|folder| remove(folder))?;
        }
        let is_replaced = |file: &Path| {
            OF_POSTGRES.contains(&name(file)) || (self.is_of_postgres(file) && new.join(name(file)).exists())
        };
        let locations: Vec<PathBuf> = DataFolders::read(data)?
            .tablespaces
            .into_values()
            .chain(DataFolders::read(new)?.tablespaces.into_values())
            .collect();
        let holds_tablespace = |file: &Path| locations.iter().any(|location| location.starts_with(file));
        let own = self.files(|file| is_replaced(file) && !holds_tablespace(file))?;
        own.iter().try_for_each(|file| remove(file))
    }

    /// Moves the old copy into a folder, where it is a data directory of its own. After an interruption, it moves the rest.
    pub(super) fn move_to(&self, kept: &Path) -> Result<(), String> {
        let data = &self.places.data;
        let mut moves = Vec::new();
        for (oid, location) in &self.places.tablespaces {
            let folders = self.cluster.tablespace_folders(location)?.into_iter();
            moves.extend(folders.map(|folder| (kept.join(ENCLOSED).join(oid).join(name(&folder)), folder)));
        }
        let holds_tablespace =
            |file: &Path| self.places.tablespaces.values().any(|location| location.starts_with(file));
        // The file that says that the copy is partial belongs to the place.
        let files = self.files(|file| !holds_tablespace(file) && name(file) != REPLICA_FILE)?.into_iter();
        moves.extend(files.filter_map(|file| Some((kept.join(file.strip_prefix(data).ok()?), file))));
        let disk = |path: &Path| path.symlink_metadata().ok().map(|found| found.dev());
        let needed: u64 = moves
            .iter()
            .filter(|(_, from)| disk(from) != disk(kept))
            .map(|(_, from)| folder_size(from))
            .sum();
        let free = free_bytes(kept)?;
        if needed > 0 && free < needed + MIN_FREE_BYTES {
            return Err(format!(
                "the old replica has to be kept, and needs {} MiB in {}, which has {} MiB free. Free some space there",
                (needed + MIN_FREE_BYTES).div_ceil(1 << 20),
                kept.display(),
                free >> 20
            ));
        }
        moves.iter().try_for_each(|(to, from)| move_file(from, to))?;
        // Not within the location, where the next `pg_rewind` would delete them.
        for oid in list(&kept.join(ENCLOSED))? {
            relink(kept, name(&oid), &Path::new("..").join(ENCLOSED).join(name(&oid)))?;
        }
        sync_folder(kept)?;
        sync_folder(data)
    }

    /// The wanted files and folders of the data directory. A folder that has to stay is replaced by its content.
    fn files(&self, is_wanted: impl Fn(&Path) -> bool) -> Result<Vec<PathBuf>, ReadError> {
        let is_own = |file: &PathBuf| ![STAGING_FOLDER, LOST_AND_FOUND].contains(&name(file));
        let mut files = Vec::new();
        for file in list(&self.places.data)?.into_iter().filter(is_own).filter(|file| is_wanted(file)) {
            if name(&file) == WAL
                && (self.separate_wal_folder().is_some() || !self.other_files_in_wal()?.is_empty())
            {
                files.extend(list(&file)?.into_iter().filter(|file| is_of_wal(name(file))));
            } else if is_mount_point(&file) {
                // An administrator's disk may belong to root, and is then out of reach of PostgreSQL's programs too.
                let inside = list(&file).or_else(|error| {
                    if self.is_of_postgres(&file) { Err(error) } else { error.default_if_denied() }
                })?;
                files.extend(inside.into_iter().filter(is_own));
            } else {
                files.push(file);
            }
        }
        Ok(files)
    }
}

/// Moves a new copy into the data directory. `before_last` puts the tablespaces in place, whose links are there by then.
pub(super) fn move_new_replica_in(
    new: &Path,
    data: &Path,
    before_last: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    // The first is about the primary's copy, and the second belongs to its disk.
    let is_wanted =
        |file: &PathBuf| ![REPLICA_FILE, LOST_AND_FOUND, STAGING_FOLDER, GLOBAL].contains(&name(file));
    let one = |from: &Path| {
        let to = data.join(name(from));
        if !to.is_dir() {
            return move_file(from, &to);
        }
        list(from)?.iter().try_for_each(|file| move_file(file, &to.join(name(file))))?;
        sync_folder(&to)
    };
    for file in list(new)?.into_iter().filter(is_wanted) {
        match one(&file) {
            // An administrator's folder may belong to root. PostgreSQL does without its files, which the primary still has.
            Err(why) if !OF_POSTGRES.contains(&name(&file)) => {
                eprintln!("the new replica lacks a file of the primary: {why}")
            }
            moved => moved?,
        }
    }
    sync_folder(data)?;
    before_last()?;
    one(&new.join(GLOBAL))?;
    sync_folder(data)
}

/// Between two disks, the original is deleted only when its copy survives a power failure.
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

/// Whether PostgreSQL makes a file with this name in the folder of its WAL.
fn is_of_wal(name: &str) -> bool {
    let (stem, ending) = name.split_once('.').unwrap_or((name, ""));
    let is_number = |length| stem.len() == length && stem.chars().all(|one| one.is_ascii_hexdigit());
    let is_segment =
        is_number(SEGMENT_NAME) && (["", "partial"].contains(&ending) || ending.ends_with(".backup"));
    is_segment
        || (is_number(8) && ending == "history")
        || stem == "xlogtemp"
        || ["archive_status", "summaries", "RECOVERYXLOG", "RECOVERYHISTORY"].contains(&name)
}

/// A name that is not UTF-8 is not PostgreSQL's, so it is left alone as that of the file system's own folder is.
fn name(file: &Path) -> &str {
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

    /// An old copy with its WAL and a tablespace elsewhere, among files of others.
    fn disks() -> (tempfile::TempDir, PgCluster) {
        let disks = tempfile::tempdir().unwrap();
        let root = disks.path();
        write(
            root,
            "old",
            &["data/PG_VERSION", "data/global/pg_control", "data/base/1/2", "fast/PG_15_1/1/3"],
        );
        write(root, "old", &[&format!("wal/{SEGMENT}"), "wal/00000002.history"]);
        write(root, "other", &OF_OTHERS);
        fs::create_dir(root.join("data/pg_tblspc")).unwrap();
        symlink(root.join("fast"), root.join("data/pg_tblspc/7")).unwrap();
        symlink(root.join("wal"), root.join("data/pg_wal")).unwrap();
        (disks, "15/test".parse().unwrap())
    }

    const OF_OTHERS: [&str; 4] =
        ["data/lost+found/#12", "wal/notes.txt", "wal/lost+found/#13", "fast/PG_14_1/1/3"];

    #[test]
    fn a_new_copy_replaces_only_the_files_of_postgres() {
        let (disks, cluster) = disks();
        let (root, data) = (disks.path(), disks.path().join("data"));
        let (new, read) =
            (data.join(STAGING_FOLDER), |file: &str| fs::read_to_string(root.join(file)).unwrap_or_default());
        write(&data, "other", &["dump.sql", "dumps/own.sql", "dumps/nightly.sql"]);
        write(
            &new,
            "new",
            &["PG_VERSION", "global/pg_control", "base/1/5", "lost+found/#12", "dumps/nightly.sql"],
        );
        write(&new, "new", &["dumps/weekly.sql"]);
        write(&root.join("wal").join(STAGING_FOLDER), "new", &[SEGMENT]);
        symlink(root.join("wal").join(STAGING_FOLDER), new.join(WAL)).unwrap();
        let old = OldReplica::find(&cluster, &data).unwrap();
        assert!(old.check_rewindable().unwrap().is_err());
        old.protect_foreign_files(&new).unwrap();
        old.remove(&OutdatedReplica::for_tests(), &new).unwrap();
        // A crash before the last step leaves no control file.
        assert!(
            move_new_replica_in(&new, &data, || Err("crash".to_owned())).is_err()
                && !data.join(GLOBAL).exists()
        );
        move_new_replica_in(&new, &data, || Ok(())).unwrap();
        assert!(data.join(WAL).is_symlink());
        assert_eq!(
            ["data/global/pg_control", "data/base/1/5", "data/dumps/weekly.sql", &format!("wal/{SEGMENT}")]
                .map(read),
            ["new"; 4]
        );
        assert_eq!(["data/base/1/2", "fast/PG_15_1/1/3", "wal/00000002.history"].map(read), [""; 3]);
        assert_eq!(
            (
                OF_OTHERS.map(read),
                ["data/dump.sql", "data/dumps/own.sql", "data/dumps/nightly.sql"].map(read)
            ),
            (["other"; 4].map(str::to_owned), ["other"; 3].map(str::to_owned))
        );
    }

    #[test]
    fn a_file_that_is_not_of_postgres_has_to_leave_before_a_rewind() {
        let (data, cluster) = (tempfile::tempdir().unwrap(), "15/test".parse().unwrap());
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
        let old = OldReplica::find(&cluster, data.path()).unwrap();
        assert!(old.check_rewindable().unwrap().is_ok());
        for file in ["dumps/own.sql", "autoprewarm.blocks", "log/audit.csv", "pg_wal/notes"] {
            write(data.path(), "", &[file]);
            assert_eq!(old.check_rewindable().unwrap().err(), Some(data.path().join(file)));
            assert_eq!(old.foreign_files().unwrap(), [Path::new(file)]);
            palisade_testing::remove_file(data.path().join(file)).unwrap();
        }
    }

    #[test]
    fn a_kept_copy_has_its_wal_and_its_tablespaces() {
        let (disks, cluster) = disks();
        let (root, kept) = (disks.path(), disks.path().join("kept"));
        fs::create_dir(&kept).unwrap();
        for _ in 0..2 {
            OldReplica::find(&cluster, &root.join("data")).unwrap().move_to(&kept).unwrap();
        }
        let read = |file: &str| fs::read_to_string(root.join(file)).unwrap_or_default();
        let files = ["kept/base/1/2", "kept/pg_tblspc/7/PG_15_1/1/3", &format!("kept/pg_wal/{SEGMENT}")];
        assert_eq!(files.map(read), ["old"; 3]);
        assert_eq!(OF_OTHERS.map(read), ["other"; 4]);
        assert!(root.join("data/pg_wal").is_symlink() && !root.join("wal").join(SEGMENT).exists());
    }

    /// Not even root can list a link that leads to itself.
    fn make_unreadable(folder: &Path) {
        drop(palisade_testing::remove_dir_all(folder));
        symlink(folder, folder).unwrap();
    }

    #[test]
    fn a_folder_that_cannot_be_read_does_not_count_as_empty() {
        for folder in ["data/pg_tblspc", "fast", "wal"] {
            let (disks, cluster) = disks();
            let (data, kept) = (disks.path().join("data"), disks.path().join("kept"));
            fs::create_dir(&kept).unwrap();
            make_unreadable(&disks.path().join(folder));
            let moved = OldReplica::find(&cluster, &data).and_then(|old| old.move_to(&kept));
            assert!(moved.is_err() && data.join("base/1/2").exists(), "{folder}");
        }
        let (disks, _) = disks();
        make_unreadable(&disks.path().join("data/base/1"));
        assert!(palisade_postgres::has_user_data(&disks.path().join("data")).is_err());
    }

    #[test]
    fn a_new_copy_that_cannot_be_read_gets_no_control_file() {
        let data = tempfile::tempdir().unwrap();
        let new = data.path().join(STAGING_FOLDER);
        write(&new, "new", &["global/pg_control"]);
        fs::create_dir(data.path().join(WAL)).unwrap();
        make_unreadable(&new.join(WAL));
        assert!(
            move_new_replica_in(&new, data.path(), || Ok(())).is_err() && !data.path().join(GLOBAL).exists()
        );
    }
}

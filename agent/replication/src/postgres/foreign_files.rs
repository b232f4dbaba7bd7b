//! Protects *foreign files*, which are in the data directory but do not belong to PostgreSQL.
//!
//! `pg_rewind` would delete or overwrite them, so they are moved to a separate folder during a rewind and
//! moved back afterwards.

use std::path::{Path, PathBuf};

use palisade_os::destroy::{self, OwnershipCheck, remove_empty_folder};
use palisade_os::file::{exists, list};
use palisade_postgres::folder_size;

use super::full_copy::{self, create_first_possible, set_aside_paths};
use super::old_replica::{OldReplica, move_file};
use super::server::LocalServer;
use super::write_probe::MIN_FREE_BYTES;
use crate::files::{free_bytes, sync_folder, with_path};

/// The suffix of the folder for the foreign files. It contains no timestamp, so that the next attempt finds
/// the folder after a crash.
const FOLDER_SUFFIX: &str = "during-rewind";

/// Permits the deletion of a file that `pg_rewind` has copied from the primary to the original path of the
/// given foreign file.
struct FromPrimary<'a>(&'a Path);

impl OwnershipCheck for FromPrimary<'_> {
    fn owns(&self, path: &Path) -> bool {
        let is_folder = |path: &Path| path.symlink_metadata().map(|metadata| metadata.is_dir());
        matches!((is_folder(self.0), is_folder(path)), (Ok(false), Ok(false)))
    }
}

/// Moves the foreign files out of the data directory.
pub(super) fn set_aside(server: &LocalServer, old_replica: &OldReplica<'_>) -> Result<(), String> {
    let files = old_replica.foreign_files()?;
    if files.is_empty() {
        return Ok(());
    }
    let holding_folder = create_first_possible(set_aside_paths(server, FOLDER_SUFFIX)?)?;
    let bytes: u64 = files.iter().map(|file| folder_size(&server.data_folder.join(file))).sum();
    // The space is needed even if the files are only renamed, because `pg_rewind` then copies the primary's
    // versions.
    if free_bytes(&holding_folder)? < bytes + MIN_FREE_BYTES {
        return Err(format!(
            "{} has no room for the files that are not PostgreSQL's",
            holding_folder.display()
        ));
    }
    files
        .iter()
        .try_for_each(|file| move_file(&server.data_folder.join(file), &holding_folder.join(file)))?;
    sync_folder(&holding_folder)
}

/// Moves the foreign files back, including any that an interrupted attempt has left behind.
pub(super) fn put_back(server: &LocalServer) -> Result<(), String> {
    if !exists(&server.data_folder)? {
        return Ok(());
    }
    for holding_folder in set_aside_paths(server, FOLDER_SUFFIX)? {
        if exists(&holding_folder)?
            && let Err(error) =
                move_back(&holding_folder, &server.data_folder, full_copy::has_mixed_files(server))
        {
            // No file is lost, so this failure must not keep the replica from being rebuilt.
            let kept_folder = destroy::set_aside(&holding_folder)
                .map_err(with_path(&holding_folder))?
                .unwrap_or(holding_folder);
            eprintln!("some files that are not PostgreSQL's stay in {}: {error}", kept_folder.display());
        }
    }
    Ok(())
}

/// Moves the content of `from` into `to`. Continues after a failure, and returns the first error.
///
/// `has_mixed_files` means that files from the primary may have been copied into `to`.
fn move_back(from: &Path, to: &Path, has_mixed_files: bool) -> Result<(), String> {
    let move_entry = |file: &PathBuf| {
        let destination = to.join(file.file_name().unwrap_or_default());
        if file.is_dir() {
            return move_back(file, &destination, has_mixed_files);
        }
        // If the destination did not come from the primary, it is left over from an interrupted move between
        // two disks. Either file may then be incomplete, so neither may be deleted (SAFE-14).
        if !has_mixed_files && exists(&destination)? {
            return Err(format!("{} exists too", destination.display()));
        }
        FromPrimary(file).remove(&destination).map_err(with_path(&destination))?;
        move_file(file, &destination).and_then(|()| sync_folder(to))
    };
    let results: Vec<_> = list(from)?.iter().map(move_entry).collect();
    results.into_iter().collect::<Result<(), String>>()?;
    remove_empty_folder(from).map_err(with_path(from))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_local_file_replaces_the_version_from_the_primary() {
        let disk = tempfile::tempdir().unwrap();
        let [holding_folder, data] = ["aside", "data"].map(|name| disk.path().join(name));
        let files = [
            (&holding_folder, "server.key"),
            (&holding_folder, "dumps/own.sql"),
            (&data, "server.key"),
            (&data, "other"),
        ];
        for (folder, file) in files {
            fs::create_dir_all(folder.join(file).parent().unwrap()).unwrap();
            fs::write(folder.join(file), if *folder == holding_folder { "own" } else { "primary" }).unwrap();
        }
        move_back(&holding_folder, &data, true).unwrap();
        let read = |file| fs::read_to_string(data.join(file)).unwrap();
        assert_eq!(["server.key", "dumps/own.sql", "other"].map(read), ["own", "own", "primary"]);
        assert!(!holding_folder.exists());
    }

    #[test]
    fn safe_14_an_incomplete_copy_does_not_replace_its_original() {
        let [holding_folder, data] = ["wh", "whole"].map(|content| {
            let folder = tempfile::tempdir().unwrap();
            fs::write(folder.path().join("dump.sql"), content).unwrap();
            folder
        });
        let result = move_back(holding_folder.path(), data.path(), false);
        assert_eq!(fs::read_to_string(data.path().join("dump.sql")).unwrap(), "whole");
        assert!(result.is_err() && holding_folder.path().join("dump.sql").exists());
    }
}

//! Files among the data that are not PostgreSQL's. `pg_rewind` would delete or overwrite them, so they wait in a folder aside meanwhile.

use std::path::{Path, PathBuf};

use palisade_os::destroy::{self, OwnershipCheck, remove_empty_folder};
use palisade_os::file::{exists, list};
use palisade_postgres::folder_size;

use super::full_copy::{self, create_first_possible, set_aside_paths};
use super::old_replica::{OldReplica, move_file};
use super::server::LocalServer;
use super::write_probe::MIN_FREE_BYTES;
use crate::files::{free_bytes, sync_folder, with_path};

/// The ending of that folder. It has no time, so that the next attempt finds it after a crash.
const ASIDE: &str = "during-rewind";

/// Owns what `pg_rewind` has brought from the primary to the place of a file that waits aside.
struct FromPrimary<'a>(&'a Path);

impl OwnershipCheck for FromPrimary<'_> {
    fn owns(&self, path: &Path) -> bool {
        let kind = |path: &Path| path.symlink_metadata().map(|found| found.is_dir());
        matches!((kind(self.0), kind(path)), (Ok(false), Ok(false)))
    }
}

pub(super) fn set_aside(server: &LocalServer, old_copy: &OldReplica<'_>) -> Result<(), String> {
    let files = old_copy.foreign_files()?;
    if files.is_empty() {
        return Ok(());
    }
    let aside = create_first_possible(set_aside_paths(server, ASIDE)?)?;
    let bytes: u64 = files.iter().map(|file| folder_size(&server.data_folder.join(file))).sum();
    // `pg_rewind` needs the room for the primary's files, even if these are only renamed.
    if free_bytes(&aside)? < bytes + MIN_FREE_BYTES {
        return Err(format!("{} has no room for the files that are not PostgreSQL's", aside.display()));
    }
    files.iter().try_for_each(|file| move_file(&server.data_folder.join(file), &aside.join(file)))?;
    sync_folder(&aside)
}

/// Also after an attempt that was interrupted.
pub(super) fn put_back(server: &LocalServer) -> Result<(), String> {
    if !exists(&server.data_folder)? {
        return Ok(());
    }
    for aside in set_aside_paths(server, ASIDE)? {
        if exists(&aside)?
            && let Err(why) = move_back(&aside, &server.data_folder, full_copy::has_mixed_files(server))
        {
            // The replica matters more, and no file is lost.
            let kept = destroy::set_aside(&aside).map_err(with_path(&aside))?.unwrap_or(aside);
            eprintln!("some files that are not PostgreSQL's stay in {}: {why}", kept.display());
        }
    }
    Ok(())
}

/// It goes on after a failure. `has_mixed_files`: files of the primary may have arrived.
fn move_back(from: &Path, to: &Path, is_mixed: bool) -> Result<(), String> {
    let one = |file: &PathBuf| {
        let place = to.join(file.file_name().unwrap_or_default());
        if file.is_dir() {
            return move_back(file, &place, is_mixed);
        }
        // SAFE-14: a move between two disks was interrupted, so only one of the two files may be whole.
        if !is_mixed && exists(&place)? {
            return Err(format!("{} exists too", place.display()));
        }
        FromPrimary(file).remove(&place).map_err(with_path(&place))?;
        move_file(file, &place).and_then(|()| sync_folder(to))
    };
    let moved: Vec<_> = list(from)?.iter().map(one).collect();
    moved.into_iter().collect::<Result<(), String>>()?;
    remove_empty_folder(from).map_err(with_path(from))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_of_this_host_takes_its_place_again() {
        let disk = tempfile::tempdir().unwrap();
        let [aside, data] = ["aside", "data"].map(|name| disk.path().join(name));
        let files =
            [(&aside, "server.key"), (&aside, "dumps/own.sql"), (&data, "server.key"), (&data, "other")];
        for (folder, file) in files {
            fs::create_dir_all(folder.join(file).parent().unwrap()).unwrap();
            fs::write(folder.join(file), if *folder == aside { "own" } else { "primary" }).unwrap();
        }
        move_back(&aside, &data, true).unwrap();
        let read = |file| fs::read_to_string(data.join(file)).unwrap();
        assert_eq!(["server.key", "dumps/own.sql", "other"].map(read), ["own", "own", "primary"]);
        assert!(!aside.exists());
    }

    #[test]
    fn safe_14_half_a_copy_does_not_replace_its_original() {
        let [aside, data] = ["wh", "whole"].map(|content| {
            let folder = tempfile::tempdir().unwrap();
            fs::write(folder.path().join("dump.sql"), content).unwrap();
            folder
        });
        let moved = move_back(aside.path(), data.path(), false);
        assert_eq!(fs::read_to_string(data.path().join("dump.sql")).unwrap(), "whole");
        assert!(moved.is_err() && aside.path().join("dump.sql").exists());
    }
}

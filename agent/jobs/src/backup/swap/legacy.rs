//! Undoes a restore that was interrupted under version 0.3, which recorded its renames in another format.
//!
//! That format cannot show whether a restored file has been written to. A restored file that is already in
//! place is therefore never moved.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use palisade_os::destroy::remove_empty_folder;
use serde::{Deserialize, Serialize};

use super::exchange::{rename, sync_file_system};
use crate::backup::restore::STAGE_PREFIX;
use crate::backup::restore_paths::outermost_paths;
use crate::mounts::exists;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LegacyRenames {
    /// The source and destination of each rename.
    #[serde(default)]
    moves: Vec<(PathBuf, PathBuf)>,
    /// The folders that were created inside mount points to hold the previous content.
    #[serde(default, rename = "made")]
    created_folders: Vec<PathBuf>,
}

impl LegacyRenames {
    /// Returns the renames that put restored files in place.
    fn moves_into_place(&self) -> impl Iterator<Item = &(PathBuf, PathBuf)> {
        self.moves.iter().filter(|(from, _)| is_staged(from))
    }

    /// Returns the renames that have already set previous files aside.
    fn completed_moves_aside(&self) -> impl DoubleEndedIterator<Item = &(PathBuf, PathBuf)> {
        self.moves.iter().filter(|(from, to)| !is_staged(from) && exists(to))
    }

    pub(super) fn has_begun(&self) -> bool {
        self.completed_moves_aside().next().is_some()
    }

    /// Whether any restored file is in place, or any other file has taken the place of a previous one.
    pub(super) fn has_filled_any_target(&self) -> bool {
        self.moves_into_place().any(is_done) || self.completed_moves_aside().any(|(from, _)| exists(from))
    }

    pub(super) fn is_complete(&self) -> bool {
        let is_previous_set_aside = |to: &PathBuf| {
            self.moves.iter().all(|(from, kept)| from != to || is_staged(kept) || exists(kept))
        };
        self.moves_into_place()
            .all(|planned_move| is_done(planned_move) && is_previous_set_aside(&planned_move.1))
    }

    pub(super) fn targets(&self) -> Vec<PathBuf> {
        let mount_points = self.created_folders.iter().filter_map(|kept| kept.parent());
        outermost_paths(
            &self
                .moves_into_place()
                .map(|(_, to)| to.as_path())
                .chain(mount_points)
                .map(Path::to_owned)
                .collect::<Vec<_>>(),
        )
    }

    /// Returns the paths at which previous files are set aside.
    pub(super) fn set_aside_paths(&self) -> Vec<PathBuf> {
        let folder = |to: &PathBuf| {
            self.created_folders.iter().find(|folder| to.starts_with(folder)).unwrap_or(to).clone()
        };
        let kept = self.completed_moves_aside().filter(|(_, to)| !is_staged(to)).map(|(_, to)| folder(to));
        outermost_paths(&kept.collect::<Vec<_>>())
    }

    /// Moves the previous files back. Their original paths must be free.
    pub(super) fn undo(&self) -> Result<(), String> {
        for (from, to) in self.completed_moves_aside().rev() {
            rename(to, from)?;
        }
        for folder in &self.created_folders {
            // A folder that is not empty stays.
            drop(remove_empty_folder(folder));
        }
        self.targets().iter().try_for_each(|target| sync_file_system(target))
    }
}

fn is_done((from, to): &(PathBuf, PathBuf)) -> bool {
    !exists(from) && exists(to)
}

fn is_staged(path: &Path) -> bool {
    path.iter().any(|name| name.as_bytes().starts_with(STAGE_PREFIX.as_bytes()))
}

//! The renamings that version 0.3 has noted. The note does not tell whether a restored file has been written
//! to, so a restored file that is in its place always stays there.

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
    #[serde(default)]
    moves: Vec<(PathBuf, PathBuf)>,
    /// The folders within mount points that were made for the present content.
    #[serde(default)]
    made: Vec<PathBuf>,
}

impl LegacyRenames {
    /// The moves of restored files into their place.
    fn inward(&self) -> impl Iterator<Item = &(PathBuf, PathBuf)> {
        self.moves.iter().filter(|(from, _)| is_staged(from))
    }

    /// The moves of previous files out of their place that have happened.
    fn set_aside(&self) -> impl DoubleEndedIterator<Item = &(PathBuf, PathBuf)> {
        self.moves.iter().filter(|(from, to)| !is_staged(from) && exists(to))
    }

    pub(super) fn has_begun(&self) -> bool {
        self.set_aside().next().is_some()
    }

    /// Whether restored files are in their place, or other files in the place of previous ones.
    pub(super) fn has_placed(&self) -> bool {
        self.inward().any(is_done) || self.set_aside().any(|(from, _)| exists(from))
    }

    pub(super) fn is_complete(&self) -> bool {
        let moved_out = |to: &PathBuf| {
            self.moves.iter().all(|(from, kept)| from != to || is_staged(kept) || exists(kept))
        };
        self.inward().all(|one| is_done(one) && moved_out(&one.1))
    }

    pub(super) fn targets(&self) -> Vec<PathBuf> {
        let points = self.made.iter().filter_map(|kept| kept.parent());
        outermost_paths(
            &self.inward().map(|(_, to)| to.as_path()).chain(points).map(Path::to_owned).collect::<Vec<_>>(),
        )
    }

    /// Where previous files are.
    pub(super) fn set_aside_paths(&self) -> Vec<PathBuf> {
        let folder = |to: &PathBuf| self.made.iter().find(|made| to.starts_with(made)).unwrap_or(to).clone();
        let kept = self.set_aside().filter(|(_, to)| !is_staged(to)).map(|(_, to)| folder(to));
        outermost_paths(&kept.collect::<Vec<_>>())
    }

    /// Brings the previous files back to their free places.
    pub(super) fn undo(&self) -> Result<(), String> {
        self.set_aside().rev().try_for_each(|(from, to)| rename(to, from))?;
        // Only an empty folder can be removed this way.
        self.made.iter().for_each(|folder| drop(remove_empty_folder(folder)));
        self.targets().iter().try_for_each(|target| sync_file_system(target))
    }
}

fn is_done((from, to): &(PathBuf, PathBuf)) -> bool {
    !exists(from) && exists(to)
}

fn is_staged(path: &Path) -> bool {
    path.iter().any(|name| name.as_bytes().starts_with(STAGE_PREFIX.as_bytes()))
}

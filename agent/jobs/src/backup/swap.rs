//! Restored files take the place of the present ones, by renaming alone. So it is quick, and can be taken back.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::database::Database;
use crate::{at, time};

/// All renamings of one restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Swap {
    moves: Vec<(PathBuf, PathBuf)>,
    /// The folders within mount points that were made for the present content.
    made: Vec<PathBuf>,
    /// The workload whose files these are.
    pub(super) workload: Option<String>,
    /// The PostgreSQL cluster whose standby must not run meanwhile.
    pub(super) database: Option<Database>,
}

impl Swap {
    /// Plans that `staged` takes the place of `target`, whose present content becomes `kept`.
    pub(super) fn add(
        &mut self,
        stage: &Path,
        staged: &Path,
        target: &Path,
        kept: &Path,
    ) -> Result<(), String> {
        if !is_mount(target) {
            self.moves.extend(exists(target).then(|| (target.to_owned(), kept.to_owned())));
            self.moves.push((staged.to_owned(), target.to_owned()));
            return Ok(());
        }
        // A mount point cannot be renamed, but everything in it can.
        let present = entries(target).map_err(at(target))?.filter(|(path, _)| path != stage);
        self.moves.extend(present.map(|(path, name)| (path, kept.join(name))));
        self.moves.extend(entries(staged).map_err(at(staged))?.map(|(path, name)| (path, target.join(name))));
        self.made.push(kept.to_owned());
        let saved = fs::metadata(staged).map_err(at(staged))?;
        chown(target, Some(saved.uid()), Some(saved.gid())).map_err(at(target))?;
        fs::set_permissions(target, saved.permissions()).map_err(at(target))
    }

    /// Renames everything. The caller has noted this swap as a leftover, so a half-done one is taken back.
    pub(super) fn carry_out(&self) -> Result<(), String> {
        for folder in &self.made {
            fs::DirBuilder::new().mode(0o700).create(folder).map_err(at(folder))?;
        }
        // The restored data must be on the disk before it has its name, and the names before the workload starts.
        self.sync()?;
        self.moves.iter().try_for_each(|(from, to)| fs::rename(from, to).map_err(at(from)))?;
        self.sync()
    }

    /// Takes back what was renamed, however far that had got.
    pub(crate) fn undo(&self) -> Result<(), String> {
        if let Some(name) = &self.workload {
            let workloads = crate::agent::status().map(|status| status.workloads).unwrap_or_default();
            if workloads.iter().any(|workload| workload.name == *name && !workload.on.is_empty()) {
                return Err(format!(
                    "a restore was interrupted while it exchanged the files of workload {name}, which runs again. To get the previous files back, and lose all writes since the restore, run `palisade workload stop {name} --reason TEXT`"
                ));
            }
        }
        let _held = self.database.as_ref().map(Database::hold).transpose()?;
        for (from, to) in self.moves.iter().rev() {
            if exists(to) && !exists(from) {
                fs::rename(to, from).map_err(at(to))?;
            }
        }
        // Only an empty folder can be removed this way.
        self.made.iter().for_each(|folder| drop(fs::remove_dir(folder)));
        self.sync()
    }

    fn sync(&self) -> Result<(), String> {
        let folders: std::collections::BTreeSet<&Path> =
            self.moves.iter().filter_map(|(_, to)| to.parent()).collect();
        for folder in folders.into_iter().filter(|folder| folder.exists()) {
            File::open(folder).and_then(|open| Ok(nix::unistd::syncfs(open)?)).map_err(at(folder))?;
        }
        Ok(())
    }
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// The content of a directory, apart from what the file system itself keeps there.
fn entries(dir: &Path) -> io::Result<impl Iterator<Item = (PathBuf, OsString)>> {
    let entries: Vec<fs::DirEntry> = fs::read_dir(dir)?.collect::<Result<_, _>>()?;
    let entries = entries.into_iter().map(|entry| (entry.path(), entry.file_name()));
    Ok(entries.filter(|(_, name)| name != "lost+found"))
}

/// Whether a restore would replace something. An empty directory is where a file system was mounted, or a workload was prepared.
pub(super) fn is_there(target: &Path) -> bool {
    match entries(target) {
        Ok(mut entries) => {
            entries.any(|(_, name)| !name.to_string_lossy().starts_with(super::restore::STAGE))
        }
        Err(_) => target.symlink_metadata().is_ok_and(|file| !file.is_dir()),
    }
}

pub(super) fn is_mount(target: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|file| file.dev()).ok();
    target.parent().is_some_and(|parent| device(target).is_some() && device(target) != device(parent))
}

/// A free name for the present content, which tells what has taken its place.
pub(super) fn kept_beside(target: &Path, time: SystemTime) -> PathBuf {
    let time = time::shown(time);
    let (folder, name) = if is_mount(target) {
        (target, String::new())
    } else {
        let name = target.file_name().unwrap_or_default().to_string_lossy().into_owned();
        (target.parent().unwrap_or(target), format!("{name}."))
    };
    let named = |number: u32| {
        let number = if number == 1 { String::new() } else { format!("-{number}") };
        folder.join(format!("{name}before-restore-of-{time}{number}"))
    };
    (1..u32::MAX).map(named).find(|path| !exists(path)).unwrap_or_else(|| named(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swap_is_taken_back_from_every_step_and_twice() {
        for done in 0..=4 {
            let folder = tempfile::tempdir().unwrap();
            let path = |name: String| folder.path().join(name);
            let mut swap = Swap::default();
            for name in ["one", "two"] {
                fs::write(path(name.to_owned()), "live").unwrap();
                fs::write(path(format!("{name}.new")), "restored").unwrap();
                swap.add(
                    folder.path(),
                    &path(format!("{name}.new")),
                    &path(name.to_owned()),
                    &path(format!("{name}.kept")),
                )
                .unwrap();
            }
            Swap { moves: swap.moves[..done].to_vec(), ..Swap::default() }.carry_out().unwrap();
            let read = |name: &str| fs::read_to_string(path(name.to_owned())).unwrap_or_default();
            assert_eq!(read("two") == "restored", done == 4);
            for _ in 0..2 {
                swap.undo().unwrap();
                assert_eq!(
                    ["one", "two", "one.kept", "two.new"].map(read),
                    ["live", "live", "", "restored"],
                    "after {done} steps"
                );
            }
        }
    }
}

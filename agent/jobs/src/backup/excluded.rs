//! Preserves the files that a backup excludes when a restored directory replaces the live one.
//!
//! Excluded files are not in the backup, so they would disappear with the live directory. They are therefore
//! hard-linked into the restored tree, which also leaves the previous tree complete.

use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_os::file;

use super::attributes::FileAttributes;
use super::restore_paths::RestoredPath;
use super::swap::is_reserved_entry;
use crate::job::JobError;
use crate::mounts::{MountLayout, exists, is_directory};
use crate::run::JobRun;

/// The maximum number of paths passed to one `cp` command.
const PATHS_PER_COMMAND_MAX: usize = 200;

/// Links the live files that match restic's exclude `patterns` into the restored tree. The workload must be
/// stopped.
pub(super) fn link_into_restored_tree(
    path: &RestoredPath,
    patterns: &[String],
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    if patterns.is_empty() || !path.has_files() {
        return Ok(());
    }

    let mounts: Vec<PathBuf> =
        MountLayout::read()?.mounts_below(&path.target).into_iter().map(|inner| inner.mount_point).collect();
    let mut pending = vec![(path.target.clone(), path.staged_path())];
    while let Some((live, staged)) = pending.pop() {
        if !is_directory(&live) || (exists(&staged) && !is_directory(&staged)) {
            continue;
        }

        let mut excluded = Vec::new();
        for entry in file::list(&live)? {
            let Some(name) =
                entry.file_name().filter(|name| !is_reserved_entry(name) && !mounts.contains(&entry))
            else {
                continue;
            };
            let restored = staged.join(name);
            if !exists(&restored) && is_excluded(&path.backup_path_of(&entry), patterns) {
                excluded.push(entry);
            } else {
                pending.push((entry, restored));
            }
        }

        for batch in excluded.chunks(PATHS_PER_COMMAND_MAX) {
            create_missing_folders(&live, &staged)?;
            let mut link = Command::new("cp");
            link.args(["--archive", "--link", "--one-file-system", "--target-directory"])
                .arg(&staged)
                .arg("--")
                .args(batch);
            run.run_checked(&mut link)?;
        }
    }
    Ok(())
}

/// Creates `staged` and any missing parents, each with the attributes of the corresponding live directory.
fn create_missing_folders(live: &Path, staged: &Path) -> Result<(), String> {
    let missing: Vec<_> =
        live.ancestors().zip(staged.ancestors()).take_while(|(_, staged)| !exists(staged)).collect();
    for (live, staged) in missing.into_iter().rev() {
        std::fs::create_dir(staged).map_err(crate::with_path(staged))?;
        FileAttributes::from_path(live)?.apply_to(staged)?;
    }
    Ok(())
}

/// Whether restic would exclude `path`. As described under "Excluding Files" in its manual, the last pattern
/// that matches the path or one of its parents decides. A leading `!` includes the path again.
fn is_excluded(path: &Path, patterns: &[String]) -> bool {
    let names: Vec<&OsStr> = path.iter().skip(1).collect();
    let last_match = patterns
        .iter()
        .rfind(|pattern| matches_pattern(&names, pattern.strip_prefix('!').unwrap_or(pattern)));
    last_match.is_some_and(|pattern| !pattern.starts_with('!'))
}

/// Whether `pattern` matches the path with the components `names`, or one of its parents.
fn matches_pattern(names: &[&OsStr], pattern: &str) -> bool {
    let mut globs: Vec<&str> = pattern.split('/').filter(|glob| !["", "."].contains(glob)).collect();
    if !pattern.starts_with('/') {
        // A relative pattern can match at any depth.
        globs.insert(0, "**");
    }

    // The indices in `names` at which the next glob may match, in ascending order.
    let mut positions = vec![0];
    for glob in globs {
        positions = match (glob, positions.first()) {
            ("**", Some(first)) => (*first..=names.len()).collect(),
            _ => positions
                .iter()
                .filter(|index| names.get(**index).is_some_and(|name| matches_glob(name, glob)))
                .map(|index| index + 1)
                .collect(),
        };
    }
    !pattern.is_empty() && !positions.is_empty()
}

fn matches_glob(name: &OsStr, pattern: &str) -> bool {
    let (Ok(name), Ok(pattern)) = (CString::new(name.as_bytes()), CString::new(pattern)) else {
        return false;
    };
    // SAFETY: both strings are NUL-terminated and outlive the call.
    unsafe { nix::libc::fnmatch(pattern.as_ptr(), name.as_ptr(), 0) == 0 }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_pattern_matches_as_in_restic() {
        for (patterns, expected) in [
            ("/srv/shop/videos", true),
            ("/srv/shop/videos/", true),
            ("/shop/videos", false),
            ("shop/videos", true),
            ("video", false),
            ("*.mp[34]", true),
            ("/srv/*.mp4", false),
            ("/srv/**/*.mp4", true),
            ("/srv/shop/**/videos", true),
            ("/srv/shop/videos/one.mp4/*", false),
            ("videos/* !one.*", false),
        ] {
            let patterns: Vec<String> = patterns.split(' ').map(str::to_owned).collect();
            assert_eq!(
                super::is_excluded("/srv/shop/videos/one.mp4".as_ref(), &patterns),
                expected,
                "{patterns:?}"
            );
        }
    }
}

//! What a backup has left out stays in the live tree. The restored tree gets hard links to it, so the previous tree stays whole too.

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

/// The most paths in one command line.
const PATHS_MAX: usize = 200;

/// Links the present files that match these patterns of restic into the restored tree. The workload must be stopped.
pub(super) fn link_into_restored_tree(
    place: &RestoredPath,
    patterns: &[String],
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    if patterns.is_empty() || !place.has_files() {
        return Ok(());
    }
    let mounts: Vec<PathBuf> =
        MountLayout::read()?.mounts_below(&place.target).into_iter().map(|inner| inner.mount_point).collect();
    let mut open = vec![(place.target.clone(), place.staged_path())];
    while let Some((live, staged)) = open.pop() {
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
            if !exists(&restored) && is_excluded(&place.backup_path_of(&entry), patterns) {
                excluded.push(entry);
            } else {
                open.push((entry, restored));
            }
        }
        for some in excluded.chunks(PATHS_MAX) {
            make_like(&live, &staged)?;
            let mut link = Command::new("cp");
            link.args(["--archive", "--link", "--one-file-system", "--target-directory"])
                .arg(&staged)
                .arg("--")
                .args(some);
            run.run_checked(&mut link)?;
        }
    }
    Ok(())
}

/// Makes the directories that are newer than the backup.
fn make_like(live: &Path, staged: &Path) -> Result<(), String> {
    let missing: Vec<_> =
        live.ancestors().zip(staged.ancestors()).take_while(|(_, staged)| !exists(staged)).collect();
    missing.into_iter().rev().try_for_each(|(live, staged)| {
        std::fs::create_dir(staged).map_err(crate::with_path(staged))?;
        FileAttributes::from_path(live)?.apply_to(staged)
    })
}

/// By "Excluding Files" in restic's manual: the last pattern that matches the path, or a directory above it, counts.
fn is_excluded(path: &Path, patterns: &[String]) -> bool {
    let names: Vec<&OsStr> = path.iter().skip(1).collect();
    let matches = |pattern: &&String| {
        let pattern = pattern.strip_prefix('!').unwrap_or(pattern);
        let anywhere = (!pattern.starts_with('/')).then_some("**");
        let parts = pattern.split('/').filter(|part| !["", "."].contains(part));
        // The numbers of the names that the parts so far can have matched.
        let ends = anywhere.into_iter().chain(parts).fold(vec![0], |ends: Vec<usize>, part| {
            match (part, ends.first()) {
                ("**", Some(first)) => (*first..=names.len()).collect(),
                _ => ends
                    .iter()
                    .filter(|end| names.get(**end).is_some_and(|name| is_like(name, part)))
                    .map(|end| end + 1)
                    .collect(),
            }
        });
        !pattern.is_empty() && !ends.is_empty()
    };
    patterns.iter().rfind(matches).is_some_and(|pattern| !pattern.starts_with('!'))
}

fn is_like(name: &OsStr, pattern: &str) -> bool {
    let (Ok(name), Ok(pattern)) = (CString::new(name.as_bytes()), CString::new(pattern)) else {
        return false;
    };
    // SAFETY: both strings end with a zero, and outlive the call.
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

//! Finds the program and the libraries that were replaced on disk after the server started, for example by a
//! package upgrade.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::Pid;

/// Describes the outdated binaries that the postmaster has loaded. `program` is the executable that a restart
/// would run.
pub(super) fn replaced_binaries(server: Pid, program: &Path) -> Vec<String> {
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let running = identity(Path::new(&format!("/proc/{server}/exe")));
    if running.is_some() && running != identity(program) {
        // The libraries are not listed as well, since the restart is needed in any case.
        return vec![format!("new program {}", program.display())];
    }
    let maps = fs::read_to_string(format!("/proc/{server}/maps")).unwrap_or_default();
    deleted_executable_files(&maps).into_iter().map(|library| format!("new library {library}")).collect()
}

/// Returns the deleted files that are mapped as code (`man proc_pid_maps`). Shared memory is also shown as
/// deleted, but is not executable.
fn deleted_executable_files(maps: &str) -> BTreeSet<&str> {
    let code = maps.lines().filter(|line| line.split(' ').nth(1) == Some("r-xp"));
    code.filter_map(|line| line.get(line.find('/')?..)?.strip_suffix(" (deleted)")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_executable_mappings_of_deleted_files_are_reported() {
        let maps = "7f00-7f10 r-xp 00002000 fe:01 12     /usr/lib/my libs/audit.so (deleted)\n\
                    7f10-7f20 r--p 00000000 fe:01 12     /usr/lib/my libs/audit.so (deleted)\n\
                    7f20-7f30 r-xp 00002000 fe:01 13     /usr/lib/libc.so.6\n\
                    7f30-7f40 rw-s 00000000 00:01 14     /dev/zero (deleted)\n";
        assert_eq!(Vec::from_iter(deleted_executable_files(maps)), ["/usr/lib/my libs/audit.so"]);
    }
}

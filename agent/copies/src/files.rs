//! Files and programs.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

pub(crate) fn write_if_changed(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    if fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    replace(path, text.as_bytes(), mode)
}

/// Replaces a file as a whole, so that a power failure leaves the old or the new one.
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), String> {
    let mut new = path.as_os_str().to_owned();
    new.push(".palisade-new");
    let new = Path::new(&new);
    let write = || -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(new)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(new, path)
    };
    write().map_err(at(path))?;
    path.parent().map_or(Ok(()), sync_folder)
}

pub(crate) fn sync_folder(folder: &Path) -> Result<(), String> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(at(folder))
}

pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> String {
    let path = path.display().to_string();
    move |error| format!("{path}: {error}")
}

/// Runs a program to its end, and returns what it has written. The error has the last line that the program has written about it.
pub(crate) fn output(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let ended = command.stdin(Stdio::null()).output().map_err(|error| format!("{program}: {error}"))?;
    if ended.status.success() {
        return Ok(String::from_utf8_lossy(&ended.stdout).into_owned());
    }
    let errors = String::from_utf8_lossy(&ended.stderr);
    let last = errors.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("no message");
    Err(format!("{program}: {last} ({})", ended.status))
}

/// The room on the disk of this folder.
pub(crate) fn free_bytes(folder: &Path) -> Result<u64, String> {
    Ok(disk_bytes(folder)?.0)
}

/// The room on the disk of this folder, and the size of this disk.
pub(crate) fn disk_bytes(folder: &Path) -> Result<(u64, u64), String> {
    let disk =
        nix::sys::statvfs::statvfs(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    Ok((disk.blocks_available() * disk.fragment_size(), disk.blocks() * disk.fragment_size()))
}

//! POSIX record locks (see fcntl(2)) on a whole file. Unlike with flock(2), the kernel can report which
//! process holds such a lock. The lock is released when that process exits.

use std::fs::File;
use std::io;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::unistd::Pid;

/// Takes the write lock, or fails if another process holds it.
pub(crate) fn try_lock(file: &File) -> io::Result<()> {
    Ok(fcntl(file, FcntlArg::F_SETLK(&whole_file_write_lock())).map(drop)?)
}

/// Returns the other process that holds the lock, if any.
pub(crate) fn holder(file: &File) -> Option<Pid> {
    let mut lock = whole_file_write_lock();
    fcntl(file, FcntlArg::F_GETLK(&mut lock)).ok()?;
    if lock.l_pid > 0 { Some(Pid::from_raw(lock.l_pid)) } else { None }
}

fn whole_file_write_lock() -> libc::flock {
    // SAFETY: `flock` has only integer fields, so all zeros is a valid value. The set of fields depends on
    // the architecture. A start and a length of zero cover the whole file.
    let lock: libc::flock = unsafe { std::mem::zeroed() };
    libc::flock { l_type: libc::F_WRLCK as libc::c_short, ..lock }
}

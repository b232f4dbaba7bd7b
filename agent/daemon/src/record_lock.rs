//! Locks of fcntl(2) on a whole file. The kernel tells which process has one, and ends it with that process.

use std::fs::File;
use std::io;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::unistd::Pid;

/// Takes the lock, unless another process has it.
pub(crate) fn try_lock(file: &File) -> io::Result<()> {
    Ok(fcntl(file, FcntlArg::F_SETLK(&whole_file())).map(drop)?)
}

/// The other process that has the lock.
pub(crate) fn holder(file: &File) -> Option<Pid> {
    let mut lock = whole_file();
    fcntl(file, FcntlArg::F_GETLK(&mut lock)).ok()?;
    (lock.l_pid > 0).then(|| Pid::from_raw(lock.l_pid))
}

fn whole_file() -> libc::flock {
    // SAFETY: it consists of numbers, whose count depends on the architecture. Zeros mean the whole file.
    let lock: libc::flock = unsafe { std::mem::zeroed() };
    libc::flock { l_type: libc::F_WRLCK as libc::c_short, ..lock }
}

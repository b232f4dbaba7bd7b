//! Locks the witness's memory and gives it a real-time priority, so that it still answers on an overloaded
//! machine.
//!
//! Both are optional. If one is refused, the witness runs anyway, and logs which permission is missing.

use std::fmt;
use std::io;

use nix::libc;
use nix::sys::mman::{MlockAllFlags, mlockall};

/// A priority above ordinary processes, and below the kernel's real-time threads, which run at priority 50.
const PRIORITY: libc::c_int = 20;

/// A setting that could not be applied, and the permission that it requires.
#[derive(Debug)]
pub(crate) struct RealtimeWarning {
    problem: &'static str,
    requirement: &'static str,
    source: io::Error,
}

impl fmt::Display for RealtimeWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}. This needs {}", self.problem, self.source, self.requirement)
    }
}

/// Applies both settings, and returns a warning for each that was refused. Call this after the large
/// allocations at startup.
pub(crate) fn apply() -> Vec<RealtimeWarning> {
    release_free_memory();
    let mut warnings = Vec::new();
    if let Err(source) = lock_memory() {
        warnings.push(RealtimeWarning {
            problem: "the witness's memory is not locked",
            requirement: "CAP_IPC_LOCK or LimitMEMLOCK=infinity",
            source,
        });
    }
    if let Err(source) = raise_priority() {
        warnings.push(RealtimeWarning {
            problem: "the witness has no real-time priority",
            requirement: "CAP_SYS_NICE or LimitRTPRIO=20, and no RestrictRealtime=",
            source,
        });
    }
    warnings
}

/// Gives free heap memory back to the system. Without this, the memory that was needed to parse the
/// configuration would stay locked. musl's allocator does this by itself.
pub(crate) fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim only gives free memory back to the system; it takes the allocator's own locks.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Locks each page when it is first touched. Locking all mapped pages up front would exceed the witness's
/// memory budget.
fn lock_memory() -> io::Result<()> {
    // nix does not define MCL_ONFAULT (Linux 4.4) on all targets.
    let on_fault = MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT);
    mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE | on_fault)?;
    Ok(())
}

/// Sets SCHED_RR for the calling thread. Threads for DNS lookups do not inherit the policy.
fn raise_priority() -> io::Result<()> {
    // The kernel's `sched_param` is a single int. The struct in libc has more fields on musl.
    let parameters: libc::c_int = PRIORITY;
    let policy = libc::SCHED_RR | libc::SCHED_RESET_ON_FORK;
    // musl's wrapper always fails with ENOSYS, so this makes the system call directly.
    // SAFETY: `parameters` outlives the call, and the kernel reads one int from it. The thread id 0 means the
    // calling thread.
    let result = unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const parameters) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

//! Keeps the agent responsive while the host is short of memory or CPU time, so that an overloaded host is
//! not mistaken for a dead one.
//!
//! The agent locks its memory, takes a real-time priority, and exempts itself from the out-of-memory killer.
//! A protection that the system refuses causes only a warning. Child processes and later threads do not
//! inherit the priority.

use std::fmt;
use std::io;

use nix::libc;
use nix::sys::mman::{MlockAllFlags, mlockall};

/// The stack size of the agent's threads, which is small because the memory is locked. The thread with the
/// deepest stack is the audit log's writer. Even in a debug build, it uses less than a quarter of this size.
pub(crate) const THREAD_STACK_BYTES: usize = 256 * 1024;
/// The real-time priority, which is below that of the kernel's own threads (50).
const PRIORITY: libc::c_int = 20;
const OOM_SCORE: &str = "-1000";
/// `MCL_ONFAULT` exists since Linux 4.4, but nix does not define it for every target.
const ON_FAULT: MlockAllFlags = MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT);

/// A protection that the system has refused.
#[derive(Debug)]
pub(crate) struct MissingProtection {
    problem: &'static str,
    /// The capability or unit setting that would grant the protection.
    requirement: &'static str,
    source: io::Error,
}

impl fmt::Display for MissingProtection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}. This needs {}", self.problem, self.source, self.requirement)
    }
}

impl std::error::Error for MissingProtection {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

/// Applies all protections, and returns those that were refused. Call this on the main loop's thread, before
/// the first heartbeat is sent.
///
/// The stacks of existing threads become fully resident. Those of later threads are locked only as far as
/// they are used.
#[must_use]
pub(crate) fn apply() -> Vec<MissingProtection> {
    apply_remaining(lock_memory())
}

/// Like [`apply`], but locks only the pages that are touched. This is for a process that uses only a small
/// part of the binary.
#[must_use]
pub(crate) fn apply_to_small_process() -> Vec<MissingProtection> {
    apply_remaining(
        mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE | ON_FAULT).map_err(Into::into),
    )
}

/// Applies the remaining protections, and returns all that were refused, including the memory lock.
fn apply_remaining(lock_result: io::Result<()>) -> Vec<MissingProtection> {
    let mut missing = Vec::new();
    if let Err(source) = lock_result {
        missing.push(MissingProtection {
            problem: "the agent's memory is not locked",
            requirement: "CAP_IPC_LOCK or LimitMEMLOCK=infinity",
            source,
        });
    }
    if let Err(source) = raise_priority() {
        missing.push(MissingProtection {
            problem: "the agent has no real-time priority",
            requirement: "CAP_SYS_NICE or LimitRTPRIO=20, and no RestrictRealtime=",
            source,
        });
    }
    if let Err(source) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE) {
        missing.push(MissingProtection {
            problem: "the agent is not protected from the out-of-memory killer",
            requirement: "CAP_SYS_RESOURCE or OOMScoreAdjust=-1000",
            source,
        });
    }
    missing
}

/// Faults in and locks all current mappings. Later mappings are locked only as they are touched, because the
/// whole stack and malloc arena of every thread would otherwise become resident.
fn lock_memory() -> io::Result<()> {
    mlockall(MlockAllFlags::MCL_CURRENT)?;
    mlockall(MlockAllFlags::MCL_FUTURE | ON_FAULT)?;
    Ok(())
}

/// Sets `SCHED_RR` for the calling thread, with reset-on-fork so that no workload or helper program inherits
/// it.
fn raise_priority() -> io::Result<()> {
    // The kernel's `sched_param` is a single int, whereas musl's struct has more fields.
    let parameters: libc::c_int = PRIORITY;
    let policy = libc::SCHED_RR | libc::SCHED_RESET_ON_FORK;
    // The raw system call is used because musl's wrapper always fails with ENOSYS.
    // SAFETY: the kernel reads one int from `parameters`, which outlives the call. Thread 0 is the caller.
    let result = unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const parameters) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Runs [`child_process_applies_the_protections`] in a new process, under the command `wrapper`. Returns
    /// the observations that it prints.
    fn apply_in_child_process(wrapper: &[&str]) -> Vec<String> {
        let program = std::env::current_exe().unwrap();
        let mut argv = wrapper.iter().map(Into::into).chain([program.into_os_string()]);
        let mut command = Command::new(argv.next().unwrap());
        command.args(argv).args([
            "--exact",
            "--nocapture",
            "realtime::tests::child_process_applies_the_protections",
        ]);
        let output = command.env("PALISADE_TEST_APPLY", "1").output().expect("the process cannot be started");
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().filter_map(|line| line.strip_prefix("saw ")).map(str::to_owned).collect()
    }

    /// The child process of the other tests. The protections affect a whole process, so they cannot be
    /// applied in the test runner.
    #[test]
    fn child_process_applies_the_protections() {
        if std::env::var_os("PALISADE_TEST_APPLY").is_none() {
            return;
        }
        // The scheduling policy is field 41 of `stat`, which is the 39th after the command name.
        let policy = |stat: &str| stat.rsplit(") ").next().unwrap().split(' ').nth(38).unwrap().to_owned();
        println!();
        for missing in apply() {
            println!("saw {missing}");
        }
        println!("saw policy {}", policy(&std::fs::read_to_string("/proc/thread-self/stat").unwrap()));
        let thread = std::thread::spawn(|| std::fs::read_to_string("/proc/thread-self/stat").unwrap());
        println!("saw thread's policy {}", policy(&thread.join().unwrap()));
        let child = Command::new("cat").arg("/proc/self/stat").output().unwrap();
        println!("saw child's policy {}", policy(&String::from_utf8(child.stdout).unwrap()));
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let kib = |name: &str| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            line.trim_start_matches(':').trim().trim_end_matches(" kB").parse().unwrap()
        };
        println!("saw locked {}", kib("VmLck") > 0);
        println!("saw oom {}", std::fs::read_to_string("/proc/self/oom_score_adj").unwrap().trim());
        // The unused part of a new thread's stack must not become resident.
        let before = resident_kib();
        let (exit_sender, exit_receiver) = std::sync::mpsc::channel::<()>();
        let (started_sender, started_receiver) = std::sync::mpsc::channel();
        let sleeper = std::thread::Builder::new().stack_size(64 << 20).spawn(move || {
            started_sender.send(()).unwrap();
            exit_receiver.recv().unwrap();
        });
        started_receiver.recv().unwrap();
        println!("saw small stack {}", resident_kib() < before + 1024);
        exit_sender.send(()).unwrap();
        sleeper.unwrap().join().unwrap();
    }

    fn resident_kib() -> u64 {
        let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
        pages.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4
    }

    #[test]
    #[ignore = "needs root"]
    fn root_gets_all_protections_and_the_priority_is_not_inherited() {
        let mut observations = apply_in_child_process(&[]);
        // In a container, root may lack CAP_SYS_RESOURCE. Only the protection from the out-of-memory killer
        // is then refused.
        const CAP_SYS_RESOURCE: u32 = 24;
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap().trim();
        let has_capability = u64::from_str_radix(effective, 16).unwrap() >> CAP_SYS_RESOURCE & 1 == 1;
        if !has_capability {
            assert!(
                observations.remove(0).starts_with(
                    "the agent is not protected from the out-of-memory killer: Permission denied"
                )
            );
        }
        let oom = if has_capability { "oom -1000" } else { "oom 0" };
        let expected =
            ["policy 2", "thread's policy 0", "child's policy 0", "locked true", oom, "small stack true"];
        assert_eq!(observations, expected, "this test needs root");
    }

    #[test]
    fn missing_capabilities_are_reported_and_are_not_fatal() {
        let observations = apply_in_child_process(&["setpriv", "--bounding-set=-all", "--inh-caps=-all"]);
        let text = observations.join("\n");
        for name in ["CAP_SYS_NICE or LimitRTPRIO", "CAP_SYS_RESOURCE or OOMScoreAdjust", "policy 0"] {
            assert!(text.contains(name), "{name}: {text}");
        }
    }
}

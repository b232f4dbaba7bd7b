//! Operating system helpers that all of Palisade's programs share: running programs, inspecting the host,
//! replacing and deleting files, reading secrets, polling, and loading `cluster.toml`.
//!
//! All functions are blocking. The agent's run loop must not call any that waits for a disk or a program.

pub mod config_file;
pub mod destroy;
pub mod file;
pub mod host;
pub mod program;
pub mod secret;
pub mod staged;
pub mod sync;
pub mod systemd;
pub mod time;
pub mod wait;

/// Prevents core dumps of this process, because its memory holds keys and passwords (SAFE-6).
///
/// The size limit alone is not enough, because the kernel ignores it when it pipes a dump to a program.
pub fn disable_core_dumps() {
    // Errors are ignored. Neither call needs privileges, and the systemd unit also sets `LimitCORE=0`.
    let _ = nix::sys::prctl::set_dumpable(false);
    let _ = nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_CORE, 0, 0);
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    /// Runs as a child process of `safe_6_no_core_dump_is_left`, so that the test runner's own limits stay
    /// unchanged.
    #[test]
    fn child_process_disables_core_dumps() {
        if std::env::var_os("PALISADE_TEST_MEMORY").is_none() {
            return;
        }
        super::disable_core_dumps();
        println!("\nsaw dumpable {:?}", nix::sys::prctl::get_dumpable());
        let limits = std::fs::read_to_string("/proc/self/limits").unwrap();
        let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).unwrap();
        println!("saw core {}", core.split_whitespace().collect::<Vec<_>>().join(" "));
    }

    #[test]
    fn safe_6_no_core_dump_is_left() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", "--nocapture", "tests::child_process_disables_core_dumps"]);
        let output = child.env("PALISADE_TEST_MEMORY", "1").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains("saw dumpable Ok(false)\nsaw core 0 0 bytes\n"), "{text}");
    }
}

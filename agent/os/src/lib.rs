//! What every program of Palisade asks of the operating system: running a program, reading the host, replacing or deleting a file, reading
//! a secret, waiting, and loading `cluster.toml`. All functions block, so the agent's run loop calls none that waits for a disk or a
//! program.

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

/// SAFE-6: keys and passwords are in this process's memory, so it leaves no core dump, not to a pipe either (which ignores the
/// limit). Programs that it starts have a memory of their own.
pub fn disable_core_dumps() {
    // Neither is refused to a process for itself; `LimitCORE=0` in the unit stays in any case.
    let _ = nix::sys::prctl::set_dumpable(false);
    let _ = nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_CORE, 0, 0);
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    /// Not a test by itself: a process of its own, because it is for the whole process.
    #[test]
    fn the_process_that_keeps_its_memory() {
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
        child.args(["--exact", "--nocapture", "tests::the_process_that_keeps_its_memory"]);
        let output = child.env("PALISADE_TEST_MEMORY", "1").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains("saw dumpable Ok(false)\nsaw core 0 0 bytes\n"), "{text}");
    }
}

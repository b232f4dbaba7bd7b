//! Checks that a lab leaves no directories, cgroups or network namespaces behind when its process is killed.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test may panic")]

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use palisade_tests::lab::{power, wait};

const TIMEOUT: Duration = Duration::from_secs(60);
const HARDWARE_PATH: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/silent-death-three/hardware.toml");

fn spawn_lab(arguments: &[&str]) -> Child {
    let mut lab = Command::new(env!("CARGO_BIN_EXE_lab"));
    lab.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
    lab.spawn().unwrap()
}

/// Lists the directories, cgroups and network namespaces of the labs that process `pid` created.
fn lab_resources(pid: u32) -> Vec<PathBuf> {
    let parent_dirs = [std::env::temp_dir(), power::cgroup2_mount().unwrap(), PathBuf::from("/run/netns")];
    let entries = parent_dirs.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
    let belongs_to_process = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.trim_start_matches("palisade-").starts_with(&format!("lab-{pid}-"))
    };
    entries.map(|entry| entry.path()).filter(belongs_to_process).collect()
}

fn assert_cleanup_after_signal(mut lab: Child, signal: Signal) {
    let pid = lab.id();
    kill(Pid::from_raw(lab.id().try_into().unwrap()), signal).unwrap();
    lab.wait().unwrap();
    let is_removed = wait::poll_quickly(Instant::now() + TIMEOUT, || lab_resources(pid).is_empty());
    assert!(is_removed, "after {signal}: {:?}", lab_resources(pid));
}

#[test]
#[ignore = "needs root and the packages of the lab"]
fn killing_the_process_removes_its_lab() {
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let mut lab = spawn_lab(&["up", HARDWARE_PATH]);
        // Once the lab is up, `lab up` prints one line per host. Host `c` is the last.
        let stdout = BufReader::new(lab.stdout.take().unwrap());
        assert!(stdout.lines().map_while(Result::ok).any(|line| line.trim().starts_with("c: ")));
        let pid = lab.id();
        assert!(lab_resources(pid).len() >= 3, "{:?}", lab_resources(pid));
        assert_cleanup_after_signal(lab, signal);
    }
}

/// nextest stops a hanging test by sending a signal to the test's process group.
#[test]
#[ignore = "needs root and the packages of the lab"]
fn killing_the_process_group_removes_the_lab() {
    let mut lab = Command::new(env!("CARGO_BIN_EXE_lab"));
    let mut lab = lab.args(["play", "silent-death-three"]).process_group(0).spawn().unwrap();
    let pid = lab.id();
    assert!(
        wait::poll_quickly(Instant::now() + TIMEOUT, || lab_resources(pid).len() >= 3),
        "no lab was built"
    );
    killpg(Pid::from_raw(pid.try_into().unwrap()), Signal::SIGKILL).unwrap();
    lab.wait().unwrap();
    let is_removed = wait::poll_quickly(Instant::now() + TIMEOUT, || lab_resources(pid).is_empty());
    assert!(is_removed, "{:?}", lab_resources(pid));
}

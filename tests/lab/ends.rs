//! However the lab's process ends, nothing of the lab remains.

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

const LIMIT: Duration = Duration::from_secs(60);
const HARDWARE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/silent-death-three/hardware.toml");

fn lab(arguments: &[&str]) -> Child {
    let mut lab = Command::new(env!("CARGO_BIN_EXE_lab"));
    lab.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
    lab.spawn().unwrap()
}

/// Directories, cgroups and network namespaces of the labs of one process.
fn belongings(pid: u32) -> Vec<PathBuf> {
    let places = [std::env::temp_dir(), power::cgroup2_mount().unwrap(), PathBuf::from("/run/netns")];
    let entries = places.iter().filter_map(|place| fs::read_dir(place).ok()).flatten().flatten();
    let is_its = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.trim_start_matches("palisade-").starts_with(&format!("lab-{pid}-"))
    };
    entries.map(|entry| entry.path()).filter(is_its).collect()
}

fn ends_without_a_trace(mut lab: Child, signal: Signal) {
    let its = lab.id();
    kill(Pid::from_raw(lab.id().try_into().unwrap()), signal).unwrap();
    lab.wait().unwrap();
    let gone = wait::poll_quickly(Instant::now() + LIMIT, || belongings(its).is_empty());
    assert!(gone, "after {signal}: {:?}", belongings(its));
}

#[test]
#[ignore = "needs root and the packages of the lab"]
fn a_lab_whose_process_is_ended_is_removed() {
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let mut lab = lab(&["up", HARDWARE]);
        // What it prints last is how to get into the last host, once that runs.
        let said = BufReader::new(lab.stdout.take().unwrap());
        assert!(said.lines().map_while(Result::ok).any(|line| line.trim().starts_with("c: ")));
        let id = lab.id();
        assert!(belongings(id).len() >= 3, "{:?}", belongings(id));
        ends_without_a_trace(lab, signal);
    }
}

/// nextest ends a test that hangs by a signal to its group of processes.
#[test]
#[ignore = "needs root and the packages of the lab"]
fn a_scenario_ends_with_its_group_of_processes() {
    let mut lab = Command::new(env!("CARGO_BIN_EXE_lab"));
    let mut lab = lab.args(["play", "silent-death-three"]).process_group(0).spawn().unwrap();
    let id = lab.id();
    assert!(wait::poll_quickly(Instant::now() + LIMIT, || belongings(id).len() >= 3), "no lab was built");
    killpg(Pid::from_raw(id.try_into().unwrap()), Signal::SIGKILL).unwrap();
    lab.wait().unwrap();
    let gone = wait::poll_quickly(Instant::now() + LIMIT, || belongings(id).is_empty());
    assert!(gone, "{:?}", belongings(id));
}

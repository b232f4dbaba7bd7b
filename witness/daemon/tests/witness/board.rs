//! Tests the witness under the conditions of a single-board computer, which has a read-only root file system
//! and can lose power at any moment.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use nix::errno::Errno;
use nix::sys::signal::Signal;
use palisade_proto::WitnessVerdict;

use crate::support::host::{TestHost, VOTE, incarnation};
use crate::support::{Process, TempDir, free_port, start_broker, witness_command, write_config};

const LEASE_MS: u64 = 400;
const LEASE: &str = "400ms";
const REQUEST_COUNT: usize = 100;

/// Starts the witness in its own mount namespace, in which all file systems are read-only.
fn start_read_only_witness(config: &Path) -> Process {
    let witness = witness_command(config);
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-euc"]);
    command.arg(
        "points=$(cut -d ' ' -f 5 /proc/self/mountinfo)\n\
         for point in $points; do mount -o remount,bind,ro \"$point\" || test ! -e \"$point\"; done\n\
         exec \"$@\"",
    );
    command.arg("sh").arg(witness.get_program()).args(witness.get_args()).env_remove("JOURNAL_STREAM");
    Process::start(command)
}

/// Returns the files that the witness has open for writing. Sockets, pipes and `/dev/null` do not count.
#[expect(clippy::disallowed_methods, reason = "a read error fails the test")]
fn files_open_for_writing(witness: &Process) -> Vec<String> {
    let proc_path = |name: &str| format!("/proc/{}/{name}", witness.pid());
    let mut files = Vec::new();
    for entry in fs::read_dir(proc_path("fd")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let target = fs::read_link(proc_path(&format!("fd/{name}"))).unwrap().display().to_string();
        let info = fs::read_to_string(proc_path(&format!("fdinfo/{name}"))).unwrap();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:")).unwrap().trim().to_owned();
        // O_WRONLY and O_RDWR are the two lowest bits.
        let is_writable = i64::from_str_radix(&flags, 8).unwrap() & 3 != 0;
        let is_file = target.starts_with('/') && target != "/dev/null";
        if is_writable && is_file {
            files.push(target);
        }
    }
    files
}

fn written_bytes(witness: &Process) -> u64 {
    let io = fs::read_to_string(format!("/proc/{}/io", witness.pid())).unwrap();
    io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs mosquitto"]
fn the_witness_runs_on_a_read_only_root_and_writes_nothing() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let mut witness = start_read_only_witness(&write_config(&directory, port, &["edge-a"], LEASE));
    witness.wait_for_line("listening");
    for mount_point in ["", "/tmp", "/run", "/dev", "/var/tmp"] {
        let error = File::create(format!("/proc/{}/root{mount_point}/written", witness.pid())).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(Errno::EROFS as i32), "{mount_point}/ should be read-only");
    }

    // The process's counter includes what the shell wrote before it executed the witness.
    let bytes_before = written_bytes(&witness);
    let mut host = TestHost::new(port, "edge-a", 0, LEASE_MS);
    host.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);
    for _ in 0..REQUEST_COUNT {
        assert_eq!(host.request(VOTE, &[incarnation(0)]), WitnessVerdict::Granted);
    }
    assert_eq!(files_open_for_writing(&witness), [""; 0]);
    assert_eq!(written_bytes(&witness), bytes_before);
}

/// The stages that the witness goes through after it starts, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Spawned,
    ConfigLoaded,
    Listening,
    /// The witness answers, but grants nothing until the votes of its previous run have expired.
    SilentPeriod,
    VoteGranted,
}

#[test]
#[ignore = "needs mosquitto"]
fn the_witness_starts_normally_after_a_power_cut_at_any_stage() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let config_path = write_config(&directory, port, &["edge-a"], LEASE);
    let mut host = TestHost::new(port, "edge-a", 0, LEASE_MS);

    // SIGKILL simulates a power cut at each stage.
    for kill_at in
        [Stage::Spawned, Stage::ConfigLoaded, Stage::Listening, Stage::SilentPeriod, Stage::VoteGranted]
    {
        let mut witness = start_read_only_witness(&config_path);
        if kill_at >= Stage::ConfigLoaded {
            witness.wait_for_line("the witness serves");
        }
        if kill_at >= Stage::Listening {
            witness.wait_for_line("listening");
        }
        if kill_at >= Stage::SilentPeriod {
            assert_eq!(host.request(VOTE, &[incarnation(0)]), WitnessVerdict::SilentPeriod);
        }
        if kill_at >= Stage::VoteGranted {
            host.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);
        }
        witness.signal(Signal::SIGKILL);
        witness.wait_for_exit();
    }

    let mut witness = start_read_only_witness(&config_path);
    witness.wait_for_line("listening");
    let earlier_verdicts = host.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);
    assert_eq!(earlier_verdicts, [WitnessVerdict::SilentPeriod, WitnessVerdict::IncumbentsOnly]);
}

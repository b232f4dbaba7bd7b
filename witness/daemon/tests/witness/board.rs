//! A small board: its root can be read alone, and its power goes at any moment.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

use crate::parts;

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use nix::errno::Errno;
use nix::sys::signal::Signal;
use palisade_proto::WitnessVerdict;
use parts::host::{Host, ORDINARY, life};
use parts::{Directory, Process, broker, config, free_port, start, witness_command};

const LEASE_MS: u64 = 400;
const LEASE: &str = "400ms";
const ASKS: usize = 100;

/// The witness with every file system read-only, in a mount namespace of its own: no /tmp, no /run, nowhere to write.
fn on_a_board(config: &Path) -> Process {
    let witness = witness_command(config);
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-euc"]);
    command.arg(
        "points=$(cut -d ' ' -f 5 /proc/self/mountinfo)\n\
         for point in $points; do mount -o remount,bind,ro \"$point\" || test ! -e \"$point\"; done\n\
         exec \"$@\"",
    );
    command.arg("sh").arg(witness.get_program()).args(witness.get_args()).env_remove("JOURNAL_STREAM");
    start(command)
}

/// What it holds open for writing, other than sockets, pipes and the kernel's own objects.
#[expect(clippy::disallowed_methods, reason = "a read error fails the test")]
fn open_for_writing(witness: &Process) -> Vec<String> {
    let of = |what: &str| format!("/proc/{}/{what}", witness.pid());
    let mut open = Vec::new();
    for entry in fs::read_dir(of("fd")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let target = fs::read_link(of(&format!("fd/{name}"))).unwrap().display().to_string();
        let info = fs::read_to_string(of(&format!("fdinfo/{name}"))).unwrap();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:")).unwrap().trim().to_owned();
        // O_WRONLY and O_RDWR are the last two bits.
        let writes = i64::from_str_radix(&flags, 8).unwrap() & 3 != 0;
        let is_file = target.starts_with('/') && target != "/dev/null";
        if writes && is_file {
            open.push(target);
        }
    }
    open
}

fn written_bytes(witness: &Process) -> u64 {
    let io = fs::read_to_string(format!("/proc/{}/io", witness.pid())).unwrap();
    io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs mosquitto"]
fn it_serves_from_a_read_only_root_and_writes_nothing() {
    let (directory, port) = (Directory::new(), free_port());
    let _broker = broker(&directory, port);
    let mut witness = on_a_board(&config(&directory, port, &["edge-a"], LEASE));
    witness.wait_for("listening");
    for point in ["", "/tmp", "/run", "/dev", "/var/tmp"] {
        let refused = File::create(format!("/proc/{}/root{point}/written", witness.pid())).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(Errno::EROFS as i32), "{point}/ should be read-only");
    }

    // What its shell has done by mounting counts as its own.
    let before = written_bytes(&witness);
    let mut host = Host::new(port, "edge-a", 0, LEASE_MS);
    host.ask_until(ORDINARY, &[life(0)], WitnessVerdict::Granted);
    for _ in 0..ASKS {
        assert_eq!(host.ask(ORDINARY, &[life(0)]), WitnessVerdict::Granted);
    }
    assert_eq!(open_for_writing(&witness), [""; 0]);
    assert_eq!(written_bytes(&witness), before);
}

#[test]
#[ignore = "needs mosquitto"]
fn power_cuts_at_any_moment_cost_no_more_than_the_silence_after_a_start() {
    let (directory, port) = (Directory::new(), free_port());
    let _broker = broker(&directory, port);
    let path = config(&directory, port, &["edge-a"], LEASE);
    let mut host = Host::new(port, "edge-a", 0, LEASE_MS);
    // As it begins, has read its clusters, listens, is silent, and has granted.
    for reached in 0..5 {
        let mut witness = on_a_board(&path);
        if reached > 0 {
            witness.wait_for("the witness serves");
        }
        if reached > 1 {
            witness.wait_for("listening");
        }
        if reached > 2 {
            assert_eq!(host.ask(ORDINARY, &[life(0)]), WitnessVerdict::SilentPeriod);
        }
        if reached > 3 {
            host.ask_until(ORDINARY, &[life(0)], WitnessVerdict::Granted);
        }
        witness.signal(Signal::SIGKILL);
        witness.end();
    }
    let mut witness = on_a_board(&path);
    witness.wait_for("listening");
    let before = host.ask_until(ORDINARY, &[life(0)], WitnessVerdict::Granted);
    assert_eq!(before, [WitnessVerdict::SilentPeriod, WitnessVerdict::IncumbentsOnly]);
}

//! Drills of a service that is broken on the host that takes over, and of a sound one beside a client of the lab.
//!
//! The cluster has two hosts. So the host that takes over also leads the drill, and its client has to come from outside.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use serde_json::Value;

use super::databases::RECOVERY_TIMEOUT;
use super::drills::{await_note, power_on_all, string_at};
use super::start_ready_lab;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, clock_ms, wait, workload};
use crate::scenario::check;

/// What is wrong, and the command that causes it.
const FAULTS: [(&str, &str); 5] = [
    (
        "a firewall",
        "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }; add rule inet own in iif != lo tcp dport 7701 drop'",
    ),
    ("503 for longer than the target", "touch /run/db.slow"),
    ("it listens on the loopback interface", "touch /run/db.local"),
    ("it accepts and never answers", "touch /run/db.mute"),
    ("it does not start", "touch /run/db.broken"),
];
const REPAIR: &str =
    "rm -f /run/db.slow /run/db.local /run/db.mute /run/db.broken; nft delete table inet own; true";
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 1, 50);
/// The report and the lab's client agree within so many ms.
const TOLERANCE_MS: u64 = 50;
/// So many threads ask in turn, so that one of them begins every 10 ms, also while the others wait for a dead host.
const THREADS: u32 = 10;
const TRY: Duration = Duration::from_millis(100);

/// Plays `count` drills of the broken service, with the faults in turn from the `first` on, and as many of the sound one.
///
/// # Errors
/// A broken service has passed, or a sound one has not. If `is_exact_commit`, also an outage that differs from that of the lab's client.
pub fn run(count: usize, first: usize, is_exact: bool) -> Result<()> {
    let lab = start_ready_lab(&LabHardware::read(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("drills/two-hosts.toml"),
    )?)?;
    let faults = FAULTS.iter().cycle().skip(first).take(count);
    for (number, fault) in (1..).zip(faults.flat_map(|fault| [Some(fault), None])) {
        let told =
            play(&lab, number, fault, is_exact).and_then(|told| check::check_invariants(&lab).map(|()| told));
        println!(
            "{}",
            told.map_err(|trouble| LabError::new(format!("drill {number}: {trouble}\n{}", lab.dump())))?
        );
    }
    println!("{} passed, 0 failed", 2 * count);
    Ok(())
}

fn play(lab: &Lab, number: usize, fault: Option<&(&str, &str)>, is_exact: bool) -> Result<String> {
    power_on_all(lab)?;
    let host = lab.hosts_running("db").pop().context("the host of db")?;
    let other = if host == "a" { "b" } else { "a" };
    fault.iter().try_for_each(|(_, command)| lab.run_shell(other, command))?;
    let (drill, gap_ms) = beside_client(lab, || {
        let order = format!("palisade drill host {host} --reason test --yes --no-wait");
        lab.wait_until(RECOVERY_TIMEOUT, "the order", |lab| lab.run_shell(other, &order))?;
        await_note(lab, other, &format!("drill-{number}"), |drill| string_at(drill, "stage") == "ended")
    })?;
    let (verdict, why) = (string_at(&drill, "verdict"), string_at(&drill, "workloads/0/why"));
    let Some((what, _)) = fault else {
        let reported = drill.pointer("/workloads/0/recovery_ms").and_then(Value::as_u64);
        let is_right = |ms: &u64| verdict == "passed" && (!is_exact || ms.abs_diff(gap_ms) <= TOLERANCE_MS);
        let ms = reported
            .filter(is_right)
            .ok_or_else(|| LabError::new(format!("the client has waited {gap_ms} ms: {drill}")))?;
        return Ok(format!(
            "sound: passed with {ms} ms, the lab's client {gap_ms} ms, difference {}",
            ms.abs_diff(gap_ms)
        ));
    };
    if verdict != "failed" {
        return Err(LabError::new(format!("{what}: {drill}")));
    }
    lab.run_shell(other, REPAIR)?;
    lab.run_shell(
        other,
        "palisade workload stop db --reason repair --yes && palisade workload start db --reason repair",
    )?;
    Ok(format!("{what}: failed, because {why}"))
}

/// Does the work while a machine of the network asks the workload. Returns the longest time between two of its answers too.
fn beside_client<T>(lab: &Lab, work: impl FnOnce() -> Result<T>) -> Result<(T, u64)> {
    let netns = format!("/run/netns/{}", lab.network.netns("broker"));
    let (netns, is_over) = (File::open(&netns).context(&netns)?, AtomicBool::new(false));
    let ask = |turn: u32| {
        let mut answers = Vec::new();
        // This thread alone moves there.
        let is_there = setns(&netns, CloneFlags::CLONE_NEWNET).is_ok();
        let (every, offset) = (u64::from(THREADS) * 10, u64::from(turn) * 10);
        while is_there && !is_over.load(Ordering::Relaxed) {
            wait::pause(Duration::from_millis(every - (clock_ms() + offset) % every));
            answers.extend(answers_now().map(|()| clock_ms()));
        }
        answers
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|turn| scope.spawn(move || ask(turn))).collect();
        let done = work();
        is_over.store(true, Ordering::Relaxed);
        let mut answers: Vec<u64> =
            threads.into_iter().flat_map(|thread| thread.join().unwrap_or_default()).collect();
        answers.sort_unstable();
        let gaps = answers.iter().zip(answers.iter().skip(1)).map(|(before, after)| after - before);
        Ok((done?, gaps.max().unwrap_or_default()))
    })
}

fn answers_now() -> Option<()> {
    let mut service =
        TcpStream::connect_timeout(&SocketAddr::from((ADDRESS, workload::HTTP_PORT)), TRY / 3).ok()?;
    service.set_read_timeout(Some(TRY / 2)).ok()?;
    service.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
    let mut status = [0; 10];
    service.read_exact(&mut status).ok()?;
    status.ends_with(b" 2").then_some(())
}

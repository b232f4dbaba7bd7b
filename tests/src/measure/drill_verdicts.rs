//! Checks that drills (deliberate failovers) reach the right verdict. A drill must fail if the service is
//! broken on the host that takes over. With a healthy service it must pass, and report the same outage as an
//! independent client measures.
//!
//! The cluster has two hosts, so the host that takes over also runs the drill. The drill must still test the
//! service as an outside client would see it.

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

/// Each way to break the service: a description, and the command that causes it.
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
const REPAIR_COMMAND: &str =
    "rm -f /run/db.slow /run/db.local /run/db.mute /run/db.broken; nft delete table inet own; true";
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 1, 50);
/// The largest allowed difference between the drill's report and the independent client.
const TOLERANCE_MS: u64 = 50;
/// The client's threads take turns, so that a request starts every 10 ms even while other requests wait for a
/// dead host.
const THREADS: u32 = 10;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `count` drills with a broken service, each followed by one with a healthy service. The faults are
/// used in order, starting at index `first_fault`.
///
/// # Errors
/// A broken service passed, or a healthy one did not. With `is_exact`, also if the reported outage differs
/// from the independent client's.
pub fn run(count: usize, first_fault: usize, is_exact: bool) -> Result<()> {
    let lab = start_ready_lab(&LabHardware::read(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("drills/two-hosts.toml"),
    )?)?;
    let faults = FAULTS.iter().cycle().skip(first_fault).take(count);
    for (number, fault) in (1..).zip(faults.flat_map(|fault| [Some(fault), None])) {
        let summary = play(&lab, number, fault, is_exact)
            .and_then(|summary| check::check_invariants(&lab).map(|()| summary));
        println!(
            "{}",
            summary.map_err(|error| LabError::new(format!("drill {number}: {error}\n{}", lab.dump())))?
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
    let (drill, gap_ms) = with_independent_client(lab, || {
        let command = format!("palisade drill host {host} --reason test --yes --no-wait");
        lab.wait_until(RECOVERY_TIMEOUT, "the order", |lab| lab.run_shell(other, &command))?;
        await_note(lab, other, &format!("drill-{number}"), |drill| string_at(drill, "stage") == "ended")
    })?;
    let (verdict, reason) = (string_at(&drill, "verdict"), string_at(&drill, "workloads/0/why"));
    let Some((fault_name, _)) = fault else {
        let reported = drill.pointer("/workloads/0/recovery_ms").and_then(Value::as_u64);
        let is_accurate =
            |ms: &u64| verdict == "passed" && (!is_exact || ms.abs_diff(gap_ms) <= TOLERANCE_MS);
        let ms = reported
            .filter(is_accurate)
            .ok_or_else(|| LabError::new(format!("the client has waited {gap_ms} ms: {drill}")))?;
        return Ok(format!(
            "sound: passed with {ms} ms, the lab's client {gap_ms} ms, difference {}",
            ms.abs_diff(gap_ms)
        ));
    };
    if verdict != "failed" {
        return Err(LabError::new(format!("{fault_name}: {drill}")));
    }
    lab.run_shell(other, REPAIR_COMMAND)?;
    lab.run_shell(
        other,
        "palisade workload stop db --reason repair --yes && palisade workload start db --reason repair",
    )?;
    Ok(format!("{fault_name}: failed, because {reason}"))
}

/// Runs `work` while a client outside the cluster polls the workload. Returns the result of `work`, and the
/// longest time between two answers in milliseconds.
fn with_independent_client<T>(lab: &Lab, work: impl FnOnce() -> Result<T>) -> Result<(T, u64)> {
    let netns = format!("/run/netns/{}", lab.network.netns("broker"));
    let (netns, is_over) = (File::open(&netns).context(&netns)?, AtomicBool::new(false));
    let poll_service = |thread_index: u32| {
        let mut answers = Vec::new();
        // Only this thread enters the network namespace.
        let entered_netns = setns(&netns, CloneFlags::CLONE_NEWNET).is_ok();
        let (period_ms, offset) = (u64::from(THREADS) * 10, u64::from(thread_index) * 10);
        while entered_netns && !is_over.load(Ordering::Relaxed) {
            wait::pause(Duration::from_millis(period_ms - (clock_ms() + offset) % period_ms));
            answers.extend(request_once().map(|()| clock_ms()));
        }
        answers
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..THREADS).map(|thread_index| scope.spawn(move || poll_service(thread_index))).collect();
        let result = work();
        is_over.store(true, Ordering::Relaxed);
        let mut answers: Vec<u64> =
            threads.into_iter().flat_map(|thread| thread.join().unwrap_or_default()).collect();
        answers.sort_unstable();
        let gaps = answers.iter().zip(answers.iter().skip(1)).map(|(before, after)| after - before);
        Ok((result?, gaps.max().unwrap_or_default()))
    })
}

fn request_once() -> Option<()> {
    let mut service =
        TcpStream::connect_timeout(&SocketAddr::from((ADDRESS, workload::HTTP_PORT)), REQUEST_INTERVAL / 3)
            .ok()?;
    service.set_read_timeout(Some(REQUEST_INTERVAL / 2)).ok()?;
    service.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
    let mut status = [0; 10];
    service.read_exact(&mut status).ok()?;
    status.ends_with(b" 2").then_some(())
}

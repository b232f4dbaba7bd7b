//! The demonstration: three hosts with a BMC each. A pulled cable harms nothing. Then a host hangs with its power on, is fenced, and comes back.

pub mod console;
pub mod playground;
mod relay;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{READY_TIMEOUT, RECOVERY_TIMEOUT, start_ready_lab, wait_for};
use crate::lab::error::{LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, api, client, clock_ms, shell};
use crate::scenario::check::{self, LabMark};
use crate::scenario::play_text;
use crate::scenario::step::Condition;

/// The host that hangs. It coordinates, and runs the workload.
const VICTIM: &str = "a";
/// The host that coordinates after it, and is asked what happened.
const ASKED: &str = "b";
const WORKLOAD: &str = "db";
/// For so many seconds the cable is out.
const PULL_S: u64 = 5;
/// The alarms of a boot or a failover end sooner.
const WELL_LIMIT: Duration = Duration::from_secs(30);
const BOOT_MESSAGE: &str =
    "Three hosts (a, b, c) boot. Each is a set of namespaces on this machine, with an emulated BMC.
They share its kernel, so they raise no alarm about its clock, its load or its out-of-memory killer.";

/// Plays it and tells it. With `records`, it prints the whole answer of `palisade why`.
///
/// # Errors
/// Something did not happen as it should.
pub fn run(records: bool) -> Result<()> {
    let hardware = LabHardware::read(&file_path("hardware.toml"))?;
    println!("{BOOT_MESSAGE}");
    let mut lab = start_ready_lab(&hardware)?;
    client::query_until_answered(&lab, WORKLOAD, READY_TIMEOUT)?;
    println!("\nThese lines of /etc/palisade/cluster.toml describe host {VICTIM}, its BMC and a workload:\n");
    indent(&excerpt(&shell::read(&lab.config_path(ASKED)?.join("cluster.toml"))?));
    show_status(&lab)?;

    pull_cable(&mut lab)?;

    println!(
        "\nNow {VICTIM} hangs. Its power is on, so it could go on at any moment and write to shared storage. It gets 10 s to return."
    );
    let mark = LabMark::now(&lab)?;
    let hung_ms = clock_ms();
    lab.machine(VICTIM)?.set_frozen(true)?;
    let after = client::query_until_answered(&lab, WORKLOAD, RECOVERY_TIMEOUT)?;
    wait_for(&lab, &mark, RECOVERY_TIMEOUT, &Condition::Fenced(VICTIM.into()))?;
    println!(
        "After {} ms, {WORKLOAD} answers a client again, on {}. Before that, the BMC of {VICTIM} has confirmed that its power is off.",
        after.at_ms.saturating_sub(hung_ms),
        after.host
    );

    let hosts = hardware.hosts.clone();
    let back = [
        Condition::PoweredOn(vec![VICTIM.into()]),
        Condition::Quorate(hosts.clone()),
        Condition::Armed(hosts),
    ];
    back.iter().try_for_each(|wanted| wait_for(&lab, &mark, READY_TIMEOUT, wanted))?;
    check::check_invariants(&lab)?;
    println!("{VICTIM} is powered on again, and rejoins the cluster. {WORKLOAD} stays on {}.", after.host);
    show_status(&lab)?;
    show(&lab, &["why", VICTIM], if records { usize::MAX } else { 1 })?;

    println!("\nWhat to do next:");
    println!(
        "    sh tests/demo.sh --stay                   break a cluster yourself, and watch it in the web UI"
    );
    if !records {
        println!("    sh tests/demo.sh --records                the same, with each step of the failover");
    }
    println!("    agent/manual/guide/03-first-cluster.md    set up a cluster on your own hosts");
    println!("    sh tests/all.sh                           run the tests");
    Ok(())
}

fn pull_cable(lab: &mut Lab) -> Result<()> {
    println!("\nThe network cable of {VICTIM} is pulled for {PULL_S} s.");
    let hosts = lab.hardware.hosts.join(" ");
    let steps = format!(
        "unplug {VICTIM}
        pass {PULL_S}s
        heal
        wait view {hosts} on {ASKED} within 5s
        wait quorate {hosts} within 5s
        expect {hosts} not fenced
        expect {WORKLOAD} untouched"
    );
    play_text(lab, &steps)?;
    println!("{VICTIM} is back. No host was powered off, and {WORKLOAD} still runs in the same process.");
    Ok(())
}

/// A file of the demonstration.
fn file_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("demo").join(name)
}

/// Shows the status as soon as all is well. An alarm that stays, such as about a drive of this machine, does not end the demonstration.
fn show_status(lab: &Lab) -> Result<()> {
    let deadline = Instant::now() + WELL_LIMIT;
    lab.wait_until(READY_TIMEOUT, "the status", |lab| {
        if Instant::now() > deadline { Ok(()) } else { is_well(lab) }
    })?;
    show(lab, &["status"], usize::MAX)
}

/// The health of a host follows its probes, which may be some seconds older than the verdict.
fn is_well(lab: &Lab) -> Result<()> {
    let status = api::status(lab.machine(ASKED)?)?;
    let mut hosts = status.get("hosts").and_then(|hosts| hosts.as_array()).into_iter().flatten();
    if hosts.any(|host| host.get("health") != Some(&"healthy".into())) {
        return Err(LabError::new("a host is not healthy"));
    }
    let verdict = lab.run_cli(ASKED, &["status", "--check"])?;
    if verdict.exit_code == Some(0) { Ok(()) } else { Err(LabError::new(verdict.text)) }
}

/// Prints a command as an operator types it, and the first lines of its output.
fn show(lab: &Lab, arguments: &[&str], lines: usize) -> Result<()> {
    println!("\nroot@{ASKED}:~# palisade {}", arguments.join(" "));
    indent(&lab.run_cli(ASKED, arguments)?.text.lines().take(lines).collect::<Vec<_>>().join("\n"));
    Ok(())
}

fn indent(text: &str) {
    text.trim_end().lines().for_each(|line| println!("{}", format!("    {line}").trim_end()));
}

/// The first host, the first fence device and the first workload of a configuration.
fn excerpt(configuration: &str) -> String {
    let first = |table: &str| configuration.split("\n\n").find(|block| block.trim_start().starts_with(table));
    ["[[host]]", "[[device]]", "[[workload]]"].into_iter().filter_map(first).collect::<Vec<_>>().join("\n\n")
}

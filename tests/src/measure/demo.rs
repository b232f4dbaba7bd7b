//! A narrated demonstration on three hosts with a BMC each. First, a briefly pulled cable does no harm. Then
//! a host hangs, is fenced, and rejoins the cluster.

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

/// The host that hangs. At that point it is the coordinator, and runs the workload.
const VICTIM: &str = "a";
/// The host that becomes the next coordinator, and on which the commands are shown.
const OBSERVER: &str = "b";
const WORKLOAD: &str = "db";
/// How long the cable stays unplugged, in seconds.
const CABLE_PULL_S: u64 = 5;
/// Alarms that are caused by a boot or a failover clear within this time.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(30);
const BOOT_MESSAGE: &str =
    "Three hosts (a, b, c) boot. Each is a set of namespaces on this machine, with an emulated BMC.
They share its kernel, so they raise no alarm about its clock, its load or its out-of-memory killer.";

/// Runs the demonstration. With `records`, also prints every audit record of the failover.
///
/// # Errors
/// Something did not happen as it should.
pub fn run(records: bool) -> Result<()> {
    let hardware = LabHardware::read(&file_path("hardware.toml"))?;
    println!("{BOOT_MESSAGE}");
    let mut lab = start_ready_lab(&hardware)?;
    client::query_until_answered(&lab, WORKLOAD, READY_TIMEOUT)?;
    println!("\nThese lines of /etc/palisade/cluster.toml describe host {VICTIM}, its BMC and a workload:\n");
    print_indented(&config_excerpt(&shell::read(&lab.config_path(OBSERVER)?.join("cluster.toml"))?));
    show_status(&lab)?;

    pull_cable(&mut lab)?;

    println!(
        "\nNow {VICTIM} hangs. Its power is on, so it could go on at any moment and write to shared storage. It gets 10 s to return."
    );
    let mark = LabMark::now(&lab)?;
    let hung_ms = clock_ms();
    lab.machine(VICTIM)?.set_frozen(true)?;
    let response = client::query_until_answered(&lab, WORKLOAD, RECOVERY_TIMEOUT)?;
    wait_for(&lab, &mark, RECOVERY_TIMEOUT, &Condition::Fenced(VICTIM.into()))?;
    println!(
        "After {} ms, {WORKLOAD} answers a client again, on {}. Before that, the BMC of {VICTIM} has confirmed that its power is off.",
        response.at_ms.saturating_sub(hung_ms),
        response.host
    );

    let hosts = hardware.hosts.clone();
    let rejoin_conditions = [
        Condition::PoweredOn(vec![VICTIM.into()]),
        Condition::Quorate(hosts.clone()),
        Condition::Armed(hosts),
    ];
    rejoin_conditions.iter().try_for_each(|condition| wait_for(&lab, &mark, READY_TIMEOUT, condition))?;
    check::check_invariants(&lab)?;
    println!("{VICTIM} is powered on again, and rejoins the cluster. {WORKLOAD} stays on {}.", response.host);
    show_status(&lab)?;
    show_command(&lab, if records { &["why", VICTIM, "--all"] } else { &["why", VICTIM] })?;

    println!("\nWhat to do next:");
    println!(
        "    sh tests/demo.sh --stay                   break a cluster yourself, and watch it in the web UI"
    );
    if !records {
        println!(
            "    sh tests/demo.sh --records                the same, with every audit record of the failover"
        );
    }
    println!("    agent/manual/guide/03-first-cluster.md    set up a cluster on your own hosts");
    println!("    sh tests/all.sh                           run the tests");
    Ok(())
}

fn pull_cable(lab: &mut Lab) -> Result<()> {
    println!("\nThe network cable of {VICTIM} is pulled for {CABLE_PULL_S} s.");
    let hosts = lab.hardware.hosts.join(" ");
    let steps = format!(
        "unplug {VICTIM}
        pass {CABLE_PULL_S}s
        heal
        wait view {hosts} on {OBSERVER} within 5s
        wait quorate {hosts} within 5s
        expect {hosts} not fenced
        expect {WORKLOAD} untouched"
    );
    play_text(lab, &steps)?;
    println!("{VICTIM} is back. No host was powered off, and {WORKLOAD} still runs in the same process.");
    Ok(())
}

/// Returns the path of a file in `tests/demo`.
fn file_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("demo").join(name)
}

/// Shows the status once the cluster is healthy, or after a timeout. A lasting alarm, such as one about a
/// drive of this machine, must not stop the demonstration.
fn show_status(lab: &Lab) -> Result<()> {
    let deadline = Instant::now() + HEALTHY_TIMEOUT;
    lab.wait_until(READY_TIMEOUT, "the status", |lab| {
        if Instant::now() > deadline { Ok(()) } else { check_healthy(lab) }
    })?;
    show_command(lab, &["status"])
}

/// Checks both `status --check` and the health of each host, because a host's health can lag behind the
/// overall verdict by a few seconds.
fn check_healthy(lab: &Lab) -> Result<()> {
    let status = api::status(lab.machine(OBSERVER)?)?;
    let mut hosts = status.get("hosts").and_then(|hosts| hosts.as_array()).into_iter().flatten();
    if hosts.any(|host| host.get("health") != Some(&"healthy".into())) {
        return Err(LabError::new("a host is not healthy"));
    }
    let verdict = lab.run_cli(OBSERVER, &["status", "--check"])?;
    if verdict.exit_code == Some(0) { Ok(()) } else { Err(LabError::new(verdict.text)) }
}

/// Prints a command as an operator types it, and its output.
fn show_command(lab: &Lab, arguments: &[&str]) -> Result<()> {
    println!("\nroot@{OBSERVER}:~# palisade {}", arguments.join(" "));
    print_indented(lab.run_cli(OBSERVER, arguments)?.text.trim_end());
    Ok(())
}

fn print_indented(text: &str) {
    text.trim_end().lines().for_each(|line| println!("{}", format!("    {line}").trim_end()));
}

/// Returns the sections for the first host, fence device and workload of a configuration.
fn config_excerpt(configuration: &str) -> String {
    let first = |table: &str| configuration.split("\n\n").find(|block| block.trim_start().starts_with(table));
    ["[[host]]", "[[device]]", "[[workload]]"].into_iter().filter_map(first).collect::<Vec<_>>().join("\n\n")
}

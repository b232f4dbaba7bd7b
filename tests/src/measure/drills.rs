//! Tests drills, which are deliberate faults with a measured recovery. One run kills the processes of a drill
//! at random moments. The other measures real failovers that happen during a drill. The *leader* is the
//! process that directs a drill.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::databases::RECOVERY_TIMEOUT;
use super::{bench, kill_and_wait, start_ready_lab};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::random::Random;
use crate::lab::{Lab, api, clock_ms, shell, wait};
use crate::scenario::check;

/// The latest moment for a kill. An uninterrupted drill finishes sooner, apart from the reboot of its target.
const LATEST_KILL_MS: u64 = 5000;
const DRILL_KINDS: [&str; 4] = ["host", "host", "link", "workload"];

const DURING_DRILL: &str = "during a drill";
const DURING_LOSS: &str = "during another real loss";
const SITUATIONS: [&str; 3] = ["alone", DURING_DRILL, DURING_LOSS];

/// What is killed, in addition to the command that has begun the drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KillTarget {
    Leader,
    LeaderAndScheduler,
    LeaderHost,
    LeaderAndFaultInjector,
}

const KILL_TARGETS: [KillTarget; 4] = [
    KillTarget::Leader,
    KillTarget::LeaderAndScheduler,
    KillTarget::LeaderHost,
    KillTarget::LeaderAndFaultInjector,
];

/// Starts five hosts with the default limit of two automatic fences. A run of drills would exhaust that limit
/// if drills were counted against it.
pub(super) fn start_lab() -> Result<Lab> {
    start_ready_lab(&LabHardware::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("drills/hardware.toml"))?)
}

/// Powers all hosts on, and waits until the cluster would accept a drill.
pub(super) fn power_on_all(lab: &Lab) -> Result<()> {
    lab.machines.values().try_for_each(|machine| machine.switch_on())?;
    lab.wait_until(RECOVERY_TIMEOUT, "a cluster without problems", |lab| {
        // Check the job scheduler's socket directly, because the agent takes a while to notice that the
        // scheduler was killed.
        let is_ready = "ss -Hxlp | grep -q palisade-jobs && palisade drill host a --dry-run";
        lab.hardware.hosts.iter().try_for_each(|host| lab.run_shell(host, is_ready))
    })
}

/// Runs and interrupts `count` drills in a row.
///
/// # Errors
/// A fault has outlived its drill, another host was fenced, or a report is missing or wrong.
pub fn run_interrupted(count: usize, seed: u64) -> Result<()> {
    let (lab, mut random) = (start_lab()?, Random::new(seed));
    for number in 1..=count {
        let result = power_on_all(&lab).and_then(|()| play(&lab, number, &mut random));
        let summary = check::check_invariants(&lab).and(result);
        println!(
            "{}",
            summary.map_err(|error| LabError::new(format!("drill {number}: {error}\n{}", lab.dump())))?
        );
    }
    power_on_all(&lab)?;
    println!("{count} passed, 0 failed");
    Ok(())
}

fn play(lab: &Lab, number: usize, random: &mut Random) -> Result<String> {
    let hosts = &lab.hardware.hosts;
    let (kind, kill, ordering_host) =
        (*random.choose(&DRILL_KINDS)?, *random.choose(&KILL_TARGETS)?, random.choose(hosts)?);
    // Workload drills, and half of the others, target the host that runs the workload.
    let target = lab.hosts_running("db").pop().filter(|_| kind == "workload" || random.below(2) == 0);
    let target = &target.unwrap_or(random.choose(hosts)?.clone());
    let subject = if kind == "workload" { "db" } else { target };
    let (boots, name, started_at_ms) = (boot_ids(lab)?, format!("drill-{number}"), clock_ms());

    lab.run_shell(
        ordering_host,
        &format!("palisade drill {kind} {subject} --reason test --yes >/srv/begun 2>&1 &"),
    )?;
    let command_output = || shell::read(&lab.dir.join("shared/begun")).unwrap_or_default();
    let leader =
        &string_at(&await_note(lab, ordering_host, &name, |_| true).context(command_output())?, "led_by");
    let kill_delay_ms = random.below(LATEST_KILL_MS);
    wait::pause(Duration::from_millis(kill_delay_ms));
    // Ignore errors: the drill may already have powered the host off.
    let kill_on =
        |host: &str, pattern: &str| drop(lab.run_shell(host, &format!("pkill -KILL -f '{pattern}'")));
    kill_on(ordering_host, "^palisade drill");
    match kill {
        KillTarget::Leader => kill_on(leader, "drill-lea[d]"),
        KillTarget::LeaderAndScheduler => kill_on(leader, "^[^ ]*/palisade-jobs"),
        KillTarget::LeaderHost => lab.machine(leader)?.switch_off()?,
        KillTarget::LeaderAndFaultInjector => {
            kill_on(leader, "drill-lea[d]");
            kill_on(target, "drill-faul[t]");
        }
    }

    let bystander = hosts.iter().find(|host| ![leader, target].contains(host)).context("a third host")?;
    let drill = await_note(lab, bystander, &name, |drill| string_at(drill, "stage") == "ended")?;
    let report = lab.run_cli(bystander, &["drill", "report", &number.to_string()])?.text;
    let fail = |problem: String| {
        Err(LabError::new(format!(
            "{kind} {subject}, {kill:?} after {kill_delay_ms} ms: {problem}\n{report}"
        )))
    };
    for ((host, before), after) in hosts.iter().zip(boots).zip(boot_ids(lab)?) {
        if kill == KillTarget::LeaderHost && host == leader {
            continue;
        }
        // The report must say that a host was fenced if and only if the host has rebooted.
        let is_reported_fenced =
            kind == "host" && host == target && report.contains(&format!("{host} is a member again"));
        // If the process that isolates the target is killed, the target can learn of the fence and leave the
        // cluster before it is powered off. It then does not reboot.
        let may_have_left = is_reported_fenced && kill == KillTarget::LeaderAndFaultInjector;
        if ((before != after) != is_reported_fenced && !may_have_left) || !lab.machine(host)?.is_on() {
            return fail(format!("the report does not tell what has become of {host}"));
        }
        if lab.shell_output(host, "nft list table inet palisade_drill")?.text.contains("expires") {
            return fail(format!("the fault on {host} has outlived the drill"));
        }
    }
    let (verdict, abort_reason) = (string_at(&drill, "verdict"), string_at(&drill, "aborted"));
    let reports_interruption = ["was interrupted", "which was leading the drill, left the cluster"]
        .iter()
        .any(|phrase| abort_reason.contains(phrase));
    if verdict != "passed" && !reports_interruption {
        return fail("the drill has neither passed nor names its interruption".to_owned());
    }
    Ok(format!(
        "{kill:?} after {kill_delay_ms} ms, over after {} ms: {}",
        clock_ms() - started_at_ms,
        report.lines().next().unwrap_or_default()
    ))
}

/// Measures the failover after a crash of the workload's host, `times` times in each of three situations:
/// with no other fault, while a drill isolates another host, and while that other host has really crashed.
///
/// # Errors
/// The workload did not come back, or a drill did not end.
pub fn measure_real_losses(times: usize) -> Result<()> {
    let (lab, mut samples_by_situation) = (start_lab()?, [Vec::new(), Vec::new(), Vec::new()]);
    for number in 1..=times {
        for (situation, samples) in SITUATIONS.into_iter().zip(&mut samples_by_situation) {
            let is_drill = situation == DURING_DRILL;
            power_on_all(&lab)?;
            lab.run_shell("a", "palisade workload move db --to d --reason test")?;
            power_on_all(&lab)?;
            let name = format!("drill-{number}");
            if is_drill {
                lab.run_shell("b", "palisade drill host e --reason test --yes --no-wait")?;
                lab.wait_until(RECOVERY_TIMEOUT, "the fault", |lab| {
                    lab.run_shell("e", "nft list table inet palisade_drill")
                })?;
            }
            if situation == DURING_LOSS {
                lab.machine("e")?.switch_off()?;
            }
            samples.push(kill_and_wait(&lab, "d")?.total_ms());
            if is_drill {
                await_note(&lab, "a", &name, |drill| string_at(drill, "stage") == "ended")?;
            }
        }
    }
    println!("{:<28} {:>8} {:>8} {:>8}", "ms until the workload runs", "median", "best", "worst");
    for (name, samples) in SITUATIONS.into_iter().zip(samples_by_situation) {
        bench::report_case(name, samples, None);
    }
    Ok(())
}

fn boot_ids(lab: &Lab) -> Result<Vec<String>> {
    lab.hardware.hosts.iter().map(|host| shell::read(&lab.machine(host)?.dir.join("boot_id"))).collect()
}

/// Waits until the job note `name` on `host` satisfies `is_wanted`, and returns it. A note is a JSON document
/// in which a job shares its state with the cluster.
pub(super) fn await_note(
    lab: &Lab,
    host: &str,
    name: &str,
    is_wanted: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let mut note = Value::Null;
    lab.wait_until(RECOVERY_TIMEOUT, name, |lab| {
        note = api::job_note(lab.machine(host)?, name)?;
        if is_wanted(&note) { Ok(()) } else { Err(LabError::new(note.to_string())) }
    })?;
    Ok(note)
}

/// Returns the string at this path in a note, or an empty string if there is none.
pub(super) fn string_at(note: &Value, path: &str) -> String {
    note.pointer(&format!("/{path}")).and_then(Value::as_str).unwrap_or_default().to_owned()
}

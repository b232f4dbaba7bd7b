//! Drills whose programs are killed at random moments, and real losses during a drill.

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

/// A drill without an interruption is over sooner, apart from the return of its host.
const LATEST_KILL_MS: u64 = 5000;
const KINDS: [&str; 4] = ["host", "host", "link", "workload"];

const IN_DRILL: &str = "during a drill";
const IN_LOSS: &str = "during another real loss";
const BESIDE: [&str; 3] = ["alone", IN_DRILL, IN_LOSS];

/// What is killed, in addition to the command that has begun the drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kill {
    Leader,
    LeaderAndScheduler,
    LeaderWithItsHost,
    LeaderAndFault,
}

const KILLS: [Kill; 4] =
    [Kill::Leader, Kill::LeaderAndScheduler, Kill::LeaderWithItsHost, Kill::LeaderAndFault];

/// Five hosts with the default fence budget, which two counted fences would spend.
pub(super) fn start_lab() -> Result<Lab> {
    start_ready_lab(&LabHardware::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("drills/hardware.toml"))?)
}

/// Powers all hosts on, and waits until nothing speaks against a drill.
pub(super) fn power_on_all(lab: &Lab) -> Result<()> {
    lab.machines.values().try_for_each(|machine| machine.switch_on())?;
    lab.wait_until(RECOVERY_TIMEOUT, "a cluster without problems", |lab| {
        // The agent needs a few readings to notice that its scheduler was killed.
        let is_ready = "ss -Hxlp | grep -q palisade-jobs && palisade drill host a --dry-run";
        lab.hardware.hosts.iter().try_for_each(|host| lab.run_shell(host, is_ready))
    })
}

/// Plays so many drills in a row.
///
/// # Errors
/// A fault has outlived its drill, another host was fenced, or a report is missing or wrong.
pub fn run_interrupted(count: usize, seed: u64) -> Result<()> {
    let (lab, mut random) = (start_lab()?, Random::new(seed));
    for number in 1..=count {
        let played = power_on_all(&lab).and_then(|()| play(&lab, number, &mut random));
        let told = check::check_invariants(&lab).and(played);
        println!(
            "{}",
            told.map_err(|trouble| LabError::new(format!("drill {number}: {trouble}\n{}", lab.dump())))?
        );
    }
    power_on_all(&lab)?;
    println!("{count} passed, 0 failed");
    Ok(())
}

fn play(lab: &Lab, number: usize, random: &mut Random) -> Result<String> {
    let hosts = &lab.hardware.hosts;
    let (kind, kill, from) = (*random.choose(&KINDS)?, *random.choose(&KILLS)?, random.choose(hosts)?);
    // Half of the drills hit the workload.
    let target = lab.hosts_running("db").pop().filter(|_| kind == "workload" || random.below(2) == 0);
    let target = &target.unwrap_or(random.choose(hosts)?.clone());
    let about = if kind == "workload" { "db" } else { target };
    let (boots, name, begun_ms) = (boot_ids(lab)?, format!("drill-{number}"), clock_ms());

    lab.run_shell(from, &format!("palisade drill {kind} {about} --reason test --yes >/srv/begun 2>&1 &"))?;
    let said = || shell::read(&lab.dir.join("shared/begun")).unwrap_or_default();
    let leader = &string_at(&await_note(lab, from, &name, |_| true).context(said())?, "led_by");
    let moment_ms = random.below(LATEST_KILL_MS);
    wait::pause(Duration::from_millis(moment_ms));
    // The host of the fault may be off already.
    let kill_on =
        |host: &str, pattern: &str| drop(lab.run_shell(host, &format!("pkill -KILL -f '{pattern}'")));
    kill_on(from, "^palisade drill");
    match kill {
        Kill::Leader => kill_on(leader, "drill-lea[d]"),
        Kill::LeaderAndScheduler => kill_on(leader, "^[^ ]*/palisade-jobs"),
        Kill::LeaderWithItsHost => lab.machine(leader)?.switch_off()?,
        Kill::LeaderAndFault => {
            kill_on(leader, "drill-lea[d]");
            kill_on(target, "drill-faul[t]");
        }
    }

    let spared = hosts.iter().find(|host| ![leader, target].contains(host)).context("a third host")?;
    let drill = await_note(lab, spared, &name, |drill| string_at(drill, "stage") == "ended")?;
    let report = lab.run_cli(spared, &["drill", "report", &number.to_string()])?.text;
    let wrong = |what: String| {
        Err(LabError::new(format!("{kind} {about}, {kill:?} after {moment_ms} ms: {what}\n{report}")))
    };
    for ((host, before), after) in hosts.iter().zip(boots).zip(boot_ids(lab)?) {
        if kill == Kill::LeaderWithItsHost && host == leader {
            continue;
        }
        // So the report says that a host was fenced if and only if it was.
        let is_told =
            kind == "host" && host == target && report.contains(&format!("{host} is a member again"));
        // If its fault is killed, it can hear of its fence, and leave before the order is sent.
        let may_have_left = is_told && kill == Kill::LeaderAndFault;
        if ((before != after) != is_told && !may_have_left) || !lab.machine(host)?.is_on() {
            return wrong(format!("the report does not tell what has become of {host}"));
        }
        if lab.shell_output(host, "nft list table inet palisade_drill")?.text.contains("expires") {
            return wrong(format!("the fault on {host} has outlived the drill"));
        }
    }
    let (verdict, why) = (string_at(&drill, "verdict"), string_at(&drill, "aborted"));
    let names_the_kill =
        ["was interrupted", "which led the drill, was lost"].iter().any(|words| why.contains(words));
    if verdict != "passed" && !names_the_kill {
        return wrong("the drill has neither passed nor names its interruption".to_owned());
    }
    Ok(format!(
        "{kill:?} after {moment_ms} ms, over after {} ms: {}",
        clock_ms() - begun_ms,
        report.lines().next().unwrap_or_default()
    ))
}

/// Measures the recovery from the death of the workload's host so many times, in turn alone, while another host is silent in a drill, and
/// while that host is really lost.
///
/// # Errors
/// The workload did not come back, or a drill did not end.
pub fn measure_real_losses(times: usize) -> Result<()> {
    let (lab, mut took) = (start_lab()?, [Vec::new(), Vec::new(), Vec::new()]);
    for number in 1..=times {
        for (beside, all) in BESIDE.into_iter().zip(&mut took) {
            let is_drill = beside == IN_DRILL;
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
            if beside == IN_LOSS {
                lab.machine("e")?.switch_off()?;
            }
            all.push(kill_and_wait(&lab, "d")?.total_ms());
            if is_drill {
                await_note(&lab, "a", &name, |drill| string_at(drill, "stage") == "ended")?;
            }
        }
    }
    println!("{:<28} {:>8} {:>8} {:>8}", "ms until the workload runs", "median", "best", "worst");
    for (name, all) in BESIDE.into_iter().zip(took) {
        bench::report_case(name, all, None);
    }
    Ok(())
}

fn boot_ids(lab: &Lab) -> Result<Vec<String>> {
    lab.hardware.hosts.iter().map(|host| shell::read(&lab.machine(host)?.dir.join("boot_id"))).collect()
}

/// A host's note, once it is as wanted.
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

/// The text at this path, or an empty one.
pub(super) fn string_at(note: &Value, path: &str) -> String {
    note.pointer(&format!("/{path}")).and_then(Value::as_str).unwrap_or_default().to_owned()
}

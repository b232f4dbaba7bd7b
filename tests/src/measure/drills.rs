//! Drills whose programs are killed at random moments, and real losses during a drill.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::databases::WELL;
use super::{bench, kill_and_wait, ready};
use crate::lab::hardware::Hardware;
use crate::lab::random::Random;
use crate::lab::trouble::{Context, Result, Trouble};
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
pub(super) fn begin() -> Result<Lab> {
    ready(&Hardware::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("drills/hardware.toml"))?)
}

/// Powers all hosts on, and waits until nothing speaks against a drill.
pub(super) fn return_all(lab: &Lab) -> Result<()> {
    lab.machines.values().try_for_each(|machine| machine.switch_on())?;
    lab.wait_until(WELL, "a cluster without problems", |lab| {
        // The agent needs a few readings to notice that its scheduler was killed.
        let is_ready = "ss -Hxlp | grep -q palisade-jobs && palisade drill host a --dry-run";
        lab.hardware.hosts.iter().try_for_each(|host| lab.shell(host, is_ready))
    })
}

/// Plays so many drills in a row.
///
/// # Errors
/// A fault has outlived its drill, another host was fenced, or a report is missing or wrong.
pub fn interrupted(count: usize, seed: u64) -> Result<()> {
    let (lab, mut random) = (begin()?, Random::new(seed));
    for number in 1..=count {
        let played = return_all(&lab).and_then(|()| play(&lab, number, &mut random));
        let told = check::invariants(&lab).and(played);
        println!(
            "{}",
            told.map_err(|trouble| Trouble::new(format!("drill {number}: {trouble}\n{}", lab.dump())))?
        );
    }
    return_all(&lab)?;
    println!("{count} passed, 0 failed");
    Ok(())
}

fn play(lab: &Lab, number: usize, random: &mut Random) -> Result<String> {
    let hosts = &lab.hardware.hosts;
    let (kind, kill, from) = (*random.one_of(&KINDS)?, *random.one_of(&KILLS)?, random.one_of(hosts)?);
    // Half of the drills hit the workload.
    let target = lab.runs_on("db").pop().filter(|_| kind == "workload" || random.below(2) == 0);
    let target = &target.unwrap_or(random.one_of(hosts)?.clone());
    let about = if kind == "workload" { "db" } else { target };
    let (boots, name, begun_ms) = (boot_ids(lab)?, format!("drill-{number}"), clock_ms());

    lab.shell(from, &format!("palisade drill {kind} {about} --reason test --yes >/srv/begun 2>&1 &"))?;
    let said = || shell::read(&lab.dir.join("shared/begun")).unwrap_or_default();
    let leader = &text(&await_note(lab, from, &name, |_| true).during(said())?, "led_by");
    let moment_ms = random.below(LATEST_KILL_MS);
    wait::pause(Duration::from_millis(moment_ms));
    // The host of the fault may be off already.
    let kill_on = |host: &str, pattern: &str| drop(lab.shell(host, &format!("pkill -KILL -f '{pattern}'")));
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

    let spared = hosts.iter().find(|host| ![leader, target].contains(host)).during("a third host")?;
    let drill = await_note(lab, spared, &name, |drill| text(drill, "stage") == "ended")?;
    let report = lab.cli(spared, &["drill", "report", &number.to_string()])?.text;
    let wrong = |what: String| {
        Err(Trouble::new(format!("{kind} {about}, {kill:?} after {moment_ms} ms: {what}\n{report}")))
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
        if lab.told(host, "nft list table inet palisade_drill")?.text.contains("expires") {
            return wrong(format!("the fault on {host} has outlived the drill"));
        }
    }
    let (verdict, why) = (text(&drill, "verdict"), text(&drill, "aborted"));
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
pub fn real_losses(times: usize) -> Result<()> {
    let (lab, mut took) = (begin()?, [Vec::new(), Vec::new(), Vec::new()]);
    for number in 1..=times {
        for (beside, all) in BESIDE.into_iter().zip(&mut took) {
            let is_drill = beside == IN_DRILL;
            return_all(&lab)?;
            lab.shell("a", "palisade workload move db --to d --reason test")?;
            return_all(&lab)?;
            let name = format!("drill-{number}");
            if is_drill {
                lab.shell("b", "palisade drill host e --reason test --yes --no-wait")?;
                lab.wait_until(WELL, "the fault", |lab| {
                    lab.shell("e", "nft list table inet palisade_drill")
                })?;
            }
            if beside == IN_LOSS {
                lab.machine("e")?.switch_off()?;
            }
            all.push(kill_and_wait(&lab, "d")?.total_ms());
            if is_drill {
                await_note(&lab, "a", &name, |drill| text(drill, "stage") == "ended")?;
            }
        }
    }
    println!("{:<28} {:>8} {:>8} {:>8}", "ms until the workload runs", "median", "best", "worst");
    for (name, all) in BESIDE.into_iter().zip(took) {
        bench::row(name, all, None);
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
    lab.wait_until(WELL, name, |lab| {
        note = api::note(lab.machine(host)?, name)?;
        if is_wanted(&note) { Ok(()) } else { Err(Trouble::new(note.to_string())) }
    })?;
    Ok(note)
}

/// The text at this path, or an empty one.
pub(super) fn text(note: &Value, path: &str) -> String {
    note.pointer(&format!("/{path}")).and_then(Value::as_str).unwrap_or_default().to_owned()
}

//! Simulates a year of maintenance and faults on one cluster, so that each event meets the state that earlier
//! events have left behind. After each event, *judges* (independent checks of one rule each) examine the
//! cluster. See `tests/year/README.md`.
//!
//! This module only chooses the events. Every action on the cluster is a scenario step, so `lab play` can
//! replay a failed year.

mod events;
mod judges;
mod year_run;

use std::path::{Path, PathBuf};
use std::time::Instant;

use self::events::{EventTable, YearEvent};
use self::year_run::{StepFailure, StepResult, YearRun};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::random::Random;
use crate::machines;

const HOSTS: [&str; 2] = ["a", "b"];
/// After one event in this many, a host is crashed as soon as the status reports "All is well" again.
const CRASH_ONE_IN: u64 = 8;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("year")
}

/// Builds the image of the machines.
///
/// # Errors
/// The image cannot be built.
pub fn prepare() -> Result<()> {
    let systemd = LabHardware::read(&folder().join("hardware.toml"))?.systemd;
    machines::ensure_image(&systemd.context("[systemd]")?, machines::WITNESS_MACHINE).map(drop)
}

/// Plays `count` random events.
///
/// # Errors A judge found a violation, or a step failed.
pub fn run(count: usize, seed: u64) -> Result<()> {
    let (table, mut random) = (EventTable::read()?, Random::new(seed));
    let (started_at, events) = (Instant::now(), table.draw_shuffled(count, &mut random)?);
    let mut year = YearRun::start(seed)?;
    for (number, (name, event)) in (1..).zip(events) {
        let should_crash_host = random.below(CRASH_ONE_IN) == 0;
        let result = play(&mut year, &format!("{number}. {name}"), event, should_crash_host, &mut random);
        result.map_err(|failure| year.to_error(&failure))?;
    }
    year.add_heading("the end of the year");
    judges::check_all_backups(&mut year).map_err(|failure| year.to_error(&failure))?;
    year.finish()?;
    println!("figure: {count} events in {} s", started_at.elapsed().as_secs());
    println!("{count} passed, 0 failed");
    Ok(())
}

/// Plays each event that breaks a rule on purpose.
///
/// # Errors The judge of that rule did not detect the violation.
pub fn run_sabotage(seed: u64) -> Result<()> {
    let (table, mut random) = (EventTable::read()?, Random::new(seed));
    let (mut year, mut count) = (YearRun::start(seed)?, 0);
    for (name, event, judge) in table.sabotage_events() {
        match play(&mut year, name, event, false, &mut random) {
            Err(failure) if failure.judge == Some(judge) => println!("    noticed: {}", failure.headline()),
            Err(failure) => return Err(year.to_error(&failure)),
            Ok(()) => return Err(LabError::new(format!("{name}: the judge {judge} has not objected"))),
        }
        recover(&mut year, event).map_err(|failure| year.to_error(&failure))?;
        count += 1;
    }
    year.finish()?;
    println!("{count} passed, 0 failed");
    Ok(())
}

/// Plays the events whose names are read from standard input. The table is reloaded for each event, so that a
/// developer can edit events while the cluster runs.
///
/// # Errors
/// An event failed.
pub fn run_interactive(seed: u64) -> Result<()> {
    let (mut year, mut random, mut failed) = (YearRun::start(seed)?, Random::new(seed), Vec::new());
    for name in std::io::stdin().lines() {
        let name = name.context("the standard input")?;
        let event = EventTable::read().and_then(|table| table.find(name.trim()));
        let result = event.map_err(StepFailure::from).and_then(|event| {
            play(&mut year, &name, &event, false, &mut random).or_else(|failure| {
                println!("FAILED {failure}");
                failed.push(name.clone());
                recover(&mut year, &event)
            })
        });
        if let Err(failure) = result {
            println!("FAILED {failure}");
            failed.push(name);
        }
    }
    if failed.is_empty() {
        year.finish()
    } else {
        Err(LabError::new(format!("failed: {}", failed.join(", "))))
    }
}

fn play(
    year: &mut YearRun,
    title: &str,
    event: &YearEvent,
    should_crash_host: bool,
    random: &mut Random,
) -> StepResult {
    // Each event gets its own generator, so that the cluster's behaviour in one event cannot change the
    // random choices of the next.
    let mut random = Random::new(random.below(u64::MAX));
    let placeholders = event.choose_placeholders(&mut random, |workload| year.host_of(workload))?;
    year.add_heading(&format!("{title}: {placeholders}"));
    year.placeholders = placeholders;
    if event.must_be_harmless {
        judges::record_baseline(year)?;
    }
    year.play(&event.steps)?;
    if event.is_silent_damage {
        judges::check_failover_despite_damage(year, &mut random)?;
    }
    year.play(&event.repair)?;
    if event.must_be_harmless {
        judges::check_no_harm(year)?;
    }
    if should_crash_host {
        judges::check_failover_when_healthy(year, &mut random)?;
    }
    judges::check_cluster_settles(year)?;
    judges::check_data(year)
}

/// Restores a healthy cluster after an event has failed, possibly in the middle of its steps or its repair.
fn recover(year: &mut YearRun, event: &YearEvent) -> StepResult {
    for step in event.repair.lines().chain(event.undo.lines()).chain(["thaw a", "thaw b", "boot a b"]) {
        year.try_play(step);
    }
    judges::check_cluster_settles(year)?;
    judges::check_data(year)
}

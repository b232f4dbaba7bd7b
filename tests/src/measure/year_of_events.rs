//! One cluster that grows old, so that each event meets what the earlier ones have left behind. `tests/year/README.md` describes it.
//!
//! This module only chooses. All that happens to the cluster is a step of a scenario, so `lab play` repeats a year that has failed.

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
/// After one in so many events, a host is crashed as soon as "All is well" has returned.
const CRASH_ONE_IN: u64 = 8;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("year")
}

/// Builds the image of the machines.
///
/// # Errors
/// It cannot be built.
pub fn prepare() -> Result<()> {
    let systemd = LabHardware::read(&folder().join("hardware.toml"))?.systemd;
    machines::ensure_image(&systemd.context("[systemd]")?, machines::WITNESS_MACHINE).map(drop)
}

/// Plays so many events.
///
/// # Errors
/// A judge has objected, or a step has failed.
pub fn run(count: usize, seed: u64) -> Result<()> {
    let (table, mut random) = (EventTable::read()?, Random::new(seed));
    let (begun, events) = (Instant::now(), table.draw_shuffled(count, &mut random)?);
    let mut story = YearRun::start(seed)?;
    for (number, (name, event)) in (1..).zip(events) {
        let crashes = random.below(CRASH_ONE_IN) == 0;
        let played = play(&mut story, &format!("{number}. {name}"), event, crashes, &mut random);
        played.map_err(|failure| story.to_error(&failure))?;
    }
    story.add_heading("the end of the year");
    judges::check_all_backups(&mut story).map_err(|failure| story.to_error(&failure))?;
    story.finish()?;
    println!("figure: {count} events in {} s", begun.elapsed().as_secs());
    println!("{count} passed, 0 failed");
    Ok(())
}

/// Plays each event that breaks a rule on purpose.
///
/// # Errors
/// The judge of that rule has not objected.
pub fn run_sabotage(seed: u64) -> Result<()> {
    let (table, mut random) = (EventTable::read()?, Random::new(seed));
    let (mut story, mut count) = (YearRun::start(seed)?, 0);
    for (name, event, judge) in table.sabotage_events() {
        match play(&mut story, name, event, false, &mut random) {
            Err(failure) if failure.judge == Some(judge) => println!("    noticed: {}", failure.headline()),
            Err(failure) => return Err(story.to_error(&failure)),
            Ok(()) => return Err(LabError::new(format!("{name}: the judge {judge} has not objected"))),
        }
        recover(&mut story, event).map_err(|failure| story.to_error(&failure))?;
        count += 1;
    }
    story.finish()?;
    println!("{count} passed, 0 failed");
    Ok(())
}

/// Plays the events that the standard input names. The table is read anew for each, so that an event can be written beside a running cluster.
///
/// # Errors
/// One of them has failed.
pub fn run_interactive(seed: u64) -> Result<()> {
    let (mut story, mut random, mut failed) = (YearRun::start(seed)?, Random::new(seed), Vec::new());
    for name in std::io::stdin().lines() {
        let name = name.context("the standard input")?;
        let event = EventTable::read().and_then(|table| table.find(name.trim()));
        let played = event.map_err(StepFailure::from).and_then(|event| {
            play(&mut story, &name, &event, false, &mut random).or_else(|failure| {
                println!("FAILED {failure}");
                failed.push(name.clone());
                recover(&mut story, &event)
            })
        });
        if let Err(failure) = played {
            println!("FAILED {failure}");
            failed.push(name);
        }
    }
    if failed.is_empty() {
        story.finish()
    } else {
        Err(LabError::new(format!("failed: {}", failed.join(", "))))
    }
}

fn play(
    story: &mut YearRun,
    title: &str,
    event: &YearEvent,
    crashes: bool,
    random: &mut Random,
) -> StepResult {
    // Each event has numbers of its own, so that what the cluster does in one cannot change the choices in the next.
    let mut random = Random::new(random.below(u64::MAX));
    let names = event.choose_placeholders(&mut random, |workload| story.host_of(workload))?;
    story.add_heading(&format!("{title}: {names}"));
    story.placeholders = names;
    if event.must_be_harmless {
        judges::record_baseline(story)?;
    }
    story.play(&event.steps)?;
    if event.is_silent_damage {
        judges::check_promise_despite_damage(story, &mut random)?;
    }
    story.play(&event.repair)?;
    if event.must_be_harmless {
        judges::check_no_harm(story)?;
    }
    if crashes {
        judges::check_failover_promise(story, &mut random)?;
    }
    judges::check_calm(story)?;
    judges::check_data(story)
}

/// Goes on after an event that has failed, perhaps in the middle of its steps or its repair.
fn recover(story: &mut YearRun, event: &YearEvent) -> StepResult {
    for step in event.repair.lines().chain(event.undo.lines()).chain(["thaw a", "thaw b", "boot a b"]) {
        story.try_play(step);
    }
    judges::check_calm(story)?;
    judges::check_data(story)
}

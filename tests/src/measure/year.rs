//! One cluster that grows old, so that each event meets what the earlier ones have left behind. `tests/year/README.md` describes it.
//!
//! This module only chooses. All that happens to the cluster is a step of a scenario, so `lab play` repeats a year that has failed.

mod events;
mod judges;
mod story;

use std::path::{Path, PathBuf};
use std::time::Instant;

use self::events::{Event, Table};
use self::story::{Failure, Played, Story};
use crate::lab::hardware::Hardware;
use crate::lab::random::Random;
use crate::lab::trouble::{Context, Result, Trouble};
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
    let systemd = Hardware::read(&folder().join("hardware.toml"))?.systemd;
    machines::image(&systemd.during("[systemd]")?, machines::WITNESS).map(drop)
}

/// Plays so many events.
///
/// # Errors
/// A judge has objected, or a step has failed.
pub fn run(count: usize, seed: u64) -> Result<()> {
    let (table, mut random) = (Table::read()?, Random::new(seed));
    let (begun, events) = (Instant::now(), table.deal(count, &mut random)?);
    let mut story = Story::begin(seed)?;
    for (number, (name, event)) in (1..).zip(events) {
        let crashes = random.below(CRASH_ONE_IN) == 0;
        let played = play(&mut story, &format!("{number}. {name}"), event, crashes, &mut random);
        played.map_err(|failure| story.report(&failure))?;
    }
    story.chapter("the end of the year");
    judges::last_day(&mut story).map_err(|failure| story.report(&failure))?;
    story.end()?;
    println!("figure: {count} events in {} s", begun.elapsed().as_secs());
    println!("{count} passed, 0 failed");
    Ok(())
}

/// Plays each event that breaks a rule on purpose.
///
/// # Errors
/// The judge of that rule has not objected.
pub fn broken(seed: u64) -> Result<()> {
    let (table, mut random) = (Table::read()?, Random::new(seed));
    let (mut story, mut count) = (Story::begin(seed)?, 0);
    for (name, event, judge) in table.sabotage() {
        match play(&mut story, name, event, false, &mut random) {
            Err(failure) if failure.judge == Some(judge) => println!("    noticed: {}", failure.headline()),
            Err(failure) => return Err(story.report(&failure)),
            Ok(()) => return Err(Trouble::new(format!("{name}: the judge {judge} has not objected"))),
        }
        recover(&mut story, event).map_err(|failure| story.report(&failure))?;
        count += 1;
    }
    story.end()?;
    println!("{count} passed, 0 failed");
    Ok(())
}

/// Plays the events that the standard input names. The table is read anew for each, so that an event can be written beside a running cluster.
///
/// # Errors
/// One of them has failed.
pub fn by_hand(seed: u64) -> Result<()> {
    let (mut story, mut random, mut failed) = (Story::begin(seed)?, Random::new(seed), Vec::new());
    for name in std::io::stdin().lines() {
        let name = name.during("the standard input")?;
        let event = Table::read().and_then(|table| table.named(name.trim()));
        let played = event.map_err(Failure::from).and_then(|event| {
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
    if failed.is_empty() { story.end() } else { Err(Trouble::new(format!("failed: {}", failed.join(", ")))) }
}

fn play(story: &mut Story, title: &str, event: &Event, crashes: bool, random: &mut Random) -> Played {
    // Each event has numbers of its own, so that what the cluster does in one cannot change the choices in the next.
    let mut random = Random::new(random.below(u64::MAX));
    let names = event.choose(&mut random, |workload| story.host_of(workload))?;
    story.chapter(&format!("{title}: {names}"));
    story.names = names;
    if event.borne {
        judges::remember(story)?;
    }
    story.play(&event.steps)?;
    if event.quiet {
        judges::promise_despite_damage(story, &mut random)?;
    }
    story.play(&event.repair)?;
    if event.borne {
        judges::no_harm(story)?;
    }
    if crashes {
        judges::promise(story, &mut random)?;
    }
    judges::calm(story)?;
    judges::data(story)
}

/// Goes on after an event that has failed, perhaps in the middle of its steps or its repair.
fn recover(story: &mut Story, event: &Event) -> Played {
    for step in event.repair.lines().chain(event.undo.lines()).chain(["thaw a", "thaw b", "boot a b"]) {
        story.attempt(step);
    }
    judges::calm(story)?;
    judges::data(story)
}

//! When each judge is asked. What a judge looks at is in `tests/year/judge.py`, which runs on the machines.

use std::fmt::{self, Display};

use serde::Deserialize;

use super::HOSTS;
use super::year_run::{StepResult, YearRun};
use crate::lab::random::Random;

/// A step belongs to the judge that the comment at its end names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum Judge {
    Promise,
    Data,
    #[serde(rename = "No harm")]
    NoHarm,
    Done,
    Calm,
}

impl Judge {
    pub(super) const ALL: [Self; 5] = [Self::Promise, Self::Data, Self::NoHarm, Self::Done, Self::Calm];

    pub(super) fn from_step(step: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|judge| step.ends_with(&format!("# {judge}")))
    }
}

impl Display for Judge {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Promise => "Promise",
            Self::Data => "Data",
            Self::NoHarm => "No harm",
            Self::Done => "Done",
            Self::Calm => "Calm",
        })
    }
}

/// Crashes a host at the first moment at which some host says "All is well". A verdict that comes too early is wrong only briefly.
pub(super) fn check_failover_promise(story: &mut YearRun, random: &mut Random) -> StepResult {
    let asked = random.choose(&HOSTS)?;
    let (victim, survivor) = *random.choose(&[("{host}", "{other}"), ("{other}", "{host}")])?;
    story.play(&format!("wait {asked} succeeds \"judge becomes-well\" within 45s # Calm"))?;
    crash(story, victim, survivor, random)
}

/// After damage to the spare host, either the verdict changes, or the spare host takes over.
pub(super) fn check_promise_despite_damage(story: &mut YearRun, random: &mut Random) -> StepResult {
    if story.try_play("expect {host} succeeds \"judge stays-well\"") {
        return crash(story, "{host}", "{other}", random);
    }
    println!("    the verdict has changed");
    Ok(())
}

/// A fenced host boots again. It must not be the one that answers, because a real one may be broken for good.
fn crash(story: &mut YearRun, victim: &str, survivor: &str, random: &mut Random) -> StepResult {
    let how = random.choose(&["kill", "freeze"])?;
    println!("    all is well: {how} {}", story.placeholders.substitute(victim));
    story.play(&format!(
        "mark
        {how} {victim}
        wait witness succeeds \"judge answers web shop erp wiki\" within 30s # Promise
        expect {survivor} succeeds \"runs web && runs shop && runs erp && runs wiki\" # Promise
        wait {victim} fenced within 30s # Promise
        boot {victim}"
    ))
}

pub(super) fn record_baseline(story: &mut YearRun) -> StepResult {
    story.play("mark")?;
    on_each_host(story, "on HOST run \"judge remember\"")
}

/// Waits for the verdict first, because a fence may only have been put off.
pub(super) fn check_no_harm(story: &mut YearRun) -> StepResult {
    on_each_host(story, "wait HOST succeeds \"judge calm\" within 45s # Calm")?;
    story.play("expect a b not fenced # No harm")?;
    on_each_host(story, "expect HOST succeeds \"judge unharmed\" # No harm")
}

pub(super) fn check_calm(story: &mut YearRun) -> StepResult {
    on_each_host(story, "wait HOST succeeds \"judge calm\" within 45s # Calm")?;
    story.play("wait witness succeeds \"judge answers web shop erp wiki\" within 5s # Calm")?;
    on_each_host(story, "expect HOST succeeds \"judge no-piles\" # Calm")
}

pub(super) fn check_data(story: &mut YearRun) -> StepResult {
    story.play("expect witness succeeds \"judge data\" # Data")
}

/// Restores every backup that is still listed.
pub(super) fn check_all_backups(story: &mut YearRun) -> StepResult {
    ["web", "shop", "erp"].into_iter().try_for_each(|name| {
        let host = story.host_of(name)?;
        story.play(&format!("expect {host} succeeds \"judge all-backups {name}\" # Data"))
    })
}

fn on_each_host(story: &mut YearRun, step: &str) -> StepResult {
    HOSTS.iter().try_for_each(|host| story.play(&step.replace("HOST", host)))
}

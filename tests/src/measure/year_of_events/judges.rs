//! Runs the *judges*, which each check one rule after the events of a simulated year. This module decides
//! when and where they run. The checks themselves are in `tests/year/judge.py`, and `tests/year/README.md`
//! lists the rules.

use std::fmt::{self, Display};

use serde::Deserialize;

use super::HOSTS;
use super::year_run::{StepResult, YearRun};
use crate::lab::random::Random;

/// A rule that the cluster must keep. A scenario step names its judge in a trailing comment, such as `#
/// Calm`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum Judge {
    /// While the status reports "All is well", the cluster survives the loss of a host.
    Promise,
    /// No acknowledged data is lost.
    Data,
    /// A harmless event gets no host fenced and no workload restarted.
    #[serde(rename = "No harm")]
    NoHarm,
    /// A command that reports success has taken effect.
    Done,
    /// After an event, the cluster returns to a healthy state.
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

/// Crashes a host as soon as the status reports "All is well", and checks the failover. Waiting any longer
/// would hide a status that turns healthy too early.
pub(super) fn check_failover_when_healthy(year: &mut YearRun, random: &mut Random) -> StepResult {
    let queried_host = random.choose(&HOSTS)?;
    let (victim, survivor) = *random.choose(&[("{host}", "{other}"), ("{other}", "{host}")])?;
    year.play(&format!("wait {queried_host} succeeds \"judge becomes-well\" within 45s # Calm"))?;
    crash(year, victim, survivor, random)
}

/// Checks that, after the spare host has been damaged, either the status stops reporting "All is well" or the
/// spare host can still take over.
pub(super) fn check_failover_despite_damage(year: &mut YearRun, random: &mut Random) -> StepResult {
    if year.try_play("expect {host} succeeds \"judge stays-well\"") {
        return crash(year, "{host}", "{other}", random);
    }
    println!("    the verdict has changed");
    Ok(())
}

/// Crashes `victim`, and checks that `survivor` runs all workloads. The victim boots again after its fence,
/// but must not be needed, because a real host might be permanently broken.
fn crash(year: &mut YearRun, victim: &str, survivor: &str, random: &mut Random) -> StepResult {
    let fault = random.choose(&["kill", "freeze"])?;
    println!("    all is well: {fault} {}", year.placeholders.substitute(victim));
    year.play(&format!(
        "mark
        {fault} {victim}
        wait witness succeeds \"judge answers web shop erp wiki\" within 30s # Promise
        expect {survivor} succeeds \"runs web && runs shop && runs erp && runs wiki\" # Promise
        wait {victim} fenced within 30s # Promise
        boot {victim}"
    ))
}

pub(super) fn record_baseline(year: &mut YearRun) -> StepResult {
    year.play("mark")?;
    on_each_host(year, "on HOST run \"judge remember\"")
}

/// Checks that no host was fenced and no workload was restarted. Waits for a healthy status first, because a
/// fence may only have been delayed.
pub(super) fn check_no_harm(year: &mut YearRun) -> StepResult {
    on_each_host(year, "wait HOST succeeds \"judge calm\" within 45s # Calm")?;
    year.play("expect a b not fenced # No harm")?;
    on_each_host(year, "expect HOST succeeds \"judge unharmed\" # No harm")
}

pub(super) fn check_cluster_settles(year: &mut YearRun) -> StepResult {
    on_each_host(year, "wait HOST succeeds \"judge calm\" within 45s # Calm")?;
    year.play("wait witness succeeds \"judge answers web shop erp wiki\" within 5s # Calm")?;
    on_each_host(year, "expect HOST succeeds \"judge no-piles\" # Calm")
}

pub(super) fn check_data(year: &mut YearRun) -> StepResult {
    year.play("expect witness succeeds \"judge data\" # Data")
}

/// Restores every backup that is still listed.
pub(super) fn check_all_backups(year: &mut YearRun) -> StepResult {
    ["web", "shop", "erp"].into_iter().try_for_each(|name| {
        let host = year.host_of(name)?;
        year.play(&format!("expect {host} succeeds \"judge all-backups {name}\" # Data"))
    })
}

fn on_each_host(year: &mut YearRun, step: &str) -> StepResult {
    HOSTS.iter().try_for_each(|host| year.play(&step.replace("HOST", host)))
}

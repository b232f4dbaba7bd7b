//! Whole clusters in virtual time: the shipped engines, voters and arbiter, and a world that goes wrong around them.
//!
//! One seed is one history. The world knows the truth (who has power, what runs where) and checks the protocol's invariants
//! against it after every event; nothing here decides anything for a host.

#![allow(
    clippy::indexing_slicing,
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "a simulated world that contradicts itself should stop at once"
)]
#![allow(clippy::wildcard_enum_match_arm, reason = "the world acts on the few events that it knows")]

mod act;
mod ailing;
mod borne;
mod calm;
mod chassis;
mod clock;
mod copies;
mod deceit;
mod event;
mod faults;
mod forecast;
mod guests;
mod hosts;
pub mod hunt;
mod lemmas;
mod machine;
mod maintenance;
pub mod measure;
mod parts;
mod plots;
mod power_dip;
mod rng;
mod setup;
pub mod shrink;
mod single;
pub mod sites;
pub mod sweep;
mod timeline;
mod truth;
mod watchdog;
mod world;

pub use chassis::Chassis;
pub use clock::{Clock, Micros, ms};
pub use copies::{CopyEvents, Replacement};
pub use faults::{BmcMode, Fault, Timeline, Weather};
pub use forecast::Forecasts;
pub use plots::Plot;
pub use rng::Rng;
pub use setup::{Constraints, IsolatedFrom, NAMES, Setup};
pub use world::{Report, World};

/// Which history: a seed, and a plot that is not the seed's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct History {
    /// Everything is drawn from it.
    pub seed: u64,
    /// What the history is about; `None`: that is drawn, too.
    pub plot: Option<Plot>,
}

impl From<u64> for History {
    fn from(seed: u64) -> Self {
        Self { seed, plot: None }
    }
}

/// What happens in `history`.
#[must_use]
pub fn run(history: impl Into<History>, tracing: bool) -> Report {
    run_with(history.into(), |_| true, tracing)
}

/// What happens in `history` with those of its faults only whose position `happens` accepts.
#[must_use]
pub fn run_with(history: History, happens: impl Fn(usize) -> bool, tracing: bool) -> Report {
    if history.plot == Some(Plot::SiteStories) {
        return sites::stories::tell(history.seed, tracing).report;
    }
    let report = world(history, happens, tracing).run(Micros::MAX);
    match (history.plot, report.cuts) {
        (Some(Plot::Harmless), 1..) if report.failure.is_none() => {
            let failure = Some(format!("I4: {} power cuts, and every host stood well", report.cuts));
            Report { failure, ..report }
        }
        _ => report,
    }
}

/// What happens in `history`, told whole, with every engine read back from a snapshot of itself after each input.
#[must_use]
pub fn run_through_snapshots(history: impl Into<History>) -> Report {
    let mut world = world(history.into(), |_| true, true);
    world.go_through_snapshots();
    world.run(Micros::MAX)
}

/// The cluster of `history`, and the random numbers for all that follows.
fn draw_cluster(history: History) -> (Setup, Rng) {
    let mut rng = Rng::new(history.seed);
    loop {
        let setup = Setup::draw(&mut rng);
        if history.plot.is_none_or(|plot| plot.suits(&setup)) {
            let device_timeout = (history.seed % 2 == 1).then_some(1 + history.seed % 3);
            return (Setup { device_timeout, ..setup }, rng);
        }
    }
}

fn world(history: History, happens: impl Fn(usize) -> bool, tracing: bool) -> World {
    let is_delayed = history.plot == Some(Plot::Delayed);
    let history = if is_delayed { borne::under_delay(history.seed) } else { history };
    let (setup, mut rng) = draw_cluster(history);
    let setup = match history.plot {
        Some(Plot::Copies) => setup.with_copies(&rng),
        Some(Plot::Generations) => {
            let standby_timeout = if history.seed.is_multiple_of(2) && !setup.wild { 10_000 } else { 0 };
            Setup { has_late_keepers: true, standby_timeout, ..setup.with_copies(&rng) }
        }
        Some(Plot::SilentStandby) => {
            Setup { standby_timeout: 10_000, copied_every: None, ..setup.with_copies(&rng) }
        }
        Some(Plot::Disks) => Setup { copies: 2, max_loss: 0, copied_every: None, ..setup.with_copies(&rng) },
        Some(Plot::CopiedGuests) => Setup {
            guests: true,
            addresses: false,
            copies: 2,
            max_loss: 0,
            copied_every: None,
            ..setup.with_copies(&rng)
        },
        Some(Plot::Guests) => Setup { guests: true, addresses: false, ..setup },
        Some(Plot::Sites) => setup.with_sites(&rng, false),
        Some(Plot::LargeSites) => setup.with_sites(&rng, true),
        Some(Plot::Forecast) => Setup { chassis: Chassis::default(), ..setup.with_constraints(&rng) },
        Some(Plot::Borne) => setup.sound(&rng),
        Some(Plot::Single) => Setup { isolation: None, ..setup.plainly_sound(&rng) },
        _ => setup,
    };
    let setup = if is_delayed { setup.with_delay(&rng) } else { setup };
    let (boots, mut timeline) = timeline::draw(&mut rng, &setup, history.plot);
    if is_delayed && history.plot != Some(Plot::Misjudged) {
        borne::change_watchdogs(&mut rng, &setup, &mut timeline);
    }
    let faults = timeline.into_iter().enumerate();
    // A history needs its end.
    let kept = faults.filter(|(at, (_, fault))| {
        happens(*at) || matches!(fault, Fault::Heal { .. } | Fault::Loss { .. } | Fault::RecoveryIsDue { .. })
    });
    let timeline = kept.map(|(_, fault)| fault).collect();
    let mut world = World::new(setup, &boots, timeline, rng, tracing);
    if history.plot == Some(Plot::Harmless) {
        world.expect_unbroken_quorum();
    }
    world.is_timed |= history.plot == Some(Plot::Single);
    world.expects_no_harm = history.plot == Some(Plot::Borne);
    world.expects_no_common_cause = history.plot == Some(Plot::Ailing);
    world
}

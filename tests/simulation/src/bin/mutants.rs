//! Mutation testing of the protocol: `mutants [NAME...]`.
//!
//! A *mutant* is a switch that disables one safety rule in the production code. This program enables one
//! mutant at a time, and checks that either a random simulation run (a *history*) or a scenario of the model
//! checker (a *scene*) then fails. A mutant that survives reveals a gap in the checks. The results are
//! printed as Markdown tables.

#![allow(clippy::disallowed_methods, reason = "it breaks rules on purpose")]

use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use palisade_proto::mutant::{Mutant, break_rule};
use palisade_simulation::explore::{self, DETECTED_MUTANTS, Scene, SearchBounds, scenes};
use palisade_simulation::sim::mutant_search::{MutantSearch, all_searches};
use palisade_simulation::sim::{self, Plot};

/// The exploration of a scene gives up after this many states.
const MAX_STATES: u64 = 500_000;

/// Breaks one rule at a time; each must be caught within its number of seeds, or by its scene.
#[derive(Parser)]
struct Arguments {
    /// These only.
    names: Vec<String>,
    /// Look for the first history that sees each, instead of the one that saw it last. After a change of the core: what this prints
    /// belongs into `src/sim/mutant_search.rs`.
    #[arg(long)]
    search: bool,
    /// With `--search`: look this many times as far as the stated number of seeds.
    #[arg(long, default_value_t = 1, requires = "search")]
    times: u64,
    /// Look for the named ones in every plot, in so many seeds of each, and in every scene: where is each seen soonest?
    #[arg(long, value_name = "SEEDS")]
    everywhere: Option<u64>,
    /// Look in these plots and scenes only.
    #[arg(long = "in", value_name = "PLOT-OR-SCENE", requires = "everywhere")]
    places: Vec<String>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let is_unknown = |name: &&String| !Mutant::ALL.iter().any(|mutant| mutant.name() == **name);
    if let Some(name) = arguments.names.iter().find(is_unknown) {
        eprintln!("mutants: there is none called `{name}`; all are: {}", all_mutant_names());
        return ExitCode::FAILURE;
    }
    if let Some(max_seeds) = arguments.everywhere {
        let is_requested_mutant = |mutant: &&Mutant| arguments.names.iter().any(|name| name == mutant.name());
        let is_requested_plot_or_scene = |plot_or_scene: &str| {
            arguments.places.is_empty() || arguments.places.iter().any(|name| name == plot_or_scene)
        };
        Mutant::ALL
            .iter()
            .filter(is_requested_mutant)
            .for_each(|mutant| search_everywhere(*mutant, max_seeds, is_requested_plot_or_scene));
        return ExitCode::SUCCESS;
    }
    let should_test = |mutant: Mutant| {
        arguments.names.is_empty() || arguments.names.iter().any(|name| name == mutant.name())
    };
    let (mut caught, mut survived) = (0, 0);
    println!("| mutant | what is broken | caught by | plot | seed | within |");
    println!("|---|---|---|---|---|---|");
    for search in all_searches().iter().filter(|search| should_test(search.mutant)) {
        if is_caught_by_history(search, arguments.search.then_some(arguments.times)) {
            caught += 1
        } else {
            survived += 1
        }
    }
    println!("\n| mutant | what is broken | caught by | scene | states until then |");
    println!("|---|---|---|---|---|");
    for (mutant, scene) in DETECTED_MUTANTS.into_iter().filter(|(mutant, _)| should_test(*mutant)) {
        if is_caught_by_scene(mutant, scene) { caught += 1 } else { survived += 1 }
    }
    println!("{caught} passed, {survived} failed");
    if survived == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints the fault patterns (*plots*) and the scenes that detect `mutant`, among those that `is_selected`
/// accepts.
fn search_everywhere(mutant: Mutant, max_seeds: u64, is_selected: impl Fn(&str) -> bool) {
    println!("{}: {}", mutant.name(), mutant.words().trim());
    break_rule(Some(mutant));
    let plots = Plot::NAMES.iter().map(|(name, plot)| (*name, Some(*plot)));
    for (name, plot) in std::iter::once(("any", None)).chain(plots).filter(|(name, _)| is_selected(name)) {
        let found = sim::mutant_search::first_failing_seed(
            &MutantSearch { mutant, plot, known_seed: 0, max_seeds },
            1,
        );
        if let Some(found) = found {
            println!("  {name}, seed {}: {}", found.seed, found.invariant);
        }
    }
    break_rule(None);
    for scene in scenes().into_iter().filter(|scene| is_selected(scene.name)) {
        if let Some((invariant, states)) = explore_with_mutant(mutant, &scene) {
            println!("  {}, {states} states: {invariant}", scene.name);
        }
    }
}

/// Explores `scene` with `mutant` enabled. Returns the violated invariant and the number of states visited.
fn explore_with_mutant(mutant: Mutant, scene: &Scene) -> Option<(String, u64)> {
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    break_rule(Some(mutant));
    let outcome = explore::run(
        scene,
        SearchBounds { max_deviations: scene.max_deviations, max_states: MAX_STATES, threads },
    );
    break_rule(None);
    let invariant = outcome.failure?.violation.split(':').next().unwrap_or_default().to_owned();
    Some((invariant, outcome.states))
}

fn is_caught_by_history(search: &MutantSearch, search_factor: Option<u64>) -> bool {
    let started_at = Instant::now();
    break_rule(Some(search.mutant));
    let found = match search_factor {
        Some(times) => sim::mutant_search::first_failing_seed(search, times),
        None => sim::mutant_search::detect(search),
    };
    break_rule(None);
    let (name, description) = (search.mutant.name(), search.mutant.words().trim());
    let (plot, max_seeds) = (search.plot.map_or("any", Plot::name), search.max_seeds);
    match &found {
        Some(found) => {
            println!(
                "| {name} | {description} | {} | {plot} | {} | {max_seeds} |",
                found.invariant, found.seed
            );
        }
        None => {
            let elapsed_secs = started_at.elapsed().as_secs_f64();
            println!(
                "| {name} | {description} | **survived** | {plot} | {elapsed_secs:.0} s | {max_seeds} |"
            );
        }
    }
    found.is_some()
}

fn is_caught_by_scene(mutant: Mutant, name: &str) -> bool {
    let scenes = scenes();
    let Some(scene) = scenes.iter().find(|scene| scene.name == name) else {
        println!("| {} | | **there is no scene {name}** | | |", mutant.name());
        return false;
    };
    let found = explore_with_mutant(mutant, scene);
    let (caught_by, states) = found.clone().unwrap_or(("**survived**".to_owned(), MAX_STATES));
    println!("| {} | {} | {caught_by} | {name} | {states} |", mutant.name(), mutant.words().trim());
    found.is_some()
}

fn all_mutant_names() -> String {
    Mutant::ALL.iter().map(|mutant| mutant.name()).collect::<Vec<_>>().join(", ")
}

//! Command line of the model checker: `explore [SCENE...]`.
//!
//! A *scene* is a small cluster with a list of allowed faults, called *deviations*. This program checks every
//! history of each scene, up to a maximum number of deviations, and prints the first history that violates an
//! invariant.

#![allow(clippy::disallowed_methods, reason = "it breaks rules on purpose")]

use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use palisade_simulation::explore::{Scene, SearchBounds, SearchResult, replay, run, scenes};

/// Explores scenes exhaustively within stated bounds.
#[derive(Parser)]
struct Arguments {
    /// These scenes only.
    scenes: Vec<String>,
    /// So many deviations in one history, instead of each scene's own number.
    #[arg(long)]
    deviations: Option<u8>,
    /// Give up a scene at so many states.
    #[arg(long, default_value_t = 2_000_000)]
    states: u64,
    /// Threads; all cores by default.
    #[arg(long)]
    threads: Option<usize>,
    /// Tell one history of one scene: `STEP:DEVIATION,...`, as a failure prints it.
    #[arg(long, value_delimiter = ',', value_parser = parse_path_entry)]
    path: Option<Vec<(u64, usize)>>,
    /// Tell only so many lines of the end of a failing history.
    #[arg(long, default_value_t = 80)]
    tail: usize,
    /// Break this rule; a failure is expected.
    #[arg(long)]
    mutant: Option<String>,
}

fn parse_path_entry(text: &str) -> Result<(u64, usize), String> {
    let parts =
        text.split_once(':').and_then(|(step, index)| Some((step.parse().ok()?, index.parse().ok()?)));
    parts.ok_or_else(|| format!("`{text}` is no place such as 12:3"))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let all_scenes = scenes();
    if let Some(unknown) =
        arguments.scenes.iter().find(|name| !all_scenes.iter().any(|scene| scene.name == **name))
    {
        let names: Vec<&str> = all_scenes.iter().map(|scene| scene.name).collect();
        eprintln!("explore: there is no scene `{unknown}`; all are: {}", names.join(", "));
        return ExitCode::FAILURE;
    }
    if let Some(name) = &arguments.mutant {
        use palisade_proto::mutant::{Mutant, break_rule};
        let Some(mutant) = Mutant::ALL.iter().find(|mutant| mutant.name() == *name) else {
            eprintln!("explore: there is no mutant `{name}`");
            return ExitCode::FAILURE;
        };
        break_rule(Some(*mutant));
    }
    let chosen = all_scenes.iter().filter(|scene| {
        arguments.scenes.is_empty() || arguments.scenes.iter().any(|name| name == scene.name)
    });
    let (mut passed, mut failed) = (0, 0);
    for scene in chosen {
        let has_passed = match &arguments.path {
            Some(path) => print_replay(scene, path, usize::MAX).is_none(),
            None => explore(scene, &arguments),
        };
        if has_passed { passed += 1 } else { failed += 1 }
    }
    println!("{passed} passed, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Explores one scene and prints the result. Returns whether the scene passed.
fn explore(scene: &Scene, arguments: &Arguments) -> bool {
    let started_at = Instant::now();
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let bounds = SearchBounds {
        max_deviations: arguments.deviations.unwrap_or(scene.max_deviations),
        max_states: arguments.states,
        threads: arguments.threads.unwrap_or(cores),
    };
    let outcome = run(scene, bounds);
    let SearchResult { states, transitions, max_depth, is_exhaustive, failure } = outcome;
    let verdict = match (&failure, is_exhaustive) {
        (Some(_), _) => "FAILED".to_owned(),
        (None, true) => "exhausted".to_owned(),
        (None, false) => format!("bounded at {} states", arguments.states),
    };
    println!(
        "{}: {} ({} kinds of deviation, at most {} in a history): {states} states, {transitions} transitions, {max_depth} steps deep, {:.1} s, {verdict}",
        scene.name,
        scene.description,
        scene.allowed_deviations.len(),
        bounds.max_deviations,
        started_at.elapsed().as_secs_f64()
    );
    let Some(failure) = failure else { return true };
    println!("  {}", failure.violation);
    for (step, index) in &failure.deviations {
        let deviation = scene.allowed_deviations.get(*index).map_or_else(String::new, ToString::to_string);
        println!("  step {step}: {deviation}");
    }
    let path: Vec<String> =
        failure.deviations.iter().map(|(step, index)| format!("{step}:{index}")).collect();
    println!("  whole: explore {} --path {}", scene.name, path.join(","));
    let _ = print_replay(scene, &failure.deviations, arguments.tail);
    false
}

/// Replays one history and prints the last `tail` lines of its trace. Returns the violation, if any.
fn print_replay(scene: &Scene, path: &[(u64, usize)], tail: usize) -> Option<String> {
    let (trace, failure) = replay(scene, path);
    let lines = trace.iter().filter(|line| !line.ends_with(" --")).collect::<Vec<_>>();
    lines.iter().skip(lines.len().saturating_sub(tail)).for_each(|line| println!("  {line}"));
    failure
}

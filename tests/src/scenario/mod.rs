//! Runs scenarios. A scenario is a directory with a `README.md`, a `hardware.toml` that describes the lab,
//! and a `steps` file of actions and conditions (see [`step`]).

pub mod action;
pub mod budget;
pub mod check;
pub mod parse;
pub mod replays;
pub mod states;
pub mod step;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use self::check::LabMark;
use self::step::{Condition, ScenarioAction, ScenarioStep, StepKind};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::{DiskKind, LabHardware};
use crate::lab::{Lab, postgres};
use crate::machines;

/// Extra time for the last check of an `always` step, which can be slow on a busy machine.
const ALWAYS_SLACK: Duration = Duration::from_secs(5);
/// The longest delay between an agent's action and the timestamp of its journal record.
const JOURNAL_LAG: Duration = Duration::from_secs(2);

/// The prefix of the warning for a `wait` step that exceeded its stated time. That is an error only in a
/// benchmark.
const LATE_PREFIX: &str = "    late: ";

/// Returns the directory that contains the scenarios.
#[must_use]
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")
}

/// Lists the names of all scenarios in `folder`, sorted.
///
/// # Errors
/// There is no such folder.
pub fn list_names(folder: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(folder).context(folder.display())?;
    let mut names: Vec<String> = entries
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .filter(|path| path.join("steps").exists())
        .filter_map(|path| path.file_name().and_then(|name| name.to_str()).map(str::to_owned))
        .collect();
    names.sort();
    Ok(names)
}

/// Builds a lab, runs one scenario on it, and checks the invariants and the agents' recordings.
///
/// # Errors
/// A step or a final check failed. The message includes the end of each journal.
pub fn play(name: &str) -> Result<()> {
    let dir = [folder(), machines::folder()].map(|folder| folder.join(name));
    let dir = dir.into_iter().find(|dir| dir.join("steps").exists());
    let dir = dir.context(format!("scenario {name}"))?;
    let hardware = LabHardware::read(&dir.join("hardware.toml"))?;
    if let Some((systemd, host)) = hardware.systemd.as_ref().zip(hardware.hosts.first()) {
        postgres::use_version_of(&machines::ensure_image(systemd, host)?)?;
    }
    let steps = parse::parse(&postgres::read_with_version(&dir.join("steps"))?)?;
    // Read the file again, because it may refer to the PostgreSQL version that was selected above.
    let mut hardware = LabHardware::read(&dir.join("hardware.toml"))?;
    // Keep the journals in memory. An agent whose journal writes stall for 2 s stops fencing and starting
    // workloads, so a slow disk would change the outcome.
    if hardware.folders.is_empty() && hardware.systemd.is_none() {
        for host in &hardware.hosts {
            hardware.disk.entry(host.clone()).or_insert(DiskKind::Memory);
        }
    }
    hardware.postgres.map_or(Ok(()), |version| postgres::ensure_version(&version.to_string()))?;
    let mut lab = Lab::build(&hardware)?;
    let steps_result = play_steps(&mut lab, &dir, &steps);
    // Check these even after a failed step, because a broken invariant is the more serious finding.
    let invariants_result = check::check_invariants(&lab);
    let outcome = match (invariants_result, steps_result) {
        (Err(violation), Err(step_error)) => {
            Err(LabError::new(format!("{violation}\nA step has failed too: {step_error}")))
        }
        (invariants_result, steps_result) => invariants_result.and(steps_result),
    };
    outcome
        .and_then(|()| replays::check(&lab, name))
        .map_err(|error| LabError::new(format!("{error}\n{}", lab.dump())))
}

fn play_steps(lab: &mut Lab, dir: &Path, steps: &[ScenarioStep]) -> Result<()> {
    let start = Instant::now();
    // The default mark includes everything since the lab started, such as an alarm raised during startup.
    let mut mark = LabMark::default();
    let needs_secret_scanner = |step: &ScenarioStep| {
        let (StepKind::Expect(condition)
        | StepKind::WaitFor(condition, _)
        | StepKind::ExpectThroughout(condition, _)) = &step.kind
        else {
            return false;
        };
        matches!(condition, Condition::SecretsHidden | Condition::SecretsLeakedOnlyBy(_))
    };
    let last_scanner_step = steps.iter().rposition(needs_secret_scanner);
    for (index, step) in steps.iter().enumerate() {
        println!("{:8.3} {}", start.elapsed().as_secs_f64(), step.text);
        play_step(lab, dir, &mut mark, step).context(format!("line {}: {}", step.line, step.text))?;
        // Stop the scanner after its last use, because it takes most of a CPU core.
        lab.secret_scanner.take_if(|_| last_scanner_step == Some(index));
    }
    Ok(())
}

/// Runs the steps in `text` without printing them. The steps must not need files from a scenario's directory.
///
/// # Errors
/// A step is invalid or has failed.
pub fn play_text(lab: &mut Lab, text: &str) -> Result<()> {
    let mut mark = LabMark::now(lab)?;
    parse::parse(text)?
        .iter()
        .try_for_each(|step| play_step(lab, &folder(), &mut mark, step).context(&step.text))
}

pub(crate) fn play_step(lab: &mut Lab, dir: &Path, mark: &mut LabMark, step: &ScenarioStep) -> Result<()> {
    match &step.kind {
        StepKind::Do(ScenarioAction::SetMark) => *mark = LabMark::now(lab)?,
        StepKind::Do(action) => action::perform(lab, dir, action)?,
        // These conditions read the journal, which an agent writes in a background thread. A record may
        // therefore appear shortly after the event.
        StepKind::Expect(
            condition @ (Condition::JournalContains(..)
            | Condition::RaisesAlarm(..)
            | Condition::ClearsAlarm(..)
            | Condition::Fenced(_)
            | Condition::OneFenced(_)
            | Condition::ProvenDead(..)
            | Condition::WhyOutputContains(..)
            | Condition::WhyOutputBegins(..)
            | Condition::WhyOutputForLoser(..)),
        ) => {
            let mark = mark.with_end_after(JOURNAL_LAG);
            lab.wait_until(JOURNAL_LAG, "not so", |lab| check::check(lab, &mark, condition))?;
        }
        StepKind::Expect(condition) => check::check(lab, mark, condition)?,
        StepKind::WaitFor(condition, expected) => {
            let started_at = Instant::now();
            lab.wait_until(*expected, "not so", |lab| check::check(lab, mark, condition))?;
            if started_at.elapsed() > *expected {
                println!(
                    "{LATE_PREFIX}line {} took {:.1} s: {}",
                    step.line,
                    started_at.elapsed().as_secs_f64(),
                    step.text
                );
            }
        }
        StepKind::ExpectThroughout(condition, duration) => {
            let end = Instant::now() + *duration;
            let mut violation = None;
            lab.watch_until(*duration + ALWAYS_SLACK, "not looked at", |lab| {
                violation = check::check(lab, mark, condition).err();
                if violation.is_some() || Instant::now() >= end {
                    Ok(())
                } else {
                    Err(LabError::new("not over"))
                }
            })?;
            if let Some(error) = violation {
                return Err(error);
            }
        }
    }
    Ok(())
}

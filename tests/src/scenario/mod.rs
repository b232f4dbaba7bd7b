//! Scenarios: folders that a person can read (README.md, hardware.toml, steps), played on a lab.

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

/// A look may take that long on a busy machine.
const ALWAYS_SLACK: Duration = Duration::from_secs(5);
/// What an agent did before a step has a time in its journal that is at most so much later.
const JOURNAL_LAG: Duration = Duration::from_secs(2);

/// Begins a line about a step that took longer than it names. Only a benchmark fails for that.
const LATE: &str = "    late: ";

/// Where the scenarios are.
#[must_use]
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")
}

/// The names of all scenarios in a folder, sorted.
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

/// Plays one scenario in this process.
///
/// # Errors
/// The first step that did not hold, with the journals.
pub fn play(name: &str) -> Result<()> {
    let dir = [folder(), machines::folder()].map(|folder| folder.join(name));
    let dir = dir.into_iter().find(|dir| dir.join("steps").exists());
    let dir = dir.context(format!("scenario {name}"))?;
    let hardware = LabHardware::read(&dir.join("hardware.toml"))?;
    if let Some((systemd, host)) = hardware.systemd.as_ref().zip(hardware.hosts.first()) {
        postgres::use_version_of(&machines::ensure_image(systemd, host)?)?;
    }
    let steps = parse::parse(&postgres::read_with_version(&dir.join("steps"))?)?;
    // Again, because it can name the version of PostgreSQL.
    let mut hardware = LabHardware::read(&dir.join("hardware.toml"))?;
    // An agent whose journal waits for 2 s starts and fences nothing, and the steps would see another story.
    if hardware.folders.is_empty() && hardware.systemd.is_none() {
        for host in &hardware.hosts {
            hardware.disk.entry(host.clone()).or_insert(DiskKind::Memory);
        }
    }
    hardware.postgres.map_or(Ok(()), |version| postgres::ensure_version(&version.to_string()))?;
    let mut lab = Lab::build(&hardware)?;
    let played = play_steps(&mut lab, &dir, &steps);
    // Also after a step that did not hold: a broken invariant is the graver news.
    let held = check::check_invariants(&lab);
    let outcome = match (held, played) {
        (Err(broken), Err(failed)) => {
            Err(LabError::new(format!("{broken}\nA step has failed too: {failed}")))
        }
        (held, played) => held.and(played),
    };
    outcome
        .and_then(|()| replays::check(&lab, name))
        .map_err(|trouble| LabError::new(format!("{trouble}\n{}", lab.dump())))
}

fn play_steps(lab: &mut Lab, dir: &Path, steps: &[ScenarioStep]) -> Result<()> {
    let start = Instant::now();
    // An alarm of the first moment counts, too.
    let mut mark = LabMark::default();
    let reads_spy = |step: &ScenarioStep| {
        let (StepKind::Expect(condition)
        | StepKind::WaitFor(condition, _)
        | StepKind::ExpectThroughout(condition, _)) = &step.kind
        else {
            return false;
        };
        matches!(condition, Condition::SecretsHidden | Condition::SecretsLeakedOnlyBy(_))
    };
    let last_with_spy = steps.iter().rposition(reads_spy);
    for (number, step) in steps.iter().enumerate() {
        println!("{:8.3} {}", start.elapsed().as_secs_f64(), step.text);
        play_step(lab, dir, &mut mark, step).context(format!("line {}: {}", step.line, step.text))?;
        // It takes most of a processor.
        lab.secret_scanner.take_if(|_| last_with_spy == Some(number));
    }
    Ok(())
}

/// Plays steps that need no file of a scenario, without printing them.
///
/// # Errors
/// One of them has failed.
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
        // A thread of its own writes the journal, after what it tells.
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
            let begun = Instant::now();
            lab.wait_until(*expected, "not so", |lab| check::check(lab, mark, condition))?;
            if begun.elapsed() > *expected {
                println!(
                    "{LATE}line {} took {:.1} s: {}",
                    step.line,
                    begun.elapsed().as_secs_f64(),
                    step.text
                );
            }
        }
        StepKind::ExpectThroughout(condition, time) => {
            let end = Instant::now() + *time;
            let mut broken = None;
            lab.watch_until(*time + ALWAYS_SLACK, "not looked at", |lab| {
                broken = check::check(lab, mark, condition).err();
                if broken.is_some() || Instant::now() >= end {
                    Ok(())
                } else {
                    Err(LabError::new("not over"))
                }
            })?;
            if let Some(trouble) = broken {
                return Err(trouble);
            }
        }
    }
    Ok(())
}

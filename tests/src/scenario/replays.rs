//! At the end of every scenario: each host's recording, fed to the same engine again, has to give the decisions in its journal.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::lab::error::{Context, LabError, Result};
use crate::lab::{Lab, earlier_release_binary, shell};

/// A scenario's recording replays in well under a second.
const REPLAY_LIMIT: Duration = Duration::from_secs(60);
/// How `palisade replay` ends its refusal of what another version recorded.
const OTHER_VERSION: &str = "Replay it with the version that recorded it";
/// More hosts are frozen first. They would take the processors from the replays, and their recordings would grow meanwhile.
const RUNNING_MAX: usize = 8;
/// How much of a replay that parts is shown.
const SHOWN_LINES: usize = 30;

/// Replays every host's recording: all of it, and what covers each file of its journal.
///
/// # Errors
/// A recording and the engine part, or a host that has run has no recording.
pub fn check(lab: &Lab, name: &str) -> Result<()> {
    for host in lab.hardware.hosts.iter().filter(|_| lab.hardware.hosts.len() > RUNNING_MAX) {
        lab.machine(host)?.set_frozen(true)?;
    }
    for host in &lab.hardware.hosts {
        let journal = lab.machine(host)?.dir.join("var/journal");
        let files = files(&journal, "jsonl");
        if files.is_empty() {
            // It never had power.
            continue;
        }
        let earlier = lab.hardware.agent_release_by_host.get(host);
        // A recording that two versions made replays segment by segment: each with the one that recorded it.
        let all = if earlier.is_some() {
            self::files(&journal.join("recording"), "seg")
        } else {
            [vec![journal.clone()], files].concat()
        };
        for from in all {
            let from = from.display().to_string();
            let mut replayed = replay(lab.palisade_path(), &from)?;
            if let Some(release) = earlier
                && replayed.text.contains(OTHER_VERSION)
                && !replayed.text.contains("FIRST DIFFERENCE")
            {
                replayed = replay(&earlier_release_binary(release)?, &from)?;
            }
            if replayed.exit_code != Some(0) {
                let kept = keep(&journal, name, host);
                let lines: Vec<&str> = replayed.text.lines().collect();
                let shown = lines.get(lines.len().saturating_sub(SHOWN_LINES)..).unwrap_or_default();
                return Err(LabError::new(format!(
                    "{host}: `palisade replay {from}` ended with {:?}{kept}:\n{}",
                    replayed.exit_code,
                    shown.join("\n")
                )));
            }
            println!("         {host}: {}", replayed.text.trim_end().lines().last().unwrap_or_default());
        }
    }
    Ok(())
}

fn replay(palisade: &Path, from: &str) -> Result<shell::CommandOutput> {
    shell::try_run_within(REPLAY_LIMIT, &palisade.display().to_string(), &["replay", from])
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.filter_map(|entry| entry.ok().map(|entry| entry.path()));
    let mut files: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|other| other == extension)).collect();
    files.sort();
    files
}

/// Keeps the recording and the journal for a look: the lab goes away with its directory.
fn keep(journal: &Path, name: &str, host: &str) -> String {
    let to = crate::persistent_dir().join(format!("{name}.{host}"));
    let copied = copy(journal, &to).and_then(|()| copy(&journal.join("recording"), &to.join("recording")));
    match copied {
        Ok(()) => format!(" (kept in {})", to.display()),
        Err(_) => String::new(),
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    shell::make_dir(to)?;
    for path in [files(from, "jsonl"), files(from, "seg")].concat() {
        let name = path.file_name().context("a file's name")?;
        fs::copy(&path, to.join(name)).context(path.display())?;
    }
    Ok(())
}

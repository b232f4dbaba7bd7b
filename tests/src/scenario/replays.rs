//! Checks at the end of every scenario that the agents' decisions are reproducible. Each agent records the
//! inputs of its decision engine, and `palisade replay` must derive the decisions in the agent's journal from
//! that recording.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::lab::error::{Context, LabError, Result};
use crate::lab::{Lab, earlier_release_binary, shell};

/// Generous: a scenario's recording replays in well under a second.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(60);
/// The end of the message with which `palisade replay` rejects a recording from another version.
const OTHER_VERSION_MESSAGE: &str = "Replay it with the version that recorded it";
/// A cluster with more hosts than this is frozen before the replays. Otherwise its hosts would take CPU time
/// from the replays, and their recordings would keep growing.
const MAX_RUNNING_HOSTS: usize = 8;
/// How many lines of output to show for a failed replay.
const SHOWN_LINES: usize = 30;

/// Replays each host's recording, once as a whole and once for each journal file.
///
/// # Errors
/// A replay differs from the journal, or a host that has run has no recording.
pub fn check(lab: &Lab, name: &str) -> Result<()> {
    for host in lab.hardware.hosts.iter().filter(|_| lab.hardware.hosts.len() > MAX_RUNNING_HOSTS) {
        lab.machine(host)?.set_frozen(true)?;
    }
    for host in &lab.hardware.hosts {
        let journal = lab.machine(host)?.dir.join("var/journal");
        let files = files_with_extension(&journal, "jsonl");
        if files.is_empty() {
            // The host was never powered on.
            continue;
        }
        let earlier_release = lab.hardware.agent_release_by_host.get(host);
        // If the host was upgraded, replay each segment separately, with the version that recorded it.
        let sources = if earlier_release.is_some() {
            files_with_extension(&journal.join("recording"), "seg")
        } else {
            [vec![journal.clone()], files].concat()
        };
        for source in sources {
            let source = source.display().to_string();
            let mut replay_output = replay(lab.palisade_path(), &source)?;
            if let Some(release) = earlier_release
                && replay_output.text.contains(OTHER_VERSION_MESSAGE)
                && !replay_output.text.contains("FIRST DIFFERENCE")
            {
                replay_output = replay(&earlier_release_binary(release)?, &source)?;
            }
            if replay_output.exit_code != Some(0) {
                let location_note = preserve_for_debugging(&journal, name, host);
                let lines: Vec<&str> = replay_output.text.lines().collect();
                let last_lines = lines.get(lines.len().saturating_sub(SHOWN_LINES)..).unwrap_or_default();
                return Err(LabError::new(format!(
                    "{host}: `palisade replay {source}` ended with {:?}{location_note}:\n{}",
                    replay_output.exit_code,
                    last_lines.join("\n")
                )));
            }
            println!("         {host}: {}", replay_output.text.trim_end().lines().last().unwrap_or_default());
        }
    }
    Ok(())
}

fn replay(palisade: &Path, source: &str) -> Result<shell::CommandOutput> {
    shell::try_run_within(REPLAY_TIMEOUT, &palisade.display().to_string(), &["replay", source])
}

fn files_with_extension(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.filter_map(|entry| entry.ok().map(|entry| entry.path()));
    let mut files: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|other| other == extension)).collect();
    files.sort();
    files
}

/// Copies the journal and recording out of the lab's directory, which is about to be deleted. Returns a note
/// for the error message, or an empty string if copying failed.
fn preserve_for_debugging(journal: &Path, name: &str, host: &str) -> String {
    let to = crate::persistent_dir().join(format!("{name}.{host}"));
    let copied = copy_journal_files(journal, &to)
        .and_then(|()| copy_journal_files(&journal.join("recording"), &to.join("recording")));
    match copied {
        Ok(()) => format!(" (kept in {})", to.display()),
        Err(_) => String::new(),
    }
}

fn copy_journal_files(from: &Path, to: &Path) -> Result<()> {
    shell::make_dir(to)?;
    for path in [files_with_extension(from, "jsonl"), files_with_extension(from, "seg")].concat() {
        let name = path.file_name().context("a file's name")?;
        fs::copy(&path, to.join(name)).context(path.display())?;
    }
    Ok(())
}

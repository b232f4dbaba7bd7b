//! Warns of a bad edit to `cluster.toml`, and saves the accepted configuration as a fallback for the next
//! boot.
//!
//! Both jobs need the disk, so they run as tasks on the I/O thread. The watcher never loads a changed file
//! by itself.

use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_config::ConfigWithText;
use palisade_os::config_file::{self, accepted};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::AgentSetup;
use super::accepted_config::isolating_edit;

/// The interval between reads of the file. An alarm is raised only if two consecutive reads give the same
/// error, because an editor or `palisade push` may be in the middle of replacing the file.
const READ_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between attempts to save the fallback, for example while the disk is full.
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The configuration in use and the outcome of earlier loads. The watcher compares the file with this.
#[derive(Clone)]
struct Baseline {
    in_use: ConfigWithText,
    /// Whether the agent was unable to start with the file, and no reload has succeeded since.
    is_fallback: bool,
    /// The last file that passed validation, but that the running agent refused because of the state of the
    /// cluster.
    rejected: Option<RejectedFile>,
    /// Whether `in_use` must not replace the saved fallback yet, because the other hosts may not have it.
    is_untried: bool,
    /// The text of a file that the agent has stopped using, because the other hosts did not have it.
    unpushed_text: Option<String>,
}

impl Baseline {
    fn new(in_use: ConfigWithText) -> Self {
        Self { in_use, is_fallback: false, rejected: None, is_untried: false, unpushed_text: None }
    }
}

#[derive(Clone)]
struct RejectedFile {
    text: String,
    reason: String,
}

/// The main loop's handle to the task that watches the file and the task that saves the fallback.
pub(super) struct ConfigWatch {
    baseline: watch::Sender<Baseline>,
    alarm: watch::Sender<Option<String>>,
}

impl ConfigWatch {
    /// Spawns the tasks. `file_error` is set if the agent had to start with the previous configuration
    /// instead of the file. If `is_untried` is set, `in_use` is saved only after [`Self::confirm`].
    pub(super) fn start(
        runtime: &tokio::runtime::Handle,
        path: &Path,
        in_use: ConfigWithText,
        file_error: Option<&str>,
        is_untried: bool,
    ) -> Self {
        let baseline = watch::Sender::new(Baseline {
            is_fallback: file_error.is_some(),
            is_untried,
            ..Baseline::new(in_use)
        });
        let alarm = watch::Sender::new(file_error.map(invalid_file_alarm));
        runtime.spawn(save_accepted_configs(baseline.subscribe()));
        runtime.spawn(watch_file(path.to_owned(), baseline.subscribe(), alarm.clone()));
        Self { baseline, alarm }
    }

    /// Records that a reload has succeeded.
    pub(super) fn accept(&self, in_use: ConfigWithText) {
        self.baseline.send_replace(Baseline::new(in_use));
        self.alarm.send_replace(None);
    }

    /// Records that a reload was rejected for a reason that depends on the state of the cluster, which the
    /// watcher cannot detect by itself.
    pub(super) fn reject(&self, config: &ConfigWithText, reason: &str) {
        let rejected = RejectedFile { text: config.text().to_owned(), reason: reason.to_owned() };
        self.baseline.send_modify(|baseline| baseline.rejected = Some(rejected));
    }

    /// Records that this host has become a member with the configuration in use.
    pub(super) fn confirm(&self) {
        self.baseline.send_modify(|baseline| baseline.is_untried = false);
    }

    /// Records that the agent has stopped using the file with this `text`, because it was never pushed.
    pub(super) fn report_unpushed(&self, text: String) {
        self.baseline.send_modify(|baseline| baseline.unpushed_text = Some(text));
    }

    pub(super) fn alarm(&self) -> Option<String> {
        self.alarm.borrow().clone()
    }
}

async fn save_accepted_configs(mut baseline: watch::Receiver<Baseline>) {
    loop {
        let tried = baseline.wait_for(|baseline| !baseline.is_untried).await;
        let Ok(in_use) = tried.map(|baseline| baseline.in_use.clone()) else { return };
        let saved = spawn_blocking(move || accepted::save(in_use.text())).await;
        let has_agent_stopped = match saved.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => baseline.changed().await.is_err(),
            Err(error) => {
                tracing::warn!(%error, "cannot save {}, so the next boot needs a valid configuration file", accepted::ACCEPTED_CONFIG_PATH);
                matches!(timeout(SAVE_RETRY_INTERVAL, baseline.changed()).await, Ok(Err(_)))
            }
        };
        if has_agent_stopped {
            return;
        }
    }
}

/// The content of the file or the error from reading it, and the resulting alarm.
#[derive(Clone, PartialEq, Eq)]
struct FileCheck {
    text: Result<String, String>,
    alarm: Option<String>,
}

async fn watch_file(
    path: PathBuf,
    mut baseline: watch::Receiver<Baseline>,
    alarm: watch::Sender<Option<String>>,
) {
    let mut previous: Option<FileCheck> = None;
    loop {
        match timeout(READ_INTERVAL, baseline.changed()).await {
            // The baseline has changed, so the file has to be checked afresh.
            Ok(Ok(())) => previous = None,
            Ok(Err(_agent_stopped)) => return,
            Err(_interval_elapsed) => {}
        }
        let current_baseline = baseline.borrow_and_update().clone();
        let path = path.clone();
        let cached = previous.clone();
        let Ok(file_check) = spawn_blocking(move || read_and_check(&path, &current_baseline, cached)).await
        else {
            continue;
        };
        // If a reload has happened in the meantime, the result is outdated.
        let is_current = baseline.has_changed().is_ok_and(|has_changed| !has_changed);
        let can_publish = file_check.alarm.is_none() || previous.as_ref() == Some(&file_check);
        if is_current && can_publish {
            let previous_alarm = alarm.send_replace(file_check.alarm.clone());
            if let Some(message) = &file_check.alarm
                && previous_alarm != file_check.alarm
            {
                tracing::warn!("{message}");
            }
        }
        previous = Some(file_check);
    }
}

/// Reads and checks the file. Unchanged content is not checked again, because a check loads the secrets and
/// queries this host's BMC.
fn read_and_check(path: &Path, baseline: &Baseline, previous: Option<FileCheck>) -> FileCheck {
    let text = config_file::read_text(path);
    if let Some(previous) = previous
        && previous.text == text
    {
        return previous;
    }
    if let Ok(text) = &text {
        isolating_edit::update_mark(&baseline.in_use, text);
    }
    let alarm = match &text {
        Ok(text) => alarm_for_text(path, text, baseline),
        Err(_) if accepted::is_missing(path) => Some(missing_file_alarm(path)),
        Err(error) => Some(invalid_file_alarm(error)),
    };
    FileCheck { text, alarm }
}

fn alarm_for_text(path: &Path, text: &str, baseline: &Baseline) -> Option<String> {
    if text == baseline.in_use.text() {
        return None;
    }
    let is_unpushed = baseline.unpushed_text.as_deref() == Some(text)
        || (baseline.is_fallback && accepted::is_marked_unpushed(text));
    match check_as_reload(path, text, baseline) {
        Err(error) => Some(invalid_file_alarm(&error)),
        Ok(()) if is_unpushed => Some(format!(
            "still using the previous configuration, because {} has an edit that the other hosts do not have. To apply the edit, run `palisade push`",
            path.display()
        )),
        Ok(()) if baseline.is_fallback => Some(format!(
            "still using the previous configuration, because the agent could not start with {}. The file is valid now, so run `systemctl reload palisade`",
            path.display()
        )),
        Ok(()) => None,
    }
}

/// Returns the error with which a reload would reject `text`, if any.
fn check_as_reload(path: &Path, text: &str, baseline: &Baseline) -> Result<(), String> {
    let name = path.display().to_string();
    let config = ConfigWithText::parse(text, &name).map_err(|error| error.to_string())?;
    let setup = AgentSetup::from_config(config, path)?;
    setup.check_for_reload()?;
    setup
        .cluster
        .check_reload_from(baseline.in_use.cluster())
        .map_err(|reason| format!("{name}: {reason}"))?;
    match &baseline.rejected {
        Some(RejectedFile { text: rejected_text, reason }) if rejected_text == text => {
            Err(format!("{name}: {reason}"))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns the alarm for an invalid file. Only the first line of the error is used, because it gives the
/// position, and the other lines merely quote the file.
fn invalid_file_alarm(file_error: &str) -> String {
    let first_line = file_error.lines().next().unwrap_or_default();
    format!(
        "still using the previous configuration, because the new one is not valid: {first_line}. Correct it, then run `systemctl reload palisade`"
    )
}

fn missing_file_alarm(path: &Path) -> String {
    let path = path.display();
    format!(
        "the configuration file {path} is missing, so the agent will not start after the next boot. To restore it, run `cp {} {path}`",
        accepted::ACCEPTED_CONFIG_PATH
    )
}

//! Watches `cluster.toml` for an edit that the agent would reject, and saves the accepted configuration for the next boot.
//!
//! Both wait for a disk, so they run beside the run loop. The watch only raises an alarm, and never loads an edit by itself.

use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_config::ConfigWithText;
use palisade_os::config_file::{self, accepted};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::AgentSetup;

/// Between two readings of the file. A fault must be seen twice, because an editor or a push may be replacing the file.
const READ_INTERVAL: Duration = Duration::from_secs(3);
/// Between two attempts to save the copy, such as on a full disk.
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The facts with which the file is compared.
#[derive(Clone)]
struct Baseline {
    in_use: ConfigWithText,
    /// The agent could not start with the file, and no reload has succeeded since.
    is_fallback: bool,
    /// The text of a valid file that the engine has rejected, and the reason.
    rejected: Option<(String, String)>,
}

/// The run loop's end of the watch.
pub(super) struct ConfigWatch {
    baseline: watch::Sender<Baseline>,
    alarm: watch::Sender<Option<String>>,
}

impl ConfigWatch {
    /// `fault` is the reason why the agent has started with an earlier configuration than that of the file.
    pub(super) fn start(
        runtime: &tokio::runtime::Handle,
        path: &Path,
        in_use: ConfigWithText,
        fault: Option<&str>,
    ) -> Self {
        let baseline = watch::Sender::new(Baseline { in_use, is_fallback: fault.is_some(), rejected: None });
        let alarm = watch::Sender::new(fault.map(invalid_file_alarm));
        runtime.spawn(save_copies(baseline.subscribe()));
        runtime.spawn(watch_file(path.to_owned(), baseline.subscribe(), alarm.clone()));
        Self { baseline, alarm }
    }

    /// A reload has succeeded.
    pub(super) fn accept(&self, in_use: ConfigWithText) {
        self.baseline.send_replace(Baseline { in_use, is_fallback: false, rejected: None });
        self.alarm.send_replace(None);
    }

    /// The engine has rejected a file for a reason that the file alone does not show.
    pub(super) fn reject(&self, written: &ConfigWithText, why: &str) {
        self.baseline
            .send_modify(|baseline| baseline.rejected = Some((written.text().to_owned(), why.to_owned())));
    }

    pub(super) fn alarm(&self) -> Option<String> {
        self.alarm.borrow().clone()
    }
}

async fn save_copies(mut baseline: watch::Receiver<Baseline>) {
    loop {
        let in_use = baseline.borrow_and_update().in_use.clone();
        let saved = spawn_blocking(move || accepted::save(in_use.text())).await;
        let has_ended = match saved.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => baseline.changed().await.is_err(),
            Err(error) => {
                tracing::warn!(%error, "cannot save {}, so the next boot needs a valid configuration file", accepted::ACCEPTED_CONFIG_PATH);
                matches!(timeout(SAVE_RETRY_INTERVAL, baseline.changed()).await, Ok(Err(_)))
            }
        };
        if has_ended {
            return;
        }
    }
}

/// The result of one reading of the file.
#[derive(Clone, PartialEq, Eq)]
struct Reading {
    text: Result<String, String>,
    alarm: Option<String>,
}

async fn watch_file(
    path: PathBuf,
    mut baseline: watch::Receiver<Baseline>,
    alarm: watch::Sender<Option<String>>,
) {
    let mut previous: Option<Reading> = None;
    loop {
        match timeout(READ_INTERVAL, baseline.changed()).await {
            Ok(Ok(())) => previous = None,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
        let facts = baseline.borrow_and_update().clone();
        let (path, known) = (path.clone(), previous.clone());
        let Ok(reading) = spawn_blocking(move || read(&path, &facts, known)).await else { continue };
        // A reload during the reading has made it outdated.
        let is_current = baseline.has_changed().is_ok_and(|has_changed| !has_changed);
        if is_current && (reading.alarm.is_none() || previous.as_ref() == Some(&reading)) {
            let before = alarm.send_replace(reading.alarm.clone());
            if let Some(new) = reading.alarm.as_ref().filter(|new| before.as_ref() != Some(new)) {
                tracing::warn!("{new}");
            }
        }
        previous = Some(reading);
    }
}

/// Judges a text only once, because that loads the secrets and asks this host's BMC.
fn read(path: &Path, baseline: &Baseline, previous: Option<Reading>) -> Reading {
    let text = config_file::read_text(path);
    if let Some(previous) = previous.filter(|previous| previous.text == text) {
        return previous;
    }
    let alarm = match &text {
        Ok(text) => judge(path, text, baseline),
        Err(_) if accepted::is_missing(path) => Some(missing_file_alarm(path)),
        Err(fault) => Some(invalid_file_alarm(fault)),
    };
    Reading { text, alarm }
}

fn judge(path: &Path, text: &str, baseline: &Baseline) -> Option<String> {
    if text == baseline.in_use.text() {
        return None;
    }
    match check(path, text, baseline) {
        Err(fault) => Some(invalid_file_alarm(&fault)),
        Ok(()) if baseline.is_fallback => Some(format!(
            "still using the previous configuration, because the agent could not start with {}. The file is valid now, so run `systemctl reload palisade`",
            path.display()
        )),
        Ok(()) => None,
    }
}

/// Fails with the reason why a reload would reject this text.
fn check(path: &Path, text: &str, baseline: &Baseline) -> Result<(), String> {
    let name = path.display().to_string();
    let written = ConfigWithText::parse(text, &name).map_err(|error| error.to_string())?;
    let setup = AgentSetup::from_config(written, path)?;
    setup.check_for_reload()?;
    setup.cluster.check_reload_from(baseline.in_use.cluster()).map_err(|why| format!("{name}: {why}"))?;
    match &baseline.rejected {
        Some((rejected, why)) if rejected == text => Err(format!("{name}: {why}")),
        Some(_) | None => Ok(()),
    }
}

/// The first line of a fault has its place. The following lines quote the file.
fn invalid_file_alarm(fault: &str) -> String {
    let first = fault.lines().next().unwrap_or_default();
    format!(
        "still using the previous configuration, because the new one is not valid: {first}. Correct it, then run `systemctl reload palisade`"
    )
}

fn missing_file_alarm(path: &Path) -> String {
    let path = path.display();
    format!(
        "the configuration file {path} is missing, so the agent will not start after the next boot. To restore it, run `cp {} {path}`",
        accepted::ACCEPTED_CONFIG_PATH
    )
}

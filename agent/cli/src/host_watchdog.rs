//! Finds, describes and prepares the hardware watchdog of this host.

pub(crate) mod trial;

use std::path::{Path, PathBuf};

use palisade_agent::watchdog::{self, TrialVerdict};
use palisade_core::config::{Cluster, WatchdogSettings};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd::unit_property;
use serde::{Deserialize, Serialize};

use crate::files::CONFIG_PATH;

/// The unit in which a host goes on with the command of another one.
pub(crate) const UNIT: &str = "palisade-watchdog-setup";
pub(crate) const PARAMETER: &str = "watchdog.stop_on_reboot=0";
const GRUB_FOLDER: &str = "/etc/default/grub.d";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WatchdogFacts {
    pub(crate) boot: String,
    pub(crate) test: Test,
    /// Why the running kernel would stop the watchdog.
    pub(crate) obstacle: Option<String>,
    /// Whether [`UNIT`] runs.
    pub(crate) is_setting_up: bool,
}

/// The result of the last test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Test {
    Missing,
    Failed,
    /// The host was reset. A late reset counts only with a longer `margin`.
    Reset {
        after_ms: u64,
        needs_margin_s: Option<u64>,
    },
}

impl WatchdogFacts {
    pub(crate) fn is_ready(&self) -> bool {
        self.obstacle.is_none() && matches!(self.test, Test::Reset { .. })
    }
}

pub(crate) fn find(never_paused: bool) -> Result<PathBuf, String> {
    watchdog::find_usable(never_paused).ok_or_else(|| {
        if watchdog::find_usable(true).is_some() {
            return "this host is a virtual machine, whose watchdog stops while it is paused or migrated. If that never happens, add --never-paused".to_owned();
        }
        let obstacle = watchdog::list_watchdogs(never_paused).into_iter().find_map(|device| device.unusable_reason);
        obstacle.map_or_else(|| trial::NONE.to_owned(), |why| why.to_string())
    })
}

pub(crate) fn facts(configuration: &str) -> Result<WatchdogFacts, String> {
    let settings = settings(configuration)?;
    let (boot, last) = trial::last_test().map_err(|failure| failure.message)?;
    let test = last.map_or(Test::Missing, |last| match last.verdict(&settings) {
        TrialVerdict::NotTested => Test::Missing,
        TrialVerdict::Failed => Test::Failed,
        TrialVerdict::NeedsMarginSecs(margin_s) => {
            Test::Reset { after_ms: last.ran_after_start_ms, needs_margin_s: Some(margin_s) }
        }
        TrialVerdict::Passed(_) | TrialVerdict::PassedOnlyShortTimeout(_) => {
            Test::Reset { after_ms: last.ran_after_start_ms, needs_margin_s: None }
        }
    });
    let obstacle = watchdog::check_runs_while_frozen(&settings.device, settings.hosts_never_paused)
        .err()
        .map(|why| why.to_string());
    let is_setting_up = unit_property(UNIT, "ActiveState")?.as_deref() == Some("active");
    Ok(WatchdogFacts { boot, test, obstacle, is_setting_up })
}

/// Adds [`PARAMETER`] to the kernel's command line, from the next boot on.
pub(crate) fn keep_on_reboot() -> Result<(), String> {
    let mut update = if program::find("update-grub").is_some() {
        let path = Path::new(GRUB_FOLDER).join("palisade-watchdog.cfg");
        let line = format!("GRUB_CMDLINE_LINUX=\"$GRUB_CMDLINE_LINUX {PARAMETER}\"\n");
        if !file::exists(&path)? {
            std::fs::create_dir_all(GRUB_FOLDER)
                .and_then(|()| {
                    file::replace(&path, line.as_bytes(), FileAccess::Mode(0o644), Durability::PowerFailure)
                })
                .map_err(file::with_path(&path))?;
        }
        program::command("update-grub", &[])
    } else if program::find("grubby").is_some() {
        program::command("grubby", &["--update-kernel=ALL", &format!("--args={PARAMETER}")])
    } else {
        return Err(format!(
            "this host does not boot with GRUB. Add {PARAMETER} to its kernel's command line, and reboot it"
        ));
    };
    program::stdout(&mut update, TimeLimit::Unlimited)?;
    Ok(())
}

/// By libvirt's files, which also tell it on a host where libvirt is stopped or missing.
pub(crate) fn running_guests() -> Result<Vec<String>, String> {
    let files = file::list_names(Path::new(palisade_libvirt::STATUS_FOLDER))?;
    Ok(files.iter().filter_map(|name| name.strip_suffix(".xml")).map(str::to_owned).collect())
}

pub(crate) fn test(configuration: &str) -> Result<(), String> {
    trial::test(Some(&settings(configuration)?), true).map(drop).map_err(|failure| failure.message)
}

fn settings(configuration: &str) -> Result<WatchdogSettings, String> {
    let cluster = Cluster::parse(configuration, CONFIG_PATH).map_err(|error| error.to_string())?;
    cluster.watchdog.clone().ok_or_else(|| "internal error: the configuration has no [watchdog]".to_owned())
}

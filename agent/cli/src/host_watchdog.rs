//! The steps of `palisade watchdog setup` that run on each host: finding the hardware watchdog, reporting its
//! state, and preparing the kernel.

pub(crate) mod trial;

use std::path::{Path, PathBuf};

use palisade_agent::watchdog::{self, TrialVerdict};
use palisade_config::{Cluster, WatchdogSettings};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd::unit_property;
use serde::{Deserialize, Serialize};

use crate::config_files::CONFIG_PATH;

/// The systemd unit that continues the setup on another host. Testing a watchdog resets its host, so the host
/// that started the setup cannot finish it.
pub(crate) const CONTINUATION_UNIT: &str = "palisade-watchdog-setup";
/// The kernel parameter that keeps the watchdog running during a reboot, so that it also resets a host that
/// hangs while shutting down.
pub(crate) const KERNEL_PARAMETER: &str = "watchdog.stop_on_reboot=0";
const GRUB_FOLDER: &str = "/etc/default/grub.d";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WatchdogFacts {
    #[serde(rename = "boot")]
    pub(crate) boot_id: String,
    #[serde(rename = "test")]
    pub(crate) last_test: WatchdogTestResult,
    /// Why the watchdog cannot be relied on with the running kernel, if it cannot.
    #[serde(rename = "obstacle")]
    pub(crate) kernel_obstacle: Option<String>,
    /// Whether [`CONTINUATION_UNIT`] runs.
    pub(crate) is_setting_up: bool,
}

/// The result of the last test, in which the watchdog was allowed to reset the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WatchdogTestResult {
    #[serde(rename = "Missing")]
    NotTested,
    Failed,
    /// The watchdog reset the host. If the reset came too late, `needs_margin_s` is the value to which the
    /// setting `margin` must be raised.
    #[serde(rename = "Reset")]
    HostWasReset {
        after_ms: u64,
        needs_margin_s: Option<u64>,
    },
}

impl WatchdogFacts {
    pub(crate) fn is_ready(&self) -> bool {
        self.kernel_obstacle.is_none() && matches!(self.last_test, WatchdogTestResult::HostWasReset { .. })
    }
}

/// Returns the watchdog device to use. `never_paused` is the operator's promise that a virtual machine is
/// never paused or migrated.
pub(crate) fn find_device(never_paused: bool) -> Result<PathBuf, String> {
    watchdog::find_usable(never_paused).ok_or_else(|| {
        if watchdog::find_usable(true).is_some() {
            return "this host is a virtual machine, whose watchdog stops while it is paused or migrated. If that never happens, add --never-paused".to_owned();
        }
        let obstacle = watchdog::list_watchdogs(never_paused).into_iter().find_map(|device| device.unusable_reason);
        obstacle.map_or_else(|| trial::NO_WATCHDOG_MESSAGE.to_owned(), |reason| reason.to_string())
    })
}

/// Reports the state of the watchdog that the configuration text selects.
pub(crate) fn read_facts(configuration: &str) -> Result<WatchdogFacts, String> {
    let settings = settings(configuration)?;
    let (boot_id, record) = trial::last_test().map_err(|failure| failure.message)?;
    let last_test = record.map_or(WatchdogTestResult::NotTested, |record| match record.verdict(&settings) {
        TrialVerdict::NotTested => WatchdogTestResult::NotTested,
        TrialVerdict::Failed => WatchdogTestResult::Failed,
        TrialVerdict::NeedsMarginSecs(margin_s) => WatchdogTestResult::HostWasReset {
            after_ms: record.ran_after_start_ms,
            needs_margin_s: Some(margin_s),
        },
        TrialVerdict::Passed(_) | TrialVerdict::PassedOnlyShortTimeout(_) => {
            WatchdogTestResult::HostWasReset { after_ms: record.ran_after_start_ms, needs_margin_s: None }
        }
    });
    let kernel_obstacle = watchdog::check_runs_while_frozen(&settings.device, settings.hosts_never_paused)
        .err()
        .map(|reason| reason.to_string());
    let is_setting_up = unit_property(CONTINUATION_UNIT, "ActiveState")?.as_deref() == Some("active");
    Ok(WatchdogFacts { boot_id, last_test, kernel_obstacle, is_setting_up })
}

/// Adds [`KERNEL_PARAMETER`] to the kernel's command line, from the next boot on.
pub(crate) fn add_kernel_parameter() -> Result<(), String> {
    let mut update = if program::find("update-grub").is_some() {
        let path = Path::new(GRUB_FOLDER).join("palisade-watchdog.cfg");
        let line = format!("GRUB_CMDLINE_LINUX=\"$GRUB_CMDLINE_LINUX {KERNEL_PARAMETER}\"\n");
        if !file::exists(&path)? {
            std::fs::create_dir_all(GRUB_FOLDER)
                .and_then(|()| {
                    file::replace(&path, line.as_bytes(), FileAccess::Mode(0o644), Durability::PowerFailure)
                })
                .map_err(file::with_path(&path))?;
        }
        program::command("update-grub", &[])
    } else if program::find("grubby").is_some() {
        program::command("grubby", &["--update-kernel=ALL", &format!("--args={KERNEL_PARAMETER}")])
    } else {
        return Err(format!(
            "this host does not boot with GRUB. Add {KERNEL_PARAMETER} to the kernel command line, then reboot"
        ));
    };
    program::stdout(&mut update, TimeLimit::Unlimited)?;
    Ok(())
}

/// Returns the names of the running VMs. This reads libvirt's status files, so it also works if libvirt's
/// daemon is stopped or not installed.
pub(crate) fn running_guests() -> Result<Vec<String>, String> {
    let files = file::list_names(Path::new(palisade_libvirt::STATUS_FOLDER))?;
    Ok(files.iter().filter_map(|name| name.strip_suffix(".xml")).map(str::to_owned).collect())
}

pub(crate) fn run_reset_test(configuration: &str) -> Result<(), String> {
    trial::run_reset_test(Some(&settings(configuration)?), true).map(drop).map_err(|failure| failure.message)
}

fn settings(configuration: &str) -> Result<WatchdogSettings, String> {
    let cluster = Cluster::parse(configuration, CONFIG_PATH).map_err(|error| error.to_string())?;
    cluster.watchdog.clone().ok_or_else(|| "internal error: the configuration has no [watchdog]".to_owned())
}

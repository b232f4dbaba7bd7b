//! Starts a workload's units and containers on this host outside the cluster's control. This is needed after
//! the workload has been removed, or when `palisade workload add` has to undo a failed trial run.

use std::process::Command;
use std::time::Duration;

use palisade_agent::workload::container::{OriginalSettings, wrapping_units};
use palisade_config::part::Systemd;
use palisade_config::{Cluster, PartKind, Workload};
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd::{systemctl, unit_property};
use palisade_os::wait;
use serde::{Deserialize, Serialize};

use crate::config_files::CONFIG_PATH;
use crate::{containers, hand_back, local_data, this_host};

/// The timeout for a start command. This only guards against a hang, because systemd and the container
/// engines enforce their own timeouts.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// A unit has to stay active for this long after its start.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Which services of a workload run on a host without the cluster, and which of them start at boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceStates {
    /// The units that start at boot, including sockets and timers that trigger a service.
    enabled_units: Vec<String>,
    /// The running units, in start order.
    active_units: Vec<String>,
    /// The indexes of the workload's running container parts.
    running_parts: Vec<usize>,
}

impl ServiceStates {
    /// Returns the state in which every service is running and every unit starts at boot.
    pub(crate) fn all_running(workload: &Workload) -> Self {
        let mut states = Self::default();
        for (index, part) in workload.parts.iter().enumerate() {
            if let PartKind::Systemd(Systemd { unit }) = &part.kind {
                states.enabled_units.push(unit.clone());
                states.active_units.push(unit.clone());
            } else if part.kind.containers().is_some() {
                states.running_parts.push(index);
            }
        }
        states
    }

    /// Reads the current state of workload `name` on this host. `configuration` is the text of
    /// `cluster.toml`.
    pub(crate) fn read(configuration: &str, name: &str) -> Result<Self, String> {
        let mut states = Self::default();
        for (index, part) in workload_in(configuration, name)?.parts.iter().enumerate() {
            if let PartKind::Systemd(Systemd { unit }) = &part.kind {
                let triggers = unit_property(unit, "TriggeredBy")?.unwrap_or_default();
                for unit in triggers.split_whitespace().chain([unit.as_str()]) {
                    states.read_unit(unit)?;
                }
            } else if let Some(set) = part.kind.containers() {
                for unit in wrapping_units(&set)? {
                    if is_enabled(&unit)? {
                        states.enabled_units.push(unit);
                    }
                }
                if is_running(&part.kind)? {
                    states.running_parts.push(index);
                }
            }
        }
        Ok(states)
    }

    fn read_unit(&mut self, unit: &str) -> Result<(), String> {
        if is_enabled(unit)? {
            self.enabled_units.push(unit.to_owned());
        }
        if is_active(unit)? {
            self.active_units.push(unit.to_owned());
        }
        Ok(())
    }

    /// Enables and starts the services on this host, and checks that they run. The cluster must no longer
    /// manage the workload.
    pub(crate) fn apply(&self, configuration: &str, name: &str) -> Result<(), String> {
        let workload = workload_in(configuration, name)?;
        for unit in &self.enabled_units {
            run(&mut systemctl(&["enable", "--", unit]))?;
        }
        for unit in &self.active_units {
            // Failed starts during the trial run may have exhausted the unit's start limit. The error for a
            // unit that is not loaded is harmless.
            drop(run(&mut systemctl(&["reset-failed", "--", unit])));
            run(&mut systemctl(&["start", "--", unit]))?;
        }
        self.check_units_stay_active()?;
        for part in self.running_parts.iter().filter_map(|index| workload.parts.get(*index)) {
            let start = hand_back::start_command(&part.kind);
            run(Command::new("sh").args(["-c", &start]))?;
            if !is_running(&part.kind)? {
                return Err(format!("nothing is running after `{start}`"));
            }
        }
        Ok(())
    }

    /// Watches the units for [`SETTLE_TIME`]. systemd reports a simple service as active before it has read
    /// its configuration or opened its port, so it may still fail.
    fn check_units_stay_active(&self) -> Result<(), String> {
        let check = || {
            for unit in &self.active_units {
                if unit_property(unit, "ActiveState")?.as_deref() != Some("active") {
                    return Err(format!(
                        "{unit} did not stay running. Run `systemctl status {unit}` to see why"
                    ));
                }
            }
            Ok(())
        };
        let mut result = Ok(());
        if !self.active_units.is_empty() {
            wait::until_true(SETTLE_TIME, SETTLE_TIME / 20, || {
                result = check();
                result.is_err()
            });
        }
        result
    }
}

/// Prepares this host to run a workload's containers without the cluster. Fails if they could not start here.
pub(crate) fn prepare_containers(configuration: &str, name: &str) -> Result<(), String> {
    for set in workload_in(configuration, name)?.parts.iter().filter_map(|part| part.kind.containers()) {
        // Called only for its checks of the engine and the Compose file.
        local_data::container_volumes(&set)?;
        containers::ensure_start_at_boot(&set)?;
    }
    Ok(())
}

/// Forgets the settings that the containers of a removed workload had, so that a later workload does not
/// restore them.
pub(crate) fn forget_container_settings(configuration: &str, name: &str) -> Result<(), String> {
    for set in workload_in(configuration, name)?.parts.iter().filter_map(|part| part.kind.containers()) {
        OriginalSettings::update(&set, |settings| *settings = OriginalSettings::default())?;
    }
    Ok(())
}

fn is_enabled(unit: &str) -> Result<bool, String> {
    Ok(unit_property(unit, "UnitFileState")?.as_deref() == Some("enabled"))
}

fn is_active(unit: &str) -> Result<bool, String> {
    Ok(matches!(unit_property(unit, "ActiveState")?.as_deref(), Some("active" | "activating" | "reloading")))
}

fn is_running(part: &PartKind) -> Result<bool, String> {
    part.hand_over_instructions().map_or(Ok(false), |hand_over| this_host::is_part_running(&hand_over))
}

pub(crate) fn workload_in(configuration: &str, name: &str) -> Result<Workload, String> {
    let cluster = Cluster::parse(configuration, CONFIG_PATH).map_err(|error| error.to_string())?;
    cluster.workload_named(name).cloned().ok_or_else(|| format!("the configuration has no workload {name}"))
}

fn run(command: &mut Command) -> Result<(), String> {
    program::stdout(command, TimeLimit::After(START_TIMEOUT)).map(drop).map_err(Into::into)
}

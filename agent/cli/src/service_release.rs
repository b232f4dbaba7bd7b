//! Stops the services of workloads on this host, and keeps them from starting by themselves, so that only the cluster starts them.

use std::process::{Command, Stdio};
use std::time::Duration;

use palisade_config::part::{HandOverInstructions, Libvirt, Systemd};
use palisade_config::{Cluster, PartKind};
use palisade_libvirt::{DomainRef, LIST_ALL_ARGS};
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd::{SYSTEMCTL, unit_property};
use palisade_os::wait::{self, PollResult, WaitError};

use crate::config_files::CONFIG_PATH;
use crate::staged_files::is_missing_unit;
use crate::{containers, this_host};

/// How long a guest may take for its shutdown, as under libvirt-guests.
const SHUTDOWN: Duration = Duration::from_secs(300);

/// Stops and disables the services of one workload that this configuration adds.
pub(crate) fn stop_and_disable_workload(configuration: &str, name: &str) -> Result<(), String> {
    let mut cluster = Cluster::parse(configuration, CONFIG_PATH).map_err(|error| error.to_string())?;
    cluster.workloads.retain(|workload| workload.name == name);
    stop_and_disable_all(&cluster)
}

/// Stops and disables the units, containers and guests of all workloads in `cluster`.
pub(crate) fn stop_and_disable_all(cluster: &Cluster) -> Result<(), String> {
    for part in cluster.workloads.iter().flat_map(|workload| &workload.parts) {
        if let PartKind::Systemd(Systemd { unit }) = &part.kind {
            release_unit(unit)?;
            continue;
        }
        if let Some(set) = part.kind.containers() {
            for unit in containers::record_wrapper_units(&set)? {
                release_unit(&unit)?;
            }
            containers::take_over(set)?;
            continue;
        }
        // If libvirt does not answer, the agent reports the setting.
        if let PartKind::Libvirt(Libvirt { domain, .. }) = &part.kind
            && let Ok(all) =
                program::stdout(&mut program::command("virsh", &LIST_ALL_ARGS), TimeLimit::QUICK_QUERY)
            && let Some(domain) =
                DomainRef::find_in_list(&all, &palisade_client::guest_identity::libvirt_name(domain))
        {
            quietly("virsh", &domain.command_args(&["autostart", "--disable"]));
        }
        let Some(running) = part.kind.hand_over_instructions() else { continue };
        if !this_host::is_part_running(&running)? {
            continue;
        }
        quietly("sh", &["-c", &running.stop_command]);
        let HandOverInstructions { description: what, stop_command: end, .. } = &running;
        let read = || match this_host::is_part_running(&running) {
            Ok(false) => PollResult::Done(()),
            Ok(true) => PollResult::Pending(format!(
                "{what} is still running after `{end}`. Stop it, then run the same command again"
            )),
            Err(why) => PollResult::Pending(why),
        };
        wait::until(SHUTDOWN, Duration::from_millis(500), read)
            .map_err(|(WaitError::Failed(why) | WaitError::TimedOut(why))| why)?;
    }
    Ok(())
}

fn release_unit(unit: &str) -> Result<(), String> {
    // A socket or a timer would start it again.
    let triggers = unit_property(unit, "TriggeredBy")?.unwrap_or_default();
    let units: Vec<&str> = triggers.split_whitespace().chain([unit]).collect();
    // A unit without an [Install] section cannot be disabled and need not be. The agent reports what still starts it.
    quietly(SYSTEMCTL, &[&["disable"][..], &units].concat());
    if !is_missing_unit(unit)? && !quietly(SYSTEMCTL, &[&["stop"][..], &units].concat()) {
        return Err(format!("{unit} cannot be stopped. `systemctl status {unit}` shows why"));
    }
    Ok(())
}

fn quietly(program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

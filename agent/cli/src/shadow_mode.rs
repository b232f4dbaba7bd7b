//! Ends shadow mode, in which the cluster only records the fences that it would carry out.

use palisade_client::join_with_and;
use palisade_config::ConfigWithText;

use crate::command::{CommandError, print};
use crate::config_change::push;
use crate::fence_path_checks;
use crate::hosts::HostConnections;

/// Pushes the configuration with fencing enforced, and reports the hosts that no fence device can power off.
pub(crate) fn enforce_fencing(
    hosts: &HostConnections,
    config: &ConfigWithText,
    reason: &str,
    assume_yes: bool,
) -> Result<(), CommandError> {
    push(hosts, config.cluster(), config.text_with_enforce_mode().as_bytes(), Some(reason), assume_yes)?;
    let cluster = config.cluster();
    let unfenceable = fence_path_checks::hosts_without_off_proof(cluster);
    let without_device = fence_path_checks::hosts_without_device(cluster);
    if !unfenceable.is_empty() {
        return Err(CommandError::failed(format!(
            "shadow mode has ended, but no fence device can power {} off. Add a [[device]] for each host, or run `palisade watchdog setup`",
            join_with_and(&unfenceable)
        )));
    }
    if without_device.is_empty() {
        print("fencing is enforced. From now on, an unreachable host is powered off\n");
    } else {
        print(&format!(
            "fencing is enforced. Only the watchdog can reset {}\n",
            join_with_and(&without_device)
        ));
    }
    Ok(())
}

//! Ends shadow mode, in which fences are only recorded.

use palisade_client::join_with_and;
use palisade_config::ConfigWithText;

use crate::command::{CommandError, print};
use crate::config_change::push;
use crate::fence_path_checks;
use crate::hosts::HostConnections;

/// Pushes the configuration with fencing enforced, and reports the hosts that no fence device can power off.
pub(crate) fn enforce_fencing(
    hosts: &HostConnections,
    written: &ConfigWithText,
    reason: &str,
    yes: bool,
) -> Result<(), CommandError> {
    push(hosts, written.cluster(), written.text_with_enforce_mode().as_bytes(), Some(reason), yes)?;
    let cluster = written.cluster();
    let (unprovable, unfenced) = (
        fence_path_checks::hosts_without_off_proof(cluster),
        fence_path_checks::hosts_without_device(cluster),
    );
    if !unprovable.is_empty() {
        return Err(CommandError::failed(format!(
            "shadow mode has ended, but no fence device can power {} off. Add a [[device]] for each host, or run `palisade watchdog setup`",
            join_with_and(&unprovable)
        )));
    }
    print(&match unfenced.is_empty() {
        true => "fencing is enforced. From now on, a lost host is powered off\n".to_owned(),
        false => format!("fencing is enforced. Only the watchdog can reset {}\n", join_with_and(&unfenced)),
    });
    Ok(())
}

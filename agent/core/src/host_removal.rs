//! Decides whether an agent that is not a cluster member may use a configuration without one of its hosts.
//!
//! A cold start waits until every configured host has joined, has left or is confirmed off. Deleting a host
//! from the file would skip that wait, and start the workloads that the host may still be running (SAFE-1).
//! A member checks a removal against its list of voters instead.

use palisade_config::{Cluster, FencingMode, Host};

/// Checks the hosts that `old` has and `new` lacks. `is_known_out` tells whether there is evidence that a
/// host is no longer a member.
///
/// # Errors
/// Returns a message that names the first host that may still be running workloads.
pub fn check_removed_hosts(
    old: &Cluster,
    new: &Cluster,
    is_known_out: impl Fn(&Host) -> bool,
) -> Result<(), String> {
    // A higher revision comes from a command that has checked the removal. A new cluster is in shadow mode
    // until it has started, and its list of hosts may need corrections until then.
    if new.name != old.name || new.revision > old.revision || old.fencing.mode == FencingMode::Shadow {
        return Ok(());
    }
    for host in &old.hosts {
        // A host that has only been given another id still takes part in the cold start.
        let is_removed = new.host(host.id).is_none()
            && !new.hosts.iter().any(|new_host| new_host.machine_id == host.machine_id);
        if is_removed && !is_known_out(host) {
            let name = &host.name;
            return Err(format!(
                "host {name} was removed from the configuration, but may still run workloads: make sure that it is off, and first run `palisade confirm {name} --checked TEXT`"
            ));
        }
    }
    Ok(())
}

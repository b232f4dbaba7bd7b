//! Helpers for the commands that manage guests, which are virtual machines under libvirt.

pub(crate) mod processors;
pub(crate) mod rebuild;
pub(crate) mod replicated;

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use palisade_client::AGENT_SOCKET;
use palisade_client::guest_identity::libvirt_name;
use palisade_client::guests::{GuestSpec, guests_of};
use palisade_config::Cluster;
use palisade_guests::adoption;

use crate::agent_socket;
use crate::command::CommandError;
use crate::config_files::{CONFIG_PATH, load_config};

const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns all configured guests, sorted by domain.
pub(crate) fn configured_guests(cluster: &Cluster) -> Vec<GuestSpec> {
    let mut guests: Vec<GuestSpec> =
        cluster.hosts.iter().flat_map(|host| guests_of(cluster, host.id)).collect();
    guests.sort_by(|one, other| one.domain.cmp(&other.domain));
    guests.dedup();
    guests
}

/// Finds a guest by its `domain` setting, its workload's name, or its current name in libvirt, in that order.
/// Fails if `name` is ambiguous.
pub(crate) fn find_guest(cluster: &Cluster, name: &str) -> Result<GuestSpec, CommandError> {
    let guests = configured_guests(cluster);
    let with_domain = |name: &str| guests.iter().find(|guest| guest.domain == name);
    let by_workload = guests.iter().find(|guest| guest.workload == name);
    if let Some((first, second)) = with_domain(name).zip(by_workload)
        && first.workload != second.workload
        // The error tells the operator to select the first guest by its workload name. That is impossible if
        // this name is also a domain, so in that case the match by domain is used.
        && with_domain(&first.workload).is_none()
    {
        return Err(CommandError::usage(format!(
            "`{name}` is both the name of one VM and the workload of another. Use `{}` for the first, or `{}` for the second",
            first.workload, second.domain
        )));
    }
    let found = with_domain(name)
        .or(by_workload)
        .or_else(|| guests.iter().find(|guest| libvirt_name(&guest.domain) == name));
    found.cloned().ok_or_else(|| match guests.as_slice() {
        [] => CommandError::usage(format!("there is no VM `{name}`. cluster.toml has no VMs")),
        guests => crate::orders::unknown_name_error(
            "guest",
            name,
            &guests.iter().map(|guest| guest.domain.clone()).collect::<Vec<_>>(),
        ),
    })
}

/// Saves local edits to the definition of a stopped guest, before a command starts the guest. Otherwise
/// another host could start it with the old definition. Errors are ignored, because the agent retries and
/// raises an alarm.
pub(crate) fn save_edits(workload: &str) {
    let Ok(cluster) = load_config(Path::new(CONFIG_PATH)) else { return };
    let mut guests = configured_guests(&cluster);
    guests.retain(|guest| guest.workload == workload && guest.xml.is_none());
    if guests.is_empty() {
        return;
    }
    let Ok(status) = agent_socket::status(Path::new(AGENT_SOCKET)) else { return };
    let (sender, receiver) = mpsc::channel();
    // Use a thread and a timeout, because storage that hangs on this host must not prevent a start on another
    // host.
    std::thread::spawn(move || {
        for guest in &guests {
            drop(adoption::save_stopped_guest(&status.host, guest));
        }
        let _ = sender.send(());
    });
    let _ = receiver.recv_timeout(SAVE_TIMEOUT);
}

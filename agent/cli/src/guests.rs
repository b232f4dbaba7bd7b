//! What the commands for guests have in common.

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

/// The guests of a configuration, on whichever hosts they may run.
pub(crate) fn configured_guests(cluster: &Cluster) -> Vec<GuestSpec> {
    let mut all: Vec<GuestSpec> = cluster.hosts.iter().flat_map(|host| guests_of(cluster, host.id)).collect();
    all.sort_by(|one, other| one.domain.cmp(&other.domain));
    all.dedup();
    all
}

/// The guest that has this name as its setting `domain`, as the name of its workload, or in libvirt.
pub(crate) fn find_guest(cluster: &Cluster, name: &str) -> Result<GuestSpec, CommandError> {
    let all = configured_guests(cluster);
    let with_domain = |name: &str| all.iter().find(|guest| guest.domain == name);
    let of_workload = all.iter().find(|guest| guest.workload == name);
    if let Some((one, other)) = with_domain(name).zip(of_workload)
        && one.workload != other.workload
        // If the names are swapped, no name is clear, and the name in libvirt counts.
        && with_domain(&one.workload).is_none()
    {
        return Err(CommandError::usage(format!(
            "`{name}` is the name of one guest, and the workload of another one. Write `{}` for the first, or `{}` for the second",
            one.workload, other.domain
        )));
    }
    let found = with_domain(name)
        .or(of_workload)
        .or_else(|| all.iter().find(|guest| libvirt_name(&guest.domain) == name));
    found.cloned().ok_or_else(|| match all.as_slice() {
        [] => CommandError::usage(format!("there is no guest `{name}`. cluster.toml has no guests")),
        all => crate::orders::unknown_name_error(
            "guest",
            name,
            &all.iter().map(|guest| guest.domain.clone()).collect::<Vec<_>>(),
        ),
    })
}

/// Saves the edits of a stopped guest before its start. Otherwise a script could start it on another host with the previous definition.
/// A failure is left to the agent, which raises an alarm for it.
pub(crate) fn save_edits(workload: &str) {
    let Ok(cluster) = load_config(Path::new(CONFIG_PATH)) else { return };
    let mut guests = configured_guests(&cluster);
    guests.retain(|guest| guest.workload == workload && guest.xml.is_none());
    if guests.is_empty() {
        return;
    }
    let Ok(status) = agent_socket::status(Path::new(AGENT_SOCKET)) else { return };
    let (sender, receiver) = mpsc::channel();
    // The storage may hang on this host alone, which must not keep the guest from starting on another one.
    std::thread::spawn(move || {
        for guest in &guests {
            drop(adoption::save_stopped_guest(&status.host, guest));
        }
        let _ = sender.send(());
    });
    let _ = receiver.recv_timeout(SAVE_TIMEOUT);
}

//! Checks whether virtual machines (guests) can be migrated live from this host.
//!
//! A live migration needs access to libvirt on the target host, a TCP connection for the guest's memory, and
//! a compatible processor. libvirt's lock manager should be on too, so that a broken migration cannot leave
//! the guest running on both hosts.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use palisade_agent::identity;
use palisade_config::{Cluster, Workload};
use palisade_guests::cpu_compatibility::libvirt_uri;
use palisade_os::program::{self, TimeLimit};

use crate::guests::processors::compatibility_warnings;

const QEMU_DRIVER_CONFIG: &str = "/etc/libvirt/qemu.conf";
/// The first port of libvirt's default range for incoming migrations.
const MIGRATION_PORT: u16 = 49152;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a warning for each obstacle to a live migration of the guests that this host may run.
pub(super) fn migration_warnings(cluster: &Cluster) -> Vec<String> {
    let Some(local_host) = identity::find_local_host(cluster) else { return Vec::new() };
    let guests: Vec<&Workload> = cluster
        .workloads
        .iter()
        .filter(|workload| workload.can_migrate() && workload.hosts.contains(&local_host.id))
        .collect();
    if guests.is_empty() {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    if std::fs::read_to_string(QEMU_DRIVER_CONFIG).is_ok_and(|config| !has_lock_manager(&config)) {
        warnings.push(format!(
            "libvirt's lock manager is off on this host. If the connection breaks at the end of a live migration, a VM could run on two hosts. Set lock_manager = \"lockd\" in {QEMU_DRIVER_CONFIG}, then run `systemctl enable --now virtlockd.socket` and `systemctl restart libvirtd`"
        ));
    }

    let target_ids: BTreeSet<_> =
        guests.iter().flat_map(|guest| &guest.hosts).copied().filter(|id| *id != local_host.id).collect();
    for target in target_ids.into_iter().filter_map(|id| cluster.host(id)) {
        if let Some(warning) = connectivity_warning(&target.name) {
            warnings.push(warning);
            continue;
        }
        let migrations: Vec<_> = guests
            .iter()
            .filter(|guest| guest.hosts.contains(&target.id))
            .map(|guest| (*guest, local_host.name.as_str(), target.name.as_str()))
            .collect();
        warnings.extend(compatibility_warnings(&local_host.name, &migrations));
    }
    warnings
}

/// Whether the last `lock_manager` line in `config` selects a real lock manager.
fn has_lock_manager(config: &str) -> bool {
    let mut assignments = config.lines().filter_map(|line| line.trim().strip_prefix("lock_manager"));
    let value = assignments.next_back().and_then(|rest| rest.trim_start().strip_prefix('='));
    value.is_some_and(|value| {
        ["\"lockd\"", "\"sanlock\""].iter().any(|manager| value.trim().starts_with(manager))
    })
}

/// Returns a warning if this host cannot make the connections that a migration to `host` needs.
fn connectivity_warning(host: &str) -> Option<String> {
    let consequence = format!(
        "VMs cannot be live-migrated to host `{host}`, so a move there fails unless you add --restart"
    );
    let uri = libvirt_uri(host);
    // libvirt sends a guest's memory to the host name that the target reports, which may differ from `host`.
    let mut hostname_command = program::command("timeout", &["5", "virsh", "-q", "-c", &uri, "hostname"]);
    let Ok(name) =
        program::stdout(&mut hostname_command, TimeLimit::QUICK_QUERY).map(|name| name.trim().to_owned())
    else {
        return Some(format!(
            "{consequence}: `virsh -c qemu+ssh://{host}/system hostname` fails on this host"
        ));
    };
    let Ok(mut addresses) = (name.as_str(), MIGRATION_PORT).to_socket_addrs() else {
        return Some(format!(
            "{consequence}: this host cannot resolve `{name}`, the host name that libvirt on `{host}` reports. Add the name to /etc/hosts"
        ));
    };
    let address = addresses.next()?;
    match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
        Ok(_) => None,
        // libvirt only listens during a migration. A refusal still shows that the packets reach the target.
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => None,
        Err(error) => Some(format!(
            "{consequence}: this host cannot connect to TCP port {MIGRATION_PORT} of {name} ({}): {error}. Open the TCP ports 49152 to 49215 in the firewall of host `{host}`",
            address.ip()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lockd_and_sanlock_count_as_a_lock_manager() {
        for (config, is_enabled) in [
            ("", false),
            ("#lock_manager = \"lockd\"\n", false),
            ("lock_manager = \"lockd\"\n", true),
            ("user = \"root\"\n  lock_manager=\"sanlock\" # as on all hosts\n", true),
            ("lock_manager = \"nop\"\n", false),
            ("lock_manager = \"lockd\"\nlock_manager = \"nop\"\n", false),
        ] {
            assert_eq!(has_lock_manager(config), is_enabled, "{config:?}");
        }
    }
}

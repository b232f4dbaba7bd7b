//! The requirements of live migrations from this host: libvirt on the other hosts, a connection for the memory of the guests, processors
//! that fit, and a lock manager.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use palisade_agent::identity;
use palisade_config::{Cluster, Host, Workload};
use palisade_guests::cpu_compatibility::libvirt_uri;
use palisade_os::program::{self, TimeLimit};

use crate::guests::processors::compatibility_warnings;

/// The settings of libvirt's QEMU driver.
const SETTINGS: &str = "/etc/libvirt/qemu.conf";
/// The first port on which a host receives the memory of guests, unless its settings name others.
const PORT: u16 = 49152;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Warnings. None, if no workload that this host may run is migrated live.
pub(super) fn migration_warnings(cluster: &Cluster) -> Vec<String> {
    let Some(me) = identity::find_local_host(cluster) else { return Vec::new() };
    let guests: Vec<&Workload> = cluster
        .workloads
        .iter()
        .filter(|workload| workload.can_migrate() && workload.hosts.contains(&me.id))
        .collect();
    let others: BTreeSet<_> =
        guests.iter().flat_map(|guest| &guest.hosts).copied().filter(|host| *host != me.id).collect();
    let of_host = |other: &Host| {
        let shared = guests.iter().filter(|guest| guest.hosts.contains(&other.id));
        let moves: Vec<_> = shared.map(|guest| (*guest, me.name.as_str(), other.name.as_str())).collect();
        unreachable(&other.name).map_or_else(|| compatibility_warnings(&me.name, &moves), |why| vec![why])
    };
    let unlocked = guests.first().and_then(|_| {
        let settings = std::fs::read_to_string(SETTINGS).ok()?;
        (!has_lock_manager(&settings)).then(|| {
            format!(
                "libvirt's lock manager is off on this host. If the connection breaks at the end of a live migration, a guest could run on two hosts. Write lock_manager = \"lockd\" into {SETTINGS}, then run `systemctl enable --now virtlockd.socket` and `systemctl restart libvirtd`"
            )
        })
    });
    unlocked
        .into_iter()
        .chain(others.into_iter().filter_map(|host| cluster.host(host)).flat_map(of_host))
        .collect()
}

fn has_lock_manager(settings: &str) -> bool {
    let mut written = settings.lines().filter_map(|line| line.trim().strip_prefix("lock_manager"));
    let value = written.next_back().and_then(|rest| rest.trim_start().strip_prefix('='));
    value
        .is_some_and(|value| ["\"lockd\"", "\"sanlock\""].iter().any(|known| value.trim().starts_with(known)))
}

/// Why guests cannot be migrated to this host.
fn unreachable(host: &str) -> Option<String> {
    let instead = format!(
        "guests cannot be migrated live to host `{host}`, so a move there fails unless you add --restart"
    );
    let place = libvirt_uri(host);
    // libvirt sends the memory of a guest to the name that the other host has given itself.
    let mut hostname = program::command("timeout", &["5", "virsh", "-q", "-c", &place, "hostname"]);
    let Ok(name) = program::stdout(&mut hostname, TimeLimit::QUICK_QUERY).map(|name| name.trim().to_owned())
    else {
        return Some(format!("{instead}: `virsh -c qemu+ssh://{host}/system hostname` fails on this host"));
    };
    let Ok(mut addresses) = (name.as_str(), PORT).to_socket_addrs() else {
        return Some(format!(
            "{instead}: this host cannot resolve `{name}`, the name that libvirt on host `{host}` gives. Add the name to /etc/hosts"
        ));
    };
    let address = addresses.next()?;
    match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
        Ok(_) => None,
        // Nothing listens there before a migration.
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => None,
        Err(error) => Some(format!(
            "{instead}: this host cannot connect to TCP port {PORT} of {name} ({}): {error}. Open the TCP ports 49152 to 49215 in the firewall of host `{host}`",
            address.ip()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_manager_is_on_only_if_the_settings_name_one() {
        for (settings, on) in [
            ("", false),
            ("#lock_manager = \"lockd\"\n", false),
            ("lock_manager = \"lockd\"\n", true),
            ("user = \"root\"\n  lock_manager=\"sanlock\" # as on all hosts\n", true),
            ("lock_manager = \"nop\"\n", false),
            ("lock_manager = \"lockd\"\nlock_manager = \"nop\"\n", false),
        ] {
            assert_eq!(has_lock_manager(settings), on, "{settings:?}");
        }
    }
}

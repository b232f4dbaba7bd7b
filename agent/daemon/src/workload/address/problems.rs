//! Collects the problems that keep clients from reaching a virtual IP on this host: another machine uses the
//! same address, or the interface has no carrier. The workload keeps running, and each problem becomes an
//! alarm for the operator.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use palisade_core::record::AlarmCode;
use palisade_os::sync::lock;

use super::interfaces::NetworkInterface;

/// The current problems of all virtual IPs. The agent's main loop turns them into alarms.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressProblems(Arc<Mutex<BTreeMap<(IpAddr, AlarmCode), String>>>);

impl AddressProblems {
    /// Records the other machine that uses the address, or that there is none.
    pub(super) fn set_conflict(&self, ip: IpAddr, other_machine: Option<&str>) {
        let message = other_machine.map(|other_machine| {
            format!("{other_machine}, also uses the virtual IP {ip} of this host. Remove the address from that machine")
        });
        self.set(ip, AlarmCode::AddressContested, message);
    }

    /// Records a problem if `interface` has no carrier, and clears it otherwise.
    pub(super) fn set_interface(&self, ip: IpAddr, interface: &NetworkInterface) {
        let message = if interface.has_carrier {
            None
        } else {
            Some(format!(
                "clients cannot reach the virtual IP {ip} on this host, because the interface {name} is down or has no carrier. Check \
                 the cable and the switch port, or run `ip link set {name} up`",
                name = interface.name
            ))
        };
        self.set(ip, AlarmCode::AddressUnreachable, message);
    }

    /// Clears the problems of an address that this host no longer has.
    pub(super) fn forget(&self, ip: IpAddr) {
        self.lock_problems().retain(|(address, _), _| *address != ip);
    }

    /// Returns the code and message of each problem.
    pub(crate) fn alarms(&self) -> Vec<(AlarmCode, String)> {
        self.lock_problems().iter().map(|((_, code), message)| (*code, message.clone())).collect()
    }

    /// Sets or clears a problem. A message is logged only if it is new.
    fn set(&self, ip: IpAddr, code: AlarmCode, message: Option<String>) {
        let Some(message) = message else {
            self.lock_problems().remove(&(ip, code));
            return;
        };
        let previous = self.lock_problems().insert((ip, code), message.clone());
        if previous.as_ref() != Some(&message) {
            tracing::warn!("{message}");
        }
    }

    fn lock_problems(&self) -> MutexGuard<'_, BTreeMap<(IpAddr, AlarmCode), String>> {
        lock(&self.0)
    }
}

//! Problems that keep clients from an address that this host has for a workload: another machine that has it as well, or an interface
//! without a network. The workload runs on, and a person has to look.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use palisade_core::record::AlarmCode;
use palisade_os::sync::lock;

use super::interfaces::NetworkInterface;

/// The problems of all addresses, for the alarms of the run loop.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressProblems(Arc<Mutex<BTreeMap<(IpAddr, AlarmCode), String>>>);

impl AddressProblems {
    /// The other machine that has the address now, if there is one.
    pub(super) fn set_conflict(&self, ip: IpAddr, rival: Option<&str>) {
        let what = rival.map(|rival| {
            format!("{rival}, also uses the address {ip} of a workload on this host. Remove the address from that machine")
        });
        self.set(ip, AlarmCode::AddressContested, what);
    }

    /// The interface that has the address now.
    pub(super) fn set_interface(&self, ip: IpAddr, at: &NetworkInterface) {
        let what = (!at.has_carrier).then(|| {
            format!(
                "no client reaches the address {ip} of a workload on this host, because the interface {name} is down or has no carrier. Check \
                 the cable and the switch port, or run `ip link set {name} up`",
                name = at.name
            )
        });
        self.set(ip, AlarmCode::AddressUnreachable, what);
    }

    /// This host has it no longer.
    pub(super) fn forget(&self, ip: IpAddr) {
        self.all().retain(|(of, _), _| *of != ip);
    }

    /// One sentence for each.
    pub(crate) fn alarms(&self) -> Vec<(AlarmCode, String)> {
        self.all().iter().map(|((_, code), what)| (*code, what.clone())).collect()
    }

    fn set(&self, ip: IpAddr, code: AlarmCode, what: Option<String>) {
        let before = match what.clone() {
            Some(what) => self.all().insert((ip, code), what),
            None => self.all().remove(&(ip, code)),
        };
        if let Some(what) = what.filter(|what| before.as_ref() != Some(what)) {
            tracing::warn!("{what}");
        }
    }

    /// Held for a moment only.
    fn all(&self) -> MutexGuard<'_, BTreeMap<(IpAddr, AlarmCode), String>> {
        lock(&self.0)
    }
}

//! Finds out whether libvirt may start a guest without the agent (SAFE-9), and whether a guest is certain to
//! stay off while libvirt does not answer.

use std::path::Path;
use std::sync::atomic::Ordering;

use palisade_libvirt::{DEFINITIONS_FOLDER, DomainRef, STATUS_FOLDER, SYSTEM_URI};

use super::{Autostart, DomainDriver, STATUS_TIMEOUT, migration_state, state_cache};

impl DomainDriver {
    pub(super) async fn read_autostart(&self) -> Autostart {
        let definitions = Path::new(DEFINITIONS_FOLDER);
        let name = &self.name();
        if self.virsh.uri == SYSTEM_URI && state_cache::starts_at_next_boot(definitions, name) {
            let description = format!(
                "libvirt starts domain {name} at the next boot. Run `virsh autostart --once --disable` for it, so that only the agent starts it"
            );
            return Autostart::On { description };
        }
        if self.virsh.uri == SYSTEM_URI
            && self.cached_state.is_confirmed()
            && state_cache::is_autostart_ruled_out(definitions, name)
        {
            return Autostart::Off;
        }
        match self.shared.domain_states.find_autostart_domain(&self.virsh, STATUS_TIMEOUT).await {
            Ok(None) => Autostart::Off,
            Ok(Some(uuid)) => {
                let domain = DomainRef::by_plain_name(name).unwrap_or(uuid);
                let description = format!(
                    "libvirt starts domain {name} at boot. Run `virsh autostart --disable {domain}`, so that only the agent starts it"
                );
                Autostart::On { description }
            }
            Err(reason) => Autostart::Unknown { reason },
        }
    }

    /// Whether the guest counts as off although libvirt does not answer. An unknown state on this host would
    /// keep all other hosts from starting the guest.
    ///
    /// The state stays unknown until this host refuses the guest for its unknown autostart setting, so that
    /// the host never looks able to take the guest.
    pub(super) fn is_off_without_libvirt(&self) -> bool {
        let name = self.name();
        let definitions = Path::new(DEFINITIONS_FOLDER);
        self.virsh.uri == SYSTEM_URI
            && self.is_autostart_unknown.load(Ordering::Relaxed)
            && state_cache::is_process_ruled_out(Path::new(STATUS_FOLDER), &name)
            // SAFE-9: when libvirt returns, neither it nor `libvirt-guests` may start the guest.
            && state_cache::is_autostart_ruled_out(definitions, &name)
            && matches!(migration_state::saved_memory_path(&self.virsh).try_exists(), Ok(false))
    }
}

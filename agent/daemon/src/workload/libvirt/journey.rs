//! Whether a migration has brought a guest to this host, or has taken it away. libvirt is asked only when the guest has come or gone.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};

use palisade_core::guest::Condition;
use palisade_libvirt::{Pause, State, has_migrated, log_ends_with_migration};

use super::super::STATUS_TIMEOUT;
use super::virsh::Virsh;

/// libvirt notes here when each process of a domain begins and ends.
const LOGS: &str = "/var/log/libvirt/qemu";
/// The end of a process is among the last lines.
const LOG_END: u64 = 4096;

#[derive(Default)]
pub(super) struct Journey {
    /// At the last look. `None`: there was none.
    had_process: Option<bool>,
    is_by_migration: bool,
}

impl Journey {
    /// The agent starts the guest, or has started it.
    pub(super) fn by_start(has_process: bool) -> Self {
        Self { had_process: Some(has_process), is_by_migration: false }
    }

    /// Takes the state of each look.
    pub(super) async fn follow(&mut self, virsh: &Virsh, state: State) -> Condition {
        let has_process = !state.is_off();
        // libvirt says `starting up` at the beginning of a migration too. The reason is known when the guest runs.
        if self.had_process == Some(false) && state == State::Paused(Pause::Passing) {
            self.is_by_migration = false;
            return Condition::Arrived;
        }
        let is_by_migration = match (self.had_process, has_process) {
            (Some(true), true) | (Some(false), false) => self.is_by_migration,
            (None, true) => false,
            (Some(false), true) => says_migration(virsh).await,
            // A domain that is not persistent is gone with its process, and libvirt forgets the reasons when it restarts.
            (Some(true), false) => has_logged_migration(virsh) || says_migration(virsh).await,
            (None, false) => has_logged_migration(virsh),
        };
        *self = Self { had_process: Some(has_process), is_by_migration };
        match (is_by_migration, has_process) {
            (false, _) => Condition::Ordinary,
            (true, true) => Condition::Arrived,
            (true, false) => Condition::MigratedAway,
        }
    }
}

async fn says_migration(virsh: &Virsh) -> bool {
    virsh.order("domstate", &["--reason"], STATUS_TIMEOUT).await.is_ok_and(|answer| has_migrated(&answer))
}

fn has_logged_migration(virsh: &Virsh) -> bool {
    let end = || {
        let mut file = File::open(format!("{LOGS}/{}.log", virsh.name))?;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_END)))?;
        let mut end = Vec::new();
        file.take(LOG_END).read_to_end(&mut end).map(|_| end)
    };
    virsh.uri == palisade_libvirt::SYSTEM
        && end().is_ok_and(|end| log_ends_with_migration(&String::from_utf8_lossy(&end)))
}

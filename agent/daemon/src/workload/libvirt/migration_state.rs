//! Whether a migration has brought a guest to this host or has taken it away, and whether a person has saved it.
//! libvirt is asked only when the guest has come or gone.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;

use nix::time::{ClockId, clock_gettime};
use palisade_client::guests::has_arrived_by_migration;
use palisade_core::guest::GuestCondition;
use palisade_libvirt::{DomainState, PauseReason, SYSTEM_URI, has_migrated};

use super::super::STATUS_TIMEOUT;
use super::virsh::Virsh;

/// libvirt notes here when each process of a domain begins and ends.
const LOGS: &str = "/var/log/libvirt/qemu";
/// `virsh managedsave` writes the memory of a guest there.
const SAVED: &str = "/var/lib/libvirt/qemu/save";
/// The end of a process is among the last lines.
const LOG_END: u64 = 4096;

#[derive(Default)]
pub(super) struct MigrationState {
    /// At the last look. `None`: there was none.
    had_process: Option<bool>,
    is_by_migration: bool,
    /// A person has saved the guest's memory. It stays this host's guest, until it goes on or the agent ends it.
    pub(super) is_memory_saved: bool,
    /// libvirt has the file with that memory, which a person may remove. The file of `virsh save` may be anywhere.
    is_managed: bool,
    /// The agent has ended the guest since the last look.
    is_given_up: bool,
}

impl MigrationState {
    /// The agent starts the guest, or has started it.
    pub(super) fn after_start(has_process: bool) -> Self {
        Self { had_process: Some(has_process), ..Self::default() }
    }

    /// The agent stops or kills the guest.
    pub(super) fn note_stop(&mut self) {
        (self.is_memory_saved, self.is_given_up) = (false, true);
    }

    /// Takes the state of each look.
    pub(super) async fn update(&mut self, virsh: &Virsh, state: DomainState) -> GuestCondition {
        let has_process = !state.is_off();
        // libvirt says `starting up` at the beginning of a migration too. The reason is known when the guest runs.
        if self.had_process == Some(false) && state == DomainState::Paused(PauseReason::Transient) {
            self.is_by_migration = false;
            return GuestCondition::Arrived;
        }
        let logged =
            (!has_process && self.had_process != Some(false)).then(|| final_state_from_log(virsh)).flatten();
        let has_left = logged == Some(DomainState::MigratedAway);
        let is_saved = match (self.had_process, has_process) {
            (_, true) => false,
            (Some(false), false) => {
                self.is_memory_saved && (!self.is_managed || saved_memory_path(virsh).exists())
            }
            (Some(true), false) => logged == Some(DomainState::Saved) && !self.is_given_up,
            (None, false) => {
                logged == Some(DomainState::Saved) && !self.is_given_up && was_saved_in_this_boot(virsh)
            }
        };
        let is_by_migration = match (self.had_process, has_process) {
            (Some(true), true) | (Some(false), false) => self.is_by_migration,
            (None, true) => false,
            (Some(false), true) => {
                (virsh.uri == SYSTEM_URI && has_arrived_by_migration(&virsh.domain))
                    || says_migration(virsh).await
            }
            // A domain that is not persistent is gone with its process, and libvirt forgets the reasons when it restarts.
            (Some(true), false) => has_left || says_migration(virsh).await,
            (None, false) => has_left,
        };
        let is_managed = is_saved && (self.is_managed || saved_memory_path(virsh).exists());
        *self = Self {
            had_process: Some(has_process),
            is_by_migration,
            is_memory_saved: is_saved,
            is_managed,
            is_given_up: false,
        };
        match (is_by_migration, has_process) {
            (false, _) if is_saved => GuestCondition::SavedToFile,
            (false, _) => GuestCondition::Ordinary,
            (true, true) => GuestCondition::Arrived,
            (true, false) => GuestCondition::MigratedAway,
        }
    }
}

async fn says_migration(virsh: &Virsh) -> bool {
    virsh
        .run_on_domain("domstate", &["--reason"], STATUS_TIMEOUT)
        .await
        .is_ok_and(|answer| has_migrated(&answer))
}

/// The file with the saved memory of a guest.
pub(super) fn saved_memory_path(virsh: &Virsh) -> PathBuf {
    format!("{SAVED}/{}.save", virsh.name()).into()
}

/// After a boot, another host may have run the guest. If none has, a start on this host still goes on from the saved memory.
fn was_saved_in_this_boot(virsh: &Virsh) -> bool {
    let age = saved_memory_path(virsh)
        .metadata()
        .and_then(|file| file.modified())
        .ok()
        .and_then(|time| time.elapsed().ok());
    age.zip(clock_gettime(ClockId::CLOCK_BOOTTIME).ok()).is_some_and(|(age, uptime)| age < uptime.into())
}

pub(super) fn final_state_from_log(virsh: &Virsh) -> Option<DomainState> {
    let end = || {
        let mut file = File::open(format!("{LOGS}/{}.log", virsh.name()))?;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_END)))?;
        let mut end = Vec::new();
        file.take(LOG_END).read_to_end(&mut end).map(|_| end)
    };
    let end = (virsh.uri == SYSTEM_URI).then(end)?.ok()?;
    DomainState::from_log(&String::from_utf8_lossy(&end))
}

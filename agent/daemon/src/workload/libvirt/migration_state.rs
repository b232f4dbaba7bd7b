//! Tracks why a guest (a virtual machine) has appeared on this host or disappeared from it.
//!
//! A guest that has migrated away or was saved to a file has no process, just like one that was shut down,
//! but it must not be started elsewhere. This module compares each poll with the previous one, and asks
//! libvirt or reads its log only when the guest's process has come or gone.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;

use nix::time::{ClockId, clock_gettime};
use palisade_client::guests::has_arrived_by_migration;
use palisade_core::guest::GuestCondition;
use palisade_libvirt::{DomainState, PauseReason, SYSTEM_URI, has_migrated, was_powered_off};

use super::super::STATUS_TIMEOUT;
use super::virsh::Virsh;

/// The folder of the logs in which libvirt records the start and exit of each domain's process.
const LOG_FOLDER: &str = "/var/log/libvirt/qemu";
/// The folder to which `virsh managedsave` writes the memory of a guest.
const MANAGED_SAVE_FOLDER: &str = "/var/lib/libvirt/qemu/save";
/// How much of the end of a log is read. The record of an exit is among the last lines.
const LOG_TAIL_BYTES: u64 = 4096;

#[derive(Default)]
pub(super) struct MigrationState {
    /// Whether the guest had a process at the last poll. This is `None` before the first poll.
    had_process: Option<bool>,
    /// Whether a migration has caused the guest's latest appearance or disappearance.
    changed_by_migration: bool,
    /// Whether an administrator has saved the guest's memory to a file. The guest then still belongs to this
    /// host until it is restored or the agent stops it.
    pub(super) is_memory_saved: bool,
    /// Whether libvirt manages the file with the saved memory, in which case its removal can be detected. A
    /// file from `virsh save` may be anywhere.
    is_managed_save: bool,
    /// Whether the agent has stopped or killed the guest since the last poll.
    was_stopped_by_agent: bool,
    /// Whether an administrator or the guest itself has ended the guest's latest process.
    was_powered_off: bool,
}

impl MigrationState {
    /// The state when the agent is about to start the guest.
    pub(super) fn before_start() -> Self {
        Self { had_process: Some(false), ..Self::default() }
    }

    /// The state when the agent has started the guest.
    pub(super) fn after_start() -> Self {
        Self { had_process: Some(true), ..Self::default() }
    }

    /// Records that the agent is stopping or killing the guest.
    pub(super) fn note_stop(&mut self) {
        self.is_memory_saved = false;
        self.was_powered_off = false;
        self.was_stopped_by_agent = true;
    }

    /// Processes the state from a poll, and returns the guest's condition with regard to migrating and
    /// saving.
    pub(super) async fn update(&mut self, virsh: &Virsh, state: DomainState) -> GuestCondition {
        let has_process = !state.is_off();
        // A guest that appears in a transient pause may be starting or migrating in, because libvirt reports
        // `starting up` for both. Assume a migration until the guest runs and the real cause is known.
        if self.had_process == Some(false) && state == DomainState::Paused(PauseReason::Transient) {
            self.changed_by_migration = false;
            return GuestCondition::Arrived;
        }
        let may_have_just_exited = !has_process && self.had_process != Some(false);
        let logged_state = if may_have_just_exited { final_state_from_log(virsh) } else { None };
        let has_migrated_away = logged_state == Some(DomainState::MigratedAway);
        let is_saved = match (self.had_process, has_process) {
            (_, true) => false,
            (Some(false), false) => {
                self.is_memory_saved && (!self.is_managed_save || saved_memory_path(virsh).exists())
            }
            (Some(true), false) => logged_state == Some(DomainState::Saved) && !self.was_stopped_by_agent,
            (None, false) => {
                logged_state == Some(DomainState::Saved)
                    && !self.was_stopped_by_agent
                    && was_saved_in_this_boot(virsh)
            }
        };
        let changed_by_migration = match (self.had_process, has_process) {
            (Some(true), true) | (Some(false), false) => self.changed_by_migration,
            (None, true) => false,
            (Some(false), true) => {
                (virsh.uri == SYSTEM_URI && has_arrived_by_migration(&virsh.domain))
                    || libvirt_reports_migration(virsh).await
            }
            // The log is checked first, because a transient domain vanishes with its process, and libvirt
            // forgets the reason when it restarts.
            (Some(true), false) => has_migrated_away || libvirt_reports_migration(virsh).await,
            (None, false) => has_migrated_away,
        };
        let is_managed_save = is_saved && (self.is_managed_save || saved_memory_path(virsh).exists());
        let was_powered_off = if may_have_just_exited {
            !self.was_stopped_by_agent && read_log_tail(virsh).is_some_and(|log| was_powered_off(&log))
        } else {
            self.was_powered_off && !has_process
        };
        *self = Self {
            had_process: Some(has_process),
            changed_by_migration,
            is_memory_saved: is_saved,
            is_managed_save,
            was_stopped_by_agent: false,
            was_powered_off,
        };
        match (changed_by_migration, has_process) {
            (false, _) if is_saved => GuestCondition::SavedToFile,
            (false, _) if was_powered_off => GuestCondition::PoweredOff,
            (false, _) => GuestCondition::Ordinary,
            (true, true) => GuestCondition::Arrived,
            (true, false) => GuestCondition::MigratedAway,
        }
    }
}

async fn libvirt_reports_migration(virsh: &Virsh) -> bool {
    virsh
        .run_on_domain("domstate", &["--reason"], STATUS_TIMEOUT)
        .await
        .is_ok_and(|answer| has_migrated(&answer))
}

/// The file with the saved memory of a guest.
pub(super) fn saved_memory_path(virsh: &Virsh) -> PathBuf {
    format!("{MANAGED_SAVE_FOLDER}/{}.save", virsh.name()).into()
}

/// Whether the managed save file was written since the host booted. An older file does not count, because
/// another host may have run the guest in between. If no other host has run it, a start on this host still
/// resumes the guest from that file.
fn was_saved_in_this_boot(virsh: &Virsh) -> bool {
    let Ok(saved_at) = saved_memory_path(virsh).metadata().and_then(|file| file.modified()) else {
        return false;
    };
    let Ok(age) = saved_at.elapsed() else { return false };
    clock_gettime(ClockId::CLOCK_BOOTTIME).is_ok_and(|uptime| age < uptime.into())
}

/// Returns the state that libvirt has logged for the last exit of the guest's process.
pub(super) fn final_state_from_log(virsh: &Virsh) -> Option<DomainState> {
    DomainState::from_log(&read_log_tail(virsh)?)
}

/// Returns the end of the guest's log. Without a readable log, the callers have to ask libvirt or assume an
/// ordinary exit.
fn read_log_tail(virsh: &Virsh) -> Option<String> {
    if virsh.uri != SYSTEM_URI {
        return None;
    }
    let mut file = File::open(format!("{LOG_FOLDER}/{}.log", virsh.name())).ok()?;
    file.seek(SeekFrom::Start(file.metadata().ok()?.len().saturating_sub(LOG_TAIL_BYTES))).ok()?;
    let mut tail = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut tail).ok()?;
    Some(String::from_utf8_lossy(&tail).into_owned())
}

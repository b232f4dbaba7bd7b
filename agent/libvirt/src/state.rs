//! Parses the state of a guest from the output of `virsh` and from libvirt's files.
//!
//! The names of the states and their reasons come from `tools/virsh-domain-monitor.c` in libvirt's source.

/// The state of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DomainState {
    /// The guest has a QEMU process, which may write to its disks.
    Active,
    /// The guest's operating system has suspended itself to memory.
    SuspendedToMemory,
    /// The guest has a QEMU process, but its virtual CPUs are stopped.
    Paused(PauseReason),
    /// The guest has no process, or is unknown to libvirt.
    Off,
    /// The guest has no process, because its operating system has shut down.
    ShutDownByGuest,
    /// The guest has no process, because its memory was saved to a file.
    Saved,
    /// The guest has no process, because it was migrated to another host.
    MigratedAway,
    /// The guest has crashed, and executes no instructions.
    Crashed,
    /// libvirt reports a state that this release of Palisade does not know.
    Other,
}

/// Why a guest is paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// A person or a program has paused the guest.
    Manual,
    /// A disk has failed, or is full.
    StorageFailed,
    /// The guest's watchdog has expired, or its kernel has reported a panic.
    WatchdogOrPanic,
    /// libvirt has paused the guest temporarily, for example to migrate, save or start it.
    Transient,
}

impl DomainState {
    /// Parses the output of `virsh domstate --reason`. Returns `None` if the output contains no state.
    #[must_use]
    pub fn from_domstate(output: &str) -> Option<Self> {
        state_and_reason(output).map(|(state, reason)| Self::classify(state, reason))
    }

    /// Looks a guest up in the output of `virsh list --all`, which shows states without their reasons.
    /// Returns `None` if the guest is not listed.
    ///
    /// `name` must be ASCII, because `virsh` escapes all other bytes in the C locale.
    #[must_use]
    pub fn from_list_table(table: &str, name: &str) -> Option<Self> {
        table.lines().find_map(|line| {
            // Columns are separated by at least two spaces, while a name may contain single spaces.
            let (id_and_name, state) = line.trim().rsplit_once("  ")?;
            let (_id, listed_name) = id_and_name.split_once(' ')?;
            if listed_name.trim() == name { Some(Self::classify(state, "")) } else { None }
        })
    }

    /// Reads from a guest's log why its most recent process ended. Returns `None` if the log shows no end of
    /// that process. See `qemuLogOperation` and `qemuProcessStop` in libvirt's source.
    #[must_use]
    pub fn from_log(log: &str) -> Option<Self> {
        Some(Self::classify("shut off", exit_reason_in_log(log)?))
    }

    /// Whether the guest has no process.
    #[must_use]
    pub fn is_off(self) -> bool {
        matches!(self, Self::Off | Self::ShutDownByGuest | Self::Saved | Self::MigratedAway)
    }

    fn classify(state: &str, reason: &str) -> Self {
        match (state, reason) {
            ("running" | "idle" | "in shutdown", _) => Self::Active,
            // `api error` means that libvirt failed to resume a guest that it had paused, and will not retry.
            ("paused", "user" | "from snapshot" | "api error") => Self::Paused(PauseReason::Manual),
            ("paused", "I/O error") => Self::Paused(PauseReason::StorageFailed),
            ("paused", "watchdog" | "crashed") => Self::Paused(PauseReason::WatchdogOrPanic),
            // The remaining reasons are `migrating`, `post-copy`, `post-copy failed`, `saving`, `dumping`,
            // `creating snapshot`, `starting up`, `shutting down` and `unknown`.
            ("paused", _) => Self::Paused(PauseReason::Transient),
            ("shut off", "shutdown") => Self::ShutDownByGuest,
            ("shut off", "saved") => Self::Saved,
            ("shut off", "migrated") => Self::MigratedAway,
            // The remaining reasons are `destroyed`, `crashed`, `failed`, `from snapshot`, `daemon` and
            // `unknown`.
            ("shut off", _) => Self::Off,
            ("crashed", _) => Self::Crashed,
            ("pmsuspended", _) => Self::SuspendedToMemory,
            (_, _) => Self::Other,
        }
    }
}

/// Whether a guest's log shows that its most recent process was ended on purpose: by a shutdown, by `virsh
/// destroy`, or by reverting to a snapshot.
#[must_use]
pub fn was_powered_off(log: &str) -> bool {
    matches!(exit_reason_in_log(log), Some("shutdown" | "destroyed" | "from snapshot"))
}

fn exit_reason_in_log(log: &str) -> Option<&str> {
    const SHUTDOWN_MARKER: &str = ": shutting down, reason=";
    let last_event =
        log.lines().rfind(|line| line.contains(SHUTDOWN_MARKER) || line.contains(": starting up "))?;
    Some(last_event.split_once(SHUTDOWN_MARKER)?.1)
}

/// Whether libvirt's status file shows the guest as running (see `virDomainObjFormat` in libvirt's source).
#[must_use]
pub fn is_running_in_status_xml(status_xml: &str) -> bool {
    status_xml.contains("<domstatus state='running' ")
}

/// Whether the output of `virsh domstate --reason` shows that the guest has migrated to or from this host.
#[must_use]
pub fn has_migrated(output: &str) -> bool {
    state_and_reason(output).is_some_and(|(_, reason)| ["migrated", "post-copy"].contains(&reason))
}

/// After a failed migration, tells from the output of `virsh domstate --reason` on the source whether the
/// target certainly never ran the guest.
///
/// libvirt pauses the guest on the source before the target may run it. If the migration fails after that
/// point, libvirt resumes the guest with the reason `migration canceled`.
#[must_use]
pub fn was_never_handed_over(output: &str) -> bool {
    state_and_reason(output)
        .is_some_and(|(state, reason)| state == "running" && reason != "migration canceled")
}

fn state_and_reason(output: &str) -> Option<(&str, &str)> {
    output.lines().find_map(|line| line.trim().strip_suffix(')')?.split_once(" ("))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domstate_output_is_classified_by_state_and_reason() {
        // Each case expects the results of `from_domstate`, `has_migrated` and `was_never_handed_over`.
        for (output, expected) in [
            ("running (booted)\n", (Some(DomainState::Active), false, true)),
            ("a warning\nrunning (unpaused)\n", (Some(DomainState::Active), false, true)),
            ("running (migrated)", (Some(DomainState::Active), true, true)),
            ("running (migration canceled)\n", (Some(DomainState::Active), false, false)),
            ("paused (migrating)", (Some(DomainState::Paused(PauseReason::Transient)), false, false)),
            ("paused (post-copy)", (Some(DomainState::Paused(PauseReason::Transient)), true, false)),
            ("paused (user)", (Some(DomainState::Paused(PauseReason::Manual)), false, false)),
            ("paused (I/O error)\n", (Some(DomainState::Paused(PauseReason::StorageFailed)), false, false)),
            ("paused (watchdog)", (Some(DomainState::Paused(PauseReason::WatchdogOrPanic)), false, false)),
            ("shut off (shutdown)", (Some(DomainState::ShutDownByGuest), false, false)),
            ("shut off (migrated)", (Some(DomainState::MigratedAway), true, false)),
            ("shut off (saved)", (Some(DomainState::Saved), false, false)),
            ("shut off (from snapshot)", (Some(DomainState::Off), false, false)),
            ("paused (saving)", (Some(DomainState::Paused(PauseReason::Transient)), false, false)),
            ("paused (api error)", (Some(DomainState::Paused(PauseReason::Manual)), false, false)),
            ("pmsuspended (unknown)", (Some(DomainState::SuspendedToMemory), false, false)),
            ("dreaming (unknown)", (Some(DomainState::Other), false, false)),
            ("", (None, false, false)),
        ] {
            assert_eq!(
                (DomainState::from_domstate(output), has_migrated(output), was_never_handed_over(output)),
                expected,
                "{output}"
            );
        }
    }

    #[test]
    fn list_lookup_matches_the_whole_name() {
        let table = "a warning\n 1    db old     running\n 12   7          paused\n -    db         shut off\n 3    new        dreaming\n";
        let states = ["db", "7", "new", "1", "old"].map(|name| DomainState::from_list_table(table, name));
        assert_eq!(
            states,
            [
                Some(DomainState::Off),
                Some(DomainState::Paused(PauseReason::Transient)),
                Some(DomainState::Other),
                None,
                None
            ]
        );
    }

    #[test]
    fn only_a_deliberate_exit_counts_as_a_power_off() {
        for (reason, expected) in [
            ("destroyed", true),
            ("shutdown", true),
            ("from snapshot", true),
            ("crashed", false),
            ("failed", false),
            ("migrated", false),
        ] {
            let log = format!("2026-12-30 06:01:00.000+0000: shutting down, reason={reason}\n");
            assert_eq!(was_powered_off(&log), expected, "{reason}");
        }
    }

    #[test]
    fn log_state_comes_from_the_most_recent_process() {
        let start = "2026-12-30 06:00:00.000+0000: starting up libvirt version: 9.0.0\n";
        let migrated = "2026-12-30 06:01:00.000+0000: shutting down, reason=migrated\n";
        let crashed = migrated.replace("migrated", "crashed");
        let signal = "qemu-system-x86_64: terminating on signal 15 from pid 7\n";
        let logs =
            [[start, migrated, signal], [migrated, start, ""], [migrated, start, &crashed], ["", "", ""]];
        assert_eq!(
            logs.map(|log| DomainState::from_log(&log.concat())),
            [Some(DomainState::MigratedAway), None, Some(DomainState::Off), None]
        );
    }
}

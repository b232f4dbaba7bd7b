//! The states of a guest and their reasons, as `virsh` names them (libvirt's `tools/virsh-domain-monitor.c`).

/// The state of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DomainState {
    /// It has a process that may write.
    Active,
    /// Its system has suspended itself to memory.
    SuspendedToMemory,
    /// It has a process whose processors stand still.
    Paused(PauseReason),
    /// It has no process, or libvirt does not know it.
    Off,
    /// It has no process, because its system has shut down.
    ShutDownByGuest,
    /// It has no process, because its memory was saved to a file.
    Saved,
    /// It has no process, because it was migrated to another host.
    MigratedAway,
    /// It has crashed, and executes nothing.
    Crashed,
    /// A state that this release does not know.
    Other,
}

/// Why a guest is paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// A person or a program has paused it.
    Manual,
    /// A disk has failed, or is full.
    StorageFailed,
    /// Its watchdog has expired, or its kernel has reported a panic.
    WatchdogOrPanic,
    /// libvirt migrates, saves or starts it.
    Transient,
}

impl DomainState {
    /// By the answer of `domstate --reason`. `None`: the answer has no state.
    #[must_use]
    pub fn from_domstate(answer: &str) -> Option<Self> {
        state_and_reason(answer).map(|(state, reason)| Self::of(state, reason))
    }

    /// By the table of `list --all`, which has no reasons. `None`: the guest is not listed. The name must be ASCII: in the C locale,
    /// the table has `\xff` for any other byte.
    #[must_use]
    pub fn from_list_table(table: &str, name: &str) -> Option<Self> {
        // The columns are apart by at least two spaces. A name may have single spaces.
        table.lines().find_map(|line| {
            let (rest, state) = line.trim().rsplit_once("  ")?;
            (rest.split_once(' ')?.1.trim() == name).then(|| Self::of(state, ""))
        })
    }

    /// By the end of the last process in a guest's log (`qemuLogOperation` and `qemuProcessStop` in libvirt's source). `None`: it has not ended.
    #[must_use]
    pub fn from_log(log: &str) -> Option<Self> {
        const END: &str = ": shutting down, reason=";
        let last = log.lines().rfind(|line| line.contains(END) || line.contains(": starting up "))?;
        Some(Self::of("shut off", last.split_once(END)?.1))
    }

    /// Whether the guest has no process.
    #[must_use]
    pub fn is_off(self) -> bool {
        matches!(self, Self::Off | Self::ShutDownByGuest | Self::Saved | Self::MigratedAway)
    }

    fn of(state: &str, reason: &str) -> Self {
        match (state, reason) {
            ("running" | "idle" | "in shutdown", _) => Self::Active,
            // After `api error`, libvirt has failed to end a pause of its own, and tries no more.
            ("paused", "user" | "from snapshot" | "api error") => Self::Paused(PauseReason::Manual),
            ("paused", "I/O error") => Self::Paused(PauseReason::StorageFailed),
            ("paused", "watchdog" | "crashed") => Self::Paused(PauseReason::WatchdogOrPanic),
            // `migrating`, `post-copy`, `post-copy failed`, `saving`, `dumping`, `creating snapshot`, `starting up`, `shutting down`, `unknown`
            ("paused", _) => Self::Paused(PauseReason::Transient),
            ("shut off", "shutdown") => Self::ShutDownByGuest,
            ("shut off", "saved") => Self::Saved,
            ("shut off", "migrated") => Self::MigratedAway,
            // `destroyed`, `crashed`, `failed`, `from snapshot`, `daemon`, `unknown`
            ("shut off", _) => Self::Off,
            ("crashed", _) => Self::Crashed,
            ("pmsuspended", _) => Self::SuspendedToMemory,
            (_, _) => Self::Other,
        }
    }
}

/// Whether a guest runs, by the file in which libvirt notes its status (`virDomainObjFormat` in libvirt's source).
#[must_use]
pub fn is_running_in_status_xml(file: &str) -> bool {
    file.contains("<domstatus state='running' ")
}

/// Whether a migration has brought the guest or has taken it away, by the answer of `domstate --reason`.
#[must_use]
pub fn has_migrated(answer: &str) -> bool {
    state_and_reason(answer).is_some_and(|(_, reason)| ["migrated", "post-copy"].contains(&reason))
}

/// Whether a failed migration has ended before the other host could run the guest, by the answer of `domstate --reason`. libvirt pauses the
/// guest before the other host may run it, and resumes it with the reason `migration canceled`.
#[must_use]
pub fn was_never_handed_over(answer: &str) -> bool {
    state_and_reason(answer)
        .is_some_and(|(state, reason)| state == "running" && reason != "migration canceled")
}

fn state_and_reason(answer: &str) -> Option<(&str, &str)> {
    answer.lines().find_map(|line| line.trim().strip_suffix(')')?.split_once(" ("))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_meaning() {
        // The state, whether the guest has migrated, and whether it was never handed over.
        for (answer, expected) in [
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
                (DomainState::from_domstate(answer), has_migrated(answer), was_never_handed_over(answer)),
                expected,
                "{answer}"
            );
        }
    }

    #[test]
    fn a_guest_is_found_by_its_whole_name() {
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
    fn only_the_end_of_the_last_process_counts() {
        let (start, migrated) = (
            "2026-12-30 06:00:00.000+0000: starting up libvirt version: 9.0.0\n",
            "2026-12-30 06:01:00.000+0000: shutting down, reason=migrated\n",
        );
        let (crashed, signal) = (
            migrated.replace("migrated", "crashed"),
            "qemu-system-x86_64: terminating on signal 15 from pid 7\n",
        );
        let logs =
            [[start, migrated, signal], [migrated, start, ""], [migrated, start, &crashed], ["", "", ""]];
        assert_eq!(
            logs.map(|log| DomainState::from_log(&log.concat())),
            [Some(DomainState::MigratedAway), None, Some(DomainState::Off), None]
        );
    }
}

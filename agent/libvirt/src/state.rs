//! The states of a guest and their reasons, as `virsh` names them (libvirt's `tools/virsh-domain-monitor.c`).

/// The state of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It has a process that may write.
    Active,
    /// Its system has suspended itself to memory.
    Asleep,
    /// It has a process whose processors stand still.
    Paused(Pause),
    /// It has no process, or libvirt does not know it.
    Off,
    /// It has no process, because its system has shut down.
    ShutDown,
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
pub enum Pause {
    /// A person or a program has paused it.
    ByHand,
    /// A disk has failed, or is full.
    StorageFailed,
    /// Its watchdog has expired, or its kernel has reported a panic.
    Hangs,
    /// libvirt migrates, saves or starts it.
    Passing,
}

impl State {
    /// By the answer of `domstate --reason`. `None`: the answer has no state.
    #[must_use]
    pub fn with_reason(answer: &str) -> Option<Self> {
        state_and_reason(answer).map(|(state, reason)| Self::of(state, reason))
    }

    /// By the table of `list --all`, which has no reasons. `None`: the guest is not listed. The name must be ASCII: in the C locale,
    /// the table has `\xff` for any other byte.
    #[must_use]
    pub fn in_table(table: &str, name: &str) -> Option<Self> {
        // The columns are apart by at least two spaces. A name may have single spaces.
        table.lines().find_map(|line| {
            let (rest, state) = line.trim().rsplit_once("  ")?;
            (rest.split_once(' ')?.1.trim() == name).then(|| Self::of(state, ""))
        })
    }

    /// By the end of the last process in a guest's log (`qemuLogOperation` and `qemuProcessStop` in libvirt's source). `None`: it has not ended.
    #[must_use]
    pub fn in_log(log: &str) -> Option<Self> {
        const END: &str = ": shutting down, reason=";
        let last = log.lines().rfind(|line| line.contains(END) || line.contains(": starting up "))?;
        Some(Self::of("shut off", last.split_once(END)?.1))
    }

    /// Whether the guest has no process.
    #[must_use]
    pub fn is_off(self) -> bool {
        matches!(self, Self::Off | Self::ShutDown | Self::Saved | Self::MigratedAway)
    }

    fn of(state: &str, reason: &str) -> Self {
        match (state, reason) {
            ("running" | "idle" | "in shutdown", _) => Self::Active,
            // After `api error`, libvirt has failed to end a pause of its own, and tries no more.
            ("paused", "user" | "from snapshot" | "api error") => Self::Paused(Pause::ByHand),
            ("paused", "I/O error") => Self::Paused(Pause::StorageFailed),
            ("paused", "watchdog" | "crashed") => Self::Paused(Pause::Hangs),
            // `migrating`, `post-copy`, `post-copy failed`, `saving`, `dumping`, `creating snapshot`, `starting up`, `shutting down`, `unknown`
            ("paused", _) => Self::Paused(Pause::Passing),
            ("shut off", "shutdown") => Self::ShutDown,
            ("shut off", "saved") => Self::Saved,
            ("shut off", "migrated") => Self::MigratedAway,
            // `destroyed`, `crashed`, `failed`, `from snapshot`, `daemon`, `unknown`
            ("shut off", _) => Self::Off,
            ("crashed", _) => Self::Crashed,
            ("pmsuspended", _) => Self::Asleep,
            (_, _) => Self::Other,
        }
    }
}

/// Whether a guest runs, by the file in which libvirt notes its status (`virDomainObjFormat` in libvirt's source).
#[must_use]
pub fn runs_by_status(file: &str) -> bool {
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
            ("running (booted)\n", (Some(State::Active), false, true)),
            ("a warning\nrunning (unpaused)\n", (Some(State::Active), false, true)),
            ("running (migrated)", (Some(State::Active), true, true)),
            ("running (migration canceled)\n", (Some(State::Active), false, false)),
            ("paused (migrating)", (Some(State::Paused(Pause::Passing)), false, false)),
            ("paused (post-copy)", (Some(State::Paused(Pause::Passing)), true, false)),
            ("paused (user)", (Some(State::Paused(Pause::ByHand)), false, false)),
            ("paused (I/O error)\n", (Some(State::Paused(Pause::StorageFailed)), false, false)),
            ("paused (watchdog)", (Some(State::Paused(Pause::Hangs)), false, false)),
            ("shut off (shutdown)", (Some(State::ShutDown), false, false)),
            ("shut off (migrated)", (Some(State::MigratedAway), true, false)),
            ("shut off (saved)", (Some(State::Saved), false, false)),
            ("shut off (from snapshot)", (Some(State::Off), false, false)),
            ("paused (saving)", (Some(State::Paused(Pause::Passing)), false, false)),
            ("paused (api error)", (Some(State::Paused(Pause::ByHand)), false, false)),
            ("pmsuspended (unknown)", (Some(State::Asleep), false, false)),
            ("dreaming (unknown)", (Some(State::Other), false, false)),
            ("", (None, false, false)),
        ] {
            assert_eq!(
                (State::with_reason(answer), has_migrated(answer), was_never_handed_over(answer)),
                expected,
                "{answer}"
            );
        }
    }

    #[test]
    fn a_guest_is_found_by_its_whole_name() {
        let table = "a warning\n 1    db old     running\n 12   7          paused\n -    db         shut off\n 3    new        dreaming\n";
        let states = ["db", "7", "new", "1", "old"].map(|name| State::in_table(table, name));
        assert_eq!(
            states,
            [Some(State::Off), Some(State::Paused(Pause::Passing)), Some(State::Other), None, None]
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
            logs.map(|log| State::in_log(&log.concat())),
            [Some(State::MigratedAway), None, Some(State::Off), None]
        );
    }
}

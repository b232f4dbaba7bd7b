//! Whether a migration has brought a guest to this host, or has taken it away. libvirt is asked only when the guest has come or gone.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};

use palisade_core::guest::Condition;

use super::super::{Options, STATUS_TIMEOUT};
use super::states::{Pause, State};
use super::virsh::Virsh;

/// libvirt notes here when each process of a domain begins and ends (`qemuLogOperation` and `qemuProcessStop` in its source).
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
            (Some(false), true) => says_migration(virsh).await == Some(true),
            // A domain that is not persistent is gone with its process, and libvirt forgets the reasons when it restarts.
            (Some(true), false) => has_logged_migration(virsh) || says_migration(virsh).await == Some(true),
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

/// The reasons are those of `tools/virsh-domain-monitor.c`.
async fn says_migration(virsh: &Virsh) -> Option<bool> {
    let state = virsh.order("domstate", &["--reason"], STATUS_TIMEOUT).await.ok()?;
    Some(["(migrated)", "(post-copy)"].iter().any(|reason| state.contains(reason)))
}

fn has_logged_migration(virsh: &Virsh) -> bool {
    let end = || {
        let mut file = File::open(format!("{LOGS}/{}.log", virsh.name))?;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_END)))?;
        let mut end = Vec::new();
        file.take(LOG_END).read_to_end(&mut end).map(|_| end)
    };
    virsh.uri == Options::LIBVIRT_URI
        && end().is_ok_and(|end| ends_with_migration(&String::from_utf8_lossy(&end)))
}

fn ends_with_migration(log: &str) -> bool {
    let last = log
        .lines()
        .rfind(|line| line.contains(": shutting down, reason=") || line.contains(": starting up "));
    last.is_some_and(|line| line.ends_with("reason=migrated"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(logs.map(|log| ends_with_migration(&log.concat())), [true, false, false, false]);
    }
}

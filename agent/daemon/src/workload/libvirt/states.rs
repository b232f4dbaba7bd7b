//! The states of all domains, from one question to libvirt. Thirty guests are then looked at with two or three programs instead of sixty.
//!
//! `virsh domstats` would add the reasons, but libvirt does not answer it while its workers hang, such as on a lost storage.

use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::virsh::{Virsh, uuid_in};

/// A domain's state, as `virsh` names it (`tools/virsh-domain-monitor.c`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// A process is there that may write.
    Active,
    /// Its system has suspended itself to memory.
    Asleep,
    Paused(Pause),
    /// It has no process, or libvirt does not know it.
    Off,
    /// The same, after its system has shut down.
    ShutDown,
    /// There, executing nothing.
    Crashed,
    /// A state that this release does not know.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pause {
    ByHand,
    StorageFailed,
    /// Its watchdog has expired, or its kernel has reported a panic.
    Hangs,
    /// libvirt migrates, saves or starts it.
    Passing,
}

impl State {
    fn of(state: &str, reason: &str) -> Self {
        match (state, reason) {
            ("running" | "idle" | "in shutdown", _) => Self::Active,
            ("paused", "user" | "from snapshot") => Self::Paused(Pause::ByHand),
            ("paused", "I/O error") => Self::Paused(Pause::StorageFailed),
            ("paused", "watchdog" | "crashed") => Self::Paused(Pause::Hangs),
            ("paused", _) => Self::Paused(Pause::Passing),
            ("shut off", "shutdown") => Self::ShutDown,
            ("shut off", _) => Self::Off,
            ("crashed", _) => Self::Crashed,
            ("pmsuspended", _) => Self::Asleep,
            (_, _) => Self::Other,
        }
    }

    pub(super) fn is_off(self) -> bool {
        matches!(self, Self::Off | Self::ShutDown)
    }
}

/// The last answer to a question, and when the question was begun.
struct Shared<T>(Mutex<Option<(Instant, Result<T, String>)>>);

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Shared<T> {
    /// SAFE-1: the answer is never older than this call.
    async fn read<R>(
        &self,
        ask: impl Future<Output = Result<T, String>>,
        timeout: Duration,
        pick: impl Fn(&T) -> R,
    ) -> Result<R, String> {
        let asked = Instant::now();
        let late = |_| format!("libvirt has not answered within {} ms", timeout.as_millis());
        let mut last = tokio::time::timeout(timeout, self.0.lock()).await.map_err(late)?;
        let answer = match &mut *last {
            Some((begun, answer)) if *begun >= asked => answer,
            outdated => &mut outdated.insert((Instant::now(), ask.await)).1,
        };
        answer.as_ref().map(pick).map_err(String::clone)
    }
}

/// What the drivers of all domains ask together.
#[derive(Default)]
pub(in crate::workload) struct States {
    states: Shared<String>,
    autostarted: Shared<String>,
}

impl States {
    /// The reason is read for a paused domain, and for one that is off if the caller `asks_why_off`.
    pub(super) async fn of(
        &self,
        virsh: &Virsh,
        asks_why_off: bool,
        timeout: Duration,
    ) -> Result<State, String> {
        let listed = self
            .states
            .read(virsh.run(&["list", "--all"], timeout), timeout, |list| state_in(list, &virsh.name))
            .await?;
        let Some(listed) = listed else { return Ok(State::Off) };
        if !(matches!(listed, State::Paused(_)) || (listed == State::Off && asks_why_off)) {
            return Ok(listed);
        }
        // The domain may be gone since.
        let told = virsh.order("domstate", &["--reason"], timeout).await.unwrap_or_default();
        let told = told.lines().find_map(|line| line.trim().strip_suffix(')')?.split_once(" ("));
        Ok(told.map_or(listed, |(state, reason)| State::of(state, reason)))
    }

    /// The UUID of the domain, if libvirt starts it at boot.
    pub(super) async fn starts_at_boot(
        &self,
        virsh: &Virsh,
        timeout: Duration,
    ) -> Result<Option<String>, String> {
        let ask = virsh.run(&["list", "--all", "--autostart", "--uuid", "--name"], timeout);
        self.autostarted.read(ask, timeout, |list| uuid_in(list, &virsh.name).map(str::to_owned)).await
    }
}

/// The state of a domain in the table of `virsh list`, whose columns are apart by at least two spaces. Other names may have single spaces.
fn state_in(list: &str, name: &str) -> Option<State> {
    list.lines().find_map(|line| {
        let (rest, state) = line.trim().rsplit_once("  ")?;
        (rest.split_once(' ')?.1.trim() == name).then(|| State::of(state, ""))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_is_found_by_its_whole_name() {
        let list = "a warning\n 1    db old     running\n 12   7          paused\n -    db         shut off\n 3    new        dreaming\n";
        let states = ["db", "7", "new", "1", "old"].map(|name| state_in(list, name));
        assert_eq!(
            states,
            [Some(State::Off), Some(State::Paused(Pause::Passing)), Some(State::Other), None, None]
        );
    }
}

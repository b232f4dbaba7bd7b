//! The states of all domains, from one question to libvirt. Thirty guests are then looked at with two or three programs instead of sixty.
//!
//! `virsh domstats` would add the reasons, but libvirt does not answer it while its workers hang, such as on a lost storage.

use std::time::{Duration, Instant};

use palisade_libvirt::{DomainRef, DomainState, LIST_ALL_ARGS};
use tokio::sync::Mutex;

use super::ping;
use super::virsh::Virsh;

/// The looks at all guests come together, and share a sign of life for this time.
const PING_LASTS: Duration = Duration::from_millis(200);

/// The last answer to a question, and when the question was begun.
struct Shared<T>(Mutex<Option<(Instant, Result<T, String>)>>);

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Shared<T> {
    /// SAFE-1: the question was begun at most `age` before this call.
    async fn read<R>(
        &self,
        ask: impl Future<Output = Result<T, String>>,
        age: Duration,
        timeout: Duration,
        pick: impl Fn(&T) -> R,
    ) -> Result<R, String> {
        let asked = Instant::now();
        let late = |_| format!("libvirt has not answered within {} ms", timeout.as_millis());
        let mut last = tokio::time::timeout(timeout, self.0.lock()).await.map_err(late)?;
        let answer = match &mut *last {
            Some((begun, answer)) if *begun + age >= asked => answer,
            outdated => &mut outdated.insert((Instant::now(), ask.await)).1,
        };
        answer.as_ref().map(pick).map_err(String::clone)
    }
}

/// What the drivers of all domains ask together.
#[derive(Default)]
pub(in crate::workload) struct SharedDomainQueries {
    states: Shared<String>,
    autostarted: Shared<String>,
    ping: Shared<bool>,
}

impl SharedDomainQueries {
    /// See [`ping::is_responsive`].
    pub(super) async fn is_libvirt_responsive(&self, timeout: Duration) -> bool {
        let ask = async { Ok(ping::is_responsive().await) };
        self.ping.read(ask, PING_LASTS, timeout, |answers| *answers).await == Ok(true)
    }

    /// The reason is read for a paused domain, and for one that is off if the caller `asks_why_off`. The list of all
    /// domains may have this `age`.
    pub(super) async fn read_state(
        &self,
        virsh: &Virsh,
        asks_why_off: bool,
        age: Duration,
        timeout: Duration,
    ) -> Result<DomainState, String> {
        if !virsh.name().is_ascii() {
            return Self::by_uuid(virsh, timeout).await;
        }
        let listed = self
            .states
            .read(virsh.run(&["list", "--all"], timeout), age, timeout, |list| {
                DomainState::from_list_table(list, &virsh.name())
            })
            .await?;
        let Some(listed) = listed else { return Ok(DomainState::Off) };
        if !(matches!(listed, DomainState::Paused(_)) || (listed == DomainState::Off && asks_why_off)) {
            return Ok(listed);
        }
        // The domain may be gone since.
        let answer = virsh.run_on_domain("domstate", &["--reason"], timeout).await;
        Ok(answer.ok().and_then(|answer| DomainState::from_domstate(&answer)).unwrap_or(listed))
    }

    /// For a domain whose name the table of all domains does not show as it is.
    async fn by_uuid(virsh: &Virsh, timeout: Duration) -> Result<DomainState, String> {
        let Some(domain) = DomainRef::find_in_list(&virsh.run(&LIST_ALL_ARGS, timeout).await?, &virsh.name())
        else {
            return Ok(DomainState::Off);
        };
        let answer = virsh.run(&domain.command_args(&["domstate", "--reason"]), timeout).await?;
        Ok(DomainState::from_domstate(&answer).unwrap_or(DomainState::Other))
    }

    /// The UUID of the domain, if libvirt starts it at boot.
    pub(super) async fn starts_at_boot(
        &self,
        virsh: &Virsh,
        timeout: Duration,
    ) -> Result<Option<DomainRef>, String> {
        let ask = virsh.run(&["list", "--all", "--autostart", "--uuid", "--name"], timeout);
        self.autostarted
            .read(ask, Duration::ZERO, timeout, |list| DomainRef::find_in_list(list, &virsh.name()))
            .await
    }
}

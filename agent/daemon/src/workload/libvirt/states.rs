//! Shares libvirt queries among the drivers of all domains (virtual machines). One `virsh list` returns the
//! states of all domains, so polling thirty guests takes two or three processes instead of sixty.
//!
//! `virsh domstats` would also return the reason for each state, but libvirt does not answer it while its
//! worker threads hang, for example on lost storage.

use std::time::{Duration, Instant};

use palisade_libvirt::{DomainRef, DomainState, LIST_ALL_ARGS};
use tokio::sync::Mutex;

use super::ping;
use super::virsh::Virsh;

/// All guests are polled at about the same time, so they share the result of one ping for this long.
const PING_MAX_AGE: Duration = Duration::from_millis(200);

/// The latest result of a query, and the time at which that query started.
struct SharedQuery<T>(Mutex<Option<(Instant, Result<T, String>)>>);

impl<T> Default for SharedQuery<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> SharedQuery<T> {
    /// Reuses the latest result if its query started at most `max_age` before this call, and runs `query`
    /// otherwise. SAFE-1: the age is measured from the start of the query, because a query may miss a domain
    /// that starts while the query is running.
    async fn read<R>(
        &self,
        query: impl Future<Output = Result<T, String>>,
        max_age: Duration,
        timeout: Duration,
        extract: impl Fn(&T) -> R,
    ) -> Result<R, String> {
        let requested_at = Instant::now();
        let timed_out = |_| format!("libvirt did not respond within {} ms", timeout.as_millis());
        let mut last = tokio::time::timeout(timeout, self.0.lock()).await.map_err(timed_out)?;
        let answer = match &mut *last {
            Some((started_at, answer)) if *started_at + max_age >= requested_at => answer,
            outdated => &mut outdated.insert((Instant::now(), query.await)).1,
        };
        answer.as_ref().map(extract).map_err(String::clone)
    }
}

/// The queries that the drivers of all domains share.
#[derive(Default)]
pub(in crate::workload) struct SharedDomainQueries {
    states: SharedQuery<String>,
    autostarted: SharedQuery<String>,
    ping: SharedQuery<bool>,
}

impl SharedDomainQueries {
    /// Whether libvirt's daemon has answered a recent ping.
    pub(super) async fn is_libvirt_responsive(&self, timeout: Duration) -> bool {
        let query = async { Ok(ping::is_responsive().await) };
        self.ping.read(query, PING_MAX_AGE, timeout, |is_responsive| *is_responsive).await == Ok(true)
    }

    /// Reads the state of a domain from a list of all domains that is at most `max_age` old. A second query
    /// fetches the reason if the domain is paused, or if it is off and the caller `needs_off_reason`.
    pub(super) async fn read_state(
        &self,
        virsh: &Virsh,
        needs_off_reason: bool,
        max_age: Duration,
        timeout: Duration,
    ) -> Result<DomainState, String> {
        if !virsh.name().is_ascii() {
            return Self::read_state_by_uuid(virsh, timeout).await;
        }
        let listed = self
            .states
            .read(virsh.run(&["list", "--all"], timeout), max_age, timeout, |list| {
                DomainState::from_list_table(list, &virsh.name())
            })
            .await?;
        let Some(listed) = listed else { return Ok(DomainState::Off) };
        let needs_reason =
            matches!(listed, DomainState::Paused(_)) || (listed == DomainState::Off && needs_off_reason);
        if !needs_reason {
            return Ok(listed);
        }
        // This fails if the domain has disappeared since it was listed.
        let answer = virsh.run_on_domain("domstate", &["--reason"], timeout).await;
        Ok(answer.ok().and_then(|answer| DomainState::from_domstate(&answer)).unwrap_or(listed))
    }

    /// Reads the state of a domain with a non-ASCII name, which the table of `virsh list` does not print
    /// faithfully.
    async fn read_state_by_uuid(virsh: &Virsh, timeout: Duration) -> Result<DomainState, String> {
        let Some(domain) = DomainRef::find_in_list(&virsh.run(&LIST_ALL_ARGS, timeout).await?, &virsh.name())
        else {
            return Ok(DomainState::Off);
        };
        let answer = virsh.run(&domain.command_args(&["domstate", "--reason"]), timeout).await?;
        Ok(DomainState::from_domstate(&answer).unwrap_or(DomainState::Other))
    }

    /// Returns the UUID of the domain if libvirt starts it at boot.
    pub(super) async fn find_autostart_domain(
        &self,
        virsh: &Virsh,
        timeout: Duration,
    ) -> Result<Option<DomainRef>, String> {
        let query = virsh.run(&["list", "--all", "--autostart", "--uuid", "--name"], timeout);
        self.autostarted
            .read(query, Duration::ZERO, timeout, |list| DomainRef::find_in_list(list, &virsh.name()))
            .await
    }
}

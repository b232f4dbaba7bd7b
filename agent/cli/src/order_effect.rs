//! Waits until an *order* (a request to the agent, such as "stop this workload") has taken effect.
//!
//! The agent replies as soon as it has accepted an order. This module then polls the cluster's status and
//! shows progress, so that a command reports "is stopped" only when the workload really is.

mod evacuation;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use evacuation::EvacuationProgress;
pub(crate) use palisade_client::order_effect::OrderEffect;
use palisade_client::order_effect::{EFFECT_TIMEOUT, EffectProgress};
use palisade_client::status::{MigrationStatus, Status};
use palisade_client::{AGENT_SOCKET, jobs};
use palisade_os::wait;

use crate::command::{CommandError, print};
use crate::{agent_socket, terminal};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The first polls follow each other more closely. A small service can stop, fail to start elsewhere and return
/// within [`POLL_INTERVAL`], which would look like a move that has not begun.
const EARLY_POLL_INTERVAL: Duration = Duration::from_millis(25);
const EARLY_POLL_PERIOD: Duration = Duration::from_secs(1);
/// The agent updates the progress of a live migration only this often, and polling faster would take CPU time
/// from libvirt.
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this time the command says what it is waiting for, so that it does not appear to hang. From then on,
/// a blocked order also counts as failed.
const SLOW_THRESHOLD: Duration = Duration::from_secs(10);

// No doc comment, because clap would use it as the description of each command that flattens this struct.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct WaitOptions {
    /// Return as soon as the command is accepted. By default, wait for the result.
    #[arg(long)]
    no_wait: bool,
    /// Whether to return without waiting for the workload's health check, because the caller checks that
    /// itself.
    #[arg(skip)]
    skips_health_check: bool,
}

impl WaitOptions {
    /// Waits only until a host runs the workload, and not until its health check passes.
    pub(crate) const UNTIL_RUNNING: Self = Self { no_wait: false, skips_health_check: true };

    pub(crate) fn should_wait(&self) -> bool {
        !self.no_wait
    }

    /// Waits for the effect of an order that was accepted.
    pub(crate) fn wait_for(&self, effect: OrderEffect<'_>) -> Result<(), CommandError> {
        self.wait_for_since(effect, Instant::now())
    }

    /// Like [`Self::wait_for`], for an order that was sent at `sent_at`.
    pub(crate) fn wait_for_since(
        &self,
        mut effect: OrderEffect<'_>,
        sent_at: Instant,
    ) -> Result<(), CommandError> {
        if self.no_wait {
            return Ok(());
        }
        let result = self.follow(&mut effect, sent_at);
        warn_of_kills(&effect, sent_at);
        result
    }

    fn progress(&self, effect: &mut OrderEffect<'_>, status: &Status) -> EffectProgress {
        if self.skips_health_check {
            return effect.progress(status);
        }
        effect
            .overall_progress(status, |host| agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok())
    }

    /// Polls the status until the order has taken effect, has failed, or has timed out.
    fn follow(&self, effect: &mut OrderEffect<'_>, sent_at: Instant) -> Result<(), CommandError> {
        let mut timeout_start = Instant::now();
        let mut last_state = String::new();
        let mut has_announced_wait = false;
        let mut is_migrating = false;
        let mut evacuation = EvacuationProgress::default();
        let mut line = ProgressLine::new();
        loop {
            let waited = timeout_start.elapsed();
            // Restart the timeout while the workload is still starting or stopping. This is checked once half
            // of the timeout has passed, so that at least half remains for the effect to appear in the status
            // afterwards.
            if waited >= EFFECT_TIMEOUT / 2 && is_in_transition(effect) {
                timeout_start = Instant::now();
            } else if waited >= EFFECT_TIMEOUT {
                break;
            }
            let is_slow = waited >= SLOW_THRESHOLD;
            effect.set_age(sent_at.elapsed());
            if let Some(status) = read_status_for(effect, is_slow) {
                effect.set_age(sent_at.elapsed());
                let bars = migration_bars(effect, &status);
                is_migrating = !bars.is_empty();
                // Restart the timeout on progress. A migration has its own time limit, and in a drain each
                // workload gets the full timeout.
                if evacuation.update(effect, &status) || is_migrating {
                    timeout_start = Instant::now();
                }
                line.show(evacuation.describe(), bars);
                match self.progress(effect, &status) {
                    EffectProgress::Done(message) => {
                        line.clear();
                        print(&format!("{message}\n{}", unprotected_guest_notes(effect, &status)));
                        return Ok(());
                    }
                    EffectProgress::Stuck(state) if !is_slow => last_state = state,
                    EffectProgress::Failed(reason) | EffectProgress::Stuck(reason) => {
                        return Err(CommandError::failed(reason));
                    }
                    EffectProgress::Pending(state) => last_state = state,
                }
                if is_slow && let Some(alarm) = effect.start_failure(&status) {
                    return Err(CommandError::failed(format!("the command was accepted, but {alarm}")));
                }
            }
            if is_slow && !has_announced_wait {
                has_announced_wait = true;
                line.clear();
                let state = evacuation.describe().unwrap_or_else(|| last_state.clone());
                eprintln!("Waiting: {state}. Press Ctrl-C to stop waiting; this does not cancel the action");
            }
            wait::pause(poll_interval(is_migrating, sent_at.elapsed()));
        }
        let minutes = EFFECT_TIMEOUT.as_secs() / 60;
        Err(CommandError::failed(format!(
            "the command was accepted, but has not taken effect after {minutes} min: {last_state}. It has not been cancelled. To see the cause, run `palisade status`"
        )))
    }
}

fn poll_interval(is_migrating: bool, order_age: Duration) -> Duration {
    if is_migrating {
        MIGRATION_POLL_INTERVAL
    } else if order_age < EARLY_POLL_PERIOD {
        EARLY_POLL_INTERVAL
    } else {
        POLL_INTERVAL
    }
}

/// Whether a host is starting or stopping the order's workload. The workload's own timeouts limit that phase.
fn is_in_transition(effect: &OrderEffect<'_>) -> bool {
    let socket = Path::new(AGENT_SOCKET);
    agent_socket::status(socket).is_ok_and(|status| {
        effect.is_in_transition(&status, |host| agent_socket::status_of_host(socket, host).ok())
    })
}

/// A progress line that is rewritten in place on a terminal. If the output is not a terminal, only the number
/// of moved workloads is printed, and at most once per [`SLOW_THRESHOLD`].
struct ProgressLine {
    is_shown: bool,
    last_logged: String,
    last_logged_at: Instant,
}

impl ProgressLine {
    fn new() -> Self {
        Self { is_shown: false, last_logged: String::new(), last_logged_at: Instant::now() }
    }

    fn show(&mut self, count: Option<String>, bars: Vec<String>) {
        if let Some((columns, _)) = terminal::size() {
            let segments: Vec<String> = count.into_iter().chain(bars).collect();
            self.clear();
            self.is_shown = !segments.is_empty();
            print(&terminal::truncate(&segments.join("  "), columns));
        } else if let Some(count) = count
            && count != self.last_logged
            && self.last_logged_at.elapsed() >= SLOW_THRESHOLD
        {
            eprintln!("{count}");
            self.last_logged = count;
            self.last_logged_at = Instant::now();
        }
    }

    fn clear(&mut self) {
        if std::mem::take(&mut self.is_shown) {
            print("\r\x1b[K");
        }
    }
}

/// Erases the line, so that an error message starts on an empty one.
impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Returns a note for each drained host that still runs VMs which the cluster does not manage. A host that
/// does not answer is skipped, because the operator was already warned before the order.
fn unprotected_guest_notes(effect: &OrderEffect<'_>, status: &Status) -> String {
    let note = |host| {
        agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok()?.unprotected_on(host).warning(None)
    };
    evacuation::evacuated_hosts(effect, status)
        .into_iter()
        .filter_map(note)
        .map(|note| format!("note: {note}\n"))
        .collect()
}

/// Warns about workloads that had to be killed to carry out an order sent at `sent_at`. Prints nothing if the
/// agent does not answer.
pub(crate) fn warn_of_kills(effect: &OrderEffect<'_>, sent_at: Instant) {
    let socket = Path::new(AGENT_SOCKET);
    let Ok(status) = agent_socket::status(socket) else { return };
    for kill in effect
        .kill_warnings(&status, sent_at.elapsed(), |host| agent_socket::status_of_host(socket, host).ok())
    {
        eprintln!("warning: {kill}");
    }
}

/// Returns a progress bar for each live migration that the order has started.
fn migration_bars(effect: &OrderEffect<'_>, status: &Status) -> Vec<String> {
    let bar = |(name, migration): (&str, &MigrationStatus)| {
        let step = format!("{name} is migrating to {}", migration.target_host);
        let total_bytes = migration.total_bytes;
        let done_bytes = total_bytes.saturating_sub(migration.remaining_bytes);
        crate::backups::format_progress_bar(&jobs::JobProgress {
            step,
            done_bytes,
            total_bytes,
            unchanged_ms: None,
        })
    };
    effect.migrations(status).into_iter().map(bar).collect()
}

/// Reads the status by which to judge `effect`. Returns `None` if the agent does not answer, which is normal
/// while it restarts after leaving the cluster.
fn read_status_for(effect: &OrderEffect<'_>, is_slow: bool) -> Option<Status> {
    let socket = Path::new(AGENT_SOCKET);
    let status = effect.read_status(socket).ok()?;
    // Only the coordinator (the host that leads the cluster) raises the alarm that no host can run a
    // workload. So once an order is slow, read the coordinator's status, unless the effect is visible only on
    // a particular host.
    let needs_particular_host = matches!(
        effect,
        OrderEffect::SiteCanTakeOver { .. } | OrderEffect::Unmanaged(_) | OrderEffect::Managed(_)
    ) || effect.migration_source(&status).is_some()
        || effect.fence_order().is_some_and(|order| order.is_handled_by(&status));
    let coordinator = status
        .coordinator
        .as_deref()
        .filter(|name| is_slow && !needs_particular_host && *name != status.host);
    coordinator.and_then(|name| agent_socket::status_of_host(socket, name).ok()).or(Some(status))
}

/// Returns the expected effect of a move. Call this before sending the order, because it records where the
/// workload runs now.
pub(crate) fn move_effect<'a>(workload: &'a str, to: Option<&'a str>) -> OrderEffect<'a> {
    OrderEffect::for_move(workload, to, agent_socket::status(Path::new(AGENT_SOCKET)).ok().as_ref())
}

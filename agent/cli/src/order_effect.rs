//! Waits until an order has taken effect, so that a command says "is stopped" only about a workload that is stopped.

mod evacuation;

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use evacuation::EvacuationProgress;
pub(crate) use palisade_client::order_effect::OrderEffect;
use palisade_client::order_effect::{EFFECT_TIMEOUT, EffectProgress};
use palisade_client::status::{MigrationStatus, Status};
use palisade_client::{AGENT_SOCKET, jobs};
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, print};
use crate::{agent_socket, terminal};

/// Between two readings of the status.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Between two readings during a live migration. The agent reads its progress no more often, and each reading takes the processor from libvirt.
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A command that is silent for longer seems to hang.
const SILENT: Duration = Duration::from_secs(10);

// Flattened into the options of orders, whose help a comment with three slashes would replace.
#[derive(Debug, Default, Args)]
pub(crate) struct WaitOptions {
    /// Return as soon as the command is accepted. By default, it waits for the result.
    #[arg(long)]
    no_wait: bool,
    /// The caller itself waits until the workload answers.
    #[arg(skip)]
    ignores_answers: bool,
}

impl WaitOptions {
    /// Waits only until a host runs the workload.
    pub(crate) const FOR_START: Self = Self { no_wait: false, ignores_answers: true };

    pub(crate) fn should_wait(&self) -> bool {
        !self.no_wait
    }

    /// Waits for the effect of an order that was accepted.
    pub(crate) fn wait_for(&self, effect: OrderEffect<'_>) -> CommandResult {
        self.wait_for_since(effect, Instant::now())
    }

    /// Waits for the effect of an accepted order that was sent at `sent`.
    pub(crate) fn wait_for_since(&self, mut effect: OrderEffect<'_>, sent: Instant) -> CommandResult {
        if self.no_wait {
            return Ok(ExitCode::SUCCESS);
        }
        let ended = self.follow(&mut effect, sent);
        warn_of_kills(&effect, sent);
        ended
    }

    fn follow(&self, effect: &mut OrderEffect<'_>, sent: Instant) -> CommandResult {
        let mut begun = Instant::now();
        let (mut last, mut told, mut migrates) = (String::new(), false, false);
        let (mut evacuation, mut line) = (EvacuationProgress::default(), ProgressLine::new());
        loop {
            let waited = begun.elapsed();
            // Asking early leaves time for the effect to show after the transition has ended.
            if waited >= EFFECT_TIMEOUT / 2 && is_in_transition(effect) {
                begun = Instant::now();
            } else if waited >= EFFECT_TIMEOUT {
                break;
            }
            let late = waited >= SILENT;
            effect.set_age(sent.elapsed());
            if let Some(status) = poll(effect, late) {
                effect.set_age(sent.elapsed());
                let bars = bars(effect, &status);
                migrates = !bars.is_empty();
                // A migration has its own time limit, and each workload of a drain gets the whole time.
                if evacuation.update(effect, &status) || migrates {
                    begun = Instant::now();
                }
                line.show(evacuation.describe(), bars);
                let progress = match self.ignores_answers {
                    true => effect.progress(&status),
                    false => effect.overall_progress(&status, |host| {
                        agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok()
                    }),
                };
                match progress {
                    EffectProgress::Done(done) => {
                        line.clear();
                        print(&format!("{done}\n{}", left_behind(effect, &status)));
                        return Ok(ExitCode::SUCCESS);
                    }
                    EffectProgress::Stuck(state) if !late => last = state,
                    EffectProgress::Failed(why) | EffectProgress::Stuck(why) => {
                        return Err(CommandError::failed(why));
                    }
                    EffectProgress::Pending(state) => last = state,
                }
                if let Some(alarm) = effect.start_failure(&status).filter(|_| late) {
                    return Err(CommandError::failed(format!("the command was accepted, but {alarm}")));
                }
            }
            if late && !std::mem::replace(&mut told, true) {
                line.clear();
                let state = evacuation.describe().unwrap_or_else(|| last.clone());
                eprintln!("{state}. The command waits. Ctrl-C ends the command, and not the action");
            }
            wait::pause(if migrates { MIGRATION_POLL_INTERVAL } else { POLL_INTERVAL });
        }
        let minutes = EFFECT_TIMEOUT.as_secs() / 60;
        Err(CommandError::failed(format!(
            "the command was accepted, but after {minutes} min it has not taken effect: {last}. The command remains valid. To see the cause, run `palisade status`"
        )))
    }
}

/// Whether a host is starting or stopping the workload of an order. The workload's own time limits apply to that.
fn is_in_transition(effect: &OrderEffect<'_>) -> bool {
    let socket = Path::new(AGENT_SOCKET);
    agent_socket::status(socket).is_ok_and(|status| {
        effect.is_in_transition(&status, |host| agent_socket::status_of_host(socket, host).ok())
    })
}

/// One line that a terminal rewrites. A log gets the count now and then.
struct ProgressLine {
    is_shown: bool,
    /// The last count in the log, and its time.
    logged: (String, Instant),
}

impl ProgressLine {
    fn new() -> Self {
        Self { is_shown: false, logged: (String::new(), Instant::now()) }
    }

    fn show(&mut self, count: Option<String>, bars: Vec<String>) {
        if let Some((columns, _)) = terminal::size() {
            let words: Vec<String> = count.into_iter().chain(bars).collect();
            self.clear();
            self.is_shown = !words.is_empty();
            print(&terminal::truncate(&words.join("  "), columns));
        } else if let Some(count) =
            count.filter(|count| *count != self.logged.0 && self.logged.1.elapsed() >= SILENT)
        {
            eprintln!("{count}");
            self.logged = (count, Instant::now());
        }
    }

    fn clear(&mut self) {
        if std::mem::take(&mut self.is_shown) {
            print("\r\x1b[K");
        }
    }
}

/// An error begins on an empty line.
impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// A line for each emptied host that still runs unprotected guests. The operator was warned before the order, so a failed reading adds nothing.
fn left_behind(effect: &OrderEffect<'_>, status: &Status) -> String {
    let note = |host| {
        agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok()?.unprotected_on(host).warning(None)
    };
    evacuation::evacuated_hosts(effect, status)
        .into_iter()
        .filter_map(note)
        .map(|note| format!("note: {note}\n"))
        .collect()
}

/// Names the workloads that were killed for an order that was sent at `sent`. Without an agent, only the audit log has them.
pub(crate) fn warn_of_kills(effect: &OrderEffect<'_>, sent: Instant) {
    let socket = Path::new(AGENT_SOCKET);
    let Ok(status) = agent_socket::status(socket) else { return };
    for kill in
        effect.kill_warnings(&status, sent.elapsed(), |host| agent_socket::status_of_host(socket, host).ok())
    {
        eprintln!("warning: {kill}");
    }
}

/// A bar for each live migration that the order has begun.
fn bars(effect: &OrderEffect<'_>, status: &Status) -> Vec<String> {
    let bar = |(name, migration): (&str, &MigrationStatus)| {
        let (step, total_bytes) =
            (format!("{name} migrates to {}", migration.target_host), migration.total_bytes);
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

/// `None`: an agent that leaves the cluster starts anew, and does not answer meanwhile.
fn poll(effect: &OrderEffect<'_>, late: bool) -> Option<Status> {
    let socket = Path::new(AGENT_SOCKET);
    let status = effect.read_status(socket).ok()?;
    // The coordinator raises the alarm about a workload that no host can run.
    let has_own_host = matches!(
        effect,
        OrderEffect::SiteCanTakeOver { .. } | OrderEffect::Unmanaged(_) | OrderEffect::Managed(_)
    ) || effect.migration_source(&status).is_some()
        || effect.fence_order().is_some_and(|order| order.is_handled_by(&status));
    let coordinator =
        status.coordinator.as_deref().filter(|name| late && !has_own_host && *name != status.host);
    coordinator.and_then(|name| agent_socket::status_of_host(socket, name).ok()).or(Some(status))
}

/// The effect of a move that is about to be ordered.
pub(crate) fn move_effect<'a>(workload: &'a str, to: Option<&'a str>) -> OrderEffect<'a> {
    OrderEffect::for_move(workload, to, agent_socket::status(Path::new(AGENT_SOCKET)).ok().as_ref())
}

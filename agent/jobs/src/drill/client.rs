//! The simulated clients that query the workloads during a drill.
//!
//! Each client repeats one [`ClientCheck`], and records its attempts. Clients run in threads of this process,
//! or on the machine named by the `clients_on` setting.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use palisade_client::status::CheckState;
use palisade_os::program::{TimeLimit, command_from_argv, output};
use palisade_os::sync::lock;
use palisade_os::time::duration_ms;
use palisade_os::wait;

use super::attempts::ClientAttempts;
use super::client_check::ClientCheck;
use super::ingress::ClientIngress;
use super::network;
use super::remote::RemoteClients;
use crate::agent;

/// An attempt fails if it has no answer within this time. After a full second, the kernel would retransmit
/// the SYN, which would hide the outage.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);
/// The pause between two attempts of a client that runs a program or queries an agent.
const PAUSE_BETWEEN_ATTEMPTS: Duration = Duration::from_millis(50);
/// The limit is short, because a program that is slow to fail would hide the moment at which the service came
/// back.
const PROGRAM_TIME_LIMIT: TimeLimit = TimeLimit::After(Duration::from_secs(5));

/// The attempts of all clients, in the order of their checks.
pub(super) type SharedAttempts = Mutex<Vec<ClientAttempts>>;

/// An attempt that has just ended.
pub(super) struct FinishedAttempt {
    pub(super) client_index: usize,
    pub(super) started_at: Instant,
    pub(super) is_answered: bool,
    pub(super) entry_interface: Option<String>,
}

/// The running clients of a drill. Dropping this stops them.
pub(super) struct DrillClients {
    attempts: Arc<SharedAttempts>,
    remote: Option<RemoteClients>,
    /// Why clients cannot use the [`ClientIngress`] to reach an address on this host.
    pub(super) no_ingress_reason: Option<String>,
}

impl DrillClients {
    /// Starts one client for each check. If there is a `machine`, all clients that do not need an agent run
    /// on it.
    pub(super) fn start(checks: &[ClientCheck], machine: Option<&str>) -> Self {
        let attempts = Arc::new(Mutex::new(vec![ClientAttempts::default(); checks.len()]));
        let (remote_checks, local_checks): (BTreeMap<_, _>, _) = (0..)
            .zip(checks.iter().cloned())
            .partition(|(_, check)| machine.is_some() && !matches!(check, ClientCheck::WorkloadChecks(_)));
        let remote =
            machine.map(|machine| RemoteClients::start(machine, &remote_checks, Arc::downgrade(&attempts)));

        let local_addresses = local_checks.values().flat_map(ClientCheck::addresses).collect();
        let (ingress, no_ingress_reason) = match ClientIngress::open(local_addresses) {
            Ok(ingress) => (ingress, None),
            Err(reason) => (None, Some(reason)),
        };
        spawn_clients(local_checks, ingress, &attempts);
        Self { attempts, remote, no_ingress_reason }
    }

    /// Applies `inspect` to the attempts of each client, in order.
    pub(super) fn map_attempts<T>(&self, inspect: impl Fn(&ClientAttempts) -> T) -> Vec<T> {
        lock(&self.attempts).iter().map(inspect).collect()
    }

    /// Forgets the attempts so far.
    pub(super) fn reset_attempts(&self) {
        lock(&self.attempts).fill(ClientAttempts::default());
    }

    /// Returns why the reports of the remote clients are missing or late, if they are.
    pub(super) fn remote_problem(&self) -> Option<String> {
        self.remote.as_ref()?.problem()
    }
}

/// Starts the threads that run `checks`, which are keyed by client index. The threads end when `attempts` is
/// dropped.
pub(super) fn spawn_clients(
    checks: BTreeMap<usize, ClientCheck>,
    ingress: Option<ClientIngress>,
    attempts: &Arc<SharedAttempts>,
) {
    let recorder = AttemptRecorder { attempts: Arc::downgrade(attempts), started_at: Instant::now() };
    let mut services = BTreeMap::new();
    for (client_index, check) in checks {
        match check {
            ClientCheck::Network(service) => drop(services.insert(client_index, service)),
            ClientCheck::Program(argv) => recorder.spawn_sequential_client(client_index, move || {
                output(command_from_argv(&argv).stdin(Stdio::null()), PROGRAM_TIME_LIMIT)
                    .is_ok_and(|exit| exit.status.success())
            }),
            ClientCheck::WorkloadChecks(name) => recorder.spawn_sequential_client(client_index, move || {
                workload_passes_checks(&name).unwrap_or(false)
            }),
        }
    }
    std::thread::spawn(move || {
        network::run_clients(&services, ingress.as_ref(), |finished| recorder.record(finished))
    });
}

fn workload_passes_checks(name: &str) -> Option<bool> {
    let host_status = agent::status_at(agent::status().ok()?.workload_named(name)?.running_host()?).ok()?;
    Some(host_status.workload_named(name)?.check.as_ref()?.state == CheckState::Answers)
}

/// A client thread's handle to the shared attempts.
#[derive(Clone)]
struct AttemptRecorder {
    attempts: Weak<SharedAttempts>,
    started_at: Instant,
}

impl AttemptRecorder {
    /// Returns `false` if the clients have been stopped.
    fn record(&self, finished: Vec<FinishedAttempt>) -> bool {
        let Some(shared) = self.attempts.upgrade() else { return false };
        let now_ms = duration_ms(self.started_at.elapsed());
        let mut clients = lock(&shared);
        for attempt in finished {
            let Some(client) = clients.get_mut(attempt.client_index) else { continue };
            let start_ms = duration_ms(attempt.started_at - self.started_at);
            if attempt.is_answered {
                client.start_and_answer_ms.push((start_ms, Some(now_ms)));
                client.entry_interface = attempt.entry_interface;
            } else {
                client.start_and_answer_ms.push((start_ms, None));
            }
        }
        true
    }

    /// Starts a client that makes one blocking attempt after another.
    ///
    /// Such a client may wait through an outage instead of failing. So an answer that takes longer than both
    /// [`ATTEMPT_TIMEOUT`] and twice the duration of the first attempt is recorded as a failed attempt
    /// followed by a successful one.
    fn spawn_sequential_client(&self, client_index: usize, try_once: impl Fn() -> bool + Send + 'static) {
        let recorder = self.clone();
        let attempt = move |started_at, is_answered| FinishedAttempt {
            client_index,
            started_at,
            is_answered,
            entry_interface: None,
        };
        std::thread::spawn(move || {
            let mut first_duration = None;
            loop {
                let started_at = Instant::now();
                let is_answered = try_once();
                let usual_duration = *first_duration.get_or_insert(started_at.elapsed());
                let is_late_answer =
                    is_answered && started_at.elapsed() > ATTEMPT_TIMEOUT.max(usual_duration * 2);
                let finished = if is_late_answer {
                    vec![attempt(started_at, false), attempt(Instant::now(), true)]
                } else {
                    vec![attempt(started_at, is_answered)]
                };
                if !recorder.record(finished) {
                    return;
                }
                wait::pause(PAUSE_BETWEEN_ATTEMPTS);
            }
        });
    }
}

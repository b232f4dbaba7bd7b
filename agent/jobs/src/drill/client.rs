//! The clients of a drill, one for each question. They run in threads of this process, or on the machine of `clients_on`.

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

/// An attempt without an answer by then has failed. After a second, the kernel would repeat its first packet, and hide the outage.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);
/// The rest between two runs of a program, and between two questions to an agent.
const REST: Duration = Duration::from_millis(50);
/// A program that has failed late hides the moment at which the service has returned.
const PROGRAM: TimeLimit = TimeLimit::After(Duration::from_secs(5));

/// The attempts of all clients, in the order of their questions.
pub(super) type SharedAttempts = Mutex<Vec<ClientAttempts>>;

/// An attempt that has just ended.
pub(super) struct FinishedAttempt {
    /// The place of its client.
    pub(super) client_index: usize,
    pub(super) started_at: Instant,
    pub(super) is_answered: bool,
    pub(super) entry_interface: Option<String>,
}

/// The clients end when this is dropped.
pub(super) struct DrillClients {
    all: Arc<SharedAttempts>,
    remote: Option<RemoteClients>,
    /// Why a client that asks an address of this host does not enter by its interface.
    pub(super) no_ingress_reason: Option<String>,
}

impl DrillClients {
    /// `machine` is that of `clients_on`.
    pub(super) fn start(questions: &[ClientCheck], machine: Option<&str>) -> Self {
        let all = Arc::new(Mutex::new(vec![ClientAttempts::default(); questions.len()]));
        let (far, near): (BTreeMap<_, _>, _) =
            (0..).zip(questions.iter().cloned()).partition(|(_, question)| {
                machine.is_some() && !matches!(question, ClientCheck::WorkloadChecks(_))
            });
        let remote = machine.map(|machine| RemoteClients::start(machine, &far, Arc::downgrade(&all)));
        let (entrance, no_entrance) =
            match ClientIngress::open(near.values().flat_map(ClientCheck::addresses).collect()) {
                Ok(entrance) => (entrance, None),
                Err(why) => (None, Some(why)),
            };
        spawn_clients(near, entrance, &all);
        Self { all, remote, no_ingress_reason: no_entrance }
    }

    /// Looks at the attempts of each client, in their order.
    pub(super) fn map_attempts<T>(&self, look: impl Fn(&ClientAttempts) -> T) -> Vec<T> {
        lock(&self.all).iter().map(look).collect()
    }

    /// Forgets the attempts so far.
    pub(super) fn reset_attempts(&self) {
        lock(&self.all).fill(ClientAttempts::default());
    }

    /// Why the attempts of the other machine are missing or late.
    pub(super) fn remote_problem(&self) -> Option<String> {
        self.remote.as_ref()?.problem()
    }
}

/// Starts the threads that ask these questions. They end with `all`.
pub(super) fn spawn_clients(
    questions: BTreeMap<usize, ClientCheck>,
    entrance: Option<ClientIngress>,
    all: &Arc<SharedAttempts>,
) {
    let (notes, mut services) = (Notes { all: Arc::downgrade(all), begin: Instant::now() }, BTreeMap::new());
    for (of, question) in questions {
        match question {
            ClientCheck::Network(service) => drop(services.insert(of, service)),
            ClientCheck::Program(words) => notes.repeat(of, move || {
                output(command_from_argv(&words).stdin(Stdio::null()), PROGRAM)
                    .is_ok_and(|ended| ended.status.success())
            }),
            ClientCheck::WorkloadChecks(name) => {
                notes.repeat(of, move || passes_check(&name).unwrap_or(false))
            }
        }
    }
    std::thread::spawn(move || network::run_clients(&services, entrance.as_ref(), |ended| notes.add(ended)));
}

fn passes_check(name: &str) -> Option<bool> {
    let there = agent::status_at(agent::status().ok()?.workload_named(name)?.running_host()?).ok()?;
    Some(there.workload_named(name)?.check.as_ref()?.state == CheckState::Answers)
}

/// Where the threads leave their attempts.
#[derive(Clone)]
struct Notes {
    all: Weak<SharedAttempts>,
    begin: Instant,
}

impl Notes {
    /// False: the clients have ended.
    fn add(&self, ended: Vec<FinishedAttempt>) -> bool {
        let (Some(all), now_ms) = (self.all.upgrade(), duration_ms(self.begin.elapsed())) else {
            return false;
        };
        let mut all = lock(&all);
        for FinishedAttempt {
            client_index: of,
            started_at: began,
            is_answered,
            entry_interface: entered_by,
        } in ended
        {
            let Some(attempts) = all.get_mut(of) else { continue };
            attempts
                .start_and_answer_ms
                .push((duration_ms(began - self.begin), is_answered.then_some(now_ms)));
            if is_answered {
                attempts.entry_interface = entered_by;
            }
        }
        true
    }

    /// One attempt after the other. One that waits for longer than twice the usual time, and than [`ATTEMPT_TIMEOUT`], has had an outage.
    fn repeat(&self, of: usize, answers: impl Fn() -> bool + Send + 'static) {
        let notes = self.clone();
        std::thread::spawn(move || {
            let mut usual = None;
            loop {
                let (began, is_answered) = (Instant::now(), answers());
                let usual = *usual.get_or_insert(began.elapsed());
                let has_waited = is_answered && began.elapsed() > ATTEMPT_TIMEOUT.max(usual * 2);
                let ended = |began, is_answered| FinishedAttempt {
                    client_index: of,
                    started_at: began,
                    is_answered,
                    entry_interface: None,
                };
                let late = has_waited.then(|| ended(Instant::now(), true));
                if !notes.add([ended(began, is_answered && !has_waited)].into_iter().chain(late).collect()) {
                    return;
                }
                wait::pause(REST);
            }
        });
    }
}

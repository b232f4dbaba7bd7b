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

use super::attempts::Attempts;
use super::entrance::Entrance;
use super::network;
use super::question::Question;
use super::remote::Remote;
use crate::agent;

/// An attempt without an answer by then has failed. After a second, the kernel would repeat its first packet, and hide the outage.
pub(super) const PATIENCE: Duration = Duration::from_millis(900);
/// The rest between two runs of a program, and between two questions to an agent.
const REST: Duration = Duration::from_millis(50);
/// A program that has failed late hides the moment at which the service has returned.
const PROGRAM: TimeLimit = TimeLimit::After(Duration::from_secs(5));

/// The attempts of all clients, in the order of their questions.
pub(super) type Shared = Mutex<Vec<Attempts>>;

/// An attempt that has just ended.
pub(super) struct Ended {
    /// The place of its client.
    pub(super) of: usize,
    pub(super) began: Instant,
    pub(super) is_answered: bool,
    pub(super) entered_by: Option<String>,
}

/// The clients end when this is dropped.
pub(super) struct Clients {
    all: Arc<Shared>,
    remote: Option<Remote>,
    /// Why a client that asks an address of this host does not enter by its interface.
    pub(super) no_entrance: Option<String>,
}

impl Clients {
    /// `machine` is that of `clients_on`.
    pub(super) fn start(questions: &[Question], machine: Option<&str>) -> Self {
        let all = Arc::new(Mutex::new(vec![Attempts::default(); questions.len()]));
        let (far, near): (BTreeMap<_, _>, _) = (0..)
            .zip(questions.iter().cloned())
            .partition(|(_, question)| machine.is_some() && !matches!(question, Question::Check(_)));
        let remote = machine.map(|machine| Remote::start(machine, &far, Arc::downgrade(&all)));
        let (entrance, no_entrance) =
            match Entrance::open(near.values().flat_map(Question::addresses).collect()) {
                Ok(entrance) => (entrance, None),
                Err(why) => (None, Some(why)),
            };
        begin(near, entrance, &all);
        Self { all, remote, no_entrance }
    }

    /// Looks at the attempts of each client, in their order.
    pub(super) fn each<T>(&self, look: impl Fn(&Attempts) -> T) -> Vec<T> {
        lock(&self.all).iter().map(look).collect()
    }

    /// Forgets the attempts so far.
    pub(super) fn begin_anew(&self) {
        lock(&self.all).fill(Attempts::default());
    }

    /// Why the attempts of the other machine are missing or late.
    pub(super) fn trouble(&self) -> Option<String> {
        self.remote.as_ref()?.trouble()
    }
}

/// Starts the threads that ask these questions. They end with `all`.
pub(super) fn begin(questions: BTreeMap<usize, Question>, entrance: Option<Entrance>, all: &Arc<Shared>) {
    let (notes, mut services) = (Notes { all: Arc::downgrade(all), begin: Instant::now() }, BTreeMap::new());
    for (of, question) in questions {
        match question {
            Question::Network(service) => drop(services.insert(of, service)),
            Question::Program(words) => notes.repeat(of, move || {
                output(command_from_argv(&words).stdin(Stdio::null()), PROGRAM)
                    .is_ok_and(|ended| ended.status.success())
            }),
            Question::Check(name) => notes.repeat(of, move || passes_check(&name).unwrap_or(false)),
        }
    }
    std::thread::spawn(move || network::ask(&services, entrance.as_ref(), |ended| notes.add(ended)));
}

fn passes_check(name: &str) -> Option<bool> {
    let there = agent::status_at(agent::status().ok()?.workload_named(name)?.running_host()?).ok()?;
    Some(there.workload_named(name)?.check.as_ref()?.state == CheckState::Answers)
}

/// Where the threads leave their attempts.
#[derive(Clone)]
struct Notes {
    all: Weak<Shared>,
    begin: Instant,
}

impl Notes {
    /// False: the clients have ended.
    fn add(&self, ended: Vec<Ended>) -> bool {
        let (Some(all), now_ms) = (self.all.upgrade(), duration_ms(self.begin.elapsed())) else {
            return false;
        };
        let mut all = lock(&all);
        for Ended { of, began, is_answered, entered_by } in ended {
            let Some(attempts) = all.get_mut(of) else { continue };
            attempts.ended.push((duration_ms(began - self.begin), is_answered.then_some(now_ms)));
            if is_answered {
                attempts.entered_by = entered_by;
            }
        }
        true
    }

    /// One attempt after the other. One that waits for longer than twice the usual time, and than [`PATIENCE`], has had an outage.
    fn repeat(&self, of: usize, answers: impl Fn() -> bool + Send + 'static) {
        let notes = self.clone();
        std::thread::spawn(move || {
            let mut usual = None;
            loop {
                let (began, is_answered) = (Instant::now(), answers());
                let usual = *usual.get_or_insert(began.elapsed());
                let has_waited = is_answered && began.elapsed() > PATIENCE.max(usual * 2);
                let ended = |began, is_answered| Ended { of, began, is_answered, entered_by: None };
                let late = has_waited.then(|| ended(Instant::now(), true));
                if !notes.add([ended(began, is_answered && !has_waited)].into_iter().chain(late).collect()) {
                    return;
                }
                wait::pause(REST);
            }
        });
    }
}

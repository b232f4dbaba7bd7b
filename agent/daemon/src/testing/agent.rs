//! An agent without an engine, which answers on a socket.

use std::path::PathBuf;
use std::sync::Arc;

use palisade_client::Outcome;
use palisade_core::config::Verb;
use palisade_core::config::job::{Cause, JobStatus, Progress, Proof};
use palisade_core::status::{
    AddressStatus, CheckStatus, CopiesStatus, CopyStatus, HostStatus, JournalStatus, Status, WitnessStatus,
    WorkloadStatus,
};
use tokio::sync::mpsc;

use super::TempDir;
use crate::api::{ApiRequest, REQUESTS, Shared, bind, serve};
use crate::order::Wanted;

/// The state that it tells.
pub fn status() -> Status {
    Status {
        cluster: "edge-a".into(),
        host: "a".into(),
        incarnation: "0/0123456789abcdef".into(),
        admitted: true,
        quorate: true,
        coordinator: Some("a".into()),
        view: vec!["a".into(), "c".into()],
        electorate: vec!["a".into(), "b".into(), "c".into()],
        dead: vec!["b".into()],
        hosts: ["a", "b", "c"]
            .into_iter()
            .zip(0..)
            .map(|(name, id)| HostStatus {
                name: name.into(),
                id,
                state: if name == "b" { "dead" } else { "member" }.into(),
                heard_ms: Some(1_234),
                same_configuration: (name != "b").then_some(true),
                ..HostStatus::default()
            })
            .collect(),
        workloads: vec![WorkloadStatus {
            name: "db".into(),
            id: 1,
            desired: "running".into(),
            on: vec!["a".into()],
            can_run_on: Some(vec!["c".into()]),
            here: "running".into(),
            addresses: vec![AddressStatus {
                site: None,
                ip: [10, 0, 0, 50].into(),
                held_ms: Some(310_000),
                announced_ms: Some(4_200),
            }],
            check: Some(CheckStatus { state: "answers".into(), why: None }),
            copies: Some(CopiesStatus {
                hosts: vec![
                    CopyStatus {
                        host: "a".into(),
                        state: "primary".into(),
                        complete: true,
                        answered: true,
                        does: Some("is the primary".into()),
                        ..CopyStatus::default()
                    },
                    CopyStatus {
                        host: "c".into(),
                        state: "standby".into(),
                        incomplete_for_ms: Some(12_000),
                        behind_bytes: Some(3 << 20),
                        ..CopyStatus::default()
                    },
                ],
                single_for_ms: Some(12_000),
                waits: None,
                last_primary: Some("a".into()),
                synchronous_strict: false,
            }),
            ..WorkloadStatus::default()
        }],
        witness: WitnessStatus { configured: true, proven_ms: Some(350), granting: true, awaited_ms: None },
        journal: JournalStatus { ok: true, error: None },
        jobs: vec![
            JobStatus {
                name: "backup-db".into(),
                every_ms: 3_600_000,
                progress: Some(Progress {
                    step: "saving".into(),
                    done_bytes: 3 << 20,
                    total_bytes: 5 << 20,
                    unchanged_ms: Some(400),
                }),
                succeeded_ms: Some(3_610_000),
                warning: Some(
                    "old backups were not deleted: the repository is locked by process 812 on c".into(),
                ),
                cause: Some(Cause::Locked),
                ..JobStatus::default()
            },
            JobStatus {
                name: "prove-db".into(),
                every_ms: 604_800_000,
                succeeded_ms: Some(86_400_000),
                proof: Some(Proof {
                    time_ms: 1_795_913_600_000,
                    snapshot: "4f2a9c1e".into(),
                    loss_ms: 1_250_000,
                    recovery_ms: 48_300,
                }),
                ..JobStatus::default()
            },
        ],
        ..Status::default()
    }
}

/// A run loop that answers each request in turn, and hands what was ordered to the test.
pub(crate) fn run_loop(mut requests: mpsc::Receiver<ApiRequest>) -> mpsc::UnboundedReceiver<String> {
    let (told, tells) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            match request {
                ApiRequest::Status { reply } => drop(reply.send(status())),
                ApiRequest::Prediction { reply, .. } => drop(reply.send(None)),
                ApiRequest::Record(event) => drop(told.send(event.to_string())),
                ApiRequest::FromAfar(order) => drop(order.reply),
                ApiRequest::Taker { reply, .. } => drop(reply.send(None)),
                ApiRequest::Losses { wanted, reply } => {
                    let last = wanted.verb == Verb::Drain && wanted.name == "c";
                    drop(reply.send(last.then(|| "db stays on c".to_owned()).into_iter().collect()));
                }
                ApiRequest::Reload { reply, .. } => {
                    let message = "still using the previous configuration: lease".to_owned();
                    drop(reply.send(Outcome::refused(message)));
                }
                ApiRequest::Order(order) => {
                    let Wanted { verb, name, length_ms, reason, .. } = order.wanted;
                    drop(
                        told.send(format!(
                            "{verb:?} {name} for {length_ms} because {reason} by {}",
                            order.by
                        )),
                    );
                    let accepted = |message: &str| Outcome::Accepted { message: message.to_owned() };
                    let known = |known: &str| Outcome::UnknownHost {
                        name: name.clone(),
                        known: vec![known.to_owned()],
                    };
                    let outcome = match (verb, name.as_str()) {
                        // A stopping agent drops it unanswered.
                        (Verb::Confirm | Verb::Unfence, _) => continue,
                        (_, "c") => Outcome::refused("c is healthy"),
                        (Verb::Fence, "b") => accepted("fencing b"),
                        (Verb::Stop | Verb::Start, "db") | (Verb::Disarm | Verb::Arm, "") | (_, "b") => {
                            accepted("done")
                        }
                        (Verb::Stop | Verb::Start, _) => known("db"),
                        _ => Outcome::UnknownHost {
                            name: name.clone(),
                            known: vec!["a".to_owned(), "b".to_owned()],
                        },
                    };
                    drop(order.reply.send(outcome));
                }
            }
        }
    });
    tells
}

/// An agent at a socket in `dir`, for as long as the test's process lives.
pub fn agent(dir: &TempDir) -> PathBuf {
    let path = dir.path().join("agent.sock");
    let (bound, wait) = std::sync::mpsc::channel();
    let (socket, journal) = (path.clone(), dir.path().to_owned());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (requests, receiver) = mpsc::channel(REQUESTS);
            let _told = run_loop(receiver);
            let listener = bind(&socket).unwrap();
            bound.send(()).unwrap();
            serve(listener, Arc::new(Shared::new(Default::default(), Default::default(), requests, journal)))
                .await;
        });
    });
    wait.recv().expect("the agent of the test did not start");
    path
}

/// Runs `f` as a user who may read and not order.
pub fn as_somebody<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> T {
    let thread = std::thread::spawn(move || {
        const KEPT: nix::libc::c_long = -1;
        // SAFETY: the system call itself, and not libc's function, changes this thread alone, which ends with `f`.
        let changed = unsafe { nix::libc::syscall(nix::libc::SYS_setresuid, KEPT, 65_534_i64, KEPT) };
        assert_eq!(changed, 0, "this test needs root");
        f()
    });
    thread.join().unwrap()
}

//! The connection to `palisade keep-guests`. That program reads and writes the shared storage for guests, so it may hang without harm to the
//! agent. It runs for as long as this host may run a guest, and ends with the agent.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_client::guests::{
    GuestKeeperCommand, GuestKeeperMessage, GuestSpec, GuestStartMethod, GuestStateKeys, GuestStep, guests_of,
};
use palisade_config::Cluster;
use palisade_core::guest::GuestReading;
use palisade_os::secret::load_key;
use palisade_os::sync::lock;
use palisade_os::time::duration_ms;
use palisade_proto::{HostId, MAX_WORKLOADS};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::sync::{mpsc, oneshot, watch};

use crate::workload::driver::{ProcessTracking, SharedDriverState, check_job_result};
use crate::workload::process;
use crate::workload::replication::cli_program;

const UNIT: &str = "palisade-guests.service";
const START: Duration = Duration::from_secs(20);
/// SAFE-12: the longest line of the program. A definition has at most 1 MiB.
const LINE_MAX: u64 = 2 << 20;
const RESTART_DELAY: Duration = Duration::from_secs(1);

type Answer = Result<Option<GuestStartMethod>, String>;

/// A step that waits for the program.
pub(super) struct Question {
    pub(super) domain: String,
    pub(super) step: GuestStep,
    within: Duration,
    pub(super) reply: oneshot::Sender<Answer>,
}

/// The name of this host, its guests, and the keys for their states.
type Configured = (String, Vec<GuestSpec>, GuestStateKeys);

pub(in crate::workload) struct GuestKeeperClient {
    configured: watch::Sender<Configured>,
    questions: mpsc::Sender<Question>,
    /// The `replication_address` of each host that has one.
    pub(super) replication_addresses: Mutex<BTreeMap<String, IpAddr>>,
    /// Until the program is first needed.
    pub(super) request_receiver: Mutex<Option<mpsc::Receiver<Question>>>,
}

impl Default for GuestKeeperClient {
    fn default() -> Self {
        let (questions, unanswered) = mpsc::channel(MAX_WORKLOADS);
        Self {
            configured: watch::Sender::default(),
            questions,
            replication_addresses: Mutex::default(),
            request_receiver: Mutex::new(Some(unanswered)),
        }
    }
}

impl GuestKeeperClient {
    /// Tells the program the guests of this host, and returns them. Its other messages than answers go to `news`.
    pub(in crate::workload) fn configure(
        &self,
        cluster: &Cluster,
        me: HostId,
        host: &Arc<SharedDriverState>,
        news: &mpsc::Sender<GuestKeeperMessage>,
    ) -> Vec<GuestSpec> {
        let guests = guests_of(cluster, me);
        let addresses =
            cluster.hosts.iter().filter_map(|host| Some((host.name.clone(), host.replication_address?)));
        *lock(&self.replication_addresses) = addresses.collect();
        let keys = match guests.is_empty() {
            true => GuestStateKeys::default(),
            false => {
                GuestStateKeys::derive(cluster, |secret| load_key(secret).map_err(|error| error.to_string()))
                    .unwrap_or_else(|why| {
                        tracing::error!("the states of guests are sealed with the previous keys: {why}");
                        self.configured.borrow().2.clone()
                    })
            }
        };
        self.configured.send_replace((
            cluster.host(me).map(|host| host.name.clone()).unwrap_or_default(),
            guests.clone(),
            keys,
        ));
        let mut unanswered = lock(&self.request_receiver);
        if let Some(questions) = unanswered.take_if(|_| !guests.is_empty()) {
            tokio::spawn(keep_running(host.clone(), self.configured.subscribe(), questions, news.clone()));
        }
        guests
    }

    pub(super) async fn run_step(&self, domain: &str, step: GuestStep, within: Duration) -> Answer {
        // A person may have migrated the guest to a host that is not one of its `hosts`. That host keeps no state of it.
        if step != GuestStep::PrepareStart
            && self.configured.borrow().1.iter().all(|guest| guest.domain != domain)
        {
            return Ok(None);
        }
        let (answer, answered) = oneshot::channel();
        let asked = async {
            self.questions
                .send(Question { domain: domain.to_owned(), step, within, reply: answer })
                .await
                .ok()?;
            answered.await.ok()
        };
        match tokio::time::timeout(within, asked).await {
            Ok(Some(answer)) => answer,
            Ok(None) => {
                Err("`palisade keep-guests` has ended. `journalctl -u palisade-guests` may show why"
                    .to_owned())
            }
            Err(_) => Err(format!(
                "the saved state of {domain} was not read or written within {} ms. Check its storage, and libvirt",
                within.as_millis()
            )),
        }
    }
}

async fn keep_running(
    host: Arc<SharedDriverState>,
    mut configured: watch::Receiver<Configured>,
    mut questions: mpsc::Receiver<Question>,
    news: mpsc::Sender<GuestKeeperMessage>,
) {
    while configured.wait_for(|(_, guests, _)| !guests.is_empty()).await.is_ok() {
        let Err(why) = converse(&host, &mut configured, &mut questions, &news).await else { continue };
        tracing::warn!("`palisade keep-guests` starts again: {why}");
        let guests = configured.borrow().1.clone();
        for GuestSpec { domain, .. } in guests {
            let why = Some(format!("`palisade keep-guests` does not run: {why}"));
            drop(
                news.send(GuestKeeperMessage::NewReading(
                    domain,
                    Box::new(GuestReading {
                        start_obstacle: why.clone(),
                        not_saved_reason: why,
                        ..GuestReading::default()
                    }),
                ))
                .await,
            );
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// Under systemd, the program gets a unit of its own, because the agent's unit cannot open the volume of DRBD with a guest's state.
async fn start(host: &SharedDriverState) -> Result<(UnixStream, Option<Child>), String> {
    let pair = || {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        Ok((UnixStream::from_std(ours)?, OwnedFd::from(theirs)))
    };
    let (ours, theirs) = pair().map_err(|error: std::io::Error| error.to_string())?;
    let argv = [cli_program(), "keep-guests".to_owned()];
    if !matches!(host.process_tracking, ProcessTracking::SystemdUnits) {
        let child =
            process::spawn_companion(&argv[0], &argv[1], theirs).map_err(|error| error.to_string())?;
        return Ok((ours, Some(child)));
    }
    let work = async {
        let systemd = host.systemd().await?;
        match systemd.run_companion_program(UNIT, &argv, theirs.as_fd()).await {
            // A process that hangs on a storage keeps the name.
            Err(error) if error.is_unit_exists_error() => {
                systemd.run_companion_program(&format!("second-{UNIT}"), &argv, theirs.as_fd()).await
            }
            other => other,
        }
    };
    check_job_result("start", UNIT, &host.run_on_bus(START, work).await?).map(|()| (ours, None))
}

/// Runs the program until it fails, or until this host has no guests.
async fn converse(
    host: &SharedDriverState,
    configured: &mut watch::Receiver<Configured>,
    questions: &mut mpsc::Receiver<Question>,
    news: &mpsc::Sender<GuestKeeperMessage>,
) -> Result<(), String> {
    let (mut stream, _child) = start(host).await?;
    let (output, mut input) = stream.split();
    let (mut output, mut line) = (BufReader::new(output).take(LINE_MAX), Vec::new());
    let (mut waiting, mut number) = (BTreeMap::<u64, oneshot::Sender<Answer>>::new(), 0);
    configured.mark_changed();
    loop {
        let message = tokio::select! {
            biased;
            changed = configured.changed() => {
                let (host, guests, keys) = configured.borrow_and_update().clone();
                if changed.is_err() || guests.is_empty() {
                    return Ok(());
                }
                GuestKeeperCommand::Configure { host, guests, keys }
            }
            read = output.read_until(b'\n', &mut line) => {
                if read.is_err() || line.last() != Some(&b'\n') {
                    return Err("it has ended".to_owned());
                }
                match serde_json::from_slice(&std::mem::take(&mut line)).map_err(|error| error.to_string())? {
                    GuestKeeperMessage::StepResult(number, result) => drop(waiting.remove(&number).map(|answer| answer.send(result))),
                    other @ (GuestKeeperMessage::NewReading(..) | GuestKeeperMessage::StateChanged(_) | GuestKeeperMessage::MemoryForGuests(_)) => drop(news.send(other).await),
                }
                output.set_limit(LINE_MAX);
                continue;
            }
            Some(Question { domain, step, within, reply: answer }) = questions.recv() => {
                waiting.retain(|_, answer| !answer.is_closed());
                if answer.is_closed() {
                    continue;
                }
                number += 1;
                waiting.insert(number, answer);
                GuestKeeperCommand::RunStep { request_number: number, domain, step, timeout_ms: duration_ms(within) }
            }
        };
        let mut text = serde_json::to_vec(&message).map_err(|error| error.to_string())?;
        text.push(b'\n');
        input.write_all(&text).await.map_err(|error| error.to_string())?;
    }
}

//! Starts the *keeper* process (`palisade keep-guests`) and exchanges messages with it.
//!
//! The keeper reads and writes the state of *guests* (virtual machines) on shared storage. It is a separate
//! process so that hung storage cannot block the agent. It runs as long as this host is allowed to run any
//! guest, is restarted if it fails, and exits with the agent. Each message is one line of JSON on a Unix
//! socket.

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
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// SAFE-12: the longest line that is accepted from the keeper, which bounds the agent's memory. A guest's
/// definition has at most 1 MiB.
const LINE_BYTES_MAX: u64 = 2 << 20;
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The result of a *step*, which is an operation that the keeper performs for a guest, such as saving its
/// state. Only `PrepareStart` returns a start method.
type StepOutcome = Result<Option<GuestStartMethod>, String>;

/// A request for the keeper to perform one step for a guest.
pub(super) struct StepRequest {
    pub(super) domain: String,
    pub(super) step: GuestStep,
    timeout: Duration,
    pub(super) reply: oneshot::Sender<StepOutcome>,
}

/// The configuration that is sent to the keeper.
#[derive(Clone, Default)]
struct KeeperConfig {
    host_name: String,
    guests: Vec<GuestSpec>,
    /// The keys that protect the saved states of the guests.
    keys: GuestStateKeys,
}

pub(in crate::workload) struct GuestKeeperClient {
    config: watch::Sender<KeeperConfig>,
    requests: mpsc::Sender<StepRequest>,
    /// The `replication_address` of each host that has one.
    pub(super) replication_addresses: Mutex<BTreeMap<String, IpAddr>>,
    /// The receiving end of `requests`. It stays here until the keeper is first started.
    pub(super) request_receiver: Mutex<Option<mpsc::Receiver<StepRequest>>>,
}

impl Default for GuestKeeperClient {
    fn default() -> Self {
        let (requests, request_receiver) = mpsc::channel(MAX_WORKLOADS);
        Self {
            config: watch::Sender::default(),
            requests,
            replication_addresses: Mutex::default(),
            request_receiver: Mutex::new(Some(request_receiver)),
        }
    }
}

impl GuestKeeperClient {
    /// Sends this host's guests to the keeper, starting it if necessary, and returns them. Messages from the
    /// keeper that do not answer a request go to `notifications`.
    pub(in crate::workload) fn configure(
        &self,
        cluster: &Cluster,
        me: HostId,
        shared: &Arc<SharedDriverState>,
        notifications: &mpsc::Sender<GuestKeeperMessage>,
    ) -> Vec<GuestSpec> {
        let guests = guests_of(cluster, me);
        let addresses =
            cluster.hosts.iter().filter_map(|host| Some((host.name.clone(), host.replication_address?)));
        *lock(&self.replication_addresses) = addresses.collect();
        let keys = if guests.is_empty() { GuestStateKeys::default() } else { self.derive_keys(cluster) };
        let host_name = cluster.host(me).map(|host| host.name.clone()).unwrap_or_default();
        self.config.send_replace(KeeperConfig { host_name, guests: guests.clone(), keys });
        let mut request_receiver = lock(&self.request_receiver);
        if !guests.is_empty()
            && let Some(requests) = request_receiver.take()
        {
            tokio::spawn(keep_running(
                shared.clone(),
                self.config.subscribe(),
                requests,
                notifications.clone(),
            ));
        }
        guests
    }

    /// Derives the keys for the guests' states. Keeps the previous keys if a secret cannot be loaded.
    fn derive_keys(&self, cluster: &Cluster) -> GuestStateKeys {
        match GuestStateKeys::derive(cluster, |secret| load_key(secret).map_err(|error| error.to_string())) {
            Ok(keys) => keys,
            Err(reason) => {
                tracing::error!("VM state is still sealed with the previous keys: {reason}");
                self.config.borrow().keys.clone()
            }
        }
    }

    /// Asks the keeper to perform a step for a guest, and waits up to `timeout` for the result.
    pub(super) async fn run_step(&self, domain: &str, step: GuestStep, timeout: Duration) -> StepOutcome {
        // An administrator may have migrated the guest to a host that is not among its `hosts`. Such a host
        // keeps no state for it.
        if step != GuestStep::PrepareStart
            && self.config.borrow().guests.iter().all(|guest| guest.domain != domain)
        {
            return Ok(None);
        }
        let (reply, reply_receiver) = oneshot::channel();
        let round_trip = async {
            self.requests.send(StepRequest { domain: domain.to_owned(), step, timeout, reply }).await.ok()?;
            reply_receiver.await.ok()
        };
        match tokio::time::timeout(timeout, round_trip).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) => {
                Err("`palisade keep-guests` has exited. See `journalctl -u palisade-guests`".to_owned())
            }
            Err(_) => Err(format!(
                "the saved state of {domain} was not read or written within {} ms. Check its storage, and libvirt",
                timeout.as_millis()
            )),
        }
    }
}

/// Runs the keeper whenever this host has guests, and restarts it after a failure.
async fn keep_running(
    shared: Arc<SharedDriverState>,
    mut config: watch::Receiver<KeeperConfig>,
    mut requests: mpsc::Receiver<StepRequest>,
    notifications: mpsc::Sender<GuestKeeperMessage>,
) {
    while config.wait_for(|config| !config.guests.is_empty()).await.is_ok() {
        let Err(reason) = run_keeper(&shared, &mut config, &mut requests, &notifications).await else {
            continue;
        };
        tracing::warn!("restarting `palisade keep-guests`: {reason}");
        let guests = config.borrow().guests.clone();
        for GuestSpec { domain, .. } in guests {
            let problem = Some(format!("`palisade keep-guests` is not running: {reason}"));
            let reading = GuestReading {
                start_obstacle: problem.clone(),
                not_saved_reason: problem,
                ..GuestReading::default()
            };
            drop(notifications.send(GuestKeeperMessage::NewReading(domain, Box::new(reading))).await);
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// Starts the keeper. Under systemd it gets its own unit, because a process in the agent's sandbox cannot
/// open a DRBD volume that holds a guest's state.
async fn start_keeper(shared: &SharedDriverState) -> Result<(UnixStream, Option<Child>), String> {
    let socket_pair = || {
        let (agent_end, keeper_end) = std::os::unix::net::UnixStream::pair()?;
        agent_end.set_nonblocking(true)?;
        Ok((UnixStream::from_std(agent_end)?, OwnedFd::from(keeper_end)))
    };
    let (agent_end, keeper_end) = socket_pair().map_err(|error: std::io::Error| error.to_string())?;
    let argv = [cli_program(), "keep-guests".to_owned()];
    if !matches!(shared.process_tracking, ProcessTracking::SystemdUnits) {
        let child =
            process::spawn_companion(&argv[0], &argv[1], keeper_end).map_err(|error| error.to_string())?;
        return Ok((agent_end, Some(child)));
    }
    let work = async {
        let systemd = shared.systemd().await?;
        match systemd.run_companion_program(UNIT, &argv, keeper_end.as_fd()).await {
            // An earlier keeper that hangs on storage still occupies the unit name.
            Err(error) if error.is_unit_exists_error() => {
                systemd.run_companion_program(&format!("second-{UNIT}"), &argv, keeper_end.as_fd()).await
            }
            other => other,
        }
    };
    check_job_result("start", UNIT, &shared.run_on_bus(START_TIMEOUT, work).await?)
        .map(|()| (agent_end, None))
}

/// Starts the keeper and serves its connection until it fails, or until this host has no guests left.
async fn run_keeper(
    shared: &SharedDriverState,
    config: &mut watch::Receiver<KeeperConfig>,
    requests: &mut mpsc::Receiver<StepRequest>,
    notifications: &mpsc::Sender<GuestKeeperMessage>,
) -> Result<(), String> {
    let (mut stream, _child) = start_keeper(shared).await?;
    let (output, mut input) = stream.split();
    let mut output = BufReader::new(output).take(LINE_BYTES_MAX);
    let mut line = Vec::new();
    let mut pending_replies = BTreeMap::<u64, oneshot::Sender<StepOutcome>>::new();
    let mut request_number = 0;
    config.mark_changed();
    loop {
        let command = tokio::select! {
            biased;
            changed = config.changed() => {
                let KeeperConfig { host_name, guests, keys } = config.borrow_and_update().clone();
                if changed.is_err() || guests.is_empty() {
                    return Ok(());
                }
                GuestKeeperCommand::Configure { host: host_name, guests, keys }
            }
            read = output.read_until(b'\n', &mut line) => {
                if read.is_err() || line.last() != Some(&b'\n') {
                    return Err("it has ended".to_owned());
                }
                let message = serde_json::from_slice(&std::mem::take(&mut line));
                match message.map_err(|error| error.to_string())? {
                    GuestKeeperMessage::StepResult(number, outcome) => {
                        if let Some(reply) = pending_replies.remove(&number) {
                            // The caller may have timed out.
                            drop(reply.send(outcome));
                        }
                    }
                    notification @ (GuestKeeperMessage::NewReading(..)
                    | GuestKeeperMessage::StateChanged(_)
                    | GuestKeeperMessage::MemoryForGuests(_)) => drop(notifications.send(notification).await),
                }
                output.set_limit(LINE_BYTES_MAX);
                continue;
            }
            Some(StepRequest { domain, step, timeout, reply }) = requests.recv() => {
                pending_replies.retain(|_, reply| !reply.is_closed());
                if reply.is_closed() {
                    continue;
                }
                request_number += 1;
                pending_replies.insert(request_number, reply);
                GuestKeeperCommand::RunStep { request_number, domain, step, timeout_ms: duration_ms(timeout) }
            }
        };
        let mut text = serde_json::to_vec(&command).map_err(|error| error.to_string())?;
        text.push(b'\n');
        input.write_all(&text).await.map_err(|error| error.to_string())?;
    }
}

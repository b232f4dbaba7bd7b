//! Runs the checks of this host's parts (drives, fans, file systems and so on) when they are due.
//!
//! The checks run in a separate program, `palisade read-health`. A *round* is one run of that program: it
//! receives a request on a socket, sends back one line of JSON for each check, and exits, so it uses no
//! memory between rounds. Rounds may overlap, so a check that hangs blocks only its own process.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use palisade_client::health::{
    CheckResult, HostCheckRequest, MeasureKind, PartGroup, PartHealth, PartReading, STATE_FOLDER,
};
use palisade_config::{Cluster, HostCheckSettings, ProbeLevel};
use palisade_os::time::duration_ms;
use palisade_proto::{HostId, Time};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::SharedHealth;
use crate::bus::{SystemdJobResult, SystemdManager};
use crate::workload::{process, replication};

const COMMAND: &str = "read-health";
/// The name of the pseudo-check that reports whether the program can be started.
const ROUNDS_CHECK_NAME: &str = "rounds";
/// The delay before the first round, because an agent that has just started has more urgent work.
const FIRST_ROUND_DELAY: Duration = Duration::from_secs(2);
/// The time limit for starting the program, and for loading the stored findings.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// SAFE-12: the size limit for one line of the program's output.
const MAX_RESULT_BYTES: u64 = 1 << 20;
/// SAFE-12: the limit on concurrent rounds. A round keeps running while one of its checks hangs. Each check
/// and each file system can hold up at most one round.
const MAX_RUNNING_ROUNDS: usize = 160;

/// Starts a round whenever a check is due, until `clusters` closes.
pub(super) async fn run(
    mut clusters: watch::Receiver<Arc<Cluster>>,
    me: HostId,
    config_path: PathBuf,
    health: SharedHealth,
) {
    let findings = health.part_findings.clone();
    findings.begin_wait_for_event_log();
    drop(std::fs::create_dir(STATE_FOLDER));
    let loading = tokio::task::spawn_blocking(move || findings.load());
    sleep(FIRST_ROUND_DELAY).await;
    // Loading may hang on a faulty disk. The checks must run anyway, so that they can detect that fault.
    drop(timeout(START_TIMEOUT, loading).await);
    let mut running_rounds = JoinSet::new();
    loop {
        let cluster = clusters.borrow_and_update().clone();
        let base_request = HostCheckRequest::for_host(&cluster, me, &config_path);
        let tick = Duration::from_millis(base_request.interval_ms.min(base_request.capacity_interval_ms) / 2);
        loop {
            while running_rounds.try_join_next().is_some() {}
            let now = SharedHealth::now();
            // A check that is due within half a tick runs now rather than a whole tick later.
            let horizon = now.after(palisade_proto::Duration(duration_ms(tick / 2)));
            if health.part_findings.lock().is_due(horizon) && running_rounds.len() < MAX_RUNNING_ROUNDS {
                let bmc_memory = health.part_findings.lock().bmc_memory().to_owned();
                let request = HostCheckRequest {
                    skipped_checks: health.part_findings.lock().checks_not_due(horizon),
                    bmc_memory,
                    ..base_request.clone()
                };
                let round =
                    Round { health: health.clone(), settings: cluster.host_checks, request, started_at: now };
                running_rounds.spawn_local(round.run());
            }
            match timeout(tick, clusters.changed()).await {
                Ok(Ok(())) => break,
                Ok(Err(_closed)) => return,
                Err(_elapsed) => {}
            }
        }
    }
}

/// One run of `palisade read-health`.
struct Round {
    health: SharedHealth,
    settings: HostCheckSettings,
    request: HostCheckRequest,
    started_at: Time,
}

impl Round {
    async fn run(self) {
        let started = timeout(START_TIMEOUT, self.send_request()).await;
        let started = started
            .unwrap_or_else(|_| Err(format!("it did not respond within {} s", START_TIMEOUT.as_secs())));
        self.record_start(started.as_ref().err().map(String::as_str));
        let Ok((mut results, child)) = started else { return };
        let mut line = Vec::new();
        while (&mut results)
            .take(MAX_RESULT_BYTES)
            .read_until(b'\n', &mut line)
            .await
            .is_ok_and(|bytes| bytes > 0)
        {
            // Unparsable lines are skipped, because a newer version of the program may send unknown kinds of
            // results.
            if let Ok(result) = serde_json::from_slice(&std::mem::take(&mut line)) {
                self.record_result(result);
            }
        }
        if let Some(mut child) = child {
            drop(child.wait().await);
        }
    }

    /// Records whether the program has started, so that a failure to start raises an alarm like any other
    /// finding.
    fn record_start(&self, error: Option<&str>) {
        let failure = error.map(|error| {
            let message = format!(
                "this host's hardware and disks are not checked, because `palisade` cannot be run: {error}"
            );
            PartReading::ok(PartGroup::Services, "health checks", "").with_finding(
                PartHealth::Fault,
                "",
                &message,
            )
        });
        self.record_result(CheckResult {
            check: ROUNDS_CHECK_NAME.to_owned(),
            level: ProbeLevel::Liveness,
            next_run_in_ms: self.request.interval_ms,
            is_complete: true,
            parts: failure.into_iter().collect(),
            bmc_progress: None,
        });
    }

    /// Starts the program, sends the request, and waits for the empty line with which the program
    /// acknowledges it.
    async fn send_request(&self) -> Result<(BufReader<UnixStream>, Option<Child>), String> {
        let (mut stream, child) = spawn_program(self.started_at).await?;
        let mut line = serde_json::to_vec(&self.request).map_err(|error| error.to_string())?;
        line.push(b'\n');
        let exited_early = |_| "it exited immediately".to_owned();
        stream.write_all(&line).await.map_err(exited_early)?;
        stream.read_u8().await.map_err(exited_early)?;
        Ok((BufReader::new(stream), child))
    }

    fn record_result(&self, result: CheckResult) {
        for measurement in result.parts.iter().flat_map(|part| &part.measurements) {
            let critical_limit = if let MeasureKind::CriticalTemperature(limit) = measurement.kind {
                Some(limit)
            } else {
                None
            };
            self.health.lock_probes().add_measurement(
                measurement.metric.clone(),
                measurement.value,
                critical_limit,
                SharedHealth::now(),
            );
        }
        let findings = &self.health.part_findings;
        // A check whose result has changed is repeated early, to confirm the change.
        let recheck_delay = palisade_proto::Duration(self.request.interval_ms / 2);
        findings.lock().record_result(result, &self.settings, recheck_delay, self.started_at);
        findings.notify_changed();
        findings.store_in_background();
    }
}

/// Starts the program, and returns a socket that is connected to it. Without systemd, the program runs as a
/// child of the agent, and its process handle is returned too.
///
/// Under systemd, the program runs in its own unit, because it needs devices that the agent may not open, and
/// because it must never delay the agent's shutdown.
async fn spawn_program(now: Time) -> Result<(UnixStream, Option<Child>), String> {
    let socket_pair = || {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        Ok((UnixStream::from_std(ours)?, OwnedFd::from(theirs)))
    };
    let (ours, theirs) = socket_pair().map_err(|error: std::io::Error| error.to_string())?;
    let program = replication::cli_program();
    if !palisade_client::job_processes::uses_systemd_units() {
        let child = process::spawn_companion(&program, COMMAND, theirs)
            .map_err(|error| format!("{program}: {error}"))?;
        return Ok((ours, Some(child)));
    }
    let unit = format!("palisade-health-{}.service", now.0);
    let argv = [program, COMMAND.to_owned()];
    let started =
        async { SystemdManager::connect().await?.run_health_reader(&unit, &argv, theirs.as_fd()).await };
    let result = started.await.map_err(|error| error.to_string())?;
    if result != SystemdJobResult::Done {
        return Err(format!("systemd could not start it: {}", result.name()));
    }
    Ok((ours, None))
}

//! Starts `palisade read-health` whenever a check of this host's parts is due, and takes its results. The program ends with its round, so it
//! costs no memory in between. Nothing here waits for a round: a check that hangs keeps only its own program.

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
/// The name under which the rounds themselves are checked.
const ROUNDS: &str = "rounds";
/// An agent that has just started has more urgent work.
const FIRST_AFTER: Duration = Duration::from_secs(2);
/// For the start of the program, and for its first result.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// SAFE-12: the longest result.
const LINE_MAX: u64 = 1 << 20;
/// SAFE-12: each check, and each file system, keeps at most one program that hangs.
const UNDER_WAY_MAX: usize = 160;

/// Runs until `clusters` closes.
pub(super) async fn run(
    mut clusters: watch::Receiver<Arc<Cluster>>,
    me: HostId,
    config: PathBuf,
    health: SharedHealth,
) {
    let parts = health.part_findings.clone();
    parts.begin_wait_for_event_log();
    drop(std::fs::create_dir(STATE_FOLDER));
    let loading = tokio::task::spawn_blocking(move || parts.load());
    sleep(FIRST_AFTER).await;
    // A disk that hangs must be found by the checks.
    drop(timeout(START_TIMEOUT, loading).await);
    let mut under_way = JoinSet::new();
    loop {
        let cluster = clusters.borrow_and_update().clone();
        let round = HostCheckRequest::for_host(&cluster, me, &config);
        let tick = Duration::from_millis(round.interval_ms.min(round.capacity_interval_ms) / 2);
        loop {
            while under_way.try_join_next().is_some() {}
            let now = SharedHealth::now();
            let until = now.after(palisade_proto::Duration(duration_ms(tick / 2)));
            if health.part_findings.lock().is_due(until) && under_way.len() < UNDER_WAY_MAX {
                let bmc_memory = health.part_findings.lock().bmc_memory().to_owned();
                let round = HostCheckRequest {
                    skipped_checks: health.part_findings.lock().checks_not_due(until),
                    bmc_memory,
                    ..round.clone()
                };
                let taker =
                    Taker { health: health.clone(), settings: cluster.host_checks, round, begun: now };
                under_way.spawn_local(taker.run());
            }
            match timeout(tick, clusters.changed()).await {
                Ok(Ok(())) => break,
                Ok(Err(_)) => return,
                Err(_) => {}
            }
        }
    }
}

/// One round.
struct Taker {
    health: SharedHealth,
    settings: HostCheckSettings,
    round: HostCheckRequest,
    begun: Time,
}

impl Taker {
    async fn run(self) {
        let started = timeout(START_TIMEOUT, self.begin()).await;
        let started = started
            .unwrap_or_else(|_| Err(format!("it has not answered within {} s", START_TIMEOUT.as_secs())));
        let item = |why: &String| {
            let what = format!(
                "this host's hardware and disks are not checked, because `palisade` does not run: {why}"
            );
            PartReading::ok(PartGroup::Services, "health checks", "").with_finding(
                PartHealth::Fault,
                "",
                &what,
            )
        };
        let items = started.as_ref().err().map(item).into_iter().collect();
        self.take(CheckResult {
            check: ROUNDS.to_owned(),
            level: ProbeLevel::Liveness,
            next_run_in_ms: self.round.interval_ms,
            is_complete: true,
            parts: items,
            bmc_progress: None,
        });
        let Ok((mut results, child)) = started else { return };
        let mut line = Vec::new();
        while (&mut results).take(LINE_MAX).read_until(b'\n', &mut line).await.is_ok_and(|bytes| bytes > 0) {
            // A later version may have a kind of result that this one does not know.
            if let Ok(result) = serde_json::from_slice(&std::mem::take(&mut line)) {
                self.take(result);
            }
        }
        if let Some(mut child) = child {
            drop(child.wait().await);
        }
    }

    /// The program answers a request that it understands with an empty line.
    async fn begin(&self) -> Result<(BufReader<UnixStream>, Option<Child>), String> {
        let (mut stream, child) = start(self.begun).await?;
        let mut request = serde_json::to_vec(&self.round).map_err(|error| error.to_string())?;
        request.push(b'\n');
        let has_ended = |_| "it has ended at once".to_owned();
        stream.write_all(&request).await.map_err(has_ended)?;
        stream.read_u8().await.map_err(has_ended)?;
        Ok((BufReader::new(stream), child))
    }

    fn take(&self, result: CheckResult) {
        for measure in result.parts.iter().flat_map(|item| &item.measurements) {
            let critical =
                if let MeasureKind::CriticalTemperature(limit) = measure.kind { Some(limit) } else { None };
            self.health.lock_probes().add_measurement(
                measure.metric.clone(),
                measure.value,
                critical,
                SharedHealth::now(),
            );
        }
        let (parts, soon) =
            (self.health.part_findings.clone(), palisade_proto::Duration(self.round.interval_ms / 2));
        parts.lock().record_result(result, &self.settings, soon, self.begun);
        parts.notify_changed();
        parts.store_in_background();
    }
}

/// Under systemd, the program has a unit of its own: it needs devices that the agent may not open, and must never delay the agent's stop.
async fn start(now: Time) -> Result<(UnixStream, Option<Child>), String> {
    let pair = || {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        Ok((UnixStream::from_std(ours)?, OwnedFd::from(theirs)))
    };
    let (ours, theirs) = pair().map_err(|error: std::io::Error| error.to_string())?;
    let program = replication::cli_program();
    if !palisade_client::job_processes::uses_systemd_units() {
        let child = process::spawn_companion(&program, COMMAND, theirs)
            .map_err(|error| format!("{program}: {error}"))?;
        return Ok((ours, Some(child)));
    }
    let (unit, argv) = (format!("palisade-health-{}.service", now.0), [program, COMMAND.to_owned()]);
    let started =
        async { SystemdManager::connect().await?.run_health_reader(&unit, &argv, theirs.as_fd()).await };
    let result = started.await.map_err(|error| error.to_string())?;
    if result != SystemdJobResult::Done {
        return Err(format!("systemd could not start it: {}", result.name()));
    }
    Ok((ours, None))
}

//! The driver for parts that are DRBD resources, which are block devices replicated between hosts.
//!
//! A host may have a hundred resources. A single *keeper* process, `palisade keep-drbd`, therefore manages
//! all of them, with one thread for each. The driver normally reads a resource's state directly from the
//! kernel, so that a poll does not spawn a process.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use palisade_client::replication::{
    KEEPALIVE_INTERVAL, KeepResourceRequest, ReplicaKeeperCommand, drbd_minors_file, open_marker_file,
};
use palisade_config::part;
use palisade_drbd::VolumeStates;
use palisade_os::sync::lock;
use tokio::net::UnixStream;
use tokio::sync::Mutex;

use super::keeper_link::{COMMAND_BEGIN_TIMEOUT, KeeperCommandError, KeeperLauncher, RETRY_DELAY, send};
use super::keeper_silence::KeeperProgress;
use super::{ReplicaDriver, cli_program};
use crate::workload::command::{CommandDriver, LSB};
use crate::workload::driver::{
    PartBackend, PartContext, PartDriver, PartSettings, PartTimeouts, SharedDriverState, StartError,
};
use crate::workload::{Autostart, ObservedState, STATUS_TIMEOUT};

/// How long a kill waits for the keeper to begin the demotion.
const DEMOTE_BEGIN_TIMEOUT: Duration = Duration::from_millis(1500);

/// The supervisor of the keeper process, `palisade keep-drbd`.
pub(super) struct DrbdKeeper {
    /// Two slots for running the keeper. The second is used while the first still holds a process that has
    /// survived SIGKILL. `drbdadm primary` is unkillable while its `fence-peer` handler waits for an answer,
    /// which only a new keeper can give.
    programs: [CommandDriver; 2],
    socket: PathBuf,
    /// A lock that serialises keeper starts. Under systemd, a second start would stop the keeper that the
    /// first one has just launched.
    start_lock: Mutex<()>,
    /// The last time at which the thread of any resource was known to be responsive.
    last_answer_at: std::sync::Mutex<Instant>,
    progress: std::sync::Mutex<KeeperProgress>,
}

impl DrbdKeeper {
    fn new(shared: &Arc<SharedDriverState>) -> Self {
        let socket = shared.options.run_dir.join("keep-drbd.sock");
        let start = [&cli_program(), "keep-drbd", "--background", &socket.display().to_string()];
        // The keeper needs no stop or status program. Its exit does not affect the resources, and the agent
        // detects it through the socket.
        let no_op = vec!["/bin/true".to_owned()];
        let argv = [start.map(str::to_owned).to_vec(), no_op.clone(), no_op];
        let timeouts = PartTimeouts {
            start: COMMAND_BEGIN_TIMEOUT,
            stop: COMMAND_BEGIN_TIMEOUT,
            status: STATUS_TIMEOUT,
        };
        let program = |tag: &str| {
            CommandDriver::new(
                shared.clone(),
                tag.to_owned(),
                "DRBD",
                argv.clone(),
                timeouts,
                LSB,
                Vec::new(),
            )
        };
        Self {
            programs: ["drbd", "drbd-second"].map(program),
            socket,
            start_lock: Mutex::new(()),
            last_answer_at: Instant::now().into(),
            progress: KeeperProgress::default().into(),
        }
    }

    async fn start(&self) -> Result<(), StartError> {
        let [first, second] = &self.programs;
        if first.kill_leftovers().await.is_ok() { first.start().await } else { second.start().await }
    }

    /// Kills the keeper and all its child processes.
    async fn kill_all_processes(&self) -> Result<(), String> {
        let [first, second] = &self.programs;
        let (first_result, second_result) = tokio::join!(first.kill_leftovers(), second.kill_leftovers());
        first_result.and(second_result)
    }

    pub(super) fn note_answer(&self) {
        *lock(&self.last_answer_at) = Instant::now();
    }

    /// Samples whether the keeper is still making progress. Call this while the thread of a resource is
    /// silent.
    pub(super) fn sample_progress(&self, pid: i32) {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        lock(&self.progress).observe(&stat, Instant::now());
    }

    /// Kills the keeper if all of its threads hang. The resources keep working, and the agent starts a new
    /// keeper. If only some threads hang, their disks are the cause, and a restart would not help.
    ///
    /// A keeper that is silent but still making progress is spared, because after a boot all threads can be
    /// busy for a long time. Killing a `drbdsetup` while it starts a kernel thread would block every later
    /// `drbdsetup` until the next boot (`drbd_thread_start`).
    pub(super) async fn kill_if_all_threads_hang(&self) {
        let _guard = self.start_lock.lock().await;
        if lock(&self.last_answer_at).elapsed() < KEEPALIVE_INTERVAL * 3 / 2
            || lock(&self.progress).is_making_progress(Instant::now())
        {
            return;
        }
        self.note_answer();
        tracing::warn!("`palisade keep-drbd` is hung. Killing and restarting it");
        if let Err(reason) = self.kill_all_processes().await {
            tracing::error!("cannot kill `palisade keep-drbd`: {reason}");
        }
    }

    /// Asks the keeper to manage another resource, and starts the keeper if it is not running.
    pub(super) async fn add_resource(&self, name: String, socket: &Path) -> Result<(), StartError> {
        let _guard = self.start_lock.lock().await;
        if UnixStream::connect(&self.socket).await.is_err() {
            self.start().await?;
        }
        let resource = KeepResourceRequest { name, socket: socket.to_owned() };
        let send_request = async {
            loop {
                match UnixStream::connect(&self.socket).await {
                    Ok(stream) => return send(&stream, &resource).await,
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        };
        let result = tokio::time::timeout(COMMAND_BEGIN_TIMEOUT, send_request)
            .await
            .unwrap_or_else(|error| Err(error.into()));
        Ok(result.map_err(|error| format!("{}: {error}", self.socket.display()))?)
    }
}

struct DrbdDriver {
    replica: ReplicaDriver,
    keeper: Arc<DrbdKeeper>,
}

impl PartSettings for part::Drbd {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        let keeper = context
            .shared
            .replica_keepers
            .drbd
            .get_or_init(|| Arc::new(DrbdKeeper::new(context.shared)))
            .clone();
        let replica = ReplicaDriver::new(&context, None);
        replica.link.set_launcher(KeeperLauncher::SharedDrbd {
            keeper: keeper.clone(),
            resource: context.part.kind.instance_name(),
        });
        PartDriver::from(DrbdDriver { replica, keeper })
    }
}

impl DrbdDriver {
    fn is_primary(&self) -> Option<bool> {
        let minors = std::fs::read_to_string(drbd_minors_file(&self.replica.socket)).unwrap_or_default();
        // SAFE-1: a failed read must not count as "not primary". The caller then falls back to `palisade
        // keep-copy status`, which reports the reason if it cannot read the state either.
        is_primary(&VolumeStates::read().ok()?, &minors)
    }
}

#[async_trait]
impl PartBackend for DrbdDriver {
    async fn start(&self) -> Result<(), StartError> {
        self.replica.start().await
    }

    async fn stop(&self) -> Result<(), String> {
        self.replica.stop().await
    }

    /// Demotes the resource. SAFE-1: no earlier order may make the resource primary after the kill. The
    /// keeper executes orders in sequence, so a completed demotion guarantees that. If the keeper does not
    /// answer and may still have a promotion queued, it is killed. The other resources keep working, and
    /// their orders are sent again to the next keeper.
    async fn kill(&self) -> Result<(), String> {
        match self
            .replica
            .link
            .run_command(ReplicaKeeperCommand::Demote, DEMOTE_BEGIN_TIMEOUT, self.replica.timeouts.stop)
            .await
        {
            Ok(result) => result,
            Err(error @ KeeperCommandError::TookLongerThan(_)) => Err(error.into()),
            Err(KeeperCommandError::Hangs | KeeperCommandError::KeeperExited) => {
                if self.replica.link.has_pending_promotion() {
                    self.keeper.kill_all_processes().await?;
                    // An older release of the agent may have started a separate keeper for this resource.
                    self.replica.keeper.kill_leftovers().await?;
                    self.replica.link.note_killed();
                }
                if self.is_primary() == Some(false) { Ok(()) } else { self.replica.kill().await }
            }
        }
    }

    async fn status(&self) -> ObservedState {
        for program in &self.keeper.programs {
            program.limit_output_file_size();
        }
        match self.is_primary() {
            Some(true) => ObservedState::Running,
            Some(false) => ObservedState::Stopped,
            None => self.replica.status().await,
        }
    }

    fn is_writable_for_migration(&self) -> bool {
        open_marker_file(&self.replica.socket).exists()
    }

    /// Always returns `Off`, because the keeper refuses a resource that DRBD promotes by itself at boot.
    async fn autostart(&self) -> Autostart {
        Autostart::Off
    }
}

/// Whether any of the devices is primary. `minors` has one minor device number on each line. Returns `None`
/// if the kernel's state is inconclusive.
fn is_primary(volumes: &VolumeStates, minors: &str) -> Option<bool> {
    if !volumes.has_primary() {
        return Some(false);
    }
    let minors: Vec<u32> = minors.lines().map(|minor| minor.parse().ok()).collect::<Option<_>>()?;
    Some(volumes.combined_state(&minors)?.is_primary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_is_primary_if_any_of_its_devices_is() {
        let text = "version: 8.4.11 (api:1/proto:86-101)\n \
             1: cs:Connected ro:Secondary/Primary ds:UpToDate/UpToDate C r-----\n    ns:0 nr:0\n\
             10: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s-----\n    ns:0 nr:0\n\
             11: cs:Unconfigured\n";
        for (minors, expected) in [
            ("1\n", Some(false)),
            ("10\n", Some(true)),
            ("1\n10\n", Some(true)),
            ("1\n11\n", None),
            ("1\n0\n", None),
            ("", None),
        ] {
            assert_eq!(is_primary(&VolumeStates::parse(text).unwrap(), minors), expected, "{minors:?}");
        }
        assert_eq!(
            is_primary(&VolumeStates::parse(&text.replace("ro:Primary/", "ro:Secondary/")).unwrap(), ""),
            Some(false)
        );
    }
}

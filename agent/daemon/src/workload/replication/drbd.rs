//! DRBD resources. A host may have a hundred, so one program keeps all of them, and a look starts no program.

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

/// The part of the kill budget in which the program has to begin with the demotion.
const PROMPT: Duration = Duration::from_millis(1500);

/// The program `palisade keep-drbd`.
pub(super) struct DrbdKeeper {
    /// It runs as the second one while the first one has a process that SIGKILL has not ended. `drbdadm primary` is such a process for as
    /// long as the handler `fence-peer` waits, which only a new program can answer.
    programs: [CommandDriver; 2],
    socket: PathBuf,
    /// Under systemd, a start ends the program of the start before.
    starting: Mutex<()>,
    /// When the thread of any resource was last known not to hang.
    answered: std::sync::Mutex<Instant>,
    progress: std::sync::Mutex<KeeperProgress>,
}

impl DrbdKeeper {
    fn new(host: &Arc<SharedDriverState>) -> Self {
        let socket = host.options.run_dir.join("keep-drbd.sock");
        let start = [&cli_program(), "keep-drbd", "--background", &socket.display().to_string()];
        // Its end changes nothing of the resources, and the agent looks at its socket.
        let nothing = vec!["/bin/true".to_owned()];
        let argv = [start.map(str::to_owned).to_vec(), nothing.clone(), nothing];
        let limits = PartTimeouts {
            start: COMMAND_BEGIN_TIMEOUT,
            stop: COMMAND_BEGIN_TIMEOUT,
            status: STATUS_TIMEOUT,
        };
        let program = |tag: &str| {
            CommandDriver::new(host.clone(), tag.to_owned(), "DRBD", argv.clone(), limits, LSB, Vec::new())
        };
        Self {
            programs: ["drbd", "drbd-second"].map(program),
            socket,
            starting: Mutex::new(()),
            answered: Instant::now().into(),
            progress: KeeperProgress::default().into(),
        }
    }

    async fn start(&self) -> Result<(), StartError> {
        let [first, second] = &self.programs;
        if first.kill_leftovers().await.is_ok() { first.start().await } else { second.start().await }
    }

    /// Kills the program with all its children.
    async fn sweep(&self) -> Result<(), String> {
        let [first, second] = &self.programs;
        let (first, second) = tokio::join!(first.kill_leftovers(), second.kill_leftovers());
        first.and(second)
    }

    pub(super) fn note_answer(&self) {
        *lock(&self.answered) = Instant::now();
    }

    /// Call it while the thread of a resource is silent.
    pub(super) fn note_progress(&self, pid: i32) {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        lock(&self.progress).observe(&stat, Instant::now());
    }

    /// The resources go on meanwhile, and the agent starts the program again. If only some hang, the cause is their disk.
    ///
    /// After a boot, all threads may be busy for long. A `drbdsetup` that is killed while it starts a thread of the kernel then blocks
    /// every later one until the next boot (`drbd_thread_start`).
    pub(super) async fn kill_if_all_hang(&self) {
        let _only_one = self.starting.lock().await;
        if lock(&self.answered).elapsed() < KEEPALIVE_INTERVAL * 3 / 2
            || lock(&self.progress).is_advancing(Instant::now())
        {
            return;
        }
        self.note_answer();
        tracing::warn!("`palisade keep-drbd` hangs, so the agent kills it and starts it again");
        if let Err(why) = self.sweep().await {
            tracing::error!("cannot kill `palisade keep-drbd`: {why}");
        }
    }

    /// Asks for one more resource, and starts the program if it does not run.
    pub(super) async fn add_resource(&self, name: String, socket: &Path) -> Result<(), StartError> {
        let _only_one = self.starting.lock().await;
        if UnixStream::connect(&self.socket).await.is_err() {
            self.start().await?;
        }
        let resource = KeepResourceRequest { name, socket: socket.to_owned() };
        let asked = async {
            loop {
                match UnixStream::connect(&self.socket).await {
                    Ok(stream) => return send(&stream, &resource).await,
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        };
        let asked =
            tokio::time::timeout(COMMAND_BEGIN_TIMEOUT, asked).await.unwrap_or_else(|late| Err(late.into()));
        Ok(asked.map_err(|error| format!("{}: {error}", self.socket.display()))?)
    }
}

struct Resource {
    copied: ReplicaDriver,
    keeper: Arc<DrbdKeeper>,
}

impl PartSettings for part::Drbd {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        let keeper = of.host.replica_keepers.drbd.get_or_init(|| Arc::new(DrbdKeeper::new(of.host))).clone();
        let copied = ReplicaDriver::new(&of, None);
        copied.link.set_launcher(KeeperLauncher::SharedDrbd(keeper.clone(), of.part.kind.instance_name()));
        PartDriver::from(Resource { copied, keeper })
    }
}

impl Resource {
    fn is_primary(&self) -> Option<bool> {
        let minors = std::fs::read_to_string(drbd_minors_file(&self.copied.socket)).unwrap_or_default();
        // SAFE-1: after a failed reading, `palisade keep-copy status` decides, and reports the reason if it cannot tell either.
        is_primary(&VolumeStates::read().ok()?, &minors)
    }
}

#[async_trait]
impl PartBackend for Resource {
    async fn start(&self) -> Result<(), StartError> {
        self.copied.start().await
    }

    async fn stop(&self) -> Result<(), String> {
        self.copied.stop().await
    }

    /// SAFE-1: no earlier order may make the resource primary afterwards. The program takes its orders one after the other. If it does
    /// not answer and has such an order, it is killed. The other resources go on meanwhile, and get their orders again.
    async fn kill(&self) -> Result<(), String> {
        match self
            .copied
            .link
            .run_command(ReplicaKeeperCommand::Demote, PROMPT, self.copied.timeouts.stop)
            .await
        {
            Ok(demoted) => demoted,
            Err(late @ KeeperCommandError::TookLongerThan(_)) => Err(late.into()),
            Err(KeeperCommandError::Hangs | KeeperCommandError::KeeperExited) => {
                if self.copied.link.has_pending_promotion() {
                    self.keeper.sweep().await?;
                    // An earlier release has started a program for this resource alone.
                    self.copied.keeper.kill_leftovers().await?;
                    self.copied.link.note_killed();
                }
                if self.is_primary() == Some(false) { Ok(()) } else { self.copied.kill().await }
            }
        }
    }

    async fn status(&self) -> ObservedState {
        self.keeper.programs.iter().for_each(CommandDriver::limit_output_file_size);
        match self.is_primary() {
            Some(true) => ObservedState::Running,
            Some(false) => ObservedState::Stopped,
            None => self.copied.status().await,
        }
    }

    fn is_open_for_guest(&self) -> bool {
        open_marker_file(&self.copied.socket).exists()
    }

    /// The program that keeps the copy refuses a resource that DRBD itself promotes at boot.
    async fn autostart(&self) -> Autostart {
        Autostart::Off
    }
}

/// Whether one of the devices with these numbers is primary. `None`: the kernel's answer does not tell.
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
    fn a_resource_is_stopped_only_if_the_kernel_shows_that_none_of_its_devices_is_primary() {
        let text = "version: 8.4.11 (api:1/proto:86-101)\n \
             1: cs:Connected ro:Secondary/Primary ds:UpToDate/UpToDate C r-----\n    ns:0 nr:0\n\
             10: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s-----\n    ns:0 nr:0\n\
             11: cs:Unconfigured\n";
        for (minors, is) in [
            ("1\n", Some(false)),
            ("10\n", Some(true)),
            ("1\n10\n", Some(true)),
            ("1\n11\n", None),
            ("1\n0\n", None),
            ("", None),
        ] {
            assert_eq!(is_primary(&VolumeStates::parse(text).unwrap(), minors), is, "{minors:?}");
        }
        assert_eq!(
            is_primary(&VolumeStates::parse(&text.replace("ro:Primary/", "ro:Secondary/")).unwrap(), ""),
            Some(false)
        );
    }
}

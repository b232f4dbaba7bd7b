//! The driver for parts with replicated data, such as PostgreSQL or DRBD.
//!
//! Each host has a *replica* of the data. A separate process, the *keeper* (`palisade keep-copy`), manages
//! that replica and keeps running when the agent restarts. The agent starts the keeper, forwards the engine's
//! orders to it, and passes its reports back.
//!
//! The part counts as running while the replica on this host accepts writes. A standby counts as stopped.

mod drbd;
mod keeper_link;
mod keeper_orders;
mod keeper_silence;
mod remote_replicas;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use async_trait::async_trait;
use keeper_link::{COMMAND_BEGIN_TIMEOUT, KeeperLauncher, KeeperLink};
use palisade_client::replication::{
    ReplicaHost, ReplicaKeeperCommand, ReplicaSettings, data_locator, keeper_socket,
};
use palisade_config::{Cluster, PartKind, Workload, part};
use palisade_core::action::ReplicaOrder;
use palisade_os::sync::lock;
use palisade_os::{file, secret};
use palisade_proto::HostId;
use ring::hkdf;
use tokio::sync::{Notify, mpsc};

use super::command::{CommandDriver, LSB};
use super::driver::{PartBackend, PartContext, PartDriver, PartSettings, PartTimeouts, StartError};
use super::report::ExecutorReport;
use super::{Autostart, ObservedState};

const CLI_PROGRAM_NAME: &str = "palisade";

struct ReplicaDriver {
    /// The driver that starts the keeper process, and that kills it together with the database or other
    /// service that it runs.
    keeper: Arc<CommandDriver>,
    link: Arc<KeeperLink>,
    timeouts: PartTimeouts,
    /// The file that says whether Debian starts the PostgreSQL cluster at boot.
    start_conf: Option<PathBuf>,
    socket: PathBuf,
}

impl PartSettings for part::Postgres {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        let start_conf = format!("/etc/postgresql/{}/{}/start.conf", self.version, self.name);
        ReplicaDriver::new(&context, Some(start_conf.into())).with_dedicated_keeper()
    }
}

impl PartSettings for part::CustomReplica {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        ReplicaDriver::new(&context, None).with_dedicated_keeper()
    }
}

impl ReplicaDriver {
    fn new(context: &PartContext<'_>, start_conf: Option<PathBuf>) -> Self {
        let kind = context.part.kind.name();
        let data = data_locator(&context.part.kind);
        let socket = keeper_socket(&context.shared.options.run_dir, kind, &context.part.kind.instance_name());
        let argv = ["start", "stop", "status"].map(|verb| {
            let words = [&cli_program(), "keep-copy", verb, kind, &data, &socket.display().to_string()];
            words.map(str::to_owned).to_vec()
        });
        let timeouts = context.timeouts();
        let keeper = CommandDriver::new(
            context.shared.clone(),
            context.part_tag.clone(),
            context.workload_name,
            argv,
            timeouts,
            LSB,
            Vec::new(),
        );
        let keeper = Arc::new(keeper);
        let link = context.shared.replica_keepers.link(&socket);
        Self { keeper, link, timeouts, start_conf, socket }
    }

    fn with_dedicated_keeper(self) -> PartDriver {
        let required_file = self.start_conf.as_ref().map(|path| path.with_file_name("postgresql.conf"));
        self.link.set_launcher(KeeperLauncher::Dedicated { driver: self.keeper.clone(), required_file });
        PartDriver::from(self)
    }
}

#[async_trait]
impl PartBackend for ReplicaDriver {
    async fn start(&self) -> Result<(), StartError> {
        let promotion =
            self.link.run_command(ReplicaKeeperCommand::Promote, COMMAND_BEGIN_TIMEOUT, self.timeouts.start);
        let result = promotion.await.map_err(String::from)?;
        result.map_err(StartError::Failed)
    }

    async fn prepare_stop(&self) {
        // A checkpoint only speeds up the stop, so a timeout is ignored.
        drop(tokio::time::timeout(self.timeouts.stop, self.link.make_checkpoint()).await);
    }

    async fn stop(&self) -> Result<(), String> {
        self.link.run_command(ReplicaKeeperCommand::Demote, COMMAND_BEGIN_TIMEOUT, self.timeouts.stop).await?
    }

    async fn kill(&self) -> Result<(), String> {
        self.keeper.kill().await
    }

    async fn status(&self) -> ObservedState {
        self.keeper.read_state(self.timeouts.status).await
    }

    async fn autostart(&self) -> Autostart {
        let Some(path) = &self.start_conf else { return Autostart::Off };
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Autostart::NotInstalled { missing: path.display().to_string() };
            }
            Err(error) => return Autostart::Unknown { reason: format!("{}: {error}", path.display()) },
        };
        let mut lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
        match lines.find(|line| !line.is_empty()) {
            // Debian also starts the cluster if the file has no setting (`man pg_createcluster`).
            None | Some("auto") => Autostart::On {
                description: format!("{} contains `auto`. Change it to `manual`", path.display()),
            },
            Some(_) => Autostart::Off,
        }
    }
}

/// Returns the path of the `palisade` CLI, which is installed in the same folder as the agent.
pub(crate) fn cli_program() -> String {
    let agent_path = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/usr/bin/palisade-agent"));
    agent_path.with_file_name(CLI_PROGRAM_NAME).display().to_string()
}

/// Returns the socket of the keeper for this workload's replicated part, if it has one.
fn socket_of(workload: &Workload, run_dir: &Path) -> Option<PathBuf> {
    let part = workload.parts.iter().find(|part| part.kind.is_replicated())?;
    Some(keeper_socket(run_dir, part.kind.name(), &part.kind.instance_name()))
}

/// Lists the sockets of all keepers on this host.
fn keeper_sockets(run_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let is_keeper_socket = |name: &str| name.starts_with("copy-") && name.ends_with(".sock");
    // Errors are ignored. An obsolete keeper that is missed here gets no orders, and is shut down at the next
    // configuration reload.
    let entries = file::entries(run_dir).flatten();
    entries
        .filter(move |entry| entry.file_name().to_str().is_some_and(is_keeper_socket))
        .map(|entry| entry.path())
}

/// The connections to all keepers on this host, by socket path.
#[derive(Default)]
pub(super) struct ReplicaKeepers {
    links: Mutex<BTreeMap<PathBuf, Arc<KeeperLink>>>,
    drbd: OnceLock<Arc<drbd::DrbdKeeper>>,
    /// Notified when a keeper reports that its replica has unexpectedly stopped accepting writes.
    pub(super) replica_stopped: Arc<Notify>,
}

impl ReplicaKeepers {
    fn link(&self, socket: &Path) -> Arc<KeeperLink> {
        let mut links = lock(&self.links);
        let link = links
            .entry(socket.to_owned())
            .or_insert_with(|| Arc::new(KeeperLink::new(socket.to_owned(), self.replica_stopped.clone())));
        link.clone()
    }

    /// Starts or reconfigures the keepers that this configuration needs on this host, and shuts down those of
    /// parts that it no longer contains.
    pub(super) fn configure(
        &self,
        cluster: &Cluster,
        me: HostId,
        run_dir: &Path,
        reports: &mpsc::Sender<ExecutorReport>,
    ) {
        let configured: Vec<PathBuf> =
            cluster.workloads.iter().filter_map(|workload| socket_of(workload, run_dir)).collect();
        // The sockets are read from the run directory, because an earlier agent process may have started a
        // keeper.
        for socket in keeper_sockets(run_dir).filter(|socket| !configured.contains(socket)) {
            self.link(&socket).shut_down_keeper();
        }
        for workload in &cluster.workloads {
            let Some(socket) = socket_of(workload, run_dir) else { continue };
            // On a host that was removed from `hosts`, an existing keeper runs until the engine orders it to
            // stop.
            if !workload.hosts.contains(&me) && !socket.exists() {
                continue;
            }
            let link = self.link(&socket);
            match keeper_settings(cluster, workload, me) {
                Ok(settings) => link.start_or_reconfigure(workload.id, settings, reports.clone()),
                Err(reason) => tracing::error!("the data of {} is not replicated: {reason}", workload.name),
            }
        }
    }

    /// Forwards an order from the engine to the workload's keeper.
    pub(super) fn send_order(&self, workload: &Workload, run_dir: &Path, order: ReplicaOrder) {
        let Some(link) = socket_of(workload, run_dir).map(|socket| self.link(&socket)) else { return };
        if order == ReplicaOrder::StopReplicating { link.shut_down_keeper() } else { link.send_order(order) }
    }
}

fn keeper_settings(cluster: &Cluster, workload: &Workload, me: HostId) -> Result<ReplicaSettings, String> {
    let replica_host = |id: &HostId| {
        let host = cluster.host(*id)?;
        Some((*id, ReplicaHost { name: host.name.clone(), address: host.link_addresses.first()?.ip() }))
    };
    let key = cluster.keys.first().ok_or("the configuration has no key")?;
    let key = secret::load_key(&key.secret).map_err(|error| error.to_string())?;
    let kind = workload.parts.iter().map(|part| &part.kind).find(|kind| kind.is_replicated());
    let postgres = if let Some(PartKind::Postgres(postgres)) = kind { Some(postgres) } else { None };
    let reports_data_age = workload.max_data_loss != palisade_proto::Duration::default()
        || workload.recovery_target.max_loss.is_some()
        || cluster.workloads.iter().any(|reader| reader.reads_from_database == Some(workload.id));
    let wal_backup =
        cluster.backups.iter().find(|backup| backup.workload == Some(workload.id) && backup.archives_wal());
    Ok(ReplicaSettings {
        local_host: me,
        hosts: workload.hosts.iter().filter_map(replica_host).collect(),
        data_locator: kind.map(data_locator).unwrap_or_default(),
        password: derive_password(key.expose(), &cluster.name),
        reports_data_age,
        wal_archive_backup: wal_backup.map(|backup| backup.name.clone()),
        supports_ask_others: true,
        machine: cluster.host(me).map(|host| host.machine_id.to_string()),
        is_synchronous_strict: postgres.is_some_and(|postgres| postgres.synchronous_strict),
        hang_timeout_ms: postgres.map(|postgres| postgres.hang_timeout.0),
    })
}

/// Derives the replication password from the cluster key. All hosts get the same result, so no password has
/// to be distributed.
fn derive_password(key: &[u8], cluster: &str) -> String {
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"palisade copies v1");
    let mut password = [0; 32];
    let info = [cluster.as_bytes()];
    // This cannot fail, because the output is exactly as long as one SHA-256 hash.
    let _ = salt.extract(key).expand(&info, hkdf::HKDF_SHA256).and_then(|okm| okm.fill(&mut password));
    hex::encode(password)
}

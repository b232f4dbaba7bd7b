//! Parts of whose data each host keeps a copy. The program `palisade keep-copy` keeps the copy, and goes on when the agent restarts. The agent
//! starts that program, passes the engine's orders on to it, and brings its reports back.
//!
//! The part runs while its data accepts writes on this host. A standby counts as stopped.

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

const PROGRAM: &str = "palisade";

struct ReplicaDriver {
    /// Starts the program that keeps the copy, and kills it together with the data program.
    keeper: Arc<CommandDriver>,
    link: Arc<KeeperLink>,
    timeouts: PartTimeouts,
    /// The file that says whether Debian starts the PostgreSQL cluster at boot.
    start_conf: Option<PathBuf>,
    socket: PathBuf,
}

impl PartSettings for part::Postgres {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        let start_conf = format!("/etc/postgresql/{}/{}/start.conf", self.version, self.name);
        ReplicaDriver::new(&of, Some(start_conf.into())).with_own_keeper()
    }
}

impl PartSettings for part::CustomReplica {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        ReplicaDriver::new(&of, None).with_own_keeper()
    }
}

impl ReplicaDriver {
    fn new(of: &PartContext<'_>, start_conf: Option<PathBuf>) -> Self {
        let (kind, data) = (of.part.kind.name(), data_locator(&of.part.kind));
        let socket = keeper_socket(&of.host.options.run_dir, kind, &of.part.kind.instance_name());
        let argv = ["start", "stop", "status"].map(|verb| {
            let words = [&cli_program(), "keep-copy", verb, kind, &data, &socket.display().to_string()];
            words.map(str::to_owned).to_vec()
        });
        let limits = of.timeouts();
        let keeper = CommandDriver::new(
            of.host.clone(),
            of.part_tag.clone(),
            of.workload_name,
            argv,
            limits,
            LSB,
            Vec::new(),
        );
        let keeper = Arc::new(keeper);
        let link = of.host.replica_keepers.link(&socket);
        Self { keeper, link, timeouts: limits, start_conf, socket }
    }

    fn with_own_keeper(self) -> PartDriver {
        let configuration = self.start_conf.as_ref().map(|path| path.with_file_name("postgresql.conf"));
        self.link.set_launcher(KeeperLauncher::Dedicated(self.keeper.clone(), configuration));
        PartDriver::from(self)
    }
}

#[async_trait]
impl PartBackend for ReplicaDriver {
    async fn start(&self) -> Result<(), StartError> {
        Ok(self
            .link
            .run_command(ReplicaKeeperCommand::Promote, COMMAND_BEGIN_TIMEOUT, self.timeouts.start)
            .await
            .map_err(String::from)??)
    }

    async fn prepare_stop(&self) {
        // The stop goes on in any case.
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
            // Without a word, Debian starts the cluster (`man pg_createcluster`).
            None | Some("auto") => Autostart::On {
                description: format!("{} says `auto`. Write `manual` there instead", path.display()),
            },
            Some(_) => Autostart::Off,
        }
    }
}

/// The command line lies beside the agent.
pub(crate) fn cli_program() -> String {
    let own = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/usr/bin/palisade-agent"));
    own.with_file_name(PROGRAM).display().to_string()
}

/// The socket for the part of this workload whose data is copied, if it has one.
fn socket_of(workload: &Workload, run_dir: &Path) -> Option<PathBuf> {
    let part = workload.parts.iter().find(|part| part.kind.is_replicated())?;
    Some(keeper_socket(run_dir, part.kind.name(), &part.kind.instance_name()))
}

/// The sockets of all programs that keep a copy on this host.
fn sockets(run_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let is_one = |name: &str| name.starts_with("copy-") && name.ends_with(".sock");
    // A keeper that is missed gets no orders, and is ended with the next configuration.
    let entries = file::entries(run_dir).flatten();
    entries.filter(move |entry| entry.file_name().to_str().is_some_and(is_one)).map(|entry| entry.path())
}

/// The links to all programs that keep copies, by their sockets.
#[derive(Default)]
pub(super) struct ReplicaKeepers {
    links: Mutex<BTreeMap<PathBuf, Arc<KeeperLink>>>,
    drbd: OnceLock<Arc<drbd::DrbdKeeper>>,
    /// A workload may have ended by itself.
    pub(super) workload_ended: Arc<Notify>,
}

impl ReplicaKeepers {
    fn link(&self, socket: &Path) -> Arc<KeeperLink> {
        let mut links = lock(&self.links);
        let link = links
            .entry(socket.to_owned())
            .or_insert_with(|| Arc::new(KeeperLink::new(socket.to_owned(), self.workload_ended.clone())));
        link.clone()
    }

    /// Begins to keep the copies of this configuration that belong on this host, and ends those of parts that it no longer has.
    pub(super) fn configure(
        &self,
        cluster: &Cluster,
        me: HostId,
        run_dir: &Path,
        reports: &mpsc::Sender<ExecutorReport>,
    ) {
        let configured: Vec<PathBuf> =
            cluster.workloads.iter().filter_map(|one| socket_of(one, run_dir)).collect();
        // An earlier process of the agent may have started the program.
        for socket in sockets(run_dir).filter(|socket| !configured.contains(socket)) {
            self.link(&socket).shut_down_keeper();
        }
        for workload in &cluster.workloads {
            // On a host that was removed from `hosts`, the engine says when the copy ends.
            let is_kept = |socket: &PathBuf| workload.hosts.contains(&me) || socket.exists();
            let Some(socket) = socket_of(workload, run_dir).filter(is_kept) else { continue };
            let link = self.link(&socket);
            match settings(cluster, workload, me) {
                Ok(settings) => link.start_or_reconfigure(workload.id, settings, reports.clone()),
                Err(why) => tracing::error!("the data of {} is not replicated: {why}", workload.name),
            }
        }
    }

    /// Passes an order of the engine on.
    pub(super) fn send_order(&self, workload: &Workload, run_dir: &Path, order: ReplicaOrder) {
        let Some(link) = socket_of(workload, run_dir).map(|socket| self.link(&socket)) else { return };
        if order == ReplicaOrder::StopReplicating { link.shut_down_keeper() } else { link.send_order(order) }
    }
}

fn settings(cluster: &Cluster, workload: &Workload, me: HostId) -> Result<ReplicaSettings, String> {
    let host = |host: &HostId| {
        let there = cluster.host(*host)?;
        Some((*host, ReplicaHost { name: there.name.clone(), address: there.link_addresses.first()?.ip() }))
    };
    let key = cluster.keys.first().ok_or("the configuration has no key")?;
    let key = secret::load_key(&key.secret).map_err(|error| error.to_string())?;
    let hosts = workload.hosts.iter().filter_map(host).collect();
    let part = workload.parts.iter().find(|part| part.kind.is_replicated());
    let data = part.map(|part| data_locator(&part.kind)).unwrap_or_default();
    let reports_age = workload.max_data_loss != palisade_proto::Duration::default()
        || workload.recovery_target.max_loss.is_some()
        || cluster.workloads.iter().any(|reader| reader.reads_from_database == Some(workload.id));
    let backup =
        cluster.backups.iter().find(|backup| backup.workload == Some(workload.id) && backup.archives_wal());
    let archive = backup.map(|backup| backup.name.clone());
    let postgres =
        part.and_then(|part| if let PartKind::Postgres(own) = &part.kind { Some(own) } else { None });
    Ok(ReplicaSettings {
        local_host: me,
        hosts,
        data_locator: data,
        password: password(key.expose(), &cluster.name),
        reports_data_age: reports_age,
        wal_archive_backup: archive,
        supports_ask_others: true,
        machine: cluster.host(me).map(|host| host.machine_id.to_string()),
        is_synchronous_strict: postgres.is_some_and(|own| own.synchronous_strict),
        hang_timeout_ms: postgres.map(|own| own.hang_timeout.0),
    })
}

/// All hosts make the same password of the cluster's key, so nobody has to copy one.
fn password(key: &[u8], cluster: &str) -> String {
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"palisade copies v1");
    let mut password = [0; 32];
    let info = [cluster.as_bytes()];
    // 32 bytes are the length of one hash, which is always possible.
    let _ = salt.extract(key).expand(&info, hkdf::HKDF_SHA256).and_then(|okm| okm.fill(&mut password));
    hex::encode(password)
}

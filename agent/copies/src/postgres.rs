//! PostgreSQL clusters as Debian installs them. Only an order of the agent lets the server accept writes.
//!
//! `role` decides. `standby`, `promotion` and `primary` take the readings for its states, and `steps` carries out what it returns.

mod archive;
mod client;
mod configuration;
mod crowd;
mod data_format;
mod fitness;
mod followers;
mod full_copy;
mod gate;
mod guard;
pub(crate) mod hand_back;
mod libraries;
mod lineage;
mod monitor;
mod old_copy;
mod other_files;
mod positions;
mod primary;
mod probe;
mod problems;
mod promotion;
mod reinitialise;
pub(crate) mod relied;
mod remote;
mod replay;
mod retention;
mod role;
mod rollback;
mod server;
mod session;
mod settings;
mod slots;
mod stall;
mod standby;
mod start;
mod steps;
mod stop;
mod tablespaces;
mod upkeep;
mod worth;

use std::time::{Duration, Instant};

use monitor::Monitor;
use nix::unistd::Pid;
use palisade_client::replication::{ReplicaDetails, ReplicaSettings};
use palisade_core::action::ReplicaOrder;
use palisade_postgres::files::CORRUPT_DATA_MARKER;
use palisade_proto::HostId;
use palisade_proto::replication::SyncSet;
use positions::PositionsFile;
use primary::PrimaryWatch;
use problems::Problems;
use role::{Found, Process, Replica, Role};
use server::Server;
use standby::StandbyWatch;
use upkeep::{Instance, Upkeep};

use crate::copy_file::CopyFile;
use crate::hung_disk::HungDisk;
use crate::keeper::{LOOK_SOON, POLL_INTERVAL, Store};
use crate::link::Agent;

/// One PostgreSQL cluster.
pub(crate) struct Postgres {
    server: Server,
    /// From the agent's first settings on. `palisade keep-copy stop` and `status` have none.
    keeper: Option<Keeper>,
}

/// A replica with the connections and threads that read it.
struct Keeper {
    server: Server,
    replica: Replica,
    standby: StandbyWatch,
    /// It exists while the role is that of the primary.
    primary: Option<PrimaryWatch>,
    positions: PositionsFile,
    /// The file beside the data as it was last read or written, with the process of the server at that time.
    remembered: Option<(Pid, CopyFile)>,
    upkeep: Option<Upkeep>,
    monitor: Monitor,
    problems: Problems,
    details: ReplicaDetails,
    hung_disk: Option<HungDisk>,
}

impl Postgres {
    pub(crate) fn find(
        cluster: palisade_postgres::PgCluster,
    ) -> Result<Self, palisade_postgres::SettingError> {
        Ok(Self { server: Server::find(cluster)?, keeper: None })
    }

    fn keeper(&mut self) -> Result<&mut Keeper, String> {
        self.keeper.as_mut().ok_or_else(|| "the agent has not sent its settings yet".to_owned())
    }
}

impl Keeper {
    fn new(server: Server, settings: ReplicaSettings) -> Self {
        let mut positions = PositionsFile::new(&server.data);
        let seen = positions.read(settings.local_host);
        // A stopped server gets this before its start, when an administrator has finished with its files.
        if server.pid().is_some() {
            server.remove_idle_signal().unwrap_or_else(|why| eprintln!("{why}"));
        }
        Self {
            replica: Replica::new(settings, seen, Instant::now()),
            standby: StandbyWatch::new(),
            primary: None,
            positions,
            remembered: None,
            upkeep: None,
            monitor: Monitor::begin(server.clone()),
            problems: Problems::default(),
            details: ReplicaDetails::default(),
            hung_disk: None,
            server,
        }
    }

    /// The name of a host, for people.
    fn name(&self, host: HostId) -> String {
        self.replica
            .settings
            .hosts
            .get(&host)
            .map_or_else(|| format!("host {host}"), |host| host.name.clone())
    }

    /// The reading that goes with an order.
    fn found(&mut self) -> Result<Found, String> {
        let settings = &self.replica.settings;
        let server = match self.server.postmaster()?.pid() {
            None => Process::Stopped,
            Some(pid) if !self.server.accepts_writes()? => {
                Process::Standby { pid, primary: self.server.configured_primary(settings) }
            }
            Some(_) if self.primary.is_some() => Process::Primary,
            Some(_) => Process::Unexpected(self.server.configured(settings)),
        };
        let is_corrupt = palisade_os::file::exists(&self.server.config.join(CORRUPT_DATA_MARKER))?;
        let awaits_recovery = matches!(server, Process::Stopped) && self.server.awaits_recovery();
        Ok(Found { file: self.file()?, server, is_corrupt, awaits_recovery })
    }

    fn demote(&mut self) -> Result<(), String> {
        // A clean stop would wait for a disk that hangs, and so would the failover.
        let patience = self.primary.is_some().then(|| primary::hang_timeout(&self.replica.settings));
        if patience.is_some_and(|patience| self.server.hung_disk(SyncSet::default(), patience).is_some()) {
            self.kill_primary("its disk does not answer");
            if self.hung_disk.is_some() {
                return Ok(());
            }
        }
        if let Some(upkeep) = self.upkeep.take() {
            upkeep.hand_over();
        }
        let steps = self.replica.demote(Instant::now());
        self.standby.forget_server();
        // None of these steps reports to the agent.
        self.run(steps, &Agent::default())
    }
}

impl Store for Postgres {
    fn user(&self) -> Option<&'static str> {
        Some("postgres")
    }

    fn accepts_writes(&self) -> Result<bool, String> {
        self.server.accepts_writes()
    }

    fn declare_origin(&self, host: HostId) -> Result<(), String> {
        CopyFile::origin(host).write(&self.server.data)
    }

    fn forget_numbers(&mut self) {
        if let Some(keeper) = &mut self.keeper {
            keeper.replica.forget_numbers();
        }
    }

    fn configure(&mut self, settings: ReplicaSettings, agent: &Agent) -> Result<(), String> {
        let keeper = self.keeper.get_or_insert_with(|| Keeper::new(self.server.clone(), settings.clone()));
        keeper.standby.look_at_once();
        if let Some(primary) = &mut keeper.primary {
            primary.renew_login();
        }
        let found = keeper.found();
        let steps = keeper.replica.configure(settings, found.as_ref().ok());
        keeper.run(steps, agent).and(found.map(drop))
    }

    fn obey(&mut self, order: ReplicaOrder, agent: &Agent) -> Result<(), String> {
        let keeper = self.keeper()?;
        if let ReplicaOrder::RunTask(task) = order {
            return keeper.carry_out(task);
        }
        if let ReplicaOrder::FollowPrimary(_) | ReplicaOrder::Rebuild = order {
            keeper.standby.look_at_once();
        }
        let found = keeper.found()?;
        let steps = keeper.replica.obey(order, found, Instant::now());
        keeper.run(steps, agent)
    }

    fn promote(&mut self, agent: &Agent) -> Result<(), String> {
        self.keeper()?.promote(agent)
    }

    fn demote(&mut self) -> Result<(), String> {
        self.keeper.as_mut().map_or_else(|| stop_for_good(&self.server), Keeper::demote)
    }

    fn end(&mut self) -> Result<(), String> {
        if let Some(keeper) = &mut self.keeper {
            keeper.upkeep = None;
            keeper.positions.save(&keeper.replica.positions, positions::Saving::AtOnce);
        }
        stop_for_good(&self.server)
    }

    fn time_to_next_look(&self) -> Duration {
        let is_awaited = self.keeper.as_ref().is_some_and(|keeper| keeper.replica.is_awaited(Instant::now()));
        if is_awaited { LOOK_SOON } else { POLL_INTERVAL }
    }

    fn look(&mut self, agent: &Agent) -> Result<(), String> {
        let keeper = self.keeper()?;
        if let Role::Rebuilding(_) = keeper.replica.role {
            return keeper.look_at_rebuild();
        }
        keeper.keep_up(false);
        if keeper.primary.is_some() { keeper.look_at_primary(agent) } else { keeper.look_at_standby(agent) }
    }

    fn take_hung_disk(&mut self) -> Option<HungDisk> {
        self.keeper.as_mut()?.hung_disk.take()
    }

    fn details(&self) -> ReplicaDetails {
        let Some(keeper) = &self.keeper else { return ReplicaDetails::default() };
        let details = ReplicaDetails { problem: keeper.problems.in_words(), ..keeper.details.clone() };
        keeper.upkeep.as_ref().map(Upkeep::findings).unwrap_or_default().add_to(keeper.with_reading(details))
    }
}

fn stop_for_good(server: &Server) -> Result<(), String> {
    server.stop_primary(false).inspect(|()| slots::forget_own(&Instance::of(server)))
}

//! Manages a replica of a PostgreSQL cluster that is installed in Debian's layout.
//!
//! This code runs in the *keeper*, the process that manages this host's replica on behalf of Palisade's
//! agent. The server accepts writes only after the agent has ordered it to.
//!
//! The decisions are made by the state machine in `role`. The modules `standby`, `promotion` and `primary`
//! take the readings for its states, and `steps` runs the steps that it returns. The *replica file* is
//! Palisade's metadata file in the data directory, which records whether the data is usable.

mod archive_gap;
mod client;
mod configuration;
mod connection_limit;
mod data_format;
mod followers;
mod foreign_files;
mod full_copy;
pub(crate) mod hand_back;
mod handover;
mod libraries;
mod lineage;
mod monitor;
mod old_replica;
mod orphan_copy;
mod primary;
mod problems;
mod promotion;
mod reinitialise;
mod remote;
mod replay;
mod replica_file;
pub(crate) mod required_settings;
mod role;
mod rollback_detection;
mod server;
mod session;
mod settings;
mod settings_guard;
mod slots;
mod stall;
mod standby;
mod standby_fitness;
mod start;
mod steps;
mod stop;
mod sync_gate;
mod tablespaces;
mod upkeep;
mod wal_positions;
mod wal_retention;
mod write_probe;

use std::path::Path;
use std::time::{Duration, Instant};

use monitor::ServerMonitor;
use nix::unistd::Pid;
use palisade_client::replication::{ReplicaDetails, ReplicaSettings};
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_postgres::files::CORRUPT_DATA_MARKER;
use palisade_proto::HostId;
use palisade_proto::replication::SyncSet;
use primary::PrimaryWatch;
use problems::ReplicaProblems;
use role::{KeeperRole, LocalReplicaState, ReplicaMachine, ServerProcess};
use server::LocalServer;
use standby::StandbyWatch;
use stop::ArchiverPolicy;
use upkeep::{LocalCluster, UpkeepThread};
use wal_positions::PositionsFile;

use crate::agent_link::AgentLink;
use crate::hung_disk::HungDisk;
use crate::keeper::{FAST_POLL_INTERVAL, POLL_INTERVAL, ReplicaStore};
use crate::replica_file::ReplicaFile;

/// One PostgreSQL cluster.
pub(crate) struct PostgresReplica {
    server: LocalServer,
    /// `None` until the agent has sent its settings, which never happens for `palisade keep-copy stop` and
    /// `status`.
    keeper: Option<PostgresKeeper>,
}

/// The state machine of a replica, together with the connections and threads that watch its server.
struct PostgresKeeper {
    server: LocalServer,
    state_machine: ReplicaMachine,
    standby: StandbyWatch,
    /// Present while the server is the primary.
    primary: Option<PrimaryWatch>,
    wal_positions: PositionsFile,
    /// The replica file as it was last read or written, and the server's process ID at that time.
    cached_replica_file: Option<(Pid, ReplicaFile)>,
    upkeep: Option<UpkeepThread>,
    monitor: ServerMonitor,
    problems: ReplicaProblems,
    details: ReplicaDetails,
    hung_disk: Option<HungDisk>,
}

impl PostgresReplica {
    pub(crate) fn find(
        cluster: palisade_postgres::PgCluster,
    ) -> Result<Self, palisade_postgres::SettingError> {
        Ok(Self { server: LocalServer::find(cluster)?, keeper: None })
    }

    fn keeper(&mut self) -> Result<&mut PostgresKeeper, String> {
        self.keeper.as_mut().ok_or_else(|| "the agent has not sent its settings yet".to_owned())
    }
}

impl PostgresKeeper {
    fn new(server: LocalServer, settings: ReplicaSettings) -> Self {
        let mut positions = PositionsFile::new(&server.data_folder);
        let seen = positions.read(settings.local_host);
        // Remove a leftover `recovery.signal` only if the server is running. An administrator may still be
        // working on the files of a stopped server, so there the file is removed just before the start.
        if server.pid().is_some() {
            server.remove_stale_recovery_signal().unwrap_or_else(|error| eprintln!("{error}"));
        }
        Self {
            state_machine: ReplicaMachine::new(settings, seen, Instant::now()),
            standby: StandbyWatch::new(),
            primary: None,
            wal_positions: positions,
            cached_replica_file: None,
            upkeep: None,
            monitor: ServerMonitor::spawn(server.clone()),
            problems: ReplicaProblems::default(),
            details: ReplicaDetails::default(),
            hung_disk: None,
            server,
        }
    }

    /// Returns the name of a host for use in messages.
    fn host_name(&self, host: HostId) -> String {
        self.state_machine
            .settings
            .hosts
            .get(&host)
            .map_or_else(|| format!("host {host}"), |host| host.name.clone())
    }

    /// Reads the local state that the state machine needs to handle an order.
    fn read_local_state(&mut self) -> Result<LocalReplicaState, String> {
        let settings = &self.state_machine.settings;
        let server = match self.server.postmaster()?.pid() {
            None => ServerProcess::Stopped,
            Some(pid) if !self.server.accepts_writes()? => {
                ServerProcess::Standby { pid, primary: self.server.configured_primary(settings) }
            }
            Some(_) if self.primary.is_some() => ServerProcess::Primary,
            Some(_) => ServerProcess::UnexpectedPrimary(self.server.configured_sync_standbys(settings)),
        };
        let is_corrupt = palisade_os::file::exists(&self.server.config_folder.join(CORRUPT_DATA_MARKER))?;
        let awaits_recovery = matches!(server, ServerProcess::Stopped) && self.server.awaits_recovery();
        Ok(LocalReplicaState { file: self.read_replica_file()?, server, is_corrupt, awaits_recovery })
    }

    fn demote(&mut self) -> Result<(), String> {
        // A clean stop would wait for a hung disk, and would hold up the failover.
        let hang_timeout = primary::hang_timeout(&self.state_machine.settings);
        if self.primary.is_some() && self.server.detect_hung_disk(SyncSet::default(), hang_timeout).is_some()
        {
            self.kill_primary("its disk is not responding");
            if self.hung_disk.is_some() {
                return Ok(());
            }
        }

        self.await_standby_arrival();
        if let Some(upkeep) = self.upkeep.take() {
            upkeep.wait_for_standbys();
        }
        let steps = self.state_machine.demote(Instant::now());
        self.standby.forget_server();
        // None of these steps reports to the agent.
        self.run_steps(steps, &AgentLink::default())
    }
}

impl ReplicaStore for PostgresReplica {
    fn user(&self) -> Option<&'static str> {
        Some("postgres")
    }

    fn clean_up_previous_keeper(&mut self, _socket: &Path) -> Result<(), String> {
        orphan_copy::kill_all(&self.server.data_folder)
    }

    fn accepts_writes(&self) -> Result<bool, String> {
        self.server.accepts_writes()
    }

    fn declare_origin(&self, host: HostId) -> Result<(), String> {
        ReplicaFile::for_origin(host).write(&self.server.data_folder)
    }

    fn forget_order_numbers(&mut self) {
        if let Some(keeper) = &mut self.keeper {
            keeper.state_machine.forget_order_numbers();
        }
    }

    fn configure(&mut self, settings: ReplicaSettings, agent: &AgentLink) -> Result<(), String> {
        let keeper =
            self.keeper.get_or_insert_with(|| PostgresKeeper::new(self.server.clone(), settings.clone()));
        keeper.standby.schedule_immediate_poll();
        if let Some(primary) = &mut keeper.primary {
            primary.schedule_password_update();
        }
        let local_state = keeper.read_local_state();
        let steps = keeper.state_machine.configure(settings, local_state.as_ref().ok());
        keeper.run_steps(steps, agent).and(local_state.map(drop))
    }

    fn handle_order(&mut self, order: ReplicaOrder, agent: &AgentLink) -> Result<(), String> {
        let keeper = self.keeper()?;
        if let ReplicaOrder::RunTask(task) = order {
            return keeper.start_task(task);
        }
        if let ReplicaOrder::FollowPrimary(_) | ReplicaOrder::Rebuild = order {
            keeper.standby.schedule_immediate_poll();
        }
        let local_state = keeper.read_local_state()?;
        let steps = keeper.state_machine.handle_order(order, local_state, Instant::now());
        keeper.run_steps(steps, agent)
    }

    fn promote(&mut self, agent: &AgentLink) -> Result<(), String> {
        self.keeper()?.promote(agent)
    }

    fn demote(&mut self) -> Result<(), String> {
        match &mut self.keeper {
            Some(keeper) => keeper.demote(),
            None => stop_and_remove_slots(&self.server),
        }
    }

    fn hand_over(&mut self, agent: &AgentLink) -> Result<(), String> {
        let Some(keeper) = &mut self.keeper else { return self.demote() };
        let was_primary = keeper.primary.is_some();
        keeper.demote()?;
        // Reading the end of the WAL from a hung disk would block.
        if was_primary && keeper.hung_disk.is_none() {
            for host in keeper.standbys_lacking_wal(agent) {
                eprintln!("the standby on {} has not confirmed the last WAL", keeper.host_name(host));
                agent.report(ReplicaReport::StandbyMissedLastWrites(host));
            }
        }
        Ok(())
    }

    fn shut_down(&mut self) -> Result<(), String> {
        if let Some(keeper) = &mut self.keeper {
            keeper.upkeep = None;
            // During a rebuild, the positions in memory are blank. The old replica still needs its own,
            // because it becomes usable again if the rebuild is interrupted (SAFE-13).
            if !matches!(keeper.state_machine.role, KeeperRole::Rebuilding(_)) {
                keeper
                    .wal_positions
                    .save(&keeper.state_machine.positions, wal_positions::SaveUrgency::AtOnce);
            }
        }
        stop_and_remove_slots(&self.server)
    }

    fn time_to_next_poll(&self) -> Duration {
        let are_clients_waiting = self
            .keeper
            .as_ref()
            .is_some_and(|keeper| keeper.state_machine.are_clients_waiting(Instant::now()));
        if are_clients_waiting { FAST_POLL_INTERVAL } else { POLL_INTERVAL }
    }

    fn poll(&mut self, agent: &AgentLink) -> Result<(), String> {
        let keeper = self.keeper()?;
        if let KeeperRole::Rebuilding(_) = keeper.state_machine.role {
            return keeper.poll_rebuild();
        }
        keeper.assign_upkeep(false);
        if keeper.primary.is_some() { keeper.poll_primary(agent) } else { keeper.poll_standby(agent) }
    }

    fn take_hung_disk(&mut self) -> Option<HungDisk> {
        self.keeper.as_mut()?.hung_disk.take()
    }

    fn details(&self) -> ReplicaDetails {
        let Some(keeper) = &self.keeper else { return ReplicaDetails::default() };
        let details = ReplicaDetails { problem: keeper.problems.describe(), ..keeper.details.clone() };
        keeper
            .upkeep
            .as_ref()
            .map(UpkeepThread::findings)
            .unwrap_or_default()
            .add_to_details(keeper.add_latest_reading(details))
    }
}

fn stop_and_remove_slots(server: &LocalServer) -> Result<(), String> {
    server.stop_primary(ArchiverPolicy::Wait)?;
    slots::remove_managed(&LocalCluster::from_server(server));
    Ok(())
}

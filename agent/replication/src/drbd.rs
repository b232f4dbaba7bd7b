//! Manages a replica that is a DRBD resource.
//!
//! DRBD sends each write to the peer before acknowledging it (protocol C). When it loses the peer, it freezes
//! all I/O and calls its `fence-peer` handler. Palisade's handler returns only once the cluster has agreed to
//! continue without the peer's replica, so a stale replica is never mistaken for a complete one.
//!
//! This module is run by the *keeper*, the process that manages the replicas on this host. Its orders come
//! from the *engine*, the part of the agent that makes all decisions. The *sync set* is the engine's record
//! of which replicas have every acknowledged write.

mod discard;
mod disk;
mod fence_peer;
mod migration;
mod primary;
mod promotion;
mod resource;
mod settings;
pub(crate) mod shared_process;
mod standby;
mod state;
mod volumes;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use discard::DiscardableWrites;
use fence_peer::{FencePeerAnswer, FencePeerHandlers};
use palisade_client::replication::{ReplicaDetails, ReplicaSettings, drbd_minors_file, keeper_socket};
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_drbd::{ConnectionState, DiskState, ResourceState};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_proto::HostId;
use promotion::DrbdPromotion;
use resource::DrbdResource;

use crate::agent_link::AgentLink;
use crate::files::write_if_changed;
use crate::keeper::{POLL_INTERVAL, ReplicaStore};
use crate::pause;
use crate::replica_file::ReplicaFile;

/// How often an unchanged state is reported again, in case the agent has restarted and forgotten it.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How often the configuration and the replica file are read while the resource's state is steady.
const FULL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between two attempts to connect, or to attach a disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a check of DRBD's configuration stays valid. An administrator may edit it at any time.
const CONFIG_CHECK_MAX_AGE: Duration = Duration::from_secs(300);
/// How long a demotion waits for other programs to close the device. This is short so that the agent learns
/// the cause before its attempt to kill the workload times out, and can retry.
const DEVICE_CLOSE_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long `drbdadm primary` may take to exit after the `fence-peer` handler has refused the promotion.
const PROMOTION_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// This host's replica of one DRBD resource.
pub(crate) struct DrbdReplica {
    resource: DrbdResource,
    settings: Option<ReplicaSettings>,
    /// The folder that holds the [`ReplicaFile`] of the attached disks.
    replica_file_folder: Option<PathBuf>,
    last_disk_report: Option<ReplicaReport>,
    last_state: Option<ResourceState>,
    fence_handlers: FencePeerHandlers,
    /// Whether the socket for the `fence-peer` handlers is open.
    is_listening: bool,
    /// The hosts that must have a write before it is acknowledged, or `None` until the engine has sent the
    /// list.
    writes_wait_for: Option<Vec<HostId>>,
    config_check: Option<ConfigCheck>,
    /// Whether the last check of the configuration failed, so that the kernel may still use unsafe settings.
    was_config_rejected: bool,
    /// The sequence number of a `WaitForStandbys` order, which is confirmed once the peer is in sync.
    pending_wait_order: Option<u64>,
    /// The host and sequence number of an `AwaitCatchUp` order, which is confirmed once the peer is in sync.
    pending_catch_up_order: Option<(HostId, u64)>,
    promotion: Option<DrbdPromotion>,
    /// Whether an operator has accepted a loss of writes. The engine signals this by adding a *generation*
    /// (an ID for one such decision) to the sync set. The next promotion resets this flag.
    is_loss_accepted: bool,
    /// The primary that this standby was ordered to follow.
    followed_host: Option<HostId>,
    /// Whether the stored sync set has not been checked since the order to follow.
    may_be_superseded: bool,
    /// Whether the local disk was detached while the resource kept accepting writes.
    has_missed_writes: bool,
    /// Why the local disk is not in use, and how to repair it.
    disk_problem: Option<String>,
    /// Why DRBD cannot listen for the peer.
    address_problem: Option<String>,
    /// The time and the error of the last attempt to read DRBD's state, if it failed.
    last_read_error: Option<(Instant, String)>,
    peer_progress: PeerProgress,
    /// The earliest time for the next attempt to connect, to attach the disk or to resume I/O.
    next_attempt_at: Instant,
    next_full_poll_at: Instant,
    /// Whether this host has run `drbdadm connect` since DRBD was last connected.
    has_tried_connecting: bool,
    /// Whether the local writes have been discarded since this standby was last in sync.
    was_reinitialised: bool,
    /// The permission to discard this standby's own writes. It is set when the standby reports that it cannot
    /// follow the primary, and consumed by the engine's `Reinitialise` order.
    discardable_writes: Option<DiscardableWrites>,
    /// Whether an operator has ordered a full resynchronisation.
    is_rebuild_ordered: bool,
    /// Whether DRBD's `allow-two-primaries` option may still be on.
    allows_two_primaries: bool,
    /// When the engine was last told that the replica is open for a live migration.
    migration_open_reported_at: Instant,
    /// Why the replica could not be opened for the last incoming live migration.
    migration_open_error: Option<String>,
    details: ReplicaDetails,
}

/// The cached result of checking DRBD's configuration.
struct ConfigCheck {
    checked_at: Instant,
    result: Result<(), String>,
}

/// What the primary has observed about the peer's replica.
struct PeerProgress {
    last_in_sync_at: Instant,
    /// The value of DRBD's I/O counter at `last_progress_at`.
    progress_kib: u64,
    /// When the counter last changed, or no write was waiting for the peer.
    last_progress_at: Instant,
    last_report: Option<PeerReport>,
}

/// What the primary last told the engine about the peer.
#[derive(Clone, Copy)]
struct PeerReport {
    is_following: bool,
    sent_at: Instant,
}

impl DrbdReplica {
    pub(crate) fn new(name: &str) -> Self {
        let now = Instant::now();
        Self {
            resource: DrbdResource::new(name),
            settings: None,
            replica_file_folder: None,
            last_disk_report: None,
            last_state: None,
            fence_handlers: FencePeerHandlers::default(),
            is_listening: false,
            writes_wait_for: None,
            config_check: None,
            was_config_rejected: false,
            pending_wait_order: None,
            pending_catch_up_order: None,
            promotion: None,
            is_loss_accepted: false,
            followed_host: None,
            may_be_superseded: false,
            has_missed_writes: false,
            disk_problem: None,
            address_problem: None,
            last_read_error: None,
            peer_progress: PeerProgress {
                last_in_sync_at: now,
                progress_kib: 0,
                last_progress_at: now,
                last_report: None,
            },
            next_attempt_at: now,
            next_full_poll_at: now,
            has_tried_connecting: false,
            was_reinitialised: false,
            discardable_writes: None,
            is_rebuild_ordered: false,
            allows_two_primaries: false,
            migration_open_reported_at: now,
            migration_open_error: None,
            details: ReplicaDetails::default(),
        }
    }

    /// Fails if the kernel module is unsupported, or if the resource's configuration could lose writes.
    pub(crate) fn check_config(&self) -> Result<(), String> {
        state::check_module()?;
        self.resource.check_config()
    }

    /// Checks the resource's configuration, reusing a recent result so that a takeover does not have to wait
    /// for `drbdadm`.
    fn check_config_cached(&mut self) -> Result<(), String> {
        let now = Instant::now();
        if let Some(check) = &self.config_check
            && now < check.checked_at + CONFIG_CHECK_MAX_AGE
        {
            return check.result.clone();
        }

        let result = self.resource.check_config().and_then(|()| self.apply_corrected_config());
        self.was_config_rejected = result.is_err();
        self.config_check = Some(ConfigCheck { checked_at: now, result: result.clone() });
        result
    }

    /// SAFE-13: a resource that is up keeps its unsafe settings when the administrator corrects the file.
    fn apply_corrected_config(&self) -> Result<(), String> {
        if self.was_config_rejected && self.resource.state()?.is_some() {
            self.resource.apply_settings()?;
        }
        Ok(())
    }

    fn settings(&self) -> Result<&ReplicaSettings, String> {
        self.settings.as_ref().ok_or_else(|| "the agent has not sent its settings yet".to_owned())
    }

    /// Returns the ID and the name of the host that has the other replica.
    fn peer_host(&self) -> Result<(HostId, String), String> {
        let settings = self.settings()?;
        let mut peers = settings.hosts.iter().filter(|(host, _)| **host != settings.local_host);
        match (peers.next(), peers.next()) {
            (Some((host, peer)), None) => Ok((*host, peer.name.clone())),
            _ => Err("DRBD 8.4 replicates between two hosts. List exactly two in the workload's `hosts`"
                .to_owned()),
        }
    }

    /// The socket at which the agent sends its orders for this resource.
    fn socket_path(&self) -> PathBuf {
        keeper_socket(Path::new(fence_peer::SOCKET_FOLDER), "drbd", &self.resource.name)
    }

    /// Whether the slower checks of a poll (the configuration and the replica file) can be skipped: they are
    /// not due, both replicas are still in sync, and no role is changing.
    fn is_steady(&self, state: ResourceState, now: Instant) -> bool {
        now < self.next_full_poll_at
            && self.promotion.is_none()
            && (!self.allows_two_primaries || (state.is_primary && state.peer_is_primary))
            && self.last_state.is_some_and(|last| state.is_in_sync_with_roles_of(last))
    }

    /// Writes the resource's device numbers to a file, so that the agent can look up its state in
    /// `/proc/drbd`.
    fn publish_minors(&self) -> Result<(), String> {
        let minors: String = self.resource.minors()?.iter().map(|minor| format!("{minor}\n")).collect();
        // A failure is harmless, because without the file the agent runs a program to get the state.
        drop(write_if_changed(&drbd_minors_file(&self.socket_path()), &minors, 0o600));
        Ok(())
    }

    fn check_address(&mut self) -> Result<(), String> {
        let result = self.resource.check_listen_address();
        self.address_problem = result.clone().err();
        result
    }

    /// Returns a reading of DRBD's state that was taken at or after `since`, together with its time. After a
    /// failure, the same error is returned for [`RETRY_INTERVAL`].
    fn read_state(&mut self, since: Instant) -> Result<(Instant, Option<ResourceState>), String> {
        if let Some((failed_at, error)) = &self.last_read_error
            && since < *failed_at + RETRY_INTERVAL
        {
            return Err(error.clone());
        }

        // The first reading only checks that the kernel module is loaded. Without it, `drbdadm` would parse
        // the configuration as that of another DRBD version, and fail with a misleading error.
        let reading =
            state::read_since(&[], since).and_then(|_| state::read_since(self.resource.minors()?, since));
        self.last_read_error = reading.as_ref().err().map(|error| (since, error.clone()));
        reading
    }

    /// Tells the `fence-peer` handlers whether DRBD may continue without the peer. `may_write` is true while
    /// this host is the primary or is being promoted.
    fn update_fence_answer(&self, may_write: bool) {
        let answer = if !may_write {
            FencePeerAnswer::Refuse
        } else if self.writes_wait_for.as_ref().is_some_and(Vec::is_empty) {
            FencePeerAnswer::Proceed
        } else {
            FencePeerAnswer::Wait
        };
        self.fence_handlers.answer(answer);
    }

    /// Makes frozen writes fail, because not even SIGKILL ends a process that is blocked on one. None of
    /// these writes has been acknowledged.
    fn fail_frozen_writes(&self) -> Result<(), String> {
        self.resource.run_drbdadm(&["detach", "--force"])?;
        self.resource.run_drbdadm(&["resume-io"]).map(drop)
    }

    /// Carries out [`ReplicaOrder::WaitForStandbys`]. An empty list of `hosts` lets the primary continue
    /// without its peer.
    fn wait_for_standbys(
        &mut self,
        hosts: Vec<HostId>,
        order_number: u64,
        agent: &AgentLink,
    ) -> Result<(), String> {
        let is_primary = self.resource.is_primary()?;
        let must_wait_for_peer = !hosts.is_empty();
        let was_open_for_migration = self.adopt_migration_as_primary()?;
        let previous_hosts = self.writes_wait_for.replace(hosts);
        let was_waiting_for_peer = previous_hosts.map_or(was_open_for_migration, |hosts| !hosts.is_empty());
        self.pending_wait_order = None;
        self.update_fence_answer(is_primary || self.promotion.is_some());

        if must_wait_for_peer && is_primary {
            self.pending_wait_order = Some(order_number);
            return Ok(());
        }

        if must_wait_for_peer {
            // This host is not the primary yet, so the order can be confirmed at once. With a valid
            // configuration, DRBD will make every write wait for the peer or for the `fence-peer` handler.
            self.check_config_cached()?;
        } else if was_waiting_for_peer
            && is_primary
            && !self.resource.state()?.is_some_and(ResourceState::depends_on_peer)
        {
            // By itself, DRBD would take 10 seconds to notice that the peer is silent.
            self.resource.run_drbdadm(&["disconnect", "--force"])?;
            self.next_attempt_at = Instant::now();
        }
        agent.report(ReplicaReport::WaitOrderConfirmed(order_number));
        Ok(())
    }
}

impl ReplicaStore for DrbdReplica {
    fn user(&self) -> Option<&'static str> {
        None
    }

    fn accepts_writes(&self) -> Result<bool, String> {
        self.resource.is_primary()
    }

    fn declare_origin(&self, host: HostId) -> Result<(), String> {
        self.resource.check_config()?;
        let name = &self.resource.name;
        let state = self.resource.state()?;
        let state = state.ok_or_else(|| format!("run `drbdadm up {name}` on both hosts first"))?;

        let is_new_pair = state.disk == DiskState::Inconsistent && state.peer_disk == DiskState::Inconsistent;
        match state.disk {
            DiskState::UpToDate | DiskState::Consistent => {}
            // Neither disk of a new pair has data yet. A forced promotion makes this disk the source of the
            // initial synchronisation.
            DiskState::Inconsistent if is_new_pair && state.connection == ConnectionState::Connected => {
                self.resource.run_drbdadm(&["primary", "--force"])?;
                self.resource.run_drbdadm(&["secondary"])?;
            }
            DiskState::Absent | DiskState::Inconsistent | DiskState::Outdated | DiskState::Unknown => {
                return Err(format!(
                    "the disk of DRBD resource {name} on this host is not in sync. Connect both hosts first, and check `cat /proc/drbd`"
                ));
            }
        }
        disk::write_replica_file(&self.state_folder()?, &ReplicaFile::for_origin(host))
    }

    fn forget_order_numbers(&mut self) {
        self.pending_wait_order = None;
        self.pending_catch_up_order = None;
    }

    fn configure(&mut self, settings: ReplicaSettings, agent: &AgentLink) -> Result<(), String> {
        if !self.is_listening {
            self.fence_handlers.listen(&self.resource.name)?;
            self.is_listening = true;
        }

        self.settings = Some(settings);
        self.next_full_poll_at = Instant::now();
        self.last_disk_report = None;
        self.peer_progress.last_report = None;
        self.config_check = None;

        if self.is_open_for_migration() {
            agent.report(ReplicaReport::OpenForMigration);
        }

        if let (_, Some(state)) = self.read_state(Instant::now())? {
            // A promotion that a killed keeper left behind may be waiting for its handler, and DRBD accepts
            // no other command until the handler has an answer.
            self.update_fence_answer(state.is_primary || self.promotion.is_some());
            self.publish_minors()?;
            self.check_config_cached()?;
            // DRBD rejects the configured settings while it has two primaries.
            self.allows_two_primaries =
                self.is_open_for_migration() || (state.is_primary && state.peer_is_primary);
            if !self.allows_two_primaries {
                self.resource.apply_settings()?;
            }
        }
        Ok(())
    }

    fn handle_order(&mut self, order: ReplicaOrder, agent: &AgentLink) -> Result<(), String> {
        self.next_full_poll_at = Instant::now();
        match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                self.store_sync_set(&sync_set)?;
                agent.report(ReplicaReport::SyncSetStored(sync_set));
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number } => {
                self.wait_for_standbys(hosts, order_number, agent)?
            }
            ReplicaOrder::AwaitCatchUp { host, order_number } => {
                self.pending_catch_up_order = Some((host, order_number));
            }
            ReplicaOrder::FollowPrimary(host) => self.follow(host)?,
            ReplicaOrder::Reinitialise { keeps_old_replica, .. } => {
                self.last_disk_report = None;
                self.reinitialise(keeps_old_replica)?;
            }
            // The keeper's loop handles this order for every kind of replica.
            ReplicaOrder::StopReplicating => {}
            // The engine orders tasks only for databases.
            ReplicaOrder::RunTask(_) => {}
            // The error is stored instead of returned, so that the order is not retried after the migration
            // has been abandoned.
            ReplicaOrder::OpenForMigration => {
                self.migration_open_error = self.open_for_migration(agent).err()
            }
            ReplicaOrder::Rebuild => {
                // This fails harmlessly if the resource is already disconnected.
                drop(self.resource.run_drbdadm(&["disconnect"]));
                self.is_rebuild_ordered = true;
                self.has_tried_connecting = true;
                self.request_discard(agent)?;
            }
        }
        Ok(())
    }

    fn promote(&mut self, _agent: &AgentLink) -> Result<(), String> {
        self.check_config_cached()?;
        let name = &self.resource.name;
        let state = self.resource.state()?.ok_or_else(|| format!("DRBD resource {name} is not up"))?;
        if state.disk <= DiskState::Inconsistent {
            return Err(format!("the disk of DRBD resource {name} is not in sync on this host"));
        }

        let is_loss_accepted = std::mem::take(&mut self.is_loss_accepted)
            && self.writes_wait_for.as_ref().is_some_and(Vec::is_empty);
        if state.disk == DiskState::Outdated && !is_loss_accepted {
            return Err(format!(
                "the disk of DRBD resource {name} is missing writes on this host. Start the other host, or accept the data loss by running `palisade workload start` with --accept-loss"
            ));
        }

        // An outdated disk gets this far only if an operator has accepted the loss, so force it.
        self.promotion = Some(DrbdPromotion::begin(&self.resource, state.disk == DiskState::Outdated));
        self.followed_host = None;
        self.details.problem = None;
        self.peer_progress.last_report = None;
        self.update_fence_answer(true);
        Ok(())
    }

    fn promotion_result(&mut self) -> Option<Result<(), String>> {
        let result = self.promotion.as_mut()?.result()?;
        self.promotion = None;
        Some(result)
    }

    fn demote(&mut self) -> Result<(), String> {
        self.writes_wait_for = None;
        self.has_tried_connecting = self.has_tried_connecting && self.resource.is_primary() == Ok(false);
        self.next_full_poll_at = Instant::now();
        // A failed start ends with a demotion. Forget a failed check, because the administrator may correct
        // the configuration before the next start.
        self.config_check.take_if(|check| check.result.is_err());
        self.update_fence_answer(false);

        // SAFE-1: a promotion that is still running could make the resource primary after it has been
        // reported as stopped.
        if self.promotion.as_mut().is_some_and(|promotion| !promotion.stop_and_wait(PROMOTION_EXIT_TIMEOUT)) {
            return Err(format!("`drbdadm primary {}` is hung. See `dmesg`", self.resource.name));
        }
        self.promotion = None;

        if self.is_open_for_migration() {
            // Try a plain demotion first. Unless the guest has written, it succeeds even while I/O is frozen,
            // and leaves the disk attached.
            drop(self.resource.demote());
        }

        let deadline = Instant::now() + DEVICE_CLOSE_TIMEOUT;
        while self.resource.is_primary()? {
            if self.resource.state()?.is_some_and(|state| state.is_io_frozen) {
                self.fail_frozen_writes()?;
            }
            match self.resource.demote() {
                Ok(()) => break,
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => pause(Duration::from_millis(50)),
            }
        }
        self.remove_migration_marker()
    }

    /// A standby that is in sync is polled less often, because no client waits for what it observes.
    fn time_to_next_poll(&self) -> Duration {
        let is_synced_standby = self.last_state.is_some_and(|last| !last.is_primary && last.is_in_sync());
        if is_synced_standby && !self.allows_two_primaries { FULL_POLL_INTERVAL / 2 } else { POLL_INTERVAL }
    }

    fn poll(&mut self, agent: &AgentLink) -> Result<(), String> {
        // A reading that another resource's thread took recently can be reused. The keeper has been idle for
        // at least `POLL_INTERVAL`, so such a reading is newer than our last order.
        let max_age = if self.promotion.is_some() { Duration::ZERO } else { POLL_INTERVAL / 2 };
        let since = Instant::now().checked_sub(max_age).unwrap_or_else(Instant::now);
        let (now, state) = self.read_state(since)?;

        if let Some(state) = state
            && self.is_steady(state, now)
        {
            if self.allows_two_primaries && self.is_open_for_migration() {
                self.poll_migration(state, now, agent);
            } else if state.is_primary {
                return self.poll_primary(state, now, agent);
            }
            return Ok(());
        }

        self.next_full_poll_at = now + FULL_POLL_INTERVAL;
        if self.resource.follow_volume_changes(since)? && self.replica_file_folder.is_some() {
            self.replica_file_folder = Some(self.state_folder()?);
            return Ok(());
        }
        self.publish_minors()?;
        let Some(state) = state.filter(|state| state.disk != DiskState::Absent || state.is_primary) else {
            return self.attach(agent);
        };
        self.handle_lost_connection(state);

        // SAFE-13: report a failed local disk before reporting that the peer lags. Otherwise the engine could
        // drop the only good replica from the sync set.
        let disk_result = self.poll_disk(state, agent);
        let may_write = state.is_primary || self.promotion.is_some();
        self.update_fence_answer(may_write);
        if !may_write {
            // Refresh the cached check, which the status shows and which the next promotion uses.
            drop(self.check_config_cached());
        }
        self.forbid_two_primaries(state);

        let role_result = if self.is_open_for_migration() {
            self.poll_migration(state, now, agent);
            Ok(())
        } else if may_write {
            self.poll_primary(state, now, agent)
        } else {
            self.poll_standby(state, now, agent)
        };
        disk_result.and(role_result).and(self.report_disk(state.disk, agent))
    }

    fn details(&self) -> ReplicaDetails {
        let config_error = self.config_check.as_ref().and_then(|check| check.result.clone().err());
        let read_error = self.last_read_error.as_ref().map(|(_, error)| error.clone());
        let problems_by_priority =
            [&read_error, &config_error, &self.disk_problem, &self.address_problem, &self.details.problem];
        let problem = problems_by_priority.into_iter().find_map(Clone::clone);

        let mut notes = Vec::new();
        if let Some(error) = &self.migration_open_error {
            notes.push(format!("the disk was not opened for the last live migration: {error}"));
        }
        ReplicaDetails { problem, notes, ..self.details.clone() }
    }
}

/// Removes the resource's runtime files, because the process keeps running for its other resources.
impl Drop for DrbdReplica {
    fn drop(&mut self) {
        if self.is_listening {
            self.fence_handlers.close(&self.resource.name);
            drop(PrivateFiles.remove(&drbd_minors_file(&self.socket_path())));
        }
    }
}

/// Runs DRBD's `fence-peer` handler, and returns its exit status.
pub(crate) fn fence_peer(resource: &str) -> u8 {
    fence_peer::wait_for_answer(resource)
}

//! DRBD resources. DRBD sends each write to the other host before it acknowledges the write (protocol C). When it loses the other host, all
//! writes wait until its handler `fence-peer` has ended, which ends only after the engine has left the other copy out.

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

/// How often a state is reported that has not changed, because a new agent does not know it.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How often the files of a resource are read while nothing happens to it.
const FULL_LOOK: Duration = Duration::from_secs(1);
/// Between two attempts to connect, or to attach a disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Somebody may change the settings of DRBD.
const CHECK_AGAIN: Duration = Duration::from_secs(300);
/// How long programs may take to close the device. The agent hears the cause before its kill is over, and tries again.
const CLOSING: Duration = Duration::from_millis(2500);
/// How long a promotion may take to end after its handler has refused it.
const PROMOTION_ENDS: Duration = Duration::from_secs(20);

/// One resource.
pub(crate) struct DrbdReplica {
    resource: DrbdResource,
    settings: Option<ReplicaSettings>,
    /// The folder of the file about the attached disks.
    replica_file_folder: Option<PathBuf>,
    /// The last report about the disk.
    last_disk_report: Option<ReplicaReport>,
    last_state: Option<ResourceState>,
    fence_handlers: FencePeerHandlers,
    is_listening: bool,
    /// The hosts that writes wait for. `None`: the engine has not said so yet.
    writes_wait_for: Option<Vec<HostId>>,
    /// When the settings of DRBD were last checked, and the result.
    checked: Option<(Instant, Result<(), String>)>,
    /// An order that is carried out when the copy is complete.
    pending_wait_order: Option<u64>,
    pending_catch_up_order: Option<(HostId, u64)>,
    promotion: Option<DrbdPromotion>,
    /// The last sync set accepts a loss of writes that the one before it did not accept.
    accepts_loss: bool,
    following_host: Option<HostId>,
    /// The disk went away while the writes went on.
    has_missed_writes: bool,
    /// Why the disk is not in use, with the way out.
    disk_problem: Option<String>,
    /// Why DRBD cannot listen for the other host.
    address_problem: Option<String>,
    /// When the state could last not be read, and why.
    unreadable: Option<(Instant, String)>,
    peer_progress: Other,
    next_attempt_at: Instant,
    next_full_look: Instant,
    /// This host has tried to connect since DRBD was last connected.
    has_tried_connecting: bool,
    was_reinitialised: bool,
    /// The last report says that this copy cannot follow the primary.
    discardable_writes: Option<DiscardableWrites>,
    /// An operator wants all data copied again.
    is_rebuild_ordered: bool,
    /// DRBD may still allow two primaries.
    allows_two_primaries: bool,
    /// When the engine was last told that the copy is open.
    migration_open_reported_at: Instant,
    /// Why the disk could not be opened for the last guest that was to arrive.
    not_opened: Option<String>,
    details: ReplicaDetails,
}

/// The other host's copy, as the primary sees it.
struct Other {
    last_followed_at: Instant,
    last_progress: (u64, Instant),
    last_report: Option<(bool, Instant)>,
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
            checked: None,
            pending_wait_order: None,
            pending_catch_up_order: None,
            promotion: None,
            accepts_loss: false,
            following_host: None,
            has_missed_writes: false,
            disk_problem: None,
            address_problem: None,
            unreadable: None,
            peer_progress: Other { last_followed_at: now, last_progress: (0, now), last_report: None },
            next_attempt_at: now,
            next_full_look: now,
            has_tried_connecting: false,
            was_reinitialised: false,
            discardable_writes: None,
            is_rebuild_ordered: false,
            allows_two_primaries: false,
            migration_open_reported_at: now,
            not_opened: None,
            details: ReplicaDetails::default(),
        }
    }

    /// The reason why this resource would lose writes as it is configured.
    pub(crate) fn check_config(&self) -> Result<(), String> {
        state::check_module()?;
        self.resource.check_config()
    }

    /// Why this resource would lose writes, as it was read a short time ago, because a takeover must not wait for a reading.
    fn check_config_cached(&mut self) -> Result<(), String> {
        let now = Instant::now();
        if let Some((at, result)) = &self.checked
            && now < *at + CHECK_AGAIN
        {
            return result.clone();
        }
        let result = self.resource.check_config();
        self.checked = Some((now, result.clone()));
        result
    }

    fn settings(&self) -> Result<&ReplicaSettings, String> {
        self.settings.as_ref().ok_or_else(|| "the agent has not sent its settings yet".to_owned())
    }

    /// The host with the other copy, and its name for people.
    fn peer_host(&self) -> Result<(HostId, String), String> {
        let settings = self.settings()?;
        let mut others = settings.hosts.iter().filter(|(host, _)| **host != settings.local_host);
        match (others.next(), others.next()) {
            (Some((host, there)), None) => Ok((*host, there.name.clone())),
            _ => Err("DRBD 8.4 connects two hosts: write two hosts into `hosts` of the workload".to_owned()),
        }
    }

    /// Where the agent gives its orders.
    fn socket_path(&self) -> PathBuf {
        keeper_socket(Path::new(fence_peer::SOCKET_FOLDER), "drbd", &self.resource.name)
    }

    /// Whether nothing has happened since the last full look.
    fn is_calm(&self, state: ResourceState, now: Instant) -> bool {
        now < self.next_full_look
            && self.promotion.is_none()
            && (!self.allows_two_primaries || (state.is_primary && state.peer_is_primary))
            && self.last_state.is_some_and(|last| state.is_in_sync_with_roles_of(last))
    }

    fn tell_minors(&self) -> Result<(), String> {
        let minors: String = self.resource.minors()?.iter().map(|minor| format!("{minor}\n")).collect();
        // Without the file, the agent asks a program.
        drop(write_if_changed(&drbd_minors_file(&self.socket_path()), &minors, 0o600));
        Ok(())
    }

    fn check_address(&mut self) -> Result<(), String> {
        let checked = self.resource.check_listen_address();
        self.address_problem = checked.clone().err();
        checked
    }

    /// The state at some time from `since` on, and that time.
    fn read(&mut self, since: Instant) -> Result<(Instant, Option<ResourceState>), String> {
        if let Some((_, why)) = self.unreadable.as_ref().filter(|(at, _)| since < *at + RETRY_INTERVAL) {
            return Err(why.clone());
        }
        // Without the module, `drbdadm` expects the configuration of another version.
        let read =
            state::read_since(&[], since).and_then(|_| state::read_since(self.resource.minors()?, since));
        self.unreadable = read.as_ref().err().map(|why| (since, why.clone()));
        read
    }

    fn instruct_handlers(&self, may_write: bool) {
        self.fence_handlers.answer(match &self.writes_wait_for {
            _ if !may_write => FencePeerAnswer::Refuse,
            Some(hosts) if hosts.is_empty() => FencePeerAnswer::Proceed,
            Some(_) | None => FencePeerAnswer::Wait,
        });
    }

    /// Lets frozen writes fail. Otherwise not even SIGKILL ends a program that waits for one. No write is lost that was acknowledged.
    fn fail_frozen_writes(&self) -> Result<(), String> {
        self.resource.run_drbdadm(&["detach", "--force"])?;
        self.resource.run_drbdadm(&["resume-io"]).map(drop)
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
        let is_new = state.disk == DiskState::Inconsistent && state.peer_disk == DiskState::Inconsistent;
        match state.disk {
            DiskState::UpToDate | DiskState::Consistent => {}
            // The first copy of a new pair: neither host has any data yet, and each sees that of the other.
            DiskState::Inconsistent if is_new && state.connection == ConnectionState::Connected => {
                self.resource.run_drbdadm(&["primary", "--force"])?;
                self.resource.run_drbdadm(&["secondary"])?;
            }
            DiskState::Absent | DiskState::Inconsistent | DiskState::Outdated | DiskState::Unknown => {
                return Err(format!(
                    "the disk of DRBD resource {name} on this host is not complete. Connect both hosts first, and see `cat /proc/drbd`"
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
        self.next_full_look = Instant::now();
        self.last_disk_report = None;
        self.peer_progress.last_report = None;
        self.checked = None;
        if self.is_open_for_migration() {
            agent.report(ReplicaReport::OpenForMigration);
        }
        if let (_, Some(state)) = self.read(Instant::now())? {
            // A promotion of a killed keeper may wait for its handler, and DRBD carries out no other command until then.
            self.instruct_handlers(state.is_primary || self.promotion.is_some());
            self.tell_minors()?;
            self.check_config_cached()?;
            // DRBD rejects the settings while it has two primaries.
            self.allows_two_primaries =
                self.is_open_for_migration() || (state.is_primary && state.peer_is_primary);
            if !self.allows_two_primaries {
                self.resource.apply_settings()?;
            }
        }
        Ok(())
    }

    fn handle_order(&mut self, order: ReplicaOrder, agent: &AgentLink) -> Result<(), String> {
        self.next_full_look = Instant::now();
        match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                let file = self.read_replica_file()?;
                let is_new = |loss| !file.sync_set.generations.contains(loss);
                if sync_set.written_by.is_some_and(|by| by.host == file.host) {
                    // A generation may be stored before the takeover that starts it.
                    self.accepts_loss |= sync_set.generations.iter().any(is_new);
                    self.clear_following()?;
                }
                self.write_replica_file(&ReplicaFile { sync_set: sync_set.clone(), ..file })?;
                agent.report(ReplicaReport::SyncSetStored(sync_set));
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number: order } => {
                let is_primary = self.resource.is_primary()?;
                let waits = !hosts.is_empty();
                let was_open = self.promote_if_open()?;
                let waited = self.writes_wait_for.replace(hosts).map_or(was_open, |hosts| !hosts.is_empty());
                self.pending_wait_order = None;
                self.instruct_handlers(is_primary || self.promotion.is_some());
                if waits && is_primary {
                    self.pending_wait_order = Some(order);
                    return Ok(());
                }
                if waits {
                    // From its first write on, DRBD waits for the other host or for the handler.
                    self.check_config_cached()?;
                } else if waited
                    && is_primary
                    && !self.resource.state()?.is_some_and(ResourceState::depends_on_peer)
                {
                    // DRBD itself notices only after 10 seconds that the other host is silent.
                    self.resource.run_drbdadm(&["disconnect", "--force"])?;
                    self.next_attempt_at = Instant::now();
                }
                agent.report(ReplicaReport::WaitOrderConfirmed(order));
            }
            ReplicaOrder::AwaitCatchUp { host, order_number: order } => {
                self.pending_catch_up_order = Some((host, order))
            }
            ReplicaOrder::FollowPrimary(host) => {
                self.following_host = Some(host);
                self.has_tried_connecting = false;
            }
            ReplicaOrder::Reinitialise { keeps_old_replica: keeps_old, .. } => {
                self.last_disk_report = None;
                self.reinitialise(keeps_old)?;
            }
            // The keeper does that for every kind of data.
            ReplicaOrder::StopReplicating => {}
            // The engine orders these only for a database.
            ReplicaOrder::RunTask(_) => {}
            // It is not tried again: by then, the migration may be given up.
            ReplicaOrder::OpenForMigration => self.not_opened = self.open_for_migration(agent).err(),
            ReplicaOrder::Rebuild => {
                // It may not be connected.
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
            return Err(format!("the disk of DRBD resource {name} is not complete on this host"));
        }
        let accepts_loss = std::mem::take(&mut self.accepts_loss)
            && self.writes_wait_for.as_ref().is_some_and(Vec::is_empty);
        if state.disk == DiskState::Outdated && !accepts_loss {
            return Err(format!(
                "DRBD knows that the disk of resource {name} lacks writes on this host. Start the other host, or accept the loss by `palisade workload start` with --accept-loss"
            ));
        }
        // An operator has accepted the loss of the writes that this disk lacks.
        self.promotion = Some(DrbdPromotion::begin(&self.resource, state.disk == DiskState::Outdated));
        self.following_host = None;
        self.peer_progress.last_report = None;
        self.instruct_handlers(true);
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
        self.next_full_look = Instant::now();
        // A start that has failed ends here. The administrator may correct the settings before the next one.
        self.checked.take_if(|(_, result)| result.is_err());
        self.instruct_handlers(false);
        // SAFE-1: otherwise the resource could become primary after its stop.
        if self.promotion.as_mut().is_some_and(|promotion| !promotion.stop_and_wait(PROMOTION_ENDS)) {
            return Err(format!("`drbdadm primary {}` does not end. See `dmesg`", self.resource.name));
        }
        self.promotion = None;
        if self.is_open_for_migration() {
            // Unless a guest has written, this also succeeds while DRBD is frozen, and the disk stays attached.
            drop(self.resource.demote());
        }
        let end = Instant::now() + CLOSING;
        while self.resource.is_primary()? {
            if self.resource.state()?.is_some_and(|state| state.is_io_frozen) {
                self.fail_frozen_writes()?;
            }
            match self.resource.demote() {
                Ok(()) => break,
                Err(why) if Instant::now() > end => return Err(why),
                Err(_) => pause(Duration::from_millis(50)),
            }
        }
        self.close_after_migration()
    }

    /// Nothing waits for what a complete standby sees.
    fn time_to_next_poll(&self) -> Duration {
        let is_standby = self.last_state.is_some_and(|last| !last.is_primary && last.is_in_sync());
        if is_standby && !self.allows_two_primaries { FULL_LOOK / 2 } else { POLL_INTERVAL }
    }

    fn poll(&mut self, agent: &AgentLink) -> Result<(), String> {
        // The keeper has waited for at least `LOOK`, so no order of this resource is newer than such a reading.
        let age = if self.promotion.is_some() { Duration::ZERO } else { POLL_INTERVAL / 2 };
        let since = Instant::now().checked_sub(age).unwrap_or_else(Instant::now);
        let (now, state) = self.read(since)?;
        if let Some(state) = state.filter(|state| self.is_calm(*state, now)) {
            if self.allows_two_primaries && self.is_open_for_migration() {
                self.poll_migration(state, now, agent);
            } else if state.is_primary {
                return self.poll_primary(state, now, agent);
            }
            return Ok(());
        }
        self.next_full_look = now + FULL_LOOK;
        if self.resource.has_grown() && self.replica_file_folder.is_some() {
            self.replica_file_folder = Some(self.state_folder()?);
            return Ok(());
        }
        self.tell_minors()?;
        let Some(state) = state.filter(|state| state.disk != DiskState::Absent || state.is_primary) else {
            return self.attach(agent);
        };
        self.handle_lost_connection(state);
        // SAFE-13: the engine hears of a failed disk before it hears that the other copy lags.
        let noted = self.poll_disk(state, agent);
        let may_write = state.is_primary || self.promotion.is_some();
        self.instruct_handlers(may_write);
        if !may_write {
            // People see the result, and a start fails with it.
            drop(self.check_config_cached());
        }
        self.forbid_two_primaries(state);
        let looked = if self.is_open_for_migration() {
            self.poll_migration(state, now, agent);
            Ok(())
        } else if may_write {
            self.poll_primary(state, now, agent)
        } else {
            self.poll_standby(state, now, agent)
        };
        noted.and(looked).and(self.report_disk(state.disk, agent))
    }

    fn details(&self) -> ReplicaDetails {
        let objection = self.checked.as_ref().and_then(|(_, result)| result.clone().err());
        let unreadable = self.unreadable.as_ref().map(|(_, why)| why.clone());
        let problems =
            [&unreadable, &objection, &self.disk_problem, &self.address_problem, &self.details.problem];
        let problem = problems.into_iter().find_map(Clone::clone);
        let notes = self
            .not_opened
            .iter()
            .map(|why| format!("the disk was not opened for the last live migration: {why}"));
        ReplicaDetails { problem, notes: notes.collect(), ..self.details.clone() }
    }
}

/// The process goes on with the other resources.
impl Drop for DrbdReplica {
    fn drop(&mut self) {
        if self.is_listening {
            self.fence_handlers.close(&self.resource.name);
            drop(PrivateFiles.remove(&drbd_minors_file(&self.socket_path())));
        }
    }
}

/// The handler `fence-peer`. Returns its exit status.
pub(crate) fn fence_peer(resource: &str) -> u8 {
    fence_peer::wait_for_answer(resource)
}

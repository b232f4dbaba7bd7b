//! Implements the fence commands for one host's access to a set of shared disks.
//!
//! The host that a driver isolates is its *fenced host*. The *sender* is the host on which the driver runs.
//! Each *incarnation* of a host (one run, until the host reboots or its agent stops) has its own key.
//!
//! - `Off` removes the key of one incarnation of the fenced host from every disk.
//! - `On` registers the fenced host's key, and works only on that host itself.
//! - `Read` reports whether the fenced host can still write.
//! - `VerifyPath` checks that the disks are reserved and the sender is registered, so that a fence would
//!   work.
//!
//! Disk commands block, so each fence command runs on its own thread.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_os::sync::lock;
use palisade_proto::Incarnation;
use tokio::sync::{Semaphore, oneshot};

mod errors;
mod registration;
mod renewal;

use super::ScsiConfig;
use super::io_path::{CommandContext, IoPath, ReservationOutcome, StorageFabric};
use super::key::ReservationKey;
use super::reservation::{
    HostIdentifier, Registrant, Registrations, Reservation, ReservationCapabilities, ReservationCommand,
    combine_readings, malformed_reply_error,
};
use crate::text::sanitize;
use crate::{FenceDriver, Warrant};
use errors::{
    agent_required, not_reserved, registration_incomplete, shared_host_identifier, wrong_reservation_kind,
};

/// The stack size of a command's thread. The stack is small because the agent locks its memory into RAM.
const THREAD_STACK_BYTES: usize = 128 * 1024;
/// How many of the fenced host's NVMe Host Identifiers are remembered. A host normally has one, but gets a
/// new one when it is reinstalled.
const MAX_REMEMBERED_IDENTIFIERS: usize = 16;

/// The host that sends fence commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceSender {
    /// The host's current incarnation, which determines its reservation key.
    pub incarnation: Incarnation,
    /// Whether this is the first incarnation since the host booted. If not, the kernel may still hold writes
    /// of an earlier incarnation that the disk has rejected.
    pub is_first_since_boot: bool,
}

/// The driver that isolates one host from its shared disks.
pub struct ScsiDriver<F> {
    config: Arc<ScsiConfig>,
    sender: Option<FenceSender>,
    fabric: Arc<F>,
    /// Allows one command at a time, so that threads do not pile up while a disk hangs.
    command_slot: Arc<Semaphore>,
    /// The NVMe Host Identifiers with which this driver has seen the fenced host registered, oldest first.
    fenced_host_identifiers: Arc<Mutex<VecDeque<HostIdentifier>>>,
}

impl<F: StorageFabric> FenceDriver for ScsiDriver<F> {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.run_on_thread(command, &warrant)).await
    }
}

impl<F: StorageFabric> ScsiDriver<F> {
    /// Creates the driver without accessing any disk. `sender` is `None` for an operator's manual commands,
    /// which have no key and can only read.
    #[must_use]
    pub fn new(config: ScsiConfig, sender: Option<FenceSender>, fabric: F) -> Self {
        Self {
            config: Arc::new(config),
            sender,
            fabric: Arc::new(fabric),
            command_slot: Arc::new(Semaphore::new(1)),
            fenced_host_identifiers: Arc::default(),
        }
    }

    async fn run_on_thread(
        &self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // If an earlier command is stuck in the kernel, this waits until `run` gives up at the deadline.
        let permit =
            Arc::clone(&self.command_slot).acquire_owned().await.map_err(|_| DeviceError::Cancelled)?;

        let (result_tx, result_rx) = oneshot::channel();
        let sender = self.sender;
        let config = Arc::clone(&self.config);
        let fabric = Arc::clone(&self.fabric);
        let warrant = warrant.clone();
        let identifiers = Arc::clone(&self.fenced_host_identifiers);
        let run_job = move || {
            let job = ScsiJob {
                config: &config,
                sender,
                fabric: &*fabric,
                context: CommandContext { warrant: &warrant, reply: &result_tx },
                fenced_host_identifiers: &identifiers,
            };
            let result = job.execute(command);
            drop(permit);
            // The caller may have stopped waiting.
            let _ = result_tx.send(result);
        };

        std::thread::Builder::new()
            .name("palisade-scsi".to_owned())
            .stack_size(THREAD_STACK_BYTES)
            .spawn(run_job)
            .map_err(|error| DeviceError::Refused { code: format!("cannot start a thread: {error}") })?;
        result_rx.await.unwrap_or(Err(DeviceError::Cancelled))
    }
}

/// The blocking execution of one fence command.
struct ScsiJob<'a> {
    config: &'a ScsiConfig,
    sender: Option<FenceSender>,
    fabric: &'a dyn StorageFabric,
    context: CommandContext<'a>,
    fenced_host_identifiers: &'a Mutex<VecDeque<HostIdentifier>>,
}

/// One shared disk, which is a SCSI logical unit (LUN) or an NVMe namespace, and this host's paths to it.
struct LogicalUnit<'a> {
    name: &'a str,
    /// The paths on which the disk has confirmed its identity.
    paths: Vec<IoPath>,
    /// The error of the last path that was dropped because it did not answer.
    path_failure: Option<DeviceError>,
}

impl ScsiJob<'_> {
    fn execute(&self, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
        // The warrant's `protected_writers` are the members of the cluster. The list is empty until this host
        // has joined.
        let has_joined_cluster = !self.context.warrant.protected_writers.is_empty();
        match command {
            DeviceCommand::Off => self.isolate(),
            // SAFE-1: this host has already joined the cluster, so another host may have fenced it since.
            // Registering unconditionally would undo that fence, so only restore a lost reservation.
            DeviceCommand::On if has_joined_cluster => self.renew_reservations(),
            DeviceCommand::On => self.register_all(),
            DeviceCommand::Read => self.read_all_luns().map(DeviceResponse::Reading),
            DeviceCommand::VerifyPath => self.verify_path(),
        }
    }

    fn runs_on_fenced_host(&self) -> bool {
        self.sender.is_some_and(|sender| sender.incarnation.host == self.config.fenced_host)
    }

    fn sender_key(&self) -> Option<ReservationKey> {
        self.sender.map(|sender| self.config.key_for(sender.incarnation))
    }

    /// Opens all configured disks and verifies their identities. Fails if any disk has no working path.
    fn open_luns(&self) -> Result<Vec<LogicalUnit<'_>>, DeviceError> {
        let mut luns = Vec::new();
        for name in &self.config.settings.luns {
            let mut lun = LogicalUnit { name, paths: self.fabric.paths(name)?, path_failure: None };
            if lun.paths.is_empty() {
                return Err(DeviceError::Unreachable {
                    error: format!(
                        "this host has no path to the disk {name}. Check the connection to the storage"
                    ),
                });
            }
            lun.verify_identity(self)?;
            luns.push(lun);
        }
        Ok(luns)
    }

    /// Removes the key of the incarnation in `Warrant::target_incarnation` from every disk.
    fn isolate(&self) -> Result<DeviceResponse, DeviceError> {
        let Some(victim) = self.context.warrant.target_incarnation else { return Err(agent_required()) };
        let Some(own_key) = self.sender_key() else { return Err(agent_required()) };
        if victim.host != self.config.fenced_host || self.runs_on_fenced_host() {
            return Err(DeviceError::Refused {
                code: format!(
                    "the fence device cannot isolate {victim}: the device is for another host, or a host tried to isolate itself"
                ),
            });
        }

        let victim_key = self.config.key_for(victim);
        let mut has_removed_key = false;
        for mut lun in self.open_luns()? {
            match self.remove_key(&mut lun, own_key, victim_key) {
                Ok(was_registered) => has_removed_key |= was_registered,
                // The host has already lost access to some of its disks, so the error must not suggest that
                // the command had no effect.
                Err(error) if has_removed_key => {
                    let detail = sanitize(&format!(
                        "the host was isolated from some of its disks, but not from all: {error}"
                    ));
                    return Err(DeviceError::MalformedResponse { detail });
                }
                Err(error) => return Err(error),
            }
        }
        if has_removed_key { Ok(DeviceResponse::Acknowledged) } else { Ok(DeviceResponse::AlreadyInState) }
    }

    /// Removes `victim_key` from one disk. Returns whether the key was registered there.
    fn remove_key(
        &self,
        lun: &mut LogicalUnit<'_>,
        own_key: ReservationKey,
        victim_key: ReservationKey,
    ) -> Result<bool, DeviceError> {
        if !lun.read_registrations(self)?.has_key(victim_key) {
            return Ok(false);
        }
        self.preempt_on_any_path(
            lun,
            ReservationCommand::PreemptAndAbort { key: own_key, victim: victim_key },
        )?;
        Ok(true)
    }

    /// Tries `preempt` on each path until it succeeds. One path is enough, because all paths share the disk's
    /// list of registrations (SPC-4 section 5.13.1, NVMe section 8.19).
    fn preempt_on_any_path(
        &self,
        lun: &mut LogicalUnit<'_>,
        preempt: ReservationCommand,
    ) -> Result<(), DeviceError> {
        let mut unreachable_error = None;
        let mut conflicting_path = None;
        for path in &mut lun.paths {
            match path.send_command(preempt, self.context) {
                Ok(ReservationOutcome::Done) => return Ok(()),
                Ok(ReservationOutcome::Conflict) => conflicting_path = Some(path.name().to_owned()),
                Err(error @ DeviceError::Unreachable { .. }) => unreachable_error = Some(error),
                Err(error) => return Err(error),
            }
        }

        // An unanswered command may have been executed, so this error takes precedence over a conflict.
        if let Some(error) = unreachable_error {
            return Err(error);
        }
        let path = conflicting_path.unwrap_or_default();
        let code = format!(
            "{}: reservation conflict on {path}. Either this host is not registered, or another host has already removed the fenced host's key",
            lun.name
        );
        Err(DeviceError::Refused { code })
    }

    /// Checks that every disk is reserved, and that this host is registered on it.
    fn verify_path(&self) -> Result<DeviceResponse, DeviceError> {
        let mut reading = DeviceReading::Off;
        for mut lun in self.open_luns()? {
            lun.read_capabilities(self)?;
            let registrations = lun.read_registrations(self)?;
            match registrations.reservation {
                Reservation::RegistrantsOnly { .. } => {}
                Reservation::Other { kind } => return Err(wrong_reservation_kind(lun.name, kind)),
                // In shadow mode, the cluster only reports what it would do. Hosts neither register nor
                // reserve, so a missing reservation is expected.
                Reservation::None if self.config.is_shadow_mode => {
                    reading = combine_readings(reading, DeviceReading::Unknown);
                    continue;
                }
                Reservation::None => {
                    return Err(not_reserved(
                        lun.name,
                        &self.config.unregistered_hosts(lun.name, &registrations),
                    ));
                }
            }
            if self.runs_on_fenced_host()
                && registrations.has_key(self.config.fenced_host_keys().provisional())
            {
                return Err(registration_incomplete(lun.name));
            }
            self.check_sender_is_registered(&mut lun, &registrations)?;
            reading = combine_readings(reading, self.read_lun(&mut lun)?);
        }
        let identity = DeviceIdentity(self.config.settings.luns.join(" "));
        Ok(DeviceResponse::PathVerified(VerifiedFencePath { identity, may_fence: true, reading }))
    }

    /// Fails unless the sender is registered on enough paths.
    ///
    /// One registered path is enough to fence another host. On the fenced host itself, all paths must be
    /// registered, because its workloads may write through any of them.
    fn check_sender_is_registered(
        &self,
        lun: &mut LogicalUnit<'_>,
        registrations: &Registrations,
    ) -> Result<(), DeviceError> {
        // An operator's manual check has no key to look for.
        let Some(own_key) = self.sender_key() else { return Ok(()) };
        let path_count = lun.paths.len();
        let (registered, required) = if self.runs_on_fenced_host() {
            (lun.count_registered_paths(self, registrations, own_key)?, path_count)
        } else {
            (registrations.count_key(own_key), 1)
        };
        if registered >= required {
            return Ok(());
        }
        let code = format!(
            "{}: only {registered} of {path_count} paths of this host are registered. On this host, run `systemctl stop palisade` and then `systemctl start palisade`",
            lun.name
        );
        Err(DeviceError::Refused { code })
    }

    fn read_all_luns(&self) -> Result<DeviceReading, DeviceError> {
        let mut reading = DeviceReading::Off;
        for lun in &mut self.open_luns()? {
            reading = combine_readings(reading, self.read_lun(lun)?);
        }
        Ok(reading)
    }

    /// Determines whether the fenced host can write to `lun`. Every path is queried, in case a faulty storage
    /// array keeps a separate list of registrations for each port.
    fn read_lun(&self, lun: &mut LogicalUnit<'_>) -> Result<DeviceReading, DeviceError> {
        let mut reading = DeviceReading::Off;
        for registrations in lun.read_registrations_on_each_path(self)? {
            self.check_identifier_is_not_shared(lun.name, &registrations)?;
            reading = combine_readings(reading, self.reading_from(&registrations));
        }
        Ok(reading)
    }

    /// Fails if another host is registered with one of the fenced host's NVMe Host Identifiers.
    ///
    /// SAFE-4: the fenced host could write through that registration even without a key of its own.
    fn check_identifier_is_not_shared(
        &self,
        lun: &str,
        registrations: &Registrations,
    ) -> Result<(), DeviceError> {
        let host_keys = self.config.fenced_host_keys();
        let identifiers = lock(self.fenced_host_identifiers);
        for registrant in &registrations.registrants {
            if let Some(identifier) = registrant.host
                && identifiers.contains(&identifier)
                && !host_keys.contains(registrant.key)
            {
                return Err(shared_host_identifier(lun, identifier, registrant.key));
            }
        }
        Ok(())
    }

    fn remember_fenced_host_identifiers(&self, registrations: &Registrations) {
        let host_keys = self.config.fenced_host_keys();
        let mut identifiers = lock(self.fenced_host_identifiers);
        for registrant in &registrations.registrants {
            if let Some(identifier) = registrant.host
                && host_keys.contains(registrant.key)
                && !identifiers.contains(&identifier)
            {
                if identifiers.len() == MAX_REMEMBERED_IDENTIFIERS {
                    identifiers.pop_front();
                }
                identifiers.push_back(identifier);
            }
        }
    }

    /// Derives the fenced host's state from a disk's registrations. On means that the host can write, and off
    /// means that it is isolated.
    fn reading_from(&self, registrations: &Registrations) -> DeviceReading {
        let host_keys = self.config.fenced_host_keys();

        // When a host reads its own state, `On` means that it has finished registering. The registration is
        // incomplete if keys of its earlier incarnations remain, or if the disk has a reservation of another
        // type.
        if self.runs_on_fenced_host()
            && let Some(own_key) = self.sender_key()
            && registrations.has_key(own_key)
        {
            let has_stale_key = registrations.keys().any(|key| host_keys.contains(key) && key != own_key);
            let has_foreign_reservation = matches!(registrations.reservation, Reservation::Other { .. });
            if has_stale_key || has_foreign_reservation {
                return DeviceReading::Unknown;
            }
            return DeviceReading::On;
        }

        // SAFE-4: any key of the host lets it write, even the key of an earlier incarnation.
        if registrations.keys().any(|key| host_keys.contains(key)) {
            return DeviceReading::On;
        }
        match registrations.reservation {
            Reservation::RegistrantsOnly { .. } => DeviceReading::Off,
            // SAFE-4: without this type of reservation, an unregistered host may still be able to write.
            Reservation::None | Reservation::Other { .. } => DeviceReading::Unknown,
        }
    }
}

impl LogicalUnit<'_> {
    /// SAFE-4: checks that each path leads to the configured disk. The identifier in sysfs is not enough,
    /// because it dates from when the kernel discovered the path. Paths that do not answer are dropped, and
    /// at least one must remain.
    fn verify_identity(&mut self, job: &ScsiJob<'_>) -> Result<(), DeviceError> {
        for mut path in std::mem::take(&mut self.paths) {
            let names = match path.read_names(self.name, job.context) {
                Ok(names) => names,
                Err(error @ DeviceError::Unreachable { .. }) => {
                    self.path_failure = Some(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            if !names.iter().any(|name| name == self.name) {
                let found = if names.is_empty() { "nothing".to_owned() } else { names.join(" ") };
                return Err(DeviceError::WrongIdentity {
                    expected: DeviceIdentity(self.name.to_owned()),
                    found: DeviceIdentity(found),
                });
            }
            self.paths.push(path);
        }
        match &self.path_failure {
            Some(error) if self.paths.is_empty() => Err(error.clone()),
            Some(_) | None => Ok(()),
        }
    }

    /// Reads the disk's capabilities. Fails if the disk reports that it lacks the required type of
    /// reservation.
    fn read_capabilities(&mut self, job: &ScsiJob<'_>) -> Result<ReservationCapabilities, DeviceError> {
        let mut replies = self.query_each_path(|path| path.read_capabilities(job.context))?;
        let capabilities = replies
            .pop()
            .ok_or_else(|| malformed_reply_error(format!("{} has no working path", self.name)))?;
        if capabilities.supports_registrants_only == Some(false) {
            let code = format!(
                "{} does not support reservations of type Write Exclusive - Registrants Only",
                self.name
            );
            return Err(DeviceError::Refused { code });
        }
        Ok(capabilities)
    }

    /// Counts this host's paths that are registered with `key`. An NVMe path counts if its Host Identifier is
    /// registered with the key.
    fn count_registered_paths(
        &mut self,
        job: &ScsiJob<'_>,
        registrations: &Registrations,
        key: ReservationKey,
    ) -> Result<usize, DeviceError> {
        let mut count = 0;
        for path in &mut self.paths {
            let Some(host) = path.read_host_identifier(job.context)? else {
                // A SCSI disk lists the key once for each registered path.
                return Ok(registrations.count_key(key));
            };
            if registrations.registrants.contains(&Registrant { key, host: Some(host) }) {
                count += 1;
            }
        }
        Ok(count)
    }

    /// Returns the registrations as reported on the first path that answers.
    fn read_registrations(&mut self, job: &ScsiJob<'_>) -> Result<Registrations, DeviceError> {
        let first_reply = self.read_registrations_on_each_path(job)?.into_iter().next();
        first_reply.ok_or_else(|| malformed_reply_error(format!("{} has no working path", self.name)))
    }

    fn read_registrations_on_each_path(
        &mut self,
        job: &ScsiJob<'_>,
    ) -> Result<Vec<Registrations>, DeviceError> {
        let replies = self.query_each_path(|path| path.read_registrations(job.context))?;
        for registrations in &replies {
            job.remember_fenced_host_identifiers(registrations);
        }
        Ok(replies)
    }

    /// Runs `query` on every path, and returns the replies. Unreachable paths are skipped, as long as at
    /// least one path answers.
    fn query_each_path<T>(
        &mut self,
        mut query: impl FnMut(&mut IoPath) -> Result<T, DeviceError>,
    ) -> Result<Vec<T>, DeviceError> {
        let mut replies = Vec::new();
        let mut unreachable_error = None;
        for path in &mut self.paths {
            match query(path) {
                Ok(reply) => replies.push(reply),
                Err(error @ DeviceError::Unreachable { .. }) => unreachable_error = Some(error),
                Err(error) => return Err(error),
            }
        }
        match unreachable_error {
            Some(error) if replies.is_empty() => Err(error),
            Some(_) | None => Ok(replies),
        }
    }
}

#[cfg(test)]
mod nvme_tests;
#[cfg(test)]
mod tests;

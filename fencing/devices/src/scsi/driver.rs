//! The device: the paths of one host to its logical units, as their registrations say.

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
    combine_readings, garbled_reply_error,
};
use crate::text::sanitize;
use crate::{FenceDriver, Warrant};
use errors::{half_registered, needs_agent, not_reserved, shared_host_identifier, wrong_reservation_kind};

/// For a thread that waits in the kernel; all of it is resident where memory is locked.
const STACK_BYTES: usize = 128 * 1024;
/// By so many Host Identifiers a host is remembered, the latest ones. It has one, or a new one with each installation.
const IDENTIFIERS_MAX: usize = 16;

/// Who gives the orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceSender {
    /// This life, with whose key they are given.
    pub incarnation: Incarnation,
    /// Whether it is the first one of its host's boot. The kernel's memory may hold what an earlier one of the same boot wrote and
    /// was not allowed to bring to the disk.
    pub is_first_since_boot: bool,
}

/// The paths of one host to shared disks.
pub struct ScsiDriver<F> {
    config: Arc<ScsiConfig>,
    me: Option<FenceSender>,
    fabric: Arc<F>,
    /// A command may hang in the kernel for as long as the disk likes: no second one joins it.
    one: Arc<Semaphore>,
    known_by: Arc<Mutex<VecDeque<HostIdentifier>>>,
}

impl<F: StorageFabric> FenceDriver for ScsiDriver<F> {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.carry_out(command, &warrant)).await
    }
}

impl<F: StorageFabric> ScsiDriver<F> {
    /// A device that nothing has been asked of yet. `me`: the life with whose key orders are given; none for a look by hand.
    #[must_use]
    pub fn new(config: ScsiConfig, me: Option<FenceSender>, fabric: F) -> Self {
        Self {
            config: Arc::new(config),
            me,
            fabric: Arc::new(fabric),
            one: Arc::new(Semaphore::new(1)),
            known_by: Arc::default(),
        }
    }

    async fn carry_out(
        &self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // Waits for one that hangs, as long as there is time.
        let turn = Arc::clone(&self.one).acquire_owned().await.map_err(|_| DeviceError::Cancelled)?;
        let (me, (reply, answer)) = (self.me, oneshot::channel());
        let (config, fabric, warrant) = (Arc::clone(&self.config), Arc::clone(&self.fabric), warrant.clone());
        let known_by = Arc::clone(&self.known_by);
        let work = move || {
            let talk = CommandContext { warrant: &warrant, reply: &reply };
            let job =
                ScsiJob { config: &config, sender: me, fabric: &*fabric, context: talk, known_by: &known_by };
            let outcome = job.carry_out(command);
            drop(turn);
            // Whoever asked may have gone.
            let _ = reply.send(outcome);
        };
        std::thread::Builder::new()
            .name("palisade-scsi".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(work)
            .map_err(|error| DeviceError::Refused { code: format!("cannot start a thread: {error}") })?;
        answer.await.unwrap_or(Err(DeviceError::Cancelled))
    }
}

/// One command, on a thread of its own.
struct ScsiJob<'a> {
    config: &'a ScsiConfig,
    sender: Option<FenceSender>,
    fabric: &'a dyn StorageFabric,
    context: CommandContext<'a>,
    /// By which Host Identifiers this host was seen registered (NVMe), since this device is there.
    known_by: &'a Mutex<VecDeque<HostIdentifier>>,
}

/// One logical unit and the paths to it.
struct LogicalUnit<'a> {
    name: &'a str,
    /// Those that have shown whose they are.
    paths: Vec<IoPath>,
    /// Why another one has not.
    path_failure: Option<DeviceError>,
}

impl ScsiJob<'_> {
    fn carry_out(&self, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
        match command {
            DeviceCommand::Off => self.off(),
            DeviceCommand::On if self.context.warrant.protected_writers.is_empty() => self.register_all(),
            // SAFE-1: a member may have been isolated, so it never registers as a new life does.
            DeviceCommand::On => self.renew_reservations(),
            DeviceCommand::Read => self
                .open_luns()?
                .iter_mut()
                .try_fold(DeviceReading::Off, |reads, lun| Ok(combine_readings(reads, self.reading(lun)?)))
                .map(DeviceResponse::Reading),
            DeviceCommand::VerifyPath => self.prove(),
        }
    }

    /// Whether the host is this one, whose paths this process opens.
    fn is_own(&self) -> bool {
        self.sender.is_some_and(|me| me.incarnation.host == self.config.fenced_host)
    }

    /// Every logical unit, each by at least one path, and each the one that its name says.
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
            lun.identify(self)?;
            luns.push(lun);
        }
        Ok(luns)
    }

    /// Takes the key of the life that the order names. By one path: the list of registrations is the logical unit's, not the path's
    /// (SPC-4 5.13.1; NVMe 8.19).
    fn off(&self) -> Result<DeviceResponse, DeviceError> {
        let Some(victim) = self.context.warrant.target_incarnation else { return Err(needs_agent()) };
        let Some(me) = self.sender else { return Err(needs_agent()) };
        if victim.host != self.config.fenced_host || self.is_own() {
            return Err(DeviceError::Refused {
                code: format!(
                    "the fence device cannot isolate {victim}: the device is for another host, or a host tried to isolate itself"
                ),
            });
        }
        let (mine, theirs) = (self.config.key_for(me.incarnation), self.config.key_for(victim));
        let (mut took, mut failed) = (false, None);
        for mut lun in self.open_luns()? {
            if !lun.read_registrations(self)?.has_key(theirs) {
                continue;
            }
            match self.take(&mut lun, ReservationCommand::PreemptAndAbort { key: mine, victim: theirs }) {
                Ok(()) => took = true,
                Err(failure) => {
                    failed = Some(failure);
                    break;
                }
            }
        }
        match failed {
            // It has lost some of its paths: nobody may take this for an order that did nothing.
            Some(failure) if took => Err(DeviceError::MalformedResponse {
                detail: sanitize(&format!(
                    "the host was isolated from some of its disks, but not from all: {failure}"
                )),
            }),
            Some(failure) => Err(failure),
            None if took => Ok(DeviceResponse::Acknowledged),
            None => Ok(DeviceResponse::AlreadyInState),
        }
    }

    /// By the first path of ours that is there and allowed to.
    fn take(&self, lun: &mut LogicalUnit<'_>, out: ReservationCommand) -> Result<(), DeviceError> {
        let (mut silent, mut conflict) = (None, None);
        for path in &mut lun.paths {
            match path.send_order(out, self.context) {
                Ok(ReservationOutcome::Done) => return Ok(()),
                Ok(ReservationOutcome::Conflict) => conflict = Some(path.name().to_owned()),
                Err(failure @ DeviceError::Unreachable { .. }) => silent = Some(failure),
                Err(failure) => return Err(failure),
            }
        }
        match (silent, conflict) {
            // What a silent path was sent may have been carried out.
            (Some(failure), _) => Err(failure),
            (None, conflict) => {
                let path = conflict.unwrap_or_default();
                let code = format!(
                    "{}: reservation conflict on {path}. Either this host is not registered, or another host has already removed the fenced host's key",
                    lun.name
                );
                Err(DeviceError::Refused { code })
            }
        }
    }

    fn prove(&self) -> Result<DeviceResponse, DeviceError> {
        let mut reads = DeviceReading::Off;
        for mut lun in self.open_luns()? {
            lun.read_capabilities(self)?;
            let look = lun.read_registrations(self)?;
            match look.reservation {
                Reservation::Ours { .. } => {}
                Reservation::Other { kind } => return Err(wrong_reservation_kind(lun.name, kind)),
                Reservation::None if self.config.is_shadow_mode => {
                    reads = combine_readings(reads, DeviceReading::Unknown);
                    continue;
                }
                Reservation::None => {
                    return Err(not_reserved(lun.name, &self.config.unregistered_hosts(lun.name, &look)));
                }
            }
            if self.is_own() && look.has_key(self.config.fenced_host_keys().provisional()) {
                return Err(half_registered(lun.name));
            }
            self.is_registered(&mut lun, &look)?;
            reads = combine_readings(reads, self.reading(&mut lun)?);
        }
        let identity = DeviceIdentity(self.config.settings.luns.join(" "));
        Ok(DeviceResponse::PathVerified(VerifiedFencePath { identity, may_fence: true, reading: reads }))
    }

    /// Of another host it takes one path to give the order; of its own a host needs each. A look by hand has no key.
    fn is_registered(&self, lun: &mut LogicalUnit<'_>, look: &Registrations) -> Result<(), DeviceError> {
        let Some(mine) = self.sender.map(|me| self.config.key_for(me.incarnation)) else { return Ok(()) };
        let registered = if self.is_own() {
            lun.registered(self, look, mine)?
        } else {
            look.keys().filter(|key| *key == mine).count()
        };
        let paths = lun.paths.len();
        if registered >= if self.is_own() { paths } else { 1 } {
            return Ok(());
        }
        let code = format!(
            "{}: only {registered} of {paths} paths of this host are registered. On this host, run `systemctl stop palisade` and then `systemctl start palisade`",
            lun.name
        );
        Err(DeviceError::Refused { code })
    }

    /// What one logical unit reads, by every path of ours that answers: a target whose ports keep lists of their own shows it here.
    fn reading(&self, lun: &mut LogicalUnit<'_>) -> Result<DeviceReading, DeviceError> {
        let looks = lun.looks(self)?;
        for look in &looks {
            self.is_known_by_nobody_else(lun.name, look)?;
        }
        Ok(looks.iter().map(|look| self.read(look)).fold(DeviceReading::Off, combine_readings))
    }

    /// SAFE-4: a host that lost its key writes on where another one has its Host Identifier and is registered.
    fn is_known_by_nobody_else(&self, lun: &str, look: &Registrations) -> Result<(), DeviceError> {
        let of_host = self.config.fenced_host_keys();
        let known_by = lock(self.known_by);
        let other = look.registrants.iter().filter(|there| !of_host.contains(there.key));
        let mut other = other.filter_map(|there| there.host.map(|host| (host, there.key)));
        match other.find(|(host, _)| known_by.contains(host)) {
            Some((host, key)) => Err(shared_host_identifier(lun, host, key)),
            None => Ok(()),
        }
    }

    fn remember(&self, look: &Registrations) {
        let of_host = self.config.fenced_host_keys();
        let mut known_by = lock(self.known_by);
        let its = look.registrants.iter().filter(|there| of_host.contains(there.key));
        for host in its.filter_map(|there| there.host) {
            if known_by.contains(&host) {
                continue;
            }
            if known_by.len() == IDENTIFIERS_MAX {
                known_by.pop_front();
            }
            known_by.push_back(host);
        }
    }

    fn read(&self, look: &Registrations) -> DeviceReading {
        let of_host = self.config.fenced_host_keys();
        let has = |key: &ReservationKey| of_host.contains(*key);
        let (some, reserved) =
            (look.keys().any(|key| has(&key)), matches!(look.reservation, Reservation::Ours { .. }));
        let own = self.sender.filter(|_| self.is_own()).map(|me| self.config.key_for(me.incarnation));
        match own {
            // Open is: this life and no earlier one, and no reservation that keeps it out.
            Some(mine) if look.has_key(mine) => {
                let alone = !look.keys().any(|key| has(&key) && key != mine);
                let kept_out = matches!(look.reservation, Reservation::Other { .. });
                if alone && !kept_out { DeviceReading::On } else { DeviceReading::Unknown }
            }
            // SAFE-4: whichever life's it is, on whichever path.
            Some(_) | None if some => DeviceReading::On,
            // SAFE-4: without a reservation of ours an unregistered host writes as it likes.
            Some(_) | None if !reserved => DeviceReading::Unknown,
            Some(_) | None => DeviceReading::Off,
        }
    }
}

impl LogicalUnit<'_> {
    /// SAFE-4: each path that is used leads to the logical unit with that name. What the kernel has noted is from when it found the
    /// disk. A path that does not answer is not used for anything else either: at least one does.
    fn identify(&mut self, job: &ScsiJob<'_>) -> Result<(), DeviceError> {
        for mut path in std::mem::take(&mut self.paths) {
            let found = match path.read_names(self.name, job.context) {
                Ok(found) => found,
                Err(failure @ DeviceError::Unreachable { .. }) => {
                    self.path_failure = Some(failure);
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            if !found.iter().any(|name| name == self.name) {
                let found = if found.is_empty() { "nothing".to_owned() } else { found.join(" ") };
                return Err(DeviceError::WrongIdentity {
                    expected: DeviceIdentity(self.name.to_owned()),
                    found: DeviceIdentity(found),
                });
            }
            self.paths.push(path);
        }
        match (&self.path_failure, self.paths.is_empty()) {
            (Some(failure), true) => Err(failure.clone()),
            (Some(_) | None, _) => Ok(()),
        }
    }

    /// What it can do; our kind of reservation is among it.
    fn read_capabilities(&mut self, job: &ScsiJob<'_>) -> Result<ReservationCapabilities, DeviceError> {
        let mut all = self.each(|path| path.read_capabilities(job.context))?;
        let can =
            all.pop().ok_or_else(|| garbled_reply_error(format!("{} has no working path", self.name)))?;
        if can.supports_registrants_only == Some(false) {
            let code = format!(
                "{} does not support reservations of type Write Exclusive - Registrants Only",
                self.name
            );
            return Err(DeviceError::Refused { code });
        }
        Ok(can)
    }

    /// How many of these paths are registered with a key: with SCSI as many as have it, with NVMe those that the registered host
    /// comes by.
    fn registered(
        &mut self,
        job: &ScsiJob<'_>,
        look: &Registrations,
        key: ReservationKey,
    ) -> Result<usize, DeviceError> {
        let mut count = 0;
        for path in &mut self.paths {
            let Some(host) = path.read_host_identifier(job.context)? else {
                return Ok(look.keys().filter(|there| *there == key).count());
            };
            count += usize::from(look.registrants.contains(&Registrant { key, host: Some(host) }));
        }
        Ok(count)
    }

    /// By the first path that answers.
    fn read_registrations(&mut self, job: &ScsiJob<'_>) -> Result<Registrations, DeviceError> {
        let mut looks = self.looks(job)?;
        if looks.is_empty() {
            Err(garbled_reply_error(format!("{} has no working path", self.name)))
        } else {
            Ok(looks.swap_remove(0))
        }
    }

    /// By each path that answers.
    fn looks(&mut self, job: &ScsiJob<'_>) -> Result<Vec<Registrations>, DeviceError> {
        let looks = self.each(|path| path.read_registrations(job.context))?;
        looks.iter().for_each(|look| job.remember(look));
        Ok(looks)
    }

    /// What each path says; one that cannot be reached is left out as long as another one answers. Never empty.
    fn each<T>(
        &mut self,
        mut what: impl FnMut(&mut IoPath) -> Result<T, DeviceError>,
    ) -> Result<Vec<T>, DeviceError> {
        let (mut said, mut silent) = (Vec::new(), None);
        for path in &mut self.paths {
            match what(path) {
                Ok(one) => said.push(one),
                Err(failure @ DeviceError::Unreachable { .. }) => silent = Some(failure),
                Err(failure) => return Err(failure),
            }
        }
        match silent {
            Some(failure) if said.is_empty() => Err(failure),
            Some(_) | None => Ok(said),
        }
    }
}

#[cfg(test)]
mod nvme_tests;
#[cfg(test)]
mod tests;

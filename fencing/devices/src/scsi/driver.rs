//! The device: the paths of one host to its logical units, as their registrations say.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_os::sync::lock;
use palisade_proto::Incarnation;
use tokio::sync::{Semaphore, oneshot};

mod open;
mod refused;
mod renew;

use super::ScsiConfig;
use super::io_path::{Fabric, IoPath, Ordered, Talk};
use super::key::Key;
use super::meaning::{Capabilities, HostIdentifier, Look, Out, Registrant, Reservation, garbage, more_open};
use crate::text::clean;
use crate::{Device, Warrant};
use refused::{half_registered, not_reserved, other_kind, shared, unnamed};

/// For a thread that waits in the kernel; all of it is resident where memory is locked.
const STACK_BYTES: usize = 128 * 1024;
/// By so many Host Identifiers a host is remembered, the latest ones. It has one, or a new one with each installation.
const IDENTIFIERS_MAX: usize = 16;

/// Who gives the orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Me {
    /// This life, with whose key they are given.
    pub life: Incarnation,
    /// Whether it is the first one of its host's boot. The kernel's memory may hold what an earlier one of the same boot wrote and
    /// was not allowed to bring to the disk.
    pub first_of_boot: bool,
}

/// The paths of one host to shared disks.
pub struct Scsi<F> {
    config: Arc<ScsiConfig>,
    me: Option<Me>,
    fabric: Arc<F>,
    /// A command may hang in the kernel for as long as the disk likes: no second one joins it.
    one: Arc<Semaphore>,
    known_by: Arc<Mutex<VecDeque<HostIdentifier>>>,
}

impl<F: Fabric> Device for Scsi<F> {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.in_time(self.carry_out(command, &warrant)).await
    }
}

impl<F: Fabric> Scsi<F> {
    /// A device that nothing has been asked of yet. `me`: the life with whose key orders are given; none for a look by hand.
    #[must_use]
    pub fn new(config: ScsiConfig, me: Option<Me>, fabric: F) -> Self {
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
            let talk = Talk { warrant: &warrant, reply: &reply };
            let job = Job { config: &config, me, fabric: &*fabric, talk, known_by: &known_by };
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
struct Job<'a> {
    config: &'a ScsiConfig,
    me: Option<Me>,
    fabric: &'a dyn Fabric,
    talk: Talk<'a>,
    /// By which Host Identifiers this host was seen registered (NVMe), since this device is there.
    known_by: &'a Mutex<VecDeque<HostIdentifier>>,
}

/// One logical unit and the paths to it.
struct Lun<'a> {
    name: &'a str,
    /// Those that have shown whose they are.
    paths: Vec<IoPath>,
    /// Why another one has not.
    silent: Option<DeviceError>,
}

impl Job<'_> {
    fn carry_out(&self, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
        match command {
            DeviceCommand::Off => self.off(),
            DeviceCommand::On if self.talk.warrant.writers.is_empty() => self.on(),
            // SAFE-1: a member may have been isolated, so it never registers as a new life does.
            DeviceCommand::On => self.renew(),
            DeviceCommand::Read => self
                .luns()?
                .iter_mut()
                .try_fold(DeviceReading::Off, |reads, lun| Ok(more_open(reads, self.reading(lun)?)))
                .map(DeviceResponse::Reading),
            DeviceCommand::VerifyPath => self.prove(),
        }
    }

    /// Whether the host is this one, whose paths this process opens.
    fn is_own(&self) -> bool {
        self.me.is_some_and(|me| me.life.host == self.config.host)
    }

    /// Every logical unit, each by at least one path, and each the one that its name says.
    fn luns(&self) -> Result<Vec<Lun<'_>>, DeviceError> {
        let mut luns = Vec::new();
        for name in &self.config.settings.luns {
            let mut lun = Lun { name, paths: self.fabric.paths(name)?, silent: None };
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
        let Some(victim) = self.talk.warrant.whom else { return Err(unnamed()) };
        let Some(me) = self.me else { return Err(unnamed()) };
        if victim.host != self.config.host || self.is_own() {
            return Err(DeviceError::Refused {
                code: format!(
                    "the fence device cannot isolate {victim}: the device is for another host, or a host tried to isolate itself"
                ),
            });
        }
        let (mine, theirs) = (self.config.key_of(me.life), self.config.key_of(victim));
        let (mut took, mut failed) = (false, None);
        for mut lun in self.luns()? {
            if !lun.look(self)?.has(theirs) {
                continue;
            }
            match self.take(&mut lun, Out::PreemptAndAbort { key: mine, victim: theirs }) {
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
                detail: clean(&format!(
                    "the host was isolated from some of its disks, but not from all: {failure}"
                )),
            }),
            Some(failure) => Err(failure),
            None if took => Ok(DeviceResponse::Acknowledged),
            None => Ok(DeviceResponse::AlreadyInState),
        }
    }

    /// By the first path of ours that is there and allowed to.
    fn take(&self, lun: &mut Lun<'_>, out: Out) -> Result<(), DeviceError> {
        let (mut silent, mut conflict) = (None, None);
        for path in &mut lun.paths {
            match path.order(out, self.talk) {
                Ok(Ordered::Done) => return Ok(()),
                Ok(Ordered::Conflict) => conflict = Some(path.name().to_owned()),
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
        for mut lun in self.luns()? {
            lun.capabilities(self)?;
            let look = lun.look(self)?;
            match look.reservation {
                Reservation::Ours { .. } => {}
                Reservation::Other { kind } => return Err(other_kind(lun.name, kind)),
                Reservation::None if self.config.in_shadow => {
                    reads = more_open(reads, DeviceReading::Unknown);
                    continue;
                }
                Reservation::None => {
                    return Err(not_reserved(lun.name, &self.config.unregistered(lun.name, &look)));
                }
            }
            if self.is_own() && look.has(self.config.keys().provisional()) {
                return Err(half_registered(lun.name));
            }
            self.is_registered(&mut lun, &look)?;
            reads = more_open(reads, self.reading(&mut lun)?);
        }
        let identity = DeviceIdentity(self.config.settings.luns.join(" "));
        Ok(DeviceResponse::PathVerified(VerifiedFencePath { identity, may_fence: true, reading: reads }))
    }

    /// Of another host it takes one path to give the order; of its own a host needs each. A look by hand has no key.
    fn is_registered(&self, lun: &mut Lun<'_>, look: &Look) -> Result<(), DeviceError> {
        let Some(mine) = self.me.map(|me| self.config.key_of(me.life)) else { return Ok(()) };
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
    fn reading(&self, lun: &mut Lun<'_>) -> Result<DeviceReading, DeviceError> {
        let looks = lun.looks(self)?;
        for look in &looks {
            self.is_known_by_nobody_else(lun.name, look)?;
        }
        Ok(looks.iter().map(|look| self.read(look)).fold(DeviceReading::Off, more_open))
    }

    /// SAFE-4: a host that lost its key writes on where another one has its Host Identifier and is registered.
    fn is_known_by_nobody_else(&self, lun: &str, look: &Look) -> Result<(), DeviceError> {
        let of_host = self.config.keys();
        let known_by = lock(&self.known_by);
        let other = look.registrants.iter().filter(|there| !of_host.contains(there.key));
        let mut other = other.filter_map(|there| there.host.map(|host| (host, there.key)));
        match other.find(|(host, _)| known_by.contains(host)) {
            Some((host, key)) => Err(shared(lun, host, key)),
            None => Ok(()),
        }
    }

    fn remember(&self, look: &Look) {
        let of_host = self.config.keys();
        let mut known_by = lock(&self.known_by);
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

    fn read(&self, look: &Look) -> DeviceReading {
        let of_host = self.config.keys();
        let has = |key: &Key| of_host.contains(*key);
        let (some, reserved) =
            (look.keys().any(|key| has(&key)), matches!(look.reservation, Reservation::Ours { .. }));
        let own = self.me.filter(|_| self.is_own()).map(|me| self.config.key_of(me.life));
        match own {
            // Open is: this life and no earlier one, and no reservation that keeps it out.
            Some(mine) if look.has(mine) => {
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

impl Lun<'_> {
    /// SAFE-4: each path that is used leads to the logical unit with that name. What the kernel has noted is from when it found the
    /// disk. A path that does not answer is not used for anything else either: at least one does.
    fn identify(&mut self, job: &Job<'_>) -> Result<(), DeviceError> {
        for mut path in std::mem::take(&mut self.paths) {
            let found = match path.names(self.name, job.talk) {
                Ok(found) => found,
                Err(failure @ DeviceError::Unreachable { .. }) => {
                    self.silent = Some(failure);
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
        match (&self.silent, self.paths.is_empty()) {
            (Some(failure), true) => Err(failure.clone()),
            (Some(_) | None, _) => Ok(()),
        }
    }

    /// What it can do; our kind of reservation is among it.
    fn capabilities(&mut self, job: &Job<'_>) -> Result<Capabilities, DeviceError> {
        let mut all = self.each(|path| path.capabilities(job.talk))?;
        let can = all.pop().ok_or_else(|| garbage(format!("{} has no working path", self.name)))?;
        if can.wero == Some(false) {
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
    fn registered(&mut self, job: &Job<'_>, look: &Look, key: Key) -> Result<usize, DeviceError> {
        let mut count = 0;
        for path in &mut self.paths {
            let Some(host) = path.host_identifier(job.talk)? else {
                return Ok(look.keys().filter(|there| *there == key).count());
            };
            count += usize::from(look.registrants.contains(&Registrant { key, host: Some(host) }));
        }
        Ok(count)
    }

    /// By the first path that answers.
    fn look(&mut self, job: &Job<'_>) -> Result<Look, DeviceError> {
        let mut looks = self.looks(job)?;
        if looks.is_empty() {
            Err(garbage(format!("{} has no working path", self.name)))
        } else {
            Ok(looks.swap_remove(0))
        }
    }

    /// By each path that answers.
    fn looks(&mut self, job: &Job<'_>) -> Result<Vec<Look>, DeviceError> {
        let looks = self.each(|path| path.look(job.talk))?;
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

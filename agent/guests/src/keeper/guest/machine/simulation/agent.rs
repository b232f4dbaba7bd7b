//! The agents of both hosts as one fake, which starts, stops and migrates the guest, and never runs it twice.

use palisade_client::guests::GuestStep;

use super::SimulatedCluster;

/// What the agents are doing with the guest. The number is the index of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AgentPhase {
    Stopped,
    /// Waits for the answer to [`GuestStep::PrepareStart`].
    PreparingStart(usize),
    /// libvirt is starting the guest.
    Starting(usize),
    Running(usize),
    /// Waits for the answer to the [`GuestStep::SaveState`] that precedes a stop.
    Stopping(usize),
    /// Waits for the answer to [`GuestStep::PrepareMigration`].
    PreparingMigration(usize),
    /// libvirt is migrating the guest away from this host.
    Migrating(usize),
    /// The guest runs on the other host. The process on this host has not exited yet, and its agent has not
    /// noticed the handover.
    HandedOver(usize),
    /// Waits for the answer to the [`GuestStep::SaveState`] that follows a failed migration.
    CancellingMigration(usize),
}

impl AgentPhase {
    /// Whether the agent of `host` says that the guest runs there.
    pub(super) fn is_accepted_on(self, host: usize) -> bool {
        match self {
            Self::Running(current)
            | Self::Stopping(current)
            | Self::PreparingMigration(current)
            | Self::Migrating(current)
            | Self::CancellingMigration(current) => current == host,
            Self::HandedOver(_) => true,
            Self::Stopped | Self::PreparingStart(_) | Self::Starting(_) => false,
        }
    }

    /// The request that waits for the keeper of `host`. A restarted keeper gets the same request again.
    pub(super) fn request_for(self, host: usize) -> Option<GuestStep> {
        if self == Self::PreparingStart(host) {
            Some(GuestStep::PrepareStart)
        } else if self == Self::PreparingMigration(host) {
            Some(GuestStep::PrepareMigration)
        } else if self == Self::Stopping(host) || self == Self::CancellingMigration(host) {
            Some(GuestStep::SaveState)
        } else {
            None
        }
    }
}

impl SimulatedCluster {
    pub(super) fn run_agent(&mut self) {
        if !self.has_faults {
            self.stop_copies_started_by_hand();
        }
        // Each phase lasts for a random number of turns.
        if self.random_below(5) != 0 {
            return;
        }
        match self.agent {
            AgentPhase::Stopped => {
                let host = self.random_below(2);
                self.enter(AgentPhase::PreparingStart(host));
            }
            AgentPhase::Starting(host) => {
                let pid = self.next_number();
                self.change_libvirt(host, "QEMU starts", |host| host.qemu_pid = Some(pid));
                self.enter(AgentPhase::Running(host));
            }
            AgentPhase::Running(host) => self.use_running_guest(host),
            AgentPhase::Migrating(source) => self.end_migration(source),
            AgentPhase::HandedOver(source) => {
                self.change_libvirt(source, "the migrated QEMU exits", |host| host.qemu_pid = None);
                self.enter(AgentPhase::Running(1 - source));
            }
            AgentPhase::PreparingStart(_)
            | AgentPhase::Stopping(_)
            | AgentPhase::PreparingMigration(_)
            | AgentPhase::CancellingMigration(_) => {}
        }
    }

    /// Continues after the keeper has answered the pending request.
    pub(super) fn on_keeper_answer(&mut self, has_succeeded: bool) {
        match self.agent {
            AgentPhase::PreparingStart(host) if has_succeeded => self.enter(AgentPhase::Starting(host)),
            AgentPhase::PreparingStart(_) => self.enter(AgentPhase::Stopped),
            AgentPhase::Stopping(host) => self.stop_guest(host),
            AgentPhase::PreparingMigration(host) if has_succeeded => self.enter(AgentPhase::Migrating(host)),
            AgentPhase::PreparingMigration(host) => self.enter(AgentPhase::CancellingMigration(host)),
            AgentPhase::CancellingMigration(host) => self.enter(AgentPhase::Running(host)),
            AgentPhase::Stopped
            | AgentPhase::Starting(_)
            | AgentPhase::Running(_)
            | AgentPhase::Migrating(_)
            | AgentPhase::HandedOver(_) => panic!("no request is pending"),
        }
    }

    fn enter(&mut self, phase: AgentPhase) {
        self.events.push(format!("agent: {phase:?}"));
        self.agent = phase;
        if !matches!(phase, AgentPhase::Running(_)) {
            self.stop_copies_started_by_hand();
        }
    }

    fn use_running_guest(&mut self, host: usize) {
        let version = self.next_number();
        if self.rarely(4) {
            self.change_libvirt(host, "the definition changes", |host| {
                host.guest.as_mut().unwrap().definition = version
            });
        } else if self.rarely(4) {
            self.change_libvirt(host, "the TPM changes", |host| {
                host.guest.as_mut().unwrap().firmware = version
            });
        } else if self.rarely(5) {
            self.enter(AgentPhase::PreparingMigration(host));
        } else if self.rarely(15) {
            self.enter(AgentPhase::Stopping(host));
        } else if self.rarely(30) {
            // The guest crashes.
            self.stop_guest(host);
        }
    }

    fn stop_guest(&mut self, host: usize) {
        self.change_libvirt(host, "QEMU exits", |host| host.qemu_pid = None);
        self.enter(AgentPhase::Stopped);
    }

    fn end_migration(&mut self, source: usize) {
        if self.rarely(5) {
            self.enter(AgentPhase::CancellingMigration(source));
            return;
        }
        let guest = self.hosts[source].guest;
        let pid = self.next_number();
        self.change_libvirt(1 - source, "the guest arrives", |host| {
            host.guest = guest;
            host.qemu_pid = Some(pid);
        });
        self.enter(AgentPhase::HandedOver(source));
    }

    fn stop_copies_started_by_hand(&mut self) {
        for host in 0..2 {
            if self.hosts[host].is_started_by_hand {
                self.change_libvirt(host, "the outdated copy is stopped", |host| {
                    host.qemu_pid = None;
                    host.is_started_by_hand = false;
                });
            }
        }
    }
}

//! BMCs as they are when nothing is wrong with them: slow to switch, and now and then wrong for a moment (PROTOCOL, "Assumptions").

use std::collections::BTreeMap;

use palisade_core::owed_power_on;
use palisade_core::record::Event as Record;
use palisade_ladder::attempt::MAX_FALSE_OFF_DURATION;
use palisade_ladder::{DeviceCommand, DeviceReading};

use super::event::{OrderContext, SimEvent};
use super::world::SimWorld;
use super::{HOST_NAMES, Micros, Rng, ms};

/// What all BMCs of a cluster have in common.
#[derive(Clone, Copy, Debug, Default)]
pub struct BmcBehavior {
    /// In ms, from an accepted order to the loss of power.
    pub power_off_ms: u64,
    /// In ms, from an accepted order to the return of power.
    pub power_on_ms: u64,
    /// So many of 1000 readings of a running host begin to say `off`.
    pub false_off_permille: u64,
}

impl BmcBehavior {
    pub(super) fn draw(mut rng: Rng) -> Self {
        let off_takes = rng.pick(&[0, 0, 0, 100, 500, 1000, 3000, 7000, 7000, 20_000]);
        let on_takes = off_takes * rng.pick(&[0, 4, 11]) / 4;
        Self { power_off_ms: off_takes, power_on_ms: on_takes, false_off_permille: rng.pick(&[0, 20, 200]) }
    }
}

/// What one BMC has told each host.
#[derive(Default)]
pub(super) struct BmcReadingsByHost(BTreeMap<usize, Reader>);

#[derive(Default)]
struct Reader {
    /// The number of readings since its last order to power off.
    readings: Option<u32>,
    /// The end of the wrong readings, if its last reading was one.
    wrong_until: Option<Micros>,
    /// Whether they began before that order.
    was_wrong_before: bool,
    /// Whether the last reading before that order was wrong.
    seemed_off: bool,
}

impl BmcReadingsByHost {
    /// Counts a command. Returns whether it is the second reading after an order to power off.
    pub(super) fn record_command(&mut self, by: usize, command: DeviceCommand) -> bool {
        let reader = self.0.entry(by).or_default();
        if command == DeviceCommand::Off {
            reader.was_wrong_before = reader.wrong_until.is_some();
            reader.seemed_off = reader.was_wrong_before;
        }
        reader.readings = if command == DeviceCommand::Off {
            Some(0)
        } else {
            reader.readings.map(|readings| readings + 1)
        };
        reader.readings == Some(2)
    }
}

/// The order that has cut the power of a host.
#[derive(Clone, Copy)]
pub(super) struct PowerOffCause {
    host: usize,
    given: OrderContext,
}

impl SimWorld {
    pub(super) fn read_power(&mut self, host: usize, by: usize, given: OrderContext) -> DeviceReading {
        let (now, mut rng) = (self.now, self.rng.fork(self.now));
        // The reader measures this time, and its clock may be fast.
        let longest = ms(MAX_FALSE_OFF_DURATION.0) * 1_000_000
            / (1_000_000 + self.setup.clock_drifts_ppm[by].max(0) as u64)
            - ms(2);
        let machine = &mut self.machines[host];
        let reader = machine.bmc_readers.0.entry(by).or_default();
        reader.was_wrong_before &= reader.wrong_until.is_some() && self.setup.suspect_ms >= 1000;
        let must_be_true = given.is_second_reading && !reader.was_wrong_before;
        reader.wrong_until = match reader.wrong_until {
            _ if !machine.has_power => None,
            Some(until) => (now < until && !must_be_true).then_some(until),
            None => rng.chance(self.setup.bmc_behavior.false_off_permille).then(|| now + rng.below(longest)),
        };
        if reader.wrong_until.is_some() {
            self.trace(|| format!("{}: its BMC reads off for a moment", HOST_NAMES[host]));
            return DeviceReading::Off;
        }
        if machine.has_power { DeviceReading::On } else { DeviceReading::Off }
    }

    /// A BMC has accepted an order.
    pub(super) fn begin_power_switch(&mut self, host: usize, by: usize, on: bool, given: OrderContext) {
        match if on { self.setup.bmc_behavior.power_on_ms } else { self.setup.bmc_behavior.power_off_ms } {
            _ if self.machines[host].has_power == on => {}
            0 => self.finish_power_switch(host, by, on, given),
            takes => self
                .queue
                .push(self.now + ms(takes), SimEvent::PowerSwitched { host, sender: by, on, context: given }),
        }
    }

    pub(super) fn finish_power_switch(&mut self, host: usize, by: usize, on: bool, given: OrderContext) {
        if on {
            let boots_after = ms(self.rng.log_range(50, 20_000));
            self.power_on(host, boots_after);
        } else if self.machines[host].has_power {
            self.trace(|| format!("{}: power is cut", HOST_NAMES[host]));
            self.report.power_cuts += 1;
            self.check_power_cut(host, by, given);
            self.lose_power(host, None);
            let is_in_time = self.now < given.issued_at + ms(self.setup.power_timeout_ms) * 9 / 10;
            let is_promised =
                is_in_time && self.is_drift_within_bound() && !self.truth.was_fenced_by_operator(host);
            self.machines[host].cut_by = is_promised.then_some(PowerOffCause { host: by, given });
            // With so short a `suspect`, the wrong readings last longer than the protocol assumes, and the host passes for off before the order.
            let reader = self.machines[host].bmc_readers.0.get(&by);
            let seemed_off = self.setup.suspect_ms < 1000 && reader.is_some_and(|reader| reader.seemed_off);
            let is_owed =
                !seemed_off && is_in_time && self.is_drift_within_bound() && given.victim_boot.is_some();
            self.machines[host].switched_off_by = is_owed.then_some(PowerOffCause { host: by, given });
            self.check_one_stays_on(host);
        }
    }

    /// I7: whether our order has taken the power of this host, and neither a setting nor an operator says that it stays off. Then no person
    /// powers it on. A cluster that has also lost a host for good may lack the quorum for that.
    pub(super) fn has_pending_power_on(&self, host: usize) -> bool {
        let machine = &self.machines[host];
        // PROTOCOL, "Power", rule 6.
        let is_forgotten = |by: PowerOffCause| {
            self.machines[by.host].boot_count != by.given.sender_boot
                && machine.seen_rejoined_by.contains(&by.host)
        };
        // The sender was switched off too, or waits to join a cluster that has no quorum.
        let is_admitted =
            |host: usize| self.machines[host].process.as_ref().is_some_and(|it| it.engine.admitted());
        let lacks_quorum = |it: &super::machine::SimMachine| {
            it.process.as_ref().is_some_and(|process| {
                process.engine.admitted() && !process.engine.is_quorate(it.clock.time(self.now))
            })
        };
        let is_helpless = |by: PowerOffCause| {
            let sender = &self.machines[by.host];
            (!sender.has_power && sender.switched_off_by.is_some())
                || (self.is_repaired_for(ms(20_000))
                    && !is_admitted(by.host)
                    && self.machines.iter().any(lacks_quorum))
        };
        // The other site cannot prove that the host is off, and so admits no host that reaches its BMC.
        let waits_for_proof = |by: usize| {
            let process = self.machines[by].process.as_ref().filter(|_| is_admitted(by));
            process.is_some_and(|it| it.engine.voters().iter().any(|who| who.host.index() == host))
        };
        let is_out_of_reach =
            self.setup.sites.filter(|sites| sites.has_site_local_bmcs).is_some_and(|sites| {
                self.is_repaired_for(ms(120_000))
                    && !sites.hosts_at(sites.site_of(host), self.machines.len()).any(is_admitted)
                    && (0..self.machines.len()).any(waits_for_proof)
            });
        machine.switched_off_by.is_some_and(|by| !is_forgotten(by) && !is_helpless(by))
            && !is_out_of_reach
            && !machine.has_power
            && !machine.is_kept_off
            && !machine.had_wrong_identity
            && self.setup.powers_on_after_fence
            && self.setup.quarantine_after_fences == 0
            && self.machines.iter().all(|machine| !machine.is_broken)
    }

    /// What the next boot of this host will read in its journal.
    pub(super) fn note_pending_power_on(&mut self, host: usize, event: &Record) {
        let before = self.machines[host].journal_pending_power_on.clone();
        owed_power_on::apply_record(&mut self.machines[host].journal_pending_power_on, event, &self.cluster);
        if matches!(event, Record::View(_) | Record::Admitted(_)) {
            for back in &before - &self.machines[host].journal_pending_power_on {
                self.machines[back.index()].seen_rejoined_by.insert(host);
            }
        }
    }

    /// I5: the agents' own orders never leave a cluster without a powered host.
    fn check_one_stays_on(&mut self, last: usize) {
        let cut_by = |host: usize| {
            self.machines[host].cut_by.filter(|by| self.machines[by.host].boot_count == by.given.sender_boot)
        };
        let orders = std::iter::successors(cut_by(last), |by| cut_by(by.host));
        let orders: Vec<PowerOffCause> = orders.take(self.machines.len() + 1).collect();
        let first =
            orders.iter().map(|by| by.given.issued_at).min().filter(|_| orders.len() > self.machines.len());
        // A host that has failed since then may have been the one that was to stay on.
        let is_off = |machine: &super::machine::SimMachine| {
            !machine.has_power && (machine.cut_by.is_some() || Some(machine.power_lost_at) < first)
        };
        if first.is_some() && self.machines.iter().all(is_off) {
            self.fail(format!("I5: the hosts have powered each other off, {} last", HOST_NAMES[last]));
        }
    }
}

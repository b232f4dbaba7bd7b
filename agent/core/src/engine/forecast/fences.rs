//! Predicts whether and how soon the remaining hosts (the *survivors*) could prove that a departing host is
//! off. Its workloads can start elsewhere only after such a proof.
//!
//! There are three ways to get one: a fence device powers the host off, a fence device *isolates* it from
//! shared storage or the network, or its hardware watchdog resets it within a known time. The fence devices
//! of a host are grouped in *levels*. All devices of one level must work, and if a level fails, the next one
//! is tried.
//!
//! A device counts as working only if the survivor that would use it has recently tested its connection to
//! that device.

use std::collections::BTreeSet;

use palisade_ladder::FenceEffect;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation};

use super::Forecaster;
use crate::record::AlarmCode;
use crate::status::{DepartureKind, FenceForecast, FenceObstacle};
use palisade_config::{Device, FencingMode, Workload};

impl Forecaster<'_> {
    /// Returns one forecast for each departing member, or none for a drain, in which the hosts stay members.
    /// `orphans` are the workloads of the departing hosts.
    pub(super) fn forecast_fences(&self, orphans: &[&Workload]) -> Vec<FenceForecast> {
        if self.departure == DepartureKind::Drain {
            return Vec::new();
        }
        self.departing_incarnations.iter().map(|victim| self.forecast_fence(*victim, orphans)).collect()
    }

    /// Returns the longest time from the departure until all departing hosts are proven off, given the result
    /// of `forecast_fences`.
    pub(super) fn time_to_proof(&self, fences: &[FenceForecast]) -> Duration {
        // The survivors notice the loss after `suspect_after`. They then need up to one `lease` (the time for
        // which a vote is valid) to collect the votes for their new quorum.
        let timing = self.engine.timing();
        let detection_ms = timing.suspect_after.0 + timing.lease.0;
        if self.departure.is_planned() {
            return Duration(detection_ms);
        }

        let slowest_fence_ms = self
            .departing_incarnations
            .iter()
            .zip(fences)
            .map(|(victim, fence)| self.fence_duration_ms(victim.host, fence))
            .max()
            .unwrap_or(0);
        Duration(detection_ms + slowest_fence_ms)
    }

    /// Returns how long it would take to prove `victim` off after its loss has been detected.
    fn fence_duration_ms(&self, victim: HostId, fence: &FenceForecast) -> u64 {
        if fence.obstacle.is_some() {
            return fence.watchdog_bound_ms.unwrap_or(0);
        }
        let cluster = &self.engine.cluster;
        let timing = self.engine.timing();

        // A host at the other site is first given time to kill its workloads and leave by itself
        // (`witness/proto/PROTOCOL.md`, "Sites", rule 5).
        let is_at_other_site = self
            .survivors
            .first()
            .is_some_and(|coordinator| cluster.are_at_different_sites(coordinator.host, victim));
        let mut delay_ms = timing.fence_delay.0;
        if is_at_other_site {
            delay_ms = delay_ms.max(cluster.losing_site_grace().0 + timing.lease.0);
        }

        let (working, failing): (Vec<&Device>, Vec<&Device>) = self
            .devices_with_effect(victim, FenceEffect::Power)
            .partition(|device| fence.devices.contains(&device.name));
        let switching_ms =
            working.iter().map(|device| device.power_timeout.0 + device.min_off_time.0).max().unwrap_or(0);
        let failed_attempts_ms = timing.order_deadline.0 * failing.len() as u64;
        delay_ms + switching_ms + failed_attempts_ms
    }

    fn forecast_fence(&self, victim: Incarnation, orphans: &[&Workload]) -> FenceForecast {
        let engine = self.engine;
        let fencer = engine.power_switcher_among(self.survivors.iter().copied(), victim.host);
        let is_working = |device: &&Device| {
            self.departure != DepartureKind::PowerOutage
                && fencer.is_some_and(|fencer| self.device_obstacle(fencer, device).is_none())
        };
        let watchdog_bound = if victim == engine.me {
            Some(engine.advertised_watchdog_bound())
        } else {
            engine.heartbeat_of(victim).map(|heartbeat| heartbeat.watchdog_bound)
        };

        let obstacle = self.power_off_obstacle(fencer, victim.host);
        let budget_free_in_ms =
            if obstacle == Some(FenceObstacle::BudgetSpent) { self.budget_free_in_ms() } else { None };
        FenceForecast {
            host: self.host_name(victim.host),
            fenced_by: fencer.map(|fencer| self.host_name(fencer.host)),
            devices: self
                .devices_with_effect(victim.host, FenceEffect::Power)
                .filter(is_working)
                .map(|device| device.name.clone())
                .collect(),
            obstacle,
            budget_free_in_ms,
            watchdog_bound_ms: watchdog_bound.map(|bound| bound.0).filter(|ms| *ms > 0),
            isolation_suffices: self.isolation_suffices(victim.host, orphans),
        }
    }

    /// Returns why `victim` could not be powered off. `fencer` is the survivor that would try, if any can
    /// reach the power devices.
    fn power_off_obstacle(&self, fencer: Option<Incarnation>, victim: HostId) -> Option<FenceObstacle> {
        if self.departure == DepartureKind::PowerOutage {
            return Some(FenceObstacle::DeviceLosesPower);
        }
        if self.devices_with_effect(victim, FenceEffect::Power).next().is_none() {
            return Some(FenceObstacle::NoDevice);
        }
        let Some(fencer) = fencer else { return Some(FenceObstacle::OutOfReach) };
        self.general_obstacle(fencer)
            .or_else(|| self.obstacle_on_all_levels(fencer, victim, FenceEffect::Power))
    }

    /// Returns why `fencer` would not send an order to any fence device at all.
    fn general_obstacle(&self, fencer: Incarnation) -> Option<FenceObstacle> {
        if self.engine.cluster.fencing.mode == FencingMode::Shadow {
            return Some(FenceObstacle::ShadowMode);
        }
        if self.engine.is_disarmed() {
            return Some(FenceObstacle::Disarmed);
        }
        if self.departure != DepartureKind::Drill && self.would_exceed_fence_budget() {
            return Some(FenceObstacle::BudgetSpent);
        }
        match self.status_of(fencer) {
            None => Some(FenceObstacle::DevicesUnreported),
            Some(status) if !status.journal.is_writable => Some(FenceObstacle::JournalFailed),
            Some(_) => None,
        }
    }

    /// Whether fencing the departing hosts would exceed the configured limit on fences within a period.
    fn would_exceed_fence_budget(&self) -> bool {
        let fencing = &self.engine.cluster.fencing;
        let victims: BTreeSet<Incarnation> = self
            .engine
            .lost_hosts
            .fence_ages(self.now)
            .filter(|(_, age)| *age < fencing.budget_window)
            .map(|(victim, _)| victim)
            .chain(self.departing_incarnations.iter().copied())
            .collect();
        victims.len() > fencing.budget as usize
    }

    /// Returns the time until enough earlier fences have expired for the departing hosts to be fenced, or
    /// `None` if these hosts alone exceed the limit.
    fn budget_free_in_ms(&self) -> Option<u64> {
        let fencing = &self.engine.cluster.fencing;
        let spare_fences = (fencing.budget as usize).checked_sub(self.departing_incarnations.len())?;
        let mut ages_ms: Vec<u64> = self
            .engine
            .lost_hosts
            .fence_ages(self.now)
            .filter(|(victim, _)| !self.departing_incarnations.contains(victim))
            .map(|(_, age)| age.0)
            .collect();
        ages_ms.sort_unstable();
        fencing.budget_window.0.checked_sub(*ages_ms.get(spare_fences)?)
    }

    /// Returns `None` if all devices of some level work. Otherwise, returns the obstacle on the first level.
    fn obstacle_on_all_levels(
        &self,
        fencer: Incarnation,
        victim: HostId,
        effect: FenceEffect,
    ) -> Option<FenceObstacle> {
        let levels: BTreeSet<u8> =
            self.devices_with_effect(victim, effect).map(|device| device.level).collect();
        let mut first_obstacle = None;
        for level in levels {
            let obstacle = self
                .devices_with_effect(victim, effect)
                .filter(|device| device.level == level)
                .find_map(|device| self.device_obstacle(fencer, device))?;
            first_obstacle.get_or_insert(obstacle);
        }
        first_obstacle
    }

    /// Returns why `fencer` cannot be expected to operate `device`, according to its status report.
    fn device_obstacle(&self, fencer: Incarnation, device: &Device) -> Option<FenceObstacle> {
        if mutant::is_active(Mutant::ForecastWithAnyHostsFencePath) {
            let mut paths = self.reported_statuses().flat_map(|status| &status.fence_paths);
            if paths.any(|path| path.device == device.name && path.is_recently_verified()) {
                return None;
            }
        }

        let Some(status) = self.status_of(fencer) else { return Some(FenceObstacle::DevicesUnreported) };
        let is_untrustworthy = status.active_alarms().any(|alarm| {
            [AlarmCode::DeviceContradicts, AlarmCode::DeviceIdentityMismatch].contains(&alarm.code)
                && alarm.subject.device.as_ref() == Some(&device.name)
        });
        match status.fence_paths.iter().find(|path| path.device == device.name) {
            Some(path) if is_untrustworthy || path.error.is_some() => {
                Some(FenceObstacle::DeviceFailedTest(device.name.clone()))
            }
            Some(path) if path.is_recently_verified() => None,
            Some(_) | None => Some(FenceObstacle::DeviceUntested(device.name.clone())),
        }
    }

    /// Whether isolating `victim` would work, and would let all workloads continue without powering it off
    /// (`PROTOCOL.md`, "Isolation").
    fn isolation_suffices(&self, victim: HostId, orphans: &[&Workload]) -> bool {
        let engine = self.engine;
        if self.departure == DepartureKind::PowerOutage {
            return false;
        }
        let Some(effect) = engine.isolation_effect(victim) else { return false };

        // Isolation by firewall needs every other living host to block the victim. A second departing host
        // would not be there to do that.
        let is_only_departure = self.departing_incarnations.len() == 1;
        let can_isolate = |survivor: &Incarnation| {
            self.general_obstacle(*survivor).is_none()
                && self.obstacle_on_all_levels(*survivor, victim, effect).is_none()
        };
        // An isolated host is not proven dead, so the writes of a replicated workload would keep waiting for
        // its replica.
        let has_replica_on_victim =
            |workload: &Workload| workload.is_replicated() && workload.hosts.contains(&victim);

        is_only_departure
            && !self.survivors.is_empty()
            && self.survivors.iter().all(can_isolate)
            && orphans.iter().all(|workload| engine.isolation_frees_workload(victim, workload.id))
            && !engine.cluster.workloads.iter().any(has_replica_on_victim)
    }

    fn devices_with_effect(&self, host: HostId, effect: FenceEffect) -> impl Iterator<Item = &Device> {
        self.engine.cluster.devices_of(host).filter(move |device| device.effect == effect)
    }
}

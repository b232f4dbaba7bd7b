//! How the hosts that stay would prove that a silent host is off, and how soon.

use std::collections::BTreeSet;

use palisade_ladder::FenceEffect;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation};

use super::Forecaster;
use crate::record::AlarmCode;
use crate::status::{DepartureKind, FenceForecast, FenceObstacle};
use palisade_config::{Device, FencingMode, Workload};

impl Forecaster<'_> {
    pub(super) fn forecast_fences(&self, orphans: &[&Workload]) -> Vec<FenceForecast> {
        let silent = self.departing_incarnations.iter().filter(|_| self.departure != DepartureKind::Drain);
        silent.map(|who| self.fence(*who, orphans)).collect()
    }

    /// The longest time from the loss until all hosts are proven off.
    pub(super) fn time_to_proof(&self, fences: &[FenceForecast]) -> Duration {
        let (cluster, timing) = (&self.engine.cluster, self.engine.timing());
        let takes = |(who, fence): (&Incarnation, &FenceForecast)| {
            if fence.obstacle.is_some() {
                return fence.watchdog_bound_ms.unwrap_or(0);
            }
            // PROTOCOL, "Sites", rule 5.
            let is_spared = self
                .survivors
                .first()
                .is_some_and(|first| cluster.are_at_different_sites(first.host, who.host));
            let spared = timing.fence_delay.0.max(if is_spared {
                cluster.losing_site_grace().0 + timing.lease.0
            } else {
                0
            });
            let devices = cluster.devices_of(who.host).filter(|device| device.effect == FenceEffect::Power);
            let (working, failing): (Vec<&Device>, Vec<&Device>) =
                devices.partition(|device| fence.devices.contains(&device.name));
            let time_to_proof = |device: &&Device| device.power_timeout.0 + device.min_off_time.0;
            let switching = working.iter().map(time_to_proof).max().unwrap_or(0);
            spared + switching + timing.order_deadline.0 * failing.len() as u64
        };
        let sudden = self.departing_incarnations.iter().zip(fences).filter(|_| !self.departure.is_planned());
        // The loss is noticed after `suspect`, and the quorum for the new view takes up to a lease.
        Duration(timing.suspect_after.0 + timing.lease.0 + sudden.map(takes).max().unwrap_or(0))
    }

    fn fence(&self, who: Incarnation, orphans: &[&Workload]) -> FenceForecast {
        let engine = self.engine;
        let by = engine.power_switcher_among(self.survivors.iter().copied(), who.host);
        let power =
            || engine.cluster.devices_of(who.host).filter(|device| device.effect == FenceEffect::Power);
        let obstacle = match by {
            _ if self.departure == DepartureKind::PowerOutage => Some(FenceObstacle::DeviceLosesPower),
            _ if power().next().is_none() => Some(FenceObstacle::NoDevice),
            None => Some(FenceObstacle::OutOfReach),
            Some(by) => self.withheld_by(by).or_else(|| self.broken_ladder(by, who.host, FenceEffect::Power)),
        };
        let works = |device: &&Device| {
            self.departure != DepartureKind::PowerOutage
                && by.is_some_and(|by| self.broken_path(by, device).is_none())
        };
        let bound = match who == engine.me {
            true => Some(engine.advertised_watchdog_bound()),
            false => engine.heartbeat_of(who).map(|heartbeat| heartbeat.watchdog_bound),
        };
        FenceForecast {
            host: self.host_name(who.host),
            fenced_by: by.map(|by| self.host_name(by.host)),
            devices: power().filter(works).map(|device| device.name.clone()).collect(),
            obstacle,
            watchdog_bound_ms: bound.map(|bound| bound.0).filter(|ms| *ms > 0),
            isolation_suffices: self.isolation_suffices(who.host, orphans),
        }
    }

    /// Why this member would send no order to any fence device.
    fn withheld_by(&self, by: Incarnation) -> Option<FenceObstacle> {
        let (engine, fencing) = (self.engine, &self.engine.cluster.fencing);
        let recent = engine.lost_hosts.fence_ages(self.now).filter(|(_, ago)| *ago < fencing.budget_window);
        let fenced: BTreeSet<Incarnation> =
            recent.map(|(who, _)| who).chain(self.departing_incarnations.iter().copied()).collect();
        match self.status_of(by) {
            _ if fencing.mode == FencingMode::Shadow => Some(FenceObstacle::ShadowMode),
            _ if engine.is_disarmed() => Some(FenceObstacle::Disarmed),
            _ if fenced.len() > fencing.budget as usize && self.departure != DepartureKind::Drill => {
                Some(FenceObstacle::BudgetSpent)
            }
            None => Some(FenceObstacle::DevicesUnreported),
            Some(report) => (!report.journal.is_writable).then_some(FenceObstacle::JournalFailed),
        }
    }

    /// A proof needs one level all of whose devices work. If there is none, this is the fault of the first level.
    fn broken_ladder(&self, by: Incarnation, host: HostId, effect: FenceEffect) -> Option<FenceObstacle> {
        let devices = || self.engine.cluster.devices_of(host).filter(|device| device.effect == effect);
        let levels: BTreeSet<u8> = devices().map(|device| device.level).collect();
        let fault = |level: u8| {
            devices().filter(|device| device.level == level).find_map(|device| self.broken_path(by, device))
        };
        levels.into_iter().map(fault).collect::<Option<Vec<_>>>()?.into_iter().next()
    }

    fn broken_path(&self, by: Incarnation, device: &Device) -> Option<FenceObstacle> {
        let mut paths = self.member_statuses.into_iter().flatten().flat_map(|report| &report.fence_paths);
        if mutant::is_active(Mutant::ForecastAnyPath)
            && paths.any(|path| path.device == device.name && path.is_recently_verified())
        {
            return None;
        }
        let Some(report) = self.status_of(by) else { return Some(FenceObstacle::DevicesUnreported) };
        let is_wrong = report.active_alarms().any(|alarm| {
            [AlarmCode::DeviceContradicts, AlarmCode::DeviceIdentityMismatch].contains(&alarm.code)
                && alarm.subject.device.as_ref() == Some(&device.name)
        });
        match report.fence_paths.iter().find(|path| path.device == device.name) {
            Some(path) if is_wrong || path.error.is_some() => {
                Some(FenceObstacle::DeviceFailedTest(device.name.clone()))
            }
            Some(path) if path.is_recently_verified() => None,
            Some(_) | None => Some(FenceObstacle::DeviceUntested(device.name.clone())),
        }
    }

    /// PROTOCOL, "Isolation". Each host that stays may have to take part, as with firewalls.
    fn isolation_suffices(&self, host: HostId, orphans: &[&Workload]) -> bool {
        let engine = self.engine;
        let Some(effect) =
            engine.isolation_effect(host).filter(|_| self.departure != DepartureKind::PowerOutage)
        else {
            return false;
        };
        // A primary waits for the copy of an isolated host.
        let has_copy = |workload: &Workload| workload.is_replicated() && workload.hosts.contains(&host);
        let is_able = |by: &Incarnation| {
            self.withheld_by(*by).is_none() && self.broken_ladder(*by, host, effect).is_none()
        };
        // Another silent host would not block this one by its firewall.
        self.departing_incarnations.len() == 1
            && !self.survivors.is_empty()
            && self.survivors.iter().all(is_able)
            && orphans.iter().all(|workload| engine.isolation_frees_workload(host, workload.id))
            && !engine.cluster.workloads.iter().any(has_copy)
    }
}

//! Tracks the results of all health probes on this host.
//!
//! A *probe* is a periodic test, and each run produces a *sample*. Consecutive samples determine the probe's
//! *verdict*. Samples can also contain measurements, such as disk usage, which are checked for anomalies and
//! for trends towards a limit.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::collections::BTreeMap;

use palisade_proto::{Duration, HostId, Time};
use serde::{Deserialize, Serialize};

use super::{
    Anomaly, CapacitySample, CorrectedMemoryErrors, Hysteresis, MetricBaseline, MetricName, ProbeFinding,
    ProbeSample, ProbeVerdict, Trend, UnhealthyProbe,
};
use palisade_config::sample::MEMORY_ERRORS_METRIC;
use palisade_config::{Cluster, FailurePolicy, Probe, ProbeId, ProbeLevel};

/// The maximum number of tracked metrics, which bounds memory use (SAFE-12). Further metrics are ignored.
const MAX_METRICS: usize = 512;
/// The temperature limit for a sensor that does not report a critical temperature of its own.
const DEFAULT_CRITICAL_CELSIUS: f64 = 95.0;
/// A metric is dropped if it has not been measured for this long, for example because its disk was unmounted.
const METRIC_MAX_AGE: Duration = Duration::secs(3600);
const DISK_FULL_PERCENT: f64 = 100.0;
const MS_PER_HOUR: u64 = 3_600_000;

/// The state of all probes on this host, and of the metrics that they measure.
#[derive(Debug, Default)]
pub struct HostProbes {
    probes: BTreeMap<ProbeId, TrackedProbe>,
    metrics: BTreeMap<MetricName, TrackedMetric>,
    memory_errors: CorrectedMemoryErrors,
    /// The number of corrected memory errors within the last day, if it warrants a warning.
    excessive_memory_errors: Option<u64>,
}

#[derive(Debug)]
struct TrackedProbe {
    probe: Probe,
    hysteresis: Hysteresis,
    last_finding: ProbeFinding,
    last_sample_at: Option<Time>,
}

#[derive(Debug)]
struct TrackedMetric {
    /// The probe that measures the metric, or `None` if it comes from [`HostProbes::add_measurement`].
    source: Option<ProbeId>,
    measured_at: Time,
    value: f64,
    baseline: MetricBaseline,
    trend: Trend,
    anomaly: Option<Anomaly>,
    /// The predicted time until the metric reaches its limit.
    time_to_limit: Option<Duration>,
}

/// The state of all probes of one level, such as liveness or capacity, for monitoring.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HealthLevelReport {
    /// The level that the probes belong to.
    pub level: ProbeLevel,
    /// The worst verdict of the probes. `Unknown` ranks between `Healthy` and `Degraded`.
    pub verdict: ProbeVerdict,
    /// The probes, sorted by name.
    pub probes: Vec<ProbeReport>,
}

/// The state of one probe, for monitoring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReport {
    /// The probe's name in the configuration.
    pub name: String,
    /// The kind of probe, such as `gateway`.
    pub kind: String,
    /// The current verdict.
    pub verdict: ProbeVerdict,
    /// Why the latest sample was not healthy. Empty if it was healthy.
    #[serde(rename = "why")]
    pub reason: String,
    /// How the agent reacts if the probe fails.
    pub policy: FailurePolicy,
    /// The age of the latest sample, or `None` if the probe has not run yet.
    #[serde(rename = "sampled_ms")]
    pub sample_age_ms: Option<u64>,
}

impl HostProbes {
    /// Switches to the probes that `cluster` configures for the host `me`. Unchanged probes keep their state.
    #[must_use]
    pub fn reconfigured(mut self, cluster: &Cluster, me: HostId) -> Self {
        let mut previous = std::mem::take(&mut self.probes);
        for probe in cluster.probes.iter().filter(|probe| probe.runs_on(me)) {
            let unchanged = previous.remove(&probe.id).filter(|tracked| tracked.probe == *probe);
            self.probes.insert(probe.id, unchanged.unwrap_or_else(|| TrackedProbe::new(probe.clone())));
        }
        self.metrics.retain(|_, metric| metric.source.is_none_or(|id| self.probes.contains_key(&id)));
        self
    }

    /// Returns the probes that run on this host.
    pub fn probes(&self) -> impl Iterator<Item = &Probe> {
        self.probes.values().map(|tracked| &tracked.probe)
    }

    /// Processes a sample of the probe `id`. Returns `true` if the result of [`Self::unhealthy_probes`] has
    /// changed.
    pub fn add_sample(&mut self, id: ProbeId, sample: &ProbeSample, now: Time) -> bool {
        let Some(tracked) = self.probes.get_mut(&id) else { return false };
        let has_changed = tracked.add_sample(sample, now);
        if let Some(took_us) = sample.took_us() {
            let name = format!("{} took ms", tracked.probe.name);
            // The cast is exact below 2^53 microseconds.
            self.update_metric(Some(id), name, took_us as f64 / 1000.0, None, now);
        }
        if let ProbeSample::Capacity(capacity) = sample {
            self.add_capacity_sample(id, capacity, now);
        }
        // Drop outdated metrics, but not those of other probes. A probe with a long interval would otherwise
        // lose its metrics between two of its runs.
        self.metrics.retain(|_, metric| {
            let is_from_other_probe = metric.source.is_some_and(|source| source != id);
            is_from_other_probe || now.since(metric.measured_at) <= METRIC_MAX_AGE
        });
        has_changed
    }

    fn add_capacity_sample(&mut self, id: ProbeId, capacity: &CapacitySample, now: Time) {
        self.excessive_memory_errors =
            capacity.corrected_memory_errors.and_then(|count| self.memory_errors.observe(now, count));
        for (name, value) in capacity.metrics() {
            let limit = metric_limit(&name, critical_temperature(capacity, &name));
            self.update_metric(Some(id), name, value, limit, now);
        }
    }

    /// Records a measurement from a hardware check, which does not belong to any probe. For a temperature,
    /// `critical_celsius` is the manufacturer's limit.
    pub fn add_measurement(
        &mut self,
        name: MetricName,
        value: f64,
        critical_celsius: Option<f64>,
        now: Time,
    ) {
        let limit = metric_limit(&name, critical_celsius);
        self.update_metric(None, name, value, limit, now);
    }

    fn update_metric(
        &mut self,
        source: Option<ProbeId>,
        name: MetricName,
        value: f64,
        limit: Option<f64>,
        now: Time,
    ) {
        if self.metrics.len() >= MAX_METRICS && !self.metrics.contains_key(&name) {
            return;
        }
        let metric = self.metrics.entry(name).or_insert_with(|| TrackedMetric::new(source, now));
        metric.measured_at = now;
        metric.value = value;
        metric.anomaly = metric.baseline.observe(value);
        metric.time_to_limit = limit.and_then(|limit| metric.trend.observe(now, value, limit));
    }

    /// Returns the verdict of a probe, or `None` if the probe does not run on this host.
    #[must_use]
    pub fn verdict(&self, id: ProbeId) -> Option<ProbeVerdict> {
        self.probes.get(&id).map(|tracked| tracked.hysteresis.verdict())
    }

    /// Returns the probes whose verdict or latest sample is not healthy.
    #[must_use]
    pub fn unhealthy_probes(&self) -> Vec<UnhealthyProbe> {
        self.probes
            .iter()
            .filter(|(_, tracked)| !tracked.is_healthy())
            .map(|(id, tracked)| UnhealthyProbe {
                probe: *id,
                verdict: tracked.hysteresis.verdict(),
                last_sample_verdict: tracked.last_finding.verdict,
                has_sample: tracked.last_sample_at.is_some(),
                reason: tracked.last_finding.reason.clone(),
            })
            .collect()
    }

    /// Returns a report for each probe level.
    #[must_use]
    pub fn level_reports(&self, now: Time) -> Vec<HealthLevelReport> {
        ProbeLevel::ALL.into_iter().map(|level| self.level_report(level, now)).collect()
    }

    fn level_report(&self, level: ProbeLevel, now: Time) -> HealthLevelReport {
        let mut probes: Vec<ProbeReport> = self
            .probes
            .values()
            .filter(|tracked| tracked.probe.level == level)
            .map(|tracked| tracked.report(now))
            .collect();
        probes.sort_by(|a, b| a.name.cmp(&b.name));
        let worst_verdict = [ProbeVerdict::Failed, ProbeVerdict::Degraded, ProbeVerdict::Unknown]
            .into_iter()
            .find(|verdict| probes.iter().any(|probe| probe.verdict == *verdict));
        HealthLevelReport { level, verdict: worst_verdict.unwrap_or(ProbeVerdict::Healthy), probes }
    }

    /// Returns the name and latest value of each metric.
    pub fn last_measurements(&self) -> impl Iterator<Item = (&str, f64)> {
        self.metrics.iter().map(|(name, metric)| (name.as_str(), metric.value))
    }

    /// Returns the metrics whose latest value is outside their normal range.
    pub fn anomalies(&self) -> impl Iterator<Item = (&str, &Anomaly)> {
        self.metrics.iter().filter_map(|(name, metric)| Some((name.as_str(), metric.anomaly.as_ref()?)))
    }

    /// Returns a metric name and a warning for each disk that is filling up, each sensor that is heating up,
    /// and memory that is wearing out.
    pub fn trend_warnings(&self) -> impl Iterator<Item = (&str, String)> {
        let limit_warnings = self.metrics.iter().filter_map(|(name, metric)| {
            let warning = describe_approaching_limit(name, metric.time_to_limit?)?;
            Some((name.as_str(), warning))
        });
        limit_warnings.chain(self.memory_warning())
    }

    fn memory_warning(&self) -> Option<(&str, String)> {
        let errors = self.excessive_memory_errors?;
        // The count is out of date once its metric has expired.
        if !self.metrics.contains_key(MEMORY_ERRORS_METRIC) {
            return None;
        }
        let warning = format!("the memory had {errors} corrected errors within a day: replace the module");
        Some((MEMORY_ERRORS_METRIC, warning))
    }
}

/// Returns the critical temperature in °C of the sensor that `metric_name` refers to, if the sensor reports
/// one.
fn critical_temperature(capacity: &CapacitySample, metric_name: &str) -> Option<f64> {
    let sensor = metric_name.strip_prefix("temperature ")?;
    let (_, critical_millicelsius) = capacity.temperature_millicelsius.get(sensor)?;
    // The cast is exact for any real temperature.
    critical_millicelsius.map(|millicelsius| millicelsius as f64 / 1000.0)
}

/// Returns the value at which a disk is full or a sensor is too hot. Other metrics have no limit.
///
/// The first word of a metric's name is its kind, as in `disk /var`.
fn metric_limit(metric_name: &str, critical_celsius: Option<f64>) -> Option<f64> {
    match metric_name.split_once(' ')? {
        ("disk", _) => Some(DISK_FULL_PERCENT),
        ("temperature", _) => Some(critical_celsius.unwrap_or(DEFAULT_CRITICAL_CELSIUS)),
        _ => None,
    }
}

fn describe_approaching_limit(metric_name: &str, time_to_limit: Duration) -> Option<String> {
    let hours = time_to_limit.0 / MS_PER_HOUR;
    let warning = match metric_name.split_once(' ')? {
        ("disk", disk) => format!("the disk at {disk} will be full in about {hours} h: free some space"),
        (_, sensor) => format!("sensor {sensor} will be too hot in about {hours} h: check the cooling"),
    };
    Some(warning)
}

impl TrackedMetric {
    fn new(source: Option<ProbeId>, now: Time) -> Self {
        Self {
            source,
            measured_at: now,
            value: 0.0,
            baseline: MetricBaseline::default(),
            trend: Trend::default(),
            anomaly: None,
            time_to_limit: None,
        }
    }
}

impl TrackedProbe {
    fn new(probe: Probe) -> Self {
        let last_finding =
            ProbeFinding { verdict: ProbeVerdict::Unknown, reason: "this probe has not run yet".to_owned() };
        Self { probe, hysteresis: Hysteresis::default(), last_finding, last_sample_at: None }
    }

    /// Returns `true` if the verdict has changed, or if this sample's finding differs from the previous one.
    fn add_sample(&mut self, sample: &ProbeSample, now: Time) -> bool {
        let previous_verdict = self.hysteresis.verdict();
        let finding = self.probe.grade(sample);
        self.hysteresis.observe(finding.verdict, self.probe.failure_threshold, self.probe.recovery_threshold);
        let has_changed = self.hysteresis.verdict() != previous_verdict || finding != self.last_finding;
        self.last_finding = finding;
        self.last_sample_at = Some(now);
        has_changed
    }

    fn is_healthy(&self) -> bool {
        self.hysteresis.verdict() == ProbeVerdict::Healthy
            && self.last_finding.verdict == ProbeVerdict::Healthy
    }

    fn report(&self, now: Time) -> ProbeReport {
        ProbeReport {
            name: self.probe.name.clone(),
            kind: self.probe.kind.name().to_owned(),
            verdict: self.hysteresis.verdict(),
            reason: self.last_finding.reason.clone(),
            policy: self.probe.on_failure,
            sample_age_ms: self.last_sample_at.map(|sampled_at| now.since(sampled_at).0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(extra_config: &str) -> Cluster {
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n\
             [[probe]]\nname = \"gateway\"\nkind = \"gateway\"\naddress = \"127.0.0.1\"\n\
             [[probe]]\nname = \"of-b\"\nkind = \"gateway\"\naddress = \"127.0.0.1\"\non = [\"b\"]\n{extra_config}"
        );
        Cluster::parse(&text, "t").unwrap()
    }

    fn probes_with(extra_config: &str) -> HostProbes {
        HostProbes::default().reconfigured(&cluster(extra_config), HostId::new(0).unwrap())
    }

    fn failed_sample() -> ProbeSample {
        ProbeSample::Refused("no echo".to_owned())
    }

    #[test]
    fn each_change_of_a_probe_is_reported() {
        let mut probes = probes_with("");
        let gateway = ProbeId::from_name("gateway");
        let gateway_state = |probes: &HostProbes| {
            probes.unhealthy_probes().into_iter().find(|unhealthy| unhealthy.probe == gateway)
        };
        let unhealthy = gateway_state(&probes).unwrap();
        assert_eq!(
            (unhealthy.verdict, unhealthy.is_failing()),
            (ProbeVerdict::Unknown, true),
            "a probe counts as failing until it has a result"
        );
        let successful_sample = ProbeSample::Answered { took_us: 5 };
        assert!(probes.add_sample(gateway, &successful_sample, Time(0)));
        assert_eq!(gateway_state(&probes), None);
        assert!(probes.add_sample(gateway, &failed_sample(), Time(1)), "the first failed sample is reported");
        let unhealthy = gateway_state(&probes).unwrap();
        assert_eq!(
            (unhealthy.verdict, unhealthy.is_failing(), unhealthy.reason.as_str()),
            (ProbeVerdict::Healthy, true, "no echo")
        );
        assert!(!probes.add_sample(gateway, &failed_sample(), Time(2)));
        assert!(probes.add_sample(gateway, &failed_sample(), Time(3)));
        assert_eq!(gateway_state(&probes).unwrap().verdict, ProbeVerdict::Failed);
        assert!(probes.add_sample(gateway, &ProbeSample::Refused("no route".to_owned()), Time(3)));
        assert_eq!(gateway_state(&probes).unwrap().reason, "no route", "a changed reason is reported");
        assert!(
            probes.add_sample(gateway, &successful_sample, Time(4))
                && !probes.add_sample(gateway, &successful_sample, Time(5))
        );
        let unhealthy = gateway_state(&probes).unwrap();
        assert_eq!(
            (unhealthy.last_sample_verdict, unhealthy.is_failing()),
            (ProbeVerdict::Healthy, true),
            "the probe counts as failing until its verdict changes"
        );
        assert!(probes.add_sample(gateway, &successful_sample, Time(6)));
        assert_eq!(gateway_state(&probes), None);
        assert!(
            !probes.add_sample(ProbeId::from_name("of-b"), &failed_sample(), Time(7)),
            "a sample for another host's probe is ignored"
        );
    }

    #[test]
    fn level_has_the_verdict_of_its_worst_probe() {
        let mut probes = probes_with("");
        for now_ms in 0..3 {
            probes.add_sample(ProbeId::from_name("gateway"), &failed_sample(), Time(now_ms));
        }
        let verdicts: Vec<(ProbeLevel, ProbeVerdict)> =
            probes.level_reports(Time(9)).iter().map(|level| (level.level, level.verdict)).collect();
        let unknown = ProbeVerdict::Unknown;
        let healthy = ProbeVerdict::Healthy;
        assert_eq!(
            verdicts,
            [
                (ProbeLevel::Liveness, healthy),
                (ProbeLevel::Readiness, ProbeVerdict::Failed),
                (ProbeLevel::Capacity, unknown),
                (ProbeLevel::Cluster, unknown)
            ]
        );
        let gateway = &probes.level_reports(Time(9))[1].probes[0];
        assert_eq!(
            (gateway.name.as_str(), gateway.sample_age_ms, gateway.policy),
            ("gateway", Some(7), FailurePolicy::Drain)
        );
    }

    #[test]
    fn reconfiguration_keeps_the_state_of_unchanged_probes_only() {
        let mut probes = probes_with("");
        for now_ms in 0..3 {
            probes.add_sample(ProbeId::from_name("gateway"), &failed_sample(), Time(now_ms));
        }
        let extra_config = "[[probe]]\nname = \"disk\"\nkind = \"storage\"\npath = \"/x\"\n";
        let probes = probes.reconfigured(&cluster(extra_config), HostId::new(0).unwrap());
        let verdicts: Vec<ProbeVerdict> =
            probes.level_reports(Time(9))[1].probes.iter().map(|probe| probe.verdict).collect();
        // The new probe `disk` has no verdict yet, and `gateway` keeps its verdict.
        assert_eq!(verdicts, [ProbeVerdict::Unknown, ProbeVerdict::Failed]);
        let higher_threshold = cluster("[health]\nafter = 5\n");
        let probes = probes.reconfigured(&higher_threshold, HostId::new(0).unwrap());
        assert_eq!(
            probes.level_reports(Time(9))[1].verdict,
            ProbeVerdict::Unknown,
            "the new threshold requires more samples"
        );
    }

    #[test]
    fn filling_disk_and_unusual_load_are_reported() {
        let mut probes = probes_with("");
        let id = ProbeId::from_name("capacity");
        let disk = |used_permille| {
            let disk_permille = [("/".to_owned(), used_permille)].into();
            ProbeSample::Capacity(CapacitySample {
                disk_permille,
                load_permille: Some(100),
                ..CapacitySample::default()
            })
        };
        for minute in 0..60 {
            probes.add_sample(id, &disk(800 + u32::try_from(minute).unwrap()), Time(minute * 60_000));
        }
        let warnings: Vec<_> = probes.trend_warnings().collect();
        assert_eq!(
            warnings,
            [("disk /", "the disk at / will be full in about 2 h: free some space".to_owned())]
        );
        assert_eq!(probes.anomalies().count(), 0);
        let busy = CapacitySample { load_permille: Some(900), ..CapacitySample::default() };
        probes.add_sample(id, &ProbeSample::Capacity(busy), Time(61 * 60_000));
        let anomalies: Vec<_> = probes.anomalies().map(|(metric, anomaly)| (metric, anomaly.value)).collect();
        assert_eq!(anomalies, [("load", 90.0)]);
    }

    #[test]
    fn number_of_tracked_metrics_is_bounded() {
        let mut probes = probes_with("");
        for index in 0..2 * MAX_METRICS as u64 {
            let disk_permille = [(format!("/{index}"), 5)].into();
            let sample = ProbeSample::Capacity(CapacitySample { disk_permille, ..CapacitySample::default() });
            probes.add_sample(ProbeId::from_name("capacity"), &sample, Time(index));
        }
        assert_eq!(probes.last_measurements().count(), MAX_METRICS);
    }

    #[test]
    fn metric_of_an_unmounted_disk_expires() {
        let mut probes = probes_with("");
        let id = ProbeId::from_name("capacity");
        let filling_disks = |disks: &[&str], minute: u64| {
            let disk_permille = disks.iter().map(|disk| ((*disk).to_owned(), 800 + minute as u32)).collect();
            ProbeSample::Capacity(CapacitySample { disk_permille, ..CapacitySample::default() })
        };
        for minute in 0..60 {
            probes.add_sample(id, &filling_disks(&["/", "/usb"], minute), Time(minute * 60_000));
        }
        assert_eq!(probes.trend_warnings().count(), 2);
        for minute in 60..121 {
            probes.add_sample(id, &filling_disks(&["/"], minute), Time(minute * 60_000));
        }
        assert_eq!(probes.last_measurements().map(|(metric, _)| metric).collect::<Vec<_>>(), ["disk /"]);
        assert_eq!(probes.trend_warnings().count(), 1);
    }

    #[test]
    fn frequent_corrected_memory_errors_cause_a_warning() {
        let mut probes = probes_with("");
        let mut warnings_after = |errors, hour: u64| {
            let sample =
                CapacitySample { corrected_memory_errors: Some(errors), ..CapacitySample::default() };
            probes.add_sample(
                ProbeId::from_name("capacity"),
                &ProbeSample::Capacity(sample),
                Time(hour * 3_600_000),
            );
            probes.trend_warnings().map(|(_, warning)| warning).collect::<Vec<_>>()
        };
        assert!(warnings_after(3, 0).is_empty());
        assert_eq!(
            warnings_after(20, 5),
            ["the memory had 17 corrected errors within a day: replace the module"]
        );
        assert!(warnings_after(20, 30).is_empty());
        assert_eq!(warnings_after(40, 31).len(), 1);
        // The warning expires if the probe hangs and no longer reports the error count.
        probes.add_sample(
            ProbeId::from_name("capacity"),
            &ProbeSample::Hung { duration_ms: 9 },
            Time(33 * 3_600_000),
        );
        assert_eq!(probes.trend_warnings().count(), 0);
    }
}

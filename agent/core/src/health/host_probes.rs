//! All probes of one host: their verdicts, level by level, and the usual values of what they measure.

use std::collections::BTreeMap;

use palisade_proto::{Duration, HostId, Time};
use serde::{Deserialize, Serialize};

use super::{
    Anomaly, CorrectedMemoryErrors, Hysteresis, MetricBaseline, MetricName, ProbeFinding, ProbeSample,
    ProbeVerdict, Trend, UnhealthyProbe,
};
use palisade_config::sample::MEMORY_ERRORS_METRIC;
use palisade_config::{Cluster, FailurePolicy, Probe, ProbeId, ProbeLevel};

/// The most numbers that have a baseline (SAFE-12); further ones are measured and not compared.
const METRICS_MAX: usize = 512;
/// A sensor without a critical temperature of its own is told about on its way to this one, in °C.
const HOT: f64 = 95.0;
/// After this time without a measurement, a number is forgotten: its disk was unmounted, or its sensor removed.
const FORGOTTEN: Duration = Duration::secs(3600);

/// The probes of one host.
#[derive(Debug, Default)]
pub struct HostProbes {
    watched: BTreeMap<ProbeId, Watched>,
    metrics: BTreeMap<MetricName, Usual>,
    memory: CorrectedMemoryErrors,
    /// Corrected memory errors within a day, if those are too many.
    memory_wears: Option<u64>,
}

#[derive(Debug)]
struct Watched {
    probe: Probe,
    course: Hysteresis,
    last: ProbeFinding,
    seen: Option<Time>,
}

#[derive(Debug)]
struct Usual {
    /// `None`: a check of the host's parts has measured it.
    by: Option<ProbeId>,
    at: Time,
    value: f64,
    baseline: MetricBaseline,
    trend: Trend,
    anomaly: Option<Anomaly>,
    reached_in: Option<Duration>,
}

/// A level of this host's health, as monitoring reads it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HealthLevelReport {
    /// Which.
    pub level: ProbeLevel,
    /// The worst verdict of its probes; `unknown` only if nothing is worse than healthy and something is not known.
    pub verdict: ProbeVerdict,
    /// Each probe, by name.
    pub probes: Vec<ProbeReport>,
}

/// One probe, as monitoring reads it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReport {
    /// Its name in the configuration.
    pub name: String,
    /// Its kind.
    pub kind: String,
    /// Its verdict.
    pub verdict: ProbeVerdict,
    /// The reason, if the last sample was not healthy.
    #[serde(rename = "why")]
    pub reason: String,
    /// The reaction to a failure.
    pub policy: FailurePolicy,
    /// How long ago the last sample was taken, in ms.
    #[serde(rename = "sampled_ms")]
    pub sample_age_ms: Option<u64>,
}

impl HostProbes {
    /// Looks at what `cluster` wants `me` to look at; what was looked at in the same way before goes on.
    #[must_use]
    pub fn reconfigured(mut self, cluster: &Cluster, me: HostId) -> Self {
        let watched = cluster.probes.iter().filter(|probe| probe.runs_on(me)).map(|probe| {
            let id = probe.id;
            let before = self.watched.remove(&id).filter(|before| before.probe == *probe);
            (id, before.unwrap_or_else(|| Watched::new(probe.clone())))
        });
        self.watched = watched.collect();
        self.metrics.retain(|_, usual| usual.by.is_none_or(|by| self.watched.contains_key(&by)));
        self
    }

    /// The probes of this host.
    pub fn probes(&self) -> impl Iterator<Item = &Probe> {
        self.watched.values().map(|watched| &watched.probe)
    }

    /// Takes a sample. True if what [`Self::unhealthy_probes`] says has changed by it.
    pub fn add_sample(&mut self, id: ProbeId, sample: &ProbeSample, now: Time) -> bool {
        let Some(watched) = self.watched.get_mut(&id) else { return false };
        let verdict = watched.course.verdict();
        let found = watched.probe.grade(sample);
        let before = std::mem::replace(&mut watched.last, found);
        watched.seen = Some(now);
        watched.course.observe(
            watched.last.verdict,
            watched.probe.failure_threshold,
            watched.probe.recovery_threshold,
        );
        let changed = verdict != watched.course.verdict() || before != watched.last;
        let took = sample.took_us().map(|took| (format!("{} took ms", watched.probe.name), took));
        if let Some((metric, took)) = took {
            // The cast is exact below 2^53 us.
            self.measure(Some(id), metric, took as f64 / 1000.0, None, now);
        }
        if let ProbeSample::Capacity(capacity) = sample {
            let errors = capacity.corrected_memory_errors;
            self.memory_wears = errors.and_then(|errors| self.memory.observe(now, errors));
            for (metric, value) in capacity.metrics() {
                let sensor = metric
                    .strip_prefix("temperature ")
                    .and_then(|name| capacity.temperature_millicelsius.get(name));
                // The cast is exact below 2^53 m°C.
                let critical =
                    sensor.and_then(|(_, critical)| *critical).map(|critical| critical as f64 / 1000.0);
                let limit = limit_of(&metric, critical);
                self.measure(Some(id), metric, value, limit, now);
            }
        }
        self.metrics
            .retain(|_, usual| usual.by.is_some_and(|by| by != id) || now.since(usual.at) <= FORGOTTEN);
        changed
    }

    /// Takes a number that a check of the host's parts has measured. `critical` is the maker's limit for a temperature.
    pub fn add_measurement(&mut self, metric: MetricName, value: f64, critical: Option<f64>, now: Time) {
        let limit = limit_of(&metric, critical);
        self.measure(None, metric, value, limit, now);
    }

    fn measure(
        &mut self,
        by: Option<ProbeId>,
        metric: MetricName,
        value: f64,
        limit: Option<f64>,
        now: Time,
    ) {
        if self.metrics.len() >= METRICS_MAX && !self.metrics.contains_key(&metric) {
            return;
        }
        let usual = self.metrics.entry(metric).or_insert_with(|| Usual::new(by));
        usual.at = now;
        usual.value = value;
        usual.anomaly = usual.baseline.observe(value);
        usual.reached_in = limit.and_then(|limit| usual.trend.observe(now, value, limit));
    }

    /// The verdict of one probe of this host.
    #[must_use]
    pub fn verdict(&self, id: ProbeId) -> Option<ProbeVerdict> {
        self.watched.get(&id).map(|watched| watched.course.verdict())
    }

    /// The probes that are not healthy, or were not healthy in their last sample, for the engine.
    #[must_use]
    pub fn unhealthy_probes(&self) -> Vec<UnhealthyProbe> {
        let unhealthy = |(id, watched): (&ProbeId, &Watched)| {
            let (verdict, last) = (watched.course.verdict(), watched.last.verdict);
            let why = watched.last.reason.clone();
            let well = verdict == ProbeVerdict::Healthy && last == ProbeVerdict::Healthy;
            let looked = watched.seen.is_some();
            (!well).then_some(UnhealthyProbe {
                probe: *id,
                verdict,
                last_sample_verdict: last,
                has_sample: looked,
                reason: why,
            })
        };
        self.watched.iter().filter_map(unhealthy).collect()
    }

    /// The four levels.
    #[must_use]
    pub fn level_reports(&self, now: Time) -> Vec<HealthLevelReport> {
        ProbeLevel::ALL.into_iter().map(|level| self.level(level, now)).collect()
    }

    fn level(&self, level: ProbeLevel, now: Time) -> HealthLevelReport {
        let mut probes: Vec<ProbeReport> = self
            .watched
            .values()
            .filter(|watched| watched.probe.level == level)
            .map(|watched| ProbeReport {
                name: watched.probe.name.clone(),
                kind: watched.probe.kind.name().to_owned(),
                verdict: watched.course.verdict(),
                reason: watched.last.reason.clone(),
                policy: watched.probe.on_failure,
                sample_age_ms: watched.seen.map(|seen| now.since(seen).0),
            })
            .collect();
        probes.sort_by(|one, other| one.name.cmp(&other.name));
        let has = |verdict| probes.iter().any(|probe| probe.verdict == verdict);
        let worst = [ProbeVerdict::Failed, ProbeVerdict::Degraded, ProbeVerdict::Unknown]
            .into_iter()
            .find(|verdict| has(*verdict));
        HealthLevelReport { level, verdict: worst.unwrap_or(ProbeVerdict::Healthy), probes }
    }

    /// Every number that was measured last.
    pub fn last_measurements(&self) -> impl Iterator<Item = (&str, f64)> {
        self.metrics.iter().map(|(metric, usual)| (metric.as_str(), usual.value))
    }

    /// The numbers that are not as usual.
    pub fn anomalies(&self) -> impl Iterator<Item = (&str, &Anomaly)> {
        self.metrics.iter().filter_map(|(metric, usual)| Some((metric.as_str(), usual.anomaly.as_ref()?)))
    }

    /// Warnings about trends: space that runs out, heat, and wear. One sentence each.
    pub fn trend_warnings(&self) -> impl Iterator<Item = (&str, String)> {
        let wears =
            self.memory_wears.filter(|_| self.metrics.contains_key(MEMORY_ERRORS_METRIC)).map(|errors| {
                (
                    MEMORY_ERRORS_METRIC,
                    format!("the memory had {errors} corrected errors within a day: replace the module"),
                )
            });
        let reached = self.metrics.iter().filter_map(|(metric, usual)| {
            let hours = usual.reached_in?.0 / 3_600_000;
            let what = match metric.split_once(' ')? {
                ("disk", disk) => format!("the disk at {disk} will be full in about {hours} h: make room"),
                (_, sensor) => {
                    format!("sensor {sensor} will be too hot in about {hours} h: check the cooling")
                }
            };
            Some((metric.as_str(), what))
        });
        reached.chain(wears)
    }
}

/// The value at which a disk is full, or a sensor too hot.
fn limit_of(metric: &str, critical: Option<f64>) -> Option<f64> {
    match metric.split_once(' ')? {
        ("disk", _) => Some(100.0),
        ("temperature", _) => Some(critical.unwrap_or(HOT)),
        _ => None,
    }
}

impl Usual {
    fn new(by: Option<ProbeId>) -> Self {
        let (baseline, trend) = (MetricBaseline::default(), Trend::default());
        Self { by, at: Time(0), value: 0.0, baseline, trend, anomaly: None, reached_in: None }
    }
}

impl Watched {
    fn new(probe: Probe) -> Self {
        let last =
            ProbeFinding { verdict: ProbeVerdict::Unknown, reason: "this probe has not run yet".to_owned() };
        Self { probe, course: Hysteresis::default(), last, seen: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::CapacitySample;

    fn cluster(more: &str) -> Cluster {
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n\
             [[probe]]\nname = \"gateway\"\nkind = \"gateway\"\naddress = \"127.0.0.1\"\n\
             [[probe]]\nname = \"of-b\"\nkind = \"gateway\"\naddress = \"127.0.0.1\"\non = [\"b\"]\n{more}"
        );
        Cluster::parse(&text, "t").unwrap()
    }

    fn board(more: &str) -> HostProbes {
        HostProbes::default().reconfigured(&cluster(more), HostId::new(0).unwrap())
    }

    fn no() -> ProbeSample {
        ProbeSample::Refused("no echo".to_owned())
    }

    #[test]
    fn the_first_failure_is_told_and_then_the_verdict_and_then_its_end() {
        let (mut board, gateway) = (board(""), ProbeId::from_name("gateway"));
        let of = |board: &HostProbes| {
            board.unhealthy_probes().into_iter().find(|unhealthy| unhealthy.probe == gateway)
        };
        let unhealthy = of(&board).unwrap();
        assert_eq!(
            (unhealthy.verdict, unhealthy.is_failing()),
            (ProbeVerdict::Unknown, true),
            "nobody may rely on it yet"
        );
        let yes = ProbeSample::Answered { took_us: 5 };
        assert!(board.add_sample(gateway, &yes, Time(0)));
        assert_eq!(of(&board), None);
        assert!(board.add_sample(gateway, &no(), Time(1)), "peers are told of the first failure");
        let unhealthy = of(&board).unwrap();
        assert_eq!(
            (unhealthy.verdict, unhealthy.is_failing(), unhealthy.reason.as_str()),
            (ProbeVerdict::Healthy, true, "no echo")
        );
        assert!(!board.add_sample(gateway, &no(), Time(2)));
        assert!(board.add_sample(gateway, &no(), Time(3)));
        assert_eq!(of(&board).unwrap().verdict, ProbeVerdict::Failed);
        assert!(board.add_sample(gateway, &ProbeSample::Refused("no route".to_owned()), Time(3)));
        assert_eq!(of(&board).unwrap().reason, "no route", "another reason is told");
        assert!(board.add_sample(gateway, &yes, Time(4)) && !board.add_sample(gateway, &yes, Time(5)));
        let unhealthy = of(&board).unwrap();
        assert_eq!(
            (unhealthy.last_sample_verdict, unhealthy.is_failing()),
            (ProbeVerdict::Healthy, true),
            "until the verdict is taken back"
        );
        assert!(board.add_sample(gateway, &yes, Time(6)));
        assert_eq!(of(&board), None);
        assert!(!board.add_sample(ProbeId::from_name("of-b"), &no(), Time(7)), "another host's");
    }

    #[test]
    fn a_level_is_as_bad_as_its_worst_probe() {
        let mut board = board("");
        for at in 0..3 {
            board.add_sample(ProbeId::from_name("gateway"), &no(), Time(at));
        }
        let verdicts: Vec<(ProbeLevel, ProbeVerdict)> =
            board.level_reports(Time(9)).iter().map(|level| (level.level, level.verdict)).collect();
        let (unknown, healthy) = (ProbeVerdict::Unknown, ProbeVerdict::Healthy);
        assert_eq!(
            verdicts,
            [
                (ProbeLevel::Liveness, healthy),
                (ProbeLevel::Readiness, ProbeVerdict::Failed),
                (ProbeLevel::Capacity, unknown),
                (ProbeLevel::Cluster, unknown)
            ]
        );
        let gateway = &board.level_reports(Time(9))[1].probes[0];
        assert_eq!(
            (gateway.name.as_str(), gateway.sample_age_ms, gateway.policy),
            ("gateway", Some(7), FailurePolicy::Drain)
        );
    }

    #[test]
    fn another_configuration_goes_on_with_what_is_the_same() {
        let mut board = board("");
        for at in 0..3 {
            board.add_sample(ProbeId::from_name("gateway"), &no(), Time(at));
        }
        let more = "[[probe]]\nname = \"disk\"\nkind = \"storage\"\npath = \"/x\"\n";
        let board = board.reconfigured(&cluster(more), HostId::new(0).unwrap());
        let verdicts: Vec<ProbeVerdict> =
            board.level_reports(Time(9))[1].probes.iter().map(|probe| probe.verdict).collect();
        // `disk` and `gateway`.
        assert_eq!(verdicts, [ProbeVerdict::Unknown, ProbeVerdict::Failed]);
        let slower = cluster("[health]\nafter = 5\n");
        let board = board.reconfigured(&slower, HostId::new(0).unwrap());
        assert_eq!(board.level_reports(Time(9))[1].verdict, ProbeVerdict::Unknown, "it asks for more now");
    }

    #[test]
    fn what_fills_up_and_what_is_unusual_is_told() {
        let mut board = board("");
        let id = ProbeId::from_name("capacity");
        let disk = |taken| {
            let disk_permille = [("/".to_owned(), taken)].into();
            ProbeSample::Capacity(CapacitySample {
                disk_permille,
                load_permille: Some(100),
                ..CapacitySample::default()
            })
        };
        for at in 0..60 {
            board.add_sample(id, &disk(800 + u32::try_from(at).unwrap()), Time(at * 60_000));
        }
        let warnings: Vec<_> = board.trend_warnings().collect();
        assert_eq!(warnings, [("disk /", "the disk at / will be full in about 2 h: make room".to_owned())]);
        assert_eq!(board.anomalies().count(), 0);
        let busy = CapacitySample { load_permille: Some(900), ..CapacitySample::default() };
        board.add_sample(id, &ProbeSample::Capacity(busy), Time(61 * 60_000));
        let anomalies: Vec<_> = board.anomalies().map(|(metric, anomaly)| (metric, anomaly.value)).collect();
        assert_eq!(anomalies, [("load", 90.0)]);
    }

    #[test]
    fn numbers_without_end_have_an_end() {
        let mut board = board("");
        for at in 0..2 * METRICS_MAX as u64 {
            let disk_permille = [(format!("/{at}"), 5)].into();
            let sample = ProbeSample::Capacity(CapacitySample { disk_permille, ..CapacitySample::default() });
            board.add_sample(ProbeId::from_name("capacity"), &sample, Time(at));
        }
        assert_eq!(board.last_measurements().count(), METRICS_MAX);
    }

    #[test]
    fn a_disk_that_is_gone_is_forgotten() {
        let mut board = board("");
        let id = ProbeId::from_name("capacity");
        let full = |disks: &[&str], at: u64| {
            let disk_permille = disks.iter().map(|disk| ((*disk).to_owned(), 800 + at as u32)).collect();
            ProbeSample::Capacity(CapacitySample { disk_permille, ..CapacitySample::default() })
        };
        for at in 0..60 {
            board.add_sample(id, &full(&["/", "/usb"], at), Time(at * 60_000));
        }
        assert_eq!(board.trend_warnings().count(), 2);
        for at in 60..121 {
            board.add_sample(id, &full(&["/"], at), Time(at * 60_000));
        }
        assert_eq!(board.last_measurements().map(|(metric, _)| metric).collect::<Vec<_>>(), ["disk /"]);
        assert_eq!(board.trend_warnings().count(), 1);
    }

    #[test]
    fn memory_that_wears_out_is_told() {
        let mut board = board("");
        let mut errors = |errors, hour: u64| {
            let sample =
                CapacitySample { corrected_memory_errors: Some(errors), ..CapacitySample::default() };
            board.add_sample(
                ProbeId::from_name("capacity"),
                &ProbeSample::Capacity(sample),
                Time(hour * 3_600_000),
            );
            board.trend_warnings().map(|(_, what)| what).collect::<Vec<_>>()
        };
        assert!(errors(3, 0).is_empty());
        assert_eq!(errors(20, 5), ["the memory had 17 corrected errors within a day: replace the module"]);
        assert!(errors(20, 30).is_empty());
        assert_eq!(errors(40, 31).len(), 1);
        // Whoever counts them hangs.
        board.add_sample(
            ProbeId::from_name("capacity"),
            &ProbeSample::Hung { duration_ms: 9 },
            Time(33 * 3_600_000),
        );
        assert_eq!(board.trend_warnings().count(), 0);
    }
}

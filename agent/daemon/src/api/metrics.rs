//! Formats this host's status for monitoring systems: as Prometheus text (exposition format 0.0.4) for
//! `/metrics`, and as JSON for `/metrics/global` and `/metrics/capacity`. This module measures nothing
//! itself.
//!
//! A *workload* is a VM or service that the cluster keeps running. The *verdict* summarises the health of the
//! whole cluster. A *fence path* is this host's connection to a device that can power off or isolate another
//! host.

use std::collections::BTreeMap;
use std::fmt::Display;

use palisade_client::duration::decimal_seconds;
use palisade_core::health::Anomaly;
use palisade_core::status::{
    AlarmStatus, CheckState, FencePathStatus, LocalWorkloadState, NoteState, Status, WitnessStatus,
};
use serde::Serialize;

use crate::counters::Counters;
use crate::health::SharedHealth;
use crate::telemetry::SCHEMA_VERSION;
use palisade_client::readiness::Readiness;
use palisade_client::verdict::{ClusterCondition, ClusterVerdict, Problem, StatusWithVerdict};

/// The body of `/metrics/global`, which describes the whole cluster as this host sees it.
#[derive(Serialize)]
pub(super) struct GlobalMetrics<'a> {
    schema: u32,
    cluster: &'a str,
    host: &'a str,
    verdict: &'a ClusterVerdict,
    admitted: bool,
    quorate: bool,
    /// The number of hosts that count towards the quorum.
    counted: usize,
    /// The number of hosts that can reach each other, including this one.
    view: usize,
    quorum_margin: i64,
    witness: &'a WitnessStatus,
    fence_paths: &'a [FencePathStatus],
    not_armed: &'a [String],
    alarms: &'a [String],
    alarm_codes: &'a [AlarmStatus],
    telemetry: TelemetryMetrics,
    readiness: Readiness,
}

/// The state of the connection to the telemetry broker, and of the spool in which unsent events wait.
#[derive(Serialize)]
struct TelemetryMetrics {
    connected: bool,
    spool_events: u64,
    spool_bytes: u64,
    spool_failing: bool,
    lost_events: u64,
}

impl<'a> GlobalMetrics<'a> {
    pub(super) fn from_status(
        StatusWithVerdict { verdict, status }: &'a StatusWithVerdict,
        counters: &Counters,
    ) -> Self {
        Self {
            schema: SCHEMA_VERSION,
            cluster: &status.cluster,
            host: &status.host,
            verdict,
            admitted: status.admitted,
            quorate: status.quorate,
            counted: status.electorate.len(),
            view: status.view.len(),
            quorum_margin: status.quorum_margin(),
            witness: &status.witness,
            fence_paths: &status.fence_paths,
            not_armed: &status.not_armed_reasons,
            alarms: &status.alarms,
            alarm_codes: &status.alarm_codes,
            telemetry: TelemetryMetrics {
                connected: counters.telemetry_connected.value() == 1,
                spool_events: counters.spool_events.value(),
                spool_bytes: counters.spool_bytes.value(),
                spool_failing: counters.spool_failing.value() == 1,
                lost_events: counters.spool_lost_events.value(),
            },
            readiness: Readiness::from_status(status),
        }
    }
}

/// The body of `/metrics/capacity`, which has this host's measurements, the anomalies among them, and
/// warnings about resources that are running out.
#[derive(Serialize)]
pub(super) struct CapacityMetrics {
    schema: u32,
    /// The values are in percent or degrees Celsius, unless their name ends in another unit.
    values: BTreeMap<String, f64>,
    anomalies: Vec<AnomalyMetric>,
    warnings: Vec<String>,
}

/// A measurement that is more than two standard deviations away from its mean.
#[derive(Serialize)]
struct AnomalyMetric {
    metric: String,
    value: f64,
    mean: f64,
    deviation: f64,
}

impl CapacityMetrics {
    pub(super) fn from_health(health: &SharedHealth) -> Self {
        let probes = health.lock_probes();
        let to_metric = |(metric, anomaly): (&str, &Anomaly)| AnomalyMetric {
            metric: metric.to_owned(),
            value: anomaly.value,
            mean: anomaly.mean,
            deviation: anomaly.std_deviation,
        };
        Self {
            schema: SCHEMA_VERSION,
            values: probes.last_measurements().map(|(metric, value)| (metric.to_owned(), value)).collect(),
            anomalies: probes.anomalies().map(to_metric).collect(),
            warnings: probes.trend_warnings().map(|(_, warning)| warning).collect(),
        }
    }
}

/// Formats the metrics that are derived from the status and the health probes. All names begin with
/// `palisade_`, and all ages are in seconds.
pub(super) fn format_prometheus(
    StatusWithVerdict { verdict, status }: &StatusWithVerdict,
    health: &SharedHealth,
) -> String {
    let mut text = PrometheusText(String::with_capacity(4096));
    write_membership(&mut text, status);
    write_workloads(&mut text, status);
    write_verdict(&mut text, verdict, status);
    write_last_drill(&mut text, status);
    write_replicas(&mut text, status);
    write_jobs(&mut text, status);
    write_witness_and_fence_paths(&mut text, status);
    write_alarms(&mut text, status);
    write_readiness(&mut text, status);
    write_maintenance_state(&mut text, status);
    write_probes(&mut text, health);
    text.0
}

fn write_membership(text: &mut PrometheusText, status: &Status) {
    text.gauge(
        "admitted",
        "Whether this host is a member of the cluster.",
        [("", u8::from(status.admitted))],
    );
    text.gauge("quorate", "Whether this host has quorum.", [("", u8::from(status.quorate))]);
    text.gauge("electorate_hosts", "Hosts that count towards quorum.", [("", status.electorate.len())]);
    text.gauge(
        "view_hosts",
        "Hosts that can reach each other, including this host.",
        [("", status.view.len())],
    );
    text.gauge(
        "dead_hosts",
        "Hosts that are confirmed off and have not returned.",
        [("", status.dead.len())],
    );
    text.gauge(
        "host_state",
        "A host's state, in the label `state`. Always 1.",
        status.hosts.iter().map(|host| (labels(&[("host", &host.name), ("state", host.state.name())]), 1)),
    );
    text.gauge(
        "site_state",
        "A site's state, in the label `state`. Always 1.",
        status.sites.iter().map(|site| (labels(&[("site", &site.name), ("state", site.state.name())]), 1)),
    );
    let heard_ages = status
        .hosts
        .iter()
        .filter_map(|host| Some((labels(&[("host", &host.name)]), decimal_seconds(host.heard_ago_ms?))));
    text.gauge("host_heard_seconds", "Time since the last packet from a host.", heard_ages);
}

fn write_workloads(text: &mut PrometheusText, status: &Status) {
    let workloads = status.workloads.iter();
    text.gauge(
        "workload_running",
        "Whether a workload runs on this host.",
        workloads.map(|workload| {
            (
                labels(&[("workload", &workload.name)]),
                u8::from(workload.local_state == LocalWorkloadState::Running),
            )
        }),
    );
    text.gauge(
        "workload_answers",
        "Whether a workload on this host passes its health check, if it has one.",
        status.workloads.iter().filter_map(|workload| {
            // `Failing` means that a check has failed, but not yet often enough for the workload to count as
            // unresponsive.
            let answers = match workload.check.as_ref()?.state {
                CheckState::Answers | CheckState::Failing => 1,
                CheckState::Waiting | CheckState::Hangs => 0,
                CheckState::Unknown | CheckState::Other(_) => return None,
            };
            Some((labels(&[("workload", &workload.name)]), answers))
        }),
    );
}

fn write_witness_and_fence_paths(text: &mut PrometheusText, status: &Status) {
    let witness = status.witness.answered_ago_ms.map(|age| ("", decimal_seconds(age)));
    text.gauge("witness_proven_seconds", "Time since the witness last answered.", witness);
    let paths = status.fence_paths.iter();
    let verified_ages =
        paths.clone().filter_map(|path| Some((path_labels(path), decimal_seconds(path.verified_ago_ms?))));
    text.gauge("fence_path_proven_seconds", "Time since a fence device last worked.", verified_ages);
    let failed = paths.map(|path| (path_labels(path), u8::from(path.error.is_some())));
    text.gauge("fence_path_failed", "Whether a fence device's last test failed.", failed);
}

fn write_alarms(text: &mut PrometheusText, status: &Status) {
    text.gauge(
        "not_armed",
        "Workloads that this host refuses because they could start outside the agent's control.",
        [("", status.not_armed_reasons.len())],
    );
    text.gauge(
        "journal_ok",
        "Whether the audit log can be written.",
        [("", u8::from(status.journal.is_writable))],
    );
    text.gauge("alarms", "Active alarms.", [("", status.alarms.len())]);
    // Alarms can have identical labels, for example if two links of one host are down. They share a series.
    let mut counts_by_labels: BTreeMap<String, usize> = BTreeMap::new();
    for alarm in &status.alarm_codes {
        *counts_by_labels.entry(alarm_labels(alarm)).or_default() += 1;
    }
    text.gauge(
        "alarms_by_code",
        "Active alarms, by `code` and the `host`, `workload`, `device`, `probe`, `storage` or `part` concerned.",
        counts_by_labels,
    );
}

fn write_readiness(text: &mut PrometheusText, status: &Status) {
    text.gauge(
        "quorum_margin",
        "Hosts that can fail at once without losing quorum. If negative, quorum needs at least that many more hosts.",
        [("", status.quorum_margin())],
    );
    let readiness = Readiness::from_status(status);
    text.gauge(
        "readiness_score",
        "How ready the cluster is for the next incident, 0 to 100.",
        [("", readiness.score)],
    );
    text.gauge(
        "readiness_part",
        "Each component of the readiness score, 0 to 1.",
        readiness
            .parts
            .iter()
            .map(|part| (labels(&[("part", part.name)]), decimal_seconds(part.achieved_permille))),
    );
}

fn write_maintenance_state(text: &mut PrometheusText, status: &Status) {
    text.gauge(
        "disarmed_seconds",
        "Time until disarmed fencing resumes.",
        [("", decimal_seconds(status.disarmed_remaining_ms.unwrap_or(0)))],
    );
    text.gauge(
        "host_drained",
        "Whether an operator has drained a host.",
        status.hosts.iter().map(|host| (labels(&[("host", &host.name)]), u8::from(host.drained))),
    );
    let maintenance_times =
        || status.hosts.iter().map(|host| (labels(&[("host", &host.name)]), host.maintenance_remaining_ms));
    text.gauge(
        "host_maintenance",
        "Whether a host is in maintenance.",
        maintenance_times().map(|(labels, remaining_ms)| (labels, u8::from(remaining_ms.is_some()))),
    );
    text.gauge(
        "host_maintenance_overdue",
        "Whether a host's maintenance has lasted longer than planned.",
        maintenance_times().map(|(labels, remaining_ms)| (labels, u8::from(remaining_ms == Some(0)))),
    );
}

fn write_probes(text: &mut PrometheusText, health: &SharedHealth) {
    let levels = health.levels();
    let probes = health.lock_probes();
    text.gauge(
        "probe_verdict",
        "A local probe's verdict, in the label `verdict`. Always 1.",
        levels.iter().flat_map(|level| level.probes.iter().map(move |probe| (level.level, probe))).map(
            |(level, probe)| {
                let verdict = probe.verdict.to_string();
                let labels = [("probe", &*probe.name), ("level", level.name()), ("verdict", &*verdict)];
                (self::labels(&labels), 1)
            },
        ),
    );
    text.gauge(
        "capacity",
        "This host's load and capacity, in percent or degrees Celsius, unless the label `metric` ends in another unit.",
        probes.last_measurements().map(|(metric, value)| (labels(&[("metric", metric)]), value)),
    );
    text.gauge("anomalies", "Unusual values in /metrics/capacity.", [("", probes.anomalies().count())]);
    text.gauge(
        "running_out",
        "Warnings in /metrics/capacity: disks and temperatures that will reach their limit within two days, and failing memory modules.",
        [("", probes.trend_warnings().count())],
    );
}

fn write_verdict(text: &mut PrometheusText, verdict: &ClusterVerdict, status: &Status) {
    text.gauge(
        "verdict",
        "Exit status of `palisade status --check`. 0: healthy. 1: an alarm or planned work. 2: something is down.",
        [("", verdict.condition.exit_status())],
    );
    let members_with_coverage =
        status.coverage.iter().flat_map(|coverage| status.view.iter().map(move |host| (host, coverage)));
    text.gauge(
        "loss_covered",
        "Whether a member's workloads are predicted to fail over if it crashes now.",
        members_with_coverage
            .map(|(host, coverage)| (labels(&[("host", host)]), u8::from(coverage.covers(host)))),
    );
    // Problems that are local to another host are left out, because Prometheus scrapes them from that host.
    let problems = ClusterVerdict::for_cluster(status, |_| true).problems;
    let count = |name| problems.iter().filter(|problem| problem_kind(problem) == name).count();
    text.gauge(
        "problems",
        "Problems that this host sees, excluding their consequences, by `kind`: `down`, `alarm` or `planned`.",
        ["down", "alarm", "planned"].map(|name| (labels(&[("kind", name)]), count(name))),
    );
    let is_down =
        |name: &String| verdict.problems.iter().any(|problem| problem.workloads_down().contains(name));
    let workloads = if status.quorate { status.workloads.as_slice() } else { &[] };
    text.gauge(
        "workload_down",
        "Whether a workload that should be running is stopped, paused or unresponsive. Omitted without quorum.",
        workloads.iter().map(|workload| (labels(&[("workload", &workload.name)]), u8::from(is_down(&workload.name)))),
    );
}

fn problem_kind(problem: &Problem) -> &'static str {
    if problem.planned {
        return "planned";
    }
    match problem.condition {
        ClusterCondition::Down => "down",
        ClusterCondition::Alarm | ClusterCondition::Well => "alarm",
    }
}

/// Writes the metrics of the last drill, which is a rehearsed failure. A drill's report is one of the
/// documents in `status.notes`.
fn write_last_drill(text: &mut PrometheusText, status: &Status) {
    let drill = status
        .notes
        .iter()
        .filter(|report| report.is_complete_drill())
        .max_by_key(|report| report.drill_number());
    let passed = drill.map(|report| ("", u8::from(report.state == NoteState::Passed)));
    text.gauge("drill_passed", "Whether the last completed drill passed.", passed);
    let changed_at = drill.map(|report| ("", report.time_ms / 1000));
    text.gauge(
        "drill_timestamp_seconds",
        "Unix time when the last completed drill's report last changed.",
        changed_at,
    );
}

/// Writes the metrics of data replication. The metric names call a replica a `copy`.
fn write_replicas(text: &mut PrometheusText, status: &Status) {
    let replicated_workloads = || {
        status
            .workloads
            .iter()
            .filter_map(|workload| Some((workload.name.as_str(), workload.replication.as_ref()?)))
    };
    let replicas = || {
        replicated_workloads().flat_map(|(name, replication)| {
            let labels_for_host = move |host: &str| labels(&[("workload", name), ("host", host)]);
            replication.replicas.iter().map(move |replica| (labels_for_host(&replica.host), replica))
        })
    };
    text.gauge(
        "copy_complete",
        "Whether a replica is in sync: it has every acknowledged write.",
        replicas().map(|(labels, replica)| (labels, u8::from(replica.is_in_sync))),
    );
    text.gauge(
        "copy_primary",
        "Whether a replica is the primary, which accepts writes.",
        replicas().map(|(labels, replica)| (labels, u8::from(replica.is_primary()))),
    );
    text.gauge(
        "copy_behind_bytes",
        "Data that a replica has not received. Reported by the primary's host.",
        replicas().filter_map(|(labels, replica)| Some((labels, replica.behind_bytes?))),
    );
    text.gauge(
        "copy_behind_seconds",
        "Time span of the writes that a replica may be missing. 0 if in sync.",
        replicas().filter_map(|(labels, replica)| {
            let lag_ms = if replica.is_in_sync {
                0
            } else {
                // Both values are upper bounds for the lag, so use the smaller one.
                [replica.data_age_ms, replica.out_of_sync_for_ms].into_iter().flatten().min()?
            };
            Some((labels, decimal_seconds(lag_ms)))
        }),
    );
    let self_reported_replicas = || replicas().filter(|(_, replica)| replica.has_host_answered);
    text.gauge(
        "copy_replay_behind_bytes",
        "Data that the local standby has received but not applied.",
        self_reported_replicas().filter_map(|(labels, replica)| Some((labels, replica.replay_behind_bytes?))),
    );
    text.gauge(
        "copy_replay_behind_seconds",
        "Time since the local standby received its oldest unapplied write.",
        self_reported_replicas().filter_map(|(labels, replica)| {
            Some((labels, decimal_seconds(replica.server.as_ref()?.replay_delay_ms?)))
        }),
    );
    text.gauge(
        "copy_can_take_over",
        "Whether the local standby is in sync and could take over now.",
        self_reported_replicas()
            .filter(|(_, replica)| !replica.is_primary())
            .map(|(labels, replica)| (labels, u8::from(replica.takeover_readiness().would_succeed()))),
    );
    text.gauge(
        "copy_takeover_seconds",
        "Maximum time that a failover to the local standby would take.",
        self_reported_replicas()
            .filter_map(|(labels, replica)| Some((labels, decimal_seconds(replica.max_takeover_ms?)))),
    );
    text.gauge(
        "copy_restart_pending",
        "Whether the local replica needs `palisade replica restart` for a changed setting or new program.",
        self_reported_replicas()
            .map(|(labels, replica)| (labels, u8::from(!replica.restart_pending.is_empty()))),
    );
    text.gauge(
        "copy_single_seconds",
        "How long a workload's data has had no second replica in sync. 0 if it has one.",
        replicated_workloads()
            .filter(|(_, replication)| {
                replication.has_two_in_sync() || replication.no_redundancy_for_ms.is_some()
            })
            .map(|(name, replication)| {
                (
                    labels(&[("workload", name)]),
                    decimal_seconds(replication.no_redundancy_for_ms.unwrap_or(0)),
                )
            }),
    );
}

/// Writes the metrics of the scheduled jobs, such as backups, that this host has to run. A job's label is
/// `name`, because Prometheus reserves `job`.
fn write_jobs(text: &mut PrometheusText, status: &Status) {
    let local_jobs = || {
        let jobs = status.jobs.iter().filter(|job| job.not_run_here_reason.is_none());
        jobs.map(|job| (labels(&[("name", &job.name)]), job))
    };
    text.gauge(
        "job_interval_seconds",
        "How often a job should run. Only hosts that must run a job report its metrics.",
        local_jobs().map(|(labels, job)| (labels, decimal_seconds(job.interval_ms))),
    );
    text.gauge(
        "job_succeeded_seconds",
        "Time since a job's last successful run on this host started.",
        local_jobs().filter_map(|(labels, job)| Some((labels, decimal_seconds(job.last_success_ago_ms?)))),
    );
    text.gauge(
        "job_trouble",
        "A job's failure, hang or warning, in the label `cause`. Always 1.",
        local_jobs().filter_map(|(_, job)| {
            let cause = serde_json::to_value(job.cause?).ok()?;
            Some((labels(&[("name", &job.name), ("cause", cause.as_str()?)]), 1))
        }),
    );
    let running = || local_jobs().filter_map(|(labels, job)| Some((labels, job.progress.as_ref()?)));
    text.gauge(
        "job_done_bytes",
        "Bytes processed in a running job's current step.",
        running().map(|(labels, progress)| (labels, progress.done_bytes)),
    );
    text.gauge(
        "job_total_bytes",
        "Total bytes in a running job's current step. 0 if unknown.",
        running().map(|(labels, progress)| (labels, progress.total_bytes)),
    );
    let restore_tests =
        || local_jobs().filter_map(|(labels, job)| Some((labels, job.last_restore_test.as_ref()?)));
    text.gauge(
        "proven_loss_seconds",
        "Age of a backup's data at its last restore test.",
        restore_tests().map(|(labels, restore_test)| (labels, decimal_seconds(restore_test.data_age_ms))),
    );
    text.gauge(
        "proven_recovery_seconds",
        "Duration of the last restore test, until the restored workload responded.",
        restore_tests().map(|(labels, restore_test)| (labels, decimal_seconds(restore_test.recovery_ms))),
    );
}

/// A document in the Prometheus text format.
struct PrometheusText(String);

impl PrometheusText {
    /// Appends a gauge. Each sample consists of its formatted labels and its value. A gauge without samples
    /// is left out entirely.
    fn gauge<L: Display, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        let mut header = Some(format!("# HELP palisade_{name} {help}\n# TYPE palisade_{name} gauge\n"));
        for (labels, value) in samples {
            self.0.extend(header.take());
            self.0.push_str(&format!("palisade_{name}{labels} {value}\n"));
        }
    }
}

fn path_labels(path: &FencePathStatus) -> String {
    labels(&[("device", &path.device), ("fences", &path.fenced_host)])
}

fn alarm_labels(alarm: &AlarmStatus) -> String {
    let subject = &alarm.subject;
    let subjects = [
        ("host", &subject.host),
        ("workload", &subject.workload),
        ("device", &subject.device),
        ("probe", &subject.probe),
        ("storage", &subject.storage),
        ("part", &subject.host_part),
    ];
    let subjects = subjects.iter().filter_map(|(name, subject)| Some((*name, subject.as_deref()?)));
    let code = serde_json::to_value(alarm.code).unwrap_or_default();
    let code = ("code", code.as_str().unwrap_or_default());
    labels(&[code].into_iter().chain(subjects).collect::<Vec<_>>())
}

/// Formats a set of labels. The values are escaped as a precaution, although valid names never need it.
fn labels(pairs: &[(&str, &str)]) -> String {
    let format_pair = |(name, value): &(&str, &str)| {
        format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
    };
    format!("{{{}}}", pairs.iter().map(format_pair).collect::<Vec<_>>().join(","))
}

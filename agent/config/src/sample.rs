//! The raw results of probes, and their grading.
//!
//! The daemon measures something and reports a [`ProbeSample`], without judging it. Grading turns the sample
//! into a [`ProbeFinding`]. This module has the default grading, and some kinds of probe add their own
//! limits.

use core::fmt;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The health of what a probe tests. The variants are ordered by severity, except for `Unknown`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeVerdict {
    /// Working as expected.
    Healthy,
    /// Working, but worse than expected.
    Degraded,
    /// Not working.
    Failed,
    /// Not tested yet, or impossible to test. This is neither good nor bad, and triggers no action.
    Unknown,
}

impl fmt::Display for ProbeVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        })
    }
}

/// The verdict on one sample, with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeFinding {
    /// The verdict.
    pub verdict: ProbeVerdict,
    /// Why the verdict is not `Healthy`. Empty if it is.
    pub reason: String,
}

impl ProbeFinding {
    /// Creates a `Healthy` finding.
    #[must_use]
    pub fn healthy() -> Self {
        Self { verdict: ProbeVerdict::Healthy, reason: String::new() }
    }

    /// Creates a `Degraded` finding.
    pub fn degraded(reason: impl Into<String>) -> Self {
        Self { verdict: ProbeVerdict::Degraded, reason: reason.into() }
    }

    /// Creates a `Failed` finding.
    pub fn failed(reason: impl Into<String>) -> Self {
        Self { verdict: ProbeVerdict::Failed, reason: reason.into() }
    }

    /// Creates an `Unknown` finding.
    pub fn unknown(reason: impl Into<String>) -> Self {
        Self { verdict: ProbeVerdict::Unknown, reason: reason.into() }
    }

    /// Combines the reasons for failure and for degradation into one finding with the worst verdict.
    #[must_use]
    pub fn worst(mut failed: Vec<String>, degraded: Vec<String>) -> Self {
        if failed.is_empty() {
            return if degraded.is_empty() { Self::healthy() } else { Self::degraded(degraded.join(", ")) };
        }
        failed.extend(degraded);
        Self::failed(failed.join(", "))
    }
}

/// The result of running a probe once.
#[derive(Clone, Debug, PartialEq)]
pub enum ProbeSample {
    /// A connection was accepted, or a ping was answered.
    Answered {
        /// The time from the request to the answer.
        took_us: u64,
    },
    /// An HTTP response.
    Http {
        /// The status code (RFC 9110, section 15).
        status: u16,
        /// The time from the request to the head of the response.
        took_us: u64,
    },
    /// A definite failure, such as a refused connection, an unreachable address, a disk error or an
    /// unanswered ping.
    Refused(String),
    /// A program ended.
    Exit {
        /// The exit status, or `None` if a signal killed the program.
        code: Option<i32>,
        /// How long the program ran.
        took_us: u64,
        /// The first line of the program's output.
        first_line: String,
    },
    /// A systemd unit's `ActiveState`.
    UnitState {
        /// `active`, `failed`, `inactive`, ...
        state: String,
    },
    /// The number of processes with the configured name.
    ProcessCount(u32),
    /// A small file was written and synced.
    FileWritten {
        /// The time for the write and the sync together.
        took_us: u64,
    },
    /// The host's resource usage.
    Capacity(CapacitySample),
    /// The state of the clock according to the kernel (`adjtimex(2)`).
    Clock {
        /// Whether a time service disciplines the clock.
        synchronised: bool,
        /// The maximum error of the clock.
        max_error_us: u64,
    },
    /// The result of the host's own checks of its BMC.
    Bmc(ProbeFinding),
    /// The state of a job of `palisade-jobs`.
    Job(JobSample),
    /// One sample for the backup job of each virtual machine, in the order of the probe's `guest_jobs`.
    GuestJobs(Vec<ProbeSample>),
    /// The result of a check of the whole cluster, such as its quorum.
    Cluster(ProbeFinding),
    /// The previous sample has not finished, so no new one was started.
    Hung {
        /// How long the previous sample has been running.
        duration_ms: u64,
    },
    /// The probe could not run, for example because a tool or a permission is missing.
    NotMeasurable(String),
}

impl ProbeSample {
    /// Returns the response time in microseconds, if the sample has one.
    #[must_use]
    pub fn took_us(&self) -> Option<u64> {
        let (Self::Answered { took_us }
        | Self::FileWritten { took_us }
        | Self::Http { took_us, .. }
        | Self::Exit { took_us, .. }) = self
        else {
            return None;
        };
        Some(*took_us)
    }

    /// Returns the job statuses in this sample.
    pub fn jobs(&self) -> impl Iterator<Item = &crate::job::JobStatus> {
        let samples = if let Self::GuestJobs(samples) = self { samples } else { std::slice::from_ref(self) };
        samples
            .iter()
            .filter_map(|sample| if let Self::Job(job) = sample { Some(&*job.status) } else { None })
    }

    /// The default grading, without the limits and messages that some kinds of probe add.
    pub(crate) fn grade(&self) -> ProbeFinding {
        match self {
            Self::Refused(reason) => ProbeFinding::failed(reason),
            Self::NotMeasurable(reason) => ProbeFinding::unknown(reason),
            // The sample may never finish, so waiting for its verdict could hide a failure forever.
            Self::Hung { duration_ms } => {
                ProbeFinding::failed(format!("the check has not finished after {duration_ms} ms"))
            }
            Self::Answered { .. } | Self::FileWritten { .. } => ProbeFinding::healthy(),
            Self::Http { status: 200..=299, .. } => ProbeFinding::healthy(),
            Self::Http { status, .. } => {
                ProbeFinding::failed(format!("the server answers with HTTP status {status}"))
            }
            Self::ProcessCount(0) => ProbeFinding::failed("the process is not running"),
            Self::ProcessCount(_) => ProbeFinding::healthy(),
            Self::UnitState { state } => grade_unit_state(state),
            Self::Exit { code, first_line, .. } => grade_exit_status(*code, first_line),
            Self::Cluster(finding) | Self::Bmc(finding) => finding.clone(),
            Self::Capacity(_) | Self::Clock { .. } | Self::Job(_) | Self::GuestJobs(_) => {
                ProbeFinding::unknown("the agent got the result of another kind of probe")
            }
        }
    }
}

/// Grades the `ActiveState` of a unit (see org.freedesktop.systemd1(5)).
fn grade_unit_state(state: &str) -> ProbeFinding {
    match state {
        "active" | "reloading" | "refreshing" => ProbeFinding::healthy(),
        "activating" | "deactivating" | "maintenance" => {
            ProbeFinding::degraded(format!("the systemd unit is {state}"))
        }
        "inactive" | "failed" => ProbeFinding::failed(format!("the systemd unit is {state}")),
        other => ProbeFinding::unknown(format!("the systemd unit has the unknown state `{other}`")),
    }
}

/// Grades an exit status as monitoring plug-ins define it: 0 OK, 1 warning, 2 critical, 3 unknown.
fn grade_exit_status(code: Option<i32>, first_line: &str) -> ProbeFinding {
    let reason_or =
        |fallback: &str| if first_line.is_empty() { fallback.to_owned() } else { first_line.to_owned() };
    match code {
        Some(0) => ProbeFinding::healthy(),
        Some(1) => ProbeFinding::degraded(reason_or("the program ended with exit status 1")),
        Some(3) => ProbeFinding::unknown(reason_or("the program ended with exit status 3")),
        Some(code) => ProbeFinding::failed(reason_or(&format!("the program ended with exit status {code}"))),
        None => ProbeFinding::failed(reason_or("a signal killed the program")),
    }
}

/// The name of a value that is measured regularly, such as `memory`.
pub type MetricName = String;

/// The metric of [`CapacitySample::corrected_memory_errors`].
pub const MEMORY_ERRORS_METRIC: &str = "corrected memory errors";

/// Whether a sensor in a running server can really measure this temperature. A broken or disconnected sensor
/// reports an end of its range, such as -128, 127 or 255.
#[must_use]
pub fn is_plausible_temperature(celsius: f64) -> bool {
    celsius > -55.0 && celsius < 150.0 && !(127.0..=128.0).contains(&celsius)
}

/// The resource usage of a host. Values that could not be read are absent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CapacitySample {
    /// The one-minute load average divided by the number of processors, in thousandths.
    pub load_permille: Option<u32>,
    /// The share of memory that is in use, in thousandths.
    pub memory_permille: Option<u32>,
    /// The share of time in which some task waited for a resource, in thousandths (`some avg60` in
    /// `/proc/pressure`). The keys are `cpu`, `memory` and `io`.
    pub pressure_permille: BTreeMap<String, u32>,
    /// The used share of each file system, in thousandths, keyed by mount point.
    pub disk_permille: BTreeMap<String, u32>,
    /// Each sensor's current temperature and its critical threshold, in thousandths of a degree Celsius.
    pub temperature_millicelsius: BTreeMap<String, (i64, Option<i64>)>,
    /// The number of memory errors that the hardware has corrected since boot (EDAC).
    pub corrected_memory_errors: Option<u64>,
}

impl CapacitySample {
    /// Returns every measured value with its name.
    pub fn metrics(&self) -> impl Iterator<Item = (MetricName, f64)> {
        let percent = |permille: u32| f64::from(permille) / 10.0;
        let load = self.load_permille.map(|load| ("load".to_owned(), percent(load)));
        let memory = self.memory_permille.map(|memory| ("memory".to_owned(), percent(memory)));
        let percentages = move |kind: &'static str, values: &BTreeMap<String, u32>| {
            values.iter().map(|(name, value)| (format!("{kind} {name}"), percent(*value))).collect::<Vec<_>>()
        };
        // The cast is exact below 2^53 m°C.
        let degrees = |(name, (millicelsius, _)): (&String, &(i64, Option<i64>))| {
            (format!("temperature {name}"), *millicelsius as f64 / 1000.0)
        };
        let temperatures: Vec<_> = self.temperature_millicelsius.iter().map(degrees).collect();
        let errors =
            self.corrected_memory_errors.map(|errors| (MEMORY_ERRORS_METRIC.to_owned(), errors as f64));
        load.into_iter()
            .chain(memory)
            .chain(percentages("pressure", &self.pressure_permille))
            .chain(percentages("disk", &self.disk_permille))
            .chain(temperatures)
            .chain(errors)
    }
}

/// The state of a job, as read from its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobSample {
    /// Whether the scheduler, `palisade-jobs`, is running.
    pub has_scheduler: bool,
    /// The job's last run, and its current one.
    pub status: Box<crate::job::JobStatus>,
}

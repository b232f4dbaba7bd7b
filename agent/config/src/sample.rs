//! The samples of probes, and the verdict that follows from each.

use core::fmt;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The state of what a probe looks at. The order is by severity, except for `Unknown`, which has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeVerdict {
    /// As it should be.
    Healthy,
    /// It serves, worse than it should.
    Degraded,
    /// It does not serve.
    Failed,
    /// Not looked at yet, or it cannot be looked at: neither good nor bad, and nothing is done because of it.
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

/// The grade of one sample, and why in words; empty when it is healthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeFinding {
    /// The verdict.
    pub verdict: ProbeVerdict,
    /// Why it is not healthy.
    pub reason: String,
}

impl ProbeFinding {
    /// All is well.
    #[must_use]
    pub fn healthy() -> Self {
        Self { verdict: ProbeVerdict::Healthy, reason: String::new() }
    }

    /// It serves, but.
    pub fn degraded(why: impl Into<String>) -> Self {
        Self { verdict: ProbeVerdict::Degraded, reason: why.into() }
    }

    /// It does not serve.
    pub fn failed(why: impl Into<String>) -> Self {
        Self { verdict: ProbeVerdict::Failed, reason: why.into() }
    }

    /// It cannot be told.
    pub fn unknown(why: impl Into<String>) -> Self {
        Self { verdict: ProbeVerdict::Unknown, reason: why.into() }
    }

    /// As bad as the worst of what was found.
    #[must_use]
    pub fn worst(mut failed: Vec<String>, degraded: Vec<String>) -> Self {
        if failed.is_empty() {
            return if degraded.is_empty() { Self::healthy() } else { Self::degraded(degraded.join(", ")) };
        }
        failed.extend(degraded);
        Self::failed(failed.join(", "))
    }
}

/// One look at one thing. Times are in microseconds.
#[derive(Clone, Debug, PartialEq)]
pub enum ProbeSample {
    /// A connection was accepted, or an echo came back.
    Answered {
        /// From the request to the answer.
        took_us: u64,
    },
    /// An HTTP response.
    Http {
        /// Its status code (RFC 9110, 15).
        status: u16,
        /// From the request to its head.
        took_us: u64,
    },
    /// A definite no: refused, unreachable, an error of the disk, no echo within the time.
    Refused(String),
    /// A program ended.
    Exit {
        /// Its exit status; `None`: a signal killed it.
        code: Option<i32>,
        /// How long it ran.
        took_us: u64,
        /// The first line of what it said.
        first_line: String,
    },
    /// A systemd unit's `ActiveState`.
    UnitState {
        /// `active`, `failed`, `inactive`, ...
        state: String,
    },
    /// So many processes have the name.
    ProcessCount(u32),
    /// A small file was written and synced.
    FileWritten {
        /// Both together.
        took_us: u64,
    },
    /// How full the host is.
    Capacity(CapacitySample),
    /// The kernel's own word on its clock (`adjtimex(2)`).
    Clock {
        /// Whether something disciplines it.
        synchronised: bool,
        /// The most that it may be off.
        max_error_us: u64,
    },
    /// What the host's own checks have found at its BMC.
    Bmc(ProbeFinding),
    /// The state of a job of `palisade-jobs`.
    Job(JobSample),
    /// A sample for each job of the guests, in their order.
    GuestJobs(Vec<ProbeSample>),
    /// The answer of the engine to a question about the cluster.
    Cluster(ProbeFinding),
    /// The look itself has not come back; no second one was begun.
    Hung {
        /// For so long.
        duration_ms: u64,
    },
    /// It could not be looked at: a missing tool, a permission, a thread that could not start.
    NotMeasurable(String),
}

impl ProbeSample {
    /// How long what was asked took to answer, in µs.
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

    /// The states of jobs that it has.
    pub fn jobs(&self) -> impl Iterator<Item = &crate::job::JobStatus> {
        let all = if let Self::GuestJobs(all) = self { all } else { std::slice::from_ref(self) };
        all.iter().filter_map(|one| if let Self::Job(sample) = one { Some(&*sample.status) } else { None })
    }

    /// The verdict without the limits and words that some kinds of probe add.
    pub(crate) fn grade(&self) -> ProbeFinding {
        match self {
            Self::Refused(why) => ProbeFinding::failed(why),
            Self::NotMeasurable(why) => ProbeFinding::unknown(why),
            // A host that waits for this answer would wait for ever, so it counts as a failure.
            Self::Hung { duration_ms: for_ms } => {
                ProbeFinding::failed(format!("the check has not finished after {for_ms} ms"))
            }
            Self::Answered { .. } | Self::FileWritten { .. } => ProbeFinding::healthy(),
            Self::Http { status: 200..=299, .. } => ProbeFinding::healthy(),
            Self::Http { status, .. } => {
                ProbeFinding::failed(format!("the server answers with HTTP status {status}"))
            }
            Self::ProcessCount(0) => ProbeFinding::failed("the process is not running"),
            Self::ProcessCount(_) => ProbeFinding::healthy(),
            Self::UnitState { state } => unit(state),
            Self::Exit { code, first_line: said, .. } => exit(*code, said),
            Self::Cluster(finding) | Self::Bmc(finding) => finding.clone(),
            Self::Capacity(_) | Self::Clock { .. } | Self::Job(_) | Self::GuestJobs(_) => {
                ProbeFinding::unknown("the agent got the result of another kind of probe")
            }
        }
    }
}

/// `ActiveState` of org.freedesktop.systemd1(5).
fn unit(state: &str) -> ProbeFinding {
    match state {
        "active" | "reloading" | "refreshing" => ProbeFinding::healthy(),
        "activating" | "deactivating" | "maintenance" => {
            ProbeFinding::degraded(format!("the systemd unit is {state}"))
        }
        "inactive" | "failed" => ProbeFinding::failed(format!("the systemd unit is {state}")),
        other => ProbeFinding::unknown(format!("the systemd unit has the unknown state `{other}`")),
    }
}

/// The exit statuses of monitoring plug-ins: 0 OK, 1 warning, 2 critical, 3 unknown.
fn exit(code: Option<i32>, said: &str) -> ProbeFinding {
    let words = |what: &str| if said.is_empty() { what.to_owned() } else { said.to_owned() };
    match code {
        Some(0) => ProbeFinding::healthy(),
        Some(1) => ProbeFinding::degraded(words("the program ended with exit status 1")),
        Some(3) => ProbeFinding::unknown(words("the program ended with exit status 3")),
        Some(code) => ProbeFinding::failed(words(&format!("the program ended with exit status {code}"))),
        None => ProbeFinding::failed(words("a signal killed the program")),
    }
}

/// Names a number that is measured again and again, such as `memory used`.
pub type MetricName = String;

/// The metric of [`CapacitySample::corrected_memory_errors`].
pub const MEMORY_ERRORS_METRIC: &str = "corrected memory errors";

/// Whether a thermometer in a running server can really measure this many °C. One that is broken or disconnected reports an end of its
/// range, such as -128, 127 or 255.
#[must_use]
pub fn is_plausible_temperature(celsius: f64) -> bool {
    celsius > -55.0 && celsius < 150.0 && !(127.0..=128.0).contains(&celsius)
}

/// How full a host is. What could not be read is absent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CapacitySample {
    /// One-minute load average for each processor, in 1/1000.
    pub load_permille: Option<u32>,
    /// Memory that is not available, in 1/1000 of all.
    pub memory_permille: Option<u32>,
    /// Share of time in which some task waited for a processor, memory or a disk: the pressure stall information's `some avg60`,
    /// in 1/1000, by `cpu`, `memory` and `io`.
    pub pressure_permille: BTreeMap<String, u32>,
    /// Space that is taken, in 1/1000, by where the file system is mounted.
    pub disk_permille: BTreeMap<String, u32>,
    /// Each sensor's temperature and the one at which its maker calls it critical, in 1/1000 °C.
    pub temperature_millicelsius: BTreeMap<String, (i64, Option<i64>)>,
    /// Memory errors that the hardware corrected since the boot (EDAC).
    pub corrected_memory_errors: Option<u64>,
}

impl CapacitySample {
    /// Every number in it, by its name.
    pub fn metrics(&self) -> impl Iterator<Item = (MetricName, f64)> {
        let percent = |permille: u32| f64::from(permille) / 10.0;
        let load = self.load_permille.map(|load| ("load".to_owned(), percent(load)));
        let memory = self.memory_permille.map(|memory| ("memory".to_owned(), percent(memory)));
        let named = move |kind: &'static str, values: &BTreeMap<String, u32>| {
            values.iter().map(|(name, value)| (format!("{kind} {name}"), percent(*value))).collect::<Vec<_>>()
        };
        // The cast is exact below 2^53 m°C.
        let degrees = |(name, (now, _)): (&String, &(i64, Option<i64>))| {
            (format!("temperature {name}"), *now as f64 / 1000.0)
        };
        let temperatures: Vec<_> = self.temperature_millicelsius.iter().map(degrees).collect();
        let errors =
            self.corrected_memory_errors.map(|errors| (MEMORY_ERRORS_METRIC.to_owned(), errors as f64));
        load.into_iter()
            .chain(memory)
            .chain(named("pressure", &self.pressure_permille))
            .chain(named("disk", &self.disk_permille))
            .chain(temperatures)
            .chain(errors)
    }
}

/// What the files of a job say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobSample {
    /// Whether `palisade-jobs` runs, which starts the jobs.
    pub has_scheduler: bool,
    /// Its last run, and the one that is under way.
    pub status: Box<crate::job::JobStatus>,
}

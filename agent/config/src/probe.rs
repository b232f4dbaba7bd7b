//! Probes: the tests that each host regularly runs on its own health.
//!
//! The daemon takes a [`ProbeSample`], and the probe grades it. Each kind of probe has a module that
//! implements `ProbeDefinition`, with its settings and its grading. To add a kind, write its module and its
//! driver in `agent/daemon/src/health`, and list it in `kinds!` below.

mod bmc;
mod capacity;
mod check;
mod clock;
mod cluster;
mod command;
pub(crate) mod digest;
mod exec;
mod gateway;
mod guest_agent;
mod http;
mod job;
mod libvirt;
mod postgres;
mod process;
mod read;
mod storage;
mod tcp;
mod unit;
mod upsc;

pub(crate) use check::CHECK_KEY;
pub use http::HttpServer;
use palisade_proto::{Duration, HostId};
use read::CheckContext;
pub(crate) use read::{PROBES_MAX, ProbeTargets, RawProbe, SETTINGS, TABLE};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
pub use upsc::UpsStatus;

use crate::error::ConfigError;
use crate::health::{FailurePolicy, HealthSettings, ProbeLevel};
use crate::host::Host;
use crate::sample::{ProbeFinding, ProbeSample, ProbeVerdict};
use crate::setting::Setting;

/// Describes one kind of probe: its settings, their validation, and the grading of its samples.
pub(crate) trait ProbeDefinition: Sized {
    /// The value of the setting `kind`.
    const NAME: &'static str;
    /// All values of `kind`, if one type implements several kinds.
    const NAMES: &'static [&'static str] = &[Self::NAME];
    /// The settings of this kind, apart from those that every probe has.
    const SETTINGS: &'static [Setting] = &[];
    /// The setting that receives `VALUE` in a workload's `check = { KIND = VALUE }`. `None` if this kind
    /// cannot be used as a check.
    const CHECK_SETTING: Option<&'static str> = None;

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError>;

    /// Returns the probes of this kind that every host runs by default. Probes in the file can replace them.
    fn default_probes(_targets: &ProbeTargets<'_>) -> Vec<Self> {
        Vec::new()
    }

    fn name(&self) -> &'static str {
        Self::NAME
    }

    /// The name that this probe has as a default probe.
    fn default_name(&self) -> String {
        self.name().to_owned()
    }

    fn level(&self) -> ProbeLevel {
        ProbeLevel::Readiness
    }

    /// Whether a failure only raises an alarm unless `on_failure` says otherwise.
    fn is_report_only(&self) -> bool {
        false
    }

    /// Encodes the settings on which all hosts must agree. The format must never change, so a new setting may
    /// appear only when it is used.
    fn digest_text(&self) -> String;

    /// Grades a sample, without regard to how long it took.
    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        sample.grade()
    }

    /// The name of the `[[storage]]` that this probe tests.
    fn storage(&self) -> Option<&str> {
        None
    }

    /// Returns any settings that an earlier release accepted, but whose effect differs from their obvious
    /// meaning.
    fn misleading_settings(&self) -> Option<MisleadingSettings> {
        None
    }
}

/// The names of the settings involved, the error message, and the suggested fix.
pub(crate) type MisleadingSettings = ([&'static str; 2], String, &'static str);

/// An entry of [`KINDS`]: the names, settings and parser of one kind of probe.
pub(crate) struct ProbeKindEntry {
    pub(crate) names: &'static [&'static str],
    pub(crate) settings: &'static [Setting],
    check_setting: Option<&'static str>,
    read: fn(&CheckContext<'_>) -> Result<ProbeKind, ConfigError>,
    default_probes: fn(&ProbeTargets<'_>) -> Vec<ProbeKind>,
}

// The first argument is a `$` token, which the nested macro needs for its own variables.
macro_rules! kinds {
    ($dollar:tt $( $module:ident::$kind:ident, )+) => {
        $( pub use $module::$kind; )+

        /// The kind of probe, with its settings.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum ProbeKind {
            $( #[doc = concat!("See [`", stringify!($kind), "`].")] $kind($kind), )+
        }

        pub(crate) const KINDS: &[ProbeKindEntry] = &[
            $( ProbeKindEntry {
                names: $kind::NAMES,
                settings: $kind::SETTINGS,
                check_setting: $kind::CHECK_SETTING,
                read: |context| $kind::from_raw(context).map(ProbeKind::$kind),
                default_probes: |targets| $kind::default_probes(targets).into_iter().map(ProbeKind::$kind).collect(),
            }, )+
        ];

        /// Evaluates an expression with the settings of a probe, whatever its kind:
        /// `with_probe!(&probe.kind, settings => ...)`.
        #[macro_export]
        macro_rules! with_probe {
            ($dollar of:expr, $dollar kind:ident => $dollar then:expr) => {
                match $dollar of { $( $crate::ProbeKind::$kind($dollar kind) => $dollar then, )+ }
            };
        }
    };
}

kinds! { $
    process::Process,
    unit::Unit,
    tcp::Tcp,
    http::Http,
    postgres::Postgres,
    command::Command,
    exec::Exec,
    storage::Storage,
    gateway::Gateway,
    libvirt::Libvirt,
    guest_agent::GuestAgent,
    upsc::Upsc,
    capacity::Capacity,
    bmc::Bmc,
    clock::Clock,
    job::Job,
    cluster::ClusterProbe,
}

impl ProbeKind {
    /// The value of the setting `kind`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        with_probe!(self, kind => kind.name())
    }

    pub(crate) fn storage(&self) -> Option<&str> {
        with_probe!(self, kind => kind.storage())
    }

    pub(crate) fn default_name(&self) -> String {
        with_probe!(self, kind => kind.default_name())
    }

    pub(crate) fn digest_text(&self) -> String {
        with_probe!(self, kind => kind.digest_text())
    }

    pub(crate) fn misleading_settings(&self) -> Option<MisleadingSettings> {
        with_probe!(self, kind => kind.misleading_settings())
    }
}

/// Identifies a probe in heartbeats and in memory, by the first four bytes of the SHA-256 of its name. A
/// configuration in which two ids collide is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProbeId(pub u32);

impl ProbeId {
    /// Returns the id of the probe with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        let hash = Sha256::digest(name.as_bytes());
        Self(hash.iter().take(4).fold(0, |id, byte| id << 8 | u32::from(*byte)))
    }
}

/// A test of a host's health, with its schedule and the reaction to its failure.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Probe {
    /// The id that is derived from `name`.
    pub id: ProbeId,
    /// Whether the probe is written in the file, and not one of the default probes.
    pub(super) is_explicit: bool,
    /// The probe's name in messages and commands.
    pub name: String,
    /// A common name for probes that test the same thing by several addresses.
    pub common_cause: Option<String>,
    /// The id under which a failure is announced to other hosts. Probes with a common cause share this id, so
    /// that hosts can recognise a fault that affects many of them at once (SAFE-8).
    pub announced_id: ProbeId,
    /// The level, which supplies the defaults of `interval` and `on_failure`.
    pub level: ProbeLevel,
    /// The kind of probe, with its settings.
    pub kind: ProbeKind,
    pub(super) hosts: Vec<HostId>,
    /// The time between two samples.
    pub interval: Duration,
    /// A sample that takes longer than this is a failure.
    pub timeout: Duration,
    /// An answer that takes longer than this is graded `Degraded`.
    pub(super) slow_threshold: Option<Duration>,
    /// How many bad samples in a row make the probe fail.
    pub failure_threshold: u32,
    /// How many good samples in a row make the probe healthy again.
    pub recovery_threshold: u32,
    /// The reaction to a failure.
    pub on_failure: FailurePolicy,
    /// The first release's default for `on_failure`, if it differs from the current one. The configuration
    /// digest uses this value, so that old and new releases compute the same digest and can form one cluster.
    pub(super) digest_policy: Option<FailurePolicy>,
}

impl Probe {
    /// Creates a probe for all hosts, with the default for every other setting.
    fn with_defaults(
        name: String,
        level: Option<ProbeLevel>,
        kind: ProbeKind,
        health: &HealthSettings,
        hosts: &[Host],
    ) -> Self {
        let level = level.unwrap_or(with_probe!(&kind, kind => kind.level()));
        let is_report_only = with_probe!(&kind, kind => kind.is_report_only());
        let interval = level.select(health.intervals);
        let on_failure = if is_report_only { FailurePolicy::Report } else { level.select(health.on_failure) };
        let id = ProbeId::from_name(&name);
        Self {
            id,
            is_explicit: false,
            name,
            common_cause: None,
            announced_id: id,
            level,
            kind,
            hosts: hosts.iter().map(|host| host.id).collect(),
            interval,
            timeout: default_timeout(interval),
            slow_threshold: None,
            failure_threshold: health.failure_threshold,
            recovery_threshold: health.recovery_threshold,
            on_failure,
            digest_policy: None,
        }
    }

    /// Whether other hosts must be told of a failure, because the failure of this probe, or of another one
    /// with the same cause, may drain or fence a host.
    #[must_use]
    pub fn is_announced(&self) -> bool {
        self.on_failure > FailurePolicy::Report || self.common_cause.is_some()
    }

    /// Whether a failure says something about the host's ability to run workloads. A missing backup does not.
    #[must_use]
    pub fn affects_host_health(&self) -> bool {
        !matches!(self.kind, ProbeKind::Job(_))
    }

    /// Whether this probe queries a UPS.
    #[must_use]
    pub fn watches_mains(&self) -> bool {
        matches!(self.kind, ProbeKind::Upsc(_))
    }

    /// Whether `reason`, from a finding of this probe, says that the UPS has lost mains power.
    ///
    /// This has to match on the message text. Recordings of the engine's input store only the text of a
    /// finding, and replaying a recording of an earlier release must lead to the same decisions.
    #[must_use]
    pub fn is_mains_failure(&self, reason: &str) -> bool {
        self.watches_mains() && upsc::NO_MAINS_REASONS.iter().any(|cause| reason.contains(cause))
    }

    /// Whether this probe runs on `host`.
    #[must_use]
    pub fn runs_on(&self, host: HostId) -> bool {
        self.hosts.contains(&host)
    }

    /// The longest time from the start of a fault until the probe fails: `failure_threshold` intervals, and
    /// the timeout of the last sample.
    #[must_use]
    pub fn max_time_to_verdict(&self) -> Duration {
        Duration(
            self.interval.0.saturating_mul(u64::from(self.failure_threshold)).saturating_add(self.timeout.0),
        )
    }

    /// The name of the `[[storage]]` that this probe tests.
    #[must_use]
    pub fn storage(&self) -> Option<&str> {
        self.kind.storage()
    }

    /// Grades one sample. A healthy answer that takes longer than `slow_threshold` is degraded.
    #[must_use]
    pub fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        let finding = with_probe!(&self.kind, kind => kind.grade(sample));
        if let (Some(slow), Some(took_us)) = (self.slow_threshold, sample.took_us())
            && took_us > slow.0.saturating_mul(1000)
            && finding.verdict == ProbeVerdict::Healthy
        {
            return ProbeFinding::degraded(format!("the check took {} ms, more than {slow}", took_us / 1000));
        }
        finding
    }

    /// Whether the sample shows that the probe cannot run on this host, so that retrying soon would not help.
    /// A program reports this by the exit status for "unknown".
    #[must_use]
    pub fn is_unavailable(&self, sample: &ProbeSample) -> bool {
        if matches!(sample, ProbeSample::Exit { .. }) {
            return self.grade(sample).verdict == ProbeVerdict::Unknown;
        }
        matches!(sample, ProbeSample::NotMeasurable(_))
    }
}

impl crate::Cluster {
    /// Adds the probe `bmc`, which was a default probe before version 0.5.0. Recordings from those versions
    /// refer to it.
    pub(crate) fn add_legacy_probes(&mut self) {
        if self.probes.iter().all(|probe| !matches!(probe.kind, ProbeKind::Bmc(_))) {
            let probe = Probe::with_defaults(
                Bmc::NAME.to_owned(),
                None,
                ProbeKind::Bmc(Bmc),
                &self.health,
                &self.hosts,
            );
            self.probes.push(probe);
        }
    }
}

fn default_timeout(interval: Duration) -> Duration {
    interval.min(Duration::secs(10))
}

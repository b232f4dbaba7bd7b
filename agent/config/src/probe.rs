//! Probes: what a host looks at on itself.
//!
//! One file a kind holds its settings, and what a sample of it means. A new kind is that file, its look in `agent/daemon/src/health`, and
//! three lines: `mod` here and there, and one in `kinds!`.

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

/// A kind: its settings, how they are read and checked, and what a sample means.
pub(crate) trait ProbeDefinition: Sized {
    /// As `kind` says it.
    const NAME: &'static str;
    /// All values of `kind`, if one file holds several kinds.
    const NAMES: &'static [&'static str] = &[Self::NAME];
    /// Its own settings, beyond those that every probe has.
    const SETTINGS: &'static [Setting] = &[];
    /// Of a kind that can be the `check` of a workload: the setting that is written there beside the kind's name.
    const CHECK_SETTING: Option<&'static str> = None;

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError>;

    /// Those that every host has unless the file has its own.
    fn default_probes(_has: &ProbeTargets<'_>) -> Vec<Self> {
        Vec::new()
    }

    fn name(&self) -> &'static str {
        Self::NAME
    }

    /// The name of one that every host has.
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

    /// The settings that all hosts of the cluster must have alike, in a text that never changes. A new setting may appear only if it is used.
    fn digest_text(&self) -> String;

    /// The meaning of a sample, apart from the time that it took.
    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        sample.grade()
    }

    /// The storage of the configuration that it looks at.
    fn storage(&self) -> Option<&str> {
        None
    }

    /// Settings that an earlier release accepted, and whose effect differs from their obvious meaning.
    fn misleading_settings(&self) -> Option<MisleadingSettings> {
        None
    }
}

/// The settings concerned, what is wrong, and the way out.
pub(crate) type MisleadingSettings = ([&'static str; 2], String, &'static str);

/// A kind as the reader of the file needs it.
pub(crate) struct ProbeKindEntry {
    pub(crate) names: &'static [&'static str],
    pub(crate) settings: &'static [Setting],
    check_setting: Option<&'static str>,
    read: fn(&CheckContext<'_>) -> Result<ProbeKind, ConfigError>,
    default_probes: fn(&ProbeTargets<'_>) -> Vec<ProbeKind>,
}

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
                read: |at| $kind::from_raw(at).map(ProbeKind::$kind),
                default_probes: |has| $kind::default_probes(has).into_iter().map(ProbeKind::$kind).collect(),
            }, )+
        ];

        /// Does the same with a probe's settings for every kind: `with_probe!(probe.kind(), kind => ...)`.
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
    /// As the configuration calls it.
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

/// Names a probe on the wire and in memory: the first four bytes of its name's SHA-256. Two names of one configuration never share
/// one: it would not load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProbeId(pub u32);

impl ProbeId {
    /// That of a probe with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        let hash = Sha256::digest(name.as_bytes());
        Self(hash.iter().take(4).fold(0, |id, byte| id << 8 | u32::from(*byte)))
    }
}

/// One thing that is looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Probe {
    /// Its permanent name on the wire.
    pub id: ProbeId,
    /// It stands in the file, and is none of those that every host has.
    pub(super) is_explicit: bool,
    /// Its name in messages and commands.
    pub name: String,
    /// A common name for probes that test the same thing by several addresses.
    pub common_cause: Option<String>,
    /// By what a failure is told to the other hosts: SAFE-8 takes failures of one cause for failures of one probe.
    pub announced_id: ProbeId,
    /// The level that it belongs to.
    pub level: ProbeLevel,
    /// The kind of probe, with its settings.
    pub kind: ProbeKind,
    pub(super) hosts: Vec<HostId>,
    /// How often.
    pub interval: Duration,
    /// No answer within this is a failure.
    pub timeout: Duration,
    /// An answer that takes longer is `Degraded`.
    pub(super) slow_threshold: Option<Duration>,
    /// So many failures in a row make a verdict.
    pub failure_threshold: u32,
    /// So many good samples in a row take it back.
    pub recovery_threshold: u32,
    /// The reaction to a failure.
    pub on_failure: FailurePolicy,
    /// The policy that goes into the configuration's digest, if the first release had another default: hosts of both releases form one cluster.
    pub(super) digest_policy: Option<FailurePolicy>,
}

impl Probe {
    /// One of which nothing is written but its kind.
    fn with_defaults(
        name: String,
        level: Option<ProbeLevel>,
        kind: ProbeKind,
        health: &HealthSettings,
        hosts: &[Host],
    ) -> Self {
        let (usual_level, reports) = with_probe!(&kind, kind => (kind.level(), kind.is_report_only()));
        let level = level.unwrap_or(usual_level);
        let every = level.select(health.intervals);
        let on_failure = if reports { FailurePolicy::Report } else { level.select(health.on_failure) };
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
            interval: every,
            timeout: default_timeout(every),
            slow_threshold: None,
            failure_threshold: health.failure_threshold,
            recovery_threshold: health.recovery_threshold,
            on_failure,
            digest_policy: None,
        }
    }

    /// Whether other hosts have to know of a failure: it may lead to something, here or at another probe of its cause.
    #[must_use]
    pub fn is_announced(&self) -> bool {
        self.on_failure > FailurePolicy::Report || self.common_cause.is_some()
    }

    /// Whether a failure says something about the host's ability to run workloads. A missing backup does not.
    #[must_use]
    pub fn affects_host_health(&self) -> bool {
        !matches!(self.kind, ProbeKind::Job(_))
    }

    /// Whether it asks a UPS.
    #[must_use]
    pub fn watches_mains(&self) -> bool {
        matches!(self.kind, ProbeKind::Upsc(_))
    }

    /// Whether this reason of its verdict is that the UPS has no mains.
    #[must_use]
    pub fn is_mains_failure(&self, why: &str) -> bool {
        self.watches_mains() && upsc::NO_MAINS_REASONS.iter().any(|cause| why.contains(cause))
    }

    /// Whether it is looked at on `host`.
    #[must_use]
    pub fn runs_on(&self, host: HostId) -> bool {
        self.hosts.contains(&host)
    }

    /// From the first failure to the verdict, at most: every sample up to the last in the row, and the last one's time-out.
    #[must_use]
    pub fn max_time_to_verdict(&self) -> Duration {
        Duration(
            self.interval.0.saturating_mul(u64::from(self.failure_threshold)).saturating_add(self.timeout.0),
        )
    }

    /// The storage that it looks at, if it is one of those that workloads name.
    #[must_use]
    pub fn storage(&self) -> Option<&str> {
        self.kind.storage()
    }

    /// Grades one sample. A healthy answer that takes longer than `slow` is degraded.
    #[must_use]
    pub fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        let found = with_probe!(&self.kind, kind => kind.grade(sample));
        if let (Some(slow), Some(took_us)) = (self.slow_threshold, sample.took_us())
            && took_us > slow.0.saturating_mul(1000)
            && found.verdict == ProbeVerdict::Healthy
        {
            return ProbeFinding::degraded(format!("the check took {} ms, more than {slow}", took_us / 1000));
        }
        found
    }

    /// Whether the means to look are lacking, also by the word of a program: to ask again soon would not help.
    #[must_use]
    pub fn is_unavailable(&self, sample: &ProbeSample) -> bool {
        let by_program = || {
            matches!(sample, ProbeSample::Exit { .. }) && self.grade(sample).verdict == ProbeVerdict::Unknown
        };
        matches!(sample, ProbeSample::NotMeasurable(_)) || by_program()
    }
}

impl crate::Cluster {
    /// Adds the probe `bmc` that each host had before version 0.5.0, which their recordings name.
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

/// Ten seconds, or what passes until the next look.
fn default_timeout(every: Duration) -> Duration {
    every.min(Duration::secs(10))
}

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

pub(crate) use check::CHECK;
pub use http::HttpServer;
use palisade_proto::{Duration, HostId};
use read::At;
pub(crate) use read::{Has, PROBES_MAX, RawProbe, SETTINGS, TABLE};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
pub use upsc::UpsStatus;

use crate::error::ConfigError;
use crate::health::{Health, Level, Policy};
use crate::host::Host;
use crate::sample::{Finding, Sample, Verdict};
use crate::setting::Setting;

/// A kind: its settings, how they are read and checked, and what a sample means.
pub(crate) trait Kind: Sized {
    /// As `kind` says it.
    const NAME: &'static str;
    /// All values of `kind`, if one file holds several kinds.
    const NAMES: &'static [&'static str] = &[Self::NAME];
    /// Its own settings, beyond those that every probe has.
    const SETTINGS: &'static [Setting] = &[];
    /// Of a kind that can be the `check` of a workload: the setting that is written there beside the kind's name.
    const CHECK: Option<&'static str> = None;

    fn check(at: &At<'_>) -> Result<Self, ConfigError>;

    /// Those that every host has unless the file has its own.
    fn usual(_has: &Has<'_>) -> Vec<Self> {
        Vec::new()
    }

    fn name(&self) -> &'static str {
        Self::NAME
    }

    /// The name of one that every host has.
    fn usual_name(&self) -> String {
        self.name().to_owned()
    }

    fn level(&self) -> Level {
        Level::L2
    }

    /// Whether a failure only raises an alarm unless `on_failure` says otherwise.
    fn reports(&self) -> bool {
        false
    }

    /// The settings that all hosts of the cluster must have alike, in a text that never changes. A new setting may appear only if it is used.
    fn digest(&self) -> String;

    /// The meaning of a sample, apart from the time that it took.
    fn grade(&self, sample: &Sample) -> Finding {
        sample.grade()
    }

    /// The storage of the configuration that it looks at.
    fn storage(&self) -> Option<&str> {
        None
    }

    /// Settings that an earlier release accepted, and whose effect differs from their obvious meaning.
    fn confusing(&self) -> Option<Confusing> {
        None
    }
}

/// The settings concerned, what is wrong, and the way out.
pub(crate) type Confusing = ([&'static str; 2], String, &'static str);

/// A kind as the reader of the file needs it.
pub(crate) struct Entry {
    pub(crate) names: &'static [&'static str],
    pub(crate) settings: &'static [Setting],
    check: Option<&'static str>,
    read: fn(&At<'_>) -> Result<ProbeKind, ConfigError>,
    usual: fn(&Has<'_>) -> Vec<ProbeKind>,
}

macro_rules! kinds {
    ($dollar:tt $( $module:ident::$kind:ident, )+) => {
        $( pub use $module::$kind; )+

        /// The kind of probe, with its settings.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum ProbeKind {
            $( #[doc = concat!("See [`", stringify!($kind), "`].")] $kind($kind), )+
        }

        pub(crate) const KINDS: &[Entry] = &[
            $( Entry {
                names: $kind::NAMES,
                settings: $kind::SETTINGS,
                check: $kind::CHECK,
                read: |at| $kind::check(at).map(ProbeKind::$kind),
                usual: |has| $kind::usual(has).into_iter().map(ProbeKind::$kind).collect(),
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

    pub(crate) fn usual_name(&self) -> String {
        with_probe!(self, kind => kind.usual_name())
    }

    pub(crate) fn digest(&self) -> String {
        with_probe!(self, kind => kind.digest())
    }

    pub(crate) fn confusing(&self) -> Option<Confusing> {
        with_probe!(self, kind => kind.confusing())
    }
}

/// Names a probe on the wire and in memory: the first four bytes of its name's SHA-256. Two names of one configuration never share
/// one: it would not load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProbeId(pub u32);

impl ProbeId {
    /// That of a probe with this name.
    #[must_use]
    pub fn of(name: &str) -> Self {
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
    pub(super) written: bool,
    /// Its name in messages and commands.
    pub name: String,
    /// A common name for probes that test the same thing by several addresses.
    pub cause: Option<String>,
    /// By what a failure is told to the other hosts: SAFE-8 takes failures of one cause for failures of one probe.
    pub told_as: ProbeId,
    /// The level that it belongs to.
    pub level: Level,
    /// The kind of probe, with its settings.
    pub kind: ProbeKind,
    pub(super) on: Vec<HostId>,
    /// How often.
    pub every: Duration,
    /// No answer within this is a failure.
    pub timeout: Duration,
    /// An answer that takes longer is `Degraded`.
    pub(super) slow: Option<Duration>,
    /// So many failures in a row make a verdict.
    pub after: u32,
    /// So many good samples in a row take it back.
    pub back: u32,
    /// The reaction to a failure.
    pub on_failure: Policy,
    /// The policy that goes into the configuration's digest, if the first release had another default: hosts of both releases form one cluster.
    pub(super) digest_as: Option<Policy>,
}

impl Probe {
    /// One of which nothing is written but its kind.
    fn usual(name: String, level: Option<Level>, kind: ProbeKind, health: &Health, hosts: &[Host]) -> Self {
        let (usual_level, reports) = with_probe!(&kind, kind => (kind.level(), kind.reports()));
        let level = level.unwrap_or(usual_level);
        let every = level.of(health.every);
        let on_failure = if reports { Policy::Report } else { level.of(health.on_failure) };
        let id = ProbeId::of(&name);
        Self {
            id,
            written: false,
            name,
            cause: None,
            told_as: id,
            level,
            kind,
            on: hosts.iter().map(|host| host.id).collect(),
            every,
            timeout: usual_timeout(every),
            slow: None,
            after: health.after,
            back: health.back,
            on_failure,
            digest_as: None,
        }
    }

    /// Whether other hosts have to know of a failure: it may lead to something, here or at another probe of its cause.
    #[must_use]
    pub fn is_told(&self) -> bool {
        self.on_failure > Policy::Report || self.cause.is_some()
    }

    /// Whether a failure says something about the host's ability to run workloads. A missing backup does not.
    #[must_use]
    pub fn judges_the_host(&self) -> bool {
        !matches!(self.kind, ProbeKind::Job(_))
    }

    /// Whether it asks a UPS.
    #[must_use]
    pub fn watches_mains(&self) -> bool {
        matches!(self.kind, ProbeKind::Upsc(_))
    }

    /// Whether this reason of its verdict is that the UPS has no mains.
    #[must_use]
    pub fn lacks_mains(&self, why: &str) -> bool {
        self.watches_mains() && upsc::NO_MAINS.iter().any(|cause| why.contains(cause))
    }

    /// Whether it is looked at on `host`.
    #[must_use]
    pub fn is_on(&self, host: HostId) -> bool {
        self.on.contains(&host)
    }

    /// From the first failure to the verdict, at most: every sample up to the last in the row, and the last one's time-out.
    #[must_use]
    pub fn verdict_within(&self) -> Duration {
        Duration(self.every.0.saturating_mul(u64::from(self.after)).saturating_add(self.timeout.0))
    }

    /// The storage that it looks at, if it is one of those that workloads name.
    #[must_use]
    pub fn storage(&self) -> Option<&str> {
        self.kind.storage()
    }

    /// Grades one sample. A healthy answer that takes longer than `slow` is degraded.
    #[must_use]
    pub fn judge(&self, sample: &Sample) -> Finding {
        let found = with_probe!(&self.kind, kind => kind.grade(sample));
        if let (Some(slow), Some(took_us)) = (self.slow, sample.took_us())
            && took_us > slow.0.saturating_mul(1000)
            && found.grade == Verdict::Healthy
        {
            return Finding::degraded(format!("the check took {} ms, more than {slow}", took_us / 1000));
        }
        found
    }

    /// Whether the means to look are lacking, also by the word of a program: to ask again soon would not help.
    #[must_use]
    pub fn has_no_means(&self, sample: &Sample) -> bool {
        let by_program =
            || matches!(sample, Sample::Exit { .. }) && self.judge(sample).grade == Verdict::Unknown;
        matches!(sample, Sample::Untaken(_)) || by_program()
    }
}

impl crate::Cluster {
    /// Adds the probe `bmc` that each host had before version 0.5.0, which their recordings name.
    pub(crate) fn add_former_probes(&mut self) {
        if self.probes.iter().all(|probe| !matches!(probe.kind, ProbeKind::Bmc(_))) {
            let probe =
                Probe::usual(Bmc::NAME.to_owned(), None, ProbeKind::Bmc(Bmc), &self.health, &self.hosts);
            self.probes.push(probe);
        }
    }
}

/// Ten seconds, or what passes until the next look.
fn usual_timeout(every: Duration) -> Duration {
    every.min(Duration::secs(10))
}

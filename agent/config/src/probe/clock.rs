//! `clock`: the host's clock is disciplined.

use palisade_proto::Duration;

use super::{
    CheckContext, ConfigError, ProbeDefinition, ProbeFinding, ProbeLevel, ProbeSample, ProbeTargets, Setting,
    digest,
};

/// The kernel adds 500 µs a second to the error of its clock until the time service has asked again, which systemd-timesyncd does every
/// 2048 s at most, and chrony and ntpd every 1024 s.
const BETWEEN_POLLS: Duration = Duration::ms(2048 / 2);

/// The host's clock is disciplined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clock {
    /// It may be off by so much.
    pub within: Duration,
}

impl Default for Clock {
    fn default() -> Self {
        Self { within: Duration::ms(500) }
    }
}

impl ProbeDefinition for Clock {
    const NAME: &'static str = "clock";
    const SETTINGS: &'static [Setting] = &[Setting::new("within", "time", "500ms", "\"100ms\"")
        .with_description("how large the error of the host's clock may be")];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            within: at.read_duration_or(at.optional_setting("within")?.as_ref(), Self::default().within)?,
        })
    }

    fn default_probes(_: &ProbeTargets<'_>) -> Vec<Self> {
        vec![Self::default()]
    }

    fn level(&self) -> ProbeLevel {
        ProbeLevel::Cluster
    }

    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        let ProbeSample::Clock { synchronised, max_error_us: error_us } = sample else {
            return sample.grade();
        };
        if !synchronised {
            return ProbeFinding::degraded(
                "no time service synchronises this host's clock: install or repair chrony or systemd-timesyncd",
            );
        }
        let (ms, within) = (error_us / 1000, self.within);
        if ms > within.0.saturating_add(BETWEEN_POLLS.0) {
            return ProbeFinding::degraded(format!(
                "this host's clock may be off by {ms} ms, more than {within}"
            ));
        }
        ProbeFinding::healthy()
    }

    fn digest_text(&self) -> String {
        let Self { within } = self;
        digest::format_struct("Clock", &[("within", digest::format_duration(*within))])
    }
}

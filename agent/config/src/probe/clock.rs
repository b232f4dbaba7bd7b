//! The probe kind `clock`, which checks that a time service keeps the host's clock synchronised.

use palisade_proto::Duration;

use super::{
    CheckContext, ConfigError, ProbeDefinition, ProbeFinding, ProbeLevel, ProbeSample, ProbeTargets, Setting,
    digest,
};

/// The allowance for the normal growth of the kernel's error estimate. The kernel adds 500 µs per second to
/// the estimate until the time service polls again. The longest poll interval is 2048 s for
/// systemd-timesyncd, and 1024 s for chrony and ntpd.
const ERROR_GROWTH_BETWEEN_POLLS: Duration = Duration::ms(2048 / 2);

/// Checks that the host's clock is synchronised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clock {
    /// The largest acceptable error of the clock.
    pub within: Duration,
}

impl Default for Clock {
    fn default() -> Self {
        Self { within: Duration::ms(500) }
    }
}

impl ProbeDefinition for Clock {
    const NAME: &'static str = "clock";
    const SETTINGS: &'static [Setting] =
        &[Setting::new("within", "time", "500ms", "\"100ms\"").with_description("the maximum clock error")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            within: context
                .read_duration_or(context.optional_setting("within")?.as_ref(), Self::default().within)?,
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
                "no time service is synchronising this host's clock: install or repair chrony or systemd-timesyncd",
            );
        }
        let error_ms = error_us / 1000;
        let within = self.within;
        if error_ms > within.0.saturating_add(ERROR_GROWTH_BETWEEN_POLLS.0) {
            return ProbeFinding::degraded(format!(
                "this host's clock may be off by {error_ms} ms, more than {within}"
            ));
        }
        ProbeFinding::healthy()
    }

    fn digest_text(&self) -> String {
        let Self { within } = self;
        digest::format_struct("Clock", &[("within", digest::format_duration(*within))])
    }
}

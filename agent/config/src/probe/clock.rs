//! `clock`: the host's clock is disciplined.

use palisade_proto::Duration;

use super::{At, ConfigError, Finding, Has, Kind, Level, Sample, Setting, digest};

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

impl Kind for Clock {
    const NAME: &'static str = "clock";
    const SETTINGS: &'static [Setting] = &[Setting::new("within", "time", "500ms", "\"100ms\"")
        .means("how large the error of the host's clock may be")];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        Ok(Self { within: at.duration_or(at.own("within")?.as_ref(), Self::default().within)? })
    }

    fn usual(_: &Has<'_>) -> Vec<Self> {
        vec![Self::default()]
    }

    fn level(&self) -> Level {
        Level::L4
    }

    fn grade(&self, sample: &Sample) -> Finding {
        let Sample::Clock { synchronised, error_us } = sample else { return sample.grade() };
        if !synchronised {
            return Finding::degraded(
                "no time service synchronises this host's clock: install or repair chrony or systemd-timesyncd",
            );
        }
        let (ms, within) = (error_us / 1000, self.within);
        if ms > within.0.saturating_add(BETWEEN_POLLS.0) {
            return Finding::degraded(format!("this host's clock may be off by {ms} ms, more than {within}"));
        }
        Finding::healthy()
    }

    fn digest(&self) -> String {
        let Self { within } = self;
        digest::fields("Clock", &[("within", digest::duration(*within))])
    }
}

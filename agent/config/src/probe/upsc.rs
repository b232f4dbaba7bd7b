//! `upsc`: a UPS has mains and a charged battery, as Network UPS Tools reports.

use palisade_proto::Duration;

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeFinding, ProbeSample, Setting, digest};
use crate::config_reader::{SpannedText, printable};

const ON_BATTERY: &str = "the UPS runs on battery";
const CUTS_POWER: &str = "the UPS is about to cut the power";
/// The reasons that tell of a power failure.
pub(super) const NO_MAINS_REASONS: [&str; 2] = [ON_BATTERY, CUTS_POWER];

/// The words of `ups.status` that say that the mains reach the outlets, directly or corrected.
const MAINS: [&str; 5] = ["OL", "BYPASS", "TRIM", "BOOST", "ECO"];
/// The words that only degrade the probe. `CHRG` is harmless, and so is `CAL`.
const DEGRADED: [(&str, &str); 6] = [
    ("OB", ON_BATTERY),
    ("HB", "the voltage of the UPS's battery is too high"),
    ("RB", "the battery of the UPS must be replaced"),
    ("OVER", "the UPS is overloaded"),
    ("BYPASS", "the UPS is in bypass mode, so its battery does not protect the host"),
    ("ALARM", "the UPS reports an alarm"),
];

/// The value of `ups.status` (NUT's developer guide, "Status data").
#[derive(Clone, Copy, Debug)]
pub struct UpsStatus<'a>(pub &'a str);

impl UpsStatus<'_> {
    fn has(self, word: &str) -> bool {
        self.0.split_whitespace().any(|one| one == word)
    }

    /// The UPS empties its battery to measure it, and returns to mains by itself.
    fn calibrates(self) -> bool {
        self.has("CAL")
    }

    /// The reasons why a host cannot count on this UPS any longer.
    pub fn failures(self) -> impl Iterator<Item = &'static str> {
        // A low battery counts only without mains: after a power cut, it is charged again.
        let is_empty = self.has("OB") && self.has("LB") && !self.calibrates();
        let all = [
            (self.has("FSD"), CUTS_POWER),
            (self.has("OFF"), "the output of the UPS is off"),
            (is_empty, "the battery of the UPS is low"),
        ];
        all.into_iter().filter_map(|(is_so, why)| is_so.then_some(why))
    }

    /// Whether the mains reach its outlets.
    #[must_use]
    pub fn has_mains(self) -> bool {
        MAINS.iter().any(|word| self.has(word)) && !self.has("OB") && !self.has("OFF")
    }

    /// Some models report `OL DISCHRG` on battery (`onlinedischarge` in usbhid-ups(8)), and `upsmon` then never shuts down.
    fn drains_unnoticed(self) -> bool {
        self.has("DISCHRG") && !self.has("OB") && !self.calibrates()
    }
}

/// A UPS has mains and a charged battery, as `upsc` says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upsc {
    /// As `upsc` takes it: `NAME[@HOST[:PORT]]`.
    pub ups: String,
    /// It fails with less charge, in percent.
    pub min_charge_percent: Option<u32>,
    /// It fails if the battery lasts for less.
    pub min_runtime: Option<Duration>,
}

const STATUS: &str = "ups.status";
const CHARGE: &str = "battery.charge";
const RUNTIME: &str = "battery.runtime";

impl Upsc {
    /// The variables that count: a UPS has some fifty.
    pub const VARIABLES: [&str; 3] = [CHARGE, RUNTIME, STATUS];
}

impl ProbeDefinition for Upsc {
    const NAME: &'static str = "upsc";
    const SETTINGS: &'static [Setting] = &[
        Setting::required("ups", "UPS", "\"myups@localhost\"")
            .with_description("the name of the UPS, as in the command `upsc NAME` of Network UPS Tools"),
        Setting::new("charge", "1 to 100 percent", "none", "30")
            .with_description("the probe fails if the battery's charge is below this percentage"),
        Setting::new("runtime", "time", "none", "\"5min\"")
            .with_description("the probe fails if the battery can supply power for less than this time"),
    ];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let ups: SpannedText = at.required_setting("ups")?;
        let name = ups.get_ref();
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@:[]".contains(&byte);
        if name.is_empty() || name.starts_with('-') || !name.bytes().all(plain) {
            let what = format!("`{}` is not a valid UPS name", printable(name));
            return Err(at.error(
                ups.span(),
                what,
                "write the UPS name as for the command `upsc`, such as \"myups@localhost\"",
            ));
        }
        Ok(Self {
            ups: name.clone(),
            min_charge_percent: at
                .optional_setting("charge")?
                .map(|charge| at.read_number(&charge, 1..=100, "charge"))
                .transpose()?,
            min_runtime: at
                .optional_setting("runtime")?
                .map(|runtime| at.read_duration(&runtime))
                .transpose()?,
        })
    }

    /// `said` has what counts of the variables of the UPS: `battery.charge: 97, ups.status: OL CHRG`.
    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        let ProbeSample::Exit { code, first_line: said, .. } = sample else { return sample.grade() };
        let value =
            |variable| said.split(", ").find_map(|said| said.strip_prefix(variable)?.strip_prefix(": "));
        // The UPS may well be sound: it is Network UPS Tools that does not say.
        let Some(status) = value(STATUS).filter(|_| *code == Some(0)) else {
            return ProbeFinding::unknown(format!("upsc did not report the status of the UPS: {said}"));
        };
        let ups = UpsStatus(status);
        let mut failed: Vec<String> = ups.failures().map(str::to_owned).collect();
        let degraded = DEGRADED.iter().filter(|(word, _)| ups.has(word));
        let mut degraded: Vec<String> = degraded.map(|(_, what)| (*what).to_owned()).collect();
        degraded.extend(
            ups.drains_unnoticed()
                .then(|| "the battery of the UPS discharges, although the UPS reports mains".to_owned()),
        );
        for (variable, least, unit) in [
            (CHARGE, self.min_charge_percent.map(f64::from), "%"),
            // The cast is exact: a setting has at most a day.
            (RUNTIME, self.min_runtime.map(|runtime| runtime.0 as f64 / 1000.0), "s"),
        ] {
            let Some(least) = least else { continue };
            match value(variable).and_then(|value| value.parse::<f64>().ok()) {
                Some(now) if now < least && ups.calibrates() => {}
                Some(now) if now < least => {
                    failed.push(format!("{variable} is {now} {unit}, less than {least} {unit}"))
                }
                Some(_) => {}
                None => degraded
                    .push(format!("the UPS does not report {variable}, for which the probe has a limit")),
            }
        }
        if failed.is_empty() && degraded.is_empty() && !ups.has_mains() {
            return ProbeFinding::unknown(format!("the status of the UPS is `{status}`"));
        }
        ProbeFinding::worst(failed, degraded)
    }

    fn digest_text(&self) -> String {
        let Self { ups, min_charge_percent: charge, min_runtime: runtime } = self;
        digest::format_struct(
            "Upsc",
            &[
                ("ups", digest::format_string(ups)),
                ("charge", digest::format_option(charge.map(|charge| charge.to_string()))),
                ("runtime", digest::format_option(runtime.map(digest::format_duration))),
            ],
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::ProbeVerdict::{self, Degraded, Failed, Healthy, Unknown};

    #[test]
    fn mains_and_a_charged_battery_are_healthy() {
        let (charge, runtime) = (Some(30), Some(Duration::secs(300)));
        let ups = Upsc { ups: "ups".to_owned(), min_charge_percent: charge, min_runtime: runtime };
        let full = "battery.charge: 97, battery.runtime: 1500, ups.status: ";
        let table: [(i32, String, ProbeVerdict, &str); 18] = [
            (0, format!("{full}OL CHRG"), Healthy, ""),
            (0, format!("{full}OB DISCHRG"), Degraded, "the UPS runs on battery"),
            (0, format!("{full}OB LB"), Failed, "the battery of the UPS is low, the UPS runs on battery"),
            (0, format!("{full}OL CHRG LB"), Healthy, ""),
            (0, format!("{full}OL CAL LB DISCHRG"), Healthy, ""),
            (0, format!("{full}OB CAL LB"), Degraded, "the UPS runs on battery"),
            (0, "battery.charge: 12, battery.runtime: 90, ups.status: OL CAL".to_owned(), Healthy, ""),
            (0, format!("{full}FSD OL"), Failed, "the UPS is about to cut the power"),
            (0, format!("{full}BOOST"), Healthy, ""),
            (0, format!("{full}OL TRIM ECO"), Healthy, ""),
            (0, format!("{full}OL HB"), Degraded, "the voltage of the UPS's battery is too high"),
            (
                0,
                format!("{full}OL DISCHRG"),
                Degraded,
                "the battery of the UPS discharges, although the UPS reports mains",
            ),
            (0, format!("{full}WAIT"), Unknown, "the status of the UPS is `WAIT`"),
            (
                0,
                "battery.charge: 29.5, battery.runtime: 299, ups.status: OL".to_owned(),
                Failed,
                "battery.charge is 29.5 %, less than 30 %, battery.runtime is 299 s, less than 300 s",
            ),
            (
                0,
                "battery.charge: 30, ups.status: OL".to_owned(),
                Degraded,
                "the UPS does not report battery.runtime, for which the probe has a limit",
            ),
            (
                0,
                "battery.charge: 30".to_owned(),
                Unknown,
                "upsc did not report the status of the UPS: battery.charge: 30",
            ),
            (
                1,
                "Error: Data stale".to_owned(),
                Unknown,
                "upsc did not report the status of the UPS: Error: Data stale",
            ),
            (
                1,
                format!("{full}OL"),
                Unknown,
                "upsc did not report the status of the UPS: battery.charge: 97, battery.runtime: 1500, ups.status: OL",
            ),
        ];
        for (code, said, verdict, why) in table {
            let sample = ProbeSample::Exit { code: Some(code), took_us: 5, first_line: said };
            assert_eq!(ups.grade(&sample), ProbeFinding { verdict, reason: why.to_owned() }, "{sample:?}");
        }
    }
}

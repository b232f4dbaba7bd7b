//! The probe kind `upsc`, which checks that a UPS has mains power and a charged battery, using the program
//! `upsc` of Network UPS Tools (NUT).
//!
//! NUT reports the status as a list of flags, such as `OL` (on line), `OB` (on battery), `LB` (low battery),
//! `CAL` (calibrating) and `FSD` (forced shutdown).

use palisade_proto::Duration;

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeFinding, ProbeSample, Setting, digest};
use crate::config_reader::{SpannedText, printable};

const ON_BATTERY: &str = "the UPS runs on battery";
const CUTS_POWER: &str = "the UPS is about to cut the power";
/// The reasons in a finding that indicate a power failure.
pub(super) const NO_MAINS_REASONS: [&str; 2] = [ON_BATTERY, CUTS_POWER];

/// The status flags that mean that mains power reaches the outlets, with or without voltage correction.
const MAINS_FLAGS: [&str; 5] = ["OL", "BYPASS", "TRIM", "BOOST", "ECO"];
/// The status flags that degrade the probe without failing it, each with its reason.
const DEGRADED_FLAGS: [(&str, &str); 6] = [
    ("OB", ON_BATTERY),
    ("HB", "the UPS battery voltage is too high"),
    ("RB", "the UPS battery must be replaced"),
    ("OVER", "the UPS is overloaded"),
    ("BYPASS", "the UPS is in bypass mode, so its battery does not protect the host"),
    ("ALARM", "the UPS reports an alarm"),
];

/// The value of `ups.status` (NUT's developer guide, "Status data").
#[derive(Clone, Copy, Debug)]
pub struct UpsStatus<'a>(pub &'a str);

impl UpsStatus<'_> {
    fn has_flag(self, flag: &str) -> bool {
        self.0.split_whitespace().any(|present| present == flag)
    }

    /// Whether the UPS is discharging its battery on purpose, to measure it. The UPS returns to mains power
    /// by itself afterwards.
    fn is_calibrating(self) -> bool {
        self.has_flag("CAL")
    }

    /// Returns the reasons, if any, why a host can no longer rely on this UPS.
    pub fn failures(self) -> impl Iterator<Item = &'static str> {
        // A low battery is ignored while there is mains power, because it is normal during recharging.
        let is_battery_low = self.has_flag("OB") && self.has_flag("LB") && !self.is_calibrating();
        let conditions = [
            (self.has_flag("FSD"), CUTS_POWER),
            (self.has_flag("OFF"), "the output of the UPS is off"),
            (is_battery_low, "the battery of the UPS is low"),
        ];
        conditions.into_iter().filter(|(applies, _)| *applies).map(|(_, reason)| reason)
    }

    /// Whether mains power reaches the outlets.
    #[must_use]
    pub fn has_mains(self) -> bool {
        MAINS_FLAGS.iter().any(|flag| self.has_flag(flag)) && !self.has_flag("OB") && !self.has_flag("OFF")
    }

    /// Whether the battery discharges although the UPS does not report `OB`. Some models report `OL DISCHRG`
    /// on battery (see `onlinedischarge` in usbhid-ups(8)), and `upsmon` then never shuts the host down.
    fn is_discharging_without_ob_flag(self) -> bool {
        self.has_flag("DISCHRG") && !self.has_flag("OB") && !self.is_calibrating()
    }
}

/// Checks the status and the battery of a UPS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upsc {
    /// The UPS's name for `upsc`: `NAME[@HOST[:PORT]]`.
    pub ups: String,
    /// The probe fails if the battery's charge is below this percentage.
    pub min_charge_percent: Option<u32>,
    /// The probe fails if the battery's remaining runtime is shorter than this.
    pub min_runtime: Option<Duration>,
}

const STATUS: &str = "ups.status";
const CHARGE: &str = "battery.charge";
const RUNTIME: &str = "battery.runtime";

impl Upsc {
    /// The variables that the probe needs, out of about fifty that a UPS reports.
    pub const VARIABLES: [&str; 3] = [CHARGE, RUNTIME, STATUS];
}

impl ProbeDefinition for Upsc {
    const NAME: &'static str = "upsc";
    const SETTINGS: &'static [Setting] = &[
        Setting::required("ups", "UPS", "\"myups@localhost\"")
            .with_description("the UPS name for `upsc NAME` (Network UPS Tools)"),
        Setting::new("charge", "1 to 100 percent", "none", "30")
            .with_description("fails below this battery charge"),
        Setting::new("runtime", "time", "none", "\"5min\"")
            .with_description("fails below this battery runtime"),
    ];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let ups: SpannedText = context.required_setting("ups")?;
        let name = ups.get_ref();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@:[]".contains(&byte);
        if name.is_empty() || name.starts_with('-') || !name.bytes().all(is_allowed) {
            let message = format!("`{}` is not a valid UPS name", printable(name));
            return Err(context.error(
                ups.span(),
                message,
                "write the UPS name as for the command `upsc`, such as \"myups@localhost\"",
            ));
        }
        Ok(Self {
            ups: name.clone(),
            min_charge_percent: context
                .optional_setting("charge")?
                .map(|charge| context.read_number(&charge, 1..=100, "charge"))
                .transpose()?,
            min_runtime: context
                .optional_setting("runtime")?
                .map(|runtime| context.read_duration(&runtime))
                .transpose()?,
        })
    }

    /// The sample's `first_line` has the relevant variables: `battery.charge: 97, ups.status: OL CHRG`.
    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        let ProbeSample::Exit { code, first_line: output, .. } = sample else { return sample.grade() };
        let value =
            |variable| output.split(", ").find_map(|entry| entry.strip_prefix(variable)?.strip_prefix(": "));
        let (Some(0), Some(status)) = (*code, value(STATUS)) else {
            // A failure of NUT says nothing about the UPS itself.
            return ProbeFinding::unknown(format!("upsc did not report the status of the UPS: {output}"));
        };

        let ups = UpsStatus(status);
        let mut failed: Vec<String> = ups.failures().map(str::to_owned).collect();
        let mut degraded: Vec<String> = DEGRADED_FLAGS
            .iter()
            .filter(|(flag, _)| ups.has_flag(flag))
            .map(|(_, reason)| (*reason).to_owned())
            .collect();
        if ups.is_discharging_without_ob_flag() {
            degraded.push("the UPS battery is discharging, although the UPS reports mains power".to_owned());
        }

        for (variable, minimum, unit) in [
            (CHARGE, self.min_charge_percent.map(f64::from), "%"),
            // The cast is exact, because the runtime is at most a day.
            (RUNTIME, self.min_runtime.map(|runtime| runtime.0 as f64 / 1000.0), "s"),
        ] {
            let Some(minimum) = minimum else { continue };
            match value(variable).and_then(|value| value.parse::<f64>().ok()) {
                Some(current) if current < minimum && ups.is_calibrating() => {}
                Some(current) if current < minimum => {
                    failed.push(format!("{variable} is {current} {unit}, less than {minimum} {unit}"))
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
    fn ups_status_and_battery_are_graded() {
        let ups = Upsc {
            ups: "ups".to_owned(),
            min_charge_percent: Some(30),
            min_runtime: Some(Duration::secs(300)),
        };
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
            (0, format!("{full}OL HB"), Degraded, "the UPS battery voltage is too high"),
            (
                0,
                format!("{full}OL DISCHRG"),
                Degraded,
                "the UPS battery is discharging, although the UPS reports mains power",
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
        for (code, first_line, verdict, reason) in table {
            let sample = ProbeSample::Exit { code: Some(code), took_us: 5, first_line };
            assert_eq!(ups.grade(&sample), ProbeFinding { verdict, reason: reason.to_owned() }, "{sample:?}");
        }
    }
}

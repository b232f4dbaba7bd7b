//! The health of a host's *parts*, such as power supplies, drives and file systems.
//!
//! The agent regularly runs `palisade read-health` with a [`HostCheckRequest`], and gets a [`CheckResult`]
//! from each check. A *finding* is something wrong with a part. [`FindingTracker`] confirms the findings that
//! persist, and lets an operator *accept* a finding, which silences its alarm. [`summary`] formats the
//! findings, and [`evacuation`] chooses new hosts for the workloads of a failing host.

pub mod evacuation;
mod findings;
mod request;
pub mod summary;

use palisade_config::ProbeLevel;
use serde::{Deserialize, Serialize};

pub use findings::{AcceptedFindings, FindingTracker, PartAlarm, RememberedParts};
pub use request::{HostCheckRequest, STATE_FOLDER, SpaceLimits, disks_file, interfaces_file};

use crate::truncate_line;

/// The API path to which an [`AcceptFindingRequest`] is posted.
pub const ACCEPT_FINDING_PATH: &str = "/v1/health/accept";
/// The name of the check that reads the BMC.
pub const BMC_CHECK: &str = "bmc";
/// The prefix of the id of each finding that comes from the BMC's event log.
pub const LOG_ENTRY_ID_PREFIX: &str = "event-";
/// The maximum length of a name or a value. Devices supply these, so they must be bounded (SAFE-12).
const NAME_BYTES_MAX: usize = 120;
/// The maximum length of a finding. Everything held in memory must be bounded (SAFE-12).
const FINDING_BYTES_MAX: usize = 400;

/// An operator's request to accept the current finding of a part.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AcceptFindingRequest {
    /// The [`PartReading::id`].
    pub id: String,
    /// The operator's reason, for the audit log.
    pub reason: String,
}

/// A group of parts. The groups are displayed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartGroup {
    /// Power supplies and voltages.
    Power,
    /// Fans and temperatures.
    Cooling,
    /// Memory modules and their errors.
    Memory,
    /// Physical drives.
    Drives,
    /// Links, bonds and bridges.
    Network,
    /// Arrays, pools, paths and file systems.
    Storage,
    /// The programs that Palisade and the workloads need.
    Services,
    /// Processors, batteries, the BMC, and any group of a later version.
    #[serde(other)]
    Board,
}

impl PartGroup {
    /// All groups, in display order.
    pub const ALL: [Self; 8] = [
        Self::Power,
        Self::Cooling,
        Self::Memory,
        Self::Drives,
        Self::Network,
        Self::Storage,
        Self::Services,
        Self::Board,
    ];

    /// Returns the name that is used in messages and in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Power => "power",
            Self::Cooling => "cooling",
            Self::Memory => "memory",
            Self::Drives => "drives",
            Self::Network => "network",
            Self::Storage => "storage",
            Self::Services => "services",
            Self::Board => "board",
        }
    }
}

/// The state of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartHealth {
    /// The part is healthy.
    Ok,
    /// The part works, but needs attention soon.
    Warning,
    /// The part has failed, or redundancy is lost.
    Fault,
    /// The whole host may fail at any moment.
    #[serde(rename = "failing")]
    HostFailing,
    /// The part could not be read, or a later release has reported an unknown state.
    #[serde(other)]
    NotChecked,
}

impl PartHealth {
    /// Returns 0 if nothing is known to be wrong, and higher numbers for worse states.
    #[must_use]
    pub fn severity(self) -> u8 {
        match self {
            Self::Ok | Self::NotChecked => 0,
            Self::Warning => 1,
            Self::Fault => 2,
            Self::HostFailing => 3,
        }
    }

    /// Whether something is known to be wrong.
    #[must_use]
    pub fn is_finding(self) -> bool {
        self.severity() > 0
    }

    /// Returns the name that is used in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Fault => "fault",
            Self::HostFailing => "failing",
            Self::NotChecked => "not checked",
        }
    }
}

/// One reading of one part.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartReading {
    /// A single word that identifies the part within its check, and stays the same across reboots.
    pub id: String,
    /// The group that the part belongs to.
    pub group: PartGroup,
    /// The part's display name.
    pub name: String,
    /// The value to display, such as `41 °C` or `2 of 2 paths`.
    pub value: String,
    /// The part's state.
    pub state: PartHealth,
    /// Describes the fault and its consequences, or explains why the part was not checked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub finding: String,
    /// Whether the finding is a loss of redundancy: the host works as before, but has fewer spares.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_redundancy: bool,
    /// Whether workload placement ignores the finding, because no workload uses the part or only its sensor
    /// is broken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ignored_by_placement: bool,
    /// A short text that identifies the finding, such as `eth0 and eth1`, without values that fluctuate. An
    /// operator's acceptance of the finding ends when this text gains a new word or a worse number.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "condition")]
    pub finding_key: String,
    /// Whether the alarm of another part or of a probe already reports the same problem.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "has_no_alarm")]
    pub is_alarm_redundant: bool,
    /// Whether the finding makes a probe of kind `bmc` fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "fails_probe")]
    pub fails_bmc_probe: bool,
    /// Whether a workload that uses this part would have no network on this host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "cuts_off")]
    pub breaks_network: bool,
    /// The number of links or paths, including failed ones. The kernel stops listing a link that has
    /// vanished, so a decrease counts as a fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "members")]
    pub link_count: Option<usize>,
    /// How the part and its findings are tracked from one reading to the next.
    #[serde(default, skip_serializing_if = "PartTracking::is_plain")]
    pub tracking: PartTracking,
    /// The numbers that feed metrics and trends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "measures")]
    pub measurements: Vec<Measure>,
}

/// How a part and its findings are tracked from one reading to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartTracking {
    /// A built-in drive, whose id is its serial number. Its disappearance is a fault, unless a new drive
    /// takes its place.
    Installed,
    /// A built-in drive whose serial number cannot be read now, because the drive is asleep or offline.
    Unidentified,
    /// An array, a pool or a mapped device. A healthy one may come and go, but a fault persists if the device
    /// disappears.
    Array,
    /// The finding comes from an error counter. A reboot resets the counter without repairing anything, so
    /// the finding lasts until an operator accepts it.
    ErrorCounter,
    /// The finding is an entry of the BMC's event log, and lasts until an operator accepts it.
    LogEntry,
    /// The part may come and go, and its findings end with healthy readings.
    #[default]
    #[serde(other)]
    Plain,
}

impl PartTracking {
    fn is_plain(&self) -> bool {
        *self == Self::Plain
    }
}

/// A number that a check has measured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measure {
    /// The name of the metric, such as `disk /srv`.
    pub metric: String,
    /// The measured value.
    pub value: f64,
    /// How to interpret the value and its trend.
    pub kind: MeasureKind,
}

/// How to interpret a measured value and its trend.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeasureKind {
    /// The value is only reported.
    Plain,
    /// A temperature, with the threshold at which it becomes critical.
    #[serde(rename = "below")]
    CriticalTemperature(f64),
    /// A percentage that must not reach 100.
    #[serde(rename = "fills")]
    FillPercent,
    /// A count of corrected memory errors.
    #[serde(rename = "errors")]
    CorrectedErrors,
}

impl PartReading {
    /// Creates the reading of a healthy part, and derives its id from `name`.
    #[must_use]
    pub fn ok(group: PartGroup, name: &str, value: &str) -> Self {
        Self {
            id: String::new(),
            group,
            name: sanitize_device_text(name),
            value: sanitize_device_text(value),
            state: PartHealth::Ok,
            finding: String::new(),
            has_lost_redundancy: false,
            is_ignored_by_placement: false,
            finding_key: String::new(),
            is_alarm_redundant: false,
            fails_bmc_probe: false,
            breaks_network: false,
            link_count: None,
            tracking: PartTracking::Plain,
            measurements: Vec::new(),
        }
        .with_id(name)
    }

    /// Sets the id. Characters that are special to a shell become hyphens, so that operators can paste the id
    /// into a command.
    #[must_use]
    pub fn with_id(self, id: &str) -> Self {
        let is_safe = |character: char| character.is_alphanumeric() || "/._:+".contains(character);
        let words: Vec<&str> =
            id.split(|character| !is_safe(character)).filter(|word| !word.is_empty()).collect();
        let id = if words.is_empty() {
            "unnamed".to_owned()
        } else {
            truncate_line(&words.join("-"), NAME_BYTES_MAX)
        };
        Self { id, ..self }
    }

    /// Adds a finding with the given key and description. The new finding is listed first if it is worse than
    /// the existing ones, and last otherwise.
    #[must_use]
    pub fn with_finding(self, state: PartHealth, finding_key: &str, finding: &str) -> Self {
        let join = |old: &str, new: &str, separator: &str| match old {
            "" => new.to_owned(),
            old if state.severity() > self.state.severity() => format!("{new}{separator}{old}"),
            old => format!("{old}{separator}{new}"),
        };
        let finding_key = truncate_line(&join(&self.finding_key, finding_key, " "), FINDING_BYTES_MAX);
        let finding = truncate_line(&join(&self.finding, finding, ". "), FINDING_BYTES_MAX);
        let state = if self.state.severity() > state.severity() { self.state } else { state };
        Self { state, finding_key, finding, ..self }
    }

    /// Sets whether the finding is a loss of redundancy.
    #[must_use]
    pub fn with_lost_redundancy(self, has_lost_redundancy: bool) -> Self {
        Self { has_lost_redundancy, ..self }
    }

    /// Records why the part could not be read.
    #[must_use]
    pub fn not_checked(self, reason: &str) -> Self {
        self.with_finding(PartHealth::NotChecked, "", reason)
    }

    /// Adds a measurement, unless its value is infinite or NaN.
    #[must_use]
    pub fn with_measurement(mut self, metric: &str, value: f64, kind: MeasureKind) -> Self {
        if value.is_finite() {
            self.measurements.push(Measure { metric: sanitize_device_text(metric), value, kind });
        }
        self
    }
}

/// Turns text from a device into one short line. Backticks are replaced, because they mark commands in our
/// messages, and a device must not be able to suggest a command.
#[must_use]
pub fn sanitize_device_text(text: &str) -> String {
    truncate_line(&text.replace('`', "'"), NAME_BYTES_MAX)
}

/// The result of one run of one check.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CheckResult {
    /// The name of the check, such as `smart`.
    pub check: String,
    /// The probe level under which monitoring lists the check.
    pub level: ProbeLevel,
    /// The time until the check should run again.
    #[serde(rename = "every_ms")]
    pub next_run_in_ms: u64,
    /// Whether the check could list all parts. If not, a part that is missing from `parts` may still exist.
    pub is_complete: bool,
    /// The reading of each part.
    #[serde(rename = "items")]
    pub parts: Vec<PartReading>,
    /// The position in the BMC's event log. Only the BMC check sets this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bmc_progress: Option<BmcProgress>,
}

/// How far the BMC's event log has been read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BmcProgress {
    /// The state that the check needs after a reboot, mainly its position in the log. The agent stores this
    /// text without interpreting it.
    pub memory: String,
    /// Whether the log may have entries that have not been read.
    pub is_log_pending: bool,
}

/// The state of a part, as reported to operators and other hosts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartReport {
    /// The name of the check that reads the part.
    pub check: String,
    /// The part's confirmed finding, or its last reading if there is none.
    #[serde(flatten)]
    pub reading: PartReading,
    /// The state according to the last reading, whether confirmed or not.
    #[serde(rename = "last")]
    pub last_reading_state: PartHealth,
    /// `false` while a finding is too new to raise an alarm.
    pub is_confirmed: bool,
    /// Whether an operator has accepted the finding.
    pub is_accepted: bool,
    /// Whether the part recently indicated that the host was about to fail, but no longer does.
    pub has_recovered: bool,
}

impl PartReport {
    /// Whether the part has a confirmed finding that no operator has accepted.
    #[must_use]
    pub fn has_active_finding(&self) -> bool {
        self.reading.state.is_finding() && self.is_confirmed && !self.is_accepted
    }

    /// Whether the part has an active finding that makes the cluster prefer other hosts for workloads.
    #[must_use]
    pub fn affects_placement(&self) -> bool {
        self.has_active_finding() && (!self.reading.is_ignored_by_placement || self.blocks_placement())
    }

    /// Whether a workload may have no network on this host. A start or migration would not notice that.
    #[must_use]
    pub fn may_break_network(&self) -> bool {
        self.reading.breaks_network && !self.is_accepted
    }

    /// Whether the BMC has logged a fault that can crash the host, and no operator has accepted that.
    #[must_use]
    pub fn is_logged_fault(&self) -> bool {
        self.reading.tracking == PartTracking::LogEntry
            && self.has_active_finding()
            && self.reading.state.severity() >= PartHealth::Fault.severity()
    }

    /// Whether workloads must not be moved to this host. A single unconfirmed reading is enough.
    #[must_use]
    pub fn blocks_placement(&self) -> bool {
        self.has_recovered
            || (!self.is_accepted
                && [self.reading.state, self.last_reading_state].contains(&PartHealth::HostFailing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_text_is_stripped_of_backticks_and_control_characters() {
        let reading = PartReading::ok(PartGroup::Power, "- PS2 `rm -r`\u{1b}[2J; $(x)", "");
        assert_eq!(
            (reading.id.as_str(), reading.name.as_str()),
            ("PS2-rm-r-2J-x", "- PS2 'rm -r' [2J; $(x)")
        );
        assert_eq!(PartReading::ok(PartGroup::Storage, "/srv/a b", "").id, "/srv/a-b");
    }

    #[test]
    fn the_worst_finding_comes_first() {
        let reading = PartReading::ok(PartGroup::Storage, "x", "")
            .with_finding(PartHealth::Warning, "a", "A")
            .with_finding(PartHealth::Fault, "b", "B");
        let reading = reading.with_finding(PartHealth::Warning, "c", "C");
        assert_eq!(
            (reading.state, reading.finding_key.as_str(), reading.finding.as_str()),
            (PartHealth::Fault, "b a c", "B. A. C")
        );
    }
}

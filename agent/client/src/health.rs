//! The parts of a host, such as power supplies, drives and file systems, and what its checks find there. Pure.
//!
//! The agent regularly starts `palisade read-health` with a [`HostCheckRequest`]. Each check answers with a [`CheckResult`]. [`FindingTracker`] confirms
//! what lasts, [`summary`] arranges it for people, and [`evacuation`] says where the workloads of a failing host go.

pub mod evacuation;
mod findings;
mod request;
pub mod summary;

use palisade_config::ProbeLevel;
use serde::{Deserialize, Serialize};

pub use findings::{AcceptedFindings, FindingTracker, PartAlarm, RememberedParts};
pub use request::{HostCheckRequest, STATE_FOLDER, SpaceLimits, disks_file, interfaces_file};

use crate::truncate_line;

/// A POST of an [`AcceptFindingRequest`].
pub const ACCEPT_FINDING_PATH: &str = "/v1/health/accept";
/// The name of the check that reads the BMC.
pub const BMC_CHECK: &str = "bmc";
/// The id of each finding from the BMC's event log begins with this.
pub const LOG_ENTRY_ID_PREFIX: &str = "event-";
/// The longest name or value (SAFE-12). Devices choose them.
const NAME_MAX: usize = 120;
/// The longest finding (SAFE-12).
const FINDING_MAX: usize = 400;

/// An operator knows the present finding at a part.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AcceptFindingRequest {
    /// The [`PartReading::id`].
    pub id: String,
    /// For the audit log.
    pub reason: String,
}

/// A group of parts, in the order in which they are shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartGroup {
    /// Supplies and voltages.
    Power,
    /// Fans and temperatures.
    Cooling,
    /// Modules and their errors.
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
    /// All of them.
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

    /// As people and JSON call it.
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
    /// It was read, and is sound.
    Ok,
    /// It works, and needs attention soon.
    Warning,
    /// It has failed, or a redundancy is lost.
    Fault,
    /// The whole host may fail at any moment.
    #[serde(rename = "failing")]
    HostFailing,
    /// It could not be read, or has a state of a later version.
    #[serde(other)]
    NotChecked,
}

impl PartHealth {
    /// 0 if nothing is known to be wrong, and higher for worse states.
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

    /// In words.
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
    /// One word that identifies the part within its check, also after a reboot.
    pub id: String,
    /// Its group.
    pub group: PartGroup,
    /// For people.
    pub name: String,
    /// Such as `41 °C` or `2 of 2 paths`.
    pub value: String,
    /// Its state.
    pub state: PartHealth,
    /// The part, its fault and the consequence, in sentences. Or why it was not checked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub finding: String,
    /// The finding is a lost redundancy: the host works as before, but has fewer spares.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_redundancy: bool,
    /// A finding here is no reason to prefer another host, because no workload uses the part, or only its sensor is broken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ignored_by_placement: bool,
    /// Tells one finding from another, without values that drift. An acceptance ends when this gets a new word or a higher number.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "condition")]
    pub finding_key: String,
    /// The alarm of another part, or of a probe, tells the same.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "has_no_alarm")]
    pub is_alarm_redundant: bool,
    /// It fails a probe of kind `bmc`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "fails_probe")]
    pub fails_bmc_probe: bool,
    /// A workload that uses it has no network on this host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "cuts_off")]
    pub breaks_network: bool,
    /// How many links or paths it has, also failed ones. The kernel forgets one that is gone, so fewer than before are a fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "members")]
    pub link_count: Option<usize>,
    /// How the part and its findings are followed from one reading to the next.
    #[serde(default, skip_serializing_if = "PartTracking::is_plain")]
    pub tracking: PartTracking,
    /// For metrics and trends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "measures")]
    pub measurements: Vec<Measure>,
}

/// How a part and its findings are followed from one reading to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartTracking {
    /// A built-in drive, whose id is its serial number. Its disappearance is a fault, unless a new drive takes its place.
    Installed,
    /// A built-in drive that cannot tell its serial number now, because it sleeps or is offline.
    Unidentified,
    /// An array, a pool or a mapped device. It may come and go while it is healthy, but a fault does not end with its disappearance.
    Array,
    /// The finding comes from a counter that a boot resets, so it ends only by acceptance.
    ErrorCounter,
    /// The finding is an entry of the BMC's event log, so it ends only by acceptance.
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
    /// Its name in the metrics, such as `disk /srv`.
    pub metric: String,
    /// Its value.
    pub value: f64,
    /// What its course means.
    pub kind: MeasureKind,
}

/// What the course of a number means.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeasureKind {
    /// Nothing.
    Plain,
    /// A temperature, which is critical from this value on.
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
    /// A sound part, whose id follows from its name.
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

    /// Makes this text its id. What a shell would not take as one word is replaced.
    #[must_use]
    pub fn with_id(self, id: &str) -> Self {
        let is_plain = |letter: char| letter.is_alphanumeric() || "/._:+".contains(letter);
        let words: Vec<&str> = id.split(|letter| !is_plain(letter)).filter(|word| !word.is_empty()).collect();
        Self {
            id: if words.is_empty() {
                "unnamed".to_owned()
            } else {
                truncate_line(&words.join("-"), NAME_MAX)
            },
            ..self
        }
    }

    /// Adds a finding. A worse one that it has already comes first.
    #[must_use]
    pub fn with_finding(self, state: PartHealth, condition: &str, finding: &str) -> Self {
        let joined = |old: &str, new: &str, between: &str| match old {
            "" => new.to_owned(),
            old if state.severity() > self.state.severity() => format!("{new}{between}{old}"),
            old => format!("{old}{between}{new}"),
        };
        let condition = truncate_line(&joined(&self.finding_key, condition, " "), FINDING_MAX);
        let finding = truncate_line(&joined(&self.finding, finding, ". "), FINDING_MAX);
        let state = if self.state.severity() > state.severity() { self.state } else { state };
        Self { state, finding_key: condition, finding, ..self }
    }

    /// Says whether the part's finding is a lost redundancy.
    #[must_use]
    pub fn with_lost_redundancy(self, has_lost_redundancy: bool) -> Self {
        Self { has_lost_redundancy, ..self }
    }

    /// Notes why it could not be read.
    #[must_use]
    pub fn not_checked(self, why: &str) -> Self {
        self.with_finding(PartHealth::NotChecked, "", why)
    }

    /// Adds a number.
    #[must_use]
    pub fn with_measurement(mut self, metric: &str, value: f64, kind: MeasureKind) -> Self {
        if value.is_finite() {
            self.measurements.push(Measure { metric: sanitize_device_text(metric), value, kind });
        }
        self
    }
}

/// A device's own words as one short line. Backticks mark commands in messages, so a device cannot write any.
#[must_use]
pub fn sanitize_device_text(words: &str) -> String {
    truncate_line(&words.replace('`', "'"), NAME_MAX)
}

/// One run of one check.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CheckResult {
    /// Its name, such as `smart`.
    pub check: String,
    /// Its level in monitoring.
    pub level: ProbeLevel,
    /// The time until its next run.
    #[serde(rename = "every_ms")]
    pub next_run_in_ms: u64,
    /// `false`: the reading has failed, so a part that is missing here may still exist.
    pub is_complete: bool,
    /// The parts.
    #[serde(rename = "items")]
    pub parts: Vec<PartReading>,
    /// Only the check of the BMC has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bmc_progress: Option<BmcProgress>,
}

/// How far the BMC's event log has been read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BmcProgress {
    /// What the check needs back after a reboot, above all its position in the log. The agent stores this text without reading it.
    pub memory: String,
    /// Whether the log may have entries that have not been read.
    pub is_log_pending: bool,
}

/// A part as people and other hosts see it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartReport {
    /// The check that reads it.
    pub check: String,
    /// Its confirmed finding, or else its last reading.
    #[serde(flatten)]
    pub reading: PartReading,
    /// The state in the last reading alone.
    #[serde(rename = "last")]
    pub last_reading_state: PartHealth,
    /// `false`: the finding is too new for an alarm.
    pub is_confirmed: bool,
    /// An operator has accepted the finding.
    pub is_accepted: bool,
    /// It showed lately that the host was about to fail, and no longer does.
    pub has_recovered: bool,
}

impl PartReport {
    /// Whether it has a confirmed finding that no operator has accepted.
    #[must_use]
    pub fn has_active_finding(&self) -> bool {
        self.reading.state.is_finding() && self.is_confirmed && !self.is_accepted
    }

    /// Whether the part has an active finding for which the cluster prefers other hosts.
    #[must_use]
    pub fn affects_placement(&self) -> bool {
        self.has_active_finding() && (!self.reading.is_ignored_by_placement || self.blocks_placement())
    }

    /// Whether a workload may have no network on its host, where it would start or arrive without any error.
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

    /// Whether workloads must not be brought to its host. One reading is enough for that.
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
    fn a_device_cannot_write_a_command_or_act_on_a_terminal() {
        let item = PartReading::ok(PartGroup::Power, "- PS2 `rm -r`\u{1b}[2J; $(x)", "");
        assert_eq!((item.id.as_str(), item.name.as_str()), ("PS2-rm-r-2J-x", "- PS2 'rm -r' [2J; $(x)"));
        assert_eq!(PartReading::ok(PartGroup::Storage, "/srv/a b", "").id, "/srv/a-b");
    }

    #[test]
    fn the_worst_finding_comes_first() {
        let item = PartReading::ok(PartGroup::Storage, "x", "")
            .with_finding(PartHealth::Warning, "a", "A")
            .with_finding(PartHealth::Fault, "b", "B");
        let item = item.with_finding(PartHealth::Warning, "c", "C");
        assert_eq!(
            (item.state, item.finding_key.as_str(), item.finding.as_str()),
            (PartHealth::Fault, "b a c", "B. A. C")
        );
    }
}

//! The state of the finding tracker that survives a reboot: confirmed findings, the parts whose disappearance
//! is a fault, and the position in the BMC's event log.
//!
//! Healthy readings are left out, so the stored state of a healthy host does not keep changing.

use palisade_config::ProbeLevel;
use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use super::part::verdict_of;
use super::{CHECKS_MAX, FindingTracker, PARTS_MAX, TrackedCheck, TrackedPart};
use crate::health::{PartGroup, PartHealth, PartReading};

/// What a host remembers about its parts.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RememberedParts {
    /// The UUID of the machine. If the disk is moved to another machine, the stored parts no longer apply.
    pub machine: String,
    /// See [`crate::health::BmcProgress::memory`].
    pub bmc_memory: String,
    parts: Vec<RememberedPart>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RememberedPart {
    check: String,
    level: ProbeLevel,
    /// The confirmed finding. For a healthy part, only the id, group and name are filled in.
    reading: PartReading,
    #[serde(default)]
    is_installed: bool,
    #[serde(default)]
    #[serde(rename = "members")]
    max_link_count: usize,
    /// When the part stopped indicating that the host was about to fail. The time is relative to the boot
    /// during which this record was written.
    #[serde(default)]
    #[serde(rename = "recovered")]
    recovered_at: Option<Time>,
}

impl RememberedParts {
    /// Whether `self` and `other` have the same parts and findings. Measured values and descriptions are
    /// ignored.
    #[must_use]
    pub fn has_same_parts(&self, other: &Self) -> bool {
        self.machine == other.machine
            && self.parts.len() == other.parts.len()
            && self.parts.iter().all(|part| other.parts.iter().any(|known| part.is_equivalent(known)))
    }
}

impl RememberedPart {
    fn is_equivalent(&self, other: &Self) -> bool {
        self.reading.id == other.reading.id
            && self.check == other.check
            && self.reading.name == other.reading.name
            && self.reading.state == other.reading.state
            && self.reading.finding_key == other.reading.finding_key
            && self.is_installed == other.is_installed
            && self.max_link_count == other.max_link_count
            && self.recovered_at == other.recovered_at
    }

    fn into_part(self, now: Time) -> TrackedPart {
        // A stored finding must not fail the BMC probe. The failed probe would keep the host out of the
        // cluster, and without a quorum the host cannot read a remote BMC to clear the finding.
        let reading = PartReading { fails_bmc_probe: false, ..self.reading };
        let mut part = TrackedPart::new(
            healthy_reading_of(&reading).not_checked("it has not been read since the agent started"),
        );
        part.is_installed = self.is_installed;
        part.max_link_count = self.max_link_count;
        // Workloads stay away from a host for a while after one of its parts has recovered. The clock
        // restarts at boot, so the stored time can be in the future. That waiting period then starts again
        // from now.
        part.recovered_at = self.recovered_at.map(|time| time.min(now));
        if reading.state.is_finding() {
            part.hysteresis.observe(verdict_of(reading.state), 1, 1);
            part.confirmed_finding = Some(reading);
        }
        part
    }
}

fn healthy_reading_of(reading: &PartReading) -> PartReading {
    PartReading { id: reading.id.clone(), ..PartReading::ok(reading.group, &reading.name, "") }
}

impl FindingTracker {
    /// Returns the state that has to survive a reboot of `machine`, except for the findings that operators
    /// have accepted, which are stored separately.
    #[must_use]
    pub fn remembered(&self, machine: &str) -> RememberedParts {
        let mut parts = Vec::new();
        for (name, check) in &self.checks {
            // Services stop at every shutdown, so their findings are not worth keeping.
            for part in check.parts.iter().filter(|part| part.last_reading.group != PartGroup::Services) {
                let is_worth_storing = part.confirmed_finding.is_some()
                    || part.recovered_at.is_some()
                    || part.is_installed
                    || part.max_link_count > 0;
                if !is_worth_storing {
                    continue;
                }
                let reading =
                    part.confirmed_finding.clone().unwrap_or_else(|| healthy_reading_of(&part.last_reading));
                // If an operator has accepted the loss of a link, the lower count is the new normal.
                let max_link_count = match reading.link_count {
                    Some(count) if reading.state == PartHealth::Fault && self.is_accepted(name, &reading) => {
                        count
                    }
                    Some(_) | None => part.max_link_count,
                };
                parts.push(RememberedPart {
                    check: name.clone(),
                    level: check.level,
                    reading: PartReading { measurements: Vec::new(), ..reading },
                    is_installed: part.is_installed,
                    max_link_count,
                    recovered_at: part.recovered_at,
                });
            }
        }
        RememberedParts { machine: machine.to_owned(), bmc_memory: self.bmc_memory.clone(), parts }
    }

    /// Restores the state that an earlier agent has stored. Each finding lasts until new readings end it.
    pub fn restore(&mut self, remembered: RememberedParts, now: Time) {
        self.bmc_memory = remembered.bmc_memory;
        for stored in remembered.parts {
            if self.checks.len() >= CHECKS_MAX && !self.checks.contains_key(&stored.check) {
                continue;
            }
            let check = self.checks.entry(stored.check.clone()).or_insert_with(|| TrackedCheck {
                level: stored.level,
                last_run_at: now,
                interval: Duration(0),
                due_at: None,
                has_run: false,
                parts: Vec::new(),
            });
            // If loading the stored state was slow, the check may already have reported this part.
            check.parts.retain(|part| part.last_reading.id != stored.reading.id);
            if check.parts.len() < 2 * PARTS_MAX {
                check.parts.push(stored.into_part(now));
            }
        }
    }
}

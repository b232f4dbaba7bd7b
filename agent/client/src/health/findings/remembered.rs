//! The part of the tracker's state that outlives a reboot: confirmed findings, the parts that must not vanish, and the position in the BMC's
//! event log. Sound readings are left out, so the state of a healthy host does not change.

use palisade_config::ProbeLevel;
use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use super::{CHECKS_MAX, Check, FindingTracker, PARTS_MAX, Part, grade_of};
use crate::health::{PartGroup, PartHealth, PartReading};

/// What a host remembers about its parts.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RememberedParts {
    /// The UUID of the machine. The parts do not move to another machine with the disk.
    pub machine: String,
    /// See [`crate::health::BmcProgress::memory`].
    pub bmc_memory: String,
    parts: Vec<RememberedPart>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RememberedPart {
    check: String,
    level: ProbeLevel,
    /// The confirmed finding, or else only the id and the name.
    reading: PartReading,
    #[serde(default)]
    is_installed: bool,
    #[serde(default)]
    members: usize,
    /// By the clock of the boot in which it was written.
    #[serde(default)]
    recovered: Option<Time>,
}

impl RememberedParts {
    /// Whether both have the same parts and conditions. The values in a finding's sentence may differ.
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
            && self.members == other.members
            && self.recovered == other.recovered
    }

    fn into_part(self, now: Time) -> Part {
        // A probe must not fail by an old reading: a host without a quorum cannot read a remote BMC, and would never be admitted.
        let reading = PartReading { fails_bmc_probe: false, ..self.reading };
        let mut part =
            Part::new(identity(&reading).not_checked("it has not been read since the agent started"));
        part.is_installed = self.is_installed;
        part.members = self.members;
        // The clock starts again at a boot, and so does the time for which workloads are kept away.
        part.recovered = self.recovered.map(|at| at.min(now));
        if reading.state.is_finding() {
            part.course.observe(grade_of(reading.state), 1, 1);
            part.confirmed = Some(reading);
        }
        part
    }
}

fn identity(reading: &PartReading) -> PartReading {
    PartReading { id: reading.id.clone(), ..PartReading::ok(reading.group, &reading.name, "") }
}

impl FindingTracker {
    /// What has to outlive a reboot of `machine`, apart from the acceptances.
    #[must_use]
    pub fn remembered(&self, machine: &str) -> RememberedParts {
        let mut parts = Vec::new();
        for (name, check) in &self.checks {
            // Services stop at each shutdown.
            let lasting = check.parts.iter().filter(|part| part.last.group != PartGroup::Services);
            for part in lasting {
                if part.confirmed.is_none()
                    && part.recovered.is_none()
                    && !part.is_installed
                    && part.members == 0
                {
                    continue;
                }
                let reading = part.confirmed.clone().unwrap_or_else(|| identity(&part.last));
                // An operator who accepts fewer links has chosen the new number.
                let members = match reading.link_count {
                    Some(count) if reading.state == PartHealth::Fault && self.is_accepted(name, &reading) => {
                        count
                    }
                    Some(_) | None => part.members,
                };
                parts.push(RememberedPart {
                    check: name.clone(),
                    level: check.level,
                    reading: PartReading { measurements: Vec::new(), ..reading },
                    is_installed: part.is_installed,
                    members,
                    recovered: part.recovered,
                });
            }
        }
        RememberedParts { machine: machine.to_owned(), bmc_memory: self.bmc_memory.clone(), parts }
    }

    /// Takes what an earlier agent has stored. Each finding stands until new readings end it.
    pub fn restore(&mut self, remembered: RememberedParts, now: Time) {
        self.bmc_memory = remembered.bmc_memory;
        for stored in remembered.parts {
            if self.checks.len() >= CHECKS_MAX && !self.checks.contains_key(&stored.check) {
                continue;
            }
            let check = self.checks.entry(stored.check.clone()).or_insert_with(|| Check {
                level: stored.level,
                read: now,
                every: Duration(0),
                due: None,
                has_run: false,
                parts: Vec::new(),
            });
            // After a slow disk, a check may have run already.
            check.parts.retain(|part| part.last.id != stored.reading.id);
            if check.parts.len() < 2 * PARTS_MAX {
                check.parts.push(stored.into_part(now));
            }
        }
    }
}

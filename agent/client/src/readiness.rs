//! Computes a score from 0 to 100 for how well this host is prepared for the next failure. The score is only
//! reported, and no decision depends on it.
//!
//! The score is the weighted mean of several parts, such as quorum and working fence devices. A part that
//! does not apply to the cluster is left out, and so does not lower the score.

use crate::status::NoteState;
use crate::verdict::{ClusterCondition, ClusterVerdict};
use palisade_config::BackupTask;
use palisade_core::status::{FencePathStatus, Status};
use serde::Serialize;

/// The readiness score, and the parts from which it is computed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Readiness {
    /// The score, from 0 to 100.
    pub score: u8,
    /// The parts that apply to this cluster, in a fixed order.
    pub parts: Vec<Part>,
    /// The last drill that ran to completion. This does not affect the score.
    pub last_drill: Option<LastDrill>,
    /// The last restore test that passed on this host. This does not affect the score.
    pub last_proven_restore: Option<LastRestore>,
}

/// A completed drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LastDrill {
    /// The drill's number.
    pub number: u32,
    /// When the drill ended, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// `passed`, `failed` or `no data`.
    pub verdict: NoteState,
}

/// A restore test that has passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LastRestore {
    /// The name of the backup.
    pub backup: String,
    /// When the test began, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// One component of the score.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Part {
    /// The name of the part.
    #[serde(rename = "part")]
    pub name: &'static str,
    /// The weight of this part, relative to the other parts.
    pub weight: u32,
    /// How much of the requirement is met, in thousandths.
    #[serde(rename = "permille")]
    pub achieved_permille: u32,
    /// What is missing, unless the requirement is fully met.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

impl Readiness {
    /// Computes the score from `status`. Only a cluster without any alarm gets the full score.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        let parts: Vec<Part> = [
            Some(quorum_part(status)),
            Some(quorum_margin_part(status)),
            fence_paths_part(status),
            witness_part(status),
            Some(armed_part(status)),
            Some(journal_part(status)),
            Some(alarms_part(status)),
        ]
        .into_iter()
        .flatten()
        .collect();

        let total_weight: u32 = parts.iter().map(|part| part.weight).sum();
        let weighted_permille: u32 = parts.iter().map(|part| part.weight * part.achieved_permille).sum();
        // Round down, so that 100 means that nothing is missing.
        let score = weighted_permille / total_weight.max(1) / 10;
        Self {
            score: u8::try_from(score).unwrap_or(100),
            parts,
            last_drill: last_drill(status),
            last_proven_restore: last_restore_test(status),
        }
    }
}

fn last_drill(status: &Status) -> Option<LastDrill> {
    let drills = status.notes.iter().filter(|head| head.is_complete_drill()).filter_map(|head| {
        Some(LastDrill { number: head.drill_number()?, time_ms: head.time_ms, verdict: head.state.clone() })
    });
    drills.max_by_key(|drill| drill.number)
}

fn last_restore_test(status: &Status) -> Option<LastRestore> {
    let restores = status.jobs.iter().filter_map(|job| {
        let backup = job.name.strip_prefix(&BackupTask::RestoreTest.job_name(""))?.to_owned();
        Some(LastRestore { backup, time_ms: job.last_restore_test.as_ref()?.started_unix_ms })
    });
    restores.max_by_key(|restore| restore.time_ms)
}

impl Part {
    /// Creates a part of which `achieved` out of `total` items meet the requirement.
    fn from_fraction(
        name: &'static str,
        weight: u32,
        achieved: usize,
        total: usize,
        describe_shortfall: impl FnOnce() -> String,
    ) -> Self {
        let achieved_permille = u32::try_from(achieved.min(total) * 1000 / total.max(1)).unwrap_or(0);
        let why = if achieved < total { Some(describe_shortfall()) } else { None };
        Self { name, weight, achieved_permille, why }
    }

    /// Creates a part that is either fully met or not at all.
    fn from_condition(
        name: &'static str,
        weight: u32,
        is_met: bool,
        describe_shortfall: impl FnOnce() -> String,
    ) -> Self {
        Self::from_fraction(name, weight, usize::from(is_met), 1, describe_shortfall)
    }
}

fn quorum_part(status: &Status) -> Part {
    Part::from_condition("quorum", 25, status.admitted && status.quorate, || {
        if status.admitted {
            "this host has no quorum".to_owned()
        } else {
            "this host is not a member of the cluster".to_owned()
        }
    })
}

fn quorum_margin_part(status: &Status) -> Part {
    Part::from_condition("quorum_margin", 15, status.quorum_margin() >= 1, || {
        "if another host fails, the cluster loses quorum".to_owned()
    })
}

/// Rates the fence devices of the other hosts, according to this host's tests of them.
fn fence_paths_part(status: &Status) -> Option<Part> {
    let is_working = |path: &FencePathStatus| path.verified_ago_ms.is_some() && path.error.is_none();
    let total = status.fence_paths_to_others().count();
    if total == 0 {
        // Leave this part out if having no such device is expected. A host that is alone at its site may be
        // unable to reach any other host's fence device, and hardware watchdogs can replace fence devices.
        let is_alone_at_site = !status.sites.is_empty() && !status.fence_paths.is_empty();
        let has_watchdogs = status.hosts.iter().all(|host| host.watchdog_bound_ms.is_some());
        if is_alone_at_site || has_watchdogs {
            return None;
        }
        return Some(Part::from_condition("fence_paths", 25, false, || {
            "no fence device for another host is configured".to_owned()
        }));
    }

    let failing: Vec<&str> = status
        .fence_paths_to_others()
        .filter(|path| !is_working(path))
        .map(|path| path.device.as_str())
        .collect();
    Some(Part::from_fraction("fence_paths", 25, total - failing.len(), total, || {
        format!("fence devices that do not work: {}", failing.join(", "))
    }))
}

/// Rates the witness, which breaks ties. A cluster with an odd number of hosts does not need one.
fn witness_part(status: &Status) -> Option<Part> {
    if status.witness.configured {
        Some(Part::from_condition("witness", 10, status.is_witness_answering(), || {
            "the witness has not answered within 30 s".to_owned()
        }))
    } else if status.hosts.len().is_multiple_of(2) {
        Some(Part::from_condition("witness", 10, false, || {
            "an even number of hosts needs a witness".to_owned()
        }))
    } else {
        None
    }
}

fn armed_part(status: &Status) -> Part {
    Part::from_condition("armed", 10, status.not_armed_reasons.is_empty(), || {
        status.not_armed_reasons.join("; ")
    })
}

fn journal_part(status: &Status) -> Part {
    Part::from_condition("journal", 10, status.journal.is_writable, || {
        status.journal.error.clone().unwrap_or_else(|| "the audit log cannot be written".to_owned())
    })
}

fn alarms_part(status: &Status) -> Part {
    let verdict = ClusterVerdict::from_status(status);
    Part::from_condition("alarms", 5, verdict.condition == ClusterCondition::Well, || verdict.title)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{HostStatus, JournalStatus, NoteHead, WitnessStatus};

    fn path(device: &str, fenced_host: &str, is_working: bool) -> FencePathStatus {
        FencePathStatus {
            device: device.to_owned(),
            fenced_host: fenced_host.to_owned(),
            verified_ago_ms: Some(5),
            tested_ago_ms: Some(5),
            error: if is_working { None } else { Some("no answer".to_owned()) },
        }
    }

    fn healthy_status() -> Status {
        let names = ["a", "b", "c"].map(str::to_owned).to_vec();
        let member = |name: &String| HostStatus {
            name: name.clone(),
            state: "member".into(),
            ..HostStatus::default()
        };
        Status {
            host: "a".into(),
            admitted: true,
            quorate: true,
            hosts: names.iter().map(member).collect(),
            electorate: names.clone(),
            view: names,
            witness: WitnessStatus { configured: true, answered_ago_ms: Some(5), ..WitnessStatus::default() },
            journal: JournalStatus { is_writable: true, error: None },
            fence_paths: vec![path("bmc-b", "b", true), path("bmc-c", "c", true), path("bmc-a", "a", false)],
            ..Status::default()
        }
    }

    #[test]
    fn each_unmet_part_lowers_the_score_by_its_weight() {
        let healthy = Readiness::from_status(&healthy_status());
        assert_eq!(healthy.score, 100, "{healthy:?}");
        assert!(healthy.parts.iter().all(|part| part.achieved_permille == 1000 && part.why.is_none()));
        type Change = fn(&mut Status);
        let cases: [(&str, u8, Change); 7] = [
            ("quorum", 75, |status| status.admitted = false),
            ("quorum_margin", 85, |status| status.view.truncate(2)),
            ("fence_paths", 87, |status| status.fence_paths[0].error = Some("x".into())),
            ("witness", 90, |status| status.witness.answered_ago_ms = Some(30_001)),
            ("armed", 85, |status| status.not_armed_reasons.push("storage".into())),
            ("journal", 85, |status| status.journal.is_writable = false),
            ("alarms", 95, |status| status.alarms.push("look".into())),
        ];
        for (name, score, change) in cases {
            let mut status = healthy_status();
            change(&mut status);
            let readiness = Readiness::from_status(&status);
            let missing = readiness.parts.iter().find(|part| part.why.is_some()).map(|part| part.name);
            assert_eq!((readiness.score, missing), (score, Some(name)));
        }
    }

    #[test]
    fn the_last_drill_is_the_newest_completed_one() {
        let drill = |number: u32, state: &str| NoteHead {
            name: format!("drill-{number}"),
            state: state.into(),
            runs_on: (NoteState::from(state) == NoteState::Running).then(|| "a".to_owned()),
            ..NoteHead::default()
        };
        let mut status = healthy_status();
        status.add_notes(&[
            drill(10, "aborted"),
            drill(11, "running"),
            drill(8, "passed"),
            drill(9, "failed"),
        ]);
        assert_eq!(status.notes, [drill(11, "running"), drill(9, "failed")]);
        assert_eq!(
            Readiness::from_status(&status).last_drill.map(|drill| (drill.number, drill.verdict)),
            Some((9, NoteState::Failed))
        );
    }

    #[test]
    fn a_missing_witness_or_fence_device_lowers_the_score_only_if_needed() {
        let mut status = healthy_status();
        status.witness.configured = false;
        assert_eq!(Readiness::from_status(&status).score, 100, "three hosts need no witness");
        status.hosts.pop();
        assert_eq!(Readiness::from_status(&status).score, 90, "two do");
        status.fence_paths.clear();
        assert_eq!(Readiness::from_status(&status).score, 60);
    }
}

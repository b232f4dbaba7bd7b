//! How ready this host is for the next incident: a score of 0 to 100 and the parts that it is made of. It reports; it decides
//! nothing.
//!
//! Each part says how much of it is there, from nothing to all, and why not all of it; the score is their mean by weight. A part
//! that does not apply to a cluster is left out, and costs it nothing.

use crate::status::NoteState;
use crate::verdict::{ClusterCondition, ClusterVerdict};
use palisade_config::BackupTask;
use palisade_core::status::{FencePathStatus, Status};
use serde::Serialize;

/// The score and what it is made of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Readiness {
    /// 0 to 100.
    pub score: u8,
    /// In a fixed order.
    pub parts: Vec<Part>,
    /// The last drill that was carried out to its end. It does not count in the score.
    pub last_drill: Option<LastDrill>,
    /// The last backup that this host has proven by restoring it. It does not count in the score.
    pub last_proven_restore: Option<LastRestore>,
}

/// A drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LastDrill {
    /// Its number.
    pub number: u32,
    /// When it ended, in ms since 1970.
    pub time_ms: u64,
    /// `passed`, `failed` or `no data`.
    pub verdict: NoteState,
}

/// A proof by restoring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LastRestore {
    /// The name of the backup.
    pub backup: String,
    /// When the proof began, in ms since 1970.
    pub time_ms: u64,
}

/// One part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Part {
    /// Its name.
    #[serde(rename = "part")]
    pub name: &'static str,
    /// Its share of the score, against the others' weights.
    pub weight: u32,
    /// How much of it is there, in thousandths.
    #[serde(rename = "permille")]
    pub achieved_permille: u32,
    /// The missing condition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

impl Readiness {
    /// As `status` has it. Only a cluster that is well has the full score.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        let verdict = ClusterVerdict::from_status(status);
        let parts: Vec<Part> = [
            quorum(status),
            margin(status),
            fencing(status),
            witness(status),
            armed(status),
            whole("journal", 10, status.journal.is_writable, || {
                status.journal.error.clone().unwrap_or_else(|| "the audit log cannot be written".to_owned())
            }),
            whole("alarms", 5, verdict.condition == ClusterCondition::Well, || verdict.title.clone()),
        ]
        .into_iter()
        .flatten()
        .collect();
        let weights: u32 = parts.iter().map(|part| part.weight).sum();
        let there: u32 = parts.iter().map(|part| part.weight * part.achieved_permille).sum();
        // Rounded down: 100 is everything.
        let score = there / weights.max(1) / 10;
        let drills = status.notes.iter().filter(|head| head.is_complete_drill());
        let drills = drills.filter_map(|head| {
            Some(LastDrill {
                number: head.drill_number()?,
                time_ms: head.time_ms,
                verdict: head.state.clone(),
            })
        });
        let restores = status.jobs.iter().filter_map(|job| {
            let backup = job.name.strip_prefix(&BackupTask::RestoreTest.job_name(""))?.to_owned();
            Some(LastRestore { backup, time_ms: job.last_restore_test.as_ref()?.started_unix_ms })
        });
        Self {
            score: u8::try_from(score).unwrap_or(100),
            parts,
            last_drill: drills.max_by_key(|drill| drill.number),
            last_proven_restore: restores.max_by_key(|restore| restore.time_ms),
        }
    }
}

fn part(
    part: &'static str,
    weight: u32,
    there: usize,
    of: usize,
    why: impl FnOnce() -> String,
) -> Option<Part> {
    let there_permille = u32::try_from(there.min(of) * 1000 / of.max(1)).unwrap_or(0);
    Some(Part { name: part, weight, achieved_permille: there_permille, why: (there < of).then(why) })
}

fn whole(name: &'static str, weight: u32, there: bool, why: impl FnOnce() -> String) -> Option<Part> {
    part(name, weight, usize::from(there), 1, why)
}

fn quorum(status: &Status) -> Option<Part> {
    whole("quorum", 25, status.admitted && status.quorate, || {
        let why = if status.admitted {
            "this host has no quorum"
        } else {
            "this host is not a member of the cluster"
        };
        why.to_owned()
    })
}

fn margin(status: &Status) -> Option<Part> {
    let margin = status.quorum_margin();
    whole("quorum_margin", 15, margin >= 1, || {
        "if one more host is lost, the cluster loses its quorum".to_owned()
    })
}

/// Every path by which another host can be fenced, as this host proved it.
fn fencing(status: &Status) -> Option<Part> {
    let sound = |path: &&FencePathStatus| path.verified_ago_ms.is_some() && path.error.is_none();
    let others = || status.fence_paths_to_others();
    let (there, of) = (others().filter(sound).count(), others().count());
    // The only host of a site may reach the devices of no other host.
    let is_alone_at_site = !status.sites.is_empty() && !status.fence_paths.is_empty();
    let has_watchdogs = status.hosts.iter().all(|host| host.watchdog_bound_ms.is_some());
    if of == 0 && (is_alone_at_site || has_watchdogs) {
        return None;
    }
    if of == 0 {
        return whole("fence_paths", 25, false, || {
            "no fence device for another host is configured".to_owned()
        });
    }
    part("fence_paths", 25, there, of, || {
        let failing: Vec<&str> =
            others().filter(|path| !sound(path)).map(|path| path.device.as_str()).collect();
        format!("fence devices that do not work: {}", failing.join(", "))
    })
}

/// An odd number of hosts needs none.
fn witness(status: &Status) -> Option<Part> {
    if !status.witness.configured {
        let even = status.hosts.len().is_multiple_of(2);
        return even
            .then(|| whole("witness", 10, false, || "an even number of hosts needs a witness".to_owned()))?;
    }
    whole("witness", 10, status.is_witness_answering(), || {
        "the witness has not answered within 30 s".to_owned()
    })
}

fn armed(status: &Status) -> Option<Part> {
    whole("armed", 10, status.not_armed_reasons.is_empty(), || status.not_armed_reasons.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{HostStatus, JournalStatus, NoteHead, WitnessStatus};

    fn path(device: &str, fences: &str, sound: bool) -> FencePathStatus {
        FencePathStatus {
            device: device.to_owned(),
            fenced_host: fences.to_owned(),
            verified_ago_ms: Some(5),
            tested_ago_ms: Some(5),
            error: (!sound).then(|| "no answer".to_owned()),
        }
    }

    fn whole_status() -> Status {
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
    fn a_hundred_is_everything_and_each_part_costs_its_weight() {
        let all = Readiness::from_status(&whole_status());
        assert_eq!(all.score, 100, "{all:?}");
        assert!(all.parts.iter().all(|part| part.achieved_permille == 1000 && part.why.is_none()));
        type Spoil = fn(&mut Status);
        let spoiled: [(&str, u8, Spoil); 7] = [
            ("quorum", 75, |status| status.admitted = false),
            ("quorum_margin", 85, |status| status.view.truncate(2)),
            ("fence_paths", 87, |status| status.fence_paths[0].error = Some("x".into())),
            ("witness", 90, |status| status.witness.answered_ago_ms = Some(30_001)),
            ("armed", 85, |status| status.not_armed_reasons.push("storage".into())),
            ("journal", 85, |status| status.journal.is_writable = false),
            ("alarms", 95, |status| status.alarms.push("look".into())),
        ];
        for (name, score, spoil) in spoiled {
            let mut status = whole_status();
            spoil(&mut status);
            let readiness = Readiness::from_status(&status);
            let missing = readiness.parts.iter().find(|part| part.why.is_some()).map(|part| part.name);
            assert_eq!((readiness.score, missing), (score, Some(name)));
        }
    }

    #[test]
    fn the_last_drill_is_the_last_one_that_came_to_its_end() {
        let drill = |number: u32, state: &str| NoteHead {
            name: format!("drill-{number}"),
            state: state.into(),
            runs_on: (NoteState::from(state) == NoteState::Running).then(|| "a".to_owned()),
            ..NoteHead::default()
        };
        let mut status = whole_status();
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
    fn what_does_not_apply_costs_nothing_and_what_nobody_configured_does() {
        let mut status = whole_status();
        status.witness.configured = false;
        assert_eq!(Readiness::from_status(&status).score, 100, "three hosts need no witness");
        status.hosts.pop();
        assert_eq!(Readiness::from_status(&status).score, 90, "two do");
        status.fence_paths.clear();
        assert_eq!(Readiness::from_status(&status).score, 60);
    }
}

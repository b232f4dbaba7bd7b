//! L4, and the part of L3 that no host can see on itself alone: what this host's own status says of the cluster.

use super::ProbeFinding;
use crate::status::{FencePathStatus, Status};
use palisade_config::ClusterProbe;

/// The answer to each question about the cluster on a host that has not joined it.
pub const NOT_A_MEMBER: &str = "this host is not a cluster member yet";

impl Status {
    /// The answer to a probe's question about the cluster.
    #[must_use]
    pub fn answer_probe(&self, asked: ClusterProbe) -> ProbeFinding {
        // A host that is not a member knows too little of the others. That is not a failure of this host.
        if !self.admitted {
            return ProbeFinding::unknown(NOT_A_MEMBER);
        }
        match asked {
            ClusterProbe::FailoverCapacity => fit(self),
            ClusterProbe::QuorumMargin => quorum(self),
            ClusterProbe::FencePaths => fence_paths(self),
            ClusterProbe::Witness => witness(self),
            ClusterProbe::ConfigurationMatch => configuration(self),
        }
    }
}

fn fit(status: &Status) -> ProbeFinding {
    if status.stranded_workloads.is_empty() {
        return ProbeFinding::healthy();
    }
    let (lost, stranded) = (&status.host, status.stranded_workloads.join(", "));
    ProbeFinding::failed(format!("if {lost} failed now, no other host could run {stranded}"))
}

fn quorum(status: &Status) -> ProbeFinding {
    let margin = status.quorum_margin();
    if margin < 0 {
        ProbeFinding::failed(format!("this host has no quorum: {}", of_electorate(status)))
    } else if margin == 0 {
        ProbeFinding::degraded(format!(
            "the loss of one more host would end the quorum: {}",
            of_electorate(status)
        ))
    } else {
        ProbeFinding::healthy()
    }
}

fn of_electorate(status: &Status) -> String {
    let witness = match (status.witness.configured, status.is_witness_answering()) {
        (false, _) => "",
        (true, true) => ", and the witness answers",
        (true, false) => ", and the witness does not answer",
    };
    format!("{} of {} members are reachable{witness}", status.view.len(), status.electorate.len())
}

/// A host that no sound path leads to cannot be fenced; one of several is a reserve that is gone.
fn fence_paths(status: &Status) -> ProbeFinding {
    // A host in maintenance is never fenced, and may have no power at all.
    let is_away = |path: &FencePathStatus| {
        status.host_named(&path.fenced_host).is_some_and(|host| host.maintenance_remaining_ms.is_some())
    };
    let unsound: Vec<&FencePathStatus> = status
        .fence_paths_to_others()
        .filter(|path| !path.is_recently_verified() && !is_away(path))
        .collect();
    if unsound.is_empty() {
        return ProbeFinding::healthy();
    }
    let bare = |path: &&&FencePathStatus| {
        !status
            .fence_paths_to_others()
            .any(|other| other.fenced_host == path.fenced_host && other.is_recently_verified())
    };
    let mut beyond: Vec<&str> = unsound.iter().filter(bare).map(|path| path.fenced_host.as_str()).collect();
    beyond.dedup();
    let names: Vec<&str> = unsound.iter().map(|path| path.device.as_str()).collect();
    let what = format!("fence devices without a successful test within 15 min: {}", names.join(", "));
    if beyond.is_empty() {
        return ProbeFinding::degraded(what);
    }
    ProbeFinding::failed(format!("{what}; no way to fence {} is left", beyond.join(", ")))
}

fn witness(status: &Status) -> ProbeFinding {
    match status.witness.answered_ago_ms {
        Some(_) if status.is_witness_answering() => ProbeFinding::healthy(),
        Some(age) => ProbeFinding::failed(format!("the witness has not answered for {} s", age / 1000)),
        None if status.witness.is_silent() => ProbeFinding::failed("the witness has never answered"),
        None => ProbeFinding::unknown("the witness has not answered yet"),
    }
}

fn configuration(status: &Status) -> ProbeFinding {
    let others: Vec<&str> = status
        .hosts
        .iter()
        .filter(|host| host.same_configuration == Some(false))
        .map(|host| host.name.as_str())
        .collect();
    if others.is_empty() {
        return ProbeFinding::healthy();
    }
    ProbeFinding::failed(format!("a different configuration is loaded on {}", others.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::ProbeVerdict;
    use crate::status::{HostStatus, JournalStatus, WitnessStatus};

    fn path(device: &str, fences: &str) -> FencePathStatus {
        FencePathStatus {
            device: device.to_owned(),
            fenced_host: fences.to_owned(),
            verified_ago_ms: Some(5),
            ..FencePathStatus::default()
        }
    }

    /// A member of three, to whom all is well.
    fn status() -> Status {
        let names = || ["a", "b", "c"].map(str::to_owned).to_vec();
        let host = |(name, id): (String, u8)| HostStatus {
            name,
            id,
            state: "member".into(),
            heard_ago_ms: Some(5),
            same_configuration: Some(true),
            ..HostStatus::default()
        };
        Status {
            cluster: "t".to_owned(),
            host: "a".to_owned(),
            admitted: true,
            quorate: true,
            view: names(),
            electorate: names(),
            hosts: names().into_iter().zip(0..).map(host).collect(),
            witness: WitnessStatus {
                configured: true,
                answered_ago_ms: Some(5),
                granting: true,
                unanswered_for_ms: None,
                rejects_cluster: false,
            },
            fence_paths: vec![path("bmc-a", "a"), path("bmc-b", "b"), path("pdu-b", "b"), path("bmc-c", "c")],
            journal: JournalStatus { is_writable: true, error: None },
            ..Status::default()
        }
    }

    #[test]
    fn each_question_has_an_answer_of_its_own() {
        type Spoil = fn(&mut Status);
        let cases: [(ClusterProbe, ProbeVerdict, &str, Spoil); 13] = [
            (
                ClusterProbe::FailoverCapacity,
                ProbeVerdict::Failed,
                "if a failed now, no other host could run db, web",
                |status| {
                    status.stranded_workloads = vec!["db".to_owned(), "web".to_owned()];
                },
            ),
            (
                ClusterProbe::QuorumMargin,
                ProbeVerdict::Degraded,
                "the loss of one more host would end the quorum: 2 of 3 members are reachable, and the witness answers",
                |status| status.view.truncate(2),
            ),
            (
                ClusterProbe::QuorumMargin,
                ProbeVerdict::Failed,
                "this host has no quorum: 1 of 3 members are reachable, and the witness does not answer",
                |status| {
                    status.view.truncate(1);
                    (status.quorate, status.witness.answered_ago_ms) = (false, None);
                },
            ),
            (ClusterProbe::FencePaths, ProbeVerdict::Healthy, "", |status| {
                status.fence_paths[0].error = Some("its own".to_owned());
            }),
            (
                ClusterProbe::FencePaths,
                ProbeVerdict::Degraded,
                "fence devices without a successful test within 15 min: bmc-b",
                |status| status.fence_paths[1].error = Some("no answer".to_owned()),
            ),
            (
                ClusterProbe::FencePaths,
                ProbeVerdict::Failed,
                "fence devices without a successful test within 15 min: bmc-c; no way to fence c is left",
                |status| {
                    status.fence_paths[3].verified_ago_ms =
                        Some(crate::status::FENCE_PATH_TEST_MAX_AGE_MS + 1)
                },
            ),
            (
                ClusterProbe::FencePaths,
                ProbeVerdict::Failed,
                "fence devices without a successful test within 15 min: bmc-b, pdu-b; no way to fence b is left",
                |status| {
                    status.fence_paths[1].verified_ago_ms = None;
                    status.fence_paths[2].error = Some("no answer".to_owned());
                },
            ),
            (
                ClusterProbe::Witness,
                ProbeVerdict::Failed,
                "the witness has not answered for 31 s",
                |status| {
                    status.witness.answered_ago_ms = Some(31_000);
                },
            ),
            (ClusterProbe::Witness, ProbeVerdict::Failed, "the witness has never answered", |status| {
                (status.witness.answered_ago_ms, status.witness.unanswered_for_ms) = (None, Some(31_000));
            }),
            (ClusterProbe::Witness, ProbeVerdict::Unknown, "the witness has not answered yet", |status| {
                (status.witness.answered_ago_ms, status.witness.unanswered_for_ms) = (None, Some(200))
            }),
            (
                ClusterProbe::ConfigurationMatch,
                ProbeVerdict::Failed,
                "a different configuration is loaded on b",
                |status| status.hosts[1].same_configuration = Some(false),
            ),
            (ClusterProbe::ConfigurationMatch, ProbeVerdict::Healthy, "", |status| {
                status.hosts[1].same_configuration = None;
            }),
            (
                ClusterProbe::QuorumMargin,
                ProbeVerdict::Unknown,
                "this host is not a cluster member yet",
                |status| {
                    (status.admitted, status.quorate) = (false, false);
                },
            ),
        ];
        for (asked, grade, why, spoil) in cases {
            assert_eq!(status().answer_probe(asked).verdict, ProbeVerdict::Healthy, "{asked:?}");
            let mut spoilt = status();
            spoil(&mut spoilt);
            let finding = spoilt.answer_probe(asked);
            assert_eq!((finding.verdict, finding.reason.as_str()), (grade, why), "{asked:?}");
        }
    }

    #[test]
    fn the_margin_is_the_hosts_that_can_be_lost_at_once() {
        let with = |counted: usize, view: usize, answers: bool, quorate: bool| {
            let names = |count: usize| (0..count).map(|n| n.to_string()).collect();
            let mut status = status();
            (status.electorate, status.view, status.quorate) = (names(counted), names(view), quorate);
            status.witness.answered_ago_ms = answers.then_some(5);
            status.quorum_margin()
        };
        assert_eq!([with(3, 3, false, true), with(3, 2, true, true), with(3, 1, true, false)], [1, 0, -1]);
        assert_eq!([with(2, 2, true, true), with(2, 2, false, true), with(2, 1, true, true)], [1, 0, 0]);
        // The other half has the witness.
        assert_eq!([with(2, 1, true, false), with(2, 1, false, false)], [-1, -1]);
        assert_eq!([with(5, 5, false, true), with(8, 8, true, true)], [2, 4]);
    }
}

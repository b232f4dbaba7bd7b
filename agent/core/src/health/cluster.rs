//! Evaluates the health probes that concern the whole cluster, such as whether the quorum would survive
//! another failure.
//!
//! These probes measure nothing themselves. Their results are derived from this host's [`Status`].

use super::ProbeFinding;
use crate::status::{FencePathStatus, Status};
use palisade_config::ClusterProbe;

/// The reason that every cluster probe gives on a host that has not joined the cluster.
pub const NOT_A_MEMBER: &str = "this host is not a cluster member yet";

impl Status {
    /// Evaluates `probe` against this status.
    #[must_use]
    pub fn answer_probe(&self, probe: ClusterProbe) -> ProbeFinding {
        // A host that is still joining knows too little about the others to evaluate these probes.
        if !self.admitted {
            return ProbeFinding::unknown(NOT_A_MEMBER);
        }
        match probe {
            ClusterProbe::FailoverCapacity => check_failover_capacity(self),
            ClusterProbe::QuorumMargin => check_quorum_margin(self),
            ClusterProbe::FencePaths => check_fence_paths(self),
            ClusterProbe::Witness => check_witness(self),
            ClusterProbe::ConfigurationMatch => check_configuration_match(self),
        }
    }
}

fn check_failover_capacity(status: &Status) -> ProbeFinding {
    if status.stranded_workloads.is_empty() {
        return ProbeFinding::healthy();
    }
    let host = &status.host;
    let stranded = status.stranded_workloads.join(", ");
    ProbeFinding::failed(format!("if {host} failed now, no other host could run {stranded}"))
}

fn check_quorum_margin(status: &Status) -> ProbeFinding {
    let margin = status.quorum_margin();
    if margin < 0 {
        ProbeFinding::failed(format!("this host has no quorum: {}", describe_reachability(status)))
    } else if margin == 0 {
        ProbeFinding::degraded(format!(
            "if another host fails, the cluster loses quorum: {}",
            describe_reachability(status)
        ))
    } else {
        ProbeFinding::healthy()
    }
}

fn describe_reachability(status: &Status) -> String {
    let witness = match (status.witness.configured, status.is_witness_answering()) {
        (false, _) => "",
        (true, true) => ", and the witness answers",
        (true, false) => ", and the witness does not answer",
    };
    format!("{} of {} members are reachable{witness}", status.view.len(), status.electorate.len())
}

/// Checks the connections to the other hosts' fence devices. A device is *verified* if it has recently passed
/// a connection test. The result is degraded if a device is unverified, and failed if a host has no verified
/// device left.
fn check_fence_paths(status: &Status) -> ProbeFinding {
    // A host in maintenance is never fenced, and may have no power at all.
    let is_in_maintenance = |path: &FencePathStatus| {
        status.host_named(&path.fenced_host).is_some_and(|host| host.maintenance_remaining_ms.is_some())
    };
    let unverified: Vec<&FencePathStatus> = status
        .fence_paths_to_others()
        .filter(|path| !path.is_recently_verified() && !is_in_maintenance(path))
        .collect();
    if unverified.is_empty() {
        return ProbeFinding::healthy();
    }
    let has_verified_path = |host: &str| {
        status.fence_paths_to_others().any(|path| path.fenced_host == host && path.is_recently_verified())
    };
    let mut unfenceable_hosts: Vec<&str> = unverified
        .iter()
        .map(|path| path.fenced_host.as_str())
        .filter(|host| !has_verified_path(host))
        .collect();
    unfenceable_hosts.sort_unstable();
    unfenceable_hosts.dedup();
    let devices: Vec<&str> = unverified.iter().map(|path| path.device.as_str()).collect();
    let message = format!(
        "these fence devices failed their last test, or have not been tested for 15 min: {}",
        devices.join(", ")
    );
    if unfenceable_hosts.is_empty() {
        return ProbeFinding::degraded(message);
    }
    ProbeFinding::failed(format!(
        "{message}. No working fence device is left for {}",
        unfenceable_hosts.join(", ")
    ))
}

fn check_witness(status: &Status) -> ProbeFinding {
    match status.witness.answered_ago_ms {
        Some(_) if status.is_witness_answering() => ProbeFinding::healthy(),
        Some(age_ms) => ProbeFinding::failed(format!("the witness has not answered for {} s", age_ms / 1000)),
        None if status.witness.is_silent() => ProbeFinding::failed("the witness has never answered"),
        None => ProbeFinding::unknown("the witness has not answered yet"),
    }
}

fn check_configuration_match(status: &Status) -> ProbeFinding {
    let mismatched_hosts: Vec<&str> = status
        .hosts
        .iter()
        .filter(|host| host.same_configuration == Some(false))
        .map(|host| host.name.as_str())
        .collect();
    if mismatched_hosts.is_empty() {
        return ProbeFinding::healthy();
    }
    ProbeFinding::failed(format!("a different configuration is loaded on {}", mismatched_hosts.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::ProbeVerdict;
    use crate::status::{HostStatus, JournalStatus, WitnessStatus};

    fn path(device: &str, fenced_host: &str) -> FencePathStatus {
        FencePathStatus {
            device: device.to_owned(),
            fenced_host: fenced_host.to_owned(),
            verified_ago_ms: Some(5),
            ..FencePathStatus::default()
        }
    }

    /// Returns the status of host `a` in a healthy cluster of three hosts.
    fn healthy_status() -> Status {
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
    fn unfenceable_host_is_listed_only_once() {
        let mut status = healthy_status();
        status.fence_paths =
            vec![path("bmc-b", "b"), path("bmc-c", "c"), path("pdu-b", "b"), path("pdu-c", "c")];
        for path in &mut status.fence_paths {
            path.verified_ago_ms = None;
        }

        let reason = check_fence_paths(&status).reason;

        assert!(reason.ends_with("No working fence device is left for b, c"), "{reason}");
    }

    #[test]
    fn each_probe_reports_its_verdict_and_reason() {
        type ChangeStatus = fn(&mut Status);
        let cases: [(ClusterProbe, ProbeVerdict, &str, ChangeStatus); 13] = [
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
                "if another host fails, the cluster loses quorum: 2 of 3 members are reachable, and the witness answers",
                |status| status.view.truncate(2),
            ),
            (
                ClusterProbe::QuorumMargin,
                ProbeVerdict::Failed,
                "this host has no quorum: 1 of 3 members are reachable, and the witness does not answer",
                |status| {
                    status.view.truncate(1);
                    status.quorate = false;
                    status.witness.answered_ago_ms = None;
                },
            ),
            (ClusterProbe::FencePaths, ProbeVerdict::Healthy, "", |status| {
                status.fence_paths[0].error = Some("its own".to_owned());
            }),
            (
                ClusterProbe::FencePaths,
                ProbeVerdict::Degraded,
                "these fence devices failed their last test, or have not been tested for 15 min: bmc-b",
                |status| status.fence_paths[1].error = Some("no answer".to_owned()),
            ),
            (
                ClusterProbe::FencePaths,
                ProbeVerdict::Failed,
                "these fence devices failed their last test, or have not been tested for 15 min: bmc-c. No working fence device is left for c",
                |status| {
                    status.fence_paths[3].verified_ago_ms =
                        Some(crate::status::FENCE_PATH_TEST_MAX_AGE_MS + 1)
                },
            ),
            (
                ClusterProbe::FencePaths,
                ProbeVerdict::Failed,
                "these fence devices failed their last test, or have not been tested for 15 min: bmc-b, pdu-b. No working fence device is left for b",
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
                status.witness.answered_ago_ms = None;
                status.witness.unanswered_for_ms = Some(31_000);
            }),
            (ClusterProbe::Witness, ProbeVerdict::Unknown, "the witness has not answered yet", |status| {
                status.witness.answered_ago_ms = None;
                status.witness.unanswered_for_ms = Some(200);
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
                    status.admitted = false;
                    status.quorate = false;
                },
            ),
        ];
        for (probe, expected_verdict, expected_reason, change) in cases {
            assert_eq!(healthy_status().answer_probe(probe).verdict, ProbeVerdict::Healthy, "{probe:?}");
            let mut changed = healthy_status();
            change(&mut changed);
            let finding = changed.answer_probe(probe);
            assert_eq!(
                (finding.verdict, finding.reason.as_str()),
                (expected_verdict, expected_reason),
                "{probe:?}"
            );
        }
    }

    #[test]
    fn quorum_margin_is_the_number_of_hosts_that_may_fail_at_once() {
        let margin = |members: usize, reachable: usize, witness_answers: bool, quorate: bool| {
            let names = |count: usize| (0..count).map(|n| n.to_string()).collect();
            let mut status = healthy_status();
            status.electorate = names(members);
            status.view = names(reachable);
            status.quorate = quorate;
            status.witness.answered_ago_ms = if witness_answers { Some(5) } else { None };
            status.quorum_margin()
        };
        assert_eq!(
            [margin(3, 3, false, true), margin(3, 2, true, true), margin(3, 1, true, false)],
            [1, 0, -1]
        );
        assert_eq!(
            [margin(2, 2, true, true), margin(2, 2, false, true), margin(2, 1, true, true)],
            [1, 0, 0]
        );
        // The witness answers, but has given its vote to the other host.
        assert_eq!([margin(2, 1, true, false), margin(2, 1, false, false)], [-1, -1]);
        assert_eq!([margin(5, 5, false, true), margin(8, 8, true, true)], [2, 4]);
    }
}

//! A sample of the status that an agent reports.

use palisade_config::job::{JobFailureCause, JobProgress, JobStatus, PassedRestoreTest};
use palisade_core::status::{
    AddressStatus, CheckStatus, HostStatus, JournalStatus, ReplicaStatus, ReplicationStatus, Status,
    WitnessStatus, WorkloadStatus,
};

/// Returns the status of host `a` in a cluster of three, after host `b` has died. Host `a` runs a replicated
/// workload with backups.
pub fn sample_status() -> Status {
    Status {
        cluster: "edge-a".into(),
        host: "a".into(),
        incarnation: "0/0123456789abcdef".into(),
        admitted: true,
        quorate: true,
        coordinator: Some("a".into()),
        view: vec!["a".into(), "c".into()],
        electorate: vec!["a".into(), "b".into(), "c".into()],
        dead: vec!["b".into()],
        hosts: ["a", "b", "c"]
            .into_iter()
            .zip(0..)
            .map(|(name, id)| HostStatus {
                name: name.into(),
                id,
                state: if name == "b" { "dead" } else { "member" }.into(),
                heard_ago_ms: Some(1_234),
                same_configuration: (name != "b").then_some(true),
                ..HostStatus::default()
            })
            .collect(),
        workloads: vec![WorkloadStatus {
            name: "db".into(),
            id: 1,
            desired: "running".into(),
            busy_hosts: vec!["a".into()],
            takeover_candidates: Some(vec!["c".into()]),
            refusals: None,
            local_state: "running".into(),
            addresses: vec![AddressStatus {
                site: None,
                ip: [10, 0, 0, 50].into(),
                held_for_ms: Some(310_000),
                announced_ago_ms: Some(4_200),
            }],
            check: Some(CheckStatus { state: "answers".into(), last_failure: None }),
            replication: Some(ReplicationStatus {
                data_generation: None,
                unaware_of_generation: Vec::new(),
                replicas: vec![
                    ReplicaStatus {
                        host: "a".into(),
                        state: "primary".into(),
                        is_in_sync: true,
                        has_host_answered: true,
                        activity: Some("is the primary".into()),
                        ..ReplicaStatus::default()
                    },
                    ReplicaStatus {
                        host: "c".into(),
                        state: "standby".into(),
                        out_of_sync_for_ms: Some(12_000),
                        behind_bytes: Some(3 << 20),
                        ..ReplicaStatus::default()
                    },
                ],
                no_redundancy_for_ms: Some(12_000),
                start_obstacle: None,
                last_primary: Some("a".into()),
                synchronous_strict: false,
            }),
            ..WorkloadStatus::default()
        }],
        witness: WitnessStatus {
            configured: true,
            answered_ago_ms: Some(350),
            granting: true,
            unanswered_for_ms: None,
            rejects_cluster: false,
        },
        journal: JournalStatus { is_writable: true, error: None },
        jobs: vec![
            JobStatus {
                name: "backup-db".into(),
                interval_ms: 3_600_000,
                progress: Some(JobProgress {
                    step: "saving".into(),
                    done_bytes: 3 << 20,
                    total_bytes: 5 << 20,
                    unchanged_ms: Some(400),
                }),
                last_success_ago_ms: Some(3_610_000),
                warning: Some(
                    "old backups were not deleted: the repository is locked by process 812 on c".into(),
                ),
                cause: Some(JobFailureCause::Locked),
                ..JobStatus::default()
            },
            JobStatus {
                name: "prove-db".into(),
                interval_ms: 604_800_000,
                last_success_ago_ms: Some(86_400_000),
                last_restore_test: Some(PassedRestoreTest {
                    started_unix_ms: 1_795_913_600_000,
                    snapshot: "4f2a9c1e".into(),
                    data_age_ms: 1_250_000,
                    recovery_ms: 48_300,
                }),
                ..JobStatus::default()
            },
        ],
        ..Status::default()
    }
}

//! A sample of the status that an agent reports.

use palisade_core::config::job::{JobFailureCause, JobProgress, JobStatus, PassedRestoreTest};
use palisade_core::status::{
    AddressStatus, CheckStatus, CopiesStatus, CopyStatus, HostStatus, JournalStatus, Status, WitnessStatus,
    WorkloadStatus,
};

/// Host a of three, after b has died. It runs a workload with copies and backups.
pub fn status() -> Status {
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
                heard_ms: Some(1_234),
                same_configuration: (name != "b").then_some(true),
                ..HostStatus::default()
            })
            .collect(),
        workloads: vec![WorkloadStatus {
            name: "db".into(),
            id: 1,
            desired: "running".into(),
            on: vec!["a".into()],
            can_run_on: Some(vec!["c".into()]),
            refusals: None,
            here: "running".into(),
            addresses: vec![AddressStatus {
                site: None,
                ip: [10, 0, 0, 50].into(),
                held_ms: Some(310_000),
                announced_ms: Some(4_200),
            }],
            check: Some(CheckStatus { state: "answers".into(), why: None }),
            copies: Some(CopiesStatus {
                generation: None,
                unaware_of_generation: Vec::new(),
                hosts: vec![
                    CopyStatus {
                        host: "a".into(),
                        state: "primary".into(),
                        complete: true,
                        answered: true,
                        does: Some("is the primary".into()),
                        ..CopyStatus::default()
                    },
                    CopyStatus {
                        host: "c".into(),
                        state: "standby".into(),
                        incomplete_for_ms: Some(12_000),
                        behind_bytes: Some(3 << 20),
                        ..CopyStatus::default()
                    },
                ],
                single_for_ms: Some(12_000),
                waits: None,
                last_primary: Some("a".into()),
                synchronous_strict: false,
            }),
            ..WorkloadStatus::default()
        }],
        witness: WitnessStatus {
            configured: true,
            proven_ms: Some(350),
            granting: true,
            awaited_ms: None,
            rejects: false,
        },
        journal: JournalStatus { ok: true, error: None },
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

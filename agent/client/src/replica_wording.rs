//! Describes a replica (one host's copy of a workload's data), so that commands and the web UI use the same
//! wording.

use crate::duration::format_duration;
use crate::status::{ReplicaStatus, TakeoverReadiness};

/// Describes whether the replica has all data and can take over now. The text begins with `yes` only in that
/// case.
#[must_use]
pub fn describe_in_sync(replica: &ReplicaStatus) -> String {
    match (replica.takeover_readiness(), replica.out_of_sync_for_ms) {
        (TakeoverReadiness::Ready, _) => "yes".to_owned(),
        (TakeoverReadiness::Slow(ms), _) => format!("yes, takes over in {} s", ms.div_ceil(1000)),
        (TakeoverReadiness::Unknown, _) => "when last heard".to_owned(),
        (TakeoverReadiness::WouldFail(_), _) => "cannot take over".to_owned(),
        (TakeoverReadiness::OutOfSync, Some(ms)) => format!("no, for {}", format_duration(ms)),
        (TakeoverReadiness::OutOfSync, None) => "no".to_owned(),
    }
}

/// Describes how much data the replica still has to receive and apply. Small amounts are rounded up, so that
/// 0 means no lag at all.
#[must_use]
pub fn describe_lag(replica: &ReplicaStatus) -> Option<String> {
    const MIB: u64 = 1 << 20;
    /// The shortest replay delay that is shown. Shorter delays are normal under load.
    const MIN_SHOWN_DELAY_MS: u64 = 2000;
    let delay_ms = replica.server.as_ref().and_then(|server| server.replay_delay_ms);
    let delay = delay_ms
        .filter(|ms| *ms >= MIN_SHOWN_DELAY_MS)
        .map(|ms| format!(", {}", format_duration(ms)))
        .unwrap_or_default();
    replica.unapplied_bytes().map(|bytes| match bytes {
        1..MIB => format!("{} KiB{delay}", bytes.div_ceil(1024)),
        0 | MIB.. => format!("{} MiB{delay}", bytes / MIB),
    })
}

/// Returns remarks for the operator about this replica of `workload`, such as a pending restart or a
/// configuration error.
#[must_use]
pub fn remarks(workload: &str, replica: &ReplicaStatus) -> Vec<String> {
    let host = &replica.host;
    let mut remarks = Vec::new();
    if let Some(obstacle) = &replica.takeover_obstacle {
        remarks.push(format!("{host} cannot take over {workload}: {obstacle}"));
    }
    if replica.takeover_readiness() == TakeoverReadiness::Unknown {
        remarks.push(format!(
            "{host} has not reported the state of its replica of {workload}. If {host} is running, see `palisade status` there"
        ));
    }
    if !replica.restart_pending.is_empty() {
        let reasons = replica.restart_pending.join(", ");
        remarks
            .push(format!("restart pending on {host}: {reasons}. Run `palisade replica restart {workload}`"));
    }
    if let Some(server) = &replica.server {
        for error in &server.config_file_errors {
            remarks.push(format!("the configuration of {workload} on {host} has an error: {error}"));
        }
    }
    for note in &replica.notes {
        remarks.push(format!("{workload} on {host}: {note}"));
    }
    for folder in &replica.set_aside_folders {
        remarks.push(format!(
            "writes that only the old replica on {host} had are in {folder} there. Remove this folder when you do not need them"
        ));
    }
    remarks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replica_that_can_take_over_is_described_as_in_sync() {
        let ready = ReplicaStatus {
            is_in_sync: true,
            has_host_answered: true,
            max_takeover_ms: Some(5000),
            ..ReplicaStatus::default()
        };
        let paused = Some("its replay is paused".to_owned());
        for (replica, expected) in [
            (ready.clone(), "yes"),
            (ReplicaStatus { max_takeover_ms: Some(5001), ..ready.clone() }, "yes, takes over in 6 s"),
            (ReplicaStatus { has_host_answered: false, ..ready.clone() }, "when last heard"),
            (ReplicaStatus { state: "unknown".into(), ..ready.clone() }, "when last heard"),
            (ReplicaStatus { takeover_obstacle: paused, ..ready.clone() }, "cannot take over"),
            (ReplicaStatus { is_in_sync: false, ..ready.clone() }, "no"),
        ] {
            assert_eq!(describe_in_sync(&replica), expected);
        }
        let lag_text = |behind_bytes, replay_behind_bytes| {
            describe_lag(&ReplicaStatus { behind_bytes, replay_behind_bytes, ..ready.clone() })
                .unwrap_or_default()
        };
        assert_eq!(
            [
                lag_text(Some(0), Some(0)),
                lag_text(Some(0), Some(90)),
                lag_text(Some(1 << 20), Some(2 << 20)),
                lag_text(None, Some(0))
            ],
            ["0 MiB", "1 KiB", "3 MiB", ""]
        );
    }
}

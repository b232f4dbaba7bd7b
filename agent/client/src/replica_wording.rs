//! The words in which commands and pages describe a copy of a workload's data.

use crate::duration::format_duration;
use crate::status::{ReplicaStatus, TakeoverReadiness};

/// Whether the copy has all data and can take over now. Only then does the answer begin with `yes`.
#[must_use]
pub fn describe_in_sync(copy: &ReplicaStatus) -> String {
    match (copy.takeover_readiness(), copy.out_of_sync_for_ms) {
        (TakeoverReadiness::Ready, _) => "yes".to_owned(),
        (TakeoverReadiness::Slow(ms), _) => format!("yes, takes over in {} s", ms.div_ceil(1000)),
        (TakeoverReadiness::Unknown, _) => "when last heard".to_owned(),
        (TakeoverReadiness::WouldFail(_), _) => "cannot take over".to_owned(),
        (TakeoverReadiness::OutOfSync, Some(ms)) => format!("no, for {}", format_duration(ms)),
        (TakeoverReadiness::OutOfSync, None) => "no".to_owned(),
    }
}

/// How much the copy has still to receive and to apply. Only a copy that lacks nothing reads 0.
#[must_use]
pub fn describe_lag(copy: &ReplicaStatus) -> Option<String> {
    const MIB: u64 = 1 << 20;
    /// A shorter delay of the replay comes and goes under any load.
    const SHOWN_DELAY_MS: u64 = 2000;
    let delay_ms = copy.server.as_ref().and_then(|server| server.replay_delay_ms);
    let delay = delay_ms
        .filter(|ms| *ms >= SHOWN_DELAY_MS)
        .map(|ms| format!(", {}", format_duration(ms)))
        .unwrap_or_default();
    copy.unapplied_bytes().map(|bytes| match bytes {
        1..MIB => format!("{} KiB{delay}", bytes.div_ceil(1024)),
        0 | MIB.. => format!("{} MiB{delay}", bytes / MIB),
    })
}

/// What else an operator has to know about this copy of `workload`, a sentence each.
#[must_use]
pub fn remarks(workload: &str, copy: &ReplicaStatus) -> Vec<String> {
    let host = &copy.host;
    let cannot =
        copy.takeover_obstacle.iter().map(|why| format!("{host} cannot take over {workload}: {why}"));
    let silent = (copy.takeover_readiness() == TakeoverReadiness::Unknown).then(|| {
        format!(
            "{host} has not reported the state of its replica of {workload}. See `palisade status` on {host}"
        )
    });
    let restart = (!copy.restart_pending.is_empty()).then(|| {
        let reasons = copy.restart_pending.join(", ");
        format!("restart pending on {host}: {reasons}. Run `palisade replica restart {workload}`")
    });
    let errors = copy.server.iter().flat_map(|server| &server.config_file_errors);
    let errors =
        errors.map(|error| format!("the configuration of {workload} on {host} has an error: {error}"));
    let notes = copy.notes.iter().map(|note| format!("{workload} on {host}: {note}"));
    let aside = copy.set_aside_folders.iter().map(|folder| {
        format!("writes that only the old replica on {host} had are in {folder} there. Remove this folder when you do not need them")
    });
    cannot.chain(silent).chain(restart).chain(errors).chain(notes).chain(aside).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_copy_that_can_take_over_reads_yes() {
        let ready = ReplicaStatus {
            is_in_sync: true,
            has_host_answered: true,
            max_takeover_ms: Some(5000),
            ..ReplicaStatus::default()
        };
        let paused = Some("its replay is paused".to_owned());
        for (copy, words) in [
            (ready.clone(), "yes"),
            (ReplicaStatus { max_takeover_ms: Some(5001), ..ready.clone() }, "yes, takes over in 6 s"),
            (ReplicaStatus { has_host_answered: false, ..ready.clone() }, "when last heard"),
            (ReplicaStatus { state: "unknown".into(), ..ready.clone() }, "when last heard"),
            (ReplicaStatus { takeover_obstacle: paused, ..ready.clone() }, "cannot take over"),
            (ReplicaStatus { is_in_sync: false, ..ready.clone() }, "no"),
        ] {
            assert_eq!(describe_in_sync(&copy), words);
        }
        let lags = |behind_bytes, replay_behind_bytes| {
            describe_lag(&ReplicaStatus { behind_bytes, replay_behind_bytes, ..ready.clone() })
                .unwrap_or_default()
        };
        assert_eq!(
            [
                lags(Some(0), Some(0)),
                lags(Some(0), Some(90)),
                lags(Some(1 << 20), Some(2 << 20)),
                lags(None, Some(0))
            ],
            ["0 MiB", "1 KiB", "3 MiB", ""]
        );
    }
}

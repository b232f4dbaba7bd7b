//! Decides what a drill has shown about one workload. It passes only on what a client on another host has seen.

use palisade_client::drills::{DrillVerdict, Measured};
use palisade_client::status::WorkloadStatus;
use palisade_client::{Status, seconds};
use palisade_core::config::Workload;

use super::client::{Attempts, Service};

/// A workload that ran before the fault.
pub(super) struct Watched<'a> {
    pub(super) workload: &'a Workload,
    pub(super) before: &'a WorkloadStatus,
    /// The fault kills it.
    pub(super) is_hit: bool,
    /// The fault takes one of its copies away, for which its writes may wait.
    pub(super) loses_copy: bool,
    /// The place of its client and what the client asks, or why it has none.
    pub(super) client: Result<(usize, Service), String>,
}

impl Watched<'_> {
    /// `after` is the status of the host with the clients. `None`: the fault has spared the workload, and its client has noticed nothing.
    pub(super) fn measured(&self, attempts: &[Attempts], after: &Status) -> Option<Measured> {
        let (name, target, here) = (&self.workload.name, self.workload.target, &after.host);
        let client = self.client.as_ref().map(|(at, _)| attempts.get(*at).cloned().unwrap_or_default());
        let recovery_ms = client.as_ref().ok().map(Attempts::outage_ms);
        let runs_on = after.workload_named(name).and_then(WorkloadStatus::runs_on);
        // SAFE-13: a copy that had every acknowledged write has lost none.
        let copy = self.before.copies.as_ref().zip(runs_on).and_then(|(copies, host)| copies.of(host));
        let was_complete = copy.map(|copy| copy.complete);
        let is_late = target.recovery.zip(recovery_ms).filter(|(target, took_ms)| *took_ms > target.0);
        let failed = |why: String| (DrillVerdict::Failed, Some(format!("{name} {why}")));
        let unknown = |why: &str| (DrillVerdict::NoData, Some(format!("{name} was not measured: {why}")));
        let (verdict, why) = match (&client, is_late) {
            _ if runs_on.is_none() => failed("has not started again".to_owned()),
            (Ok(client), _) if !client.is_steady() => failed("does not answer its clients".to_owned()),
            _ if was_complete == Some(false) => {
                failed("runs with a copy that lacked acknowledged writes".to_owned())
            }
            (_, Some((target, took_ms))) => failed(format!(
                "was back after {}, but its target is {}",
                seconds(took_ms),
                seconds(target.0)
            )),
            (Err(why), None) => unknown(why),
            (Ok(_), None) if self.loses_copy => {
                unknown("its writes may have waited for the lost copy, and the client does not write")
            }
            (Ok(_), None) if runs_on == Some(here) => unknown(&format!(
                "{here} runs it, and so has only reached itself. A firewall or a switch may still keep clients out"
            )),
            (Ok(_), None) => (DrillVerdict::Passed, None),
        };
        let is_affected =
            self.is_hit || self.loses_copy || verdict == DrillVerdict::Failed || recovery_ms > Some(0);
        is_affected.then(|| Measured {
            name: name.clone(),
            verdict,
            recovery_ms: recovery_ms.filter(|_| verdict != DrillVerdict::NoData),
            recovery_target_ms: target.recovery.map(|target| target.0),
            loss_ms: was_complete.and_then(|complete| complete.then_some(0)),
            loss_target_ms: target.loss.map(|target| target.0),
            why,
            asked: self
                .client
                .as_ref()
                .ok()
                .map(|(_, service)| format!("{here} has asked {name} by {service}")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_client_on_another_host_has_seen_passes() {
        use DrillVerdict::{Failed, NoData, Passed};
        let workload =
            super::super::client::tests::workload(r#"target = { recovery = "1s", client = "10.0.0.5:80" }"#);
        let outage =
            |ms| Attempts(vec![(0, Some(1)), (10, None), (ms, Some(ms)), (ms + 2000, Some(ms + 2001))]);
        let unbroken = Attempts(vec![(0, Some(1))]);
        for (is_hit, loses_copy, runs_on, attempts, expected) in [
            (true, false, "b", outage(500), Some(Passed)),
            (true, false, "b", outage(1500), Some(Failed)),
            (true, false, "a", outage(500), Some(NoData)),
            (true, false, "a", outage(1500), Some(Failed)),
            (false, false, "a", unbroken.clone(), None),
            (false, true, "b", unbroken, Some(NoData)),
        ] {
            let state = WorkloadStatus {
                name: "web".to_owned(),
                on: vec![runs_on.to_owned()],
                ..WorkloadStatus::default()
            };
            let after = Status { host: "a".to_owned(), workloads: vec![state.clone()], ..Status::default() };
            let client = Ok((0, Service::of(&workload).unwrap()));
            let watched = Watched { workload: &workload, before: &state, is_hit, loses_copy, client };
            let measured = watched.measured(&[attempts], &after);
            assert_eq!(measured.as_ref().map(|one| one.verdict), expected, "{measured:?}");
        }
    }
}

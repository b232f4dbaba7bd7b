//! Decides what a drill has shown about one workload. It passes only on what a client from outside has seen.

use std::net::IpAddr;

use palisade_client::drills::{DrillVerdict, TestWrites, TestWritesStage, WorkloadMeasurement};
use palisade_client::status::WorkloadStatus;
use palisade_client::{Status, format_seconds};
use palisade_config::Workload;

use super::attempts::ClientAttempts;
use super::client_check::{self, ClientCheck};
use super::ingress::SOURCE_ADDRESSES;
use super::network;

/// A workload that ran before the fault.
pub(super) struct WatchedWorkload<'a> {
    pub(super) workload: &'a Workload,
    pub(super) status_before: &'a WorkloadStatus,
    pub(super) impact: DrillImpact,
    /// The place of each of its clients and what it asks, or why it has none.
    pub(super) clients: Result<Vec<(usize, ClientCheck)>, String>,
}

/// What a drill does to a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DrillImpact {
    Unaffected,
    Killed,
    /// It is stopped and started, or migrates.
    Moved,
    /// It loses one of its copies, for which its writes may wait.
    LosesReplica,
}

/// What the clients have seen by the end of a round.
pub(super) struct RoundObservation<'a> {
    pub(super) attempts: &'a [ClientAttempts],
    pub(super) writes: Option<&'a TestWrites>,
    /// The status of the host that leads the drill.
    pub(super) status_after: &'a Status,
    /// The hosts that the fault has taken out of the cluster.
    pub(super) lost_hosts: &'a [&'a str],
    /// The machine of `clients_on`.
    pub(super) client_machine: Option<&'a str>,
    /// Why no client enters this host by an interface.
    pub(super) no_ingress_reason: Option<&'a str>,
}

impl WatchedWorkload<'_> {
    /// `None`: the fault has spared the workload, and its clients have noticed nothing.
    pub(super) fn measure(&self, seen: &RoundObservation<'_>) -> Option<WorkloadMeasurement> {
        let (name, target) = (&self.workload.name, &self.workload.recovery_target);
        let counted = seen.writes.and_then(TestWrites::counts);
        let outages = self.attempts(seen).map(|(_, attempts)| attempts.outage_ms());
        let recovery_ms = outages.chain(counted.map(|counted| counted.outage_ms)).max();
        let (verdict, why) = match (self.failure(seen, recovery_ms), self.gap(seen)) {
            (Some(why), _) => (DrillVerdict::Failed, Some(format!("{name} {why}"))),
            (None, Some(why)) => (DrillVerdict::NoData, Some(format!("{name} was not measured: {why}"))),
            (None, None) => (DrillVerdict::Passed, None),
        };
        let is_affected = self.impact != DrillImpact::Unaffected
            || verdict == DrillVerdict::Failed
            || recovery_ms > Some(0);
        let is_back = self.attempts(seen).all(|(_, attempts)| attempts.is_steady())
            && counted.is_none_or(|counted| counted.has_recovered);
        let by_copy = || {
            self.was_complete(seen)
                .and_then(|complete| complete.then_some(0))
                .filter(|_| seen.writes.is_none())
        };
        is_affected.then(|| WorkloadMeasurement {
            name: name.clone(),
            verdict,
            recovery_ms: recovery_ms.filter(|_| verdict != DrillVerdict::NoData && is_back),
            recovery_target_ms: target.max_downtime.map(|target| target.0),
            loss_ms: counted.map(|counted| counted.loss_window_ms).or_else(by_copy),
            loss_target_ms: target.max_loss.map(|target| target.0),
            reason: why,
            request_description: self.asked(seen),
            lost_writes: counted.map(|counted| counted.lost),
            is_failback: false,
        })
    }

    /// Why this host cannot ask the workload where it runs now. The workload itself may be sound.
    pub(super) fn unreachable_reason(&self, now: &Status) -> Option<String> {
        let site = now.site_of(now.workload_named(&self.workload.name)?.running_host()?)?;
        let is_there = |ip: &IpAddr| {
            self.workload
                .addresses_at_all_sites()
                .any(|(own, at)| own == *ip && at.is_some_and(|at| at == site))
        };
        let mut asked = self.clients.iter().flatten().flat_map(|(_, question)| question.addresses());
        let ip = asked.find(is_there).filter(|ip| !network::has_route(*ip))?;
        Some(format!(
            "{} has no route to {ip}. Name a machine that reaches both sites in `clients_on` of [drills]",
            now.host
        ))
    }

    fn attempts<'s>(
        &'s self,
        seen: &'s RoundObservation<'_>,
    ) -> impl Iterator<Item = (&'s ClientCheck, &'s ClientAttempts)> {
        self.clients.iter().flatten().filter_map(|(at, question)| Some((question, seen.attempts.get(*at)?)))
    }

    fn runs_on<'s>(&self, seen: &'s RoundObservation<'_>) -> Option<&'s str> {
        seen.status_after.workload_named(&self.workload.name)?.running_host()
    }

    /// SAFE-13: a copy that had every acknowledged write has lost none. A planned move waits until the copy has them.
    fn was_complete(&self, seen: &RoundObservation<'_>) -> Option<bool> {
        Some(
            self.status_before.replication.as_ref()?.replica_on(self.runs_on(seen)?)?.is_in_sync
                || self.impact == DrillImpact::Moved,
        )
    }

    fn failure(&self, seen: &RoundObservation<'_>, recovery_ms: Option<u64>) -> Option<String> {
        let (target, counted) = (&self.workload.recovery_target, seen.writes.and_then(TestWrites::counts));
        let may_lose_ms = target.max_loss.unwrap_or(self.workload.max_data_loss).0;
        let late = target.max_downtime.zip(recovery_ms).filter(|(target, took_ms)| *took_ms > target.0);
        Some(match (counted, late) {
            _ if self.runs_on(seen).is_none() => "has not started again".to_owned(),
            // After a real loss, that host would not be there.
            _ if self.impact == DrillImpact::Killed
                && self.runs_on(seen).is_some_and(|host| seen.lost_hosts.contains(&host)) =>
            {
                "runs on no other host than the one of the fault".to_owned()
            }
            _ if self.attempts(seen).any(|(_, attempts)| !attempts.is_steady()) => {
                "does not answer its clients".to_owned()
            }
            (Some(counted), _) if !counted.has_recovered => "does not acknowledge writes".to_owned(),
            (Some(counted), _) if counted.loss_window_ms > may_lose_ms => {
                format!("has lost {} acknowledged writes", counted.lost)
            }
            (None, _) if self.was_complete(seen) == Some(false) => {
                "runs with a replica that lacked acknowledged writes".to_owned()
            }
            (_, Some((target, took_ms))) => {
                format!(
                    "was back after {}, but its target is {}",
                    format_seconds(took_ms),
                    format_seconds(target.0)
                )
            }
            (_, None) => return None,
        })
    }

    /// What no client has seen.
    fn gap(&self, seen: &RoundObservation<'_>) -> Option<String> {
        let here = &seen.status_after.host;
        let has_program = self.workload.recovery_target.client_program.is_some();
        let reached_itself = self.attempts(seen).any(|(question, attempts)| {
            !matches!(question, ClientCheck::WorkloadChecks(_)) && attempts.entry_interface.is_none()
        });
        Some(match (&self.clients, seen.writes.map(|writes| &writes.stage)) {
            (Err(why), _) => why.clone(),
            (_, Some(TestWritesStage::Failed(why))) => format!("its numbered writes have failed: {why}"),
            (_, Some(stage)) if !matches!(stage, TestWritesStage::Counted(_)) => "its numbered writes were not counted".to_owned(),
            (_, None) if self.impact == DrillImpact::LosesReplica && !has_program => {
                "its writes may have waited for the lost replica, and no client writes. Add a `program` that does to its `target`".to_owned()
            }
            _ if seen.client_machine.is_none() && self.runs_on(seen) == Some(here) && reached_itself => format!(
                "{here} runs it, and so has only reached itself{}. Name a machine outside the cluster in `clients_on` of [drills]",
                seen.no_ingress_reason.map(|why| format!(" ({why})")).unwrap_or_default()
            ),
            _ => return None,
        })
    }

    /// What was asked, and from where.
    fn asked(&self, seen: &RoundObservation<'_>) -> Option<String> {
        let (name, from) = (&self.workload.name, seen.client_machine.unwrap_or(&seen.status_after.host));
        let clients = self.clients.as_ref().ok().map(|clients| {
            let entered = self.attempts(seen).find_map(|(question, attempts)| {
                let ClientCheck::Network(service) = question else { return None };
                let [ipv4, ipv6] = SOURCE_ADDRESSES;
                let source = if service.addresses.first()?.is_ipv4() { ipv4 } else { ipv6 };
                Some(format!(
                    ", at the end from {source} through its own interface {}",
                    attempts.entry_interface.as_ref()?
                ))
            });
            let questions = client_check::describe(clients.iter().map(|(_, question)| question));
            format!("{from} has asked {name} by {questions}{}", entered.unwrap_or_default())
        });
        let writes = seen.writes.and_then(|writes| {
            let counted = writes.counts()?;
            Some(format!(
                "{} has written {} numbered rows to {name}, of which {} are lost",
                writes.writer_host, counted.acknowledged, counted.lost
            ))
        });
        clients.into_iter().chain(writes).reduce(|clients, writes| format!("{clients}. {writes}"))
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::drills::WriteCounts;

    use super::*;

    #[test]
    fn only_what_a_client_from_outside_has_seen_passes() {
        use DrillImpact::{Killed, LosesReplica, Unaffected};
        use DrillVerdict::{Failed, NoData, Passed};
        let workload =
            client_check::tests::workload(r#"target = { recovery = "1s", client = "10.0.0.5:80" }"#);
        let outage = |ms| vec![(0, Some(1)), (10, None), (ms, Some(ms)), (ms + 2000, Some(ms + 2001))];
        let unbroken = || vec![(0, Some(1))];
        let wrote = |lost, outage_ms| {
            Some(TestWritesStage::Counted(WriteCounts {
                acknowledged: 9,
                lost,
                loss_window_ms: lost as u64,
                outage_ms,
                has_recovered: true,
            }))
        };
        // Host a leads the drill of host c.
        for (blow, runs_on, ended, entered_by, machine, writes, expected) in [
            (Killed, "b", outage(500), None, None, None, Some(Passed)),
            (Killed, "b", outage(1500), None, None, None, Some(Failed)),
            (Killed, "c", outage(500), None, None, None, Some(Failed)),
            (Killed, "a", outage(500), None, None, None, Some(NoData)),
            (Killed, "a", outage(500), Some("eth0"), None, None, Some(Passed)),
            (Killed, "a", outage(500), None, Some("monitor"), None, Some(Passed)),
            (Killed, "a", outage(1500), None, None, None, Some(Failed)),
            (Killed, "b", outage(500), None, None, wrote(1, 500), Some(Failed)),
            (Killed, "b", outage(500), None, None, Some(TestWritesStage::Stopping), Some(NoData)),
            (Unaffected, "a", unbroken(), None, None, None, None),
            (LosesReplica, "b", unbroken(), None, None, None, Some(NoData)),
            (LosesReplica, "b", unbroken(), None, None, wrote(0, 900), Some(Passed)),
            (LosesReplica, "b", unbroken(), None, None, wrote(0, 1500), Some(Failed)),
        ] {
            let state = WorkloadStatus {
                name: "web".to_owned(),
                busy_hosts: vec![runs_on.to_owned()],
                ..WorkloadStatus::default()
            };
            let after = Status { host: "a".to_owned(), workloads: vec![state.clone()], ..Status::default() };
            let clients = Ok((0..).zip(ClientCheck::for_workload(&workload)).collect());
            let attempts = &[ClientAttempts {
                start_and_answer_ms: ended,
                entry_interface: entered_by.map(str::to_owned),
            }];
            let writes = writes.map(|stage| TestWrites { writer_host: "a".to_owned(), stage });
            let seen = RoundObservation {
                attempts,
                writes: writes.as_ref(),
                status_after: &after,
                lost_hosts: &["c"],
                client_machine: machine,
                no_ingress_reason: None,
            };
            let measured =
                WatchedWorkload { workload: &workload, status_before: &state, impact: blow, clients }
                    .measure(&seen);
            assert_eq!(measured.as_ref().map(|one| one.verdict), expected, "{measured:?}");
        }
    }
}

//! Tracks how long problems have lasted, and when it is this host's turn to send. This module does no I/O.
//!
//! A problem is reported only after it has lasted for its *hold time*, and is resolved only after it has been
//! absent for a while. That keeps short or flapping problems from causing a stream of messages. The state is
//! in memory, and each host has its own.

use std::collections::BTreeMap;

use palisade_client::notices::{Notice, NoticeProblem, Notices, NotifyEvent};
use palisade_config::NotifyChannel;

use super::delivery_schedule;
use super::incidents::{self, ObservedProblem, workload_down_key};
use super::problems::GAP_KEY_PREFIX;

/// A problem is resolved once it has been absent for this long.
const RESOLVE_DELAY_MS: u64 = 10_000;
/// A coverage gap must be absent for longer, because a spare host that has returned needs about 25 s to
/// notice a dead VLAN again.
const GAP_RESOLVE_DELAY_MS: u64 = 45_000;

/// A problem that exists now, and is reported if it lasts for `hold_ms`.
pub(super) struct ProblemCandidate {
    pub(super) problem: ObservedProblem,
    pub(super) hold_ms: u64,
}

/// The current time on both clocks.
#[derive(Clone, Copy)]
pub(super) struct PollTime {
    pub(super) monotonic_ms: u64,
    pub(super) unix_ms: u64,
}

/// One host's record of how long problems have lasted. Times are those of a monotonic clock, unless noted
/// otherwise.
#[derive(Default)]
pub(super) struct ProblemDebouncer {
    /// When each current problem was first seen, by its key. Each workload that is down has a key of its own.
    present_since_ms: BTreeMap<String, u64>,
    /// Whether a current problem has not reached its hold time yet.
    has_held_problem: bool,
    /// When each open problem of an incident was first found to be absent, by its key.
    absent_since_ms: BTreeMap<String, u64>,
    /// This host's turn for each message that is due.
    turns: BTreeMap<MessageKey, SendTurn>,
}

/// Identifies the next message about one notice to one channel.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MessageKey {
    channel: String,
    notice_label: String,
    delivered_count: u32,
}

struct SendTurn {
    starts_at_ms: u64,
    /// The Unix time of the last attempt by any host, as known when the turn was computed.
    last_attempt_ms: u64,
}

/// The changes to the incidents that result from one poll.
#[derive(Default)]
pub(super) struct IncidentChanges {
    outages: Vec<ObservedProblem>,
    pub(super) other_problems: Vec<ObservedProblem>,
    resolved_keys: Vec<String>,
    /// Whether this host sees all problems, and so can count the problems for which no incident has room.
    pub(super) sees_all_problems: bool,
}

impl IncidentChanges {
    pub(super) fn apply(&self, notices: &mut Notices, unix_ms: u64) {
        let mut unlisted_count = incidents::add_workload_outages(notices, &self.outages, unix_ms);
        for problem in &self.other_problems {
            if !incidents::add_problem(notices, problem, unix_ms) {
                unlisted_count += 1;
            }
        }
        incidents::resolve_problems(
            notices,
            |key| self.resolved_keys.iter().any(|resolved| resolved == key),
            unix_ms,
        );
        if self.sees_all_problems {
            incidents::set_unlisted_count(notices, unlisted_count);
        }
    }
}

impl ProblemDebouncer {
    /// Whether a problem will be reported or resolved just because time passes.
    pub(super) fn has_pending_changes(&self) -> bool {
        self.has_held_problem || !self.absent_since_ms.is_empty()
    }

    /// Takes the problems that exist now, and returns the resulting changes to `notices`. An open problem
    /// that is no longer among the `candidates` is only resolved if `may_resolve` allows it. For an outage,
    /// `may_resolve` is asked about each of its workloads.
    pub(super) fn poll(
        &mut self,
        candidates: &[ProblemCandidate],
        notices: &Notices,
        may_resolve: impl Fn(&NoticeProblem, Option<&str>) -> bool,
        now_ms: u64,
    ) -> IncidentChanges {
        let mut changes = self.track_present_problems(candidates, now_ms);
        changes.resolved_keys = self.track_absent_problems(notices, may_resolve, now_ms);
        changes
    }

    /// Returns the problems that have lasted for their hold time.
    fn track_present_problems(&mut self, candidates: &[ProblemCandidate], now_ms: u64) -> IncidentChanges {
        let mut changes = IncidentChanges::default();
        let previous = std::mem::take(&mut self.present_since_ms);
        self.has_held_problem = false;
        for ProblemCandidate { problem, hold_ms } in candidates {
            let mut record_and_check_age = |key: String| {
                let since_ms = previous.get(&key).copied().unwrap_or(now_ms);
                self.present_since_ms.insert(key, since_ms);
                let has_lasted = now_ms - since_ms >= *hold_ms;
                self.has_held_problem |= !has_lasted;
                has_lasted
            };

            if problem.down_workloads.is_empty() {
                // An alarm can change under the same key, as when a UPS with a worn battery loses mains power.
                let has_lasting_summary = problem.event == NotifyEvent::Alarm
                    && record_and_check_age(format!(
                        "{}\n{}",
                        problem.key,
                        incidents::without_numbers(&problem.summary)
                    ));
                if record_and_check_age(problem.key.clone()) {
                    changes.other_problems.push(ObservedProblem { has_lasting_summary, ..problem.clone() });
                }
                continue;
            }

            let mut down_workloads = problem.down_workloads.clone();
            down_workloads.retain(|name| record_and_check_age(workload_down_key(name)));
            // The original summary lists all the workloads, so it is wrong if some were filtered out. The new
            // summary only has to be right for a single workload, because `incidents` writes its own summary
            // for several.
            let summary = if down_workloads == problem.down_workloads {
                problem.summary.clone()
            } else {
                format!("{} is down", down_workloads.concat())
            };
            changes.outages.push(ObservedProblem { down_workloads, summary, ..problem.clone() });
        }
        changes
    }

    /// Returns the keys of the open problems that have been absent for long enough to be resolved.
    fn track_absent_problems(
        &mut self,
        notices: &Notices,
        may_resolve: impl Fn(&NoticeProblem, Option<&str>) -> bool,
        now_ms: u64,
    ) -> Vec<String> {
        let open_problems =
            notices.all.iter().flat_map(|notice| &notice.problems).filter(|problem| !problem.is_over);
        let mut resolvable_keys = Vec::new();
        for problem in open_problems {
            let workloads = incidents::down_workloads(problem);
            if workloads.is_empty() && may_resolve(problem, None) {
                resolvable_keys.push(problem.key.clone());
            }
            for workload in workloads {
                if may_resolve(problem, Some(workload)) {
                    resolvable_keys.push(workload_down_key(workload));
                }
            }
        }

        let previous = std::mem::take(&mut self.absent_since_ms);
        for key in resolvable_keys {
            if !self.present_since_ms.contains_key(&key) {
                let since_ms = previous.get(&key).copied().unwrap_or(now_ms);
                self.absent_since_ms.insert(key, since_ms);
            }
        }
        self.absent_since_ms
            .iter()
            .filter(|(key, since_ms)| now_ms - **since_ms >= resolve_delay_ms(key))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Returns the channels to which the host `own_id` has to send now. `sender_ids` lists the hosts in the
    /// order in which they take turns.
    pub(super) fn due_channels<'c>(
        &mut self,
        notices: &Notices,
        channels: &'c [NotifyChannel],
        sender_ids: &[u8],
        own_id: u8,
        now: PollTime,
    ) -> Vec<&'c NotifyChannel> {
        let previous_turns = std::mem::take(&mut self.turns);
        let mut due_channels = Vec::new();
        for channel in channels {
            let mut is_own_turn = false;
            for notice in delivery_schedule::due_notices(notices, channel, now.unix_ms) {
                let delivery = notice.deliveries.get(&channel.name);
                let last_attempt_ms = delivery.map_or(0, |delivery| delivery.last_attempt_ms);
                let key = MessageKey::new(channel, notice);
                let mut starts_at_ms =
                    now.monotonic_ms + delivery_schedule::send_delay_ms(delivery, sender_ids, own_id);

                // If another host's attempt fails, this host's turn may come sooner, but never later. So keep
                // the earlier start time, unless it has passed and some host has made an attempt since.
                if let Some(previous) = previous_turns.get(&key)
                    && (previous.last_attempt_ms == last_attempt_ms
                        || previous.starts_at_ms >= now.monotonic_ms)
                {
                    starts_at_ms = starts_at_ms.min(previous.starts_at_ms);
                }
                self.turns.insert(key, SendTurn { starts_at_ms, last_attempt_ms });
                is_own_turn |= now.monotonic_ms >= starts_at_ms;
            }
            if is_own_turn {
                due_channels.push(channel);
            }
        }
        due_channels
    }
}

fn resolve_delay_ms(key: &str) -> u64 {
    if key.starts_with(GAP_KEY_PREFIX) { GAP_RESOLVE_DELAY_MS } else { RESOLVE_DELAY_MS }
}

impl MessageKey {
    fn new(channel: &NotifyChannel, notice: &Notice) -> Self {
        Self {
            channel: channel.name.clone(),
            notice_label: notice.label(),
            delivered_count: notice
                .deliveries
                .get(&channel.name)
                .map_or(0, |delivery| delivery.delivered_count),
        }
    }
}

//! The memory of one host between two looks: which problems have lasted long enough, which are over, and whether it is this host's turn to
//! send. Nothing here reads a clock or sends.

use std::collections::BTreeMap;

use palisade_client::notices::{NoticeProblem, Notices};
use palisade_config::NotifyChannel;

use super::delivery_schedule;
use super::incidents::{self, ObservedProblem, workload_down_key};

/// A problem is over when it was not seen for so long.
const OVER_MS: u64 = 10_000;

/// All times are those of a clock that is never set.
#[derive(Default)]
pub(super) struct ProblemDebouncer {
    /// Since when each present problem has been seen. Each workload that is down has a key of its own.
    seen: BTreeMap<String, u64>,
    /// One of them has not lasted long enough yet.
    has_young_problem: bool,
    /// Since when each problem of an incident has not been seen.
    missed: BTreeMap<String, u64>,
    /// For each message that is due, by its channel, its incident and its number: when this host's turn comes, and the last attempt that
    /// it knows.
    due: BTreeMap<(String, String, u32), (u64, u64)>,
}

/// What one look changes in the incidents.
#[derive(Default)]
pub(super) struct Findings {
    outages: Vec<ObservedProblem>,
    pub(super) other_problems: Vec<ObservedProblem>,
    over: Vec<String>,
    /// Whether this host sees all problems, and so can count those that find no room.
    pub(super) sees_all_problems: bool,
}

impl Findings {
    pub(super) fn apply(&self, notices: &mut Notices, unix_ms: u64) {
        let outages = incidents::add_workload_outages(notices, &self.outages, unix_ms);
        let others =
            self.other_problems.iter().filter(|seen| !incidents::add_problem(notices, seen, unix_ms)).count();
        incidents::resolve_problems(notices, |key| self.over.iter().any(|over| over == key), unix_ms);
        if self.sees_all_problems {
            incidents::set_unlisted_count(notices, outages + others);
        }
    }
}

impl ProblemDebouncer {
    /// Whether time alone will begin or end a problem.
    pub(super) fn has_pending_changes(&self) -> bool {
        self.has_young_problem || !self.missed.is_empty()
    }

    /// Each problem comes with the ms for which it has to last. A problem of an incident that is not among them ends if `may_end` says so.
    pub(super) fn poll(
        &mut self,
        problems: &[(ObservedProblem, u64)],
        notices: &Notices,
        may_end: impl Fn(&NoticeProblem) -> bool,
        now_ms: u64,
    ) -> Findings {
        let (mut findings, before) = (Findings::default(), std::mem::take(&mut self.seen));
        self.has_young_problem = false;
        for (seen, hold_ms) in problems {
            let mut lasts = |key: String| {
                let since_ms = before.get(&key).copied().unwrap_or(now_ms);
                self.seen.insert(key, since_ms);
                let has_lasted = now_ms - since_ms >= *hold_ms;
                self.has_young_problem |= !has_lasted;
                has_lasted
            };
            if seen.down_workloads.is_empty() {
                findings.other_problems.extend(lasts(seen.key.clone()).then(|| seen.clone()));
            } else {
                let lasting: Vec<String> = seen
                    .down_workloads
                    .iter()
                    .filter(|name| lasts(workload_down_key(name)))
                    .cloned()
                    .collect();
                // The words of the cause name all of its workloads.
                let what = if lasting == seen.down_workloads {
                    seen.summary.clone()
                } else {
                    format!("{} is down", lasting.concat())
                };
                findings.outages.push(ObservedProblem {
                    down_workloads: lasting,
                    summary: what,
                    ..seen.clone()
                });
            }
        }
        let open = notices
            .all
            .iter()
            .flat_map(|notice| &notice.problems)
            .filter(|item| !item.is_over && may_end(item));
        let keys = open.flat_map(|item| match item.workloads_down.as_slice() {
            [] => vec![item.key.clone()],
            names => names.iter().map(|name| workload_down_key(name)).collect(),
        });
        let missed = keys.filter(|key| !self.seen.contains_key(key));
        self.missed =
            missed.map(|key| (key.clone(), self.missed.get(&key).copied().unwrap_or(now_ms))).collect();
        findings.over = self
            .missed
            .iter()
            .filter(|(_, since_ms)| now_ms - **since_ms >= OVER_MS)
            .map(|(key, _)| key.clone())
            .collect();
        findings
    }

    /// The channels to which the host `me` has to send now. `members` are the ids of the hosts, in the order of their turns.
    pub(super) fn due_channels<'c>(
        &mut self,
        notices: &Notices,
        channels: &'c [NotifyChannel],
        (members, me): (&[u8], u8),
        (now_ms, unix_ms): (u64, u64),
    ) -> Vec<&'c NotifyChannel> {
        let before = std::mem::take(&mut self.due);
        let mut is_my_turn = |channel: &NotifyChannel| {
            let turns = delivery_schedule::due_notices(notices, channel, unix_ms).map(|notice| {
                let sent = notice.deliveries.get(&channel.name);
                let (count, attempt) =
                    sent.map_or((0, 0), |sent| (sent.delivered_count, sent.last_attempt_ms));
                let (key, turn_ms) = (
                    (channel.name.clone(), notice.label(), count),
                    now_ms + delivery_schedule::send_delay_ms(sent, members, me),
                );
                // The failure of another host never puts this host's turn off.
                let earlier = before.get(&key).filter(|(at_ms, known)| *known == attempt || *at_ms >= now_ms);
                let turn_ms = earlier.map_or(turn_ms, |(at_ms, _)| turn_ms.min(*at_ms));
                self.due.insert(key, (turn_ms, attempt));
                now_ms >= turn_ms
            });
            turns.collect::<Vec<_>>().contains(&true)
        };
        channels.iter().filter(|channel| is_my_turn(channel)).collect()
    }
}

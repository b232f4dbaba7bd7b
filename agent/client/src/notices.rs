//! The newest notifications of a cluster, as the note `notices` has them.

use std::collections::BTreeMap;

pub use palisade_config::NotifyEvent;
use serde::{Deserialize, Serialize};

/// The name of the note.
pub const NOTICES_NOTE: &str = "notices";

/// The name of the note with the incidents of the host with this id, for as long as it has no quorum.
#[must_use]
pub fn host_note_name(host: u8) -> String {
    format!("{NOTICES_NOTE}-{host}")
}

palisade_core::states! {
    /// The state of a notice in a notification.
    pub NoticeState {
        /// One of its problems lasts, and no operator has acknowledged it.
        Open = "open",
        /// One of its problems lasts, and an operator has acknowledged it.
        Acknowledged = "acknowledged",
        /// All of its problems are over.
        Resolved = "resolved",
        /// It is a message of a drill or a plan.
        Message = "message",
        /// An operator tests a channel.
        Test = "test",
    }
}

/// The content of the note.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notices {
    /// The number of the newest notice.
    #[serde(rename = "last")]
    pub newest_number: u32,
    /// The oldest first.
    pub all: Vec<Notice>,
    /// The last mute of an operator, also after its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mute: Option<MutePeriod>,
    /// The services that have failed at some time, by the name of their channel.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, Service>,
}

/// The state of the service behind a channel, as opposed to that of a host which sends to it. Times are in ms since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// It has asked for no request until then.
    pub busy_until_ms: u64,
    /// It has answered with an error of its own, or all members have failed.
    pub is_down: bool,
    /// When it has last taken a message after it was down.
    #[serde(rename = "back_ms")]
    pub recovered_at_ms: u64,
}

/// A time in which nothing is sent, in ms since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MutePeriod {
    /// Its beginning.
    pub from_ms: u64,
    /// Its end.
    pub until_ms: u64,
    /// The operator, and the reason.
    #[serde(rename = "by")]
    pub operator_and_reason: String,
}

impl Notices {
    /// The mute that holds at this time. A clock that was set back does not prolong it.
    #[must_use]
    pub fn mute_at(&self, now_ms: u64) -> Option<&MutePeriod> {
        self.mute
            .as_ref()
            .filter(|mute| (mute.from_ms.saturating_sub(60_000)..mute.until_ms).contains(&now_ms))
    }
}

/// One incident, or one message of a drill or a plan. Times are in ms since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Its number in the cluster.
    pub number: u32,
    /// A message is sent once, and has no end.
    #[serde(rename = "is_message")]
    pub is_one_off_message: bool,
    /// When it began.
    pub began_ms: u64,
    /// When a problem last began or ended.
    pub changed_ms: u64,
    /// Rises with each change.
    pub revision: u32,
    /// Its problems, also those that are over.
    #[serde(rename = "items")]
    pub problems: Vec<NoticeProblem>,
    /// The operator who has acknowledged it, and the revision since which that is so.
    #[serde(rename = "acknowledged")]
    pub acknowledged_by: Option<(String, u32)>,
    /// By the name of the channel.
    pub deliveries: BTreeMap<String, NoticeDelivery>,
    /// The host that has had this incident without a quorum. It counts such incidents by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "alone")]
    pub host_without_quorum: Option<String>,
    /// So many present problems have found no room in any incident.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "unlisted")]
    pub unlisted_problem_count: u32,
    /// So many earlier notices have made room before a channel could take them.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "dropped")]
    pub dropped_notice_count: u32,
}

/// One problem of an incident.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoticeProblem {
    /// It does not change for as long as the problem lasts, whichever host reports it.
    pub key: String,
    /// Its kind.
    pub event: NotifyEvent,
    /// What is wrong.
    #[serde(rename = "what")]
    pub description: String,
    /// Why, and what helps.
    #[serde(rename = "more")]
    pub reason_and_remedy: String,
    /// Whether `reason_and_remedy` says what a person can do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_remedy: bool,
    /// Whether it is over.
    pub is_over: bool,
    /// The revision of the notice that added it.
    #[serde(rename = "added")]
    pub added_in_revision: u32,
    /// The revision that changed it last.
    #[serde(rename = "changed")]
    pub changed_in_revision: u32,
    /// The revision at which it has returned last, after it was over.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "returned")]
    pub returned_in_revision: u32,
    /// If several workloads have gone down together: those that still are.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "workloads")]
    pub workloads_down: Vec<String>,
    /// So many of them run again.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "back")]
    pub recovered_workload_count: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// What was sent to one channel about one notice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoticeDelivery {
    /// The revision in the last message that arrived.
    #[serde(rename = "revision")]
    pub delivered_revision: u32,
    /// How many messages have arrived.
    #[serde(rename = "count")]
    pub delivered_count: u32,
    /// Whether the last attempt has failed.
    pub has_failed: bool,
    /// When the last attempt ended.
    #[serde(rename = "time_ms")]
    pub last_attempt_ms: u64,
    /// Its result, with the words of the server.
    pub answer: String,
    /// Whether the last message has left an alert open.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "is_open")]
    pub has_open_alert: bool,
    /// The problems that the last message has called open, each by its `added_in_revision`. Empty after an acknowledgement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "open")]
    pub open_problem_revisions: Vec<u32>,
    /// The hosts that have failed in this round of attempts, one bit for each id.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "failed_on")]
    pub failed_hosts_mask: u32,
    /// How many attempts in a row have failed.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "failures")]
    pub consecutive_failures: u32,
}

impl Notice {
    /// Whether both are versions of one notice.
    #[must_use]
    pub fn is_same_notice(&self, other: &Self) -> bool {
        (self.number, &self.host_without_quorum) == (other.number, &other.host_without_quorum)
    }

    /// Its number for people: `7`, or `1 of host c`.
    #[must_use]
    pub fn label(&self) -> String {
        format!(
            "{}{}",
            self.number,
            self.host_without_quorum.as_ref().map(|host| format!(" of host {host}")).unwrap_or_default()
        )
    }

    /// Whether one of its problems lasts.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.problems.iter().any(|item| !item.is_over)
    }

    /// Whether it is repeated until an operator acknowledges it.
    #[must_use]
    pub fn awaits_acknowledgement(&self) -> bool {
        self.is_open() && self.acknowledged_by.is_none()
    }

    /// Its state.
    #[must_use]
    pub fn state(&self) -> NoticeState {
        match () {
            () if self.is_one_off_message => NoticeState::Message,
            () if !self.is_open() => NoticeState::Resolved,
            () if self.acknowledged_by.is_some() => NoticeState::Acknowledged,
            () => NoticeState::Open,
        }
    }

    /// The worst problem that lasts. If none does, the worst one.
    #[must_use]
    pub fn worst_problem(&self) -> Option<&NoticeProblem> {
        self.problems.iter().min_by_key(|item| (item.is_over, item.event))
    }
}

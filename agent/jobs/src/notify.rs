//! Notifications. `incident_watcher` and `ups_incident` turn the state of the cluster into problems, `debounce` and `incidents` make incidents of them in the
//! note of this host's `incident_note`, and `delivery_schedule` says when which host sends. The `job` `notify-NAME` does so: `message` and `webhook_formats` word a message, and `send` and
//! `curl` hand it over.

mod curl;
mod debounce;
mod delivery_schedule;
mod incident_note;
mod incident_watcher;
mod incidents;
mod job;
mod message;
#[cfg(test)]
mod receivers;
mod send;
#[cfg(test)]
mod tests;
pub(crate) mod ups_incident;
mod webhook_formats;

use palisade_client::Status;
use palisade_client::notes::NoteHead;
use palisade_client::notices::{MutePeriod, NOTICES_NOTE, Notice, Notices, NotifyEvent, host_note_name};
use palisade_client::status::NoteState;
use palisade_config::Cluster;
use palisade_core::record::AlarmCode;

use crate::notes::{self, NoteChange, NoteContent, RequiredHosts};
use crate::time::{format_utc_ms, now_ms};
pub(crate) use incident_watcher::{IncidentWatcher, POLL_INTERVAL};
pub(crate) use job::jobs;
pub use job::request_test;

/// The most bytes of a server's answer that are kept.
const MAX_ANSWER_BYTES: usize = 240;
/// The longest mute.
const MUTE_MAX_MS: u64 = 24 * 3_600_000;

/// The incidents of the cluster, and then those that this host has had without a quorum.
///
/// # Errors
/// The agent does not answer.
pub fn read_all_notices() -> Result<Notices, String> {
    let status = crate::agent::status()?;
    let mut notices = read_notices(NOTICES_NOTE, &status)?;
    notices.all.extend(read_notices(&local_note_name(&status), &status)?.all);
    Ok(notices)
}

fn local_note_name(status: &Status) -> String {
    host_note_name(status.host_named(&status.host).map_or(0, |host| host.id))
}

fn read_notices(note: &str, status: &Status) -> Result<Notices, String> {
    // Most hosts have never been without a quorum for long.
    let may_exist = note == NOTICES_NOTE || status.notes.iter().any(|head| head.name == note);
    Ok(if may_exist { notes::read(note)?.unwrap_or_default() } else { Notices::default() })
}

/// Sends a message of a drill or a plan to the channels that want it. A second message with the same `key` is dropped.
pub(crate) fn post_message(
    cluster: &Cluster,
    event: NotifyEvent,
    key: &str,
    text: &str,
) -> Result<(), String> {
    if !cluster.notify_channels.iter().any(|channel| channel.events.contains(&event)) {
        return Ok(());
    }
    update_notices(NOTICES_NOTE, |notices| {
        incidents::add_message(notices, event, key, text, now_ms());
        Ok(None)
    })
}

/// The order `acknowledge`.
pub(crate) fn acknowledge(by: &str) -> Result<String, String> {
    let mut told = "acknowledged: the alarm ends on this host".to_owned();
    let (status, mut own) = (crate::agent::status().unwrap_or_default(), Vec::new());
    // The agent ends these alarms when it records the order.
    let ends_alarm =
        [AlarmCode::DataLost, AlarmCode::SplitBrain].into_iter().any(|code| status.alarm(code).is_some());
    let note = local_note_name(&status);
    if status.notes.iter().any(|head| head.name == note && head.state == NoteState::Waiting) {
        update_notices(&note, |notices| {
            own = incidents::acknowledge(notices, by);
            Ok(None)
        })?;
    }
    update_notices(NOTICES_NOTE, |notices| {
        let numbers = [incidents::acknowledge(notices, by), own.clone()].concat();
        if numbers.is_empty() {
            return if ends_alarm {
                Ok(None)
            } else {
                Err("no notification waits for an acknowledgement".to_owned())
            };
        }
        told = format!("acknowledged, and no longer repeated: incident {}", numbers.join(", "));
        Ok(None)
    })?;
    Ok(told)
}

/// The orders `notify-mute` and, without a length, `notify-unmute`.
pub(crate) fn mute(length_ms: u64, by: &str, reason: &str) -> Result<String, String> {
    if length_ms > MUTE_MAX_MS {
        return Err("notifications can be muted for at most 24 h".to_owned());
    }
    let (from_ms, by) = (now_ms(), crate::truncate_line(&format!("{by} ({reason})"), MAX_ANSWER_BYTES));
    update_notices(NOTICES_NOTE, |notices| {
        let earlier = notices.mute_at(from_ms).map(|mute| mute.from_ms);
        if length_ms == 0 && earlier.is_none() {
            return Err("notifications are not muted".to_owned());
        }
        notices.mute = Some(MutePeriod {
            from_ms: earlier.unwrap_or(from_ms),
            until_ms: from_ms + length_ms,
            operator_and_reason: by.clone(),
        });
        Ok(None)
    })?;
    Ok(match length_ms {
        0 => "notifications are sent again".to_owned(),
        _ => format!(
            "no notification is sent until {}, not even about an outage",
            format_utc_ms(from_ms + length_ms)
        ),
    })
}

/// The head of the note says that notifications are muted, until the coordinator writes it anew.
fn end_mute(status: &Status) -> Result<(), String> {
    let is_shown = status.notes.iter().any(|head| head.state == NoteState::Muted);
    if is_shown
        && status.coordinator.as_ref() == Some(&status.host)
        && notes::read::<Notices>(NOTICES_NOTE)?.is_some_and(|notices| notices.mute_at(now_ms()).is_none())
    {
        update_notices(NOTICES_NOTE, |_| {
            Ok(Some("the mute is over, and notifications are sent again".to_owned()))
        })?;
    }
    Ok(())
}

/// `apply` returns what the journals say about the change.
fn update_notices(
    note: &str,
    mut apply: impl FnMut(&mut Notices) -> Result<Option<String>, String>,
) -> Result<(), String> {
    notes::update(note, RequiredHosts::LocalOnly, |notices: Option<Notices>, _| {
        let mut notices = notices.unwrap_or_default();
        Ok(match apply(&mut notices)? {
            Some(text) => NoteChange::journaled(notices, text),
            None => NoteChange::unjournaled(notices),
        })
    })?;
    Ok(())
}

impl NoteContent for Notices {
    fn head(&self) -> NoteHead {
        let waiting: Vec<String> =
            self.all.iter().filter(|notice| notice.awaits_acknowledgement()).map(Notice::label).collect();
        let (state, summary) = match waiting.as_slice() {
            _ if let Some(MutePeriod { until_ms, operator_and_reason: by, .. }) = self.mute_at(now_ms()) => (
                NoteState::Muted,
                format!(
                    "notifications are muted until {} by {by}. To end this, run `palisade notify unmute`",
                    format_utc_ms(*until_ms)
                ),
            ),
            [] => (NoteState::Quiet, "no notification waits for an acknowledgement".to_owned()),
            numbers => (NoteState::Waiting, format!("not acknowledged yet: incident {}", numbers.join(", "))),
        };
        NoteHead { state, summary, ..NoteHead::default() }
    }
}

//! Notifications. `watch` turns the state of the cluster into problems, `lookout` and `incidents` make incidents of them, and `due` says when
//! which host sends. The job `notify-NAME` does so: `message` and `formats` word a message, and `send` and `curl` hand it over.

mod curl;
mod due;
mod formats;
mod incidents;
mod lookout;
mod message;
mod send;
#[cfg(test)]
mod tests;
mod watch;

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::JobFiles;
use palisade_client::notes::NoteHead;
use palisade_client::notices::{Mute, NOTICES, Notice, Notices, NotifyEvent};
use palisade_client::status::NoteState;
use palisade_core::config::{Channel, Cluster, SentBy};
use palisade_core::record::AlarmCode;

use crate::job::{Job, ON_DEMAND, RunsHere, Stopped, Succeeded};
use crate::notes::{self, Change, Content, Needs};
use crate::run::Run;
use crate::time::{now_ms, shown_ms};
use message::Message;
pub(crate) use watch::{EVERY, Watch};

/// The most bytes of a server's answer that are kept.
const ANSWER_MAX: usize = 240;
/// The longest mute.
const MUTE_MAX_MS: u64 = 24 * 3_600_000;

struct Notify {
    name: String,
    channel: Channel,
    cluster: String,
    host: String,
    host_id: u8,
    is_coordinator: bool,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let job = |channel: &Channel| Notify {
        name: channel.job(),
        channel: channel.clone(),
        cluster: cluster.name.clone(),
        host: status.host.clone(),
        host_id: status.host_named(&status.host).map_or(0, |host| host.id),
        is_coordinator: status.quorate && status.coordinator.as_ref() == Some(&status.host),
    };
    cluster.channels.iter().map(|channel| Box::new(job(channel)) as Box<dyn Job>).collect()
}

/// Has the next run of the channel's job send a test.
///
/// # Errors
/// /run is full.
pub fn ask_for_test(channel: &Channel) -> std::io::Result<()> {
    JobFiles(&test_of(channel)).ask()
}

/// No channel has a plus in its name.
fn test_of(channel: &Channel) -> String {
    format!("{}+test", channel.job())
}

/// Sends a message of a drill or a plan to the channels that want it. A second message with the same `key` is dropped.
pub(crate) fn post(cluster: &Cluster, event: NotifyEvent, key: &str, text: &str) -> Result<(), String> {
    if !cluster.channels.iter().any(|channel| channel.events.contains(&event)) {
        return Ok(());
    }
    change(|notices| {
        incidents::post(notices, event, key, text, now_ms());
        Ok(None)
    })
}

/// The order `acknowledge`.
pub(crate) fn acknowledge(by: &str) -> Result<String, String> {
    let mut told = "acknowledged: the alarm ends on this host".to_owned();
    // The agent ends these alarms when it records the order.
    let ends_alarm = crate::agent::status().is_ok_and(|status| {
        [AlarmCode::DataLost, AlarmCode::SplitBrain].into_iter().any(|code| status.alarm(code).is_some())
    });
    change(|notices| {
        let numbers: Vec<String> =
            incidents::acknowledge(notices, by).iter().map(ToString::to_string).collect();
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
    let (from_ms, by) = (now_ms(), crate::one_line(&format!("{by} ({reason})"), ANSWER_MAX));
    change(|notices| {
        let earlier = notices.mute_at(from_ms).map(|mute| mute.from_ms);
        if length_ms == 0 && earlier.is_none() {
            return Err("notifications are not muted".to_owned());
        }
        notices.mute =
            Some(Mute { from_ms: earlier.unwrap_or(from_ms), until_ms: from_ms + length_ms, by: by.clone() });
        Ok(None)
    })?;
    Ok(match length_ms {
        0 => "notifications are sent again".to_owned(),
        _ => format!(
            "no notification is sent until {}, not even about an outage",
            shown_ms(from_ms + length_ms)
        ),
    })
}

/// The head of the note says that notifications are muted, until the coordinator writes it anew.
fn end_mute(status: &Status) -> Result<(), String> {
    let is_shown = status.notes.iter().any(|head| head.state == NoteState::Muted);
    if is_shown
        && status.coordinator.as_ref() == Some(&status.host)
        && notes::read::<Notices>(NOTICES)?.is_some_and(|notices| notices.mute_at(now_ms()).is_none())
    {
        change(|_| Ok(Some("the mute is over, and notifications are sent again".to_owned())))?;
    }
    Ok(())
}

/// `apply` returns what the journals say about the change.
fn change(mut apply: impl FnMut(&mut Notices) -> Result<Option<String>, String>) -> Result<(), String> {
    notes::change(NOTICES, Needs::Nothing, |notices: Option<Notices>, _| {
        let mut notices = notices.unwrap_or_default();
        Ok(match apply(&mut notices)? {
            Some(text) => Change::told(notices, text),
            None => Change::silent(notices),
        })
    })?;
    Ok(())
}

impl Content for Notices {
    fn head(&self) -> NoteHead {
        let waiting: Vec<String> =
            self.all.iter().filter(|notice| notice.waits()).map(|notice| notice.number.to_string()).collect();
        let (state, summary) = match waiting.as_slice() {
            _ if let Some(Mute { until_ms, by, .. }) = self.mute_at(now_ms()) => (
                NoteState::Muted,
                format!(
                    "notifications are muted until {} by {by}. To end this, run `palisade notify unmute`",
                    shown_ms(*until_ms)
                ),
            ),
            [] => (NoteState::Quiet, "no notification waits for an acknowledgement".to_owned()),
            numbers => (NoteState::Waiting, format!("not acknowledged yet: incident {}", numbers.join(", "))),
        };
        NoteHead { state, summary, ..NoteHead::default() }
    }
}

impl Notify {
    fn is_ping(&self) -> bool {
        matches!(self.channel.by, SentBy::Ping(_))
    }

    /// Sends a message, and has every member record what came of it. A test has no `notice`.
    fn deliver(&self, message: &Message, notice: Option<&Notice>, run: &Run<'_>) -> Result<String, Stopped> {
        let result = send::send(&self.channel.by, message, run).map_err(Stopped::into_trouble);
        let short = |text: &str| crate::one_line(text, ANSWER_MAX);
        let sent = result.as_deref().map(short).map_err(|why| short(&why.text));
        let (what, host, channel) = (message.name(), &self.host, &self.channel.name);
        let text = match &sent {
            Ok(answer) => format!("{host} has sent {what} to channel {channel}: {answer}"),
            Err(why) => format!("{host} could not send {what} to channel {channel}: {why}"),
        };
        change(|notices| {
            if let Some(notice) = notice {
                due::note_delivery(notices, (notice, channel, self.host_id), &sent, now_ms());
            }
            Ok(Some(text.clone()))
        })?;
        match result {
            Ok(_) => Ok(text),
            Err(why) => Err(Stopped::failed(
                why.cause,
                format!("{text}. Correct the cause, then run `palisade notify test {channel}` on {host}"),
            )),
        }
    }
}

impl Job for Notify {
    fn name(&self) -> &str {
        &self.name
    }

    fn every(&self) -> Duration {
        let ping = self.channel.repeat.filter(|_| self.is_ping());
        ping.map_or(ON_DEMAND, |every| Duration::from_millis(every.0))
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(600)
    }

    /// The watch asks for a run on the host that has to send.
    fn runs_here(&self, _: &Status) -> RunsHere {
        match self.is_ping() && !self.is_coordinator && !JobFiles(&test_of(&self.channel)).is_asked() {
            true => RunsHere::No("the coordinator pings".to_owned()),
            false => RunsHere::Yes,
        }
    }

    fn begins(&self, is_due: bool) -> bool {
        is_due && self.is_ping()
    }

    fn pause(&self) -> Duration {
        let [soon, late] = due::AGAIN_MS;
        Duration::from_millis(if self.is_ping() { late } else { soon })
    }

    fn run(&self, run: &Run<'_>) -> Result<Succeeded, Stopped> {
        if JobFiles(&test_of(&self.channel)).take_asked() {
            return self
                .deliver(&Message::test(&self.cluster, &self.host, now_ms()), None, run)
                .map(Succeeded::from);
        }
        let (notices, mut result) =
            (notes::read::<Notices>(NOTICES)?.unwrap_or_default(), "nothing was due".to_owned());
        if let SentBy::Ping(webhook) = &self.channel.by {
            let items = notices
                .all
                .iter()
                .flat_map(|notice| &notice.items)
                .filter(|_| notices.mute_at(now_ms()).is_none());
            return Ok(
                match items
                    .into_iter()
                    .find(|item| !item.is_over && self.channel.events.contains(&item.event))
                {
                    Some(item) => format!("no ping was sent, because {}", item.what).into(),
                    None => send::ping(webhook, run)?.into(),
                },
            );
        }
        let mut failure = None;
        // The newest first. A message that the server rejects does not keep the others back.
        for notice in due::all(&notices, &self.channel, now_ms()).collect::<Vec<_>>().into_iter().rev() {
            let message = Message::of(notice, &self.channel, &self.cluster, &self.host, now_ms());
            match self.deliver(&message, Some(notice), run) {
                Ok(text) => result = text,
                Err(why) => failure = failure.or(Some(why)),
            }
        }
        failure.map_or(Ok(()), Err)?;
        Ok(result.into())
    }
}

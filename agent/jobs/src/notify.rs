//! Notifications. `watch` turns the state of the cluster into incidents, `incidents` has their rules, and the job `notify-NAME` sends each
//! channel the messages that are due. `message` words them, and `send` hands them over.

mod incidents;
mod message;
mod send;
mod watch;

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::JobFiles;
use palisade_client::notes::NoteHead;
use palisade_client::notices::{NOTICES, Notices, NotifyEvent};
use palisade_client::status::NoteState;
use palisade_core::config::{Channel, Cluster};

use crate::job::{Job, ON_DEMAND, RunsHere, Stopped, Succeeded};
use crate::notes::{self, Change, Content, Needs};
use crate::run::Run;
use crate::time::now_ms;
use message::Message;
pub(crate) use watch::Watch;

/// The most bytes of a server's answer that are kept.
const ANSWER_MAX: usize = 240;

struct Notify {
    name: String,
    channel: Channel,
    cluster: String,
    host: String,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let job = |channel: &Channel| Notify {
        name: channel.job(),
        channel: channel.clone(),
        cluster: cluster.name.clone(),
        host: status.host.clone(),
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
    let mut told = String::new();
    change(|notices| {
        let numbers: Vec<String> =
            incidents::acknowledge(notices, by).iter().map(ToString::to_string).collect();
        if numbers.is_empty() {
            return Err("no notification waits for an acknowledgement".to_owned());
        }
        told = format!("acknowledged, and no longer repeated: incident {}", numbers.join(", "));
        Ok(None)
    })?;
    Ok(told)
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
            [] => (NoteState::Quiet, "no notification waits for an acknowledgement".to_owned()),
            numbers => (NoteState::Waiting, format!("not acknowledged yet: incident {}", numbers.join(", "))),
        };
        NoteHead { state, summary, ..NoteHead::default() }
    }
}

impl Notify {
    /// Sends a message, and has every member record what came of it. `revision`: of the notice that it tells.
    fn deliver(&self, message: &Message, revision: Option<u32>, run: &Run<'_>) -> Result<String, Stopped> {
        let result = send::send(&self.channel.by, message, run).map_err(Stopped::into_trouble);
        let short = |text: &str| crate::one_line(text, ANSWER_MAX);
        let sent = result.as_deref().map(short).map_err(|why| short(&why.text));
        let (what, host, channel) = (message.name(), &self.host, &self.channel.name);
        let text = match &sent {
            Ok(answer) => format!("{host} has sent {what} to channel {channel}: {answer}"),
            Err(why) => format!("{host} could not send {what} to channel {channel}: {why}"),
        };
        change(|notices| {
            if let Some(revision) = revision {
                incidents::note_delivery(notices, (message.incident, revision), channel, &sent, now_ms());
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
        ON_DEMAND
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(600)
    }

    /// The watch asks for a run on the host that has to send.
    fn runs_here(&self, _: &Status) -> RunsHere {
        RunsHere::Yes
    }

    fn begins(&self, _: bool) -> bool {
        false
    }

    fn run(&self, run: &Run<'_>) -> Result<Succeeded, Stopped> {
        if JobFiles(&test_of(&self.channel)).take_asked() {
            return self
                .deliver(&Message::test(&self.cluster, &self.host, now_ms()), None, run)
                .map(Succeeded::from);
        }
        let (notices, mut result) =
            (notes::read::<Notices>(NOTICES)?.unwrap_or_default(), "nothing was due".to_owned());
        for notice in notices.all.iter().filter(|notice| incidents::is_due(notice, &self.channel, now_ms())) {
            let message = Message::of(notice, &self.channel, &self.cluster, &self.host, now_ms());
            result = self.deliver(&message, Some(notice.revision), run)?;
        }
        Ok(result.into())
    }
}

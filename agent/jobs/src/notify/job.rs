//! The job `notify-NAME`: sends what is due to one channel, a test, or a ping.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::JobFiles;
use palisade_client::notices::{NOTICES_NOTE, Notice, Notices};
use palisade_core::config::{Cluster, NotifyChannel, NotifyTransport, Webhook};

use super::due::{self, Fault};
use super::message::{Message, Sender};
use super::send::{self, Accepted, Refusal};
use super::{ANSWER_MAX, change};
use crate::job::{Job, ON_DEMAND, RunsHere, Stopped, Succeeded};
use crate::notes;
use crate::run::Run;
use crate::time::now_ms;

/// So many failures in a row raise no alarm, if the service has asked for a pause.
const PAUSES_MAX: u32 = 3;
/// The end of the name of a request for a test. No channel has a plus in its name.
const TEST: &str = "+test";

struct Notify {
    name: String,
    channel: NotifyChannel,
    sender: Sender,
    host_id: u8,
    /// The note in which this host keeps incidents now.
    note: String,
    is_coordinator: bool,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let job = |channel: &NotifyChannel| Notify {
        name: channel.job_name(),
        channel: channel.clone(),
        sender: Sender {
            cluster: cluster.name.clone(),
            host: status.host.clone(),
            link: cluster.web_url.clone(),
        },
        host_id: status.host_named(&status.host).map_or(0, |host| host.id),
        note: if status.quorate { NOTICES_NOTE.to_owned() } else { super::own_note(status) },
        is_coordinator: status.quorate && status.coordinator.as_ref() == Some(&status.host),
    };
    cluster.notify_channels.iter().map(|channel| Box::new(job(channel)) as Box<dyn Job>).collect()
}

/// Has the next run of the channel's job send a test.
///
/// # Errors
/// /run is full.
pub fn ask_for_test(channel: &NotifyChannel) -> std::io::Result<()> {
    JobFiles(&(channel.job_name() + TEST)).request_run()
}

impl Notify {
    fn is_ping(&self) -> bool {
        matches!(self.channel.transport, NotifyTransport::HealthPing(_))
    }

    fn read(&self) -> Result<Notices, String> {
        let read = |note| notes::read::<Notices>(note).map(Option::unwrap_or_default);
        Ok(Notices { mute: read(NOTICES_NOTE)?.mute, ..read(&self.note)? })
    }

    /// Sends a message, and has every member record what came of it. A test has no `notice`.
    fn deliver(
        &self,
        message: &Message,
        notice: Option<&Notice>,
        run: &Run<'_>,
    ) -> Result<Succeeded, Refusal> {
        let result = send::send(&self.channel.transport, message, run);
        let (what, host, channel) = (message.name(), &self.sender.host, &self.channel.name);
        let (did, answer, fault) = match &result {
            Ok(Accepted::Wholly(answer) | Accepted::InPart(answer)) => ("has sent", answer, None),
            Err(Refusal { why, fault }) => ("could not send", &why.text, Some(*fault)),
        };
        let answer = crate::truncate_line(answer, ANSWER_MAX);
        let text = format!("{host} {did} {what} to channel {channel}: {answer}");
        change(&self.note, |notices| {
            if let Some(notice) = notice {
                due::note_delivery(
                    notices,
                    (notice, &self.channel, self.host_id),
                    (&answer, fault),
                    now_ms(),
                );
            }
            Ok(Some(text.clone()))
        })?;
        let alarm = format!("{text}. Correct the cause, then run `palisade notify test {channel}` on {host}");
        match result {
            Ok(Accepted::Wholly(_)) => Ok(text.into()),
            Ok(Accepted::InPart(_)) if notice.is_some() => {
                Ok(Succeeded { warning: Some(alarm.into()), ..text.into() })
            }
            Ok(Accepted::InPart(_)) => Err(alarm.into()),
            Err(Refusal { why, fault }) => Err(Refusal { why: why.reworded(|_| alarm), fault }),
        }
    }

    fn ping(&self, webhook: &Webhook, run: &Run<'_>) -> Result<String, Stopped> {
        let notices = self.read()?;
        let mut items = notices
            .all
            .iter()
            .flat_map(|notice| &notice.problems)
            .filter(|_| notices.mute_at(now_ms()).is_none());
        match items.find(|item| !item.is_over && self.channel.events.contains(&item.event)) {
            Some(item) => Ok(format!("no ping was sent, because {}", item.description)),
            None => send::ping(webhook, run),
        }
    }

    fn send_due(&self, run: &Run<'_>) -> Result<Succeeded, Stopped> {
        let (notices, mut result) = (self.read()?, Ok("nothing was due".to_owned().into()));
        // The newest first. A message that the server rejects does not keep the others back.
        for notice in due::all(&notices, &self.channel, now_ms()).collect::<Vec<_>>().into_iter().rev() {
            let message = Message::of(notice, &self.channel, &self.sender, now_ms());
            let failures =
                notice.deliveries.get(&self.channel.name).map_or(0, |sent| sent.consecutive_failures);
            match self.deliver(&message, Some(notice), run) {
                Err(Refusal { why, fault: Fault::Service(1..) }) if failures < PAUSES_MAX => {
                    let text = format!("the service of channel {} has asked for a pause", self.channel.name);
                    eprintln!("{why}");
                    return result.map(|_| text.into());
                }
                Err(Refusal { why, fault: Fault::Service(1..) }) => return result.and(Err(why.into())),
                sent => result = result.and(sent.map_err(|refusal| refusal.why.into())),
            }
        }
        result
    }
}

impl Job for Notify {
    fn name(&self) -> &str {
        &self.name
    }

    fn every(&self) -> Duration {
        let ping = self.channel.repeat_interval.filter(|_| self.is_ping());
        ping.map_or(ON_DEMAND, |every| Duration::from_millis(every.0))
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(600)
    }

    /// The watch asks for a run on the host that has to send.
    fn runs_here(&self, _: &Status) -> RunsHere {
        match self.is_ping()
            && !self.is_coordinator
            && !JobFiles(&(self.channel.job_name() + TEST)).is_run_requested()
        {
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
        if JobFiles(&(self.channel.job_name() + TEST)).take_run_request() {
            let test = Message::test(&self.sender, now_ms());
            return self.deliver(&test, None, run).map_err(|refusal| refusal.why.into());
        }
        match &self.channel.transport {
            NotifyTransport::HealthPing(webhook) => self.ping(webhook, run).map(Succeeded::from),
            NotifyTransport::Mail(_) | NotifyTransport::Webhook(_) | NotifyTransport::Command(_) => {
                self.send_due(run)
            }
        }
    }
}

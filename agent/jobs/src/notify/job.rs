//! The job `notify-NAME`: sends what is due to one channel, a test, or a ping.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::JobFiles;
use palisade_client::notices::{NOTICES_NOTE, Notice, Notices};
use palisade_config::{Cluster, NotifyChannel, NotifyTransport, Webhook};

use super::delivery_schedule::{self, DeliveryFault};
use super::message::{NotificationMessage, NotificationOrigin};
use super::send::{self, DeliveryAccepted, DeliveryError};
use super::{MAX_ANSWER_BYTES, update_notices};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::notes;
use crate::run::JobRun;
use crate::time::now_ms;

/// So many failures in a row raise no alarm, if the service has asked for a pause.
const PAUSES_MAX: u32 = 3;
/// The end of the name of a request for a test. No channel has a plus in its name.
const TEST: &str = "+test";

struct Notify {
    name: String,
    channel: NotifyChannel,
    sender: NotificationOrigin,
    host_id: u8,
    /// The note in which this host keeps incidents now.
    note: String,
    is_coordinator: bool,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let job = |channel: &NotifyChannel| Notify {
        name: channel.job_name(),
        channel: channel.clone(),
        sender: NotificationOrigin {
            cluster: cluster.name.clone(),
            host: status.host.clone(),
            page_url: cluster.web_url.clone(),
        },
        host_id: status.host_named(&status.host).map_or(0, |host| host.id),
        note: if status.quorate { NOTICES_NOTE.to_owned() } else { super::local_note_name(status) },
        is_coordinator: status.quorate && status.coordinator.as_ref() == Some(&status.host),
    };
    cluster.notify_channels.iter().map(|channel| Box::new(job(channel)) as Box<dyn Job>).collect()
}

/// Has the next run of the channel's job send a test.
///
/// # Errors
/// /run is full.
pub fn request_test(channel: &NotifyChannel) -> std::io::Result<()> {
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
        message: &NotificationMessage,
        notice: Option<&Notice>,
        run: &JobRun<'_>,
    ) -> Result<JobOutput, DeliveryError> {
        let result = send::send(&self.channel.transport, message, run);
        let (what, host, channel) = (message.label(), &self.sender.host, &self.channel.name);
        let (did, answer, fault) = match &result {
            Ok(DeliveryAccepted::AllRecipients(answer) | DeliveryAccepted::SomeRecipients(answer)) => {
                ("has sent", answer, None)
            }
            Err(DeliveryError { failure: why, fault }) => ("could not send", &why.message, Some(*fault)),
        };
        let answer = crate::truncate_line(answer, MAX_ANSWER_BYTES);
        let text = format!("{host} {did} {what} to channel {channel}: {answer}");
        update_notices(&self.note, |notices| {
            if let Some(notice) = notice {
                delivery_schedule::record_delivery(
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
            Ok(DeliveryAccepted::AllRecipients(_)) => Ok(text.into()),
            Ok(DeliveryAccepted::SomeRecipients(_)) if notice.is_some() => {
                Ok(JobOutput { warning: Some(alarm.into()), ..text.into() })
            }
            Ok(DeliveryAccepted::SomeRecipients(_)) => Err(alarm.into()),
            Err(DeliveryError { failure: why, fault }) => {
                Err(DeliveryError { failure: why.map_message(|_| alarm), fault })
            }
        }
    }

    fn ping(&self, webhook: &Webhook, run: &JobRun<'_>) -> Result<String, JobError> {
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

    fn send_due(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let (notices, mut result) = (self.read()?, Ok("nothing was due".to_owned().into()));
        // The newest first. A message that the server rejects does not keep the others back.
        for notice in delivery_schedule::due_notices(&notices, &self.channel, now_ms())
            .collect::<Vec<_>>()
            .into_iter()
            .rev()
        {
            let message = NotificationMessage::from_notice(notice, &self.channel, &self.sender, now_ms());
            let failures =
                notice.deliveries.get(&self.channel.name).map_or(0, |sent| sent.consecutive_failures);
            match self.deliver(&message, Some(notice), run) {
                Err(DeliveryError { failure: why, fault: DeliveryFault::ServiceError(1..) })
                    if failures < PAUSES_MAX =>
                {
                    let text = format!("the service of channel {} has asked for a pause", self.channel.name);
                    eprintln!("{why}");
                    return result.map(|_| text.into());
                }
                Err(DeliveryError { failure: why, fault: DeliveryFault::ServiceError(1..) }) => {
                    return result.and(Err(why.into()));
                }
                sent => result = result.and(sent.map_err(|refusal| refusal.failure.into())),
            }
        }
        result
    }
}

impl Job for Notify {
    fn name(&self) -> &str {
        &self.name
    }

    fn interval(&self) -> Duration {
        let ping = self.channel.repeat_interval.filter(|_| self.is_ping());
        ping.map_or(ON_DEMAND_INTERVAL, |every| Duration::from_millis(every.0))
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(600)
    }

    /// The watch asks for a run on the host that has to send.
    fn assignment(&self, _: &Status) -> JobAssignment {
        match self.is_ping()
            && !self.is_coordinator
            && !JobFiles(&(self.channel.job_name() + TEST)).is_run_requested()
        {
            true => JobAssignment::NotAssigned("the coordinator pings".to_owned()),
            false => JobAssignment::Assigned,
        }
    }

    fn should_start(&self, is_due: bool) -> bool {
        is_due && self.is_ping()
    }

    fn retry_delay(&self) -> Duration {
        let [soon, late] = delivery_schedule::RETRY_DELAYS_MS;
        Duration::from_millis(if self.is_ping() { late } else { soon })
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        if JobFiles(&(self.channel.job_name() + TEST)).take_run_request() {
            let test = NotificationMessage::test_message(&self.sender, now_ms());
            return self.deliver(&test, None, run).map_err(|refusal| refusal.failure.into());
        }
        match &self.channel.transport {
            NotifyTransport::HealthPing(webhook) => self.ping(webhook, run).map(JobOutput::from),
            NotifyTransport::Mail(_) | NotifyTransport::Webhook(_) | NotifyTransport::Command(_) => {
                self.send_due(run)
            }
        }
    }
}

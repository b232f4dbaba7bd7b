//! The job `notify-NAME`, which sends to one channel.
//!
//! A run sends a test message if one was requested, and otherwise all notices that are due. The incident
//! watcher requests these runs. A *health ping* channel works the other way round: it is pinged regularly
//! while nothing is wrong, and an outside service raises the alarm when the pings stop.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::JobFiles;
use palisade_client::notices::{NOTICES_NOTE, Notice, Notices};
use palisade_config::{Cluster, NotifyChannel, NotifyTransport, Webhook};

use super::delivery_schedule::{
    self, DeliveryAttempt, DeliveryFault, FAST_RETRY_DELAY_MS, SLOW_RETRY_DELAY_MS,
};
use super::message::{NotificationMessage, NotificationOrigin};
use super::send::{self, DeliveryAccepted, DeliveryError};
use super::{MAX_RESPONSE_BYTES, update_notices};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::notes;
use crate::run::JobRun;
use crate::time::now_ms;

/// If the service asks for a pause, this many consecutive failures are tolerated before the job raises an
/// alarm.
const MAX_TOLERATED_PAUSES: u32 = 3;
/// Appended to the job's name to request a test. The result cannot be the name of another job, because a
/// channel's name cannot contain `+`.
const TEST_REQUEST_SUFFIX: &str = "+test";

struct NotifyJob {
    name: String,
    channel: NotifyChannel,
    origin: NotificationOrigin,
    host_id: u8,
    /// The name of the note (a replicated document) in which this host currently records incidents.
    note: String,
    is_coordinator: bool,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let job = |channel: &NotifyChannel| NotifyJob {
        name: channel.job_name(),
        channel: channel.clone(),
        origin: NotificationOrigin {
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

/// Makes the next run of the channel's job send a test message.
///
/// # Errors
/// Fails if the request cannot be written to /run.
pub fn request_test(channel: &NotifyChannel) -> std::io::Result<()> {
    JobFiles(&test_request_name(channel)).request_run()
}

fn test_request_name(channel: &NotifyChannel) -> String {
    channel.job_name() + TEST_REQUEST_SUFFIX
}

impl NotifyJob {
    fn is_ping(&self) -> bool {
        matches!(self.channel.transport, NotifyTransport::HealthPing(_))
    }

    /// Reads this host's current note, and takes the mute period from the cluster's note.
    fn read_notices(&self) -> Result<Notices, String> {
        let read = |note| notes::read::<Notices>(note).map(Option::unwrap_or_default);
        Ok(Notices { mute: read(NOTICES_NOTE)?.mute, ..read(&self.note)? })
    }

    /// Sends a message, and records the result in the note and the journals. A test message has no `notice`.
    fn deliver(
        &self,
        message: &NotificationMessage,
        notice: Option<&Notice>,
        run: &JobRun<'_>,
    ) -> Result<JobOutput, DeliveryError> {
        let result = send::send(&self.channel.transport, message, run);

        let label = message.label();
        let host = &self.origin.host;
        let channel = &self.channel.name;
        let (verb, response, fault) = match &result {
            Ok(DeliveryAccepted::AllRecipients(response) | DeliveryAccepted::SomeRecipients(response)) => {
                ("has sent", response, None)
            }
            Err(DeliveryError { failure, fault }) => ("could not send", &failure.message, Some(*fault)),
        };
        let response = crate::truncate_line(response, MAX_RESPONSE_BYTES);
        let text = format!("{host} {verb} {label} to channel {channel}: {response}");
        update_notices(&self.note, |notices| {
            if let Some(notice) = notice {
                let attempt = DeliveryAttempt {
                    notice,
                    channel: &self.channel,
                    host_id: self.host_id,
                    response: &response,
                    fault,
                };
                delivery_schedule::record_delivery(notices, &attempt, now_ms());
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
            Err(DeliveryError { failure, fault }) => {
                Err(DeliveryError { failure: failure.map_message(|_| alarm), fault })
            }
        }
    }

    /// Sends a health ping, unless there is an open problem that the channel subscribes to. During a mute,
    /// the ping is always sent, so that the outside service stays quiet too.
    fn ping(&self, webhook: &Webhook, run: &JobRun<'_>) -> Result<String, JobError> {
        let notices = self.read_notices()?;
        let open_problem = notices
            .all
            .iter()
            .flat_map(|notice| &notice.problems)
            .find(|problem| !problem.is_over && self.channel.events.contains(&problem.event));
        if let Some(problem) = open_problem
            && notices.mute_at(now_ms()).is_none()
        {
            return Ok(format!("no ping was sent, because {}", problem.description));
        }
        send::ping(webhook, run)
    }

    /// Sends the notices that are due, newest first, and returns the first error. A rejected message does not
    /// hold back the others, unless the service asks for a pause.
    fn send_due(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let notices = self.read_notices()?;
        let due_notices: Vec<_> = delivery_schedule::due_notices(&notices, &self.channel, now_ms()).collect();
        let mut result = Ok("nothing was due".to_owned().into());
        for notice in due_notices.into_iter().rev() {
            let message = NotificationMessage::from_notice(notice, &self.channel, &self.origin, now_ms());
            match self.deliver(&message, Some(notice), run) {
                Err(DeliveryError {
                    failure,
                    fault: DeliveryFault::ServiceError { retry_after_ms: 1.. },
                }) => {
                    let delivery = notice.deliveries.get(&self.channel.name);
                    if delivery.is_some_and(|delivery| delivery.consecutive_failures >= MAX_TOLERATED_PAUSES)
                    {
                        return result.and(Err(failure.into()));
                    }
                    eprintln!("{failure}");
                    let text = format!("the service of channel {} has asked for a pause", self.channel.name);
                    return result.map(|_| text.into());
                }
                outcome => result = result.and(outcome.map_err(|error| error.failure.into())),
            }
        }
        result
    }
}

impl Job for NotifyJob {
    fn name(&self) -> &str {
        &self.name
    }

    fn interval(&self) -> Duration {
        match self.channel.repeat_interval {
            Some(interval) if self.is_ping() => Duration::from_millis(interval.0),
            Some(_) | None => ON_DEMAND_INTERVAL,
        }
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(600)
    }

    /// Assigns regular health pings to the coordinator. All other runs are allowed on any host, because they
    /// are only requested on the host that has to send.
    fn assignment(&self, _: &Status) -> JobAssignment {
        if self.is_ping()
            && !self.is_coordinator
            && !JobFiles(&test_request_name(&self.channel)).is_run_requested()
        {
            JobAssignment::NotAssigned("the coordinator pings".to_owned())
        } else {
            JobAssignment::Assigned
        }
    }

    fn should_start(&self, is_due: bool) -> bool {
        is_due && self.is_ping()
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_millis(if self.is_ping() { SLOW_RETRY_DELAY_MS } else { FAST_RETRY_DELAY_MS })
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        if JobFiles(&test_request_name(&self.channel)).take_run_request() {
            let test = NotificationMessage::test_message(&self.origin, now_ms());
            return self.deliver(&test, None, run).map_err(|error| error.failure.into());
        }
        match &self.channel.transport {
            NotifyTransport::HealthPing(webhook) => self.ping(webhook, run).map(JobOutput::from),
            NotifyTransport::Mail(_) | NotifyTransport::Webhook(_) | NotifyTransport::Command(_) => {
                self.send_due(run)
            }
        }
    }
}

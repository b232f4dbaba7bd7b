//! Hands a message to `sendmail`, `curl` or the administrator's own program, and returns what they have answered.

use std::process::Command;
use std::time::Duration;

use palisade_config::{Mail, NotifyTransport, Webhook};

use super::curl::CurlRequest;
use super::delivery_schedule::DeliveryFault;
use super::message::NotificationMessage;
use super::webhook_formats;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::program;
use crate::run::JobRun;

/// A program that needs longer has failed.
const LIMIT: Duration = Duration::from_secs(45);

/// The answer of a server that has taken a message.
pub(super) enum DeliveryAccepted {
    AllRecipients(String),
    /// It has rejected some of the recipients.
    SomeRecipients(String),
}

/// Why a message was not taken.
pub(super) struct DeliveryError {
    pub(super) failure: JobFailure,
    pub(super) fault: DeliveryFault,
}

impl<T: Into<JobError>> From<T> for DeliveryError {
    fn from(why: T) -> Self {
        Self { failure: why.into().into_failure(), fault: DeliveryFault::PossiblyLocal }
    }
}

pub(super) fn send(
    by: &NotifyTransport,
    message: &NotificationMessage,
    run: &JobRun<'_>,
) -> Result<DeliveryAccepted, DeliveryError> {
    Ok(DeliveryAccepted::AllRecipients(match by {
        NotifyTransport::Mail(mail) => {
            let text = message.to_mail(&mail.to, mail.from.as_deref());
            match &mail.relay {
                Some(relay) => return Ok(CurlRequest::send_mail(mail, relay, &text, run)?),
                None => sendmail(mail, &text, run)?,
            }
        }
        NotifyTransport::Webhook(webhook) => {
            let (mut curl, url) = CurlRequest::for_webhook(webhook)?;
            let key = webhook.routing_key.as_ref().map(|key| curl.read_secret(key)).transpose()?;
            let posts = webhook_formats::build_posts(webhook, &url, key.as_deref(), message)?;
            posts
                .iter()
                .try_fold(String::new(), |_, post| curl.clone().send_http(webhook, Some(post), run))?
        }
        NotifyTransport::HealthPing(webhook) => ping(webhook, run)?,
        NotifyTransport::Command(words) => {
            let mut command = program::command_from_argv(words);
            command.env("PALISADE_ID", &message.id).env("PALISADE_STATE", message.state.name());
            command.env("PALISADE_SUBJECT", &message.subject).env("PALISADE_TEXT", &message.text);
            told("the program has succeeded", &mut command, &webhook_formats::generic_json(message)?, run)?
        }
    }))
}

pub(super) fn ping(webhook: &Webhook, run: &JobRun<'_>) -> Result<String, JobError> {
    CurlRequest::for_webhook(webhook)?
        .0
        .send_http(webhook, None, run)
        .map_err(|refusal| refusal.failure.into())
}

fn sendmail(Mail { to, from, .. }: &Mail, text: &str, run: &JobRun<'_>) -> Result<String, JobError> {
    let missing = "`sendmail` is missing. Install a mail program, such as the package msmtp-mta or postfix, or name a relay in `smtp`";
    let mut command = Command::new(program::find("sendmail").ok_or(missing.to_owned())?);
    // Without -odi, Exim delivers in a process of its own, which ends with this job. Other programs ignore the option.
    command.args(["-i", "-odi"]).args(from.iter().flat_map(|from| ["-f", from])).arg("--").args(to);
    told("sendmail has accepted the mail", &mut command, text, run)
}

fn told(success: &str, command: &mut Command, input: &str, run: &JobRun<'_>) -> Result<String, JobError> {
    let (ended, lines) = run.run_within(LIMIT, command, input.as_bytes())?;
    ended.check_success()?;
    let words = [lines, ended.stderr_lines].concat().join(" ");
    Ok(if words.is_empty() { success.to_owned() } else { format!("{success}: {words}") })
}

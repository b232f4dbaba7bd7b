//! Passes a message to `sendmail`, `curl` or the administrator's own program, and returns the response.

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

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(45);

/// The response of a server that has accepted a message.
pub(super) enum DeliveryAccepted {
    AllRecipients(String),
    /// The server has rejected at least one recipient.
    SomeRecipients(String),
}

pub(super) struct DeliveryError {
    pub(super) failure: JobFailure,
    pub(super) fault: DeliveryFault,
}

impl<T: Into<JobError>> From<T> for DeliveryError {
    fn from(error: T) -> Self {
        Self { failure: error.into().into_failure(), fault: DeliveryFault::PossiblyLocal }
    }
}

pub(super) fn send(
    transport: &NotifyTransport,
    message: &NotificationMessage,
    run: &JobRun<'_>,
) -> Result<DeliveryAccepted, DeliveryError> {
    let response = match transport {
        NotifyTransport::Mail(mail) => {
            let text = message.to_mail(&mail.to, mail.from.as_deref());
            if let Some(relay) = &mail.relay {
                return Ok(CurlRequest::send_mail(mail, relay, &text, run)?);
            }
            sendmail(mail, &text, run)?
        }
        NotifyTransport::Webhook(webhook) => post_to_webhook(webhook, message, run)?,
        NotifyTransport::HealthPing(webhook) => ping(webhook, run)?,
        NotifyTransport::Command(argv) => {
            let mut command = program::command_from_argv(argv);
            command.env("PALISADE_ID", &message.id).env("PALISADE_STATE", message.state.name());
            command.env("PALISADE_SUBJECT", &message.subject).env("PALISADE_TEXT", &message.text);
            run_with_message(
                "the program has succeeded",
                &mut command,
                &webhook_formats::generic_json(message)?,
                run,
            )?
        }
    };
    Ok(DeliveryAccepted::AllRecipients(response))
}

/// Sends the requests for a message in order, and returns the response to the last one.
fn post_to_webhook(
    webhook: &Webhook,
    message: &NotificationMessage,
    run: &JobRun<'_>,
) -> Result<String, DeliveryError> {
    let (mut curl, url) = CurlRequest::for_webhook(webhook)?;
    let routing_key = webhook.routing_key.as_ref().map(|secret| curl.read_secret(secret)).transpose()?;
    let mut response = String::new();
    for post in webhook_formats::build_posts(webhook, &url, routing_key.as_deref(), message)? {
        response = curl.clone().send_http(webhook, Some(&post), run)?;
    }
    Ok(response)
}

pub(super) fn ping(webhook: &Webhook, run: &JobRun<'_>) -> Result<String, JobError> {
    let (curl, _) = CurlRequest::for_webhook(webhook)?;
    curl.send_http(webhook, None, run).map_err(|error| error.failure.into())
}

fn sendmail(Mail { to, from, .. }: &Mail, text: &str, run: &JobRun<'_>) -> Result<String, JobError> {
    let missing_message = "`sendmail` is missing. Install a mail program, such as the package msmtp-mta or postfix, or name a relay in `smtp`";
    let mut command = Command::new(program::find("sendmail").ok_or(missing_message.to_owned())?);
    // Without `-odi`, Exim delivers in a background process, which is killed when this job ends. Other mail
    // programs ignore the option.
    command.args(["-i", "-odi"]);
    if let Some(from) = from {
        command.args(["-f", from]);
    }
    command.arg("--").args(to);
    run_with_message("sendmail has accepted the mail", &mut command, text, run)
}

/// Runs a program that reads the message from its standard input. Returns `success`, followed by any output.
fn run_with_message(
    success: &str,
    command: &mut Command,
    input: &str,
    run: &JobRun<'_>,
) -> Result<String, JobError> {
    let (exit, lines) = run.run_within(PROGRAM_TIMEOUT, command, input.as_bytes())?;
    exit.check_success()?;
    let output = [lines, exit.stderr_lines].concat().join(" ");
    Ok(if output.is_empty() { success.to_owned() } else { format!("{success}: {output}") })
}

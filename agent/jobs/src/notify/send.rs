//! Hands a message to `sendmail`, `curl` or the administrator's own program, and returns what they have answered.

use std::process::Command;
use std::time::Duration;

use palisade_core::config::{Mail, NotifyTransport, Webhook};

use super::curl::Curl;
use super::due::Fault;
use super::formats;
use super::message::Message;
use crate::job::Stopped;
use crate::program;
use crate::run::Run;
use crate::trouble::Trouble;

/// A program that needs longer has failed.
const LIMIT: Duration = Duration::from_secs(45);

/// The answer of a server that has taken a message.
pub(super) enum Accepted {
    Wholly(String),
    /// It has rejected some of the recipients.
    InPart(String),
}

/// Why a message was not taken.
pub(super) struct Refusal {
    pub(super) why: Trouble,
    pub(super) fault: Fault,
}

impl<T: Into<Stopped>> From<T> for Refusal {
    fn from(why: T) -> Self {
        Self { why: why.into().into_trouble(), fault: Fault::Unknown }
    }
}

pub(super) fn send(by: &NotifyTransport, message: &Message, run: &Run<'_>) -> Result<Accepted, Refusal> {
    Ok(Accepted::Wholly(match by {
        NotifyTransport::Mail(mail) => {
            let text = message.mail(&mail.to, mail.from.as_deref());
            match &mail.relay {
                Some(relay) => return Ok(Curl::mail(mail, relay, &text, run)?),
                None => sendmail(mail, &text, run)?,
            }
        }
        NotifyTransport::Webhook(webhook) => {
            let (mut curl, url) = Curl::of(webhook)?;
            let key = webhook.routing_key.as_ref().map(|key| curl.secret(key)).transpose()?;
            let posts = formats::posts(webhook, &url, key.as_deref(), message)?;
            posts.iter().try_fold(String::new(), |_, post| curl.clone().request(webhook, Some(post), run))?
        }
        NotifyTransport::HealthPing(webhook) => ping(webhook, run)?,
        NotifyTransport::Command(words) => {
            let mut command = program::command_from_argv(words);
            command.env("PALISADE_ID", &message.id).env("PALISADE_STATE", message.state.name());
            command.env("PALISADE_SUBJECT", &message.subject).env("PALISADE_TEXT", &message.text);
            told("the program has succeeded", &mut command, &formats::own_json(message)?, run)?
        }
    }))
}

pub(super) fn ping(webhook: &Webhook, run: &Run<'_>) -> Result<String, Stopped> {
    Curl::of(webhook)?.0.request(webhook, None, run).map_err(|refusal| refusal.why.into())
}

fn sendmail(Mail { to, from, .. }: &Mail, text: &str, run: &Run<'_>) -> Result<String, Stopped> {
    let missing = "`sendmail` is missing. Install a mail program, such as the package msmtp-mta or postfix, or name a relay in `smtp`";
    let mut command = Command::new(program::find("sendmail").ok_or(missing.to_owned())?);
    // Without -odi, Exim delivers in a process of its own, which ends with this job. Other programs ignore the option.
    command.args(["-i", "-odi"]).args(from.iter().flat_map(|from| ["-f", from])).arg("--").args(to);
    told("sendmail has accepted the mail", &mut command, text, run)
}

fn told(success: &str, command: &mut Command, input: &str, run: &Run<'_>) -> Result<String, Stopped> {
    let (ended, lines) = run.within(LIMIT, command, input.as_bytes())?;
    ended.succeeded()?;
    let words = [lines, ended.errors].concat().join(" ");
    Ok(if words.is_empty() { success.to_owned() } else { format!("{success}: {words}") })
}

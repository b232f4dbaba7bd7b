//! Hands a message to `sendmail`, `curl` or the administrator's own program, and returns what they have answered.

use std::process::Command;
use std::time::Duration;

use palisade_client::format::NOTIFICATION;
use palisade_client::jobs::Cause;
use palisade_core::config::SentBy;

use super::message::Message;
use crate::job::Stopped;
use crate::program;
use crate::run::Run;
use crate::secrets::SecretFiles;

/// A server that needs longer counts as unreachable.
const LIMIT: Duration = Duration::from_secs(45);
/// The exit statuses of `curl` for an unknown proxy or host, a failed connection and a timeout.
const CURL_UNREACHABLE: [i32; 4] = [5, 6, 7, 28];

pub(super) fn send(by: &SentBy, message: &Message, run: &Run<'_>) -> Result<String, Stopped> {
    let json = serde_json::to_string(&NOTIFICATION.numbered(message)).map_err(|error| error.to_string())?;
    match by {
        SentBy::Mail { to, from } => {
            let missing = || {
                "`sendmail` is missing. Install a mail program, such as the package msmtp-mta or postfix"
                    .to_owned()
            };
            let mut command = Command::new(program::find("sendmail").ok_or_else(missing)?);
            command.arg("-i").args(from.iter().flat_map(|from| ["-f", from])).arg("--").args(to);
            told("sendmail has accepted the mail", &mut command, &message.mail(to, from.as_deref()), run)
        }
        SentBy::Webhook(url) => post(url, &json, run),
        SentBy::SecretWebhook(secret) => post(&SecretFiles::PRESENT.webhook(secret)?, &json, run),
        SentBy::Command(words) => {
            let mut command = program::of_words(words);
            command.env("PALISADE_ID", &message.id).env("PALISADE_STATE", message.state.name());
            command.env("PALISADE_SUBJECT", &message.subject).env("PALISADE_TEXT", &message.text);
            told("the program has succeeded", &mut command, &json, run)
        }
    }
}

fn told(success: &str, command: &mut Command, input: &str, run: &Run<'_>) -> Result<String, Stopped> {
    let (ended, lines) = run.within(LIMIT, command, input.as_bytes())?;
    ended.succeeded()?;
    Ok(with_words(success, &[lines, ended.errors].concat()))
}

/// The URL may contain a secret, so `curl` gets it on its standard input (SAFE-6).
fn post(url: &str, json: &str, run: &Run<'_>) -> Result<String, Stopped> {
    let quoted = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
    let settings = format!("url = \"{}\"\ndata-raw = \"{}\"\n", quoted(url), quoted(json));
    let mut command = Command::new("curl");
    command.args([
        "--disable",
        "--silent",
        "--show-error",
        "--globoff",
        "--connect-timeout",
        "15",
        "--max-filesize",
        "1000000",
    ]);
    command.args([
        "--header",
        "Content-Type: application/json",
        "--write-out",
        "\\n%{http_code}",
        "--config",
        "-",
    ]);
    let (ended, mut lines) = run.within(LIMIT, &mut command, settings.as_bytes())?;
    let is_unreachable = ended.status.code().is_some_and(|status| CURL_UNREACHABLE.contains(&status));
    let cause = if is_unreachable { Cause::Unreachable } else { Cause::Other };
    ended.succeeded().map_err(|why| Stopped::failed(cause, why))?;
    let code = lines.pop().unwrap_or_default();
    let answer = with_words(&format!("the server answered {code}"), &lines);
    // A server may repeat the path of a request that it does not know.
    let path = url.splitn(4, '/').nth(3).filter(|path| !path.is_empty());
    let answer = path.map_or_else(|| answer.clone(), |path| answer.replace(&format!("/{path}"), "/..."));
    if code.starts_with('2') { Ok(answer) } else { Err(answer.into()) }
}

fn with_words(result: &str, lines: &[String]) -> String {
    if lines.is_empty() { result.to_owned() } else { format!("{result}: {}", lines.join(" ")) }
}

//! Sends HTTP requests and SMTP mails with `curl`.
//!
//! SAFE-6: the options may contain secrets, so `curl` gets them as a configuration file on its standard
//! input, and not on its command line. Servers sometimes echo a secret, so their responses are redacted
//! before they are shown.

use std::io::Write as _;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use palisade_client::jobs::JobFailureCause;
use palisade_config::{Mail, MaybeSecret, SecretRef, SmtpRelay, Webhook};

use super::delivery_schedule::DeliveryFault;
use super::send::{DeliveryAccepted, DeliveryError};
use super::webhook_formats::HttpPost;
use crate::job::JobError;
use crate::run::JobRun;
use crate::secrets::{self, SecretFiles};

/// A last-resort limit for the process, which is longer than the time limits that `curl` itself is given.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);
/// The exit statuses of `curl` for an unknown proxy, an unknown host, a failed connection and a timeout.
const UNREACHABLE_EXIT_STATUSES: [i32; 4] = [5, 6, 7, 28];
/// Shorter fragments of a secret are not redacted, because they reveal little and occur in many ordinary
/// words.
const MIN_SECRET_FRAGMENT_BYTES: usize = 4;

/// The options for one run of `curl`.
#[derive(Clone, Default)]
pub(super) struct CurlRequest {
    /// The text for `curl --config`.
    config: String,
    /// The texts to redact from responses.
    secrets: Vec<String>,
}

impl CurlRequest {
    /// Returns the request together with its URL, which may have been read from a secret file.
    pub(super) fn for_webhook(webhook: &Webhook) -> Result<(Self, String), String> {
        let mut curl = Self::default();
        let url = match &webhook.url {
            MaybeSecret::Plain(url) => url.clone(),
            MaybeSecret::Secret(secret) => SecretFiles::CURRENT.read_webhook_url(secret)?,
        };
        // The login and the path count as secrets even in a plain URL. For example, ntfy's topic acts as a
        // password, and ntfy echoes it.
        let mut parts = url.splitn(4, '/').skip(2);
        let login = parts.next().and_then(|server| server.rsplit_once('@')).map(|(login, _)| login);
        curl.secrets.extend(login.into_iter().chain(parts).map(str::to_owned));
        curl.set("url", &url);

        for (name, value) in &webhook.headers {
            let value = match value {
                MaybeSecret::Plain(text) => text.clone(),
                MaybeSecret::Secret(secret) => curl.read_secret(secret)?,
            };
            let option =
                if name.eq_ignore_ascii_case("proxy-authorization") { "proxy-header" } else { "header" };
            curl.set(option, &format!("{name}: {value}"));
        }
        if let Some(proxy) = &webhook.proxy {
            curl.set("proxy", proxy);
        }
        curl.set_ca_file(webhook.ca.as_deref());

        // Retry once if a busy server asks for a short pause. The limits keep the attempt short, because
        // another host sends the same message if this one has not succeeded after about ten seconds.
        curl.config += "max-time = 10\nretry = 1\nretry-max-time = 4\nmax-filesize = 1000000\nwrite-out = \"\\n%{http_code} %header{retry-after}\"\n";
        Ok((curl, url))
    }

    /// Reads a secret, and remembers to redact it from responses.
    pub(super) fn read_secret(&mut self, secret: &SecretRef) -> Result<String, String> {
        let text = secrets::read_text(secret)?;
        if text.is_empty() || text.contains(char::is_control) {
            return Err(format!("{secret} does not contain exactly one line. Write only the secret into it"));
        }
        self.secrets.push(text.clone());
        Ok(text)
    }

    fn set(&mut self, name: &str, value: &str) {
        let quoted =
            value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").replace('\r', "\\r");
        self.config += &format!("{name} = \"{quoted}\"\n");
    }

    fn set_ca_file(&mut self, ca: Option<&Path>) {
        if let Some(ca) = ca {
            self.set("cacert", &ca.display().to_string());
        }
    }

    /// Sends `post`, or a GET request if there is none. Returns a description of the response.
    pub(super) fn send_http(
        mut self,
        webhook: &Webhook,
        post: Option<&HttpPost>,
        run: &JobRun<'_>,
    ) -> Result<String, DeliveryError> {
        if let Some(post) = post {
            for (name, value) in &post.headers {
                let is_overridden =
                    webhook.headers.iter().any(|(configured, _)| configured.eq_ignore_ascii_case(name));
                if !is_overridden {
                    self.set("header", &format!("{name}: {value}"));
                }
            }
            self.set("data-raw", &post.body);
        }

        // The option `write-out` makes curl append a line with the status code and the header `Retry-After`.
        let mut lines = self.run(run)?;
        let status_line = lines.pop().unwrap_or_default();
        let (code, retry_after) = status_line.split_once(' ').unwrap_or((&status_line, ""));
        let body =
            if lines.is_empty() { String::new() } else { format!(": {}", self.redact(&lines.join(" "))) };

        if code.starts_with('2') {
            return Ok(format!("the server answered {code}{body}"));
        }
        // Redirects are not followed, because the other server would get the secrets in the headers.
        if code.starts_with('3') {
            return Err(format!(
                "the server answered {code}, because its URL has changed. Write the new one into the channel"
            )
            .into());
        }
        let mut error = DeliveryError::from(format!("the server answered {code}{body}"));
        if code.starts_with('5') || code == "429" {
            let retry_after_ms = parse_retry_after_ms(retry_after, crate::time::now_ms());
            error.fault = DeliveryFault::ServiceError { retry_after_ms };
        }
        Err(error)
    }

    /// Sends a complete mail through an SMTP relay.
    pub(super) fn send_mail(
        mail: &Mail,
        relay: &SmtpRelay,
        text: &str,
        run: &JobRun<'_>,
    ) -> Result<DeliveryAccepted, JobError> {
        let mut curl = Self::default();
        // curl uses the URL's path as the name in its EHLO greeting. Relays reject a name without a domain.
        let domain = mail
            .from
            .as_deref()
            .and_then(|from| from.rsplit_once('@'))
            .map_or("localhost", |(_, domain)| domain);
        curl.set("url", &format!("{}/{domain}", relay.url));
        if let Some(from) = &mail.from {
            curl.set("mail-from", from);
        }
        for recipient in &mail.to {
            curl.set("mail-rcpt", recipient);
        }
        if let Some(login) = &relay.login {
            let password = curl.read_secret(&login.password)?;
            curl.set("user", &format!("{}:{password}", login.username));
        }
        curl.set_ca_file(relay.ca.as_deref());
        if relay.login.is_some() || relay.ca.is_some() {
            curl.config += "ssl-reqd\n";
        }

        // curl's standard input carries the options, so the mail is passed in a memory file.
        let memory_error = |error: std::io::Error| format!("the mail cannot be kept in memory: {error}");
        let mut file = std::fs::File::from(
            memfd_create("mail", MFdFlags::MFD_CLOEXEC).map_err(|error| memory_error(error.into()))?,
        );
        file.write_all(text.replace('\n', "\r\n").as_bytes()).map_err(memory_error)?;
        curl.set("upload-file", &format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()));

        // One rejected recipient must not stop the mail to the others. `dump-header` prints the relay's
        // responses.
        curl.config += "max-time = 45\nmail-rcpt-allowfails\ndump-header = \"-\"\n";
        let responses = curl.run(run)?;
        let confirmation = responses
            .iter()
            .rfind(|response| response.starts_with("250"))
            .map_or("", |response| response.trim());
        Ok(match rejected_recipients(&responses, &mail.to).as_slice() {
            [] => DeliveryAccepted::AllRecipients(format!(
                "the relay has accepted the mail with {}",
                curl.redact(confirmation)
            )),
            rejections => DeliveryAccepted::SomeRecipients(format!(
                "the relay has accepted the mail for the other addresses, but has rejected {}",
                curl.redact(&rejections.join(", "))
            )),
        })
    }

    fn run(&self, run: &JobRun<'_>) -> Result<Vec<String>, JobError> {
        let mut command = Command::new("curl");
        command.args([
            "--disable",
            "--silent",
            "--show-error",
            "--globoff",
            "--connect-timeout",
            "8",
            "--config",
            "-",
        ]);

        let (exit, lines) = run.run_within(PROCESS_TIMEOUT, &mut command, self.config.as_bytes())?;
        let is_unreachable =
            exit.status.code().is_some_and(|status| UNREACHABLE_EXIT_STATUSES.contains(&status));
        let cause = if is_unreachable { JobFailureCause::Unreachable } else { JobFailureCause::Other };
        exit.check_success().map_err(|message| {
            JobError::failed(cause, self.redact(&message.replace("curl: curl:", "curl:")))
        })?;
        Ok(lines)
    }

    /// Replaces each word of `response` that contains a fragment of a secret. This works on words because a
    /// server may echo only a part of a secret, or encode its punctuation.
    fn redact(&self, response: &str) -> String {
        let is_separator = |character: char| !character.is_ascii_alphanumeric();
        let secrets = self.secrets.join(" ").to_ascii_lowercase();
        let fragments: Vec<&str> = secrets
            .split(is_separator)
            .filter(|fragment| fragment.len() >= MIN_SECRET_FRAGMENT_BYTES)
            .collect();

        let redact_word = |word_and_separator: &str| {
            let word = word_and_separator.trim_end_matches(is_separator);
            let lower_case = word.to_ascii_lowercase();
            let is_truncated = response.contains(&format!("{word}..."));
            let is_secret = word.len() >= MIN_SECRET_FRAGMENT_BYTES
                && fragments.iter().any(|fragment| {
                    lower_case.contains(fragment) || (is_truncated && fragment.starts_with(&lower_case))
                });
            if is_secret {
                word_and_separator.replacen(word, "...", 1)
            } else {
                word_and_separator.to_owned()
            }
        };
        response.split_inclusive(is_separator).map(redact_word).collect()
    }
}

/// Converts a `Retry-After` header, which has seconds or a date (RFC 9110, section 10.2.3), to a delay.
/// Returns zero for anything else, such as the unexpanded variable that curl prints before version 7.84.
fn parse_retry_after_ms(retry_after: &str, now_ms: u64) -> u64 {
    match retry_after.parse::<u64>() {
        Ok(seconds) => seconds.saturating_mul(1000),
        Err(_) => parse_http_date_ms(retry_after).map_or(0, |until_ms| until_ms.saturating_sub(now_ms)),
    }
}

fn parse_http_date_ms(text: &str) -> Option<u64> {
    let date = jiff::civil::DateTime::strptime("%a, %d %b %Y %H:%M:%S GMT", text).ok()?;
    u64::try_from(jiff::tz::Offset::UTC.to_timestamp(date).ok()?.as_millisecond()).ok()
}

/// Returns the addresses that a relay has rejected, each with the relay's response.
///
/// The responses for the recipients are the last ones before the 354 that asks for the mail's text. Only the
/// last line of each response is used, which is the one without a hyphen after its code (RFC 5321, sections
/// 3.3 and 4.2.1).
fn rejected_recipients(responses: &[String], addresses: &[String]) -> Vec<String> {
    let before_text: Vec<&str> = responses
        .iter()
        .map(|line| line.trim())
        .filter(|line| line.as_bytes().get(3) != Some(&b'-'))
        .take_while(|line| !line.starts_with("354"))
        .collect();
    let recipient_responses = before_text.iter().skip(before_text.len().saturating_sub(addresses.len()));
    addresses
        .iter()
        .zip(recipient_responses)
        .filter(|(_, response)| !response.starts_with('2'))
        .map(|(address, response)| format!("{address} ({response})"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_parsed_as_seconds_or_as_a_date() {
        for (header, expected) in [
            ("30", 30_000),
            ("Thu, 01 Jan 1970 00:02:00 GMT", 115_000),
            ("", 0),
            ("-1", 0),
            ("%header{retry-after}", 0),
        ] {
            assert_eq!(parse_retry_after_ms(header, 5000), expected, "{header}");
        }
    }

    #[test]
    fn a_rejected_recipient_is_reported_with_its_response() {
        let responses = [
            "220 relay",
            "250-relay",
            "250 HELP",
            "250 OK",
            "550-no",
            "550 unknown",
            "250 OK",
            "354 go",
            "250 OK",
        ];
        let found =
            rejected_recipients(&responses.map(str::to_owned), &["x@lan", "y@lan"].map(str::to_owned));
        assert_eq!(found, ["x@lan (550 unknown)"]);
    }

    /// Checks safety rule SAFE-6 of ARCHITECTURE.md, which keeps secrets out of messages and logs.
    #[test]
    fn safe_6_secrets_are_redacted_from_responses() {
        let curl = CurlRequest {
            secrets: vec!["hooks/s3cretToken?sig=AbCd-9876".to_owned()],
            ..CurlRequest::default()
        };
        for (response, expected) in [
            ("Cannot POST /hooks/s3cretToken", "Cannot POST /.../..."),
            ("to=%2Fhooks%2Fs3crettoken%3Fsig", "to=%...%...%3Fsig"),
            ("{\"sig\":\"AbCd-9876\"} ä s3cretTo...", "{\"sig\":\"...-...\"} ä ......"),
            ("no such hook", "no such hook"),
        ] {
            assert_eq!(curl.redact(response), expected);
        }
    }
}

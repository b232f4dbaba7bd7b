//! Requests by HTTP and mails by SMTP, which `curl` makes. It gets all settings on its standard input, because they may contain secrets
//! (SAFE-6).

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

/// Longer than the limits that `curl` gets.
const LIMIT: Duration = Duration::from_secs(60);
/// The exit statuses of `curl` for an unknown proxy or host, a failed connection and a timeout.
const UNREACHABLE: [i32; 4] = [5, 6, 7, 28];
/// A shorter piece of a secret tells nothing, and is part of many words.
const PIECE_MIN: usize = 4;

/// The settings of one run of `curl`.
#[derive(Clone, Default)]
pub(super) struct CurlRequest {
    settings: String,
    /// What no answer may repeat.
    secrets: Vec<String>,
}

impl CurlRequest {
    /// Returns the URL too.
    pub(super) fn for_webhook(webhook: &Webhook) -> Result<(Self, String), String> {
        let mut curl = Self::default();
        let url = match &webhook.url {
            MaybeSecret::Plain(url) => url.clone(),
            MaybeSecret::Secret(secret) => SecretFiles::CURRENT.read_webhook_url(secret)?,
        };
        // Also a URL of the configuration: the topic is the password of ntfy, which repeats it.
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
        webhook.proxy.iter().for_each(|proxy| curl.set("proxy", proxy));
        curl.trust(webhook.ca.as_deref());
        // A server that is busy may name a short pause. The next host should not have to wait for longer.
        curl.settings += "max-time = 10\nretry = 1\nretry-max-time = 4\nmax-filesize = 1000000\nwrite-out = \"\\n%{http_code} %header{retry-after}\"\n";
        Ok((curl, url))
    }

    /// The text of a secret, which no answer may repeat from now on.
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
        self.settings += &format!("{name} = \"{quoted}\"\n");
    }

    fn trust(&mut self, ca: Option<&Path>) {
        ca.iter().for_each(|ca| self.set("cacert", &ca.display().to_string()));
    }

    /// A GET, or this POST. A header of the configuration replaces one of the format.
    pub(super) fn send_http(
        mut self,
        webhook: &Webhook,
        post: Option<&HttpPost>,
        run: &JobRun<'_>,
    ) -> Result<String, DeliveryError> {
        for (name, value) in post.iter().flat_map(|post| &post.headers) {
            if !webhook.headers.iter().any(|(own, _)| own.eq_ignore_ascii_case(name)) {
                self.set("header", &format!("{name}: {value}"));
            }
        }
        post.iter().for_each(|post| self.set("data-raw", &post.body));
        let mut lines = self.run(run)?;
        let last = lines.pop().unwrap_or_default();
        let (code, retry_after) = last.split_once(' ').unwrap_or((&last, ""));
        let words =
            if lines.is_empty() { String::new() } else { format!(": {}", self.hide(&lines.join(" "))) };
        match code.chars().next() {
            Some('2') => Ok(format!("the server answered {code}{words}")),
            // The other server would get the secrets in the headers.
            Some('3') => Err(format!(
                "the server answered {code}, because its URL has changed. Write the new one into the channel"
            )
            .into()),
            class => {
                let refusal = DeliveryError::from(format!("the server answered {code}{words}"));
                let fault = DeliveryFault::ServiceError(pause_ms(retry_after, crate::time::now_ms()));
                Err(if class == Some('5') || code == "429" {
                    DeliveryError { fault, ..refusal }
                } else {
                    refusal
                })
            }
        }
    }

    /// Hands the text of a mail to a relay.
    pub(super) fn send_mail(
        mail: &Mail,
        relay: &SmtpRelay,
        text: &str,
        run: &JobRun<'_>,
    ) -> Result<DeliveryAccepted, JobError> {
        let mut curl = Self::default();
        // The path is the name with which this host greets. Relays reject one without a domain.
        let domain = mail
            .from
            .as_deref()
            .and_then(|from| from.rsplit_once('@'))
            .map_or("localhost", |(_, domain)| domain);
        curl.set("url", &format!("{}/{domain}", relay.url));
        mail.from.iter().for_each(|from| curl.set("mail-from", from));
        mail.to.iter().for_each(|to| curl.set("mail-rcpt", to));
        if let Some(login) = &relay.login {
            let password = curl.read_secret(&login.password)?;
            curl.set("user", &format!("{}:{password}", login.username));
        }
        curl.trust(relay.ca.as_deref());
        if relay.login.is_some() || relay.ca.is_some() {
            curl.settings += "ssl-reqd\n";
        }
        let failed = |error: std::io::Error| format!("the mail cannot be kept in memory: {error}");
        let mut file = std::fs::File::from(
            memfd_create("mail", MFdFlags::MFD_CLOEXEC).map_err(|error| failed(error.into()))?,
        );
        file.write_all(text.replace('\n', "\r\n").as_bytes()).map_err(failed)?;
        curl.set("upload-file", &format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()));
        // One wrong address must not keep the mail from the others. The answers of the relay count as headers.
        curl.settings += "max-time = 45\nmail-rcpt-allowfails\ndump-header = \"-\"\n";
        let answers = curl.run(run)?;
        let last =
            answers.iter().rfind(|answer| answer.starts_with("250")).map_or("", |answer| answer.trim());
        Ok(match rejected(&answers, &mail.to).as_slice() {
            [] => DeliveryAccepted::AllRecipients(format!(
                "the relay has accepted the mail with {}",
                curl.hide(last)
            )),
            some => DeliveryAccepted::SomeRecipients(format!(
                "the relay has accepted the mail for the other addresses, but has rejected {}",
                curl.hide(&some.join(", "))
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
        let (ended, lines) = run.run_within(LIMIT, &mut command, self.settings.as_bytes())?;
        let is_unreachable = ended.status.code().is_some_and(|status| UNREACHABLE.contains(&status));
        let cause = if is_unreachable { JobFailureCause::Unreachable } else { JobFailureCause::Other };
        ended
            .check_success()
            .map_err(|why| JobError::failed(cause, self.hide(&why.replace("curl: curl:", "curl:"))))?;
        Ok(lines)
    }

    /// A server may repeat a secret whole, in part, or with its other characters encoded. So each word is judged by itself.
    fn hide(&self, answer: &str) -> String {
        let is_gap = |letter: char| !letter.is_ascii_alphanumeric();
        let secrets = self.secrets.join(" ").to_ascii_lowercase();
        let pieces: Vec<&str> = secrets.split(is_gap).filter(|piece| piece.len() >= PIECE_MIN).collect();
        let shown = |part: &str| {
            let word = part.trim_end_matches(is_gap);
            let lower = word.to_ascii_lowercase();
            let is_cut = answer.contains(&format!("{word}..."));
            let is_secret = word.len() >= PIECE_MIN
                && pieces.iter().any(|piece| lower.contains(piece) || (is_cut && piece.starts_with(&lower)));
            if is_secret { part.replacen(word, "...", 1) } else { part.to_owned() }
        };
        answer.split_inclusive(is_gap).map(shown).collect()
    }
}

/// `Retry-After` has seconds or a date (RFC 9110, section 10.2.3). `curl` tells it since version 7.84.
fn pause_ms(retry_after: &str, now_ms: u64) -> u64 {
    let until_ms = || {
        let date = jiff::civil::DateTime::strptime("%a, %d %b %Y %H:%M:%S GMT", retry_after).ok()?;
        u64::try_from(jiff::tz::Offset::UTC.to_timestamp(date).ok()?.as_millisecond()).ok()
    };
    let seconds = retry_after.parse().ok().map(|seconds: u64| seconds.saturating_mul(1000));
    seconds.or_else(|| Some(until_ms()?.saturating_sub(now_ms))).unwrap_or(0)
}

/// The addresses that a relay has rejected, each with its answer. Their answers come last before the 354 that invites the text, and the last
/// line of an answer has no hyphen after its code (RFC 5321, sections 3.3 and 4.2.1).
fn rejected(answers: &[String], addresses: &[String]) -> Vec<String> {
    let whole = answers.iter().map(|line| line.trim()).filter(|line| line.as_bytes().get(3) != Some(&b'-'));
    let before: Vec<&str> = whole.take_while(|line| !line.starts_with("354")).collect();
    let each = addresses.iter().zip(before.iter().skip(before.len().saturating_sub(addresses.len())));
    each.filter(|(_, answer)| !answer.starts_with('2'))
        .map(|(to, answer)| format!("{to} ({answer})"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_read_in_both_forms() {
        for (header, expected) in [
            ("30", 30_000),
            ("Thu, 01 Jan 1970 00:02:00 GMT", 115_000),
            ("", 0),
            ("-1", 0),
            ("%header{retry-after}", 0),
        ] {
            assert_eq!(pause_ms(header, 5000), expected, "{header}");
        }
    }

    #[test]
    fn a_rejected_address_is_named() {
        let answers = [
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
        let found = rejected(&answers.map(str::to_owned), &["x@lan", "y@lan"].map(str::to_owned));
        assert_eq!(found, ["x@lan (550 unknown)"]);
    }

    #[test]
    fn safe_6_no_answer_repeats_a_secret() {
        let curl = CurlRequest {
            secrets: vec!["hooks/s3cretToken?sig=AbCd-9876".to_owned()],
            ..CurlRequest::default()
        };
        for (answer, shown) in [
            ("Cannot POST /hooks/s3cretToken", "Cannot POST /.../..."),
            ("to=%2Fhooks%2Fs3crettoken%3Fsig", "to=%...%...%3Fsig"),
            ("{\"sig\":\"AbCd-9876\"} ä s3cretTo...", "{\"sig\":\"...-...\"} ä ......"),
            ("no such hook", "no such hook"),
        ] {
            assert_eq!(curl.hide(answer), shown);
        }
    }
}

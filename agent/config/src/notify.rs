//! Reads the `[[notify]]` tables. Each is a channel through which `palisade-jobs` reports incidents: mail, a
//! webhook, a program, or the pings for a dead man's switch.

mod mail;
mod webhook;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};
use toml::Spanned;

use crate::config_reader::{ConfigReader, SeenValues, SpannedText};
use crate::error::ConfigError;
use crate::secret::{RawSecret, SecretRef};
use crate::setting::{Setting, SettingsTable};
pub use mail::{Mail, SmtpRelay};
use webhook::RawWebhook;
pub use webhook::{MaybeSecret, TemplatePiece, Webhook, WebhookFormat, is_webhook_url};

/// SAFE-12: the number of channels is limited, because the hosts store the last response from each channel.
const CHANNELS_MAX: usize = 8;
const DEFAULT_REPEAT_INTERVAL: Duration = Duration::secs(15 * 60);
const DEFAULT_PING_INTERVAL: Duration = Duration::secs(60);

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[notify]]",
    "A notification channel. It needs exactly one of `mail`, `webhook`, `command` and `ping`.",
    &[
        Setting::required("name", "name", "\"night\"").with_description("the channel's name"),
        Setting::new("mail", "list of mail addresses", "needed without another method", "[\"ops@example.org\"]")
            .with_description("recipients, mailed through the host's `sendmail` or `smtp`"),
        Setting::new("from", "mail address", "chosen by `sendmail`", "\"palisade@example.org\"").with_description("the sender. Required with `smtp`"),
        Setting::new("smtp", "smtp:// or smtps:// address", "none", "\"smtp://mail.example.org:587\"")
            .with_description("the mail relay. smtp:// requires STARTTLS with `username` or `ca`, and is otherwise unencrypted"),
        Setting::new("username", "text", "none", "\"palisade\"").with_description("the relay login"),
        Setting::new("password", "secret", "needed with username", "{ file = \"/etc/palisade/smtp.pass\" }").with_description("its password"),
        Setting::new("webhook", "table", "needed without another method", "{ url = \"https://chat.example.org/hooks/ops\" }")
            .with_description("posts to `url` with `curl`. If the URL contains a secret, use `file` or `credential` instead"),
        Setting::new("format", "json, slack, discord, teams, telegram, ntfy, pagerduty or alertmanager", "by the URL, or else json", "\"slack\"")
            .with_description("the service behind the webhook"),
        Setting::new("routing_key", "secret", "needed for pagerduty", "{ file = \"/etc/palisade/pagerduty.key\" }")
            .with_description("the PagerDuty service's integration key"),
        Setting::new("template", "text", "none", "\"{{subject}}\"")
            .with_description("the request body, instead of `format`. Fields: {{id}}, {{cluster}}, {{state}}, {{event}}, {{subject}} and {{text}}"),
        Setting::new("headers", "table", "none", "{ Authorization = { file = \"/etc/palisade/chat.token\" } }")
            .with_description("extra request headers, each a string or a secret"),
        Setting::new("proxy", "URL", "none", "\"http://proxy.lan:3128\"").with_description("the proxy for webhooks and pings"),
        Setting::new("ca", "path", "those of the system", "\"/etc/palisade/ca.pem\"").with_description("trusted certificates for the server or relay"),
        Setting::new("ping", "table", "needed without another method", "{ url = \"https://monitor.example.org/ping/shop\" }")
            .with_description("dead man's switch: requests this URL regularly while no incident matching `events` is open"),
        Setting::new("command", "command", "needed without another method", "[\"/usr/local/bin/send-sms\"]")
            .with_description("receives the message as JSON on standard input"),
        Setting::new("events", "list of down, lost, alarm, drill and plan", "all, or down for a ping", "[\"down\", \"lost\"]")
            .with_description("the events to send"),
        Setting::new("repeat", "time, or never", "15min, or 1min for a ping", "\"1h\"")
            .with_description("resend an open incident at this interval until it is acknowledged"),
    ],
);

/// A channel for notifications.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotifyChannel {
    /// The channel's name in messages and commands.
    pub name: String,
    /// How a message is sent.
    pub transport: NotifyTransport,
    /// The kinds of event that are sent to the channel, at least one.
    pub events: Vec<NotifyEvent>,
    /// The interval at which an open incident is sent again. With `None`, it is sent only once.
    pub repeat_interval: Option<Duration>,
}

/// How a message is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotifyTransport {
    /// By mail.
    Mail(Mail),
    /// By an HTTP POST request.
    Webhook(Webhook),
    /// A dead man's switch: instead of messages, a GET request is sent regularly while all is well.
    HealthPing(Webhook),
    /// By running this command.
    Command(Vec<String>),
}

/// The kinds of event, from the most to the least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotifyEvent {
    /// A workload is down, or a host has no quorum.
    #[serde(rename = "down")]
    WorkloadOrQuorumDown,
    /// A host has failed, and is confirmed to be off.
    #[serde(rename = "lost")]
    HostLost,
    /// Any other problem.
    Alarm,
    /// A drill is announced, or has ended.
    Drill,
    /// A running plan (runbook) has a message or a question for the operator.
    Plan,
}

impl fmt::Display for NotifyEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(EVENTS.iter().find(|(_, event)| event == self).map_or("", |(name, _)| name))
    }
}

const EVENTS: [(&str, NotifyEvent); 5] = [
    ("down", NotifyEvent::WorkloadOrQuorumDown),
    ("lost", NotifyEvent::HostLost),
    ("alarm", NotifyEvent::Alarm),
    ("drill", NotifyEvent::Drill),
    ("plan", NotifyEvent::Plan),
];

impl NotifyChannel {
    /// The name of the job that sends this channel's messages.
    #[must_use]
    pub fn job_name(&self) -> String {
        format!("notify-{}", self.name)
    }

    /// The settings of the HTTP request, for a webhook or a ping.
    #[must_use]
    pub fn webhook(&self) -> Option<&Webhook> {
        if let NotifyTransport::Webhook(webhook) | NotifyTransport::HealthPing(webhook) = &self.transport {
            Some(webhook)
        } else {
            None
        }
    }

    fn relay(&self) -> Option<&SmtpRelay> {
        if let NotifyTransport::Mail(mail) = &self.transport { mail.relay.as_ref() } else { None }
    }

    /// Returns the secrets that this channel needs, each with its name.
    pub(crate) fn secrets(&self) -> Vec<(String, &SecretRef)> {
        let login = self.relay().and_then(|relay| relay.login.as_ref());
        let password = login.map(|login| ("password".to_owned(), &login.password));
        password.into_iter().chain(self.webhook().into_iter().flat_map(Webhook::secrets)).collect()
    }

    /// The file with the CA certificates for the channel's server.
    #[must_use]
    pub fn ca(&self) -> Option<&Path> {
        self.webhook().map(|webhook| &webhook.ca).or(self.relay().map(|relay| &relay.ca))?.as_deref()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawChannel {
    name: SpannedText,
    mail: Option<Spanned<Vec<SpannedText>>>,
    from: Option<SpannedText>,
    smtp: Option<SpannedText>,
    username: Option<SpannedText>,
    password: Option<Spanned<RawSecret>>,
    webhook: Option<Spanned<RawWebhook>>,
    format: Option<SpannedText>,
    routing_key: Option<Spanned<RawSecret>>,
    template: Option<SpannedText>,
    headers: Option<Spanned<BTreeMap<String, Spanned<toml::Value>>>>,
    proxy: Option<SpannedText>,
    ca: Option<SpannedText>,
    ping: Option<Spanned<RawWebhook>>,
    command: Option<Spanned<Vec<SpannedText>>>,
    events: Option<Spanned<Vec<SpannedText>>>,
    repeat: Option<SpannedText>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_channels(
        &self,
        raw: &[Spanned<RawChannel>],
    ) -> Result<Vec<NotifyChannel>, ConfigError> {
        if let Some(excess) = raw.get(CHANNELS_MAX) {
            let message = format!("the file has more than {CHANNELS_MAX} notification channels");
            return Err(self.error(excess.span(), message, "list several recipients in one `mail`"));
        }
        let mut names = SeenValues::new();
        raw.iter().map(|raw| self.read_channel(raw.get_ref(), &mut names)).collect()
    }

    fn read_channel(
        &self,
        raw: &RawChannel,
        seen_names: &mut SeenValues<String>,
    ) -> Result<NotifyChannel, ConfigError> {
        let name = self.read_safe_name(&raw.name, "channel")?;
        let subject = format!("channel `{name}`");
        self.check_unique(seen_names, name.clone(), raw.name.span(), &subject, "choose another name")?;

        let is_ping = raw.ping.is_some();
        let events = match &raw.events {
            Some(events) => self.read_choices(events, "event", &EVENTS)?,
            None if is_ping => vec![NotifyEvent::WorkloadOrQuorumDown],
            None => EVENTS.map(|(_, event)| event).to_vec(),
        };
        let repeat = raw.repeat.as_ref();
        let repeat_interval = if is_ping {
            Some(self.read_duration_or(repeat, DEFAULT_PING_INTERVAL)?)
        } else if repeat.is_some_and(|text| text.get_ref().eq_ignore_ascii_case("never")) {
            None
        } else {
            Some(self.read_duration_or(repeat, DEFAULT_REPEAT_INTERVAL)?)
        };

        self.check_settings_fit_transport(raw)?;
        Ok(NotifyChannel { transport: self.read_notify_transport(raw)?, name, events, repeat_interval })
    }

    /// Rejects settings that do not apply to the channel's transport.
    fn check_settings_fit_transport(&self, raw: &RawChannel) -> Result<(), ConfigError> {
        let is_mail = raw.mail.is_some();
        let is_relayed = raw.smtp.is_some();
        let is_webhook = raw.webhook.is_some();
        let is_request = is_webhook || raw.ping.is_some();
        let span_of = |text: &Option<SpannedText>| text.as_ref().map(Spanned::span);
        for (name, span, is_applicable, needs) in [
            ("from", span_of(&raw.from), is_mail, "`mail`"),
            ("smtp", span_of(&raw.smtp), is_mail, "`mail`"),
            ("username", span_of(&raw.username), is_relayed, "`smtp`"),
            ("password", raw.password.as_ref().map(Spanned::span), is_relayed, "`smtp`"),
            ("format", span_of(&raw.format), is_webhook, "`webhook`"),
            ("template", span_of(&raw.template), is_webhook, "`webhook`"),
            ("routing_key", raw.routing_key.as_ref().map(Spanned::span), is_webhook, "`webhook`"),
            ("headers", raw.headers.as_ref().map(Spanned::span), is_request, "`webhook` or `ping`"),
            ("proxy", span_of(&raw.proxy), is_request, "`webhook` or `ping`"),
            ("ca", span_of(&raw.ca), is_request || is_relayed, "`webhook`, `ping` or `smtp`"),
        ] {
            if let Some(span) = span
                && !is_applicable
            {
                let error = self.error(span, format!("`{name}` needs {needs}"), format!("remove `{name}`"));
                return Err(error.without_excerpt());
            }
        }
        Ok(())
    }

    fn read_notify_transport(&self, raw: &RawChannel) -> Result<NotifyTransport, ConfigError> {
        match (&raw.mail, &raw.webhook, &raw.ping, &raw.command) {
            (Some(to), None, None, None) => self.read_mail(to, raw).map(NotifyTransport::Mail),
            (None, Some(url), None, None) => self.read_webhook(url, raw).map(NotifyTransport::Webhook),
            (None, None, Some(url), None) => self.read_webhook(url, raw).map(NotifyTransport::HealthPing),
            (None, None, None, Some(words)) => self.read_command(words).map(NotifyTransport::Command),
            _ => {
                let message = format!(
                    "channel `{}` needs exactly one of `mail`, `webhook`, `command` and `ping`",
                    raw.name.get_ref()
                );
                Err(self.error(raw.name.span(), message, "write one [[notify]] for each method"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::cluster::Cluster;
    use crate::referenced_files;

    fn parse(settings: &str) -> Result<Cluster, String> {
        let text = format!(
            "[cluster]\nname = 'x'\nkeys = [ {{ id = 1, file = '/k' }} ]\n\
             [[host]]\nid = 0\nname = 'a'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d3130'\nlinks = ['10.0.0.1:1']\n\
             [[notify]]\nname = 'n'\n{}\n",
            settings.replace("; ", "\n").replace("HOOK", "webhook = { url = 'https://h/x' }")
        );
        Cluster::parse(&text, "test").map_err(|error| error.to_string())
    }

    #[test]
    fn channel_errors_name_the_mistake_and_hide_secrets() {
        for (settings, expected) in [
            ("mail = ['root']; smtp = 'smtp://relay'", "needs `from`"),
            ("mail = ['root']; from = 'a@b'; smtp = 'relay:25'", "smtp://"),
            ("mail = ['root']; from = 'a@b'; smtp = 'smtp://me:s3cret@relay'", "`username`"),
            ("mail = ['root']; username = 'me'", "`username` needs `smtp`"),
            ("mail = ['root']; format = 'slack'", "`format` needs `webhook`"),
            ("HOOK; format = 'pagerduty'", "needs `routing_key`"),
            ("HOOK; format = 'slack'; routing_key = { file = '/r' }", "only for PagerDuty"),
            ("HOOK; format = 'slack'; template = 'x'", "both"),
            ("HOOK; format = 'telegram'", "chat_id"),
            ("HOOK; template = '{{txet}}'", "`txet`"),
            ("HOOK; template = '{\"a\": {{text}}}'", "not valid JSON"),
            ("HOOK; headers = { 'X Y' = 'z' }", "not a valid header name"),
            ("HOOK; headers = { X = \"s3cret\\nY: z\" }", "one line"),
            ("HOOK; headers = { Authorization = 'Bearer s3cret' }", "file"),
            ("HOOK; proxy = 'http://me:s3cret@proxy'", "login"),
            ("HOOK; ping = { url = 'https://h/y' }", "exactly one"),
            ("ping = { url = 'https://h/y' }; repeat = 'never'", "never"),
        ] {
            let error = parse(settings).unwrap_err();
            assert!(error.contains(expected) && !error.contains("s3cret"), "{settings}: {error}");
        }
    }

    #[test]
    fn required_files_include_channel_secrets_and_certificates() {
        for (settings, expected) in [
            (
                "mail = ['root']; from = 'a@b'; smtp = 'SMTPS://relay/'; username = 'me'; password = { file = '/p' }; ca = '/c'",
                "/k /p /c",
            ),
            (
                "webhook = { file = '/u' }; routing_key = { file = '/r' }; headers = { A = { file = '/h' }, B = 'b' }; ca = '/c'",
                "/k /u /r /h /c",
            ),
        ] {
            let files = referenced_files::required_files(&parse(settings).unwrap());
            assert_eq!(
                files.iter().map(|(path, _)| path.display().to_string()).collect::<Vec<_>>().join(" "),
                expected
            );
        }
    }
}

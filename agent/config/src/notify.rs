//! `[[notify]]`: whom `palisade-jobs` tells about incidents, and how.

use std::fmt;

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};
use toml::Spanned;

use crate::error::ConfigError;
use crate::secret::SecretRef;
use crate::setting::{Setting, Table};
use crate::source::{Occurrences, Source, Text, shown};

/// The most channels of a cluster (SAFE-12): the hosts keep what each one has answered.
const CHANNELS_MAX: usize = 8;
/// The most recipients of one mail. A header line has at most 998 characters (RFC 5322).
const RECIPIENTS_MAX: usize = 32;
/// The longest mail address (RFC 5321).
const ADDRESS_MAX: usize = 254;
const REPEAT: Duration = Duration::secs(15 * 60);

pub(crate) const TABLE: Table = Table::new(
    "[[notify]]",
    "A channel for notifications. Each channel needs exactly one of `mail`, `webhook` and `command`.",
    &[
        Setting::needed("name", "name", "\"night\"").means("the channel's name in messages and commands"),
        Setting::new("mail", "list of mail addresses", "needed without another way", "[\"ops@example.org\"]")
            .means("sends a mail to these addresses by the host's `sendmail`"),
        Setting::new("from", "mail address", "chosen by `sendmail`", "\"palisade@example.org\"").means("the sender of the mail"),
        Setting::new("webhook", "table", "needed without another way", "{ url = \"https://chat.example.org/hooks/ops\" }")
            .means("posts JSON to this `url` by `curl`. If the URL contains a secret, write it into a file, and name the `file` or the `credential` instead"),
        Setting::new("command", "command", "needed without another way", "[\"/usr/local/bin/send-sms\"]")
            .means("runs this program, with the same JSON on its standard input"),
        Setting::new("events", "list of down, lost, alarm, drill and plan", "all", "[\"down\", \"lost\"]")
            .means("which events are sent to this channel"),
        Setting::new("repeat", "time, or never", "15min", "\"1h\"")
            .means("an incident that is not over is sent again after this time, until an operator acknowledges it"),
    ],
);

/// One way to reach people.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Channel {
    /// Its name in messages and commands.
    pub name: String,
    /// How a message is sent.
    pub by: SentBy,
    /// The events that it gets; never empty.
    pub events: Vec<NotifyEvent>,
    /// After how long an incident is sent again. `None`: never.
    pub repeat: Option<Duration>,
}

/// How a message is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SentBy {
    /// By `sendmail`.
    Mail {
        /// The recipients; never empty.
        to: Vec<String>,
        /// The sender.
        from: Option<String>,
    },
    /// By a POST to this URL.
    Webhook(String),
    /// By a POST to the URL in this secret.
    SecretWebhook(SecretRef),
    /// By this program.
    Command(Vec<String>),
}

/// The kinds of news. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotifyEvent {
    /// A workload is down, or a host has no quorum.
    Down,
    /// A host was lost and is proven dead.
    Lost,
    /// Any other problem.
    Alarm,
    /// A drill is announced, or has ended.
    Drill,
    /// A plan has a message or a question.
    Plan,
}

impl fmt::Display for NotifyEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(EVENTS.iter().find(|(_, event)| event == self).map_or("", |(name, _)| name))
    }
}

const EVENTS: [(&str, NotifyEvent); 5] = [
    ("down", NotifyEvent::Down),
    ("lost", NotifyEvent::Lost),
    ("alarm", NotifyEvent::Alarm),
    ("drill", NotifyEvent::Drill),
    ("plan", NotifyEvent::Plan),
];

impl Channel {
    /// The name of the job that sends its messages.
    #[must_use]
    pub fn job(&self) -> String {
        format!("notify-{}", self.name)
    }
}

/// Whether a webhook can have this URL.
#[must_use]
pub fn is_webhook_url(url: &str) -> bool {
    let rest = url
        .split_once("://")
        .filter(|(scheme, _)| ["http", "https"].contains(&&*scheme.to_ascii_lowercase()));
    rest.is_some_and(|(_, rest)| !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_graphic()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawChannel {
    name: Text,
    mail: Option<Spanned<Vec<Text>>>,
    from: Option<Text>,
    webhook: Option<Spanned<RawWebhook>>,
    command: Option<Spanned<Vec<Text>>>,
    events: Option<Spanned<Vec<Text>>>,
    repeat: Option<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawWebhook {
    url: Option<Text>,
    file: Option<Text>,
    credential: Option<Text>,
}

impl Source<'_> {
    pub(crate) fn channels(&self, raw: &[Spanned<RawChannel>]) -> Result<Vec<Channel>, ConfigError> {
        if let Some(one) = raw.get(CHANNELS_MAX) {
            let what = format!("the file has more than {CHANNELS_MAX} channels for notifications");
            return Err(self.error(one.span(), what, "write several recipients into one `mail`"));
        }
        let mut names = Occurrences::new();
        let channel = |raw: &RawChannel| {
            let name = self.label(&raw.name, "channel")?;
            self.once(
                &mut names,
                name.clone(),
                raw.name.span(),
                &format!("channel `{name}`"),
                "write another name",
            )?;
            let events = match &raw.events {
                Some(events) => self.choices(events, "event", &EVENTS)?,
                None => EVENTS.map(|(_, event)| event).to_vec(),
            };
            let repeat = match &raw.repeat {
                Some(text) if text.get_ref().eq_ignore_ascii_case("never") => None,
                text => Some(self.duration_or(text.as_ref(), REPEAT)?),
            };
            Ok(Channel { by: self.sent_by(raw)?, name, events, repeat })
        };
        raw.iter().map(Spanned::get_ref).map(channel).collect()
    }

    fn sent_by(&self, raw: &RawChannel) -> Result<SentBy, ConfigError> {
        if let (None, Some(from)) = (&raw.mail, &raw.from) {
            return Err(self.error(from.span(), "`from` needs `mail`", "remove `from`"));
        }
        match (&raw.mail, &raw.webhook, &raw.command) {
            (Some(to), None, None) if (1..=RECIPIENTS_MAX).contains(&to.get_ref().len()) => {
                Ok(SentBy::Mail {
                    to: to.get_ref().iter().map(|to| self.mail_address(to)).collect::<Result<_, _>>()?,
                    from: raw.from.as_ref().map(|from| self.mail_address(from)).transpose()?,
                })
            }
            (Some(to), None, None) => {
                let what = format!("`mail` has {} addresses", to.get_ref().len());
                Err(self.error(to.span(), what, format!("write 1 to {RECIPIENTS_MAX} addresses")))
            }
            (None, Some(webhook), None) => self.webhook(webhook),
            (None, None, Some(words)) => self.words(words).map(SentBy::Command),
            _ => {
                let what = format!(
                    "channel `{}` needs exactly one of `mail`, `webhook` and `command`",
                    raw.name.get_ref()
                );
                Err(self.error(raw.name.span(), what, "write one [[notify]] for each way"))
            }
        }
    }

    /// A local name such as `root` is an address too. None can be taken for an option, or end a header.
    fn mail_address(&self, text: &Text) -> Result<String, ConfigError> {
        let address = text.get_ref().trim();
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"@.-_+=%'".contains(&byte);
        let is_valid = (1..=ADDRESS_MAX).contains(&address.len())
            && address.bytes().all(allowed)
            && !address.starts_with(['-', '@'])
            && !address.ends_with('@')
            && address.matches('@').count() <= 1;
        is_valid.then(|| address.to_owned()).ok_or_else(|| {
            let what = format!("`{}` is not a valid mail address", shown(text.get_ref()));
            self.error(text.span(), what, "write one address without a name, such as \"ops@example.org\"")
        })
    }

    fn webhook(&self, raw: &Spanned<RawWebhook>) -> Result<SentBy, ConfigError> {
        let help = "write { url = \"https://...\" }. If the URL contains a secret, write it into a file with mode 0600, and write { file = \"/path\" }";
        // SAFE-6: a URL may contain a secret, so these errors do not repeat it.
        let wrong = |what| Err(self.error(raw.span(), what, help).without_excerpt());
        let has_login = |url: &str| url.split('/').nth(2).is_some_and(|host| host.contains('@'));
        match raw.get_ref() {
            RawWebhook { url: Some(url), file: None, credential: None } => match url.get_ref().trim() {
                url if !is_webhook_url(url) => wrong("`url` is not a valid URL for a webhook"),
                url if has_login(url) => wrong("`url` contains a login"),
                url => Ok(SentBy::Webhook(url.to_owned())),
            },
            RawWebhook { url: None, file, credential } if file.is_some() != credential.is_some() => {
                self.secret_of(raw.span(), file.as_ref(), credential.as_ref()).map(SentBy::SecretWebhook)
            }
            RawWebhook { .. } => wrong("`webhook` needs exactly one of `url`, `file` and `credential`"),
        }
    }
}

//! A channel that makes HTTP requests.

use std::path::PathBuf;

use serde::Deserialize;
use toml::Spanned;

use super::RawChannel;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret::SecretRef;

/// The fields of a message that a template can name.
const PLACEHOLDERS: [&str; 6] = ["id", "cluster", "state", "event", "subject", "text"];

/// The link must leave room for the rest of a message.
const WEB_URL_MAX: usize = 200;

const FORMATS: [(&str, WebhookFormat); 8] = [
    ("json", WebhookFormat::Json),
    ("slack", WebhookFormat::Slack),
    ("discord", WebhookFormat::Discord),
    ("teams", WebhookFormat::Teams),
    ("telegram", WebhookFormat::Telegram),
    ("ntfy", WebhookFormat::Ntfy),
    ("pagerduty", WebhookFormat::PagerDuty),
    ("alertmanager", WebhookFormat::Alertmanager),
];

/// The requests of a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Webhook {
    /// Where they go.
    pub url: MaybeSecret,
    /// `None`: the URL tells.
    pub format: Option<WebhookFormat>,
    /// The body, instead of a format. Empty: there is no template.
    pub template: Vec<TemplatePiece>,
    /// PagerDuty's integration key.
    pub routing_key: Option<SecretRef>,
    /// More headers, each with its name.
    pub headers: Vec<(String, MaybeSecret)>,
    /// The URL of the proxy.
    pub proxy: Option<String>,
    /// `None`: the certificates of the system count.
    pub ca: Option<PathBuf>,
}

/// A text that may be secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MaybeSecret {
    /// It stands in the configuration.
    Plain(String),
    /// It lies there.
    Secret(SecretRef),
}

/// A piece of a template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TemplatePiece {
    /// It is sent as it is.
    Text(String),
    /// A placeholder, such as `subject`.
    Field(&'static str),
}

/// The service behind a webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebhookFormat {
    /// A server that takes Palisade's own JSON.
    Json,
    /// An incoming webhook of Slack.
    Slack,
    /// A webhook of Discord.
    Discord,
    /// A workflow of Microsoft Teams.
    Teams,
    /// `sendMessage` of Telegram's Bot API.
    Telegram,
    /// A topic of ntfy.
    Ntfy,
    /// PagerDuty's Events API v2.
    PagerDuty,
    /// The API v2 of Prometheus's Alertmanager.
    Alertmanager,
}

impl WebhookFormat {
    /// The service that a URL belongs to. Only URLs at which Palisade's own JSON shows nothing are known here: Slack, Telegram and ntfy take it.
    #[must_use]
    pub fn from_url(url: &str) -> Self {
        let url = url.to_ascii_lowercase();
        let (place, _) = url.split_once('?').unwrap_or((&url, ""));
        let host = place.split('/').nth(2).unwrap_or_default().split(':').next().unwrap_or_default();
        let is_at = |domains: &[&str]| {
            domains.iter().any(|domain| host == *domain || host.ends_with(&format!(".{domain}")))
        };
        match () {
            () if is_at(&["discord.com", "discordapp.com"]) && !place.ends_with("/slack") => Self::Discord,
            () if is_at(&["api.powerplatform.com"]) => Self::Teams,
            () if is_at(&["pagerduty.com"]) && place.ends_with("/v2/enqueue") => Self::PagerDuty,
            () if place.ends_with("/api/v2/alerts") => Self::Alertmanager,
            () => Self::Json,
        }
    }
}

impl Webhook {
    /// Its format, as far as the configuration tells it. The URL may be in a file.
    #[must_use]
    pub fn known_format(&self) -> Option<WebhookFormat> {
        let by_url =
            if let MaybeSecret::Plain(url) = &self.url { Some(WebhookFormat::from_url(url)) } else { None };
        let by_key = self.routing_key.as_ref().map(|_| WebhookFormat::PagerDuty);
        self.format.or(by_key).or(by_url).filter(|_| self.template.is_empty())
    }

    pub(super) fn secrets(&self) -> Vec<(String, &SecretRef)> {
        let key = self.routing_key.iter().map(|key| ("routing key".to_owned(), key));
        let headers =
            self.headers.iter().filter_map(|(name, value)| Some((format!("header {name}"), value.secret()?)));
        self.url
            .secret()
            .map(|url| ("webhook".to_owned(), url))
            .into_iter()
            .chain(key)
            .chain(headers)
            .collect()
    }

    /// The media type of a template's body, in lower case.
    #[must_use]
    pub fn media_type(&self) -> String {
        match self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type")) {
            Some((_, MaybeSecret::Plain(value))) => {
                value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
            }
            None if matches!(self.template.first(), Some(TemplatePiece::Text(text)) if !text.trim_start().starts_with(['{', '[', '"'])) => {
                "text/plain".to_owned()
            }
            Some((_, MaybeSecret::Secret(_))) | None => "application/json".to_owned(),
        }
    }
}

impl MaybeSecret {
    /// Where it lies, if it is secret.
    #[must_use]
    pub fn secret(&self) -> Option<&SecretRef> {
        if let Self::Secret(secret) = self { Some(secret) } else { None }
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

fn has_login(url: &str) -> bool {
    url.split('/').nth(2).is_some_and(|host| host.contains('@'))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawWebhook {
    url: Option<SpannedText>,
    file: Option<SpannedText>,
    credential: Option<SpannedText>,
}

impl ConfigReader<'_> {
    pub(super) fn read_webhook(
        &self,
        url: &Spanned<RawWebhook>,
        raw: &RawChannel,
    ) -> Result<Webhook, ConfigError> {
        let headers = raw.headers.iter().flat_map(Spanned::get_ref);
        let webhook = Webhook {
            url: self.url(url)?,
            format: raw
                .format
                .as_ref()
                .map(|text| self.read_choice(text, "`format`", &FORMATS))
                .transpose()?,
            template: raw.template.as_ref().map(|text| self.template(text)).transpose()?.unwrap_or_default(),
            routing_key: raw.routing_key.as_ref().map(|key| self.read_secret(key)).transpose()?,
            headers: headers.map(|(name, value)| self.header(name, value)).collect::<Result<_, _>>()?,
            proxy: raw.proxy.as_ref().map(|proxy| self.proxy(proxy)).transpose()?,
            ca: raw.ca.as_ref().map(|ca| self.read_absolute_path(ca)).transpose()?,
        };
        match contradiction(&webhook) {
            Some((what, help)) => {
                Err(self.error(raw.name.span(), format!("channel `{}` {what}", raw.name.get_ref()), help))
            }
            None => Ok(webhook),
        }
    }

    fn url(&self, raw: &Spanned<RawWebhook>) -> Result<MaybeSecret, ConfigError> {
        let help = "write { url = \"https://...\" }. If the URL contains a secret, write it into a file with mode 0600, and write { file = \"/path\" }";
        // SAFE-6: a URL may contain a secret, so these errors do not repeat it.
        let wrong = |what| Err(self.error(raw.span(), what, help).without_excerpt());
        match raw.get_ref() {
            RawWebhook { url: Some(url), file: None, credential: None } => match url.get_ref().trim() {
                url if !is_webhook_url(url) => wrong("`url` is not a valid URL for a webhook"),
                url if has_login(url) => wrong("`url` contains a login"),
                url => Ok(MaybeSecret::Plain(url.to_owned())),
            },
            RawWebhook { url: None, file, credential } if file.is_some() != credential.is_some() => {
                self.read_secret_ref(raw.span(), file.as_ref(), credential.as_ref()).map(MaybeSecret::Secret)
            }
            RawWebhook { .. } => wrong("`webhook` needs exactly one of `url`, `file` and `credential`"),
        }
    }

    pub(crate) fn read_web_url(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let url = text.get_ref().trim();
        if is_webhook_url(url) && !has_login(url) && url.len() <= WEB_URL_MAX {
            return Ok(url.to_owned());
        }
        let help = format!(
            "write it without a login, in at most {WEB_URL_MAX} characters, such as \"https://ha.example.org:9754\""
        );
        Err(self.error(text.span(), "`web_url` is not a valid URL", help).without_excerpt())
    }

    fn proxy(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let url = text.get_ref().trim();
        let scheme = url.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        let is_known =
            scheme.is_some_and(|scheme| ["http", "https", "socks5", "socks5h"].contains(&&*scheme));
        if is_known && !has_login(url) && url.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Ok(url.to_owned());
        }
        let help = "write it without a login, such as \"http://proxy.lan:3128\". A login belongs into the header Proxy-Authorization";
        Err(self.error(text.span(), "`proxy` is not the URL of a proxy", help).without_excerpt())
    }

    fn header(&self, name: &str, value: &Spanned<toml::Value>) -> Result<(String, MaybeSecret), ConfigError> {
        // SAFE-6: the line may contain a secret.
        let wrong = |what: String, help: &str| Err(self.error(value.span(), what, help).without_excerpt());
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        {
            return wrong(
                format!("`{}` is not the name of a header", printable(name)),
                "use letters, digits and hyphens",
            );
        }
        let in_file = "write the whole value into a file with mode 0600, and write { file = \"/path\" }";
        let field =
            |key: &str| Some(Spanned::new(value.span(), value.get_ref().get(key)?.as_str()?.to_owned()));
        let worded = match value.get_ref() {
            toml::Value::String(text) if text.contains(char::is_control) => {
                return wrong(format!("the header {name} is not one line"), "remove line ends and tabs");
            }
            toml::Value::String(_) if name.to_ascii_lowercase().ends_with("authorization") => {
                return wrong(format!("the header {name} is a secret"), in_file);
            }
            toml::Value::String(text) => MaybeSecret::Plain(text.clone()),
            toml::Value::Table(table) if table.len() == 1 => MaybeSecret::Secret(self.read_secret_ref(
                value.span(),
                field("file").as_ref(),
                field("credential").as_ref(),
            )?),
            toml::Value::Table(_)
            | toml::Value::Array(_)
            | toml::Value::Integer(_)
            | toml::Value::Float(_)
            | toml::Value::Boolean(_)
            | toml::Value::Datetime(_) => {
                return wrong(format!("the header {name} is neither a text nor a secret"), in_file);
            }
        };
        Ok((name.to_owned(), worded))
    }

    fn template(&self, text: &SpannedText) -> Result<Vec<TemplatePiece>, ConfigError> {
        let (mut pieces, mut rest) = (Vec::new(), text.get_ref().as_str());
        // The last `{{` before a `}}`, because JSON has braces of its own.
        while let Some((before, after)) = rest.split_once("}}") {
            match before.rsplit_once("{{") {
                Some((plain, name)) => {
                    let field = PLACEHOLDERS
                        .into_iter()
                        .find(|known| known.eq_ignore_ascii_case(name.trim()))
                        .ok_or_else(|| {
                            let what = format!("a template has no field `{}`", printable(name.trim()));
                            self.error(text.span(), what, format!("write one of {}", PLACEHOLDERS.join(", ")))
                        })?;
                    pieces.extend([TemplatePiece::Text(plain.to_owned()), TemplatePiece::Field(field)]);
                }
                None => pieces.push(TemplatePiece::Text(format!("{before}}}}}"))),
            }
            rest = after;
        }
        pieces.push(TemplatePiece::Text(rest.to_owned()));
        Ok(pieces)
    }
}

/// What is wrong, and the way out.
fn contradiction(webhook: &Webhook) -> Option<(&'static str, &'static str)> {
    let (has_template, has_key) = (!webhook.template.is_empty(), webhook.routing_key.is_some());
    let sample = || {
        webhook
            .template
            .iter()
            .map(|piece| if let TemplatePiece::Text(text) = piece { text } else { "x" })
            .collect::<String>()
    };
    Some(match webhook.format {
        Some(_) if has_template => ("has both `format` and `template`", "remove one of them"),
        Some(WebhookFormat::PagerDuty) if !has_key => (
            "needs `routing_key`",
            "write the integration key into a file with mode 0600, and add routing_key = { file = \"/path\" }",
        ),
        format
            if has_key
                && (has_template || format.is_some_and(|format| format != WebhookFormat::PagerDuty)) =>
        {
            ("has a `routing_key`, which is only for PagerDuty", "remove it")
        }
        Some(WebhookFormat::Telegram) if matches!(&webhook.url, MaybeSecret::Plain(url) if !url.contains("chat_id=")) => {
            ("names no chat of Telegram", "end the URL with /sendMessage?chat_id=NUMBER")
        }
        None if has_template
            && webhook.media_type().ends_with("json")
            && serde_json::from_str::<serde::de::IgnoredAny>(&sample()).is_err() =>
        {
            (
                "has a `template` that is not valid JSON",
                "put each field into quotation marks, such as \"{{text}}\". For another kind of body, add the header Content-Type",
            )
        }
        Some(_) | None => return None,
    })
}

//! The settings of a notification channel that sends HTTP requests.
//!
//! The request body is either in the format of a known service, such as Slack, or built from the user's
//! template. URLs and headers often contain tokens, so they can be read from secret files, and errors do not
//! quote them.

use std::path::PathBuf;

use serde::Deserialize;
use toml::Spanned;

use super::RawChannel;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret::SecretRef;

/// The fields of a notification that a template can refer to, as in `{{subject}}`.
const PLACEHOLDERS: [&str; 6] = ["id", "cluster", "state", "event", "subject", "text"];

/// The longest `web_url`. Notifications include this link, which must leave room for their text.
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

/// The settings of a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Webhook {
    /// The URL to send requests to.
    pub url: MaybeSecret,
    /// The format of the body. With `None`, it is derived from the other settings.
    pub format: Option<WebhookFormat>,
    /// The template for the body, which replaces `format`. Empty if there is none.
    pub template: Vec<TemplatePiece>,
    /// PagerDuty's integration key.
    pub routing_key: Option<SecretRef>,
    /// Additional headers, as names and values.
    pub headers: Vec<(String, MaybeSecret)>,
    /// The URL of the proxy.
    pub proxy: Option<String>,
    /// The file with the trusted CA certificates. With `None`, the system's certificates are used.
    pub ca: Option<PathBuf>,
}

/// A value that is either written in the configuration or stored as a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MaybeSecret {
    /// The value itself.
    Plain(String),
    /// The location of the secret value.
    Secret(SecretRef),
}

/// A piece of a template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TemplatePiece {
    /// Literal text.
    Text(String),
    /// A placeholder, such as `subject`.
    Field(&'static str),
}

/// The service behind a webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebhookFormat {
    /// Any server that accepts Palisade's own JSON.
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
    /// Guesses the format from a URL. Slack, Telegram and ntfy need no detection, because they can display
    /// Palisade's own JSON.
    #[must_use]
    pub fn from_url(url: &str) -> Self {
        let url = url.to_ascii_lowercase();
        let (without_query, _) = url.split_once('?').unwrap_or((&url, ""));
        let host = without_query.split('/').nth(2).unwrap_or_default().split(':').next().unwrap_or_default();
        let is_in_domain = |domains: &[&str]| {
            domains.iter().any(|domain| host == *domain || host.ends_with(&format!(".{domain}")))
        };
        if is_in_domain(&["discord.com", "discordapp.com"]) && !without_query.ends_with("/slack") {
            Self::Discord
        } else if is_in_domain(&["api.powerplatform.com"]) {
            Self::Teams
        } else if is_in_domain(&["pagerduty.com"]) && without_query.ends_with("/v2/enqueue") {
            Self::PagerDuty
        } else if without_query.ends_with("/api/v2/alerts") {
            Self::Alertmanager
        } else {
            Self::Json
        }
    }
}

impl Webhook {
    /// Returns the format of the body. Returns `None` if there is a template, or if the format depends on a
    /// URL that is stored as a secret.
    #[must_use]
    pub fn known_format(&self) -> Option<WebhookFormat> {
        if !self.template.is_empty() {
            return None;
        }
        let format_from_url =
            if let MaybeSecret::Plain(url) = &self.url { Some(WebhookFormat::from_url(url)) } else { None };
        let format_from_routing_key = self.routing_key.as_ref().map(|_| WebhookFormat::PagerDuty);
        self.format.or(format_from_routing_key).or(format_from_url)
    }

    pub(super) fn secrets(&self) -> Vec<(String, &SecretRef)> {
        let mut secrets = Vec::new();
        if let Some(url) = self.url.secret() {
            secrets.push(("webhook".to_owned(), url));
        }
        if let Some(key) = &self.routing_key {
            secrets.push(("routing key".to_owned(), key));
        }
        for (name, value) in &self.headers {
            if let Some(secret) = value.secret() {
                secrets.push((format!("header {name}"), secret));
            }
        }
        secrets
    }

    /// The media type of a template's body, in lower case.
    #[must_use]
    pub fn media_type(&self) -> String {
        match self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type")) {
            Some((_, MaybeSecret::Plain(value))) => {
                value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
            }
            None if self.template_is_plain_text() => "text/plain".to_owned(),
            Some((_, MaybeSecret::Secret(_))) | None => "application/json".to_owned(),
        }
    }

    /// Whether there is a template that does not begin like JSON.
    fn template_is_plain_text(&self) -> bool {
        let Some(TemplatePiece::Text(text)) = self.template.first() else { return false };
        !text.trim_start().starts_with(['{', '[', '"'])
    }

    /// Whether the template is valid JSON once its placeholders are filled in.
    fn template_is_valid_json(&self) -> bool {
        let sample: String = self
            .template
            .iter()
            .map(|piece| if let TemplatePiece::Text(text) = piece { text } else { "x" })
            .collect();
        serde_json::from_str::<serde::de::IgnoredAny>(&sample).is_ok()
    }
}

impl MaybeSecret {
    /// Returns the location of the value, if it is a secret.
    #[must_use]
    pub fn secret(&self) -> Option<&SecretRef> {
        if let Self::Secret(secret) = self { Some(secret) } else { None }
    }
}

/// Whether `url` is an HTTP or HTTPS URL without spaces or non-ASCII characters.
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
            url: self.read_webhook_url(url)?,
            format: raw
                .format
                .as_ref()
                .map(|text| self.read_choice(text, "`format`", &FORMATS))
                .transpose()?,
            template: raw
                .template
                .as_ref()
                .map(|text| self.read_template(text))
                .transpose()?
                .unwrap_or_default(),
            routing_key: raw.routing_key.as_ref().map(|key| self.read_secret(key)).transpose()?,
            headers: headers.map(|(name, value)| self.read_header(name, value)).collect::<Result<_, _>>()?,
            proxy: raw.proxy.as_ref().map(|proxy| self.read_proxy_url(proxy)).transpose()?,
            ca: raw.ca.as_ref().map(|ca| self.read_absolute_path(ca)).transpose()?,
        };
        match find_contradiction(&webhook) {
            Some((message, help)) => {
                Err(self.error(raw.name.span(), format!("channel `{}` {message}", raw.name.get_ref()), help))
            }
            None => Ok(webhook),
        }
    }

    fn read_webhook_url(&self, raw: &Spanned<RawWebhook>) -> Result<MaybeSecret, ConfigError> {
        let help = "write { url = \"https://...\" }. If the URL contains a secret, put it in a file with mode 0600, and write { file = \"/path\" }";
        // SAFE-6: a URL may contain a secret, so these errors do not repeat it.
        let reject = |message| Err(self.error(raw.span(), message, help).without_excerpt());
        match raw.get_ref() {
            RawWebhook { url: Some(url), file: None, credential: None } => match url.get_ref().trim() {
                url if !is_webhook_url(url) => reject("`url` is not a valid URL for a webhook"),
                url if has_login(url) => reject("`url` contains a login"),
                url => Ok(MaybeSecret::Plain(url.to_owned())),
            },
            RawWebhook { url: None, file, credential } if file.is_some() != credential.is_some() => {
                self.read_secret_ref(raw.span(), file.as_ref(), credential.as_ref()).map(MaybeSecret::Secret)
            }
            RawWebhook { .. } => reject("`webhook` needs exactly one of `url`, `file` and `credential`"),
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

    fn read_proxy_url(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let url = text.get_ref().trim();
        let scheme = url.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        let has_known_scheme =
            scheme.is_some_and(|scheme| ["http", "https", "socks5", "socks5h"].contains(&&*scheme));
        if has_known_scheme && !has_login(url) && url.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Ok(url.to_owned());
        }
        let help = "write it without a login, such as \"http://proxy.lan:3128\". Put the login in the Proxy-Authorization header";
        Err(self.error(text.span(), "`proxy` is not the URL of a proxy", help).without_excerpt())
    }

    fn read_header(
        &self,
        name: &str,
        value: &Spanned<toml::Value>,
    ) -> Result<(String, MaybeSecret), ConfigError> {
        // SAFE-6: the line may contain a secret.
        let reject =
            |message: String, help: &str| Err(self.error(value.span(), message, help).without_excerpt());
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        {
            return reject(
                format!("`{}` is not a valid header name", printable(name)),
                "use letters, digits and hyphens",
            );
        }
        let secret_help = "put the whole value in a file with mode 0600, and write { file = \"/path\" }";
        let field =
            |key: &str| Some(Spanned::new(value.span(), value.get_ref().get(key)?.as_str()?.to_owned()));
        let header_value = match value.get_ref() {
            toml::Value::String(text) if text.contains(char::is_control) => {
                return reject(format!("the header {name} is not one line"), "remove line breaks and tabs");
            }
            toml::Value::String(_) if name.to_ascii_lowercase().ends_with("authorization") => {
                return reject(format!("the header {name} is a secret"), secret_help);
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
                return reject(format!("the header {name} is neither a string nor a secret"), secret_help);
            }
        };
        Ok((name.to_owned(), header_value))
    }

    fn read_template(&self, text: &SpannedText) -> Result<Vec<TemplatePiece>, ConfigError> {
        let mut pieces = Vec::new();
        let mut rest = text.get_ref().as_str();
        // A placeholder begins at the last `{{` before a `}}`, because the surrounding JSON has braces too.
        while let Some((before, after)) = rest.split_once("}}") {
            match before.rsplit_once("{{") {
                Some((literal, name)) => {
                    let field = PLACEHOLDERS
                        .into_iter()
                        .find(|known| known.eq_ignore_ascii_case(name.trim()))
                        .ok_or_else(|| {
                            let message = format!("a template has no field `{}`", printable(name.trim()));
                            self.error(
                                text.span(),
                                message,
                                format!("write one of {}", PLACEHOLDERS.join(", ")),
                            )
                        })?;
                    pieces.extend([TemplatePiece::Text(literal.to_owned()), TemplatePiece::Field(field)]);
                }
                None => pieces.push(TemplatePiece::Text(format!("{before}}}}}"))),
            }
            rest = after;
        }
        pieces.push(TemplatePiece::Text(rest.to_owned()));
        Ok(pieces)
    }
}

/// Returns the problem and the suggested fix if the webhook's settings do not fit together.
fn find_contradiction(webhook: &Webhook) -> Option<(&'static str, &'static str)> {
    let has_template = !webhook.template.is_empty();
    let has_key = webhook.routing_key.is_some();
    if webhook.format.is_some() && has_template {
        return Some(("has both `format` and `template`", "remove one of them"));
    }

    if webhook.format == Some(WebhookFormat::PagerDuty) && !has_key {
        let help =
            "put the integration key in a file with mode 0600, and add routing_key = { file = \"/path\" }";
        return Some(("needs `routing_key`", help));
    }
    let has_other_format = webhook.format.is_some_and(|format| format != WebhookFormat::PagerDuty);
    if has_key && (has_template || has_other_format) {
        return Some(("has a `routing_key`, which is only for PagerDuty", "remove it"));
    }

    if webhook.format == Some(WebhookFormat::Telegram)
        && let MaybeSecret::Plain(url) = &webhook.url
        && !url.contains("chat_id=")
    {
        return Some(("does not name a Telegram chat", "end the URL with /sendMessage?chat_id=NUMBER"));
    }

    if has_template && webhook.media_type().ends_with("json") && !webhook.template_is_valid_json() {
        let help = "put each field in quotation marks, such as \"{{text}}\". For another kind of body, add a Content-Type header";
        return Some(("has a `template` that is not valid JSON", help));
    }
    None
}

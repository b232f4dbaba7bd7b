//! A message as the requests that each service expects, within its limits. The texts of devices and operators stay text.

use std::fmt::Write as _;

use palisade_client::format_versions::NOTIFICATION;
use palisade_client::notices::{NoticeState, NotifyEvent};
use palisade_config::{TemplatePiece, Webhook, WebhookFormat};
use palisade_os::time::from_unix_ms;
use serde_json::{Value, json};

use super::message::{MAX_TEXT_BYTES, NotificationMessage, ReportedProblem, encode_header};

/// Slack cuts a longer text, Telegram rejects one of more than 4096 characters, and ntfy turns more than 4096 bytes into an attachment.
const CHAT_MAX: usize = 4000;
/// Teams takes 28 KB, with the JSON around the text.
const TEAMS_MAX: usize = 12_000;
/// The time after which Alertmanager ends a message or a test.
const BRIEF_MS: u64 = 300_000;
/// Alertmanager calls an alert resolved when it ends. So an alert must outlast a mute, and the failure of the whole cluster.
const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// One POST.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HttpPost {
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: String,
}

impl From<Value> for HttpPost {
    fn from(body: Value) -> Self {
        Self { headers: vec![("Content-Type", "application/json".to_owned())], body: body.to_string() }
    }
}

/// The requests for a message, in their order. `key` is the text of `routing_key`.
pub(super) fn build_posts(
    webhook: &Webhook,
    url: &str,
    key: Option<&str>,
    message: &NotificationMessage,
) -> Result<Vec<HttpPost>, String> {
    if !webhook.template.is_empty() {
        return Ok(vec![filled(webhook, message)]);
    }
    let plain = |max| message.text_within(max, str::to_owned);
    Ok(vec![match webhook.format.or(key.map(|_| WebhookFormat::PagerDuty)).unwrap_or_else(|| WebhookFormat::from_url(url)) {
        WebhookFormat::Json => HttpPost { body: generic_json(message)?, ..Value::Null.into() },
        WebhookFormat::Slack => {
            let escape = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            json!({ "text": message.text_within(CHAT_MAX, escape), "mrkdwn": false }).into()
        }
        WebhookFormat::Discord => {
            json!({ "content": message.text_within(MAX_TEXT_BYTES, without_markdown), "allowed_mentions": { "parse": [] } }).into()
        }
        WebhookFormat::Teams => teams(&plain(TEAMS_MAX)).into(),
        WebhookFormat::Telegram => {
            let chat = url.split(['?', '&']).find_map(|pair| pair.strip_prefix("chat_id="));
            let chat = chat.ok_or("the URL names no chat. End it with /sendMessage?chat_id=NUMBER")?;
            json!({ "chat_id": chat.replace("%40", "@"), "text": plain(CHAT_MAX) }).into()
        }
        WebhookFormat::Ntfy => {
            let priority = if is_outage(message.event) && calls_for_help(message) { "urgent" } else { "default" };
            let mut headers = vec![
                ("Content-Type", "text/plain; charset=utf-8".to_owned()),
                ("Title", encode_header(&message.subject).replace('\n', "")),
                ("Priority", priority.to_owned()),
            ];
            headers.extend(message.link.clone().map(|link| ("Click", link)));
            HttpPost { headers, body: plain(CHAT_MAX) }
        }
        WebhookFormat::PagerDuty => {
            let key = key.ok_or("PagerDuty needs the integration key of the service. Add `routing_key` to the channel")?;
            return Ok(pagerduty(key, message));
        }
        WebhookFormat::Alertmanager => message.problems.iter().map(|told| alert(told, message)).collect::<Value>().into(),
    }])
}

/// The JSON that a server without a format and a `command` get.
pub(super) fn generic_json(message: &NotificationMessage) -> Result<String, String> {
    serde_json::to_string(&NOTIFICATION.versioned(message)).map_err(|error| error.to_string())
}

fn is_outage(event: NotifyEvent) -> bool {
    matches!(event, NotifyEvent::WorkloadOrQuorumDown | NotifyEvent::HostLost)
}

fn calls_for_help(message: &NotificationMessage) -> bool {
    matches!(message.state, NoticeState::Open | NoticeState::Test)
}

fn severity(event: NotifyEvent, message: &NotificationMessage) -> &'static str {
    match () {
        () if message.state == NoticeState::Message => "info",
        () if is_outage(event) => "critical",
        () => "warning",
    }
}

/// Commands keep their backticks, between which Discord shows every character as it is.
fn without_markdown(text: &str) -> String {
    let mut escaped = String::new();
    for line in text.split_inclusive('\n') {
        let (has_commands, mut is_command) = (line.matches('`').count().is_multiple_of(2), false);
        for letter in line.chars() {
            if letter == '`' && has_commands {
                is_command = !is_command;
            } else if !is_command && "\\`*_~|[<".contains(letter) {
                escaped.push('\\');
            }
            escaped.push(letter);
        }
    }
    escaped
}

/// An Adaptive Card. A `TextRun` knows no Markdown.
fn teams(text: &str) -> Value {
    let block = |(at, line): (usize, &str)| {
        let weight = if at == 0 { "Bolder" } else { "Default" };
        json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": line.trim(), "weight": weight }] })
    };
    let body: Vec<Value> = text.lines().filter(|line| !line.is_empty()).enumerate().map(block).collect();
    let card =
        json!({ "type": "AdaptiveCard", "version": "1.2", "body": body, "msteams": { "width": "Full" } });
    json!({ "type": "message", "attachments": [{ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card }] })
}

/// A second `trigger` is only added to the log of an alert, and calls nobody. So an incident that gets worse ends its alert, and begins another.
/// So does a new incident, because a cluster that was rebuilt counts from 1 again.
fn pagerduty(key: &str, message: &NotificationMessage) -> Vec<HttpPost> {
    let event = |action: &str| {
        let payload = json!({
            "summary": message.subject,
            "source": message.cluster,
            "severity": severity(message.event, message),
            "class": message.event,
            "custom_details": { "text": message.text_within(CHAT_MAX, str::to_owned), "sent_by": message.sent_by },
        });
        let mut event = json!({ "routing_key": key, "event_action": action, "dedup_key": message.id, "client": "Palisade", "payload": payload });
        if let Some((fields, link)) = event.as_object_mut().zip(message.link.as_deref()) {
            fields.insert("client_url".to_owned(), link.into());
        }
        HttpPost::from(event)
    };
    match message.state {
        NoticeState::Resolved => vec![event("resolve")],
        NoticeState::Acknowledged => vec![event("acknowledge")],
        NoticeState::Open if message.needs_new_alert => vec![event("resolve"), event("trigger")],
        NoticeState::Message => vec![event("trigger"), event("resolve")],
        NoticeState::Open | NoticeState::Test | NoticeState::Other(_) => vec![event("trigger")],
    }
}

/// One alert for each problem, because its labels must not change while it lasts.
fn alert(told: &ReportedProblem, message: &NotificationMessage) -> Value {
    let ends_ms = match () {
        () if matches!(message.state, NoticeState::Message | NoticeState::Test) => message.sent_ms + BRIEF_MS,
        // Alertmanager keeps the later end, unless this one has passed by its own clock.
        () if told.is_over => message.began_ms.max(message.sent_ms.saturating_sub(BRIEF_MS)),
        () => message.sent_ms + YEAR_MS,
    };
    let time = |ms| humantime::format_rfc3339_millis(from_unix_ms(ms)).to_string();
    json!({
        "labels": {
            "alertname": "PalisadeIncident",
            "cluster": message.cluster,
            "incident": message.id,
            "problem": told.number.to_string(),
            "event": told.event,
            "severity": severity(told.event, message),
        },
        "annotations": { "summary": told.summary, "description": told.details },
        "generatorURL": message.link.as_deref().unwrap_or_default(),
        "startsAt": time(message.began_ms),
        "endsAt": time(ends_ms),
    })
}

/// Each field is escaped as the media type needs it.
fn filled(webhook: &Webhook, message: &NotificationMessage) -> HttpPost {
    let media_type = webhook.media_type();
    let escaped = |text: &str| match () {
        () if media_type.ends_with("json") => {
            let quoted = Value::from(text).to_string();
            quoted.get(1..quoted.len() - 1).unwrap_or_default().to_owned()
        }
        () if media_type.ends_with("x-www-form-urlencoded") => {
            text.bytes().fold(String::new(), |mut all, byte| {
                let _ = if byte.is_ascii_alphanumeric() {
                    write!(all, "{}", char::from(byte))
                } else {
                    write!(all, "%{byte:02X}")
                };
                all
            })
        }
        () if media_type.ends_with("ml") => text
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&quot;")
            .replace('\'', "&#39;"),
        () => text.to_owned(),
    };
    let fields = json!(message);
    let piece = |piece: &TemplatePiece| match piece {
        TemplatePiece::Text(text) => text.clone(),
        TemplatePiece::Field(name) => escaped(fields.get(name).and_then(Value::as_str).unwrap_or_default()),
    };
    let charset = if media_type.starts_with("text/") { "; charset=utf-8" } else { "" };
    HttpPost {
        headers: vec![("Content-Type", format!("{media_type}{charset}"))],
        body: webhook.template.iter().map(piece).collect(),
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::notices::Notices;

    use super::super::incidents::{self, ObservedProblem};
    use super::super::tests::{channel, sender};
    use super::*;

    fn bodies(settings: &str, url: &str, message: &NotificationMessage) -> Vec<String> {
        let channel = channel(&format!("webhook = {{ file = '/u' }}\n{settings}"));
        let webhook = channel.webhook().unwrap();
        let key = webhook.routing_key.as_ref().map(|_| "key");
        build_posts(webhook, url, key, message).unwrap().into_iter().map(|post| post.body).collect()
    }

    /// The largest incident, of these words.
    fn message(words: &str) -> NotificationMessage {
        let mut notices = Notices::default();
        for number in 0..7 {
            let text = format!("{number} {}", words.repeat(600));
            incidents::add_problem(
                &mut notices,
                &ObservedProblem::new(&text, NotifyEvent::WorkloadOrQuorumDown, &text, &text),
                0,
            );
        }
        NotificationMessage::from_notice(&notices.all[0], &channel("mail = ['root']"), &sender("edge"), 0)
    }

    #[test]
    fn each_service_gets_the_text_within_its_limit_and_as_text() {
        let words = "<!channel> & @everyone *a* [b](c) \"ä\\";
        for (settings, place, limit, escaped) in [
            ("", "/text", 2000, words),
            ("format = 'slack'", "/text", 4000, "&lt;!channel&gt; &amp; @everyone"),
            ("format = 'discord'", "/content", 2000, "\\<!channel> & @everyone \\*a\\* \\[b](c)"),
            ("format = 'telegram'", "/text", 4096, words),
            ("format = 'teams'", "/attachments/0/content/body/1/inlines/0/text", 4096, words),
            ("routing_key = { file = '/r' }", "/payload/summary", 1024, words),
            ("format = 'alertmanager'", "/6/annotations/summary", 1024, words),
            ("template = '{\"a\": {\"b\": \"{{ Text }}\"}}'", "/a/b", 2000, words),
        ] {
            let [.., body] = &bodies(settings, "https://h/?chat_id=-5", &message(words))[..] else {
                panic!("{settings}")
            };
            let sent: Value = serde_json::from_str(body).unwrap();
            let text =
                sent.pointer(place).and_then(Value::as_str).unwrap_or_else(|| panic!("{settings}: {body}"));
            assert!(
                text.len() <= limit && body.len() < 28_000 && text.contains(escaped),
                "{settings}: {text}"
            );
        }
        let [ntfy, form] = ["format = 'ntfy'", "template = 's={{state}}&t={{subject}}'\nheaders = { content-type = 'application/x-www-form-urlencoded' }"]
            .map(|settings| bodies(settings, "https://h/", &message("a&b=")).concat());
        assert!(ntfy.starts_with("[edge] DOWN: 0 a&b=") && ntfy.len() <= 4096, "{ntfy}");
        assert!(form.starts_with("s=open&t=%5Bedge%5D%20DOWN%3A%200%20a%26b%3D"), "{form}");
        assert!(
            bodies("template = '{{subject}}'", "https://h/", &message("\""))
                .concat()
                .starts_with("[edge] DOWN: 0 \"\"")
        );
        assert!(
            NotificationMessage::test_message(&sender("edge"), 0)
                .text_within(usize::MAX, str::to_owned)
                .len()
                > 4096
        );
    }

    #[test]
    fn pagerduty_calls_again_when_an_incident_gets_worse() {
        for (state, calls_anew, actions) in [
            (NoticeState::Open, false, "trigger"),
            (NoticeState::Open, true, "resolve trigger"),
            (NoticeState::Acknowledged, false, "acknowledge"),
            (NoticeState::Resolved, false, "resolve"),
            (NoticeState::Message, false, "trigger resolve"),
        ] {
            let mut message = message("x");
            (message.state, message.needs_new_alert) = (state, calls_anew);
            let action = |body: &String| {
                serde_json::from_str::<Value>(body).unwrap()["event_action"].as_str().unwrap().to_owned()
            };
            let sent = bodies("routing_key = { file = '/r' }", "https://h/", &message);
            assert_eq!(sent.iter().map(action).collect::<Vec<_>>().join(" "), actions);
        }
    }

    #[test]
    fn a_url_at_which_the_own_json_shows_nothing_gets_its_format() {
        for (url, format) in [
            ("https://Discord.com/api/webhooks/1/x?wait=true", WebhookFormat::Discord),
            ("https://discord.com/api/webhooks/1/x/slack", WebhookFormat::Json),
            ("https://notdiscord.com/api/webhooks/1/x", WebhookFormat::Json),
            ("https://a.b.environment.api.powerplatform.com:443/x", WebhookFormat::Teams),
            ("https://events.eu.pagerduty.com/v2/enqueue", WebhookFormat::PagerDuty),
            ("http://10.0.0.1:9093/api/v2/alerts", WebhookFormat::Alertmanager),
        ] {
            assert_eq!(WebhookFormat::from_url(url), format, "{url}");
        }
    }
}

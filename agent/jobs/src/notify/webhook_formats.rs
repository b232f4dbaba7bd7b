//! Converts a message into the HTTP requests that each supported service expects.
//!
//! The text is shortened to the service's limit. It is also escaped, so that quotes from devices and
//! operators cannot turn into markup or mentions.

use palisade_client::format_versions::NOTIFICATION;
use palisade_client::notices::{NoticeState, NotifyEvent};
use palisade_config::{TemplatePiece, Webhook, WebhookFormat};
use palisade_os::time::from_unix_ms;
use serde_json::{Value, json};

use super::message::{MAX_TEXT_BYTES, NotificationMessage, ReportedProblem, encode_header};

/// Slack truncates a longer text. Telegram rejects more than 4096 characters, and ntfy turns more than 4096
/// bytes into an attachment.
const MAX_CHAT_BYTES: usize = 4000;
/// Teams accepts 28 KB, including the JSON around the text.
const MAX_TEAMS_BYTES: usize = 12_000;
/// How long the Alertmanager alert for a one-off message or a test fires.
const SHORT_ALERT_MS: u64 = 300_000;
/// How long the Alertmanager alert for an open problem fires. Alertmanager treats an expired alert as
/// resolved, so this has to outlast any time in which the cluster sends nothing, such as a mute or a total
/// failure.
const OPEN_ALERT_MS: u64 = 365 * 24 * 3_600_000;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct HttpPost {
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: String,
}

impl HttpPost {
    fn json(body: String) -> Self {
        Self { headers: vec![("Content-Type", "application/json".to_owned())], body }
    }
}

impl From<Value> for HttpPost {
    fn from(body: Value) -> Self {
        Self::json(body.to_string())
    }
}

/// Returns the requests for a message, in the order in which they have to be sent.
pub(super) fn build_posts(
    webhook: &Webhook,
    url: &str,
    routing_key: Option<&str>,
    message: &NotificationMessage,
) -> Result<Vec<HttpPost>, String> {
    if !webhook.template.is_empty() {
        return Ok(vec![template_post(webhook, message)]);
    }

    let format = match webhook.format {
        Some(format) => format,
        None if routing_key.is_some() => WebhookFormat::PagerDuty,
        None => WebhookFormat::from_url(url),
    };
    let post = match format {
        WebhookFormat::Json => HttpPost::json(generic_json(message)?),
        WebhookFormat::Slack => {
            json!({ "text": message.text_within(MAX_CHAT_BYTES, escape_angle_brackets), "mrkdwn": false })
                .into()
        }
        WebhookFormat::Discord => {
            let content = message.text_within(MAX_TEXT_BYTES, escape_markdown);
            json!({ "content": content, "allowed_mentions": { "parse": [] } }).into()
        }
        WebhookFormat::Teams => teams_card(&message.text_within(MAX_TEAMS_BYTES, str::to_owned)).into(),
        WebhookFormat::Telegram => telegram_post(url, message)?,
        WebhookFormat::Ntfy => ntfy_post(message),
        WebhookFormat::PagerDuty => {
            let routing_key = routing_key.ok_or(
                "PagerDuty needs the integration key of the service. Add `routing_key` to the channel",
            )?;
            return Ok(pagerduty_posts(routing_key, message));
        }
        WebhookFormat::Alertmanager => message
            .problems
            .iter()
            .map(|problem| alertmanager_alert(problem, message))
            .collect::<Value>()
            .into(),
    };
    Ok(vec![post])
}

fn telegram_post(url: &str, message: &NotificationMessage) -> Result<HttpPost, String> {
    let chat_id = url.split(['?', '&']).find_map(|parameter| parameter.strip_prefix("chat_id="));
    let chat_id = chat_id.ok_or("the URL names no chat. End it with /sendMessage?chat_id=NUMBER")?;
    let text = message.text_within(MAX_CHAT_BYTES, str::to_owned);
    Ok(json!({ "chat_id": chat_id.replace("%40", "@"), "text": text }).into())
}

fn ntfy_post(message: &NotificationMessage) -> HttpPost {
    let needs_action = matches!(message.state, NoticeState::Open | NoticeState::Test);
    let priority = if is_outage(message.event) && needs_action { "urgent" } else { "default" };
    let mut headers = vec![
        ("Content-Type", "text/plain; charset=utf-8".to_owned()),
        ("Title", encode_header(&message.subject).replace('\n', "")),
        ("Priority", priority.to_owned()),
    ];
    if let Some(link) = &message.link {
        headers.push(("Click", link.clone()));
    }
    HttpPost { headers, body: message.text_within(MAX_CHAT_BYTES, str::to_owned) }
}

/// Returns Palisade's own JSON, which is sent to commands and to webhooks without a specific format.
pub(super) fn generic_json(message: &NotificationMessage) -> Result<String, String> {
    serde_json::to_string(&NOTIFICATION.versioned(message)).map_err(|error| error.to_string())
}

fn is_outage(event: NotifyEvent) -> bool {
    matches!(event, NotifyEvent::WorkloadOrQuorumDown | NotifyEvent::HostLost)
}

fn severity(event: NotifyEvent, message: &NotificationMessage) -> &'static str {
    if message.state == NoticeState::Message {
        "info"
    } else if is_outage(event) {
        "critical"
    } else {
        "warning"
    }
}

/// Escapes Markdown for Discord. Paired backticks are kept, because Discord shows the text between them
/// verbatim.
fn escape_markdown(text: &str) -> String {
    let mut escaped = String::new();
    for line in text.split_inclusive('\n') {
        let has_paired_backticks = line.matches('`').count().is_multiple_of(2);
        let mut is_in_code = false;
        for character in line.chars() {
            if character == '`' && has_paired_backticks {
                is_in_code = !is_in_code;
            } else if !is_in_code && "\\`*_~|[<".contains(character) {
                escaped.push('\\');
            }
            escaped.push(character);
        }
    }
    escaped
}

/// Builds an Adaptive Card. The text needs no escaping, because a `TextRun` does not interpret Markdown.
fn teams_card(text: &str) -> Value {
    let block = |(index, line): (usize, &str)| {
        let weight = if index == 0 { "Bolder" } else { "Default" };
        json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": line.trim(), "weight": weight }] })
    };
    let body: Vec<Value> = text.lines().filter(|line| !line.is_empty()).enumerate().map(block).collect();
    let card =
        json!({ "type": "AdaptiveCard", "version": "1.2", "body": body, "msteams": { "width": "Full" } });
    json!({ "type": "message", "attachments": [{ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card }] })
}

/// Builds the events for PagerDuty's Events API v2.
///
/// Triggering an alert that is already open pages nobody. So if an incident gets worse, its alert is resolved
/// and triggered again. A new incident also starts with a `resolve`, because a rebuilt cluster reuses
/// incident numbers, and an old alert with the same key may still be open.
fn pagerduty_posts(routing_key: &str, message: &NotificationMessage) -> Vec<HttpPost> {
    let event = |action: &str| {
        let payload = json!({
            "summary": message.subject,
            "source": message.cluster,
            "severity": severity(message.event, message),
            "class": message.event,
            "custom_details": { "text": message.text_within(MAX_CHAT_BYTES, str::to_owned), "sent_by": message.sent_by },
        });
        let mut event = json!({ "routing_key": routing_key, "event_action": action, "dedup_key": message.id, "client": "Palisade", "payload": payload });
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

/// Builds the Alertmanager alert for one problem. Each problem has its own alert, because the labels of an
/// alert cannot change.
fn alertmanager_alert(problem: &ReportedProblem, message: &NotificationMessage) -> Value {
    let ends_ms = if matches!(message.state, NoticeState::Message | NoticeState::Test) {
        message.sent_ms + SHORT_ALERT_MS
    } else if problem.is_over {
        // Alertmanager accepts an earlier end time for an alert only if that time has passed by its own
        // clock. Its clock may be behind ours, so the end time is backdated.
        message.began_ms.max(message.sent_ms.saturating_sub(SHORT_ALERT_MS))
    } else {
        message.sent_ms + OPEN_ALERT_MS
    };
    let time = |ms| humantime::format_rfc3339_millis(from_unix_ms(ms)).to_string();
    json!({
        "labels": {
            "alertname": "PalisadeIncident",
            "cluster": message.cluster,
            "incident": message.id,
            "problem": problem.number.to_string(),
            "event": problem.event,
            "severity": severity(problem.event, message),
        },
        "annotations": { "summary": problem.summary, "description": problem.details },
        "generatorURL": message.link.as_deref().unwrap_or_default(),
        "startsAt": time(message.began_ms),
        "endsAt": time(ends_ms),
    })
}

/// Fills in the administrator's own template.
fn template_post(webhook: &Webhook, message: &NotificationMessage) -> HttpPost {
    let media_type = webhook.media_type();
    let fields = json!(message);
    let render_piece = |piece: &TemplatePiece| match piece {
        TemplatePiece::Text(text) => text.clone(),
        TemplatePiece::Field(name) => {
            escape_field(fields.get(name).and_then(Value::as_str).unwrap_or_default(), &media_type)
        }
    };
    let charset = if media_type.starts_with("text/") { "; charset=utf-8" } else { "" };
    HttpPost {
        headers: vec![("Content-Type", format!("{media_type}{charset}"))],
        body: webhook.template.iter().map(render_piece).collect(),
    }
}

/// Escapes a value for a template of the given media type.
fn escape_field(text: &str, media_type: &str) -> String {
    if media_type.ends_with("json") {
        let quoted = Value::from(text).to_string();
        quoted.get(1..quoted.len() - 1).unwrap_or_default().to_owned()
    } else if media_type.ends_with("x-www-form-urlencoded") {
        percent_encode(text)
    } else if media_type.ends_with("ml") {
        // This covers XML and HTML.
        escape_angle_brackets(text).replace('"', "&quot;").replace('\'', "&#39;")
    } else {
        text.to_owned()
    }
}

fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() {
            encoded.push(char::from(byte));
        } else {
            encoded += &format!("%{byte:02X}");
        }
    }
    encoded
}

/// Replaces `<`, `>` and `&` with HTML entities.
fn escape_angle_brackets(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use palisade_client::notices::Notices;

    use super::super::incidents::{self, ObservedProblem};
    use super::super::tests::{channel, origin};
    use super::*;

    fn request_bodies(settings: &str, url: &str, message: &NotificationMessage) -> Vec<String> {
        let channel = channel(&format!("webhook = {{ file = '/u' }}\n{settings}"));
        let webhook = channel.webhook().unwrap();
        let routing_key = webhook.routing_key.as_ref().map(|_| "key");
        build_posts(webhook, url, routing_key, message).unwrap().into_iter().map(|post| post.body).collect()
    }

    /// Builds the message for an incident of the maximum size, whose texts repeat `words`.
    fn largest_message(words: &str) -> NotificationMessage {
        let mut notices = Notices::default();
        for number in 0..7 {
            let text = format!("{number} {}", words.repeat(600));
            incidents::add_problem(
                &mut notices,
                &ObservedProblem::new(&text, NotifyEvent::WorkloadOrQuorumDown, &text, &text),
                0,
            );
        }
        NotificationMessage::from_notice(&notices.all[0], &channel("mail = ['root']"), &origin("edge"), 0)
    }

    #[test]
    fn each_service_gets_escaped_text_within_its_limit() {
        let words = "<!channel> & @everyone *a* [b](c) \"ä\\";
        for (settings, pointer, limit, escaped) in [
            ("", "/text", 2000, words),
            ("format = 'slack'", "/text", 4000, "&lt;!channel&gt; &amp; @everyone"),
            ("format = 'discord'", "/content", 2000, "\\<!channel> & @everyone \\*a\\* \\[b](c)"),
            ("format = 'telegram'", "/text", 4096, words),
            ("format = 'teams'", "/attachments/0/content/body/1/inlines/0/text", 4096, words),
            ("routing_key = { file = '/r' }", "/payload/summary", 1024, words),
            ("format = 'alertmanager'", "/6/annotations/summary", 1024, words),
            ("template = '{\"a\": {\"b\": \"{{ Text }}\"}}'", "/a/b", 2000, words),
        ] {
            let [.., body] = &request_bodies(settings, "https://h/?chat_id=-5", &largest_message(words))[..]
            else {
                panic!("{settings}")
            };
            let sent: Value = serde_json::from_str(body).unwrap();
            let text =
                sent.pointer(pointer).and_then(Value::as_str).unwrap_or_else(|| panic!("{settings}: {body}"));
            assert!(
                text.len() <= limit && body.len() < 28_000 && text.contains(escaped),
                "{settings}: {text}"
            );
        }
        let [ntfy, form] = ["format = 'ntfy'", "template = 's={{state}}&t={{subject}}'\nheaders = { content-type = 'application/x-www-form-urlencoded' }"]
            .map(|settings| request_bodies(settings, "https://h/", &largest_message("a&b=")).concat());
        assert!(ntfy.starts_with("[edge] DOWN: 0 a&b=") && ntfy.len() <= 4096, "{ntfy}");
        assert!(form.starts_with("s=open&t=%5Bedge%5D%20DOWN%3A%200%20a%26b%3D"), "{form}");
        assert!(
            request_bodies("template = '{{subject}}'", "https://h/", &largest_message("\""))
                .concat()
                .starts_with("[edge] DOWN: 0 \"\"")
        );
        assert!(
            NotificationMessage::test_message(&origin("edge"), 0)
                .text_within(usize::MAX, str::to_owned)
                .len()
                > 4096
        );
    }

    #[test]
    fn pagerduty_pages_again_when_an_incident_gets_worse() {
        for (state, needs_new_alert, actions) in [
            (NoticeState::Open, false, "trigger"),
            (NoticeState::Open, true, "resolve trigger"),
            (NoticeState::Acknowledged, false, "acknowledge"),
            (NoticeState::Resolved, false, "resolve"),
            (NoticeState::Message, false, "trigger resolve"),
        ] {
            let mut message = largest_message("x");
            message.state = state;
            message.needs_new_alert = needs_new_alert;
            let action = |body: &String| {
                serde_json::from_str::<Value>(body).unwrap()["event_action"].as_str().unwrap().to_owned()
            };
            let sent = request_bodies("routing_key = { file = '/r' }", "https://h/", &message);
            assert_eq!(sent.iter().map(action).collect::<Vec<_>>().join(" "), actions);
        }
    }

    #[test]
    fn format_is_detected_from_the_url() {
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

//! The words of a notification, as a mail and as JSON. Texts of the configuration and of devices stay text in both.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palisade_client::notices::{Item, Notice, NoticeState, NotifyEvent};
use palisade_core::config::Channel;
use serde::Serialize;

use crate::one_line;
use crate::time::shown_ms;

/// The most bytes of a problem in a subject.
const SUBJECT_MAX: usize = 100;
/// The bytes of one encoded word of a header, which then has at most 75 characters (RFC 2047).
const WORD_MAX: usize = 39;

/// One message. A webhook and a command get it as JSON.
#[derive(Debug, Serialize)]
pub(super) struct Message {
    /// The same in all messages about one incident, whichever host sends them.
    pub(super) id: String,
    cluster: String,
    /// The number of the incident or message. A test has 0.
    pub(super) incident: u32,
    pub(super) state: NoticeState,
    /// The kind of its worst problem.
    event: NotifyEvent,
    pub(super) subject: String,
    /// All of it for people. Chat programs show this field.
    pub(super) text: String,
    began: String,
    sent_by: String,
    problems: Vec<Told>,
    #[serde(skip)]
    sent_ms: u64,
}

#[derive(Debug, Serialize)]
struct Told {
    event: NotifyEvent,
    what: String,
    more: String,
    is_over: bool,
}

impl Message {
    /// The notice, as far as the channel wants its events.
    pub(super) fn of(notice: &Notice, channel: &Channel, cluster: &str, host: &str, now_ms: u64) -> Self {
        let items =
            notice.items.iter().filter(|item| channel.events.contains(&item.event)).cloned().collect();
        Self::new(
            Notice { items, ..notice.clone() },
            channel.repeat.map(|repeat| repeat.to_string()),
            cluster,
            host,
            now_ms,
        )
    }

    /// It reads like a real one, because a filter for spam may let only harmless messages pass.
    pub(super) fn test(cluster: &str, host: &str, now_ms: u64) -> Self {
        let item = Item {
            has_remedy: true,
            key: String::new(),
            event: NotifyEvent::Down,
            what: "example is down (this is a TEST, and nothing is wrong)".to_owned(),
            more: "Its host is lost, and no fence device has confirmed that the host is off. `palisade status` shows what helps".to_owned(),
            is_over: false,
            added: 0,
            changed: 0,
        };
        let real = Self::new(
            Notice { began_ms: now_ms, items: vec![item], ..Notice::default() },
            None,
            cluster,
            host,
            now_ms,
        );
        Self { id: format!("{cluster}-test-{now_ms}"), state: NoticeState::Test, ..real }
    }

    fn new(mut notice: Notice, repeat: Option<String>, cluster: &str, host: &str, now_ms: u64) -> Self {
        notice.items.sort_by_key(|item| (item.is_over, item.event));
        let (state, number, began) = (notice.state(), notice.number, shown_ms(notice.began_ms));
        let (event, what) = notice.worst().map_or((NotifyEvent::Alarm, ""), |item| (item.event, &item.what));
        let label = if matches!(state, NoticeState::Open | NoticeState::Message) {
            event.to_string()
        } else {
            state.to_string()
        };
        let others = notice.items.iter().filter(|item| !item.is_over).count().saturating_sub(1);
        let others = if others > 0 { format!(" (and {others} more)") } else { String::new() };
        let subject =
            format!("[{cluster}] {}: {}{others}", label.to_uppercase(), one_line(what, SUBJECT_MAX));
        let mut text = format!("{subject}\n");
        for item in &notice.items {
            let label = if item.is_over && !notice.is_message {
                "OVER".to_owned()
            } else {
                item.event.to_string().to_uppercase()
            };
            text += &format!("\n{label}: {}\n", item.what);
            if !item.more.is_empty() && (!item.is_over || item.event == NotifyEvent::Lost) {
                text += &format!("  {}\n", item.more);
            }
        }
        let kind = if notice.is_message { "Message" } else { "Incident" };
        text += &format!("\n{kind} {number} of cluster {cluster}, since {began}. Sent by host {host}.\n");
        match (&notice.acknowledged, repeat) {
            (Some((by, _)), _) => text += &format!("Acknowledged by {by}.\n"),
            (None, Some(repeat)) if notice.is_open() => {
                text += &format!(
                    "It is repeated every {repeat} until you acknowledge it on the page, or run `palisade notify ack`.\n"
                );
            }
            (None, _) => {}
        }
        let told = |Item { event, what, more, is_over, .. }| Told { event, what, more, is_over };
        Self {
            id: format!("{cluster}-{number}"),
            cluster: cluster.to_owned(),
            incident: number,
            state,
            event,
            subject,
            text,
            began,
            sent_by: host.to_owned(),
            problems: notice.items.into_iter().map(told).collect(),
            sent_ms: now_ms,
        }
    }

    /// How a record names it.
    pub(super) fn name(&self) -> String {
        match &self.state {
            NoticeState::Test => "a test".to_owned(),
            NoticeState::Message => format!("message {}", self.incident),
            state @ (NoticeState::Open
            | NoticeState::Acknowledged
            | NoticeState::Resolved
            | NoticeState::Other(_)) => format!("incident {} ({state})", self.incident),
        }
    }

    /// The mail (RFC 5322), with the line ends that `sendmail` expects. All mails about an incident refer to one id, so they are one thread.
    pub(super) fn mail(&self, to: &[String], from: Option<&str>) -> String {
        let Self { id, sent_by, sent_ms, text, .. } = self;
        let from = from.map(|from| format!("From: Palisade <{from}>\n")).unwrap_or_default();
        let thread = format!("<{id}@palisade.invalid>");
        let sender = sent_by.replace('.', "-");
        format!(
            "{from}To: {}\nSubject: {}\nMessage-ID: <{id}.{sent_ms}.{sender}@palisade.invalid>\nIn-Reply-To: {thread}\nReferences: {thread}\n\
             Auto-Submitted: auto-generated\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n{text}",
            to.join(",\n "),
            header(&self.subject)
        )
    }
}

/// A text of one line as the value of a header. A mail program would decode a plain text that looks like an encoded word.
fn header(text: &str) -> String {
    if text.is_ascii() && !text.contains("=?") {
        return text.to_owned();
    }
    let (mut words, mut rest) = (Vec::new(), text);
    while !rest.is_empty() {
        let (word, after) = rest.split_at(rest.floor_char_boundary(WORD_MAX));
        words.push(format!("=?utf-8?B?{}?=", STANDARD.encode(word)));
        rest = after;
    }
    words.join("\n ")
}

#[cfg(test)]
mod tests {
    use palisade_client::notices::Notices;

    use super::super::incidents::{self, Seen};
    use super::*;

    #[test]
    fn the_text_of_a_device_adds_no_header_and_no_line() {
        for said in ["Gerät kaputt\r\nBcc: spy@example.org\n\n.\n\u{1b}[2J", "=?utf-8?B?eA==?="] {
            let mut notices = Notices::default();
            incidents::add(&mut notices, &Seen::new("k", NotifyEvent::Alarm, said, said), 0);
            let message = Message::new(notices.all.remove(0), None, "edge", "a", 7);
            let mail = message.mail(&["root".to_owned()], None);
            let (head, body) = mail.split_once("\n\n").unwrap();
            assert!(
                head.is_ascii() && !head.contains("Bcc") && head.lines().all(|line| line.len() <= 76),
                "{head}"
            );
            assert!(!body.contains(['\r', '\u{1b}']) && body.lines().all(|line| line != "."), "{body}");
            let words = head
                .split("=?utf-8?B?")
                .skip(1)
                .filter_map(|word| word.split_once("?="))
                .map(|(word, _)| STANDARD.decode(word).unwrap());
            assert_eq!(
                words.map(|word| String::from_utf8(word).unwrap()).collect::<String>(),
                message.subject
            );
        }
    }
}

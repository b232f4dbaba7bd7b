//! The words of a notification, as a mail and as JSON. Texts of the configuration and of devices stay text in both.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palisade_client::notices::{Notice, NoticeDelivery, NoticeProblem, NoticeState, NotifyEvent};
use palisade_config::NotifyChannel;
use palisade_proto::Duration;
use serde::Serialize;

use super::delivery_schedule::is_unreported;
use super::incidents::{ObservedProblem, new_notice_problem};
use crate::time::format_utc_ms;
use crate::truncate_line;

/// The most bytes of a problem in a subject.
const SUBJECT_MAX: usize = 100;
/// The most bytes of the field `text` in JSON. Discord takes no more, also at its URL for the format of Slack.
pub(super) const MAX_TEXT_BYTES: usize = 2000;
/// The bytes of one encoded word of a header, which then has at most 75 characters (RFC 2047).
const WORD_MAX: usize = 39;

/// Where a message comes from.
pub(super) struct NotificationOrigin {
    pub(super) cluster: String,
    pub(super) host: String,
    /// The URL of the cluster's page.
    pub(super) page_url: Option<String>,
}

/// One message. A webhook and a command get it as JSON.
#[derive(Debug, Serialize)]
pub(super) struct NotificationMessage {
    /// It is equal in all messages about one incident, whichever host sends them.
    pub(super) id: String,
    pub(super) cluster: String,
    /// The number of the incident or message. A test has 0.
    #[serde(rename = "incident")]
    pub(super) incident_number: u32,
    pub(super) state: NoticeState,
    /// The kind of its worst problem.
    pub(super) event: NotifyEvent,
    pub(super) subject: String,
    /// For people, within [`MAX_TEXT_BYTES`]. Chat programs show this field.
    pub(super) text: String,
    began: String,
    pub(super) sent_by: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<String>,
    /// What is new comes first.
    pub(super) problems: Vec<ReportedProblem>,
    #[serde(skip)]
    pub(super) began_ms: u64,
    #[serde(skip)]
    pub(super) sent_ms: u64,
    /// It is the first message, or something has gone down that the channel's earlier messages about this incident have not called down.
    #[serde(skip)]
    pub(super) needs_new_alert: bool,
    #[serde(skip)]
    footer: String,
}

#[derive(Debug, Serialize)]
pub(super) struct ReportedProblem {
    pub(super) event: NotifyEvent,
    #[serde(rename = "what")]
    pub(super) summary: String,
    #[serde(rename = "more")]
    pub(super) details: String,
    pub(super) is_over: bool,
    /// It tells the problems of one incident apart.
    #[serde(skip)]
    pub(super) number: u32,
}

impl NotificationMessage {
    /// The notice, as far as the channel wants its events.
    pub(super) fn from_notice(
        notice: &Notice,
        channel: &NotifyChannel,
        sender: &NotificationOrigin,
        now_ms: u64,
    ) -> Self {
        let mut notice = notice.clone();
        let is_wanted = |item: &NoticeProblem| channel.events.contains(&item.event);
        // A channel that no longer wants its problems has to resolve their alerts.
        let is_known = notice.deliveries.get(&channel.name).is_some_and(|sent| sent.has_open_alert);
        if is_known && !notice.problems.iter().any(is_wanted) {
            notice.problems.iter_mut().for_each(|item| item.is_over = true);
        } else {
            notice.problems.retain(is_wanted);
        }
        let sent = notice.deliveries.remove(&channel.name).unwrap_or_default();
        Self::new(notice, &sent, channel.repeat_interval, sender, now_ms)
    }

    /// It reads like a real one, because a filter for spam may let only harmless messages pass. It is as large as a real one can be.
    pub(super) fn test_message(sender: &NotificationOrigin, now_ms: u64) -> Self {
        let more = "Its host is lost, and no fence device has confirmed that the host is off. `palisade status` shows what helps. ".repeat(6);
        let item = |number| {
            let what = format!(
                "example{} is down (this is a TEST, and nothing is wrong)",
                "-more".repeat(number as usize)
            );
            new_notice_problem(
                &ObservedProblem::new("", NotifyEvent::WorkloadOrQuorumDown, &what, &more),
                number,
            )
        };
        let notice = Notice { began_ms: now_ms, problems: (0..7).map(item).collect(), ..Notice::default() };
        let real = Self::new(
            notice,
            &NoticeDelivery { delivered_revision: 7, ..NoticeDelivery::default() },
            None,
            sender,
            now_ms,
        );
        Self { id: format!("{}-test-{now_ms}", sender.cluster), state: NoticeState::Test, ..real }
    }

    fn new(
        mut notice: Notice,
        sent: &NoticeDelivery,
        repeat: Option<Duration>,
        NotificationOrigin { cluster, host, page_url: link }: &NotificationOrigin,
        now_ms: u64,
    ) -> Self {
        notice.problems.sort_by_key(|item| (!is_unreported(item, sent), item.is_over, item.event));
        let (state, number, began) = (notice.state(), notice.number, format_utc_ms(notice.began_ms));
        let (event, what) =
            notice.worst_problem().map_or((NotifyEvent::Alarm, ""), |item| (item.event, &item.description));
        let label = if matches!(state, NoticeState::Open | NoticeState::Message) {
            event.to_string()
        } else {
            state.to_string()
        };
        let others = notice.problems.iter().filter(|item| !item.is_over).count().saturating_sub(1);
        let others = if others > 0 { format!(" (and {others} more)") } else { String::new() };
        let subject =
            format!("[{cluster}] {}: {}{others}", label.to_uppercase(), truncate_line(what, SUBJECT_MAX));
        let kind = if notice.is_one_off_message { "Message" } else { "Incident" };
        let mut footer = String::new();
        if notice.unlisted_problem_count > 0 {
            footer += &format!(
                "\nProblems that no message has room for: {}. `palisade status` shows them.\n",
                notice.unlisted_problem_count
            );
        }
        if notice.dropped_notice_count > 0 {
            footer += &format!(
                "\nEarlier notifications that were given up, because a channel did not take them: {}.\n",
                notice.dropped_notice_count
            );
        }
        let (owner, id) = match &notice.host_without_quorum {
            Some(alone) => {
                (format!("host {alone} in cluster {cluster}"), format!("{cluster}-{alone}-{number}"))
            }
            None => (format!("cluster {cluster}"), format!("{cluster}-{number}")),
        };
        footer += &format!("\n{kind} {number} of {owner}, since {began}. Sent by host {host}.\n");
        match (&notice.acknowledged_by, repeat) {
            (Some((by, _)), _) => footer += &format!("Acknowledged by {by}.\n"),
            (None, Some(repeat)) if notice.is_open() => {
                footer += &format!(
                    "It is repeated every {repeat} until you acknowledge it in the web UI, or run `palisade notify ack`.\n"
                );
            }
            (None, _) => {}
        }
        footer.extend(link.iter().map(|link| format!("{link}\n")));
        let calls_anew = sent.delivered_count == 0
            || notice.problems.iter().any(|item| !item.is_over && is_unreported(item, sent));
        let told = |NoticeProblem {
                        event,
                        description: what,
                        reason_and_remedy: more,
                        is_over,
                        added_in_revision: added,
                        recovered_workload_count: back,
                        ..
                    }| {
            let what =
                if back > 0 && !is_over { format!("{what}. Of these, {back} run again") } else { what };
            ReportedProblem { event, summary: what, details: more, is_over, number: added }
        };
        let mut message = Self {
            id,
            cluster: cluster.to_owned(),
            incident_number: number,
            state,
            event,
            subject,
            text: String::new(),
            began,
            sent_by: host.to_owned(),
            link: link.clone(),
            problems: notice.problems.into_iter().map(told).collect(),
            began_ms: notice.began_ms.min(now_ms),
            sent_ms: now_ms,
            needs_new_alert: calls_anew,
            footer,
        };
        message.text = message.text_within(MAX_TEXT_BYTES, str::to_owned);
        message
    }

    /// The text with at most `max` bytes after `escape`. The explanations of the last problems are left out first, and then these problems.
    pub(super) fn text_within(&self, max: usize, escape: impl Fn(&str) -> String) -> String {
        let count = self.problems.len();
        let text = |(named, explained): (usize, usize)| {
            let mut text = format!("{}\n", self.subject);
            for (at, told) in self.problems.iter().enumerate().take(named) {
                let is_over = told.is_over && self.state != NoticeState::Message;
                let label = if is_over { "OVER".to_owned() } else { told.event.to_string().to_uppercase() };
                text += &format!("\n{label}: {}\n", told.summary);
                if at < explained
                    && !told.details.is_empty()
                    && (!told.is_over || told.event == NotifyEvent::HostLost)
                {
                    text += &format!("  {}\n", told.details);
                }
            }
            if named < count {
                text += &format!("\n`palisade status` shows {} more.\n", count - named);
            } else if explained < count {
                text += "\n`palisade status` shows the rest.\n";
            }
            escape(&(text + &self.footer))
        };
        let sizes = (1..=count)
            .rev()
            .map(|explained| (count, explained))
            .chain((0..count).rev().map(|named| (named, 1)));
        sizes
            .map(text)
            .find(|text| text.len() <= max)
            .unwrap_or_else(|| truncate_line(&escape(&self.subject), max))
    }

    /// How a record names it.
    pub(super) fn label(&self) -> String {
        match &self.state {
            NoticeState::Test => "a test".to_owned(),
            NoticeState::Message => format!("message {}", self.incident_number),
            state @ (NoticeState::Open
            | NoticeState::Acknowledged
            | NoticeState::Resolved
            | NoticeState::Other(_)) => format!("incident {} ({state})", self.incident_number),
        }
    }

    /// The mail (RFC 5322), with the line ends that `sendmail` expects. All mails about an incident refer to one id, so they are one thread.
    pub(super) fn to_mail(&self, to: &[String], from: Option<&str>) -> String {
        let (Self { id, sent_by, sent_ms, .. }, text) = (self, self.text_within(usize::MAX, str::to_owned));
        let sent =
            jiff::Timestamp::from_millisecond(i64::try_from(*sent_ms).unwrap_or(0)).unwrap_or_default();
        let date = sent.strftime("%a, %d %b %Y %H:%M:%S +0000");
        let from = from.map(|from| format!("From: Palisade <{from}>\n")).unwrap_or_default();
        let thread = format!("<{id}@palisade.invalid>");
        let sender = sent_by.replace('.', "-");
        format!(
            "Date: {date}\n{from}To: {}\nSubject: {}\nMessage-ID: <{id}.{sent_ms}.{sender}@palisade.invalid>\nIn-Reply-To: {thread}\nReferences: {thread}\n\
             Auto-Submitted: auto-generated\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n{text}",
            to.join(",\n "),
            encode_header(&self.subject)
        )
    }
}

/// A text of one line as the value of a header. A mail program would decode a plain text that looks like an encoded word.
pub(super) fn encode_header(text: &str) -> String {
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

    use super::super::incidents;
    use super::*;

    #[test]
    fn the_text_of_a_device_adds_no_header_and_no_line() {
        for said in ["Gerät kaputt\r\nBcc: spy@example.org\n\n.\n\u{1b}[2J", "=?utf-8?B?eA==?="] {
            let mut notices = Notices::default();
            incidents::add_problem(
                &mut notices,
                &ObservedProblem::new("k", NotifyEvent::Alarm, said, said),
                0,
            );
            let message = NotificationMessage::new(
                notices.all.remove(0),
                &NoticeDelivery::default(),
                None,
                &super::super::tests::sender("edge"),
                7,
            );
            let mail = message.to_mail(&["root".to_owned()], None);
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

//! Builds the text of a notification, and renders it as a mail or as JSON.
//!
//! A notification quotes the configuration and the responses of devices. These texts are encoded so that they
//! cannot add mail headers or otherwise change the structure of the message.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palisade_client::notices::{Notice, NoticeDelivery, NoticeProblem, NoticeState, NotifyEvent};
use palisade_config::NotifyChannel;
use palisade_proto::Duration;
use serde::Serialize;

use super::delivery_schedule::is_urgent_and_unreported;
use super::incidents::{ObservedProblem, new_notice_problem};
use crate::time::format_utc_ms;
use crate::truncate_line;

/// The limit for the problem's summary in a subject.
const MAX_SUBJECT_SUMMARY_BYTES: usize = 100;
/// The limit for the JSON field `text`. Discord accepts no more, not even at its Slack-compatible URL.
pub(super) const MAX_TEXT_BYTES: usize = 2000;
/// Encoding this many bytes keeps a header's encoded word within the 75 characters that RFC 2047 allows.
const MAX_ENCODED_WORD_BYTES: usize = 39;

/// Where a message comes from.
pub(super) struct NotificationOrigin {
    pub(super) cluster: String,
    pub(super) host: String,
    /// The URL of the cluster's web UI.
    pub(super) page_url: Option<String>,
}

/// One message to one channel. Generic webhooks and commands get it as JSON.
#[derive(Debug, Serialize)]
pub(super) struct NotificationMessage {
    /// Identifies the incident. All messages about it have this id, whichever host sends them.
    pub(super) id: String,
    pub(super) cluster: String,
    /// The number of the notice, or 0 for a test.
    #[serde(rename = "incident")]
    pub(super) incident_number: u32,
    pub(super) state: NoticeState,
    /// The kind of the worst problem.
    pub(super) event: NotifyEvent,
    pub(super) subject: String,
    /// The human-readable text, which chat programs display. Its length is at most [`MAX_TEXT_BYTES`].
    pub(super) text: String,
    began: String,
    pub(super) sent_by: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<String>,
    /// New urgent problems come first.
    pub(super) problems: Vec<ReportedProblem>,
    #[serde(skip)]
    pub(super) began_ms: u64,
    #[serde(skip)]
    pub(super) sent_ms: u64,
    /// Whether this is the first message about the incident, or has an urgent problem that the channel has
    /// not heard of.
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
    /// Distinguishes the problems of one incident.
    #[serde(skip)]
    pub(super) number: u32,
}

impl NotificationMessage {
    /// Builds the message about those problems of a notice that the channel subscribes to.
    pub(super) fn from_notice(
        notice: &Notice,
        channel: &NotifyChannel,
        origin: &NotificationOrigin,
        now_ms: u64,
    ) -> Self {
        let mut notice = notice.clone();
        let is_subscribed = |problem: &NoticeProblem| channel.events.contains(&problem.event);
        // If the channel has unsubscribed from all the problems, its open alert has to be resolved.
        let has_open_alert =
            notice.deliveries.get(&channel.name).is_some_and(|delivery| delivery.has_open_alert);
        if has_open_alert && !notice.problems.iter().any(is_subscribed) {
            for problem in &mut notice.problems {
                problem.is_over = true;
            }
        } else {
            notice.problems.retain(is_subscribed);
        }
        let delivery = notice.deliveries.remove(&channel.name).unwrap_or_default();
        Self::new(notice, &delivery, channel.repeat_interval, origin, now_ms)
    }

    /// Builds a test message that looks like a real one, and is as large as a real one can be. A short and
    /// harmless message might pass a spam filter or a size limit that a real one does not.
    pub(super) fn test_message(origin: &NotificationOrigin, now_ms: u64) -> Self {
        let details = "Its host is unreachable, and no fence device has confirmed that it is off. Run `palisade status` for details. ".repeat(6);
        let example_problem = |number| {
            let summary = format!(
                "example{} is down (this is a TEST, and nothing is wrong)",
                "-more".repeat(number as usize)
            );
            new_notice_problem(
                &ObservedProblem::new("", NotifyEvent::WorkloadOrQuorumDown, &summary, &details),
                number,
            )
        };
        let notice =
            Notice { began_ms: now_ms, problems: (0..7).map(example_problem).collect(), ..Notice::default() };
        let message = Self::new(
            notice,
            &NoticeDelivery { delivered_revision: 7, ..NoticeDelivery::default() },
            None,
            origin,
            now_ms,
        );
        Self { id: format!("{}-test-{now_ms}", origin.cluster), state: NoticeState::Test, ..message }
    }

    /// Builds the message about `notice`. `delivery` describes the previous message about it to the same
    /// channel.
    fn new(
        mut notice: Notice,
        delivery: &NoticeDelivery,
        repeat_interval: Option<Duration>,
        origin: &NotificationOrigin,
        now_ms: u64,
    ) -> Self {
        notice.problems.sort_by_key(|problem| {
            (!is_urgent_and_unreported(problem, delivery), problem.is_over, problem.event)
        });
        let needs_new_alert = delivery.delivered_count == 0
            || notice
                .problems
                .iter()
                .any(|problem| !problem.is_over && is_urgent_and_unreported(problem, delivery));
        let event = notice.worst_problem().map_or(NotifyEvent::Alarm, |problem| problem.event);

        let NotificationOrigin { cluster, host, page_url } = origin;
        let id = match &notice.host_without_quorum {
            Some(isolated_host) => format!("{cluster}-{isolated_host}-{}", notice.number),
            None => format!("{cluster}-{}", notice.number),
        };
        let mut message = Self {
            id,
            cluster: cluster.clone(),
            incident_number: notice.number,
            state: notice.state(),
            event,
            subject: subject(&notice, event, cluster),
            text: String::new(),
            began: format_utc_ms(notice.began_ms),
            sent_by: host.clone(),
            link: page_url.clone(),
            began_ms: notice.began_ms.min(now_ms),
            sent_ms: now_ms,
            needs_new_alert,
            footer: footer(&notice, repeat_interval, origin),
            problems: notice.problems.into_iter().map(ReportedProblem::from).collect(),
        };
        message.text = message.text_within(MAX_TEXT_BYTES, str::to_owned);
        message
    }

    /// Returns the longest version of the text that fits into `max_bytes` after it has been escaped. The
    /// details of the last problems are dropped first, then those problems themselves, and finally everything
    /// but the subject.
    pub(super) fn text_within(&self, max_bytes: usize, escape: impl Fn(&str) -> String) -> String {
        let count = self.problems.len();
        let with_fewer_details =
            (1..=count).rev().map(|detailed_count| self.render_text(count, detailed_count));
        let with_fewer_problems = (0..count).rev().map(|listed_count| self.render_text(listed_count, 1));
        with_fewer_details
            .chain(with_fewer_problems)
            .map(|text| escape(&text))
            .find(|text| text.len() <= max_bytes)
            .unwrap_or_else(|| truncate_line(&escape(&self.subject), max_bytes))
    }

    /// Renders the first `listed_count` problems, with details for the first `detailed_count`.
    fn render_text(&self, listed_count: usize, detailed_count: usize) -> String {
        let mut text = format!("{}\n", self.subject);
        for (index, problem) in self.problems.iter().enumerate().take(listed_count) {
            // A one-off message is stored as a problem that is over, but is not shown that way.
            let is_over = problem.is_over && self.state != NoticeState::Message;
            let label = if is_over { "OVER".to_owned() } else { problem.event.to_string().to_uppercase() };
            text += &format!("\n{label}: {}\n", problem.summary);

            let are_details_relevant = !problem.is_over || problem.event == NotifyEvent::HostLost;
            if index < detailed_count && are_details_relevant && !problem.details.is_empty() {
                text += &super::incidents::format_details(&problem.details);
            }
        }

        let count = self.problems.len();
        if listed_count < count {
            text += &format!("\nRun `palisade status` to see {} more.\n", count - listed_count);
        } else if detailed_count < count {
            text += "\nRun `palisade status` to see the rest.\n";
        }
        text + &self.footer
    }

    /// Returns how the journal refers to this message.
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

    /// Renders a mail (RFC 5322) with the line endings that `sendmail` expects. All mails about an incident
    /// refer to the same id, so that they form one thread.
    pub(super) fn to_mail(&self, to: &[String], from: Option<&str>) -> String {
        let Self { id, sent_by, sent_ms, .. } = self;
        let text = self.text_within(usize::MAX, str::to_owned);
        let sent_at =
            jiff::Timestamp::from_millisecond(i64::try_from(*sent_ms).unwrap_or(0)).unwrap_or_default();
        let date = sent_at.strftime("%a, %d %b %Y %H:%M:%S +0000");
        let from = from.map(|from| format!("From: Palisade <{from}>\n")).unwrap_or_default();
        let thread = format!("<{id}@palisade.invalid>");
        let host = sent_by.replace('.', "-");
        format!(
            "Date: {date}\n{from}To: {}\nSubject: {}\nMessage-ID: <{id}.{sent_ms}.{host}@palisade.invalid>\nIn-Reply-To: {thread}\nReferences: {thread}\n\
             Auto-Submitted: auto-generated\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n{text}",
            to.join(",\n "),
            encode_header(&self.subject)
        )
    }
}

impl From<NoticeProblem> for ReportedProblem {
    fn from(problem: NoticeProblem) -> Self {
        let summary = if problem.recovered_workload_count > 0 && !problem.is_over {
            format!(
                "{}. Of these, {} are running again",
                problem.description, problem.recovered_workload_count
            )
        } else {
            problem.description
        };
        Self {
            event: problem.event,
            summary,
            details: problem.reason_and_remedy,
            is_over: problem.is_over,
            number: problem.added_in_revision,
        }
    }
}

/// Returns a subject such as `[edge] DOWN: db is down (and 2 more)`.
fn subject(notice: &Notice, event: NotifyEvent, cluster: &str) -> String {
    let state = notice.state();
    let label = if matches!(state, NoticeState::Open | NoticeState::Message) {
        event.to_string()
    } else {
        state.to_string()
    };
    let summary = notice.worst_problem().map_or("", |problem| &problem.description);
    let other_count = notice.problems.iter().filter(|problem| !problem.is_over).count().saturating_sub(1);
    let others = if other_count > 0 { format!(" (and {other_count} more)") } else { String::new() };
    format!(
        "[{cluster}] {}: {}{others}",
        label.to_uppercase(),
        truncate_line(summary, MAX_SUBJECT_SUMMARY_BYTES)
    )
}

fn footer(notice: &Notice, repeat_interval: Option<Duration>, origin: &NotificationOrigin) -> String {
    let mut footer = String::new();
    if notice.unlisted_problem_count > 0 {
        footer += &format!(
            "\nProblems that did not fit into any message: {}. Run `palisade status` to see them.\n",
            notice.unlisted_problem_count
        );
    }
    if notice.dropped_notice_count > 0 {
        footer += &format!(
            "\nEarlier notifications that were dropped, because a channel did not accept them: {}.\n",
            notice.dropped_notice_count
        );
    }

    let NotificationOrigin { cluster, host, page_url } = origin;
    let kind = if notice.is_one_off_message { "Message" } else { "Incident" };
    let owner = match &notice.host_without_quorum {
        Some(isolated_host) => format!("host {isolated_host} in cluster {cluster}"),
        None => format!("cluster {cluster}"),
    };
    let began = format_utc_ms(notice.began_ms);
    footer += &format!("\n{kind} {} of {owner}, since {began}. Sent by host {host}.\n", notice.number);

    if let Some((operator, _)) = &notice.acknowledged_by {
        footer += &format!("Acknowledged by {operator}.\n");
    } else if let Some(interval) = repeat_interval
        && notice.is_open()
    {
        footer += &format!(
            "It is repeated every {interval} until you acknowledge it in the web UI, or run `palisade notify ack`.\n"
        );
    }
    if let Some(url) = page_url {
        footer += &format!("{url}\n");
    }
    footer
}

/// Encodes one line of text for a mail header (RFC 2047). ASCII is left as it is, unless it contains `=?`,
/// which a mail program would take for the start of an encoded word.
pub(super) fn encode_header(text: &str) -> String {
    if text.is_ascii() && !text.contains("=?") {
        return text.to_owned();
    }
    let mut words = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (word, after) = rest.split_at(rest.floor_char_boundary(MAX_ENCODED_WORD_BYTES));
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
    fn the_remedy_follows_the_cause_on_its_own_line_even_if_the_cause_is_too_long() {
        for cause in ["a is off".to_owned(), "a is off. ".repeat(100)] {
            let details = incidents::join_cause_and_remedy(&cause, "Run `palisade unfence a`");
            let stored = ObservedProblem::new("k", NotifyEvent::Alarm, "summary", &details).details;
            let text = incidents::format_details(&stored);
            assert!(text.starts_with("  a is off"), "{text}");
            assert!(text.ends_with("\n  What to do: Run `palisade unfence a`\n"), "{text}");
        }
    }

    #[test]
    fn text_from_a_device_cannot_inject_mail_headers_or_lines() {
        for device_text in ["Gerät kaputt\r\nBcc: spy@example.org\n\n.\n\u{1b}[2J", "=?utf-8?B?eA==?="] {
            let mut notices = Notices::default();
            incidents::add_problem(
                &mut notices,
                &ObservedProblem::new("k", NotifyEvent::Alarm, device_text, device_text),
                0,
            );
            let message = NotificationMessage::new(
                notices.all.remove(0),
                &NoticeDelivery::default(),
                None,
                &super::super::tests::origin("edge"),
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

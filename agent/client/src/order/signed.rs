//! The text format of a signed order, which an operator sends to an agent through the MQTT broker.
//!
//! The message is ten lines of readable text, followed by one or two signatures from
//! `ssh-keygen -Y sign -n palisade-order` (see OpenSSH's PROTOCOL.sshsig). Each order is addressed to a
//! single host. To reject a replay, only that host has to remember the orders that it has accepted.
//!
//! Version 2 adds an eleventh line with the backup or time that a plan (an automated runbook) restores.
//! Version 3 adds a final line that says which of a plan's questions the order answers. Orders that need
//! neither use version 1, which earlier releases can read.

use std::time::{Duration, SystemTime};

use palisade_config::OrderKind;
use palisade_config::order::OrderAccess;
use serde::{Deserialize, Serialize};

use crate::RestorePoint;
use crate::host_off_statement::{SIGNATURE_HEADER, parse_fields};
use crate::plans::QuestionId;

/// The namespace of the signature. A signature made for another purpose is not valid for an order.
pub const SIGNATURE_NAMESPACE: &str = "palisade-order";
/// The maximum time for which an order is valid.
pub const VALIDITY_MAX: Duration = Duration::from_secs(600);
/// The maximum size of a message.
pub const MESSAGE_BYTES_MAX: usize = 6 * 1024;
/// The placeholder for an empty field.
const EMPTY_FIELD: &str = "-";
const NONCE_DIGITS: usize = 32;

/// The content of a signed order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignableOrder {
    /// The cluster's name.
    pub cluster: String,
    /// The host whose agent should execute the order.
    pub recipient_host: String,
    /// The kind of order.
    pub kind: OrderKind,
    /// The name of the host or workload. Empty if the order applies to the whole cluster.
    pub subject: String,
    /// How long the order lasts, or zero if it has no duration.
    pub duration_ms: u64,
    /// The backup or the time that a plan restores, if the operator has chosen one.
    pub restore_point: Option<RestorePoint>,
    /// The question of a waiting plan that this order answers.
    pub question: Option<QuestionId>,
    /// The operator's reason.
    pub reason: String,
    /// 32 hexadecimal digits that are unique to this order.
    pub nonce: String,
    /// When the order was created, in whole seconds.
    pub created_at: SystemTime,
    /// When the order expires, in whole seconds.
    pub expires_at: SystemTime,
}

impl SignableOrder {
    /// Returns the text to sign.
    pub fn text(&self) -> String {
        let Self {
            cluster,
            recipient_host,
            kind,
            subject,
            duration_ms,
            restore_point,
            question,
            reason,
            nonce,
            created_at,
            expires_at,
        } = self;
        let title = title(restore_point.is_some(), question.is_some());
        let restore_point =
            restore_point.as_ref().map(|restore_point| format!("at: {restore_point}\n")).unwrap_or_default();
        let question = question.map(|question| format!("question: {question}\n")).unwrap_or_default();
        let subject = if subject.is_empty() { EMPTY_FIELD } else { subject };
        let duration = match duration_ms {
            0 => EMPTY_FIELD.to_owned(),
            ms => humantime::format_duration(Duration::from_millis(*ms)).to_string(),
        };
        let [created_at, expires_at] =
            [created_at, expires_at].map(|time| humantime::format_rfc3339_seconds(*time));
        format!(
            "{title}\ncluster: {cluster}\nto: {recipient_host}\norder: {}\nabout: {subject}\nlength: {duration}\nreason: {reason}\nnonce: {nonce}\nmade: {created_at}\nexpires: {expires_at}\n{restore_point}{question}",
            kind.name
        )
    }

    /// Parses an order. The text must be exactly what [`Self::text`] would produce.
    ///
    /// On failure, returns the number of an invalid line, starting at 1.
    pub fn parse(text: &str) -> Result<Self, usize> {
        let restore_point = text.lines().nth(10).and_then(|line| line.strip_prefix("at: "));
        let question_line_number = 11 + usize::from(restore_point.is_some());
        let question =
            text.lines().nth(question_line_number - 1).and_then(|line| line.strip_prefix("question: "));
        if text.lines().next() != Some(title(restore_point.is_some(), question.is_some())) {
            return Err(1);
        }
        let question = question.map(str::parse).transpose().map_err(|_| question_line_number)?;
        let restore_point = restore_point.map(str::parse).transpose().map_err(|_| 11_usize)?;

        let names = ["", "cluster", "to", "order", "about", "length", "reason", "nonce", "made", "expires"];
        let [_, cluster, recipient_host, kind, subject, duration, reason, nonce, created_at, expires_at] =
            parse_fields(text, names)?;
        let (_, kind) = OrderKind::available_from(OrderAccess::Broker)
            .into_iter()
            .find(|(name, _)| *name == kind)
            .ok_or(4_usize)?;
        let duration_ms = match duration.as_str() {
            EMPTY_FIELD => 0,
            duration => humantime::parse_duration(duration)
                .ok()
                .and_then(|duration| u64::try_from(duration.as_millis()).ok())
                .ok_or(6_usize)?,
        };
        let subject = if subject == EMPTY_FIELD { String::new() } else { subject };
        let created_at = humantime::parse_rfc3339(&created_at).map_err(|_| 9_usize)?;
        let expires_at = humantime::parse_rfc3339(&expires_at).map_err(|_| 10_usize)?;
        let is_hex_digit = |digit: u8| digit.is_ascii_digit() || (b'a'..=b'f').contains(&digit);
        let order = Self {
            cluster,
            recipient_host,
            kind,
            subject,
            duration_ms,
            restore_point,
            question,
            reason,
            nonce,
            created_at,
            expires_at,
        };
        if order.nonce.len() != NONCE_DIGITS || !order.nonce.bytes().all(is_hex_digit) {
            return Err(8);
        }
        if order.text() != text {
            return Err(11);
        }
        Ok(order)
    }

    /// Describes the order in a few words, for the journal.
    pub fn describe(&self) -> String {
        let Self { kind, subject, duration_ms, restore_point, question, reason, .. } = self;
        let question = question.map(|question| format!(" for question {question}")).unwrap_or_default();
        let restore_point =
            restore_point.as_ref().map(|point| format!(" with {}", point.describe())).unwrap_or_default();
        let subject = if subject.is_empty() { String::new() } else { format!(" {subject}") };
        let duration = match duration_ms {
            0 => String::new(),
            ms => format!(" for {}", humantime::format_duration(Duration::from_millis(*ms))),
        };
        format!("{}{subject}{duration}{restore_point}{question} ({reason})", kind.name)
    }
}

fn title(has_restore_point: bool, has_question: bool) -> &'static str {
    match (has_restore_point, has_question) {
        (false, false) => "palisade order, version 1",
        (true, false) => "palisade order, version 2",
        (_, true) => "palisade order, version 3",
    }
}

/// The response to a signed order, which is published on `palisade/<cluster>/host/<host>/order`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderAnswer {
    /// The version of this format.
    pub schema: u32,
    /// The nonce of the order.
    pub nonce: String,
    /// The time of the response, by the responding host's clock.
    pub time_ms: u64,
    /// Whether the order was accepted.
    pub accepted: bool,
    /// What the agent will do next, or why it has refused the order.
    pub message: String,
}

/// Splits a message into the order's text and the signatures that follow it.
pub fn split_signatures(message: &str) -> (&str, Vec<&str>) {
    let starts: Vec<usize> = message.match_indices(SIGNATURE_HEADER).map(|(index, _)| index).collect();
    let text = message.get(..starts.first().copied().unwrap_or(message.len())).unwrap_or_default();
    let ends = starts.iter().skip(1).copied().chain([message.len()]);
    (text, starts.iter().zip(ends).filter_map(|(start, end)| message.get(*start..end)).collect())
}

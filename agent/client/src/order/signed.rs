//! An order as it is signed and sent: a text of ten lines that a person can read, and under it one or two signatures that
//! `ssh-keygen -Y sign -n palisade-order` makes (OpenSSH, PROTOCOL.sshsig).
//!
//! It names the one host whose agent is to take it: that host alone has to remember that it has.
//!
//! Version 2 has an eleventh line, with the data that a plan restores. Version 3 ends with the question of a plan that the order answers.
//! All other orders keep version 1, which earlier releases read.

use std::time::{Duration, SystemTime};

use palisade_config::OrderKind;
use palisade_config::order::OrderAccess;
use serde::{Deserialize, Serialize};

use crate::RestorePoint;
use crate::host_off_statement::{SIGNATURE_HEADER, parse_fields};
use crate::plans::QuestionId;

/// The purpose of the signature: a signature of a statement is not valid for an order.
pub const SIGNATURE_NAMESPACE: &str = "palisade-order";
/// The longest that an order counts.
pub const VALIDITY_MAX: Duration = Duration::from_secs(600);
/// The longest message.
pub const MESSAGE_BYTES_MAX: usize = 6 * 1024;
/// Where there is nothing to say.
const NONE: &str = "-";
const NONCE_DIGITS: usize = 32;

/// An order as it is signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignableOrder {
    /// The cluster's name.
    pub cluster: String,
    /// The host whose agent is to take it.
    pub recipient_host: String,
    /// The order.
    pub kind: OrderKind,
    /// The host or workload that it is about; empty where it is about all.
    pub subject: String,
    /// For how long, in ms; zero where nothing lasts.
    pub duration_ms: u64,
    /// The backup or the time that a plan restores, if the operator has chosen one.
    pub restore_point: Option<RestorePoint>,
    /// The question of a waiting plan that this order answers.
    pub question: Option<QuestionId>,
    /// Why, in the operator's words.
    pub reason: String,
    /// 32 hexadecimal digits that no other order has.
    pub nonce: String,
    /// When it was made, in whole seconds.
    pub created_at: SystemTime,
    /// Until when it counts, in whole seconds.
    pub expires_at: SystemTime,
}

impl SignableOrder {
    /// The text that is signed.
    pub fn text(&self) -> String {
        let Self {
            cluster,
            recipient_host: to,
            kind: verb,
            subject: about,
            duration_ms: length_ms,
            restore_point: at,
            question,
            reason,
            nonce,
            created_at: made,
            expires_at: expires,
        } = self;
        let title = title(at.is_some(), question.is_some());
        let at = at.as_ref().map(|at| format!("at: {at}\n")).unwrap_or_default();
        let question = question.map(|question| format!("question: {question}\n")).unwrap_or_default();
        let about = if about.is_empty() { NONE } else { about };
        let length = match length_ms {
            0 => NONE.to_owned(),
            ms => humantime::format_duration(Duration::from_millis(*ms)).to_string(),
        };
        let [made, expires] = [made, expires].map(|time| humantime::format_rfc3339_seconds(*time));
        format!(
            "{title}\ncluster: {cluster}\nto: {to}\norder: {}\nabout: {about}\nlength: {length}\nreason: {reason}\nnonce: {nonce}\nmade: {made}\nexpires: {expires}\n{at}{question}",
            verb.name
        )
    }

    /// Reads the text back, letter by letter: another text orders nothing. Which line is not as it should be.
    pub fn parse(text: &str) -> Result<Self, usize> {
        let at = text.lines().nth(10).and_then(|line| line.strip_prefix("at: "));
        let last = 11 + usize::from(at.is_some());
        let question = text.lines().nth(last - 1).and_then(|line| line.strip_prefix("question: "));
        if text.lines().next() != Some(title(at.is_some(), question.is_some())) {
            return Err(1);
        }
        let question = question.map(str::parse).transpose().map_err(|_| last)?;
        let at = at.map(str::parse).transpose().map_err(|_| 11_usize)?;
        let names = ["", "cluster", "to", "order", "about", "length", "reason", "nonce", "made", "expires"];
        let [_, cluster, to, verb, about, length, reason, nonce, made, expires] = parse_fields(text, names)?;
        let (_, verb) = OrderKind::available_from(OrderAccess::Broker)
            .into_iter()
            .find(|(name, _)| *name == verb)
            .ok_or(4_usize)?;
        let length_ms = match length.as_str() {
            NONE => 0,
            length => humantime::parse_duration(length)
                .ok()
                .and_then(|length| u64::try_from(length.as_millis()).ok())
                .ok_or(6_usize)?,
        };
        let about = if about == NONE { String::new() } else { about };
        let made = humantime::parse_rfc3339(&made).map_err(|_| 9_usize)?;
        let expires = humantime::parse_rfc3339(&expires).map_err(|_| 10_usize)?;
        let hex = |digit: u8| digit.is_ascii_digit() || (b'a'..=b'f').contains(&digit);
        let written = Self {
            cluster,
            recipient_host: to,
            kind: verb,
            subject: about,
            duration_ms: length_ms,
            restore_point: at,
            question,
            reason,
            nonce,
            created_at: made,
            expires_at: expires,
        };
        match () {
            () if written.nonce.len() != NONCE_DIGITS || !written.nonce.bytes().all(hex) => Err(8),
            () if written.text() != text => Err(11),
            () => Ok(written),
        }
    }

    /// The order in a few words, for the record.
    pub fn describe(&self) -> String {
        let Self {
            kind: verb,
            subject: about,
            duration_ms: length_ms,
            restore_point: at,
            question,
            reason,
            ..
        } = self;
        let question = question.map(|question| format!(" for question {question}")).unwrap_or_default();
        let data = at.as_ref().map(|point| format!(" with {}", point.describe())).unwrap_or_default();
        let about = if about.is_empty() { String::new() } else { format!(" {about}") };
        let length = match length_ms {
            0 => String::new(),
            ms => format!(" for {}", humantime::format_duration(Duration::from_millis(*ms))),
        };
        format!("{}{about}{length}{data}{question} ({reason})", verb.name)
    }
}

fn title(has_time: bool, has_question: bool) -> &'static str {
    match (has_time, has_question) {
        (false, false) => "palisade order, version 1",
        (true, false) => "palisade order, version 2",
        (_, true) => "palisade order, version 3",
    }
}

/// The answer to a signed order, on `palisade/<cluster>/host/<host>/order`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderAnswer {
    /// The version of this format.
    pub schema: u32,
    /// Which order this answers.
    pub nonce: String,
    /// When, by this host's clock.
    pub time_ms: u64,
    /// Whether it was taken on.
    pub accepted: bool,
    /// The next steps, or the reason why there are none.
    pub message: String,
}

/// The text of a message, and the signatures under it.
pub fn split_signatures(message: &str) -> (&str, Vec<&str>) {
    let begins: Vec<usize> = message.match_indices(SIGNATURE_HEADER).map(|(at, _)| at).collect();
    let text = message.get(..begins.first().copied().unwrap_or(message.len())).unwrap_or_default();
    let ends = begins.iter().skip(1).copied().chain([message.len()]);
    (text, begins.iter().zip(ends).filter_map(|(begin, end)| message.get(*begin..end)).collect())
}

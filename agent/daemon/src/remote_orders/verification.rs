//! Whether a message is an order that this host is to take: pure, given what time it is.
//!
//! Never: whether it was taken before, which is the disk's to say ([`super::used_orders`]), or whether what it asks is possible now, which is
//! the engine's.

use std::fmt;
use std::time::{Duration, SystemTime};

use palisade_client::host_off_statement::{self, verify_signer};
use palisade_client::order::signed::{
    MESSAGE_BYTES_MAX, SIGNATURE_NAMESPACE, SignableOrder, VALIDITY_MAX, split_signatures,
};
use palisade_client::order::{UnresolvedOrder, operators_needed};
use palisade_config::{Cluster, Operator, OrderKind};

use crate::counters::OrderRefusalKind;

/// So much the clocks of an operator and of a host may differ.
pub(super) const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);
/// More signatures than any policy asks for are not looked at.
const SIGNATURES_MAX: usize = 4;

/// The judgement of a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OrderVerdict {
    /// For another host's agent.
    ForOtherHost,
    /// Authentic, fresh and signed by enough.
    Verified(VerifiedOrder),
    /// None that is taken.
    Refused {
        error: RemoteOrderError,
        /// The order, if the message is one.
        order: Option<SignableOrder>,
        /// Who has signed it, and the whole of it, if an operator has.
        signer: Option<String>,
        signed_text: Option<String>,
    },
}

/// An order to be taken, unless it was before.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VerifiedOrder {
    pub(super) order: SignableOrder,
    pub(super) action: UnresolvedOrder,
    /// Who signed it.
    pub(super) signer: String,
    /// Word by word, with the signatures.
    pub(super) signed_text: String,
}

/// Why an order is not taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RemoteOrderError {
    /// The text is none that this version writes.
    Malformed {
        /// The line that is missing or otherwise, from 1; 0: it is too long, or no text.
        line: usize,
    },
    /// Something that such an order needs is missing, or too much.
    Incomplete(String),
    /// It is for another cluster.
    OtherCluster {
        /// Which.
        cluster: String,
    },
    /// Nobody signed.
    Unsigned,
    /// A signature under it is none of an operator's over this text.
    InvalidSignature(host_off_statement::StatementError),
    /// The policy asks for more people.
    TooFewOperators {
        /// Who has signed.
        signer: String,
        /// Which order takes two.
        kind: OrderKind,
    },
    /// It counts for longer than any may.
    ValidityTooLong,
    /// It was made in the future.
    Early {
        /// When it says that it was made.
        made: SystemTime,
        /// The time on this host.
        now: SystemTime,
    },
    /// Its time is over.
    Expired {
        /// When it was.
        expires: SystemTime,
        /// The time on this host.
        now: SystemTime,
    },
    /// It was taken before.
    Replayed,
    /// A later order was taken at a time that this host's clock has yet to reach.
    ClockWentBack {
        /// When the newest order that was taken was made.
        newest_order_at: SystemTime,
        /// The time on this host.
        now: SystemTime,
    },
    /// That it was taken cannot be written down.
    NotRecorded(String),
}

impl RemoteOrderError {
    pub(super) fn kind(&self) -> OrderRefusalKind {
        match self {
            Self::Malformed { .. } | Self::Incomplete(_) | Self::OtherCluster { .. } => {
                OrderRefusalKind::Malformed
            }
            Self::Unsigned => OrderRefusalKind::Unsigned,
            Self::InvalidSignature(_) => OrderRefusalKind::Forged,
            Self::TooFewOperators { .. } => OrderRefusalKind::TooFewOperators,
            Self::Early { .. } | Self::ClockWentBack { .. } => OrderRefusalKind::DatedInFuture,
            Self::Expired { .. } | Self::ValidityTooLong => OrderRefusalKind::Expired,
            Self::Replayed => OrderRefusalKind::Replayed,
            Self::NotRecorded(_) => OrderRefusalKind::NotRecorded,
        }
    }
}

impl fmt::Display for RemoteOrderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |time: &SystemTime| humantime::format_rfc3339_seconds(*time);
        match self {
            Self::Malformed { line: 0 } => {
                f.write_str("the message is not a valid command: it is too long, or is not text")
            }
            Self::Malformed { line } => {
                write!(
                    f,
                    "line {line} of the command is not valid. Make the command with the agent's version of `palisade`"
                )
            }
            Self::Incomplete(what) => write!(f, "the command is not valid: {what}"),
            Self::OtherCluster { cluster: says } => {
                write!(f, "the command is for another cluster, `{says}`")
            }
            Self::Unsigned => f.write_str("the command is not signed. Run `palisade order sign`"),
            Self::InvalidSignature(refusal) => write!(f, "{refusal}"),
            Self::TooFewOperators { signer: by, kind: verb } => write!(
                f,
                "`{}` needs the signatures of two operators, and only {by} has signed. A second operator must run `palisade order sign`",
                verb.name
            ),
            Self::ValidityTooLong => {
                write!(
                    f,
                    "the command is valid for too long: at most {} min are allowed. Make a new command",
                    VALIDITY_MAX.as_secs() / 60
                )
            }
            Self::Early { made, now } => write!(
                f,
                "the command was made at {}, but this host's time is {}. Set the clock that is wrong",
                time(made),
                time(now)
            ),
            Self::Expired { expires, now } => write!(
                f,
                "the command expired at {}, and this host's time is {}. Make a new command, or set the clock that is wrong",
                time(expires),
                time(now)
            ),
            Self::Replayed => {
                f.write_str("this command was accepted before, and is valid only once. Make a new one")
            }
            Self::ClockWentBack { newest_order_at: newest, now } => write!(
                f,
                "this host's clock shows {}, but this host has already accepted a command that was made at {}. Correct the clock",
                time(now),
                time(newest)
            ),
            Self::NotRecorded(error) => {
                write!(
                    f,
                    "the command was not carried out, because it could not be recorded as used: {error}"
                )
            }
        }
    }
}

pub(super) fn verify_order(message: &[u8], cluster: &Cluster, host: &str, now: SystemTime) -> OrderVerdict {
    let refused = |refusal, written| OrderVerdict::Refused {
        error: refusal,
        order: written,
        signer: None,
        signed_text: None,
    };
    let Some(message) = std::str::from_utf8(message).ok().filter(|text| text.len() <= MESSAGE_BYTES_MAX)
    else {
        return refused(RemoteOrderError::Malformed { line: 0 }, None);
    };
    let (text, signatures) = split_signatures(message);
    let written = match SignableOrder::parse(text) {
        Ok(written) => written,
        Err(line) => return refused(RemoteOrderError::Malformed { line }, None),
    };
    if written.recipient_host != host {
        return OrderVerdict::ForOtherHost;
    }
    let by = match signers(cluster, text, &signatures) {
        Ok(by) => by,
        Err(refusal) => return refused(refusal, Some(written)),
    };
    let (names, text) = (named(&by), message.to_owned());
    match allowed(&written, cluster, &by, now) {
        Ok(wanted) => OrderVerdict::Verified(VerifiedOrder {
            order: written,
            action: wanted,
            signer: format!("{names} (signed order)"),
            signed_text: text,
        }),
        Err(refusal) => {
            let by = Some(format!("{names} (signed order)"));
            OrderVerdict::Refused {
                error: refusal,
                order: Some(written),
                signer: by,
                signed_text: Some(text),
            }
        }
    }
}

/// SAFE-7: who has signed, each once; and no signature under it is another's.
fn signers<'a>(
    cluster: &'a Cluster,
    text: &str,
    signatures: &[&str],
) -> Result<Vec<&'a Operator>, RemoteOrderError> {
    if signatures.is_empty() {
        return Err(RemoteOrderError::Unsigned);
    }
    if signatures.len() > SIGNATURES_MAX {
        return Err(RemoteOrderError::Incomplete(format!(
            "more than {SIGNATURES_MAX} signatures are not allowed"
        )));
    }
    let mut by: Vec<&Operator> = Vec::new();
    for signature in signatures {
        let operator = verify_signer(SIGNATURE_NAMESPACE, &cluster.operators, text, signature)
            .map_err(RemoteOrderError::InvalidSignature)?;
        if !by.contains(&operator) {
            by.push(operator);
        }
    }
    Ok(by)
}

fn allowed(
    written: &SignableOrder,
    cluster: &Cluster,
    by: &[&Operator],
    now: SystemTime,
) -> Result<UnresolvedOrder, RemoteOrderError> {
    let SignableOrder {
        kind: verb,
        subject: about,
        duration_ms: length_ms,
        restore_point: at,
        question,
        reason,
        created_at: made,
        expires_at: expires,
        ..
    } = written;
    if written.cluster != cluster.name {
        return Err(RemoteOrderError::OtherCluster { cluster: written.cluster.clone() });
    }
    let counts =
        expires.duration_since(*made).map_err(|_| RemoteOrderError::Expired { expires: *expires, now })?;
    // SAFE-7: wherever this host's clock is off by more, nothing is done: it fails closed.
    match () {
        () if counts > VALIDITY_MAX => return Err(RemoteOrderError::ValidityTooLong),
        () if *made > now + MAX_CLOCK_SKEW => return Err(RemoteOrderError::Early { made: *made, now }),
        () => check_not_expired(written, now)?,
    }
    let needed = cluster
        .signed_orders
        .as_ref()
        .map_or(usize::MAX, |orders| operators_needed(orders, *verb, at.as_ref()));
    if by.len() < needed {
        return Err(RemoteOrderError::TooFewOperators { signer: named(by), kind: *verb });
    }
    let wanted = UnresolvedOrder {
        kind: *verb,
        subject: about.clone(),
        target_host: String::new(),
        duration_ms: *length_ms,
        restore_point: at.clone(),
        question: *question,
        reason: reason.clone(),
    };
    wanted.validate().map_err(RemoteOrderError::Incomplete)
}

/// Whether its time is not over.
pub(super) fn check_not_expired(written: &SignableOrder, now: SystemTime) -> Result<(), RemoteOrderError> {
    let expires = written.expires_at;
    if expires < now { Err(RemoteOrderError::Expired { expires, now }) } else { Ok(()) }
}

fn named(by: &[&Operator]) -> String {
    by.iter().map(|operator| operator.name.as_str()).collect::<Vec<_>>().join(" and ")
}

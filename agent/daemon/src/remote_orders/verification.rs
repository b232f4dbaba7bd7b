//! Verifies that a message from the MQTT broker is a valid *order*, that is, an operator's signed command for
//! this host.
//!
//! This module checks the format, the signatures, the validity period and the number of signers. It does no
//! I/O. [`super::used_orders`] rejects an order that was already used, and the engine (the agent's decision
//! logic) decides whether the order can be carried out.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::fmt;
use std::time::{Duration, SystemTime};

use palisade_client::host_off_statement::{self, verify_signer};
use palisade_client::order::signed::{
    MESSAGE_BYTES_MAX, SIGNATURE_NAMESPACE, SignableOrder, VALIDITY_MAX, split_signatures,
};
use palisade_client::order::{UnresolvedOrder, operators_needed};
use palisade_config::{Cluster, Operator, OrderKind};

use crate::counters::OrderRefusalKind;

/// The maximum difference between the clocks of an operator and a host.
pub(super) const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);
/// The maximum number of signatures. A message with more is rejected before any of them is verified. No
/// configuration requires this many.
const MAX_SIGNATURES: usize = 4;
/// The line number in [`RemoteOrderError::Malformed`] if the message is too long or is not UTF-8.
const WHOLE_MESSAGE: usize = 0;

/// The result of [`verify_order`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OrderVerdict {
    /// The order is addressed to another host.
    ForOtherHost,
    /// The order is authentic, has not expired, and is signed by enough operators.
    Verified(VerifiedOrder),
    /// The message must not be acted on.
    Refused {
        error: RemoteOrderError,
        /// The parsed order, if the message could be parsed.
        order: Option<SignableOrder>,
        /// The label for the audit log, as in [`VerifiedOrder::ordered_by`], if all signatures are valid.
        ordered_by: Option<String>,
        /// The whole message, if all signatures are valid.
        signed_text: Option<String>,
    },
}

/// An order that may be carried out, unless it was already used.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VerifiedOrder {
    pub(super) order: SignableOrder,
    /// The action that `order` requests. Host and workload names in it have not been looked up yet.
    pub(super) action: UnresolvedOrder,
    /// The label that attributes the order in the audit log, such as `anna and bert (signed order)`.
    pub(super) ordered_by: String,
    /// The whole message, including the signatures.
    pub(super) signed_text: String,
}

/// The reason why an order is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RemoteOrderError {
    /// The message does not have the format of an order.
    Malformed {
        /// The number of the first missing or invalid line, starting at 1, or [`WHOLE_MESSAGE`].
        line: usize,
    },
    /// The message can be parsed, but has missing or superfluous arguments, or too many signatures. The
    /// string describes the problem.
    InvalidContent(String),
    /// The order is for another cluster.
    OtherCluster {
        /// The name of that cluster.
        cluster: String,
    },
    /// The order has no signature.
    Unsigned,
    /// A signature does not match the text, or is not from a configured operator.
    InvalidSignature(host_off_statement::StatementError),
    /// The configuration requires more signers for this kind of order.
    TooFewOperators {
        /// The name of the operator who has signed.
        signer: String,
        /// The kind of the order.
        kind: OrderKind,
    },
    /// The order's validity period exceeds [`VALIDITY_MAX`].
    ValidityTooLong,
    /// The order's creation time is in the future.
    DatedInFuture {
        /// The creation time that the order states.
        created_at: SystemTime,
        /// The time on this host.
        now: SystemTime,
    },
    /// The order has expired.
    Expired {
        /// The expiry time that the order states.
        expires_at: SystemTime,
        /// The time on this host.
        now: SystemTime,
    },
    /// The order has already been used.
    Replayed,
    /// This host's clock is well behind the creation time of an order that was already used. The records of
    /// older orders may have been discarded, so a replay of one of them could go undetected.
    ClockWentBack {
        /// The creation time of the newest used order.
        newest_order_at: SystemTime,
        /// The time on this host.
        now: SystemTime,
    },
    /// The order could not be recorded as used.
    NotRecorded(String),
}

impl RemoteOrderError {
    pub(super) fn kind(&self) -> OrderRefusalKind {
        match self {
            Self::Malformed { .. } | Self::InvalidContent(_) | Self::OtherCluster { .. } => {
                OrderRefusalKind::Malformed
            }
            Self::Unsigned => OrderRefusalKind::Unsigned,
            Self::InvalidSignature(_) => OrderRefusalKind::Forged,
            Self::TooFewOperators { .. } => OrderRefusalKind::TooFewOperators,
            Self::DatedInFuture { .. } | Self::ClockWentBack { .. } => OrderRefusalKind::DatedInFuture,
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
            Self::Malformed { line: WHOLE_MESSAGE } => {
                f.write_str("the message is not a valid command: it is too long, or is not text")
            }
            Self::Malformed { line } => {
                write!(
                    f,
                    "line {line} of the command is not valid. Create the command with the agent's version of `palisade`"
                )
            }
            Self::InvalidContent(problem) => write!(f, "the command is not valid: {problem}"),
            Self::OtherCluster { cluster } => {
                write!(f, "the command is for another cluster, `{cluster}`")
            }
            Self::Unsigned => f.write_str("the command is not signed. Run `palisade order sign`"),
            Self::InvalidSignature(refusal) => write!(f, "{refusal}"),
            Self::TooFewOperators { signer, kind } => write!(
                f,
                "`{}` needs the signatures of two operators, and only {signer} has signed. A second operator must run `palisade order sign`",
                kind.name
            ),
            Self::ValidityTooLong => {
                write!(
                    f,
                    "the command is valid for too long: at most {} min are allowed. Create a new command",
                    VALIDITY_MAX.as_secs() / 60
                )
            }
            Self::DatedInFuture { created_at, now } => write!(
                f,
                "the command was created at {}, but this host's time is {}. Correct whichever clock is wrong",
                time(created_at),
                time(now)
            ),
            Self::Expired { expires_at, now } => write!(
                f,
                "the command expired at {}, and this host's time is {}. Create a new command, or correct whichever clock is wrong",
                time(expires_at),
                time(now)
            ),
            Self::Replayed => {
                f.write_str("this command was already accepted, and is valid only once. Create a new one")
            }
            Self::ClockWentBack { newest_order_at, now } => write!(
                f,
                "this host's clock shows {}, but this host has already accepted a command that was created at {}. Correct the clock",
                time(now),
                time(newest_order_at)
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

/// Verifies a message that the host named `host` has received at the time `now`.
pub(super) fn verify_order(message: &[u8], cluster: &Cluster, host: &str, now: SystemTime) -> OrderVerdict {
    let refuse_unauthenticated =
        |error, order| OrderVerdict::Refused { error, order, ordered_by: None, signed_text: None };
    let message = match std::str::from_utf8(message) {
        Ok(message) if message.len() <= MESSAGE_BYTES_MAX => message,
        Ok(_) | Err(_) => {
            return refuse_unauthenticated(RemoteOrderError::Malformed { line: WHOLE_MESSAGE }, None);
        }
    };
    let (text, signatures) = split_signatures(message);
    let order = match SignableOrder::parse(text) {
        Ok(order) => order,
        Err(line) => return refuse_unauthenticated(RemoteOrderError::Malformed { line }, None),
    };
    if order.recipient_host != host {
        return OrderVerdict::ForOtherHost;
    }
    let signers = match verify_signatures(cluster, text, &signatures) {
        Ok(signers) => signers,
        Err(error) => return refuse_unauthenticated(error, Some(order)),
    };
    let ordered_by = format!("{} (signed order)", join_names(&signers));
    let signed_text = message.to_owned();
    match authorise(&order, cluster, &signers, now) {
        Ok(action) => OrderVerdict::Verified(VerifiedOrder { order, action, ordered_by, signed_text }),
        Err(error) => OrderVerdict::Refused {
            error,
            order: Some(order),
            ordered_by: Some(ordered_by),
            signed_text: Some(signed_text),
        },
    }
}

/// SAFE-7: returns the distinct operators who have signed `text`. A single invalid signature makes the whole
/// order invalid.
fn verify_signatures<'a>(
    cluster: &'a Cluster,
    text: &str,
    signatures: &[&str],
) -> Result<Vec<&'a Operator>, RemoteOrderError> {
    if signatures.is_empty() {
        return Err(RemoteOrderError::Unsigned);
    }
    if signatures.len() > MAX_SIGNATURES {
        return Err(RemoteOrderError::InvalidContent(format!(
            "at most {MAX_SIGNATURES} signatures are allowed"
        )));
    }
    let mut signers: Vec<&Operator> = Vec::new();
    for signature in signatures {
        let operator = verify_signer(SIGNATURE_NAMESPACE, &cluster.operators, text, signature)
            .map_err(RemoteOrderError::InvalidSignature)?;
        if !signers.contains(&operator) {
            signers.push(operator);
        }
    }
    Ok(signers)
}

/// Checks the cluster, the validity period and the number of signers of an authentic order, and returns the
/// action that it requests.
fn authorise(
    order: &SignableOrder,
    cluster: &Cluster,
    signers: &[&Operator],
    now: SystemTime,
) -> Result<UnresolvedOrder, RemoteOrderError> {
    if order.cluster != cluster.name {
        return Err(RemoteOrderError::OtherCluster { cluster: order.cluster.clone() });
    }
    let validity = order
        .expires_at
        .duration_since(order.created_at)
        .map_err(|_| RemoteOrderError::Expired { expires_at: order.expires_at, now })?;
    if validity > VALIDITY_MAX {
        return Err(RemoteOrderError::ValidityTooLong);
    }
    // SAFE-7: these checks fail closed. If this host's clock is far off, every order is refused.
    if order.created_at > now + MAX_CLOCK_SKEW {
        return Err(RemoteOrderError::DatedInFuture { created_at: order.created_at, now });
    }
    check_not_expired(order, now)?;

    let has_enough_signers = cluster.signed_orders.as_ref().is_some_and(|policy| {
        signers.len() >= operators_needed(policy, order.kind, order.restore_point.as_ref())
    });
    if !has_enough_signers {
        return Err(RemoteOrderError::TooFewOperators { signer: join_names(signers), kind: order.kind });
    }
    let action = UnresolvedOrder {
        kind: order.kind,
        subject: order.subject.clone(),
        target_host: String::new(),
        duration_ms: order.duration_ms,
        restore_point: order.restore_point.clone(),
        question: order.question,
        reason: order.reason.clone(),
    };
    action.validate().map_err(RemoteOrderError::InvalidContent)
}

pub(super) fn check_not_expired(order: &SignableOrder, now: SystemTime) -> Result<(), RemoteOrderError> {
    let expires_at = order.expires_at;
    if expires_at < now { Err(RemoteOrderError::Expired { expires_at, now }) } else { Ok(()) }
}

fn join_names(operators: &[&Operator]) -> String {
    operators.iter().map(|operator| operator.name.as_str()).collect::<Vec<_>>().join(" and ")
}

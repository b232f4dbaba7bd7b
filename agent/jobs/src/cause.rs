//! The kind of a failure or warning, for monitoring. The exit statuses of the tools do not tell it (restic 0.14 always ends with 1), so it is
//! read from their words, and from ours.

use palisade_client::jobs::Cause;

/// In lower case. The first kind that fits counts: a server that is full or rejects a password has answered.
const WORDS: [(Cause, &[&str]); 6] = [
    (Cause::Shrank, &["less than half as large", "has lost its content"]),
    (Cause::Full, &["no space left", "quota exceeded", "insufficient storage", "no room"]),
    (
        Cause::Password,
        &["wrong password", "is or was the repo encrypted", "cipher header invalid", "401 unauthorized"],
    ),
    (Cause::Locked, &["is locked by", "already locked", "unable to acquire lock"]),
    (Cause::Corrupt, &["is corrupt", "is damaged"]),
    (
        Cause::Unreachable,
        &[
            "no answer within",
            "connection refused",
            "no route to host",
            "is unreachable",
            "timed out",
            "timeout",
            "no such host",
            "unable to connect",
            "unable to get address",
        ],
    ),
];

pub(crate) fn of(trouble: &str) -> Cause {
    // The name of our own setting says nothing about the network.
    let trouble = trouble.to_lowercase().replace("`timeout`", "");
    let found = WORDS.iter().find(|(_, words)| words.iter().any(|words| trouble.contains(words)));
    found.map_or(Cause::Other, |(cause, _)| *cause)
}

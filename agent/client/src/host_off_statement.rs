//! Parses and verifies an operator's signed statement that a host is off.
//!
//! If no fence device can confirm that a host is off, an operator can do so with `palisade confirm`. The
//! statement is a few lines of readable text, signed with `ssh-keygen -Y sign` (see OpenSSH's
//! PROTOCOL.sshsig). Anyone can check it with `ssh-keygen -Y verify`, so the journal still proves years later
//! who said what.
//!
//! This module only establishes what the statement says and who signed it. The agent's engine decides whether
//! to act on it. For example, the engine refuses a statement about a host that is still sending heartbeats.

use std::fmt;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palisade_config::Operator;
use ring::signature::{ED25519, UnparsedPublicKey};

/// The namespace of the signature (`ssh-keygen -Y sign -n`). A signature for another purpose is not valid
/// here.
pub const STATEMENT_NAMESPACE: &str = "palisade";
/// The maximum difference between a statement's time and the local clock. Without a limit, an old statement
/// could be replayed.
const MAX_AGE: Duration = Duration::from_secs(600);
/// The placeholder for an unknown incarnation.
pub const UNKNOWN_INCARNATION: &str = "-";
/// Part of the warning that is shown before an operator makes a statement.
pub const SILENCE_WARNING: &str = "An unreachable host is not necessarily off: a host that is cut off from the network may keep its workloads running.";
const TITLE: &str = "palisade statement, version 1";
const ASSERTION: &str = "this host is dead and can do no more harm";
/// `MAGIC_PREAMBLE` in PROTOCOL.sshsig.
const MAGIC: &[u8] = b"SSHSIG";
const VERSION: u32 = 1;
const ALGORITHM: &[u8] = b"ssh-ed25519";
pub(crate) const SIGNATURE_HEADER: &str = "-----BEGIN SSH SIGNATURE-----";
const SIGNATURE_FOOTER: &str = "-----END SSH SIGNATURE-----";

/// An operator's statement that a host is off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostOffStatement {
    /// The cluster's name.
    pub cluster: String,
    /// The host's name.
    pub host: String,
    /// The host's incarnation (one run, until the next reboot) as `palisade status` shows it, or
    /// [`UNKNOWN_INCARNATION`].
    pub incarnation: String,
    /// The evidence that the operator looked at.
    pub evidence: String,
    /// The operator's reason for the statement.
    pub reason: String,
    /// When the statement was made, in whole seconds.
    pub time: SystemTime,
}

/// Why a statement is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StatementError {
    /// The text is not in the format that this release writes.
    NoStatement {
        /// The number of the missing or invalid line, starting at 1.
        line: usize,
    },
    /// The statement is about a different cluster, host, incarnation or reason.
    Other {
        /// The name of the field that differs.
        what: &'static str,
        /// The value in the statement.
        says: String,
        /// The value that this host expects.
        here: String,
    },
    /// The statement was made too long ago, or in the future.
    Stale {
        /// When the statement was made.
        made: SystemTime,
        /// The time on this host.
        now: SystemTime,
    },
    /// The signature is malformed or unsupported.
    InvalidSignature {
        /// What is wrong with the signature.
        what: &'static str,
    },
    /// The signing key does not belong to any configured operator.
    UnknownSigner,
    /// The signature does not match the text.
    Forged {
        /// The operator whose key the signature claims to use.
        operator: String,
    },
}

impl fmt::Display for StatementError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoStatement { line } => {
                write!(f, "line {line} of the statement from `palisade confirm` is not valid. Run `palisade confirm` again, with the same version of Palisade as the agent")
            }
            Self::Other { what, says, here } => {
                write!(f, "the statement says `{what}: {says}`, but this agent expects `{here}`. Run `palisade confirm` again")
            }
            Self::Stale { made, now } => write!(
                f,
                "the statement was made at {}, but this host's time is {}. Run `palisade confirm` again, or set the clock that is wrong",
                humantime::format_rfc3339_seconds(*made),
                humantime::format_rfc3339_seconds(*now)
            ),
            Self::InvalidSignature { what } => write!(f, "the signature cannot be read: {what}"),
            Self::UnknownSigner => {
                f.write_str("the signing key belongs to no configured operator. Add it as [[operator]], or sign with another key")
            }
            Self::Forged { operator } => {
                write!(f, "the signature of {operator} does not match: the text was changed after it was signed")
            }
        }
    }
}

impl std::error::Error for StatementError {}

impl HostOffStatement {
    /// Returns the text to sign.
    pub fn text(&self) -> String {
        let Self { cluster, host, incarnation, evidence, reason, time } = self;
        let time = humantime::format_rfc3339_seconds(*time);
        format!(
            "{TITLE}\ncluster: {cluster}\nhost: {host}\nlife: {incarnation}\nsays: {ASSERTION}\nchecked: {evidence}\nreason: {reason}\ntime: {time}\n"
        )
    }

    /// Parses a statement. The text must be exactly what [`Self::text`] would produce.
    pub fn parse(text: &str) -> Result<Self, StatementError> {
        let names = ["", "cluster", "host", "life", "says", "checked", "reason", "time"];
        let [title, cluster, host, incarnation, assertion, evidence, reason, time] =
            parse_fields(text, names).map_err(|line| StatementError::NoStatement { line })?;
        let time = humantime::parse_rfc3339(&time).map_err(|_| StatementError::NoStatement { line: 8 })?;
        let statement = Self { cluster, host, incarnation, evidence, reason, time };
        if title != TITLE {
            return Err(StatementError::NoStatement { line: 1 });
        }
        if assertion != ASSERTION {
            return Err(StatementError::NoStatement { line: 5 });
        }
        if statement.text() != text {
            return Err(StatementError::NoStatement { line: 9 });
        }
        Ok(statement)
    }

    /// Checks that the statement is recent and has the `expected` cluster, host, incarnation and reason, in
    /// that order.
    ///
    /// SAFE-7: a replayed or delayed statement must have no effect.
    pub fn check_matches(&self, expected: [&str; 4], now: SystemTime) -> Result<(), StatementError> {
        let fields = [
            ("cluster", &self.cluster),
            ("host", &self.host),
            ("life", &self.incarnation),
            ("reason", &self.reason),
        ];
        for ((field, stated), expected) in fields.into_iter().zip(expected) {
            if stated != expected {
                return Err(StatementError::Other {
                    what: field,
                    says: stated.clone(),
                    here: expected.to_owned(),
                });
            }
        }
        let time_difference = now.duration_since(self.time).unwrap_or_else(|error| error.duration());
        if time_difference > MAX_AGE {
            return Err(StatementError::Stale { made: self.time, now });
        }
        Ok(())
    }
}

/// Parses one line of the form `name: value` for each of `names`, and returns the values. For an empty name,
/// the whole line is the value.
///
/// On failure, returns the number of the first invalid line, starting at 1.
pub(crate) fn parse_fields<const N: usize>(text: &str, names: [&str; N]) -> Result<[String; N], usize> {
    let mut lines = text.lines();
    let mut values = Vec::with_capacity(N);
    for (index, name) in names.into_iter().enumerate() {
        // The values are displayed later, so they must not contain terminal control sequences.
        let line = lines.next().filter(|line| !line.chars().any(char::is_control));
        let value = line.and_then(|line| match name {
            "" => Some(line),
            _ => line.strip_prefix(name)?.strip_prefix(": "),
        });
        values.push(value.filter(|value| !value.is_empty()).ok_or(index + 1)?.to_owned());
    }
    values.try_into().map_err(|_| N)
}

/// Verifies a signature over `text`, and returns the operator who made it. `armoured` is the output of
/// `ssh-keygen -Y sign -n NAMESPACE`.
///
/// SAFE-7: only an authentic message from an authorised operator may have an effect.
pub fn verify_signer<'a>(
    namespace: &str,
    operators: &'a [Operator],
    text: &str,
    armoured: &str,
) -> Result<&'a Operator, StatementError> {
    let blob = decode_armour(armoured)?;
    let fields = SignatureFields::parse(&blob)?;
    if fields.namespace != namespace.as_bytes() {
        return Err(invalid(
            "the signature was made for another purpose. Check the option `-n` of `ssh-keygen -Y sign`",
        ));
    }
    let signed_data = signed_data(namespace, fields.hash_algorithm, text)?;
    let key = ed25519_payload(fields.public_key)
        .ok_or(invalid("the key is not an Ed25519 key. Create one with `ssh-keygen -t ed25519`"))?;
    let signature =
        ed25519_payload(fields.signature).ok_or(invalid("the signature is not an Ed25519 signature"))?;

    let operator =
        operators.iter().find(|operator| operator.public_key == key).ok_or(StatementError::UnknownSigner)?;
    UnparsedPublicKey::new(&ED25519, key)
        .verify(&signed_data, signature)
        .map_err(|_| StatementError::Forged { operator: operator.name.clone() })?;
    Ok(operator)
}

fn invalid(what: &'static str) -> StatementError {
    StatementError::InvalidSignature { what }
}

/// Decodes the base64 between the header line and the footer line.
fn decode_armour(armoured: &str) -> Result<Vec<u8>, StatementError> {
    let body =
        armoured.trim().strip_prefix(SIGNATURE_HEADER).and_then(|rest| rest.strip_suffix(SIGNATURE_FOOTER));
    let body: String =
        body.ok_or(invalid("the signature has no SSH SIGNATURE block"))?.split_whitespace().collect();
    STANDARD.decode(body).map_err(|_| invalid("the signature is not base64"))
}

/// The fields of a signature blob, as defined in PROTOCOL.sshsig.
struct SignatureFields<'a> {
    public_key: &'a [u8],
    namespace: &'a [u8],
    hash_algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> SignatureFields<'a> {
    fn parse(blob: &'a [u8]) -> Result<Self, StatementError> {
        let after_magic =
            blob.strip_prefix(MAGIC).ok_or(invalid("the signature is not in the SSHSIG format"))?;
        let mut rest = after_magic
            .strip_prefix(&VERSION.to_be_bytes())
            .ok_or(invalid("the signature's SSHSIG format has an unknown version"))?;

        let mut next_field = || read_ssh_string(&mut rest).ok_or(invalid("the signature is incomplete"));
        let public_key = next_field()?;
        let namespace = next_field()?;
        let _reserved = next_field()?;
        let hash_algorithm = next_field()?;
        let signature = next_field()?;
        Ok(Self { public_key, namespace, hash_algorithm, signature })
    }
}

/// Builds the bytes that the key actually signs, which contain only a hash of `text`.
fn signed_data(namespace: &str, hash_algorithm: &[u8], text: &str) -> Result<Vec<u8>, StatementError> {
    let hash = match hash_algorithm {
        b"sha512" => ring::digest::digest(&ring::digest::SHA512, text.as_bytes()),
        b"sha256" => ring::digest::digest(&ring::digest::SHA256, text.as_bytes()),
        _ => return Err(invalid("the signature's hash is neither sha512 nor sha256")),
    };
    let mut data = MAGIC.to_vec();
    for field in [namespace.as_bytes(), b"", hash_algorithm, hash.as_ref()] {
        data.extend(u32::try_from(field.len()).unwrap_or(u32::MAX).to_be_bytes());
        data.extend(field);
    }
    Ok(data)
}

/// Reads an SSH `string` (RFC 4251, section 5) from the start of `rest`: a four-byte length, followed by the
/// data.
fn read_ssh_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    let (bytes, after) = after.split_at_checked(length)?;
    *rest = after;
    Some(bytes)
}

/// Extracts the raw key or signature from a blob of type `ssh-ed25519` (RFC 8709, sections 4 and 6).
fn ed25519_payload(mut blob: &[u8]) -> Option<&[u8]> {
    let algorithm = read_ssh_string(&mut blob)?;
    let bytes = read_ssh_string(&mut blob)?;
    if algorithm == ALGORITHM && blob.is_empty() { Some(bytes) } else { None }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use palisade_config::Cluster;
    use palisade_testing::TempDir;
    use palisade_testing::keys::*;

    use super::*;

    const TEXT: &str = "palisade statement, version 1\ncluster: edge-7\nhost: b\nlife: b/0102030405060708\n\
                        says: this host is dead and can do no more harm\nchecked: both power cords are out\n\
                        reason: its BMC burnt\ntime: 2026-11-29T07:00:00Z\n";

    fn statement() -> HostOffStatement {
        let values = ["edge-7", "b", "b/0102030405060708", "both power cords are out", "its BMC burnt"];
        let [cluster, host, incarnation, evidence, reason] = values.map(str::to_owned);
        let time = humantime::parse_rfc3339("2026-11-29T07:00:00Z").unwrap();
        HostOffStatement { cluster, host, incarnation, evidence, reason, time }
    }

    #[test]
    fn only_the_exact_text_is_parsed() {
        assert_eq!(statement().text(), TEXT);
        assert_eq!(HostOffStatement::parse(TEXT), Ok(statement()));
        for (from, to, line) in [
            ("version 1", "version 2", 1),
            ("cluster: edge-7\n", "", 2),
            ("host: b", "host: ", 3),
            ("dead", "fine", 5),
            ("power cords", "\u{1b}[2J", 6),
            ("checked:", "checked", 6),
            ("2026-11-29", "yesterday", 8),
            ("00Z\n", "00.5Z\n", 9),
            ("00Z\n", "00Z\nand more\n", 9),
            ("00Z\n", "00Z", 9),
        ] {
            let other = TEXT.replacen(from, to, 1);
            assert_eq!(HostOffStatement::parse(&other), Err(StatementError::NoStatement { line }), "{other}");
        }
    }

    /// SAFE-7: a replayed or delayed statement has no effect.
    #[test]
    fn a_statement_must_be_recent_and_match_the_request() {
        let expected = ["edge-7", "b", "b/0102030405060708", "its BMC burnt"];
        let made = statement().time;
        for seconds in [0, 599] {
            let offset = Duration::from_secs(seconds);
            assert_eq!(statement().check_matches(expected, made + offset), Ok(()));
            assert_eq!(statement().check_matches(expected, made - offset), Ok(()));
        }
        let hour = Duration::from_secs(3600);
        for now in [made + hour, made - hour] {
            let stale_error = statement().check_matches(expected, now).unwrap_err();
            assert_eq!(stale_error, StatementError::Stale { made, now });
            assert!(
                stale_error.to_string().contains("2026-11-29T07:00:00Z")
                    && stale_error.to_string().contains("set the clock")
            );
        }
        for index in 0..expected.len() {
            let mut other = expected;
            other[index] = "x";
            let mismatch_error = statement().check_matches(other, made).unwrap_err();
            assert!(
                matches!(&mismatch_error, StatementError::Other { here, .. } if here == "x"),
                "{mismatch_error}"
            );
        }
    }

    fn operators(keys: &[(&str, &str)]) -> Vec<Operator> {
        Cluster::parse(&config_with_operators(keys), "test").unwrap().operators.clone()
    }

    /// SAFE-7: only the signature of a configured operator is accepted.
    #[test]
    #[ignore = "needs openssh-client"]
    fn only_a_configured_operators_signature_is_accepted() {
        let dir = TempDir::new();
        let anna = generate_key(&dir, "anna", "ed25519");
        let bert = generate_key(&dir, "bert", "ed25519");
        generate_key(&dir, "mallory", "ed25519");
        generate_key(&dir, "old", "rsa");
        let known_operators = operators(&[("anna", &anna), ("bert", &bert)]);
        let signature_by = |name: &str| sign(&dir, name, STATEMENT_NAMESPACE, TEXT);
        for name in ["anna", "bert"] {
            assert_eq!(
                verify_signer(STATEMENT_NAMESPACE, &known_operators, TEXT, &signature_by(name)).unwrap().name,
                name
            );
        }
        let other = TEXT.replacen("host: b", "host: c", 1);
        let forgery_error =
            verify_signer(STATEMENT_NAMESPACE, &known_operators, &other, &signature_by("anna")).unwrap_err();
        assert_eq!(forgery_error, StatementError::Forged { operator: "anna".to_owned() });
        assert_eq!(
            verify_signer(STATEMENT_NAMESPACE, &known_operators, TEXT, &signature_by("mallory")),
            Err(StatementError::UnknownSigner)
        );
        let invalid_signature = |what| Err(StatementError::InvalidSignature { what });
        assert_eq!(
            verify_signer(STATEMENT_NAMESPACE, &known_operators, TEXT, &signature_by("old")),
            invalid_signature("the key is not an Ed25519 key. Create one with `ssh-keygen -t ed25519`")
        );
        let git_signature = sign(&dir, "anna", "git", TEXT);
        assert_eq!(
            verify_signer(STATEMENT_NAMESPACE, &known_operators, TEXT, &git_signature),
            invalid_signature(
                "the signature was made for another purpose. Check the option `-n` of `ssh-keygen -Y sign`"
            )
        );
        assert_eq!(
            verify_signer(STATEMENT_NAMESPACE, &known_operators, TEXT, "anna"),
            invalid_signature("the signature has no SSH SIGNATURE block")
        );
        assert_eq!(
            verify_signer(
                STATEMENT_NAMESPACE,
                &known_operators,
                TEXT,
                &format!("{SIGNATURE_HEADER}\nU1NIU0lHAA==\n{SIGNATURE_FOOTER}")
            ),
            invalid_signature("the signature's SSHSIG format has an unknown version")
        );
        // OpenSSH's own verifier must also accept what the journal keeps.
        let signature = dir.path().join("signature");
        std::fs::write(&signature, signature_by("bert")).unwrap();
        let allowed_signers = dir.path().join("allowed");
        std::fs::write(&allowed_signers, format!("bert {bert}\n")).unwrap();
        let exit_status = Command::new("ssh-keygen")
            .args(["-q", "-Y", "verify", "-n", STATEMENT_NAMESPACE, "-I", "bert", "-f"])
            .arg(&allowed_signers)
            .arg("-s")
            .arg(&signature)
            .stdin(std::fs::File::open(dir.path().join("message")).unwrap())
            .status()
            .unwrap();
        assert!(exit_status.success());
    }

    /// SAFE-7: a forged signature has no effect.
    #[test]
    #[ignore = "needs openssh-client"]
    fn a_truncated_or_altered_signature_is_rejected() {
        let dir = TempDir::new();
        let anna = generate_key(&dir, "anna", "ed25519");
        let known_operators = operators(&[("anna", &anna)]);
        let armoured = sign(&dir, "anna", STATEMENT_NAMESPACE, TEXT);
        let body: String = armoured
            .trim()
            .trim_start_matches(SIGNATURE_HEADER)
            .trim_end_matches(SIGNATURE_FOOTER)
            .split_whitespace()
            .collect();
        let blob = STANDARD.decode(body).unwrap();
        let wrap =
            |blob: &[u8]| format!("{SIGNATURE_HEADER}\n{}\n{SIGNATURE_FOOTER}\n", STANDARD.encode(blob));
        assert!(verify_signer(STATEMENT_NAMESPACE, &known_operators, TEXT, &wrap(&blob)).is_ok());
        for index in 0..blob.len() {
            assert!(
                verify_signer(STATEMENT_NAMESPACE, &known_operators, TEXT, &wrap(&blob[..index])).is_err(),
                "cut at {index}"
            );
            let mut altered_blob = blob.clone();
            altered_blob[index] ^= 1;
            assert!(
                verify_signer(STATEMENT_NAMESPACE, &known_operators, TEXT, &wrap(&altered_blob)).is_err(),
                "changed at {index}"
            );
        }
    }
}

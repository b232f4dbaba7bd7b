//! An operator's statement that a host is dead and can do no more harm: a text of a few lines that a person can read, and a signature
//! over it that `ssh-keygen -Y sign` makes and `ssh-keygen -Y verify` checks (OpenSSH, PROTOCOL.sshsig), so that the journal still
//! shows years later who said what.
//!
//! Reads what the text says, and whose signature it is. Never: whether a word counts; that is the engine's, which refuses one that
//! nobody signed where operators are named, and one about a host that somebody hears.

use std::fmt;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palisade_config::Operator;
use ring::signature::{ED25519, UnparsedPublicKey};

/// The namespace of the signature (`ssh-keygen -Y sign -n`). A signature for another purpose is not valid here.
pub const STATEMENT_NAMESPACE: &str = "palisade";
/// A statement that is older, or younger, is refused: an old one could be brought forward again.
const FRESH: Duration = Duration::from_secs(600);
/// Instead of a life that nobody knows.
pub const UNKNOWN_INCARNATION: &str = "-";
/// Part of the warning before a statement.
pub const SILENCE_WARNING: &str = "Silence does not show that a host is off: a host that is cut off from the network may keep its workloads running.";
const TITLE: &str = "palisade statement, version 1";
const SAYS: &str = "this host is dead and can do no more harm";
/// PROTOCOL.sshsig: `MAGIC_PREAMBLE`, and the only version.
const MAGIC: &[u8] = b"SSHSIG";
const VERSION: u32 = 1;
const ALGORITHM: &[u8] = b"ssh-ed25519";
pub(crate) const SIGNATURE_HEADER: &str = "-----BEGIN SSH SIGNATURE-----";
const END: &str = "-----END SSH SIGNATURE-----";

/// The statement of an operator that a host is dead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostOffStatement {
    /// The cluster's name.
    pub cluster: String,
    /// The host's name.
    pub host: String,
    /// Its life, as `palisade status` shows it; `-` when none is known.
    pub incarnation: String,
    /// The evidence that the operator looked at.
    pub evidence: String,
    /// Why it is stated.
    pub reason: String,
    /// When, in whole seconds.
    pub time: SystemTime,
}

/// Why a statement is not taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StatementError {
    /// The text is none that this version writes.
    NoStatement {
        /// The line that is missing or otherwise, from 1.
        line: usize,
    },
    /// It is about something else.
    Other {
        /// Which line.
        what: &'static str,
        /// The value in the statement.
        says: String,
        /// The value on this host.
        here: String,
    },
    /// It was made too long ago, or in the future.
    Stale {
        /// When it was made.
        made: SystemTime,
        /// The time on this host.
        now: SystemTime,
    },
    /// The signature is not valid.
    InvalidSignature {
        /// The fault.
        what: &'static str,
    },
    /// The key that signed is no operator's.
    UnknownSigner,
    /// The signature is not one over this text.
    Forged {
        /// Whose key it names.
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
    /// The text that is signed.
    pub fn text(&self) -> String {
        let Self { cluster, host, incarnation: life, evidence: checked, reason, time } = self;
        let time = humantime::format_rfc3339_seconds(*time);
        format!(
            "{TITLE}\ncluster: {cluster}\nhost: {host}\nlife: {life}\nsays: {SAYS}\nchecked: {checked}\nreason: {reason}\ntime: {time}\n"
        )
    }

    /// Reads the text back, letter by letter: another text says nothing.
    pub fn parse(text: &str) -> Result<Self, StatementError> {
        let names = ["", "cluster", "host", "life", "says", "checked", "reason", "time"];
        let [title, cluster, host, life, says, checked, reason, time] =
            parse_fields(text, names).map_err(|line| StatementError::NoStatement { line })?;
        let time = humantime::parse_rfc3339(&time).map_err(|_| StatementError::NoStatement { line: 8 })?;
        let statement = Self { cluster, host, incarnation: life, evidence: checked, reason, time };
        match () {
            () if title != TITLE => Err(StatementError::NoStatement { line: 1 }),
            () if says != SAYS => Err(StatementError::NoStatement { line: 5 }),
            () if statement.text() != text => Err(StatementError::NoStatement { line: 9 }),
            () => Ok(statement),
        }
    }

    /// SAFE-7: whether it is about this (the cluster, the host, its life as this agent knows it, and the reason), and made just now.
    pub fn check_matches(&self, this: [&str; 4], now: SystemTime) -> Result<(), StatementError> {
        let says = [
            ("cluster", &self.cluster),
            ("host", &self.host),
            ("life", &self.incarnation),
            ("reason", &self.reason),
        ];
        for ((what, says), here) in says.into_iter().zip(this) {
            if says != here {
                return Err(StatementError::Other { what, says: says.clone(), here: here.to_owned() });
            }
        }
        let apart = now.duration_since(self.time).unwrap_or_else(|error| error.duration());
        if apart > FRESH {
            return Err(StatementError::Stale { made: self.time, now });
        }
        Ok(())
    }
}

/// The values of a text's lines, each behind its name and a colon, or bare where the name is empty; or which line, from 1, is not so.
pub(crate) fn parse_fields<const N: usize>(text: &str, names: [&str; N]) -> Result<[String; N], usize> {
    let mut lines = text.lines();
    let mut values = Vec::with_capacity(N);
    for (at, name) in names.into_iter().enumerate() {
        // Nothing that a terminal would obey: it is shown to people.
        let line = lines.next().filter(|line| !line.chars().any(char::is_control));
        let value = line.and_then(|line| match name {
            "" => Some(line),
            _ => line.strip_prefix(name)?.strip_prefix(": "),
        });
        values.push(value.filter(|value| !value.is_empty()).ok_or(at + 1)?.to_owned());
    }
    values.try_into().map_err(|_| N)
}

/// SAFE-7: the operator whose signature over `text` this is. `armoured` is what `ssh-keygen -Y sign -n PURPOSE` writes.
pub fn verify_signer<'a>(
    purpose: &str,
    operators: &'a [Operator],
    text: &str,
    armoured: &str,
) -> Result<&'a Operator, StatementError> {
    let no = |what| StatementError::InvalidSignature { what };
    let body = armoured.trim().strip_prefix(SIGNATURE_HEADER).and_then(|rest| rest.strip_suffix(END));
    let body: String =
        body.ok_or(no("the signature has no SSH SIGNATURE block"))?.split_whitespace().collect();
    let blob = STANDARD.decode(body).map_err(|_| no("the signature is not base64"))?;
    let mut rest = blob.strip_prefix(MAGIC).ok_or(no("the signature is not in the SSHSIG format"))?;
    let version = rest.split_first_chunk().map(|(version, after)| {
        rest = after;
        u32::from_be_bytes(*version)
    });
    if version != Some(VERSION) {
        return Err(no("the signature's SSHSIG format has an unknown version"));
    }
    let mut field = || string(&mut rest).ok_or(no("the signature is incomplete"));
    let (key, namespace, _reserved, hash, signature) = (field()?, field()?, field()?, field()?, field()?);
    if namespace != purpose.as_bytes() {
        return Err(no(
            "the signature was made for another purpose. Check the option `-n` of `ssh-keygen -Y sign`",
        ));
    }
    let hashed = match hash {
        b"sha512" => ring::digest::digest(&ring::digest::SHA512, text.as_bytes()),
        b"sha256" => ring::digest::digest(&ring::digest::SHA256, text.as_bytes()),
        _ => return Err(no("the signature's hash is neither sha512 nor sha256")),
    };
    let key =
        of_ed25519(key).ok_or(no("the key is not an Ed25519 key. Make one with `ssh-keygen -t ed25519`"))?;
    let signature = of_ed25519(signature).ok_or(no("the signature is not an Ed25519 signature"))?;
    let operator =
        operators.iter().find(|operator| operator.public_key == key).ok_or(StatementError::UnknownSigner)?;
    let mut signed = MAGIC.to_vec();
    for part in [purpose.as_bytes(), b"", hash, hashed.as_ref()] {
        signed.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
        signed.extend(part);
    }
    UnparsedPublicKey::new(&ED25519, key)
        .verify(&signed, signature)
        .map_err(|_| StatementError::Forged { operator: operator.name.clone() })?;
    Ok(operator)
}

/// An SSH `string` (RFC 4251, 5): its length in four bytes, then itself.
fn string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    let (bytes, after) = after.split_at_checked(length)?;
    *rest = after;
    Some(bytes)
}

/// The second part of a key or signature whose first part says `ssh-ed25519` (RFC 8709, 4 and 6).
fn of_ed25519(mut blob: &[u8]) -> Option<&[u8]> {
    let algorithm = string(&mut blob)?;
    let bytes = string(&mut blob)?;
    (algorithm == ALGORITHM && blob.is_empty()).then_some(bytes)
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
        let words = ["edge-7", "b", "b/0102030405060708", "both power cords are out", "its BMC burnt"];
        let [cluster, host, life, checked, reason] = words.map(str::to_owned);
        let time = humantime::parse_rfc3339("2026-11-29T07:00:00Z").unwrap();
        HostOffStatement { cluster, host, incarnation: life, evidence: checked, reason, time }
    }

    #[test]
    fn the_text_is_written_and_read_letter_by_letter() {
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

    /// SAFE-7
    #[test]
    fn it_counts_for_what_it_names_and_for_ten_minutes() {
        let this = ["edge-7", "b", "b/0102030405060708", "its BMC burnt"];
        let made = statement().time;
        for seconds in [0, 599] {
            let apart = Duration::from_secs(seconds);
            assert_eq!(statement().check_matches(this, made + apart), Ok(()));
            assert_eq!(statement().check_matches(this, made - apart), Ok(()));
        }
        let hour = Duration::from_secs(3600);
        for now in [made + hour, made - hour] {
            let stale = statement().check_matches(this, now).unwrap_err();
            assert_eq!(stale, StatementError::Stale { made, now });
            assert!(
                stale.to_string().contains("2026-11-29T07:00:00Z")
                    && stale.to_string().contains("set the clock")
            );
        }
        for at in 0..this.len() {
            let mut other = this;
            other[at] = "x";
            let refused = statement().check_matches(other, made).unwrap_err();
            assert!(matches!(&refused, StatementError::Other { here, .. } if here == "x"), "{refused}");
        }
    }

    fn operators(keys: &[(&str, &str)]) -> Vec<Operator> {
        Cluster::parse(&config_with_operators(keys), "test").unwrap().operators.clone()
    }

    /// SAFE-7
    #[test]
    #[ignore = "needs openssh-client"]
    fn a_signature_of_ssh_keygen_names_its_operator_and_no_other_does() {
        let dir = TempDir::new();
        let (anna, bert) = (generate_key(&dir, "anna", "ed25519"), generate_key(&dir, "bert", "ed25519"));
        generate_key(&dir, "mallory", "ed25519");
        generate_key(&dir, "old", "rsa");
        let known = operators(&[("anna", &anna), ("bert", &bert)]);
        let by = |name: &str| sign(&dir, name, STATEMENT_NAMESPACE, TEXT);
        for name in ["anna", "bert"] {
            assert_eq!(verify_signer(STATEMENT_NAMESPACE, &known, TEXT, &by(name)).unwrap().name, name);
        }
        let other = TEXT.replacen("host: b", "host: c", 1);
        let forged = verify_signer(STATEMENT_NAMESPACE, &known, &other, &by("anna")).unwrap_err();
        assert_eq!(forged, StatementError::Forged { operator: "anna".to_owned() });
        assert_eq!(
            verify_signer(STATEMENT_NAMESPACE, &known, TEXT, &by("mallory")),
            Err(StatementError::UnknownSigner)
        );
        let no = |what| Err(StatementError::InvalidSignature { what });
        assert_eq!(
            verify_signer(STATEMENT_NAMESPACE, &known, TEXT, &by("old")),
            no("the key is not an Ed25519 key. Make one with `ssh-keygen -t ed25519`")
        );
        let for_git = sign(&dir, "anna", "git", TEXT);
        assert_eq!(
            verify_signer(STATEMENT_NAMESPACE, &known, TEXT, &for_git),
            no("the signature was made for another purpose. Check the option `-n` of `ssh-keygen -Y sign`")
        );
        assert_eq!(
            verify_signer(STATEMENT_NAMESPACE, &known, TEXT, "anna"),
            no("the signature has no SSH SIGNATURE block")
        );
        assert_eq!(
            verify_signer(
                STATEMENT_NAMESPACE,
                &known,
                TEXT,
                &format!("{SIGNATURE_HEADER}\nU1NIU0lHAA==\n{END}")
            ),
            no("the signature's SSHSIG format has an unknown version")
        );
        // The other way round: what the journal keeps, OpenSSH's own verifier takes.
        let signature = dir.path().join("signature");
        std::fs::write(&signature, by("bert")).unwrap();
        let allowed = dir.path().join("allowed");
        std::fs::write(&allowed, format!("bert {bert}\n")).unwrap();
        let verified = Command::new("ssh-keygen")
            .args(["-q", "-Y", "verify", "-n", STATEMENT_NAMESPACE, "-I", "bert", "-f"])
            .arg(&allowed)
            .arg("-s")
            .arg(&signature)
            .stdin(std::fs::File::open(dir.path().join("message")).unwrap())
            .status()
            .unwrap();
        assert!(verified.success());
    }

    /// SAFE-7
    #[test]
    #[ignore = "needs openssh-client"]
    fn a_signature_cut_short_or_changed_anywhere_is_refused() {
        let dir = TempDir::new();
        let anna = generate_key(&dir, "anna", "ed25519");
        let known = operators(&[("anna", &anna)]);
        let armoured = sign(&dir, "anna", STATEMENT_NAMESPACE, TEXT);
        let body: String = armoured
            .trim()
            .trim_start_matches(SIGNATURE_HEADER)
            .trim_end_matches(END)
            .split_whitespace()
            .collect();
        let blob = STANDARD.decode(body).unwrap();
        let wrap = |blob: &[u8]| format!("{SIGNATURE_HEADER}\n{}\n{END}\n", STANDARD.encode(blob));
        assert!(verify_signer(STATEMENT_NAMESPACE, &known, TEXT, &wrap(&blob)).is_ok());
        for at in 0..blob.len() {
            assert!(
                verify_signer(STATEMENT_NAMESPACE, &known, TEXT, &wrap(&blob[..at])).is_err(),
                "cut at {at}"
            );
            let mut changed = blob.clone();
            changed[at] ^= 1;
            assert!(
                verify_signer(STATEMENT_NAMESPACE, &known, TEXT, &wrap(&changed)).is_err(),
                "changed at {at}"
            );
        }
    }
}

//! Builds and verifies the six messages of an IPMI login: the request and response of Open Session, and
//! messages 1 to 4 of the key exchange, which is called RAKP (IPMI 2.0 sections 13.17 to 13.24, 13.31 and
//! 13.32).
//!
//! Both sides prove that they know the password without sending it. The management controller (BMC) does so
//! in message 2, and the client, which IPMI calls the *console*, does so in message 3. Message 4 proves that
//! both sides have derived the same keys, which also depend on the optional BMC key *Kg*. This module does no
//! I/O.

use palisade_config::CipherSuite;
use zeroize::Zeroizing;

use super::crypto::{CipherAlgorithms as _, HmacDigest, SessionKeys};
use super::rmcp::DiscardReason;

/// The flag in the role byte that makes the BMC look up the user by name only, and not by name and privilege
/// level (section 13.20).
const NAME_ONLY_LOOKUP: u8 = 0x10;
/// The bits that hold the algorithm's number in a payload of Open Session.
const ALGORITHM_MASK: u8 = 0x3f;

/// The RMCP+ status codes that the driver distinguishes (section 13.24, table 13-15).
pub(super) mod status {
    pub(crate) const NO_RESOURCES: u8 = 0x01;
    pub(crate) const INVALID_SESSION_ID: u8 = 0x02;
    pub(crate) const INACTIVE_SESSION_ID: u8 = 0x08;
    pub(crate) const INVALID_ROLE: u8 = 0x09;
    pub(crate) const UNAUTHORIZED_ROLE: u8 = 0x0a;
    pub(crate) const NO_RESOURCES_FOR_ROLE: u8 = 0x0b;
    pub(crate) const INVALID_INTEGRITY_CHECK: u8 = 0x0f;
    /// The codes with which a BMC rejects a cipher suite or one of its algorithms.
    pub(crate) const CIPHER_SUITE_ERRORS: [u8; 6] = [0x04, 0x05, 0x06, 0x07, 0x10, 0x11];
}

/// The parameters of one login. `console_session_id` and `console_random` must be new for each login.
pub(super) struct RakpLogin<'auth> {
    pub(super) suite: CipherSuite,
    pub(super) user: &'auth [u8],
    pub(super) password: &'auth [u8],
    /// The BMC key. If none is set, the password is used in its place (section 13.31).
    pub(super) kg: Option<&'auth [u8]>,
    pub(super) privilege: u8,
    /// The message tag, which the BMC repeats in each response.
    pub(super) tag: u8,
    pub(super) console_session_id: u32,
    pub(super) console_random: [u8; 16],
}

/// The contents of RAKP message 2, after its authentication code has been verified.
pub(super) struct Challenge {
    bmc_random: [u8; 16],
    /// The BMC's GUID, which the authentication code covers.
    pub(super) guid: [u8; 16],
}

/// A response that belongs to this login, but rejects it or cannot be accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginDenial {
    /// The BMC's RMCP+ status code (section 13.24, table 13-15).
    ErrorStatus(u8),
    /// The BMC has chosen these algorithms instead of the requested ones.
    AlgorithmMismatch([u8; 3]),
    /// The BMC's authentication code is wrong. The password (message 2) or Kg (message 4) differs, or the
    /// response is forged.
    AuthCodeMismatch,
}

/// The reason why a datagram does not complete a login step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginStepError {
    /// The datagram is not a valid response to this step, so the caller keeps waiting.
    Ignore(DiscardReason),
    Denied(LoginDenial),
}

impl From<DiscardReason> for LoginStepError {
    fn from(reason: DiscardReason) -> Self {
        Self::Ignore(reason)
    }
}

impl RakpLogin<'_> {
    /// Builds the Open Session request (section 13.17).
    pub(super) fn open_session_request(&self) -> Vec<u8> {
        let [authentication, integrity, confidentiality] = self.suite.algorithm_ids();
        let mut body = vec![self.tag, self.privilege, 0, 0];
        body.extend_from_slice(&self.console_session_id.to_le_bytes());
        for (kind, algorithm) in [(0, authentication), (1, integrity), (2, confidentiality)] {
            body.extend_from_slice(&[kind, 0, 0, 8, algorithm, 0, 0, 0]);
        }
        body
    }

    /// Parses the Open Session response (section 13.18), and returns the BMC's id for the session.
    pub(super) fn parse_open_session(&self, body: &[u8]) -> Result<u32, LoginStepError> {
        let rest = self.check_response_header(body)?;
        let incomplete = DiscardReason::Invalid("the BMC's Open Session response is incomplete");
        let (bmc_session_id, payloads) = rest.split_first_chunk().ok_or(incomplete)?;
        let bmc_session_id = u32::from_le_bytes(*bmc_session_id);
        if bmc_session_id == 0 {
            return Err(DiscardReason::Invalid("the BMC chose the session ID 0, which is not valid").into());
        }
        // There are three payloads of eight bytes, each with its type, its length and an algorithm.
        let [0, _, _, 8, auth, _, _, _, 1, _, _, 8, integrity, _, _, _, 2, _, _, 8, cipher, _, _, _, ..] =
            payloads
        else {
            return Err(incomplete.into());
        };
        let chosen = [auth, integrity, cipher].map(|algorithm| algorithm & ALGORITHM_MASK);
        // Accepting algorithms other than the requested ones would allow a downgrade attack.
        if chosen != self.suite.algorithm_ids() {
            return Err(LoginStepError::Denied(LoginDenial::AlgorithmMismatch(chosen)));
        }
        Ok(bmc_session_id)
    }

    /// Builds RAKP message 1 (section 13.20), which carries the user name.
    pub(super) fn message_1(&self, bmc_session_id: u32) -> Vec<u8> {
        let mut body = vec![self.tag, 0, 0, 0];
        body.extend_from_slice(&bmc_session_id.to_le_bytes());
        body.extend_from_slice(&self.console_random);
        body.extend_from_slice(&[self.role(), 0, 0, self.user_len()]);
        body.extend_from_slice(self.user);
        body
    }

    /// Parses RAKP message 2 (section 13.21), and verifies that the BMC knows the password.
    pub(super) fn verify_message_2(
        &self,
        bmc_session_id: u32,
        body: &[u8],
    ) -> Result<Challenge, LoginStepError> {
        let rest = self.check_response_header(body)?;
        let incomplete = DiscardReason::Invalid("RAKP message 2 is incomplete");
        let (bmc_random, rest) = rest.split_first_chunk::<16>().ok_or(incomplete)?;
        let (guid, auth_code) = rest.split_first_chunk::<16>().ok_or(incomplete)?;
        let expected = self.suite.mac(
            self.password,
            &[
                &self.console_session_id.to_le_bytes(),
                &bmc_session_id.to_le_bytes(),
                &self.console_random,
                bmc_random,
                guid,
                &[self.role(), self.user_len()],
                self.user,
            ],
        );
        if !expected.matches(self.suite.digest_len(), auth_code) {
            return Err(LoginStepError::Denied(LoginDenial::AuthCodeMismatch));
        }
        Ok(Challenge { bmc_random: *bmc_random, guid: *guid })
    }

    /// Builds RAKP message 3 (section 13.22), which proves that the client knows the password.
    pub(super) fn message_3(&self, bmc_session_id: u32, challenge: &Challenge) -> Vec<u8> {
        let mut body = vec![self.tag, 0, 0, 0];
        body.extend_from_slice(&bmc_session_id.to_le_bytes());
        let auth_code = self.suite.mac(
            self.password,
            &[
                &challenge.bmc_random,
                &self.console_session_id.to_le_bytes(),
                &[self.role(), self.user_len()],
                self.user,
            ],
        );
        body.extend_from_slice(auth_code.bytes());
        body
    }

    /// Builds a RAKP message 3 with an error status, which lets the BMC free the half-open session
    /// immediately.
    pub(super) fn abort_message(&self, bmc_session_id: u32) -> Vec<u8> {
        let mut body = vec![self.tag, status::INVALID_INTEGRITY_CHECK, 0, 0];
        body.extend_from_slice(&bmc_session_id.to_le_bytes());
        body
    }

    /// Verifies from RAKP message 4 (section 13.23) that the BMC has derived the same keys, and returns these
    /// keys.
    pub(super) fn verify_message_4(
        &self,
        bmc_session_id: u32,
        challenge: &Challenge,
        body: &[u8],
    ) -> Result<SessionKeys, LoginStepError> {
        let auth_code = self.check_response_header(body)?;
        let session_integrity_key = self.session_integrity_key(challenge);
        let expected = self.suite.mac(
            session_integrity_key.bytes(),
            &[&self.console_random, &bmc_session_id.to_le_bytes(), &challenge.guid],
        );
        if !expected.matches(self.suite.tag_len(), auth_code) {
            return Err(LoginStepError::Denied(LoginDenial::AuthCodeMismatch));
        }
        Ok(self.session_keys(challenge))
    }

    /// Derives the session's keys. The BMC derives the same keys when it accepts message 3.
    pub(super) fn session_keys(&self, challenge: &Challenge) -> SessionKeys {
        SessionKeys::derive(self.suite, self.session_integrity_key(challenge).bytes())
    }

    fn session_integrity_key(&self, challenge: &Challenge) -> HmacDigest {
        self.suite.mac(
            self.kg.unwrap_or(self.password),
            &[&self.console_random, &challenge.bmc_random, &[self.role(), self.user_len()], self.user],
        )
    }

    /// Checks the message tag, the status and the console's session id, with which all three responses begin.
    /// Returns the rest of the body.
    fn check_response_header<'b>(&self, body: &'b [u8]) -> Result<&'b [u8], LoginStepError> {
        match body {
            [tag, ..] if *tag != self.tag => Err(DiscardReason::Unrelated.into()),
            [_, 0, _, _, s0, s1, s2, s3, rest @ ..] => {
                if u32::from_le_bytes([*s0, *s1, *s2, *s3]) == self.console_session_id {
                    Ok(rest)
                } else {
                    Err(DiscardReason::Unrelated.into())
                }
            }
            // An error response may be truncated, and some BMCs leave the session id zero in it. Ignore the
            // error only if it carries the id of another session.
            [_, _, _, _, s0, s1, s2, s3, ..]
                if ![0, self.console_session_id].contains(&u32::from_le_bytes([*s0, *s1, *s2, *s3])) =>
            {
                Err(DiscardReason::Unrelated.into())
            }
            [_, status, ..] if *status != 0 => Err(LoginStepError::Denied(LoginDenial::ErrorStatus(*status))),
            _ => Err(DiscardReason::Invalid("the BMC's answer to the login is incomplete").into()),
        }
    }

    fn role(&self) -> u8 {
        NAME_ONLY_LOOKUP | self.privilege
    }

    fn user_len(&self) -> u8 {
        u8::try_from(self.user.len()).unwrap_or(u8::MAX)
    }
}

/// Describes an RMCP+ status code (table 13-15).
pub(super) fn status_name(status: u8) -> &'static str {
    match status {
        0x01 => "the BMC has no resources for another session",
        0x02 => "the BMC reports that the session id is not valid",
        0x03 => "the BMC does not support the payload type",
        0x04 => "the BMC does not support the authentication algorithm",
        0x05 => "the BMC does not support the integrity algorithm",
        0x06 => {
            "the BMC does not support the requested authentication payload. Set a different `cipher_suite` for the device"
        }
        0x07 => {
            "the BMC does not support the requested integrity payload. Set a different `cipher_suite` for the device"
        }
        0x08 => "the BMC reports that the session is not active",
        0x09 => "the BMC does not support the requested role",
        0x0a => "the BMC does not allow this user the requested role or privilege level",
        0x0b => "the BMC has no resources for another session at the requested role",
        0x0c => "the BMC rejected the length of the user name",
        0x0d => "the BMC does not allow this user to log in",
        0x0e => "the BMC rejected the GUID in the login",
        0x0f => "the integrity check value in the login message to the BMC is not valid",
        0x10 => "the BMC does not support the encryption algorithm",
        0x11 => "no cipher suite of the BMC matches the proposed security algorithms",
        0x12 => "the BMC did not accept a parameter of the login",
        _ => "the BMC sent a status code that IPMI 2.0 does not define",
    }
}

/// Returns cryptographically secure random bytes. Fails only if the system cannot provide them.
pub(super) fn random_bytes<const LEN: usize>() -> Result<Zeroizing<[u8; LEN]>, ring::error::Unspecified> {
    let mut bytes = Zeroizing::new([0; LEN]);
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut *bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BMC_SESSION: u32 = 0x0a0b_0c0d;

    fn login(suite: CipherSuite) -> RakpLogin<'static> {
        RakpLogin {
            suite,
            user: b"admin",
            password: b"secret",
            kg: None,
            privilege: 3,
            tag: 0x7e,
            console_session_id: 0x0102_0304,
            console_random: [0x11; 16],
        }
    }

    fn bytes(digits: &str) -> Vec<u8> {
        hex::decode(digits).unwrap()
    }

    /// Returns the authentication codes of messages 2 and 3, the session integrity key, and the
    /// authentication code of message 4, as computed by `tests/peers/golden_rmcp.py`.
    fn golden(suite: CipherSuite) -> Vec<Vec<u8>> {
        match suite {
            CipherSuite::Suite3 => include_str!("golden/rakp_suite_3.hex"),
            CipherSuite::Suite17 => include_str!("golden/rakp_suite_17.hex"),
        }
        .lines()
        .map(bytes)
        .collect()
    }

    fn message_2(suite: CipherSuite) -> Vec<u8> {
        let mut body = bytes("7e00000004030201");
        body.extend([0x22; 16]);
        body.extend([0x33; 16]);
        body.extend(&golden(suite)[0]);
        body
    }

    #[test]
    fn requests_encode_to_the_expected_bytes() {
        assert_eq!(
            login(CipherSuite::Suite3).open_session_request(),
            bytes("7e03000004030201000000080100000001000008010000000200000801000000")
        );
        assert_eq!(
            login(CipherSuite::Suite17).open_session_request(),
            bytes("7e03000004030201000000080300000001000008040000000200000801000000")
        );
        let message_1 = login(CipherSuite::Suite3).message_1(BMC_SESSION);
        assert_eq!(message_1[..8], bytes("7e0000000d0c0b0a")[..]);
        assert_eq!(message_1[8..24], [0x11; 16]);
        assert_eq!(
            message_1[24..],
            bytes("1300000561646d696e")[..],
            "the message must request the operator role with a name-only lookup"
        );
    }

    #[test]
    fn a_complete_login_matches_an_independent_implementation() {
        for suite in [CipherSuite::Suite3, CipherSuite::Suite17] {
            let login = login(suite);
            let golden = golden(suite);
            let challenge = login.verify_message_2(BMC_SESSION, &message_2(suite)).ok().unwrap();
            assert_eq!(challenge.guid, [0x33; 16]);
            assert_eq!(login.message_3(BMC_SESSION, &challenge)[8..], golden[1][..]);
            assert_eq!(login.session_integrity_key(&challenge).bytes(), &golden[2][..]);
            let mut message_4 = bytes("7e00000004030201");
            message_4.extend(&golden[3]);
            assert!(login.verify_message_4(BMC_SESSION, &challenge, &message_4).is_ok());
            let other_kg = RakpLogin { kg: Some(b"other"), ..login };
            let error = other_kg.verify_message_4(BMC_SESSION, &challenge, &message_4).err();
            assert_eq!(
                error,
                Some(LoginStepError::Denied(LoginDenial::AuthCodeMismatch)),
                "a wrong BMC key (Kg) must fail the verification of message 4"
            );
        }
    }

    #[test]
    fn a_wrong_password_is_detected_in_message_2() {
        let wrong = RakpLogin { password: b"Secret", ..login(CipherSuite::Suite3) };
        let error = wrong.verify_message_2(BMC_SESSION, &message_2(CipherSuite::Suite3)).err();
        assert_eq!(error, Some(LoginStepError::Denied(LoginDenial::AuthCodeMismatch)));
    }

    #[test]
    fn a_different_cipher_suite_is_rejected() {
        let parse_response = |algorithms: [u8; 3]| {
            let [auth, integrity, cipher] = algorithms;
            let mut body = bytes("7e000300040302010d0c0b0a");
            body.extend([
                0, 0, 0, 8, auth, 0, 0, 0, 1, 0, 0, 8, integrity, 0, 0, 0, 2, 0, 0, 8, cipher, 0, 0, 0,
            ]);
            login(CipherSuite::Suite17).parse_open_session(&body)
        };
        assert_eq!(parse_response([3, 4, 1]), Ok(BMC_SESSION));
        for downgrade in [[1, 1, 1], [3, 0, 0], [3, 4, 0], [0, 0, 0], [3, 4, 2]] {
            assert_eq!(
                parse_response(downgrade),
                Err(LoginStepError::Denied(LoginDenial::AlgorithmMismatch(downgrade)))
            );
        }
    }

    #[test]
    fn only_responses_to_this_login_are_evaluated() {
        let login = login(CipherSuite::Suite3);
        assert_eq!(
            login.parse_open_session(&bytes("7f00030004030201")),
            Err(LoginStepError::Ignore(DiscardReason::Unrelated)),
            "a response with another tag must be ignored"
        );
        assert_eq!(
            login.parse_open_session(&bytes("7e00030004030202")),
            Err(LoginStepError::Ignore(DiscardReason::Unrelated)),
            "a response for another session must be ignored"
        );
        assert_eq!(
            login.parse_open_session(&bytes("7e11")),
            Err(LoginStepError::Denied(LoginDenial::ErrorStatus(0x11)))
        );
        assert_eq!(
            login.parse_open_session(&bytes("7e0d000004030201")),
            Err(LoginStepError::Denied(LoginDenial::ErrorStatus(0x0d)))
        );
        assert_eq!(
            login.parse_open_session(&bytes("7e0d000009090909")),
            Err(LoginStepError::Ignore(DiscardReason::Unrelated)),
            "an error for another session must be ignored"
        );
        assert!(matches!(
            login.parse_open_session(&[]),
            Err(LoginStepError::Ignore(DiscardReason::Invalid(_)))
        ));
        assert!(matches!(
            login.parse_open_session(&bytes("7e0003000403020100000000")),
            Err(LoginStepError::Ignore(DiscardReason::Invalid(_)))
        ));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_neither_panic_nor_authenticate(tail in proptest::collection::vec(any::<u8>(), 0..120), has_valid_header: bool) {
            let mut body = if has_valid_header { bytes("7e00000004030201") } else { Vec::new() };
            body.extend(tail);
            let login = login(CipherSuite::Suite17);
            let _ = login.parse_open_session(&body);
            prop_assert!(login.verify_message_2(BMC_SESSION, &body).is_err());
            let challenge = Challenge { bmc_random: [0; 16], guid: [0; 16] };
            prop_assert!(login.verify_message_4(BMC_SESSION, &challenge, &body).is_err());
        }

        #[test]
        fn a_truncated_message_2_is_rejected(len in 0usize..72) {
            let complete = message_2(CipherSuite::Suite17);
            prop_assert_eq!(complete.len(), 72);
            prop_assert!(login(CipherSuite::Suite17).verify_message_2(BMC_SESSION, &complete[..len]).is_err());
        }
    }
}

//! Implements the two supported IPMI cipher suites (IPMI 2.0 sections 13.28 to 13.32). Suite 3 uses HMAC-SHA1
//! and suite 17 uses HMAC-SHA256. Both encrypt with AES-128 in CBC mode.
//!
//! Keys are wiped from memory when they are dropped. The exception is the internal state of `ring`'s HMAC
//! keys, which `ring` does not wipe, and which is useless once the session has ended.

use aes::cipher::{Array, BlockModeDecrypt, BlockModeEncrypt, KeyIvInit};
use palisade_config::CipherSuite;
use ring::hmac;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::rmcp::DiscardReason;

/// The length of an AES-128 block or key, in bytes.
pub(super) const BLOCK_LEN: usize = 16;
/// The length of the longest HMAC in either suite, in bytes.
const MAX_DIGEST_LEN: usize = 32;

/// The algorithms that a cipher suite consists of.
pub(super) trait CipherAlgorithms {
    /// Returns the IDs of the authentication, integrity and confidentiality algorithms (tables 13-17 to
    /// 13-19).
    fn algorithm_ids(self) -> [u8; 3];

    /// Returns the length in bytes of a full HMAC, as used in messages 2 and 3 of the key exchange (RAKP).
    fn digest_len(self) -> usize;

    /// Returns the length in bytes of a truncated HMAC, as used in RAKP message 4 and at the end of each
    /// packet.
    fn tag_len(self) -> usize;

    fn hmac(self) -> hmac::Algorithm;

    /// Computes the HMAC of the concatenation of `parts`.
    fn mac(self, key: &[u8], parts: &[&[u8]]) -> HmacDigest;
}

impl CipherAlgorithms for CipherSuite {
    fn algorithm_ids(self) -> [u8; 3] {
        match self {
            Self::Suite3 => [0x01, 0x01, 0x01],
            Self::Suite17 => [0x03, 0x04, 0x01],
        }
    }

    fn digest_len(self) -> usize {
        match self {
            Self::Suite3 => 20,
            Self::Suite17 => MAX_DIGEST_LEN,
        }
    }

    fn tag_len(self) -> usize {
        match self {
            Self::Suite3 => 12,
            Self::Suite17 => 16,
        }
    }

    fn hmac(self) -> hmac::Algorithm {
        match self {
            Self::Suite3 => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            Self::Suite17 => hmac::HMAC_SHA256,
        }
    }

    fn mac(self, key: &[u8], parts: &[&[u8]]) -> HmacDigest {
        mac_with(&hmac::Key::new(self.hmac(), key), parts)
    }
}

/// A computed HMAC. Use [`Self::matches`] to compare it in constant time.
pub(super) struct HmacDigest(Zeroizing<Vec<u8>>);

impl HmacDigest {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the first `len` bytes, or all bytes if there are fewer.
    pub(super) fn truncated(&self, len: usize) -> &[u8] {
        self.0.get(..len).unwrap_or(&self.0)
    }

    /// Returns whether `received` equals the first `len` bytes of this HMAC.
    pub(super) fn matches(&self, len: usize, received: &[u8]) -> bool {
        let expected = self.truncated(len);
        expected.len() == len && bool::from(expected.ct_eq(received))
    }
}

fn mac_with(key: &hmac::Key, parts: &[&[u8]]) -> HmacDigest {
    let mut context = hmac::Context::with_key(key);
    for part in parts {
        context.update(part);
    }
    HmacDigest(Zeroizing::new(context.sign().as_ref().to_vec()))
}

/// The keys of a session (section 13.32). K1 authenticates packets, and K2 encrypts them.
pub(super) struct SessionKeys {
    suite: CipherSuite,
    k1: hmac::Key,
    k2: Zeroizing<[u8; BLOCK_LEN]>,
}

impl SessionKeys {
    /// Derives the keys from the result of the login. The two constant HMAC inputs are 20 bytes long even
    /// with SHA-256: section 13.32 specifies them for SHA-1, and BMCs use the same length for both suites.
    pub(super) fn derive(suite: CipherSuite, session_integrity_key: &[u8]) -> Self {
        let k1 = suite.mac(session_integrity_key, &[&[0x01; 20]]);
        let k2 = suite.mac(session_integrity_key, &[&[0x02; 20]]);
        let mut aes_key = Zeroizing::new([0; BLOCK_LEN]);
        for (key_byte, derived_byte) in aes_key.iter_mut().zip(k2.bytes()) {
            *key_byte = *derived_byte;
        }
        Self { suite, k1: hmac::Key::new(suite.hmac(), k1.bytes()), k2: aes_key }
    }

    pub(super) fn tag_len(&self) -> usize {
        self.suite.tag_len()
    }

    /// Computes the authentication tag for the `covered` part of a packet.
    pub(super) fn tag(&self, covered: &[u8]) -> HmacDigest {
        mac_with(&self.k1, &[covered])
    }

    /// Pads and encrypts `plain`, and returns `iv` followed by the ciphertext. The padding consists of the
    /// bytes 1, 2, 3 and so on, followed by their count (section 13.29).
    pub(super) fn encrypt(&self, iv: [u8; BLOCK_LEN], plain: &[u8]) -> Vec<u8> {
        let pad_len = (BLOCK_LEN - (plain.len() + 1) % BLOCK_LEN) % BLOCK_LEN;
        let mut sealed = Vec::with_capacity(BLOCK_LEN + plain.len() + pad_len + 1);
        sealed.extend_from_slice(&iv);
        sealed.extend_from_slice(plain);
        sealed.extend((1u8..).take(pad_len));
        sealed.push(u8::try_from(pad_len).unwrap_or(0));
        if let Some(body) = sealed.get_mut(BLOCK_LEN..) {
            let mut cipher = cbc::Encryptor::<aes::Aes128>::new(&(*self.k2).into(), &iv.into());
            cipher.encrypt_blocks(Array::slice_as_chunks_mut(body).0);
        }
        sealed
    }

    /// Reverses [`Self::encrypt`]. Call this only after verifying the packet's tag, so that the padding
    /// errors cannot serve as an oracle.
    pub(super) fn decrypt(&self, sealed: &[u8]) -> Result<Vec<u8>, DiscardReason> {
        let (iv, body) = sealed
            .split_first_chunk()
            .ok_or(DiscardReason::Invalid("the BMC's packet is too short for an initialisation vector"))?;
        if body.is_empty() || body.len() % BLOCK_LEN != 0 {
            return Err(DiscardReason::Invalid(
                "the encrypted data in the BMC's packet does not consist of whole blocks",
            ));
        }
        let mut plain = body.to_vec();
        let mut cipher = cbc::Decryptor::<aes::Aes128>::new(&(*self.k2).into(), &(*iv).into());
        cipher.decrypt_blocks(Array::slice_as_chunks_mut(&mut plain).0);
        let pad_len = usize::from(plain.pop().unwrap_or(0));
        let len = plain
            .len()
            .checked_sub(pad_len)
            .ok_or(DiscardReason::Invalid("the padding in the BMC's packet is longer than the payload"))?;
        // Section 13.29 requires the receiver to check the padding, which is always shorter than a block.
        if pad_len >= BLOCK_LEN || !plain.iter().skip(len).copied().eq((1u8..).take(pad_len)) {
            return Err(DiscardReason::Invalid(
                "the padding in the BMC's packet does not consist of the bytes 01 02 03 and so on",
            ));
        }
        plain.truncate(len);
        Ok(plain)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn hmacs_match_the_rfc_test_vectors() {
        // The vectors are test case 2 of RFC 2202 and of RFC 4231.
        let key = b"Jefe";
        let text = b"what do ya want for nothing?";
        let sha1 = CipherSuite::Suite3.mac(key, &[text]);
        assert_eq!(hex::encode(sha1.bytes()), "effcdf6ae5eb2fa2d27416d5f184df9c259a7c79");
        let sha256 = CipherSuite::Suite17.mac(key, &[&text[..5], &text[5..]]);
        assert_eq!(hex::encode(sha256.truncated(16)), "5bdcc146bf60754e6a042426089575c7");
        assert!(sha1.matches(12, &sha1.bytes()[..12]));
        assert!(!sha1.matches(12, &sha1.bytes()[..11]) && !sha1.matches(12, sha1.bytes()));
        assert!(!sha1.matches(12, &[0; 12]) && !sha1.matches(40, sha1.bytes()));
    }

    #[test]
    fn key_derivation_uses_20_byte_constants_with_sha_256() {
        let keys = SessionKeys::derive(CipherSuite::Suite17, &[7; 32]);
        let expected = CipherSuite::Suite17.mac(&[7; 32], &[&[2; 20]]);
        assert_eq!(keys.k2[..], expected.bytes()[..16]);
        let tag = CipherSuite::Suite17.mac(CipherSuite::Suite17.mac(&[7; 32], &[&[1; 20]]).bytes(), &[b"x"]);
        assert!(keys.tag(b"x").matches(16, tag.truncated(16)));
    }

    #[test]
    fn encryption_matches_openssl() {
        // The expected ciphertext was computed with OpenSSL from the same session integrity key and IV.
        let keys = SessionKeys::derive(CipherSuite::Suite3, &[0; 20]);
        let sealed = keys.encrypt([0xaa; 16], &[0x20, 0x00, 0xe0]);
        assert_eq!(sealed.len(), 32);
        assert_eq!(hex::encode(keys.decrypt(&sealed).unwrap()), "2000e0");
        assert_eq!(hex::encode(&sealed), include_str!("golden/aes_cbc.hex").trim());
    }

    proptest! {
        #[test]
        fn encryption_round_trips(plain in proptest::collection::vec(any::<u8>(), 0..200), iv: [u8; 16]) {
            let keys = SessionKeys::derive(CipherSuite::Suite17, b"sik");
            let sealed = keys.encrypt(iv, &plain);
            prop_assert_eq!(sealed.len() % 16, 0);
            prop_assert_eq!(keys.decrypt(&sealed).unwrap(), plain);
        }

        #[test]
        fn decrypting_arbitrary_bytes_never_panics(sealed in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = SessionKeys::derive(CipherSuite::Suite3, b"sik").decrypt(&sealed);
        }
    }
}

//! Holds the passwords and keys of fence devices. A secret is wiped from memory when it is dropped, and is
//! never printed (SAFE-6).

use core::fmt;

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// A password or key for a fence device.
#[derive(Clone)]
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    /// Takes ownership of `bytes`. The caller is responsible for wiping any other copies.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Returns the raw bytes, for a driver that authenticates with them.
    pub(crate) fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the secret is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Lets a configuration reload detect a changed secret. Secrets of equal length are compared in constant
/// time.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.expose().ct_eq(other.expose()).into()
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // SAFE-6: the output reveals nothing about the secret, not even its length.
        f.write_str("Secret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_6_a_secret_is_not_printed() {
        let printed = format!("{:?}", Secret::new(b"hunter2".to_vec()));
        assert_eq!(printed, "Secret(..)");
    }
}

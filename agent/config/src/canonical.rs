//! An unambiguous encoding of settings for the configuration digest.

use std::net::IpAddr;

use sha2::{Digest, Sha256};

/// Hashes values with a length prefix, so that two different configurations never produce the same bytes.
pub(crate) struct CanonicalHasher(pub(crate) Sha256);

impl CanonicalHasher {
    pub(crate) fn write_number(&mut self, number: u64) {
        self.0.update(number.to_le_bytes());
    }

    pub(crate) fn write_text(&mut self, text: &str) {
        self.write_number(text.len() as u64);
        self.0.update(text.as_bytes());
    }

    pub(crate) fn write_list<T>(
        &mut self,
        items: impl ExactSizeIterator<Item = T>,
        mut write_item: impl FnMut(&mut Self, T),
    ) {
        self.write_number(items.len() as u64);
        for item in items {
            write_item(self, item);
        }
    }

    /// Writes a set of names, whose order does not matter.
    pub(crate) fn write_names(&mut self, names: &[String]) {
        let mut sorted: Vec<&str> = names.iter().map(String::as_str).collect();
        sorted.sort_unstable();
        self.write_list(sorted.into_iter(), |canonical, name| canonical.write_text(name));
    }

    pub(crate) fn write_addresses(&mut self, addresses: &[IpAddr]) {
        self.write_list(addresses.iter(), |canonical, address| canonical.write_text(&address.to_string()));
    }

    /// Writes a value of fixed size, without a length prefix.
    pub(crate) fn write_bytes(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }
}

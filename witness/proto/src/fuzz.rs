//! Helpers for fuzz targets, compiled only with the feature `fuzz`.
//!
//! [`FuzzInput`] turns the fuzzer's bytes into values, and [`assert_printable`] checks an error message. A
//! failed check panics, which the fuzzer reports as a crash.

use core::fmt::{self, Write as _};

/// The longest acceptable error message: about a screen of text, so that hostile input cannot flood a log.
const MAX_MESSAGE_LEN: usize = 4096;

/// Reads values from the front of a byte slice. Reading past the end yields zeros.
#[derive(Clone, Copy, Debug)]
pub struct FuzzInput<'a>(&'a [u8]);

impl<'a> FuzzInput<'a> {
    /// Creates a reader for `bytes`.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Whether all bytes have been read.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads one byte.
    pub fn read_u8(&mut self) -> u8 {
        let [byte] = self.read_array();
        byte
    }

    /// Reads two bytes as a little-endian number.
    pub fn read_u16(&mut self) -> u16 {
        u16::from_le_bytes(self.read_array())
    }

    /// Reads eight bytes as a little-endian number.
    pub fn read_u64(&mut self) -> u64 {
        u64::from_le_bytes(self.read_array())
    }

    /// Reads one byte, and reduces it to a number below `end`. Returns 0 if `end` is 0.
    pub fn read_below(&mut self, end: usize) -> usize {
        usize::from(self.read_u8()).checked_rem(end).unwrap_or(0)
    }

    /// Reads `N` bytes.
    pub fn read_array<const N: usize>(&mut self) -> [u8; N] {
        let mut array = [0; N];
        let (bytes, rest) = self.0.split_at_checked(N).unwrap_or((self.0, &[]));
        for (slot, byte) in array.iter_mut().zip(bytes) {
            *slot = *byte;
        }
        self.0 = rest;
        array
    }

    /// Reads a two-byte length, and then that many bytes, or all remaining bytes if there are fewer.
    pub fn read_chunk(&mut self) -> &'a [u8] {
        let len = usize::from(self.read_u16()).min(self.0.len());
        let (chunk, rest) = self.0.split_at_checked(len).unwrap_or((self.0, &[]));
        self.0 = rest;
        chunk
    }

    /// Returns the bytes that have not been read yet.
    #[must_use]
    pub const fn rest(&self) -> &'a [u8] {
        self.0
    }
}

/// Checks that an error message is fit to be shown to an operator.
///
/// # Panics
/// Panics if the message is empty, is too long, or contains a control character other than a newline.
pub fn assert_printable(message: &impl fmt::Display) {
    let mut stats = MessageStats::default();
    let result = write!(stats, "{message}");
    assert!(result.is_ok() && stats.len > 0, "the error message is empty");
    assert!(stats.len <= MAX_MESSAGE_LEN, "the error message is too long: {} bytes", stats.len);
    assert!(!stats.has_control_character, "the error message contains a control character");
}

/// Measures formatted text without storing it, because this crate cannot allocate.
#[derive(Default)]
struct MessageStats {
    len: usize,
    has_control_character: bool,
}

impl fmt::Write for MessageStats {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        self.len += part.len();
        self.has_control_character |=
            part.chars().any(|character| character.is_control() && character != '\n');
        Ok(())
    }
}

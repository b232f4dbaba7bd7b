//! A xorshift random number generator, so that a run can be reproduced from its seed.

use super::error::{Context, Result};

pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Returns a number in `0..end`.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end
    }

    pub(crate) fn choose<'a, T>(&mut self, choices: &'a [T]) -> Result<&'a T> {
        choices.get(usize::try_from(self.below(choices.len() as u64)).unwrap_or(0)).context("a random choice")
    }
}

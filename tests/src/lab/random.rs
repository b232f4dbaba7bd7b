//! Random numbers (xorshift), so that a seed repeats a run.

use super::error::{Context, Result};

pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end
    }

    pub(crate) fn choose<'a, T>(&mut self, all: &'a [T]) -> Result<&'a T> {
        all.get(usize::try_from(self.below(all.len() as u64)).unwrap_or(0)).context("a random choice")
    }
}

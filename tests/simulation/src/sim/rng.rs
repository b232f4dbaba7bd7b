//! The simulation's only source of randomness: SplitMix64 (Steele, Lea and Flood, 2014). The same seed always
//! produces the same history.

/// A small deterministic pseudo-random number generator.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. Different seeds give independent streams.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5851_f42d_4c95_7f2d)
    }

    /// Derives a separate stream, identified by `stream_id`, without advancing this generator. New random
    /// choices use a fork so that existing seeds keep their histories.
    #[must_use]
    pub fn fork(&self, stream_id: u64) -> Self {
        let mut forked = Self::new(self.0 ^ stream_id.rotate_left(40));
        forked.next_u64();
        forked
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64 }
    }

    /// Returns a number in `low..=high`.
    pub fn range(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns a number in `low..=high`, such that each bit length is about equally likely.
    pub fn log_range(&mut self, low: u64, high: u64) -> u64 {
        let bits = |n: u64| u64::from(u64::BITS - n.leading_zeros());
        let width = self.range(bits(low.max(1)), bits(high.max(1)));
        let top = if width >= 64 { u64::MAX } else { (1 << width) - 1 };
        self.range(top / 2, top).clamp(low, high)
    }

    /// Returns `true` with a probability of `permille` in 1000.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// Returns an index below `len`.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns a random element of `choices`, which must not be empty.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }
}

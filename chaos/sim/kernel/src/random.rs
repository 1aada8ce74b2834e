//! The seeded random number generator: SplitMix64, which is small, fast and the same on all
//! platforms.

/// A deterministic pseudo-random number generator.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        let mut rng = Self(seed ^ 0x7465_6e66_6f75_7221);
        rng.next_u64();
        rng
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut hash = self.0;
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ (hash >> 31)
    }

    /// Returns a number in `0..end`. `end` must not be 0.
    pub fn below(&mut self, end: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(end)) >> 64) as u64
    }

    /// Returns a number in `start..end`, or `start` if that range is empty.
    pub fn between(&mut self, start: u64, end: u64) -> u64 {
        start + self.below(end.saturating_sub(start).max(1))
    }

    /// Returns true with probability `1 / n`.
    pub fn once_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Fills the buffer with random bytes.
    pub fn fill(&mut self, buffer: &mut [u8]) {
        for chunk in buffer.chunks_mut(8) {
            chunk.copy_from_slice(&self.next_u64().to_le_bytes()[..chunk.len()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_determined_by_seed() {
        let first_two_values = |seed| {
            let mut rng = Random::new(seed);
            [rng.next_u64(), rng.next_u64()]
        };
        assert_eq!(first_two_values(1), first_two_values(1));
        assert_ne!(first_two_values(1), first_two_values(2));
        let mut rng = Random::new(3);
        assert!((0..1000).all(|_| (5..9).contains(&rng.between(5, 9))));
    }
}

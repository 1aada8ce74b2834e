//! A Bloom filter for quickly skipping policy statements whose resource patterns cannot match the
//! request. That is the case for most statements.
//!
//! A string that matches a pattern contains all of the pattern's literal parts, and therefore all
//! of their bigrams (pairs of adjacent bytes). A statement can thus be skipped if its patterns
//! require a bigram that the requested ARN lacks.
//!
//! A statement's bigrams are computed when the policy is parsed. The bigrams of the requested ARN
//! are computed once per authorization decision. The filter uses a single hash function. False
//! positives are possible, so a statement that passes the filter must still be matched in full.

use crate::Request;

const FILTER_U64_WORDS: usize = 4;

/// A request prepared for matching against many statements. Its action is in lower case, and the
/// bigrams of its resource ARN are precomputed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreparedRequest<'a> {
    pub(crate) request: Request<'a>,
    pub(super) resource_bigrams: BigramFilter,
}

impl<'a> PreparedRequest<'a> {
    pub(crate) fn new(request: Request<'a>) -> Self {
        Self {
            request,
            resource_bigrams: BigramFilter::from_text(request.resource),
        }
    }
}

/// A Bloom filter of pairs of adjacent bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct BigramFilter([u64; FILTER_U64_WORDS]);

impl BigramFilter {
    /// The set of all bigrams. Intersecting it with another set yields that set.
    pub(super) const ALL: Self = Self([u64::MAX; FILTER_U64_WORDS]);

    pub(crate) fn from_text(text: &str) -> Self {
        let mut bigrams = Self::default();
        bigrams.add_bigrams_of(text);
        bigrams
    }

    pub(super) fn add_bigrams_of(&mut self, text: &str) {
        for pair in text.as_bytes().windows(2) {
            let bit_index =
                (u32::from(pair[0]) << 8 | u32::from(pair[1])).wrapping_mul(0x9E37_79B1) >> 24;
            self.0[bit_index as usize / 64] |= 1 << (bit_index % 64);
        }
    }

    pub(super) fn intersection(self, other: Self) -> Self {
        Self(std::array::from_fn(|word_index| {
            self.0[word_index] & other.0[word_index]
        }))
    }

    /// Whether every bigram of `self` is in `superset`. Hash collisions can cause false positives.
    pub(super) fn is_subset_of(&self, superset: &Self) -> bool {
        self.0
            .iter()
            .zip(&superset.0)
            .fold(0, |missing_bits, (word, superset_word)| {
                missing_bits | word & !superset_word
            })
            == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_accepts_substrings_with_few_false_positives() {
        let resource_bigrams =
            BigramFilter::from_text("arn:aws:s3:::data/home/alice/set/part-00017.parquet");
        for substring in ["", "a", "arn:aws:s3:::data/", "alice", "/part-", ".parquet"] {
            assert!(
                BigramFilter::from_text(substring).is_subset_of(&resource_bigrams),
                "{substring}"
            );
        }
        let other_arns = (0..1000).map(|number| format!("arn:aws:s3:::bucket-{number}/"));
        assert!(
            other_arns
                .filter(
                    |other_arn| BigramFilter::from_text(other_arn).is_subset_of(&resource_bigrams)
                )
                .count()
                < 10
        );
    }

    #[test]
    fn intersection_is_subset_of_both() {
        let left = BigramFilter::from_text("data/home");
        let right = BigramFilter::from_text("home/data");
        let intersection = left.intersection(right);
        assert!(
            intersection.is_subset_of(&left)
                && intersection.is_subset_of(&right)
                && BigramFilter::from_text("home").is_subset_of(&intersection)
        );
        assert!(!BigramFilter::from_text("a/h").is_subset_of(&intersection));
        assert_eq!(BigramFilter::ALL.intersection(left), left);
    }
}

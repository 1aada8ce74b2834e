//! A quick no: most statements of a user's policies are about other resources than the one that is asked for.
//!
//! Whatever a pattern says literally has to stand in a text that matches it, and so do all pairs of bytes in it. Those of a statement's resources
//! are found once, when the policy is read, and those of the resource asked for once a decision. A Bloom filter of one hash holds them: it
//! may take a pair for known that is not, so a yes means nothing.

use crate::Request;

const WORDS: usize = 4;

/// What policies are held against: a request, whose action is in lower case, and what is found out about it once for all statements.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreparedRequest<'a> {
    pub(crate) request: Request<'a>,
    pub(super) resource: Bigrams,
}

impl<'a> PreparedRequest<'a> {
    pub(crate) fn new(request: Request<'a>) -> Self {
        Self { request, resource: Bigrams::from_text(request.resource) }
    }
}

/// Pairs of bytes that follow each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Bigrams([u64; WORDS]);

impl Bigrams {
    /// All that there are: what two sets have in common with this one is the other.
    pub(super) const ALL: Self = Self([u64::MAX; WORDS]);

    pub(crate) fn from_text(text: &str) -> Self {
        let mut all = Self::default();
        all.add(text);
        all
    }

    pub(super) fn add(&mut self, text: &str) {
        for pair in text.as_bytes().windows(2) {
            let hash = (u32::from(pair[0]) << 8 | u32::from(pair[1])).wrapping_mul(0x9E37_79B1) >> 24;
            self.0[hash as usize / 64] |= 1 << (hash % 64);
        }
    }

    /// What both have.
    pub(super) fn intersection(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }

    /// Whether all of these may be among the others.
    pub(super) fn is_subset_of(&self, others: &Self) -> bool {
        self.0.iter().zip(&others.0).fold(0, |missing, (own, other)| missing | own & !other) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substrings_are_subsets_and_others_rarely() {
        let text = Bigrams::from_text("arn:aws:s3:::data/home/alice/set/part-00017.parquet");
        for part in ["", "a", "arn:aws:s3:::data/", "alice", "/part-", ".parquet"] {
            assert!(Bigrams::from_text(part).is_subset_of(&text), "{part}");
        }
        let others = (0..1000).map(|number| format!("arn:aws:s3:::bucket-{number}/"));
        assert!(others.filter(|other| Bigrams::from_text(other).is_subset_of(&text)).count() < 10);
    }

    #[test]
    fn intersection_is_subset_of_both() {
        let (one, two) = (Bigrams::from_text("data/home"), Bigrams::from_text("home/data"));
        let common = one.intersection(two);
        assert!(
            common.is_subset_of(&one)
                && common.is_subset_of(&two)
                && Bigrams::from_text("home").is_subset_of(&common)
        );
        assert!(!Bigrams::from_text("a/h").is_subset_of(&common));
        assert_eq!(Bigrams::ALL.intersection(one), one);
    }
}

//! Policy size limits, equal to Amazon's quotas. Whitespace counts only in bucket policies.

use super::error::PolicyError;

/// A bucket policy, in bytes including whitespace.
pub const BUCKET_POLICY_BYTES_MAX: usize = 20 << 10;
/// A managed policy.
pub const MANAGED_POLICY_CHARS_MAX: usize = 6_144;
/// All inline policies of a user combined.
pub const USER_INLINE_CHARS_MAX: usize = 2_048;
/// All inline policies of a group combined.
pub const GROUP_INLINE_CHARS_MAX: usize = 5_120;
/// All inline policies of a role combined.
pub const ROLE_INLINE_CHARS_MAX: usize = 10_240;
/// A role's trust policy.
pub const TRUST_POLICY_CHARS_MAX: usize = 2_048;
/// All session policies of one session combined.
pub const SESSION_POLICY_CHARS_MAX: usize = 2_048;

/// Maximum raw length of any policy in bytes, including whitespace.
const MAX_TEXT_BYTES: usize = 128 << 10;

/// Returns the size that counts towards the limits: the number of non-whitespace characters.
pub fn counted_chars(text: &str) -> usize {
    text.chars()
        .filter(|character| !character.is_whitespace())
        .count()
}

/// Rejects text that is too long for any kind of policy, before it is parsed.
pub(super) fn check_document_size(text: &str) -> Result<(), PolicyError> {
    if text.len() > MAX_TEXT_BYTES || counted_chars(text) > BUCKET_POLICY_BYTES_MAX {
        return Err(PolicyError(
            "Policy exceeds the maximum allowed document size.".to_owned(),
        ));
    }
    Ok(())
}

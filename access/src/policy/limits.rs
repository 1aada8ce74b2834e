//! Policy size limits, equal to AWS's quotas. The `*_CHARS_MAX` limits do not count whitespace.

use super::error::PolicyError;

/// Maximum size of a bucket policy in bytes, including whitespace.
pub const BUCKET_POLICY_BYTES_MAX: usize = 20 << 10;
/// Maximum size of a managed policy.
pub const MANAGED_POLICY_CHARS_MAX: usize = 6_144;
/// Maximum total size of a user's inline policies.
pub const USER_INLINE_CHARS_MAX: usize = 2_048;
/// Maximum total size of a group's inline policies.
pub const GROUP_INLINE_CHARS_MAX: usize = 5_120;
/// Maximum total size of a role's inline policies.
pub const ROLE_INLINE_CHARS_MAX: usize = 10_240;
/// Maximum size of a role's trust policy.
pub const TRUST_POLICY_CHARS_MAX: usize = 2_048;

/// Maximum size of any policy in bytes, including whitespace.
const ANY_POLICY_BYTES_MAX: usize = 128 << 10;

/// Returns the policy's size as the `*_CHARS_MAX` limits measure it: the number of non-whitespace
/// characters.
pub fn count_non_whitespace_chars(text: &str) -> usize {
    text.chars()
        .filter(|character| !character.is_whitespace())
        .count()
}

/// Rejects text that is too long for any kind of policy, before it is parsed.
pub(super) fn check_document_size(text: &str) -> Result<(), PolicyError> {
    if text.len() > ANY_POLICY_BYTES_MAX
        || count_non_whitespace_chars(text) > BUCKET_POLICY_BYTES_MAX
    {
        return Err(PolicyError(
            "Policy exceeds the maximum allowed document size.".to_owned(),
        ));
    }
    Ok(())
}

//! The stored form of a bucket policy: its text, then a NUL and a JSON object with the ids of its
//! principals.
//!
//! Both are in one document so that they change atomically. A NUL cannot occur in the text, which
//! is JSON.

use tenfour_access::policy::PrincipalIds;
use tenfour_access::{Policy, PolicyError};
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::Level;

/// Name of the settings document with the bucket's policy.
pub const POLICY_DOCUMENT: &str = "policy";

/// Gateways below this cluster feature level cannot parse a policy with ids.
const PRINCIPAL_IDS_LEVEL: Level = Level(4);

/// A bucket policy and the ids that it is bound to.
pub struct StoredPolicy<'a> {
    /// The policy text, as the client sent it.
    pub text: &'a str,
    /// Empty if the policy was stored before feature level 4; its principals are then matched by
    /// ARN.
    pub ids: PrincipalIds,
}

impl<'a> StoredPolicy<'a> {
    /// Returns the bucket's policy, if it has one.
    pub fn from_settings(settings: &'a BucketSettings) -> Option<Self> {
        let document = settings.documents.get(POLICY_DOCUMENT)?;
        let text_and_ids = document
            .split_once('\0')
            .and_then(|(text, ids)| Some((text, serde_json::from_str(ids).ok()?)));
        // Ids that cannot be parsed stay in the text, so that the whole policy fails to parse and
        // denies access.
        let (text, ids) = text_and_ids.unwrap_or((document.as_str(), PrincipalIds::new()));
        Some(Self { text, ids })
    }

    /// Returns the document to store at `feature_level`.
    pub fn to_document(&self, feature_level: Level) -> String {
        if self.ids.is_empty() || feature_level < PRINCIPAL_IDS_LEVEL {
            return self.text.to_owned();
        }
        format!("{}\0{}", self.text, serde_json::json!(self.ids))
    }

    /// Parses the policy without the checks that apply to new policies, since another release may
    /// have stored it.
    pub fn parse(&self) -> Result<Policy, PolicyError> {
        Ok(Policy::parse_resource(self.text)?.with_principal_ids(&self.ids))
    }
}

//! The stored form of a bucket policy: the policy text, a NUL byte, and a JSON object. The object
//! holds the unique ids of the IAM users and roles (principals) that the policy names.
//!
//! The text and the ids share one document so that they change atomically. A NUL cannot occur in
//! the text, which is JSON.

use serde_json::Value;
use tenfour_access::policy::PrincipalIds;
use tenfour_access::{Policy, PolicyError};
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::Level;

/// Name of the bucket settings document that holds the bucket policy.
pub const POLICY_DOCUMENT: &str = "policy";

/// Minimum cluster feature level for storing principal ids. Older gateways cannot parse a document
/// that includes the ids.
const PRINCIPAL_IDS_LEVEL: Level = Level(4);

/// A bucket policy, and the unique ids of the principals that it names.
pub struct StoredPolicy<'a> {
    /// The policy text, as the client sent it.
    pub text: &'a str,
    /// Empty if the policy was stored while the cluster's feature level was below
    /// `PRINCIPAL_IDS_LEVEL`. The policy's principals are then matched by ARN.
    pub principal_ids: PrincipalIds,
}

impl<'a> StoredPolicy<'a> {
    /// Returns the bucket's policy, if it has one.
    pub fn from_settings(settings: &'a BucketSettings) -> Option<Self> {
        let document = settings.documents.get(POLICY_DOCUMENT)?;
        let text_and_ids = document
            .split_once('\0')
            .and_then(|(text, ids_json)| Some((text, serde_json::from_str(ids_json).ok()?)));
        // If the JSON after the NUL is invalid, treat the whole document as the policy text. The
        // policy then fails to parse, which denies access.
        let (text, principal_ids) =
            text_and_ids.unwrap_or((document.as_str(), PrincipalIds::new()));
        Some(Self {
            text,
            principal_ids,
        })
    }

    /// Returns the document to store at `feature_level`.
    pub fn to_document(&self, feature_level: Level) -> String {
        if self.principal_ids.is_empty() || feature_level < PRINCIPAL_IDS_LEVEL {
            return self.text.to_owned();
        }
        format!("{}\0{}", self.text, serde_json::json!(self.principal_ids))
    }

    /// Returns a document in which no principal refers to the removed user whose id was
    /// `access_key`, or `None` if the policy has no such principal. A new user with that access key
    /// would otherwise be taken for the removed one.
    pub fn document_without_user(&self, access_key: &str, feature_level: Level) -> Option<String> {
        let removed_id = format!("removed:{access_key}");
        let mut policy: Value = serde_json::from_str(self.text).ok()?;
        let mut has_text_changed = false;
        for statement in one_or_many(policy.get_mut("Statement")) {
            for pointer in ["/Principal/CanonicalUser", "/NotPrincipal/CanonicalUser"] {
                for id in one_or_many(statement.pointer_mut(pointer)) {
                    if *id == access_key {
                        *id = Value::from(removed_id.as_str());
                        has_text_changed = true;
                    }
                }
            }
        }
        let mut principal_ids = self.principal_ids.clone();
        for id in principal_ids.values_mut().filter(|id| *id == access_key) {
            id.clone_from(&removed_id);
        }
        let changed_text = has_text_changed.then(|| policy.to_string());
        (has_text_changed || principal_ids != self.principal_ids).then(|| {
            StoredPolicy {
                text: changed_text.as_deref().unwrap_or(self.text),
                principal_ids,
            }
            .to_document(feature_level)
        })
    }

    /// Parses the policy without the validation that applies to new policies. Another release may
    /// have stored it under different validation rules.
    pub fn parse(&self) -> Result<Policy, PolicyError> {
        Ok(Policy::parse_resource(self.text)?.with_principal_ids(&self.principal_ids))
    }
}

fn one_or_many(value: Option<&mut Value>) -> &mut [Value] {
    match value {
        Some(Value::Array(values)) => values,
        Some(value) => std::slice::from_mut(value),
        None => &mut [],
    }
}

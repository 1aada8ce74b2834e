//! A user's weight and ceilings. They are stored among the IAM documents, as `share/ACCOUNT`, with
//! the name from [`Requester::share_name`](crate::requester::Requester::share_name).

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::Config;

const DOCUMENT_PREFIX: &str = "share/";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Share {
    pub weight: Option<u8>,
    pub bytes_per_second: Option<u64>,
    pub requests_per_second: Option<u64>,
}

impl Share {
    pub fn effective_weight(&self) -> u8 {
        self.weight.unwrap_or(1).max(1)
    }

    pub fn has_ceiling(&self) -> bool {
        self.bytes_per_second.is_some() || self.requests_per_second.is_some()
    }

    /// Returns the name and text of the document. A share without settings has no text.
    pub fn to_document(self, account_name: &str) -> (String, Option<String>) {
        let text = (self != Self::default()).then(|| serde_json::json!(self).to_string());
        (format!("{DOCUMENT_PREFIX}{account_name}"), text)
    }

    /// Returns every stored share, with its account name.
    pub fn all(config: &Config) -> impl Iterator<Item = (&str, Self)> {
        let documents = config
            .identities
            .documents
            .range(DOCUMENT_PREFIX.to_owned()..);
        documents.map_while(|(name, text)| {
            Some((
                name.strip_prefix(DOCUMENT_PREFIX)?,
                serde_json::from_str(text).unwrap_or_default(),
            ))
        })
    }
}

/// A hash of an account name, equal on all gateways. The default stands for the cluster's own work,
/// whose account name is empty.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct AccountId(pub u64);

impl AccountId {
    pub fn new(account_name: &str) -> Self {
        if account_name.is_empty() {
            return Self::default();
        }
        let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(account_name.as_bytes()).as_bytes();
        Self(u64::from_le_bytes([a, b, c, d, e, f, g, h]))
    }
}

/// The shares of one configuration version.
#[derive(Default)]
pub struct ShareTable(BTreeMap<AccountId, Share>);

impl ShareTable {
    pub fn of(config: &Config) -> Arc<Self> {
        config.get_or_derive(|previous_table: &Arc<Self>, previous_config| {
            let mut changes = previous_config
                .identities
                .documents
                .diff(&config.identities.documents);
            if !changes.any(|(name, _, _)| name.starts_with(DOCUMENT_PREFIX)) {
                return previous_table.clone();
            }
            let shares = Share::all(config).map(|(name, share)| (AccountId::new(name), share));
            Arc::new(Self(shares.collect()))
        })
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, account: AccountId) -> Share {
        self.0.get(&account).copied().unwrap_or_default()
    }
}

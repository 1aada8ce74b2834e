//! Streams object and version listings to an RDMA client, page by page. Flow control is
//! credit-based. Each message of entries uses up one credit, and the client sends more credits in
//! follow-up messages.

use crate::context::{RequestState, SessionContext};
use crate::follow_up::FollowUp;
use crate::objects::access_request_for_operation;
use tenfour_metadata_client::api::ListEntry;
use tenfour_metadata_client::api::index::{self, VersionListEntry};
use tenfour_ops::listing::{self, PageRequest};
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::SourceError;
use tenfour_types::limits::{KEY_BYTES_MAX, LIST_KEYS_MAX};
use tenfour_types::native::{
    Entry, FRAME_BODY_BYTES_MAX, From, LIST_WINDOW_MAX, Response, ToClient, VersionEntry,
    VersionSelector,
};
use tenfour_types::{Headers, Scaled, VersionRef};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Maximum encoded size of an entry excluding its key, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// Buffered entries are sent once they exceed this many bytes. The threshold leaves space in the
/// message for one more entry.
const FLUSH_THRESHOLD_BYTES: usize =
    FRAME_BODY_BYTES_MAX - ENTRY_OVERHEAD_BYTES - KEY_BYTES_MAX - 64;

/// The parameters of a listing request.
pub(super) struct ListingParams {
    pub(super) prefix: String,
    pub(super) delimiter: String,
    pub(super) start: From,
    pub(super) limit: u64,
    pub(super) initial_credit: u32,
}

impl SessionContext {
    pub(super) async fn list(
        &self,
        access_request: &AccessRequest,
        params: ListingParams,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let access_request = &listing_access_request(access_request, "ListObjectsV2", &params);
        let mut stream = EntryStream::new(self, params.initial_credit, state)?;
        let mut start_after = match params.start {
            From::Start => None,
            From::After(key) => Some(key).filter(|key| !key.is_empty()),
            From::Token(token) => Some(
                listing::decode_continuation_token(&token)
                    .ok_or_else(invalid_continuation_token_error)?,
            ),
        };
        let mut entries_sent = 0;
        loop {
            let page_limit = u32::try_from((params.limit - entries_sent).min(LIST_KEYS_MAX as u64))
                .unwrap_or(u32::MAX);
            let page_request = PageRequest {
                prefix: params.prefix.clone(),
                delimiter: Some(params.delimiter.clone()).filter(|delimiter| !delimiter.is_empty()),
                start_after: start_after.take(),
                limit: page_limit,
            };
            let page =
                listing::list_page(&*self.server.backend, access_request, &page_request).await?;
            start_after = page.entries.last().map(|entry| entry.sort_key().to_owned());
            entries_sent += page.entries.len() as u64;
            for entry in page.entries {
                stream.push(to_wire_entry(entry)).await?;
            }
            if !page.has_more || entries_sent >= params.limit {
                stream.flush().await?;
                let continuation_token = if page.has_more {
                    start_after
                        .as_deref()
                        .map(listing::encode_continuation_token)
                } else {
                    None
                };
                return Ok(Response::Listed {
                    entries: entries_sent,
                    continuation_token,
                });
            }
        }
    }

    /// Lists object versions and delete markers, as ListObjectVersions does.
    pub(super) async fn list_versions(
        &self,
        access_request: &AccessRequest,
        params: ListingParams,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let access_request = &listing_access_request(access_request, "ListObjectVersions", &params);
        let mut stream = EntryStream::new(self, params.initial_credit, state)?;
        let mut start_after = match params.start {
            From::Start => None,
            From::After(key) => Some((key, None)).filter(|(key, _)| !key.is_empty()),
            From::Token(token) => {
                Some(parse_version_token(&token).ok_or_else(invalid_continuation_token_error)?)
            }
        };
        let mut entries_sent = 0;
        loop {
            let page_limit = u32::try_from((params.limit - entries_sent).min(LIST_KEYS_MAX as u64))
                .unwrap_or(u32::MAX);
            let page_request = PageRequest {
                prefix: params.prefix.clone(),
                delimiter: Some(params.delimiter.clone()).filter(|delimiter| !delimiter.is_empty()),
                start_after: None,
                limit: page_limit,
            };
            let page = listing::list_versions(
                &*self.server.backend,
                access_request,
                &page_request,
                start_after.take(),
            )
            .await?;
            start_after = page.entries.last().map(|entry| match entry {
                VersionListEntry::Version(version_entry) => (
                    version_entry.key.clone(),
                    Some(VersionRef::Id(version_entry.attributes.id)),
                ),
                VersionListEntry::CommonPrefix(prefix) => (prefix.clone(), None),
            });
            entries_sent += page.entries.len() as u64;
            for entry in page.entries {
                stream.push(to_wire_version_entry(entry)).await?;
            }
            if !page.has_more || entries_sent >= params.limit {
                stream.flush().await?;
                let continuation_token = start_after
                    .filter(|_| page.has_more)
                    .map(|(key, version)| encode_version_token(&key, version));
                return Ok(Response::Listed {
                    entries: entries_sent,
                    continuation_token,
                });
            }
        }
    }
}

fn listing_access_request(
    access_request: &AccessRequest,
    operation_name: &str,
    params: &ListingParams,
) -> AccessRequest {
    let condition_keys = [
        ("s3:prefix", params.prefix.clone()),
        ("s3:delimiter", params.delimiter.clone()),
        ("s3:max-keys", params.limit.to_string()),
    ];
    // As over HTTP, an empty prefix still sets `s3:prefix`, but an empty delimiter leaves
    // `s3:delimiter` unset.
    let condition_keys = condition_keys
        .into_iter()
        .filter(|(key, value)| *key != "s3:delimiter" || !value.is_empty());
    let condition_keys = condition_keys
        .map(|(key, value)| (key.to_owned(), value))
        .collect();
    access_request_for_operation(
        access_request,
        operation_name,
        None,
        VersionSelector::None,
        &Headers::default(),
    )
    .with_condition_keys(condition_keys)
}

pub(super) fn invalid_continuation_token_error() -> Rejection {
    Rejection::new(
        "InvalidArgument",
        "The continuation token provided is incorrect",
    )
}

/// Builds the continuation token for the page that starts after `version` of `key`. The token is
/// S3's `version-id-marker`, a space, and S3's `key-marker`. The version part may be empty.
fn encode_version_token(key: &str, version: Option<VersionRef>) -> String {
    match version {
        Some(VersionRef::Id(id)) => format!("{} {key}", id.to_listing_marker()),
        _ => format!(" {key}"),
    }
}

fn parse_version_token(token: &str) -> Option<(String, Option<VersionRef>)> {
    let (version_marker, key) = token.split_once(' ')?;
    let version = if version_marker.is_empty() {
        None
    } else {
        Some(version_marker.parse().ok()?)
    };
    Some((key.to_owned(), version))
}

fn to_wire_entry(entry: ListEntry) -> Entry {
    match entry {
        ListEntry::Object {
            key,
            size,
            etag,
            modified_ms,
            checksums,
        }
        | ListEntry::ObjectWithStorageClass {
            key,
            size,
            etag,
            modified_ms,
            checksums,
            ..
        } => Entry::Object {
            key,
            size,
            etag,
            modified_ms,
            checksums,
        },
        ListEntry::CommonPrefix(prefix) => Entry::CommonPrefix(prefix),
    }
}

fn to_wire_version_entry(entry: VersionListEntry) -> VersionEntry {
    match entry {
        VersionListEntry::Version(index::VersionEntry {
            key,
            is_latest,
            size,
            etag,
            modified_ms,
            attributes,
            ..
        }) => {
            let version = attributes.id.to_string();
            let is_delete_marker = attributes.is_marker;
            VersionEntry::Version {
                key,
                version,
                is_latest,
                is_marker: is_delete_marker,
                size,
                etag,
                modified_ms,
            }
        }
        VersionListEntry::CommonPrefix(prefix) => VersionEntry::CommonPrefix(prefix),
    }
}

/// An entry of an object or version listing.
pub(super) trait ListingEntry: Sized {
    fn name(&self) -> &str;
    fn to_message(request_id: u32, entries: Vec<Self>) -> ToClient;
}

impl ListingEntry for Entry {
    fn name(&self) -> &str {
        let (Self::Object { key, .. } | Self::CommonPrefix(key)) = self;
        key
    }
    fn to_message(request_id: u32, entries: Vec<Self>) -> ToClient {
        ToClient::Entries {
            request_id,
            entries,
        }
    }
}

impl ListingEntry for VersionEntry {
    fn name(&self) -> &str {
        let (Self::Version { key, .. } | Self::CommonPrefix(key)) = self;
        key
    }
    fn to_message(request_id: u32, entries: Vec<Self>) -> ToClient {
        ToClient::Versions {
            request_id,
            entries,
        }
    }
}

/// Packs listing entries into as few messages as possible, and sends them as the client's credit
/// allows.
pub(super) struct EntryStream<'a, E> {
    session: &'a SessionContext,
    request_id: u32,
    follow_ups: &'a mut mpsc::Receiver<FollowUp>,
    /// Number of messages that may be sent before more credit is needed.
    message_credits: u32,
    buffered_entries: Vec<E>,
    buffered_bytes: usize,
}

impl<'a, E: ListingEntry> EntryStream<'a, E> {
    pub(super) fn new(
        session: &'a SessionContext,
        initial_credit: u32,
        state: &'a mut RequestState,
    ) -> Result<Self, Rejection> {
        let request_id = state.id;
        let Some(follow_ups) = &mut state.follow_ups else {
            return Err(SourceError::Truncated.into());
        };
        let mut stream = Self {
            session,
            request_id,
            follow_ups,
            message_credits: 0,
            buffered_entries: Vec::new(),
            buffered_bytes: 0,
        };
        stream.add_credit(initial_credit);
        Ok(stream)
    }

    fn add_credit(&mut self, message_count: u32) {
        self.message_credits = self
            .message_credits
            .saturating_add(message_count)
            .min(LIST_WINDOW_MAX);
    }

    pub(super) async fn push(&mut self, entry: E) -> Result<(), Rejection> {
        self.buffered_bytes += entry.name().len() + ENTRY_OVERHEAD_BYTES;
        self.buffered_entries.push(entry);
        if self.buffered_bytes > FLUSH_THRESHOLD_BYTES {
            self.flush().await
        } else {
            Ok(())
        }
    }

    pub(super) async fn flush(&mut self) -> Result<(), Rejection> {
        if self.buffered_entries.is_empty() {
            return Ok(());
        }
        while self.message_credits == 0 {
            match timeout(
                self.session.server.idle_timeout.scaled(),
                self.follow_ups.recv(),
            )
            .await
            {
                Ok(Some(FollowUp::ListingCredit(message_count))) => self.add_credit(message_count),
                Ok(Some(_)) => {
                    return Err(SourceError::Malformed(
                        "the client sent a message other than flow-control credit during a listing"
                            .into(),
                    )
                    .into());
                }
                Ok(None) => return Err(SourceError::Truncated.into()),
                Err(_) => return Err(SourceError::TimedOut.into()),
            }
        }
        self.message_credits -= 1;
        self.buffered_bytes = 0;
        let message = E::to_message(self.request_id, std::mem::take(&mut self.buffered_entries));
        self.session
            .sender
            .send(&message)
            .await
            .map_err(|_| SourceError::Truncated.into())
    }
}

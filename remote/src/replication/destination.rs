//! The bucket that replication writes to (the destination). Checks whether it can receive replicas,
//! and looks up its versions.

use crate::client::{
    HeaderMap, ListQuery, ListedVersion, Method, RemoteClient, RemoteError, Request, Response,
    is_minio,
};
use crate::remotes::RemoteClientCache;
use std::sync::Arc;
use tenfour_kms::KeyManager;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_ops::rejection::Rejection;
use tenfour_ops::replication::replica::{FINGERPRINT_HEADER, bucket_fingerprint};
use tenfour_ops::replication::{DestinationValidator, ReplicationDestination};
use tenfour_types::xml::{element_contents, element_text};

pub(super) const VERSION_ID_HEADER: &str = "x-amz-version-id";

/// A destination bucket that had versioning enabled when `open` was called.
pub(super) struct DestinationBucket {
    client: Arc<RemoteClient>,
    pub(super) destination: ReplicationDestination,
    /// A value that identifies the bucket, which a tenfour cluster sends in `FINGERPRINT_HEADER`.
    /// `None` for other stores.
    tenfour_fingerprint: Option<String>,
    is_minio: bool,
}

/// The result of looking up a version at the destination.
pub(super) enum VersionLookup {
    Missing,
    DeleteMarker,
    Object(Box<Response>),
}

impl DestinationBucket {
    pub(super) async fn open(
        remote_clients: &RemoteClientCache,
        key_manager: &KeyManager,
        config: &Config,
        destination: &ReplicationDestination,
    ) -> Result<Self, RemoteError> {
        let client = remote_clients
            .get_or_create(key_manager, config, &destination.remote)
            .await?;
        let headers = require_versioning(&client, &destination.bucket).await?;
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        Ok(Self {
            client,
            destination: destination.clone(),
            tenfour_fingerprint: header(FINGERPRINT_HEADER).map(str::to_owned),
            is_minio: is_minio(&headers),
        })
    }

    /// Fails if versioning has been suspended since the bucket was opened.
    pub(super) async fn check_versioning(&self) -> Result<(), RemoteError> {
        require_versioning(&self.client, &self.destination.bucket)
            .await
            .map(drop)
    }

    /// Whether the store would silently write `key` under another name.
    pub(super) fn would_rename_key(&self, key: &str) -> bool {
        self.is_minio && (key.starts_with('/') || key.ends_with("__XLDIR__"))
    }

    /// Whether a replica keeps the local version's id, modification time and ETag. Only a tenfour
    /// destination supports this.
    pub(super) fn keeps_version_identity(&self) -> bool {
        self.tenfour_fingerprint.is_some()
    }

    pub(super) fn request(&self, method: Method, key: &str) -> Request<'_> {
        self.client.request(method, &self.destination.bucket, key)
    }

    pub(super) async fn get_tags(
        &self,
        key: &str,
        version_id: &str,
    ) -> Result<Vec<(String, String)>, RemoteError> {
        self.client
            .get_tags(&self.destination.bucket, key, Some(version_id))
            .await
    }

    pub(super) async fn look_up_version(
        &self,
        key: &str,
        version_id: &str,
    ) -> Result<VersionLookup, RemoteError> {
        let request = self
            .request(Method::HEAD, key)
            .query("versionId", version_id);
        let response = request.send_ignoring_status().await?;
        // Some stores report a delete marker as 404 instead of 405.
        let is_delete_marker = response.header("x-amz-delete-marker") == Some("true")
            && response
                .header(VERSION_ID_HEADER)
                .is_none_or(|id| id == version_id);
        match response.status {
            200 => Ok(VersionLookup::Object(Box::new(response))),
            status if status == 405 || (status == 404 && is_delete_marker) => {
                Ok(VersionLookup::DeleteMarker)
            }
            // 400 means that the store rejects the format of the version id. Such an id came from a
            // previously configured destination, so this store does not have the version.
            400 | 404 => Ok(VersionLookup::Missing),
            _ => Err(response.into_error().await),
        }
    }

    pub(super) async fn fetch_newest_version(
        &self,
        key: &str,
    ) -> Result<Option<ListedVersion>, RemoteError> {
        // List with the key as the prefix. The key sorts before all longer keys, so its newest
        // version is the first entry.
        let query = ListQuery {
            with_versions: true,
            prefix: key.to_owned(),
            max_keys: 1,
            ..ListQuery::default()
        };
        let listing = self.client.list(&self.destination.bucket, &query).await?;
        Ok(listing
            .versions
            .into_iter()
            .find(|version| version.key == key))
    }

    /// Whether the bucket's `subresource` exists and contains `element`. Some stores return an
    /// empty configuration where S3 responds with 404.
    async fn is_configured(
        &self,
        subresource: &str,
        root_element: &str,
        element: &str,
    ) -> Result<bool, RemoteError> {
        let xml = self
            .client
            .get_subresource(&self.destination.bucket, subresource, root_element)
            .await?;
        Ok(xml.is_some_and(|xml| element_contents(&xml, element).next().is_some()))
    }
}

/// Fails unless the bucket has versioning enabled. Returns the headers of the response.
async fn require_versioning(client: &RemoteClient, bucket: &str) -> Result<HeaderMap, RemoteError> {
    let request = client.request(Method::GET, bucket, "");
    let (headers, xml) = request.query("versioning", "").fetch_text().await?;
    if element_text(&xml, "Status").as_deref() != Some("Enabled") {
        return Err(RemoteError::Configuration(
            "the destination bucket must have versioning enabled".to_owned(),
        ));
    }
    Ok(headers)
}

/// Validates the destination named in a PutBucketReplication request.
pub struct DestinationChecker {
    pub metadata: Metadata,
    pub key_manager: Arc<KeyManager>,
}

impl DestinationChecker {
    async fn check_destination(
        &self,
        source_bucket: &Bucket,
        destination: &ReplicationDestination,
    ) -> Result<(), RemoteError> {
        let config = self.metadata.config();
        let destination_bucket = DestinationBucket::open(
            &RemoteClientCache::default(),
            &self.key_manager,
            &config,
            destination,
        )
        .await?;
        let rejection_reason =
            if destination_bucket.tenfour_fingerprint == Some(bucket_fingerprint(source_bucket)) {
                "the destination is the source bucket itself"
            } else if destination_bucket
                .is_configured("replication", "ReplicationConfiguration", "Rule")
                .await?
            {
                "the destination bucket has a replication configuration of its own, and two-way \
             replication is not supported, because concurrent changes at two sites cannot be \
             merged without losing some. To reverse the direction, first delete that configuration"
            } else if config
                .bucket_settings(source_bucket.id)
                .object_lock
                .is_some()
                && !destination_bucket
                    .is_configured(
                        "object-lock",
                        "ObjectLockConfiguration",
                        "ObjectLockEnabled",
                    )
                    .await?
            {
                "the source bucket has Object Lock enabled, so the destination bucket needs it too"
            } else {
                return Ok(());
            };
        Err(RemoteError::Configuration(rejection_reason.to_owned()))
    }
}

#[async_trait::async_trait]
impl DestinationValidator for DestinationChecker {
    async fn check(
        &self,
        source_bucket: &Bucket,
        destination: &ReplicationDestination,
    ) -> Result<(), Rejection> {
        self.check_destination(source_bucket, destination)
            .await
            .map_err(|error| {
                let code = if error.is_transient() {
                    "ServiceUnavailable"
                } else {
                    "InvalidRequest"
                };
                tracing::info!(%destination, %error, "rejected a replication configuration");
                let reason = describe_to_client(&error);
                Rejection::new(
                    code,
                    format!("Cannot replicate to {destination}: {reason}."),
                )
            })
    }
}

/// Describes an error without the remote's address or error text, which are meant for operators.
fn describe_to_client(error: &RemoteError) -> String {
    match error {
        RemoteError::Configuration(reason) => reason.clone(),
        RemoteError::ErrorResponse { code, .. } if code == "NoSuchBucket" => {
            "the bucket does not exist there (NoSuchBucket)".to_owned()
        }
        RemoteError::ErrorResponse { status: 403, .. } => {
            "the remote's credentials are denied access to the bucket".to_owned()
        }
        RemoteError::Unreachable(_) => "the remote is unreachable".to_owned(),
        _ => "a request to the remote failed; the gateway's log has the details".to_owned(),
    }
}

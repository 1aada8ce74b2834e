//! Bucket operations over RDMA: create, list and delete. They are the operations Put, List and
//! Delete with `Target::Bucket`.

use crate::context::{RequestState, SessionContext};
use crate::listing::{EntryStream, ListingParams, invalid_continuation_token_error};
use crate::objects::{access_request_for_operation, new_access_request};
use tenfour_access::acl_request::RequestedAcl as Acl;
use tenfour_metadata_client::api::Bucket;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::{acls, buckets};
use tenfour_types::native::{Entry, From, Operation, Response, VersionSelector};
use tenfour_types::{BucketName, ETag, Headers};

/// Placeholder, since buckets have no ETag.
const NO_ETAG: ETag = ETag {
    md5: [0; 16],
    parts: None,
};

impl SessionContext {
    /// Handles a request for a bucket rather than an object. A List with an empty `bucket_name`
    /// lists all buckets.
    pub(super) async fn handle_bucket_request(
        &self,
        (bucket_name, expected_owner): (&str, Option<&str>),
        operation: Operation,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        match operation {
            Operation::List {
                prefix,
                delimiter,
                start,
                limit,
                window,
            } if bucket_name.is_empty() => {
                self.list_buckets(
                    ListingParams {
                        prefix,
                        delimiter,
                        start,
                        limit,
                        initial_credit: window,
                    },
                    state,
                )
                .await
            }
            Operation::Put {
                headers, content, ..
            } if headers.0.is_empty() && content.size == 0 => self.create_bucket(bucket_name).await,
            Operation::Delete { .. } => {
                let access = new_access_request(self, bucket_name, expected_owner)?;
                let delete_access = access_request_for_operation(
                    &access,
                    "DeleteBucket",
                    None,
                    VersionSelector::None,
                    &Headers::default(),
                );
                buckets::delete_bucket(&*self.server.backend, &delete_access).await?;
                Ok(Response::Deleted)
            }
            _ => Err(Rejection::new(
                "NotImplemented",
                "Over RDMA, buckets can only be created (without headers), listed and deleted. \
                 Use HTTP for other bucket operations.",
            )),
        }
    }

    async fn create_bucket(&self, bucket_name: &str) -> Result<Response, Rejection> {
        let invalid_name_error = |error: tenfour_types::NameError| {
            Rejection::new("InvalidBucketName", error.to_string())
        };
        let bucket_name = BucketName::new(bucket_name).map_err(invalid_name_error)?;
        let backend = &*self.server.backend;
        let requester = &self.requester;
        let mut settings = BucketSettings::default();
        acls::authorize_and_init_bucket(
            backend,
            requester,
            &bucket_name,
            None,
            &Acl::default(),
            &mut settings,
        )
        .await?;
        buckets::create(backend, requester, bucket_name, settings).await?;
        Ok(Response::Stored {
            etag: NO_ETAG,
            checksums: Vec::new(),
        })
    }

    /// Lists buckets in name order. Each bucket is reported as an empty object, with its creation
    /// time as the modification time.
    async fn list_buckets(
        &self,
        params: ListingParams,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let start_after = match params.start {
            From::Start => String::new(),
            From::After(name) | From::Token(name) if BucketName::new(&name).is_ok() => name,
            From::After(_) | From::Token(_) => return Err(invalid_continuation_token_error()),
        };
        let (_, all_buckets) = buckets::list(&*self.server.backend, &self.requester).await?;
        let is_in_range =
            |name: &str| name.starts_with(&params.prefix) && name > start_after.as_str();
        let mut names_and_creation_times: Vec<_> = all_buckets
            .into_iter()
            .filter(|bucket| is_in_range(bucket.name.as_str()))
            .map(name_and_creation_time)
            .collect();
        let limit = usize::try_from(params.limit).unwrap_or(usize::MAX);
        let is_truncated = names_and_creation_times.len() > limit;
        names_and_creation_times.truncate(limit);
        let continuation_token = names_and_creation_times
            .last()
            .filter(|_| is_truncated)
            .map(|(name, _)| name.clone());
        let entry_count = names_and_creation_times.len() as u64;
        let mut stream = EntryStream::new(self, params.initial_credit, state)?;
        for (key, modified_ms) in names_and_creation_times {
            let entry = Entry::Object {
                key,
                size: 0,
                etag: NO_ETAG,
                modified_ms,
                checksums: Vec::new(),
            };
            stream.push(entry).await?;
        }
        stream.flush().await?;
        Ok(Response::Listed {
            entries: entry_count,
            continuation_token,
        })
    }
}

fn name_and_creation_time(bucket: Bucket) -> (String, u64) {
    (bucket.name.to_string(), bucket.created_ms)
}

//! Buckets: create, list, remove. They come with the operations for objects, and a word behind the bucket's name
//! (`tenfour_types::native::buckets`).

use crate::context::{Asked, Context};
use crate::listing::{Listing, Stream, wrong_token};
use crate::objects::{asking, wants};
use tenfour_access::acl_request::Asked as Acl;
use tenfour_metadata_client::api::Bucket;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_ops::refusal::Refusal;
use tenfour_ops::{acls, buckets};
use tenfour_types::native::{Answer, Entry, From, Operation, Versions};
use tenfour_types::{BucketName, ETag, Headers};

/// Buckets have none.
const NO_ETAG: ETag = ETag { md5: [0; 16], parts: None };

impl Context {
    /// Answers a request of a bucket itself; of all, when the name is empty.
    pub(super) async fn bucket(
        &self,
        (name, expected_owner): (&str, Option<&str>),
        operation: Operation,
        asked: &mut Asked,
    ) -> Result<Answer, Refusal> {
        match operation {
            Operation::List { prefix, delimiter, from, most, window } if name.is_empty() => {
                self.list_buckets(Listing { prefix, delimiter, from, most, window }, asked).await
            }
            Operation::Put { headers, content, .. } if headers.0.is_empty() && content.size == 0 => {
                self.create_bucket(name).await
            }
            Operation::Delete { .. } => {
                let wants = wants(self, name, expected_owner)?;
                let wants = asking(&wants, "DeleteBucket", None, Versions::None, &Headers::default());
                buckets::remove(&*self.shared.backend, &wants).await?;
                Ok(Answer::Deleted)
            }
            _ => Err(Refusal::new(
                "NotImplemented",
                "Over RDMA buckets are created without headers, listed and removed. Ask for more over HTTP.",
            )),
        }
    }

    async fn create_bucket(&self, name: &str) -> Result<Answer, Refusal> {
        let refused = |error: tenfour_types::NameError| Refusal::new("InvalidBucketName", error.to_string());
        let name = BucketName::new(name).map_err(refused)?;
        let (backend, who) = (&*self.shared.backend, &self.requester);
        let mut settings = BucketSettings::default();
        acls::begin(backend, (who, &name), None, &Acl::default(), &mut settings).await?;
        buckets::create(backend, who, name, settings).await?;
        Ok(Answer::Stored { etag: NO_ETAG, checksums: Vec::new() })
    }

    /// In the order of their names, each as an object of no bytes that was modified when the bucket was created.
    async fn list_buckets(&self, listing: Listing, asked: &mut Asked) -> Result<Answer, Refusal> {
        let after = match listing.from {
            From::Start => String::new(),
            From::After(name) | From::Token(name) if BucketName::new(&name).is_ok() => name,
            From::After(_) | From::Token(_) => return Err(wrong_token()),
        };
        let (_, all) = buckets::list(&*self.shared.backend, &self.requester).await?;
        let is_asked = |name: &str| name.starts_with(&listing.prefix) && name > after.as_str();
        let mut found: Vec<_> =
            all.into_iter().filter(|bucket| is_asked(bucket.name.as_str())).map(shown).collect();
        let most = usize::try_from(listing.most).unwrap_or(usize::MAX);
        let is_cut = found.len() > most;
        found.truncate(most);
        let next = found.last().filter(|_| is_cut).map(|(name, _)| name.clone());
        let entries = found.len() as u64;
        let mut stream = Stream::begin(self, listing.window, asked)?;
        for (key, modified_ms) in found {
            let entry = Entry::Object { key, size: 0, etag: NO_ETAG, modified_ms, checksums: Vec::new() };
            stream.push(entry).await?;
        }
        stream.flush().await?;
        Ok(Answer::Listed { entries, next })
    }
}

/// A bucket's name, and when it was created.
fn shown(bucket: Bucket) -> (String, u64) {
    (bucket.name.to_string(), bucket.created_ms)
}

//! Multipart uploads.

use crate::context::{Asked, Context};
use crate::encryption;
use crate::following::Following;
use crate::objects::{asking, kept, object_key, precondition};
use tenfour_ops::checksum::combines;
use tenfour_ops::encryption::Encrypting;
use tenfour_ops::refusal::{Refusal, slow_down};
use tenfour_ops::requester::Wants;
use tenfour_ops::transfer::{Destination, SourceError, Summary};
use tenfour_ops::upload::{self, Completion, Named};
use tenfour_ops::{OpError, facts, retention};
use tenfour_types::limits::PARTS_MAX;
use tenfour_types::native::{self, Answer, Content, NamedPart, PARTS_PER_MESSAGE_MAX, Versions};
use tenfour_types::{Checksum, ChecksumKind, Headers, Scaled, UploadId};
use tokio::time::timeout;

/// Lists of parts of one connection that may be incomplete.
pub(super) const PART_LISTS_MAX: usize = 4;

/// What the client says of the whole.
pub(super) struct Whole {
    pub(super) count: u32,
    pub(super) precondition: native::Precondition,
    pub(super) checksum: Option<Checksum>,
    pub(super) full_object: Option<bool>,
    pub(super) size: Option<u64>,
}

/// An upload's id; one that none could be is one that is not there.
fn upload_id(text: &str) -> Result<UploadId, Refusal> {
    text.parse().map_err(|_| OpError::NoSuchUpload.into())
}

impl Context {
    pub(super) async fn create_upload(
        &self,
        wants: &Wants,
        key: &str,
        mut headers: Headers,
        checksum: Option<(ChecksumKind, bool)>,
        with: &mut Asked,
    ) -> Result<Answer, Refusal> {
        match checksum {
            Some((kind, true)) if !combines(kind) => {
                let text = "A checksum of the whole object is possible for CRCs only.";
                return Err(Refusal::new("InvalidRequest", text));
            }
            Some((ChecksumKind::Crc64Nvme, false)) => {
                let text = "CRC64NVME is a checksum of the whole object.";
                return Err(Refusal::new("InvalidRequest", text));
            }
            _ => {}
        }
        let wants = asking(wants, "CreateMultipartUpload", Some(key), Versions::None, &headers);
        let wants = &encryption::knowing(wants, with.customer_key.as_ref());
        let asked = encryption::of_new(&mut headers, with.customer_key.take())?;
        let headers = kept(headers)?;
        let key = object_key(key)?;
        retention::admit(&*self.shared.backend, wants, &headers).await?;
        let encrypting = Encrypting::new(&*self.shared.backend, wants, asked).await?;
        let id = upload::create(&*self.shared.backend, wants, &key, headers, &encrypting, checksum).await?;
        Ok(Answer::UploadCreated { upload: id.to_string() })
    }

    pub(super) async fn upload_part(
        &self,
        wants: &Wants,
        key: &str,
        (upload, number): (&str, u32),
        content: Content,
        asked: &mut Asked,
    ) -> Result<Answer, Refusal> {
        let wants = asking(wants, "UploadPart", Some(key), Versions::None, &Headers::default());
        let wants = encryption::knowing(wants, asked.customer_key.as_ref());
        let wants = &upload::knowing(&*self.shared.backend, wants, key, upload).await;
        let (key, upload) = (object_key(key)?, upload_id(upload)?);
        if !(1..=PARTS_MAX).contains(&number) {
            let text = "Part number must be an integer between 1 and 10000, inclusive";
            return Err(Refusal::new("InvalidArgument", text));
        }
        let view = upload::parts(&*self.shared.backend, wants, &key, upload, 0, 1).await?.upload;
        let chosen = content.checksum.as_ref().map(|given| given.kind).or(content.keep);
        let kind = upload::kept_kind(&view, chosen)?;
        let encrypting =
            Encrypting::part(&*self.shared.backend, wants, &view.headers, asked.customer_key.take()).await?;
        let to = Destination::Part { key, upload, number };
        let stored = self.store(wants, (to, &encrypting), content, kind, asked).await?;
        let Summary { etag, checksums } = stored.summary;
        Ok(Answer::Stored { etag, checksums })
    }

    pub(super) async fn complete_upload(
        &self,
        wants: &Wants,
        (key, versions): (&str, Versions<'_>),
        upload: &str,
        whole: Whole,
        parts: Vec<NamedPart>,
        asked: &mut Asked,
    ) -> Result<Answer, Refusal> {
        let precondition = precondition(whole.precondition);
        let wants = asking(wants, "CompleteMultipartUpload", Some(key), Versions::None, &Headers::default());
        let wants = upload::knowing(&*self.shared.backend, wants, key, upload).await;
        let wants = &wants.knowing(facts::of_precondition(&precondition));
        let (key, upload) = (object_key(key)?, upload_id(upload)?);
        if whole.count == 0 || whole.count > PARTS_MAX || parts.len() > whole.count as usize {
            let text = "You must specify at least one part, and at most 10,000.";
            return Err(Refusal::new("InvalidRequest", text));
        }
        let parts = self.all_parts(whole.count as usize, parts, asked).await?;
        let completion = Completion {
            parts: parts.into_iter().map(named).collect(),
            precondition,
            checksum: whole.checksum,
            full_object: whole.full_object,
            size: whole.size,
        };
        let done = upload::complete(&*self.shared.backend, wants, &key, upload, &completion).await?;
        let upload::Completed { etag, checksum, version_id, .. } = done;
        Ok(match versions {
            Versions::None => Answer::Completed { etag, checksum },
            _ => {
                let version = version_id.map(|id| id.to_string());
                Answer::VersionCompleted { etag, checksum, version }
            }
        })
    }

    async fn all_parts(
        &self,
        count: usize,
        mut parts: Vec<NamedPart>,
        asked: &mut Asked,
    ) -> Result<Vec<NamedPart>, Refusal> {
        if parts.len() == count {
            return Ok(parts);
        }
        let Some(following) = &mut asked.following else { return Err(SourceError::Truncated.into()) };
        let _list = self.part_lists.try_acquire().map_err(|_| slow_down())?;
        while parts.len() < count {
            match timeout(self.shared.silence_max.scaled(), following.recv()).await {
                Ok(Some(Following::Parts(more)))
                    if !more.is_empty() && more.len() <= PARTS_PER_MESSAGE_MAX =>
                {
                    parts.extend(more);
                }
                Ok(Some(_)) => return Err(SourceError::Malformed("that is no list of parts".into()).into()),
                Ok(None) => return Err(SourceError::Truncated.into()),
                Err(_) => return Err(SourceError::TimedOut.into()),
            }
        }
        if parts.len() > count {
            return Err(SourceError::Malformed("more parts than announced".into()).into());
        }
        Ok(parts)
    }

    pub(super) async fn abort_upload(
        &self,
        wants: &Wants,
        key: &str,
        upload: &str,
    ) -> Result<Answer, Refusal> {
        let wants = asking(wants, "AbortMultipartUpload", Some(key), Versions::None, &Headers::default());
        let wants = &upload::knowing(&*self.shared.backend, wants, key, upload).await;
        upload::abort(&*self.shared.backend, wants, &object_key(key)?, upload_id(upload)?).await?;
        Ok(Answer::Aborted)
    }
}

fn named(part: NamedPart) -> Named {
    Named { number: part.number, etag: Some(part.etag), checksums: part.checksum.into_iter().collect() }
}

//! Objects: put, get, head, delete.

use crate::body::{Body, Expected};
use crate::context::{Asked, Context, Last};
use crate::encryption;
use crate::memory::Permit;
use std::collections::VecDeque;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::{Precondition, index as metadata};
use tenfour_ops::conditions::{Conditions, IfRange, Tag};
use tenfour_ops::delete::{self, Deleted, Deletion};
use tenfour_ops::encryption::{Encrypting, tells_checksums, told};
use tenfour_ops::headers::{check_size, is_kept};
use tenfour_ops::reading::{self, Known, Opened};
use tenfour_ops::refusal::{Refusal, slow_down};
use tenfour_ops::requester::Wants;
use tenfour_ops::transfer::{Destination, ReadError, Reading, Stored, Summary, Wanted};
use tenfour_ops::{OpError, actions, attributes, facts, retention};
use tenfour_rdma::{Buffer, Completion, OperationError, Remote};
use tenfour_types::limits::PARTS_MAX;
use tenfour_types::native::{
    self, Answer, CHUNK_BYTES, CHUNKS_OPEN_MAX, Content, ObjectInfo, Range, Read, Versions,
};
use tenfour_types::{BucketName, ChecksumKind, Headers, ObjectKey, VersionRef};

/// What an object keeps when its creator names no checksum.
const DEFAULT_KIND: ChecksumKind = ChecksumKind::Crc64Nvme;

/// Who asks, for which bucket.
pub(super) fn wants(context: &Context, bucket: &str, expected_owner: Option<&str>) -> Result<Wants, Refusal> {
    let name =
        BucketName::new(bucket).map_err(|error| Refusal::new("InvalidBucketName", error.to_string()))?;
    Ok(context.requester.wants(name, expected_owner))
}

/// The same request, for what an operation of S3 over HTTP does, so that it is decided alike.
pub(super) fn asking(
    wants: &Wants,
    operation: &str,
    key: Option<&str>,
    versions: Versions<'_>,
    headers: &Headers,
) -> Wants {
    let version = if let Versions::Id(id) = versions { Some(id) } else { None };
    let header = |name: &str| headers.get(name);
    let actions = actions::of(operation, version.is_some()).unwrap_or_default();
    let actions = [actions, &actions::of_headers(header)].concat();
    let mut known = facts::of_version(version);
    known.extend(facts::of_headers(header));
    known.extend(facts::of_creation(operation));
    wants.asking(&actions, key).knowing(known)
}

/// A key, checked.
pub(super) fn object_key(key: &str) -> Result<ObjectKey, Refusal> {
    ObjectKey::new(key).map_err(|error| Refusal::new("KeyTooLongError", error.to_string()))
}

/// Headers, checked: one that no object keeps is refused rather than left out in silence.
pub(super) fn kept(headers: Headers) -> Result<Headers, Refusal> {
    if let Some((name, _)) = headers.0.iter().find(|(name, _)| !is_kept(name) || !is_header_name(name)) {
        let text = format!(
            "An object does not keep the header {name:?}: send lower-case x-amz-meta-* or a standard one."
        );
        return Err(Refusal::new("InvalidArgument", text));
    }
    if let Some((name, _)) =
        headers.0.iter().find(|(_, value)| value.bytes().any(|byte| byte < 32 || byte == 127))
    {
        return Err(Refusal::new("InvalidArgument", format!("The header {name} has control characters.")));
    }
    check_size(&headers)?;
    Ok(headers)
}

/// A name that HTTP can answer with later (RFC 9110, section 5.1), in lower case.
fn is_header_name(name: &str) -> bool {
    name.bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

pub(super) fn precondition(given: native::Precondition) -> Precondition {
    match given {
        native::Precondition::None => Precondition::None,
        native::Precondition::Absent => Precondition::Absent,
        native::Precondition::Present => Precondition::Present,
        native::Precondition::Match(tags) => Precondition::Match(tags),
    }
}

/// The version that a request is of; `None` for the current one.
fn version_of(versions: Versions<'_>) -> Result<Option<VersionRef>, Refusal> {
    let Versions::Id(text) = versions else { return Ok(None) };
    let refused = |_| Refusal::new("InvalidArgument", "Invalid version id specified");
    text.parse().map(Some).map_err(refused)
}

fn asked(read: Read, versions: Versions<'_>, key: Option<CustomerKey>) -> Result<reading::Asked, Refusal> {
    let tag = |tag| match tag {
        native::Tag::Any => Tag::Any,
        native::Tag::OneOf(tags) => Tag::OneOf(tags),
    };
    let given = read.conditions;
    let conditions = Conditions {
        matches: given.matches.map(tag),
        none_matches: given.none_matches.map(tag),
        modified_since: given.modified_since,
        unmodified_since: given.unmodified_since,
    };
    let if_range = read.if_range.map(|known| match known {
        native::IfRange::Is(tag) => IfRange::Is(tag),
        native::IfRange::Date(seconds) => IfRange::Date(seconds),
    });
    let wanted = match read.range {
        Range::All => Wanted::All,
        Range::From(first, Some(end)) if end <= first => {
            return Err(Refusal::new("InvalidArgument", "The range ends before it begins."));
        }
        Range::From(first, end) => Wanted::From(first, end),
        Range::Last(bytes) => Wanted::Last(bytes),
        Range::Part(number) if (1..=PARTS_MAX).contains(&number) => Wanted::Part(number),
        Range::Part(_) => {
            let text = "Part number must be an integer between 1 and 10000, inclusive";
            return Err(Refusal::new("InvalidArgument", text));
        }
    };
    let version = version_of(versions)?;
    Ok(reading::Asked { version, wanted, conditions, if_range, key, checksums: false })
}

fn info(Known { manifest, attributes, version_id }: &Known, parts: Option<u32>) -> ObjectInfo {
    let mut headers = manifest.headers.clone();
    let encryption = told::of_object(attributes.encryption.as_deref(), None);
    let told = attributes::told(attributes, *version_id).into_iter().chain(encryption);
    headers.0.extend(told.map(|(name, value)| (name.to_owned(), value)));
    ObjectInfo {
        size: manifest.size,
        etag: manifest.etag,
        modified_ms: manifest.modified_ms,
        headers,
        checksums: manifest.checksums.clone(),
        parts,
    }
}

impl Context {
    pub(super) async fn head(
        &self,
        wants: &Wants,
        (key, versions): (&str, Versions<'_>),
        read: Read,
        with: &mut Asked,
    ) -> Result<Answer, Refusal> {
        let wants = asking(wants, "HeadObject", Some(key), versions, &Headers::default());
        let wants = &encryption::knowing(wants, with.customer_key.as_ref());
        let key = object_key(key)?;
        let asked = asked(read, versions, with.customer_key.take())?;
        match asked.head(&*self.shared.backend, wants, &key).await? {
            Opened::NotModified(known) => {
                Ok(Answer::NotModified { object: self.unread(wants, &known, None) })
            }
            Opened::Reading(wanted, reading) => {
                let (parts, range) = (part_count(wanted, reading.parts), reading.range);
                let known = Known::of(reading).visible_to(wants, &self.shared.backend.config());
                let size = known.manifest.size;
                let range = match wanted {
                    Wanted::Part(_) => range,
                    _ => wanted.range_of(size).ok_or(ReadError::Range { size })?,
                };
                Ok(Answer::Object { object: self.unread(wants, &known, parts), range })
            }
        }
    }

    /// What is told of an object whose bytes are not read: its checksums too, unless its key is refused to who asks.
    fn unread(&self, wants: &Wants, known: &Known, parts: Option<u32>) -> ObjectInfo {
        let mut object = info(known, parts);
        if !tells_checksums(&*self.shared.backend, wants, known.attributes.encryption.as_deref()) {
            object.checksums.clear();
        }
        object
    }

    pub(super) async fn get(
        &self,
        wants: &Wants,
        (key, versions): (&str, Versions<'_>),
        (read, into): (Read, Option<Remote>),
        asked: &mut Asked,
    ) -> (Result<Answer, Refusal>, Last) {
        match self.read_into(wants, (key, versions), (read, into), asked).await {
            Ok((answer, last)) => (Ok(answer), last),
            Err(refusal) => (Err(refusal), None),
        }
    }

    async fn read_into(
        &self,
        wants: &Wants,
        (key, versions): (&str, Versions<'_>),
        (read, into): (Read, Option<Remote>),
        with: &mut Asked,
    ) -> Result<(Answer, Last), Refusal> {
        let wants = asking(wants, "GetObject", Some(key), versions, &Headers::default());
        let wants = &encryption::knowing(wants, with.customer_key.as_ref());
        let key = object_key(key)?;
        let asked = asked(read, versions, with.customer_key.take())?;
        let (wanted, reading) = match asked.get(&*self.shared.backend, wants, &key).await? {
            Opened::NotModified(known) => {
                return Ok((Answer::NotModified { object: self.unread(wants, &known, None) }, None));
            }
            Opened::Reading(wanted, reading) => (wanted, reading),
        };
        let Reading { manifest, attributes, version_id, parts, range, transports, mut body } = reading;
        with.transports = transports;
        let bytes = range.1 - range.0;
        let room = into.map_or(0, |into| u64::from(into.bytes));
        if bytes > room {
            let text = format!(
                "The range has {bytes} bytes, the client's buffer {room}: offer more, or ask for less."
            );
            return Err(Refusal::new("InvalidRequest", text));
        }
        let mut writer = Writer::new(self, into, bytes);
        while writer.left() > 0 {
            match body.next().await {
                Some(piece) => writer.take(&piece?).await?,
                None => {
                    return Err(ReadError::Unavailable("the object's bytes ended early".to_owned()).into());
                }
            }
        }
        let (digest, last) = writer.finish();
        let known =
            Known { manifest, attributes, version_id }.visible_to(wants, &self.shared.backend.config());
        Ok((Answer::Read { object: info(&known, part_count(wanted, parts)), range, digest }, last))
    }

    pub(super) async fn put(
        &self,
        wants: &Wants,
        (key, versions): (&str, Versions<'_>),
        (mut headers, precondition_given): (Headers, native::Precondition),
        content: Content,
        asked: &mut Asked,
    ) -> Result<Answer, Refusal> {
        let wants = asking(wants, "PutObject", Some(key), Versions::None, &headers);
        let wants = encryption::knowing(wants, asked.customer_key.as_ref());
        let asked_encryption = encryption::of_new(&mut headers, asked.customer_key.take())?;
        let mut headers = kept(headers)?;
        let precondition = precondition(precondition_given);
        let wants = &wants.knowing(facts::of_precondition(&precondition));
        retention::admit(&*self.shared.backend, wants, &headers).await?;
        let encrypting = Encrypting::new(&*self.shared.backend, wants, asked_encryption).await?;
        encrypting.mark(&mut headers);
        let key = object_key(key)?;
        let wants = &reading::conditional(&*self.shared.backend, wants, &key, &precondition).await?;
        let to = Destination::Object { key, headers, precondition };
        if let Versions::Id(_) = versions {
            let text = "A PUT makes a version of its own: it cannot name one.";
            return Err(Refusal::new("InvalidArgument", text));
        }
        let kind = content.keep.unwrap_or(DEFAULT_KIND);
        let Stored { summary, version_id, .. } =
            self.store(wants, (to, &encrypting), content, kind, asked).await?;
        let Summary { etag, checksums } = summary;
        Ok(match versions {
            Versions::Told => {
                let version = version_id.map(|id| id.to_string());
                Answer::VersionStored { etag, checksums, version }
            }
            _ => Answer::Stored { etag, checksums },
        })
    }

    /// Brings bytes in and stores them; `kind` is the checksum to keep when the client gives none.
    pub(super) async fn store(
        &self,
        wants: &Wants,
        (to, encrypting): (Destination, &Encrypting),
        content: Content,
        kind: ChecksumKind,
        asked: &mut Asked,
    ) -> Result<Stored, Refusal> {
        let expected = Expected::of(&content, kind)?;
        let mut body = Body::open(self, content, expected, asked)?;
        let stored = encrypting.store(&*self.shared.backend, wants, to, &mut body).await;
        if stored.is_err() {
            body.settle().await;
        }
        drop(body);
        let stored = stored?;
        asked.transports = stored.transports;
        Ok(stored)
    }

    pub(super) async fn delete(
        &self,
        wants: &Wants,
        key: &str,
        given: native::Precondition,
        versions: Versions<'_>,
    ) -> Result<Answer, Refusal> {
        let conditions = metadata::Conditions { object: precondition(given), ..Default::default() };
        let wants = asking(wants, "DeleteObject", Some(key), versions, &Headers::default());
        let wants = &wants.knowing(facts::of_precondition(&conditions.object));
        let version = version_of(versions)?;
        let deletion = Deletion { version, conditions, ..Deletion::of(object_key(key)?) };
        let Deleted { version_id, is_marker } = delete::one(&*self.shared.backend, wants, &deletion).await?;
        Ok(match versions {
            Versions::None => Answer::Deleted,
            _ => Answer::VersionDeleted { version: version_id.map(|id| id.to_string()), is_marker },
        })
    }
}

fn part_count(wanted: Wanted, parts: Option<u32>) -> Option<u32> {
    if matches!(wanted, Wanted::Part(_)) { parts } else { None }
}

/// The bytes of a GET on their way into the client's memory: copied once into memory of the door, hashed there, and written.
struct Writer<'a> {
    context: &'a Context,
    into: Option<Remote>,
    bytes: u64,
    /// Bytes that are in chunks, the current one included.
    taken: u64,
    chunk: Option<Chunk>,
    /// Chunks that were posted, oldest first.
    posted: VecDeque<(Completion<()>, Permit)>,
    hasher: blake3::Hasher,
}

struct Chunk {
    buffer: Buffer,
    permit: Permit,
    filled: usize,
    offset: u64,
}

impl<'a> Writer<'a> {
    fn new(context: &'a Context, into: Option<Remote>, bytes: u64) -> Self {
        let hasher = blake3::Hasher::new();
        Self { context, into, bytes, taken: 0, chunk: None, posted: VecDeque::new(), hasher }
    }

    fn left(&self) -> u64 {
        self.bytes - self.taken
    }

    async fn take(&mut self, mut piece: &[u8]) -> Result<(), Refusal> {
        while !piece.is_empty() {
            if self.left() == 0 {
                return Err(
                    ReadError::Unavailable("the object has more bytes than it should".to_owned()).into()
                );
            }
            let mut chunk = match self.chunk.take() {
                Some(chunk) if chunk.filled < chunk.buffer.len() => chunk,
                full => {
                    if let Some(full) = full {
                        self.post(full).await?;
                    }
                    self.next().await?
                }
            };
            let space = chunk.buffer.get_mut(chunk.filled..).unwrap_or_default();
            let (now, rest) = piece.split_at(piece.len().min(space.len()));
            if let Some(space) = space.get_mut(..now.len()) {
                space.copy_from_slice(now);
            }
            self.hasher.update(now);
            chunk.filled += now.len();
            self.taken += now.len() as u64;
            self.chunk = Some(chunk);
            piece = rest;
        }
        Ok(())
    }

    /// Memory for the next bytes. Waits for other clients only when none of its own is on its way back.
    async fn next(&mut self) -> Result<Chunk, Refusal> {
        let bytes = usize::try_from(self.left()).unwrap_or(usize::MAX).min(CHUNK_BYTES);
        let offset = self.taken;
        loop {
            if self.posted.len() < CHUNKS_OPEN_MAX
                && let Some((buffer, permit)) = self.context.lender.try_lease(bytes)
            {
                return Ok(Chunk { buffer, permit, filled: 0, offset });
            }
            let Some((completion, permit)) = self.posted.pop_front() else {
                let (buffer, permit) = self.context.lender.lease(bytes).await.map_err(|_| slow_down())?;
                return Ok(Chunk { buffer, permit, filled: 0, offset });
            };
            completion.await.map_err(broken)?;
            drop(permit);
        }
    }

    async fn post(&mut self, chunk: Chunk) -> Result<(), Refusal> {
        let Some(to) = self.place(&chunk) else { return Err(broken(OperationError::LocalProtection)) };
        let completion = self.context.outgoing.connection.post_write(chunk.buffer.freeze(), to, None).await;
        self.posted.push_back((completion.map_err(broken)?, chunk.permit));
        Ok(())
    }

    fn place(&self, chunk: &Chunk) -> Option<Remote> {
        self.into?.sub(u32::try_from(chunk.offset).ok()?, u32::try_from(chunk.buffer.len()).ok()?)
    }

    /// The digest of all bytes, and the last chunk, which goes out with the answer.
    fn finish(mut self) -> ([u8; 32], Last) {
        let last = self.chunk.take();
        let to = last.as_ref().and_then(|chunk| self.place(chunk));
        let last = last.zip(to).map(|(chunk, to)| (chunk.buffer.freeze(), to, chunk.permit));
        (*self.hasher.finalize().as_bytes(), last)
    }
}

/// Nobody will read this: the connection is in its error state.
fn broken(error: OperationError) -> Refusal {
    OpError::Metadata(format!("the connection to the client broke: {error}")).into()
}

//! The two clients that `tenfour bench rdma`, `train` and `encryption` compare: a plain S3 client
//! over HTTP, and the tenfour SDK, which speaks the native (RDMA) protocol.
//!
//! Invariant: both clients do the same work. A PUT starts with the object's data in memory, as in a
//! training job. A GET reads into the worker's buffer, and then verifies the data.

use super::gateway::BenchGateway;
use super::load::{LoadClient, Operation};
use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use tenfour_client::native::{
    Buffer, Client, CompleteOptions, GetItem, GetOptions, Headers, NamedPart, PutItem, PutOptions,
    Range, WireEncryption, parse_etag,
};
use tenfour_client::{Pattern, S3, next_frame};
use tenfour_rdma::Endpoint;

/// Name of the HTTP transport in the results tables.
pub(super) const HTTP_TRANSPORT_NAME: &str = "http";
/// Size of the SDK's buffer pool beyond what the workers' buffers need. The SDK uses this space for
/// copies of small objects that are in flight.
const POOL_EXTRA_BYTES: usize = 16 << 20;

/// A client for one transport: HTTP, or the native protocol over shm, tcp or verbs. All workers on
/// that transport share this client.
pub(super) struct Transport {
    /// Label in the results tables: `http`, or the name of the native transport.
    pub(super) name: String,
    client: TransportClient,
}

#[derive(Clone)]
enum TransportClient {
    Http(Box<S3>),
    Native(Client, String),
}

impl Transport {
    pub(super) fn http(bucket_client: S3) -> Self {
        Self {
            name: HTTP_TRANSPORT_NAME.to_owned(),
            client: TransportClient::Http(Box::new(bucket_client)),
        }
    }

    pub(super) fn with_fast_etags(mut self) -> Self {
        if let TransportClient::Native(client, _) = &mut self.client {
            *client = client.with_fast_etags();
        }
        self
    }

    /// Connects with the SDK. The SDK's pool of RDMA-registered memory is made large enough for
    /// `worker_count` buffers of `buffer_bytes` each.
    pub(super) async fn connect_native(
        gateway: &BenchGateway,
        endpoint: &Endpoint,
        (worker_count, buffer_bytes): (usize, usize),
        encryption: WireEncryption,
    ) -> Result<Self> {
        let mut config = gateway.native_client_config(endpoint);
        config.pool_bytes =
            worker_count * buffer_bytes.next_multiple_of(4096).max(4096) + POOL_EXTRA_BYTES;
        config.encryption = encryption;
        let client = Client::connect(config).await?;
        let mut name = client.transport().await?;
        if encryption == WireEncryption::Always {
            name.push_str(", encrypted");
        }
        Ok(Self {
            name,
            client: TransportClient::Native(client, gateway.bucket_name().to_owned()),
        })
    }

    pub(super) fn create_workers(&self, worker_count: usize) -> Vec<Worker> {
        let new_worker = || match self.client.clone() {
            TransportClient::Http(bucket_client) => Worker::Http(HttpWorker {
                bucket_client,
                buffer: BytesMut::new(),
            }),
            TransportClient::Native(client, bucket_name) => Worker::Native(NativeWorker {
                client,
                bucket: bucket_name,
                buffer: None,
            }),
        };
        (0..worker_count).map(|_| new_worker()).collect()
    }
}

/// Sends one request at a time. Owns one buffer, which holds the body of a PUT or receives the body
/// of a GET.
pub(super) enum Worker {
    Http(HttpWorker),
    Native(NativeWorker),
}

pub(super) struct MultipartUpload {
    key: String,
    upload_id: String,
    /// ETags of the uploaded parts, in order.
    part_etags: Vec<String>,
}

impl MultipartUpload {
    fn next_part_number(&self) -> u32 {
        u32::try_from(self.part_etags.len())
            .unwrap_or(u32::MAX)
            .saturating_add(1)
    }
}

impl Worker {
    /// Reads `len` bytes: the whole object if `offset` is `None`, and otherwise the range that
    /// starts at `offset`.
    pub(super) async fn read(&mut self, key: &str, offset: Option<u64>, len: u64) -> Result<&[u8]> {
        let data = match self {
            Self::Http(http) => http.get(key, offset, len).await?,
            Self::Native(native) => native.get(key, offset, len).await?,
        };
        if data.len() as u64 != len {
            bail!("{key}: received {} bytes; expected {len}", data.len());
        }
        Ok(data)
    }

    pub(super) async fn create_upload(&mut self, key: &str) -> Result<MultipartUpload> {
        let upload_id = match self {
            Self::Http(http) => http.bucket_client.create_upload(key).await?,
            Self::Native(native) => {
                native
                    .client
                    .create_upload(&native.bucket, key, &Headers::default(), None)
                    .await?
            }
        };
        Ok(MultipartUpload {
            key: key.to_owned(),
            upload_id,
            part_etags: Vec::new(),
        })
    }

    /// Uploads the worker's buffer, which `prepare` has filled, as the next part.
    pub(super) async fn put_part(&mut self, upload: &mut MultipartUpload) -> Result<()> {
        let part = Some((upload.upload_id.as_str(), upload.next_part_number()));
        let etag = match self {
            Self::Http(http) => http.put(&upload.key, part).await?,
            Self::Native(native) => native.put(&upload.key, part).await?,
        };
        upload.part_etags.push(etag);
        Ok(())
    }

    pub(super) async fn complete_upload(&mut self, upload: &MultipartUpload) -> Result<()> {
        let MultipartUpload {
            key,
            upload_id,
            part_etags,
        } = upload;
        match self {
            Self::Http(http) => {
                http.bucket_client
                    .complete_upload(key, upload_id, part_etags)
                    .await?;
            }
            Self::Native(native) => {
                let to_named_part = |(part_number, etag): (u32, &String)| {
                    Some(NamedPart {
                        number: part_number,
                        etag: parse_etag(etag)?,
                        checksum: None,
                    })
                };
                let parts: Option<Vec<NamedPart>> =
                    (1..).zip(part_etags).map(to_named_part).collect();
                let parts = parts.context("the ETag returned for an uploaded part is invalid")?;
                let options = CompleteOptions::default();
                native
                    .client
                    .complete_upload(&native.bucket, key, upload_id, &parts, &options)
                    .await?;
            }
        }
        Ok(())
    }
}

impl LoadClient for Worker {
    async fn prepare_put_buffer(&mut self, content: Pattern) -> Result<()> {
        match self {
            Self::Http(http) => content.copy_to(http.resize_buffer(content.len())?),
            Self::Native(native) => content.copy_to(native.ensure_buffer(content.len()).await?),
        }
        Ok(())
    }

    async fn put(&mut self, key: &str, _content: Pattern) -> Result<()> {
        match self {
            Self::Http(http) => http.put(key, None).await?,
            Self::Native(native) => native.put(key, None).await?,
        };
        Ok(())
    }

    async fn get(&mut self, key: &str, content: Pattern) -> Result<()> {
        let data = self.read(key, None, content.len()).await?;
        if !content.matches(0, data) {
            bail!("{key}: the data received does not match the data stored");
        }
        Ok(())
    }

    async fn send_batch(
        &mut self,
        operation: Operation,
        objects: &[(String, Pattern)],
    ) -> Result<()> {
        let Self::Native(native) = self else {
            bail!(
                "batch requests require tenfour's native protocol, and are not available over HTTP"
            );
        };
        let total_bytes: u64 = objects.iter().map(|(_, content)| content.len()).sum();
        let buffer = native
            .take_or_allocate_buffer(usize::try_from(total_bytes)?, usize::MAX)
            .await?;
        match operation {
            Operation::Put => native.put_many(objects, buffer).await,
            Operation::Get => native.get_many(objects, buffer).await,
        }
    }
}

pub(super) struct HttpWorker {
    bucket_client: Box<S3>,
    buffer: BytesMut,
}

impl HttpWorker {
    /// Resizes the buffer to exactly `len` bytes, and returns it.
    fn resize_buffer(&mut self, len: u64) -> Result<&mut [u8]> {
        self.buffer.resize(usize::try_from(len)?, 0);
        Ok(&mut self.buffer)
    }

    /// Uploads the buffer and returns the ETag. `part` is `(upload id, part number)` for a part,
    /// and `None` for a whole object.
    async fn put(&mut self, key: &str, part: Option<(&str, u32)>) -> Result<String> {
        let body = std::mem::take(&mut self.buffer).freeze();
        let result = match part {
            Some((upload_id, part_number)) => {
                self.bucket_client
                    .upload_part(key, upload_id, part_number, body.clone())
                    .await
            }
            None => self.bucket_client.put(key, body.clone()).await,
        };
        self.buffer = body.try_into_mut().unwrap_or_default();
        Ok(result?)
    }

    async fn get(&mut self, key: &str, offset: Option<u64>, requested_bytes: u64) -> Result<&[u8]> {
        let range = offset.map(|start| (start, start + requested_bytes.saturating_sub(1)));
        let mut body = self.bucket_client.get(key, range).await?.into_body();
        let buffer = self.resize_buffer(requested_bytes)?;
        let mut filled_bytes = 0;
        while let Some(frame) = next_frame(&mut body).await? {
            let data = frame.into_data().unwrap_or_else(|_| Bytes::new());
            let destination = buffer.get_mut(filled_bytes..filled_bytes + data.len());
            destination
                .with_context(|| format!("{key}: received more than {requested_bytes} bytes"))?
                .copy_from_slice(&data);
            filled_bytes += data.len();
        }
        Ok(buffer.get(..filled_bytes).unwrap_or_default())
    }
}

/// A worker that uses the SDK's native protocol.
pub(super) struct NativeWorker {
    client: Client,
    bucket: String,
    buffer: Option<Buffer>,
}

impl NativeWorker {
    async fn put_many(&mut self, objects: &[(String, Pattern)], mut buffer: Buffer) -> Result<()> {
        let mut body_ranges = Vec::new();
        let mut offset = 0;
        for (_, content) in objects {
            let body_range = offset..offset + usize::try_from(content.len())?;
            content.copy_to(&mut buffer[body_range.clone()]);
            offset = body_range.end;
            body_ranges.push(body_range);
        }
        let bodies = buffer.freeze();
        let items = objects.iter().zip(body_ranges);
        let items = items.filter_map(|((key, _), body_range)| {
            Some(PutItem::new(key, bodies.slice(body_range)?))
        });
        let items: Vec<PutItem> = items.collect();
        let results = self.client.put_many(&self.bucket, &items).await?;
        drop(items);
        self.buffer = bodies.try_unfreeze().ok();
        for ((key, _), result) in objects.iter().zip(results) {
            result.with_context(|| key.clone())?;
        }
        Ok(())
    }

    async fn get_many(&mut self, objects: &[(String, Pattern)], buffer: Buffer) -> Result<()> {
        let items: Vec<GetItem> = objects.iter().map(|(key, _)| GetItem::new(key)).collect();
        let (buffer, result) = self.client.get_many(&self.bucket, &items, buffer).await;
        self.buffer = buffer;
        let data = self.buffer.as_deref().unwrap_or_default();
        for ((key, content), item_result) in objects.iter().zip(result?.items) {
            let item = item_result.with_context(|| key.clone())?;
            if item.bytes as u64 != content.len() || !content.matches(0, &data[item.span()]) {
                bail!("{key}: the data received does not match the data stored");
            }
        }
        Ok(())
    }

    /// Returns the worker's buffer, after replacing it if its length is not exactly `len`.
    async fn ensure_buffer(&mut self, len: u64) -> Result<&mut Buffer> {
        let len = usize::try_from(len)?;
        let buffer = self.take_or_allocate_buffer(len, len).await?;
        Ok(self.buffer.insert(buffer))
    }

    /// Takes the worker's buffer if its length is in `min_bytes..=max_bytes`. Otherwise frees it,
    /// and allocates one of `min_bytes` bytes from the client's pool.
    async fn take_or_allocate_buffer(
        &mut self,
        min_bytes: usize,
        max_bytes: usize,
    ) -> Result<Buffer> {
        match self.buffer.take() {
            Some(buffer) if (min_bytes..=max_bytes).contains(&buffer.len()) => Ok(buffer),
            unsuitable_buffer => {
                drop(unsuitable_buffer);
                Ok(self.client.buffer(min_bytes).await?)
            }
        }
    }

    /// Uploads the buffer and returns the ETag. `part` is `(upload id, part number)` for a part,
    /// and `None` for a whole object.
    async fn put(&mut self, key: &str, part: Option<(&str, u32)>) -> Result<String> {
        let body = self
            .buffer
            .take()
            .context("no data was prepared for the PUT")?
            .freeze();
        let options = PutOptions::default();
        let result = match part {
            Some((upload_id, part_number)) => {
                self.client
                    .upload_part(&self.bucket, key, upload_id, part_number, &body, &options)
                    .await
            }
            None => {
                self.client
                    .put_object(&self.bucket, key, &body, &options)
                    .await
            }
        };
        self.buffer = body.try_unfreeze().ok();
        Ok(result?.etag.to_string())
    }

    async fn get(&mut self, key: &str, offset: Option<u64>, requested_bytes: u64) -> Result<&[u8]> {
        let len = usize::try_from(requested_bytes)?;
        let destination = self.take_or_allocate_buffer(len, usize::MAX).await?;
        let range = offset.map_or(Range::All, |start| {
            Range::From(start, Some(start + requested_bytes))
        });
        let options = GetOptions {
            range,
            ..GetOptions::default()
        };
        let (buffer, result) = self
            .client
            .get_object(&self.bucket, key, destination, &options)
            .await;
        self.buffer = buffer;
        let received_bytes = result?.bytes;
        self.buffer
            .as_ref()
            .and_then(|buffer| buffer.get(..received_bytes))
            .context("the SDK did not return the caller's buffer after the request")
    }
}

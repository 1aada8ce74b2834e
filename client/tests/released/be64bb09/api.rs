//! The public API of `tenfour-client`, `tenfour-erasure` and `tenfour-gpu` in release be64bb09, as a program that must keep compiling.
//!
//! It calls every safe function, destructures every struct and matches every enum without a wildcard, so a new public field or variant breaks it,
//! as it would break a user's program. It was generated from rustdoc's description of the release, and is frozen: add options through builder
//! methods or new `#[non_exhaustive]` types instead of editing it.
#![allow(
    dead_code,
    unused_imports,
    deprecated,
    clippy::all,
    clippy::pedantic,
    reason = "only compiled, and frozen"
)]

mod client_native_client_config {
    fn all_fields(
        tenfour_client::native::ClientConfig {
            endpoints,
            access_key,
            secret_key,
            session_token,
            region,
            fallback_http,
            pool_bytes,
            connect_deadline,
            answer_deadline,
            retry,
            encryption,
            customer_key,
            tunables,
        }: tenfour_client::native::ClientConfig,
    ) {
        let _: Vec<tenfour_client::native::Endpoint> = endpoints;
        let _: String = access_key;
        let _: String = secret_key;
        let _: Option<String> = session_token;
        let _: String = region;
        let _: Option<String> = fallback_http;
        let _: usize = pool_bytes;
        let _: std::time::Duration = connect_deadline;
        let _: std::time::Duration = answer_deadline;
        let _: tenfour_client::native::RetryPolicy = retry;
        let _: tenfour_client::native::WireEncryption = encryption;
        let _: Option<tenfour_client::native::CustomerKey> = customer_key;
        let _: tenfour_rdma::Tunables = tunables;
    }
    fn new(access_key: &str, secret_key: &str) -> tenfour_client::native::ClientConfig {
        tenfour_client::native::ClientConfig::new(access_key, secret_key)
    }
    fn traits()
    where
        tenfour_client::native::ClientConfig: Clone + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_complete_options {
    fn all_fields(
        tenfour_client::native::CompleteOptions{ precondition, checksum, full_object, size }: tenfour_client::native::CompleteOptions,
    ) {
        let _: tenfour_client::native::Precondition = precondition;
        let _: Option<tenfour_client::native::Checksum> = checksum;
        let _: Option<bool> = full_object;
        let _: Option<u64> = size;
    }
    fn traits()
    where
        tenfour_client::native::CompleteOptions: Clone + Default + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_get_options {
    fn all_fields(
        tenfour_client::native::GetOptions{ range, conditions, if_range }: tenfour_client::native::GetOptions,
    ) {
        let _: tenfour_client::native::Range = range;
        let _: tenfour_client::native::Conditions = conditions;
        let _: Option<tenfour_client::native::IfRange> = if_range;
    }
    fn traits()
    where
        tenfour_client::native::GetOptions: Clone + Default + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_list_options {
    fn all_fields(
        tenfour_client::native::ListOptions{ prefix, delimiter, from, most }: tenfour_client::native::ListOptions,
    ) {
        let _: String = prefix;
        let _: String = delimiter;
        let _: tenfour_client::native::From = from;
        let _: u64 = most;
    }
    fn traits()
    where
        tenfour_client::native::ListOptions: Clone + Default + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_put_mode {
    fn all_variants(value: tenfour_client::native::PutMode) {
        match value {
            tenfour_client::native::PutMode::Auto => {}
            tenfour_client::native::PutMode::Push => {}
            tenfour_client::native::PutMode::Pull => {}
        }
    }
    fn traits()
    where
        tenfour_client::native::PutMode:
            Clone + Copy + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_put_options {
    fn all_fields(
        tenfour_client::native::PutOptions{ headers, precondition, checksum, keep, md5, mode }: tenfour_client::native::PutOptions,
    ) {
        let _: tenfour_client::native::Headers = headers;
        let _: tenfour_client::native::Precondition = precondition;
        let _: Option<tenfour_client::native::Checksum> = checksum;
        let _: Option<tenfour_client::native::ChecksumKind> = keep;
        let _: Option<[u8; 16]> = md5;
        let _: tenfour_client::native::PutMode = mode;
    }
    fn traits()
    where
        tenfour_client::native::PutOptions: Clone + Default + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_retry_policy {
    fn all_fields(
        tenfour_client::native::RetryPolicy{ attempts_max, patience, pause, overwrite }: tenfour_client::native::RetryPolicy,
    ) {
        let _: u32 = attempts_max;
        let _: std::time::Duration = patience;
        let _: std::time::Duration = pause;
        let _: bool = overwrite;
    }
    fn traits()
    where
        tenfour_client::native::RetryPolicy: Clone + Default + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_device_region {
    fn len(this: &tenfour_client::native::DeviceRegion) -> usize {
        tenfour_client::native::DeviceRegion::len(this)
    }
    fn is_empty(this: &tenfour_client::native::DeviceRegion) -> bool {
        tenfour_client::native::DeviceRegion::is_empty(this)
    }
    fn slice(
        this: &tenfour_client::native::DeviceRegion,
        range: std::ops::Range<usize>,
    ) -> Option<tenfour_client::native::DeviceRegion> {
        tenfour_client::native::DeviceRegion::slice(this, range)
    }
    fn holding(
        this: &tenfour_client::native::DeviceRegion,
        what: impl Send + Sync + 'static,
    ) -> tenfour_client::native::DeviceRegion {
        tenfour_client::native::DeviceRegion::holding(this, what)
    }
    fn traits()
    where
        tenfour_client::native::DeviceRegion: Clone + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_error {
    fn all_variants(value: tenfour_client::native::Error) {
        match value {
            tenfour_client::native::Error::Config(f0) => {
                let _: String = f0;
            }
            tenfour_client::native::Error::Connect(f0) => {
                let _: tenfour_client::native::NotConnected = f0;
            }
            tenfour_client::native::Error::Untrusted(f0) => {
                let _: &'static str = f0;
            }
            tenfour_client::native::Error::Refused(f0) => {
                let _: tenfour_client::native::Refusal = f0;
            }
            tenfour_client::native::Error::Broken => {}
            tenfour_client::native::Error::OutcomeUnknown => {}
            tenfour_client::native::Error::NotModified => {}
            tenfour_client::native::Error::Corrupt => {}
            tenfour_client::native::Error::Memory(f0) => {
                let _: tenfour_rdma::LeaseError = f0;
            }
            tenfour_client::native::Error::Grant(f0) => {
                let _: tenfour_rdma::GrantError = f0;
            }
            tenfour_client::native::Error::Buffer(f0) => {
                let _: &'static str = f0;
            }
            tenfour_client::native::Error::Http(f0) => {
                let _: tenfour_client::ClientError = f0;
            }
        }
    }
    fn is_retryable(this: &tenfour_client::native::Error) -> bool {
        tenfour_client::native::Error::is_retryable(this)
    }
    fn code<'s>(this: &'s tenfour_client::native::Error) -> Option<&'s str> {
        tenfour_client::native::Error::code(this)
    }
    fn traits()
    where
        tenfour_client::native::Error: Clone
            + From<tenfour_rdma::ConnectError>
            + From<tenfour_rdma::LeaseError>
            + Send
            + Sync
            + std::error::Error
            + std::fmt::Debug
            + std::fmt::Display,
    {
    }
}

mod client_native_not_connected {
    fn traits()
    where
        tenfour_client::native::NotConnected:
            Clone + Send + Sync + std::error::Error + std::fmt::Debug + std::fmt::Display + std::ops::Deref,
    {
    }
}

mod client_native_host_memory_counters {
    fn all_fields(
        tenfour_client::native::HostMemoryCounters {
            zero_copy_transfers,
            zero_copy_bytes,
            copied_bytes,
            registrations,
            held_bytes,
        }: tenfour_client::native::HostMemoryCounters,
    ) {
        let _: u64 = zero_copy_transfers;
        let _: u64 = zero_copy_bytes;
        let _: u64 = copied_bytes;
        let _: u64 = registrations;
        let _: u64 = held_bytes;
    }
    fn traits()
    where
        tenfour_client::native::HostMemoryCounters:
            Clone + Copy + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_parse_etag_fn {
    fn parse_etag(text: &str) -> Option<tenfour_client::native::ETag> {
        tenfour_client::native::parse_etag(text)
    }
}

mod client_native_bucket {
    fn all_fields(tenfour_client::native::Bucket { name, created_ms }: tenfour_client::native::Bucket) {
        let _: String = name;
        let _: u64 = created_ms;
    }
    fn traits()
    where
        tenfour_client::native::Bucket: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_completed {
    fn all_fields(
        tenfour_client::native::Completed { etag, checksum, served }: tenfour_client::native::Completed,
    ) {
        let _: tenfour_client::native::ETag = etag;
        let _: Option<tenfour_client::native::Checksum> = checksum;
        let _: tenfour_client::native::Served = served;
    }
    fn traits()
    where
        tenfour_client::native::Completed: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_deleted {
    fn all_fields(
        tenfour_client::native::Deleted { version_id, is_marker }: tenfour_client::native::Deleted,
    ) {
        let _: Option<String> = version_id;
        let _: bool = is_marker;
    }
    fn traits()
    where
        tenfour_client::native::Deleted: Clone + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_got {
    fn all_fields(tenfour_client::native::Got { object, range, bytes, served }: tenfour_client::native::Got) {
        let _: tenfour_client::native::ObjectInfo = object;
        let _: (u64, u64) = range;
        let _: usize = bytes;
        let _: tenfour_client::native::Served = served;
    }
    fn traits()
    where
        tenfour_client::native::Got: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_head {
    fn all_fields(tenfour_client::native::Head { object, range, served }: tenfour_client::native::Head) {
        let _: tenfour_client::native::ObjectInfo = object;
        let _: (u64, u64) = range;
        let _: tenfour_client::native::Served = served;
    }
    fn traits()
    where
        tenfour_client::native::Head: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_listed {
    fn all_fields(tenfour_client::native::Listed { entries, next, served }: tenfour_client::native::Listed) {
        let _: Vec<tenfour_client::native::Entry> = entries;
        let _: Option<String> = next;
        let _: tenfour_client::native::Served = served;
    }
    fn traits()
    where
        tenfour_client::native::Listed: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_listed_versions {
    fn all_fields(
        tenfour_client::native::ListedVersions { entries, next }: tenfour_client::native::ListedVersions,
    ) {
        let _: Vec<tenfour_client::native::VersionEntry> = entries;
        let _: Option<String> = next;
    }
    fn traits()
    where
        tenfour_client::native::ListedVersions: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_served {
    fn all_fields(tenfour_client::native::Served { carrier, fabric }: tenfour_client::native::Served) {
        let _: String = carrier;
        let _: String = fabric;
    }
    fn traits()
    where
        tenfour_client::native::Served: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_stored {
    fn all_fields(
        tenfour_client::native::Stored { etag, checksums, served }: tenfour_client::native::Stored,
    ) {
        let _: tenfour_client::native::ETag = etag;
        let _: Vec<tenfour_client::native::Checksum> = checksums;
        let _: tenfour_client::native::Served = served;
    }
    fn traits()
    where
        tenfour_client::native::Stored: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_cuda_memory {
    fn address<T: tenfour_client::native::CudaMemory>(this: &T) -> u64 {
        <T as tenfour_client::native::CudaMemory>::address(this)
    }
    fn bytes<T: tenfour_client::native::CudaMemory>(this: &T) -> usize {
        <T as tenfour_client::native::CudaMemory>::bytes(this)
    }
    fn is_writable<T: tenfour_client::native::CudaMemory>(this: &T) -> bool {
        <T as tenfour_client::native::CudaMemory>::is_writable(this)
    }
    fn filled_by<T: tenfour_client::native::CudaMemory>(this: &T) -> Option<u64> {
        <T as tenfour_client::native::CudaMemory>::filled_by(this)
    }
}

mod client_native_pointer_error {
    fn all_variants(value: tenfour_client::native::PointerError) {
        match value {
            tenfour_client::native::PointerError::Unknown(f0) => {
                let _: u64 = f0;
            }
            tenfour_client::native::PointerError::Host(f0) => {
                let _: u64 = f0;
            }
            tenfour_client::native::PointerError::TooLong { address, bytes, room } => {
                let _: u64 = address;
                let _: usize = bytes;
                let _: u64 = room;
            }
            tenfour_client::native::PointerError::ReadOnly(f0) => {
                let _: u64 = f0;
            }
            tenfour_client::native::PointerError::Driver(f0) => {
                let _: tenfour_gpu::DeviceError = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::native::PointerError: Clone
            + Eq
            + From<tenfour_gpu::DeviceError>
            + PartialEq
            + Send
            + Sync
            + std::error::Error
            + std::fmt::Debug
            + std::fmt::Display,
    {
    }
}

mod client_native_buffer {
    fn freeze(this: tenfour_client::native::Buffer) -> tenfour_client::native::Frozen {
        tenfour_client::native::Buffer::freeze(this)
    }
    fn truncate(this: &mut tenfour_client::native::Buffer, bytes: usize) {
        tenfour_client::native::Buffer::truncate(this, bytes)
    }
    fn is_host(this: &tenfour_client::native::Buffer) -> bool {
        tenfour_client::native::Buffer::is_host(this)
    }
    fn traits()
    where
        tenfour_client::native::Buffer: Send + Sync + std::fmt::Debug + std::ops::Deref + std::ops::DerefMut,
    {
    }
}

mod client_native_endpoint {
    fn all_variants(value: tenfour_client::native::Endpoint) {
        match value {
            tenfour_client::native::Endpoint::Shm(f0) => {
                let _: std::path::PathBuf = f0;
            }
            tenfour_client::native::Endpoint::Tcp(f0) => {
                let _: std::net::SocketAddr = f0;
            }
            tenfour_client::native::Endpoint::Verbs(f0) => {
                let _: std::net::SocketAddr = f0;
            }
            tenfour_client::native::Endpoint::TcpHost(f0) => {
                let _: tenfour_types::HostName = f0;
            }
            tenfour_client::native::Endpoint::VerbsHost(f0) => {
                let _: tenfour_types::HostName = f0;
            }
        }
    }
    fn tcp(at: tenfour_types::HostPort) -> tenfour_client::native::Endpoint {
        tenfour_client::native::Endpoint::tcp(at)
    }
    fn verbs(at: tenfour_types::HostPort) -> tenfour_client::native::Endpoint {
        tenfour_client::native::Endpoint::verbs(at)
    }
    fn provider(this: &tenfour_client::native::Endpoint) -> tenfour_rdma::Provider {
        tenfour_client::native::Endpoint::provider(this)
    }
    async fn resolved(
        this: &tenfour_client::native::Endpoint,
    ) -> std::io::Result<Vec<tenfour_client::native::Endpoint>> {
        tenfour_client::native::Endpoint::resolved(this).await
    }
    fn ip(this: &tenfour_client::native::Endpoint) -> Option<std::net::IpAddr> {
        tenfour_client::native::Endpoint::ip(this)
    }
    fn traits()
    where
        tenfour_client::native::Endpoint: Clone
            + Eq
            + PartialEq
            + Send
            + Sync
            + std::fmt::Debug
            + std::fmt::Display
            + std::hash::Hash
            + std::str::FromStr,
    {
    }
}

mod client_native_frozen {
    fn slice(
        this: &tenfour_client::native::Frozen,
        range: std::ops::Range<usize>,
    ) -> Option<tenfour_client::native::Frozen> {
        tenfour_client::native::Frozen::slice(this, range)
    }
    fn try_unfreeze(
        this: tenfour_client::native::Frozen,
    ) -> Result<tenfour_client::native::Buffer, tenfour_client::native::Frozen> {
        tenfour_client::native::Frozen::try_unfreeze(this)
    }
    fn is_host(this: &tenfour_client::native::Frozen) -> bool {
        tenfour_client::native::Frozen::is_host(this)
    }
    fn traits()
    where
        tenfour_client::native::Frozen: Clone + Send + Sync + std::fmt::Debug + std::ops::Deref,
    {
    }
}

mod client_native_host_memory {
    fn start<T: tenfour_client::native::HostMemory>(this: &T) -> std::ptr::NonNull<u8> {
        <T as tenfour_client::native::HostMemory>::start(this)
    }
    fn bytes<T: tenfour_client::native::HostMemory>(this: &T) -> usize {
        <T as tenfour_client::native::HostMemory>::bytes(this)
    }
    fn is_writable<T: tenfour_client::native::HostMemory>(this: &T) -> bool {
        <T as tenfour_client::native::HostMemory>::is_writable(this)
    }
}

mod client_native_host_region {
    fn bytes(this: &tenfour_client::native::HostRegion) -> usize {
        tenfour_client::native::HostRegion::bytes(this)
    }
    fn is_writable(this: &tenfour_client::native::HostRegion) -> bool {
        tenfour_client::native::HostRegion::is_writable(this)
    }
    fn start(this: &tenfour_client::native::HostRegion) -> std::ptr::NonNull<u8> {
        tenfour_client::native::HostRegion::start(this)
    }
    fn holding(
        this: &tenfour_client::native::HostRegion,
        what: impl Send + Sync + 'static,
    ) -> tenfour_client::native::HostRegion {
        tenfour_client::native::HostRegion::holding(this, what)
    }
    fn is_in_use(this: &tenfour_client::native::HostRegion) -> bool {
        tenfour_client::native::HostRegion::is_in_use(this)
    }
    fn traits()
    where
        tenfour_client::native::HostRegion: Clone + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_conditions {
    fn all_fields(
        tenfour_client::native::Conditions{ matches, none_matches, modified_since, unmodified_since }: tenfour_client::native::Conditions,
    ) {
        let _: Option<tenfour_client::native::Tag> = matches;
        let _: Option<tenfour_client::native::Tag> = none_matches;
        let _: Option<i64> = modified_since;
        let _: Option<i64> = unmodified_since;
    }
    fn traits()
    where
        tenfour_client::native::Conditions: Clone + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_customer_key {
    fn all_fields(tenfour_client::native::CustomerKey(f0): tenfour_client::native::CustomerKey) {
        let _: [u8; 32] = f0;
    }
    fn traits()
    where
        tenfour_client::native::CustomerKey: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_entry {
    fn all_variants(value: tenfour_client::native::Entry) {
        match value {
            tenfour_client::native::Entry::Object { key, size, etag, modified_ms, checksums } => {
                let _: String = key;
                let _: u64 = size;
                let _: tenfour_client::native::ETag = etag;
                let _: u64 = modified_ms;
                let _: Vec<tenfour_client::native::ChecksumKind> = checksums;
            }
            tenfour_client::native::Entry::CommonPrefix(f0) => {
                let _: String = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::native::Entry: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_from {
    fn all_variants(value: tenfour_client::native::From) {
        match value {
            tenfour_client::native::From::Start => {}
            tenfour_client::native::From::After(f0) => {
                let _: String = f0;
            }
            tenfour_client::native::From::Token(f0) => {
                let _: String = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::native::From: Clone + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_if_range {
    fn all_variants(value: tenfour_client::native::IfRange) {
        match value {
            tenfour_client::native::IfRange::Is(f0) => {
                let _: tenfour_client::native::ETag = f0;
            }
            tenfour_client::native::IfRange::Date(f0) => {
                let _: i64 = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::native::IfRange: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_named_part {
    fn all_fields(
        tenfour_client::native::NamedPart { number, etag, checksum }: tenfour_client::native::NamedPart,
    ) {
        let _: u32 = number;
        let _: tenfour_client::native::ETag = etag;
        let _: Option<tenfour_client::native::Checksum> = checksum;
    }
    fn traits()
    where
        tenfour_client::native::NamedPart: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_object_info {
    fn all_fields(
        tenfour_client::native::ObjectInfo{ size, etag, modified_ms, headers, checksums, parts }: tenfour_client::native::ObjectInfo,
    ) {
        let _: u64 = size;
        let _: tenfour_client::native::ETag = etag;
        let _: u64 = modified_ms;
        let _: tenfour_client::native::Headers = headers;
        let _: Vec<tenfour_client::native::Checksum> = checksums;
        let _: Option<u32> = parts;
    }
    fn version_id<'s>(this: &'s tenfour_client::native::ObjectInfo) -> Option<&'s str> {
        tenfour_client::native::ObjectInfo::version_id(this)
    }
    fn traits()
    where
        tenfour_client::native::ObjectInfo: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_precondition {
    fn all_variants(value: tenfour_client::native::Precondition) {
        match value {
            tenfour_client::native::Precondition::None => {}
            tenfour_client::native::Precondition::Absent => {}
            tenfour_client::native::Precondition::Present => {}
            tenfour_client::native::Precondition::Match(f0) => {
                let _: Vec<tenfour_client::native::ETag> = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::native::Precondition:
            Clone + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_range {
    fn all_variants(value: tenfour_client::native::Range) {
        match value {
            tenfour_client::native::Range::All => {}
            tenfour_client::native::Range::From(f0, f1) => {
                let _: u64 = f0;
                let _: Option<u64> = f1;
            }
            tenfour_client::native::Range::Last(f0) => {
                let _: u64 = f0;
            }
            tenfour_client::native::Range::Part(f0) => {
                let _: u32 = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::native::Range:
            Clone + Copy + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_read {
    fn all_fields(
        tenfour_client::native::Read { range, conditions, if_range }: tenfour_client::native::Read,
    ) {
        let _: tenfour_client::native::Range = range;
        let _: tenfour_client::native::Conditions = conditions;
        let _: Option<tenfour_client::native::IfRange> = if_range;
    }
    fn traits()
    where
        tenfour_client::native::Read: Clone + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_refusal {
    fn all_fields(tenfour_client::native::Refusal { code, message, retry }: tenfour_client::native::Refusal) {
        let _: String = code;
        let _: String = message;
        let _: tenfour_client::native::Retry = retry;
    }
    fn traits()
    where
        tenfour_client::native::Refusal:
            Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug + std::fmt::Display,
    {
    }
}

mod client_native_retry {
    fn all_variants(value: tenfour_client::native::Retry) {
        match value {
            tenfour_client::native::Retry::Never => {}
            tenfour_client::native::Retry::Later => {}
            tenfour_client::native::Retry::OutcomeUnknown => {}
        }
    }
    fn traits()
    where
        tenfour_client::native::Retry: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_tag {
    fn all_variants(value: tenfour_client::native::Tag) {
        match value {
            tenfour_client::native::Tag::Any => {}
            tenfour_client::native::Tag::OneOf(f0) => {
                let _: Vec<tenfour_client::native::ETag> = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::native::Tag: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_version_entry {
    fn all_variants(value: tenfour_client::native::VersionEntry) {
        match value {
            tenfour_client::native::VersionEntry::Version {
                key,
                version,
                is_latest,
                is_marker,
                size,
                etag,
                modified_ms,
            } => {
                let _: String = key;
                let _: String = version;
                let _: bool = is_latest;
                let _: bool = is_marker;
                let _: u64 = size;
                let _: tenfour_client::native::ETag = etag;
                let _: u64 = modified_ms;
            }
            tenfour_client::native::VersionEntry::CommonPrefix(f0) => {
                let _: String = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::native::VersionEntry: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_checksum {
    fn all_fields(tenfour_client::native::Checksum { kind, value, parts }: tenfour_client::native::Checksum) {
        let _: tenfour_client::native::ChecksumKind = kind;
        let _: Vec<u8> = value;
        let _: Option<u32> = parts;
    }
    fn traits()
    where
        tenfour_client::native::Checksum: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_checksum_kind {
    fn all_variants(value: tenfour_client::native::ChecksumKind) {
        match value {
            tenfour_client::native::ChecksumKind::Crc32 => {}
            tenfour_client::native::ChecksumKind::Crc32c => {}
            tenfour_client::native::ChecksumKind::Crc64Nvme => {}
            tenfour_client::native::ChecksumKind::Sha1 => {}
            tenfour_client::native::ChecksumKind::Sha256 => {}
        }
    }
    fn bytes(this: tenfour_client::native::ChecksumKind) -> usize {
        tenfour_client::native::ChecksumKind::bytes(this)
    }
    fn traits()
    where
        tenfour_client::native::ChecksumKind: Clone
            + Copy
            + Eq
            + Ord
            + PartialEq
            + PartialOrd
            + Send
            + Sync
            + std::fmt::Debug
            + std::hash::Hash,
    {
    }
}

mod client_native_etag {
    fn all_fields(tenfour_client::native::ETag { md5, parts }: tenfour_client::native::ETag) {
        let _: [u8; 16] = md5;
        let _: Option<u32> = parts;
    }
    fn traits()
    where
        tenfour_client::native::ETag: Clone
            + Copy
            + Eq
            + PartialEq
            + Send
            + Sync
            + std::fmt::Debug
            + std::fmt::Display
            + std::hash::Hash,
    {
    }
}

mod client_native_headers {
    fn all_fields(tenfour_client::native::Headers(f0): tenfour_client::native::Headers) {
        let _: Vec<(String, String)> = f0;
    }
    fn get<'s>(this: &'s tenfour_client::native::Headers, name: &str) -> Option<&'s str> {
        tenfour_client::native::Headers::get(this, name)
    }
    fn bytes(this: &tenfour_client::native::Headers) -> usize {
        tenfour_client::native::Headers::bytes(this)
    }
    fn traits()
    where
        tenfour_client::native::Headers: Clone + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_native_wire_encryption {
    fn all_variants(value: tenfour_client::native::WireEncryption) {
        match value {
            tenfour_client::native::WireEncryption::Auto => {}
            tenfour_client::native::WireEncryption::Always => {}
            tenfour_client::native::WireEncryption::Never => {}
        }
    }
    fn set_for_process(this: tenfour_client::native::WireEncryption) {
        tenfour_client::native::WireEncryption::set_for_process(this)
    }
    fn of_process() -> tenfour_client::native::WireEncryption {
        tenfour_client::native::WireEncryption::of_process()
    }
    fn traits()
    where
        tenfour_client::native::WireEncryption: Clone
            + Copy
            + Default
            + Eq
            + PartialEq
            + Send
            + Sync
            + std::fmt::Debug
            + std::fmt::Display
            + std::str::FromStr,
    {
    }
}

mod client_native_client {
    async fn create_bucket(
        this: &tenfour_client::native::Client,
        bucket: &str,
    ) -> Result<(), tenfour_client::native::Error> {
        tenfour_client::native::Client::create_bucket(this, bucket).await
    }
    async fn delete_bucket(
        this: &tenfour_client::native::Client,
        bucket: &str,
    ) -> Result<(), tenfour_client::native::Error> {
        tenfour_client::native::Client::delete_bucket(this, bucket).await
    }
    async fn list_buckets(
        this: &tenfour_client::native::Client,
    ) -> Result<Vec<tenfour_client::native::Bucket>, tenfour_client::native::Error> {
        tenfour_client::native::Client::list_buckets(this).await
    }
    fn adopt_device(
        this: &tenfour_client::native::Client,
        memory: impl tenfour_client::native::CudaMemory,
    ) -> Result<tenfour_client::native::DeviceRegion, tenfour_client::native::PointerError> {
        tenfour_client::native::Client::adopt_device(this, memory)
    }
    async fn get_to_device(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        into: &tenfour_client::native::DeviceRegion,
        options: &tenfour_client::native::GetOptions,
    ) -> Result<tenfour_client::native::Got, tenfour_client::native::Error> {
        tenfour_client::native::Client::get_to_device(this, bucket, key, into, options).await
    }
    async fn put_from_device(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        from: &tenfour_client::native::DeviceRegion,
        options: &tenfour_client::native::PutOptions,
    ) -> Result<(tenfour_client::native::Stored, Option<String>), tenfour_client::native::Error> {
        tenfour_client::native::Client::put_from_device(this, bucket, key, from, options).await
    }
    async fn upload_part_from_device(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        upload: &str,
        number: u32,
        from: &tenfour_client::native::DeviceRegion,
        options: &tenfour_client::native::PutOptions,
    ) -> Result<tenfour_client::native::Stored, tenfour_client::native::Error> {
        tenfour_client::native::Client::upload_part_from_device(
            this, bucket, key, upload, number, from, options,
        )
        .await
    }
    fn adopt(
        this: &tenfour_client::native::Client,
        memory: impl tenfour_client::native::HostMemory,
    ) -> tenfour_client::native::HostRegion {
        tenfour_client::native::Client::adopt(this, memory)
    }
    fn adopt_bytes(
        this: &tenfour_client::native::Client,
        bytes: Box<[u8]>,
    ) -> tenfour_client::native::Buffer {
        tenfour_client::native::Client::adopt_bytes(this, bytes)
    }
    fn host_memory_counters(
        this: &tenfour_client::native::Client,
    ) -> tenfour_client::native::HostMemoryCounters {
        tenfour_client::native::Client::host_memory_counters(this)
    }
    async fn list(
        this: &tenfour_client::native::Client,
        bucket: &str,
        options: &tenfour_client::native::ListOptions,
    ) -> Result<tenfour_client::native::Listed, tenfour_client::native::Error> {
        tenfour_client::native::Client::list(this, bucket, options).await
    }
    async fn list_each(
        this: &tenfour_client::native::Client,
        bucket: &str,
        options: &tenfour_client::native::ListOptions,
        take: &mut (dyn FnMut(Vec<tenfour_client::native::Entry>) + Send),
    ) -> Result<Option<String>, tenfour_client::native::Error> {
        tenfour_client::native::Client::list_each(this, bucket, options, take).await
    }
    async fn get_object(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        into: tenfour_client::native::Buffer,
        options: &tenfour_client::native::GetOptions,
    ) -> (
        Option<tenfour_client::native::Buffer>,
        Result<tenfour_client::native::Got, tenfour_client::native::Error>,
    ) {
        tenfour_client::native::Client::get_object(this, bucket, key, into, options).await
    }
    async fn head_object(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        options: &tenfour_client::native::GetOptions,
    ) -> Result<tenfour_client::native::Head, tenfour_client::native::Error> {
        tenfour_client::native::Client::head_object(this, bucket, key, options).await
    }
    async fn delete_object(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        precondition: &tenfour_client::native::Precondition,
    ) -> Result<(), tenfour_client::native::Error> {
        tenfour_client::native::Client::delete_object(this, bucket, key, precondition).await
    }
    async fn put_object(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        body: &tenfour_client::native::Frozen,
        options: &tenfour_client::native::PutOptions,
    ) -> Result<tenfour_client::native::Stored, tenfour_client::native::Error> {
        tenfour_client::native::Client::put_object(this, bucket, key, body, options).await
    }
    async fn disconnect(this: &tenfour_client::native::Client) {
        tenfour_client::native::Client::disconnect(this).await
    }
    fn lifelines(this: &tenfour_client::native::Client) -> Vec<std::os::fd::RawFd> {
        tenfour_client::native::Client::lifelines(this)
    }
    async fn create_upload(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        headers: &tenfour_client::native::Headers,
        checksum: Option<(tenfour_client::native::ChecksumKind, bool)>,
    ) -> Result<String, tenfour_client::native::Error> {
        tenfour_client::native::Client::create_upload(this, bucket, key, headers, checksum).await
    }
    async fn upload_part(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        upload: &str,
        number: u32,
        body: &tenfour_client::native::Frozen,
        options: &tenfour_client::native::PutOptions,
    ) -> Result<tenfour_client::native::Stored, tenfour_client::native::Error> {
        tenfour_client::native::Client::upload_part(this, bucket, key, upload, number, body, options).await
    }
    async fn complete_upload(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        upload: &str,
        parts: &[tenfour_client::native::NamedPart],
        options: &tenfour_client::native::CompleteOptions,
    ) -> Result<tenfour_client::native::Completed, tenfour_client::native::Error> {
        tenfour_client::native::Client::complete_upload(this, bucket, key, upload, parts, options).await
    }
    async fn abort_upload(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        upload: &str,
    ) -> Result<(), tenfour_client::native::Error> {
        tenfour_client::native::Client::abort_upload(this, bucket, key, upload).await
    }
    async fn put_version(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        body: &tenfour_client::native::Frozen,
        options: &tenfour_client::native::PutOptions,
    ) -> Result<(tenfour_client::native::Stored, Option<String>), tenfour_client::native::Error> {
        tenfour_client::native::Client::put_version(this, bucket, key, body, options).await
    }
    async fn complete_version(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        upload: &str,
        parts: &[tenfour_client::native::NamedPart],
        options: &tenfour_client::native::CompleteOptions,
    ) -> Result<(tenfour_client::native::Completed, Option<String>), tenfour_client::native::Error> {
        tenfour_client::native::Client::complete_version(this, bucket, key, upload, parts, options).await
    }
    async fn get_version(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        version: &str,
        into: tenfour_client::native::Buffer,
        options: &tenfour_client::native::GetOptions,
    ) -> (
        Option<tenfour_client::native::Buffer>,
        Result<tenfour_client::native::Got, tenfour_client::native::Error>,
    ) {
        tenfour_client::native::Client::get_version(this, bucket, key, version, into, options).await
    }
    async fn head_version(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        version: &str,
        options: &tenfour_client::native::GetOptions,
    ) -> Result<tenfour_client::native::Head, tenfour_client::native::Error> {
        tenfour_client::native::Client::head_version(this, bucket, key, version, options).await
    }
    async fn delete_version(
        this: &tenfour_client::native::Client,
        bucket: &str,
        key: &str,
        version: Option<&str>,
        precondition: &tenfour_client::native::Precondition,
    ) -> Result<tenfour_client::native::Deleted, tenfour_client::native::Error> {
        tenfour_client::native::Client::delete_version(this, bucket, key, version, precondition).await
    }
    async fn list_versions(
        this: &tenfour_client::native::Client,
        bucket: &str,
        options: &tenfour_client::native::ListOptions,
    ) -> Result<tenfour_client::native::ListedVersions, tenfour_client::native::Error> {
        tenfour_client::native::Client::list_versions(this, bucket, options).await
    }
    async fn connect(
        config: tenfour_client::native::ClientConfig,
    ) -> Result<tenfour_client::native::Client, tenfour_client::native::Error> {
        tenfour_client::native::Client::connect(config).await
    }
    async fn buffer(
        this: &tenfour_client::native::Client,
        bytes: usize,
    ) -> Result<tenfour_client::native::Buffer, tenfour_client::native::Error> {
        tenfour_client::native::Client::buffer(this, bytes).await
    }
    fn free_bytes(this: &tenfour_client::native::Client) -> usize {
        tenfour_client::native::Client::free_bytes(this)
    }
    async fn transport(
        this: &tenfour_client::native::Client,
    ) -> Result<String, tenfour_client::native::Error> {
        tenfour_client::native::Client::transport(this).await
    }
    fn traits()
    where
        tenfour_client::native::Client: Clone + Send + Sync,
    {
    }
}

mod client_token_token_connection {
    fn pair<'s>(this: &'s tenfour_client::token::TokenConnection<'_>) -> &'s tenfour_rdma::ForeignPair {
        tenfour_client::token::TokenConnection::pair(this)
    }
    fn token(
        this: &tenfour_client::token::TokenConnection<'_>,
        place: tenfour_rdma::RemoteAddress,
        bytes: u64,
    ) -> tenfour_types::rdma_token::RcToken {
        tenfour_client::token::TokenConnection::token(this, place, bytes)
    }
    async fn put_object(
        this: &tenfour_client::token::TokenConnection<'_>,
        bucket: &str,
        key: &str,
        body: &tenfour_client::native::Frozen,
        headers: &[(&str, &str)],
    ) -> Result<tenfour_client::token::TokenStored, tenfour_client::token::TokenCallError> {
        tenfour_client::token::TokenConnection::put_object(this, bucket, key, body, headers).await
    }
    async fn upload_part(
        this: &tenfour_client::token::TokenConnection<'_>,
        a1: (&str, &str),
        a2: (&str, u32),
        body: &tenfour_client::native::Frozen,
    ) -> Result<tenfour_client::token::TokenStored, tenfour_client::token::TokenCallError> {
        tenfour_client::token::TokenConnection::upload_part(this, a1, a2, body).await
    }
    async fn get_object(
        this: &tenfour_client::token::TokenConnection<'_>,
        bucket: &str,
        key: &str,
        into: tenfour_client::native::Buffer,
        range: Option<std::ops::Range<u64>>,
    ) -> Result<
        tenfour_client::token::TokenRead,
        (Option<tenfour_client::native::Buffer>, tenfour_client::token::TokenCallError),
    > {
        tenfour_client::token::TokenConnection::get_object(this, bucket, key, into, range).await
    }
    async fn disconnect(
        this: tenfour_client::token::TokenConnection<'_>,
    ) -> Result<(), tenfour_client::token::TokenCallError> {
        tenfour_client::token::TokenConnection::disconnect(this).await
    }
    fn traits()
    where
        tenfour_client::token::TokenConnection<'static>: Send + Sync,
    {
    }
}

mod client_token_token_client_config {
    fn all_fields(
        tenfour_client::token::TokenClientConfig {
            endpoint,
            access_key,
            secret_key,
            session_token,
            region,
            pool_bytes,
            address,
            tunables,
        }: tenfour_client::token::TokenClientConfig,
    ) {
        let _: String = endpoint;
        let _: String = access_key;
        let _: String = secret_key;
        let _: Option<String> = session_token;
        let _: String = region;
        let _: usize = pool_bytes;
        let _: Option<std::net::IpAddr> = address;
        let _: tenfour_rdma::Tunables = tunables;
    }
    fn new(endpoint: &str, access_key: &str, secret_key: &str) -> tenfour_client::token::TokenClientConfig {
        tenfour_client::token::TokenClientConfig::new(endpoint, access_key, secret_key)
    }
    fn traits()
    where
        tenfour_client::token::TokenClientConfig: Clone + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_token_token_call_error {
    fn all_variants(value: tenfour_client::token::TokenCallError) {
        match value {
            tenfour_client::token::TokenCallError::Open(f0) => {
                let _: tenfour_rdma::OpenError = f0;
            }
            tenfour_client::token::TokenCallError::Memory(f0) => {
                let _: tenfour_rdma::LeaseError = f0;
            }
            tenfour_client::token::TokenCallError::Device(f0) => {
                let _: tenfour_rdma::ForeignError = f0;
            }
            tenfour_client::token::TokenCallError::Http(f0) => {
                let _: tenfour_client::ClientError = f0;
            }
            tenfour_client::token::TokenCallError::Declined(f0) => {
                let _: String = f0;
            }
            tenfour_client::token::TokenCallError::Malformed(f0) => {
                let _: String = f0;
            }
            tenfour_client::token::TokenCallError::Transfer(f0) => {
                let _: tenfour_rdma::OperationError = f0;
            }
            tenfour_client::token::TokenCallError::Length { moved, wanted } => {
                let _: u64 = moved;
                let _: u64 = wanted;
            }
        }
    }
    fn is_retryable(this: &tenfour_client::token::TokenCallError) -> bool {
        tenfour_client::token::TokenCallError::is_retryable(this)
    }
    fn traits()
    where
        tenfour_client::token::TokenCallError: From<tenfour_client::ClientError>
            + From<tenfour_rdma::ForeignError>
            + From<tenfour_rdma::LeaseError>
            + From<tenfour_rdma::OpenError>
            + From<tenfour_rdma::OperationError>
            + From<tenfour_types::NameError>
            + From<tenfour_types::rdma_token::control::ControlError>
            + Send
            + Sync
            + std::error::Error
            + std::fmt::Debug
            + std::fmt::Display,
    {
    }
}

mod client_token_token_stored {
    fn all_fields(tenfour_client::token::TokenStored { etag, headers }: tenfour_client::token::TokenStored) {
        let _: String = etag;
        let _: http::HeaderMap = headers;
    }
    fn traits()
    where
        tenfour_client::token::TokenStored: Clone + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_token_token_read {
    fn all_fields(
        tenfour_client::token::TokenRead { buffer, bytes, headers }: tenfour_client::token::TokenRead,
    ) {
        let _: tenfour_client::native::Buffer = buffer;
        let _: usize = bytes;
        let _: http::HeaderMap = headers;
    }
    fn traits()
    where
        tenfour_client::token::TokenRead: Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_token_token_client {
    async fn put_agreed(
        this: &tenfour_client::token::TokenClient,
        a1: (&str, &str),
        part: Option<(&str, u32)>,
        body: &tenfour_client::native::Frozen,
    ) -> Result<tenfour_client::token::TokenStored, tenfour_client::token::TokenCallError> {
        tenfour_client::token::TokenClient::put_agreed(this, a1, part, body).await
    }
    async fn get_agreed(
        this: &tenfour_client::token::TokenClient,
        a1: (&str, &str),
        into: tenfour_client::native::Buffer,
        offset: u64,
    ) -> Result<
        tenfour_client::token::TokenRead,
        (Option<tenfour_client::native::Buffer>, tenfour_client::token::TokenCallError),
    > {
        tenfour_client::token::TokenClient::get_agreed(this, a1, into, offset).await
    }
    async fn connect<'s>(
        this: &'s tenfour_client::token::TokenClient,
    ) -> Result<tenfour_client::token::TokenConnection<'s>, tenfour_client::token::TokenCallError> {
        tenfour_client::token::TokenClient::connect(this).await
    }
    fn open(
        config: tenfour_client::token::TokenClientConfig,
    ) -> Result<tenfour_client::token::TokenClient, tenfour_client::token::TokenCallError> {
        tenfour_client::token::TokenClient::open(config)
    }
    async fn buffer(
        this: &tenfour_client::token::TokenClient,
        bytes: usize,
    ) -> Result<tenfour_client::native::Buffer, tenfour_client::token::TokenCallError> {
        tenfour_client::token::TokenClient::buffer(this, bytes).await
    }
    fn free_bytes(this: &tenfour_client::token::TokenClient) -> usize {
        tenfour_client::token::TokenClient::free_bytes(this)
    }
    fn traits()
    where
        tenfour_client::token::TokenClient: Send + Sync,
    {
    }
}

mod client_body {
    fn empty() -> tenfour_client::Body {
        tenfour_client::Body::empty()
    }
    fn file(path: &std::path::Path) -> std::io::Result<tenfour_client::Body> {
        tenfour_client::Body::file(path)
    }
    fn traits()
    where
        tenfour_client::Body: From<String> + From<bytes::Bytes> + From<tenfour_client::Pattern> + Send + Sync,
    {
    }
}

mod client_pattern {
    fn new(seed: u64, len: u64) -> tenfour_client::Pattern {
        tenfour_client::Pattern::new(seed, len)
    }
    fn len(this: &tenfour_client::Pattern) -> u64 {
        tenfour_client::Pattern::len(this)
    }
    fn is_empty(this: &tenfour_client::Pattern) -> bool {
        tenfour_client::Pattern::is_empty(this)
    }
    fn matches(this: &tenfour_client::Pattern, position: u64, data: &[u8]) -> bool {
        tenfour_client::Pattern::matches(this, position, data)
    }
    fn to_bytes(this: &tenfour_client::Pattern) -> bytes::Bytes {
        tenfour_client::Pattern::to_bytes(this)
    }
    fn copy_to(this: &tenfour_client::Pattern, into: &mut [u8]) {
        tenfour_client::Pattern::copy_to(this, into)
    }
    fn traits()
    where
        tenfour_client::Pattern: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_client_error {
    fn all_variants(value: tenfour_client::ClientError) {
        match value {
            tenfour_client::ClientError::Endpoint(f0) => {
                let _: String = f0;
            }
            tenfour_client::ClientError::Name(f0) => {
                let _: tenfour_types::NameError = f0;
            }
            tenfour_client::ClientError::Unreachable(f0) => {
                let _: String = f0;
            }
            tenfour_client::ClientError::Connection(f0) => {
                let _: String = f0;
            }
            tenfour_client::ClientError::TimedOut => {}
            tenfour_client::ClientError::Status { status, text } => {
                let _: http::StatusCode = status;
                let _: String = text;
            }
            tenfour_client::ClientError::Malformed(f0) => {
                let _: String = f0;
            }
            tenfour_client::ClientError::Content(f0) => {
                let _: String = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_client::ClientError: Clone
            + From<tenfour_types::NameError>
            + Send
            + Sync
            + std::error::Error
            + std::fmt::Debug
            + std::fmt::Display,
    {
    }
}

mod client_s3 {
    async fn create_upload(
        this: &tenfour_client::S3,
        key: &str,
    ) -> Result<String, tenfour_client::ClientError> {
        tenfour_client::S3::create_upload(this, key).await
    }
    async fn upload_part(
        this: &tenfour_client::S3,
        key: &str,
        upload: &str,
        number: u32,
        body: impl Into<tenfour_client::Body>,
    ) -> Result<String, tenfour_client::ClientError> {
        tenfour_client::S3::upload_part(this, key, upload, number, body).await
    }
    async fn complete_upload(
        this: &tenfour_client::S3,
        key: &str,
        upload: &str,
        etags: &[String],
    ) -> Result<(), tenfour_client::ClientError> {
        tenfour_client::S3::complete_upload(this, key, upload, etags).await
    }
    fn new(
        endpoint: &str,
        region: &str,
        bucket: &str,
        access_key: &str,
        secret_key: &str,
    ) -> Result<tenfour_client::S3, tenfour_client::ClientError> {
        tenfour_client::S3::new(endpoint, region, bucket, access_key, secret_key)
    }
    fn with_ca_bundle(
        endpoint: &str,
        region: &str,
        bucket: &str,
        access_key: &str,
        secret_key: &str,
        ca_bundle: Option<&std::path::Path>,
    ) -> Result<tenfour_client::S3, tenfour_client::ClientError> {
        tenfour_client::S3::with_ca_bundle(endpoint, region, bucket, access_key, secret_key, ca_bundle)
    }
    fn bucket<'s>(this: &'s tenfour_client::S3) -> &'s str {
        tenfour_client::S3::bucket(this)
    }
    async fn create_bucket(this: &tenfour_client::S3) -> Result<(), tenfour_client::ClientError> {
        tenfour_client::S3::create_bucket(this).await
    }
    async fn enable_versioning(this: &tenfour_client::S3) -> Result<(), tenfour_client::ClientError> {
        tenfour_client::S3::enable_versioning(this).await
    }
    async fn list_versions(
        this: &tenfour_client::S3,
        prefix: &str,
    ) -> Result<usize, tenfour_client::ClientError> {
        tenfour_client::S3::list_versions(this, prefix).await
    }
    async fn put(
        this: &tenfour_client::S3,
        key: &str,
        body: impl Into<tenfour_client::Body>,
    ) -> Result<String, tenfour_client::ClientError> {
        tenfour_client::S3::put(this, key, body).await
    }
    async fn get(
        this: &tenfour_client::S3,
        key: &str,
        range: Option<(u64, u64)>,
    ) -> Result<http::response::Response<hyper::body::Incoming>, tenfour_client::ClientError> {
        tenfour_client::S3::get(this, key, range).await
    }
    async fn ask(
        this: &tenfour_client::S3,
        method: &str,
        key: Option<&str>,
        query: &[(&str, &str)],
        headers: &[(&str, &str)],
        body: impl Into<tenfour_client::Body>,
    ) -> Result<tenfour_client::Answer, tenfour_client::ClientError> {
        tenfour_client::S3::ask(this, method, key, query, headers, body).await
    }
    async fn get_bytes(
        this: &tenfour_client::S3,
        key: &str,
        range: Option<(u64, u64)>,
    ) -> Result<bytes::Bytes, tenfour_client::ClientError> {
        tenfour_client::S3::get_bytes(this, key, range).await
    }
    async fn get_compare(
        this: &tenfour_client::S3,
        key: &str,
        expected: &tenfour_client::Pattern,
    ) -> Result<u64, tenfour_client::ClientError> {
        tenfour_client::S3::get_compare(this, key, expected).await
    }
    async fn delete(this: &tenfour_client::S3, key: &str) -> Result<(), tenfour_client::ClientError> {
        tenfour_client::S3::delete(this, key).await
    }
    async fn list(
        this: &tenfour_client::S3,
        prefix: &str,
        delimiter: Option<&str>,
        token: Option<&str>,
    ) -> Result<tenfour_client::Listing, tenfour_client::ClientError> {
        tenfour_client::S3::list(this, prefix, delimiter, token).await
    }
    fn traits()
    where
        tenfour_client::S3: Clone + Send + Sync,
    {
    }
}

mod client_answer {
    fn all_fields(tenfour_client::Answer { headers, body }: tenfour_client::Answer) {
        let _: http::HeaderMap = headers;
        let _: bytes::Bytes = body;
    }
    fn header<'s>(this: &'s tenfour_client::Answer, name: &str) -> Option<&'s str> {
        tenfour_client::Answer::header(this, name)
    }
    fn traits()
    where
        tenfour_client::Answer: Clone + Send + Sync + std::fmt::Debug,
    {
    }
}

mod client_listing {
    fn all_fields(tenfour_client::Listing { objects, prefixes, next }: tenfour_client::Listing) {
        let _: Vec<(String, u64)> = objects;
        let _: Vec<String> = prefixes;
        let _: Option<String> = next;
    }
    fn traits()
    where
        tenfour_client::Listing: Send + Sync,
    {
    }
}

mod client_next_frame_fn {
    async fn next_frame(
        body: &mut hyper::body::Incoming,
    ) -> Result<Option<hyper::body::Frame<bytes::Bytes>>, tenfour_client::ClientError> {
        tenfour_client::next_frame(body).await
    }
}

mod erasure_geometry_stripe_geometry {
    fn all_fields(
        tenfour_erasure::geometry::StripeGeometry{ data_bytes, shard_bytes, .. }: tenfour_erasure::geometry::StripeGeometry,
    ) {
        let _: usize = data_bytes;
        let _: usize = shard_bytes;
    }
    fn new(data_bytes: usize) -> Option<tenfour_erasure::geometry::StripeGeometry> {
        tenfour_erasure::geometry::StripeGeometry::new(data_bytes)
    }
    fn shard_data(this: &tenfour_erasure::geometry::StripeGeometry, shard: usize) -> std::ops::Range<usize> {
        tenfour_erasure::geometry::StripeGeometry::shard_data(this, shard)
    }
    fn touched<'s>(
        this: &'s tenfour_erasure::geometry::StripeGeometry,
        range: std::ops::Range<usize>,
    ) -> impl Iterator<Item = tenfour_erasure::geometry::ShardRange> {
        tenfour_erasure::geometry::StripeGeometry::touched(this, range)
    }
    fn traits()
    where
        tenfour_erasure::geometry::StripeGeometry:
            Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod erasure_geometry_shard_range {
    fn all_fields(
        tenfour_erasure::geometry::ShardRange { shard, within }: tenfour_erasure::geometry::ShardRange,
    ) {
        let _: usize = shard;
        let _: std::ops::Range<usize> = within;
    }
    fn traits()
    where
        tenfour_erasure::geometry::ShardRange: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod erasure_geometry_whole_blocks_fn {
    fn whole_blocks(range: std::ops::Range<usize>, shard_bytes: usize) -> std::ops::Range<usize> {
        tenfour_erasure::geometry::whole_blocks(range, shard_bytes)
    }
}

mod erasure_bad_block {
    fn all_fields(tenfour_erasure::BadBlock { block }: tenfour_erasure::BadBlock) {
        let _: usize = block;
    }
    fn traits()
    where
        tenfour_erasure::BadBlock: Clone
            + Copy
            + Eq
            + PartialEq
            + Send
            + Sync
            + std::error::Error
            + std::fmt::Debug
            + std::fmt::Display,
    {
    }
}

mod erasure_block_sums {
    fn new() -> tenfour_erasure::BlockSums {
        tenfour_erasure::BlockSums::new()
    }
    fn fits(payload_bytes: usize) -> bool {
        tenfour_erasure::BlockSums::fits(payload_bytes)
    }
    fn push(this: &mut tenfour_erasure::BlockSums, sum: u64) -> bool {
        tenfour_erasure::BlockSums::push(this, sum)
    }
    fn clear(this: &mut tenfour_erasure::BlockSums) {
        tenfour_erasure::BlockSums::clear(this)
    }
    fn traits()
    where
        tenfour_erasure::BlockSums:
            Clone + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug + std::ops::Deref,
    {
    }
}

mod erasure_too_many_blocks {
    fn all_fields(tenfour_erasure::TooManyBlocks { blocks }: tenfour_erasure::TooManyBlocks) {
        let _: usize = blocks;
    }
    fn traits()
    where
        tenfour_erasure::TooManyBlocks: Clone
            + Copy
            + Eq
            + PartialEq
            + Send
            + Sync
            + std::error::Error
            + std::fmt::Debug
            + std::fmt::Display,
    {
    }
}

mod erasure_block_sums_fn {
    fn block_sums(bytes: &[u8]) -> tenfour_erasure::BlockSums {
        tenfour_erasure::block_sums(bytes)
    }
}

mod erasure_crc64_fn {
    fn crc64(bytes: &[u8]) -> u64 {
        tenfour_erasure::crc64(bytes)
    }
}

mod erasure_crc64_combine_fn {
    fn crc64_combine(a: u64, b: u64, b_bytes: u64) -> u64 {
        tenfour_erasure::crc64_combine(a, b, b_bytes)
    }
}

mod erasure_crc64_of_blocks_fn {
    fn crc64_of_blocks(sums: &[u64], payload_bytes: usize) -> Option<u64> {
        tenfour_erasure::crc64_of_blocks(sums, payload_bytes)
    }
}

mod erasure_verify_blocks_fn {
    fn verify_blocks(
        bytes: &[u8],
        first_block: usize,
        sums: &[u64],
    ) -> Result<(), tenfour_erasure::BadBlock> {
        tenfour_erasure::verify_blocks(bytes, first_block, sums)
    }
}

mod erasure_codec {
    fn name<T: tenfour_erasure::Codec>(this: &T) -> &'static str {
        <T as tenfour_erasure::Codec>::name(this)
    }
    fn takes_whole_stripes<T: tenfour_erasure::Codec>(this: &T) -> bool {
        <T as tenfour_erasure::Codec>::takes_whole_stripes(this)
    }
    fn encode<T: tenfour_erasure::Codec>(
        this: &T,
        data: &[&[u8]; 10],
        parity: &mut [&mut [u8]; 4],
        sums: Option<&mut [tenfour_erasure::BlockSums; 14]>,
    ) -> Result<(), tenfour_erasure::CodecError> {
        <T as tenfour_erasure::Codec>::encode(this, data, parity, sums)
    }
    fn reconstruct<T: tenfour_erasure::Codec>(
        this: &T,
        present: &[Option<&[u8]>; 14],
        rebuild: &mut [(usize, &mut [u8])],
    ) -> Result<(), tenfour_erasure::CodecError> {
        <T as tenfour_erasure::Codec>::reconstruct(this, present, rebuild)
    }
    fn reconstruct_verified<T: tenfour_erasure::Codec>(
        this: &T,
        present: &[Option<tenfour_erasure::Source<'_>>; 14],
        rebuild: &mut [tenfour_erasure::Rebuilt<'_>],
    ) -> Result<(), tenfour_erasure::CodecError> {
        <T as tenfour_erasure::Codec>::reconstruct_verified(this, present, rebuild)
    }
    fn update<T: tenfour_erasure::Codec>(
        this: &T,
        index: usize,
        old: &[u8],
        new: &[u8],
        parity: &mut [&mut [u8]; 4],
    ) -> Result<(), tenfour_erasure::CodecError> {
        <T as tenfour_erasure::Codec>::update(this, index, old, new, parity)
    }
}

mod erasure_codec_error {
    fn all_variants(value: tenfour_erasure::CodecError) {
        match value {
            tenfour_erasure::CodecError::ShardBytes { shard_bytes } => {
                let _: usize = shard_bytes;
            }
            tenfour_erasure::CodecError::UnequalShards { index, expected_bytes, found_bytes } => {
                let _: usize = index;
                let _: usize = expected_bytes;
                let _: usize = found_bytes;
            }
            tenfour_erasure::CodecError::TooManyBlocks { shard_bytes } => {
                let _: usize = shard_bytes;
            }
            tenfour_erasure::CodecError::TooFewShards { present } => {
                let _: usize = present;
            }
            tenfour_erasure::CodecError::NoSuchShard { index } => {
                let _: usize = index;
            }
            tenfour_erasure::CodecError::NotMissing { index } => {
                let _: usize = index;
            }
            tenfour_erasure::CodecError::AskedTwice { index } => {
                let _: usize = index;
            }
            tenfour_erasure::CodecError::NotData { index } => {
                let _: usize = index;
            }
            tenfour_erasure::CodecError::BadShard { index, block } => {
                let _: usize = index;
                let _: usize = block;
            }
            tenfour_erasure::CodecError::Reference(f0) => {
                let _: &dyn std::error::Error = &f0;
            }
        }
    }
    fn is_retryable(this: &tenfour_erasure::CodecError) -> bool {
        tenfour_erasure::CodecError::is_retryable(this)
    }
    fn traits()
    where
        tenfour_erasure::CodecError:
            Clone + Copy + PartialEq + Send + Sync + std::error::Error + std::fmt::Debug + std::fmt::Display,
    {
    }
}

mod erasure_rebuilt {
    fn all_fields<'a>(tenfour_erasure::Rebuilt { index, bytes, sums }: tenfour_erasure::Rebuilt<'a>) {
        let _: usize = index;
        let _: &'a mut [u8] = bytes;
        let _: tenfour_erasure::BlockSums = sums;
    }
    fn traits()
    where
        tenfour_erasure::Rebuilt<'static>: Send + Sync + std::fmt::Debug,
    {
    }
}

mod erasure_source {
    fn all_fields<'a>(tenfour_erasure::Source { bytes, sums }: tenfour_erasure::Source<'a>) {
        let _: &'a [u8] = bytes;
        let _: &'a [u64] = sums;
    }
    fn traits()
    where
        tenfour_erasure::Source<'static>: Clone + Copy + Default + Send + Sync + std::fmt::Debug,
    {
    }
}

mod erasure_all_fn {
    fn all() -> Vec<std::sync::Arc<dyn tenfour_erasure::Codec>> {
        tenfour_erasure::all()
    }
}

mod erasure_best_fn {
    fn best() -> std::sync::Arc<dyn tenfour_erasure::Codec> {
        tenfour_erasure::best()
    }
}

mod erasure_by_name_fn {
    fn by_name(name: &str) -> Option<std::sync::Arc<dyn tenfour_erasure::Codec>> {
        tenfour_erasure::by_name(name)
    }
}

const _: [[u8; 10]; 4] = tenfour_erasure::PARITY_MATRIX;

mod erasure_md5 {
    fn new() -> tenfour_erasure::Md5 {
        tenfour_erasure::Md5::new()
    }
    fn update(this: &mut tenfour_erasure::Md5, bytes: &[u8]) {
        tenfour_erasure::Md5::update(this, bytes)
    }
    fn update_summed(this: &mut tenfour_erasure::Md5, bytes: &[u8], before: u64) -> u64 {
        tenfour_erasure::Md5::update_summed(this, bytes, before)
    }
    fn finish(this: tenfour_erasure::Md5) -> [u8; 16] {
        tenfour_erasure::Md5::finish(this)
    }
    fn traits()
    where
        tenfour_erasure::Md5: Clone + Default + Send + Sync + std::fmt::Debug,
    {
    }
}

mod erasure_md5_lanes {
    fn best() -> tenfour_erasure::Md5Lanes {
        tenfour_erasure::Md5Lanes::best()
    }
    fn all() -> Vec<tenfour_erasure::Md5Lanes> {
        tenfour_erasure::Md5Lanes::all()
    }
    fn name(this: &tenfour_erasure::Md5Lanes) -> &'static str {
        tenfour_erasure::Md5Lanes::name(this)
    }
    fn lanes(this: &tenfour_erasure::Md5Lanes) -> usize {
        tenfour_erasure::Md5Lanes::lanes(this)
    }
    fn update(this: &tenfour_erasure::Md5Lanes, streams: &mut [(&mut tenfour_erasure::Md5, &[u8])]) {
        tenfour_erasure::Md5Lanes::update(this, streams)
    }
    fn traits()
    where
        tenfour_erasure::Md5Lanes: Send + Sync + std::fmt::Debug,
    {
    }
}

mod erasure_plan {
    fn all_fields(tenfour_erasure::Plan { combine, rows, sources }: tenfour_erasure::Plan) {
        let _: [[u8; 4]; 4] = combine;
        let _: [[u8; 10]; 4] = rows;
        let _: [usize; 10] = sources;
    }
    fn new(present: [bool; 14], wanted: &[usize]) -> tenfour_erasure::Plan {
        tenfour_erasure::Plan::new(present, wanted)
    }
    fn traits()
    where
        tenfour_erasure::Plan: Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_measure_row {
    fn all_fields(
        tenfour_gpu::measure::Row{ op, shard_bytes, residency, callers, gb_per_s, of_copy_bandwidth }: tenfour_gpu::measure::Row,
    ) {
        let _: &'static str = op;
        let _: usize = shard_bytes;
        let _: &'static str = residency;
        let _: usize = callers;
        let _: f64 = gb_per_s;
        let _: Option<f64> = of_copy_bandwidth;
    }
    fn traits()
    where
        tenfour_gpu::measure::Row: Clone + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_cost {
    fn all_fields(
        tenfour_gpu::Cost { operation, shard_bytes, in_place, cpu, device, device_busy }: tenfour_gpu::Cost,
    ) {
        let _: tenfour_gpu::Operation = operation;
        let _: usize = shard_bytes;
        let _: bool = in_place;
        let _: std::time::Duration = cpu;
        let _: std::time::Duration = device;
        let _: std::time::Duration = device_busy;
    }
    fn traits()
    where
        tenfour_gpu::Cost: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_costs {
    fn all_fields(tenfour_gpu::Costs(f0): tenfour_gpu::Costs) {
        let _: Vec<tenfour_gpu::Cost> = f0;
    }
    fn encodes_from(this: &tenfour_gpu::Costs, in_place: bool, is_loaded: bool) -> Option<usize> {
        tenfour_gpu::Costs::encodes_from(this, in_place, is_loaded)
    }
    fn traits()
    where
        tenfour_gpu::Costs:
            Clone + Default + Eq + PartialEq + Send + Sync + std::fmt::Debug + std::fmt::Display,
    {
    }
}

mod gpu_operation {
    fn all_variants(value: tenfour_gpu::Operation) {
        match value {
            tenfour_gpu::Operation::Encode => {}
            tenfour_gpu::Operation::Rebuild => {}
        }
    }
    fn traits()
    where
        tenfour_gpu::Operation: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_when {
    fn all_variants(value: tenfour_gpu::When) {
        match value {
            tenfour_gpu::When::Measured => {}
            tenfour_gpu::When::Always => {}
        }
    }
    fn traits()
    where
        tenfour_gpu::When: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_device_error {
    fn all_variants(value: tenfour_gpu::DeviceError) {
        match value {
            tenfour_gpu::DeviceError::Driver { call, reason } => {
                let _: &'static str = call;
                let _: String = reason;
            }
            tenfour_gpu::DeviceError::Missing(f0) => {
                let _: String = f0;
            }
            tenfour_gpu::DeviceError::Hung(f0) => {
                let _: std::time::Duration = f0;
            }
            tenfour_gpu::DeviceError::Wrong { kernel, shard_bytes } => {
                let _: &'static str = kernel;
                let _: usize = shard_bytes;
            }
            tenfour_gpu::DeviceError::Memory { stripes, shard_bytes, bytes } => {
                let _: usize = stripes;
                let _: usize = shard_bytes;
                let _: usize = bytes;
            }
            tenfour_gpu::DeviceError::Thread(f0) => {
                let _: String = f0;
            }
        }
    }
    fn traits()
    where
        tenfour_gpu::DeviceError:
            Clone + Eq + PartialEq + Send + Sync + std::error::Error + std::fmt::Debug + std::fmt::Display,
    {
    }
}

mod gpu_cuda_devices {
    fn region(
        this: &tenfour_gpu::CudaDevices,
        memory: impl tenfour_client::native::CudaMemory,
    ) -> Result<tenfour_gpu::CudaRegion, tenfour_client::native::PointerError> {
        tenfour_gpu::CudaDevices::region(this, memory)
    }
    fn traits()
    where
        tenfour_gpu::CudaDevices: Default + Send + Sync,
    {
    }
}

use tenfour_gpu::CudaMemory as _;

mod gpu_cuda_region {
    fn bytes(this: &tenfour_gpu::CudaRegion) -> usize {
        tenfour_gpu::CudaRegion::bytes(this)
    }
    fn address(this: &tenfour_gpu::CudaRegion) -> u64 {
        tenfour_gpu::CudaRegion::address(this)
    }
    fn is_writable(this: &tenfour_gpu::CudaRegion) -> bool {
        tenfour_gpu::CudaRegion::is_writable(this)
    }
    fn read(
        this: &tenfour_gpu::CudaRegion,
        offset: usize,
        into: &mut [u8],
    ) -> Result<(), tenfour_client::native::PointerError> {
        tenfour_gpu::CudaRegion::read(this, offset, into)
    }
    fn write(
        this: &tenfour_gpu::CudaRegion,
        offset: usize,
        from: &[u8],
    ) -> Result<(), tenfour_client::native::PointerError> {
        tenfour_gpu::CudaRegion::write(this, offset, from)
    }
    fn share(this: &tenfour_gpu::CudaRegion) -> Result<tenfour_gpu::DmaBuf, tenfour_gpu::NotShared> {
        tenfour_gpu::CudaRegion::share(this)
    }
    fn order_writes(this: &tenfour_gpu::CudaRegion) -> Result<(), tenfour_gpu::DeviceError> {
        tenfour_gpu::CudaRegion::order_writes(this)
    }
    fn blake3(
        this: &tenfour_gpu::CudaRegion,
        range: std::ops::Range<usize>,
    ) -> Result<[u8; 32], tenfour_client::native::PointerError> {
        tenfour_gpu::CudaRegion::blake3(this, range)
    }
    fn traits()
    where
        tenfour_gpu::CudaRegion: Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_device_memory {
    fn address(this: &tenfour_gpu::DeviceMemory) -> u64 {
        tenfour_gpu::DeviceMemory::address(this)
    }
    fn bytes(this: &tenfour_gpu::DeviceMemory) -> usize {
        tenfour_gpu::DeviceMemory::bytes(this)
    }
    fn write(this: &mut tenfour_gpu::DeviceMemory, from: &[u8]) -> Result<(), tenfour_gpu::DeviceError> {
        tenfour_gpu::DeviceMemory::write(this, from)
    }
    fn read(this: &mut tenfour_gpu::DeviceMemory, bytes: usize) -> Result<Vec<u8>, tenfour_gpu::DeviceError> {
        tenfour_gpu::DeviceMemory::read(this, bytes)
    }
    fn encode(
        this: &mut tenfour_gpu::DeviceMemory,
        stripes: usize,
        shard_bytes: usize,
    ) -> Result<(), tenfour_gpu::DeviceError> {
        tenfour_gpu::DeviceMemory::encode(this, stripes, shard_bytes)
    }
    fn rebuild(
        this: &mut tenfour_gpu::DeviceMemory,
        stripes: usize,
        shard_bytes: usize,
        present: [bool; 14],
        wanted: &[usize],
    ) -> Result<bool, tenfour_gpu::DeviceError> {
        tenfour_gpu::DeviceMemory::rebuild(this, stripes, shard_bytes, present, wanted)
    }
    fn traits()
    where
        tenfour_gpu::DeviceMemory: Send + std::fmt::Debug,
    {
    }
}

mod gpu_dma_buf {
    fn all_fields(tenfour_gpu::DmaBuf { file, offset }: tenfour_gpu::DmaBuf) {
        let _: std::os::fd::OwnedFd = file;
        let _: u64 = offset;
    }
    fn traits()
    where
        tenfour_gpu::DmaBuf: Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_found_device {
    fn all_fields(
        tenfour_gpu::FoundDevice{ ordinal, name, compute_capability, memory_bytes }: tenfour_gpu::FoundDevice,
    ) {
        let _: i32 = ordinal;
        let _: String = name;
        let _: (i32, i32) = compute_capability;
        let _: usize = memory_bytes;
    }
    fn traits()
    where
        tenfour_gpu::FoundDevice: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_module {
    fn traits()
    where
        tenfour_gpu::Module: Send + Sync + std::fmt::Debug,
    {
    }
}

mod gpu_not_shared {
    fn traits()
    where
        tenfour_gpu::NotShared: Clone
            + Eq
            + From<tenfour_gpu::DeviceError>
            + PartialEq
            + Send
            + Sync
            + std::error::Error
            + std::fmt::Debug
            + std::fmt::Display,
    {
    }
}

use tenfour_gpu::PointerError as _;

mod gpu_gpu {
    fn look() -> Result<tenfour_gpu::Probe, tenfour_gpu::OpenError> {
        tenfour_gpu::Gpu::look()
    }
    fn open(
        cpu: std::sync::Arc<dyn tenfour_erasure::Codec>,
        when: tenfour_gpu::When,
        processors: usize,
    ) -> Result<tenfour_gpu::Gpu, tenfour_gpu::OpenError> {
        tenfour_gpu::Gpu::open(cpu, when, processors)
    }
    fn codec(this: &tenfour_gpu::Gpu) -> std::sync::Arc<dyn tenfour_erasure::Codec> {
        tenfour_gpu::Gpu::codec(this)
    }
    fn device_name<'s>(this: &'s tenfour_gpu::Gpu) -> &'s str {
        tenfour_gpu::Gpu::device_name(this)
    }
    fn lost(this: &tenfour_gpu::Gpu) -> Option<tenfour_gpu::DeviceError> {
        tenfour_gpu::Gpu::lost(this)
    }
    fn register(
        this: &tenfour_gpu::Gpu,
        owner: impl std::any::Any + Send + Sync,
        start: usize,
        bytes: usize,
    ) -> Result<(), tenfour_gpu::DeviceError> {
        tenfour_gpu::Gpu::register(this, owner, start, bytes)
    }
    fn is_of_use(this: &tenfour_gpu::Gpu) -> bool {
        tenfour_gpu::Gpu::is_of_use(this)
    }
    fn release(this: tenfour_gpu::Gpu) {
        tenfour_gpu::Gpu::release(this)
    }
    fn measure(this: &tenfour_gpu::Gpu) -> Result<tenfour_gpu::Costs, tenfour_gpu::DeviceError> {
        tenfour_gpu::Gpu::measure(this)
    }
    fn counted(this: &tenfour_gpu::Gpu) -> Vec<(&'static str, u64)> {
        tenfour_gpu::Gpu::counted(this)
    }
    fn device_memory(
        this: &tenfour_gpu::Gpu,
        bytes: usize,
    ) -> Result<tenfour_gpu::DeviceMemory, tenfour_gpu::DeviceError> {
        tenfour_gpu::Gpu::device_memory(this, bytes)
    }
    fn module<'s>(this: &'s tenfour_gpu::Gpu) -> &'s std::sync::Arc<tenfour_gpu::Module> {
        tenfour_gpu::Gpu::module(this)
    }
    fn bench(
        this: &tenfour_gpu::Gpu,
        shards: &[usize],
        duration: std::time::Duration,
    ) -> Result<Vec<tenfour_gpu::measure::Row>, tenfour_gpu::DeviceError> {
        tenfour_gpu::Gpu::bench(this, shards, duration)
    }
    fn traits()
    where
        tenfour_gpu::Gpu: Send + Sync + std::fmt::Debug + std::fmt::Display,
    {
    }
}

mod gpu_open_error {
    fn all_fields(tenfour_gpu::OpenError { reason, found }: tenfour_gpu::OpenError) {
        let _: String = reason;
        let _: tenfour_gpu::Probe = found;
    }
    fn traits()
    where
        tenfour_gpu::OpenError:
            Clone + Eq + PartialEq + Send + Sync + std::error::Error + std::fmt::Debug + std::fmt::Display,
    {
    }
}

const _: [&str; 2] = tenfour_gpu::LOOKED_FOR;

mod gpu_probe {
    fn all_fields(tenfour_gpu::Probe { driver, compiler, devices }: tenfour_gpu::Probe) {
        let _: Result<(i32, i32), String> = driver;
        let _: bool = compiler;
        let _: Vec<tenfour_gpu::FoundDevice> = devices;
    }
    fn traits()
    where
        tenfour_gpu::Probe: Clone + Eq + PartialEq + Send + Sync + std::fmt::Debug + std::fmt::Display,
    {
    }
}

mod gpu_probe_fn {
    fn probe() -> tenfour_gpu::Probe {
        tenfour_gpu::probe()
    }
}

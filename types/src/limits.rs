//! Limits that several source files share: sizes, counts, depths and timeouts.
//!
//! Every queue, buffer, retry and wait must have a limit. A limit that only one file uses is
//! defined at the top of that file instead of here.
//!
//! Numbers marked *stored* are part of the on-disk format. Changing one needs a new format version.

/// Number of data shards per stripe (*stored*).
pub const DATA_SHARDS: usize = 10;
/// Number of parity shards per stripe (*stored*).
pub const PARITY_SHARDS: usize = 4;
/// Total number of shards per stripe (*stored*).
pub const TOTAL_SHARDS: usize = DATA_SHARDS + PARITY_SHARDS;

/// Largest payload of one shard, bytes (*stored*).
pub const SHARD_BYTES_MAX: usize = 1 << 20;
/// Smallest payload of one shard, bytes (*stored*). This payload and the shard's header fill
/// exactly one disk block, so smaller shards would save no disk space. The minimum also keeps a
/// small object within one or two data shards, instead of spreading it over all ten.
pub const SHARD_BYTES_MIN: usize = 3904;
/// Shard payload lengths are a multiple of this many bytes (*stored*), the size of a cache line and
/// of an AVX-512 vector.
pub const SHARD_ALIGN_BYTES: usize = 64;
/// Largest number of object bytes in one stripe.
pub const STRIPE_DATA_BYTES_MAX: usize = DATA_SHARDS * SHARD_BYTES_MAX;
/// Number of payload bytes that one CRC covers (*stored*). A shard's last CRC block may be shorter.
pub const CRC_BLOCK_BYTES: usize = 16 << 10;
/// Maximum number of CRC blocks per shard.
pub const CRC_BLOCKS_MAX: usize = SHARD_BYTES_MAX / CRC_BLOCK_BYTES;
/// Length of the digest (truncated BLAKE3) of a shard, a manifest or a message, bytes (*stored*).
pub const DIGEST_BYTES: usize = 16;

/// Alignment of the start and end of a shard on disk, bytes (*stored*). Satisfies `O_DIRECT` on
/// every device.
pub const RECORD_ALIGN_BYTES: usize = 4096;

/// Longest object key, bytes of UTF-8 (the S3 limit).
pub const KEY_BYTES_MAX: usize = 1024;
/// Longest bucket name, bytes (the S3 limit).
pub const BUCKET_NAME_BYTES_MAX: usize = 63;
/// Maximum combined size of an object's user metadata and standard headers, bytes (S3: 2 KiB of
/// user metadata, 8 KiB of headers).
pub const HEADERS_BYTES_MAX: usize = 8 << 10;
/// Largest object of a single PUT and largest part of a multipart upload, bytes (the S3 limit).
pub const PUT_BYTES_MAX: u64 = 5 << 30;
/// Largest object, bytes.
pub const OBJECT_BYTES_MAX: u64 = 50 << 40;
/// Maximum number of parts in a multipart upload (the S3 limit).
pub const PARTS_MAX: u32 = 10_000;
/// Minimum size of every part of a multipart upload except the last, bytes (the S3 limit).
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// Maximum number of keys per LIST page or multi-delete (the S3 limit).
pub const LIST_KEYS_MAX: usize = 1000;
/// Longest access key id, bytes. The limit comes from the login message of the native RDMA
/// protocol.
pub const ACCESS_KEY_BYTES_MAX: usize = 128;
/// Maximum buckets per user. From feature level 4 on, a bucket quota replaces this limit.
pub const BUCKETS_PER_USER_MAX: usize = 1000;
/// Maximum size of the encoded configuration (all bucket and user definitions), bytes. Applies only
/// below feature level 4, where the whole configuration is sent in one message.
pub const CONFIG_BYTES_MAX: usize = 3 << 20;

// Metadata replicas enforce the next six limits when they apply a Raft command. All replicas must
// agree on the outcome, so changing one of these limits needs a new feature level.
/// Maximum total number of buckets, bucket settings, access keys and IAM documents in a cluster.
pub const CONFIG_ENTRIES_MAX: u64 = 1_000_000;
/// Number of recent configuration versions whose changes the metadata service keeps. A process
/// whose cache is further behind must reload the whole configuration.
pub const CONFIG_LOG_VERSIONS: u64 = 16_384;
/// Maximum combined size in bytes of one bucket's lifecycle, notification, replication, CORS and
/// tag settings. The limit ensures that each settings document fits into one Raft entry.
pub const BUCKET_SETTINGS_BYTES_MAX: usize = 1000 << 10;
/// Bytes of settings per bucket that do not count against [`OWNER_SETTINGS_BYTES_MAX`].
pub const BUCKET_SETTINGS_EXEMPT_BYTES: usize = 16 << 10;
/// Maximum total size of one owner's bucket settings, bytes, not counting the first
/// [`BUCKET_SETTINGS_EXEMPT_BYTES`] of each bucket.
pub const OWNER_SETTINGS_BYTES_MAX: u64 = 32 << 20;
/// Like [`OWNER_SETTINGS_BYTES_MAX`], but for the root user, which owns the buckets of all IAM
/// users and roles.
pub const ROOT_SETTINGS_BYTES_MAX: u64 = 256 << 20;

/// Largest Raft entry, bytes.
pub const RAFT_ENTRY_BYTES_MAX: usize = 1 << 20;
/// Largest value in the sled database, bytes. sled stores a value in a separate file if the value
/// exceeds a quarter of sled's segment size. sled never syncs those files, so a crash could lose
/// such a value.
pub const SLED_VALUE_BYTES_MAX: usize = 16 << 10;
/// Number of key slots (*stored*). Object keys hash to slots, and each slot is assigned to a
/// metadata group.
pub const KEY_SLOTS: u16 = 1024;
/// Largest message of the metadata service, bytes. The limit does not apply to storage node
/// messages, which are RDMA SENDs of at most 16 KiB.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Largest response of metadata group 0, which holds the cluster state, bytes. The limit is high
/// because the cluster map and the status report grow with the cluster. It applies only to clients
/// that support [`LARGE_RESPONSES_LEVEL`](crate::level::LARGE_RESPONSES_LEVEL).
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Default number of staging slots that a node grants to each peer, if it has enough memory. A
/// staging slot is a buffer that receives one shard.
pub const STAGING_SLOTS_PER_PEER: u16 = 16;

/// A peer can borrow staging slots until it has this many. Writes to them must fit into a
/// connection's send queue, beside other requests.
pub const STAGING_SLOTS_MAX: usize = 64;

/// Time without a heartbeat after which a node is marked suspect, milliseconds.
pub const NODE_SUSPECT_AFTER_MS: u64 = 1500;
/// Time without a heartbeat after which a node is marked down, milliseconds.
pub const NODE_DOWN_AFTER_MS: u64 = 3000;
/// Time without a heartbeat after which a node is marked out and its shards are rebuilt elsewhere,
/// milliseconds.
pub const NODE_OUT_AFTER_MS: u64 = 600_000;
/// Time without contact after which the metadata service revokes a gateway's session lease,
/// milliseconds. Until then, garbage collection keeps any deleted data that the gateway might still
/// be reading.
pub const GATEWAY_OUT_AFTER_MS: u64 = 86_400_000;
/// Interval between a node's heartbeats, milliseconds.
pub const NODE_HEARTBEAT_MS: u64 = 500;
/// Size of the padding of a link probe, bytes. It exceeds a jumbo frame, so that a probe fails on a
/// path that drops large packets.
pub const PROBE_PADDING_BYTES: usize = 9_500;

/*
 * libtenfour: an S3 client that transfers objects over RDMA directly to and from your memory, and falls back to HTTP.
 *
 *     tenfour_client_options options = {.struct_size = sizeof options};
 *     options.endpoints = (const char *const[]){"tcp:127.0.0.1:9100", NULL};
 *     options.http = "http://127.0.0.1:9000";
 *     tenfour_client *client;
 *     tenfour_error *error = tenfour_client_new(&options, &client);
 *     if (!error) error = tenfour_put_object(client, "photos", "hello", "hello", 5, NULL, NULL, NULL);
 *     if (error) fprintf(stderr, "%s\n", error->text);
 *     tenfour_error_free(error);
 *
 * Conventions:
 *
 * - Functions return NULL on success. Otherwise they return an error, which the caller must free, and leave their output parameters unchanged.
 * - A call completes only when its memory is no longer accessed, even if it fails or is cancelled. With an RDMA device, the gateway accesses that
 *   memory directly. Do not modify it during the call, or the transfer fails with TENFOUR_CORRUPT.
 * - Strings are NUL-terminated UTF-8. String arguments are copied.
 * - Results are read-only. Free each with its `tenfour_…_free` function, which also accepts NULL.
 * - Set the `struct_size` of an options structure to its size. In every other field, zero selects the default. A NULL pointer to options selects all
 *   defaults.
 * - A client is thread-safe. All threads share its connection.
 * - After a fork, the child must create its own client: calls on the inherited one fail. Free the inherited client in the child, too. While the child
 *   holds the connection open, the gateway cannot detect that the parent has died.
 */
#ifndef TENFOUR_H
#define TENFOUR_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#if defined(__GNUC__)
#define TENFOUR_RESULT __attribute__((warn_unused_result))
#else
#define TENFOUR_RESULT
#endif

/* ---- Errors ---- */

typedef enum tenfour_kind {
    TENFOUR_INVALID_ARGUMENT = 1,    /* an invalid argument, such as a NULL pointer or an impossible length */
    TENFOUR_INVALID_REQUEST = 2,     /* the gateway rejected the request, for example a range outside the object */
    TENFOUR_BUFFER_TOO_SMALL = 3,    /* the buffer must have at least `needed` bytes */
    TENFOUR_NOT_FOUND = 4,           /* no such bucket, object, version or upload */
    TENFOUR_ACCESS_DENIED = 5,       /* permission was denied, or the credentials are invalid */
    TENFOUR_PRECONDITION_FAILED = 6, /* `if_match` or `only_if_absent` was not satisfied, or a handle is stale */
    TENFOUR_NOT_MODIFIED = 7,        /* the object's ETag equals `if_none_match` */
    TENFOUR_UNREACHABLE = 8,         /* no gateway is reachable, or the connection failed before the call had any effect */
    TENFOUR_BUSY = 9,                /* the gateway is overloaded, or the client's buffer pool is exhausted */
    TENFOUR_OUTCOME_UNKNOWN = 10,    /* the connection failed: the change was applied either completely or not at all */
    TENFOUR_CORRUPT = 11,            /* data was corrupted in transit */
    TENFOUR_PROTOCOL = 12,           /* the peer violated the protocol, or is not a gateway that knows this user */
    TENFOUR_CANCELLED = 13,          /* the call was cancelled with `tenfour_call_cancel`, or its client was freed */
    TENFOUR_SERVER = 14,             /* the gateway had an internal error, or the cluster is full */
    TENFOUR_BUG = 15,                /* an internal error in this library */
    TENFOUR_INVALID_WRITE_OFFSET = 16 /* the offset of an append is not the object's size */
} tenfour_kind;

typedef struct tenfour_error {
    int kind;             /* a tenfour_kind; later releases may add values */
    bool is_retryable;    /* the same call may succeed later; the client has already used up its own retries */
    bool outcome_unknown; /* the change may have been applied: read the object to check, or repeat the call */
    uint64_t needed;      /* for TENFOUR_BUFFER_TOO_SMALL: the required buffer size in bytes */
    const char *text;     /* a human-readable message */
    const char *code;     /* the S3 error code, such as "NoSuchKey"; NULL if there is none */
} tenfour_error;

void tenfour_error_free(tenfour_error *error);

/* ---- Synchronous and asynchronous calls ----
 *
 * The last argument of a function, `call`, selects how it runs:
 *
 *     NULL                              blocks
 *     tenfour_call_new(NULL, NULL)      blocks, and another thread can cancel it
 *     tenfour_call_new(done, context)   returns immediately; `done` is called on completion
 *     tenfour_call_queued(queue, ctx)   returns immediately; `tenfour_queue_next` reports the completion
 *
 * The data buffers and output parameters of an asynchronous call must stay valid until it completes. If the function itself returns an error, the
 * call was not started, and no completion is reported.
 */

typedef struct tenfour_call tenfour_call;
typedef struct tenfour_queue tenfour_queue;

/* A completion callback. `error` is NULL on success; otherwise the callback must free it. Runs on one of the client's threads, and may block and make
 * further calls. */
typedef void (*tenfour_done)(void *context, tenfour_error *error);

tenfour_call *tenfour_call_new(tenfour_done done, void *context);
tenfour_call *tenfour_call_queued(tenfour_queue *queue, void *context);
/* Cancels all current and future calls that use `call`; they fail with TENFOUR_CANCELLED. Each still completes only when its memory is no longer
 * accessed. If the gateway takes more than 5 seconds to stop, the client closes the connection, which affects its other calls too. */
void tenfour_call_cancel(tenfour_call *call);
/* Does not cancel calls in progress. */
void tenfour_call_free(tenfour_call *call);

tenfour_queue *tenfour_queue_new(void);
/* Waits for a call to complete, and stores its context and its error. Returns false after `timeout_ms`; a negative timeout waits indefinitely. */
bool tenfour_queue_next(tenfour_queue *queue, int64_t timeout_ms, void **context, tenfour_error **error);
void tenfour_queue_free(tenfour_queue *queue);

/* ---- Clients ---- */

typedef struct tenfour_client tenfour_client;

typedef struct tenfour_client_options {
    size_t struct_size;            /* sizeof(tenfour_client_options) */
    const char *const *endpoints;  /* NULL-terminated list of gateways, tried in order: "verbs:10.0.0.4:9100", "shm:/run/tenfour/…", "tcp:…" */
    const char *http;              /* fallback if no endpoint connects within a second, such as "http://10.0.0.4:9000"; default: none */
    const char *access_key;        /* default: AWS_ACCESS_KEY_ID */
    const char *secret_key;        /* default: AWS_SECRET_ACCESS_KEY */
    const char *session_token;     /* for temporary credentials; default: AWS_SESSION_TOKEN, if the access key is from the environment too */
    const char *region;            /* default: AWS_REGION, AWS_DEFAULT_REGION, or us-east-1 */
    size_t pool_bytes;             /* size of the client's buffer pool; default: 64 MiB */
    uint32_t connect_timeout_ms;   /* for each endpoint; default: 10 s */
    uint32_t answer_timeout_ms;    /* response timeout, extended by one second per 256 KiB transferred; default: 120 s */
    uint32_t patience_ms;          /* retry timeout: how long to keep retrying, for example while a gateway restarts; default: 60 s */
    uint32_t attempts;             /* attempt limit; retries within the retry timeout do not count. 1 disables retries; default: 5 */
    bool overwrite;                /* retry unconditional writes and deletes whose outcome is unknown; safe if no other client writes the keys */
    const char *wire_encryption;   /* "always" (excludes `http`), "never", or the default "auto": over tcp between hosts, or if the gateway requires it */
    const uint8_t *customer_key;   /* 32-byte SSE-C key for all objects, which the cluster does not store; implies "always". Default: none */
} tenfour_client_options;

TENFOUR_RESULT tenfour_error *tenfour_client_new(const tenfour_client_options *options, tenfour_client **client);
/* Cancels the calls in progress, waits for them, and closes the connection. From a completion callback, it waits for all calls but the callback's own. */
void tenfour_client_free(tenfour_client *client);
/* Stores the name of the current transport, a static string: "verbs", "shm", "tcp" or "http". */
TENFOUR_RESULT tenfour_error *tenfour_client_transport(tenfour_client *client, const char **name, tenfour_call *call);
/* Returns the library's version, such as "0.5.0", as a static string. */
const char *tenfour_version(void);

/* ---- Reusable buffers ----
 *
 * Calls accept any memory, but an RDMA device must register it first, which takes about as long as copying it. A tenfour_buffer is registered on first
 * use and stays registered, so later calls on any part of it are faster. Other transports gain nothing. Freeing a buffer waits for the calls that use
 * it, and deregisters it. If it wraps your own memory, free the buffer before the memory.
 */

typedef struct tenfour_buffer tenfour_buffer;

/* Allocates zeroed, page-aligned memory, which the buffer owns. */
TENFOUR_RESULT tenfour_error *tenfour_buffer_new(tenfour_client *client, size_t size, tenfour_buffer **buffer);
/* Wraps memory that the caller owns. */
TENFOUR_RESULT tenfour_error *tenfour_buffer_of(tenfour_client *client, void *data, size_t size, tenfour_buffer **buffer);
/* Wraps all or part of an allocation of cudaMalloc; any other address fails with TENFOUR_INVALID_ARGUMENT. GPU memory must be wrapped before it is
 * passed to a call. Calls do not synchronize with CUDA streams, so finish your own work on the memory first (cudaStreamSynchronize). */
TENFOUR_RESULT tenfour_error *tenfour_buffer_of_device(tenfour_client *client, void *device, size_t size, tenfour_buffer **buffer);
void *tenfour_buffer_data(const tenfour_buffer *buffer);
size_t tenfour_buffer_size(const tenfour_buffer *buffer);
void tenfour_buffer_free(tenfour_buffer *buffer);

/* ---- Objects ---- */

typedef struct tenfour_header {
    const char *name; /* lowercase: "content-type", "x-amz-meta-…", or another header that S3 stores with an object */
    const char *value;
} tenfour_header;

/* An object's metadata, and the range that was read. */
typedef struct tenfour_object {
    uint64_t size;                 /* size of the whole object */
    uint64_t start;                /* offset of the first byte read */
    uint64_t count;                /* number of bytes read */
    int64_t modified_ms;           /* modification time in Unix milliseconds; 0 after a PUT */
    const char *etag;              /* without quotes */
    const char *version_id;        /* NULL if the bucket is not versioned */
    const char *transport;         /* the transport that the call used */
    const tenfour_header *headers; /* stored headers; NULL if there are none, and after a PUT */
    size_t headers_count;
} tenfour_object;

void tenfour_object_free(tenfour_object *object);

typedef struct tenfour_put_options {
    size_t struct_size;            /* sizeof(tenfour_put_options) */
    const tenfour_header *headers; /* headers to store with the object */
    size_t headers_count;
    const char *if_match;          /* store only if the existing object has this ETag; "*" matches any object */
    bool only_if_absent;           /* store only if the key does not exist */
} tenfour_put_options;

typedef struct tenfour_get_options {
    size_t struct_size;        /* sizeof(tenfour_get_options) */
    uint64_t start;            /* offset of the first byte */
    uint64_t length;           /* maximum number of bytes; 0 reads to the end */
    uint64_t last;             /* read the last `last` bytes; excludes `start` and `length` */
    const char *if_match;      /* fail with TENFOUR_PRECONDITION_FAILED unless the object has this ETag */
    const char *if_none_match; /* fail with TENFOUR_NOT_MODIFIED if the object has this ETag */
    const char *version_id;    /* default: the current version */
} tenfour_get_options;

typedef struct tenfour_delete_options {
    size_t struct_size;     /* sizeof(tenfour_delete_options) */
    const char *if_match;   /* delete only if the object has this ETag; "*" matches any object */
    const char *version_id; /* permanently delete this version */
} tenfour_delete_options;

/* The output parameter `object` receives the object's metadata, and may be NULL. */

/* Stores an object of up to 5 GiB; use a multipart upload for larger ones. On success, the object is durable and visible. */
TENFOUR_RESULT tenfour_error *tenfour_put_object(tenfour_client *client, const char *bucket, const char *key, const void *data, size_t size,
                                                 const tenfour_put_options *options, tenfour_object **object, tenfour_call *call);
/* Reads an object, or a range of it, into the start of `data`. `(*object)->count` is the number of bytes read. After an error, the contents of `data`
 * are unspecified. */
TENFOUR_RESULT tenfour_error *tenfour_get_object(tenfour_client *client, const char *bucket, const char *key, void *data, size_t size,
                                                 const tenfour_get_options *options, tenfour_object **object, tenfour_call *call);
TENFOUR_RESULT tenfour_error *tenfour_head_object(tenfour_client *client, const char *bucket, const char *key, const tenfour_get_options *options,
                                                  tenfour_object **object, tenfour_call *call);
/* Deleting a missing object succeeds, unless `if_match` is set. */
TENFOUR_RESULT tenfour_error *tenfour_delete_object(tenfour_client *client, const char *bucket, const char *key,
                                                    const tenfour_delete_options *options, tenfour_call *call);

/* ---- Batches ----
 *
 * A batch reads or stores many objects of one bucket, at a fraction of the cost of single calls. It is neither a snapshot nor a transaction: each item
 * is authorized, committed and retried separately. A call that returns NULL has a result for each item, so check each result's `error`. Batches need
 * host memory.
 */

#define TENFOUR_BATCH_ITEMS_MAX 1024

typedef struct tenfour_handle tenfour_handle;

typedef struct tenfour_get_item {
    const char *key;
    uint64_t start, length, last; /* a range, as in tenfour_get_options; all 0: the whole object */
} tenfour_get_item;

typedef struct tenfour_put_item {
    const char *key;
    const void *data;
    size_t size;
    const tenfour_put_options *options; /* may be NULL */
} tenfour_put_item;

typedef struct tenfour_result {
    const tenfour_error *error;   /* NULL if the item succeeded */
    const tenfour_object *object; /* NULL if it failed; without a `version_id` after tenfour_put_many */
    size_t offset;                /* after tenfour_get_many: the position of the item's `object->count` bytes in `data` */
    tenfour_handle *handle;       /* after tenfour_open_many and tenfour_open_prefix, unless the item failed; you must free it */
} tenfour_result;

typedef struct tenfour_batch {
    const tenfour_result *const *results; /* in the order of the items: batch->results[0]->error */
    size_t count;
} tenfour_batch;

/* Frees the results with their errors and objects, but not their handles. */
void tenfour_batch_free(tenfour_batch *batch);

/* Reads the items into `data`, packed without padding. An item that does not fit fails with TENFOUR_BUFFER_TOO_SMALL, and its `needed` is the total
 * size of all such items. */
TENFOUR_RESULT tenfour_error *tenfour_get_many(tenfour_client *client, const char *bucket, const tenfour_get_item *items, size_t count, void *data,
                                               size_t size, tenfour_batch **batch, tenfour_call *call);
/* Stores the items concurrently. If the call is cancelled, any of them may have been stored. */
TENFOUR_RESULT tenfour_error *tenfour_put_many(tenfour_client *client, const char *bucket, const tenfour_put_item *items, size_t count,
                                               tenfour_batch **batch, tenfour_call *call);

/* ---- Open objects ----
 *
 * A handle names one version of an object, as a file descriptor names a file. Reads through it need no metadata lookup, and return that version even
 * after an overwrite. If the version is no longer available, they fail with TENFOUR_PRECONDITION_FAILED and the code "StaleHandle". Any number of
 * threads may use a handle. After its client is freed, calls on it fail with TENFOUR_CANCELLED.
 */

typedef struct tenfour_open_options {
    size_t struct_size;     /* sizeof(tenfour_open_options) */
    const char *version_id; /* only for tenfour_open; NULL: the current version */
    bool one_sided;         /* have the gateway load the object, if it can, so that reads over shm and verbs bypass its CPU */
} tenfour_open_options;

/* A read-only range of an object. */
typedef struct tenfour_view {
    const void *data; /* NULL if `size` is 0 */
    size_t size;
} tenfour_view;

TENFOUR_RESULT tenfour_error *tenfour_open(tenfour_client *client, const char *bucket, const char *key, const tenfour_open_options *options,
                                           tenfour_handle **handle, tenfour_call *call);
/* Opens any number of objects, in batches, with a result for each key. */
TENFOUR_RESULT tenfour_error *tenfour_open_many(tenfour_client *client, const char *bucket, const char *const *keys, size_t count,
                                                const tenfour_open_options *options, tenfour_batch **batch, tenfour_call *call);
/* Opens all objects whose keys start with `prefix`, in key order, or fails as a whole. */
TENFOUR_RESULT tenfour_error *tenfour_open_prefix(tenfour_client *client, const char *bucket, const char *prefix, const tenfour_open_options *options,
                                                  tenfour_batch **batch, tenfour_call *call);
/* Like pread: `*count` is less than `size` only at the end of the object. `count` may be NULL. */
TENFOUR_RESULT tenfour_error *tenfour_handle_read(tenfour_handle *handle, uint64_t offset, void *data, size_t size, size_t *count, tenfour_call *call);
/* Returns up to `size` bytes: without a copy if the mode is "mapped". The view stays valid until it is freed, even after the handle and client are. */
TENFOUR_RESULT tenfour_error *tenfour_handle_view(tenfour_handle *handle, uint64_t offset, size_t size, tenfour_view **view, tenfour_call *call);
void tenfour_view_free(tenfour_view *view);
/* Loads the object for one-sided reads, or fails with the code "OneSidedUnavailable" and the reason. Reads then still work, by requests. */
TENFOUR_RESULT tenfour_error *tenfour_handle_load(tenfour_handle *handle, tenfour_call *call);
/* Returns the current read mode, a static string: "mapped", "rdma-read", "request", "unpinned" (conditional GETs) or "closed". */
const char *tenfour_handle_mode(const tenfour_handle *handle);
/* Returns the key, which is valid until the handle is freed and may contain NUL bytes. `length` may be NULL. */
const char *tenfour_handle_key(const tenfour_handle *handle, size_t *length);
/* The opened version's metadata, with an empty `transport`. Free it with tenfour_object_free. */
tenfour_object *tenfour_handle_object(const tenfour_handle *handle);
/* Waits until the gateway has released the version. Later reads fail with the code "NoSuchHandle". The handle must still be freed. */
TENFOUR_RESULT tenfour_error *tenfour_handle_close(tenfour_handle *handle, tenfour_call *call);
/* Closes the handle in the background, if it is still open, once its running calls have ended. */
void tenfour_handle_free(tenfour_handle *handle);

/* ---- Appends ----
 *
 * An append names its offset, which must equal the object's size: of two writers at one offset, one fails with TENFOUR_INVALID_WRITE_OFFSET. Offset 0
 * creates a missing object. Retries never duplicate data. These calls need host memory, and a bucket without versioning.
 */

/* Appends up to 5 GiB. On success, the data is durable and visible, and `(*object)->size` is the next offset. Headers describe a new object, and an
 * existing one rejects those that differ from its own. Pass SSE-KMS and SSE-C headers with every append. `object` may be NULL. */
TENFOUR_RESULT tenfour_error *tenfour_append_object(tenfour_client *client, const char *bucket, const char *key, uint64_t offset, const void *data,
                                                    size_t size, const tenfour_put_options *options, tenfour_object **object, tenfour_call *call);
/* Reads up to `size` bytes from `offset` on, waiting for there to be any. `*count` is 0 only after `timeout_ms`; a negative timeout waits indefinitely.
 * The data may end within a record. At offset 0, this also waits for a missing object. If the object is shorter than `offset`, it fails with the code
 * "InvalidRange". */
TENFOUR_RESULT tenfour_error *tenfour_read_beyond(tenfour_client *client, const char *bucket, const char *key, uint64_t offset, void *data, size_t size,
                                                  int64_t timeout_ms, size_t *count, tenfour_call *call);

/* A thread-safe stream of appends, which combines queued records into one request. A record is stored completely or not at all, and only if all earlier
 * records are. Once a request has failed for good, the queue is discarded, and calls return that error. */
typedef struct tenfour_appender tenfour_appender;

typedef struct tenfour_appender_options {
    size_t struct_size;            /* sizeof(tenfour_appender_options) */
    const tenfour_header *headers; /* as for tenfour_append_object */
    size_t headers_count;
    bool has_offset;               /* use `offset` even if it is 0 */
    uint64_t offset;               /* offset of the first record; default: the object's size, or 0 if it is missing */
    size_t queue_bytes;            /* up to 1 GiB; a larger record is accepted once the queue is empty. Default: 4 MiB */
} tenfour_appender_options;

/* Changes nothing: the first record creates a missing object. */
TENFOUR_RESULT tenfour_error *tenfour_appender_new(tenfour_client *client, const char *bucket, const char *key, const tenfour_appender_options *options,
                                                   tenfour_appender **appender, tenfour_call *call);
/* Copies a record into the queue, and stores the offset of its end; `end_offset` may be NULL. Waits only while the queue is full. A failed call queues
 * nothing. Concurrent calls, including asynchronous ones, queue their records in any order. */
TENFOUR_RESULT tenfour_error *tenfour_appender_append(tenfour_appender *appender, const void *data, size_t size, uint64_t *end_offset, tenfour_call *call);
/* Returns the offset at which the next record will start. */
uint64_t tenfour_appender_end_offset(const tenfour_appender *appender);
/* Returns the offset up to which all records are durable and visible. */
uint64_t tenfour_appender_durable_offset(const tenfour_appender *appender);
/* Waits until the records up to `offset` are durable. Cancelling the wait does not withdraw them. */
TENFOUR_RESULT tenfour_error *tenfour_appender_wait_durable(tenfour_appender *appender, uint64_t offset, tenfour_call *call);
/* Waits until all records queued so far are durable. */
TENFOUR_RESULT tenfour_error *tenfour_appender_flush(tenfour_appender *appender, tenfour_call *call);
/* Flushes, and rejects further records. The appender must still be freed. */
TENFOUR_RESULT tenfour_error *tenfour_appender_close(tenfour_appender *appender, tenfour_call *call);
/* Does not wait. Queued records are still sent until the client is freed, but nothing reports the result: close the appender first. */
void tenfour_appender_free(tenfour_appender *appender);

/* ---- Multipart uploads ----
 *
 * Parts are numbered from 1 to 10,000, and may be uploaded concurrently and in any order. Every part but the last must have 5 MiB to 5 GiB. Parts use
 * storage until the upload is completed or aborted.
 */

typedef struct tenfour_upload tenfour_upload;

TENFOUR_RESULT tenfour_error *tenfour_upload_new(tenfour_client *client, const char *bucket, const char *key, const tenfour_put_options *options,
                                                 tenfour_upload **upload, tenfour_call *call);
TENFOUR_RESULT tenfour_error *tenfour_upload_part(tenfour_upload *upload, uint32_t number, const void *data, size_t size, tenfour_call *call);
/* Assembles the uploaded parts into the object. */
TENFOUR_RESULT tenfour_error *tenfour_upload_complete(tenfour_upload *upload, tenfour_object **object, tenfour_call *call);
TENFOUR_RESULT tenfour_error *tenfour_upload_abort(tenfour_upload *upload, tenfour_call *call);
/* Returns the upload id, with which any S3 client can abort the upload. It is valid until the upload is freed. */
const char *tenfour_upload_id(const tenfour_upload *upload);
/* Does not complete or abort the upload. */
void tenfour_upload_free(tenfour_upload *upload);

/* ---- Listings and buckets ---- */

typedef struct tenfour_entry {
    const char *key;        /* an object key, a common prefix, or a bucket name */
    size_t key_length;      /* exceeds strlen(key) if the key contains a NUL byte; such a key cannot be passed to this library */
    bool is_prefix;         /* a common prefix, which includes the delimiter */
    bool is_latest;         /* the current version of its key */
    bool is_marker;         /* a delete marker, which has no data */
    uint64_t size;
    int64_t modified_ms;    /* in Unix milliseconds; for a bucket, its creation time */
    const char *etag;       /* NULL for prefixes and buckets */
    const char *version_id; /* NULL unless versions are listed */
} tenfour_entry;

typedef struct tenfour_listing {
    const tenfour_entry *const *entries; /* in order: listing->entries[0]->key */
    size_t count;
    const char *next; /* the `token` for the next page; NULL on the last page */
} tenfour_listing;

void tenfour_listing_free(tenfour_listing *listing);

typedef struct tenfour_list_options {
    size_t struct_size;      /* sizeof(tenfour_list_options) */
    const char *prefix;      /* list only keys that start with this prefix */
    const char *delimiter;   /* group keys into common prefixes that end with this string, such as "/" */
    const char *start_after; /* list only keys that sort after this one */
    const char *token;       /* continuation token: the previous page's `next` */
    uint64_t limit;          /* maximum number of entries per page; default: 1,000 */
    bool versions;           /* list all versions and delete markers, newest first for each key */
} tenfour_list_options;

TENFOUR_RESULT tenfour_error *tenfour_list_objects(tenfour_client *client, const char *bucket, const tenfour_list_options *options,
                                                   tenfour_listing **listing, tenfour_call *call);
/* Also succeeds if you already own the bucket. */
TENFOUR_RESULT tenfour_error *tenfour_create_bucket(tenfour_client *client, const char *bucket, tenfour_call *call);
/* The bucket must be empty. */
TENFOUR_RESULT tenfour_error *tenfour_delete_bucket(tenfour_client *client, const char *bucket, tenfour_call *call);
TENFOUR_RESULT tenfour_error *tenfour_list_buckets(tenfour_client *client, tenfour_listing **listing, tenfour_call *call);

#ifdef __cplusplus
}
#endif

#endif

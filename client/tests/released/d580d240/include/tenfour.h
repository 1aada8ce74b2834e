/*
 * libtenfour: S3 over RDMA into memory that you own, and over HTTP where there is no RDMA.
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
 * For all functions:
 *
 * - Calls return NULL when they have succeeded, else an error, which you free.
 * - A call returns when nobody touches the memory that it was given any more, whatever became of it. Over an RDMA device, the gateway works in
 *   that memory itself. Do not change it during the call: what is then stored or read is refused (TENFOUR_CORRUPT).
 * - Texts are UTF-8 and end with a zero byte. Those that you give are copied.
 * - What you are given, `tenfour_…_free` frees; it takes NULL, too. Read it, and do not write to it. With an error you are given nothing else: the places
 *   for results are left as they were.
 * - Structures of options begin with their own size, and zero is the default of every other field. NULL stands for defaults throughout.
 * - One client serves any number of threads over one connection.
 * - After a fork, the child makes a client of its own: calls of the parent's are refused there. Free that one there too: as long as its connection is
 *   open in a child, a gateway takes a parent that was killed for alive.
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
    TENFOUR_INVALID_ARGUMENT = 1,    /* of this call: a NULL where there must be something, a length that cannot be */
    TENFOUR_INVALID_REQUEST = 2,     /* it makes no sense to the gateway, such as a range that the object does not have */
    TENFOUR_BUFFER_TOO_SMALL = 3,    /* `needed` bytes are to be read */
    TENFOUR_NOT_FOUND = 4,           /* no such bucket, object, version or upload */
    TENFOUR_ACCESS_DENIED = 5,       /* this user may not do that, or is not who it says */
    TENFOUR_PRECONDITION_FAILED = 6, /* the object is not as `if_match` or `only_if_absent` want it */
    TENFOUR_NOT_MODIFIED = 7,        /* the object is still the one of `if_none_match` */
    TENFOUR_UNREACHABLE = 8,         /* no gateway can be reached, or the connection broke and nothing happened */
    TENFOUR_BUSY = 9,                /* the gateway, or this client's own memory, has no room now */
    TENFOUR_OUTCOME_UNKNOWN = 10,    /* the connection broke: the change was made as a whole or not at all */
    TENFOUR_CORRUPT = 11,            /* the bytes that arrived are not those that were sent */
    TENFOUR_PROTOCOL = 12,           /* the other end is no gateway that knows this user */
    TENFOUR_CANCELLED = 13,          /* by `tenfour_call_cancel`, or because the client was freed */
    TENFOUR_SERVER = 14,             /* the gateway failed, or its disks are full */
    TENFOUR_BUG = 15                 /* of this library */
} tenfour_kind;

typedef struct tenfour_error {
    int kind;             /* a tenfour_kind; later releases may have more */
    bool is_retryable;    /* the same call can succeed later; the client has made its own tries before */
    bool outcome_unknown; /* the change was made as a whole or not at all: read it back, or make it again */
    uint64_t needed;      /* of TENFOUR_BUFFER_TOO_SMALL: how many bytes the buffer must have */
    const char *text;     /* what happened, and what helps */
    const char *code;     /* S3's, such as "NoSuchKey"; NULL when it was not the gateway that refused */
} tenfour_error;

void tenfour_error_free(tenfour_error *error);

/* ---- How a call is made ----
 *
 * The last argument of a call is NULL, and it is waited for; or one of these:
 *
 *     tenfour_call_new(NULL, NULL)      another thread can cancel the wait
 *     tenfour_call_new(done, context)   the function returns at once, and `done` is called when the call is through
 *     tenfour_call_queued(queue, ctx)   the function returns at once, and `tenfour_queue_next` says when the call is through
 *
 * A call that goes on by itself keeps using the memory that it was given, and the places for its results, until then. An error that the function
 * itself returns is all that comes of it.
 */

typedef struct tenfour_call tenfour_call;
typedef struct tenfour_queue tenfour_queue;

/* `error` is NULL after a success; else it is yours. Comes on a thread of the client's, where it may wait and make calls. */
typedef void (*tenfour_done)(void *context, tenfour_error *error);

tenfour_call *tenfour_call_new(tenfour_done done, void *context);
tenfour_call *tenfour_call_queued(tenfour_queue *queue, void *context);
/* Ends all calls that are made with it, now and later: TENFOUR_CANCELLED. Each still returns only when its memory is free; where the gateway
 * takes more than 5 seconds for that, the connection is closed, which all calls of the client share. */
void tenfour_call_cancel(tenfour_call *call);
/* Calls that run go on. */
void tenfour_call_free(tenfour_call *call);

tenfour_queue *tenfour_queue_new(void);
/* Waits until a call is through, for `timeout_ms` at most (below 0: for ever), and returns its context and its error. False: none was. */
bool tenfour_queue_next(tenfour_queue *queue, int64_t timeout_ms, void **context, tenfour_error **error);
void tenfour_queue_free(tenfour_queue *queue);

/* ---- Clients ---- */

typedef struct tenfour_client tenfour_client;

typedef struct tenfour_client_options {
    size_t struct_size;            /* sizeof(tenfour_client_options) */
    const char *const *endpoints;  /* gateways, tried in this order; NULL behind the last: "verbs:10.0.0.4:9100", "shm:/run/tenfour/…", "tcp:…" */
    const char *http;              /* where calls go when none can be reached within a second, such as "http://10.0.0.4:9000"; NULL: nowhere */
    const char *access_key;        /* NULL: that of AWS_ACCESS_KEY_ID */
    const char *secret_key;        /* NULL: that of AWS_SECRET_ACCESS_KEY */
    const char *session_token;     /* of temporary credentials; NULL: AWS_SESSION_TOKEN, when the access key comes from there */
    const char *region;            /* NULL: AWS_REGION, AWS_DEFAULT_REGION, or us-east-1 */
    size_t pool_bytes;             /* memory of the client's own; 64 MiB */
    uint32_t connect_timeout_ms;   /* 10 s */
    uint32_t answer_timeout_ms;    /* 120 s, and a second more for every 256 KiB that a call moves */
    uint32_t patience_ms;          /* a gateway that is away is waited for so long; 60 s */
    uint32_t attempts;             /* of a call, when that was not enough; 5. With 1 nothing is sent again */
    bool overwrite;                /* send changes without a condition again though their outcome is unknown: where nobody else writes the same keys */
    const char *wire_encryption;   /* "always", which excludes `http`; "never"; NULL or "auto": over tcp between hosts, and where the gateway wants it */
    const uint8_t *customer_key;   /* 32 bytes by which all objects are stored and read (SSE-C), as with "always"; the cluster does not keep them. NULL: none */
} tenfour_client_options;

TENFOUR_RESULT tenfour_error *tenfour_client_new(const tenfour_client_options *options, tenfour_client **client);
/* Cancels calls that run, waits for their end and ends the connection. In a `done`, it waits for all calls but the one that this tells of. */
void tenfour_client_free(tenfour_client *client);
/* What carries calls now: "verbs", "shm", "tcp" or "http". Not to be freed. */
TENFOUR_RESULT tenfour_error *tenfour_client_transport(tenfour_client *client, const char **name, tenfour_call *call);
/* The library's version, such as "0.1.0". Not to be freed. */
const char *tenfour_version(void);

/* ---- Memory that is used again ----
 *
 * Calls take any memory. An RDMA device has to get to know it first, which takes about as long as copying it. It knows a buffer from the first use
 * on, and so calls with memory inside of one are faster; over other transports they are not. A device knows memory of yours until you free the buffer,
 * which waits for calls that work in it: free it before the memory.
 */

typedef struct tenfour_buffer tenfour_buffer;

/* New memory, zeroed, at the beginning of a page. It is freed with the buffer, and not otherwise. */
TENFOUR_RESULT tenfour_error *tenfour_buffer_new(tenfour_client *client, size_t size, tenfour_buffer **buffer);
/* The same for memory of yours. */
TENFOUR_RESULT tenfour_error *tenfour_buffer_of(tenfour_client *client, void *data, size_t size, tenfour_buffer **buffer);
/* The same for memory of a GPU, which is needed before a call may name it: what cudaMalloc has returned, or a part of it. What is no such memory
 * is refused (TENFOUR_INVALID_ARGUMENT). Calls do not wait for streams: let your own work with the memory end before (cudaStreamSynchronize). */
TENFOUR_RESULT tenfour_error *tenfour_buffer_of_device(tenfour_client *client, void *device, size_t size, tenfour_buffer **buffer);
void *tenfour_buffer_data(const tenfour_buffer *buffer);
size_t tenfour_buffer_size(const tenfour_buffer *buffer);
void tenfour_buffer_free(tenfour_buffer *buffer);

/* ---- Objects ---- */

typedef struct tenfour_header {
    const char *name; /* lower case: "content-type", "x-amz-meta-…" and others that S3 keeps with an object */
    const char *value;
} tenfour_header;

/* What is known of an object. */
typedef struct tenfour_object {
    uint64_t size;                 /* of all of it */
    uint64_t start;                /* the first byte that was read, */
    uint64_t count;                /* and how many were */
    int64_t modified_ms;           /* since 1970; 0 after a PUT */
    const char *etag;              /* without quotes */
    const char *version_id;        /* NULL where the bucket keeps no versions */
    const char *transport;         /* what carried the call */
    const tenfour_header *headers; /* what was stored beside it; NULL when there is nothing, and after a PUT */
    size_t headers_count;
} tenfour_object;

void tenfour_object_free(tenfour_object *object);

typedef struct tenfour_put_options {
    size_t struct_size;            /* sizeof(tenfour_put_options) */
    const tenfour_header *headers; /* to be stored beside the bytes */
    size_t headers_count;
    const char *if_match;          /* an ETag that the object there must have; "*": any */
    bool only_if_absent;           /* there must be none */
} tenfour_put_options;

typedef struct tenfour_get_options {
    size_t struct_size;        /* sizeof(tenfour_get_options) */
    uint64_t start;            /* the first byte */
    uint64_t length;           /* how many at most; 0: all from there on */
    uint64_t last;             /* instead of these: the last so many */
    const char *if_match;      /* an ETag that it must have */
    const char *if_none_match; /* an ETag that it must not have any more (TENFOUR_NOT_MODIFIED) */
    const char *version_id;    /* of an older version */
} tenfour_get_options;

typedef struct tenfour_delete_options {
    size_t struct_size;     /* sizeof(tenfour_delete_options) */
    const char *if_match;   /* an ETag that it must have; "*": any */
    const char *version_id; /* remove this version for ever */
} tenfour_delete_options;

/* `object` is where to tell what is known of the object; NULL: nowhere. */

/* Stores an object of up to 5 GiB; larger ones are uploaded in parts. When it returns NULL, the object is durable and visible. */
TENFOUR_RESULT tenfour_error *tenfour_put_object(tenfour_client *client, const char *bucket, const char *key, const void *data, size_t size,
                                                 const tenfour_put_options *options, tenfour_object **object, tenfour_call *call);
/* Reads an object, or a range of it, to the beginning of `data`; `(*object)->count` says how many bytes. After an error it holds nothing in particular. */
TENFOUR_RESULT tenfour_error *tenfour_get_object(tenfour_client *client, const char *bucket, const char *key, void *data, size_t size,
                                                 const tenfour_get_options *options, tenfour_object **object, tenfour_call *call);
TENFOUR_RESULT tenfour_error *tenfour_head_object(tenfour_client *client, const char *bucket, const char *key, const tenfour_get_options *options,
                                                  tenfour_object **object, tenfour_call *call);
/* Succeeds when there is none, unless `if_match` wants one. */
TENFOUR_RESULT tenfour_error *tenfour_delete_object(tenfour_client *client, const char *bucket, const char *key,
                                                    const tenfour_delete_options *options, tenfour_call *call);

/* ---- Batches ----
 *
 * A batch reads or stores many objects of one bucket, at a fraction of the cost of single calls. It is neither a snapshot nor a transaction: each item
 * is authorized, committed and retried by itself. A call that returns NULL has a result for each item, so check each result's `error`. Batches need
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
/* How reads are served now: "mapped", "rdma-read", "request", "unpinned" (by conditional GETs) or "closed". Not to be freed. */
const char *tenfour_handle_mode(const tenfour_handle *handle);
/* Valid until the handle is freed. A key may contain zero bytes; `length` may be NULL. */
const char *tenfour_handle_key(const tenfour_handle *handle, size_t *length);
/* The opened version's metadata, with an empty `transport`. Free it with tenfour_object_free. */
tenfour_object *tenfour_handle_object(const tenfour_handle *handle);
/* Waits until the gateway has released the version. Later reads fail with the code "NoSuchHandle". The handle must still be freed. */
TENFOUR_RESULT tenfour_error *tenfour_handle_close(tenfour_handle *handle, tenfour_call *call);
/* Closes the handle in the background, if it is still open, once its running calls have ended. */
void tenfour_handle_free(tenfour_handle *handle);

/* ---- Uploads in parts ----
 *
 * Parts are numbered from 1 to 10,000, and may be sent in any order and at once. All but the last have 5 MiB to 5 GiB. They take space until the
 * upload is completed or aborted.
 */

typedef struct tenfour_upload tenfour_upload;

TENFOUR_RESULT tenfour_error *tenfour_upload_new(tenfour_client *client, const char *bucket, const char *key, const tenfour_put_options *options,
                                                 tenfour_upload **upload, tenfour_call *call);
TENFOUR_RESULT tenfour_error *tenfour_upload_part(tenfour_upload *upload, uint32_t number, const void *data, size_t size, tenfour_call *call);
/* Makes the parts that were sent the object. */
TENFOUR_RESULT tenfour_error *tenfour_upload_complete(tenfour_upload *upload, tenfour_object **object, tenfour_call *call);
TENFOUR_RESULT tenfour_error *tenfour_upload_abort(tenfour_upload *upload, tenfour_call *call);
/* Its id, by which any S3 client can abort it; valid until it is freed. */
const char *tenfour_upload_id(const tenfour_upload *upload);
/* Neither completes nor aborts it. */
void tenfour_upload_free(tenfour_upload *upload);

/* ---- Lists and buckets ---- */

typedef struct tenfour_entry {
    const char *key;        /* of an object, a common prefix, or the name of a bucket */
    size_t key_length;      /* a key that has a zero byte in it is longer than its text, and cannot be named here */
    bool is_prefix;         /* what several keys have in common, up to the delimiter and with it */
    bool is_latest;         /* the newest version of its key */
    bool is_marker;         /* a delete marker: the object was deleted, and this has no bytes */
    uint64_t size;
    int64_t modified_ms;    /* since 1970; of a bucket: when it was created */
    const char *etag;       /* NULL of prefixes and buckets */
    const char *version_id; /* NULL in listings of objects */
} tenfour_entry;

typedef struct tenfour_listing {
    const tenfour_entry *const *entries; /* in order: listing->entries[0]->key */
    size_t count;
    const char *next; /* where the next page begins (`token`); NULL: this was the last */
} tenfour_listing;

void tenfour_listing_free(tenfour_listing *listing);

typedef struct tenfour_list_options {
    size_t struct_size;      /* sizeof(tenfour_list_options) */
    const char *prefix;      /* keys that begin with this */
    const char *delimiter;   /* roll up what follows it, as "/" */
    const char *start_after; /* begin after this key */
    const char *token;       /* go on with the next page */
    uint64_t limit;          /* entries of a page; 1,000 */
    bool versions;           /* all versions and delete markers, the newest of a key first */
} tenfour_list_options;

TENFOUR_RESULT tenfour_error *tenfour_list_objects(tenfour_client *client, const char *bucket, const tenfour_list_options *options,
                                                   tenfour_listing **listing, tenfour_call *call);
/* Succeeds when you have it already. */
TENFOUR_RESULT tenfour_error *tenfour_create_bucket(tenfour_client *client, const char *bucket, tenfour_call *call);
/* Only an empty one. */
TENFOUR_RESULT tenfour_error *tenfour_delete_bucket(tenfour_client *client, const char *bucket, tenfour_call *call);
TENFOUR_RESULT tenfour_error *tenfour_list_buckets(tenfour_client *client, tenfour_listing **listing, tenfour_call *call);

#ifdef __cplusplus
}
#endif

#endif

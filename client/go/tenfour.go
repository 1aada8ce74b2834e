// Package tenfour is a client for tenfour, an erasure-coded S3 object store. It transfers objects over RDMA directly to and from your memory, and
// falls back to HTTP.
//
//	client, err := tenfour.NewClient(tenfour.Config{
//		Endpoints: []string{"tcp:127.0.0.1:9100"},
//		HTTP:      "http://127.0.0.1:9000",
//	})
//	_, err = client.PutObject(ctx, "photos", "hello", []byte("hello"), nil)
//	data, err := client.ReadObject(ctx, "photos", "hello", nil)
//
// With cgo, the package wraps libtenfour, which pkg-config must be able to find (see client/c/install). Without cgo, or with the build tag
// tenfour_http, it is pure Go and supports only HTTP.
//
// A Client is safe for concurrent use. When a call's context ends, the call waits until its memory is no longer accessed, and returns an error that
// wraps the context's error.
package tenfour

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Config configures a Client. Only Endpoints or HTTP is required.
type Config struct {
	// Endpoints lists the gateways, which are tried in order: "verbs:10.0.0.4:9100", "shm:/run/tenfour/gateway-1.s3", "tcp:10.0.0.4:9100".
	Endpoints []string
	// HTTP is the fallback if no endpoint connects within a second, such as "http://10.0.0.4:9000". If it is empty, HTTP is never used.
	HTTP string
	// AccessKey and SecretKey default to AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
	AccessKey, SecretKey string
	// SessionToken is for temporary credentials. It defaults to AWS_SESSION_TOKEN if the access key comes from the environment too.
	SessionToken string
	// Region defaults to AWS_REGION, AWS_DEFAULT_REGION or us-east-1.
	Region string
	// PoolBytes is the size of the client's buffer pool, which is used for small objects. The default is 64 MiB.
	PoolBytes int
	// ConnectTimeout limits each attempt to connect to an endpoint. The default is 10 seconds.
	ConnectTimeout time.Duration
	// AnswerTimeout limits the wait for a response, and is extended by one second per 256 KiB transferred. The default is 2 minutes.
	AnswerTimeout time.Duration
	// RetryTimeout is how long a failing call is retried, for example while a gateway restarts. The default is 1 minute. Until the client has
	// reached a gateway, it is capped at ConnectTimeout, so that a wrong address fails quickly.
	RetryTimeout time.Duration
	// Patience is an alias of RetryTimeout, and is used if RetryTimeout is not set.
	Patience time.Duration
	// Attempts limits the attempts of a call; retries within RetryTimeout do not count. The default is 5, and 1 disables retries.
	Attempts int
	// Overwrite allows retrying unconditional writes and deletes whose outcome is unknown. That is safe if no other client writes the same keys.
	Overwrite bool
	// WireEncryption is "always" (which excludes unencrypted HTTP), "never" or "auto". The default, "auto", encrypts tcp connections between hosts,
	// and any connection for which the gateway requires it.
	WireEncryption string
	// CustomerKey is an SSE-C key for all objects that the client stores and reads. It implies WireEncryption "always". The cluster does not store it.
	CustomerKey *[32]byte
	// Calls is the maximum number of concurrent calls; further calls wait. With cgo, each call occupies a thread. The default is 64.
	// Waiting reads have a separate limit of 1,024.
	Calls int
}

// retryTimeout returns RetryTimeout, or its alias if that is not set.
func (config *Config) retryTimeout() time.Duration {
	if config.RetryTimeout > 0 {
		return config.RetryTimeout
	}
	return config.Patience
}

// Object holds an object's metadata, and the range that was read.
type Object struct {
	// Size is the size of the whole object.
	Size int64
	// Start and Count are the offset and the length of the range that was read.
	Start, Count int64
	// Modified is the modification time. It is zero after a PUT.
	Modified time.Time
	// ETag is the entity tag, without quotes.
	ETag string
	// VersionID is empty if the bucket is not versioned.
	VersionID string
	// Headers holds the stored headers by lowercase name, such as "content-type" and "x-amz-meta-…".
	Headers map[string]string
	// Transport is the transport that the call used: verbs, shm, tcp or http.
	Transport string
}

// PutOptions are the options of PutObject and NewUpload; nil selects the defaults.
type PutOptions struct {
	// Headers are stored with the object: "content-type", "x-amz-meta-…" and the other headers that S3 stores.
	Headers map[string]string
	// IfMatch makes the write fail unless the existing object has this ETag. "*" matches any object.
	IfMatch string
	// OnlyIfAbsent makes the write fail if the key exists.
	OnlyIfAbsent bool
}

// GetOptions are the options of GetObject, ReadObject and HeadObject; nil selects all of the current version.
type GetOptions struct {
	// Start is the offset of the first byte, and Length the maximum number of bytes. A Length of 0 reads to the end.
	Start, Length int64
	// Last selects the last Last bytes. It cannot be combined with Start or Length.
	Last int64
	// IfMatch fails the call with PreconditionFailed unless the object has this ETag. IfNoneMatch fails it with NotModified if it does.
	IfMatch, IfNoneMatch string
	// VersionID selects a version other than the current one.
	VersionID string
}

// DeleteOptions are the options of DeleteObject; nil selects the defaults.
type DeleteOptions struct {
	// IfMatch makes the delete fail unless the object has this ETag. "*" matches any object.
	IfMatch string
	// VersionID selects a version to delete permanently.
	VersionID string
}

// ListOptions are the options of ListObjects; nil lists all objects.
type ListOptions struct {
	// Prefix limits the listing to keys that start with it.
	Prefix string
	// Delimiter, such as "/", groups keys into common prefixes that end with it.
	Delimiter string
	// StartAfter limits the listing to keys that sort after it.
	StartAfter string
	// Versions lists all versions and delete markers, newest first for each key.
	Versions bool
}

// Entry is an element of a listing: an object, a version, a common prefix or a bucket.
type Entry struct {
	// Key is the object key, the common prefix or the bucket name.
	Key string
	// IsPrefix is set for a common prefix.
	IsPrefix bool
	// IsLatest is set for the current version of a key, and IsMarker for a delete marker.
	IsLatest, IsMarker bool
	Size               int64
	Modified           time.Time
	ETag, VersionID    string
}

// Kind classifies an Error. Test for a kind with errors.Is(err, tenfour.NotFound).
type Kind int

// The kinds of errors.
const (
	InvalidArgument    Kind = iota + 1 // an argument of the call is invalid
	InvalidRequest                     // the gateway rejected the request, for example a range outside the object
	BufferTooSmall                     // the buffer must have at least Error.Needed bytes
	NotFound                           // no such bucket, object, version or upload
	AccessDenied                       // permission was denied, or the credentials are invalid
	PreconditionFailed                 // IfMatch or OnlyIfAbsent was not satisfied, or a handle is stale
	NotModified                        // the object's ETag equals IfNoneMatch
	Unreachable                        // no gateway is reachable, or the connection failed before the call had any effect
	Busy                               // the gateway is overloaded, or the client's buffer pool is exhausted
	OutcomeUnknown                     // the connection failed: the change was applied either completely or not at all
	Corrupt                            // data was corrupted in transit
	Protocol                           // the peer violated the protocol, or is not a gateway that knows this user
	Cancelled                          // the context ended, or the client was closed
	Server                             // the gateway had an internal error, or the cluster is full
	Bug                                // an internal error in the client library
	InvalidWriteOffset                 // the offset of an append is not the object's size
)

var kinds = [...]string{
	"no error", "invalid argument", "invalid request", "buffer too small", "not found", "access denied", "precondition failed", "not modified",
	"unreachable", "busy", "outcome unknown", "corrupt", "protocol error", "cancelled", "the server failed", "internal error in the client library",
	"invalid write offset",
}

func (kind Kind) Error() string {
	if kind < 0 || int(kind) >= len(kinds) {
		return fmt.Sprintf("tenfour: error of kind %d", int(kind))
	}
	return "tenfour: " + kinds[kind]
}

// Error describes a failed call. The client has already used up its own retries.
type Error struct {
	Kind Kind
	// Text is a human-readable message.
	Text string
	// Code is the S3 error code, such as NoSuchKey. It is empty if there is none.
	Code string
	// Retryable is set if the same call may succeed later.
	Retryable bool
	// OutcomeUnknown is set if the change may have been applied. Read the object to check, or repeat the call.
	OutcomeUnknown bool
	// Needed is the required buffer size in bytes, if Kind is BufferTooSmall.
	Needed int64

	cause error
}

func (failure *Error) Error() string { return "tenfour: " + failure.Text }

// Unwrap returns the context's error, if that ended the call.
func (failure *Error) Unwrap() error { return failure.cause }

// Is reports whether target is the error's Kind.
func (failure *Error) Is(target error) bool {
	kind, isKind := target.(Kind)
	return isKind && kind == failure.Kind
}

// firstBytes is the buffer size for the first read of an object of unknown size.
const firstBytes = 64 << 10

// ReadObject reads an object, or a range of it, into a new slice.
func (client *Client) ReadObject(ctx context.Context, bucket, key string, options *GetOptions) ([]byte, error) {
	data := make([]byte, firstBytes)
	// An object that is being appended to outgrows a buffer of exactly its last size.
	for headroom := int64(0); ; headroom = 2*headroom + firstBytes {
		object, err := client.GetObject(ctx, bucket, key, data, options)
		if err == nil {
			return data[:object.Count], nil
		}
		var failure *Error
		if !errors.As(err, &failure) || failure.Kind != BufferTooSmall {
			return nil, err
		}
		data = make([]byte, failure.Needed+headroom)
	}
}

// ListObjects calls take for each entry in order, and fetches pages as needed. If take returns an error, ListObjects stops and returns it.
func (client *Client) ListObjects(ctx context.Context, bucket string, options *ListOptions, take func(Entry) error) error {
	if options == nil {
		options = &ListOptions{}
	}
	for token, isFirst := "", true; isFirst || token != ""; isFirst = false {
		page, next, err := client.page(ctx, bucket, options, token)
		if err != nil {
			return err
		}
		for _, entry := range page {
			if err := take(entry); err != nil {
				return err
			}
		}
		token = next
	}
	return nil
}

func millis(since1970 int64) time.Time {
	if since1970 == 0 {
		return time.Time{}
	}
	return time.UnixMilli(since1970).UTC()
}

// Package tenfour is a client of tenfour, an erasure-coded S3 object store: S3 over RDMA into memory that you own, and over HTTP where there is no
// RDMA.
//
//	client, err := tenfour.NewClient(tenfour.Config{
//		Endpoints: []string{"tcp:127.0.0.1:9100"},
//		HTTP:      "http://127.0.0.1:9000",
//	})
//	_, err = client.PutObject(ctx, "photos", "hello", []byte("hello"), nil)
//	data, err := client.ReadObject(ctx, "photos", "hello", nil)
//
// It is built over libtenfour, which pkg-config has to find (client/c/install). Without cgo, or with the build tag tenfour_http, it is all Go, and
// speaks HTTP alone.
//
// Calls can be made from any number of goroutines. One whose context ends returns an error that wraps the context's, and returns only when nobody
// touches its memory any more.
package tenfour

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Config says how a client is made. Only an address is needed.
type Config struct {
	// Endpoints are gateways, tried in this order: "verbs:10.0.0.4:9100", "shm:/run/tenfour/gateway-1.s3", "tcp:10.0.0.4:9100".
	Endpoints []string
	// HTTP is where calls go when no endpoint can be reached within a second, such as "http://10.0.0.4:9000". Without it they never do.
	HTTP string
	// AccessKey and SecretKey are those of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY when they are not given.
	AccessKey, SecretKey string
	// SessionToken belongs to temporary credentials.
	SessionToken string
	// Region is AWS_REGION, AWS_DEFAULT_REGION or us-east-1 when it is not given.
	Region string
	// PoolBytes is memory of the client's own, through which small objects go; 64 MiB by default.
	PoolBytes int
	// ConnectTimeout is 10 seconds by default.
	ConnectTimeout time.Duration
	// AnswerTimeout is 2 minutes by default, and a second more for every 256 KiB that a call moves.
	AnswerTimeout time.Duration
	// Patience is how long a gateway that is away is waited for; a minute by default.
	Patience time.Duration
	// Attempts is how often a call is made when that was not enough; 5 by default. With 1 nothing is sent again.
	Attempts int
	// Overwrite has changes without a condition sent again though their outcome is unknown: for keys that nobody else writes.
	Overwrite bool
	// WireEncryption is "always", which excludes HTTP, "never", or by default "auto": over tcp between hosts, and where the gateway wants it.
	WireEncryption string
	// CustomerKey encrypts all objects that are stored and read (SSE-C), as with "always". The cluster does not keep it.
	CustomerKey *[32]byte
	// Calls run at once, and others wait; 64 by default. Each takes a thread.
	Calls int
}

// Object is what is known of an object.
type Object struct {
	// Size is that of all of it.
	Size int64
	// Start is the first byte that was read, and Count how many were.
	Start, Count int64
	// Modified is zero after a PUT.
	Modified time.Time
	// ETag is without quotes.
	ETag string
	// VersionID is empty where the bucket keeps no versions.
	VersionID string
	// Headers were stored beside it: "content-type", "x-amz-meta-…", in lower case.
	Headers map[string]string
	// Transport carried the call: verbs, shm, tcp or http.
	Transport string
}

// PutOptions are those of PutObject and NewUpload; nil stands for none.
type PutOptions struct {
	// Headers are stored beside the bytes: "content-type", "x-amz-meta-…" and others that S3 keeps with an object.
	Headers map[string]string
	// IfMatch is an ETag that the object there must have; "*": any.
	IfMatch string
	// OnlyIfAbsent wants that there is none.
	OnlyIfAbsent bool
}

// GetOptions are those of GetObject, ReadObject and HeadObject; nil stands for all of the current object.
type GetOptions struct {
	// Start is the first byte, and Length how many at most; 0: all from there on.
	Start, Length int64
	// Last asks for the last so many bytes instead.
	Last int64
	// IfMatch is an ETag that the object must have, IfNoneMatch one that it must not have any more (NotModified).
	IfMatch, IfNoneMatch string
	// VersionID names an older version.
	VersionID string
}

// DeleteOptions are those of DeleteObject; nil stands for none.
type DeleteOptions struct {
	// IfMatch is an ETag that the object must have; "*": any.
	IfMatch string
	// VersionID names a version that is to go for ever.
	VersionID string
}

// ListOptions are those of ListObjects; nil stands for all objects.
type ListOptions struct {
	// Prefix is what keys begin with.
	Prefix string
	// Delimiter rolls up what follows it, as "/".
	Delimiter string
	// StartAfter is a key to begin after.
	StartAfter string
	// Versions asks for all versions and delete markers, the newest of a key first.
	Versions bool
}

// Entry is an object, a version, a common prefix or a bucket.
type Entry struct {
	// Key is the name.
	Key string
	// IsPrefix says that it is what several keys have in common.
	IsPrefix bool
	// IsLatest is the newest version of its key, IsMarker one that says that the object was deleted.
	IsLatest, IsMarker bool
	Size               int64
	Modified           time.Time
	ETag, VersionID    string
}

// Kind says what sort of failure an Error is: errors.Is(err, tenfour.NotFound).
type Kind int

// The kinds of errors.
const (
	InvalidArgument    Kind = iota + 1 // the call itself makes no sense
	InvalidRequest                     // it makes no sense to the gateway, such as a range that the object does not have
	BufferTooSmall                     // Needed bytes are to be read
	NotFound                           // no such bucket, object, version or upload
	AccessDenied                       // this user may not do that, or is not who it says
	PreconditionFailed                 // the object is not as IfMatch or OnlyIfAbsent want it
	NotModified                        // the object is still the one of IfNoneMatch
	Unreachable                        // no gateway can be reached, or the connection broke and nothing happened
	Busy                               // the gateway, or the client's own memory, has no room now
	OutcomeUnknown                     // the connection broke: the change was made as a whole or not at all
	Corrupt                            // the bytes that arrived are not those that were sent
	Protocol                           // the other end is no gateway that knows this user
	Cancelled                          // the context ended, or the client was closed
	Server                             // the gateway failed, or its disks are full
	Bug                                // of the client library
)

var kinds = [...]string{
	"no error", "invalid argument", "invalid request", "buffer too small", "not found", "access denied", "precondition failed", "not modified",
	"unreachable", "busy", "outcome unknown", "corrupt", "protocol error", "cancelled", "the server failed", "internal error in the client library",
}

func (kind Kind) Error() string {
	if kind < 0 || int(kind) >= len(kinds) {
		return fmt.Sprintf("tenfour: error of kind %d", int(kind))
	}
	return "tenfour: " + kinds[kind]
}

// Error is why a call failed. Its own tries the client has made before.
type Error struct {
	Kind Kind
	// Text says what happened, and what helps.
	Text string
	// Code is S3's, such as NoSuchKey; empty when it was not the gateway that refused.
	Code string
	// Retryable says that the same call can succeed later.
	Retryable bool
	// OutcomeUnknown says that the change was made as a whole or not at all: read it back, or make it again.
	OutcomeUnknown bool
	// Needed is, of BufferTooSmall, how many bytes the buffer must have.
	Needed int64

	cause error
}

func (failure *Error) Error() string { return "tenfour: " + failure.Text }

// Unwrap returns the context's error, if that ended the call.
func (failure *Error) Unwrap() error { return failure.cause }

// Is tells whether it is of a kind.
func (failure *Error) Is(target error) bool {
	kind, isKind := target.(Kind)
	return isKind && kind == failure.Kind
}

// firstBytes are read at once of an object whose size is not known.
const firstBytes = 64 << 10

// ReadObject returns the bytes of an object, or of a range of it, whatever their number.
func (client *Client) ReadObject(ctx context.Context, bucket, key string, options *GetOptions) ([]byte, error) {
	data := make([]byte, firstBytes)
	for {
		object, err := client.GetObject(ctx, bucket, key, data, options)
		if err == nil {
			return data[:object.Count], nil
		}
		var failure *Error
		if !errors.As(err, &failure) || failure.Kind != BufferTooSmall {
			return nil, err
		}
		data = make([]byte, failure.Needed)
	}
}

// ListObjects hands on every entry in order, page by page, until take returns an error, which it then returns.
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

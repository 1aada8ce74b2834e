//go:build !cgo || tenfour_http

package tenfour

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	defaultQueueBytes = 4 << 20
	// requestWaitMax is the longest wait that a gateway accepts for one request.
	requestWaitMax = 20 * time.Second
	// pollInterval is the minimum interval between the requests of a waiting read, in case they return without waiting.
	pollInterval = 100 * time.Millisecond
)

func hasCode(err error, code string) bool {
	var failure *Error
	return errors.As(err, &failure) && failure.Code == code
}

// newWriterID returns an id by which the cluster recognizes the retry of an append.
func newWriterID() (string, error) {
	var id [16]byte
	if _, err := rand.Read(id[:]); err != nil {
		return "", &Error{Kind: Bug, Text: "failed to generate a writer id: " + err.Error()}
	}
	return hex.EncodeToString(id[:]), nil
}

func (client *Client) appendObject(ctx context.Context, bucket, key string, offset int64, data []byte, options *PutOptions) (*Object, error) {
	writerID, err := newWriterID()
	if err != nil {
		return nil, err
	}
	return client.appendAsWriter(ctx, writerID, bucket, key, offset, data, options)
}

func (client *Client) appendAsWriter(ctx context.Context, writerID, bucket, key string, offset int64, data []byte, options *PutOptions) (*Object, error) {
	request, err := putRequest(bucket, key, data, options)
	if err != nil {
		return nil, err
	}
	request.headers["x-amz-write-offset-bytes"] = strconv.FormatInt(offset, 10)
	request.headers["x-tenfour-writer-id"] = writerID
	request.isUnsafe = false
	var object *Object
	err = client.do(ctx, request, func(response *http.Response) error {
		object = stored(response, len(data))
		if err := requireETag(object.ETag); err != nil {
			return err
		}
		if response.Header.Get("x-amz-object-size") == "" {
			text := "The server does not support appends: its response has no x-amz-object-size. It may have replaced " + key + " with the appended bytes."
			return errorBody{"NotImplemented", text}.failure()
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	object.Start = offset
	object.Size += offset
	return object, nil
}

func (client *Client) readBeyond(ctx context.Context, bucket, key string, offset int64, into []byte, timeout time.Duration) (int, error) {
	request, err := reading("GET", bucket, key, &GetOptions{Start: offset, Length: int64(len(into))})
	if err != nil {
		return 0, err
	}
	request.bytes = len(into)
	request.isWaiting = true
	deadline := time.Now().Add(timeout)
	for {
		requestedAt := time.Now()
		wait := shortest(time.Until(deadline), requestWaitMax, client.config.AnswerTimeout/2)
		request.headers["x-tenfour-wait-ms"] = strconv.FormatInt(or(wait, 0).Milliseconds(), 10)
		object, err := client.sendGet(ctx, request, claimStartOf(into))
		switch {
		case err == nil && object.Start != offset:
			return 0, &Error{Kind: Protocol, Text: "the response does not have the requested range: a proxy may have modified the request"}
		case err == nil && object.Count > 0:
			return int(object.Count), nil
		case offset == 0 && (hasCode(err, "NoSuchKey") || hasCode(err, "InvalidRange")):
			err = nil
		case hasCode(err, "InvalidRange"):
			err = client.checkNotShorter(ctx, bucket, key, offset)
		}
		if err != nil || time.Until(deadline) <= 0 {
			return 0, err
		}
		select {
		case <-time.After(shortest(pollInterval-time.Since(requestedAt), time.Until(deadline))):
		case <-ctx.Done():
		}
	}
}

func shortest(duration time.Duration, others ...time.Duration) time.Duration {
	for _, other := range others {
		if other < duration {
			duration = other
		}
	}
	return duration
}

func (client *Client) checkNotShorter(ctx context.Context, bucket, key string, offset int64) error {
	object, err := client.HeadObject(ctx, bucket, key, nil)
	if err != nil || object.Size >= offset {
		return err
	}
	text := fmt.Sprintf("Cannot read %s beyond offset %d: it has only %d bytes. It may have been replaced.", key, offset, object.Size)
	return errorBody{"InvalidRange", text}.failure()
}

// appendStream has one request in flight. Records that are queued meanwhile form the next request.
type appendStream struct {
	client                *Client
	bucket, key, writerID string
	queueBytes            int
	// headers is used only by the sending goroutine, which runs while durable is less than end.
	headers map[string]string
	// firstOffset is the offset of the stream's first record.
	firstOffset int64

	mutex        sync.Mutex
	queue        []byte
	end, durable int64
	isClosed     bool
	failure      error
	// changed is closed and replaced to wake the waiting calls.
	changed chan struct{}
}

func (client *Client) newAppendStream(ctx context.Context, bucket, key string, options *AppenderOptions) (*appendStream, error) {
	writerID, err := newWriterID()
	if err != nil {
		return nil, err
	}
	stream := &appendStream{
		client: client, bucket: bucket, key: key, writerID: writerID, queueBytes: options.QueueBytes, headers: map[string]string{}, changed: make(chan struct{}),
	}
	if stream.queueBytes == 0 {
		stream.queueBytes = defaultQueueBytes
	}
	for name, value := range options.Headers {
		stream.headers[strings.ToLower(name)] = value
	}
	if options.Offset != nil {
		stream.end = *options.Offset
	} else if object, err := client.HeadObject(ctx, bucket, key, nil); err == nil {
		stream.end = object.Size
	} else if !hasCode(err, "NoSuchKey") {
		return nil, err
	}
	stream.durable = stream.end
	stream.firstOffset = stream.end
	return stream, nil
}

// wake must be called with the mutex held.
func (stream *appendStream) wake() {
	close(stream.changed)
	stream.changed = make(chan struct{})
}

// waitUntil waits until isReady holds or the stream has failed, and returns false if ctx ends first. It releases the held mutex while it waits.
func (stream *appendStream) waitUntil(ctx context.Context, isReady func() bool) bool {
	for ctx.Err() == nil {
		if stream.failure != nil || isReady() {
			return true
		}
		changed := stream.changed
		stream.mutex.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		stream.mutex.Lock()
	}
	return false
}

func (stream *appendStream) append(ctx context.Context, record []byte) (int64, error) {
	stream.mutex.Lock()
	defer stream.mutex.Unlock()
	isReady := stream.waitUntil(ctx, func() bool {
		return stream.isClosed || len(stream.queue) == 0 || len(stream.queue)+len(record) <= stream.queueBytes
	})
	switch {
	case !isReady || stream.client.closed.Err() != nil:
		return 0, &Error{Kind: Cancelled, Text: "the call was cancelled", cause: ctx.Err()}
	case stream.failure != nil:
		return 0, stream.failure
	case stream.isClosed:
		return 0, errorBody{"InvalidRequest", "Cannot append to " + stream.key + ": the appender is closed."}.failure()
	}
	if len(record) > 0 && stream.durable == stream.end {
		go stream.sendQueued()
	}
	stream.queue = append(stream.queue, record...)
	stream.end += int64(len(record))
	return stream.end, nil
}

func (stream *appendStream) sendQueued() {
	stream.mutex.Lock()
	defer stream.mutex.Unlock()
	defer stream.wake()
	for len(stream.queue) > 0 {
		records := stream.queue
		offset := stream.durable
		stream.queue = nil
		stream.wake()
		stream.mutex.Unlock()
		options := &PutOptions{Headers: stream.headers}
		object, err := stream.client.appendAsWriter(context.Background(), stream.writerID, stream.bucket, stream.key, offset, records, options)
		// Below level 6, an existing object rejects even the metadata that this stream has given it.
		if hasCode(err, "InvalidRequest") && offset > stream.firstOffset && removeMetadata(stream.headers) {
			object, err = stream.client.appendAsWriter(context.Background(), stream.writerID, stream.bucket, stream.key, offset, records, options)
		}
		stream.mutex.Lock()
		if err != nil {
			stream.failure = err
			stream.queue = nil
			return
		}
		stream.durable = object.Size
	}
}

// removeMetadata reports whether there was any user metadata.
func removeMetadata(headers map[string]string) bool {
	count := len(headers)
	for name := range headers {
		if strings.HasPrefix(name, "x-amz-meta-") {
			delete(headers, name)
		}
	}
	return len(headers) < count
}

func (stream *appendStream) endOffset() int64 {
	stream.mutex.Lock()
	defer stream.mutex.Unlock()
	return stream.end
}

func (stream *appendStream) durableOffset() int64 {
	stream.mutex.Lock()
	defer stream.mutex.Unlock()
	return stream.durable
}

func (stream *appendStream) waitDurable(ctx context.Context, offset int64) error {
	stream.mutex.Lock()
	defer stream.mutex.Unlock()
	if !stream.waitUntil(ctx, func() bool { return stream.durable >= offset }) {
		return &Error{Kind: Cancelled, Text: "the call was cancelled", OutcomeUnknown: true, cause: ctx.Err()}
	}
	if stream.durable >= offset {
		return nil
	}
	return stream.failure
}

func (stream *appendStream) close(ctx context.Context) error {
	stream.mutex.Lock()
	stream.isClosed = true
	stream.wake()
	stream.mutex.Unlock()
	return stream.waitDurable(ctx, stream.endOffset())
}

package tenfour

import (
	"context"
	"time"
)

const (
	// waitingReadsMax limits concurrent calls of ReadBeyond. They do not count against Config.Calls, where they could block the appends they wait for.
	waitingReadsMax  = 1024
	followChunkBytes = 1 << 20
	queueBytesMax    = 1 << 30
)

// AppenderOptions are the options of NewAppender; nil selects the defaults.
type AppenderOptions struct {
	// Offset is the offset of the first record. The default is the object's size, or 0 if it is missing.
	Offset *int64
	// Headers are as for AppendObject, and go with every request.
	Headers map[string]string
	// QueueBytes limits what is queued behind the request in flight, up to 1 GiB. A larger record is accepted once the queue is empty. The default
	// is 4 MiB.
	QueueBytes int
}

// Appender is an ordered stream of appends to one object, which combines queued records into one request. It is safe for concurrent use.
//
// A record is stored completely or not at all, and only if all earlier records are. Once a request has failed for good, the queue is discarded, and
// calls return that error. Close the appender before its client, or queued records may be lost.
type Appender struct{ stream *appendStream }

func checkOffset(offset int64) error {
	if offset < 0 {
		return &Error{Kind: InvalidArgument, Text: "the offset must not be negative"}
	}
	return nil
}

// AppendObject appends up to 5 GiB to an object whose size is offset, or fails with InvalidWriteOffset. Offset 0 creates a missing object. On success,
// the data is durable and visible, and the result's Size is the next offset. Retries never duplicate the data. The bucket must not be versioned.
//
// Headers describe a new object, and an existing one rejects those that differ from its own. Pass SSE-KMS and SSE-C headers with every append.
func (client *Client) AppendObject(ctx context.Context, bucket, key string, offset int64, data []byte, options *PutOptions) (*Object, error) {
	if err := checkOffset(offset); err != nil {
		return nil, err
	}
	return client.appendObject(ctx, bucket, key, offset, data, options)
}

// NewAppender opens a stream of appends. It changes nothing: the first record creates a missing object.
func (client *Client) NewAppender(ctx context.Context, bucket, key string, options *AppenderOptions) (*Appender, error) {
	if options == nil {
		options = &AppenderOptions{}
	}
	if options.Offset != nil {
		if err := checkOffset(*options.Offset); err != nil {
			return nil, err
		}
	}
	if options.QueueBytes < 0 || options.QueueBytes > queueBytesMax {
		return nil, &Error{Kind: InvalidArgument, Text: "QueueBytes must be between 0 and 1 GiB"}
	}
	stream, err := client.newAppendStream(ctx, bucket, key, options)
	if err != nil {
		return nil, err
	}
	return &Appender{stream}, nil
}

// Append copies a record into the queue, and returns the offset of its end. It waits only while the queue is full. A failed call queues nothing.
func (appender *Appender) Append(ctx context.Context, record []byte) (int64, error) {
	return appender.stream.append(ctx, record)
}

// Write implements io.Writer. Each call appends one record.
func (appender *Appender) Write(record []byte) (int, error) {
	if _, err := appender.Append(context.Background(), record); err != nil {
		return 0, err
	}
	return len(record), nil
}

// EndOffset returns the offset at which the next record will start.
func (appender *Appender) EndOffset() int64 { return appender.stream.endOffset() }

// DurableOffset returns the offset up to which all records are durable and visible.
func (appender *Appender) DurableOffset() int64 { return appender.stream.durableOffset() }

// WaitDurable waits until the records up to offset are durable. Cancelling the wait does not withdraw them.
func (appender *Appender) WaitDurable(ctx context.Context, offset int64) error {
	if offset < 0 || offset > appender.EndOffset() {
		return &Error{Kind: InvalidArgument, Text: "the offset must be between 0 and the end of the appender's records"}
	}
	return appender.stream.waitDurable(ctx, offset)
}

// Flush waits until all records queued so far are durable.
func (appender *Appender) Flush(ctx context.Context) error {
	return appender.WaitDurable(ctx, appender.EndOffset())
}

// Close flushes, and rejects further records.
func (appender *Appender) Close(ctx context.Context) error { return appender.stream.close(ctx) }

// ReadBeyond reads from offset on, waiting for there to be any bytes. It returns their number, which is 0 only after the timeout. The data may end
// within a record. At offset 0, it also waits for a missing object. If the object is shorter than offset, it fails with the code InvalidRange.
func (client *Client) ReadBeyond(ctx context.Context, bucket, key string, offset int64, into []byte, timeout time.Duration) (int, error) {
	if err := checkOffset(offset); err != nil {
		return 0, err
	}
	if len(into) == 0 {
		return 0, &Error{Kind: InvalidArgument, Text: "the buffer of a waiting read must not be empty"}
	}
	return client.readBeyond(ctx, bucket, key, offset, into, timeout)
}

// Follower is an io.Reader that waits at the end of an object for more bytes, like tail -f. It never returns io.EOF.
type Follower struct {
	ctx         context.Context
	client      *Client
	bucket, key string
	// offset is the position in the object of the end of unread, which is a part of buffer.
	offset         int64
	buffer, unread []byte
}

// Follow returns a reader of an object from offset on. Its reads fail as ReadBeyond does, and with Cancelled once ctx has ended.
func (client *Client) Follow(ctx context.Context, bucket, key string, offset int64) *Follower {
	return &Follower{ctx: ctx, client: client, bucket: bucket, key: key, offset: offset, buffer: make([]byte, followChunkBytes)}
}

// Read implements io.Reader.
func (follower *Follower) Read(into []byte) (int, error) {
	for len(follower.unread) == 0 && len(into) > 0 {
		count, err := follower.client.ReadBeyond(follower.ctx, follower.bucket, follower.key, follower.offset, follower.buffer, time.Hour)
		if err != nil {
			return 0, err
		}
		follower.offset += int64(count)
		follower.unread = follower.buffer[:count]
	}
	count := copy(into, follower.unread)
	follower.unread = follower.unread[count:]
	return count, nil
}

//go:build cgo && !tenfour_http

package tenfour

// #include <tenfour.h>
import "C"

import (
	"context"
	"runtime"
	"time"
	"unsafe"
)

// appendStream is freed by its finalizer, because its offsets and its error remain readable after Close.
type appendStream struct {
	client *Client
	c      *C.tenfour_appender
}

func (client *Client) appendObject(ctx context.Context, bucket, key string, offset int64, data []byte, options *PutOptions) (*Object, error) {
	var args arguments
	defer args.free()
	cBucket, cKey := args.name(bucket), args.name(key)
	cOptions := args.put(options)
	from := start(data)
	var object *C.tenfour_object
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_append_object(client.c, cBucket, cKey, C.uint64_t(offset), unsafe.Pointer(&from[0]), C.size_t(len(data)), cOptions, &object, call)
	})
	if err != nil {
		return nil, err
	}
	return takeObject(object), nil
}

func (client *Client) readBeyond(ctx context.Context, bucket, key string, offset int64, into []byte, timeout time.Duration) (int, error) {
	var args arguments
	defer args.free()
	cBucket, cKey := args.name(bucket), args.name(key)
	cTimeout := C.int64_t(milliseconds(timeout))
	var count C.size_t
	err := client.doInSlot(ctx, client.waitingSlots, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_read_beyond(client.c, cBucket, cKey, C.uint64_t(offset), unsafe.Pointer(&into[0]), C.size_t(len(into)), cTimeout, &count, call)
	})
	return int(count), err
}

func (client *Client) newAppendStream(ctx context.Context, bucket, key string, options *AppenderOptions) (*appendStream, error) {
	var args arguments
	defer args.free()
	cBucket, cKey := args.name(bucket), args.name(key)
	put := args.put(&PutOptions{Headers: options.Headers})
	cOptions := C.tenfour_appender_options{
		struct_size:   C.sizeof_tenfour_appender_options,
		headers:       put.headers,
		headers_count: put.headers_count,
		queue_bytes:   C.size_t(options.QueueBytes),
	}
	if options.Offset != nil {
		cOptions.has_offset = true
		cOptions.offset = C.uint64_t(*options.Offset)
	}
	var appender *C.tenfour_appender
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_appender_new(client.c, cBucket, cKey, &cOptions, &appender, call)
	})
	if err != nil {
		return nil, err
	}
	stream := &appendStream{client: client, c: appender}
	runtime.SetFinalizer(stream, func(stream *appendStream) { C.tenfour_appender_free(stream.c) })
	return stream, nil
}

func (stream *appendStream) do(ctx context.Context, call func(*C.tenfour_call) *C.tenfour_error) error {
	defer runtime.KeepAlive(stream)
	return stream.client.do(ctx, &arguments{}, call)
}

func (stream *appendStream) append(ctx context.Context, record []byte) (int64, error) {
	from := start(record)
	var end C.uint64_t
	err := stream.do(ctx, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_appender_append(stream.c, unsafe.Pointer(&from[0]), C.size_t(len(record)), &end, call)
	})
	return int64(end), err
}

func (stream *appendStream) endOffset() int64 {
	defer runtime.KeepAlive(stream)
	return int64(C.tenfour_appender_end_offset(stream.c))
}

func (stream *appendStream) durableOffset() int64 {
	defer runtime.KeepAlive(stream)
	return int64(C.tenfour_appender_durable_offset(stream.c))
}

func (stream *appendStream) waitDurable(ctx context.Context, offset int64) error {
	return stream.do(ctx, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_appender_wait_durable(stream.c, C.uint64_t(offset), call)
	})
}

func (stream *appendStream) close(ctx context.Context) error {
	return stream.do(ctx, func(call *C.tenfour_call) *C.tenfour_error { return C.tenfour_appender_close(stream.c, call) })
}

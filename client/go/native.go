//go:build cgo && !tenfour_http

package tenfour

// #cgo pkg-config: tenfour
// #include <stdlib.h>
// #include <tenfour.h>
import "C"

import (
	"context"
	"math"
	"strings"
	"sync"
	"time"
	"unsafe"
)

// Client is a client of one cluster, for one user. It is safe for concurrent use.
type Client struct {
	c *C.tenfour_client
	// endless is shared by all calls whose context cannot be cancelled. Only Close cancels it.
	endless      *C.tenfour_call
	slots        chan struct{}
	waitingSlots chan struct{}
	// mutex guards isClosed, so that no call starts after Close.
	mutex    sync.Mutex
	isClosed bool
	closed   chan struct{}
	running  sync.WaitGroup
}

// Buffer is reusable memory. It is registered with the RDMA device only once, which speeds up calls on any part of it.
type Buffer struct {
	c *C.tenfour_buffer
}

// Upload is a multipart upload. Its parts use storage until it is completed or aborted.
type Upload struct {
	client *Client
	c      *C.tenfour_upload
}

// arguments owns the C strings and arrays of one call, and records an error if an argument is invalid.
type arguments struct {
	held []unsafe.Pointer
	err  error
}

func (args *arguments) free() {
	for _, memory := range args.held {
		C.free(memory)
	}
}

// text converts an optional string. An empty string becomes NULL.
func (args *arguments) text(text string) *C.char {
	if text == "" {
		return nil
	}
	return args.name(text)
}

// name converts a required string. An empty string is passed on, for the gateway to reject.
func (args *arguments) name(name string) *C.char {
	if strings.IndexByte(name, 0) >= 0 {
		args.err = &Error{Kind: InvalidArgument, Text: "a name that contains a NUL byte cannot be passed to libtenfour: use the build tag tenfour_http"}
	}
	text := C.CString(name)
	args.held = append(args.held, unsafe.Pointer(text))
	return text
}

func (args *arguments) put(options *PutOptions) *C.tenfour_put_options {
	if options == nil {
		return nil
	}
	cOptions := &C.tenfour_put_options{
		struct_size:    C.sizeof_tenfour_put_options,
		if_match:       args.text(options.IfMatch),
		only_if_absent: C.bool(options.OnlyIfAbsent),
	}
	if count := len(options.Headers); count > 0 {
		// The memory must be zeroed, because Go's write barrier inspects the pointers that it overwrites.
		cOptions.headers = (*C.tenfour_header)(C.calloc(C.size_t(count), C.sizeof_tenfour_header))
		args.held = append(args.held, unsafe.Pointer(cOptions.headers))
		headers := unsafe.Slice((*C.tenfour_header)(unsafe.Pointer(cOptions.headers)), count)
		for name, value := range options.Headers {
			headers[cOptions.headers_count] = C.tenfour_header{name: args.name(name), value: args.name(value)}
			cOptions.headers_count++
		}
	}
	return cOptions
}

func (args *arguments) get(options *GetOptions) *C.tenfour_get_options {
	if options == nil {
		return nil
	}
	if options.Start < 0 || options.Length < 0 || options.Last < 0 {
		args.err = &Error{Kind: InvalidArgument, Text: "Start and Length must not be negative: use Last to read the end of an object"}
	}
	return &C.tenfour_get_options{
		struct_size:   C.sizeof_tenfour_get_options,
		start:         C.uint64_t(options.Start),
		length:        C.uint64_t(options.Length),
		last:          C.uint64_t(options.Last),
		if_match:      args.text(options.IfMatch),
		if_none_match: args.text(options.IfNoneMatch),
		version_id:    args.text(options.VersionID),
	}
}

// takeError converts a C error to a Go error and frees it. It returns nil for NULL.
func takeError(ctx context.Context, source *C.tenfour_error) error {
	if source == nil {
		return nil
	}
	defer C.tenfour_error_free(source)
	return toError(ctx, source)
}

func toError(ctx context.Context, source *C.tenfour_error) error {
	failure := &Error{
		Kind:           Kind(source.kind),
		Text:           C.GoString(source.text),
		Retryable:      bool(source.is_retryable),
		OutcomeUnknown: bool(source.outcome_unknown),
		Needed:         int64(source.needed),
	}
	if source.code != nil {
		failure.Code = C.GoString(source.code)
	}
	if failure.Kind == Cancelled {
		failure.cause = ctx.Err()
	}
	return failure
}

// milliseconds converts a duration, rounding up. A duration that is not positive becomes 0, which selects the default.
func milliseconds(duration time.Duration) C.uint32_t {
	if duration <= 0 {
		return 0
	}
	if duration > math.MaxUint32*time.Millisecond {
		return math.MaxUint32
	}
	return C.uint32_t((duration + time.Millisecond - 1) / time.Millisecond)
}

// natural replaces a negative number with 0, which selects the default.
func natural(number int) int {
	if number < 0 {
		return 0
	}
	return number
}

// NewClient connects to the first reachable gateway.
func NewClient(config Config) (*Client, error) {
	var args arguments
	defer args.free()
	endpoints := (**C.char)(C.calloc(C.size_t(len(config.Endpoints)+1), C.size_t(unsafe.Sizeof((*C.char)(nil)))))
	args.held = append(args.held, unsafe.Pointer(endpoints))
	for index, endpoint := range config.Endpoints {
		unsafe.Slice(endpoints, len(config.Endpoints))[index] = args.name(endpoint)
	}
	options := C.tenfour_client_options{
		struct_size:        C.sizeof_tenfour_client_options,
		endpoints:          endpoints,
		http:               args.text(config.HTTP),
		access_key:         args.text(config.AccessKey),
		secret_key:         args.text(config.SecretKey),
		session_token:      args.text(config.SessionToken),
		region:             args.text(config.Region),
		pool_bytes:         C.size_t(natural(config.PoolBytes)),
		connect_timeout_ms: milliseconds(config.ConnectTimeout),
		answer_timeout_ms:  milliseconds(config.AnswerTimeout),
		patience_ms:        milliseconds(config.retryTimeout()),
		attempts:           C.uint32_t(natural(config.Attempts)),
		overwrite:          C.bool(config.Overwrite),
		wire_encryption:    args.text(config.WireEncryption),
	}
	if config.CustomerKey != nil {
		key := C.CBytes(config.CustomerKey[:])
		args.held = append(args.held, key)
		options.customer_key = (*C.uint8_t)(key)
	}
	if args.err != nil {
		return nil, args.err
	}
	calls := config.Calls
	if calls <= 0 {
		calls = 64
	}
	client := &Client{slots: make(chan struct{}, calls), waitingSlots: make(chan struct{}, waitingReadsMax), closed: make(chan struct{})}
	if err := takeError(context.Background(), C.tenfour_client_new(&options, &client.c)); err != nil {
		return nil, err
	}
	client.endless = C.tenfour_call_new(nil, nil)
	return client, nil
}

// Close cancels the calls in progress and closes the connection. Later calls fail with Cancelled.
func (client *Client) Close() error {
	client.mutex.Lock()
	defer client.mutex.Unlock()
	if client.isClosed {
		return nil
	}
	client.isClosed = true
	close(client.closed)
	C.tenfour_call_cancel(client.endless)
	client.running.Wait()
	C.tenfour_client_free(client.c)
	C.tenfour_call_free(client.endless)
	return nil
}

// enter keeps the C client alive until the caller calls running.Done.
func (client *Client) enter() error {
	client.mutex.Lock()
	defer client.mutex.Unlock()
	if client.isClosed {
		return &Error{Kind: Cancelled, Text: "the client was closed"}
	}
	client.running.Add(1)
	return nil
}

// Transport returns the current transport: verbs, shm, tcp or http.
func (client *Client) Transport() (string, error) {
	var name *C.char
	err := client.do(context.Background(), &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_client_transport(client.c, &name, call)
	})
	if err != nil {
		return "", err
	}
	return C.GoString(name), nil
}

// do makes a call, and cancels it when its context ends or the client is closed.
func (client *Client) do(ctx context.Context, args *arguments, call func(*C.tenfour_call) *C.tenfour_error) error {
	return client.doInSlot(ctx, client.slots, args, call)
}

func (client *Client) doInSlot(ctx context.Context, slots chan struct{}, args *arguments, call func(*C.tenfour_call) *C.tenfour_error) error {
	if args.err != nil {
		return args.err
	}
	if err := client.enter(); err != nil {
		return err
	}
	defer client.running.Done()
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-client.closed:
		return &Error{Kind: Cancelled, Text: "the client was closed"}
	case <-ctx.Done():
	}
	if err := ctx.Err(); err != nil {
		return &Error{Kind: Cancelled, Text: "the call was cancelled", cause: err}
	}
	if ctx.Done() == nil {
		return takeError(ctx, call(client.endless))
	}
	cCall := C.tenfour_call_new(nil, nil)
	defer C.tenfour_call_free(cCall)
	finished, watched := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(watched)
		select {
		case <-ctx.Done():
		case <-client.closed:
		case <-finished:
			return
		}
		C.tenfour_call_cancel(cCall)
	}()
	cError := call(cCall)
	close(finished)
	<-watched
	return takeError(ctx, cError)
}

// start returns data, or a one-byte placeholder if it is empty, so that the address of the first element can be passed to C.
func start(data []byte) []byte {
	if len(data) == 0 {
		return []byte{0}
	}
	return data
}

func takeObject(source *C.tenfour_object) *Object {
	defer C.tenfour_object_free(source)
	return toObject(source)
}

func toObject(source *C.tenfour_object) *Object {
	object := &Object{
		Size:      int64(source.size),
		Start:     int64(source.start),
		Count:     int64(source.count),
		Modified:  millis(int64(source.modified_ms)),
		ETag:      C.GoString(source.etag),
		Transport: C.GoString(source.transport),
		Headers:   map[string]string{},
	}
	if source.version_id != nil {
		object.VersionID = C.GoString(source.version_id)
	}
	for _, header := range unsafe.Slice(source.headers, int(source.headers_count)) {
		object.Headers[C.GoString(header.name)] = C.GoString(header.value)
	}
	return object
}

// AllocateBuffer allocates a reusable buffer. Free it after use.
func (client *Client) AllocateBuffer(size int) (*Buffer, error) {
	buffer := &Buffer{}
	if size < 0 {
		return nil, &Error{Kind: InvalidArgument, Text: "the buffer size must not be negative"}
	}
	if err := client.enter(); err != nil {
		return nil, err
	}
	defer client.running.Done()
	if err := takeError(context.Background(), C.tenfour_buffer_new(client.c, C.size_t(size), &buffer.c)); err != nil {
		return nil, err
	}
	return buffer, nil
}

// Bytes returns the buffer's memory, which must not be used after Free.
func (buffer *Buffer) Bytes() []byte {
	return unsafe.Slice((*byte)(C.tenfour_buffer_data(buffer.c)), int(C.tenfour_buffer_size(buffer.c)))
}

// Free releases the buffer's memory.
func (buffer *Buffer) Free() {
	C.tenfour_buffer_free(buffer.c)
	buffer.c = nil
}

// PutObject stores an object of up to 5 GiB. On success, the object is durable and visible.
func (client *Client) PutObject(ctx context.Context, bucket, key string, data []byte, options *PutOptions) (*Object, error) {
	var args arguments
	defer args.free()
	var object *C.tenfour_object
	cBucket, cKey, from := args.name(bucket), args.name(key), start(data)
	cOptions := args.put(options)
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_put_object(client.c, cBucket, cKey, unsafe.Pointer(&from[0]), C.size_t(len(data)), cOptions, &object, call)
	})
	if err != nil {
		return nil, err
	}
	return takeObject(object), nil
}

// GetObject reads an object, or a range of it, into the start of into. The result's Count is the number of bytes read.
func (client *Client) GetObject(ctx context.Context, bucket, key string, into []byte, options *GetOptions) (*Object, error) {
	var args arguments
	defer args.free()
	var object *C.tenfour_object
	cBucket, cKey, to := args.name(bucket), args.name(key), start(into)
	cOptions := args.get(options)
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_get_object(client.c, cBucket, cKey, unsafe.Pointer(&to[0]), C.size_t(len(into)), cOptions, &object, call)
	})
	if err != nil {
		return nil, err
	}
	return takeObject(object), nil
}

// HeadObject returns an object's metadata.
func (client *Client) HeadObject(ctx context.Context, bucket, key string, options *GetOptions) (*Object, error) {
	var args arguments
	defer args.free()
	var object *C.tenfour_object
	cBucket, cKey, cOptions := args.name(bucket), args.name(key), args.get(options)
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_head_object(client.c, cBucket, cKey, cOptions, &object, call)
	})
	if err != nil {
		return nil, err
	}
	return takeObject(object), nil
}

// DeleteObject deletes an object. Deleting a missing object succeeds, unless IfMatch is set.
func (client *Client) DeleteObject(ctx context.Context, bucket, key string, options *DeleteOptions) error {
	var args arguments
	defer args.free()
	cBucket, cKey := args.name(bucket), args.name(key)
	cOptions := C.tenfour_delete_options{struct_size: C.sizeof_tenfour_delete_options}
	if options != nil {
		cOptions.if_match, cOptions.version_id = args.text(options.IfMatch), args.text(options.VersionID)
	}
	return client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_delete_object(client.c, cBucket, cKey, &cOptions, call)
	})
}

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

// Client is a client of one cluster, for one user.
type Client struct {
	c *C.tenfour_client
	// endless is how calls are made whose context never ends.
	endless *C.tenfour_call
	places  chan struct{}
	// mutex guards isClosed, and that nothing begins to run behind it.
	mutex    sync.Mutex
	isClosed bool
	closed   chan struct{}
	running  sync.WaitGroup
}

// Buffer is memory that is used again: an RDMA device gets to know it once. Calls with any part of Bytes profit.
type Buffer struct {
	c *C.tenfour_buffer
}

// Upload is an object on its way in parts. They take space until it is completed or aborted.
type Upload struct {
	client *Client
	c      *C.tenfour_upload
}

// arguments are texts and arrays for C, until they are freed.
type arguments struct {
	held []unsafe.Pointer
	err  error
}

func (given *arguments) free() {
	for _, memory := range given.held {
		C.free(memory)
	}
}

// text is NULL when it is empty.
func (given *arguments) text(text string) *C.char {
	if text == "" {
		return nil
	}
	return given.name(text)
}

// name may be empty: the gateway says what is wrong with it.
func (given *arguments) name(name string) *C.char {
	if strings.IndexByte(name, 0) >= 0 {
		given.err = &Error{Kind: InvalidArgument, Text: "a name that contains a NUL byte cannot be passed to libtenfour: use the build tag tenfour_http"}
	}
	text := C.CString(name)
	given.held = append(given.held, unsafe.Pointer(text))
	return text
}

func (given *arguments) put(options *PutOptions) *C.tenfour_put_options {
	if options == nil {
		return nil
	}
	told := &C.tenfour_put_options{
		struct_size:    C.sizeof_tenfour_put_options,
		if_match:       given.text(options.IfMatch),
		only_if_absent: C.bool(options.OnlyIfAbsent),
	}
	if count := len(options.Headers); count > 0 {
		// Zeroed: Go looks at the pointers that it replaces.
		told.headers = (*C.tenfour_header)(C.calloc(C.size_t(count), C.sizeof_tenfour_header))
		given.held = append(given.held, unsafe.Pointer(told.headers))
		headers := unsafe.Slice((*C.tenfour_header)(unsafe.Pointer(told.headers)), count)
		for name, value := range options.Headers {
			headers[told.headers_count] = C.tenfour_header{name: given.name(name), value: given.name(value)}
			told.headers_count++
		}
	}
	return told
}

func (given *arguments) get(options *GetOptions) *C.tenfour_get_options {
	if options == nil {
		return nil
	}
	if options.Start < 0 || options.Length < 0 || options.Last < 0 {
		given.err = &Error{Kind: InvalidArgument, Text: "Start and Length must not be negative: use Last to read the end of an object"}
	}
	return &C.tenfour_get_options{
		struct_size:   C.sizeof_tenfour_get_options,
		start:         C.uint64_t(options.Start),
		length:        C.uint64_t(options.Length),
		last:          C.uint64_t(options.Last),
		if_match:      given.text(options.IfMatch),
		if_none_match: given.text(options.IfNoneMatch),
		version_id:    given.text(options.VersionID),
	}
}

// failed is the error of C as one of Go, and nil when there is none.
func failed(ctx context.Context, told *C.tenfour_error) error {
	if told == nil {
		return nil
	}
	defer C.tenfour_error_free(told)
	return toError(ctx, told)
}

func toError(ctx context.Context, told *C.tenfour_error) error {
	failure := &Error{
		Kind:           Kind(told.kind),
		Text:           C.GoString(told.text),
		Retryable:      bool(told.is_retryable),
		OutcomeUnknown: bool(told.outcome_unknown),
		Needed:         int64(told.needed),
	}
	if told.code != nil {
		failure.Code = C.GoString(told.code)
	}
	if failure.Kind == Cancelled {
		failure.cause = ctx.Err()
	}
	return failure
}

// milliseconds is 0, which stands for the default, when there are none.
func milliseconds(duration time.Duration) C.uint32_t {
	if duration <= 0 {
		return 0
	}
	if duration > math.MaxUint32*time.Millisecond {
		return math.MaxUint32
	}
	return C.uint32_t((duration + time.Millisecond - 1) / time.Millisecond)
}

// natural is 0, which stands for the default, when a number is below it.
func natural(number int) int {
	if number < 0 {
		return 0
	}
	return number
}

// NewClient connects to the first gateway that can be reached.
func NewClient(config Config) (*Client, error) {
	var given arguments
	defer given.free()
	endpoints := (**C.char)(C.calloc(C.size_t(len(config.Endpoints)+1), C.size_t(unsafe.Sizeof((*C.char)(nil)))))
	given.held = append(given.held, unsafe.Pointer(endpoints))
	for index, endpoint := range config.Endpoints {
		unsafe.Slice(endpoints, len(config.Endpoints))[index] = given.name(endpoint)
	}
	options := C.tenfour_client_options{
		struct_size:        C.sizeof_tenfour_client_options,
		endpoints:          endpoints,
		http:               given.text(config.HTTP),
		access_key:         given.text(config.AccessKey),
		secret_key:         given.text(config.SecretKey),
		session_token:      given.text(config.SessionToken),
		region:             given.text(config.Region),
		pool_bytes:         C.size_t(natural(config.PoolBytes)),
		connect_timeout_ms: milliseconds(config.ConnectTimeout),
		answer_timeout_ms:  milliseconds(config.AnswerTimeout),
		patience_ms:        milliseconds(config.Patience),
		attempts:           C.uint32_t(natural(config.Attempts)),
		overwrite:          C.bool(config.Overwrite),
		wire_encryption:    given.text(config.WireEncryption),
	}
	if config.CustomerKey != nil {
		key := C.CBytes(config.CustomerKey[:])
		given.held = append(given.held, key)
		options.customer_key = (*C.uint8_t)(key)
	}
	if given.err != nil {
		return nil, given.err
	}
	calls := config.Calls
	if calls <= 0 {
		calls = 64
	}
	client := &Client{places: make(chan struct{}, calls), closed: make(chan struct{})}
	if err := failed(context.Background(), C.tenfour_client_new(&options, &client.c)); err != nil {
		return nil, err
	}
	client.endless = C.tenfour_call_new(nil, nil)
	return client, nil
}

// Close cancels calls that run, and ends the connection. Later calls are refused.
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

// enter keeps what C has of the client until running.Done.
func (client *Client) enter() error {
	client.mutex.Lock()
	defer client.mutex.Unlock()
	if client.isClosed {
		return &Error{Kind: Cancelled, Text: "the client was closed"}
	}
	client.running.Add(1)
	return nil
}

// Transport is what carries calls now: verbs, shm, tcp or http.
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
func (client *Client) do(ctx context.Context, given *arguments, call func(*C.tenfour_call) *C.tenfour_error) error {
	if given.err != nil {
		return given.err
	}
	if err := client.enter(); err != nil {
		return err
	}
	defer client.running.Done()
	select {
	case client.places <- struct{}{}:
		defer func() { <-client.places }()
	case <-client.closed:
		return &Error{Kind: Cancelled, Text: "the client was closed"}
	case <-ctx.Done():
	}
	if err := ctx.Err(); err != nil {
		return &Error{Kind: Cancelled, Text: "the call was cancelled", cause: err}
	}
	if ctx.Done() == nil {
		return failed(ctx, call(client.endless))
	}
	how := C.tenfour_call_new(nil, nil)
	defer C.tenfour_call_free(how)
	through, watched := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(watched)
		select {
		case <-ctx.Done():
		case <-client.closed:
		case <-through:
			return
		}
		C.tenfour_call_cancel(how)
	}()
	told := call(how)
	close(through)
	<-watched
	return failed(ctx, told)
}

// start is where data begins; C takes no address of nothing.
func start(data []byte) []byte {
	if len(data) == 0 {
		return []byte{0}
	}
	return data
}

func shown(told *C.tenfour_object) *Object {
	defer C.tenfour_object_free(told)
	return toObject(told)
}

func toObject(told *C.tenfour_object) *Object {
	object := &Object{
		Size:      int64(told.size),
		Start:     int64(told.start),
		Count:     int64(told.count),
		Modified:  millis(int64(told.modified_ms)),
		ETag:      C.GoString(told.etag),
		Transport: C.GoString(told.transport),
		Headers:   map[string]string{},
	}
	if told.version_id != nil {
		object.VersionID = C.GoString(told.version_id)
	}
	for _, header := range unsafe.Slice(told.headers, int(told.headers_count)) {
		object.Headers[C.GoString(header.name)] = C.GoString(header.value)
	}
	return object
}

// AllocateBuffer returns new memory that is used again, until it is freed.
func (client *Client) AllocateBuffer(size int) (*Buffer, error) {
	buffer := &Buffer{}
	if size < 0 {
		return nil, &Error{Kind: InvalidArgument, Text: "the buffer size must not be negative"}
	}
	if err := client.enter(); err != nil {
		return nil, err
	}
	defer client.running.Done()
	if err := failed(context.Background(), C.tenfour_buffer_new(client.c, C.size_t(size), &buffer.c)); err != nil {
		return nil, err
	}
	return buffer, nil
}

// Bytes is the memory. It must not be used after Free.
func (buffer *Buffer) Bytes() []byte {
	return unsafe.Slice((*byte)(C.tenfour_buffer_data(buffer.c)), int(C.tenfour_buffer_size(buffer.c)))
}

// Free gives the memory back.
func (buffer *Buffer) Free() {
	C.tenfour_buffer_free(buffer.c)
	buffer.c = nil
}

// PutObject stores an object of up to 5 GiB. When it returns no error, the object is durable and visible.
func (client *Client) PutObject(ctx context.Context, bucket, key string, data []byte, options *PutOptions) (*Object, error) {
	var given arguments
	defer given.free()
	var object *C.tenfour_object
	named, in, from := given.name(bucket), given.name(key), start(data)
	how := given.put(options)
	err := client.do(ctx, &given, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_put_object(client.c, named, in, unsafe.Pointer(&from[0]), C.size_t(len(data)), how, &object, call)
	})
	if err != nil {
		return nil, err
	}
	return shown(object), nil
}

// GetObject reads an object, or a range of it, to the beginning of a slice; Count of what it returns says how many bytes.
func (client *Client) GetObject(ctx context.Context, bucket, key string, into []byte, options *GetOptions) (*Object, error) {
	var given arguments
	defer given.free()
	var object *C.tenfour_object
	named, in, to := given.name(bucket), given.name(key), start(into)
	how := given.get(options)
	err := client.do(ctx, &given, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_get_object(client.c, named, in, unsafe.Pointer(&to[0]), C.size_t(len(into)), how, &object, call)
	})
	if err != nil {
		return nil, err
	}
	return shown(object), nil
}

// HeadObject returns what is known of an object.
func (client *Client) HeadObject(ctx context.Context, bucket, key string, options *GetOptions) (*Object, error) {
	var given arguments
	defer given.free()
	var object *C.tenfour_object
	named, in, how := given.name(bucket), given.name(key), given.get(options)
	err := client.do(ctx, &given, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_head_object(client.c, named, in, how, &object, call)
	})
	if err != nil {
		return nil, err
	}
	return shown(object), nil
}

// DeleteObject removes an object; it succeeds when there is none, unless IfMatch wants one.
func (client *Client) DeleteObject(ctx context.Context, bucket, key string, options *DeleteOptions) error {
	var given arguments
	defer given.free()
	named, in := given.name(bucket), given.name(key)
	how := C.tenfour_delete_options{struct_size: C.sizeof_tenfour_delete_options}
	if options != nil {
		how.if_match, how.version_id = given.text(options.IfMatch), given.text(options.VersionID)
	}
	return client.do(ctx, &given, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_delete_object(client.c, named, in, &how, call)
	})
}

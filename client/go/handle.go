package tenfour

import (
	"context"
	"io"
	"sync"
)

// OpenOptions are the options of Open, OpenMany and OpenPrefix; nil selects the defaults.
type OpenOptions struct {
	// VersionID names an older version. Only Open accepts it.
	VersionID string
	// OneSided has the gateway load the object, if it can, so that reads over shm and verbs bypass its CPU.
	OneSided bool
}

// Handle is an open version of an object. Reads through it need no metadata lookup, and return that version even after an overwrite. If the version
// is no longer available, they fail with PreconditionFailed and the code StaleHandle.
//
// It is an io.ReaderAt, for any number of goroutines; io.NewSectionReader makes it an io.ReadSeeker. Close it after use.
type Handle struct {
	// Key is the object's key, and Object the metadata of the opened version.
	Key    string
	Object *Object

	client *Client
	// mutex is held shared by calls, and exclusively by Close.
	mutex    sync.RWMutex
	isClosed bool
	source   handleSource
}

// OpenResult is the outcome of opening one key: either Handle or Err is set.
type OpenResult struct {
	Handle *Handle
	Err    error
}

// View is a range of an open object. It may outlive its handle.
type View struct {
	// Bytes must not be modified, nor used after Free: it may be a read-only mapping.
	Bytes []byte
	free  func()
}

// Free releases the view's memory.
func (view *View) Free() {
	if view.free != nil {
		view.free()
	}
	*view = View{}
}

// ReadAt implements io.ReaderAt.
func (handle *Handle) ReadAt(into []byte, offset int64) (int, error) {
	return handle.ReadAtContext(context.Background(), into, offset)
}

// ReadAtContext is like ReadAt, but ends when its context does.
func (handle *Handle) ReadAtContext(ctx context.Context, into []byte, offset int64) (count int, err error) {
	err = handle.use(offset, int64(len(into)), func(length int64) error {
		count = int(length)
		return handle.read(ctx, into[:length], offset)
	})
	if err != nil {
		return 0, err
	}
	if count < len(into) {
		return count, io.EOF
	}
	return count, nil
}

// View returns up to length bytes from offset, without a copy if the mode is "mapped". Free it after use.
func (handle *Handle) View(ctx context.Context, offset, length int64) (view *View, err error) {
	err = handle.use(offset, length, func(length int64) (err error) {
		view, err = handle.view(ctx, offset, length)
		return err
	})
	return view, err
}

// Load loads the object for one-sided reads, or fails with the code OneSidedUnavailable and the reason. Reads then still work, by requests.
func (handle *Handle) Load(ctx context.Context) error {
	return handle.use(0, 0, func(int64) error { return handle.load(ctx) })
}

// Mode returns how reads are served now: "mapped", "rdma-read", "request", "unpinned" (by conditional GETs) or "closed".
func (handle *Handle) Mode() string {
	handle.mutex.RLock()
	defer handle.mutex.RUnlock()
	if handle.isClosed {
		return "closed"
	}
	return handle.mode()
}

// Close waits for running calls, and releases the version. Later calls fail with the code NoSuchHandle.
func (handle *Handle) Close() error {
	handle.mutex.Lock()
	defer handle.mutex.Unlock()
	if !handle.isClosed {
		handle.isClosed = true
		handle.release()
	}
	return nil
}

// use keeps the handle open during call, to which it passes the length of the range within the object.
func (handle *Handle) use(offset, length int64, call func(length int64) error) error {
	if offset < 0 || length < 0 {
		return &Error{Kind: InvalidArgument, Text: "offset and length must not be negative"}
	}
	handle.mutex.RLock()
	defer handle.mutex.RUnlock()
	if handle.isClosed {
		return &Error{Kind: InvalidRequest, Code: "NoSuchHandle", Text: "NoSuchHandle: the handle is closed"}
	}
	switch remaining := handle.Object.Size - offset; {
	case remaining < 0:
		length = 0
	case remaining < length:
		length = remaining
	}
	return call(length)
}

// Open opens an object.
func (client *Client) Open(ctx context.Context, bucket, key string, options *OpenOptions) (*Handle, error) {
	if options == nil {
		options = &OpenOptions{}
	}
	return client.open(ctx, bucket, key, options)
}

// OpenMany opens any number of objects, and returns a result for each key, in order.
func (client *Client) OpenMany(ctx context.Context, bucket string, keys []string, options *OpenOptions) ([]OpenResult, error) {
	if err := rejectVersion(options); err != nil {
		return nil, err
	}
	return client.openMany(ctx, bucket, keys, options != nil && options.OneSided)
}

// OpenPrefix opens all objects whose keys start with prefix, in key order. It skips objects that are deleted meanwhile; any other failure closes
// all the handles.
func (client *Client) OpenPrefix(ctx context.Context, bucket, prefix string, options *OpenOptions) ([]*Handle, error) {
	if err := rejectVersion(options); err != nil {
		return nil, err
	}
	return client.openPrefix(ctx, bucket, prefix, options != nil && options.OneSided)
}

func rejectVersion(options *OpenOptions) error {
	if options != nil && options.VersionID != "" {
		return &Error{Kind: InvalidArgument, Text: "a VersionID belongs to one object: pass it to Open, or omit it"}
	}
	return nil
}

//go:build cgo && !tenfour_http

package tenfour

// #include <tenfour.h>
import "C"

import (
	"context"
	"unsafe"
)

type handleSource = *C.tenfour_handle

func (client *Client) open(ctx context.Context, bucket, key string, options *OpenOptions) (*Handle, error) {
	var args arguments
	defer args.free()
	cBucket, cKey := args.name(bucket), args.name(key)
	cOptions := C.tenfour_open_options{struct_size: C.sizeof_tenfour_open_options, version_id: args.text(options.VersionID), one_sided: C.bool(options.OneSided)}
	var source *C.tenfour_handle
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_open(client.c, cBucket, cKey, &cOptions, &source, call)
	})
	if err != nil {
		return nil, err
	}
	return &Handle{Key: key, Object: takeObject(C.tenfour_handle_object(source)), client: client, source: source}, nil
}

func (client *Client) openMany(ctx context.Context, bucket string, keys []string, oneSided bool) ([]OpenResult, error) {
	var args arguments
	defer args.free()
	// One more, so that an empty list has an address.
	cKeys := make([]*C.char, len(keys)+1)
	for index, key := range keys {
		cKeys[index] = args.name(key)
	}
	cBucket := args.name(bucket)
	cOptions := C.tenfour_open_options{struct_size: C.sizeof_tenfour_open_options, one_sided: C.bool(oneSided)}
	var batch *C.tenfour_batch
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_open_many(client.c, cBucket, &cKeys[0], C.size_t(len(keys)), &cOptions, &batch, call)
	})
	if err != nil {
		return nil, err
	}
	defer C.tenfour_batch_free(batch)
	results := make([]OpenResult, len(keys))
	for index, result := range unsafe.Slice(batch.results, int(batch.count)) {
		if result.error != nil {
			results[index].Err = toError(ctx, result.error)
		} else {
			results[index].Handle = &Handle{Key: keys[index], Object: toObject(result.object), client: client, source: result.handle}
		}
	}
	return results, nil
}

func (client *Client) openPrefix(ctx context.Context, bucket, prefix string, oneSided bool) ([]*Handle, error) {
	var args arguments
	defer args.free()
	cBucket, cPrefix := args.name(bucket), args.name(prefix)
	cOptions := C.tenfour_open_options{struct_size: C.sizeof_tenfour_open_options, one_sided: C.bool(oneSided)}
	var batch *C.tenfour_batch
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_open_prefix(client.c, cBucket, cPrefix, &cOptions, &batch, call)
	})
	if err != nil {
		return nil, err
	}
	defer C.tenfour_batch_free(batch)
	var handles []*Handle
	for _, result := range unsafe.Slice(batch.results, int(batch.count)) {
		var length C.size_t
		cKey := C.tenfour_handle_key(result.handle, &length)
		handles = append(handles, &Handle{Key: C.GoStringN(cKey, C.int(length)), Object: toObject(result.object), client: client, source: result.handle})
	}
	return handles, nil
}

func (handle *Handle) read(ctx context.Context, into []byte, offset int64) error {
	data := start(into)
	return handle.client.do(ctx, &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_handle_read(handle.source, C.uint64_t(offset), unsafe.Pointer(&data[0]), C.size_t(len(into)), nil, call)
	})
}

func (handle *Handle) view(ctx context.Context, offset, length int64) (*View, error) {
	var view *C.tenfour_view
	err := handle.client.do(ctx, &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_handle_view(handle.source, C.uint64_t(offset), C.size_t(length), &view, call)
	})
	if err != nil {
		return nil, err
	}
	return &View{Bytes: unsafe.Slice((*byte)(view.data), int(view.size)), free: func() { C.tenfour_view_free(view) }}, nil
}

func (handle *Handle) load(ctx context.Context) error {
	return handle.client.do(ctx, &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_handle_load(handle.source, call)
	})
}

func (handle *Handle) mode() string { return C.GoString(C.tenfour_handle_mode(handle.source)) }

func (handle *Handle) release() {
	// This fails only if the client is closed, which has already released the version.
	_ = handle.client.do(context.Background(), &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_handle_close(handle.source, call)
	})
	C.tenfour_handle_free(handle.source)
	handle.source = nil
}

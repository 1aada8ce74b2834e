//go:build cgo && !tenfour_http

package tenfour

// #include <tenfour.h>
import "C"

import (
	"context"
	"unsafe"
)

// NewUpload starts a multipart upload. Call Complete or Abort, and then Close.
func (client *Client) NewUpload(ctx context.Context, bucket, key string, options *PutOptions) (*Upload, error) {
	var args arguments
	defer args.free()
	upload := &Upload{client: client}
	cBucket, cKey, cOptions := args.name(bucket), args.name(key), args.put(options)
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_upload_new(client.c, cBucket, cKey, cOptions, &upload.c, call)
	})
	if err != nil {
		return nil, err
	}
	return upload, nil
}

// Part uploads part number (1 to 10,000). Parts may be uploaded concurrently and in any order. Every part but the last must have 5 MiB to 5 GiB.
func (upload *Upload) Part(ctx context.Context, number int, data []byte) error {
	from := start(data)
	return upload.client.do(ctx, &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_upload_part(upload.c, C.uint32_t(number), unsafe.Pointer(&from[0]), C.size_t(len(data)), call)
	})
}

// Complete assembles the uploaded parts into the object.
func (upload *Upload) Complete(ctx context.Context) (*Object, error) {
	var object *C.tenfour_object
	err := upload.client.do(ctx, &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_upload_complete(upload.c, &object, call)
	})
	if err != nil {
		return nil, err
	}
	return takeObject(object), nil
}

// Abort cancels the upload and deletes its parts.
func (upload *Upload) Abort(ctx context.Context) error {
	return upload.client.do(ctx, &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_upload_abort(upload.c, call)
	})
}

// ID returns the upload id, with which any S3 client can abort the upload.
func (upload *Upload) ID() string { return C.GoString(C.tenfour_upload_id(upload.c)) }

// Close releases the upload's local resources. It does not complete or abort the upload.
func (upload *Upload) Close() {
	C.tenfour_upload_free(upload.c)
	upload.c = nil
}

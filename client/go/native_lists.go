//go:build cgo && !tenfour_http

package tenfour

// #include <tenfour.h>
import "C"

import (
	"context"
	"unsafe"
)

func entries(source *C.tenfour_listing) []Entry {
	found := make([]Entry, 0, int(source.count))
	for _, entry := range unsafe.Slice(source.entries, int(source.count)) {
		next := Entry{
			Key:      C.GoStringN(entry.key, C.int(entry.key_length)),
			IsPrefix: bool(entry.is_prefix),
			IsLatest: bool(entry.is_latest),
			IsMarker: bool(entry.is_marker),
			Size:     int64(entry.size),
			Modified: millis(int64(entry.modified_ms)),
		}
		if entry.etag != nil {
			next.ETag = C.GoString(entry.etag)
		}
		if entry.version_id != nil {
			next.VersionID = C.GoString(entry.version_id)
		}
		found = append(found, next)
	}
	return found
}

// page returns one page of a listing, and the token for the next page.
func (client *Client) page(ctx context.Context, bucket string, options *ListOptions, token string) ([]Entry, string, error) {
	var args arguments
	defer args.free()
	cBucket := args.name(bucket)
	cOptions := C.tenfour_list_options{
		struct_size: C.sizeof_tenfour_list_options,
		prefix:      args.text(options.Prefix),
		delimiter:   args.text(options.Delimiter),
		start_after: args.text(options.StartAfter),
		token:       args.text(token),
		versions:    C.bool(options.Versions),
	}
	var listing *C.tenfour_listing
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_list_objects(client.c, cBucket, &cOptions, &listing, call)
	})
	if err != nil {
		return nil, "", err
	}
	defer C.tenfour_listing_free(listing)
	next := ""
	if listing.next != nil {
		next = C.GoString(listing.next)
	}
	return entries(listing), next, nil
}

// CreateBucket creates a bucket. It also succeeds if you already own the bucket.
func (client *Client) CreateBucket(ctx context.Context, bucket string) error {
	var args arguments
	defer args.free()
	cBucket := args.name(bucket)
	return client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_create_bucket(client.c, cBucket, call)
	})
}

// DeleteBucket deletes an empty bucket.
func (client *Client) DeleteBucket(ctx context.Context, bucket string) error {
	var args arguments
	defer args.free()
	cBucket := args.name(bucket)
	return client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_delete_bucket(client.c, cBucket, call)
	})
}

// ListBuckets returns the buckets that are visible to the user. Each entry's Modified is the bucket's creation time.
func (client *Client) ListBuckets(ctx context.Context) ([]Entry, error) {
	var listing *C.tenfour_listing
	err := client.do(ctx, &arguments{}, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_list_buckets(client.c, &listing, call)
	})
	if err != nil {
		return nil, err
	}
	defer C.tenfour_listing_free(listing)
	return entries(listing), nil
}

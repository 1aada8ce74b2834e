//go:build cgo && !tenfour_http

package tenfour

// #include <stdlib.h>
// #include <tenfour.h>
import "C"

import (
	"context"
	"errors"
	"unsafe"
)

// batchedObjectBytesMax is the largest object that libtenfour sends in a batch. PutMany has to copy those, because C must not be given an array of
// Go pointers.
const batchedObjectBytesMax = 256 << 10

// guessedItemBytes is the buffer space per item in the first request of ReadMany, when no sizes are known yet.
const guessedItemBytes = 16 << 10

func toResult(ctx context.Context, result *C.tenfour_result) Result {
	if result.error != nil {
		return Result{Err: toError(ctx, result.error)}
	}
	return Result{Object: toObject(result.object)}
}

func (client *Client) getMany(ctx context.Context, bucket string, items []GetItem, into []byte) ([]Result, error) {
	var args arguments
	defer args.free()
	// One more, so that an empty batch has an address.
	cItems := make([]C.tenfour_get_item, len(items)+1)
	for index, item := range items {
		cItems[index] = C.tenfour_get_item{key: args.name(item.Key), start: C.uint64_t(item.Start), length: C.uint64_t(item.Length), last: C.uint64_t(item.Last)}
	}
	var batch *C.tenfour_batch
	cBucket, data := args.name(bucket), start(into)
	err := client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_get_many(client.c, cBucket, &cItems[0], C.size_t(len(items)), unsafe.Pointer(&data[0]), C.size_t(len(into)), &batch, call)
	})
	if err != nil {
		return nil, err
	}
	defer C.tenfour_batch_free(batch)
	results := make([]Result, len(items))
	for index, result := range unsafe.Slice(batch.results, int(batch.count)) {
		if results[index] = toResult(ctx, result); results[index].Err == nil {
			end := int64(result.offset) + results[index].Object.Count
			results[index].Data = into[result.offset:end:end]
		}
	}
	return results, nil
}

func (client *Client) readMany(ctx context.Context, bucket string, items []GetItem) ([]Result, error) {
	results, err := client.getMany(ctx, bucket, items, make([]byte, len(items)*guessedItemBytes))
	if err != nil {
		return nil, err
	}
	// One more request is enough, unless the objects keep growing.
	for attempt := 0; attempt < 5; attempt++ {
		var indexes []int
		var pending []GetItem
		var neededBytes int64
		for index, result := range results {
			var failure *Error
			if errors.As(result.Err, &failure) && failure.Kind == BufferTooSmall {
				indexes, pending, neededBytes = append(indexes, index), append(pending, items[index]), failure.Needed
			}
		}
		if len(pending) == 0 {
			break
		}
		retried, err := client.getMany(ctx, bucket, pending, make([]byte, neededBytes))
		if err != nil {
			return nil, err
		}
		for position, index := range indexes {
			results[index] = retried[position]
		}
	}
	return results, nil
}

// putTogether stores the small items and sets their results. It returns the indexes of the others.
func (client *Client) putTogether(ctx context.Context, bucket string, items []PutItem, results []Result) (remaining []int, err error) {
	var args arguments
	defer args.free()
	var indexes []int
	var cItems []C.tenfour_put_item
	for index, item := range items {
		if len(item.Data) > batchedObjectBytesMax {
			remaining = append(remaining, index)
			continue
		}
		cItem := C.tenfour_put_item{key: args.name(item.Key), data: C.CBytes(item.Data), size: C.size_t(len(item.Data))}
		args.held = append(args.held, cItem.data)
		if item.Options != nil {
			cItem.options = (*C.tenfour_put_options)(C.calloc(1, C.sizeof_tenfour_put_options))
			args.held = append(args.held, unsafe.Pointer(cItem.options))
			*cItem.options = *args.put(item.Options)
		}
		indexes, cItems = append(indexes, index), append(cItems, cItem)
	}
	if len(cItems) == 0 {
		return remaining, nil
	}
	var batch *C.tenfour_batch
	cBucket := args.name(bucket)
	err = client.do(ctx, &args, func(call *C.tenfour_call) *C.tenfour_error {
		return C.tenfour_put_many(client.c, cBucket, &cItems[0], C.size_t(len(cItems)), &batch, call)
	})
	if err != nil {
		return nil, err
	}
	defer C.tenfour_batch_free(batch)
	for position, result := range unsafe.Slice(batch.results, int(batch.count)) {
		results[indexes[position]] = toResult(ctx, result)
	}
	return remaining, nil
}

//go:build !cgo || tenfour_http

package tenfour

import (
	"context"
	"fmt"
	"sync"
)

// itemTimeoutBytes is the size that an item's timeout allows for, since its real size is not known when the request starts.
const itemTimeoutBytes = 16 << 20

// getEach sends one GET per item. Once a response's length is known, allocate provides the memory for it.
func (client *Client) getEach(ctx context.Context, bucket string, items []GetItem, allocate func(count int64) ([]byte, error)) ([]Result, error) {
	results := make([]Result, len(items))
	concurrently(len(items), func(index int) {
		item, result := items[index], &results[index]
		var data []byte
		claim := func(count int64) (_ []byte, err error) {
			// A retry reuses the memory of the attempt before.
			if count > int64(len(data)) {
				if data, err = allocate(count); err != nil {
					return nil, err
				}
			}
			data = data[:count:count]
			return data, nil
		}
		options := &GetOptions{Start: item.Start, Length: item.Length, Last: item.Last}
		if result.Object, result.Err = client.get(ctx, bucket, item.Key, options, itemTimeoutBytes, claim); result.Err == nil {
			result.Data = data
		}
	})
	if err := ctx.Err(); err != nil {
		return nil, &Error{Kind: Cancelled, Text: "the call was cancelled", cause: err}
	}
	return results, nil
}

func (client *Client) getMany(ctx context.Context, bucket string, items []GetItem, into []byte) ([]Result, error) {
	var mutex sync.Mutex
	var missingBytes int64
	var oversized []*Error
	results, err := client.getEach(ctx, bucket, items, func(count int64) (data []byte, err error) {
		mutex.Lock()
		defer mutex.Unlock()
		if count > int64(len(into)) {
			text := fmt.Sprintf("this batch item needs %d bytes, more than is left in the buffer: pass a larger buffer, or request fewer items", count)
			failure := &Error{Kind: BufferTooSmall, Code: "BufferTooSmall", Text: text}
			missingBytes, oversized = missingBytes+count, append(oversized, failure)
			return nil, failure
		}
		data, into = into[:count], into[count:]
		return data, nil
	})
	for _, failure := range oversized {
		failure.Needed = missingBytes
	}
	return results, err
}

func (client *Client) readMany(ctx context.Context, bucket string, items []GetItem) ([]Result, error) {
	return client.getEach(ctx, bucket, items, func(count int64) ([]byte, error) { return make([]byte, count), nil })
}

// putTogether leaves all items to single PUTs.
func (client *Client) putTogether(_ context.Context, _ string, items []PutItem, _ []Result) (remaining []int, err error) {
	for index := range items {
		remaining = append(remaining, index)
	}
	return remaining, nil
}

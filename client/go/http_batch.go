//go:build !cgo || tenfour_http

package tenfour

import (
	"context"
	"fmt"
	"sync"
)

// getMany sends one GET per item. Each claims its part of the buffer once its response's length is known.
func (client *Client) getMany(ctx context.Context, bucket string, items []GetItem, into []byte) ([]Result, error) {
	var mutex sync.Mutex
	var missingBytes int64
	var oversized []*Error
	results := make([]Result, len(items))
	concurrently(len(items), func(index int) {
		item, result := items[index], &results[index]
		var claimed []byte
		claim := func(count int64) ([]byte, error) {
			mutex.Lock()
			defer mutex.Unlock()
			switch {
			case count <= int64(len(claimed)): // a retry
				claimed = claimed[:count:count]
			case count <= int64(len(into)):
				claimed, into = into[:count:count], into[count:]
			default:
				text := fmt.Sprintf("the item has %d bytes, which do not fit in the rest of the buffer: pass a larger buffer, or request fewer items", count)
				failure := &Error{Kind: BufferTooSmall, Code: "BufferTooSmall", Text: text}
				missingBytes, oversized = missingBytes+count, append(oversized, failure)
				return nil, failure
			}
			return claimed, nil
		}
		mutex.Lock()
		freeBytes := len(into)
		mutex.Unlock()
		options := &GetOptions{Start: item.Start, Length: item.Length, Last: item.Last}
		if result.Object, result.Err = client.get(ctx, bucket, item.Key, options, freeBytes, claim); result.Err == nil {
			result.Data = claimed
		}
	})
	if err := ctx.Err(); err != nil {
		return nil, &Error{Kind: Cancelled, Text: "the call was cancelled", cause: err}
	}
	for _, failure := range oversized {
		failure.Needed = missingBytes
	}
	return results, nil
}

// putTogether leaves all items to single PUTs.
func (client *Client) putTogether(_ context.Context, _ string, items []PutItem, _ []Result) (remaining []int, err error) {
	for index := range items {
		remaining = append(remaining, index)
	}
	return remaining, nil
}

package tenfour

import (
	"context"
	"fmt"
	"sync"
)

// MaxBatchItems is the maximum number of items of one GetMany, ReadMany or PutMany.
const MaxBatchItems = 1024

// singleRequestsMax is the number of requests in flight for items that are not sent as a batch.
const singleRequestsMax = 16

// GetItem names an object, or a range of it as in GetOptions.
type GetItem struct {
	Key                 string
	Start, Length, Last int64
}

// PutItem is an object to store. Options may be nil.
type PutItem struct {
	Key     string
	Data    []byte
	Options *PutOptions
}

// Result is the outcome of one item of a batch. If Err is set, the other fields are nil.
type Result struct {
	Object *Object
	// Data holds the bytes that were read. It is a slice of the batch's buffer.
	Data []byte
	Err  error
}

// GetMany reads up to MaxBatchItems items into one buffer, and returns a result for each, in order. A batch is not a snapshot, and a missing or
// denied key fails only its own item. An item that does not fit fails with BufferTooSmall, and its Needed is the total size of all such items.
func (client *Client) GetMany(ctx context.Context, bucket string, items []GetItem, into []byte) ([]Result, error) {
	if err := checkGetItems(items); err != nil {
		return nil, err
	}
	return client.getMany(ctx, bucket, items, into)
}

// ReadMany is like GetMany, but allocates the memory.
func (client *Client) ReadMany(ctx context.Context, bucket string, items []GetItem) ([]Result, error) {
	if err := checkGetItems(items); err != nil {
		return nil, err
	}
	return client.readMany(ctx, bucket, items)
}

// PutMany stores up to MaxBatchItems objects concurrently, and returns a result for each, in order. A batch is not a transaction: each object is
// committed separately, so check each result's Err. Use PutObject if you need the VersionID.
func (client *Client) PutMany(ctx context.Context, bucket string, items []PutItem) ([]Result, error) {
	if err := checkItemCount(len(items)); err != nil {
		return nil, err
	}
	results := make([]Result, len(items))
	remaining, err := client.putTogether(ctx, bucket, items, results)
	if err != nil {
		return nil, err
	}
	concurrently(len(remaining), func(position int) {
		index := remaining[position]
		results[index].Object, results[index].Err = client.PutObject(ctx, bucket, items[index].Key, items[index].Data, items[index].Options)
	})
	return results, nil
}

func checkGetItems(items []GetItem) error {
	for _, item := range items {
		if item.Start < 0 || item.Length < 0 || item.Last < 0 || (item.Last > 0 && (item.Start > 0 || item.Length > 0)) {
			return &Error{Kind: InvalidArgument, Text: fmt.Sprintf("invalid range in %+v: set either Last, or Start and Length, and none negative", item)}
		}
	}
	return checkItemCount(len(items))
}

func checkItemCount(count int) error {
	if count > MaxBatchItems {
		return &Error{Kind: InvalidArgument, Text: fmt.Sprintf("a batch is limited to %d items, got %d: split it into several calls", MaxBatchItems, count)}
	}
	return nil
}

// concurrently calls task with each index below count, and waits for all calls.
func concurrently(count int, task func(index int)) {
	var tasks sync.WaitGroup
	slots := make(chan struct{}, singleRequestsMax)
	for index := 0; index < count; index++ {
		slots <- struct{}{}
		tasks.Add(1)
		go func(index int) {
			defer tasks.Done()
			task(index)
			<-slots
		}(index)
	}
	tasks.Wait()
}

package tenfour

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand"
	"testing"
	"testing/iotest"
)

func randomBytes(size int) []byte {
	data := make([]byte, size)
	rand.Read(data)
	return data
}

func TestBatchItemsSucceedAndFailSeparately(t *testing.T) {
	client, ctx := connected(t), context.Background()
	var objects []PutItem
	var items []GetItem
	for index, size := range []int{0, 1, 4096, 100_000, 600_000} {
		key := fmt.Sprint("batch/", index)
		defer client.DeleteObject(ctx, bucket, key, nil)
		objects = append(objects, PutItem{Key: key, Data: randomBytes(size), Options: &PutOptions{Headers: map[string]string{"x-amz-meta-key": key}}})
		items = append(items, GetItem{Key: key})
	}
	results, err := client.PutMany(ctx, bucket, objects)
	must(t, err)
	for _, result := range results {
		must(t, result.Err)
	}
	results, err = client.PutMany(ctx, bucket, []PutItem{{Key: "batch/1", Options: &PutOptions{OnlyIfAbsent: true}}, objects[2]})
	must(t, err)
	isKind(t, results[0].Err, PreconditionFailed)
	must(t, results[1].Err)

	results, err = client.ReadMany(ctx, bucket, append(items, GetItem{Key: "batch/missing"}, GetItem{Key: "batch/2", Last: 7}))
	must(t, err)
	for index, object := range objects {
		must(t, results[index].Err)
		if !bytes.Equal(results[index].Data, object.Data) || results[index].Object.Headers["x-amz-meta-key"] != object.Key {
			t.Fatalf("%s differs: %+v", object.Key, results[index].Object)
		}
	}
	isKind(t, results[5].Err, NotFound)
	if !bytes.Equal(results[6].Data, objects[2].Data[4089:]) {
		t.Fatalf("wrong suffix: %+v", results[6])
	}

	results, err = client.ReadMany(ctx, bucket, []GetItem{{Key: "batch/2", Start: 5, Length: math.MaxInt64}})
	must(t, err)
	if !bytes.Equal(results[0].Data, objects[2].Data[5:]) {
		t.Fatalf("wrong data for an unlimited length: %+v", results[0])
	}

	results, err = client.GetMany(ctx, bucket, items, make([]byte, 5000))
	must(t, err)
	must(t, results[2].Err)
	if needed := isKind(t, results[3].Err, BufferTooSmall).Needed; needed != 700_000 {
		t.Fatalf("Needed is %d", needed)
	}
	_, err = client.GetMany(ctx, bucket, make([]GetItem, MaxBatchItems+1), nil)
	isKind(t, err, InvalidArgument)
	results, err = client.ReadMany(ctx, bucket, nil)
	if err != nil || len(results) != 0 {
		t.Fatal(results, err)
	}
}

func TestHandleReadsOnlyItsVersion(t *testing.T) {
	client, ctx, data := connected(t), context.Background(), randomBytes(300_000)
	_, err := client.PutObject(ctx, bucket, "open/a", data, nil)
	must(t, err)
	defer client.DeleteObject(ctx, bucket, "open/a", nil)
	transport, err := client.Transport()
	must(t, err)
	handles, err := client.OpenPrefix(ctx, bucket, "open/", &OpenOptions{OneSided: true})
	must(t, err)
	handle := handles[0]
	if expected := map[string]string{"shm": "mapped", "tcp": "request", "http": "unpinned"}[transport]; len(handles) != 1 || handle.Mode() != expected {
		t.Fatalf("%d handles, mode %s over %s", len(handles), handle.Mode(), transport)
	}
	must(t, iotest.TestReader(io.NewSectionReader(handle, 1000, 20), data[1000:1020]))
	into := make([]byte, 400_000)
	if count, err := handle.ReadAt(into, 5); err != io.EOF || !bytes.Equal(into[:count], data[5:]) {
		t.Fatal(count, err)
	}
	view, err := handle.View(ctx, 7, 1<<40)
	must(t, err)
	defer view.Free()

	_, err = client.PutObject(ctx, bucket, "open/a", []byte("new"), nil)
	must(t, err)
	if _, err = handle.ReadAt(into[:100], 50); transport == "http" {
		if code := isKind(t, err, PreconditionFailed).Code; code != "StaleHandle" {
			t.Fatal(code)
		}
	} else if err != nil || !bytes.Equal(into[:100], data[50:150]) {
		t.Fatal("the handle lost its version: ", err)
	}
	must(t, handle.Close())
	must(t, handle.Close())
	_, err = handle.ReadAt(into, 0)
	isKind(t, err, InvalidRequest)
	if !bytes.Equal(view.Bytes, data[7:]) {
		t.Fatal("the view changed")
	}

	results, err := client.OpenMany(ctx, bucket, []string{"open/missing", "open/a"}, nil)
	must(t, err)
	if !errors.Is(results[0].Err, NotFound) || results[1].Handle.Object.Size != 3 {
		t.Fatalf("%+v", results)
	}
	must(t, results[1].Handle.Close())
}

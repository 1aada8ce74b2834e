package tenfour

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"
)

const bucket = "go-test"

// connected returns a client of the cluster that client/tests/check_sdks.py runs.
func connected(t *testing.T) *Client {
	t.Helper()
	address := os.Getenv("TENFOUR_ADDRESS")
	if address == "" {
		t.Skip("TENFOUR_ADDRESS is not set: run client/tests/check_sdks.py")
	}
	config := Config{Endpoints: []string{address}}
	if strings.HasPrefix(address, "http") {
		config = Config{HTTP: address}
	}
	client, err := NewClient(config)
	must(t, err)
	t.Cleanup(func() { client.Close() })
	must(t, client.CreateBucket(context.Background(), bucket))
	return client
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func isKind(t *testing.T, err error, kind Kind) *Error {
	t.Helper()
	var failure *Error
	if !errors.As(err, &failure) || !errors.Is(err, kind) {
		t.Fatalf("expected %v, got %v", kind, err)
	}
	return failure
}

func TestCustomerKey(t *testing.T) {
	without, ctx := connected(t), context.Background()
	address, key := os.Getenv("TENFOUR_ADDRESS"), &[32]byte{1, 2, 3}
	if strings.HasPrefix(address, "http") {
		for _, config := range []Config{{HTTP: address, CustomerKey: key}, {HTTP: address, WireEncryption: "always"}} {
			if _, err := NewClient(config); err == nil {
				t.Fatalf("%+v was accepted, but would send plain text", config)
			}
		}
		return
	}
	client, err := NewClient(Config{Endpoints: []string{address}, CustomerKey: key})
	must(t, err)
	defer client.Close()
	_, err = client.PutObject(ctx, bucket, "own", []byte("hello"), nil)
	must(t, err)
	defer client.DeleteObject(ctx, bucket, "own", nil)
	got, err := client.ReadObject(ctx, bucket, "own", nil)
	must(t, err)
	if string(got) != "hello" {
		t.Fatalf("read %q", got)
	}
	_, err = without.ReadObject(ctx, bucket, "own", nil)
	isKind(t, err, InvalidRequest)
}

func TestObjects(t *testing.T) {
	client, ctx := connected(t), context.Background()
	for _, key := range []string{"a b+c&d/ä", "../dots/./..", "100%25"} {
		data := bytes.Repeat([]byte(key), 10000)
		stored, err := client.PutObject(ctx, bucket, key, data, &PutOptions{Headers: map[string]string{"content-type": "text/plain", "x-amz-meta-name": "ä"}})
		must(t, err)
		got, err := client.ReadObject(ctx, bucket, key, nil)
		must(t, err)
		if !bytes.Equal(got, data) {
			t.Fatalf("%q: the data differs", key)
		}
		head, err := client.HeadObject(ctx, bucket, key, nil)
		must(t, err)
		if head.Size != int64(len(data)) || head.ETag != stored.ETag || head.Headers["content-type"] != "text/plain" || head.Headers["x-amz-meta-name"] != "ä" {
			t.Fatalf("%q: %+v", key, head)
		}
		if time.Since(head.Modified) > time.Hour {
			t.Fatalf("%q was modified %v", key, head.Modified)
		}
		part, err := client.ReadObject(ctx, bucket, key, &GetOptions{Start: 2, Length: 5, IfMatch: stored.ETag})
		must(t, err)
		last, err := client.ReadObject(ctx, bucket, key, &GetOptions{Last: 4})
		must(t, err)
		if !bytes.Equal(part, data[2:7]) || !bytes.Equal(last, data[len(data)-4:]) {
			t.Fatalf("%q: %q and %q", key, part, last)
		}
	}
	must(t, client.DeleteObject(ctx, bucket, "dots", nil))
	var keys []string
	must(t, client.ListObjects(ctx, bucket, nil, func(entry Entry) error {
		keys = append(keys, entry.Key)
		return client.DeleteObject(ctx, bucket, entry.Key, nil)
	}))
	if strings.Join(keys, "|") != "../dots/./..|100%25|a b+c&d/ä" {
		t.Fatalf("%q", keys)
	}
	_, err := client.PutObject(ctx, bucket, "empty", nil, nil)
	must(t, err)
	if data, err := client.ReadObject(ctx, bucket, "empty", nil); err != nil || len(data) != 0 {
		t.Fatalf("%q, %v", data, err)
	}
	must(t, client.DeleteObject(ctx, bucket, "empty", nil))
}

func TestErrorsSayWhatHappened(t *testing.T) {
	client, ctx := connected(t), context.Background()
	_, err := client.PutObject(ctx, bucket, "errors", make([]byte, 1000), nil)
	must(t, err)
	_, err = client.ReadObject(ctx, bucket, "none", nil)
	if failure := isKind(t, err, NotFound); failure.Code != "NoSuchKey" || failure.Retryable {
		t.Fatalf("%+v", failure)
	}
	_, err = client.GetObject(ctx, bucket, "errors", make([]byte, 999), nil)
	if failure := isKind(t, err, BufferTooSmall); failure.Needed != 1000 {
		t.Fatalf("%+v", failure)
	}
	_, err = client.PutObject(ctx, bucket, "errors", nil, &PutOptions{OnlyIfAbsent: true})
	isKind(t, err, PreconditionFailed)
	_, err = client.GetObject(ctx, bucket, "errors", nil, &GetOptions{Start: -1})
	isKind(t, err, InvalidArgument)
	_, err = client.PutObject(ctx, bucket, "", nil, nil)
	isKind(t, err, InvalidRequest)
	must(t, client.DeleteObject(ctx, bucket, "errors", nil))
}

func TestCallsEndWhenTheirClientIsClosed(t *testing.T) {
	client, ctx := connected(t), context.Background()
	var all sync.WaitGroup
	// More calls than Config.Calls, so that some are waiting.
	for number := 0; number < 200; number++ {
		all.Add(1)
		go func() {
			defer all.Done()
			if _, err := client.HeadObject(ctx, bucket, "none", nil); !errors.Is(err, NotFound) && !errors.Is(err, Cancelled) {
				t.Error(err)
			}
		}()
	}
	must(t, client.Close())
	all.Wait()
	_, err := client.HeadObject(ctx, bucket, "none", nil)
	isKind(t, err, Cancelled)
	if errors.Is(err, context.Canceled) {
		t.Fatalf("%v: its context has not ended", err)
	}
}

func TestManyAtOnceAndContextsThatEnd(t *testing.T) {
	client := connected(t)
	ctx, cancel := context.WithCancel(context.Background())
	var all sync.WaitGroup
	for number := 0; number < 100; number++ {
		all.Add(1)
		go func(number int) {
			defer all.Done()
			key, data := fmt.Sprint("many-", number), bytes.Repeat([]byte{byte(number)}, 5000)
			if _, err := client.PutObject(ctx, bucket, key, data, nil); err != nil {
				t.Error(err)
			}
			if got, err := client.ReadObject(ctx, bucket, key, nil); err != nil || !bytes.Equal(got, data) {
				t.Errorf("%s: %v", key, err)
			}
			if err := client.DeleteObject(ctx, bucket, key, nil); err != nil {
				t.Error(err)
			}
		}(number)
	}
	all.Wait()
	cancel()
	_, err := client.ReadObject(ctx, bucket, "many", nil)
	isKind(t, err, Cancelled)
	if !errors.Is(err, context.Canceled) {
		t.Fatalf("%v does not wrap the context's error", err)
	}
	// Whether the deadline passes before or during the transfer, the call ends promptly and the client stays usable.
	late, cancel := context.WithTimeout(context.Background(), 5*time.Millisecond)
	defer cancel()
	began := time.Now()
	_, err = client.PutObject(late, bucket, "late", make([]byte, 64<<20), nil)
	isKind(t, err, Cancelled)
	if !errors.Is(err, context.DeadlineExceeded) || time.Since(began) > 15*time.Second {
		t.Fatalf("%v after %v", err, time.Since(began))
	}
	must(t, client.DeleteObject(context.Background(), bucket, "late", nil))
}

func TestUploadsInParts(t *testing.T) {
	client, ctx := connected(t), context.Background()
	upload, err := client.NewUpload(ctx, bucket, "parts", &PutOptions{Headers: map[string]string{"x-amz-meta-step": "1"}})
	must(t, err)
	defer upload.Close()
	_, err = upload.Complete(ctx)
	isKind(t, err, InvalidArgument)
	must(t, upload.Part(ctx, 2, []byte("end")))
	must(t, upload.Part(ctx, 1, bytes.Repeat([]byte("x"), 5<<20)))
	object, err := upload.Complete(ctx)
	must(t, err)
	got, err := client.ReadObject(ctx, bucket, "parts", &GetOptions{Start: 5<<20 - 1})
	must(t, err)
	if string(got) != "xend" || object.Size != 5<<20+3 || !strings.HasSuffix(object.ETag, "-2") {
		t.Fatalf("%q, %+v", got, object)
	}
	must(t, client.DeleteObject(ctx, bucket, "parts", nil))
	aborted, err := client.NewUpload(ctx, bucket, "parts", nil)
	must(t, err)
	defer aborted.Close()
	must(t, aborted.Abort(ctx))
	isKind(t, aborted.Part(ctx, 1, []byte("late")), NotFound)
}

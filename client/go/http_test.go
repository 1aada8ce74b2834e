//go:build !cgo || tenfour_http

package tenfour

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"sync/atomic"
	"testing"
	"time"
)

func TestInvalidHeadersAreRejectedBeforeSending(t *testing.T) {
	client := &Client{base: &url.URL{Scheme: "http", Host: "127.0.0.1:9000"}}
	sign := func(name, value string) (*http.Request, error) {
		return client.sign(context.Background(), &request{method: "PUT", bucket: "b", key: "k", headers: map[string]string{name: value}})
	}
	for name, value := range map[string]string{"": "a", "x-amz-meta a": "b", "x-amz-meta-ä": "b", "x-amz-meta-a": "b\nhost: c"} {
		_, err := sign(name, value)
		isKind(t, err, InvalidArgument)
	}
	signed, err := sign("X-Amz-Meta-A_1.b", " ä ")
	must(t, err)
	if got := signed.Header.Get("x-amz-meta-a_1.b"); got != "ä" {
		t.Fatalf("%q", got)
	}
}

func TestCorruptResponsesCountAgainstAttempts(t *testing.T) {
	var requests int32
	server := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		if request.URL.Path == "/" {
			io.WriteString(response, "<ListAllMyBucketsResult/>")
			return
		}
		atomic.AddInt32(&requests, 1)
		response.Header().Set("x-amz-checksum-crc64nvme", "AAAAAAAAAAA=")
		io.WriteString(response, "hello")
	}))
	defer server.Close()
	client, err := NewClient(Config{HTTP: server.URL, AccessKey: "a", SecretKey: "s", Attempts: 3, Patience: time.Hour})
	must(t, err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	_, err = client.GetObject(ctx, "b", "k", make([]byte, 5), nil)
	isKind(t, err, Corrupt)
	if tries := atomic.LoadInt32(&requests); tries != 3 {
		t.Fatalf("%d tries", tries)
	}
}

func TestAResponseWithoutAnETagLeavesTheOutcomeUnknown(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		switch {
		case request.URL.Path == "/":
			io.WriteString(response, "<ListAllMyBucketsResult/>")
		case request.URL.Query().Has("uploads"):
			io.WriteString(response, "<InitiateMultipartUploadResult><UploadId>u</UploadId></InitiateMultipartUploadResult>")
		case request.Method == "POST":
			io.WriteString(response, "<CompleteMultipartUploadResult/>")
		case request.URL.Query().Get("partNumber") == "2":
			response.Header().Set("ETag", `"e"`)
		}
	}))
	defer server.Close()
	client, err := NewClient(Config{HTTP: server.URL, AccessKey: "a", SecretKey: "s", Attempts: 1})
	must(t, err)
	defer client.Close()
	ctx, data := context.Background(), []byte("hello")
	_, err = client.PutObject(ctx, "b", "k", data, nil)
	isKind(t, err, OutcomeUnknown)
	upload, err := client.NewUpload(ctx, "b", "k", nil)
	must(t, err)
	isKind(t, upload.Part(ctx, 1, data), OutcomeUnknown)
	_, err = upload.Complete(ctx)
	isKind(t, err, InvalidArgument)
	must(t, upload.Part(ctx, 2, data))
	_, err = upload.Complete(ctx)
	isKind(t, err, OutcomeUnknown)
}

func TestRetryTimeoutOverridesItsAlias(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, _ *http.Request) {
		io.WriteString(response, "<ListAllMyBucketsResult/>")
	}))
	defer server.Close()
	for expected, config := range map[time.Duration]Config{
		time.Minute: {},
		time.Hour:   {Patience: time.Hour},
		time.Second: {Patience: time.Hour, RetryTimeout: time.Second},
	} {
		config.HTTP, config.AccessKey, config.SecretKey = server.URL, "a", "s"
		client, err := NewClient(config)
		must(t, err)
		defer client.Close()
		if client.config.RetryTimeout != expected {
			t.Errorf("expected %v, got %v", expected, client.config.RetryTimeout)
		}
	}
}

// lossyTransport drops the response to every other PUT.
type lossyTransport struct {
	http.RoundTripper
	puts atomic.Int32
}

func (transport *lossyTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := transport.RoundTripper.RoundTrip(request)
	if err == nil && request.Method == "PUT" && transport.puts.Add(1)%2 == 1 {
		response.Body.Close()
		return nil, io.ErrUnexpectedEOF
	}
	return response, err
}

func TestLostResponsesDoNotDuplicateAppends(t *testing.T) {
	client, key := connectedWithLog(t)
	client.http.Transport = &lossyTransport{RoundTripper: client.http.Transport}
	ctx := context.Background()
	_, err := client.AppendObject(ctx, bucket, key, 0, []byte("one"), nil)
	must(t, err)
	appender, err := client.NewAppender(ctx, bucket, key, &AppenderOptions{QueueBytes: 1})
	must(t, err)
	for _, record := range []string{"two", "three"} {
		_, err = appender.Append(ctx, []byte(record))
		must(t, err)
	}
	must(t, appender.Close(ctx))
	if data, err := client.ReadObject(ctx, bucket, key, nil); err != nil || string(data) != "onetwothree" {
		t.Fatalf("%q, %v", data, err)
	}
}

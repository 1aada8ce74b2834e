//go:build !cgo || tenfour_http

package tenfour

import (
	"context"
	"encoding/xml"
	"errors"
	"io"
	"math"
	"net/http"
	"net/url"
	"sort"
	"strconv"
	"strings"
	"sync"
)

// checkNames rejects bucket names and keys that would make the request path ambiguous or invalid.
func checkNames(bucket, key string) error {
	if bucket == "" || strings.Contains(bucket, "/") {
		return &Error{Kind: InvalidRequest, Code: "InvalidBucketName", Text: "InvalidBucketName: invalid bucket name " + strconv.Quote(bucket)}
	}
	if key == "" || len(key) > 1024 {
		return &Error{Kind: InvalidRequest, Code: "KeyTooLongError", Text: "KeyTooLongError: a key must be 1 to 1024 bytes of UTF-8"}
	}
	return nil
}

func tag(etag string) string {
	if etag == "*" {
		return etag
	}
	return `"` + strings.Trim(etag, `"`) + `"`
}

// precondition adds the conditional headers, and reports whether the request is unsafe to retry after an unknown outcome.
func precondition(headers map[string]string, ifMatch string, onlyIfAbsent bool) (isUnsafe bool, err error) {
	switch {
	case ifMatch != "" && onlyIfAbsent:
		return false, invalid("IfMatch and OnlyIfAbsent are mutually exclusive")
	case ifMatch != "":
		headers["if-match"] = tag(ifMatch)
	case onlyIfAbsent:
		headers["if-none-match"] = "*"
	}
	return !onlyIfAbsent && (ifMatch == "" || ifMatch == "*"), nil
}

func stored(response *http.Response, size int) *Object {
	object := objectOf(response)
	object.Size, object.Count, object.Headers = int64(size), int64(size), map[string]string{}
	return object
}

// requireETag rejects a response without an ETag. It did not come from a gateway, so the outcome of the write is unknown.
func requireETag(etag string) error {
	if strings.Trim(etag, `"`) == "" {
		return broken(errors.New("the response has no ETag, so it did not come from a gateway"))
	}
	return nil
}

func putRequest(bucket, key string, data []byte, options *PutOptions) (*request, error) {
	if options == nil {
		options = &PutOptions{}
	}
	request := &request{method: "PUT", bucket: bucket, key: key, headers: map[string]string{}, body: data, bytes: len(data), changes: true}
	for name, value := range options.Headers {
		request.headers[name] = value
	}
	err := checkNames(bucket, key)
	if err == nil {
		request.isUnsafe, err = precondition(request.headers, options.IfMatch, options.OnlyIfAbsent)
	}
	return request, err
}

// PutObject stores an object of up to 5 GiB. On success, the object is durable and visible.
func (client *Client) PutObject(ctx context.Context, bucket, key string, data []byte, options *PutOptions) (*Object, error) {
	request, err := putRequest(bucket, key, data, options)
	if err != nil {
		return nil, err
	}
	var object *Object
	err = client.do(ctx, request, func(response *http.Response) error {
		object = stored(response, len(data))
		return requireETag(object.ETag)
	})
	if err != nil {
		return nil, err
	}
	return object, nil
}

func reading(method, bucket, key string, options *GetOptions) (*request, error) {
	if options == nil {
		options = &GetOptions{}
	}
	if options.Start < 0 || options.Length < 0 || options.Last < 0 {
		return nil, invalid("Start and Length must not be negative: use Last to read the end of an object")
	}
	request := &request{method: method, bucket: bucket, key: key, query: url.Values{}, headers: map[string]string{}}
	if method == "GET" {
		// Request the checksum only for GET: a HEAD has no data to verify, and would need permission to use the object's KMS key.
		request.headers["x-amz-checksum-mode"] = "ENABLED"
	}
	first := "bytes=" + strconv.FormatInt(options.Start, 10) + "-"
	switch {
	case options.Last > 0 && (options.Start > 0 || options.Length > 0):
		return nil, invalid("Last cannot be combined with Start or Length")
	case options.Last > 0:
		request.headers["range"] = "bytes=-" + strconv.FormatInt(options.Last, 10)
	case options.Length > 0 && options.Length <= math.MaxInt64-options.Start:
		request.headers["range"] = first + strconv.FormatInt(options.Start+options.Length-1, 10)
	case options.Start > 0:
		request.headers["range"] = first
	}
	if options.IfMatch != "" {
		request.headers["if-match"] = tag(options.IfMatch)
	}
	if options.IfNoneMatch != "" {
		request.headers["if-none-match"] = tag(options.IfNoneMatch)
	}
	if options.VersionID != "" {
		request.query.Set("versionId", options.VersionID)
	}
	return request, checkNames(bucket, key)
}

// GetObject reads an object, or a range of it, into the start of into. The result's Count is the number of bytes read.
func (client *Client) GetObject(ctx context.Context, bucket, key string, into []byte, options *GetOptions) (*Object, error) {
	return client.get(ctx, bucket, key, options, len(into), claimStartOf(into))
}

func claimStartOf(into []byte) func(count int64) ([]byte, error) {
	return func(count int64) ([]byte, error) {
		if count > int64(len(into)) {
			text := "the read needs " + strconv.FormatInt(count, 10) + " bytes, but the buffer has " + strconv.Itoa(len(into)) +
				": pass a larger buffer, or request a range"
			return nil, &Error{Kind: BufferTooSmall, Text: text, Needed: count}
		}
		return into[:count], nil
	}
}

// get reads into the memory that claim returns for the response's length. The timeout allows for expectedBytes.
func (client *Client) get(ctx context.Context, bucket, key string, options *GetOptions, expectedBytes int, claim func(count int64) ([]byte, error)) (*Object, error) {
	request, err := reading("GET", bucket, key, options)
	if err != nil {
		return nil, err
	}
	request.bytes = expectedBytes
	return client.sendGet(ctx, request, claim)
}

func (client *Client) sendGet(ctx context.Context, request *request, claim func(count int64) ([]byte, error)) (*Object, error) {
	var object *Object
	err := client.do(ctx, request, func(response *http.Response) error {
		object = objectOf(response)
		if object.Count < 0 {
			return &Error{Kind: Protocol, Text: "the response has no Content-Length: a proxy may have modified it"}
		}
		data, err := claim(object.Count)
		if err != nil {
			return err
		}
		if _, err := io.ReadFull(response.Body, data); err != nil {
			return broken(err)
		}
		if failsChecksum(response, object, data) {
			return &Error{Kind: Corrupt, Text: "data was corrupted in transit: checksum mismatch", Retryable: true}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return object, nil
}

// HeadObject returns an object's metadata.
func (client *Client) HeadObject(ctx context.Context, bucket, key string, options *GetOptions) (*Object, error) {
	request, err := reading("HEAD", bucket, key, options)
	if err != nil {
		return nil, err
	}
	var object *Object
	err = client.do(ctx, request, func(response *http.Response) error {
		object = objectOf(response)
		return nil
	})
	return object, err
}

// DeleteObject deletes an object. Deleting a missing object succeeds, unless IfMatch is set.
func (client *Client) DeleteObject(ctx context.Context, bucket, key string, options *DeleteOptions) error {
	if options == nil {
		options = &DeleteOptions{}
	}
	if err := checkNames(bucket, key); err != nil {
		return err
	}
	request := &request{method: "DELETE", bucket: bucket, key: key, query: url.Values{}, headers: map[string]string{}, changes: true, successCode: "NoSuchKey"}
	var err error
	if request.isUnsafe, err = precondition(request.headers, options.IfMatch, false); err != nil {
		return err
	}
	if options.VersionID != "" {
		request.query.Set("versionId", options.VersionID)
		request.isUnsafe = request.isUnsafe && options.VersionID == "null"
	}
	return client.do(ctx, request, nothing)
}

// page returns one page of a listing, and the token for the next page.
func (client *Client) page(ctx context.Context, bucket string, options *ListOptions, token string) ([]Entry, string, error) {
	if err := checkNames(bucket, "any"); err != nil {
		return nil, "", err
	}
	query := url.Values{"encoding-type": {"url"}, "prefix": {options.Prefix}}
	if options.Delimiter != "" {
		query.Set("delimiter", options.Delimiter)
	}
	id, key := "", options.StartAfter
	if options.Versions {
		query.Set("versions", "")
		if token != "" {
			at := strings.IndexByte(token, ' ')
			id, key = token[:at], token[at+1:]
		}
		query.Set("key-marker", key)
		if id != "" {
			query.Set("version-id-marker", id)
		}
	} else {
		query.Set("list-type", "2")
		if token != "" {
			query.Set("continuation-token", token)
		} else if key != "" {
			query.Set("start-after", key)
		}
	}
	var page listed
	request := &request{method: "GET", bucket: bucket, query: query}
	if err := client.do(ctx, request, func(response *http.Response) error { page = listed{}; return read(&page)(response) }); err != nil {
		return nil, "", err
	}
	found, err := page.entries()
	if next := page.NextContinuationToken; err != nil || !page.IsTruncated || !options.Versions {
		return found, next, err
	}
	marker, err := url.QueryUnescape(page.NextKeyMarker)
	return found, page.NextVersionIdMarker + " " + marker, err
}

// CreateBucket creates a bucket. It also succeeds if you already own the bucket.
func (client *Client) CreateBucket(ctx context.Context, bucket string) error {
	if err := checkNames(bucket, "any"); err != nil {
		return err
	}
	err := client.do(ctx, &request{method: "PUT", bucket: bucket, changes: true, successCode: "BucketAlreadyOwnedByYou"}, nothing)
	if failure, isFailure := err.(*Error); isFailure && failure.Code == "BucketAlreadyOwnedByYou" {
		return nil
	}
	return err
}

// DeleteBucket deletes an empty bucket.
func (client *Client) DeleteBucket(ctx context.Context, bucket string) error {
	if err := checkNames(bucket, "any"); err != nil {
		return err
	}
	return client.do(ctx, &request{method: "DELETE", bucket: bucket, changes: true, isUnsafe: true, successCode: "NoSuchBucket"}, nothing)
}

// ListBuckets returns the buckets that are visible to the user. Each entry's Modified is the bucket's creation time.
func (client *Client) ListBuckets(ctx context.Context) ([]Entry, error) {
	var buckets struct {
		Buckets []struct{ Name, CreationDate string } `xml:"Buckets>Bucket"`
	}
	if err := client.do(ctx, &request{method: "GET"}, read(&buckets)); err != nil {
		return nil, err
	}
	found := make([]Entry, 0, len(buckets.Buckets))
	for _, bucket := range buckets.Buckets {
		found = append(found, Entry{Key: bucket.Name, Modified: date(bucket.CreationDate)})
	}
	return found, nil
}

// Upload is a multipart upload. Its parts use storage until it is completed or aborted.
type Upload struct {
	client          *Client
	bucket, key, id string
	ifMatch         string
	onlyIfAbsent    bool
	mutex           sync.Mutex
	parts           map[int]part
}

type part struct {
	PartNumber int
	ETag       string
	size       int
}

func (upload *Upload) request(method string) *request {
	return &request{method: method, bucket: upload.bucket, key: upload.key, query: url.Values{"uploadId": {upload.id}}, headers: map[string]string{}, changes: true}
}

// NewUpload starts a multipart upload. Call Complete or Abort, and then Close.
func (client *Client) NewUpload(ctx context.Context, bucket, key string, options *PutOptions) (*Upload, error) {
	if options == nil {
		options = &PutOptions{}
	}
	if err := checkNames(bucket, key); err != nil {
		return nil, err
	}
	var created struct{ UploadId string }
	request := &request{method: "POST", bucket: bucket, key: key, query: url.Values{"uploads": {""}}, headers: options.Headers, changes: true}
	if err := client.do(ctx, request, read(&created)); err != nil {
		return nil, err
	}
	return &Upload{
		client: client, bucket: bucket, key: key, id: created.UploadId, ifMatch: options.IfMatch, onlyIfAbsent: options.OnlyIfAbsent, parts: map[int]part{},
	}, nil
}

// Part uploads part number (1 to 10,000). Parts may be uploaded concurrently and in any order. Every part but the last must have 5 MiB to 5 GiB.
func (upload *Upload) Part(ctx context.Context, number int, data []byte) error {
	request := upload.request("PUT")
	request.query.Set("partNumber", strconv.Itoa(number))
	request.body, request.bytes = data, len(data)
	return upload.client.do(ctx, request, func(response *http.Response) error {
		etag := response.Header.Get("ETag")
		if err := requireETag(etag); err != nil {
			return err
		}
		upload.mutex.Lock()
		defer upload.mutex.Unlock()
		upload.parts[number] = part{number, etag, len(data)}
		return nil
	})
}

// Complete assembles the uploaded parts into the object.
func (upload *Upload) Complete(ctx context.Context) (*Object, error) {
	var whole struct {
		XMLName xml.Name `xml:"CompleteMultipartUpload"`
		Part    []part
	}
	size := 0
	upload.mutex.Lock()
	for _, part := range upload.parts {
		whole.Part = append(whole.Part, part)
		size += part.size
	}
	upload.mutex.Unlock()
	if len(whole.Part) == 0 {
		return nil, invalid("no parts were uploaded: upload at least one, or abort the upload")
	}
	sort.Slice(whole.Part, func(i, j int) bool { return whole.Part[i].PartNumber < whole.Part[j].PartNumber })
	request := upload.request("POST")
	if _, err := precondition(request.headers, upload.ifMatch, upload.onlyIfAbsent); err != nil {
		return nil, err
	}
	request.body, _ = xml.Marshal(whole)
	var object *Object
	err := upload.client.do(ctx, request, func(response *http.Response) error {
		// A slow completion responds with status 200 first, so an error may be in the body.
		var parsed struct{ Code, Message, ETag string }
		if err := read(&parsed)(response); err != nil {
			return err
		}
		if parsed.Code != "" {
			return errorBody{parsed.Code, parsed.Message}.failure()
		}
		if err := requireETag(parsed.ETag); err != nil {
			return err
		}
		object = stored(response, size)
		object.ETag = strings.Trim(parsed.ETag, `"`)
		return nil
	})
	return object, err
}

// Abort cancels the upload and deletes its parts.
func (upload *Upload) Abort(ctx context.Context) error {
	request := upload.request("DELETE")
	request.successCode = "NoSuchUpload"
	return upload.client.do(ctx, request, nothing)
}

// ID returns the upload id, with which any S3 client can abort the upload.
func (upload *Upload) ID() string { return upload.id }

// Close releases the upload's local resources. It does not complete or abort the upload.
func (upload *Upload) Close() {}

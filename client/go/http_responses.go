//go:build !cgo || tenfour_http

package tenfour

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/xml"
	"hash/crc64"
	"io"
	"mime"
	"net/http"
	"net/url"
	"sort"
	"strconv"
	"strings"
	"time"
)

// nvme is the table for CRC-64/NVME, from its reversed polynomial.
var nvme = crc64.MakeTable(0x9a6c9329ac4bc9b5)

// kindOfCode maps S3 error codes to kinds. All other codes are InvalidRequest.
var kindOfCode = map[string]Kind{
	"NoSuchKey": NotFound, "NoSuchVersion": NotFound, "NoSuchBucket": NotFound, "NoSuchUpload": NotFound, "NotFound": NotFound,
	"AccessDenied": AccessDenied, "InvalidAccessKeyId": AccessDenied, "SignatureDoesNotMatch": AccessDenied, "RequestTimeTooSkewed": AccessDenied,
	"AccountProblem": AccessDenied, "ExpiredToken": AccessDenied, "PreconditionFailed": PreconditionFailed, "NotModified": NotModified,
	"SlowDown": Busy, "ServiceUnavailable": Busy, "OperationAborted": Busy, "RequestTimeout": Busy, "XAmzContentSHA256Mismatch": Corrupt,
	"InternalError": Server, "InsufficientStorage": Server, "InvalidWriteOffset": InvalidWriteOffset,
}

// codeOfStatus supplies a code for error responses that have none: those to HEAD requests, and those of proxies.
var codeOfStatus = map[int]string{
	304: "NotModified", 401: "AccessDenied", 403: "AccessDenied", 404: "NoSuchKey", 408: "RequestTimeout", 412: "PreconditionFailed",
	416: "InvalidRange", 429: "SlowDown", 503: "ServiceUnavailable",
}

type errorBody struct {
	Code, Message string
}

func (parsed errorBody) failure() *Error {
	kind, isKnown := kindOfCode[parsed.Code]
	if !isKnown {
		kind = InvalidRequest
	}
	isUnknown := parsed.Code == "InternalError"
	return &Error{Kind: kind, Code: parsed.Code, Text: parsed.Code + ": " + parsed.Message, Retryable: kind == Busy || isUnknown, OutcomeUnknown: isUnknown}
}

// responseError converts an error response to an Error.
func responseError(response *http.Response) *Error {
	text, _ := io.ReadAll(io.LimitReader(response.Body, 64<<10))
	var parsed errorBody
	isOfS3 := xml.Unmarshal(text, &parsed) == nil && parsed.Code != ""
	if !isOfS3 {
		parsed = errorBody{codeOfStatus[response.StatusCode], response.Status}
		if parsed.Code == "" && response.StatusCode >= 500 {
			parsed.Code = "InternalError"
		}
	}
	failure := parsed.failure()
	// A gateway's own 503 means that nothing was applied. A proxy may send one after it has forwarded the request.
	failure.OutcomeUnknown = failure.OutcomeUnknown || response.StatusCode == http.StatusServiceUnavailable && !isOfS3
	return failure
}

func date(text string) time.Time {
	when, _ := time.Parse(time.RFC3339Nano, text)
	return when.UTC()
}

// isStoredHeader reports whether a response header is one that is stored with the object.
func isStoredHeader(name string) bool {
	switch name {
	case "content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires", "x-amz-storage-class",
		"x-amz-tagging-count", "x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date", "x-amz-object-lock-legal-hold":
		return true
	}
	return strings.HasPrefix(name, "x-amz-meta-")
}

// objectOf parses an object's metadata from response headers.
func objectOf(response *http.Response) *Object {
	object := &Object{
		Size:      response.ContentLength,
		Count:     response.ContentLength,
		ETag:      strings.Trim(response.Header.Get("ETag"), `"`),
		VersionID: response.Header.Get("x-amz-version-id"),
		Headers:   map[string]string{},
		Transport: "http",
	}
	if when, err := http.ParseTime(response.Header.Get("Last-Modified")); err == nil {
		object.Modified = when.UTC()
	}
	// Content-Range has the form "bytes 2-4/10".
	if parts := strings.FieldsFunc(response.Header.Get("Content-Range"), func(next rune) bool { return strings.ContainsRune(" -/", next) }); len(parts) == 4 {
		object.Start, _ = strconv.ParseInt(parts[1], 10, 64)
		object.Size, _ = strconv.ParseInt(parts[3], 10, 64)
	}
	for name, values := range response.Header {
		if name = strings.ToLower(name); isStoredHeader(name) {
			value := values[0]
			// Non-ASCII values arrive as an RFC 2047 encoded word.
			if text, err := new(mime.WordDecoder).Decode(value); err == nil {
				value = text
			}
			object.Headers[name] = value
		}
	}
	return object
}

// failsChecksum reports whether data is a whole object that does not match its CRC-64/NVME. Other checksum algorithms are not verified.
func failsChecksum(response *http.Response, object *Object, data []byte) bool {
	value, err := base64.StdEncoding.DecodeString(response.Header.Get("x-amz-checksum-crc64nvme"))
	isOfAll := response.Header.Get("x-amz-checksum-type") != "COMPOSITE" && object.Count == object.Size
	return err == nil && len(value) == 8 && isOfAll && binary.BigEndian.Uint64(value) != crc64.Checksum(data, nvme)
}

// item is any child element of a listing response.
type item struct {
	XMLName                      xml.Name
	Key, VersionId, ETag, Prefix string
	IsLatest                     bool
	Size                         int64
	LastModified                 string
}

type listed struct {
	IsTruncated                                               bool
	NextContinuationToken, NextKeyMarker, NextVersionIdMarker string
	Items                                                     []item `xml:",any"`
}

// entries returns the page's entries, sorted by key and then newest first.
func (page *listed) entries() ([]Entry, error) {
	found := make([]Entry, 0, len(page.Items))
	for _, item := range page.Items {
		name, element := item.Key, item.XMLName.Local
		switch element {
		case "Contents", "Version", "DeleteMarker":
		case "CommonPrefixes":
			name = item.Prefix
		default:
			continue
		}
		name, err := url.QueryUnescape(name)
		if err != nil {
			return nil, &Error{Kind: Protocol, Text: "the listing contains a malformed key"}
		}
		found = append(found, Entry{
			Key:       name,
			IsPrefix:  element == "CommonPrefixes",
			IsLatest:  item.IsLatest || element == "Contents",
			IsMarker:  element == "DeleteMarker",
			Size:      item.Size,
			Modified:  date(item.LastModified),
			ETag:      strings.Trim(item.ETag, `"`),
			VersionID: item.VersionId,
		})
	}
	sort.SliceStable(found, func(i, j int) bool {
		one, other := &found[i], &found[j]
		if one.Key != other.Key {
			return one.Key < other.Key
		}
		return one.IsLatest && !other.IsLatest || one.IsLatest == other.IsLatest && one.Modified.After(other.Modified)
	})
	return found, nil
}

// read returns a response handler that decodes the XML body.
func read(into interface{}) func(*http.Response) error {
	return func(response *http.Response) error {
		text, err := io.ReadAll(response.Body)
		if err != nil {
			return broken(err)
		}
		if err := xml.Unmarshal(text, into); err != nil {
			return &Error{Kind: Protocol, Text: "invalid S3 response: " + err.Error()}
		}
		return nil
	}
}

func nothing(*http.Response) error { return nil }

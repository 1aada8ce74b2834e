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

// nvme is the polynomial of CRC-64/NVME, reversed.
var nvme = crc64.MakeTable(0x9a6c9329ac4bc9b5)

// kinds of S3's codes; others are InvalidRequest.
var kindOfCode = map[string]Kind{
	"NoSuchKey": NotFound, "NoSuchVersion": NotFound, "NoSuchBucket": NotFound, "NoSuchUpload": NotFound, "NotFound": NotFound,
	"AccessDenied": AccessDenied, "InvalidAccessKeyId": AccessDenied, "SignatureDoesNotMatch": AccessDenied, "RequestTimeTooSkewed": AccessDenied,
	"AccountProblem": AccessDenied, "ExpiredToken": AccessDenied, "PreconditionFailed": PreconditionFailed, "NotModified": NotModified,
	"SlowDown": Busy, "ServiceUnavailable": Busy, "OperationAborted": Busy, "RequestTimeout": Busy, "XAmzContentSHA256Mismatch": Corrupt,
	"InternalError": Server, "InsufficientStorage": Server,
}

// codes of answers that say none: to a HEAD, or of something between the gateway and here.
var codeOfStatus = map[int]string{
	304: "NotModified", 401: "AccessDenied", 403: "AccessDenied", 404: "NoSuchKey", 408: "RequestTimeout", 412: "PreconditionFailed",
	416: "InvalidRange", 429: "SlowDown", 503: "ServiceUnavailable",
}

type told struct {
	Code, Message string
}

func (told told) failure() *Error {
	kind, isKnown := kindOfCode[told.Code]
	if !isKnown {
		kind = InvalidRequest
	}
	isUnknown := told.Code == "InternalError"
	return &Error{Kind: kind, Code: told.Code, Text: told.Code + ": " + told.Message, Retryable: kind == Busy || isUnknown, OutcomeUnknown: isUnknown}
}

// refusal is what an answer other than a success says.
func refusal(response *http.Response) *Error {
	text, _ := io.ReadAll(io.LimitReader(response.Body, 64<<10))
	var said told
	isOfS3 := xml.Unmarshal(text, &said) == nil && said.Code != ""
	if !isOfS3 {
		said = told{codeOfStatus[response.StatusCode], response.Status}
		if said.Code == "" && response.StatusCode >= 500 {
			said.Code = "InternalError"
		}
	}
	failure := said.failure()
	// A gateway that says so did nothing. Something between may have lost it in the middle of the request.
	failure.OutcomeUnknown = failure.OutcomeUnknown || response.StatusCode == http.StatusServiceUnavailable && !isOfS3
	return failure
}

func date(text string) time.Time {
	when, _ := time.Parse(time.RFC3339Nano, text)
	return when.UTC()
}

// isKept tells whether a header of an answer is one that was stored beside the object.
func isKept(name string) bool {
	switch name {
	case "content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires", "x-amz-storage-class",
		"x-amz-tagging-count", "x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date", "x-amz-object-lock-legal-hold":
		return true
	}
	return strings.HasPrefix(name, "x-amz-meta-")
}

// objectOf is what the headers of an answer say.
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
	// bytes 2-4/10
	if parts := strings.FieldsFunc(response.Header.Get("Content-Range"), func(next rune) bool { return strings.ContainsRune(" -/", next) }); len(parts) == 4 {
		object.Start, _ = strconv.ParseInt(parts[1], 10, 64)
		object.Size, _ = strconv.ParseInt(parts[3], 10, 64)
	}
	for name, values := range response.Header {
		if name = strings.ToLower(name); isKept(name) {
			value := values[0]
			// Text beyond ASCII comes as one word.
			if text, err := new(mime.WordDecoder).Decode(value); err == nil {
				value = text
			}
			object.Headers[name] = value
		}
	}
	return object
}

// isWrong tells whether a whole object is not what its checksum says. Others that S3 knows are not looked at.
func isWrong(response *http.Response, object *Object, data []byte) bool {
	value, err := base64.StdEncoding.DecodeString(response.Header.Get("x-amz-checksum-crc64nvme"))
	isOfAll := response.Header.Get("x-amz-checksum-type") != "COMPOSITE" && object.Count == object.Size
	return err == nil && len(value) == 8 && isOfAll && binary.BigEndian.Uint64(value) != crc64.Checksum(data, nvme)
}

// item is one element of a listing, whatever it is.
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

// entries are those of a page, in order.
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

// read has the XML of an answer taken apart.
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

//go:build !cgo || tenfour_http

package tenfour

import (
	"context"
	"errors"
	"strconv"
)

// handleSource names the object for conditional GETs. Over HTTP, nothing keeps the version readable.
type handleSource struct{ bucket, versionID string }

func (client *Client) open(ctx context.Context, bucket, key string, options *OpenOptions) (*Handle, error) {
	object, err := client.HeadObject(ctx, bucket, key, &GetOptions{VersionID: options.VersionID})
	if err != nil {
		return nil, err
	}
	return &Handle{Key: key, Object: object, client: client, source: handleSource{bucket, options.VersionID}}, nil
}

func (client *Client) openMany(ctx context.Context, bucket string, keys []string, _ bool) ([]OpenResult, error) {
	results := make([]OpenResult, len(keys))
	concurrently(len(keys), func(index int) {
		results[index].Handle, results[index].Err = client.Open(ctx, bucket, keys[index], nil)
	})
	return results, nil
}

func (client *Client) openPrefix(ctx context.Context, bucket, prefix string, _ bool) ([]*Handle, error) {
	var keys []string
	err := client.ListObjects(ctx, bucket, &ListOptions{Prefix: prefix}, func(entry Entry) error {
		keys = append(keys, entry.Key)
		return nil
	})
	if err != nil {
		return nil, err
	}
	results, err := client.openMany(ctx, bucket, keys, false)
	var handles []*Handle
	for _, result := range results {
		if result.Err == nil {
			handles = append(handles, result.Handle)
		} else if err == nil && !errors.Is(result.Err, NotFound) {
			err = result.Err
		}
	}
	if err != nil {
		for _, handle := range handles {
			handle.Close()
		}
		return nil, err
	}
	return handles, nil
}

func (handle *Handle) read(ctx context.Context, into []byte, offset int64) error {
	if len(into) == 0 {
		return nil
	}
	readVersion := func(versionID string) (isGone bool, err error) {
		options := &GetOptions{Start: offset, Length: int64(len(into)), IfMatch: handle.Object.ETag, VersionID: versionID}
		object, err := handle.client.GetObject(ctx, handle.source.bucket, handle.Key, into, options)
		if err == nil && (object.Start != offset || object.Count != options.Length) {
			return false, &Error{Kind: Protocol, Text: "the response has a different range than was requested: a proxy may have modified it"}
		}
		return errors.Is(err, PreconditionFailed) || errors.Is(err, NotFound), err
	}
	// Name the version only if necessary, since that needs s3:GetObjectVersion.
	isGone, err := readVersion(handle.source.versionID)
	if isGone && handle.source.versionID != handle.Object.VersionID {
		isGone, err = readVersion(handle.Object.VersionID)
		var failure *Error
		if errors.As(err, &failure) && failure.Code == "AccessDenied" {
			text := "StaleHandle: the opened version of " + strconv.Quote(handle.Key) + " is no longer current, and reading it by its id needs s3:GetObjectVersion"
			return &Error{Kind: PreconditionFailed, Code: "StaleHandle", Text: text}
		}
	}
	if isGone {
		text := "StaleHandle: the opened version of " + strconv.Quote(handle.Key) + " was overwritten or deleted: open the object again"
		return &Error{Kind: PreconditionFailed, Code: "StaleHandle", Text: text}
	}
	return err
}

func (handle *Handle) view(ctx context.Context, offset, length int64) (*View, error) {
	data := make([]byte, length)
	if err := handle.read(ctx, data, offset); err != nil {
		return nil, err
	}
	return &View{Bytes: data}, nil
}

func (handle *Handle) load(context.Context) error {
	return &Error{Kind: InvalidRequest, Code: "OneSidedUnavailable", Text: "OneSidedUnavailable: one-sided reads need shm or verbs: build with cgo and libtenfour"}
}

func (handle *Handle) mode() string { return "unpinned" }

func (handle *Handle) release() {}

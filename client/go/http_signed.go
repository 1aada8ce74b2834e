//go:build !cgo || tenfour_http

package tenfour

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"sort"
	"strconv"
	"strings"
	"time"
)

// escape percent-encodes all but the unreserved characters, as SigV4 requires.
func escape(text string, keepSlash bool) string {
	var escaped strings.Builder
	for _, next := range []byte(text) {
		isLetter := next >= 'a' && next <= 'z' || next >= 'A' && next <= 'Z' || next >= '0' && next <= '9'
		if isLetter || strings.IndexByte("-._~", next) >= 0 || keepSlash && next == '/' {
			escaped.WriteByte(next)
		} else {
			escaped.WriteString("%" + strings.ToUpper(hex.EncodeToString([]byte{next})))
		}
	}
	return escaped.String()
}

func mac(key []byte, text string) []byte {
	hash := hmac.New(sha256.New, key)
	hash.Write([]byte(text))
	return hash.Sum(nil)
}

// sign builds an HTTP request with a SigV4 signature that covers the body. The path is not normalized, because dot segments are part of a key.
func (client *Client) sign(ctx context.Context, request *request) (*http.Request, error) {
	path := client.base.Path + "/" + request.bucket
	if request.key != "" {
		path += "/" + request.key
	}
	signed, err := http.NewRequestWithContext(ctx, request.method, client.base.String(), nil)
	if err != nil {
		return nil, invalid(err.Error())
	}
	signed.URL.Path, signed.URL.RawPath = path, escape(path, true)
	var query []string
	for name, values := range request.query {
		for _, value := range values {
			query = append(query, escape(name, false)+"="+escape(value, false))
		}
	}
	sort.Strings(query)
	signed.URL.RawQuery = strings.Join(query, "&")

	digest, now := sha256.Sum256(request.body), time.Now().UTC()
	headers := map[string]string{
		"host":                 signed.URL.Host,
		"x-amz-content-sha256": hex.EncodeToString(digest[:]),
		"x-amz-date":           now.Format("20060102T150405Z"),
	}
	if client.config.SessionToken != "" {
		headers["x-amz-security-token"] = client.config.SessionToken
	}
	for name, value := range request.headers {
		headers[strings.ToLower(name)] = strings.TrimSpace(value)
	}
	names := make([]string, 0, len(headers))
	for name, value := range headers {
		names = append(names, name)
		if strings.ContainsAny(value, "\r\n\x00") {
			return nil, invalid("the header " + name + " contains control characters")
		}
		if escape(name, false) != name || name == "" {
			return nil, invalid("invalid header name " + strconv.Quote(name))
		}
		if name != "host" {
			signed.Header.Set(name, value)
		}
	}
	sort.Strings(names)
	canonical := request.method + "\n" + signed.URL.RawPath + "\n" + signed.URL.RawQuery + "\n"
	for _, name := range names {
		canonical += name + ":" + strings.Join(strings.Fields(headers[name]), " ") + "\n"
	}
	canonical += "\n" + strings.Join(names, ";") + "\n" + headers["x-amz-content-sha256"]

	scope := now.Format("20060102") + "/" + client.config.Region + "/s3/aws4_request"
	key := []byte("AWS4" + client.config.SecretKey)
	for _, part := range strings.Split(scope, "/") {
		key = mac(key, part)
	}
	canonicalHash := sha256.Sum256([]byte(canonical))
	signature := mac(key, "AWS4-HMAC-SHA256\n"+headers["x-amz-date"]+"\n"+scope+"\n"+hex.EncodeToString(canonicalHash[:]))
	signed.Header.Set("Authorization", "AWS4-HMAC-SHA256 Credential="+client.config.AccessKey+"/"+scope+
		", SignedHeaders="+strings.Join(names, ";")+", Signature="+hex.EncodeToString(signature))
	return signed, nil
}

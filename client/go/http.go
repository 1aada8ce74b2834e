//go:build !cgo || tenfour_http

package tenfour

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

// Client is a client of one cluster, for one user, over HTTP.
type Client struct {
	base     *url.URL
	config   Config
	http     *http.Client
	places   chan struct{}
	closed   context.Context
	close    context.CancelFunc
	mutex    sync.Mutex
	answered bool
}

// Buffer is memory that is used again.
type Buffer struct{ bytes []byte }

func given(value string, variables ...string) string {
	for _, variable := range variables {
		if value == "" {
			value = os.Getenv(variable)
		}
	}
	return value
}

func or(duration, otherwise time.Duration) time.Duration {
	if duration <= 0 {
		return otherwise
	}
	return duration
}

func invalid(text string) error { return &Error{Kind: InvalidArgument, Text: text} }

// NewClient makes a client of Config.HTTP, and looks whether a gateway answers there.
func NewClient(config Config) (*Client, error) {
	if config.HTTP == "" {
		return nil, invalid("this build supports only HTTP: set Config.HTTP, or build with cgo and libtenfour for RDMA")
	}
	base, err := url.Parse(strings.TrimRight(config.HTTP, "/"))
	if err != nil || base.Host == "" || (base.Scheme != "http" && base.Scheme != "https") {
		return nil, invalid("invalid S3 endpoint URL " + strconv.Quote(config.HTTP) + ": expected a URL such as http://127.0.0.1:9000")
	}
	if config.CustomerKey != nil {
		return nil, invalid("this build does not support CustomerKey: build with cgo and libtenfour, or use another S3 client over HTTPS")
	}
	switch config.WireEncryption {
	case "", "auto", "never":
	case "always":
		if base.Scheme != "https" {
			return nil, invalid("WireEncryption is always, but " + config.HTTP + " is unencrypted")
		}
	default:
		return nil, invalid("invalid WireEncryption " + strconv.Quote(config.WireEncryption) + ": must be auto, always or never")
	}
	if config.AccessKey == "" && config.SessionToken == "" {
		config.SessionToken = os.Getenv("AWS_SESSION_TOKEN")
	}
	config.AccessKey = given(config.AccessKey, "AWS_ACCESS_KEY_ID")
	config.SecretKey = given(config.SecretKey, "AWS_SECRET_ACCESS_KEY")
	if config.AccessKey == "" || config.SecretKey == "" {
		return nil, invalid("credentials are required: set AccessKey and SecretKey, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}
	if config.Region = given(config.Region, "AWS_REGION", "AWS_DEFAULT_REGION"); config.Region == "" {
		config.Region = "us-east-1"
	}
	config.ConnectTimeout = or(config.ConnectTimeout, 10*time.Second)
	config.AnswerTimeout = or(config.AnswerTimeout, 2*time.Minute)
	config.Patience = or(config.Patience, time.Minute)
	if config.Attempts <= 0 {
		config.Attempts = 5
	}
	if config.Calls <= 0 {
		config.Calls = 64
	}
	client := &Client{base: base, config: config, places: make(chan struct{}, config.Calls)}
	client.closed, client.close = context.WithCancel(context.Background())
	client.http = &http.Client{
		Transport: &http.Transport{
			DialContext:         (&net.Dialer{Timeout: config.ConnectTimeout}).DialContext,
			MaxIdleConnsPerHost: config.Calls,
			DisableCompression:  true,
		},
		// A signature is good for one address.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	if _, err := client.ListBuckets(context.Background()); err != nil && !errors.Is(err, AccessDenied) {
		client.close()
		return nil, err
	}
	return client, nil
}

// Close cancels calls that run, and ends the connections. Later calls are refused.
func (client *Client) Close() error {
	client.close()
	client.http.CloseIdleConnections()
	return nil
}

// Transport is what carries calls: http.
func (client *Client) Transport() (string, error) { return "http", nil }

// AllocateBuffer returns new memory that is used again, until it is freed.
func (client *Client) AllocateBuffer(size int) (*Buffer, error) {
	if size < 0 {
		return nil, invalid("the buffer size must not be negative")
	}
	return &Buffer{make([]byte, size)}, nil
}

// Bytes is the memory. It must not be used after Free.
func (buffer *Buffer) Bytes() []byte { return buffer.bytes }

// Free gives the memory back.
func (buffer *Buffer) Free() { buffer.bytes = nil }

// request is what a call asks, before it is signed.
type request struct {
	method      string
	bucket, key string
	query       url.Values
	headers     map[string]string
	body        []byte
	// changes something, and is not safe to be sent again when its outcome is unknown.
	changes, isUnsafe bool
	// isDone tells of the code of a refusal that what was to be done is, after a try whose outcome was unknown.
	isDone string
	// bytes that are moved before or with the answer.
	bytes int
}

// body gives the bytes of a request to the transport, which may go on to read after the call has returned: then there are none.
type body struct {
	mutex sync.Mutex
	rest  []byte
	gone  bool
}

func (body *body) Read(into []byte) (int, error) {
	body.mutex.Lock()
	defer body.mutex.Unlock()
	if body.gone {
		return 0, errors.New("the request body was read after the call returned")
	}
	if len(body.rest) == 0 {
		return 0, io.EOF
	}
	count := copy(into, body.rest)
	body.rest = body.rest[count:]
	return count, nil
}

func (body *body) Close() error {
	body.mutex.Lock()
	defer body.mutex.Unlock()
	body.rest, body.gone = nil, true
	return nil
}

// try makes a request once, and has its answer read. It says whether the request was on its way.
func (client *Client) try(ctx context.Context, request *request, read func(*http.Response) error) (wasSent bool, err error) {
	deadline := client.config.AnswerTimeout + time.Duration(request.bytes>>18)*time.Second
	ctx, cancel := context.WithTimeout(ctx, deadline)
	defer cancel()
	var contents []*body
	defer func() {
		for _, content := range contents {
			content.Close()
		}
	}()
	signed, err := client.sign(ctx, request)
	if err != nil {
		return false, err
	}
	if len(request.body) > 0 {
		// The transport asks for it again where a connection that it had kept was closed, and nothing was sent.
		signed.GetBody = func() (io.ReadCloser, error) {
			content := &body{rest: request.body}
			contents = append(contents, content)
			return content, nil
		}
		signed.Body, _ = signed.GetBody()
		signed.ContentLength = int64(len(request.body))
	}
	response, err := client.http.Do(signed)
	if err != nil {
		var dial *net.OpError
		return !(errors.As(err, &dial) && dial.Op == "dial"), broken(err)
	}
	defer response.Body.Close()
	client.mutex.Lock()
	client.answered = true
	client.mutex.Unlock()
	if response.StatusCode/100 != 2 {
		refused := refusal(response)
		return refused.OutcomeUnknown, refused
	}
	return true, read(response)
}

func broken(err error) *Error {
	return &Error{Kind: Unreachable, Text: "the connection to the gateway failed or could not be established: " + err.Error(), Retryable: true}
}

// do makes a request until it succeeds, fails for good, or has been tried often enough.
func (client *Client) do(ctx context.Context, request *request, read func(*http.Response) error) error {
	asked := ctx
	ctx, cancel := context.WithCancel(asked)
	defer cancel()
	ended := make(chan struct{})
	defer close(ended)
	go func() {
		select {
		case <-client.closed.Done():
			cancel()
		case <-ended:
		}
	}()
	cancelled := func(isUnknown bool) error {
		return &Error{Kind: Cancelled, Text: "the call was cancelled", OutcomeUnknown: isUnknown, cause: asked.Err()}
	}
	select {
	case client.places <- struct{}{}:
		defer func() { <-client.places }()
	case <-ctx.Done():
	}
	if ctx.Err() != nil || client.closed.Err() != nil {
		return cancelled(false)
	}
	client.mutex.Lock()
	patience := client.config.Patience
	if !client.answered && patience > client.config.ConnectTimeout {
		// The address may be wrong.
		patience = client.config.ConnectTimeout
	}
	client.mutex.Unlock()
	var failingSince time.Time
	isUnknown, left, pause := false, client.config.Attempts, 50*time.Millisecond
	for {
		wasSent, err := client.try(ctx, request, read)
		if err == nil {
			return nil
		}
		unknownNow := request.changes && wasSent
		if ctx.Err() != nil {
			return cancelled(isUnknown || unknownNow)
		}
		var failure *Error
		if !errors.As(err, &failure) {
			return err
		}
		if isUnknown && request.isDone != "" && failure.Code == request.isDone {
			return nil
		}
		if failingSince.IsZero() {
			failingSince = time.Now()
			left--
		} else if failure.Kind == Corrupt || time.Since(failingSince) >= patience {
			// No gateway is away that sends wrong bytes.
			left--
		}
		isUnknown = isUnknown || unknownNow && failure.Retryable
		if left == 0 || !failure.Retryable || (unknownNow && request.isUnsafe && !client.config.Overwrite) {
			if isUnknown {
				text := "the connection to the gateway failed and the outcome is unknown: the change was applied completely or not at all; read the object to check, or resend the request"
				return &Error{Kind: OutcomeUnknown, Text: text, Retryable: true, OutcomeUnknown: true}
			}
			return failure
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return cancelled(isUnknown)
		}
		if pause *= 2; pause > time.Second {
			pause = time.Second
		}
	}
}

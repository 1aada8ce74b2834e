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

// Client is a client of one cluster, for one user, over HTTP. It is safe for concurrent use.
type Client struct {
	base              *url.URL
	config            Config
	http              *http.Client
	slots             chan struct{}
	waitingSlots      chan struct{}
	closed            context.Context
	close             context.CancelFunc
	mutex             sync.Mutex
	hasReachedGateway bool
}

// Buffer is reusable memory. In this build it is an ordinary slice.
type Buffer struct{ bytes []byte }

func orEnvironment(value string, variables ...string) string {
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

// NewClient creates a client for Config.HTTP, and checks that a gateway responds there.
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
	config.AccessKey = orEnvironment(config.AccessKey, "AWS_ACCESS_KEY_ID")
	config.SecretKey = orEnvironment(config.SecretKey, "AWS_SECRET_ACCESS_KEY")
	if config.AccessKey == "" || config.SecretKey == "" {
		return nil, invalid("credentials are required: set AccessKey and SecretKey, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}
	if config.Region = orEnvironment(config.Region, "AWS_REGION", "AWS_DEFAULT_REGION"); config.Region == "" {
		config.Region = "us-east-1"
	}
	config.ConnectTimeout = or(config.ConnectTimeout, 10*time.Second)
	config.AnswerTimeout = or(config.AnswerTimeout, 2*time.Minute)
	config.RetryTimeout = or(config.retryTimeout(), time.Minute)
	if config.Attempts <= 0 {
		config.Attempts = 5
	}
	if config.Calls <= 0 {
		config.Calls = 64
	}
	client := &Client{base: base, config: config, slots: make(chan struct{}, config.Calls), waitingSlots: make(chan struct{}, waitingReadsMax)}
	client.closed, client.close = context.WithCancel(context.Background())
	client.http = &http.Client{
		Transport: &http.Transport{
			DialContext:         (&net.Dialer{Timeout: config.ConnectTimeout}).DialContext,
			MaxIdleConnsPerHost: config.Calls,
			DisableCompression:  true,
		},
		// Do not follow redirects: a signature is valid for only one URL.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	if _, err := client.ListBuckets(context.Background()); err != nil && !errors.Is(err, AccessDenied) {
		client.close()
		return nil, err
	}
	return client, nil
}

// Close cancels the calls in progress and closes the connections. Later calls fail with Cancelled.
func (client *Client) Close() error {
	client.close()
	client.http.CloseIdleConnections()
	return nil
}

// Transport returns the current transport, which is always http in this build.
func (client *Client) Transport() (string, error) { return "http", nil }

// AllocateBuffer allocates a reusable buffer. Free it after use.
func (client *Client) AllocateBuffer(size int) (*Buffer, error) {
	if size < 0 {
		return nil, invalid("the buffer size must not be negative")
	}
	return &Buffer{make([]byte, size)}, nil
}

// Bytes returns the buffer's memory, which must not be used after Free.
func (buffer *Buffer) Bytes() []byte { return buffer.bytes }

// Free releases the buffer's memory.
func (buffer *Buffer) Free() { buffer.bytes = nil }

// request is an S3 request before it is signed.
type request struct {
	method      string
	bucket, key string
	query       url.Values
	headers     map[string]string
	body        []byte
	// changes is set if the request modifies state, and isUnsafe if it must not be retried after an unknown outcome.
	changes, isUnsafe bool
	// successCode is the error code that counts as success after an attempt with an unknown outcome, such as NoSuchKey for a delete.
	successCode string
	// bytes is the expected size of the transfer, which extends the timeout.
	bytes int
	// isWaiting is set for a read that waits for an append.
	isWaiting bool
}

// body is a request body that can be revoked, because the HTTP transport may keep reading after the call has returned.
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

// try makes one attempt, and passes a successful response to read. wasSent reports whether the request may have taken effect.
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
		// The transport calls GetBody again if an idle connection was closed before anything was sent.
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
	client.hasReachedGateway = true
	client.mutex.Unlock()
	if response.StatusCode/100 != 2 {
		failure := responseError(response)
		return failure.OutcomeUnknown, failure
	}
	return true, read(response)
}

func broken(err error) *Error {
	return &Error{Kind: Unreachable, Text: "the connection to the gateway failed or could not be established: " + err.Error(), Retryable: true}
}

// do retries a request until it succeeds, fails permanently, or runs out of attempts.
func (client *Client) do(ctx context.Context, request *request, read func(*http.Response) error) error {
	callerCtx := ctx
	ctx, cancel := context.WithCancel(callerCtx)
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
		return &Error{Kind: Cancelled, Text: "the call was cancelled", OutcomeUnknown: isUnknown, cause: callerCtx.Err()}
	}
	slots := client.slots
	if request.isWaiting {
		slots = client.waitingSlots
	}
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
	}
	if ctx.Err() != nil || client.closed.Err() != nil {
		return cancelled(false)
	}
	client.mutex.Lock()
	retryTimeout := client.config.RetryTimeout
	if !client.hasReachedGateway && retryTimeout > client.config.ConnectTimeout {
		// No gateway has responded yet, so the address may be wrong.
		retryTimeout = client.config.ConnectTimeout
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
		if isUnknown && request.successCode != "" && failure.Code == request.successCode {
			return nil
		}
		if failingSince.IsZero() {
			failingSince = time.Now()
			left--
		} else if failure.Kind == Corrupt || time.Since(failingSince) >= retryTimeout {
			// Corrupt data does not suggest a restarting gateway, so it always counts as an attempt.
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

package tenfour

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"
	"time"
)

func connectedWithLog(t *testing.T) (*Client, string) {
	client := connected(t)
	t.Cleanup(func() { must(t, client.DeleteObject(context.Background(), bucket, t.Name(), nil)) })
	return client, t.Name()
}

func TestAppendObjectChecksTheOffset(t *testing.T) {
	client, key := connectedWithLog(t)
	ctx := context.Background()
	first, err := client.AppendObject(ctx, bucket, key, 0, []byte("one"), nil)
	must(t, err)
	second, err := client.AppendObject(ctx, bucket, key, first.Size, []byte("more"), &PutOptions{IfMatch: first.ETag})
	must(t, err)
	if second.Size != 7 || second.Start != 3 || second.Count != 4 {
		t.Fatalf("%+v", second)
	}
	_, err = client.AppendObject(ctx, bucket, key, 3, []byte("more"), nil)
	isKind(t, err, InvalidWriteOffset)
	_, err = client.AppendObject(ctx, bucket, key, 7, []byte("x"), &PutOptions{IfMatch: first.ETag})
	isKind(t, err, PreconditionFailed)
	_, err = client.AppendObject(ctx, bucket, key, -1, []byte("x"), nil)
	isKind(t, err, InvalidArgument)

	into := make([]byte, 5)
	for offset, expected := range map[int64]string{0: "onemo", 3: "more", 7: ""} {
		count, err := client.ReadBeyond(ctx, bucket, key, offset, into, 20*time.Millisecond)
		if err != nil || string(into[:count]) != expected {
			t.Fatalf("at %d: %q, %v", offset, into[:count], err)
		}
	}
	_, err = client.ReadBeyond(ctx, bucket, key, 8, into, 0)
	if isKind(t, err, InvalidRequest).Code != "InvalidRange" {
		t.Fatal(err)
	}
}

func TestFollowerReceivesAppendedRecordsInOrder(t *testing.T) {
	client, key := connectedWithLog(t)
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	follower := client.Follow(ctx, bucket, key, 0)
	received := make([]byte, 200*4)
	result := make(chan error, 1)
	go func() {
		_, err := io.ReadFull(follower, received)
		result <- err
	}()
	appender, err := client.NewAppender(ctx, bucket, key, &AppenderOptions{QueueBytes: 200, Headers: map[string]string{"x-amz-meta-a": "b"}})
	must(t, err)
	expected := ""
	for number := 0; number < 200; number++ {
		_, err := fmt.Fprintf(appender, "%4d", number)
		must(t, err)
		expected += fmt.Sprintf("%4d", number)
	}
	must(t, appender.Close(ctx))
	must(t, <-result)
	object, err := client.HeadObject(ctx, bucket, key, nil)
	must(t, err)
	if string(received) != expected || appender.DurableOffset() != object.Size || object.Headers["x-amz-meta-a"] != "b" {
		t.Fatalf("%q, durable to %d, %+v", received, appender.DurableOffset(), object)
	}
	_, err = appender.Append(ctx, []byte("late"))
	isKind(t, err, InvalidRequest)

	time.AfterFunc(20*time.Millisecond, cancel)
	if _, err := follower.Read(received); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
}

func TestFencedAppenderKeepsFailing(t *testing.T) {
	client, key := connectedWithLog(t)
	ctx := context.Background()
	_, err := client.PutObject(ctx, bucket, key, []byte("one"), nil)
	must(t, err)
	appender, err := client.NewAppender(ctx, bucket, key, nil)
	must(t, err)
	end, err := appender.Append(ctx, []byte("two"))
	must(t, err)
	must(t, appender.WaitDurable(ctx, end))
	isKind(t, appender.WaitDurable(ctx, end+1), InvalidArgument)
	_, err = client.AppendObject(ctx, bucket, key, end, []byte("other"), nil)
	must(t, err)
	atZero, err := client.NewAppender(ctx, bucket, key, &AppenderOptions{Offset: new(int64)})
	must(t, err)
	for _, fenced := range []*Appender{appender, atZero} {
		_, err = fenced.Append(ctx, []byte("late"))
		must(t, err)
		isKind(t, fenced.Flush(ctx), InvalidWriteOffset)
		_, err = fenced.Append(ctx, []byte("later"))
		isKind(t, err, InvalidWriteOffset)
		isKind(t, fenced.Close(ctx), InvalidWriteOffset)
	}
	must(t, appender.WaitDurable(ctx, end))
}

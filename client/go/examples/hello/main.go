// Hello stores an object and reads it back into a reusable buffer, with a deadline.
//
//	tenfour up --rdma      # in another terminal; export the keys that it prints
//	go run ./examples/hello tcp:127.0.0.1:9100
//	go run ./examples/hello http://127.0.0.1:9000
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	tenfour "github.com/tenfour-store/tenfour/client/go"
)

const bucket = "hello-go"

func main() {
	if len(os.Args) != 2 {
		log.Fatalf("usage: %s ENDPOINT, such as tcp:127.0.0.1:9100 or http://127.0.0.1:9000", os.Args[0])
	}
	if err := hello(os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

func hello(address string) error {
	// Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
	config := tenfour.Config{Endpoints: []string{address}}
	if strings.HasPrefix(address, "http") {
		config = tenfour.Config{HTTP: address}
	}
	client, err := tenfour.NewClient(config)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := client.CreateBucket(ctx, bucket); err != nil {
		return err
	}

	buffer, err := client.AllocateBuffer(8 << 20)
	if err != nil {
		return err
	}
	defer buffer.Free()
	weights := bytes.Repeat([]byte("weights "), 1<<20)
	options := &tenfour.PutOptions{Headers: map[string]string{"x-amz-meta-step": "1"}}
	if _, err := client.PutObject(ctx, bucket, "step-1", weights, options); err != nil {
		return err
	}
	object, err := client.GetObject(ctx, bucket, "step-1", buffer.Bytes(), nil)
	if err != nil {
		return err
	}
	if !bytes.Equal(buffer.Bytes()[:object.Count], weights) {
		return errors.New("the weights that were read differ from the stored ones")
	}
	fmt.Printf("%d bytes of step %s, over %s\n", object.Count, object.Headers["x-amz-meta-step"], object.Transport)

	if _, err := client.ReadObject(ctx, bucket, "step-2", nil); !errors.Is(err, tenfour.NotFound) {
		return fmt.Errorf("expected NotFound for step-2, got %v", err)
	}
	err = client.ListObjects(ctx, bucket, nil, func(entry tenfour.Entry) error {
		fmt.Printf("%s: %d bytes\n", entry.Key, entry.Size)
		return client.DeleteObject(ctx, bucket, entry.Key, nil)
	})
	if err != nil {
		return err
	}
	return client.DeleteBucket(ctx, bucket)
}

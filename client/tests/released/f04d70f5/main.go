// The example for appends in the Go README of release f04d70f5, frozen. The argument is an endpoint.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	tenfour "github.com/tenfour-store/tenfour/client/go"
)

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	client, err := tenfour.NewClient(tenfour.Config{Endpoints: []string{os.Args[1]}})
	must(err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	must(client.CreateBucket(ctx, "go-logs"))
	order := map[string]int{"order": 2}

	log, err := client.NewAppender(ctx, "go-logs", "orders", nil)
	must(err)
	end, err := log.Append(ctx, []byte("first\n"))
	must(err)
	must(log.WaitDurable(ctx, end))
	must(json.NewEncoder(log).Encode(order)) // an appender is an io.Writer
	must(log.Close(ctx))                     // waits until all records are durable

	lines := bufio.NewReader(client.Follow(ctx, "go-logs", "orders", 0))
	for count := 0; count < 2; count++ {
		line, err := lines.ReadBytes('\n') // waits for a complete line, or until ctx ends
		must(err)
		fmt.Printf("%s", line)
	}
}

// Command grey times a light, steady load through etcd's Go client, until its standard input ends.
//
// Each endpoint in its arguments has a client of its own, which is named by its position. The clients
// named "all" have all endpoints, and also watch and hold leases. Each line of the output has a
// client, an operation, its beginning and its duration in µs, and whether it has succeeded. The
// operation "watch" is the wait for the next event.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	interval   = 50 * time.Millisecond
	timeout    = 5 * time.Second
	ttlSeconds = 10
	// With this many, some stream is almost certainly at each member.
	streamClients = 12
	key           = "grey"
)

var workers sync.WaitGroup

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect(endpoints ...string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}))
}

func report(name, operation string, began time.Time, isOK bool) {
	fmt.Println(name, operation, began.UnixMicro(), time.Since(began).Microseconds(), isOK)
}

// repeat begins a request in each interval, however long the earlier ones take.
func repeat(running context.Context, name, operation string, request func(context.Context) error) {
	for ticks := time.Tick(interval); running.Err() == nil; <-ticks {
		workers.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			defer cancel()
			began := time.Now()
			report(name, operation, began, request(ctx) == nil)
		})
	}
}

func load(running context.Context, name string, client *clientv3.Client) {
	put := func(ctx context.Context) error {
		_, err := client.Put(ctx, key, time.Now().String())
		return err
	}
	get := func(ctx context.Context) error {
		_, err := client.Get(ctx, key)
		return err
	}

	// Requests that began together would share their syncs.
	workers.Go(func() { repeat(running, name, "put", put) })
	time.Sleep(interval / 8)
	workers.Go(func() { repeat(running, name, "get", get) })
	time.Sleep(interval / 8)
}

func watch(running context.Context, client *clientv3.Client) {
	last := time.Now()
	for range client.Watch(running, key) {
		report("all", "watch", last, true)
		last = time.Now()
	}
	report("all", "watch", last, running.Err() != nil)
}

func holdLease(running context.Context, client *clientv3.Client) {
	began := time.Now()
	lease := must(client.Grant(running, ttlSeconds))
	for range must(client.KeepAlive(running, lease.ID)) {
	}
	report("all", "lease", began, running.Err() != nil)
}

func main() {
	endpoints := os.Args[1:]
	running, stop := context.WithCancel(context.Background())

	for position, endpoint := range endpoints {
		load(running, strconv.Itoa(position), connect(endpoint))
	}
	load(running, "all", connect(endpoints...))

	for range streamClients {
		client := connect(endpoints...)
		workers.Go(func() {
			// A stream that opens earlier goes to the first member that has connected.
			time.Sleep(200 * time.Millisecond)
			workers.Go(func() { watch(running, client) })
			holdLease(running, client)
		})
	}

	must(io.ReadAll(os.Stdin))
	stop()
	workers.Wait()
}

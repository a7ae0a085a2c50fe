// Command rolling uses all endpoints in its arguments through etcd's Go client, and repeats no
// request itself. It writes, reads, watches, holds a lease and competes for a lock until its standard
// input ends, and then prints the numbers of requests and errors, and the slowest request in ms.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

type results struct {
	sync.Mutex
	requests, errors int
	slowest          time.Duration
}

func (r *results) add(took time.Duration, err error) {
	r.Lock()
	defer r.Unlock()
	r.requests++
	r.slowest = max(r.slowest, took)
	if err != nil {
		if r.errors++; r.errors <= 5 {
			log.Print(err)
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	client := must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:], Logger: zap.NewNop()}))
	background := clientv3.WithRequireLeader(context.Background())
	var found results
	var workers sync.WaitGroup
	var isOver atomic.Bool
	var acknowledged, watched atomic.Int64
	repeat := func(request func(context.Context) error) {
		workers.Go(func() {
			for !isOver.Load() {
				ctx, cancel := context.WithTimeout(background, 10*time.Second)
				begun := time.Now()
				err := request(ctx)
				found.add(time.Since(begun), err)
				cancel()
				time.Sleep(5 * time.Millisecond)
			}
		})
	}
	go func() {
		for response := range client.Watch(background, "counter", clientv3.WithRev(1)) {
			for _, event := range response.Events {
				if event.Kv.Version != watched.Add(1) {
					found.add(0, errors.New("the watch has skipped or repeated an event"))
				}
			}
		}
	}()
	for range 4 {
		repeat(func(ctx context.Context) error {
			_, err := client.Put(ctx, "counter", "value")
			if err == nil {
				acknowledged.Add(1)
			}
			return err
		})
	}
	repeat(func(ctx context.Context) error {
		_, err := client.Get(ctx, "counter")
		return err
	})
	for range 2 {
		// Locking fails once the session's lease is lost.
		mutex := concurrency.NewMutex(must(concurrency.NewSession(client, concurrency.WithTTL(5))), "lock")
		repeat(func(ctx context.Context) error {
			if err := mutex.Lock(ctx); err != nil {
				return err
			}
			return mutex.Unlock(ctx)
		})
	}
	must(io.ReadAll(os.Stdin))
	isOver.Store(true)
	workers.Wait()
	time.Sleep(time.Second)
	if watched.Load() != acknowledged.Load() {
		found.add(0, fmt.Errorf("%d puts were acknowledged, and %d watched", acknowledged.Load(), watched.Load()))
	}
	fmt.Println(found.requests, found.errors, found.slowest.Milliseconds())
}

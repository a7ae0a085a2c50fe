// Command keepalive keeps leases alive through one member with etcd's Go client, as a user without
// the root role. Each lease has one key. It prints a line when all leases are granted, and its
// results as JSON at the end. leases.rs runs it on a new cluster.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	ttlSeconds       = 20
	concurrentGrants = 200
	attemptsMax      = 5
	prefix           = "leased/"
	user             = "holder"
	password         = "secret"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// retry repeats a request that an overloaded server has refused or not answered.
func retry[T any](request func(context.Context) (T, error)) (value T, err error) {
	for range attemptsMax {
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		value, err = request(ctx)
		cancel()
		if err == nil || errors.Is(err, rpctypes.ErrLeaseNotFound) {
			break
		}
		time.Sleep(time.Second)
	}
	return value, err
}

func enableAuth(config clientv3.Config) {
	client := must(clientv3.New(config))
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for _, name := range []string{"root", user} {
		must(client.UserAdd(ctx, name, password))
		must(client.RoleAdd(ctx, name))
		must(client.UserGrantRole(ctx, name, name))
	}
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	must(client.RoleGrantPermission(ctx, user, prefix, clientv3.GetPrefixRangeEnd(prefix), readWrite))
	must(client.AuthEnable(ctx))
}

type holder struct {
	client   *clientv3.Client
	renewals atomic.Int64
	// The keys of the leases that the client has stopped renewing.
	abandoned sync.Map
	firstLoss sync.Once
}

// hold grants a lease, attaches the key, and renews the lease in the background.
func (h *holder) hold(key string) {
	lease := must(retry(func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return h.client.Grant(ctx, ttlSeconds)
	}))
	responses := must(h.client.KeepAlive(context.Background(), lease.ID))
	go func() {
		answers, last := 0, time.Now()
		for range responses {
			answers, last = answers+1, time.Now()
			h.renewals.Add(1)
		}
		h.abandoned.Store(key, true)
		h.firstLoss.Do(func() {
			log.Printf("first loss: %s, after %d answers and then none for %v", key, answers, time.Since(last))
		})
	}()
	_, err := retry(func(ctx context.Context) (*clientv3.PutResponse, error) {
		return h.client.Put(ctx, key, "", clientv3.WithLease(lease.ID))
	})
	// A lease that has expired already is counted as lost, because its key is missing.
	if err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		log.Fatal(err)
	}
}

// alive counts the leases whose keys exist, and which the client still renews.
func (h *holder) alive() (count int64) {
	response := must(retry(func(ctx context.Context) (*clientv3.GetResponse, error) {
		return h.client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	}))
	for _, pair := range response.Kvs {
		if _, isAbandoned := h.abandoned.Load(string(pair.Key)); !isAbandoned {
			count++
		}
	}
	return count
}

func main() {
	endpoint := flag.String("endpoint", "", "client URL of a member of a new cluster")
	leases := flag.Int64("leases", 0, "number of leases")
	duration := flag.Duration("duration", 0, "how long to keep them alive after the last grant")
	flag.Parse()
	if *endpoint == "" {
		log.Fatal("-endpoint is required")
	}

	config := clientv3.Config{Endpoints: []string{*endpoint}, DialTimeout: 5 * time.Second, Logger: zap.NewNop()}
	enableAuth(config)
	config.Username, config.Password = user, password
	h := holder{client: must(clientv3.New(config))}

	var granting sync.WaitGroup
	for first := range int64(concurrentGrants) {
		granting.Go(func() {
			for number := first; number < *leases; number += concurrentGrants {
				h.hold(fmt.Sprint(prefix, number))
			}
		})
	}
	granting.Wait()
	fmt.Println("granted")

	h.renewals.Store(0)
	time.Sleep(*duration)
	renewals := h.renewals.Load()
	results := map[string]int64{"renewals": renewals, "lost": *leases - h.alive()}
	if err := json.NewEncoder(os.Stdout).Encode(results); err != nil {
		log.Fatal(err)
	}
}

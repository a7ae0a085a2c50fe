package main

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

var protobufPods = podSuite("protobuf", protobufPod)
var encryptedPods = podSuite("encrypted", encryptedPod)

// podSuite runs Kubernetes' main operations on 5,000/50,000 values from generate.
func podSuite(name string, generate func(uint64) string) suite {
	values := sync.OnceValue(func() []string {
		return build(2048, func(i int) string { return generate(uint64(i)) })
	})
	value := func(i int) string { return values()[i%len(values())] }

	load := func(e *env) { e.loaded = e.fill(pods, 5000*e.scale, value) }
	return suite{load: load, workloads: []workload{
		{name + "-pages", 10, "5,000/50,000 " + name + " pods in pages of 500", func(e *env) {
			e.measure(e.fewer(6), 1, func(int) int { return e.pages(0) })
		}},
		{name + "-whole", 10, "the same in one response", listing(pods, 6)},
		{name + "-hash", 10, "HashKV of them", hashKV},
		{name + "-snapshot", 10, "snapshot-serve of them", serveSnapshot},
		{name + "-restore", 10, "snapshot-restore of them", restoreSnapshot},
		{name + "-update", 1, "a conditional update of one, for a watcher with prev_kv, 16 clients", func(e *env) {
			updates, stream := times(2000), e.watchStreams(1, pods)[0]
			e.measureWatched(updates, 16, 1, func(i int) int {
				name := key(pods, scatter(i, 5000*e.scale))
				return e.txn([]clientv3.Cmp{exists(name)}, clientv3.OpPut(name, value(i+1)))
			}, func(int) int { return stream.receive(updates) })
		}},
		{name + "-rest", 1, "a second without requests, 5 s after 8 lists and a large event for 200 streams", rest},
	}}
}

// rest shows in its memory column what a server keeps once a load has ended.
func rest(e *env) {
	streams := e.watchStreams(200, "/large/")
	e.put("/large/value", text(200_000))
	for _, stream := range streams {
		stream.receive(1)
	}
	parallel(8, 8, func(int) { e.list(pods, clientv3.WithLimit(5000)) })

	time.Sleep(5 * time.Second)
	idle(e)
}

// busyTrio has three members under steady writes.
var busyTrio = suite{
	members: 3,
	load:    func(e *env) { e.fill(pods, 5000*e.scale, object) },
	workloads: []workload{
		{"busy-put", 1, "a put of 256 bytes, 100 clients, beside 5,000/50,000 objects", busyPuts(random(256))},
		{"busy-put-text", 1, "the same with 4 kB of text", busyPuts(text(4000))},
		{"busy-pages", 10, "the objects in pages from all members, with 100 updates after each page", func(e *env) {
			follower := e.client
			e.client = e.dial(clientv3.Config{Endpoints: build(len(e.members), func(i int) string { return e.members[i].url })})
			defer func() { e.client.Close(); e.client = follower }()

			e.measure(e.fewer(4), 1, func(int) int {
				return e.pagesWith(0, func(page int) {
					e.write(100, 20, func(i int) clientv3.Op {
						return clientv3.OpPut(key(pods, scatter(page*100+i, 5000*e.scale)), object(i))
					})
				})
			})
		}},
	},
}

func busyPuts(value string) func(*env) {
	return func(e *env) {
		e.measure(times(10_000), 100, func(i int) int { return e.put(key(e.name, scatter(i, 10_000)), value) })
	}
}

// tenants gives each of 10/100 tenants a keyspace in Quorate, and only a prefix in etcd.
var tenants = suite{
	load: func(e *env) {
		for i := range 10 * e.scale {
			ctx, prefix := e.tenant(i)
			if e.isQuorate() {
				e.tool("ctl", "keyspace", "create", prefix)
			}
			puts := build(100, func(j int) clientv3.Op { return clientv3.OpPut(key(prefix+"/", j), object(i+j)) })
			must(e.client.Txn(ctx).Then(puts...).Commit())
		}
	},
	workloads: []workload{
		{"keyspace-put", 1, "an object's put for one of 10/100 tenants, 40 clients", func(e *env) {
			e.measure(times(3000), 40, func(i int) int {
				ctx, prefix := e.tenant(i)
				must(e.client.Put(ctx, key(prefix+"/", i/7%100), object(i)))
				return 1
			})
		}},
		{"keyspace-list", 1, "a tenant's 100 objects, 4 clients", func(e *env) {
			e.measure(times(200), 4, func(i int) int {
				ctx, prefix := e.tenant(i)
				return len(must(e.client.Get(ctx, prefix+"/", clientv3.WithPrefix())).Kvs)
			})
		}},
	},
}

// tenant returns the context that selects a tenant's keyspace, and its name.
func (e *env) tenant(i int) (context.Context, string) {
	name := fmt.Sprintf("tenant-%d", i%(10*e.scale))
	return metadata.AppendToOutgoingContext(e.ctx, "quorate-keyspace", name), name
}

// uncached has a store of several times Quorate's cache. Both servers can use the kernel's page cache.
var uncached = suite{
	cacheBytes: 2 << 20,
	load:       func(e *env) { e.fill(pods, 10_000*e.scale, object) },
	workloads: []workload{
		{"uncached-get", 1, "get-object with a cache of 2/20 MiB", getObject},
		{"uncached-pages", 10, "list-pages with that cache", func(e *env) {
			e.measure(e.fewer(6), 1, func(int) int { return e.pages(0) })
		}},
		{"uncached-put", 1, "overwrite one of the objects, 16 clients", putObjects},
	},
}

var backedUp = suite{
	load: func(e *env) { e.fill(pods, 1000*e.scale, object) },
	workloads: []workload{
		{"backup-put", 1, "an object's put beside the continuous backup, or beside etcdctl watch", func(e *env) {
			follower := e.command("ctl", "--endpoints="+e.url, "watch", "--prefix", "")
			if e.isQuorate() {
				follower = e.command("utl", "backup", "run", e.path("backup"), "--endpoints="+e.url)
			}
			check(follower.Start())
			defer func() { _ = follower.Process.Kill(); _ = follower.Wait() }()

			// Leave out the backup's first snapshot.
			time.Sleep(2 * time.Second)
			if e.isQuorate() {
				must(os.Stat(e.path("backup")))
			}
			putObjects(e)
		}},
	},
}

func putObjects(e *env) {
	e.measure(times(3000), 16, func(i int) int { return e.put(key(pods, scatter(i, 10_000*e.scale)), object(i)) })
}

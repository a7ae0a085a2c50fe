package main

import (
	"bytes"
	"encoding/json"
	"os"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const pods = "/registry/pods/"

var lists = suite{
	load: func(e *env) { e.loaded = e.fill(pods, 10_000*e.scale, object) },
	workloads: []workload{
		{"idle", 1, "a second without requests, with 10,000/100,000 objects of 2 to 4 kB", idle},
		{"list-pages", 10, "all objects in pages of 500, with a write after the first page", func(e *env) {
			e.measure(e.fewer(6), 1, func(int) int { return e.pages(0) })
		}},
		{"list-pages-old", 10, "the same, after 5,000 unrelated writes since the list's revision", func(e *env) {
			e.fill("/unrelated/", 5000, smallValue)
			e.measure(e.fewer(6), 1, func(int) int { return e.pages(e.loaded) })
		}},
		{"list-whole", 10, "all objects in one response", listing(pods, 6)},
		{"list-stream", 10, "all objects by RangeStream", func(e *env) {
			e.measure(e.fewer(6), 1, func(int) (tally int) {
				for chunk := range must(e.client.GetStream(e.ctx, pods, clientv3.WithPrefix())) {
					check(chunk.Err())
					tally += size(chunk.Kvs...)
				}
				return tally
			})
		}},
		{"list-namespace", 1, "100 of the objects", func(e *env) {
			e.measure(times(200), 4, func(i int) int { return e.list(namespace(pods, scatter(i, 100*e.scale))) })
		}},
		{"list-first-page", 1, "the first 500 objects", func(e *env) {
			e.measure(times(20), 1, func(int) int { return e.list(pods, clientv3.WithLimit(500)) })
		}},
		{"list-keys-only", 10, "all keys", listing(pods, 20, clientv3.WithKeysOnly())},
		{"count", 1, "count-only", func(e *env) {
			e.measure(times(30), 1, func(int) int { return e.list(pods, clientv3.WithCountOnly()) })
		}},
		{"count-old", 10, "count-only at an old revision", func(e *env) {
			listing(pods, 40, clientv3.WithCountOnly(), clientv3.WithRev(e.loaded/2))(e)
		}},
		{"sort-key", 1, "10 objects by descending key", sorted(clientv3.SortByKey)},
		{"sort-mod", 10, "10 objects by descending mod revision", sorted(clientv3.SortByModRevision)},
		{"sort-create", 10, "10 objects by descending create revision", sorted(clientv3.SortByCreateRevision)},
		{"sort-value", 10, "10 objects by descending value", sorted(clientv3.SortByValue)},
		{"filter-min-mod", 10, "the newest 100 objects by min_mod_revision", func(e *env) {
			listing(pods, 10, clientv3.WithMinModRev(e.loaded))(e)
		}},
		{"filter-max-create", 10, "the oldest 100 objects by max_create_revision", listing(pods, 10, clientv3.WithMaxCreateRev(2))},
		{"get-object", 1, "one of the objects, 16 clients", getObject},
		{"json-range", 10, "1,000/10,000 objects through the JSON gateway", jsonRange},
		{"hash-kv", 10, "HashKV", hashKV},
		{"snapshot-serve", 10, "the server's part of snapshot save", serveSnapshot},
		{"snapshot-save", 10, "the tool's part of snapshot save", func(e *env) {
			e.measureTool(1, func(_ int, run toolRunner) int { run("ctl", "snapshot", "save", e.path("snapshot")); return 1 })
		}},
		{"snapshot-status", 10, "utl snapshot status", func(e *env) {
			file := e.snapshot()
			e.measureTool(1, func(_ int, run toolRunner) int {
				var status struct{ Revision int }
				check(json.Unmarshal(run("utl", "snapshot", "status", file, "-w", "json"), &status))
				return status.Revision
			})
		}},
		{"snapshot-restore", 10, "utl snapshot restore", restoreSnapshot},
		{"stop", 1, "SIGTERM until the exit", func(e *env) {
			e.disconnect()
			e.measure(1, 1, func(int) int { e.stop(syscall.SIGTERM); return 1 })
		}},
		{"start", 1, "a restart until the first count", func(e *env) {
			e.disconnect()
			e.stop(syscall.SIGTERM)
			e.measure(1, 1, func(int) int { e.start(); return e.list(pods, clientv3.WithCountOnly()) })
		}},
	},
}

// history has 200 objects with many versions, many small keys, and as many deleted ones.
var history = suite{
	load: func(e *env) {
		e.fill("/small/", 10_000*e.scale, smallValue)
		e.fill("/queue/", 10_000*e.scale, smallValue)
		must(e.client.Delete(e.ctx, "/queue/", clientv3.WithRange(key("/queue/", 10_000*e.scale-100))))
		e.loaded = e.fill(pods, 200, object)
		e.write(4000*e.scale, 10, func(i int) clientv3.Op { return clientv3.OpPut(key(pods, scatter(i, 200)), object(i)) })
	},
	workloads: []workload{
		{"list-small", 10, "10,000/100,000 values of 100 bytes", listing("/small/", 20)},
		{"list-versions", 1, "200 objects with 20/200 versions each", func(e *env) {
			e.measure(times(100), 1, func(int) int { return e.list(pods) })
		}},
		{"list-versions-old", 1, "the same at old revisions", func(e *env) {
			e.measure(times(100), 1, func(i int) int { return e.list(pods, e.oldRevision(i)) })
		}},
		{"get-old", 1, "one of those objects at an old revision, 16 clients", func(e *env) {
			e.measure(times(5000), 16, func(i int) int { return e.get(key(pods, i%200), e.oldRevision(i)) })
		}},
		{"list-deleted", 1, "100 keys after 10,000/100,000 deleted ones", func(e *env) {
			e.measure(times(20), 1, func(int) int { return e.list("/queue/") })
		}},
		{"first-after-deleted", 1, "the same with limit 1, as a queue's consumer does", func(e *env) {
			e.measure(times(20), 1, func(int) int { return e.list("/queue/", clientv3.WithLimit(1)) })
		}},
		{"catch-up-key", 10, "a watcher of one key, from 4,000/40,000 events ago", func(e *env) {
			e.measure(e.fewer(5), 1, func(i int) int { return e.catchUp(key(pods, i), "", 20*e.scale, false) })
		}},
		{"catch-up-100-keys", 10, "100 such watchers at once, each on its own stream", func(e *env) {
			e.measure(100, 100, func(i int) int { return e.catchUp(key(pods, i), "", 20*e.scale, false) })
		}},
		{"catch-up-prefix", 10, "a watcher of half of those events", catchUpPrefix(false)},
		{"catch-up-prev-kv", 10, "the same with prev_kv", catchUpPrefix(true)},
		{"ctl-list", 10, "ctl get --prefix of 10,000/100,000 small keys", func(e *env) {
			e.measureTool(e.fewer(3), func(_ int, run toolRunner) int { return len(run("ctl", "get", "--prefix", "/small/")) })
		}},
		{"ctl-list-json", 10, "the same with -w json", func(e *env) {
			e.measureTool(e.fewer(3), func(_ int, run toolRunner) int {
				return bytes.Count(run("ctl", "get", "--prefix", "/small/", "-w", "json"), []byte(`"key"`))
			})
		}},
		{"compact", 10, "a physical compaction of the versions and deleted keys", func(e *env) {
			e.measure(1, 1, func(int) int { return e.compact() })
		}},
		{"defragment", 10, "a defragmentation after another compaction", func(e *env) {
			e.fill(pods, 2000*e.scale, object)
			e.fill(pods, 1000*e.scale, object)
			e.compact()
			e.measure(1, 1, func(int) int { must(e.client.Defragment(e.ctx, e.url)); return 1 })
		}},
	},
}

func size(kvs ...*mvccpb.KeyValue) (bytes int) {
	for _, kv := range kvs {
		bytes += len(kv.GetKey()) + len(kv.GetValue())
	}
	return bytes
}

func (e *env) get(key string, options ...clientv3.OpOption) int {
	response := must(e.client.Get(e.ctx, key, options...))
	return size(response.Kvs...) + int(response.Count)
}

func (e *env) put(key, value string, options ...clientv3.OpOption) int {
	must(e.client.Put(e.ctx, key, value, options...))
	return 1
}

func (e *env) list(prefix string, options ...clientv3.OpOption) int {
	return e.get(prefix, append(options, clientv3.WithPrefix())...)
}

func listing(prefix string, ops int, options ...clientv3.OpOption) func(*env) {
	return func(e *env) {
		e.measure(e.fewer(ops), 1, func(int) int { return e.list(prefix, options...) })
	}
}

// sorted tallies only the number of keys, because etcd leaves the order of ties open.
func sorted(target clientv3.SortTarget) func(*env) {
	return func(e *env) {
		e.measure(e.fewer(10), 1, func(int) int {
			response := must(e.client.Get(e.ctx, pods, clientv3.WithPrefix(), clientv3.WithLimit(10),
				clientv3.WithSort(target, clientv3.SortDescend)))
			return len(response.Kvs) + int(response.Count)
		})
	}
}

// pages lists the pods as Kubernetes does. Revision 0 means the latest.
func (e *env) pages(revision int64) int {
	return e.pagesWith(revision, func(page int) {
		if page == 0 && revision == 0 {
			e.put("/unrelated", small)
		}
	})
}

// pagesWith calls between after each page but the last.
func (e *env) pagesWith(revision int64, between func(page int)) (tally int) {
	for from, number := pods, 0; ; number++ {
		page := must(e.client.Get(e.ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(pods)),
			clientv3.WithLimit(500), clientv3.WithRev(revision)))
		tally += size(page.Kvs...) + int(page.Count)
		if !page.More {
			return tally
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		between(number)
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

func (e *env) oldRevision(i int) clientv3.OpOption {
	return clientv3.WithRev(e.loaded + int64(scatter(i, 400*e.scale)))
}

func (e *env) compact() int {
	revision := must(e.client.Get(e.ctx, "any")).Header.Revision
	must(e.client.Compact(e.ctx, revision, clientv3.WithCompactPhysical()))
	return int(revision)
}

// snapshot returns the path of a snapshot, and saves one if there is none.
func (e *env) snapshot() string {
	if _, err := os.Stat(e.path("snapshot")); err != nil {
		e.tool("ctl", "snapshot", "save", e.path("snapshot"))
	}
	return e.path("snapshot")
}

func idle(e *env) {
	e.measure(times(1), 1, func(int) int { time.Sleep(time.Second); return 1 })
}

func getObject(e *env) {
	e.measure(times(5000), 16, func(i int) int { return e.get(key(pods, scatter(i, 10_000*e.scale))) })
}

func hashKV(e *env) {
	e.measure(e.fewer(10), 1, func(int) int { return int(must(e.client.HashKV(e.ctx, e.url, e.loaded)).Hash) })
}

func serveSnapshot(e *env) {
	e.measure(1, 1, func(int) int { e.tool("ctl", "snapshot", "save", e.path("snapshot")); return 1 })
}

func restoreSnapshot(e *env) {
	file := e.snapshot()
	e.measureTool(1, func(_ int, run toolRunner) int {
		run("utl", "snapshot", "restore", file, "--data-dir", e.path("restored"))
		return 1
	})
}

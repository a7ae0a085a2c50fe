package main

import (
	cryptorand "crypto/rand"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"path"
	"strings"
	"time"
)

const (
	nodes           = "/api/v1/nodes"
	configMaps      = "/api/v1/namespaces/default/configmaps"
	serviceAccounts = "/api/v1/namespaces/default/serviceaccounts"
	// Marks the objects of this workload.
	label = "quorate.test/workload"
	// An annotation that is different in every write.
	nonceKey = "quorate.test/nonce"
)

var collections = []string{nodes, configMaps, serviceAccounts}

func nonce(o object) any {
	metadata, _ := o["metadata"].(map[string]any)
	annotations, _ := metadata["annotations"].(map[string]any)
	return annotations[nonceKey]
}

func write(api client) {
	entries := readJournal()
	objects, out := replay(entries), openJournal(os.O_APPEND)
	for seq := len(entries); ; seq++ {
		next := plan(seq, objects)
		must(out.Encode(next))
		next = perform(api, next, objects[next.Path])
		next.AckedAt = time.Now().UnixMilli()
		must(out.Encode(next))
		objects.apply(next)
		time.Sleep(*interval)
	}
}

// plan chooses a write: a node's heartbeat, or the creation, update or deletion of another object.
func plan(seq int, objects state) entry {
	random := rand.New(rand.NewPCG(1, uint64(seq)))
	var target string
	body := object{}
	switch {
	case seq < 3 || seq%10 == 0:
		target = fmt.Sprintf("%s/k8s-master%d", nodes, 1+seq%3)
		ready := object{"type": "Ready", "status": "True", "lastHeartbeatTime": time.Now().UTC().Format(time.RFC3339)}
		body["status"] = object{"conditions": []object{ready}}
	case seq%3 == 0:
		// Unlike most kinds, a deleted ServiceAccount is returned, with the revision of its deletion.
		target = fmt.Sprintf("%s/account-%d", serviceAccounts, random.IntN(20))
		if objects[target] != nil && random.IntN(2) == 0 {
			return entry{Seq: seq, Path: target}
		}
	default:
		target = fmt.Sprintf("%s/config-%d", configMaps, random.IntN(200))
		body["data"] = object{"text": strings.Repeat(fmt.Sprintf("write %d\n", seq), 1+random.IntN(500))}
	}
	body["metadata"] = map[string]any{
		"name":            path.Base(target),
		"resourceVersion": objects[target].meta("resourceVersion"),
		"labels":          map[string]any{label: "true"},
		"annotations":     map[string]any{nonceKey: cryptorand.Text()},
	}
	return entry{Seq: seq, Path: target, Object: body}
}

// perform repeats a write until it is known to have happened. Every attempt is conditional on the object's previous
// version, so at most one of them takes effect.
func perform(api client, e entry, previous object) entry {
	method, url, body := http.MethodPut, e.Path, e.Object
	switch {
	case e.Object == nil:
		method = http.MethodDelete
		body = object{"preconditions": object{"resourceVersion": previous.meta("resourceVersion")}}
	case previous == nil:
		method, url = http.MethodPost, path.Dir(e.Path)
	case path.Dir(e.Path) == nodes:
		url += "/status"
	}
	for ; ; time.Sleep(200 * time.Millisecond) {
		status, answer := api.call(method, url, body)
		if status != http.StatusOK && status != http.StatusCreated {
			log.Printf("%s %s: %d %v", method, url, status, answer["message"])
			// The write may have happened although it was not acknowledged.
			status, answer = api.call(http.MethodGet, e.Path, nil)
			switch {
			case status == http.StatusNotFound && e.Object == nil:
				return e
			case status == http.StatusOK && e.Object != nil && nonce(answer) == nonce(e.Object):
			case status == http.StatusOK && nonce(answer) != nonce(previous), status == http.StatusNotFound && previous != nil:
				log.Fatalf("FAILED: %s is not as its last acknowledged write left it: %.300v", e.Path, answer)
			default:
				continue
			}
		}
		e.Revision = revisionOf(answer)
		if e.Object != nil {
			e.Object = answer
		}
		return e
	}
}

package main

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"reflect"
	"slices"
	"time"
)

// verify checks that the API server has exactly the state at the restored revision, and that this is recent enough.
func verify(api client) error {
	entries := readJournal()
	found, err := list(api)
	if err != nil {
		return err
	}
	kept, err := restoredPrefix(entries, found, *revision)
	if err != nil {
		return err
	}
	if len(found) == 0 {
		return errors.New("the restored state has no object of the workload")
	}
	lost := slices.DeleteFunc(slices.Clone(entries[len(kept):]), func(e entry) bool { return e.AckedAt == 0 })
	var age time.Duration
	if len(lost) > 0 {
		age = max(0, time.Duration(*takenAt-lost[0].AckedAt)*time.Millisecond)
	}
	if age > *maxAge {
		return fmt.Errorf("the backup lacks revision %d, acknowledged %v before it was taken; the limit is %v",
			lost[0].Revision, age, *maxAge)
	}
	if err := checkOldWatchExpired(api, entries); err != nil {
		return err
	}
	out := openJournal(os.O_TRUNC)
	for _, e := range kept {
		must(out.Encode(e))
	}
	fmt.Printf("%d objects equal the state at revision %d, after %d writes; %d later writes are gone; "+
		"the backup was %v behind (limit %v)\n", len(found), *revision, len(kept), len(lost), age, *maxAge)
	return nil
}

func list(api client) (state, error) {
	found := state{}
	for _, collection := range collections {
		status, answer := api.call(http.MethodGet, collection+"?labelSelector="+label, nil)
		if status != http.StatusOK {
			return nil, fmt.Errorf("listing %s: %d %v", collection, status, answer["message"])
		}
		items, _ := answer["items"].([]any)
		for _, item := range items {
			o := object(item.(map[string]any))
			found[collection+"/"+o.meta("name")] = o
		}
	}
	return found, nil
}

// restoredPrefix returns the writes up to the restored revision, if they add up to exactly the objects found.
// Writes without a known revision that directly follow may lie on either side of it, so each case is tried.
func restoredPrefix(entries []entry, found state, restored int64) ([]entry, error) {
	certain := 0
	for at, e := range entries {
		if e.Revision != 0 && e.Revision <= restored {
			certain = at + 1
		}
	}
	kept := slices.Clone(entries[:certain])
	mismatch := compare(replay(kept), found)
	if mismatch == nil {
		return kept, nil
	}
	for _, e := range entries[certain:] {
		if e.Revision != 0 {
			break
		}
		e.Revision = restored
		if e.Object != nil {
			// No response reported its UID and resourceVersion: the nonce identifies the write.
			stored := found[e.Path]
			if nonce(stored) != nonce(e.Object) || revisionOf(stored) > restored ||
				!reflect.DeepEqual(stored["data"], e.Object["data"]) {
				break
			}
			e.Object = stored
		}
		kept = append(kept, e)
		if compare(replay(kept), found) == nil {
			return kept, nil
		}
	}
	return nil, fmt.Errorf("the objects are not the state at revision %d: %w", restored, mismatch)
}

// compare checks every field: names, UIDs, resourceVersions and contents.
func compare(expected, found state) error {
	var problems []error
	both := maps.Clone(expected)
	maps.Copy(both, found)
	for _, path := range slices.Sorted(maps.Keys(both)) {
		want, got := withoutType(expected[path]), withoutType(found[path])
		if !reflect.DeepEqual(want, got) {
			problems = append(problems, fmt.Errorf("%s: expected %s, found %s", path, summary(want), summary(got)))
		}
	}
	if len(problems) == 0 {
		return nil
	}
	return fmt.Errorf("%d objects differ\n%w", len(problems), errors.Join(problems[:min(10, len(problems))]...))
}

// withoutType drops the two fields that the items of a list do not have.
func withoutType(o object) object {
	o = maps.Clone(o)
	delete(o, "kind")
	delete(o, "apiVersion")
	return o
}

func summary(o object) string {
	if o == nil {
		return "nothing"
	}
	return fmt.Sprintf("UID %s at resourceVersion %s with nonce %v", o.meta("uid"), o.meta("resourceVersion"), nonce(o))
}

// checkOldWatchExpired checks that a client which resumes from the last revision it saw before the loss must relist.
func checkOldWatchExpired(api client, entries []entry) error {
	var newest int64
	for _, e := range entries {
		newest = max(newest, e.Revision)
	}
	url := fmt.Sprintf("%s?watch=true&timeoutSeconds=10&resourceVersion=%d", configMaps, newest)
	status, event := api.call(http.MethodGet, url, nil)
	failure, _ := event["object"].(map[string]any)
	if status != http.StatusGone && failure["code"] != float64(http.StatusGone) {
		return fmt.Errorf("a watch from resourceVersion %d was not expired: %d %.300v", newest, status, event)
	}
	return nil
}

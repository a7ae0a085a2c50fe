package main

import (
	"fmt"
	"testing"
)

func stored(uid string, revision int, text string) object {
	annotations := map[string]any{nonceKey: text}
	metadata := map[string]any{"uid": uid, "resourceVersion": fmt.Sprint(revision), "annotations": annotations}
	return object{"metadata": metadata, "data": text}
}

// The comparison must reject every state but the one at the restored revision.
func TestRestoredPrefix(t *testing.T) {
	a, b, newA, sent := stored("a", 2, "one"), stored("b", 4, "two"), stored("a", 6, "three"), stored("", 0, "four")
	entries := []entry{
		{Path: "a", Object: a, Revision: 2},
		{Path: "b", Object: b, Revision: 4},
		{Path: "a", Object: newA, Revision: 6},
		{Path: "b", Revision: 8},
		{Path: "c", Object: sent},
	}
	for name, c := range map[string]struct {
		found    state
		revision int64
		kept     int // 0 for a state that must be rejected
	}{
		"exact":                       {state{"a": a, "b": b}, 5, 2},
		"older":                       {state{"a": a, "b": b}, 6, 0},
		"newer":                       {state{"a": newA, "b": b}, 5, 0},
		"missing object":              {state{"a": a}, 5, 0},
		"other UID":                   {state{"a": stored("x", 2, "one"), "b": b}, 5, 0},
		"other resourceVersion":       {state{"a": stored("a", 3, "one"), "b": b}, 5, 0},
		"other content":               {state{"a": stored("a", 2, "uno"), "b": b}, 5, 0},
		"deleted object is back":      {state{"a": newA, "b": b}, 8, 0},
		"unacknowledged write absent": {state{"a": newA}, 9, 4},
		"unacknowledged write there":  {state{"a": newA, "c": stored("c", 9, "four")}, 9, 5},
		"unacknowledged and too new":  {state{"a": newA, "c": stored("c", 10, "four")}, 9, 0},
	} {
		kept, err := restoredPrefix(entries, c.found, c.revision)
		if len(kept) != c.kept || (err == nil) != (c.kept > 0) {
			t.Errorf("%s: kept %d writes, error %v", name, len(kept), err)
		}
	}
}

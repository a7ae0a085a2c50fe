package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"strconv"
)

// entry is one write. The journal has a line for it before it is sent, and another once its outcome is known.
// There is one write at a time, so the journal's order is the order of revisions.
type entry struct {
	Seq  int    `json:"seq"`
	Path string `json:"path"`
	// The whole object as the API server returned it, or as it was sent if there was no response. Nil for a deletion.
	Object object `json:"object"`
	// The store's revision of the write; 0 if no response reported it.
	Revision int64 `json:"revision"`
	// Unix milliseconds; 0 while the outcome is unknown.
	AckedAt int64 `json:"ackedAt"`
}

// state maps the path of each object to the object.
type state map[string]object

func replay(entries []entry) state {
	objects := state{}
	for _, e := range entries {
		objects.apply(e)
	}
	return objects
}

func (s state) apply(e entry) {
	if e.Object == nil {
		delete(s, e.Path)
	} else {
		s[e.Path] = e.Object
	}
}

func revisionOf(o object) int64 {
	number, err := strconv.ParseInt(o.meta("resourceVersion"), 10, 64)
	must(err)
	return number
}

func readJournal() []entry {
	text, err := os.ReadFile(*journal)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	must(err)
	var entries []entry
	// What follows the last newline is a line that the writer was killed in.
	for line := range bytes.Lines(text[:bytes.LastIndexByte(text, '\n')+1]) {
		var e entry
		must(json.Unmarshal(line, &e))
		entries = append(entries[:e.Seq], e)
	}
	return entries
}

// openJournal opens the journal for writing with os.O_APPEND or os.O_TRUNC.
func openJournal(mode int) *json.Encoder {
	file, err := os.OpenFile(*journal, os.O_WRONLY|os.O_CREATE|mode, 0o644)
	must(err)
	return json.NewEncoder(file)
}

// Command workload writes steadily to a kube-apiserver and journals every write. After a restore it compares the API
// server's objects with that journal. recovery-drill.sh runs it.
//
//	workload FLAGS write     until it is killed
//	workload FLAGS verify    once; on success the journal is cut back to the restored state
package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"
)

var (
	server   = flag.String("server", "", "URL of the API server")
	caFile   = flag.String("ca", "", "CA certificate of the API server (PEM)")
	token    = flag.String("token", "", "bearer token")
	journal  = flag.String("journal", "", "file that records the writes")
	interval = flag.Duration("interval", 25*time.Millisecond, "write: pause between two writes")
	revision = flag.Int64("revision", 0, "verify: the restored revision, before it was bumped")
	takenAt  = flag.Int64("taken-at", 0, "verify: when the backup was taken, in Unix milliseconds")
	maxAge   = flag.Duration("max-age", 0, "verify: a write acknowledged this long before -taken-at must be restored")
)

func main() {
	log.SetFlags(0)
	flag.Parse()
	pem, err := os.ReadFile(*caFile)
	must(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	api := client{&http.Client{Transport: transport, Timeout: 30 * time.Second}}
	switch flag.Arg(0) {
	case "write":
		write(api)
	case "verify":
		must(verify(api))
	default:
		log.Fatalf("unknown command %q: use write or verify", flag.Arg(0))
	}
}

func must(err error) {
	if err != nil {
		log.Fatal("FAILED: ", err)
	}
}

// object is a Kubernetes object, as JSON.
type object map[string]any

func (o object) meta(field string) string {
	metadata, _ := o["metadata"].(map[string]any)
	value, _ := metadata[field].(string)
	return value
}

type client struct{ http *http.Client }

// call returns the HTTP status and the first JSON value of the response, or status 0 if there was no response.
func (c client) call(method, path string, body object) (int, object) {
	var payload io.Reader
	if body != nil {
		text, err := json.Marshal(body)
		must(err)
		payload = bytes.NewReader(text)
	}
	request, err := http.NewRequest(method, *server+path, payload)
	must(err)
	request.Header.Set("Authorization", "Bearer "+*token)
	request.Header.Set("Content-Type", "application/json")
	response, err := c.http.Do(request)
	if err != nil {
		return 0, object{"message": err.Error()}
	}
	defer response.Body.Close()
	var answer object
	if err := json.NewDecoder(response.Body).Decode(&answer); err != nil {
		return 0, object{"message": fmt.Sprint("cannot decode the response: ", err)}
	}
	return response.StatusCode, answer
}

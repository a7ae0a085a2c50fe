// build.sh copies this file into Kubernetes' testserver package, where startExternal takes the
// place of embed.StartEtcd. It has only the methods that the package calls on an embedded etcd.

package testserver

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
)

// external is a server in a child process.
type external struct {
	// Server points to the same value, because the package calls e.Server.ReadyNotify().
	Server     *external
	process    *os.Process
	clientURLs []string
	ready      chan struct{}
	exited     chan struct{}
	err        chan error
}

// startExternal starts the binary that UPSTREAM_SERVER names, with every setting that the suite
// changes in cfg, and waits until it is healthy.
func startExternal(t testing.TB, cfg *embed.Config) (*external, error) {
	binary := os.Getenv("UPSTREAM_SERVER")
	if binary == "" {
		return nil, errors.New("UPSTREAM_SERVER is not set")
	}
	command := exec.Command(binary,
		"--name="+cfg.Name,
		"--data-dir="+cfg.Dir,
		"--listen-client-urls="+join(cfg.ListenClientUrls),
		"--advertise-client-urls="+join(cfg.AdvertiseClientUrls),
		"--listen-peer-urls="+join(cfg.ListenPeerUrls),
		"--initial-advertise-peer-urls="+join(cfg.AdvertisePeerUrls),
		"--initial-cluster="+cfg.InitialCluster,
		fmt.Sprint("--unsafe-no-fsync=", cfg.UnsafeNoFsync),
		fmt.Sprint("--watch-progress-notify-interval=", cfg.WatchProgressNotifyInterval),
	)
	var output bytes.Buffer
	command.Stdout, command.Stderr = &output, &output
	if err := command.Start(); err != nil {
		return nil, err
	}
	e := &external{
		process:    command.Process,
		clientURLs: strings.Split(join(cfg.AdvertiseClientUrls), ","),
		ready:      make(chan struct{}),
		exited:     make(chan struct{}),
		err:        make(chan error),
	}
	e.Server = e
	var exit error
	go func() {
		exit = command.Wait()
		close(e.exited)
	}()
	t.Cleanup(func() {
		e.Close()
		// etcd ends by raising SIGTERM again, and Quorate exits with 0.
		status := command.ProcessState.Sys().(syscall.WaitStatus)
		if exit != nil && status.Signal() != syscall.SIGTERM {
			t.Errorf("the server failed: %v", exit)
		}
		if t.Failed() {
			t.Logf("server log:\n%s", &output)
		}
		close(e.err)
	})
	if err := e.waitUntilHealthy(); err != nil {
		return nil, err
	}
	close(e.ready)
	return e, nil
}

func (e *external) waitUntilHealthy() error {
	client := http.Client{Timeout: time.Second}
	defer client.CloseIdleConnections()
	deadline := time.After(time.Minute)
	for {
		if response, err := client.Get(e.clientURLs[0] + "/health"); err == nil {
			response.Body.Close()
			if response.StatusCode == http.StatusOK {
				return nil
			}
		}
		select {
		case <-e.exited:
			return errors.New("the server exited before it was healthy")
		case <-deadline:
			return errors.New("the server was not healthy within a minute")
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// Close stops the server gracefully, and kills it if that takes longer than 30 seconds.
func (e *external) Close() {
	e.process.Signal(syscall.SIGTERM)
	select {
	case <-e.exited:
	case <-time.After(30 * time.Second):
		e.process.Kill()
		<-e.exited
	}
}

func (e *external) Stop()                        { e.Close() }
func (e *external) ReadyNotify() <-chan struct{} { return e.ready }
func (e *external) Err() <-chan error            { return e.err }
func (e *external) Cluster() *external           { return e }
func (e *external) ClientURLs() []string         { return e.clientURLs }

func join(urls []url.URL) string {
	texts := make([]string, len(urls))
	for i := range urls {
		texts[i] = urls[i].String()
	}
	return strings.Join(texts, ",")
}

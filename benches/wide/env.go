package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const workloadTimeout = 3 * time.Minute

// An env is what a workload runs against: one product's cluster, at one size.
type env struct {
	*cluster
	scale  int // 1 or 10
	tls    *tls.Config
	url    string // of the member that clients use: a follower, if there is one
	client *clientv3.Client
	loaded int64 // a revision that the suite's load may note

	// These belong to the current workload.
	name   string
	ctx    context.Context
	result result
}

type result struct {
	ops        int
	tally      int // keys, bytes or events, which must be equal for both servers
	cpu, wall  time.Duration
	p99        time.Duration
	peakKB     int
	storeBytes int
	err        error
}

func newEnv(p product, s suite, scale int) *env {
	e := &env{cluster: newCluster(p, s, scale), scale: scale}
	if s.tls {
		e.tls = clientTLS(e.dir)
	}
	setup := e.run(workload{run: func(e *env) {
		e.start()
		if s.load != nil {
			s.load(e)
		}
	}})
	if setup.err != nil {
		output, _ := os.ReadFile(e.path("log"))
		e.close()
		panic(fmt.Sprintf("%s: %v\n%s", p.name, setup.err, output))
	}
	return e
}

// start launches the members, and returns once they serve linearizable reads.
func (e *env) start() {
	e.launch()
	for _, m := range e.members {
		client := e.dial(clientv3.Config{Endpoints: []string{m.url}})
		for try(func() { must(client.Get(e.ctx, "ready")) }) != nil {
			check(e.ctx.Err())
			time.Sleep(5 * time.Millisecond)
		}
		status := must(client.Status(e.ctx, m.url))
		if e.client != nil && status.Leader == status.Header.MemberId {
			client.Close()
			continue
		}
		e.disconnect()
		e.url, e.client = m.url, client
	}
}

func (e *env) disconnect() {
	if e.client != nil {
		e.client.Close()
		e.client = nil
	}
}

func (e *env) close() {
	e.disconnect()
	e.stop(syscall.SIGKILL)
	check(os.RemoveAll(e.dir))
}

func (e *env) dial(config clientv3.Config) *clientv3.Client {
	if config.Endpoints == nil {
		config.Endpoints = []string{e.url}
	}
	config.TLS, config.Logger = e.tls, zap.NewNop()
	config.DialOptions = []grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: 5 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second},
		MinConnectTimeout: time.Minute,
	})}
	return must(clientv3.New(config))
}

func (e *env) run(w workload) result {
	ctx, cancel := context.WithTimeout(context.Background(), workloadTimeout)
	defer cancel()
	e.name, e.ctx, e.result = w.name, ctx, result{}
	e.result.err = try(func() { w.run(e) })
	return e.result
}

// measure runs op(0) to op(ops-1) on concurrent workers. Each returns its part of the tally.
func (e *env) measure(ops, workers int, op func(i int) int) {
	latencies := make([]time.Duration, ops)
	var tally atomic.Int64
	e.settle()
	e.resetPeak()
	defer e.profile()()

	cpu, start := e.cpu(), time.Now()
	parallel(ops, workers, func(i int) {
		start := time.Now()
		tally.Add(int64(op(i)))
		latencies[i] = time.Since(start)
	})
	wall := time.Since(start)
	e.settle()

	slices.Sort(latencies)
	e.result = result{
		ops: ops, tally: int(tally.Load()), cpu: e.cpu() - cpu, wall: wall,
		p99: latencies[int(math.Ceil(0.99*float64(ops)))-1], peakKB: e.peak(), storeBytes: e.storeBytes(),
	}
}

// measureTool is like measure, but reports the CPU time and memory of the tool that op runs.
func (e *env) measureTool(ops int, op func(i int, run toolRunner) int) {
	var cpu time.Duration
	var peak int
	run := func(suffix string, args ...string) []byte {
		output, state, peakKB := e.tool(suffix, args...)
		cpu += state.UserTime() + state.SystemTime()
		peak = max(peak, peakKB)
		return output
	}
	e.measure(ops, 1, func(i int) int { return op(i, run) })
	e.result.cpu, e.result.peakKB = cpu, peak
}

type toolRunner func(suffix string, args ...string) []byte

// tool runs ctl or utl. It samples the peak memory, since rusage includes this program's own.
func (e *env) tool(suffix string, args ...string) (output []byte, state *os.ProcessState, peakKB int) {
	if suffix == "ctl" {
		args = append([]string{"--endpoints=" + e.url, "--command-timeout=2m"}, args...)
	}
	var stdout, stderr bytes.Buffer
	cmd := e.command(suffix, args...)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	check(cmd.Start())
	done := make(chan error)
	go func() { done <- cmd.Wait() }()
	for {
		peakKB = max(peakKB, peakMemory(cmd.Process.Pid))
		select {
		case <-time.After(time.Millisecond):
		case <-e.ctx.Done():
			_ = cmd.Process.Kill()
		case err := <-done:
			if err != nil {
				panic(fmt.Sprintf("%v: %s", err, &stderr))
			}
			return stdout.Bytes(), cmd.ProcessState, peakKB
		}
	}
}

// profile starts perf if -perf asks for it, and returns the function that stops it.
func (e *env) profile() func() {
	if *profileDir == "" || !e.isQuorate() || len(e.pids()) == 0 {
		return func() {}
	}
	file := filepath.Join(*profileDir, fmt.Sprintf("%s-%d.perf", e.name, e.scale))
	perf := exec.Command("perf", "record", "-e", "cpu-clock", "-o", file, "-p", fmt.Sprint(e.pids()[0]))
	check(perf.Start())
	time.Sleep(time.Second)
	return func() {
		_ = perf.Process.Signal(os.Interrupt)
		_ = perf.Wait()
	}
}

// times returns the number of operations for a workload whose operations cost the same at both sizes.
func times(n int) int { return n * *repeat }

// fewer returns the number of operations for a workload whose operations grow with the size.
func (e *env) fewer(n int) int { return times(max(n/e.scale, 1)) }

// parallel calls f(0) to f(n-1) on concurrent workers, and passes on the first panic.
func parallel(n, workers int, f func(i int)) {
	var next atomic.Int64
	var failure atomic.Pointer[error]
	var group sync.WaitGroup
	for range workers {
		group.Go(func() {
			for i := int(next.Add(1)) - 1; i < n && failure.Load() == nil; i = int(next.Add(1)) - 1 {
				if err := try(func() { f(i) }); err != nil {
					failure.CompareAndSwap(nil, &err)
				}
			}
		})
	}
	group.Wait()
	if err := failure.Load(); err != nil {
		panic(*err)
	}
}

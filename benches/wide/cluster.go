package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

type product struct {
	name string
	dir  string
	// flushDelay is how long the server puts off saving the last write in its store file.
	flushDelay time.Duration
}

func (p product) isQuorate() bool { return p.name == "quorate" }

// command returns the server for the suffix "", and a tool for "ctl" or "utl".
func (p product) command(suffix string, args ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(p.dir, p.name+suffix), args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

type member struct {
	url     string
	metrics string
	args    []string
	process *exec.Cmd // nil while the member is stopped
}

type cluster struct {
	product
	dir     string
	members []*member
	// exitedCPU and exitedPeak account for the processes that have ended.
	exitedCPU  time.Duration
	exitedPeak int
	// flushed is the number of bytes that had been written when the cluster last settled.
	flushed int
}

func newCluster(p product, s suite, scale int) *cluster {
	c := &cluster{product: p, dir: must(os.MkdirTemp("", "wide-"+p.name))}
	scheme := "http://"
	common := []string{"--log-level=error", "--quota-backend-bytes=8589934592", "--max-txn-ops=1280"}
	if s.tls || s.jwt {
		writeCredentials(c.dir)
	}
	if s.tls {
		scheme = "https://"
		common = append(common, "--client-cert-auth", "--trusted-ca-file="+c.path("cert.pem"),
			"--cert-file="+c.path("cert.pem"), "--key-file="+c.path("key.pem"))
	}
	if s.jwt {
		common = append(common, "--auth-token=jwt,sign-method=RS256,priv-key="+c.path("jwt.pem"))
	}
	if s.cacheBytes > 0 && p.isQuorate() {
		common = append(common, fmt.Sprint("--cache-bytes=", s.cacheBytes*scale))
	}

	var peers []string
	for i := range max(s.members, *members) {
		name, client, peer := fmt.Sprint("m", i), scheme+freeAddress(), "http://"+freeAddress()
		metrics := "http://" + freeAddress()
		peers = append(peers, name+"="+peer)
		c.members = append(c.members, &member{url: client, metrics: metrics, args: append([]string{
			"--name=" + name, "--data-dir=" + c.path(name), "--listen-metrics-urls=" + metrics,
			"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
			"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer,
		}, common...)})
	}
	for _, m := range c.members {
		m.args = append(m.args, "--initial-cluster="+strings.Join(peers, ","))
	}
	return c
}

var lastPort = 20000

// freeAddress returns a loopback address below the range that outgoing connections use.
func freeAddress() string {
	lastPort++
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(lastPort))
}

func (c *cluster) path(name string) string { return filepath.Join(c.dir, name) }

func (c *cluster) launch() {
	for _, m := range c.members {
		m.process = c.command("", m.args...)
		output := must(os.Create(c.path("log")))
		m.process.Stderr = output
		check(m.process.Start())
		output.Close()
	}
}

func (c *cluster) stop(signal syscall.Signal) {
	for _, m := range c.members {
		if m.process == nil {
			continue
		}
		c.exitedPeak = max(c.exitedPeak, peakMemory(m.process.Process.Pid))
		_ = m.process.Process.Signal(signal)
		_ = m.process.Wait() // etcd ends by raising the signal again
		c.exitedCPU += m.process.ProcessState.UserTime() + m.process.ProcessState.SystemTime()
		m.process = nil
	}
}

func (c *cluster) pids() (pids []int) {
	for _, m := range c.members {
		if m.process != nil {
			pids = append(pids, m.process.Process.Pid)
		}
	}
	return pids
}

// cpu returns the CPU time of all members together.
func (c *cluster) cpu() time.Duration {
	total := c.exitedCPU
	for _, pid := range c.pids() {
		total += processCPU(pid)
	}
	return total
}

// peak returns the largest member's peak memory since resetPeak, in kB.
func (c *cluster) peak() int {
	peak := c.exitedPeak
	for _, pid := range c.pids() {
		peak = max(peak, peakMemory(pid))
	}
	return peak
}

func (c *cluster) resetPeak() {
	c.exitedPeak = 0
	for _, pid := range c.pids() {
		check(os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0))
	}
}

func (c *cluster) written() (bytes int) {
	for _, pid := range c.pids() {
		bytes += procField(pid, "io", "write_bytes")
	}
	return bytes
}

// settling is the time that this run has spent in settle.
var settling time.Duration

// settle waits for deferred work, so that it counts for the workload that has caused it.
func (c *cluster) settle() {
	defer func(start time.Time) { settling += time.Since(start) }(time.Now())
	if c.written() != c.flushed {
		time.Sleep(c.flushDelay)
		if c.isQuorate() && c.awaitsCheckpoint() {
			c.awaitWrite()
		}
	}
	for range 200 {
		before := c.cpu()
		time.Sleep(25 * time.Millisecond)
		if c.cpu()-before < time.Millisecond {
			break
		}
	}
	c.flushed = c.written()
}

// awaitsCheckpoint tells whether Quorate has put off a checkpoint for longer, as it does under lasting
// writes. The CPU time for the answer does not count.
func (c *cluster) awaitsCheckpoint() bool {
	m := c.members[0]
	if m.process == nil {
		return false
	}
	defer func(before time.Duration) { c.exitedCPU -= c.cpu() - before }(c.cpu())

	response := must(http.Get(m.metrics + "/metrics"))
	defer response.Body.Close()
	return !strings.Contains(string(must(io.ReadAll(response.Body))), "\nquorate_store_file_age_seconds 0\n")
}

// awaitWrite waits for up to 5 s, until a member writes to its disk.
func (c *cluster) awaitWrite() {
	for before, start := c.written(), time.Now(); c.written() == before && time.Since(start) < 5*time.Second; {
		time.Sleep(25 * time.Millisecond)
	}
}

func (c *cluster) storeBytes() int { return int(must(os.Stat(c.path("m0/member/snap/db"))).Size()) }

// processCPU returns utime plus stime of /proc/PID/stat, but not rounded to ticks of 10 ms.
func processCPU(pid int) time.Duration {
	var now unix.Timespec
	check(unix.ClockGettime(int32(^pid<<3|2), &now)) // as clock_getcpuclockid(3) does
	return time.Duration(now.Nano())
}

// peakMemory leaves out mapped files: etcd maps its store, and Quorate uses the page cache.
func peakMemory(pid int) int {
	return procField(pid, "status", "VmHWM") - procField(pid, "status", "RssFile")
}

// procField returns 0 if the process has ended.
func procField(pid int, file, name string) (value int) {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, file))
	_, rest, _ := strings.Cut(string(text), "\n"+name+":")
	_, _ = fmt.Sscan(rest, &value)
	return value
}

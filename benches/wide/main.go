// Wide compares Quorate with etcd over many workloads, each at a usual size and at ten times that.
//
// Workloads that share their data form a suite. For each suite and size, both servers start and
// load that data, and then take turns at each workload. Both do the same number of operations, and
// must return the same tally of keys, bytes or events.
package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"regexp"
	"slices"
	"time"
)

// A suite is a set of workloads on one cluster. Each of them must also work when selected alone.
type suite struct {
	members    int // 0 leaves the choice to -members
	tls        bool
	jwt        bool
	cacheBytes int // for Quorate at the usual size; 0 is its default
	load       func(*env)
	workloads  []workload
}

// A workload prepares what it needs, and then calls env.measure or env.measureTool once.
type workload struct {
	name string
	// job is how many times larger one operation's job is at ten times the size: 10 for a list of
	// all keys, and 1 for a get among ten times as many keys.
	job  float64
	what string // "a/b" gives both sizes
	run  func(*env)
}

var suites = []suite{
	lists, history, watches, writes, leases, simpleAuth, jwtAuth, secure, plain, trio,
	protobufPods, encryptedPods, busyTrio, tenants, uncached, backedUp,
}

var (
	quorateDir    = flag.String("quorate", os.Getenv("QUORATE_BIN"), "folder with quorate, quoratectl and quorateutl")
	etcdDir       = flag.String("etcd", os.Getenv("ETCD_BIN"), "folder with etcd, etcdctl and etcdutl")
	apiServerPath = flag.String("apiserver", "", "path of a kube-apiserver, which adds the workloads that need one")
	pattern       = flag.String("run", "", "regular expression that selects workloads by name")
	members       = flag.Int("members", 1, "members of each cluster, 1 or 3")
	onlyScale     = flag.Int("scale", 0, "run only the usual size (1) or the large one (10)")
	repeat        = flag.Int("repeat", 1, "multiplies the operations of repeatable workloads")
	profileDir    = flag.String("perf", "", "folder for a `perf record` of Quorate in each workload")
	list          = flag.Bool("list", false, "describe the workloads and exit")
)

func main() {
	flag.Parse()
	log.SetFlags(log.Ltime)
	selected := regexp.MustCompile(*pattern)
	started := time.Now()

	if *apiServerPath != "" {
		suites = append(suites, realAPIServer)
	}

	var rows []row
	for _, s := range suites {
		s.workloads = slices.DeleteFunc(s.workloads, func(w workload) bool {
			return !selected.MatchString(w.name)
		})
		if *list {
			for _, w := range s.workloads {
				fmt.Printf("%-24s %s\n", w.name, w.what)
			}
			continue
		}
		for _, scale := range []int{1, 10} {
			if len(s.workloads) > 0 && (*onlyScale == 0 || *onlyScale == scale) {
				rows = append(rows, runSuite(s, scale)...)
			}
		}
	}
	if *list {
		return
	}

	printTable(rows)
	log.Printf("took %v, of which %v went to waiting for deferred work",
		time.Since(started).Round(time.Second), settling.Round(time.Second))
	if slices.ContainsFunc(rows, func(r row) bool { return r.problem() != "" }) {
		os.Exit(1)
	}
}

func runSuite(s suite, scale int) (rows []row) {
	quorate := newEnv(product{"quorate", *quorateDir, 600 * time.Millisecond}, s, scale)
	defer quorate.close()
	etcd := newEnv(product{"etcd", *etcdDir, 110 * time.Millisecond}, s, scale)
	defer etcd.close()

	for _, w := range s.workloads {
		r := row{workload: w, scale: scale, quorate: quorate.run(w), etcd: etcd.run(w)}
		log.Print(r)
		rows = append(rows, r)
	}
	return rows
}

// check panics on an error. env.run turns the panic into a failed row.
func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// try returns the panic of f as an error.
func try(f func()) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%v", cause)
		}
	}()
	f()
	return nil
}

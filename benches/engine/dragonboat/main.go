// One member of dragonboat's cluster, with its share of the clients. It runs the same load as
// ../member.rs, and ../main.rs has the protocol. The first argument names the log store.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"os"
	"sort"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/client"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	"github.com/lni/dragonboat/v4/plugin/tan"
	sm "github.com/lni/dragonboat/v4/statemachine"
)

const (
	// The engine's default request timeout.
	requestTimeout = 7 * time.Second
	// How long electing the groups' leaders may take.
	setupLimit = 300 * time.Second
	setupTasks = 64
)

// probe is the command that is not counted. Dragonboat does not pass an empty one to the state machine.
var probe = []byte{0}

// counter counts the commands other than probe.
type counter struct{ count uint64 }

func (c *counter) Update(entry sm.Entry) (sm.Result, error) {
	if !bytes.Equal(entry.Cmd, probe) {
		c.count++
	}
	return sm.Result{Value: c.count}, nil
}

func (c *counter) Lookup(interface{}) (interface{}, error) { return c.count, nil }

func (c *counter) SaveSnapshot(w io.Writer, _ sm.ISnapshotFileCollection, _ <-chan struct{}) error {
	return binary.Write(w, binary.LittleEndian, c.count)
}

func (c *counter) RecoverFromSnapshot(r io.Reader, _ []sm.SnapshotFile, _ <-chan struct{}) error {
	return binary.Read(r, binary.LittleEndian, &c.count)
}

func (c *counter) Close() error { return nil }

type member struct {
	host     *dragonboat.NodeHost
	index    int
	sessions []*client.Session
}

func start(logStore, dir string, groups, index int, addresses []string) *member {
	for _, name := range []string{"config", "dragonboat", "logdb", "raft", "raftpb", "rsm", "settings", "tan", "transport"} {
		logger.GetLogger(name).SetLevel(logger.CRITICAL)
	}
	settings := config.NodeHostConfig{NodeHostDir: dir, RTTMillisecond: 100, RaftAddress: addresses[index]}
	if logStore == "tan" {
		settings.Expert.LogDBFactory = tan.Factory
	}
	host, err := dragonboat.NewNodeHost(settings)
	check(err)
	peers := map[uint64]string{}
	for i, address := range addresses {
		peers[uint64(i+1)] = address
	}
	m := &member{host: host, index: index, sessions: make([]*client.Session, groups)}
	m.eachGroup(func(group int) error {
		shard := uint64(group + 1)
		m.sessions[group] = host.GetNoOPSession(shard)
		// The timeouts and the retained log are those of the engine's named groups.
		return host.StartReplica(peers, false, func(_, _ uint64) sm.IStateMachine { return &counter{} }, config.Config{
			ShardID: shard, ReplicaID: uint64(index + 1), ElectionRTT: 10, HeartbeatRTT: 3,
			CheckQuorum: true, PreVote: true, SnapshotEntries: 400000, CompactionOverhead: 5000,
		})
	})
	m.eachGroup(func(group int) error { return m.propose(group, probe) })
	return m
}

// eachGroup calls do for every group, concurrently, until it succeeds.
func (m *member) eachGroup(do func(group int) error) {
	deadline := time.Now().Add(setupLimit)
	concurrently(setupTasks, func(first int) {
		for group := first; group < len(m.sessions); group += setupTasks {
			for err := do(group); err != nil; err = do(group) {
				if time.Now().After(deadline) {
					check(err)
				}
				time.Sleep(50 * time.Millisecond)
			}
		}
	})
}

func (m *member) propose(group int, command []byte) error {
	request, err := m.host.Propose(m.sessions[group], command, requestTimeout)
	if err != nil {
		return err
	}
	result := <-request.ResultC()
	request.Release()
	if !result.Completed() {
		return dragonboat.ErrAborted
	}
	return nil
}

// load runs closed-loop clients. Each sends every command to a pseudo-random group.
func (m *member) load(size, clients int, from, until time.Time) {
	var mutex sync.Mutex
	var acknowledged, failed int
	var latencies []int
	concurrently(clients, func(number int) {
		command, random := bytes.Repeat([]byte("x"), size), uint64(m.index*clients+number)
		var ownAcknowledged, ownFailed int
		var own []int
		for began := time.Now(); began.Before(until); {
			random = random*6364136223846793005 + 1
			err := m.propose(int(random>>33)%len(m.sessions), command)
			now := time.Now()
			if err == nil {
				ownAcknowledged++
				if !now.Before(from) && now.Before(until) {
					own = append(own, int(now.Sub(began).Microseconds()))
				}
				began = now
			} else {
				ownFailed++
				time.Sleep(10 * time.Millisecond)
				began = time.Now()
			}
		}
		mutex.Lock()
		defer mutex.Unlock()
		acknowledged, failed, latencies = acknowledged+ownAcknowledged, failed+ownFailed, append(latencies, own...)
	})
	sort.Ints(latencies)
	p99 := 0
	if len(latencies) > 0 {
		p99 = latencies[len(latencies)*99/100]
	}
	fmt.Println(len(latencies), acknowledged, failed, p99)
}

// total sums the groups' counters with linearizable reads.
func (m *member) total() (sum uint64) {
	m.eachGroup(func(group int) error {
		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		defer cancel()
		count, err := m.host.SyncRead(ctx, uint64(group+1), nil)
		if err == nil {
			atomic.AddUint64(&sum, count.(uint64))
		}
		return err
	})
	return sum
}

func concurrently(count int, do func(int)) {
	var wait sync.WaitGroup
	wait.Add(count)
	for i := 0; i < count; i++ {
		go func(i int) {
			defer wait.Done()
			do(i)
		}(i)
	}
	wait.Wait()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) != 8 {
		log.Fatal("usage: pebble|tan DATA_DIR GROUPS OWN_INDEX ADDRESS ADDRESS ADDRESS")
	}
	groups, err := strconv.Atoi(os.Args[3])
	check(err)
	index, err := strconv.Atoi(os.Args[4])
	check(err)
	m := start(os.Args[1], os.Args[2], groups, index, os.Args[5:])
	fmt.Println(0)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if lines.Text() == "total" {
			fmt.Println(m.total())
			continue
		}
		var size, clients int
		var warmup, measure time.Duration
		_, err := fmt.Sscanf(lines.Text(), "run %d %d %d %d", &size, &clients, &warmup, &measure)
		check(err)
		from := time.Now().Add(warmup * time.Millisecond)
		m.load(size, clients, from, from.Add(measure*time.Millisecond))
	}
}

// Command driver runs the test's commands with etcd's Go client. libraries.py describes the protocol.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
)

const sessionSeconds = 600

type command struct {
	id, route, operation, key string
	seconds                   int64
}

type client struct {
	*clientv3.Client
	session   *concurrency.Session
	locks     v3lockpb.LockClient
	elections v3electionpb.ElectionClient
}

// The clients, by their route.
var clients sync.Map

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var it command
		if _, err := fmt.Sscan(lines.Text(), &it.id, &it.route, &it.operation, &it.key, &it.seconds); err != nil {
			log.Fatal(err)
		}

		go func() {
			if result, err := it.run(); err != nil {
				it.reply("failed", err)
			} else {
				it.reply("ok", result)
			}
		}()
	}
}

func (it command) reply(kind string, detail any) {
	text := strings.ReplaceAll(fmt.Sprint(detail), "\n", " ")
	fmt.Printf("%s %d %s %s\n", it.id, time.Now().UnixMicro(), kind, text)
}

func (it command) run() (any, error) {
	if it.operation == "connect" {
		return "", connect(it.route, it.key)
	}
	found, _ := clients.Load(it.route)
	c := found.(*client)

	ctx := context.Background()
	switch it.operation {
	case "watch":
		return "", watch(ctx, c.Watcher, it)
	case "watch-leader":
		return "", watch(clientv3.WithRequireLeader(ctx), c.Watcher, it)
	case "watch-new-stream":
		return "", watch(ctx, clientv3.NewWatcher(c.Client), it)
	case "observe":
		return "", c.observe(ctx, it)
	case "keep-alive":
		return "", c.keepAlive(ctx, it)
	}

	ctx, cancel := context.WithTimeout(ctx, time.Duration(it.seconds)*time.Second)
	defer cancel()
	return c.call(ctx, it.operation, it.key)
}

func connect(route, endpoints string) error {
	connection, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(endpoints, ","),
		Username:  os.Getenv("LOGIN"),
		Password:  os.Getenv("PASSWORD"),
		Logger:    zap.NewNop(),
	})
	if err != nil {
		return err
	}

	session, err := concurrency.NewSession(connection, concurrency.WithTTL(sessionSeconds))
	if err != nil {
		return err
	}

	channel := connection.ActiveConnection()
	clients.Store(route, &client{connection, session, v3lockpb.NewLockClient(channel), v3electionpb.NewElectionClient(channel)})
	return nil
}

func (c *client) call(ctx context.Context, operation, key string) (result any, err error) {
	lease := c.session.Lease()

	switch operation {
	case "get":
		return version(c.Get(ctx, key))
	case "get-serializable":
		return version(c.Get(ctx, key, clientv3.WithSerializable()))
	case "range-stream":
		stream, err := c.GetStream(ctx, key, clientv3.WithPrefix())
		if err != nil {
			return "", err
		}
		return version(clientv3.GetStreamToGetResponse(stream))

	case "put":
		_, err = c.Put(ctx, key, "value")
		return key, err
	case "txn":
		exists := clientv3.Compare(clientv3.Version("quiet"), ">", 0)
		_, err = c.Txn(ctx).If(exists).Then(clientv3.OpPut(key, "value")).Commit()
		return key, err
	case "delete":
		_, err = c.Delete(ctx, key)

	case "grant":
		_, err = c.Grant(ctx, sessionSeconds)
	case "renew":
		_, err = c.KeepAliveOnce(ctx, lease)
	case "time-to-live":
		response, err := c.TimeToLive(ctx, lease)
		if err == nil && response.TTL <= 0 {
			err = errors.New("the lease is gone")
		}
		return "", err

	case "mutex":
		mutex := concurrency.NewMutex(c.session, key)
		err = mutex.Lock(ctx)
		return mutex.Key(), err
	case "lock", "unlock":
		held, err := c.locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(key), Lease: int64(lease)})
		if err != nil || operation == "lock" {
			return string(held.GetKey()), err
		}
		_, err = c.locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key})
		return "", err
	case "campaign", "resign":
		won, err := c.elections.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(key), Lease: int64(lease)})
		if err != nil || operation == "campaign" {
			return string(won.GetLeader().GetKey()), err
		}
		_, err = c.elections.Resign(ctx, &v3electionpb.ResignRequest{Leader: won.Leader})
		return "", err

	default:
		log.Fatal("unknown operation ", operation)
	}
	return "", err
}

func version(response *clientv3.GetResponse, err error) (int64, error) {
	if err != nil || len(response.Kvs) == 0 {
		return 0, err
	}
	return response.Kvs[0].Version, nil
}

func watch(ctx context.Context, watcher clientv3.Watcher, it command) error {
	for response := range watcher.Watch(ctx, it.key) {
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			it.reply("event", event.Kv.Version)
		}
	}
	return errors.New("the channel was closed")
}

func (c *client) observe(ctx context.Context, it command) error {
	stream, err := c.elections.Observe(ctx, &v3electionpb.LeaderRequest{Name: []byte(it.key)})
	if err != nil {
		return err
	}

	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		it.reply("event", response.GetKv().GetVersion())
	}
}

func (c *client) keepAlive(ctx context.Context, it command) error {
	lease, err := c.Grant(ctx, it.seconds)
	if err != nil {
		return err
	}
	if _, err := c.Put(ctx, it.key, "value", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}

	renewals, err := c.KeepAlive(ctx, lease.ID)
	if err != nil {
		return err
	}
	for renewal := range renewals {
		it.reply("event", renewal.TTL)
	}
	return errors.New("the client gave the lease up")
}

// Command load puts small values through etcd's Go client until it is killed.
//
//	load ENDPOINTS WRITERS INTERVAL
//
// Each writer begins a put at most once per INTERVAL. LOGIN and PASSWORD are the credentials, if they are set.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	client := must(clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Args[1], ","),
		Username:  os.Getenv("LOGIN"),
		Password:  os.Getenv("PASSWORD"),
		Logger:    zap.NewNop(),
	}))
	writers, interval := must(strconv.Atoi(os.Args[2])), must(time.ParseDuration(os.Args[3]))
	value := strings.Repeat("v", 256)

	for writer := range writers {
		go func() {
			for range time.Tick(interval) {
				// An overloaded server may refuse these puts. Only the drivers' calls are judged.
				_, _ = client.Put(context.Background(), fmt.Sprint("load/", writer), value)
			}
		}()
	}
	select {}
}

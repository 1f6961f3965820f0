// go-redis through Sentinel and as a cluster client. test_discovery.py describes what a client does.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func step(name string, client redis.UniversalClient, round int) (stop bool, err error) {
	key := fmt.Sprintf("%s:%d", name, round)
	if err := client.Set(ctx, key, round, 0).Err(); err != nil {
		return false, err
	}
	value, err := client.Get(ctx, key).Int()
	if err != nil && !errors.Is(err, redis.Nil) {
		return false, err
	}
	if value != round {
		log.Panicf("%s is %d", key, value)
	}
	if err := client.Set(ctx, name, round, 0).Err(); err != nil {
		return false, err
	}
	found, err := client.Exists(ctx, "stop").Result()
	return found == 1, err
}

func work(name string, client redis.UniversalClient) {
	for round := 1; ; time.Sleep(50 * time.Millisecond) {
		if stop, err := step(name, client, round); err != nil {
			fmt.Println("FAILED", name, err)
		} else if stop {
			return
		} else {
			round++
		}
	}
}

func main() {
	var nodes []string
	var password string
	for _, url := range strings.Fields(os.Getenv("REDIS_URLS")) {
		options := must(redis.ParseURL(url))
		nodes, password = append(nodes, options.Addr), options.Password
	}
	secure := &tls.Config{RootCAs: x509.NewCertPool()}
	secure.RootCAs.AppendCertsFromPEM(must(os.ReadFile(os.Args[1])))
	var group sync.WaitGroup
	group.Go(func() {
		work("go-sentinel", redis.NewFailoverClient(&redis.FailoverOptions{
			MasterName: "mymaster", SentinelAddrs: nodes, ClientName: "go-sentinel",
			Password: password, SentinelPassword: password, TLSConfig: secure,
		}))
	})
	group.Go(func() {
		work("go-cluster", redis.NewClusterClient(&redis.ClusterOptions{
			Addrs: nodes, ClientName: "go-cluster", Password: password, TLSConfig: secure,
		}))
	})
	group.Wait()
}

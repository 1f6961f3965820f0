// go-redis through Sentinel and as a cluster client. fleet.py describes what a client does.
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

func step(name string, client redis.UniversalClient, round int) error {
	key, value := fmt.Sprintf("%s:%d", name, round), fmt.Sprint(round)
	if round%50 == 0 {
		value += strings.Repeat(" ", 1<<18-len(value))
	}
	if err := client.Set(ctx, key, value, 0).Err(); err != nil {
		return err
	}
	fmt.Println("ACK", name, round, time.Now().UnixMilli())
	stored, err := client.Get(ctx, key).Result()
	if err != nil && !errors.Is(err, redis.Nil) {
		return err
	}
	if stored != value {
		fmt.Println("STALE", key)
	}
	return nil
}

func connect(name string) redis.UniversalClient {
	password := os.Getenv("PASSWORD")
	secure := &tls.Config{RootCAs: x509.NewCertPool()}
	secure.RootCAs.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("AUTHORITY"))))
	if strings.HasSuffix(name, "cluster") {
		return redis.NewClusterClient(&redis.ClusterOptions{
			Addrs: strings.Fields(os.Getenv("SEEDS")), ClientName: name, Password: password, TLSConfig: secure,
			ClusterStateReloadInterval: time.Second,
		})
	}
	return redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName: os.Getenv("MASTER"), SentinelAddrs: strings.Fields(os.Getenv("SENTINELS")), ClientName: name,
		Password: password, SentinelPassword: password, TLSConfig: secure,
	})
}

func main() {
	var group sync.WaitGroup
	for _, name := range os.Args[1:] {
		group.Go(func() {
			for client, round := connect(name), 1; ; round++ {
				if err := step(name, client, round); err != nil {
					fmt.Println("FAILED", name, err)
				}
				time.Sleep(100 * time.Millisecond)
			}
		})
	}
	group.Wait()
}

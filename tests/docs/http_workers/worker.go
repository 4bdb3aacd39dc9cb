// worker NAME TTL WAIT: see test_http_programs.py.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"
)

func exists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

func work(ctx context.Context, token int64) error {
	for {
		fmt.Println(token)
		if exists("fail") {
			return errors.New("the work has failed")
		}
		time.Sleep(100 * time.Millisecond)
		if ctx.Err() != nil || exists("done") {
			return nil
		}
	}
}

func main() {
	ttl, _ := time.ParseDuration(os.Args[2] + "s")
	wait, _ := time.ParseDuration(os.Args[3] + "s")
	if err := withLock(context.Background(), os.Args[1], ttl, wait, work); err != nil {
		log.Fatal(err)
	}
}

package main

import (
	"context"
	"fmt"
	"log"
	"time"
)

func bill(ctx context.Context, token int64) error {
	for _, account := range []string{"anna", "ben"} {
		if err := ctx.Err(); err != nil {
			return err
		}
		fmt.Println("bill", account)
	}
	return nil
}

func main() {
	ctx, ttl, wait := context.Background(), 30*time.Second, time.Minute
	if err := withLock(ctx, "/jobs/billing", ttl, wait, bill); err != nil {
		log.Fatal(err)
	}
}

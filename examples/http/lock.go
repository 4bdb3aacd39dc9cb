package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"
)

var errLost = errors.New("the lock is lost")

type grant struct {
	Path, Lease string
	Token       int64
	TTL         float64
	ValidFor    float64 `json:"valid_for"`
	until       time.Time
}

type statusError struct {
	status int
	Detail string
}

func (e statusError) Error() string {
	return fmt.Sprintf("HTTP %d %s", e.status, e.Detail)
}

// isRefusal reports whether a retry would get the same error.
func isRefusal(err error) bool {
	e, ok := err.(statusError)
	return ok && e.status < 500 && e.status != http.StatusTooManyRequests
}

// A lock sends the requests for one name.
type lock struct {
	url, key  string
	transport *http.Transport
}

func newLock(name string) (*lock, error) {
	key := make([]byte, 16) // if a response is lost, the same key gets the same lock
	if _, err := rand.Read(key); err != nil {
		return nil, err
	}
	config := &tls.Config{}
	if file := os.Getenv("API_CA"); file != "" {
		pem, err := os.ReadFile(file)
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		config.RootCAs.AppendCertsFromPEM(pem)
	}
	address := os.Getenv("API") + "/locks/" + url.PathEscape(name)
	transport := &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}
	return &lock{address, hex.EncodeToString(key), transport}, nil
}

func (l *lock) send(
	ctx context.Context, method, query string, timeout float64,
) (held grant, err error) {
	started := time.Now()
	ctx, cancel := context.WithTimeout(ctx, seconds(timeout))
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, method, l.url+"?"+query, nil)
	if err != nil {
		return held, err
	}
	request.Header.Set("Idempotency-Key", l.key)
	if token := strings.TrimSpace(os.Getenv("API_TOKEN")); token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	response, err := l.transport.RoundTrip(request) // follows no redirects
	if err != nil {
		return held, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		problem := statusError{status: response.StatusCode}
		_ = json.NewDecoder(response.Body).Decode(&problem) // a proxy may send HTML
		return held, problem
	}
	err = json.NewDecoder(response.Body).Decode(&held)
	// The work has the last fifth of the lease to stop.
	held.until = started.Add(seconds(held.ValidFor - held.TTL/5))
	return held, err
}

func (l *lock) acquire(ctx context.Context, ttl, wait time.Duration) (grant, error) {
	end := time.Now().Add(wait)
	for attempt := 1; ; attempt++ {
		left := math.Max(0, time.Until(end).Seconds())
		query := fmt.Sprintf("ttl=%.3f&wait=%.3f", ttl.Seconds(), left)
		held, err := l.send(ctx, "POST", query, left+10)
		if err == nil || isRefusal(err) || attempt == 5 {
			return held, err
		}
		sleep(ctx, 1)
	}
}

// keepAlive renews the lease until ctx is done, or returns errLost.
func (l *lock) keepAlive(ctx context.Context, held grant) error {
	for pause := held.TTL / 5; time.Now().Before(held.until); {
		if ctx.Err() != nil {
			return nil
		}
		valid, cancel := context.WithDeadline(ctx, held.until)
		sleep(valid, math.Min(pause, time.Until(held.until).Seconds()/2))
		renewed, err := l.send(valid, "PUT", "lease="+held.Lease, held.TTL/3)
		cancel()
		if isRefusal(err) {
			break
		}
		pause = held.TTL / 30
		if err == nil {
			held, pause = renewed, renewed.TTL/5
		}
	}
	return errLost
}

// withLock runs work under a lock. It fails if it doesn't get the lock, or loses it.
func withLock(
	ctx context.Context, name string, ttl, wait time.Duration,
	work func(ctx context.Context, token int64) error,
) error {
	l, err := newLock(name)
	if err != nil {
		return err
	}
	held, err := l.acquire(ctx, ttl, wait)
	if err != nil {
		return err
	}
	defer l.send(context.Background(), "DELETE", "lease="+held.Lease, 10)
	if held.Path != name {
		return fmt.Errorf("got the lock %s, not %s", held.Path, name)
	}
	if !time.Now().Before(held.until) {
		return errors.New("the lock was granted too late")
	}
	// Renewals go on until work returns, even if ctx is cancelled before.
	renewing, stopRenewing := context.WithCancel(context.Background())
	defer stopRenewing()
	working, stopWork := context.WithCancel(ctx)
	lost := make(chan error, 1)
	go func() {
		lost <- l.keepAlive(renewing, held)
		stopWork()
	}()
	err = work(working, held.Token)
	stopRenewing()
	if <-lost != nil {
		return errLost
	}
	return err
}

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

func sleep(ctx context.Context, s float64) {
	select {
	case <-ctx.Done():
	case <-time.After(seconds(s)):
	}
}

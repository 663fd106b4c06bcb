package held

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"sync"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

const (
	// smallRequest has a reply of one byte. The guest's status page would take the emulated guest longer than a checkpoint.
	smallRequest = "/bytes?n=1"
	bulkSize     = 4 << 20 // bytes of a download or upload
	manyClients  = 8       // the number of clients with which throughput is measured
)

// client is an HTTP connection to a guest.
type client struct {
	net.Conn
	reader *bufio.Reader
}

func dial(ctx context.Context, t *testbed.Testbed, address string) (client, error) {
	conn, err := t.Dial(ctx, "tcp", address+":80", testbed.Timeout)
	return client{conn, bufio.NewReader(conn)}, err
}

// fetch sends one HTTP request, as a POST if body is not empty, and returns the size of the
// response body.
func (c client) fetch(path string, body []byte) (int64, error) {
	method := "GET"
	if len(body) > 0 {
		method = "POST"
	}
	if _, err := fmt.Fprintf(c.Conn, "%s %s HTTP/1.1\r\nHost: guest\r\nContent-Length: %d\r\n\r\n", method, path, len(body)); err != nil {
		return 0, err
	}
	if _, err := c.Write(body); err != nil {
		return 0, err
	}
	response, err := http.ReadResponse(c.reader, nil)
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	return io.Copy(io.Discard, response.Body)
}

// measureLatency sends requests sequentially for the -span duration and returns the latency of each
// in milliseconds.
func (c client) measureLatency() (waits []float64, err error) {
	for began := time.Now(); time.Since(began) < *requestDuration; {
		asked := time.Now()
		if _, err := c.fetch(smallRequest, nil); err != nil {
			return nil, err
		}
		waits = append(waits, testbed.Milliseconds(time.Since(asked)))
	}
	return waits, nil
}

// measureThroughput returns the requests per second of manyClients.
func measureThroughput(ctx context.Context, t *testbed.Testbed) (rate float64, err error) {
	var clients sync.WaitGroup
	counts, errs := make([]int, manyClients), make([]error, manyClients)
	began := time.Now()
	for i := range manyClients {
		c, err := dial(ctx, t, lab.GuestAddr)
		if errs[i] = err; err != nil {
			break
		}
		clients.Go(func() {
			defer c.Close()
			waits, err := c.measureLatency()
			counts[i], errs[i] = len(waits), err
		})
		began = time.Now()
	}
	clients.Wait()
	for _, n := range counts {
		rate += float64(n) / time.Since(began).Seconds()
	}
	return rate, errors.Join(errs...)
}

// measureSilence returns the longest wait for a reply on one connection around a power cut, in milliseconds.
func measureSilence(ctx context.Context, t *testbed.Testbed, victim *lab.Host) (longest float64, err error) {
	c, err := dial(ctx, t, lab.GuestAddr)
	if err != nil {
		return 0, err
	}
	defer c.Close()
	if err := c.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		return 0, err
	}
	cut := make(chan error, 1)
	go func() {
		time.Sleep(time.Second + rand.N(time.Second))
		err := errors.Join(victim.UnplugNetwork(ctx), victim.PowerCut(ctx)) // its kernel falls silent with its processes
		time.Sleep(time.Second)
		cut <- err
	}()
	for {
		asked := time.Now()
		if _, err := c.fetch(smallRequest, nil); err != nil {
			return 0, errors.Join(err, <-cut)
		}
		longest = max(longest, testbed.Milliseconds(time.Since(asked)))
		select {
		case err := <-cut:
			return longest, err
		default:
		}
	}
}

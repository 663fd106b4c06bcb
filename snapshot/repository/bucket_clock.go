package repository

import (
	"fmt"
	"net/http"
	"sync/atomic"
	"time"
)

// maxServerSkew is how far the clocks of a host and an S3 server may differ while the host sets locks.
const maxServerSkew = time.Hour

// serverClock reads an S3 server's time from its answers. That clock dates the versions and ends their locks.
type serverClock struct {
	next     http.RoundTripper
	hostTime func() time.Time
	last     atomic.Pointer[clockReading]
}

type clockReading struct{ server, host time.Time }

func (c *serverClock) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := c.next.RoundTrip(request)
	if err != nil {
		return nil, err
	}

	date, err := http.ParseTime(response.Header.Get("Date"))
	if err == nil {
		c.last.Store(&clockReading{server: date, host: c.hostTime()})
	}
	return response, nil
}

// read returns both times at the server's last answer. Without a dated answer, the host's clock stands for both.
func (c *serverClock) read() clockReading {
	last := c.last.Load()
	if last == nil {
		return clockReading{server: c.hostTime(), host: c.hostTime()}
	}
	return *last
}

// agreed returns the server's time if the host confirms it. Nobody could take back a lock that one wrong clock has set for years.
func (c *serverClock) agreed() (time.Time, error) {
	now := c.read()
	if now.server.Sub(now.host).Abs() > maxServerSkew {
		return time.Time{}, fmt.Errorf("the server's clock shows %s, and this host's %s: correct the wrong one",
			now.server.UTC().Format(time.RFC3339), now.host.UTC().Format(time.RFC3339))
	}
	return now.server, nil
}

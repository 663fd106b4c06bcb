//go:build long

package e2e

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"time"

	"vmctl/packaging/lab"
)

// client sends HTTP requests to the guest over one persistent connection.
type client struct {
	conn   net.Conn
	reader *bufio.Reader
}

func (b *testbed) dialGuest() *client {
	b.t.Helper()
	c := &client{}
	b.must(lab.RunInNetNamespace(b.SwitchNetNamespace(), func() (err error) {
		c.conn, err = net.DialTimeout("tcp", lab.GuestAddr+":80", 5*time.Second)
		return err
	}))
	b.t.Cleanup(func() { c.conn.Close() })
	c.reader = bufio.NewReader(c.conn)
	b.must(c.roundTrip())
	return c
}

func (c *client) roundTrip() error {
	if _, err := io.WriteString(c.conn, "GET / HTTP/1.1\r\nHost: guest\r\n\r\n"); err != nil {
		return err
	}
	response, err := http.ReadResponse(c.reader, nil)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	_, err = io.Copy(io.Discard, response.Body)
	return err
}

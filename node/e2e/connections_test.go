//go:build long

package e2e

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"time"

	"vmctl/node/e2e/lab"
)

// client sends HTTP requests to the guest over one persistent connection.
type client struct {
	conn net.Conn
	from *bufio.Reader
}

func (b *bench) client() *client {
	b.t.Helper()
	c := &client{}
	b.must(lab.InNamespace(b.SwitchNS(), func() (err error) {
		c.conn, err = net.DialTimeout("tcp", lab.GuestAddr+":80", 5*time.Second)
		return err
	}))
	b.t.Cleanup(func() { c.conn.Close() })
	c.from = bufio.NewReader(c.conn)
	b.must(c.ask())
	return c
}

func (c *client) ask() error {
	if _, err := io.WriteString(c.conn, "GET / HTTP/1.1\r\nHost: guest\r\n\r\n"); err != nil {
		return err
	}
	answer, err := http.ReadResponse(c.from, nil)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	_, err = io.Copy(io.Discard, answer.Body)
	return err
}

package qga

import (
	"bufio"
	"io"
	"net"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

// TestSlowReplies checks the commands that an agent answers late, or never.
func TestSlowReplies(t *testing.T) {
	freeze := func(t *testing.T, c *Client) error {
		_, err := c.Freeze(t.Context())
		return err
	}
	shutDown := func(t *testing.T, c *Client) error { return c.Shutdown(t.Context()) }

	for name, test := range map[string]struct {
		call     func(*testing.T, *Client) error
		delay    time.Duration
		reply    string
		succeeds bool
	}{
		"slow VSS writers":     {freeze, 90 * time.Second, `{"return": 1}`, true},
		"a hook that hangs":    {freeze, time.Hour, `{"return": 1}`, false},
		"an accepted shutdown": {shutDown, time.Hour, "", true},
		"a refused shutdown":   {shutDown, 0, `{"error": {"class": "CommandNotFound"}}`, false},
	} {
		bubbletest.Test(t, func(t *testing.T) {
			host, guest := net.Pipe()
			result := make(chan error)
			go func() { result <- test.call(t, &Client{conn: host, in: newReader(host)}) }()

			_, _ = bufio.NewReader(guest).ReadString('\n')
			time.Sleep(test.delay)
			_, _ = io.WriteString(guest, test.reply+"\n")

			err := <-result
			if (err == nil) != test.succeeds {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
}

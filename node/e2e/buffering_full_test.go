//go:build long

package e2e

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestOutputBufferFull fills the output buffer of a guest with --degraded=hold while its peer is
// unreachable, then requests more data over TCP. All of that data must arrive once the peer is
// back.
func TestOutputBufferFull(t *testing.T) {
	b := newTestbed(t, "--protection", "ft", "--degraded", "hold")
	b.waitForBuffering()
	filler, c := b.dialGuest(), b.dialGuest()
	b.must(b.Partition(t.Context(), b.A, b.B))
	// Fill the output buffer with 39 MB of raw Ethernet frames. TCP output could not fill it,
	// because the guest would stop sending at the TCP window.
	_, err := io.WriteString(filler.conn, strings.Repeat("GET /frames?card=eth0&kind=jumbo HTTP/1.1\r\nHost: guest\r\n\r\n", 22))
	b.must(err)
	b.must(lab.Eventually(t.Context(), time.Minute, func() error {
		if !bytes.Contains(b.logOf(b.A), []byte("output buffer is full")) {
			return errors.New("the gate is not full")
		}
		return nil
	}))
	b.waitForAlarm(b.A, "unprotected", true)
	_, err = io.WriteString(c.conn, "GET /bytes?n=1000000 HTTP/1.1\r\nHost: guest\r\n\r\n")
	b.must(err)
	b.must(b.HealFaults(t.Context()))
	b.must(c.conn.SetDeadline(time.Now().Add(2 * time.Minute)))
	response, err := http.ReadResponse(c.reader, nil)
	b.must(err)
	defer response.Body.Close()
	if n, err := io.Copy(io.Discard, response.Body); err != nil || n != 1_000_000 {
		t.Errorf("received %d bytes, %v", n, err)
	}
	if outOfOrder := b.recorder.OutOfOrderGuestDatagrams(0); len(outOfOrder) > 0 {
		t.Errorf("records were duplicated or out of order: %q", outOfOrder)
	}
}

package witness

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/node/transport"
)

// The documented limits that package vote applies to every cluster.
const (
	maxIDLength = 128
	maxFrame    = 1 << 20
	linkTimeout = 5 * time.Second
)

// isDisconnected waits for the witness to close the connection and reports whether it did.
func (v *voter) isDisconnected() bool {
	v.conn.SetTimeouts(2*linkTimeout, 2*linkTimeout)
	for {
		switch _, _, err := v.conn.Receive(); {
		case err == nil:
		case errors.Is(err, os.ErrDeadlineExceeded):
			return false
		default:
			return true
		}
	}
}

// isHangUp reports whether a write has failed because the witness had closed the connection.
func isHangUp(err error) bool {
	return errors.Is(err, io.EOF) || strings.Contains(err.Error(), "reset") || strings.Contains(err.Error(), "broken pipe")
}

// enrolTwoClusters enrols two clusters. Tests use the first as the hostile one.
func enrolTwoClusters(t *testing.T, dir, addr string) (evil, good *transport.TLSIdentity) {
	t.Helper()
	evil, good = newCluster(t, "evil", "a"), newCluster(t, "good", "a")
	for _, id := range []*transport.TLSIdentity{evil, good} {
		if err := enrol(id, addr, readToken(t, dir)); err != nil {
			t.Fatal(err)
		}
	}
	return evil, good
}

// keepAlive sends heartbeats until the returned function is called. That function returns the first
// error.
func keepAlive(v *voter) (stopHeartbeats func() error) {
	stop, ended := make(chan struct{}), make(chan error, 1)
	go func() {
		tick := time.NewTicker(linkTimeout / 4)
		defer tick.Stop()
		for {
			v.seq++
			renewals := []ha.GuestRecord{{Guest: "g", Epoch: 1, Owner: "a"}}
			err := v.conn.Send(kindHeartbeat, ha.Heartbeat{From: ha.NodeID(v.id.Node), Boot: 1, Seq: v.seq, Renewals: renewals})
			if err == nil {
				_, err = receiveReply[ha.Ack](v)
			}
			select {
			case <-tick.C:
			case <-stop:
				ended <- err
				return
			}
			if err != nil {
				ended <- err
				return
			}
		}
	}()
	return func() error { close(stop); return <-ended }
}

func TestHostileMembersAreCutOff(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	evil, good := enrolTwoClusters(t, dir, addr)
	healthy := dial(t, good, addr, dir)
	guests := func(n int, of string) (list []ha.GuestRecord) {
		for i := range n {
			list = append(list, ha.GuestRecord{Guest: ha.GuestID(fmt.Sprint(of, i)), Epoch: 1, Rev: 1, Owner: "a"})
		}
		return list
	}
	beat := func(v *voter, renewals []ha.GuestRecord) error {
		v.seq++
		return v.conn.Send(kindHeartbeat, ha.Heartbeat{From: "a", Boot: 1, Seq: v.seq, Renewals: renewals})
	}
	huge := lease.ConnOptions()
	huge.MaxFrame = 64 << 20
	for _, test := range []struct {
		name string
		act  func(*voter) error
	}{
		{"too many messages", func(v *voter) error {
			for range 20 * maxMessageRate {
				if beat(v, nil) != nil {
					break
				}
			}
			return nil
		}},
		{"a kind nobody knows", func(v *voter) error { return v.conn.Send(77, "x") }},
		{"a body that is none", func(v *voter) error { return v.conn.Send(kindHeartbeat, []int{1, 2, 3}) }},
		{"a repetition of nothing", func(v *voter) error { return v.conn.Send(22, uint64(7)) }},
		{"a length of 4 GiB", func(v *voter) error {
			_, err := v.conn.UnframedConn().Write([]byte{255, 255, 255, 255, 16})
			return err
		}},
		{"an oversize heartbeat", func(v *voter) error { return v.conn.Send(kindHeartbeat, strings.Repeat("x", maxFrame+1)) }},
		{"too many guests at once", func(v *voter) error { return beat(v, guests(maxGuests+1, "once")) }},
		{"too many guests in turns", func(v *voter) error {
			for i := range 5 {
				if err := beat(v, guests(maxGuests/4, fmt.Sprint("turn", i, "-"))); err != nil {
					return err
				}
			}
			return nil
		}},
		{"an endless id", func(v *voter) error { return beat(v, guests(1, strings.Repeat("g", maxIDLength+1))) }},
	} {
		conn, err := evil.Dial(t.Context(), remote(t, addr, dir), lease.ConnectionPurpose, "", huge)
		if err != nil {
			t.Fatal(err)
		}
		v := &voter{id: evil, conn: conn, seq: uint64(time.Now().UnixNano())}
		stopHeartbeats := keepAlive(healthy)
		if err := test.act(v); err != nil && !isHangUp(err) {
			t.Fatalf("%s: %v", test.name, err)
		}
		if !v.isDisconnected() {
			t.Errorf("%s: the connection was not closed", test.name)
		}
		conn.Close()
		if err := stopHeartbeats(); err != nil {
			t.Fatalf("%s: the other cluster: %v", test.name, err)
		}
		healthy.heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 1, Owner: "a"})
	}
}

package member_test

import (
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"vmctl/node/records"
	"vmctl/node/registry"
)

// valve loses the bytes of one direction while it is shut.
type valve struct {
	isShut atomic.Bool
	lost   atomic.Int64
}

func (v *valve) pump(to io.WriteCloser, from io.Reader) {
	defer to.Close()
	for buffer := make([]byte, 4096); ; {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		if v.isShut.Load() {
			v.lost.Add(int64(n))
		} else if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

// relayed is a connection to an etcd member that a test can break.
type relayed struct {
	net.Conn
	requests, answers valve
}

// relay passes the connections to etcd's port on one node to the member on another, and keeps the last one.
func relay(t *testing.T, from, to *node) *atomic.Pointer[relayed] {
	listener, err := net.Listen("tcp", from.host+":17444")
	must(t, err)
	var last atomic.Pointer[relayed]
	var pumps sync.WaitGroup
	t.Cleanup(func() { listener.Close(); pumps.Wait() })
	pumps.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			defer client.Close()
			if member, err := net.Dial("tcp", to.host+":17444"); err == nil {
				conn := &relayed{Conn: client}
				last.Store(conn)
				pumps.Go(func() { conn.requests.pump(member, client) })
				pumps.Go(func() { conn.answers.pump(client, member) })
			}
		}
	})
	return &last
}

// TestWriteOutlastsItsConnection has a connection break under a write, as one to a host that has just rebooted does.
func TestWriteOutlastsItsConnection(t *testing.T) {
	t.Parallel()
	a, b, c := newNodes(t)
	a.bootstrap(1)
	connection, roster := relay(t, c, a), *a.known()
	roster.Etcd = []records.EtcdMember{{Node: "a", Addr: c.addr()}}
	b.adopt(&roster)
	const padding = 2000 // tells a write from the node's polls
	for _, test := range []struct {
		uuid, rival            string
		losesAnswer, isInDoubt bool
		decisions              int
		seat                   uint64
	}{
		{uuid: "request", decisions: 1, seat: 1},
		{uuid: "request-beside-rival", rival: "other", decisions: 2, seat: 1},
		{uuid: "answer", losesAnswer: true, decisions: 1, seat: 1},
		{uuid: "answer-beside-rival", losesAnswer: true, rival: "other", decisions: 1, seat: 1},
		{uuid: "overwritten", losesAnswer: true, rival: "overwritten", isInDoubt: true, decisions: 1, seat: 2},
	} {
		storedSeat := func() uint64 {
			all, err := a.Guests(t.Context())
			must(t, err)
			return all[test.uuid].Seat
		}
		advance := func(n *node, uuid string, onDecision func()) error {
			return n.UpdateGuest(t.Context(), uuid, func(all map[string]registry.Entry) (registry.Entry, error) {
				onDecision()
				return registry.Entry{Name: strings.Repeat("x", padding), Seat: all[uuid].Seat + 1}, nil
			})
		}
		_, err := b.Guests(t.Context())
		must(t, err)
		conn, decisions, result := connection.Load(), 0, make(chan error, 1)
		go func() {
			result <- advance(b, test.uuid, func() {
				decisions++
				conn.answers.isShut.Store(true)
				conn.requests.isShut.Store(!test.losesAnswer)
			})
		}()
		eventually(t, "the write is lost or stored", func() bool { return conn.requests.lost.Load() > padding || storedSeat() > 0 })
		if test.rival != "" {
			must(t, advance(a, test.rival, func() {}))
		}
		must(t, conn.Close())
		if err := <-result; (err != nil) != test.isInDoubt || decisions != test.decisions || storedSeat() != test.seat {
			t.Errorf("%+v: %d decisions have stored the seat %d: %v", test, decisions, storedSeat(), err)
		}
	}
}

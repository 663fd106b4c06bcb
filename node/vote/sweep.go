package vote

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/store"
)

// Seat names a voter's record, as one node of its pair sees it.
type Seat struct {
	Partner string     `msgpack:"partner"`
	ID      ha.GuestID `msgpack:"id"`
}

type sweepRequest struct {
	Expelled []string `msgpack:"expelled,omitempty"`
	Retired  []Seat   `msgpack:"retired,omitempty"`
}

// retirement records that a node will never use a seat again.
type retirement struct {
	node string
	seat Seat
}

// Sweep tells a voter which nodes are expelled, and which of its records this node has retired.
func Sweep(conn *wire.Conn, expelled []string, retiredOf func([]Seat) []Seat) error {
	var held []Seat
	if err := transport.Call(conn, sweepRequest{Expelled: expelled}, &held); err != nil {
		return err
	}
	return transport.Call(conn, sweepRequest{Retired: retiredOf(held)}, &held)
}

func (s *Service) serveSweep(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(linkTimeout, linkTimeout)
	conn.LimitReceivedFrameSize(maxFrame)
	c, err := s.cluster(hello.Cluster)
	for call := 0; call < 2 && err == nil; call++ {
		var request sweepRequest
		err = transport.ServeCall(conn, &request, func() (any, error) { return c.sweep(hello.Node, request) })
	}
	if err != nil {
		s.Log.Debug("cannot sweep the third votes", "node", hello.Node, "error", err)
	}
}

// Expel durably refuses all further messages of the named nodes.
func (s *Service) Expel(clusterID string, nodes []string) error {
	c, err := s.cluster(clusterID)
	if err == nil {
		_, err = c.sweep("", sweepRequest{Expelled: nodes})
	}
	return err
}

// sweep applies a node's request, and returns the remaining records of that node's pairs.
func (c *cluster) sweep(node string, request sweepRequest) (held []Seat, _ error) {
	c.lock()
	defer c.unlock()
	if c.expelled[node] {
		return nil, errExpelled
	}
	for _, name := range request.Expelled {
		if err := c.expel(name); err != nil {
			return nil, err
		}
	}
	for _, seat := range request.Retired {
		if w := c.pairs[pairOf(node, seat.Partner)]; w != nil && w.HasGuest(seat.ID) {
			c.retired[retirement{node, seat}] = true
		}
	}
	for p, w := range c.pairs {
		for _, id := range w.Guests() {
			first, second := retirement{p[0], Seat{p[1], id}}, retirement{p[1], Seat{p[0], id}}
			if (c.retired[first] || c.expelled[p[0]]) && (c.retired[second] || c.expelled[p[1]]) {
				c.step(p, ha.ForgetGuest{Guest: id})
				delete(c.retired, first)
				delete(c.retired, second)
			} else if i := slices.Index(p[:], node); i >= 0 {
				held = append(held, Seat{p[1-i], id})
			}
		}
	}
	return held, nil
}

func (c *cluster) expel(node string) error {
	if c.expelled[node] {
		return nil
	}
	if !isValidName(node) || len(c.expelled) >= maxExpelled {
		return fmt.Errorf("cannot expel %.70q: the name is invalid, or more than %d nodes are expelled", node, maxExpelled)
	}
	err := c.service.writer.persist(func(tx *store.Tx) error {
		_, err := expelledRows.Put(tx, c.id+"/"+node, true)
		return err
	})
	if err == nil {
		c.expelled[node] = true
	}
	return err
}

func (c *cluster) loadExpelled() error {
	c.expelled = map[string]bool{}
	return c.service.DB.View(func(tx *store.Tx) error {
		rows, err := expelledRows.List(tx, c.id+"/")
		for _, row := range rows {
			c.expelled[strings.TrimPrefix(row.Key, c.id+"/")] = true
		}
		return err
	})
}

// SeatCount returns the number of records that the voter holds for a grown cluster.
func (s *Service) SeatCount(clusterID string) int {
	c, err := s.cluster(clusterID)
	if err != nil {
		return 0
	}
	c.lock()
	defer c.unlock()
	return c.seatCount()
}

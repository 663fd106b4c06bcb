package vote

import (
	"context"
	"errors"
	"fmt"
	"maps"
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
	// HasEnded is set in a voter's answer if its record is a tombstone, or the partner has retired the seat.
	HasEnded bool `msgpack:"ended,omitempty"`
}

type sweepRequest struct {
	Expelled []string `msgpack:"expelled,omitempty"`
	Retired  []Seat   `msgpack:"retired,omitempty"`
	// Installations says which host of each name the sender knows; see records.Roster.
	Installations map[string]uint64 `msgpack:"installations,omitempty"`
	// Relied lists all records of a single pair that the sender still needs. It is nil in the first request.
	Relied *reliedRecords `msgpack:"relied,omitempty"`
}

type reliedRecords struct {
	IDs []ha.GuestID `msgpack:"ids"`
}

// retirement records that a node will never use a seat again.
type retirement struct {
	node, partner string
	seat          ha.GuestID
}

// Sweep tells a voter which nodes are expelled, and which of its records this node has retired. reliedOn returns the records for which
// this node needs the voter as the witness of a single pair.
func Sweep(conn *wire.Conn, expelled []string, installations map[string]uint64, retiredOf func([]Seat) []Seat, reliedOn func() ([]ha.GuestID, error)) error {
	var held []Seat
	if err := transport.Call(conn, sweepRequest{Expelled: expelled, Installations: installations}, &held); err != nil {
		return err
	}
	relied, err := reliedOn()
	if err != nil {
		return err
	}
	return transport.Call(conn, sweepRequest{Retired: retiredOf(held), Relied: &reliedRecords{relied}}, &held)
}

func (s *Service) serveSweep(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(linkTimeout, linkTimeout)
	conn.LimitReceivedFrameSize(maxFrame)
	c, err := s.cluster(hello.Cluster)
	single := s.singlePairOf(hello.Cluster)
	var records []ha.GuestRecord // of the single pair, as of the first answer
	for call := 0; call < 2 && err == nil; call++ {
		var request sweepRequest
		err = transport.ServeCall(conn, &request, func() (any, error) {
			if c.isFormerHost(hello) {
				return nil, errExpelled
			}
			held, err := c.sweep(hello.Node, request)
			if err == nil && single != nil && request.Relied == nil {
				records = single.pairRecords()
			} else if err == nil && single != nil {
				single.release(ha.NodeID(hello.Node), records, request.Relied.IDs)
			}
			return held, err
		})
	}
	if err != nil {
		s.Log.Debug("cannot sweep the witness's votes", "node", hello.Node, "error", err)
	}
}

// Expel durably refuses all further messages of the named nodes, and of the hosts before the given installations.
func (s *Service) Expel(clusterID string, nodes []string, installations map[string]uint64) error {
	c, err := s.cluster(clusterID)
	if err == nil {
		_, err = c.sweep("", sweepRequest{Expelled: nodes, Installations: installations})
	}
	return err
}

// sweep applies a node's request, and returns the remaining records of that node's pairs.
func (c *cluster) sweep(node string, request sweepRequest) (held []Seat, _ error) {
	c.lock()
	defer c.unlock()
	if c.expelled[node] && request.Installations[node] <= c.installations[node] {
		return nil, errExpelled
	}
	for name, installation := range request.Installations {
		if err := c.readmit(name, installation); err != nil {
			return nil, err
		}
	}
	for _, name := range request.Expelled {
		if request.Installations[name] < c.installations[name] { // the sender means an earlier host
			continue
		}
		if err := c.expel(name); err != nil {
			return nil, err
		}
	}
	for _, seat := range request.Retired {
		if w := c.pairs[pairOf(node, seat.Partner)]; w != nil && w.HasGuest(seat.ID) {
			c.retired[retirement{node, seat.Partner, seat.ID}] = true
		}
	}
	for p, w := range c.pairs {
		for _, record := range w.Records() {
			id := record.Guest
			first, second := retirement{p[0], p[1], id}, retirement{p[1], p[0], id}
			if (c.retired[first] || c.expelled[p[0]]) && (c.retired[second] || c.expelled[p[1]]) {
				c.step(p, ha.ForgetGuest{Guest: id})
				delete(c.retired, first)
				delete(c.retired, second)
			} else if i := slices.Index(p[:], node); i >= 0 {
				held = append(held, Seat{p[1-i], id, record.Gone || c.retired[retirement{p[1-i], node, id}]})
			}
		}
		if w.GuestCount() == 0 && (c.expelled[p[0]] || c.expelled[p[1]]) {
			delete(c.pairs, p)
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

// readmit gives a name to a later host, which has retired no seat yet.
func (c *cluster) readmit(node string, installation uint64) error {
	if installation <= c.installations[node] {
		return nil
	}
	if !isValidName(node) || len(c.installations) >= maxExpelled {
		return fmt.Errorf("cannot readmit %.70q: the name is invalid, or more than %d names were used again", node, maxExpelled)
	}
	err := c.service.writer.persist(func(tx *store.Tx) error {
		_, err := installationRows.Put(tx, c.id+"/"+node, installation)
		return errors.Join(err, expelledRows.DeleteIfExists(tx, c.id+"/"+node))
	})
	if err == nil {
		c.installations[node] = installation
		delete(c.expelled, node)
		maps.DeleteFunc(c.retired, func(r retirement, _ bool) bool { return r.node == node })
	}
	return err
}

func (c *cluster) isFormerHost(hello wire.Hello) bool {
	c.lock()
	defer c.unlock()
	return hello.Installation < c.installations[hello.Node]
}

func (c *cluster) loadInstallations() error {
	c.installations = map[string]uint64{}
	return c.service.DB.View(func(tx *store.Tx) error {
		rows, err := installationRows.List(tx, c.id+"/")
		for _, row := range rows {
			c.installations[strings.TrimPrefix(row.Key, c.id+"/")] = row.Value
		}
		return err
	})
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

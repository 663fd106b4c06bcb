package recorder

import (
	"context"
	"errors"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/availability"
	"vmctl/node/history"
	"vmctl/vm/wait"
)

// ConnPurpose identifies the connections on which a node follows another's history.
const ConnPurpose = "history"

const (
	kindSubscription wire.FrameKind = 16
	kindUpdate       wire.FrameKind = 17

	exchangeTimeout = 10 * time.Second
)

// subscription is the only message of the node that dials.
type subscription struct {
	After history.Cursor    `msgpack:"after"`
	Have  map[string]uint64 `msgpack:"have"`
}

// update has the sender's watch once the receiver has all of its changes.
type update struct {
	Page  history.Page       `msgpack:"page"`
	Watch availability.Watch `msgpack:"watch"`
	// HasNoWatch says that the sender runs, but does not record. The end of its last watch then says nothing about its guests.
	HasNoWatch bool `msgpack:"no_watch,omitempty"`
}

// source is another node. It becomes a new source when it is upgraded.
type source struct {
	node         string
	keepsHistory bool
}

func (s *Service) sources() (list []source) {
	for _, node := range s.Peers.Reachable() {
		list = append(list, source{node, s.Peers.ProtocolOf(node).KeepsHistory()})
	}
	return list
}

// follow copies a node's history until ctx is done.
func (s *Service) follow(ctx context.Context, archive *history.Archive, from source) {
	node := from.node
	cursor := archive.CursorOf(node)
	for ; ctx.Err() == nil; wait.Sleep(ctx, retryDelay) {
		var err error
		if from.keepsHistory {
			err = s.subscribe(ctx, archive, node, &cursor)
		} else {
			err = s.fetchEventsOf(ctx, archive, node)
		}
		s.Log.Debug("not following the history of another node", "node", node, "error", err)
	}
}

func (s *Service) subscribe(ctx context.Context, archive *history.Archive, node string, cursor *history.Cursor) error {
	err := s.enterCluster(archive)
	if err != nil {
		return err
	}

	conn, err := s.Peers.DialBulk(ctx, node, ConnPurpose, "", wire.Options{ReadBufferSize: 4096, ReadTimeout: exchangeTimeout, WriteTimeout: exchangeTimeout})
	if err != nil {
		return err
	}
	defer conn.Close()
	conn.CloseWhenDone(ctx)
	defer s.endWatch(archive, node)

	err = conn.Send(kindSubscription, subscription{After: *cursor, Have: archive.Have()})
	if err != nil {
		return err
	}

	for {
		var next update
		err := receive(conn, &next)
		if err != nil {
			return err
		}

		err = archive.Merge(node, next.Page)
		if err != nil {
			s.noteWrite(err)
			return err
		}
		*cursor = next.Page.Next
		if next.Watch.ID != 0 {
			s.advanceWatch(node, next.Watch)
		}
		if next.HasNoWatch {
			s.closeWatch(archive, node)
		}
	}
}

// closeWatch stores that another node has ended its watch itself, which it may be unable to store.
func (s *Service) closeWatch(archive *history.Archive, node string) {
	watch, _ := s.watchOf(node)
	watch.IsClosed = true
	s.advanceWatch(node, watch)
	s.endWatch(archive, node)
}

func receive(conn *wire.Conn, message any) error {
	_, body, err := conn.Receive()
	if err != nil {
		return err
	}
	return wire.Decode(body, message)
}

func (s *Service) enterCluster(archive *history.Archive) error {
	id, _, isMember := s.Peers.Cluster()
	if !isMember {
		return nil
	}
	return archive.EnterCluster(id)
}

// ServeHistory sends this node's history to another, and then all that is added. It is a transport.ConnHandler.
func (s *Service) ServeHistory(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(exchangeTimeout, exchangeTimeout)
	archive, err := s.openArchive()
	if err == nil {
		err = s.serve(ctx, conn, archive, hello.Node)
	}
	s.Log.Debug("not sending the history to another node", "node", hello.Node, "error", err)
}

func (s *Service) serve(ctx context.Context, conn *wire.Conn, archive *history.Archive, node string) error {
	var wanted subscription
	err := receive(conn, &wanted)
	if err != nil {
		return err
	}
	err = s.enterCluster(archive)
	if err != nil {
		return err
	}

	for s.Peers.IsMember(node) && !s.Peers.IsRevoked(node) {
		changed := archive.Changed()
		watch, ticked := s.watchOf(s.Node) // before the page, which must have all of its changes
		page, err := archive.PageFor(wanted.After, wanted.Have)
		if err != nil { // a failed archive is closed
			return errors.Join(err, conn.Send(kindUpdate, update{Page: history.Page{Next: wanted.After}, HasNoWatch: true}))
		}

		next := update{Page: page, HasNoWatch: watch.ID == 0}
		if page.IsLast {
			next.Watch = watch
		}
		err = conn.Send(kindUpdate, next)
		if err != nil {
			return err
		}
		wanted.After = page.Next
		if !page.IsLast {
			continue
		}

		select {
		case <-changed:
		case <-ticked:
		case <-time.After(exchangeTimeout / 2):
		case <-ctx.Done():
			return nil
		}
	}
	return nil
}

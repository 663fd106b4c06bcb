package replication

import (
	"context"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/transport"
)

// Handlers returns the handlers for connections from the other node, keyed by purpose.
func (h *Service) Handlers() map[string]transport.ConnHandler {
	return map[string]transport.ConnHandler{
		records.PurposeDisks:        h.streamHandler((*checkpoint.Replica).ReceiveDiskWrites),
		records.PurposeCheckpoint:   h.streamHandler((*checkpoint.Replica).ReceiveCheckpoints),
		records.PurposeBoot:         h.serveBoot,
		records.PurposeCompatCheck:  h.serveCompatCheck,
		records.PurposePostCopy:     h.servePostCopy,
		records.PurposePages:        h.servePages,
		records.PurposeReplicaCheck: h.serveReplicaCheck,
		records.PurposeRelease:      h.serveRelease,
	}
}

// lookup returns the secondary of the guest that hello names. For an unknown guest it schedules a
// sync with the peer and refuses the connection.
func (h *Service) lookup(hello wire.Hello) (*Secondary, error) {
	if s := h.Guests.SecondaryOf(hello.Guest); s != nil {
		return s, nil
	}
	h.Peers.TriggerSync()
	return nil, refuse(model.NotFound, "this node does not know the guest yet")
}

func refuse(code model.Code, format string, args ...any) error {
	return &wire.RefusedError{Code: string(code), Message: fmt.Sprintf(format, args...)}
}

// streamHandler returns a handler that prepares the replica and then calls serve to apply the
// owner's disk writes or checkpoints.
func (h *Service) streamHandler(serve func(*checkpoint.Replica, context.Context, checkpoint.Stream) error) transport.ConnHandler {
	return func(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
		conn.SetTimeouts(0, 10*time.Second)
		var request records.OpenReplicaRequest
		var replica *checkpoint.Replica
		name, end := hello.Guest, func() {}
		defer func() { end() }()
		err := transport.ServeCall(conn, &request, func() (any, error) {
			s, err := h.lookup(hello)
			if err != nil {
				return nil, err
			}
			name = s.guest.Name()
			prepare := s.prepare
			if request.Seed {
				prepare, end = s.prepareSeed, s.seeding.begin()
			}
			if replica, err = prepare(ctx, ha.NodeID(hello.Node), request); err != nil {
				return nil, err
			}
			if hello.Purpose == records.PurposeCheckpoint {
				s.Standby.expectFirstCheckpoint(ctx, replica)
			}
			if hello.Purpose != records.PurposeDisks || request.Grow {
				return records.OpenReplicaResponse{}, nil
			}
			if err := s.dropObsoleteCheckpoint(ctx, replica); err != nil {
				return nil, err
			}
			info, err := replica.PrepareDiskHandshake()
			return records.OpenReplicaResponse{Replica: info.Replica, RetainsOldData: info.SupportsHold, Holes: info.SupportsHoles, Flushes: info.SupportsFlush, Ledger: info.Ledger}, err
		})
		if err == nil && hello.Purpose == records.PurposeDisks && len(request.Disks) == 0 {
			return
		}
		if err == nil && !request.Grow {
			err = serve(replica, ctx, conn)
		}
		h.Runner.Log.Info("replication stream ended", "vm", name, "purpose", hello.Purpose, "reason", err)
	}
}

// awaitRevision waits until this node has the wanted revision of the guest's record. The record
// arrives on another connection than the request that depends on it.
func (s *Secondary) awaitRevision(ctx context.Context, want records.GuestRecordRevision) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if s.guest.Await(ctx, func(now *state.State) bool { return now.Record().IsAtLeastRevision(want) }) != nil {
		return refuse(model.Conflict, "this node has not received the guest's current spec yet")
	}
	return nil
}

// prepare opens the replica for the owner's epoch. It refuses the request unless from owns the
// guest in that epoch.
func (s *Secondary) prepare(ctx context.Context, from ha.NodeID, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	wait, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	// The heartbeat that announces the new epoch may arrive slightly after the request.
	if err := s.guest.Await(wait, func(s *state.State) bool {
		return s.Owner() == from && s.Epoch() >= request.Epoch && s.Seat() >= request.Seat && !s.IsUnseated()
	}); err != nil {
		return nil, refuse(model.Conflict, "this node does not know %s as the owner at epoch %d", from, request.Epoch)
	}
	if err := s.awaitSpec(wait, request); err != nil {
		return nil, err
	}
	s.Shared.recallDelegations(ctx)
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	now := s.guest.State()
	switch {
	case now.Epoch() != request.Epoch:
		return nil, refuse(model.Conflict, "epoch %d is over; the current epoch is %d", request.Epoch, now.Epoch())
	case now.Seat() != request.Seat || now.IsUnseated():
		return nil, refuse(model.Conflict, "the guest has changed its pair since")
	case now.IsRunning():
		return nil, refuse(model.Conflict, "the process of the former owner still runs")
	case s.unmountedDisk() != "":
		return nil, refuse(model.Conflict, "%s", s.unmountedDisk())
	}
	return s.reconcile(ctx, request)
}

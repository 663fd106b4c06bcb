package replication

import (
	"context"
	"errors"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/snapshot/wire"
	"vmctl/vm"
)

// CompatLoader performs the secondary's half of compatibility checks by loading the owner's test
// state into a local QEMU. It loads one state at a time, because each load costs half a CPU second.
type CompatLoader struct {
	place     vm.CompatEnv
	installed *vm.InstalledQEMU
	loading   chan struct{} // semaphore of capacity 1
}

// NewCompatLoader returns a CompatLoader that runs the installed QEMU in the given environment.
func NewCompatLoader(place vm.CompatEnv, installed *vm.InstalledQEMU) *CompatLoader {
	return &CompatLoader{place: place, installed: installed, loading: make(chan struct{}, 1)}
}

// serveCompatCheck loads the owner's test state the way this node would load the guest's state, and
// returns the verdict to the owner.
func (h *SecondaryHost) serveCompatCheck(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(2*vm.CompatCheckTimeout, 10*time.Second)
	var id string
	var question records.CompatRequest
	err := transport.ServeCall(conn, &question, func() (any, error) {
		s, err := h.lookup(hello)
		if err != nil {
			return nil, err
		}
		// Wait for the owner's version of the spec. With a stale spec, this node's QEMU would
		// refuse a device that was just added.
		if question.Spec != nil {
			if err := s.awaitRevision(ctx, *question.Spec); err != nil {
				return nil, err
			}
		}
		id, err = h.Compat.installed.Identity()
		return records.CompatIdentity{QEMU: id}, err
	})
	if err != nil {
		h.Runner.Log.Info("cannot answer the owner's compatibility check", "error", err)
		return
	}
	var state vm.CompatState
	err = transport.ServeCall(conn, &state, func() (any, error) {
		s := h.Find(hello.Guest)
		if s == nil {
			return nil, refuse(model.NotFound, "this node does not know the guest any more")
		}
		err := h.Compat.load(ctx, vm.HardwareShape(s.guest.Spec()), state)
		if err != nil && !errors.Is(err, vm.ErrIncompatible) {
			return nil, err
		}
		verdict := records.CompatResult{QEMU: id, Loads: err == nil}
		if err != nil {
			verdict.Reason = events.OneLine(err.Error())
		}
		return verdict, nil
	})
	if err != nil {
		h.Runner.Log.Debug("the compatibility check ended", "vm", hello.Guest, "reason", err)
	}
}

func (t *CompatLoader) load(ctx context.Context, shape vm.Spec, state vm.CompatState) error {
	select {
	case t.loading <- struct{}{}:
		defer func() { <-t.loading }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return vm.LoadCompatState(ctx, t.place, shape, state)
}

package replication

import (
	"context"
	"errors"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/vm"
)

// compatLoader tests whether this node's QEMU could resume a peer's guest, by loading a
// sample device state that the peer sends. It loads one state at a time, because each load costs
// half a CPU second.
type compatLoader struct {
	env       vm.QEMUCompatCheckEnv
	installed *vm.InstalledQEMU
	loading   chan struct{} // semaphore of capacity 1
}

func newCompatLoader(env vm.QEMUCompatCheckEnv, installed *vm.InstalledQEMU) *compatLoader {
	return &compatLoader{env: env, installed: installed, loading: make(chan struct{}, 1)}
}

// serveCompatCheck loads the owner's test state the way this node would load the guest's state, and
// returns the verdict to the owner.
func (h *Service) serveCompatCheck(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(2*vm.CompatCheckTimeout, 10*time.Second)
	var id string
	var question records.QEMUCompatCheckRequest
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
		id, err = h.compatLoader.installed.DeviceStateCompatFingerprint()
		return records.QEMUIdentity{QEMU: id}, err
	})
	if err != nil {
		h.Runner.Log.Info("cannot answer the owner's compatibility check", "error", err)
		return
	}
	var state vm.CrossHostCompatState
	err = transport.ServeCall(conn, &state, func() (any, error) {
		s := h.Guests.SecondaryOf(hello.Guest)
		if s == nil {
			return nil, refuse(model.NotFound, "this node does not know the guest any more")
		}
		err := h.compatLoader.load(ctx, vm.HardwareOnlySpec(s.guest.Spec()), state)
		if err != nil && !errors.Is(err, vm.ErrQEMUIncompatible) {
			return nil, err
		}
		verdict := records.QEMUCompatCheckResult{QEMU: id, Loads: err == nil}
		if err != nil {
			verdict.Reason = events.JoinLines(err.Error())
		}
		return verdict, nil
	})
	if err != nil {
		h.Runner.Log.Debug("the compatibility check ended", "vm", hello.Guest, "reason", err)
	}
}

func (t *compatLoader) load(ctx context.Context, shape vm.Spec, state vm.CrossHostCompatState) error {
	select {
	case t.loading <- struct{}{}:
		defer func() { <-t.loading }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return vm.LoadCrossHostCompatState(ctx, t.env, shape, state)
}

package replication

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"vmctl/ha/wire"
	"vmctl/migrate/postcopy"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/transport"
	"vmctl/vm/wait"
)

// postCopyStepTimeout limits each step that the partner performs in a post-copy switchover: starting a
// QEMU, and loading the device state while the guest is paused.
const postCopyStepTimeout = 15 * time.Second

// PostCopyHooks are the callbacks of a post-copy switchover. They are called in field order.
type PostCopyHooks struct {
	Paused                 func()                          // the guest has been paused
	TransferOwnership      func(ctx context.Context) error // makes the partner the owner
	OnOwnershipTransferred func()                          // the partner may resume the guest
}

// SwitchOverPostCopy transfers the running guest to the partner, which resumes it immediately. The
// guest's memory stays on this node until the partner has pulled it.
func (s *Primary) SwitchOverPostCopy(ctx context.Context, m *state.Machine, hooks PostCopyHooks) (err error) {
	protector := s.guest.State().Protector()
	if protector == nil {
		return errors.New("its protection is being changed")
	}
	var random [16]byte
	_, _ = rand.Read(random[:]) // never fails
	token := hex.EncodeToString(random[:])
	conn, err := s.partnerClient.dial(ctx, records.PurposePostCopy, wire.Options{ReadTimeout: postCopyStepTimeout, WriteTimeout: postCopyStepTimeout})
	if err != nil {
		return err
	}
	defer conn.Close() // closing does not abort: the partner keeps waiting for the ownership transfer for a while
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if err := transport.Call(conn, records.PostCopyRequest{Epoch: m.Epoch, Token: token}, &struct{}{}); err != nil {
		return fmt.Errorf("prepare %s for post-copy migration: %w", s.guest.DescribePartner(), err)
	}
	ramStore, layout := postcopy.SourceRAMFileStore{Dir: filepath.Dir(s.guest.Layout.RAMPath())}, s.guest.Layout
	defer func() {
		if err != nil {
			err = errors.Join(err, ramStore.Remove(s.guest.ID, token), s.guest.UpdateLocalState(func(p *records.LocalState) { p.SwitchoverEpoch = 0 }))
			_ = transport.Call(conn, records.PostCopyAbort{}, &struct{}{}) // best effort: the partner also notices by itself
		}
	}()
	// Record that a switchover has begun. If this agent dies after pausing the guest but before the
	// partner owns it, the next agent then knows to unpause the guest.
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.SwitchoverEpoch = m.Epoch }); err != nil {
		return err
	}
	load := func(ctx context.Context, devices []byte, wasRunning bool) error {
		hooks.Paused()
		if refresh := s.dirty.videoRAMRefresher(m); refresh != nil {
			if err := refresh(ctx); err != nil {
				return err
			}
		}
		if err := ramStore.Stage(s.guest.ID, token, layout.RAMPath()); err != nil {
			return err
		}
		deviceState := records.PostCopyDeviceState{Devices: devices, Ran: wasRunning, Connections: m.Connections.Load().EncodedConnections()}
		if err := transport.Call(conn, deviceState, &struct{}{}); err != nil {
			return fmt.Errorf("load the guest's devices on %s: %w", s.guest.DescribePartner(), err)
		}
		return nil
	}
	return protector.SwitchOverPostCopy(ctx, load, func(ctx context.Context) error {
		if err := hooks.TransferOwnership(ctx); err != nil {
			return err
		}
		defer hooks.OnOwnershipTransferred()
		if err := ramStore.Commit(s.guest.ID, token); err != nil { // the partner already owns the guest, and boots it if it cannot get the memory
			s.guest.Log.Error("cannot release the guest's memory to the new owner, which has to boot the guest", "error", err)
		}
		return nil
	})
}

// commitWaitTimeout is how long the source of a post-copy migration may lag behind the destination
// in learning that ownership was transferred.
const commitWaitTimeout = 3 * time.Second

func (h *Service) postCopyStore() postcopy.SourceRAMFileStore {
	return postcopy.SourceRAMFileStore{Dir: h.RAMDir}
}

// RemovePostCopyMemory deletes the memory that a guest has left here in a post-copy migration.
func (h *Service) RemovePostCopyMemory(guestID string) error {
	return h.postCopyStore().RemoveGuest(guestID)
}

// servePages serves a migrated guest's memory to the node that now runs the guest.
func (h *Service) servePages(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(0, 10*time.Second)
	var request records.PostCopyPagesRequest
	var memory *os.File
	err := transport.ServeCall(conn, &request, func() (_ any, err error) {
		if request.Arrived {
			return struct{}{}, h.postCopyStore().Remove(hello.Guest, request.Token)
		}
		memory, err = h.openPages(ctx, hello.Guest, request)
		if errors.Is(err, postcopy.ErrGone) {
			return nil, refuse(model.NotFound, "it does not have the guest's memory")
		}
		return struct{}{}, err
	})
	if memory != nil {
		defer memory.Close()
		if err == nil {
			sent, rate := func(int) {}, func() int64 { return 0 }
			if s := h.Guests.SecondaryOf(hello.Guest); s != nil {
				sent, rate = func(bytes int) { s.servedBytes.Add(int64(bytes)) }, s.PostCopyEndpoint().rateLimit
			}
			err = h.postCopyStore().Serve(ctx, conn, memory, sent, rate)
		}
	}
	if err != nil && ctx.Err() == nil {
		h.Runner.Log.Info("stopped serving the guest's memory", "guest", hello.Guest, "reason", err)
	}
}

// rateLimit returns the bandwidth limit for serving the guest's memory, or 0 for no limit. There is
// no limit while this node still owns the guest, because the guest is then paused until its video
// memory has been sent.
func (s PostCopyEndpoint) rateLimit() int64 {
	if now := s.guest.State(); now.MigrationThrottle() != nil && !now.IsOwner() {
		return now.MigrationThrottle().Rate
	}
	return 0
}

func (h *Service) openPages(ctx context.Context, guest string, request records.PostCopyPagesRequest) (*os.File, error) {
	for until := time.Now().Add(commitWaitTimeout); ; {
		memory, err := h.postCopyStore().Open(guest, request.Token, request.OnlyAfterSwitchover)
		if !errors.Is(err, postcopy.ErrGone) || !request.OnlyAfterSwitchover || time.Now().After(until) || ctx.Err() != nil {
			return memory, err
		}
		if staged, err := h.postCopyStore().Open(guest, request.Token, false); err != nil {
			return nil, err // this node has not set the memory aside for this migration, so waiting is pointless
		} else {
			staged.Close()
		}
		wait.Sleep(ctx, time.Millisecond)
	}
}

// WaitUntilPostCopyServed blocks until the new owners have pulled all guest memory that they need
// from this node, or ctx is canceled.
func (h *Service) WaitUntilPostCopyServed(ctx context.Context) {
	for h.postCopyStore().InUse() && ctx.Err() == nil {
		wait.Sleep(ctx, replicaPollInterval)
	}
}

// PrunePostCopyMemory periodically deletes the memory of migrated guests that is no longer
// requested. It runs until ctx is canceled.
func (h *Service) PrunePostCopyMemory(ctx context.Context) {
	err := h.postCopyStore().RemoveUncommitted()
	for {
		if err != nil {
			h.Runner.Log.Warn("cannot remove the memory of migrated guests", "error", err)
		}
		if wait.Sleep(ctx, time.Minute); ctx.Err() != nil {
			return
		}
		err = h.postCopyStore().PruneExpired()
	}
}

package replication

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"vmctl/ha/wire"
	"vmctl/migrate/postcopy"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/transport"
)

// postCopyStepTimeout limits each step that the peer performs in a post-copy switchover: starting a
// QEMU, and loading the device state while the guest is paused.
const postCopyStepTimeout = 15 * time.Second

// PostCopyHooks are the callbacks of a post-copy switchover. They are called in field order.
type PostCopyHooks struct {
	Paused                 func()                          // the guest has been paused
	TransferOwnership      func(ctx context.Context) error // makes the peer the owner
	OnOwnershipTransferred func()                          // the peer may resume the guest
}

// SwitchOverPostCopy transfers the running guest to the peer, which resumes it immediately. The
// guest's memory stays on this node until the peer has pulled it.
func (s *Primary) SwitchOverPostCopy(ctx context.Context, m *state.Machine, hooks PostCopyHooks) (err error) {
	protector := s.guest.State().Protector()
	if protector == nil {
		return errors.New("its protection is being changed")
	}
	var random [16]byte
	_, _ = rand.Read(random[:]) // never fails
	token := hex.EncodeToString(random[:])
	conn, err := s.dial(ctx, records.PurposePostCopy, wire.Options{ReadTimeout: postCopyStepTimeout, WriteTimeout: postCopyStepTimeout})
	if err != nil {
		return err
	}
	defer conn.Close() // closing does not abort: the peer keeps waiting for the ownership transfer for a while
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if err := transport.Call(conn, records.PostCopyRequest{Epoch: m.Epoch, Token: token}, &struct{}{}); err != nil {
		return fmt.Errorf("prepare %s for post-copy migration: %w", s.guest.DescribePartner(), err)
	}
	ramStore, layout := postcopy.SourceRAMFileStore{Dir: filepath.Dir(s.guest.Layout.RAMPath())}, s.guest.Layout
	defer func() {
		if err != nil {
			err = errors.Join(err, ramStore.Remove(s.guest.ID, token), s.guest.UpdateLocalState(func(p *records.LocalState) { p.SwitchoverEpoch = 0 }))
			_ = transport.Call(conn, records.PostCopyAbort{}, &struct{}{}) // best effort: the peer also notices by itself
		}
	}()
	// Record that a switchover has begun. If this agent dies after pausing the guest but before the
	// peer owns it, the next agent then knows to unpause the guest.
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.SwitchoverEpoch = m.Epoch }); err != nil {
		return err
	}
	load := func(ctx context.Context, devices []byte, wasRunning bool) error {
		hooks.Paused()
		if refresh := s.screenRefresher(m); refresh != nil {
			if err := refresh(ctx); err != nil {
				return err
			}
		}
		if err := ramStore.Stage(s.guest.ID, token, layout.RAMPath()); err != nil {
			return err
		}
		if err := transport.Call(conn, records.PostCopyDeviceState{Devices: devices, Ran: wasRunning}, &struct{}{}); err != nil {
			return fmt.Errorf("load the guest's devices on %s: %w", s.guest.DescribePartner(), err)
		}
		return nil
	}
	return protector.SwitchOverPostCopy(ctx, load, func(ctx context.Context) error {
		if err := hooks.TransferOwnership(ctx); err != nil {
			return err
		}
		defer hooks.OnOwnershipTransferred()
		if err := ramStore.Commit(s.guest.ID, token); err != nil { // the peer already owns the guest, and boots it if it cannot get the memory
			s.guest.Log.Error("cannot release the guest's memory to the new owner, which has to boot the guest", "error", err)
		}
		return nil
	})
}

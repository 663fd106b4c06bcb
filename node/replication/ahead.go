package replication

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"vmctl/migrate/postcopy"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/transport"
	"vmctl/snapshot/wire"
)

// arriveBound is how long the peer may take for each step: to start a QEMU, and to load
// the devices of a guest that stands still meanwhile.
const arriveBound = 15 * time.Second

// Leaving is what a guest's owner does as the guest leaves, in this order.
type Leaving struct {
	Stands func()                          // the guest stands still
	Give   func(ctx context.Context) error // make the peer its owner
	Given  func()                          // the peer can go on with it
}

// HandOverAhead gives the running guest to the peer, where it runs at once. Its memory
// stays here, and follows.
func (s *Side) HandOverAhead(ctx context.Context, m *state.Machine, l Leaving) (err error) {
	protector := s.guest.Now().Protector
	if protector == nil {
		return errors.New("its protection is being changed")
	}
	var random [16]byte
	_, _ = rand.Read(random[:]) // never fails
	token := hex.EncodeToString(random[:])
	conn, err := s.host.Peer.Dial(ctx, records.PurposeArrive, s.guest.ID, wire.Options{ReadTimeout: arriveBound, WriteTimeout: arriveBound})
	if err != nil {
		return err
	}
	defer conn.Close() // the peer waits for the guest a little longer
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if err := transport.Ask(conn, records.ArriveRequest{Epoch: m.Epoch, Token: token}, &struct{}{}); err != nil {
		return fmt.Errorf("have the other node wait for the guest: %w", err)
	}
	shelf, layout := postcopy.Shelf{Dir: filepath.Dir(s.guest.Layout.RAM())}, s.guest.Layout
	defer func() {
		if err != nil {
			err = errors.Join(err, shelf.Remove(s.guest.ID, token), s.guest.WritePlace(func(p *records.Place) { p.Giving = 0 }))
			_ = transport.Ask(conn, records.ArriveNot{}, &struct{}{}) // else the peer finds out
		}
	}()
	// If this agent dies just before commitment, the next one continues the guest.
	if err := s.guest.WritePlace(func(p *records.Place) { p.Giving = m.Epoch }); err != nil {
		return err
	}
	load := func(ctx context.Context, devices []byte, ran bool) error {
		l.Stands()
		if refresh := s.screenOf(m); refresh != nil {
			if err := refresh(ctx); err != nil {
				return err
			}
		}
		if err := shelf.Lay(s.guest.ID, token, layout.RAM()); err != nil {
			return err
		}
		if err := transport.Ask(conn, records.ArriveState{Devices: devices, Ran: ran}, &struct{}{}); err != nil {
			return fmt.Errorf("load the guest's devices on the other node: %w", err)
		}
		return nil
	}
	return protector.HandOverAhead(ctx, load, func(ctx context.Context) error {
		if err := l.Give(ctx); err != nil {
			return err
		}
		defer l.Given()
		if err := shelf.Give(s.guest.ID, token); err != nil { // it is the peer's all the same, which boots it
			s.guest.Log.Error("the guest loses its memory", "error", err)
		}
		return nil
	})
}

package site

import (
	"context"
	"errors"
	"maps"

	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/store"
)

// SecretEraser rids an unencrypted host of the secrets that it has stored before a guest's owner was known to be encrypted.
type SecretEraser struct {
	service.Base
	erased map[string]bool // the guests that lacked their secrets when the free pages were last erased
}

// Run erases secrets until ctx is done.
func (s *SecretEraser) Run(ctx context.Context) {
	task.Every(ctx, refreshInterval, func() {
		if err := s.erase(); err != nil && ctx.Err() == nil {
			s.Log.Warn("cannot erase the secrets of other hosts' guests; will retry", "error", err)
		}
	})
}

// erase withholds the secrets in the records and metadata files, and then overwrites the database's free pages, which still have them.
func (s *SecretEraser) erase() error {
	withheld := map[string]bool{}
	for _, g := range s.Guests.List() {
		record := g.State().Record()
		if s.isBystander(g) && record.MayWithholdSecrets() {
			if err := g.WithholdSecrets(record); err != nil {
				return err
			}
		}
		if !g.State().Record().LacksSecrets {
			continue
		}

		withheld[g.ID] = true
		if !s.isBystander(g) {
			continue
		}
		if err := g.Metadata.WithholdSecrets(); err != nil { // the other guests' secrets must still go
			g.Log.Warn("cannot erase the secrets in the guest's directory; will retry", "error", err)
		}
	}
	if maps.Equal(withheld, s.erased) {
		return nil
	}

	err := s.DB.EraseFreePages()
	if errors.Is(err, store.ErrBusy) {
		return nil // the next round tries again
	}
	if err == nil {
		s.erased = withheld
	}
	return err
}

// isBystander reports whether this unencrypted host has no part in a guest whose encrypted owner answers, and so has its secrets.
func (s *SecretEraser) isBystander(g *guest.Guest) bool {
	owner := g.OwnerName()
	return !hasPartIn(g) && s.Peers.WouldLoseEncryption(owner) && s.Peers.IsReachable(owner)
}

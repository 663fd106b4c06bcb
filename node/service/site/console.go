package site

import (
	"context"
	"errors"
	"fmt"

	"vmctl/node/api"
	"vmctl/node/cluster"
)

// Access adds what the site remembers to the commands of the web console.
type Access struct {
	api.AccessManager
	Site *Service
}

// Disable also ends the consoles of the former hosts, if no present host has one any more.
func (a Access) Disable(ctx context.Context) error {
	err := a.AccessManager.Disable(ctx)
	if err != nil {
		return err
	}

	// The command may have just run on another host, and may run on the next one at once.
	a.Site.Refresh(ctx)
	a.Site.Peers.SyncAllWithin(ctx, cluster.ThoroughSyncTimeout)
	err = a.Site.endFormerConsoles()
	if err != nil {
		return fmt.Errorf("this host's console is off, but a new host may still serve that of a former one: %w", err)
	}
	return nil
}

func (s *Service) endFormerConsoles() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	_, others, err := s.settings.readHosts()
	if err != nil {
		return err
	}
	for _, host := range others {
		if !s.isGone(host) && !host.IsConsoleOff {
			return nil
		}
	}

	for _, host := range others {
		if s.isGone(host) {
			next := host
			next.Console = nil
			err = errors.Join(err, s.store(&host, next))
		}
	}
	return err
}

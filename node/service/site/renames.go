package site

import (
	"errors"
	"slices"

	"vmctl/node/metrics"
	"vmctl/node/records"
)

// followRenames remembers which guest each name in the thresholds has meant, because a rename does not edit the hosts' files.
// It returns the present names of those that have another one now.
func (s *Service) followRenames(listed []metrics.GuestThresholds) (renamed map[string]string, _ error) {
	meant := records.NewSharedSettings[string](s.DB, records.KindThresholdGuest, s.Peers.TriggerSync)
	ids, err := meant.All()
	if err != nil {
		return nil, err
	}

	for name := range ids {
		if !slices.ContainsFunc(listed, func(entry metrics.GuestThresholds) bool { return entry.VM == name }) {
			err = errors.Join(err, meant.Set(name, nil))
		}
	}

	renamed = map[string]string{}
	for _, entry := range listed {
		if g := s.Guests.Get(ids[entry.VM]); g != nil {
			renamed[entry.VM] = g.Name()
			continue
		}

		g, lookupErr := s.Guests.Lookup(entry.VM)
		if lookupErr == nil && g.Name() == entry.VM {
			err = errors.Join(err, meant.Set(entry.VM, &g.ID))
		}
	}
	return renamed, err
}

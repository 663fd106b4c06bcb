package dr

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/service"
	"vmctl/node/service/migration"
	"vmctl/node/service/snapshots"
	"vmctl/vm/specs"
)

// choices are what a command changes about a guest at its new site.
type choices struct {
	name    string
	mapping offsite.Mapping
	size    api.GuestSize
	force   bool // a move skips the checks that a forced promotion skips

	allowUnencrypted bool
}

// arrivalOf returns the guest that a takeover would create.
func (s *Service) arrivalOf(c candidate, chosen choices) snapshots.Arrival {
	snap, _, _ := s.localize(c.standing, c.point, chosen.name, chosen.mapping)
	arrival := snapshots.Arrival{Snapshot: snapshots.Resized(snap, chosen.size), Store: c.store, Starts: !c.point.Spec.Template, IsInstant: true}
	if c.hasOwnGuest() {
		arrival.Replaces = c.guest
	}
	return arrival
}

// checkFit fails unless this host can take all of the guests over.
func (s *Service) checkFit(ctx context.Context, verb string, force bool, chosen choices, list ...candidate) error {
	if err := s.checkPointsStayEncrypted(ctx, verb, chosen, list); err != nil {
		return err
	}

	var arrivals []snapshots.Arrival
	for _, c := range list {
		arrivals = append(arrivals, s.arrivalOf(c, chosen))
	}
	return s.fit.Check(ctx, verb, force, arrivals...)
}

// shortfallOf describes what a guest would miss on this host, compared with its holder's.
func (s *Service) shortfallOf(c candidate, chosen choices) specs.Shortfall {
	var needs specs.NICNeeds
	if c.progress != nil {
		needs = c.progress.NICNeeds
	}
	return s.Peers.Offer().ShortfallFor(s.arrivalOf(c, chosen).Spec, needs, s.Node)
}

// checkPromotesHere fails if this node's state, or another guest, is in the way of a promotion. as may be empty.
func (s *Service) checkPromotesHere(c candidate, as string) error {
	return cmp.Or(s.Capacity.CheckNodeAcceptsGuests("take over", cmp.Or(as, c.name())), s.checkUnopposed(c, as))
}

// checkUnopposed fails if another guest, or the former one, is in the way of a takeover. as may be empty.
func (s *Service) checkUnopposed(c candidate, as string) error {
	name := s.arrivalOf(c, choices{name: as}).Spec.Name
	attempt := "take " + name + " over"
	if err := cmp.Or(c.checkUUIDIsOurs(), specs.CheckGuestName(name)); err != nil {
		return err
	}

	other, exists := s.Guests.LookupSpec(name)
	if exists && other.UUID != c.id {
		return api.Errorf(api.Conflict, "%s: another guest has that name", attempt).WithHint("Give it another one with --as NAME.")
	}

	if err := s.checkFormerRemovable(c.standing); err != nil {
		return service.Prefixed(attempt, err)
	}
	return nil
}

// rehearseChecks makes the checks of a promotion, with the real networks. What force or a promotion's --as overcomes is a warning.
func (s *Service) rehearseChecks(ctx context.Context, list []candidate, chosen choices, force bool) (warnings []string, _ error) {
	if err := s.checkMapping(chosen.mapping); err != nil {
		return nil, err
	}

	if err := s.checkPointsStayEncrypted(ctx, "test", chosen, list); err != nil {
		return nil, err
	}

	const refused = "a promotion would be refused"
	list = slices.DeleteFunc(slices.Clone(list), func(c candidate) bool { return c.claim.IsHeld() && c.guest != nil })
	if err := s.checkFit(ctx, "promote", false, chosen, list...); err != nil {
		if !force {
			return nil, service.Prefixed(refused, err)
		}
		warnings = append(warnings, refused+": "+describe(err))
	}

	for _, c := range list {
		if err := s.checkPromotesHere(c, ""); err != nil {
			warnings = append(warnings, refused+": "+describe(err))
		}
		if shortfall := s.shortfallOf(c, chosen).Text; shortfall != "" {
			warnings = append(warnings, c.name()+" would not work fully here: "+shortfall)
		}
	}
	return warnings, nil
}

// prepareMove answers a holder that is about to shut the guest down, and stores the choices with which the guest fits. No person at
// this site sees the guest first, so the accepting site attaches it only to networks that it has mapped.
func (w *worker) prepareMove(ctx context.Context, c candidate, request offsite.MoveRequest) error {
	chosen := choices{name: request.Name, size: api.GuestSize(request.Size)}
	now := w.state()
	if now.chosenFor == request.ID {
		chosen = now.chosen
	}

	snap, _, unmapped := w.service.localize(c.standing, c.point, chosen.name, chosen.mapping)
	if len(unmapped) > 0 && c.source != nil {
		return api.Errorf(api.Conflict, "it has no mapping for the networks %s", strings.Join(unmapped, ", ")).
			WithHint("Run `vmctl dr accept %s --map %s=BRIDGE` there.", c.claim.Site, unmapped[0])
	}
	if err := w.service.checkUnopposed(c, chosen.name); err != nil {
		return err
	}
	if err := w.service.checkPointsStayEncrypted(ctx, "take over", chosen, []candidate{c}); err != nil {
		return api.AsError(err).WithHint("Give it encrypted storage at that site, or accept it with `vmctl vm set %s --allow-unencrypted` where it runs.", c.name())
	}
	if err := w.service.checkFit(ctx, "take over", chosen.force, chosen, c); err != nil {
		return err
	}

	arrival := migration.Arrival{Spec: snap.Spec, Shortfall: w.service.shortfallOf(c, chosen), IsForced: chosen.force}
	if err := w.Migrator.AdmitArrival(arrival); err != nil {
		return err
	}

	size := offsite.Size(chosen.size)
	stored := c.claim.Mapping
	if c.claim.Size == size && maps.Equal(stored.Networks, chosen.mapping.Networks) && maps.Equal(stored.Pools, chosen.mapping.Pools) {
		return nil
	}
	err := w.claims.amend(w.id, c.claim.Tenure, func(claim *offsite.Claim) {
		claim.Size = size
		claim.Mapping = chosen.mapping
	})
	w.Peers.SyncAll(ctx) // another node may complete the move
	return err
}

// fitInterval is how often the status learns whether a copy could be promoted. It also learns that after each point.
const fitInterval = time.Minute

// watchFit keeps the obstacle to a promotion at this site up to date, until ctx is done.
func (w *worker) watchFit(ctx context.Context) {
	var checkedAt time.Time
	var checked string
	_ = w.until(ctx, func(st standing, _ workerState) (bool, error) {
		if st.claim.IsOwn || st.progress == nil || st.progress.Point == "" {
			return false, nil
		}

		inputs := fmt.Sprint(st.progress.Point, st.source, st.enabled, st.progress.NICNeeds)
		if inputs != checked || time.Since(checkedAt) > fitInterval {
			w.updateObstacle(ctx, st)
			checked = inputs
			checkedAt = time.Now()
		}
		return false, nil
	})
}

func (w *worker) updateObstacle(ctx context.Context, st standing) {
	store, points, err := w.service.pointsOf(ctx, st)
	if err != nil || len(points) == 0 {
		return // the next transfer reports that
	}

	obstacle := ""
	newest := candidate{standing: st, store: store, point: points[len(points)-1]}
	if err := w.service.checkFit(ctx, "promote", false, choices{}, newest); err != nil {
		obstacle = plain("cannot " + describe(err))
	} else if shortfall := w.service.shortfallOf(newest, choices{}).Text; shortfall != "" {
		obstacle = plain("cannot run it as it runs now: " + shortfall)
	}
	if ctx.Err() == nil && obstacle != st.progress.Obstacle {
		_ = w.claims.changeProgress(w.id, false, func(p *progress) { p.Obstacle = obstacle }) // the next check tries again
		w.wake()
	}
}

// warnOfMissingNetworks cannot refuse a mapping, because a private network exists only while a guest uses it.
func (s *Service) warnOfMissingNetworks(networks map[string]string) (warnings []string) {
	has := func(nic specs.NIC) bool {
		return s.Hardware.MissingPrerequisites(specs.Spec{NICs: []specs.NIC{nic}}) == ""
	}

	for _, theirs := range slices.Sorted(maps.Keys(networks)) {
		ours := networks[theirs]
		if ours == specs.NICUser || has(specs.NIC{Type: specs.NICBridge, Bridge: ours}) || has(specs.NIC{Type: specs.NICTap, Tap: ours}) {
			continue
		}
		warnings = append(warnings, fmt.Sprintf("node %s has no bridge or tap %s; unless %s is a private network, its guests cannot be promoted", s.Node, ours, theirs))
	}
	return warnings
}

package site

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

// alarmUnencrypted is active while a guest that is on encrypted storage here has a replica that is not.
const alarmUnencrypted = "replica-unencrypted"

// alarmPlainHost is active while a disk or replica is on encrypted storage here, and pool.Manager.IsHostEncrypted is false.
const alarmPlainHost = "state-unencrypted"

// publishEncryptedDisks lists a disk for as long as this host has a part in its guest. A drive that has failed, or that an
// unencrypted one has replaced, must not end the guest's claim to encryption.
func (s *Service) publishEncryptedDisks(ctx context.Context) error {
	stored, key := records.EncryptedDiskRecords(s.DB), s.Node+"/"+s.settings.identity.ID
	previous, err := stored.Get(key)
	if err != nil {
		return err
	}
	if previous == nil {
		previous = &records.EncryptedDisks{}
	}

	next := records.EncryptedDisks{Node: s.Node, ByGuest: map[string][]string{}}
	var exposed []string
	for _, g := range s.Guests.List() {
		now := g.State()
		if g.Spec().Protection.AllowUnencrypted || !hasPartIn(g) {
			continue
		}

		present := s.deps.Storage.EncryptedDisks(ctx, g)
		disks := slices.Compact(slices.Sorted(slices.Values(slices.Concat(present, previous.ByGuest[g.ID]))))
		if len(disks) > 0 {
			next.ByGuest[g.ID] = disks
		}
		if s.hasUnencryptedReplica(g, present) {
			exposed = append(exposed, fmt.Sprintf("%s on node %s", g.Name(), now.Partner()))
		}
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}

	slices.Sort(exposed)
	s.Alarms.RaiseOrClear(alarmUnencrypted, "", len(exposed) > 0, "these guests are on encrypted storage, but their replicas are not known to be: "+
		strings.Join(exposed, ", ")+". Encrypt that storage, or accept it with `vmctl vm set NAME --allow-unencrypted`")
	if maps.EqualFunc(next.ByGuest, previous.ByGuest, slices.Equal) {
		return nil
	}

	defer s.Peers.TriggerSync()
	return stored.Set(key, &next)
}

// updatePlainHostAlarm leaves the alarm as it is while specs.LocalPool cannot be judged.
func (s *Service) updatePlainHostAlarm(ctx context.Context) {
	pools := s.Guests.Pools()
	local, isChecked := pools.Statuses().Find(specs.LocalPool)
	if !isChecked || local.Problem != "" {
		return
	}

	var exposed []string
	isDisk := func(name string) bool { return !pool.IsFiles(name) }
	for _, g := range s.Guests.List() {
		if !pools.IsHostEncrypted() && !g.Spec().Protection.AllowUnencrypted && slices.ContainsFunc(s.deps.Storage.EncryptedDisks(ctx, g), isDisk) {
			exposed = append(exposed, g.Name())
		}
	}
	if ctx.Err() != nil {
		return
	}

	text := fmt.Sprintf("each of these guests is on encrypted storage, but %s: %s. Encrypt them, or accept it with `vmctl vm set NAME --allow-unencrypted`",
		pool.PlainHostText(s.Node), strings.Join(exposed, ", "))
	s.Alarms.RaiseOrClear(alarmPlainHost, "", len(exposed) > 0, text)
}

// hasPartIn reports whether this host owns a guest, has its disks, or is its partner.
func hasPartIn(g *guest.Guest) bool {
	now := g.State()
	isPartner := g.HasConfiguredProtection() && !now.IsUnseated()
	return now.IsOwner() || now.LocalState().HasDisks() || isPartner
}

func (s *Service) hasUnencryptedReplica(g *guest.Guest, encrypted []string) bool {
	if len(encrypted) == 0 || !g.IsOwner() || !g.HasConfiguredProtection() {
		return false
	}

	partner := g.State().Partner()
	info := s.Peers.Info(partner)
	_, hasReplica := info.ReplicaPools[g.ID]
	isKnown := info.Protocol.KnowsEncryption() && !slices.ContainsFunc(info.Pools, func(p pool.Status) bool { return p.Problem != "" })
	return hasReplica && isKnown && len(info.Pools) > 0 && s.deps.Storage.WhyUnencryptedOn(partner, g.Spec(), encrypted) != ""
}

package dr

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

// progress is what the responsible node tells the others about a guest's copy. Nothing that decides who holds it is in here.
type progress struct {
	Name      string           `msgpack:"name"`
	RPO       time.Duration    `msgpack:"rpo"` // 0 once the dialing site has ended the replication
	Point     string           `msgpack:"point,omitempty"`
	Taken     time.Time        `msgpack:"taken,omitempty"` // when the guest last equalled the point
	SentBytes int64            `msgpack:"sent_bytes,omitempty"`
	Problem   string           `msgpack:"problem,omitempty"`
	Activity  offsite.Activity `msgpack:"activity,omitempty"`
	IsRemoved bool             `msgpack:"removed,omitempty"` // at the other site
	Arrived   uint64           `msgpack:"arrived,omitempty"` // the last generation that the other site has taken over

	StartsIfUnreachable bool `msgpack:"starts_if_unreachable,omitempty"` // as the dialing site has told the accepting one

	Rate      int64        `msgpack:"rate,omitempty"`       // as the dialing site has told the accepting one
	Obstacle  string       `msgpack:"obstacle,omitempty"`   // to a promotion of the copy
	TheirSize offsite.Size `msgpack:"their_size,omitempty"` // that the other site's last takeover has chosen

	NICNeeds specs.NICNeeds `msgpack:"nic_needs"` // as the holder has told the site with the copy

	Superseded supersededMark `msgpack:"superseded,omitempty"`
}

// standing is what is stored about one guest. Its pointers are nil for what does not exist.
type standing struct {
	id       string
	dir      string // the guest's directory on this node, which may not exist
	claim    offsite.Claim
	guest    *guest.Guest
	progress *progress
	enabled  *records.DRGuest
	site     *records.DRSite   // set if this site dials
	source   *records.DRSource // set if it answers
	unstored *claimFile        // set if only the points tell of the guest
}

func (s *Service) standingOf(id string) (st standing, err error) {
	claims, err := s.claims.Under(id + "/")
	st.id = id
	st.dir = s.guestDir(id)
	for _, claim := range claims {
		wasHeld := st.claim.WasHeld || claim.WasHeld
		if cmp.Or(claim.Compare(st.claim), cmp.Compare(claim.Revision, st.claim.Revision), cmp.Compare(claim.Node, st.claim.Node)) > 0 {
			st.claim = claim
		}
		st.claim.WasHeld = wasHeld
	}
	if g := s.Guests.Get(id); g != nil && !g.IsRemoved() {
		st.guest = g
	}
	if err != nil || len(claims) == 0 {
		return st, err
	}
	if st.progress, err = s.progress.Get(id); err == nil {
		st.enabled, err = s.enabled.Get(id)
	}
	if err != nil {
		return st, err
	}
	return s.withSite(st, st.claim.Site)
}

func (s *Service) withSite(st standing, name string) (_ standing, err error) {
	st.claim.Site = name
	if st.site, err = s.sites.Get(name); err == nil {
		st.source, err = s.sources.Get(name)
	}
	return st, err
}

// standings returns those of all guests that have a claim, sorted by UUID.
func (s *Service) standings() (list []standing, _ error) {
	claims, err := s.claims.All()
	ids := map[string]bool{}
	for key := range claims {
		id, _, _ := strings.Cut(key, "/")
		ids[id] = true
	}
	for _, id := range slices.Sorted(maps.Keys(ids)) {
		st, err := s.standingOf(id)
		if err != nil {
			return nil, err
		}
		list = append(list, st)
	}
	return list, err
}

// storeClaim has a key for each node and stage. A node that knows less thus cannot overwrite what another one knows, and the other site
// cannot make the keys multiply.
func (s *Service) storeClaim(id string, claim offsite.Claim) error {
	claim.Node, claim.Revision = s.Node, claim.Revision+1
	defer signal(s.changed)
	defer s.workerOf(id).wake()
	defer s.saveClaimOf(id)
	return s.claims.Set(fmt.Sprintf("%s/%s/%d", id, s.Node, claim.Stage), &claim)
}

func (s *Service) updateProgress(id string, change func(*progress)) error {
	return s.changeProgress(id, true, change)
}

func (s *Service) changeProgress(id string, mayCreate bool, change func(*progress)) error {
	s.progressMu.Lock()
	defer s.progressMu.Unlock()
	before, err := s.progress.Get(id)
	var next progress
	if before != nil {
		next = *before
	}
	if change(&next); err != nil || before == nil && !mayCreate || before != nil && next == *before {
		return err
	}
	return s.progress.Set(id, &next)
}

// self returns this site's ID towards the other.
func (st standing) self() string {
	if st.site != nil {
		return st.site.ID
	}
	if st.source == nil && st.enabled != nil {
		return unnamedSite
	}
	return offsite.Acceptor
}

// hasOwnGuest reports whether this site's guest of that UUID is the replicated one, or a former one.
func (st standing) hasOwnGuest() bool { return st.guest != nil && st.claim.WasHeld }

// mustStop reports whether a former guest runs here, or is meant to.
func (st standing) mustStop() bool {
	return st.claim.IsFenced() && st.guest != nil && st.guest.IsOwner() && (st.guest.ShouldRun() || st.guest.IsRunning())
}

// isMoving reports whether the guest has a stored move.
func (st standing) isMoving() bool {
	return st.guest != nil && st.guest.State().Record().Operations.Has(operation.OfKind(operation.MoveSite))
}

// isLeaving also counts a move that is still sending.
func (st standing) isLeaving() bool {
	return st.isMoving() || (st.guest != nil && st.guest.Activity().HasKind(operation.MoveSite))
}

// awaitsRemoval reports whether the accepting site still has a guest that it has handed back.
func (st standing) awaitsRemoval() bool {
	return st.source != nil && st.guest != nil && st.claim.IsFenced() && !st.claim.IsOwn && st.claim.Tenure.HandoverPoint != ""
}

// isRemoved reports whether the guest's holder, which may be either site, has removed it.
func (st standing) isRemoved() bool {
	if st.claim.IsOwn {
		return st.claim.Stage == offsite.Held && st.guest == nil && !st.hasUnregisteredFiles()
	}
	return st.progress != nil && st.progress.IsRemoved
}

// isHandedOver reports whether this site has given the guest up, and has not heard that the other has taken it.
func (st standing) isHandedOver() bool {
	return !st.claim.IsOwn && st.claim.WasHeld && st.claim.Tenure.HandoverPoint != "" && st.rpo() > 0 &&
		st.progress != nil && st.progress.Arrived < st.claim.Tenure.Generation
}

func (st standing) owesNotice() bool {
	return st.claim.OwesNotice && st.site != nil && st.enabled == nil
}

func (st standing) name() string {
	switch {
	case st.hasOwnGuest():
		return st.guest.Name()
	case st.progress != nil && st.progress.Name != "":
		return st.progress.Name
	}
	return st.id
}

// isListed reports whether the guest concerns the user, and is more than a generation that must be remembered.
func (st standing) isListed() bool {
	return st.enabled != nil || st.progress != nil && (st.site != nil || st.source != nil) || st.guest != nil && st.claim.IsFenced()
}

// isReplicating reports whether the two sites keep a connection about the guest.
func (st standing) isReplicating() bool {
	if st.site != nil {
		return st.enabled != nil && !st.isOfFormerID() && (st.claim.IsOwn || st.claim.Tenure.Holder == offsite.Acceptor)
	}
	return st.source != nil && st.progress != nil
}

// isOfFormerID reports whether this site has claimed the guest before the other one was removed and added again.
func (st standing) isOfFormerID() bool {
	return st.site != nil && st.claim.IsHeld() && st.claim.Tenure.Holder != st.site.ID
}

func (st standing) rpo() time.Duration {
	switch {
	case st.enabled != nil:
		return st.enabled.RPO
	case st.source != nil && st.progress != nil:
		return st.progress.RPO
	}
	return 0
}

// isGated reports whether a cold start must ask the other site.
func (st standing) isGated() bool {
	return st.enabled != nil || st.rpo() > 0 && st.claim.IsHeld() && !st.claim.IsUntold()
}

func (st standing) startsIfUnreachable() bool {
	if st.enabled != nil {
		return st.enabled.StartsIfUnreachable
	}
	return st.progress != nil && st.progress.StartsIfUnreachable
}

// responsibleNode returns the guest's owner while there is something to do with the guest, and otherwise the node with the points.
func (s *Service) responsibleNode(st standing) string {
	mustKeepDisks := !st.claim.IsOwn && st.claim.Stage == offsite.Known && st.claim.Tenure.HandoverPoint == ""
	switch {
	case st.hasOwnGuest() && (st.source == nil || st.claim.IsHeld() || mustKeepDisks || st.claim.IsFenced() && st.guest.ShouldRun()):
		return string(st.guest.State().Owner())
	case st.source != nil:
		return st.source.Node
	case st.claim.Node == s.Node || s.Peers.IsMember(st.claim.Node):
		return st.claim.Node
	}
	return slices.Min(append(s.Peers.Names(), s.Node))
}

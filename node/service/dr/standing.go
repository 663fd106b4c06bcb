package dr

import (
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

	// ExpectsSource is set from when the accepting site sees the guest until a user removes the guest's site here.
	ExpectsSource bool `msgpack:"expects_source,omitempty"`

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
	return st.enabled != nil || st.progress != nil && (st.site != nil || st.source != nil) || st.guest != nil && st.claim.IsFenced() || st.hasLostSource()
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
	case st.source != nil && st.progress != nil, st.hasLostSource():
		return st.progress.RPO
	}
	return 0
}

// hasLostSource reports whether this site holds a guest of another one that is no longer accepted, although no user has removed it.
// That follows a join with a host that has removed a site of the same name. The other site can still promote the guest.
func (st standing) hasLostSource() bool {
	wasReplicated := st.progress != nil && st.progress.ExpectsSource && st.progress.RPO > 0
	return wasReplicated && st.source == nil && st.enabled == nil && st.guest != nil && st.claim.IsHeld()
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

// isOnlyReceived reports whether this site gets points of a guest that it has never held. Such a claim fences nothing.
func (st standing) isOnlyReceived() bool {
	return st.source != nil && st.rpo() > 0 && !st.claim.WasHeld
}

func (st standing) isDecidedByClaim() bool {
	return st.isGated() || st.claim.IsFenced() || st.claim.IsUntold()
}

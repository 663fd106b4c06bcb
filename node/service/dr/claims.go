package dr

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"

	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/store"
)

// claims stores which site holds each guest, and how the guest is replicated. It reads all of that as a standing.
type claims struct {
	node     string
	stateDir string
	guests   *guest.Manager
	peers    *cluster.Peers
	sites    records.UserSettings[records.DRSite]   // only read
	sources  records.UserSettings[records.DRSource] // only read
	sidecars *sidecars
	onStored func(id string)

	mu       sync.Mutex // see claimLock
	table    records.Settings[offsite.Claim]
	contacts map[string]contact // by UUID

	progressMu sync.Mutex
	progress   records.Settings[progress]

	enabled records.UserSettings[records.DRGuest]
}

func newClaims(base service.Base, db *store.DB, sidecars *sidecars, onStored func(id string)) *claims {
	return &claims{
		node: base.Node, stateDir: base.StateDir, guests: base.Guests, peers: base.Peers, sidecars: sidecars, onStored: onStored,
		sites:    siteSettings(base, db),
		sources:  sourceSettings(base, db),
		table:    records.NewSharedSettings[offsite.Claim](db, records.KindDRClaim, base.Peers.TriggerSync),
		contacts: map[string]contact{},
		progress: records.NewSharedSettings[progress](db, records.KindDRProgress, base.Peers.TriggerSync),
		enabled:  records.NewUserSettings[records.DRGuest](db, records.KindDRGuest, base.Peers),
	}
}

func (c *claims) standingOf(id string) (st standing, err error) {
	stored, err := c.table.Under(id + "/")
	st.id = id
	st.dir = guestDir(c.stateDir, id)
	for _, claim := range stored {
		wasHeld := st.claim.WasHeld || claim.WasHeld
		if cmp.Or(claim.Compare(st.claim), cmp.Compare(claim.Revision, st.claim.Revision), cmp.Compare(claim.Node, st.claim.Node)) > 0 {
			st.claim = claim
		}
		st.claim.WasHeld = wasHeld
	}
	if g := c.guests.Get(id); g != nil && !g.IsRemoved() {
		st.guest = g
	}
	if err != nil || len(stored) == 0 {
		return st, err
	}
	if st.progress, err = c.progress.Get(id); err == nil {
		st.enabled, err = c.enabled.Get(id)
	}
	if err != nil {
		return st, err
	}
	return c.withSite(st, st.claim.Site)
}

func (c *claims) withSite(st standing, name string) (_ standing, err error) {
	st.claim.Site = name
	if st.site, err = c.sites.Get(name); err == nil {
		st.source, err = c.sources.Get(name)
	}
	return st, err
}

// standings returns those of all guests that have a claim, sorted by UUID.
func (c *claims) standings() (list []standing, _ error) {
	stored, err := c.table.All()
	ids := map[string]bool{}
	for key := range stored {
		id, _, _ := strings.Cut(key, "/")
		ids[id] = true
	}
	for _, id := range slices.Sorted(maps.Keys(ids)) {
		st, err := c.standingOf(id)
		if err != nil {
			return nil, err
		}
		list = append(list, st)
	}
	return list, err
}

// responsibleNode returns the guest's owner while there is something to do with the guest, and otherwise the node with the points.
func (c *claims) responsibleNode(st standing) string {
	mustKeepDisks := !st.claim.IsOwn && st.claim.Stage == offsite.Known && st.claim.Tenure.HandoverPoint == ""
	switch {
	case st.hasOwnGuest() && (st.source == nil || st.claim.IsHeld() || mustKeepDisks || st.claim.IsFenced() && st.guest.ShouldRun()):
		return string(st.guest.State().Owner())
	case st.source != nil:
		return st.source.Node
	case st.claim.Node == c.node || c.peers.IsMember(st.claim.Node):
		return st.claim.Node
	}
	return slices.Min(append(c.peers.Names(), c.node))
}

// saveSidecars follows a write to the database. A full drive must not prevent a promotion, so keepSidecars repeats what fails.
func (c *claims) saveSidecars(id string) {
	st, err := c.standingOf(id)
	if err == nil {
		_ = c.sidecars.saveClaim(st)
	}
}

// setEnabled stores the settings with which this site replicates a guest. nil ends the replication.
func (c *claims) setEnabled(id string, settings *records.DRGuest) error {
	return c.enabled.Set(id, settings)
}

func (c *claims) updateProgress(id string, change func(*progress)) error {
	return c.changeProgress(id, true, change)
}

func (c *claims) changeProgress(id string, mayCreate bool, change func(*progress)) error {
	c.progressMu.Lock()
	defer c.progressMu.Unlock()
	before, err := c.progress.Get(id)
	var next progress
	if before != nil {
		next = *before
	}
	change(&next)
	if err != nil || (before == nil && !mayCreate) || (before != nil && next == *before) {
		return err
	}
	return c.progress.Set(id, &next)
}

func (c *claims) removeProgress(id string) error {
	c.progressMu.Lock()
	defer c.progressMu.Unlock()
	return c.progress.Set(id, nil)
}

package dr

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/snapshot"
)

// This file rebuilds a lost database from the sidecar files and the points. Either may be older than what was lost, so a guest
// that they give to this site still asks before it starts.

// unnamedSite is the ID of a dialing site that has lost its own. `dr enable` replaces the tenures that it claims.
const unnamedSite = "unnamed"

// adopt stores a claim unless the database has a later one. The claim comes last, so that an interrupted call is repeated.
func (s *Service) adopt(id string, file claimFile) error {
	lock := s.claims.lock(id)
	defer lock.unlock()
	st, err := s.claims.standingOf(id)
	if err != nil {
		return err
	}
	if file.Claim.Compare(st.claim) <= 0 {
		if st.claim.WasHeld || !file.Claim.WasHeld {
			return nil
		}
		st.claim.WasHeld = true
		return lock.store(st.claim)
	}

	if file.RPO > 0 && st.progress == nil {
		err = s.claims.updateProgress(id, func(p *progress) { *p = progress{Name: plain(file.Name), RPO: file.RPO} })
	}
	if err == nil && file.Enabled != nil && st.enabled == nil {
		file.Enabled.StartsIfUnreachable = false // a site that is not added yet would count as unreachable
		err = s.claims.setEnabled(id, file.Enabled)
	}
	if err == nil && file.Enabled == nil && file.RPO > 0 && file.Claim.IsOwn {
		err = s.doubts.mark(id, file.Claim.Site)
	}
	if err != nil {
		return err
	}

	if st.site != nil || st.source != nil {
		file.Claim.Site = st.claim.Site
	}
	file.Claim.IsAnnounced = true
	return lock.store(file.Claim)
}

// recallClaim adopts the files in a guest's directory and in the repository of a source, which may be "".
func (s *Service) recallClaim(id, source string) error {
	if dir := s.inboxes.repositoryDir(source); dir != "" {
		file, err := readSidecar[claimFile](filepath.Join(dir, claimFilePrefix+id))
		if err == nil { // otherwise the points stand in for it
			file.Claim.Site = source
			if err := s.adopt(id, file); err != nil {
				return err
			}
		}
	}

	path := filepath.Join(guestDir(s.StateDir, id), claimFileName)
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() {
		return nil // a directory that fails is no sign of replication, and the database still decides
	}

	file, err := readSidecar[claimFile](path)
	if err != nil {
		return s.doubts.markIfUnclaimed(id, "")
	}
	return s.adopt(id, file)
}

// Recall implements guest.StartGate.
func (s *Service) Recall(ctx context.Context, id, name string) (warnings []string, _ error) {
	if err := s.recallClaim(id, ""); err != nil {
		return nil, err
	}
	if s.hasTraces(ctx, id) {
		if err := s.doubts.markIfUnclaimed(id, ""); err != nil {
			return nil, err
		}
	}

	st, err := s.claims.standingOf(id)
	if err == nil && st.claim.Tenure.Generation > 0 && !st.claim.WasHeld { // the disks show that it was
		st.claim.WasHeld = true
		err = s.adopt(id, st.claimFile())
	}
	if err != nil {
		return nil, err
	}

	doubted, err := s.doubts.of(id)
	switch {
	case st.claim.IsFenced():
		warnings = append(warnings, fmt.Sprintf("%s has gone to site %s, and cannot start from these disks; see `vmctl dr status`", name, st.claim.Site))
	case st.enabled != nil:
		warnings = append(warnings, fmt.Sprintf("%s is replicated with site %s, and waits for its answer before it starts; see `vmctl dr status`", name, st.claim.Site))
	case doubted != nil || st.isGated():
		warnings = append(warnings, name+" may have been replicated with another site, and waits for its answer before it starts")
	}
	return warnings, err
}

// hasUnregisteredFiles reports whether this node has the directory of a guest that its database lacks.
func (st standing) hasUnregisteredFiles() bool {
	if st.guest != nil || st.dir == "" {
		return false
	}
	_, err := os.Stat(filepath.Join(st.dir, records.GuestMetadataFileName))
	return err == nil
}

func (st standing) checkNoUnregisteredFiles() error {
	if !st.hasUnregisteredFiles() {
		return nil
	}
	return api.Errorf(api.Unsafe, "the unregistered disks of %s in %s may be newer than its points", st.name(), st.dir).
		WithHint("Run `vmctl vm register %s` first, or move that directory away.", st.id)
}

// receivedPoints returns the points that have arrived in a store, by guest and oldest first.
func receivedPoints(ctx context.Context, store *snapshot.Store) (map[string][]offsite.Point, error) {
	list, err := store.List(ctx)
	if err != nil && len(snapshot.UnreadableSnapshotKeys(err)) == 0 {
		return nil, err
	}

	points := map[string][]offsite.Point{}
	isListed := map[string]bool{}
	for _, snap := range list {
		if !snap.RecoveryPoint || isListed[snap.VM] || uuid.Validate(snap.VM) != nil {
			continue
		}
		isListed[snap.VM] = true
		contents, err := offsite.Inbox{Store: store, Guest: snap.VM}.List(ctx)
		if err != nil {
			return nil, err
		}
		if len(contents.Points) > 0 {
			points[snap.VM] = contents.Points
		}
	}
	return points, nil
}

// claimOfPoint returns what the arrival of a point proves: that the other site has held the guest in its generation.
func claimOfPoint(st standing, point offsite.Point, site string) claimFile {
	claim := offsite.Claim{
		Tenure: offsite.Tenure{Generation: point.Generation}, Stage: offsite.Released, Site: site,
		WasHeld: st.guest != nil || st.hasUnregisteredFiles(),
	}
	return claimFile{Claim: claim, Name: point.Spec.Name, RPO: api.DefaultRPO}
}

// listAgain makes a guest appear in the status, with its newest point.
func (s *Service) listAgain(newest offsite.Point) error {
	return s.claims.updateProgress(newest.VM, func(p *progress) {
		p.Name = cmp.Or(p.Name, plain(newest.Spec.Name))
		if p.Point == "" {
			p.Point = newest.ID
			p.Taken = newest.Taken
		}
	})
}

// recallSettings returns the settings of a new source whose repository may exist. The default retention could expire its points.
func (s *Service) recallSettings(ctx context.Context, name string, defaults records.DRSource) records.DRSource {
	dir, store, err := s.inboxes.locate(ctx, name, defaults)
	if err != nil {
		return defaults
	}

	saved, err := readSidecar[records.DRSource](filepath.Join(dir, sourceFileName))
	if err == nil {
		saved.Node = defaults.Node
		saved.Pool = defaults.Pool
		return saved
	}

	all, _ := receivedPoints(ctx, store) // recallGuests reports an error
	for _, points := range all {
		span := points[len(points)-1].Received.Sub(points[0].Received)
		defaults.KeepDays = min(max(defaults.KeepDays, int(span/(24*time.Hour))+1), maxKeepDays)
	}
	return defaults
}

// recallGuests makes the guests in a source's repository known. It must precede the source's first session.
func (s *Service) recallGuests(ctx context.Context, name string, source records.DRSource) error {
	dir, store, err := s.inboxes.locate(ctx, name, source)
	if err != nil {
		return err
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		id, isClaim := strings.CutPrefix(entry.Name(), claimFilePrefix)
		if !isClaim || uuid.Validate(id) != nil {
			continue
		}
		if err := s.recallClaim(id, name); err != nil {
			return err
		}
	}

	all, err := receivedPoints(ctx, store)
	for _, points := range all {
		err = errors.Join(err, s.recallFromPoint(name, points[len(points)-1]))
	}
	return err
}

func (s *Service) recallFromPoint(source string, newest offsite.Point) error {
	if err := s.recallClaim(newest.VM, ""); err != nil {
		return err
	}
	st, err := s.claims.standingOf(newest.VM)
	isOfAnotherSite := st.claim.Site != source && (st.site != nil || st.source != nil)
	if err != nil || isOfAnotherSite {
		return err
	}

	if st.claim.Tenure.Generation < newest.Generation {
		if err := s.adopt(st.id, claimOfPoint(st, newest, source)); err != nil {
			return err
		}
	}
	return s.listAgain(newest)
}

// findOrRecall is find, but also knows the points that a dialing site has received before it lost its database. They do not
// name their site, which may be gone, so the user must.
func (s *Service) findOrRecall(ctx context.Context, name, site string) (_ standing, recalled *claimFile, _ error) {
	st, notFound := s.find(name, site)
	if notFound == nil || api.AsError(notFound).Code != api.NotFound || !s.Snapshots.Local.Exists() {
		return st, nil, notFound
	}
	store, err := s.Snapshots.Local.Open(ctx)
	if err != nil {
		return st, nil, err
	}
	all, err := receivedPoints(ctx, store)
	if err != nil {
		return st, nil, err
	}

	var matches []standing
	var file claimFile
	for id, points := range all {
		newest := points[len(points)-1]
		st, err := s.claims.standingOf(id)
		if err == nil && st.claim.Tenure.Generation == 0 && (id == name || newest.Spec.Name == name) {
			matches = append(matches, st)
			file = claimOfPoint(st, newest, site)
		}
	}
	st, err = onlyOne(name, matches)
	if err == nil {
		st, err = s.claims.withSite(st, site)
	}
	if err != nil {
		return st, nil, err
	}
	if !siteName.MatchString(site) || st.source != nil {
		return st, nil, api.Errorf(api.NotFound, "node %s has a recovery point of %s, but does not know from which site", s.Node, name).
			WithHint("Name that site with --site.")
	}

	file.Claim.Tenure.Holder = offsite.Acceptor
	file.Enabled = &records.DRGuest{RPO: file.RPO}
	return st, &file, nil
}

// findToStart returns a guest that is about to be started from a point.
func (s *Service) findToStart(ctx context.Context, name, site string) (standing, error) {
	st, recalled, err := s.findOrRecall(ctx, name, site)
	if err != nil || recalled == nil {
		return st, err
	}
	if err := st.checkNoUnregisteredFiles(); err != nil {
		return st, err
	}

	st.claim = recalled.Claim
	st.enabled = recalled.Enabled
	st.progress = &progress{Name: plain(recalled.Name), RPO: recalled.RPO}
	st.unstored = recalled
	return st, nil
}

// storeRecalled stores what findToStart has recalled. Only a promotion that has passed its checks does so, because the site's name
// is the user's word.
func (s *Service) storeRecalled(st standing) error {
	if st.unstored == nil {
		return nil
	}
	if err := s.adopt(st.id, *st.unstored); err != nil {
		return err
	}
	_, err := s.enableAsRemembered(st.id, st.unstored.Name, offsite.Listing{}) // it warns that the settings are the defaults
	return err
}

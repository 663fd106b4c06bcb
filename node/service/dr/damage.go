package dr

import (
	"context"
	"errors"
	"fmt"

	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// ReadSpare returns a block of a replicated guest, from its points on this node or from the other site.
func (s *Service) ReadSpare(ctx context.Context, ref repository.BlockRef) ([]byte, error) {
	st, err := s.claims.standingOf(ref.Guest)
	if err != nil {
		return nil, err
	}
	if st.site == nil && st.source == nil {
		return nil, repository.ErrNotFound
	}

	w := s.workerOf(ref.Guest)
	data, ownErr := w.ownSpare(ctx, st.claim.Site, ref)
	if ownErr == nil {
		return data, nil
	}

	select {
	case w.sending <- struct{}{}: // a session carries one request at a time
		defer func() { <-w.sending }()
	case <-ctx.Done():
		return nil, fmt.Errorf("the line to site %s is busy", st.claim.Site)
	}
	session := w.state().session
	if session == nil {
		return nil, fmt.Errorf("site %s is not connected", st.claim.Site)
	}
	data, err = session.ReadSpare(ctx, ref)
	if errors.Is(err, repository.ErrNotFound) {
		return nil, ownErr
	}
	return data, fromSite(st.claim.Site, err)
}

// ownSpare is the repository.SpareFunc for the guest's points and snapshots on this node. A site gets no block of any other guest,
// and no details of a failure.
func (w *worker) ownSpare(ctx context.Context, site string, ref repository.BlockRef) ([]byte, error) {
	ref.Guest = w.id
	unreadable := fmt.Errorf("node %s cannot read all points and snapshots of the guest", w.Node)
	st, err := w.claims.standingOf(w.id)
	if err != nil {
		return nil, unreadable
	}

	openPoints := func(ctx context.Context) (*snapshot.Store, error) { return w.inboxes.openStore(ctx, storeName(site)) }
	stores := []func(context.Context) (*snapshot.Store, error){openPoints}
	if st.source != nil && st.claim.WasHeld { // otherwise, snapshots are among the points, or belong to another guest
		stores = append(stores, w.Snapshots.Local.Open)
	}

	failure := repository.ErrNotFound
	for _, open := range stores {
		var data []byte
		store, err := open(ctx)
		if err == nil {
			data, err = store.Repository().ReadSpareOfGuest(ctx, ref)
		}
		if err == nil {
			return data, nil
		}
		if !errors.Is(err, repository.ErrNotFound) {
			failure = unreadable
		}
	}
	return nil, failure
}

const damagedPoint = "the point is damaged; vmctl repairs it if any copy is intact, so check the drive and repeat the test"

// damageWatch tells whether a test has met damage. That fails it even if a spare was found, because the other site will be
// gone when the point is needed.
type damageWatch struct {
	store  *snapshot.Store
	key    string
	before int
}

func watchForDamage(store *snapshot.Store, key string) damageWatch {
	store.Repository().DropCache()
	return damageWatch{store, key, store.Repository().FailedReads(key)}
}

func (d damageWatch) wasMet() bool { return d.store.Repository().FailedReads(d.key) > d.before }

// isDamaged also counts the missing packs and the damage that others have found, which a boot may not touch.
func (d damageWatch) isDamaged(ctx context.Context) bool {
	return d.wasMet() || errors.Is(d.store.CheckPresent(ctx, d.key), repository.ErrDamaged)
}

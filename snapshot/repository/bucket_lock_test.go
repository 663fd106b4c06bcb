package repository

import (
	"errors"
	"fmt"
	"net/http"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/snapshot/repository/s3test"
)

const (
	day        = 24 * time.Hour
	testPeriod = 30 * day
)

// lockSite is a repository in a bucket with object lock.
type lockSite struct {
	*s3Server
	t       *testing.T
	fake    *s3test.Fake
	skew    atomic.Int64 // how far the hosts' clock is ahead
	options Options
	locked  *LockedBucket
	r       *Repository
	state   LockState
}

func newLockSite(t *testing.T) *lockSite {
	return newLockSiteIn(t, s3test.NewFake(time.Date(2027, 1, 6, 12, 0, 0, 0, time.UTC)))
}

func newLockSiteIn(t *testing.T, fake *s3test.Fake) *lockSite {
	s := &lockSite{s3Server: serveS3(t, s3test.Bucket, fake), t: t, fake: fake, options: Options{Key: []byte("key"), MaintainCatalog: true}}
	s.locked = s.plain().WithLock(testPeriod)
	s.r = got(Init(t.Context(), s.locked, s.options))(t)
	return s
}

// plain returns the bucket as a writer without locks uses it, such as release 0.5.0.
func (s *lockSite) plain() *S3Backend {
	b := s.bucket(s.t)
	b.clock.hostTime = func() time.Time { return s.fake.Now().Add(time.Duration(s.skew.Load())) }
	return b
}

func (s *lockSite) renew() (requests int) {
	s.t.Helper()
	before := s.fake.Requests()
	s.state = got(s.locked.Renew(s.t.Context(), s.state, false))(s.t)
	return s.fake.Requests() - before
}

// live lets days pass, with a renewal every second day.
func (s *lockSite) live(days int) {
	s.t.Helper()
	for range days / 2 {
		s.fake.Advance(2 * day)
		s.renew()
	}
}

// survives destroys the bucket now, and again when the period is nearly over. It returns the repository as it was before.
func (s *lockSite) survives(snapshot Snapshot, disk []byte) *Repository {
	s.t.Helper()
	at := s.fake.Now()
	for _, wait := range []time.Duration{time.Second, testPeriod - 2*time.Second} {
		s.fake.Advance(wait)
		got(s3test.Destroy(s.t.Context(), s.URL, s.name))(s.t)
	}

	past := got(Open(s.t.Context(), s.plain().AsOf(at), s.options))(s.t)
	checkEqual(s.t, "the disk as of an earlier time", readDisk(s.t, past, snapshot), disk)
	return past
}

func storedBytes(t *testing.T, s *s3Server, prefix string) (bytes int64) {
	for _, v := range got(s3test.Versions(t.Context(), s.URL, s.name))(t) {
		if strings.HasPrefix(v.Key, prefix) {
			bytes += v.Size
		}
	}
	return bytes
}

func TestLockEnd(t *testing.T) {
	for _, period := range []time.Duration{day, testPeriod, 3650 * day} {
		for now := time.Unix(18e8, 0); now.Before(time.Unix(18e8, 0).Add(period)); now = now.Add(period / 97) {
			ahead := lockEnd(now, period).Sub(now)
			if ahead < period+period/12-time.Second || ahead > period+period/3 {
				t.Fatalf("a lock of %v that is set on %v lasts %v", period, now, ahead)
			}
		}
	}
}

func TestUploadIsLockedAtOnce(t *testing.T) {
	t.Parallel()
	s, disk := newLockSite(t), noise(1, 100<<10)
	past := s.survives(storeSnapshot(t, s.r, nil, disk, nil), disk)

	if _, err := Open(t.Context(), s.plain(), s.options); err == nil {
		t.Error("the present bucket still opens")
	}
	if found := got(past.Check(t.Context(), true))(t); !found.ReadOnly || found.Damaged+len(found.Broken) > 0 {
		t.Errorf("check of the past: %+v", found)
	}
	if _, err := past.Prune(t.Context()); !errors.Is(err, ErrPastIsReadOnly) {
		t.Errorf("prune of the past: %v", err)
	}
}

func TestReusedDataStaysLocked(t *testing.T) {
	t.Parallel()
	s, disk := newLockSite(t), noise(1, 100<<10)
	first := storeSnapshot(t, s.r, nil, disk, nil)
	s.live(50)

	second := storeSnapshot(t, s.r, nil, disk, nil)
	if second.Added > 0 {
		t.Fatalf("the second backup has added %d bytes", second.Added)
	}
	must(t, s.r.Remove(t.Context(), first.ID))
	got(s.r.Prune(t.Context()))(t)
	s.survives(second, disk)
}

func TestRenewLocksWhatOthersWrite(t *testing.T) {
	t.Parallel()
	s, disk := newLockSite(t), noise(1, 200<<10)
	first := storeSnapshot(t, s.r, nil, disk, nil)
	s.fake.Advance(time.Hour)
	s.renew()

	// The other writer's prune moves the data into a pack without a lock.
	other := got(Open(t.Context(), s.plain(), s.options))(t)
	second := storeSnapshot(t, other, nil, disk[:64<<10], nil)
	must(t, other.Remove(t.Context(), first.ID))
	if got(other.Prune(t.Context()))(t).Packs == 0 {
		t.Fatal("no pack was rewritten")
	}
	s.fake.Advance(time.Hour)
	s.renew()
	s.survives(second, disk[:64<<10])
}

func TestInterruptedRenewalIsRepeated(t *testing.T) {
	t.Parallel()
	for cut, isDone := 0, false; !isDone; cut += 3 {
		s, disk := newLockSite(t), noise(1, 1<<10)
		snapshot := storeSnapshot(t, s.r, nil, disk, nil)
		s.renew()
		s.fake.Advance(20 * day)

		var locks atomic.Int64
		s.setIntercept(func(w http.ResponseWriter, r *http.Request) bool {
			isCut := r.URL.Query().Has("retention") && locks.Add(1) > int64(cut)
			if isCut {
				w.WriteHeader(http.StatusBadGateway)
			}
			return isCut
		})
		s.locked.attempts = 1
		state, err := s.locked.Renew(t.Context(), s.state, false)
		isDone = err == nil
		s.intercept.Store(nil)

		s.locked, s.state = s.plain().WithLock(testPeriod), state
		s.renew()
		s.survives(snapshot, disk)
	}
}

func TestExpireFreesOnlyEndedLocks(t *testing.T) {
	t.Parallel()
	s, kept, pruned := newLockSite(t), noise(1, 64<<10), noise(2, 256<<10)
	foreign := []string{"site/packs/notes.txt", path.Join("site", "work", "other", newID()), "site/vmctl-repository-2"}
	for _, key := range foreign {
		s.fake.Store(key, nil)
		s.fake.Store(key, nil)
	}
	snapshot := storeSnapshot(t, s.r, nil, kept, nil)
	// This one has no lock, so only Expire keeps it readable as of an earlier time.
	must(t, s.r.Remove(t.Context(), storeSnapshot(t, got(Open(t.Context(), s.plain(), s.options))(t), nil, pruned, nil).ID))
	got(s.r.Prune(t.Context()))(t)

	s.live(30)
	if early := got(s.locked.Expire(t.Context()))(t); early.Locked < int64(len(pruned)) || storedBytes(t, s.s3Server, "site/packs/") < int64(len(pruned)) {
		t.Errorf("within the period: %+v", early)
	}
	s.live(10)
	if late := got(s.locked.Expire(t.Context()))(t); late.Locked > 0 || late.Freed < int64(len(pruned)) {
		t.Errorf("after the period: %+v", late)
	}

	replaced := 0
	for _, v := range got(s3test.Versions(t.Context(), s.URL, s.name))(t) {
		if v.IsDeleteMarker || !v.IsLatest {
			replaced++
		}
	}
	if replaced != len(foreign) {
		t.Errorf("%d versions and markers remain, want those of the %d foreign objects", replaced, len(foreign))
	}
	s.survives(snapshot, kept)
}

func TestRefusedExpiryBringsNoFileBack(t *testing.T) {
	t.Parallel()
	s := newLockSite(t)
	snapshot := storeSnapshot(t, s.r, nil, noise(1, 1<<10), nil)
	got(s.plain().WithLock(10*testPeriod).Renew(t.Context(), LockState{}, false))(t)
	must(t, s.r.Remove(t.Context(), snapshot.ID))

	s.live(42) // the server refuses to shorten the locks
	got(s.locked.Expire(t.Context()))(t)
	if list := got(s.r.Snapshots(t.Context()))(t); len(list) > 0 {
		t.Errorf("the removed backup is back: %+v", list)
	}
}

func TestOriginalOfAForgedPackStaysLocked(t *testing.T) {
	t.Parallel()
	s, disk := newLockSite(t), noise(1, 100<<10)
	snapshot := storeSnapshot(t, s.r, nil, disk, nil)
	s.fake.Advance(time.Hour)
	must(t, s.locked.List(t.Context(), packsDir, func(name string, size int64) error {
		return s.plain().Put(t.Context(), name, make([]byte, size))
	}))

	s.live(50)
	got(s.locked.Expire(t.Context()))(t)
	if s.state.Overwritten != 1 {
		t.Errorf("%d files count as overwritten, want 1", s.state.Overwritten)
	}
	s.survives(snapshot, disk)
}

func TestHiddenPackStaysLockedOnRequest(t *testing.T) {
	t.Parallel()
	s, disk := newLockSite(t), noise(1, 100<<10)
	snapshot := storeSnapshot(t, s.r, nil, disk, nil)
	must(t, s.locked.List(t.Context(), packsDir, func(name string, _ int64) error { return s.plain().Remove(t.Context(), name) }))
	s.live(20)

	got(s.locked.Renew(t.Context(), s.state, true))(t)
	s.survives(snapshot, disk)
}

func TestWrongClockSetsNoLock(t *testing.T) {
	t.Parallel()
	s, disk := newLockSite(t), noise(1, 1<<10)
	const decade = 3650 * day
	s.fake.Advance(decade)
	s.skew.Store(int64(-decade))

	snapshot := storeSnapshot(t, s.r, nil, disk, nil)
	_, renewErr := s.locked.Renew(t.Context(), s.state, false)
	_, expireErr := s.locked.Expire(t.Context())
	for _, err := range []error{renewErr, expireErr} {
		if err == nil || !strings.Contains(err.Error(), "clock") {
			t.Errorf("with a server whose clock is wrong: %v", err)
		}
	}

	s.fake.Advance(-decade + 2*testPeriod)
	s.skew.Store(0)
	checkEqual(t, "the backup", readDisk(t, s.r, snapshot), disk)
	if kept := got(s3test.Destroy(t.Context(), s.URL, s.name))(t); kept > 0 {
		t.Errorf("%d versions are locked for years", kept)
	}
}

func TestServerThatDoesNotLock(t *testing.T) {
	t.Parallel()
	for _, faults := range []s3test.Faults{{}, {LacksObjectLock: true}, {IgnoresLocks: true}, {ForgetsLocks: true}, {DeniesLocks: true}} {
		s := newLockSite(t)
		s.fake.SetFaults(faults)
		err := errors.Join(s.locked.CheckEnabled(t.Context()), s.locked.CheckEnforced(t.Context()))
		if isSound := faults == (s3test.Faults{}); (err == nil) != isSound || errors.Is(err, ErrNoObjectLock) == isSound {
			t.Errorf("check with %+v: %v", faults, err)
		}

		storeSnapshot(t, s.r, nil, noise(1, 1<<10), nil)
		_, err = s.locked.Renew(t.Context(), s.state, false)
		if (err != nil) != (faults.LacksObjectLock || faults.ForgetsLocks || faults.DeniesLocks) {
			t.Errorf("renewal with %+v: %v", faults, err)
		}
	}
}

func TestDefaultRetentionGivesWayToTheLock(t *testing.T) {
	t.Parallel()
	s, disk := newLockSite(t), noise(1, 1<<10)
	s.fake.SetFaults(s3test.Faults{Governs: 365 * day})
	unlocked := got(Open(t.Context(), s.plain(), s.options))(t)
	snapshot := storeSnapshot(t, unlocked, nil, disk, nil)
	s.renew()
	s.survives(snapshot, disk)
}

// putPacks stores more packs than a renewal lets the server refuse.
func (s *lockSite) putPacks() {
	for i := range 5 * maxRefusals {
		must(s.t, s.plain().Put(s.t.Context(), packID{byte(i)}.file(), []byte("pack")))
	}
}

func TestGovernedFilesKeepNoOtherFromItsLock(t *testing.T) {
	t.Parallel()
	s, disk := newLockSite(t), noise(1, 1<<10)
	snapshot := storeSnapshot(t, s.r, nil, disk, nil)
	s.fake.SetFaults(s3test.Faults{Governs: 365 * day, DeniesBypass: true})
	s.putPacks()
	s.fake.Advance(20 * day)

	var requests int
	for range 2 {
		before := s.fake.Requests()
		_, err := s.locked.Renew(t.Context(), s.state, false)
		requests = s.fake.Requests() - before
		if err == nil || !strings.Contains(err.Error(), "s3:BypassGovernanceRetention") {
			t.Errorf("the renewal ends with %v", err)
		}
	}
	if requests > 10*maxRefusals {
		t.Errorf("a repeated renewal takes %d requests", requests)
	}
	s.survives(snapshot, disk)

	s.fake.SetFaults(s3test.Faults{})
	got(s.locked.Renew(t.Context(), s.state, true))(t)
}

func TestRefusedPacksKeepNoRecordFromItsLock(t *testing.T) {
	t.Parallel()
	s := newLockSite(t)
	storeSnapshot(t, s.r, nil, noise(1, 1<<10), nil)
	s.putPacks()
	s.fake.Advance(20 * day)
	s.setIntercept(func(w http.ResponseWriter, r *http.Request) bool {
		isRefused := r.URL.Query().Has("retention") && strings.Contains(r.URL.Path, packsDir)
		if isRefused {
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprint(w, "<Error><Code>AccessDenied</Code></Error>")
		}
		return isRefused
	})

	_, err := s.locked.Renew(t.Context(), s.state, false)
	if err == nil {
		t.Error("the renewal has succeeded")
	}
	for _, h := range got(s.locked.histories(t.Context(), snapshotsDir))(t) {
		must(t, s.locked.checkLocked(t.Context(), h.latest(), s.fake.Now().Add(testPeriod)))
	}
}

func TestPastOutsideTheRepositorysLife(t *testing.T) {
	t.Parallel()
	s := newLockSite(t)
	for offset, want := range map[time.Duration]string{-time.Second: "has no repository", time.Second: "has not come yet"} {
		_, err := Open(t.Context(), s.plain().AsOf(s.fake.Now().Add(offset)), s.options)
		if err == nil || !strings.Contains(err.Error(), want) || errors.Is(err, ErrUnreachable) {
			t.Errorf("%v from now: %v", offset, err)
		}
	}
}

// TestLockRequests counts the requests from which docs/design/repository-format.md derives those of 1 TiB.
func TestLockRequests(t *testing.T) {
	t.Parallel()
	s := newLockSite(t)
	const packs, pages = 1500, 2
	for i := range packs {
		s.fake.Store(fmt.Sprintf("site/packs/0/%032x", i), nil)
	}
	s.fake.Advance(time.Hour)
	listing := len(restorePrefixes) - 1 + pages
	const samples = 2 // of the packs and of the header
	expect := func(what string, have, want int) {
		if have != want {
			t.Errorf("%s takes %d requests, want %d", what, have, want)
		}
	}

	expect("a renewal", s.renew(), listing+packs+samples)
	s.locked = s.plain().WithLock(testPeriod)
	expect("another host's renewal with nothing due", s.renew(), listing)

	must(t, s.locked.Put(t.Context(), newPackID().file(), nil))
	expect("a renewal after an upload", s.renew(), listing+1)

	before := s.fake.Requests()
	got(s.locked.Expire(t.Context()))(t)
	expect("an expiry with nothing due", s.fake.Requests()-before, listing+1)

	got(s.r.FindMissingData(t.Context(), false))(t)
	before = s.fake.Requests()
	got(s.r.FindMissingData(t.Context(), false))(t)
	expect("an audit", s.fake.Requests()-before, pages+6)
}

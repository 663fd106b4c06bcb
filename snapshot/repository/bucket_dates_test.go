package repository

import (
	"errors"
	"testing"
	"time"

	"vmctl/snapshot/repository/s3test"
)

func TestPastOutlivesARenewalAtSeaweedFS(t *testing.T) {
	t.Parallel()
	fake := s3test.NewFake(time.Date(2027, 1, 6, 12, 0, 0, 0, time.UTC))
	fake.SetFaults(s3test.Faults{Redates: true, HasSeaweedIDs: true})
	s, disk := newLockSiteIn(t, fake), noise(1, 100<<10)
	must(t, s.locked.CheckEnforced(t.Context()))
	wanted := storeSnapshot(t, s.r, nil, disk, nil)

	at := fake.Now()
	fake.Advance(time.Hour)
	storeSnapshot(t, s.r, nil, noise(2, 1<<10), nil)
	s.live(10)
	got(s3test.Destroy(t.Context(), s.URL, s.name))(t)

	past := got(Open(t.Context(), s.plain().AsOf(at), s.options))(t)
	checkEqual(t, "the disk as of an earlier time", readDisk(t, past, wanted), disk)
	if all := got(past.Snapshots(t.Context()))(t); len(all) != 1 {
		t.Errorf("the past has %d snapshots, want only the first", len(all))
	}
}

func TestServerThatForgetsUploadTimesIsRefused(t *testing.T) {
	t.Parallel()
	s := newLockSite(t)
	s.fake.SetFaults(s3test.Faults{Redates: true})
	err := s.locked.CheckEnforced(t.Context())
	if !errors.Is(err, ErrNoObjectLock) {
		t.Errorf("the check: %v", err)
	}
}

func TestRestoreUploadTimes(t *testing.T) {
	const recorded, counted, random = "67073b298d19db10fc956128ef91d57b", "18f8c4d672e624effc956128ef91d57b", "9e107d9d372bb6826bd81d3542a419d6"
	uploaded := time.Date(2027, 1, 8, 10, 34, 36, 0, time.UTC)
	listed := uploaded.Add(day)

	for _, test := range []struct {
		id, otherID string
		want        time.Time
	}{
		{recorded, "null", uploaded},
		{counted, recorded, uploaded},
		{recorded, random, listed},
		{"3HL4kqtJlcpXroDTDmJ.rmSpXd3dIbrH", recorded, listed},
	} {
		byName := map[string]history{"file": {{id: test.id, written: listed}}, "other": {{id: test.otherID, written: listed}}}
		restoreUploadTimes(byName)
		if have := byName["file"][0].written.Truncate(time.Second); !have.Equal(test.want) {
			t.Errorf("%s beside %s is dated %v, want %v", test.id, test.otherID, have, test.want)
		}
	}
}

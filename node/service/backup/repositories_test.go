package backup

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot/repository/s3test"
)

func TestLimitOfAnExistingTargetCountsAtOnce(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	options := api.BackupTargetOptions{Name: "nas", URL: "dir:" + b.addDirectoryTarget("nas"), LimitBytes: 10 << 20}

	view := b.addTarget(options, nil)
	if view.LeftBytes == nil || *view.LeftBytes > options.LimitBytes {
		t.Errorf("the free space exceeds the limit: %+v", view)
	}
}

func TestDeletedLockedRepositoryIsNotReplaced(t *testing.T) {
	t.Parallel()
	fake, server, options := newBucket(t)
	b := newFixture(t)
	b.addTarget(options, new(lockSeconds))
	b.backup("cloud", b.snapshot("web", "backup-1", snapshotstest.RandomBytes(1, 4096)))

	fake.Advance(time.Second)
	b.Must(s3test.HideAll(t.Context(), server, s3test.Bucket))
	if view := b.targetStatus(t.Context(), b.target("cloud")); !strings.Contains(view.Reason, "--as-of") {
		t.Errorf("the target: %+v", view)
	}

	// The user adds the target again, as for a new access key.
	_, err := b.AddPlace(t.Context(), options)
	if snapshotstest.ErrorCode(err) != api.Unsafe || !strings.Contains(err.Error(), "--as-of") {
		t.Errorf("added again: %v", err)
	}
	b.expectLockAlarm(2, "it is damaged")

	options.Name, options.URL = "next", options.URL+"2"
	b.addTarget(options, new(lockSeconds))
}

// A store keeps its decoded records, which each backup needs.
func TestTargetKeepsItsStore(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.addDirectoryTarget("nas")

	first, err := b.repos.store(t.Context(), b.target("nas"))
	b.Must(err)
	second, err := b.repos.store(t.Context(), b.target("nas"))
	b.Must(err)
	if first != second {
		t.Error("each use has a new store")
	}
}

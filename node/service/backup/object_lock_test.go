package backup

import (
	"bytes"
	"errors"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/repository/s3test"
)

const lockSeconds = 30 * 24 * 3600.0

// newBucket returns a bucket with object lock, and the options of a target there.
func newBucket(t *testing.T) (_ *s3test.Fake, serverURL string, _ api.BackupTargetOptions) {
	fake := s3test.NewFake(time.Now())
	server := httptest.NewServer(fake)
	t.Cleanup(server.Close)
	return fake, server.URL, api.BackupTargetOptions{
		Name: "cloud", URL: "s3:" + server.URL + "/" + s3test.Bucket + "/site", Key: "key",
		AccessKey: s3test.AccessKey, SecretKey: s3test.SecretKey, Region: s3test.Region,
	}
}

func (b *fixture) addTarget(options api.BackupTargetOptions, lock *float64) api.BackupTarget {
	b.t.Helper()
	options.LockSeconds = lock
	view, err := b.AddPlace(b.t.Context(), options)
	b.Must(err)
	return view
}

// expectLockAlarm runs the scheduler's round some hours from now. An empty text expects no alarm.
func (b *fixture) expectLockAlarm(hours time.Duration, text string) {
	b.t.Helper()
	b.Must(b.keepLocked(b.t.Context(), time.Now().Add(hours*time.Hour)))
	raised := ""
	for _, alarm := range b.Runner.Alarms.List() {
		if alarm.Kind == alarmNotLocked {
			raised = alarm.Text
		}
	}
	if (raised == "") != (text == "") || !strings.Contains(raised, text) {
		b.t.Errorf("the alarm is %q, want %q", raised, text)
	}
}

func TestNewHostRestoresFromDestroyedBucket(t *testing.T) {
	t.Parallel()
	fake, server, options := newBucket(t)
	b, disk := newFixture(t), bytes.Repeat([]byte("data"), 1<<14)
	b.addTarget(options, nil)
	b.backup("cloud", b.snapshot("web", "backup-1", disk))
	b.addTarget(options, new(lockSeconds))
	snap := b.snapshot("web", "backup-2", disk) // it reuses data that has no lock yet
	b.backup("cloud", snap)

	before := fake.Now()
	fake.Advance(time.Second)
	_, err := s3test.Destroy(t.Context(), server, s3test.Bucket)
	b.Must(err)
	b.expectLockAlarm(0, "it is damaged")

	fresh := newFixture(t)
	options.URL = backupconfig.WithAsOf(options.URL, before)
	if view := fresh.addTarget(options, nil); !view.ReadOnly || view.Backups != 2 {
		t.Errorf("the target as of an earlier time: %+v", view)
	}
	fresh.expectBackup("cloud", snap, disk)
	found, err := fresh.selectBackup(t.Context(), snap.VM, api.BackupRestoreOptions{})
	fresh.Must(err)
	_, err = fresh.fetch(t.Context(), found, ignoreProgress)
	fresh.Must(err)

	work, err := fresh.CheckPlace(t.Context(), "cloud", api.BackupCheckOptions{ReadData: true}, ignoreWork)
	if err != nil || len(work.Check.Broken) > 0 {
		t.Errorf("check: %+v, %v", work.Check, err)
	}
	_, err = fresh.PlanBackups(t.Context(), "cloud", api.BackupPlan{Schedule: "daily"})
	if err == nil || !strings.Contains(err.Error(), "read-only") {
		t.Errorf("a schedule: %v", err)
	}
}

// A lifecycle rule hides old files as an intruder does.
func TestHiddenFilesOfALockedTargetAreNotWrittenOff(t *testing.T) {
	t.Parallel()
	_, _, options := newBucket(t)
	b := newFixture(t)
	b.addTarget(options, new(lockSeconds))
	b.backup("cloud", b.snapshot("web", "backup-1", []byte("data")))

	bucket, err := b.Runner.targets.repos.lockedBucket(b.target("cloud"))
	b.Must(err)
	b.Must(bucket.List(t.Context(), "snapshots/", func(name string, _ int64) error { return bucket.Remove(t.Context(), name) }))
	b.expectLockAlarm(0, "--as-of")

	work, err := b.CheckPlace(t.Context(), "cloud", api.BackupCheckOptions{}, ignoreWork)
	if err != nil || !strings.Contains(strings.Join(work.Check.Warnings, " "), "--as-of") {
		t.Errorf("check: %+v, %v", work.Check, err)
	}
}

func TestLockOutlivesAChangeOfItsTarget(t *testing.T) {
	t.Parallel()
	_, _, options := newBucket(t)
	b := newFixture(t)
	b.addTarget(options, new(lockSeconds))

	// A node of release 0.5.0 knows only the target's own record.
	b.Must(b.catalog.update(records.BackupTargetKey("cloud"), func(r *records.BackupCatalogEntry) error {
		r.Target.Limit = 1 << 30
		return nil
	}))
	if view := b.addTarget(options, nil); view.LockSeconds != lockSeconds {
		t.Errorf("added again: %+v", view)
	}
	if view := b.addTarget(options, new(0.0)); view.LockSeconds != 0 || b.target("cloud").Lock != 0 {
		t.Errorf("with a lock of 0: %+v", view)
	}
}

func TestLockedTargetGetsANewKey(t *testing.T) {
	t.Parallel()
	_, _, options := newBucket(t)
	b := newFixture(t)
	b.addTarget(options, new(lockSeconds))

	const key = "a key that no lost host knows"
	_, err := b.Rekey(t.Context(), "cloud", api.RekeyOptions{Key: key})
	b.Must(err)
	if p := b.target("cloud"); p.Key != key || p.Lock == 0 {
		t.Errorf("the target has the key %q, and the lock %v", p.Key, p.Lock)
	}
}

func TestNewKeyIsLockedAtOnce(t *testing.T) {
	t.Parallel()
	const key = "a key that no lost host knows"
	for name, change := range map[string]func(*fixture) error{
		"command": func(b *fixture) error {
			_, err := b.Rekey(t.Context(), "cloud", api.RekeyOptions{Key: key})
			return err
		},
		"recovery": func(b *fixture) error {
			r, err := b.repos.get(t.Context(), b.target("cloud"))
			b.Must(err)
			b.Must(b.catalog.putKeyFirst(b.target("cloud"), key))
			record := operation.Record{Source: "cloud", Repository: r.ID(), KeyDigest: keyDigest(key)}
			_, err = b.recoverRekey(t.Context(), operation.As[operation.RekeyParams](record))
			return err
		},
	} {
		fake, server, options := newBucket(t)
		b := newFixture(t)
		b.addTarget(options, new(lockSeconds))
		b.Must(change(b))

		before := fake.Now()
		fake.Advance(time.Second)
		_, err := s3test.Destroy(t.Context(), server, s3test.Bucket)
		b.Must(err)
		options.URL, options.Key = backupconfig.WithAsOf(options.URL, before), key
		_, err = newFixture(t).AddPlace(t.Context(), options)
		if err != nil {
			t.Errorf("after the %s: %v", name, err)
		}
	}
}

func TestLockIsRefusedWhereItCannotWork(t *testing.T) {
	t.Parallel()
	fake, server, bucket := newBucket(t)
	fake.SetFaults(s3test.Faults{LacksObjectLock: true})
	b := newFixture(t)
	for _, c := range []struct {
		url     string
		seconds float64
		want    string
	}{
		{bucket.URL, lockSeconds, "not enabled"},
		{bucket.URL, 30, "from 1d to 10y"},
		{bucket.URL, -lockSeconds, "from 1d to 10y"},
		{bucket.URL, 1e300, "from 1d to 10y"},
		{"dir:" + t.TempDir(), lockSeconds, "only a target in S3"},
		{backupconfig.WithAsOf(bucket.URL, fake.Now()), lockSeconds, "read-only"},
		{backupconfig.WithAsOf(bucket.URL, fake.Now()), 0, "has no repository"},
	} {
		options := bucket
		options.URL, options.LockSeconds = c.url, &c.seconds
		_, err := b.AddPlace(t.Context(), options)
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v", c, err)
		}
	}

	left, err := s3test.Versions(t.Context(), server, s3test.Bucket)
	if err != nil || len(left) > 0 {
		t.Errorf("the refusals have left %d files: %v", len(left), err)
	}
}

func TestBackupsContinueUnderTheLockAlarm(t *testing.T) {
	t.Parallel()
	fake, _, options := newBucket(t)
	b := newFixture(t)
	b.addTarget(options, new(lockSeconds))
	b.expectLockAlarm(0, "")

	fake.SetFaults(s3test.Faults{DeniesLocks: true})
	b.backup("cloud", b.snapshot("web", "backup-1", []byte("data")))
	if len(b.lockWarnings(b.target("cloud"))) == 0 {
		t.Error("the backup has no warning")
	}
	b.expectLockAlarm(0, "cannot be set or renewed")

	fake.SetFaults(s3test.Faults{})
	b.expectLockAlarm(2, "")
}

func TestPruneReportsLockedSpace(t *testing.T) {
	t.Parallel()
	_, _, options := newBucket(t)
	b := newFixture(t)
	b.addTarget(options, new(lockSeconds))
	made := b.backup("cloud", b.snapshot("web", "backup-1", []byte("data")))
	b.Must(made.store.Remove(t.Context(), made.Key))

	work, err := b.PrunePlace(t.Context(), "cloud", api.BackupPruneOptions{}, ignoreWork)
	if err != nil || work.Pruned.LockedBytes < made.AddedBytes {
		t.Errorf("prune: %+v, %v", work.Pruned, err)
	}
}

func TestLockDecisions(t *testing.T) {
	now := testTime(1, 12)
	p := records.BackupTarget{Lock: 24 * time.Hour}
	inspected := now.Add(-inspectionInterval)
	lasting := records.BackupLockStatus{Until: now.Add(p.Lock), Inspected: inspected}
	short := records.BackupLockStatus{Until: now.Add(p.Lock - 1), Inspected: inspected}
	outage := lockAttempt{failure: repository.ErrUnreachable, inspected: inspected}

	for name, isRight := range map[string]bool{
		"the first node inspects":          isInspectionDue(lasting, lockAttempt{}, 0, now),
		"the second one waits":             !isInspectionDue(lasting, lockAttempt{}, 1, now),
		"and then steps in":                isInspectionDue(lasting, lockAttempt{}, 1, now.Add(inspectionStagger)),
		"a failure is not retried at once": !isInspectionDue(lasting, lockAttempt{began: now}, 0, now),
		"a future date delays nothing":     isInspectionDue(lasting, lockAttempt{began: now}, 0, now.AddDate(-1, 0, 0)),

		"a full bucket is foreseen": lockProblem(p, lasting, lockAttempt{began: now, notFreed: repository.ErrNotFreed}, "a", now) != "",
		"until a node frees space":  lockProblem(p, records.BackupLockStatus{Expired: now}, lockAttempt{began: inspected, notFreed: repository.ErrNotFreed}, "a", now) == "",

		"an outage is borne":           lockProblem(p, lasting, outage, "a", now) == "",
		"until the locks are short":    lockProblem(p, short, outage, "a", now) != "",
		"a refusal is not":             lockProblem(p, lasting, lockAttempt{failure: errors.New("denied"), inspected: inspected}, "a", now) != "",
		"another node's success helps": lockProblem(p, lasting, lockAttempt{failure: errors.New("denied")}, "a", now) == "",
	} {
		if !isRight {
			t.Errorf("not true: %s", name)
		}
	}
}

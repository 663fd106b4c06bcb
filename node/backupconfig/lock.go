package backupconfig

import (
	"math"
	"strings"
	"time"

	"vmctl/node/api"
)

// The limits of a lock's period. Nobody can shorten a lock, so a slip must not cost decades of storage.
const (
	minLock = 24 * time.Hour
	maxLock = 10 * 366 * 24 * time.Hour
)

// asOfQuery joins a bucket's URL and the time as of which it is read. It is part of the URL so that release 0.5.0 refuses the
// target, and never writes to it.
const asOfQuery = "?as-of="

// WithAsOf returns the URL of a read-only target that shows a bucket as it was at that time.
func WithAsOf(url string, at time.Time) string {
	return strings.TrimRight(url, "/") + asOfQuery + at.UTC().Format(time.RFC3339)
}

// IsPast reports whether a URL is one that WithAsOf returns.
func IsPast(url string) bool { return IsBucket(url) && strings.Contains(url, asOfQuery) }

// IsBucket reports whether a URL is that of a target in S3.
func IsBucket(url string) bool { return strings.HasPrefix(url, bucketScheme) }

// LockPeriod converts the seconds of the API.
func LockPeriod(seconds float64) time.Duration {
	return time.Duration(math.Round(seconds)) * time.Second
}

func checkLock(o api.BackupTargetOptions) error {
	switch {
	case o.LockSeconds == nil || *o.LockSeconds == 0:
		return nil
	case !IsBucket(o.URL):
		return api.Errorf(api.Usage, "only a target in S3 can be locked, and %s is a directory", o.Name)
	case IsPast(o.URL):
		return api.Errorf(api.Usage, "a target as of an earlier time is read-only, and cannot be locked")
	case *o.LockSeconds < minLock.Seconds() || *o.LockSeconds > maxLock.Seconds():
		return api.Errorf(api.Usage, "the lock of target %s must last from 1d to 10y, or be 0 for none", o.Name)
	}
	return nil
}

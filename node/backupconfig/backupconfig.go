package backupconfig

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/throttle"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/schedule"
	"vmctl/vm/redact"
)

const (
	// DirectoryScheme starts the URL of a target that is a directory.
	DirectoryScheme = "dir:"
	bucketScheme    = "s3:"
)

// NewBackend returns the storage backend for a target's record. It performs no I/O.
func NewBackend(p records.BackupTarget) (repository.Backend, error) {
	return NewPacedBackend(p, nil)
}

// NewPacedBackend is like NewBackend, but uploads to a bucket give way to the other traffic of links.
func NewPacedBackend(p records.BackupTarget, links *throttle.Links) (repository.Backend, error) {
	path, isDirectory := strings.CutPrefix(p.URL, DirectoryScheme)
	switch {
	case isDirectory && !filepath.IsAbs(path):
		return nil, api.Errorf(api.Usage, "%s: the directory must be an absolute path", p.URL).
			WithHint("For example dir:/mnt/nas/vmctl.").WithField("url")
	case isDirectory:
		return &repository.DirectoryBackend{Path: filepath.Clean(path), ReservedBytesFor: snapshot.ReservedFreeBytes}, nil
	case !strings.HasPrefix(p.URL, bucketScheme):
		return nil, api.Errorf(api.Usage, "%q is not a valid backup target", redact.URL(p.URL)).
			WithHint("Use dir:PATH for a directory, or s3:URL for a bucket, such as s3:https://s3.example.com/bucket/site.").WithField("url")
	}

	location, asOf, isPast := strings.Cut(p.URL, asOfQuery)
	p.URL = location
	bucket, err := NewBucket(p, links)
	switch {
	case err != nil:
		return nil, err
	case isPast:
		at, err := time.Parse(time.RFC3339, asOf)
		if err != nil {
			return nil, api.Errorf(api.Usage, "target %s: as-of must be a time such as 2027-01-31T14:30:00Z", p.Name)
		}
		return bucket.AsOf(at), nil
	case p.Lock > 0:
		return bucket.WithLock(p.Lock), nil
	}
	return bucket, nil
}

// NewBucket returns the bucket of a target in S3, without its lock.
func NewBucket(p records.BackupTarget, links *throttle.Links) (*repository.S3Backend, error) {
	bucket, err := repository.NewS3Backend(repository.S3BackendOptions{
		URL: p.URL, AccessKey: p.AccessKey, SecretKey: p.SecretKey, SessionToken: p.SessionToken, Region: p.Region, CA: p.CA,
		WrapConn: links.PaceBulk,
	})
	if err != nil {
		return nil, api.Errorf(api.Usage, "%v", err)
	}
	return bucket, nil
}

var targetNamePattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

// CheckTarget validates the name, URL and lock of a target without contacting it.
func CheckTarget(o api.BackupTargetOptions) error {
	if !targetNamePattern.MatchString(o.Name) {
		return api.Errorf(api.Usage, "%q is not a valid target name: use up to 63 letters, digits, dots, dashes and underscores", o.Name).WithField("name")
	}
	_, err := NewBackend(records.BackupTarget{Name: o.Name, URL: o.URL, AccessKey: o.AccessKey, SecretKey: o.SecretKey, Region: o.Region})
	if err != nil {
		return err
	}
	return checkLock(o)
}

// minPlanInterval is the shortest interval that a backup schedule may have.
const minPlanInterval = 5 * time.Minute

// CheckPlan validates a schedule and its retention policy.
func CheckPlan(plan api.BackupPlan) error {
	if k := plan.Keep; min(k.Last, k.Hourly, k.Daily, k.Weekly, k.Monthly, k.Yearly) < schedule.KeepAll {
		return api.Errorf(api.Usage, "keep: use counts of 0 or more, or -1 for all")
	}
	if plan.Schedule != "" {
		calendar, err := schedule.ParseCalendar(plan.Schedule)
		if err == nil {
			err = calendar.CheckMinInterval(minPlanInterval)
		}
		if err == nil && calendar.Next(time.Now()).IsZero() {
			err = fmt.Errorf("schedule %q: that time is over and never recurs", plan.Schedule)
		}
		if err != nil {
			return api.Errorf(api.Usage, "%v", err).WithField("schedule")
		}
	}
	return nil
}

// RetentionText formats a retention policy, such as "3 last, all weekly".
func RetentionText(k api.BackupRetention) string {
	var rules []string
	for _, rule := range []struct {
		n    int
		name string
	}{{k.Last, "last"}, {k.Hourly, "hourly"}, {k.Daily, "daily"}, {k.Weekly, "weekly"}, {k.Monthly, "monthly"}, {k.Yearly, "yearly"}} {
		switch {
		case rule.n < 0:
			rules = append(rules, "all "+rule.name)
		case rule.n > 0:
			rules = append(rules, fmt.Sprintf("%d %s", rule.n, rule.name))
		}
	}
	if len(rules) == 0 {
		return "all"
	}
	return strings.Join(rules, ", ")
}

// CanonicalURL returns the same text for all spellings of a target's location.
func CanonicalURL(location string) string {
	if path, isDirectory := strings.CutPrefix(location, DirectoryScheme); isDirectory {
		return DirectoryScheme + filepath.Clean(path)
	}
	return strings.TrimRight(location, "/")
}

// KeepSpelling returns stored if wanted is the same location, and otherwise wanted.
func KeepSpelling(stored, wanted string) string {
	if CanonicalURL(stored) == CanonicalURL(wanted) {
		return stored
	}
	return wanted
}

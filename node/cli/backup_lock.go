package cli

import (
	"fmt"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/vm/localtime"
	"vmctl/vm/parse"
)

// addLockSettings adds --lock and --as-of to options.
func addLockSettings(c *cli.Context, options *api.BackupTargetOptions, now time.Time) error {
	if c.IsSet("lock") {
		period, err := parse.Duration(c.String("lock"))
		if err != nil {
			return usageErrorf(c, "--lock: %v", err)
		}
		options.LockSeconds = new(period.Seconds())
	}
	if !c.IsSet("as-of") {
		return nil
	}

	if !backupconfig.IsBucket(options.URL) {
		return usageErrorf(c, "--as-of needs a target in S3, because a directory keeps no earlier versions")
	}
	at, err := parsePastTime(c.String("as-of"), now)
	if err != nil {
		return usageErrorf(c, "--as-of: %v", err)
	}
	options.URL = backupconfig.WithAsOf(options.URL, at)
	return nil
}

// parsePastTime accepts a date or an age. Only the server can tell whether a date is past, because its clock dates the files.
func parsePastTime(text string, now time.Time) (time.Time, error) {
	_, err := parse.Number(text)
	hasUnit := err != nil // 20270131 is no count of seconds
	age, err := parse.Duration(strings.TrimSuffix(text, " ago"))
	if err == nil && hasUnit {
		return now.Add(-age.Abs()), nil
	}
	return parse.Date(text, now)
}

// lockText continues the description of a target.
func lockText(target api.BackupTarget) string {
	if target.LockSeconds == 0 {
		return ""
	}

	text := fmt.Sprintf(", with a lock of %gd", target.LockSeconds/(24*time.Hour).Seconds())
	if target.LockedUntil != nil {
		text += " (until " + localtime.Format(target.LockedUntil.Time) + ")"
	}
	return text
}

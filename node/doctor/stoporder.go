package doctor

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/stoporder"
)

// stopOrderTimeout limits each question to systemd or to a pool's storage.
const stopOrderTimeout = 2 * time.Second

// CheckStopOrder reports, for each pool, whether a shutdown of this host stops the agent before the pool's
// storage. locations maps the pools' names to their locations.
func CheckStopOrder(ctx context.Context, locations map[string]string) (findings []Finding) {
	for _, name := range slices.Sorted(maps.Keys(locations)) {
		what, point, held, err := "pool "+name, "/", false, error(nil)
		if name == specs.LocalPool {
			what = "the state directory"
		}
		dir, isDir := strings.CutPrefix(locations[name], "dir:")
		if isDir {
			lookup, cancel := context.WithTimeout(ctx, stopOrderTimeout)
			point, err = disk.MountPoint(lookup, dir)
			cancel()
			what += " (mounted at " + point + ")"
		}
		if err == nil && (!isDir || point != "/") {
			held, err = isHeld(ctx, point)
		} else {
			held = err == nil // the root file system outlasts every service
		}
		findings = append(findings, stopOrderFinding(what, held, err))
	}
	return findings
}

func isHeld(ctx context.Context, mountPoint string) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, stopOrderTimeout)
	defer cancel()
	systemd, err := stoporder.Connect(ctx)
	if err != nil {
		return false, err
	}
	defer systemd.Close()
	return systemd.Holds(ctx, mountPoint)
}

func stopOrderFinding(what string, held bool, err error) Finding {
	const subject = "shutdown order"
	switch {
	case errors.Is(err, stoporder.ErrNoSystemd):
		return Finding{GradeWarning, subject, "without systemd, nothing stops the agent before " + what,
			"make the host run `vmctl node shutdown` before it stops that storage"}
	case err != nil:
		return Finding{GradeWarning, subject, "not tested for " + what + ": " + oneLine(err), "fix the problem, then run `vmctl doctor` again"}
	case !held:
		return Finding{GradeWarning, subject, "a shutdown can stop " + what + " while the agent still moves its guests",
			"run this version's agent as vmctl.service, which sets the order within seconds; `journalctl -u vmctl` shows if that fails"}
	}
	return Finding{GradeOK, subject, "the agent stops before " + what, ""}
}

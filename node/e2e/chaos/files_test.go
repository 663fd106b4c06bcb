//go:build long

package chaos

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"vmctl/packaging/lab"
)

// checkFiles returns an error if h has a file of the guest that its role (owner or standby) does
// not need. The first call for each role records the files that it finds as the baseline.
func (c *chaos) checkFiles(h *lab.Host, isOwner bool) error {
	have, err := c.guestFiles(h)
	if err != nil {
		return err
	}
	if c.baselineFiles == nil {
		c.baselineFiles = map[bool][]string{}
	}
	if c.baselineFiles[isOwner] == nil {
		c.baselineFiles[isOwner] = have
		c.logf("files on %s, owner %v: %v", h.Name, isOwner, have)
		return nil
	}
	for i, f := range have {
		if i > 0 && have[i-1] == f && (strings.HasSuffix(f, ".ram") || strings.HasSuffix(f, "-N.undo")) {
			return fmt.Errorf("%s has this of the guest's memory twice: %s", h.Name, f)
		}
		if !slices.Contains(c.baselineFiles[isOwner], f) && !slices.Contains(optionalFiles, f) {
			return fmt.Errorf("%s (owner: %v) has a file it should not have: %s", h.Name, isOwner, f)
		}
	}
	return nil
}

// optionalFiles may exist in addition to the files that the first check found on a host (the
// baseline). They are harmless remains of earlier activity.
var optionalFiles = []string{
	"s/guests/UUID/exit.json", "s/guests/UUID/serial.log", "s/guests/UUID/serial.boot", "s/guests/UUID/qemu.log", "s/guests/UUID/sequence",
	"s/guests/UUID/ledger", "s/guests/UUID/activity.log", "r/g/UUID8/watch.sock",
	"s/guests/UUID/exit.json.new", // left by a guard killed while writing it; the next guard replaces it
	"s/guests/UUID/guest.json",    // written every few seconds, so the baseline may predate it
	"r/g/UUID8/guard.sock.lock",   // a lock file is never removed, as another process may be waiting on it
	"/UUID-N-N.undo",              // undo data for the previous checkpoint, retained if few pages changed
	// These files remain on a host after the guest has resumed from its replica there. The host
	// removes them when it next receives a replication stream as the secondary.
	"s/guests/UUID/disks/disk0.raw.undo/N.seg", "s/guests/UUID/replica/checkpoint", "s/guests/UUID/replica/lock", "/UUID-N-N.ram",
}

// hexNumberRE matches an epoch or a sequence number in a file name.
var hexNumberRE = regexp.MustCompile(`[0-9a-f]{16}`)

// guestFiles returns the sorted, normalized names of the guest's files on h. It omits diverged
// disks, which are retained on purpose.
func (c *chaos) guestFiles(h *lab.Host) (list []string, err error) {
	for _, root := range []string{filepath.Join(h.StateDir(), "guests"), filepath.Join(h.Dir(), "r", "g"), h.GuestRAMDir()} {
		err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return nil // the file may just have been removed
			}
			name := strings.TrimPrefix(strings.TrimPrefix(path, h.Dir()+"/"), h.GuestRAMDir())
			name = hexNumberRE.ReplaceAllString(c.normalizePath(name), "N")
			if !strings.Contains(name, "/kept-epoch-") {
				list = append(list, name)
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	slices.Sort(list)
	return list, nil
}

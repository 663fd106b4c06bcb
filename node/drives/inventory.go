package drives

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/store/durable"
)

// incidentMemory is how long a media error or a missing drive is reported. The count of errors never falls, and a drive may have been
// removed for good.
const incidentMemory = 7 * 24 * time.Hour

// Drive is what is remembered of one drive.
type Drive struct {
	Device      string    `json:"device"`
	Type        string    `json:"type"` // tells the drives behind a RAID controller apart
	Model       string    `json:"model"`
	Serial      string    `json:"serial"`
	MediaErrors uint64    `json:"media_errors,omitempty"`
	LastError   time.Time `json:"last_error,omitzero"` // when MediaErrors was seen to grow
	Vanished    time.Time `json:"vanished,omitzero"`
}

func (d Drive) String() string {
	return fmt.Sprintf("%s (%s, serial number %s)", d.Device, d.Model, d.Serial)
}

func (d Drive) address() string { return d.Device + " " + d.Type }

// is goes by the serial number, because device names change at a reboot. A sleeping drive tells none.
func (d Drive) is(other Drive) bool {
	if d.Serial == "" || other.Serial == "" {
		return d.address() == other.address()
	}
	return d.Serial == other.Serial
}

// isDetachable reports whether a drive is attached by USB or iSCSI, where it may come and go.
func isDetachable(device string) bool {
	path, _ := os.Readlink(filepath.Join("/sys/block", filepath.Base(device))) // controllers are no block devices
	return strings.Contains(path, "/usb") || strings.Contains(path, "/session")
}

// Inventory lists the drives that a host is expected to have.
type Inventory []Drive

// after returns the inventory after a scan. Each new drive counts as the replacement of one that is missing.
func (known Inventory) after(found []Drive, now time.Time) (next Inventory) {
	replacements := 0
	for _, drive := range found {
		if drive.Serial == "" || slices.ContainsFunc(next, drive.is) {
			continue
		}

		var before Drive
		i := slices.IndexFunc(known, drive.is)
		if i >= 0 {
			before = known[i]
		} else {
			replacements++
		}

		drive.LastError = before.LastError
		if drive.MediaErrors > before.MediaErrors {
			drive.LastError = now
		}
		drive.MediaErrors = max(drive.MediaErrors, before.MediaErrors)
		next = append(next, drive)
	}

	for _, drive := range known {
		switch {
		case slices.ContainsFunc(next, drive.is):
		case drive.Vanished.IsZero() && slices.ContainsFunc(found, drive.is): // it sleeps
			next = append(next, drive)
		case replacements > 0:
			replacements--
		case drive.Vanished.IsZero():
			drive.Vanished = now
			next = append(next, drive)
		case now.Sub(drive.Vanished) < incidentMemory:
			next = append(next, drive)
		}
	}
	return next
}

func (known Inventory) problems(now time.Time) (problems []string) {
	for _, drive := range known {
		switch {
		case now.Sub(drive.Vanished) < incidentMemory:
			problems = append(problems, fmt.Sprintf("%s has vanished", drive))
		case now.Sub(drive.LastError) < incidentMemory:
			problems = append(problems, fmt.Sprintf("%s reports %d media errors", drive, drive.MediaErrors))
		}
	}
	return problems
}

// LoadInventory reads what Save has written. Without a file, the inventory is empty.
func LoadInventory(path string) (Inventory, error) {
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	var known Inventory
	err = json.Unmarshal(data, &known)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	return known, nil
}

// Save replaces the file with the inventory.
func (known Inventory) Save(path string) error {
	return durable.FileSystem{}.WriteJSON(path, known)
}

package vm

import (
	"encoding/json"
	"fmt"
	"strings"

	"vmctl/vm/specs"
)

// DiskError is a failed request of a guest to one of its disks.
type DiskError struct {
	Operation string `json:"operation"` // read or write
	Reason    string `json:"reason"`    // strerror's text
	Node      string `json:"node-name"`
}

// parseDiskError decodes a BLOCK_IO_ERROR event. ok is false for a lack of space or quota, and for a
// CD-ROM drive, whose medium is not replicated like a disk.
func parseDiskError(data json.RawMessage) (failure DiskError, ok bool) {
	var event struct {
		DiskError
		Device  string `json:"device"`
		NoSpace bool   `json:"nospace"`
	}
	if json.Unmarshal(data, &event) != nil {
		return DiskError{}, false
	}
	return event.DiskError, !event.NoSpace && !strings.Contains(strings.ToLower(event.Reason), "quota") && !strings.HasPrefix(event.Device, cdromDrivePrefix)
}

// String returns the error as a phrase for messages.
func (e DiskError) String() string {
	return fmt.Sprintf("QEMU could not %s: %s", e.Operation, e.Reason)
}

// errorPolicy returns the device options that pause the guest when a disk request fails, so that the
// guest does not see the error and can fail over. A read error reaches an unprotected guest, which
// could otherwise never get past a bad sector.
func errorPolicy(s specs.Spec, d specs.Disk) string {
	if s.Protection.Level == specs.ProtectNone && !d.IsShared() {
		return "werror=stop"
	}
	return "werror=stop,rerror=stop"
}

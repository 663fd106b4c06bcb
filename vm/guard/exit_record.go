package guard

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"time"
)

// ExitReason states why QEMU exited or never started.
type ExitReason string

// Values of ExitRecord.Reason.
const (
	ReasonExited             ExitReason = "exited"     // exited on its own or by a signal from outside the guard
	ReasonRevoked            ExitReason = "revoked"    // killed because its lease was revoked
	ReasonKilled             ExitReason = "killed"     // killed on request
	ReasonKilledAtExpiry     ExitReason = "isolated"   // killed because its lease expired and its LeaseExpiryPolicy is KillOnLeaseExpiry
	ReasonTerminated         ExitReason = "terminated" // terminated by Terminate or by a signal to the guard
	ReasonExpiredBeforeStart ExitReason = "expired"    // not started because the lease had already expired
	ReasonStartFailed        ExitReason = "failed"     // not started; see ExitRecord.Message
)

// ExitRecord describes how QEMU exited. The guard writes it to the file LaunchConfig.ExitPath.
type ExitRecord struct {
	LaunchID string        `json:"launch_id"`
	Guest    GuestIdentity `json:"guest"`
	Epoch    uint64        `json:"epoch"`
	PID      int           `json:"pid"`
	Code     int           `json:"code"`   // exit status, or -1 if QEMU was killed by a signal
	Signal   int           `json:"signal"` // 0 if QEMU exited normally
	Time     time.Time     `json:"time"`
	Reason   ExitReason    `json:"reason"`
	Message  string        `json:"message,omitempty"` // why QEMU could not be started
	Output   string        `json:"output,omitempty"`  // last lines of QEMU's output
}

func (r *ExitRecord) String() string {
	var b strings.Builder
	switch {
	case r.Message != "":
		fmt.Fprintf(&b, "not started: %s", r.Message)
	case r.Signal != 0:
		fmt.Fprintf(&b, "QEMU (pid %d) ended by signal %d (%s)", r.PID, r.Signal, syscall.Signal(r.Signal))
	default:
		fmt.Fprintf(&b, "QEMU (pid %d) exited with status %d", r.PID, r.Code)
	}
	if r.Reason != ReasonExited && r.Message == "" {
		fmt.Fprintf(&b, ", %s", r.Reason)
	}
	if r.Output != "" {
		fmt.Fprintf(&b, "; its last output:\n%s", strings.TrimRight(r.Output, "\n"))
	}
	return b.String()
}

// readExitRecord reads an exit record. A missing file means that the guest is still running or its
// guard was killed.
func readExitRecord(path string) (ExitRecord, error) {
	var r ExitRecord
	data, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(data, &r)
	}
	if err != nil {
		return ExitRecord{}, fmt.Errorf("read exit record: %w", err)
	}
	return r, nil
}

func writeExitRecord(path string, r *ExitRecord) error {
	data, err := json.MarshalIndent(r, "", "  ")
	if err == nil {
		err = writeFileAtomic(path, data)
	}
	if err != nil {
		return fmt.Errorf("write exit record: %w", err)
	}
	return nil
}

// tail returns up to the last 2 KiB of the file after offset from. The result is only used in
// messages, so errors yield "".
func tail(path string, from int64) string {
	const limit = 2 << 10
	f, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return ""
	}
	if from > info.Size() {
		from = 0 // the file was truncated
	}
	from = max(from, info.Size()-limit)
	data, err := io.ReadAll(io.NewSectionReader(f, from, limit))
	if err != nil {
		return ""
	}
	return strings.ToValidUTF8(string(data), "\uFFFD")
}

// fileSize returns the size of a file, or 0 if the file does not exist.
func fileSize(path string) int64 {
	info, err := os.Stat(path)
	if err != nil {
		return 0
	}
	return info.Size()
}

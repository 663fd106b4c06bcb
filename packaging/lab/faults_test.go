package lab

import (
	"os"
	"testing"
)

// A PID that names no single process is an error. Signal 0 is never delivered, so a regression
// harms no process.
func TestSignalProcessNeedsAProcess(t *testing.T) {
	if err := SignalProcess(0, 0); err == nil {
		t.Error("PID 0 was accepted")
	}
	if err := SignalProcess(os.Getpid(), 0); err != nil {
		t.Error(err)
	}
}

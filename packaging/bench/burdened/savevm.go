package burdened

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"vmctl/vm/qmp"
)

// MeasureSaveVM takes a QEMU internal snapshot with savevm and deletes it again. It returns the
// guest's downtime in milliseconds and the size of the saved VM state in bytes.
func (g *BenchmarkGuest) MeasureSaveVM(ctx context.Context) (downtimeMillis float64, stateBytes int64, err error) {
	downtimeMillis, stateBytes, err = g.MeasureSaveVMKeepingSnapshot(ctx)
	return downtimeMillis, stateBytes, errors.Join(err, g.RunHMP(ctx, "delvm bench"))
}

// MeasureSaveVMKeepingSnapshot is like MeasureSaveVM, but keeps the snapshot under the name "bench".
func (g *BenchmarkGuest) MeasureSaveVMKeepingSnapshot(ctx context.Context) (downtimeMillis float64, stateBytes int64, err error) {
	return g.MeasureInternalSnapshot(ctx, func() error { return g.RunHMP(ctx, "savevm bench") })
}

// MeasureInternalSnapshot is like MeasureSaveVMKeepingSnapshot, but calls save to trigger the
// snapshot, for example through libvirt.
func (g *BenchmarkGuest) MeasureInternalSnapshot(ctx context.Context, save func() error) (downtimeMillis float64, stateBytes int64, err error) {
	events, cancel := g.Monitor.Events()
	defer cancel()
	if err := save(); err != nil {
		return 0, 0, err
	}
	stop, err := qmp.WaitEvent(ctx, events, qmp.MatchEvent("STOP"))
	if err != nil {
		return 0, 0, err
	}
	resume, err := qmp.WaitEvent(ctx, events, qmp.MatchEvent("RESUME"))
	if err != nil {
		return 0, 0, err
	}
	var nodes []struct {
		Image struct {
			Snapshots []struct {
				Size int64 `json:"vm-state-size"`
			}
		}
	}
	if err := g.Monitor.Execute(ctx, "query-named-block-nodes", map[string]any{"flat": true}, &nodes); err != nil {
		return 0, 0, err
	}
	for _, n := range nodes {
		for _, s := range n.Image.Snapshots {
			stateBytes = max(stateBytes, s.Size)
		}
	}
	return float64(resume.Time.Sub(stop.Time).Microseconds()) / 1000, stateBytes, nil
}

// RunHMP runs a human monitor (HMP) command that prints nothing on success. Any output is returned
// as an error.
func (g *BenchmarkGuest) RunHMP(ctx context.Context, command string) error {
	var output json.RawMessage
	err := g.Monitor.Execute(ctx, "human-monitor-command", map[string]any{"command-line": command}, &output)
	if text := strings.Trim(string(output), "\""); err == nil && text != "" {
		err = fmt.Errorf("%s: %s", command, text)
	}
	return err
}

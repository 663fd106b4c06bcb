//go:build long

package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"vmctl/vm/qmp"
)

// dyingMonitor simulates an agent that dies after a number of QMP commands.
type dying struct {
	qmp.Executor
	left int
}

var errDead = errors.New("the agent has ended")

func (d *dying) Execute(ctx context.Context, command string, args, reply any) error {
	if d.left == 0 {
		return errDead
	}
	d.left--
	return d.Executor.Execute(ctx, command, args, reply)
}

// TestRelocationInterruptedAnywhere kills the agent after each command of a relocation in turn. The
// next agent must end up with the disk in the recorded file and no other file open.
func TestCutAnywhere(t *testing.T) {
	b := newBench(t)
	kept := map[bool]int{}
	for commands := 0; ; commands++ {
		b.write()
		was, to := b.record, filepath.Join(b.dir, fmt.Sprintf("%d.raw", commands))
		b.make(to, "raw")
		_, err := b.move(BlocksDisk{Monitor: &dying{b.qemu, commands}, Device: blocksDevice}, to, "raw")
		if err != nil && !errors.Is(err, errDead) {
			t.Fatalf("after %d commands: %v", commands, err)
		}
		if is, _, err := (BlocksDisk{Monitor: b.qemu, Device: blocksDevice}).Settle(t.Context(), b.record); err != nil || is != b.record {
			t.Fatalf("cut after %d commands: in %s, not %s: %v", commands, is, b.record, err)
		}
		b.write()
		b.holds(fmt.Sprintf("cut after %d commands", commands))
		kept[b.record == was]++
		for _, path := range []string{was, to} {
			if path != b.record {
				if err := os.Remove(path); err != nil {
					t.Fatal(err)
				}
			}
		}
		if err == nil {
			break
		}
	}
	t.Logf("the disk stayed %d times and moved %d times", kept[true], kept[false])
	if kept[true] < 10 || kept[false] < 5 {
		t.Error("it was not cut where it matters")
	}
}

package tpmrelay

import (
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"
)

// TestCommitIsReplicatedBeforeResponse uses a FIFO, which shows when the relay looks at the replicated state.
func TestCommitIsReplicatedBeforeResponse(t *testing.T) {
	tpm := startTPM(t, filepath.Join(t.TempDir(), "state"))
	config := tpm.relay.config
	must(t, os.WriteFile(config.HoldMarker, nil, 0o600))
	must(t, unix.Mkfifo(config.ReplicatedState, 0o600))

	var isReplicated atomic.Bool
	go func() {
		fifo, err := os.OpenFile(config.ReplicatedState, os.O_WRONLY, 0)
		if err != nil {
			return
		}
		defer fifo.Close()

		state, _ := os.ReadFile(config.DurableState)
		_, err = fifo.Write(state)
		isReplicated.Store(err == nil)
	}()

	tpm.execute(readIndex)
	if isReplicated.Load() {
		t.Fatal("a read waits for the replica")
	}

	tpm.mustExecute(defineIndex)
	if !isReplicated.Load() {
		t.Error("the guest learns of a change that the replica lacks")
	}
}

func TestHoldEndsWithTheReplicationOrItsMarker(t *testing.T) {
	tpm := startTPM(t, filepath.Join(t.TempDir(), "state"))
	config := tpm.relay.config
	before, err := os.ReadFile(config.DurableState)
	must(t, err)
	tpm.mustExecute(defineIndex)
	after, err := os.ReadFile(config.DurableState)
	must(t, err)

	for _, step := range []struct {
		path, content string
		isHeld        bool
	}{
		{config.ReplicatedState, "header" + string(before), false},
		{config.HoldMarker, "", true},
		{config.ReplicatedState, "header" + string(after), false},
	} {
		must(t, os.WriteFile(step.path, []byte(step.content), 0o600))
		if tpm.relay.mustHold() != step.isHeld {
			t.Errorf("after a write to %s, the response is held: %t", step.path, !step.isHeld)
		}
	}
}

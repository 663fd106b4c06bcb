package guest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"

	"vmctl/node/state"
	"vmctl/store/durable"
)

// A node takes a removed host's guest without a promotion only to unlock or remove it. Its copy of the disks has passed no check,
// so it must not become the guest's disks.

// givenUpFile holds the LocalState.Epoch of that copy. A promotion or a restore raises the epoch, and so ends the file's effect.
func givenUpFile(g *state.Guest) string { return filepath.Join(g.Layout.State, "given-up") }

// GiveUpCopy durably keeps this node's copy of the disks from being run, replicated or captured once this node owns the guest.
func (g *Guest) GiveUpCopy() error {
	local := g.State().LocalState()
	if !local.HasDisks() {
		return nil
	}

	err := durable.FileSystem{}.WriteFile(givenUpFile(g.Guest), []byte(strconv.FormatUint(local.Epoch, 10)))
	if err != nil {
		return fmt.Errorf("give up the copy of %s: %w", g.Name(), err)
	}
	return nil
}

// GivenUpCopy applies after GiveUpCopy.
func GivenUpCopy(_ context.Context, g *Guest, attempt string) error {
	return refuseIfGivenUp(g.Guest, attempt)
}

func refuseIfGivenUp(g *state.Guest, attempt string) error {
	now := g.State()
	local := now.LocalState()
	if !now.IsOwner() || !local.HasDisks() || now.PendingFailover() != nil || now.PendingRestore() != nil {
		return nil
	}

	epoch, err := os.ReadFile(givenUpFile(g))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("%s %s: %w", attempt, g.Name(), err)
	case string(epoch) != strconv.FormatUint(local.Epoch, 10):
		return nil
	}
	return refuse(g, attempt, "its disks were lost with a removed host, and node %s has only an incomplete or outdated copy", g.NodeName()).
		WithHint("Save that copy if you need it (by default it is in %s). Then remove the guest, and restore a backup.", g.Layout.DisksDir())
}

package state

import (
	"fmt"
	"os"

	"vmctl/node/events"
	"vmctl/vm/disk"
)

// DisposeOfRemovedTPM deletes this node's copy of swtpm's state if the guest has no TPM any more, because it holds the TPM's secrets.
// A state with changes that never reached the TPM's disk is kept, like that disk. After a failure, the next call tries again.
func (g *Guest) DisposeOfRemovedTPM(journal *events.Journal) {
	if g.Spec().HasTPM() || disk.IsMissing(string(g.Layout.TPMStateDir())) {
		return
	}

	g.DeleteTPMState(journal, true)
}

// DeleteTPMState deletes this node's copy of swtpm's state, and logs a failure. With keepsUnsaved, a state with changes that never
// reached the TPM's disk is moved out of the guest's directory instead.
func (g *Guest) DeleteTPMState(journal *events.Journal, keepsUnsaved bool) {
	var err error
	if keepsUnsaved {
		err = g.keepUnsavedTPMState(journal)
	}
	if err == nil {
		err = os.RemoveAll(string(g.Layout.TPMStateDir()))
	}
	if err != nil {
		g.Log.Warn("cannot delete the files of the guest's former TPM; will retry", "error", err)
	}
}

func (g *Guest) keepUnsavedTPMState(journal *events.Journal) error {
	dir := g.Layout.TPMStateDir()
	if !dir.HasUnsavedChanges() {
		return nil
	}

	path, err := g.pathInRemovedDir("tpm", "permall")
	if err != nil {
		return err
	}
	err = dir.MoveStateTo(path)
	if err != nil {
		return err
	}

	text := fmt.Sprintf("the last state of the former TPM of %s is kept in %s on node %s until you delete it", g.Name(), path, g.NodeName())
	journal.Record(events.Info, "disk-removed", g.Name(), text)
	journal.Flush()
	return nil
}

package guest

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"vmctl/node/records"
	"vmctl/node/state"
)

// Membership names this node's cluster and peer, for the label files (records.Label) in guest
// directories.
type Membership struct{ Cluster, Peer string }

// labelInputs holds the values on which a label depends, to detect when it must be rewritten.
type labelInputs struct {
	membership     Membership
	epoch, version uint64 // epoch and version of the guest record
	localEpoch     uint64 // last epoch in which the guest ran here
	replica        bool
	moved          string
}

// WriteLabels updates the label file (records.Label) in the directory of every guest on this node.
func (a *Manager) WriteLabels(membership Membership) {
	for _, g := range a.List() {
		if err := g.WriteLabel(membership); err != nil {
			g.Log.Warn("cannot write the label in the guest's directory", "error", err)
		}
	}
}

// WriteLabel writes the label file, which describes the guest whose files are in the directory, if
// its content has changed. A guest without a directory has no label.
func (g *Guest) WriteLabel(membership Membership) error {
	return g.WithStoreLock(func(s state.State) error {
		inputs := labelInputs{membership, s.Record().Epoch, s.Record().Version, s.Local().Epoch, s.Local().Replica, fmt.Sprint(s.Local().Moved, s.Local().UserFiles)}
		if s.Removed() || inputs == g.lastLabel {
			return nil
		}
		if _, err := os.Stat(g.Layout.State); errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		err := g.labelOf(s, membership).Write(g.Layout.State)
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil {
			g.lastLabel = inputs
		}
		return err
	})
}

func (g *Guest) labelOf(s state.State, membership Membership) records.Label {
	return records.Label{
		UUID: g.ID, Node: g.host.Name, Cluster: membership.Cluster, Peer: membership.Peer, Replica: s.Local().Replica, Epoch: s.Local().Epoch, Spec: s.Record().Spec,
		Moved: s.Local().Moved, UserFiles: s.Local().UserFiles, Filling: s.Record().Filling,
	}
}

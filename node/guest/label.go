package guest

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"vmctl/node/records"
	"vmctl/node/state"
)

// Membership names this node's cluster and peer, for the labels in guest directories.
type Whose struct{ Cluster, Peer string }

// labelInputs holds the values on which a label depends, to detect when it must be rewritten.
type labelled struct {
	whose          Whose
	epoch, version uint64 // of the guest record
	ran            uint64 // last epoch in which the guest ran here
	replica        bool
	moved          string
}

// WriteLabels updates the labels of all guests on this node.
func (a *All) Label(whose Whose) {
	for _, g := range a.List() {
		if err := g.Label(whose); err != nil {
			g.Log.Warn("the directory of the guest does not say what it is", "error", err)
		}
	}
}

// WriteLabel writes the label that identifies the files in the guest's directory, if its content
// has changed. A guest without a directory has no label.
func (g *Guest) Label(whose Whose) error {
	return g.Hold(func(s state.State) error {
		now := labelled{whose, s.Record.Epoch, s.Record.Version, s.Place.Epoch, s.Place.Replica, fmt.Sprint(s.Place.Moved, s.Place.UserFiles)}
		if s.Gone || now == g.labelled {
			return nil
		}
		if _, err := os.Stat(g.Layout.State); errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		err := g.labelOf(s, whose).Write(g.Layout.State)
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil {
			g.labelled = now
		}
		return err
	})
}

func (g *Guest) labelOf(s state.State, whose Whose) records.Label {
	return records.Label{
		UUID: g.ID, Node: g.host.Name, Cluster: whose.Cluster, Peer: whose.Peer, Replica: s.Place.Replica, Epoch: s.Place.Epoch, Spec: s.Record.Spec,
		Moved: s.Place.Moved, UserFiles: s.Place.UserFiles, Filling: s.Record.Filling,
	}
}

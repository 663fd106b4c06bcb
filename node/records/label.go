package records

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"vmctl/store/durable"
	"vmctl/vm/specs"
)

// GuestMetadataFile is a file in a guest's directory that describes the guest. It makes the directory
// self-contained, so that a node that has lost its database can register the guest again.
type GuestMetadataFile struct {
	UUID    string     `json:"uuid"`
	Node    string     `json:"node"`              // the node that owns the directory
	Cluster string     `json:"cluster,omitempty"` // the ID of that node's cluster
	Peer    string     `json:"peer,omitempty"`    // the guest's partner on that node
	Replica bool       `json:"replica,omitempty"` // the disks are or were a replica; see LocalState.Replica
	Epoch   uint64     `json:"epoch,omitempty"`   // the epoch in which the guest last ran here; see LocalState.Epoch
	LeftTo  string     `json:"left,omitempty"`    // the node that kept the guest when this one left the cluster
	Spec    specs.Spec `json:"spec"`
	// LacksSecrets is set if Spec has placeholders for its secrets; see Guest.LacksSecrets.
	LacksSecrets bool `json:"lacks_secrets,omitempty"`

	Relocated []RelocatedDisk        `json:"moved,omitempty"`      // disks that are not at their default path
	UserFiles []UserSuppliedDiskFile `json:"user_files,omitempty"` // disk files that the user supplied with path=

	InstantRestore *InstantRestore `json:"filling,omitempty"` // the instant restore that is streaming the disks, if any

	// MarksReplication is set if the writer keeps a file beside the disks of a guest that has a second site, so that its absence has a meaning.
	MarksReplication bool `json:"marks_replication,omitempty"`
}

// GuestMetadataFileName is the name of the metadata file in a guest's directory.
const GuestMetadataFileName = "guest.json"

// IsReplicaOfPeersGuest reports whether the directory holds a replica of another node's guest, from which the
// guest has never run on this node.
func (l GuestMetadataFile) IsReplicaOfPeersGuest() bool { return l.Replica && l.Epoch == 0 }

// LocalState returns the local state that the metadata file records.
func (l GuestMetadataFile) LocalState() LocalState {
	return LocalState{Replica: l.Replica, Epoch: l.Epoch, Relocated: l.Relocated, UserFiles: l.UserFiles}
}

// Write durably stores the metadata file in dir. It returns fs.ErrNotExist if dir does not exist.
func (l GuestMetadataFile) Write(dir string) error {
	data, err := json.MarshalIndent(l, "", "  ")
	if err != nil {
		return fmt.Errorf("label %s: %w", dir, err)
	}
	// An agent writes the metadata files of all its guests at startup, and most are already correct.
	if old, err := os.ReadFile(filepath.Join(dir, GuestMetadataFileName)); err == nil && string(old) == string(data)+"\n" {
		return nil
	}
	err = durable.FileSystem{}.WriteFile(filepath.Join(dir, GuestMetadataFileName), append(data, '\n'))
	if err != nil {
		return fmt.Errorf("label %s: %w", dir, err)
	}
	return nil
}

// ReadGuestMetadataFile reads the metadata file in dir. It returns fs.ErrNotExist if there is none.
func ReadGuestMetadataFile(dir string) (l GuestMetadataFile, err error) {
	data, err := os.ReadFile(filepath.Join(dir, GuestMetadataFileName))
	if err == nil {
		err = json.Unmarshal(data, &l)
	}
	if err != nil {
		return GuestMetadataFile{}, fmt.Errorf("read the guest label in %s: %w", dir, err)
	}
	return l, nil
}

// RemoveGuestMetadataFile deletes the metadata file in dir, so that the remains of a guest being
// removed are not mistaken for a guest.
func RemoveGuestMetadataFile(dir string) error {
	if err := os.Remove(filepath.Join(dir, GuestMetadataFileName)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove a guest's label: %w", err)
	}
	return nil
}

package guest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/disk"
)

// ClusterMembership names this node's cluster and, in a pair, its peer, for the metadata files
// (records.GuestMetadataFile) in guest directories.
type ClusterMembership struct{ Cluster, Peer string }

// metadataInputs holds the values on which a metadata file depends, to detect when it must be rewritten.
type metadataInputs struct {
	membership     ClusterMembership
	epoch, version uint64 // epoch and version of the guest record
	localEpoch     uint64 // last ownership epoch in which the guest ran on this node
	lacksSecrets   bool   // one version of the record can arrive without and with its secrets
	replica        bool
	moved          string
}

// MetadataFile writes the file that describes a guest in its directory.
type MetadataFile struct {
	guest *state.Guest

	lastPaths    string         // what the mounts were last recorded for; only WriteGuestMetadataFiles uses it
	lastMetadata metadataInputs // what the file was last written from; guarded by WithRecordWritesBlocked
}

// WriteGuestMetadataFiles updates the metadata file (records.GuestMetadataFile) in the directory of
// every guest on this node, and the record of its disks' mounts.
func (a *Manager) WriteGuestMetadataFiles(membership ClusterMembership) {
	for _, g := range a.List() {
		if err := g.Metadata.refresh(membership); err != nil {
			g.Log.Warn("cannot write the label in the guest's directory", "error", err)
		}
		if err := g.Metadata.recordMounts(); err != nil {
			g.Log.Warn("cannot record the mounts of the guest's disks", "error", err)
		}
	}
}

// DistrustDirectory makes this node forget what it has written into the guest's directory, whose drive was away and may be new.
func (g *Guest) DistrustDirectory() error {
	err := os.MkdirAll(g.Layout.State, 0o700)
	if err != nil {
		return err
	}

	forgetLabel := func(state.State) error {
		g.Metadata.lastMetadata = metadataInputs{membership: g.Metadata.lastMetadata.membership}
		return nil
	}
	return errors.Join(
		disk.SyncDirectory(filepath.Dir(g.Layout.State)),
		g.Ledger().InvalidateStored("the drive of the guest's directory was detached"),
		g.WithRecordWritesBlocked(forgetLabel),
		g.RecordDiskMounts(),
	)
}

func (mf *MetadataFile) recordMounts() error {
	local := mf.guest.State().LocalState()
	paths := fmt.Sprint(local.Relocated, local.FormerLocations, local.UserFiles, mf.guest.IsRunning())
	if paths == mf.lastPaths {
		return nil
	}

	err := mf.guest.RecordDiskMounts()
	if err == nil {
		mf.lastPaths = paths
	}
	return err
}

// WriteMetadataFile writes the metadata file, which describes the guest whose files are in the
// directory, if its content has changed. A guest without a directory has no metadata file.
func (mf *MetadataFile) WriteMetadataFile(membership ClusterMembership) error {
	return mf.write(context.Background(), membership)
}

// metadataTimeout limits how long the periodic upkeep of the file blocks the guest's record if the drive hangs.
const metadataTimeout = 2 * time.Second

// refresh is WriteMetadataFile for a caller that comes again.
func (mf *MetadataFile) refresh(membership ClusterMembership) error {
	ctx, cancel := context.WithTimeout(context.Background(), metadataTimeout)
	defer cancel()
	return mf.write(ctx, membership)
}

// access calls do, which uses the file, after all earlier calls have ended. If ctx ends first, do may still finish later.
func (mf *MetadataFile) access(ctx context.Context, do func() error) error {
	path := filepath.Join(mf.guest.Layout.State, records.GuestMetadataFileName)
	_, err := disk.WithinDeadline(ctx, path, func() (struct{}, error) { return struct{}{}, do() })
	return err
}

func (mf *MetadataFile) write(ctx context.Context, membership ClusterMembership) error {
	g := mf.guest
	return g.WithRecordWritesBlocked(func(s state.State) error {
		record, local := s.Record(), s.LocalState()
		inputs := metadataInputs{
			membership, record.Epoch, record.Version, local.Epoch, record.LacksSecrets, local.Replica, fmt.Sprint(local.Relocated, local.UserFiles),
		}
		if s.Removed() || inputs == mf.lastMetadata {
			return nil
		}
		err := mf.access(ctx, func() error {
			if _, err := os.Stat(g.Layout.State); errors.Is(err, fs.ErrNotExist) {
				return err
			}
			return mf.metadataOf(s, membership).Write(g.Layout.State)
		})
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil {
			mf.lastMetadata = inputs
		}
		return err
	})
}

func (mf *MetadataFile) metadataOf(s state.State, membership ClusterMembership) records.GuestMetadataFile {
	spec := s.Record().Spec
	lacksSecrets := s.Record().LacksSecrets
	if lacksSecrets { // a directory that the user has brought here may have their last copy
		old, err := records.ReadGuestMetadataFile(mf.guest.Layout.State)
		if err == nil && old.UUID == mf.guest.ID && !old.LacksSecrets {
			spec = spec.WithSecrets(old.Spec.Secrets())
			lacksSecrets = false
		}
	}

	return records.GuestMetadataFile{
		UUID: mf.guest.ID, Node: mf.guest.NodeName(), Cluster: membership.Cluster, Peer: membership.Peer,
		Replica: s.LocalState().Replica, Epoch: s.LocalState().Epoch, Spec: spec, LacksSecrets: lacksSecrets,
		Relocated: s.LocalState().Relocated, UserFiles: s.LocalState().UserFiles, InstantRestore: unfinishedRestore(s.Record()),
		MarksReplication: true,
	}
}

// WithholdSecrets replaces the secrets in the metadata file with placeholders. Another host must have them.
func (mf *MetadataFile) WithholdSecrets() error {
	ctx, cancel := context.WithTimeout(context.Background(), metadataTimeout)
	defer cancel()
	return mf.guest.WithRecordWritesBlocked(func(s state.State) error {
		if s.Removed() || !s.Record().LacksSecrets {
			return nil
		}
		return mf.access(ctx, func() error { return removeSecretsFromLabel(mf.guest.Layout.State) })
	})
}

func removeSecretsFromLabel(dir string) error {
	label, err := records.ReadGuestMetadataFile(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil || label.LacksSecrets {
		return err
	}

	label.Spec = label.Spec.WithoutSecrets()
	label.LacksSecrets = true
	return label.Write(dir)
}

// unfinishedRestore counts a pending protection as the rest of an instant restore, because the metadata file has no operations.
func unfinishedRestore(record records.Guest) *records.InstantRestore {
	if pending, isPending := record.PendingProtection(); isPending && record.InstantRestore == nil {
		return &records.InstantRestore{Complete: true, Protection: *pending.Protection, OnCrash: pending.OnCrash, Failback: pending.Failback}
	}
	return record.InstantRestore
}

// LabelAsLeft records in the guest's directory that this node leaves the guest to its owner, so that `vm register` never
// starts a second copy. It fails with os.ErrNotExist if there is no directory.
func (mf *MetadataFile) LabelAsLeft() error {
	g := mf.guest
	return g.WithRecordWritesBlocked(func(s state.State) error {
		return mf.access(context.Background(), func() error {
			label := mf.metadataOf(s, mf.lastMetadata.membership)
			label.LeftTo = g.OwnerName()
			return label.Write(g.Layout.State)
		})
	})
}

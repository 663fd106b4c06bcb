package snapshots

import (
	"bytes"
	"context"
	"os"
	"slices"
	"strings"

	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm/specs"
)

// This file has what the services share whose guests run from a stored snapshot, or read one.

// StreamFrom returns the record of a new guest that reads its disks from a store. It protects the snapshot from deletion.
func StreamFrom(snap snapshot.Snapshot, storeName string) *records.InstantRestore {
	from := records.InstantRestore{Target: storeName, Backup: snap.ID, Key: snap.Key, Time: snap.Time, Protection: snap.Spec.Protection, Bytes: snap.Bytes}
	if snap.Spec.Restart.OnCrash == specs.OnCrashResumeCheckpoint { // resuming after a crash needs checkpoints, which a streaming guest lacks
		from.OnCrash = specs.OnCrashResumeCheckpoint
	}
	if snap.Spec.Recovery.Failback == specs.FailbackWhenSynced {
		from.Failback = specs.FailbackWhenSynced
	}
	flash, _ := snap.Spec.FirmwareDisk()
	for _, d := range snap.Disks {
		if d.Name != flash.Name { // see createWithOverlays
			from.Disks = append(from.Disks, records.DiskSize{Name: d.Name, Size: d.Size})
		}
	}
	return &from
}

// ReaderOf returns a guest that streams its disks from a snapshot or has one of them attached, or nil.
func ReaderOf(guests *guest.Manager, snapshotID string) *guest.Guest {
	for _, g := range guests.List() {
		record := g.State().Record()
		if from := record.InstantRestore; from != nil && !from.Complete && from.Backup == snapshotID ||
			slices.ContainsFunc(record.Spec.Attachments, func(a specs.Attachment) bool { return a.Snapshot == snapshotID }) {
			return g
		}
	}
	return nil
}

// LoginPrompt is the console output that shows that a guest has booted.
const LoginPrompt = "login:"

// HasBooted reports whether the guest agent responds or the serial console log contains marker.
func HasBooted(g *guest.Guest, marker string) bool {
	if HasGuestAgent(g) {
		return true
	}
	console, err := os.ReadFile(g.Layout.SerialLogPath())
	return err == nil && bytes.Contains(console, []byte(marker))
}

// MinIDPrefix is how much of an ID a user must give to attach a disk.
const MinIDPrefix = 8

// Stored is a snapshot whose disks can be attached. Its fields are those of specs.Attachment.
type Stored struct {
	Store, Guest, ID string
	Disks            []snapshot.Disk
}

// IsMeantBy reports whether a user means a snapshot: by its ID, by the name of a snapshot of g, or as GUEST/NAME.
func IsMeantBy(reference string, g *guest.Guest, snap snapshot.Snapshot, guestName string) bool {
	return len(reference) >= MinIDPrefix && strings.HasPrefix(snap.ID, strings.ToUpper(reference)) ||
		snap.VM == g.ID && snap.Name == reference || guestName+"/"+snap.Name == reference
}

// DiskReader reads an attached disk. Read may be called concurrently.
type DiskReader struct {
	Read  func(ctx context.Context, p []byte, offset int64) error
	Close func()
}

// OpenDiskReader opens a disk of a snapshot.
func OpenDiskReader(ctx context.Context, store *snapshot.Store, snapshotKey, diskName string) (*DiskReader, error) {
	stream, err := store.OpenDisk(ctx, snapshotKey, diskName)
	if err != nil {
		return nil, err
	}
	return &DiskReader{Close: func() {}, Read: func(ctx context.Context, p []byte, offset int64) error {
		_, err := stream.WithContext(ctx).ReadAt(p, offset)
		return err
	}}, nil
}

// FindStored implements attachments.Archive.
func (s *Service) FindStored(ctx context.Context, g *guest.Guest, reference string) (found []Stored, _ error) {
	list, err := s.list(ctx)
	for _, snap := range list {
		if !snap.Passing && IsMeantBy(reference, g, snap.Snapshot, CurrentName(s.Guests.Get(snap.VM), snap.Spec.Name)) {
			found = append(found, Stored{Guest: snap.VM, ID: snap.ID, Disks: snap.Disks})
		}
	}
	return found, err
}

// OpenAttached implements attachments.Archive.
func (s *Service) OpenAttached(ctx context.Context, a specs.Attachment) (*DiskReader, error) {
	if a.Store != "" {
		return nil, nil
	}
	list, err := s.list(ctx)
	if i := slices.IndexFunc(list, func(snap storedSnapshot) bool { return snap.ID == a.Snapshot }); i >= 0 {
		return OpenDiskReader(ctx, list[i].store, list[i].Key, a.Disk)
	}
	return nil, err
}

// attacherOf returns a guest that reads a disk from the hosts' copy of a snapshot, or nil.
func (s *Stores) attacherOf(snap storedSnapshot) *guest.Guest {
	for _, g := range s.Guests.List() {
		if slices.ContainsFunc(g.Spec().Attachments, func(a specs.Attachment) bool { return a.Snapshot == snap.ID && a.Store == "" }) {
			return g
		}
	}
	return nil
}

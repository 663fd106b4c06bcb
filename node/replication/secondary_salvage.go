package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm/disk"
)

// If the owner is lost for good, an operator may promote a damaged replica. It stays closed until this node owns the guest, so that
// a refused promotion leaves nothing that could take over by itself.

var errReplicaEdited = errors.New("an image of the replica was modified outside of vmctl")

// DamageToAccept returns what an operator has to accept before the replica is promoted, or nil. It relies on the last examination.
func (s *Secondary) DamageToAccept(ctx context.Context) error {
	now := s.guest.State()
	if now.LocalState().Prepared == 0 {
		return nil
	}
	damage := s.knownDamage()
	if damage != nil || now.ShouldRun() || now.IsOwner() {
		return damage
	}

	edited, _ := hasEditedImages(ctx, s.guest) // a missing image is known damage
	if edited {
		return errReplicaEdited
	}
	return nil
}

// AcceptDamage lets the next promotion boot the guest from whatever the images contain. The owner's return revokes that.
func (s *Secondary) AcceptDamage() error {
	local := s.guest.State().LocalState()
	for _, d := range local.Disks {
		image := s.replicaImage(d.Name)
		_, isUserFile := local.UserSuppliedDiskFile(d.Name)
		size, _ := imageSize(image)
		if isUserFile && !disk.IsDevice(image) && size > d.Size {
			return fmt.Errorf("%s is larger than disk %s, and may hold other data: move it away, or cut it to %d bytes", image, d.Name, d.Size)
		}
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.DamageAccepted = true })
}

func (s *Secondary) revokeAcceptedDamage() error {
	if !s.guest.State().LocalState().DamageAccepted {
		return nil
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.DamageAccepted = false })
}

// salvage opens a replica whose damage was accepted. The former owner will compare all data. It can be repeated.
func (s *Secondary) salvage(ctx context.Context) error {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	local := s.guest.State().LocalState()
	if unmounted := s.unmountedDisk(); unmounted != "" {
		return errors.New(unmounted)
	}

	s.closeLocked()
	err := s.guest.Ledger().Invalidate("a damaged replica was promoted")
	if err != nil {
		return err
	}
	err = s.beginImageChanges()
	if err != nil {
		return err
	}
	for _, d := range local.Disks {
		err = restoreImageLength(ctx, s.replicaImage(d.Name), d.Size)
		if err != nil {
			return err
		}
	}

	err = s.openAsItIs(ctx) // with its undo logs, which can undo an incomplete resync
	if !isDamage(err) {
		return err
	}
	err = s.RemoveReplica()
	for _, d := range local.Disks {
		err = errors.Join(err, checkpoint.DiscardUndoLogs(s.undoBase(d.Name)))
	}
	if err != nil {
		return err
	}
	return s.openAsItIs(ctx)
}

// openAsItIs forgets all evidence of changes to the images, and opens the replica. The caller must hold s.replicaMu.
func (s *Secondary) openAsItIs(ctx context.Context) error {
	err := s.imageConfig(s.guest.State().LocalState()).ForgetImageChanges()
	if err != nil {
		return err
	}
	err = s.guest.UpdateLocalState(func(p *records.LocalState) { p.Inodes = nil })
	if err != nil {
		return err
	}

	s.opened = nil
	s.setDamage(nil)
	_, err = s.openLocked(ctx)
	return err
}

// restoreImageLength fills what is missing of an image with zeroes.
func restoreImageLength(ctx context.Context, path string, size int64) error {
	if !disk.IsDevice(path) && !disk.IsThinVolume(path) && disk.IsMissing(path) {
		dir := filepath.Dir(path)
		err := errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(path, nil, 0o600), disk.SyncDirectory(dir))
		if err != nil {
			return err
		}
	}
	return resizeImage(ctx, path, size)
}

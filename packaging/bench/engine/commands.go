package engine

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/native"
)

// commandTurns is how often a command that copies and its peer take turns.
const commandTurns = 3

// measureCommands times the commands that copy a disk, each beside the tool that a user would take instead.
func (s *site) measureCommands(ctx context.Context) error {
	guest, err := s.guestWithFiles(ctx)
	if err != nil {
		return err
	}

	err = s.measureCopies(ctx, guest, "running")
	if err != nil {
		return err
	}
	err = guest.Command(ctx, "kill")
	if err != nil {
		return err
	}
	err = s.measureCopies(ctx, guest, "stopped")
	if err != nil {
		return err
	}

	err = s.measureCreation(ctx, s.imagesOf(guest)[0])
	if err != nil {
		return err
	}
	err = s.measureSnapshotRestore(ctx, guest)
	if err != nil {
		return err
	}
	return s.measureInstantRestore(ctx)
}

// copier is a command that copies, and what removes its result.
type copier struct{ run, undo func() error }

// cp returns the peer of a clone and of a creation.
func (s *site) cp(ctx context.Context, image string) copier {
	target := filepath.Join(s.A.Dir(), "copy.raw")
	return copier{
		run:  func() error { return shell(ctx, `cp --reflink=auto --sparse=auto "$@"`, image, target) },
		undo: func() error { return os.Remove(target) },
	}
}

// guestMaker returns a command that creates the guest copy.
func (s *site) guestMaker(ctx context.Context, args ...string) copier {
	return copier{
		run:  func() error { return s.Vmctl(ctx, args...) },
		undo: func() error { return s.Vmctl(ctx, "vm", "rm", "copy", "--force") },
	}
}

func (s *site) measureCopies(ctx context.Context, guest *native.Managed, state string) error {
	image := s.imagesOf(guest)[0]
	clone := s.guestMaker(ctx, "vm", "clone", guest.Name, "copy", "--force")
	err := s.takeTurns(ctx, "clone of a "+state+" guest (s)", clone, "cp", s.cp(ctx, image))
	if err != nil {
		return err
	}

	target := filepath.Join(s.A.Dir(), "export.qcow2")
	remove := func() error { return os.Remove(target) }
	export := copier{func() error { return s.Vmctl(ctx, "export", guest.Name, target) }, remove}
	convert := copier{func() error { return shell(ctx, `qemu-img convert -U -f raw -O qcow2 "$@"`, image, target) }, remove}
	return s.takeTurns(ctx, "export of a "+state+" guest to qcow2 (s)", export, "qemu-img convert", convert)
}

func (s *site) measureCreation(ctx context.Context, disk string) error {
	image := filepath.Join(s.A.Dir(), "image.raw")
	err := shell(ctx, `cp "$@"`, disk, image)
	if err != nil {
		return err
	}

	flags := s.A.WithPlainProtection([]string{"--memory", "64M", "--kernel", s.kernel, "--force", "--disk", "image=" + image + ",format=raw"})
	create := s.guestMaker(ctx, append([]string{"vm", "create", "copy"}, flags...)...)
	err = s.takeTurns(ctx, "guest from a raw image (s)", create, "cp", s.cp(ctx, image))
	return errors.Join(err, os.Remove(image))
}

func (s *site) takeTurns(ctx context.Context, measure string, ours copier, peer string, theirs copier) error {
	for range commandTurns {
		var took [2]float64
		for i, c := range []copier{theirs, ours} {
			var err error
			took[i], err = s.timed(ctx, c.run)
			if err != nil {
				return err
			}
			err = c.undo()
			if err != nil {
				return err
			}
		}
		s.compare(measure, took[1], peer, took[0])
	}
	return nil
}

// measureSnapshotRestore starts the stopped guest. It changes one block of 64 KiB in a hundred.
func (s *site) measureSnapshotRestore(ctx context.Context, guest *native.Managed) error {
	err := guest.Command(ctx, "start")
	if err != nil {
		return err
	}
	err = guest.Protect(ctx, "restart")
	if err != nil {
		return err
	}
	err = s.Vmctl(ctx, "snapshot", "create", guest.Name, "before", "--no-memory")
	if err != nil {
		return err
	}
	err = s.awaitSnapshotOnPartner(ctx, guest)
	if err != nil {
		return err
	}
	err = guest.Cover(ctx, native.Writes{Size: 64 * kiB, Stride: 100 * 64 * kiB, Area: scaled[int64](giB), Depth: 4})
	if err != nil {
		return err
	}

	took, err := s.timed(ctx, func() error {
		err := s.Vmctl(ctx, "snapshot", "restore", guest.Name, "before", "--discard-current")
		if err != nil {
			return err
		}
		_, err = guest.Await(ctx, lab.ReplicaSynced)
		return err
	})
	if err != nil {
		return err
	}
	s.record("snapshot restore with 1 % changed, until protected (s)", took)
	return nil
}

// awaitSnapshotOnPartner keeps that copy out of the measurement.
func (s *site) awaitSnapshotOnPartner(ctx context.Context, guest *native.Managed) error {
	return lab.Eventually(ctx, partTimeout, func() error {
		snapshot, err := s.A.API().Snapshot(ctx, guest.Name, "before")
		if err == nil && len(snapshot.Nodes) < 2 {
			return fmt.Errorf("the snapshot is only on %v", snapshot.Nodes)
		}
		return err
	})
}

// measureInstantRestore restores 16 MiB on a disk of 4 TiB on the other host.
func (s *site) measureInstantRestore(ctx context.Context) error {
	disk := fmt.Sprintf("%dG,format=raw", scaled[int64](4096))
	guest, err := native.Create(ctx, s.Lab, s.kernel, "thin", "--memory", "64M", "--disk", disk)
	if err != nil {
		return err
	}
	err = guest.Cover(ctx, native.Writes{Size: miB, Area: 16 * miB, Depth: 4})
	if err != nil {
		return err
	}

	target := filepath.Join(s.B.Dir(), "nas")
	err = os.Mkdir(target, 0o755)
	if err != nil {
		return err
	}
	err = s.Vmctl(ctx, "backup", "target", "add", "nas", "dir:"+target, "--key-file", filepath.Join(s.Dir, "backup.key"))
	if err != nil {
		return err
	}
	err = s.Vmctl(ctx, "backup", "run", guest.Name, "--no-memory")
	if err != nil {
		return err
	}

	ordinary, err := s.timeRestore(ctx, guest.Name, "ordinary")
	if err != nil {
		return err
	}
	instant, err := s.timeRestore(ctx, guest.Name, "instant", "--instant")
	if err != nil {
		return err
	}
	s.compare("instant restore of 16 MiB on 4 TiB, until complete (s)", instant, "an ordinary restore", ordinary)
	return nil
}

// timeRestore restores a guest's backup on host b, until that has all of its disks.
func (s *site) timeRestore(ctx context.Context, original, name string, flags ...string) (float64, error) {
	restored := &native.Managed{Name: name, Owner: s.B}
	return s.timed(ctx, func() error {
		_, err := s.B.RunVmctl(ctx, append([]string{"backup", "restore", original, "--as", name, "--force"}, flags...)...)
		if err != nil {
			return err
		}

		return lab.Eventually(ctx, partTimeout, func() error {
			_, err := restored.Await(ctx, isComplete) // it asks more often, but gives up sooner
			return err
		})
	})
}

func isComplete(v api.VM) error {
	if v.Filling != nil {
		return fmt.Errorf("the disks are still being streamed: %+v", *v.Filling)
	}
	return nil
}

package storage

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/doctor"
	"vmctl/node/service"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/sandbox"
	"vmctl/vm/specs"
)

// The checks in this file apply when a user chooses storage. What is in use already keeps working, so they never stop a
// guest or a failover.

// probeTimeout leaves dead storage to the operation that uses it, which has a better message.
const probeTimeout = 5 * time.Second

// existingDir returns dir, or else its nearest parent that exists.
func existingDir(dir string) string {
	for disk.IsMissing(dir) && dir != filepath.Dir(dir) {
		dir = filepath.Dir(dir)
	}
	return dir
}

// probe returns the refusal of check, or nil if the storage does not answer.
func probe(ctx context.Context, dir string, check func() error) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	refusal, _ := disk.WithinDeadline(ctx, dir, func() (refusal, _ error) { return check(), nil })
	return refusal
}

// CheckSurvivesReboot refuses a directory in the host's memory. A host whose state directory is there forgets everything
// at a reboot, so it has nothing more to lose.
func (s *Service) CheckSurvivesReboot(ctx context.Context, operation, dir string) error {
	return probe(ctx, dir, func() error {
		if !disk.IsInMemory(existingDir(dir)) || disk.IsInMemory(s.StateDir) {
			return nil
		}
		return api.Errorf(api.Unsafe, "%s: %s is in the memory of node %s, so its content is lost when the host restarts", operation, dir, s.Node).
			WithHint("If a drive or a share belongs there, mount it. Otherwise use another directory, or --force.")
	})
}

// CheckSandbox refuses the disk files that would make QEMU run as root, or as Ceph's admin. They need not exist yet.
func (s *Service) CheckSandbox(ctx context.Context, operation string, paths ...string) error {
	for _, path := range paths {
		ceph, err := disk.ParseRBDPool(filepath.Dir(path))
		if err == nil && ceph.User == "" {
			name := s.pools.Of(path)
			return s.errNoCephUser(operation, name, ceph, s.pools.OrDefault("") == name)
		}

		err = probe(ctx, filepath.Dir(path), func() error { return checkSandboxGets(path) })
		if err != nil {
			return api.Errorf(api.Unsafe, "%s on node %s: %v", operation, s.Node, err)
		}
	}
	return nil
}

func checkSandboxGets(path string) error {
	if disk.IsRBD(path) || disk.IsDevice(path) {
		return nil
	}

	const othersReadAndWrite = 0o006
	info, err := os.Stat(path)
	if err == nil && info.Mode()&othersReadAndWrite == othersReadAndWrite {
		return nil
	}
	return sandbox.CheckDirectory(existingDir(filepath.Dir(disk.FollowSymlinks(path))))
}

// checkSectors refuses the storage that `vmctl doctor` would fail.
func checkSectors(ctx context.Context, operation string, isShared map[string]bool, disks ...string) error {
	for _, finding := range doctor.CheckSectors(ctx, isShared, disks) {
		if finding.Grade == doctor.GradeFailure {
			return api.Errorf(api.Unsafe, "%s: %s", operation, finding.Found).
				WithHint("Use storage with 512-byte sectors, or put a file system on it for a directory pool that is not shared. --force accepts the risk.")
		}
	}
	return nil
}

// checkReferences passes the images that refer to other files through their gate again, with the disks of this node's guests.
func (s *Service) checkReferences(ctx context.Context, spec specs.Spec, images vm.SourceImages) error {
	spec.Disks = slices.DeleteFunc(slices.Clone(spec.Disks), func(d specs.Disk) bool { return len(images[d.Name].ReferencedPaths) == 0 })
	_, err := vm.InspectSourceImages(ctx, spec, s.hardware.Host, s.Guests.UsedDiskPaths("")...)
	return service.SpecError(err)
}

// admitUserDisks checks the storage of a guest's new path= disks.
func (s *Service) admitUserDisks(ctx context.Context, spec specs.Spec, force bool) error {
	var paths []string
	for _, d := range spec.Disks {
		if d.Path != "" {
			paths = append(paths, d.Path)
		}
	}

	if len(paths) == 0 {
		return nil
	}

	operation := "give " + spec.Name + " a disk"
	err := cmp.Or(service.SpecError(sandbox.CheckHost()), s.CheckSandbox(ctx, operation, paths...))
	if err != nil || force {
		return err
	}
	return checkSectors(ctx, operation, nil, paths...)
}

// checkPoolStorage checks the storage of a pool that this node does not have at that location yet.
func (s *Service) checkPoolStorage(ctx context.Context, options api.PoolOptions) error {
	operation, location := "add pool "+options.Name, options.Location
	dir, isDirectory := strings.CutPrefix(location, "dir:")
	if isDirectory {
		location = "dir:" + filepath.Clean(dir)
	}
	if s.PoolLocations()[options.Name] == location || (isDirectory && !filepath.IsAbs(dir)) {
		return nil
	}

	var sandboxErr, memoryErr error
	if isDirectory {
		sandboxErr = s.CheckSandbox(ctx, operation, filepath.Join(dir, disk.PoolMarker))
		memoryErr = s.CheckSurvivesReboot(ctx, operation, dir)
	}
	if options.Force {
		return sandboxErr
	}
	return cmp.Or(sandboxErr, memoryErr, checkSectors(ctx, operation, map[string]bool{location: options.Shared}))
}

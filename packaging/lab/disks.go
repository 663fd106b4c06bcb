package lab

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"vmctl/packaging/testguest"
)

// diskDir returns the directory of a guest's disks on this host, whether the host is owner or peer.
func (h *Host) diskDir(uuid string) string {
	return filepath.Join(h.StateDir(), "guests", uuid, "disks")
}

// VerifyStoppedGuestDisks checks this host's copy of the test guest's disks for corruption. The
// guest must not be running on this host.
func (h *Host) VerifyStoppedGuestDisks(ctx context.Context, guestUUID string) (summary string, err error) {
	return h.verify(ctx, func(dir string) error { return h.copyDisks(ctx, guestUUID, dir) })
}

// VerifyRunningGuestDisks checks the disks of the test guest, which must be running on this host. The
// guest is paused while the disks are copied, so the copies are consistent with each other.
func (h *Host) VerifyRunningGuestDisks(ctx context.Context, guestUUID string) (summary string, err error) {
	return h.verify(ctx, func(dir string) error {
		if _, err := h.RunVmctl(ctx, "vm", "pause", GuestName); err != nil {
			return err
		}
		err := errors.Join(h.copyDisks(ctx, guestUUID, dir), copyRelocatedDisks(ctx, h, guestUUID, dir))
		_, cmdErr := h.RunVmctl(context.WithoutCancel(ctx), "vm", "unpause", GuestName)
		return errors.Join(err, cmdErr)
	})
}

func (h *Host) verify(ctx context.Context, copy func(dir string) error) (string, error) {
	dir, err := os.MkdirTemp("", "disks-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	dir = filepath.Join(dir, h.Name)
	if err := copy(dir); err != nil {
		return "", err
	}
	summary, err := checkDisks(ctx, dir)
	if err != nil {
		return "", fmt.Errorf("the guest's disks on host %s: %w", h.Name, err)
	}
	return summary, nil
}

func (h *Host) copyDisks(ctx context.Context, uuid, dir string) error {
	out, err := exec.CommandContext(ctx, "cp", "-r", "--sparse=always", h.diskDir(uuid), dir).CombinedOutput()
	if err != nil {
		return fmt.Errorf("copy the disks of host %s: %w: %s", h.Name, err, out)
	}
	return nil
}

// copyRelocatedDisks copies the test guest's disks that were relocated out of the default
// directory. The guest must be owned by h.
func copyRelocatedDisks(ctx context.Context, h *Host, uuid, dir string) error {
	v, err := h.GetTestGuest(ctx)
	for _, d := range v.Disks {
		if filepath.Dir(d.Path) == h.diskDir(uuid) {
			continue
		}
		target := filepath.Join(dir, d.Name+"."+d.Format)
		command := exec.CommandContext(ctx, "cp", "--sparse=always", d.Path, target)
		if strings.HasPrefix(d.Path, "rbd:") {
			command = h.lab.CephCommand(ctx, nil, "rbd", "export", CephPool+"/"+filepath.Base(d.Path), target)
		}
		out, cmdErr := command.CombinedOutput()
		if cmdErr != nil {
			err = errors.Join(err, fmt.Errorf("copy disk %s of host %s: %w: %s", d.Name, h.Name, cmdErr, out))
		}
	}
	return err
}

// checkDisks verifies copies of the test guest's disks and returns a summary. A qcow2 image must
// pass qemu-img check, and the file system on the first disk must be clean after journal replay.
// The records that the guest's workload wrote to each disk must form an unbroken hash chain.
func checkDisks(ctx context.Context, dir string) (summary string, err error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return "", err
	}
	var summaries []string
	for _, e := range entries {
		path := filepath.Join(dir, e.Name())
		if e.IsDir() {
			continue // a subdirectory holds replication's undo logs, not a disk
		}
		if filepath.Ext(path) == ".qcow2" {
			raw, result, err := checkQcow2(ctx, path)
			if err != nil {
				return "", err
			}
			path, summaries = raw, append(summaries, result)
		}
		check := testguest.VerifyWorkloadLog
		if strings.HasPrefix(e.Name(), "disk0") {
			check = testguest.VerifyDisk
		}
		result, err := check(ctx, path)
		if err != nil {
			return "", err
		}
		summaries = append(summaries, e.Name()+": "+result)
	}
	if len(summaries) == 0 {
		return "", fmt.Errorf("there are no disks in %s", dir)
	}
	return strings.Join(summaries, "; "), nil
}

// checkQcow2 runs qemu-img check on an image and converts the image to raw. Leaked clusters are the
// only defect allowed: QEMU updates a cluster's refcount before it writes the reference, so a power
// cut in between wastes space but never loses data.
func checkQcow2(ctx context.Context, path string) (raw, summary string, err error) {
	// qemu-img exits with status 3 for leaks. Any other failure is reported below.
	out, cmdErr := exec.CommandContext(ctx, "qemu-img", "check", "--output=json", "-f", "qcow2", path).Output()
	var report struct {
		CheckErrors int `json:"check-errors"`
		Corruptions int `json:"corruptions"`
		Leaks       int `json:"leaks"`
		Allocated   int `json:"allocated-clusters"`
	}
	var exit *exec.ExitError
	if cmdErr != nil && !(errors.As(cmdErr, &exit) && exit.ExitCode() == 3) {
		return "", "", fmt.Errorf("qemu-img check %s: %w: %s", path, cmdErr, out)
	}
	if err := json.Unmarshal(out, &report); err != nil {
		return "", "", fmt.Errorf("qemu-img check %s: %w", path, err)
	}
	if report.CheckErrors+report.Corruptions > 0 {
		return "", "", fmt.Errorf("qemu-img check %s: %s", path, out)
	}
	raw = strings.TrimSuffix(path, ".qcow2") + ".converted"
	if out, err := exec.CommandContext(ctx, "qemu-img", "convert", "-f", "qcow2", "-O", "raw", path, raw).CombinedOutput(); err != nil {
		return "", "", fmt.Errorf("read %s: %w: %s", path, err, out)
	}
	return raw, fmt.Sprintf("qemu-img check: sound, %d clusters leaked of %d", report.Leaks, report.Allocated), nil
}

// CopyDiskWithRandomData copies the guest's disk into dir, adds a file of random data to the copy,
// and returns the copy's path. The data makes a resync take time, because a resync skips the holes
// of a sparse disk.
func (f GuestBootFiles) CopyDiskWithRandomData(ctx context.Context, dir string, dataBytes int64) (path string, err error) {
	disk, load := filepath.Join(dir, "laden.raw"), filepath.Join(dir, "load")
	data := make([]byte, dataBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	if err := os.WriteFile(load, data, 0o644); err != nil {
		return "", err
	}
	defer os.Remove(load)
	if out, err := exec.CommandContext(ctx, "cp", "--sparse=always", f.Disk, disk).CombinedOutput(); err != nil {
		return "", fmt.Errorf("copy the guest's disk: %w: %s", err, out)
	}
	out, err := exec.CommandContext(ctx, "debugfs", "-w", "-R", "write "+load+" load", disk).CombinedOutput()
	if err != nil || !bytes.Contains(out, []byte("Allocated inode")) { // debugfs exits with 0 even on failure
		return "", fmt.Errorf("write a file of %d bytes on the guest's disk: %w: %s", dataBytes, err, out)
	}
	return disk, nil
}

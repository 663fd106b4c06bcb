package pacemaker

import (
	"embed"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

//go:embed files
var files embed.FS

// writeShared copies a file from files/ to the shared directory, with its upper-case placeholders
// substituted. replacements holds pairs of placeholder and value.
func (p *Cluster) writeShared(name string, replacements ...string) error {
	data, err := files.ReadFile("files/" + name)
	if err != nil {
		return err
	}
	return writeFile(filepath.Join(p.sharedDir, name), strings.NewReplacer(replacements...).Replace(string(data)), 0o644)
}

// writeLayer writes a host's configuration files into the upper layer of its container's overlay
// file system.
func (p *Cluster) writeLayer(h *lab.Host) error {
	fence, err := files.ReadFile("files/fence_lab")
	if err != nil {
		return err
	}
	upper := p.host(h).OverlayUpperDir()
	for path, text := range map[string]string{
		"etc/hostname": h.Name + "\n",
		"etc/hosts":    fmt.Sprintf("127.0.0.1 localhost\n%s a\n%s b\n", p.A.Addr, p.B.Addr),
		// In a container, libvirt can neither run QEMU as another user nor apply security labels.
		"etc/libvirt/qemu.conf": "user = \"root\"\ngroup = \"root\"\nsecurity_driver = \"none\"\n",
		// By default libvirtd exits after two idle minutes, and a failover would have to wait for
		// it to start.
		"etc/default/libvirtd": "LIBVIRTD_ARGS=\"\"\n",
		"usr/sbin/fence_lab":   string(fence),
	} {
		mode := os.FileMode(0o644)
		if strings.HasPrefix(path, "usr/sbin/") {
			mode = 0o755
		}
		if err := writeFile(filepath.Join(upper, path), text, mode); err != nil {
			return err
		}
	}
	// Both hosts link to one shared corosync.conf, so that a timing change reaches both.
	link := filepath.Join(upper, "etc/corosync/corosync.conf")
	if err := os.MkdirAll(filepath.Dir(link), 0o755); err != nil {
		return err
	}
	return os.Symlink(sharedMount+"/corosync.conf", link)
}

// CorosyncTiming is a corosync.conf fragment that sets the membership timeouts.
type CorosyncTiming string

// The timings that are measured.
const (
	DefaultTiming CorosyncTiming = ""
	// TunedTiming is a typical setting for a quiet, dedicated network: a 1 s token timeout and 1.2
	// s to reach consensus.
	TunedTiming CorosyncTiming = "\ttoken: 1000\n\tconsensus: 1200\n"
)

// writeConfig writes the shared corosync.conf with the given timing.
func (p *Cluster) writeConfig(timing CorosyncTiming) error {
	return p.writeShared("corosync.conf", "TIMING", string(timing), "ADDR_a", p.A.Addr, "ADDR_b", p.B.Addr)
}

// writeGuest copies the guest's kernel, initrd and disk to the shared directory and writes its
// libvirt domain XML.
func (p *Cluster) writeGuest(guest lab.GuestBootFiles) (err error) {
	for from, to := range map[string]string{guest.Kernel: "kernel", guest.Initrd: "initrd", guest.Disk: "disk.raw"} {
		err = errors.Join(err, testbed.CopyFile(from, filepath.Join(p.sharedDir, to)))
	}
	return errors.Join(err, p.writeShared("guest.xml", "GUEST", lab.GuestName, "UUID", guestUUID, "KERNEL_LINE", lab.BenchKernelCmdline()))
}

func writeFile(path, text string, mode os.FileMode) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, []byte(text), mode)
}

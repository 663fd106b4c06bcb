package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"vmctl/packaging/bench/burdened"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/container"
)

// domainXML is the libvirt definition of the guest. It is a format string that takes the memory in
// MiB and the kernel command line.
const domainXML = `<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>shop</name>
  <memory unit='MiB'>%d</memory>
  <os>
    <type arch='x86_64' machine='pc-q35-7.2'>hvm</type>
    <kernel>/bench/kernel</kernel><initrd>/bench/initrd</initrd><cmdline>%s</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <disk type='file'><driver name='qemu' type='qcow2'/><source file='/bench/disk'/><target dev='vda' bus='virtio'/></disk>
    <interface type='bridge'><source bridge='br0'/><model type='virtio'/><rom enabled='no'/></interface>
    <serial type='null'/>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
  <qemu:commandline><qemu:arg value='-qmp'/><qemu:arg value='unix:/bench/qmp,server=on,wait=off'/></qemu:commandline>
</domain>`

// runQEMUAsRoot reconfigures libvirt, which in a container can neither run QEMU as another user nor
// apply security labels.
const runQEMUAsRoot = `printf 'user = "root"\ngroup = "root"\nsecurity_driver = "none"\n' >/etc/libvirt/qemu.conf; systemctl restart libvirtd`

func libvirtTree(ctx context.Context, cacheDir string) (string, error) {
	return container.BuildRootFS(ctx, cacheDir, container.Debian12,
		"systemd", "systemd-sysv", "dbus", "iproute2", "qemu-system-x86", "qemu-utils", "seabios", "libvirt-daemon-system", "libvirt-clients")
}

// measureLibvirt runs the same guest under libvirt and measures both snapshot and revert, and save
// and restore.
func measureLibvirt(ctx context.Context, tree string, files lab.GuestBootFiles, memory int, record func(snapshotSample) error) (err error) {
	l, err := lab.New(ctx, "", func(string, ...any) {})
	if err != nil {
		return err
	}
	g := &burdened.BenchmarkGuest{Lab: l}
	defer func() { err = errors.Join(err, g.Close()) }()
	dir := filepath.Join(l.Dir, "bench") // the same file system as vmctl's snapshots
	host := &container.Host{Host: l.A, RootFS: tree, Binds: []string{dir + ":/bench"}}
	run := func(script string) error { _, err := host.RunShellf(ctx, "%s", script); return err }
	if err := errors.Join(os.Mkdir(dir, 0o755), host.Boot(ctx)); err != nil {
		return err
	}
	if err := lab.Eventually(ctx, waitTimeout, func() error { return run("systemctl is-active libvirtd") }); err != nil {
		return err
	}
	if err := errors.Join(
		host.CopyFile(ctx, files.Kernel, "/bench/kernel"), host.CopyFile(ctx, files.Initrd, "/bench/initrd"), host.CopyFile(ctx, files.Disk, "/bench/disk"),
		os.WriteFile(filepath.Join(dir, "shop.xml"), fmt.Appendf(nil, domainXML, memory, lab.BenchKernelCmdline()), 0o644),
		run(runQEMUAsRoot+"; virsh define /bench/shop.xml; virsh start shop"),
	); err != nil {
		return err
	}
	if err := errors.Join(g.WaitForHTTPAndDialQMP(ctx, filepath.Join(dir, "qmp")), prepareGuest(ctx, g, memory)); err != nil {
		return err
	}
	restore := func(s snapshotSample, script string) error {
		s.Total = millisecondsSince(s.Time)
		if err := measureRestore(ctx, g, &s, func() error { return run(script) }); err != nil {
			return err
		}
		return record(s)
	}

	s := snapshotSample{Way: byVirsh, Time: time.Now()}
	if s.Pause, s.Bytes, err = g.MeasureInternalSnapshot(ctx, func() error { return run("virsh snapshot-create-as shop one") }); err != nil {
		return err
	}
	if err := restore(s, "virsh snapshot-revert shop one"); err != nil {
		return err
	}

	s = snapshotSample{Way: bySave, Time: time.Now()}
	if err := run("virsh save shop /bench/saved"); err != nil {
		return err
	}
	saved, err := os.Stat(filepath.Join(dir, "saved"))
	if err != nil {
		return err
	}
	s.Pause, s.Bytes = millisecondsSince(s.Time), saved.Size()
	return restore(s, "virsh restore /bench/saved")
}

package snapshots

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/container"
)

// Flags are the benchmark's flags.
var Flags = flag.NewFlagSet("snapshots", flag.ExitOnError)

var (
	samples     = testbed.NewTimedSamples[sample](Flags)
	rounds      = Flags.Int("rounds", 5, "number of rounds for each memory size")
	onlySize    = Flags.Int("only", 0, "measure only the guest with this much RAM in MiB")
	skipLibvirt = Flags.Bool("alone", false, "do not measure libvirt")
)

// memorySizes lists the guests' RAM sizes in MiB. Each guest fills half of its RAM with data.
var memorySizes = []int{256, 1024}

// Run runs rounds until there are enough or the time budget is spent.
func Run(ctx context.Context) error {
	return testbed.InTempDir("", "bench-snapshots-", func(dir string) error {
		setup, err := testbed.BuildLoadGenerator(ctx, dir)
		if err != nil {
			return err
		}
		libvirt := libvirtHost{files: setup.Files}
		libvirt.files.Disk = filepath.Join(dir, "savevm.qcow2")
		if err = setup.UseQcow2(ctx, libvirt.files.Disk); err == nil && !*skipLibvirt {
			err = libvirt.build(ctx)
		}
		if err != nil {
			return err
		}
		return samples.MeasureAndReport(func() error { return measure(ctx, setup, libvirt) }, report)
	})
}

func measure(ctx context.Context, setup testbed.Setup, libvirt libvirtHost) error {
	for round := 0; round < *rounds && samples.InTime(); round++ {
		for _, memory := range memorySizes { // boot a new guest each time: a restore leaves raw disks, which savevm rejects
			if *onlySize != 0 && memory != *onlySize {
				continue
			}
			err := setup.Run(ctx, func(t *testbed.Testbed) error { return measureVmctlAndQEMU(ctx, t, memory) })
			if err == nil && !*skipLibvirt {
				err = testbed.Setup{}.Run(ctx, func(t *testbed.Testbed) error { return libvirt.measure(ctx, t, memory) })
			}
			if err != nil {
				return fmt.Errorf("round %d, %d MiB: %w", round, memory, err)
			}
		}
	}
	return nil
}

func record(s sample, memory int) error {
	s.Memory = memory
	fmt.Printf("%d MiB, %s: %.0f ms, paused for %.0f ms, %.1f MB; first datagram after %.0f ms, HTTP response after %.0f\n",
		memory, s.Way, s.Total, s.Pause, float64(s.Bytes)/1e6, s.FirstDatagram, s.Restore)
	return samples.Record(s)
}

// pagesPerRun is the number of contiguous pages that the guest writes at a time. Runs of 256 KiB
// resemble how programs fill buffers and how a kernel fills its page cache.
const pagesPerRun = 64

// prepareGuest makes the guest fill half of its memory and start sending datagrams.
func prepareGuest(ctx context.Context, t *testbed.Testbed, memory int) error {
	if err := dirtyMemory(ctx, t, memory/2); err != nil {
		return err
	}
	_, err := t.RunLoad(ctx, "/talk", url.Values{"to": {lab.GuestStatusUDPAddr()}, "rate": {"100"}})
	return err
}

// dirtyMemory makes the guest write size MiB of memory.
func dirtyMemory(ctx context.Context, t *testbed.Testbed, size int) error {
	query := url.Values{"rate": {strconv.Itoa(size << 20)}, "memory": {strconv.Itoa(size << 20)}, "together": {strconv.Itoa(pagesPerRun)}}
	if _, err := t.RunLoad(ctx, "/dirty", query); err != nil {
		return err
	}
	time.Sleep(time.Second)
	query.Set("rate", "0")
	_, err := t.RunLoad(ctx, "/dirty", query)
	return err
}

// measureVmctlAndQEMU measures snapshot and restore, first with savevm and loadvm and then with
// vmctl.
func measureVmctlAndQEMU(ctx context.Context, t *testbed.Testbed, memory int) error {
	if err := t.BootGuest(ctx, "--memory", fmt.Sprintf("%dM", memory), "--protection", "none"); err != nil {
		return err
	}
	if err := prepareGuest(ctx, t, memory); err != nil {
		return err
	}
	savevm, err := measureQEMU(ctx, t)
	if err != nil {
		return err
	}
	first, err := takeVmctlSnapshot(ctx, t, "first")
	if err != nil {
		return err
	}
	if err := dirtyMemory(ctx, t, memory/20); err != nil {
		return err
	}
	second, err := takeVmctlSnapshot(ctx, t, "second")
	if err != nil {
		return err
	}
	restore := func() error { return t.Vmctl(ctx, "snapshot", "restore", lab.GuestName, "first", "--discard-current") }
	if err := measureRestore(ctx, t, &first, restore); err != nil {
		return err
	}
	for _, name := range []string{"first", "second"} {
		if err := t.Vmctl(ctx, "snapshot", "rm", lab.GuestName, name); err != nil {
			return err
		}
	}
	second.Way = byVmctlIncremental
	return errors.Join(record(first, memory), record(second, memory), record(savevm, memory))
}

// measureQEMU measures savevm and loadvm. loadvm refuses a disk with dirty bitmaps, so the agent is away meanwhile,
// and its bitmaps are removed.
func measureQEMU(ctx context.Context, t *testbed.Testbed) (s sample, err error) {
	if err := t.Owner.KillAgent(); err != nil {
		return s, err
	}
	nodes, err := testbed.BlockNodes(ctx, t.Monitor)
	for _, node := range nodes {
		for _, bitmap := range node.Bitmaps {
			err = errors.Join(err, t.Monitor.Execute(ctx, "block-dirty-bitmap-remove", map[string]any{"node": node.Name, "name": bitmap.Name}, nil))
		}
	}
	if err != nil {
		return s, err
	}
	s = sample{Way: bySavevm, Time: time.Now()}
	if s.Pause, s.Bytes, err = t.MeasureSaveVM(ctx); err != nil {
		return s, err
	}
	s.Total = millisecondsSince(s.Time)
	if err := measureRestore(ctx, t, &s, func() error { return t.RunHMP(ctx, "loadvm bench") }); err != nil {
		return s, err
	}
	if err := errors.Join(t.RunHMP(ctx, "delvm bench"), t.Owner.StartAgent(ctx)); err != nil {
		return s, err
	}
	return s, t.Await(ctx, func(v api.VM) error {
		if v.State != "running" {
			return fmt.Errorf("the guest is %s", v.State)
		}
		return nil
	})
}

// measureRestore runs command and records two times in s: until the guest's first datagram, and
// until the guest responds to an HTTP request sent after that datagram.
func measureRestore(ctx context.Context, t *testbed.Testbed, s *sample, command func() error) error {
	began := time.Now()
	firstDatagram, err := t.MeasureGuestResumeTime(ctx, t.Owner, testbed.Timeout, command)
	if err == nil {
		_, err = t.WaitForGuestResponse(ctx, testbed.Timeout)
	}
	s.FirstDatagram, s.Restore = testbed.Milliseconds(firstDatagram.Sub(began)), millisecondsSince(began)
	return err
}

func takeVmctlSnapshot(ctx context.Context, t *testbed.Testbed, name string) (sample, error) {
	s := sample{Way: byVmctl, Time: time.Now()}
	text, err := t.Owner.RunVmctl(ctx, "--output", "json", "snapshot", "create", lab.GuestName, name)
	if err != nil {
		return s, err
	}
	s.Total = millisecondsSince(s.Time)
	var snapshot api.Snapshot
	if err := json.Unmarshal([]byte(text), &snapshot); err != nil {
		return s, err
	}
	s.Pause, s.Bytes = snapshot.PauseMS, snapshot.StoredBytes
	return s, nil
}

func millisecondsSince(since time.Time) float64 { return testbed.Milliseconds(time.Since(since)) }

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

// libvirtHost is a container that runs the same guest under libvirt.
type libvirtHost struct {
	rootFS string
	files  lab.GuestBootFiles
}

func (h *libvirtHost) build(ctx context.Context) error {
	cache, err := filepath.Abs(".cache/systemd")
	if err == nil {
		h.rootFS, err = container.BuildRootFS(ctx, cache, container.Debian12,
			"systemd", "systemd-sysv", "dbus", "iproute2", "qemu-system-x86", "qemu-utils", "seabios", "libvirt-daemon-system", "libvirt-clients")
	}
	return err
}

// measure measures both snapshot and revert, and save and restore.
func (h *libvirtHost) measure(ctx context.Context, t *testbed.Testbed, memory int) (err error) {
	dir := filepath.Join(t.Dir, "bench") // the same file system as vmctl's snapshots
	host := &container.Host{Host: t.A, RootFS: h.rootFS, Binds: []string{dir + ":/bench"}}
	run := func(script string) error { _, err := host.RunShellf(ctx, "%s", script); return err }
	if err := errors.Join(os.Mkdir(dir, 0o755), host.Boot(ctx)); err != nil {
		return err
	}
	if err := lab.Eventually(ctx, testbed.Timeout, func() error { return run("systemctl is-active libvirtd") }); err != nil {
		return err
	}
	if err := errors.Join(
		host.CopyFile(ctx, h.files.Kernel, "/bench/kernel"), host.CopyFile(ctx, h.files.Initrd, "/bench/initrd"),
		host.CopyFile(ctx, h.files.Disk, "/bench/disk"),
		os.WriteFile(filepath.Join(dir, "shop.xml"), fmt.Appendf(nil, domainXML, memory, lab.BenchKernelCmdline()), 0o644),
		run(runQEMUAsRoot+"; virsh define /bench/shop.xml; virsh start shop"),
	); err != nil {
		return err
	}
	if err := errors.Join(t.ConnectToLoadGenerator(ctx, filepath.Join(dir, "qmp")), prepareGuest(ctx, t, memory)); err != nil {
		return err
	}
	restore := func(s sample, script string) error {
		s.Total = millisecondsSince(s.Time)
		if err := measureRestore(ctx, t, &s, func() error { return run(script) }); err != nil {
			return err
		}
		return record(s, memory)
	}

	s := sample{Way: byVirsh, Time: time.Now()}
	if s.Pause, s.Bytes, err = t.MeasureInternalSnapshot(ctx, func() error { return run("virsh snapshot-create-as shop one") }); err != nil {
		return err
	}
	if err := restore(s, "virsh snapshot-revert shop one"); err != nil {
		return err
	}

	s = sample{Way: bySave, Time: time.Now()}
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

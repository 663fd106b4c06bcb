package vm

import (
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

// putDisk writes the counting boot sector to a disk of the guest.
func putDisk(t *testing.T, l Layout, d specs.Disk) {
	t.Helper()
	path := filepath.Join(shortDir(t), "boot.raw")
	boot, err := os.ReadFile("testdata/boot/disk.bin")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, boot, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(path, 1<<20); err != nil {
		t.Fatal(err)
	}
	mustRun(t, "qemu-img", "convert", "-f", "raw", "-O", d.Format, path, l.DiskFile(d, false).Path)
}

func putKernel(t *testing.T, l Layout) {
	t.Helper()
	kernel, err := os.ReadFile("testdata/boot/kernel.bin")
	if err != nil {
		t.Fatal(err)
	}
	for path, content := range map[string][]byte{l.KernelPath(): kernel, l.InitrdPath(): []byte("hello\n")} {
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func putRAM(t *testing.T, l Layout, size specs.Size) {
	t.Helper()
	if err := os.WriteFile(l.RAMPath(), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(l.RAMPath(), int64(size)); err != nil {
		t.Fatal(err)
	}
}

// sectorCount returns the counter value that the guest wrote to a raw disk.
func sectorCount(t *testing.T, path string) uint64 {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return uint64(binary.LittleEndian.Uint32(data[512:]))
}

var qemuCases = map[string]specs.Spec{
	"raw":       {Disks: []specs.Disk{{}}},
	"qcow2":     {Disks: []specs.Disk{{Format: specs.FormatQcow2}}, CPUs: 2},
	"two disks": {Disks: []specs.Disk{{Format: specs.FormatQcow2}, {Preallocate: true}}, NICs: []specs.NIC{{}}},
	"kernel":    {Kernel: "/k", Initrd: "/i", Append: "a=b, c", Disks: []specs.Disk{{}}, NICs: []specs.NIC{{}, {}}},
	"queues":    {Disks: []specs.Disk{{}, {}}, CPUs: 2, Queues: 2},
	"no disk":   {Kernel: "/k", RNG: new(bool), GuestAgent: new(bool), PVPanic: new(bool)},
}

// TestQEMUStateLoadsOnReplica checks that a device state loads on a host that has only raw
// replicas. The guest must continue counting, write to the replicas and be able to reboot.
func TestQEMUStateLoadsOnReplica(t *testing.T) {
	h := realHost(t)
	for name, s := range qemuCases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s.Name, s.Memory = "count", 32*specs.MiB
			s = s.WithDefaults(h)
			here, there := testLayout(t, s.UUID), testLayout(t, s.UUID)
			for _, d := range s.Disks {
				putDisk(t, here, d)
			}
			if s.Kernel != "" {
				putKernel(t, here)
				putKernel(t, there)
			}
			putRAM(t, here, s.Memory)

			source := launch(t, Cmdline(s, here, h, StartOptions{}), here)
			awaitCount(t, here, 5)
			checkBoot(t, s, serialLines(t, here))
			source.execute("stop", nil)
			// vmctl release 0.2.0 does not remove the annex, the section that vmctl adds to a
			// device state, so QEMU must be able to skip it.
			blob, err := someAnnex.addTo(source.saveState())
			if err != nil {
				t.Fatal(err)
			}
			mustRun(t, "cp", "--sparse=always", here.RAMPath(), there.RAMPath())
			source.execute("quit", nil)
			<-source.done
			reached := lastCount(t, here)
			for _, d := range s.Disks {
				from, to := here.DiskFile(d, false), there.DiskFile(d, true)
				mustRun(t, "qemu-img", "convert", "-f", from.Format, "-O", to.Format, from.Path, to.Path)
				if n := sectorCount(t, to.Path); n < reached {
					t.Errorf("disk %s has count %d, the guest wrote %d", d.Name, n, reached)
				}
			}

			target := launch(t, Cmdline(s, there, h, StartOptions{Incoming: true, UseReplicaDisks: true}), there)
			if state := target.state(); state != "inmigrate" {
				t.Errorf("target is %s before the load", state)
			}
			target.loadState(blob)
			target.execute("cont", nil)
			awaitCount(t, there, reached+5)
			lines := serialLines(t, there)
			if first := fmt.Sprintf("%08x", reached+2); !slices.Contains(lines, first) || slices.Contains(lines, "B") {
				t.Errorf("the guest did not resume from %d: %q", reached, lines)
			}
			target.execute("system_reset", nil)
			awaitTrue(t, func() error {
				if lines := serialLines(t, there); !strings.Contains(strings.Join(lines, " "), "B 00000001") {
					return fmt.Errorf("no reboot after the resume: %q", lines)
				}
				return nil
			})
			target.kill()
			for _, d := range s.Disks {
				if n := sectorCount(t, there.DiskFile(d, true).Path); n == 0 {
					t.Errorf("replica %s was not written", d.Name)
				}
			}
		})
	}
}

func checkBoot(t *testing.T, s specs.Spec, lines []string) {
	t.Helper()
	text := strings.Join(lines, "\n")
	size := "00000000"
	if s.Initrd != "" {
		size = "00000006"
	}
	if s.Kernel != "" && !strings.Contains(text, s.Append+"\n"+size+"\n") {
		t.Errorf("kernel, command line or initrd did not arrive: %q", text)
	}
	if strings.Contains(text, "E") {
		t.Errorf("the guest could not write a disk: %q", text)
	}
}

// TestQEMUTakesLargestGuest checks that the largest guest fits on its PCI bus and that both
// monitors work concurrently.
func TestQEMUTakesLargestGuest(t *testing.T) {
	t.Parallel()
	h := realHost(t)
	s := specs.Spec{Name: "big", CPUs: 4, Memory: 32 * specs.MiB, CPU: specs.BaselineCPU}
	for range specs.MaxDisks {
		s.Disks = append(s.Disks, specs.Disk{})
	}
	for range specs.MaxNICs {
		s.NICs = append(s.NICs, specs.NIC{})
	}
	s = s.WithDefaults(h)
	l := testLayout(t, s.UUID)
	for _, d := range s.Disks {
		putDisk(t, l, d)
	}
	putRAM(t, l, s.Memory)
	p := launch(t, Cmdline(s, l, h, StartOptions{Paused: true}), l)
	p.qmp = p.dial(l.GuardQMPSocket())
	if state := p.state(); state != "prelaunch" {
		t.Errorf("the state after a paused start is %s, want prelaunch", state)
	}
	p.execute("cont", nil)
	awaitCount(t, l, 2)
	checkBoot(t, s, serialLines(t, l))
}

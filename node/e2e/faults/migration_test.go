package faults

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/task"
	"vmctl/packaging/lab"
)

// tallyCode is a boot sector that increments a number in sector 1 without pause, and prints "#" on the serial
// port whenever the write has been acknowledged. Its disk address packet is at 0x7d00.
var tallyCode = []byte{
	0x31, 0xc0, // xor ax, ax
	0x8e, 0xd8, // mov ds, ax
	0xfb,       // sti
	0xb4, 0x42, // next: mov ah, read
	0xe8, 0x13, 0x00, // call disk
	0x66, 0xff, 0x06, 0x00, 0x80, // inc dword [buffer]
	0xb8, 0x00, 0x43, // mov ax, write
	0xe8, 0x08, 0x00, // call disk
	0xba, 0xf8, 0x03, // mov dx, 0x3f8
	0xb0, '#', // mov al, '#'
	0xee,       // out dx, al
	0xeb, 0xe8, // jmp next
	0xbe, 0x00, 0x7d, // disk: mov si, packet
	0xb2, 0x80, // mov dl, 0x80
	0xcd, 0x13, // int 0x13
	0xc3, // ret
}

// tallyGuest is a guest that runs tallyCode.
type tallyGuest struct {
	userDisk
	uuid string
}

func startTallyGuest(s *site, h *lab.Host, name, level string) tallyGuest {
	s.t.Helper()
	image := make([]byte, 1<<20)
	copy(image, tallyCode)
	copy(image[0x100:], []byte{16, 0, 1, 0, 0x00, 0x80, 0, 0, 1})
	image[510], image[511] = 0x55, 0xaa
	s.startSmallGuest(h, name, "--protection", level, "--disk", "image="+s.writeFile(name+".raw", string(image)))
	if level != "none" {
		s.awaitProtected(h, name)
	}
	g := tallyGuest{userDisk: userDisk{site: s, guest: name}}
	g.uuid = g.show(h).UUID
	g.awaitTally(h)
	return g
}

// acknowledged returns how many writes the guest has completed on a host.
func (g tallyGuest) acknowledged(h *lab.Host) int {
	return bytes.Count(lab.ReadFileFrom(filepath.Join(h.StateDir(), "guests", g.uuid, "serial.log"), 0), []byte("#"))
}

// awaitTally waits until the guest has completed further writes on a host.
func (g tallyGuest) awaitTally(h *lab.Host) {
	g.t.Helper()
	before := g.acknowledged(h)
	g.must(lab.Eventually(g.t.Context(), defaultTimeout, func() error {
		if g.acknowledged(h) < before+10 {
			return fmt.Errorf("%s does not write on %s: %s", g.guest, h.Name, g.show(h).Reason)
		}
		return nil
	}))
}

// expectEveryWrite pauses the guest, and checks that its disk on its owner has all writes that were acknowledged on any host.
func (g tallyGuest) expectEveryWrite(owner *lab.Host) string {
	g.awaitTally(owner)
	g.mustRun(owner, "vm", "pause", g.guest)
	image, err := os.ReadFile(g.show(owner).Disks[0].Path)
	g.must(err)
	if stored, acknowledged := int(binary.LittleEndian.Uint32(image[512:])), g.acknowledged(g.A)+g.acknowledged(g.B); stored < acknowledged {
		return fmt.Sprintf("%d of %d acknowledged writes are lost", acknowledged-stored, acknowledged)
	}
	return ""
}

// stallingQEMUScript wraps QEMU so that no standby starts while a flag file exists. That keeps a migration in its rounds.
const stallingQEMUScript = `if [ -e %q ] && [[ "$*" == *-incoming* && "$*" == */disks/* ]]; then exit 1; fi
exec %s "$@"
`

func formWithStallingQEMU(s *site) {
	s.must(s.B.InstallScript(filepath.Base(s.B.DefaultQEMUPath()), fmt.Sprintf(stallingQEMUScript, stallFlag(s), s.B.DefaultQEMUPath())))
	s.must(s.FormCluster(s.t.Context()))
}

func stallFlag(s *site) string { return filepath.Join(s.B.Dir()+"-bin", "stall") }

// migrateInBackground starts a migration from host a that is not meant to succeed.
func (g tallyGuest) migrateInBackground(flags ...string) (stop func()) {
	return task.Start(g.t.Context(), func(ctx context.Context) {
		g.t.Log(g.A.RunVmctl(ctx, append([]string{"migrate", g.guest}, flags...)...))
	})
}

// duringRounds migrates the guest from host a, and calls act while the migration sends its rounds.
func (g tallyGuest) duringRounds(act func() string) string {
	g.t.Helper()
	g.mustRun(g.A, "migrate", g.guest, "--dry-run") // tests the destination's QEMU while that can still start
	g.must(os.WriteFile(stallFlag(g.site), nil, 0o644))
	defer g.migrateInBackground()()
	g.must(lab.Eventually(g.t.Context(), defaultTimeout, func() error {
		v := g.show(g.A)
		if v.Checkpoint == nil || v.Checkpoint.Sequence < 3 {
			return fmt.Errorf("%s has had no rounds", g.guest)
		}
		return lab.ReplicaSynced(v)
	}))
	problem := act()
	g.must(os.Remove(stallFlag(g.site)))
	return problem
}

// cutSource cuts the power of host a when the guest has written since its last round.
func (g tallyGuest) cutSource() string {
	g.must(lab.Eventually(g.t.Context(), defaultTimeout, func() error {
		for until := time.Now().Add(time.Second); time.Now().Before(until); time.Sleep(2 * time.Millisecond) {
			if age := g.show(g.A).RPOSeconds; age != nil && *age > 0.05 && *age < 0.07 {
				return nil
			}
		}
		return fmt.Errorf("%s is never between two rounds", g.guest)
	}))
	g.must(g.A.PowerCut(g.t.Context()))
	return ""
}

// expectBootPredicted checks what both hosts say about the loss of host a.
func (g tallyGuest) expectBootPredicted() (problem string) {
	for _, h := range []*lab.Host{g.A, g.B} {
		for want, args := range map[string][]string{
			"boots":                          {"ha", "what-if", g.A.Name},
			"boots it from its newest disks": {"ha", "why", g.guest},
			", migrating, ":                  {"status"},
		} {
			if out, _ := g.vmctl(h, args...); !strings.Contains(out, want) {
				problem = fmt.Sprintf("%s on %s does not say %q: %s", args, h.Name, want, out)
			}
		}
	}
	return problem
}

// TestSourceDiesDuringMigration checks that a migration does not lower the promise of protection restart.
func TestSourceDiesDuringMigration(t *testing.T) {
	runFaults(t, formWithStallingQEMU, []fault{
		{"a guest with protection restart is rolled back", func(s *site) string {
			g := startTallyGuest(s, s.A, "db", "restart")
			prediction := g.duringRounds(func() string { return g.expectBootPredicted() + g.cutSource() })
			return cmp.Or(g.expectEveryWrite(s.B), prediction)
		}},
	})
}

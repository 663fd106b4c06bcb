//go:build long

package cloud

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestLegacyVirtio boots Debian 12 and 13 with the hardware of a new ft guest. Each gets a disk while it runs,
// and then fails over.
func TestLegacyVirtio(t *testing.T) {
	trixie := filepath.Join(filepath.Dir(image), "trixie")
	if out, err := exec.CommandContext(t.Context(), "../../../packaging/cloudimage/build.sh", trixie, "trixie").CombinedOutput(); err != nil {
		t.Fatalf("build the image of Debian 13: %v: %s", err, out)
	}
	for suite, disk := range map[string]string{"bookworm": image, "trixie": filepath.Join(trixie, filepath.Base(image))} {
		for _, firmware := range []string{"bios", "uefi"} {
			t.Run(suite+"-"+firmware, func(t *testing.T) { testLegacyVirtio(t, disk, firmware) })
		}
	}
}

// listVirtioDevices prints each device's driver, and whether it has negotiated VIRTIO_F_VERSION_1.
const listVirtioDevices = `for d in /sys/bus/virtio/devices/*; do echo $(basename $(readlink $d/driver)):$(cut -c33 $d/features); done | sort`

func testLegacyVirtio(t *testing.T, disk, firmware string) {
	ctx := t.Context()
	l, err := lab.New(ctx, binary, t.Logf)
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	}()
	must := func(_ string, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must("", l.FormCluster(ctx))
	anna := newSSHUser(t)
	must(l.A.RunVmctl(ctx, "vm", "create", "web", "--memory", "512M", "--image", disk, "--firmware", firmware, "--hotplug", "--nic", "bridge=br0",
		"--user", "anna", "--ssh-key", anna.keyPath()+".pub", "--ip", lab.GuestAddr+"/24", "--protection", "ft"))
	must(l.A.RunVmctl(ctx, "vm", "set", "web", "--protection", "none")) // boots faster, and keeps the hardware
	must(l.A.RunVmctl(ctx, "vm", "start", "web"))
	must(anna.ssh(l.A, "web", "echo kept >/dev/shm/note"))
	must(l.A.RunVmctl(ctx, "vm", "disk", "add", "web", "16M"))
	must(l.A.RunVmctl(ctx, "vm", "set", "web", "--protection", "ft"))
	must("", lab.Eventually(ctx, 5*time.Minute, func() error {
		v, err := l.A.API().VM(ctx, "web")
		if err == nil && (v.Protection.Now != "ft" || v.Virtio != "legacy") {
			err = fmt.Errorf("the protection is %s, and virtio is %q", v.Protection.Now, v.Virtio)
		}
		return errors.Join(err, lab.StandbyQEMUReady(v))
	}))
	must("", l.A.PowerCut(ctx))
	modernDisks := map[string]int{"bios": 2}[firmware] // all but the seed
	must("", lab.Eventually(ctx, 2*time.Minute, func() error {
		out, err := anna.ssh(l.B, "web", "cat /dev/shm/note; sudo dd if=/dev/vdc of=/dev/null bs=4k count=1 iflag=direct status=none && "+listVirtioDevices)
		if err == nil && (!strings.HasPrefix(out, "kept") || strings.Count(out, "virtio_blk:0") != 3-modernDisks || !strings.Contains(out, "virtio_net:0") ||
			!strings.Contains(out, "virtio_console:0") || strings.Count(out, ":1") != modernDisks) {
			err = fmt.Errorf("after the failover the guest reports %q", out)
		}
		return err
	}))
}

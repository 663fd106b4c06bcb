//go:build long

package kvm

import (
	"errors"
	"fmt"
	"strings"
	"time"
)

func init() {
	storageSteps = append(storageSteps, storageStep("LUKS", (*site).checkLUKS))
}

// checkLUKS boots a host whose state directory and thin pool are locked, and unlocks one after the other.
func (s *site) checkLUKS() {
	const open = "DM_DISABLE_UDEV=1 cryptsetup open --key-file /var/tmp/luks.key /var/tmp/luks-%[1]s luks-%[1]s"
	s.shell(`modprobe --all loop dm-crypt dm-thin-pool xts ecb
		echo 'activation { udev_sync=0 udev_rules=0 monitoring=0 } backup { backup=0 archive=0 }
			devices { obtain_device_list_from_udev=0 filter=["a|luks-thin|","r|.*|"] }' >/etc/lvm/lvm.conf
		head -c 32 /dev/urandom >/var/tmp/luks.key`)
	for _, name := range []string{"state", "thin", "swap"} {
		s.shell(`truncate --size 512M /var/tmp/luks-%[1]s
			DM_DISABLE_UDEV=1 cryptsetup luksFormat --batch-mode --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --luks2-keyslots-size 256k \
				--sector-size 512 /var/tmp/luks-%[1]s /var/tmp/luks.key
			`+open, name)
	}
	s.shell(`mkfs.ext4 -q /dev/mapper/luks-state; mkdir -p %[1]s; mount /dev/mapper/luks-state %[1]s
		vgcreate locked-vg /dev/mapper/luks-thin; lvcreate --type thin-pool --size 64M --name pool locked-vg
		mkswap /dev/mapper/luks-swap; swapon /dev/mapper/luks-swap`, s.A.StateDir())
	s.Cleanup(func() { s.shell("umount --lazy %s || true", s.A.StateDir()) })
	s.must(s.FormCluster(s.Context(), "--allow-unencrypted")) // only a is encrypted
	s.cli(s.A, "pool add thin lvmthin:locked-vg/pool")
	s.startWriter("--disk image=" + writerImage + ",pool=thin,replica-pool=local --protection restart --allow-unencrypted")
	report, _ := s.A.RunVmctl(s.Context(), "doctor") // other findings may fail it
	for _, place := range []string{s.A.StateDir(), "lvmthin:locked-vg/pool", "/dev/mapper/luks-swap"} {
		if !strings.Contains(report, place+" is on dm-crypt") {
			s.Errorf("doctor does not see that %s is encrypted:\n%s", place, report)
		}
	}
	volumes := s.shell("swapoff /dev/mapper/luks-swap; lvs --options lv_uuid locked-vg")

	s.must(s.B.PowerCut(s.Context()))
	s.expectWritingOn(s.A, "loss of the replica", time.Now()) // so the locked pool will have the only current copy
	s.must(s.A.PowerCut(s.Context()))
	s.shell(`umount %s; vgchange --activate n locked-vg; export DM_DISABLE_UDEV=1; cryptsetup close luks-state; cryptsetup close luks-thin
		mkdir -p $(dirname %s)`, s.A.StateDir(), s.A.APISocket())
	s.must(s.A.StartAgentNoWait())
	s.await(func() error {
		if _, err := s.A.API().Status(s.Context()); !strings.Contains(fmt.Sprint(err), "is not mounted now") {
			return fmt.Errorf("the agent does not say that it waits: %v", err)
		}
		return nil
	})
	s.shell(open+`; test -z "$(ls -A %[2]s)"; mount /dev/mapper/luks-state %[2]s`, "state", s.A.StateDir())
	s.Log(s.awaitAlarm(s.A, "pool-unavailable", true))
	s.must(s.A.PowerCut(s.Context()))
	s.must(errors.Join(s.A.PowerOn(s.Context()), s.B.PowerOn(s.Context())))
	s.Log(s.awaitAlarm(s.A, "guest-failed", true))
	s.shell(open, "thin")
	s.expectWritingOn(s.A, "unlocking of the pool", time.Now())
	s.awaitAlarm(s.A, "pool-unavailable", false)
	thinSite{s}.verifyReplica()
	s.expectBoots(2)
	if now := s.shell("lvs --options lv_uuid locked-vg"); now != volumes {
		s.Errorf("the volumes were %s, and are %s", volumes, now)
	}
}

//go:build long

package kvm

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/disk"
)

func init() {
	storageSteps = append(storageSteps, storageStep("LVM thin pools", (*site).checkThinPools))
}

// thinSite is a site in which each node maps the pool "thin" to a volume group of its own.
type thinSite struct{ *site }

func volumeGroup(h *lab.Host) string { return "vg" + h.Name }

// checkThinPools takes a guest whose disk and replica are thin volumes through its life cycle.
func (s *site) checkThinPools() {
	// The emulated host runs neither udev nor dmeventd.
	s.shell(`modprobe --all loop dm-thin-pool
		echo 'activation { udev_sync=0 udev_rules=0 monitoring=0 } backup { backup=0 archive=0 }
			devices { obtain_device_list_from_udev=0 filter=["a|loop|","r|.*|"] }' >/etc/lvm/lvm.conf`)
	for _, h := range s.nodes() {
		s.shell(`truncate --size 128M /var/tmp/%[1]s
			vgcreate %[1]s $(losetup --find --show /var/tmp/%[1]s)
			lvcreate --type thin-pool --size 64M --name pool %[1]s`, volumeGroup(h))
	}
	s.must(s.FormCluster(s.Context()))
	for _, h := range s.nodes() {
		s.cli(h, "pool add thin lvmthin:"+volumeGroup(h)+"/pool")
	}
	thin := thinSite{s}
	thin.createFromOddImage()
	thin.phase("resize", thin.resize)
	thin.phase("restore", thin.restore)
	thin.phase("disk relocation", func() { thin.relocate(s.owner, "") })
	thin.phase("replica relocation", func() { thin.relocate(s.peer, "--replica") })
	thin.phase("full pool of the replica", thin.fillReplicaPool)
	thin.phase("failover", thin.failOver)
	thin.phase("reboot", thin.rebootBoth)
	thin.phase("full pool of the owner", thin.fillOwnerPool)
	thin.phase("merge of an LVM snapshot", thin.mergeSnapshot)
	thin.phase("removal", thin.remove)
}

// phase runs a subtest, so that one slow run reports more than its first failure.
func (s thinSite) phase(name string, run func()) {
	parent := s.T
	parent.Run(name, func(t *testing.T) { s.T = t; run() })
	s.T = parent
}

// volumes returns a line for each of vmctl's volumes on h, with the given fields of lvs.
func (s thinSite) volumes(h *lab.Host, fields string) string {
	return strings.TrimSpace(s.shell("lvs --noheadings --units m --nosuffix --select 'lv_name=~^vmctl' --options %s %s 2>/dev/null", fields, volumeGroup(h)))
}

// expectThinVolume waits until each host has exactly one volume, of the given size and mostly unallocated.
func (s thinSite) expectThinVolume(wantMiB float64, hosts ...*lab.Host) {
	s.Helper()
	for _, h := range hosts {
		s.await(func() error {
			var size, percent float64
			list := s.volumes(h, "lv_size,data_percent,lv_name")
			if _, err := fmt.Sscan(list, &size, &percent); err != nil || size != wantMiB || strings.Contains(list, "\n") {
				return fmt.Errorf("want one volume of %v MiB on %s, got %q", wantMiB, h.Name, list)
			}
			if percent > 15 {
				s.Errorf("the volume on %s is not thin: %s", h.Name, list)
			}
			return nil
		})
	}
}

func (s thinSite) expectNoVolume(h *lab.Host) {
	s.Helper()
	s.await(func() error {
		links, err := filepath.Glob(filepath.Join(h.StateDir(), "volumes/lvmthin/*/pool/*.raw*"))
		if list := s.volumes(h, "lv_name"); list != "" || len(links) > 0 {
			return fmt.Errorf("left on %s: %q, %v", h.Name, list, links)
		}
		return err
	})
}

func (s thinSite) verifyReplica() {
	s.Helper()
	s.awaitProtected()
	s.cli(s.owner, "vm verify "+lab.GuestName)
}

func (s thinSite) createFromOddImage() {
	image := filepath.Join(s.TempDir(), "odd.raw")
	s.shell("cp %s %s; truncate --size +1536 %[2]s", writerImage, image)
	s.startWriter("--disk image=" + image + ",pool=thin,replica-pool=thin --protection restart")
	s.expectThinVolume(8, s.A, s.B)
}

func (s thinSite) resize() {
	s.cli(s.owner, "vm disk resize "+lab.GuestName+" disk0 15M")
	s.expectThinVolume(16, s.A, s.B)
	s.verifyReplica()
}

func (s thinSite) restore() {
	s.cli(s.owner, "backup target add nas dir:"+s.shell("mktemp --directory --tmpdir=%s", s.Dir)+" --key-file "+filepath.Join(s.Dir, "key"))
	s.cli(s.owner, "snapshot create "+lab.GuestName+" before")
	s.cli(s.owner, "backup run "+lab.GuestName)
	for _, command := range []string{"snapshot restore " + lab.GuestName + " before", "backup restore " + lab.GuestName} {
		began := time.Now()
		s.cli(s.owner, command)
		s.expectWritingOn(s.owner, command, began)
		s.verifyReplica()
	}
	s.expectThinVolume(16, s.A, s.B)
	// A restored guest repeats sector numbers, which would later count as lost writes.
	s.must(os.Truncate(filepath.Join(s.owner.StateDir(), "guests", s.vm.UUID, "serial.log"), 0))
}

// relocate moves the copy on h out of the thin pool and back while the guest runs.
func (s thinSite) relocate(h *lab.Host, flags string) {
	s.cli(s.owner, "vm disk move "+lab.GuestName+" disk0 local "+flags)
	s.expectNoVolume(h)
	s.awaitProtected()
	s.cli(s.owner, "vm disk move "+lab.GuestName+" disk0 thin "+flags)
	s.expectThinVolume(16, h)
	s.verifyReplica()
}

// fillPool makes the next write to the volume on h fail for lack of space: an LVM snapshot shares the
// volume's chunks, so even overwriting needs a new one. The returned function frees the space.
func (s thinSite) fillPool(h *lab.Host) (free func()) {
	s.cli(s.owner, "vm pause "+lab.GuestName)
	s.shell(`lvchange --errorwhenfull y %[1]s/pool
		lvcreate --virtualsize 64M --name filler --thinpool %[1]s/pool
		lvcreate --snapshot --name shared %[1]s/%[2]s
		! dd if=/dev/zero of=/dev/%[1]s/filler bs=1M oflag=direct`, volumeGroup(h), s.volumes(h, "lv_name"))
	s.cli(s.owner, "vm unpause "+lab.GuestName)
	return func() {
		s.shell("lvremove --yes %[1]s/filler %[1]s/shared; lvchange --errorwhenfull n %[1]s/pool", volumeGroup(h))
	}
}

func (s thinSite) fillReplicaPool() {
	free := s.fillPool(s.peer)
	s.awaitGuest(func(v api.VM) error {
		if lab.ReplicaSynced(v) == nil {
			return errors.New("the replica in the full pool still counts as in sync")
		}
		return nil
	})
	s.expectWritingOn(s.owner, "full pool of the replica", time.Now())
	free()
	s.verifyReplica()
}

func (s thinSite) fillOwnerPool() {
	free := s.fillPool(s.owner)
	s.Log(s.awaitAlarm(s.owner, "disk-error", true))
	free()
	s.expectWritingOn(s.owner, "space in the pool", time.Now())
	s.expectNoWriteLost()
}

// powerOnInactive boots a host that does not activate its volume group.
func (s thinSite) powerOnInactive(h *lab.Host) {
	s.shell("vgchange --activate n %s", volumeGroup(h))
	s.must(h.PowerOn(s.Context()))
}

func (s thinSite) failOver() {
	boots, volume := len(s.reports(reportBoot, s.A, s.B)), s.volumes(s.owner, "lv_name")
	s.must(s.owner.PowerCut(s.Context()))
	s.expectWritingOn(s.peer, "power cut", time.Now())
	s.expectBoots(boots + 1)
	s.powerOnInactive(s.peer)
	s.verifyReplica()
	if now := s.volumes(s.peer, "lv_name"); now != volume {
		s.Errorf("the former owner's volume %s has not become the replica: %q", volume, now)
	}
}

func (s thinSite) rebootBoth() {
	boots := len(s.reports(reportBoot, s.A, s.B))
	s.must(errors.Join(s.peer.PowerCut(s.Context()), s.owner.PowerCut(s.Context())))
	began := time.Now()
	s.powerOnInactive(s.owner)
	s.powerOnInactive(s.peer)
	s.expectWritingOn(s.owner, "reboot of both hosts", began)
	s.expectBoots(boots + 1)
	s.verifyReplica()
	s.expectThinVolume(16, s.A, s.B)
}

// mergeSnapshot rolls the owner's volume back behind vmctl's back. The verification fails if the replica has not followed.
func (s thinSite) mergeSnapshot() {
	s.shell("lvcreate --snapshot --name earlier %s/%s", volumeGroup(s.owner), s.volumes(s.owner, "lv_name"))
	s.expectWritingOn(s.owner, "LVM snapshot", time.Now())
	s.cli(s.owner, "vm kill "+lab.GuestName)

	link := filepath.Join("/dev", volumeGroup(s.owner), s.volumes(s.owner, "lv_name"))
	before := disk.ThinDeviceID(link)
	s.await(func() error { // a volume that a resync still reads would only be merged at its next activation
		return exec.Command("lvchange", "--activate", "n", link).Run()
	})
	s.shell("lvconvert --merge %s/earlier; lvchange --activate y %s", volumeGroup(s.owner), link)
	if after := disk.ThinDeviceID(link); before == "" || after == "" || after == before {
		s.Errorf("the merge has changed the thin device ID from %q to %q", before, after)
	}

	s.cli(s.owner, "vm start "+lab.GuestName)
	s.verifyReplica()
}

func (s thinSite) remove() {
	s.cli(s.owner, "vm rm "+lab.GuestName+" --force")
	for _, h := range s.nodes() {
		s.expectNoVolume(h)
	}
}

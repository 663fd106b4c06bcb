//go:build long

package kvm

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// startOnSharedNFS starts a cluster with a fence device, and a guest whose only copy of its disk is on
// the returned share.
func (s *site) startOnSharedNFS() share {
	nas := s.mountShare()
	s.must(s.ConfigureFencing())
	s.must(s.FormCluster(s.Context()))
	nas.addPool("--shared")
	s.startWriter("--disk image=" + writerImage + ",pool=nas --protection restart")
	return nas
}

// expectFenced checks which hosts the fence device has been asked to power off.
func (s *site) expectFenced(want ...string) {
	s.Helper()
	var got []string
	for line := range strings.Lines(string(lab.ReadFileFrom(s.FenceLogPath(), 0))) {
		if fields := strings.Fields(line); len(fields) == 3 && (fields[1] == "off" || fields[1] == "reboot") {
			got = append(got, fields[2])
		}
	}
	if !slices.Equal(slices.Compact(got), want) {
		s.Fatalf("the fence device has powered off %v, want %v", got, want)
	}
}

// serverImage returns the server's file of the disk that the owner uses.
func (n share) serverImage() os.FileInfo {
	n.Helper()
	v, err := n.owner.GetTestGuest(n.Context())
	n.must(err)
	info, err := os.Stat(filepath.Join(n.serverDir(), strings.TrimPrefix(v.Disks[0].Path, n.dir(n.owner))))
	n.must(err)
	return info
}

// checkSharedMigrations migrates a guest live and offline. The hosts cooperate, so neither is fenced.
// It then cuts the owner's power.
func (s *site) checkSharedMigrations() {
	nas := s.startOnSharedNFS()
	image := nas.serverImage()
	// On the way back, the destination's NFS client may have stale data of the image in its cache.
	for range 2 {
		began := time.Now()
		s.cli(s.owner, "migrate "+lab.GuestName)
		s.expectWritingOn(s.peer, "live migration", began)
		s.expectBoots(1)
		if !os.SameFile(image, nas.serverImage()) {
			s.Fatal("the migration has copied the disk")
		}
		s.awaitProtected()
	}

	began := time.Now()
	s.cli(s.A, "vm kill "+lab.GuestName)
	s.cli(s.A, "migrate "+lab.GuestName)
	s.cli(s.B, "vm start "+lab.GuestName)
	s.expectWritingOn(s.B, "kill and offline migration", began)
	s.expectBoots(2)
	s.expectFenced()

	// The server still holds the dead client's opens and delegations, which must not delay the peer.
	s.awaitProtected()
	began = nas.disconnect(s.B)
	s.must(s.B.PowerCut(s.Context()))
	s.expectWritingOn(s.A, "power cut", began)
	s.expectBoots(3)
}

// checkSharedLostByOwner cuts only the owner off the server. It stays cut off, because the lab's fence
// device does not stop the kernel's NFS client.
func (s *site) checkSharedLostByOwner() {
	nas := s.startOnSharedNFS()
	s.expectWritingOn(s.B, "the owner loses the server", nas.disconnect(s.A))
	s.expectFenced(s.A.Name)
	s.expectBoots(2)
}

// checkSharedLostByBoth cuts both hosts off the server. A failover would not help, so the guest waits.
func (s *site) checkSharedLostByBoth() {
	nas := s.startOnSharedNFS()
	nas.disconnect(s.A, s.B)
	s.Logf("%s", s.awaitAlarm(s.A, "shared-storage-lost", true))
	time.Sleep(diskTimeout) // time for a wrong failover
	s.awaitGuest(func(v api.VM) error {
		if v.Owner != s.A.Name || v.State == "running" {
			return fmt.Errorf("the guest is %s on %s: %s", v.State, v.Owner, v.Reason)
		}
		return nil
	})
	// TCP's backoff could bring the peer back so long before the owner that a failover is right. Both
	// clients therefore connect anew, as after a reset from a rebooted server.
	back := nas.reconnect(s.A, s.B)
	for _, h := range s.nodes() {
		s.shell("ss --net %s --kill --tcp --numeric dst %s", h.NetNamespace(), nfsServer)
	}
	s.expectWritingOn(s.A, "the server is back", back)
	s.awaitAlarm(s.A, "shared-storage-lost", false)
	s.expectBoots(1)
	s.expectNoWriteLost()
	s.expectFenced()
}

//go:build long

package kvm

import (
	"strings"
	"time"
)

// checkBondedUplink connects the guest's bridge to the LAN through a VLAN on a bond of two NICs. The
// guest must stay while one NIC has a carrier, and migrate when neither has.
func (s *site) checkBondedUplink() {
	s.shell("modprobe bonding max_bonds=0; modprobe 8021q")
	for _, h := range s.nodes() {
		s.shell(`ip -n %[1]s -batch - <<END
link add %[3]s-lan0 up type veth peer name lan0 netns %[2]s
link add %[3]s-lan1 up type veth peer name lan1 netns %[2]s
END
ip -n %[2]s -batch - <<END
link add bond0 up type bond mode active-backup miimon 100
link set lan0 master bond0
link set lan1 master bond0
link add br1 up type bridge
link add link bond0 name bond0.7 type vlan id 7
link set bond0.7 master br1 up
END`, s.SwitchNetNamespace(), h.NetNamespace(), h.Name)
	}
	setPort := func(nic, state string) time.Time {
		s.shell("ip -n %s link set %s-%s %s", s.SwitchNetNamespace(), s.A.Name, nic, state)
		return time.Now()
	}
	s.must(s.FormCluster(s.Context()))
	s.startWriter("--disk image=" + writerImage + " --protection restart --nic bridge=br1")

	pulled := setPort("lan0", "down")
	time.Sleep(6 * time.Second) // a guest leaves after 4 s without an uplink
	s.expectWritingOn(s.A, "one NIC down", pulled)
	if alarm := s.lastEventMessage("uplink-lost"); alarm != "" || len(s.reports(reportWrite, s.B)) > 0 {
		s.Fatalf("the loss of one NIC moved the guest or raised an alarm: %s", alarm)
	}

	s.expectWritingOn(s.B, "both NICs down", setPort("lan1", "down"))
	alarm := s.awaitAlarm(s.A, "uplink-lost", true)
	if s.Logf("%s", alarm); !strings.Contains(alarm, "lan0") || !strings.Contains(alarm, "lan1") {
		s.Error("the alarm does not name both NICs")
	}
	s.expectBoots(1)
	setPort("lan0", "up")
	s.expectNoWriteLost()
	s.awaitAlarm(s.A, "uplink-lost", false)
}

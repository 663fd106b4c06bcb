package e2e

import (
	"fmt"
	"testing"

	"vmctl/packaging/lab"
)

// TestNICFilters checks IP and MAC anti-spoofing filters, VLANs and overlay networks between guests
// on two hosts, also after a migration.
func TestNICFilters(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	nics := []string{"--nic", "bridge=br0,ip=10.77.0.60/30", "--nic", "bridge=br0,vlan=20", "--nic", "network=back"}
	one, two := s.newShellGuest(s.lab.A, "one", "10.77.0.61", nics...), s.newShellGuest(s.lab.B, "two", "10.77.0.62", nics...)
	for i, g := range []*lab.SerialShellGuest{one, two} {
		s.must(g.WaitForOutput(t.Context(), fmt.Sprintf("for n in 1 2; do ip link set eth$n up; ip addr add 10.$n.0.%d/24 dev eth$n; done", i+1), ""))
	}
	expectReachable := func(want bool, nic, from, to string) {
		t.Helper()
		arping := fmt.Sprintf("arping -q -c1 -w1 -I %s -s %s %s; echo $?", nic, from, to)
		if want {
			s.must(one.WaitForOutput(t.Context(), arping+"; ping -c1 -W2 -s 4000 -I "+from+" "+to+" >/dev/null; echo $?", "0 0"))
		} else if output, err := one.Run(t.Context(), arping); output != "1" {
			t.Errorf("%s: %q, %v", arping, output, err)
		}
	}
	expectReachable(true, "eth0", "10.77.0.61", lab.SwitchAddr)
	expectReachable(true, "eth1", "10.1.0.1", "10.1.0.2")
	expectReachable(true, "eth2", "10.2.0.1", "10.2.0.2")
	expectReachable(false, "eth1", "10.77.0.61", lab.SwitchAddr)
	expectReachable(false, "eth2", "10.77.0.61", s.lab.A.Addr)
	s.must(one.WaitForOutput(t.Context(), "ip addr add 10.77.0.70/24 dev eth0", ""))
	expectReachable(false, "eth0", "10.77.0.70", lab.SwitchAddr)
	s.vmctl("vm", "set", "one", "--nic", "bridge=br0", "--nic", "bridge=br0,vlan=21", "--nic", "network=back")
	expectReachable(true, "eth0", "10.77.0.70", lab.SwitchAddr)
	expectReachable(false, "eth1", "10.1.0.1", "10.1.0.2")
	s.must(one.WaitForOutput(t.Context(), "ip link set eth0 address 52:54:00:00:00:99", ""))
	expectReachable(false, "eth0", "10.77.0.61", lab.SwitchAddr)
	s.vmctl("vm", "set", "one", "--nic", "bridge=br0,filter=off", "--nic", "bridge=br0,vlan=20", "--nic", "network=back")
	expectReachable(true, "eth0", "10.77.0.61", lab.SwitchAddr)
	s.vmctl("migrate", "one")
	one.Host = s.lab.B
	expectReachable(true, "eth1", "10.1.0.1", "10.1.0.2")
	expectReachable(true, "eth2", "10.2.0.1", "10.2.0.2")
}

//go:build long

package cloud

import (
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

const (
	firstMAC = "52:54:00:00:00:01"
	newMAC   = "52:54:00:00:00:02"

	// Like most published files, the template's user data has a host name and a bootcmd.
	templateUserData = "#cloud-config\nhostname: base\nfqdn: base.example.com\nbootcmd:\n  - echo from-the-template >/run/bootcmd\n"

	printIdentity = "hostname; cat /etc/machine-id /sys/class/net/eth0/address; cut -d' ' -f2 /etc/ssh/ssh_host_ed25519_key.pub"
	printAddress  = "ip -o -4 addr show eth0 | cut -d' ' -f7"
)

// changedGuest is a test fixture: the guest web, to which key logs in.
type changedGuest struct {
	standalone
	key sshUser
}

// TestChangesReachTheGuest boots Debian after each change that it might not notice. The new MAC address has a boot of its own,
// because any other change makes cloud-init configure the network again.
func TestChangesReachTheGuest(t *testing.T) {
	g := &changedGuest{standalone: newStandalone(t)}
	g.key = g.sshUser

	g.bootFirstTime()
	g.checkNewMAC()
	g.checkNewKeyAndRestore()
	g.checkCloneOfTemplate()
}

// bootFirstTime leaves the snapshot "first", in which the guest is on VLAN 20 and has the disk "early".
func (g *changedGuest) bootFirstTime() {
	g.sh("printf %s '" + templateUserData + "' >user-data")
	g.vmctl("vm create web --protection none --memory 384M --image", image, "--nic bridge=br0,mac="+firstMAC,
		"--cloud-init user-data --user admin --ssh-key key.pub --ip", lab.GuestAddr+"/24")
	g.vmctl("vm disk add web 8M,name=early,format=raw")
	g.vmctl("vm start web")

	g.expect("web", "hostname; cat /run/bootcmd", "base\nfrom-the-template")
	g.inGuest("web", "echo early-data | sudo dd of=/dev/disk/by-id/virtio-early conv=fsync")

	g.vmctl("vm stop web --timeout 5m")
	g.vmctl("vm set web --nic bridge=br0,vlan=20,mac=" + firstMAC)
	g.vmctl("snapshot create web first")
}

// checkNewMAC also takes the guest off its VLAN, and exchanges its disk.
func (g *changedGuest) checkNewMAC() {
	g.vmctl("vm set web --nic bridge=br0,mac=" + newMAC)
	g.vmctl("vm disk rm web early --delete")
	g.vmctl("vm disk add web 8M,name=later,format=raw")
	g.vmctl("vm start web")

	g.expect("web", "cat /sys/class/net/eth0/address; "+printAddress, newMAC+"\n"+lab.GuestAddr+"/24")
	g.inGuest("web", "echo later-data | sudo dd of=/dev/disk/by-id/virtio-later conv=fsync")
	g.vmctl("vm stop web --timeout 5m")
}

// checkNewKeyAndRestore boots a disk that knows only the former key. The host is not on VLAN 20, so a login also shows that the
// guest has kept its present network.
func (g *changedGuest) checkNewKeyAndRestore() {
	formerKey := g.key
	g.key = newSSHUser(g.t)
	g.vmctl("vm set web --ssh-key", g.key.keyPath()+".pub")

	report := g.vmctl("snapshot restore web first --discard-current")
	for _, change := range []string{"disk later is removed", "disk early is added"} {
		if !strings.Contains(report, change) {
			g.t.Errorf("the restore does not say %q:\n%s", change, report)
		}
	}
	if !lab.FileContains(filepath.Join(g.A.StateDir(), "removed", "web-later.raw"), "later-data") {
		g.t.Error("the restore has not kept the disk that it removed")
	}

	g.vmctl("vm start web")
	g.expect("web", "sudo head -n1 /dev/disk/by-id/virtio-early; ls /dev/disk/by-id | grep -e early -e later", "early-data\nvirtio-early")
	g.expectRefusal(formerKey)
}

func (g *changedGuest) checkCloneOfTemplate() {
	original := strings.Fields(g.inGuest("web", printIdentity))
	g.vmctl("vm stop web --timeout 5m")
	g.vmctl("vm set web --template")
	g.vmctl("vm clone web till3 --ip 10.77.0.99/24 --start")

	g.expect("till3", "hostname; cat /run/bootcmd; "+printAddress, "till3\nfrom-the-template\n10.77.0.99/24")
	clone := strings.Fields(g.inGuest("till3", printIdentity))
	if len(clone) != 4 || len(original) != 4 {
		g.t.Fatalf("the template reports %q, and its clone %q", original, clone)
	}
	for _, part := range clone {
		if slices.Contains(original, part) {
			g.t.Errorf("the clone and its template both have %s", part)
		}
	}
}

// inGuest runs a script in a guest, once that has booted.
func (g *changedGuest) inGuest(name, script string) string {
	g.t.Helper()
	out, err := g.key.ssh(g.A, name, "set -e; "+script)
	if err != nil {
		v, _ := g.A.API().VM(g.t.Context(), name)
		g.t.Fatalf("%s: %v\n%s", script, err, g.A.SerialLogTail(v.UUID))
	}
	return out
}

func (g *changedGuest) expect(name, script, want string) {
	g.t.Helper()
	got := g.inGuest(name, script)
	if got != want {
		g.t.Errorf("%s: got\n%s\nwant\n%s", script, got, want)
	}
}

// expectRefusal uses plain ssh, because `vm ssh` would wait for cloud-init to install the key.
func (g *changedGuest) expectRefusal(key sshUser) {
	g.t.Helper()
	login := exec.CommandContext(g.t.Context(), "ip", "netns", "exec", g.A.NetNamespace(), "ssh", "-i", key.keyPath(),
		"-oIdentitiesOnly=yes", "-oBatchMode=yes", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "admin@"+lab.GuestAddr, "true")
	out, err := login.CombinedOutput()
	if err == nil || !strings.Contains(string(out), "Permission denied") {
		g.t.Errorf("a login with the former key: %v: %s", err, out)
	}
}

//go:build long

package e2e

import (
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// startSerialServer serves one client at a time, as most serial servers do.
func (s site) startSerialServer(connections *atomic.Int32) (addr string) {
	var listener net.Listener
	s.must(lab.RunInNetNamespace(s.SwitchNetNamespace(), func() (err error) {
		listener, err = net.Listen("tcp", lab.SwitchAddr+":4001")
		return err
	}))
	s.Cleanup(func() { listener.Close() })
	go func() { // ends with the lab
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			connections.Add(1)
			lab.AnswerLines(conn, "server")
			conn.Close()
		}
	}()
	return listener.Addr().String()
}

// TestSerialDevices takes a fault-tolerant guest with a local port and a serial server through a replug, a rename, a
// clone, a restore, a migration and a partition.
func TestSerialDevices(t *testing.T) {
	s, ctx := newSite(t), t.Context()
	var connections atomic.Int32
	unplugA, unplugB, server := s.plug("scale-a"), s.plug("scale-b"), s.startSerialServer(&connections)
	s.expect(3, "device add scale --on a=serial:DESK/scale-a --on b=serial:/dev/ttyUSB9", "node b", "not plugged in")
	s.expect(3, "device add scale --on a=serial:/dev/zero", "not a serial port")
	s.expect(2, "device add scale --on a=serial:DESK/scale-a --on b=usb:04b8:0202", "on another")
	s.expect(3, "vm create x --device scale", "no device is named")
	s.expect(0, "device add scale --on a=serial:DESK/scale-a --on b=serial:DESK/scale-b")
	s.expect(4, "device add twin --on a=serial:DESK/scale-a", "already mapped")
	s.expect(0, "device add drawer --on a=tcp:"+server+" --on b=tcp:"+server)
	s.expect(0, "device add printer --on a=usb:04b8:0202 --on b=usb:04b8:0202 --force", "warning")
	guest, err := lab.StartSerialShellGuest(ctx, s.A, "till", lab.GuestAddr+"/24", files,
		strings.Fields("--disk 16M --nic bridge=br0 --protection ft --device scale,required --device drawer --device printer")...)
	s.must(err)
	s.must(guest.WaitForOutput(ctx, "kept=42", ""))
	expectDevicesOn := func(h *lab.Host) {
		t.Helper()
		guest.Host = h
		s.must(guest.AwaitAnswerFrom(ctx, "/dev/ttyS1", "scale-"+h.Name))
		s.must(guest.AwaitAnswerFrom(ctx, "/dev/ttyS2", "server"))
		s.must(guest.WaitForOutput(ctx, "echo $kept", "42"))
	}
	expectDevicesOn(s.A)
	s.expect(4, "vm create x --device scale", "belongs to guest till")
	s.expect(4, "device rm scale", "belongs to guest till")

	s.awaitGuest(s.A, "till", lab.StandbyQEMUReady)
	unplugA()
	unplugB()
	peerLacks := func(lacks bool) func(api.VM) error {
		return func(v api.VM) error {
			if strings.Contains(v.Replica.Lacks, "scale") != lacks || v.Devices[0].Attached == lacks {
				return fmt.Errorf("%+v, %+v", v.Replica, v.Devices)
			}
			return lab.ReplicaSynced(v)
		}
	}
	s.awaitGuest(s.A, "till", peerLacks(true))
	s.expect(0, "status", "NOT PROTECTED", "required device scale")
	s.expect(4, "migrate till", "required device scale")
	s.expect(4, "node maintenance on", "required device scale")
	s.expect(0, "node maintenance off")
	s.plug("scale-a")
	s.plug("scale-b")
	s.awaitGuest(s.A, "till", peerLacks(false))
	expectDevicesOn(s.A)

	s.expect(0, "snapshot create till before")
	s.expect(0, "vm create office --memory 16M --after till --node b")
	s.awaitGuest(s.A, "till", lab.StandbyQEMUReady)
	standby := s.B.QEMUPID(ctx, guest.UUID)
	s.expect(4, "vm rename till office", "already exists")
	s.expect(0, "vm rename till pos", "!warning")
	guest.Name = "pos"
	s.expect(0, "vm set pos --remove-device printer --label lane=1")
	s.expect(0, "vm show office", "- pos")
	s.expect(0, "vm clone pos copy --start")
	s.expect(0, "vm show copy", "!scale", "lane=1")
	s.expect(0, "snapshot ls pos", "before", "!clone-")
	s.expect(0, "vm rm copy --force")
	s.expect(0, "status", "!till", "!device-missing")
	if now := s.B.QEMUPID(ctx, guest.UUID); now != standby {
		t.Errorf("the rename or a change of a device replaced the standby %d with %d", standby, now)
	}

	s.expect(0, "snapshot restore pos before --discard-current")
	expectDevicesOn(s.A)
	before := connections.Load()
	s.must(s.A.KillAgent())
	s.must(s.A.StartAgent(ctx))
	expectDevicesOn(s.A)
	s.awaitGuest(s.A, "pos", lab.ReplicaSynced)
	s.awaitGuest(s.A, "pos", peerLacks(false))
	if expectDevicesOn(s.A); connections.Load() != before {
		t.Error("the agent's restart interrupted the connection to the serial server")
	}
	s.expect(0, "migrate pos")
	expectDevicesOn(s.B)

	// The frozen guest on B still reaches the serial server, and must give it up.
	s.awaitGuest(s.B, "pos", lab.ReplicaSyncedSince(time.Now()))
	s.must(s.Partition(ctx, s.B, s.Witness))
	s.must(s.Partition(ctx, s.B, s.A))
	s.awaitGuest(s.A, "pos", lab.GuestInState("running"))
	expectDevicesOn(s.A)

	// A template gets only the disks of a snapshot with memory.
	s.expect(0, "vm kill pos")
	s.expect(0, "vm set pos --template")
	s.expect(0, "snapshot restore pos before --discard-current")
	s.expect(0, "vm set pos --template=false")
	s.expect(0, "vm start pos")
	s.expect(0, "vm ls", "!template")
}

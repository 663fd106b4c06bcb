package testguest

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"vmctl/vm/qga"
)

// withAgent enables Debian's QEMU guest agent from the next boot on, and returns the path of its
// socket.
func (m *machine) withAgent() (socket string) {
	socket = filepath.Join(m.dir, "qga")
	m.kernelArgs, m.image.Initrd = m.kernelArgs+" guest.agent=1", m.image.GuestAgentInitrd
	m.qemuArgs = []string{
		"-chardev", "socket,id=qga,path=" + socket + ",server=on,wait=off", "-device", "virtio-serial-pci",
		"-device", "virtserialport,nr=1,chardev=qga,name=org.qemu.guest_agent.0",
	}
	return socket
}

// checkGuestAgent tests the qga client against Debian's guest agent: after SetTime, both the
// workload and the agent must report the new time.
func checkGuestAgent(t *testing.T, m *machine, socket string) {
	var client *qga.Client
	m.await("the guest agent", func() (err error) { client, err = qga.Dial(t.Context(), socket); return err })
	defer client.Close()
	if err := client.Ping(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, offset := range []time.Duration{-time.Hour, 0, 100 * 24 * time.Hour} {
		want := time.Now().Add(offset)
		began := time.Now()
		err := client.SetTime(t.Context(), want)
		t.Logf("setting the clock to an offset of %v took %v: %v", offset, time.Since(began), err)
		if err != nil {
			t.Error(err)
		}
		m.await("the clock", func() error {
			asked := time.Now()
			status, err := m.status()
			if err != nil {
				return err
			}
			if behind := asked.Add(offset).Sub(status.Clock); behind.Abs() > time.Second {
				return fmt.Errorf("the workload sees a clock that is %v behind", behind)
			}
			return nil
		})
		got, err := client.Time(t.Context())
		if off := time.Now().Add(offset).Sub(got); err != nil || off.Abs() > time.Second {
			t.Errorf("the agent sees a clock that is %v behind, %v", off, err)
		}
	}
}

package vm

import (
	"encoding/binary"
	"fmt"
	"os"
	"slices"
	"testing"

	"vmctl/vm/specs"
)

// subscribeToVLAN does what a driver does for a VLAN interface, through the legacy interface of each virtio NIC.
func subscribeToVLAN(t *testing.T, m *Machine, id uint16) {
	t.Helper()
	var buses []struct {
		Devices []struct {
			ID      struct{ Vendor, Device int }
			Regions []struct{ Address int64 }
		}
	}
	ram, err := os.OpenFile(m.Layout().RAMPath(), os.O_WRONLY, 0)
	must(t, err)
	defer ram.Close()
	must(t, m.monitor.Execute(t.Context(), "query-pci", nil, &buses))
	for i, device := range buses[0].Devices {
		if device.ID.Vendor != 0x1af4 || device.ID.Device != 0x1000 {
			continue
		}
		// The control queue's first descriptor holds the command, and the second takes the answer.
		const commandAt, controlQueue, featureControlQueue = 32 << 10, 2, 1 << 17
		base, le := uint64(8*specs.MiB)+uint64(i)<<16, binary.LittleEndian
		ring := make([]byte, commandAt)
		le.PutUint64(ring, base+commandAt)
		copy(ring[8:], []byte{4, 0, 0, 0, 1, 0, 1, 0})
		le.PutUint64(ring[16:], base+commandAt+4)
		copy(ring[24:], []byte{1, 0, 0, 0, 2, 0, 0, 0})
		for _, descriptors := range []int{64, 1024} { // the queue's size depends on the QEMU
			le.PutUint16(ring[16*descriptors+2:], 1)
		}
		_, err := ram.WriteAt(le.AppendUint16(append(ring, 2, 0), id), int64(base)) // VIRTIO_NET_CTRL_VLAN_ADD
		must(t, err)
		for _, write := range []struct {
			size     string
			register int64
			value    uint64
		}{
			{"b", 18, 0}, {"b", 18, 3}, {"w", 4, featureControlQueue | featureCtrlVLAN}, // reset the device, claim it and negotiate
			{"h", 14, controlQueue}, {"w", 8, base >> 12}, {"h", 16, controlQueue}, // select the queue, place it and notify it
		} {
			line := fmt.Sprintf("o /%s %d %d", write.size, device.Regions[0].Address+write.register, write.value)
			var complaint string
			must(t, m.monitor.Execute(t.Context(), "human-monitor-command", map[string]string{"command-line": line}, &complaint))
			if complaint != "" {
				t.Fatalf("%s: %s", line, complaint)
			}
		}
	}
}

// nicsReceivingVLAN counts the NICs whose filter passes a VLAN.
func nicsReceivingVLAN(t *testing.T, m *Machine, id int) (n int) {
	t.Helper()
	var filters []struct {
		VLANs []int `json:"vlan-table"`
	}
	must(t, m.monitor.Execute(t.Context(), "query-rx-filter", nil, &filters))
	for _, f := range filters {
		if slices.Contains(f.VLANs, id) {
			n++
		}
	}
	return n
}

func TestGuestKeepsItsVLANsAcrossResume(t *testing.T) {
	for name, change := range map[string]func(*specs.Spec){
		"modern":              func(*specs.Spec) {},
		"legacy":              func(s *specs.Spec) { s.Virtio = specs.VirtioLegacy },
		"32 bits of features": func(s *specs.Spec) { s.Virtio, s.Machine = specs.VirtioLegacy, "pc-q35-7.1" },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p, r := realPlatform(t), testRequest(t, func(s *specs.Spec) { s.NICs = []specs.NIC{{}, {}}; change(s) })
			m := mustStart(t, p, r)
			awaitCount(t, r.Layout, 1)
			must(t, m.StopCPUs(t.Context()))
			subscribeToVLAN(t, m, 20)
			if got, other := nicsReceivingVLAN(t, m, 20), nicsReceivingVLAN(t, m, 21); got != 2 || other != 0 {
				t.Fatalf("before the resume, %d NICs receive their VLAN, and %d receive another", got, other)
			}
			for resumes := 1; resumes <= 2; resumes++ {
				state, err := m.SaveDevices(t.Context())
				must(t, err)
				from := r.Layout
				r.Layout, r.Options = testLayout(t, r.Spec.UUID), StartOptions{Incoming: true}
				mustRun(t, "cp", "--sparse=always", from.RAMPath(), r.Layout.RAMPath())
				for _, d := range r.Spec.Disks {
					mustRun(t, "cp", from.DiskFile(d, false).Path, r.Layout.DiskFile(d, false).Path)
				}
				must(t, m.Kill(t.Context()))
				m = mustStart(t, p, r)
				must(t, m.LoadDeviceState(t.Context(), state, r.Layout.RAMPath()))
				if got := nicsReceivingVLAN(t, m, 20); got != 2 {
					t.Fatalf("after resume %d, %d of 2 NICs receive their VLAN", resumes, got)
				}
			}
		})
	}
}

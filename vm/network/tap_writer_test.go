package network

import (
	"errors"
	"net"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// Frames that are sent in the guest's name get the NIC's VLAN tag and cannot bypass its filter,
// whatever the length of the virtio-net header.
func TestTapWriterPassesTheNICRules(t *testing.T) {
	const tap, vlan = "vmc01234567n0", 7
	w, guestMAC := newTestNet(t), net.HardwareAddr(testConn4.guestMAC[:])
	spoofed := withClientPort(testConn4, 1)
	spoofed.guestMAC[5]++
	var wire *packetSocket
	w.connect(t, 0) // wait until the bridge forwards
	w.client.within(func() (err error) { wire, err = openCapture("eth0", true); return err })
	defer wire.close()
	w.host.within(func() error {
		rules := NICRules{MAC: guestMAC.String(), SourceMACFilter: specs.FilterMAC, VLAN: vlan}
		if err := errors.Join(AttachTap(tap, "br0", rules.MAC, 1), rules.Apply(tap)); err != nil {
			return err
		}
		return withExistingTap(tap, func(fd int) error {
			writer, err := OpenTapWriter(os.Getpid(), tap)
			if err != nil {
				return err
			}
			defer writer.Close()
			for _, size := range []int{10, 12} {
				if err := unix.IoctlSetPointerInt(fd, unix.TUNSETVNETHDRSZ, size); err != nil {
					return err
				}
				var seg segment
				ok := false
				for deadline := time.Now().Add(5 * time.Second); (!ok || seg.length != uint32(size)) && time.Now().Before(deadline); { // the port takes a moment to forward
					if err := errors.Join(writer.Write(nil, dataFrame(spoofed, size)), writer.Write(make([]byte, 12), dataFrame(testConn4, size))); err != nil {
						return err
					}
					seg, ok, _ = wire.next(time.Now().Add(50 * time.Millisecond))
				}
				if !ok || seg.macPair != testConn4.macPair || seg.tags[0].id != vlan || seg.length != uint32(size) {
					t.Errorf("with a header of %d bytes, the first frame on the network is %+v", size, seg)
				}
			}
			return nil
		})
	})
}

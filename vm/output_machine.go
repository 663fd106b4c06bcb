package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"vmctl/vm/network"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// outputFilterTimeout limits the QMP commands that add or remove a NIC's filter-redirector objects.
// They complete immediately unless QEMU hangs.
const outputFilterTimeout = 10 * time.Second

// outputFilter returns the redirector filter of the machine's i-th NIC.
func outputFilter(m *Machine, s specs.Spec, i int) qmp.NICOutputRedirector {
	slot := s.NICSlotNumber(i)
	out, in := m.Layout().OutputBufferSockets(slot)
	return qmp.NICOutputRedirector{Name: fmt.Sprintf("hold%d", slot), Netdev: fmt.Sprintf("n%d", slot), FromQEMUSocket: out, ToQEMUSocket: in}
}

// StartOutputBuffering redirects all of the guest's outgoing frames through the returned buffer. If
// the buffer is closed or the agent dies, the guest cannot send until the next StartOutputBuffering
// or StopOutputBuffering.
func StartOutputBuffering(ctx context.Context, m *Machine) (*OutputBuffer, error) {
	ctx, cancel := context.WithTimeout(ctx, outputFilterTimeout)
	defer cancel()
	s, buffer := m.Spec(), newOutputBuffer()
	for i := range s.NICs {
		if err := bufferNIC(ctx, m, s, i, buffer); err != nil {
			return nil, errors.Join(fmt.Errorf("buffer the network output of %s: nic %d: %w", s.Name, i, err), buffer.Close())
		}
	}
	return buffer, nil
}

// bufferNIC redirects the frames of the i-th NIC to buffer. QEMU refuses a filter on a NIC with
// vhost-net or several queues, so the kernel diverts the frames of such a NIC.
func bufferNIC(ctx context.Context, m *Machine, s specs.Spec, i int, buffer *OutputBuffer) error {
	if s.NICHasVhost(i) {
		port, err := openDivertPort(s.TapName(i))
		if err != nil {
			return err
		}
		return buffer.addNIC(port)
	}
	f := outputFilter(m, s, i)
	if err := f.OpenSockets(ctx, m.Monitor()); err != nil {
		return err
	}
	port, err := connectRedirector(ctx, f.FromQEMUSocket, f.ToQEMUSocket) // connect before adding the filters, or frames would be dropped
	if err != nil {
		return err
	}
	if err := buffer.addNIC(port); err != nil {
		return err
	}
	return f.AddFilters(ctx, m.Monitor())
}

// StopOutputBuffering lets the guest's NICs send directly again.
func StopOutputBuffering(ctx context.Context, m *Machine) (err error) {
	ctx, cancel := context.WithTimeout(ctx, outputFilterTimeout)
	defer cancel()
	s := m.Spec()
	for i := range s.NICs {
		if s.NICHasVhost(i) {
			err = errors.Join(err, network.EndDiversion(s.TapName(i)))
		} else {
			err = errors.Join(err, outputFilter(m, s, i).Remove(ctx, m.Monitor()))
		}
	}
	if err != nil {
		return fmt.Errorf("stop buffering the network output of %s: %w", s.Name, err)
	}
	return nil
}

// GuestNetworkBytes returns the bytes sent and received by all NICs of a guest running on this host.
// known is false if a NIC has no tap.
func GuestNetworkBytes(s specs.Spec) (sent, received int64, known bool) {
	table, err := os.ReadFile("/proc/net/dev")
	for i := range s.NICs {
		out, in, ok := parseTapTraffic(string(table), s.TapName(i))
		if !ok {
			return 0, 0, false
		}
		sent, received = sent+out, received+in
	}
	return sent, received, err == nil
}

// removeOutputFilter removes the redirector filter of the unplugged NIC that used tap.
func removeOutputFilter(ctx context.Context, m *Machine, tap string) error {
	s := m.Spec()
	for i := range s.NICs {
		if s.TapName(i) == tap {
			return outputFilter(m, s, i).Remove(ctx, m.Monitor())
		}
	}
	return nil
}

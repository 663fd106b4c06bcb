package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"vmctl/vm/qmp"
)

// outputFilterTimeout limits the QMP commands that add or remove a NIC's filter-redirector objects.
// They complete immediately unless QEMU hangs.
const outputFilterTimeout = 10 * time.Second

// outputFilters returns the redirector filter of each of the machine's NICs.
func outputFilters(m *Machine) (filters []qmp.NICOutputRedirector) {
	for i := range m.Spec().NICs {
		i = m.Spec().NICSlotNumber(i)
		out, in := m.Layout().OutputBufferSockets(i)
		filters = append(filters, qmp.NICOutputRedirector{Name: fmt.Sprintf("hold%d", i), Netdev: fmt.Sprintf("n%d", i), FromQEMUSocket: out, ToQEMUSocket: in})
	}
	return filters
}

// StartOutputBuffering redirects all of the guest's outgoing frames through the returned buffer. If
// the buffer is closed or the agent dies, the guest cannot send until the next StartOutputBuffering
// or StopOutputBuffering.
func StartOutputBuffering(ctx context.Context, m *Machine) (*OutputBuffer, error) {
	ctx, cancel := context.WithTimeout(ctx, outputFilterTimeout)
	defer cancel()
	var sockets []redirectorSockets
	for _, f := range outputFilters(m) {
		if err := f.OpenSockets(ctx, m.Monitor()); err != nil {
			return nil, fmt.Errorf("buffer the network output of %s: %w", m.Spec().Name, err)
		}
		sockets = append(sockets, redirectorSockets{Out: f.FromQEMUSocket, In: f.ToQEMUSocket})
	}
	buffer, err := connectOutputBuffer(ctx, sockets) // connect before adding the filters, or frames would be dropped
	if err != nil {
		return nil, fmt.Errorf("buffer the network output of %s: %w", m.Spec().Name, err)
	}
	for _, f := range outputFilters(m) {
		if err := f.AddFilters(ctx, m.Monitor()); err != nil {
			return nil, errors.Join(fmt.Errorf("buffer the network output of %s: %w", m.Spec().Name, err), buffer.Close())
		}
	}
	return buffer, nil
}

// StopOutputBuffering removes QEMU's filter-redirector objects, so that the guest's NICs send
// directly again.
func StopOutputBuffering(ctx context.Context, m *Machine) error {
	ctx, cancel := context.WithTimeout(ctx, outputFilterTimeout)
	defer cancel()
	var err error
	for _, f := range outputFilters(m) {
		err = errors.Join(err, f.Remove(ctx, m.Monitor()))
	}
	if err != nil {
		return fmt.Errorf("stop buffering the network output of %s: %w", m.Spec().Name, err)
	}
	return nil
}

// GuestNetworkBytes returns the bytes sent and received by all NICs of a guest running on this host.
// known is false if a NIC has no tap.
func GuestNetworkBytes(s Spec) (sent, received int64, known bool) {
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
	for i, f := range outputFilters(m) {
		if m.Spec().TapName(i) == tap {
			return f.Remove(ctx, m.Monitor())
		}
	}
	return nil
}

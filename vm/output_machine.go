package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"vmctl/vm/qmp"
)

// outputFilterTimeout limits the QMP commands that add or remove the filters. They complete
// immediately unless QEMU hangs.
const outputAnswer = 10 * time.Second

// outputFilters returns the redirector filter of each of the machine's NICs.
func filters(m *Machine) (filters []qmp.Filter) {
	for i := range m.Spec().NICs {
		i = m.Spec().NICNumber(i)
		out, in := m.Layout().Output(i)
		filters = append(filters, qmp.Filter{Name: fmt.Sprintf("hold%d", i), Netdev: fmt.Sprintf("n%d", i), Out: out, In: in})
	}
	return filters
}

// StartOutputBuffering redirects all of the guest's outgoing frames through the returned buffer. If
// the buffer is closed or the agent dies, the guest cannot send until the next StartOutputBuffering
// or StopOutputBuffering.
func Hold(ctx context.Context, m *Machine) (*Gate, error) {
	ctx, cancel := context.WithTimeout(ctx, outputAnswer)
	defer cancel()
	var sockets []Sockets
	for _, f := range filters(m) {
		if err := f.Listen(ctx, m.Monitor()); err != nil {
			return nil, fmt.Errorf("hold back what %s sends: %w", m.Spec().Name, err)
		}
		sockets = append(sockets, Sockets{Out: f.Out, In: f.In})
	}
	gate, err := Join(ctx, sockets) // before adding the filters, or frames would be dropped
	if err != nil {
		return nil, fmt.Errorf("hold back what %s sends: %w", m.Spec().Name, err)
	}
	for _, f := range filters(m) {
		if err := f.Add(ctx, m.Monitor()); err != nil {
			return nil, errors.Join(fmt.Errorf("hold back what %s sends: %w", m.Spec().Name, err), gate.Close())
		}
	}
	return gate, nil
}

// StopOutputBuffering removes the filters, so that the guest's NICs send directly again.
func Free(ctx context.Context, m *Machine) error {
	ctx, cancel := context.WithTimeout(ctx, outputAnswer)
	defer cancel()
	var failed error
	for _, f := range filters(m) {
		failed = errors.Join(failed, f.Remove(ctx, m.Monitor()))
	}
	if failed != nil {
		return fmt.Errorf("let out what %s sends: %w", m.Spec().Name, failed)
	}
	return nil
}

// GuestTraffic returns the bytes sent and received by all NICs of a guest running on this host.
// known is false if a NIC has no tap.
func TrafficOf(s Spec) (sent, received int64, known bool) {
	table, err := os.ReadFile("/proc/net/dev")
	for i := range s.NICs {
		out, in, ok := Traffic(string(table), s.TapName(i))
		if !ok {
			return 0, 0, false
		}
		sent, received = sent+out, received+in
	}
	return sent, received, err == nil
}

// removeOutputFilter removes the redirector filter of the unplugged NIC that used tap.
func Forget(ctx context.Context, m *Machine, tap string) error {
	for i, f := range filters(m) {
		if m.Spec().TapName(i) == tap {
			return f.Remove(ctx, m.Monitor())
		}
	}
	return nil
}

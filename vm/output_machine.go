package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"vmctl/vm/qmp"
)

// outputAnswer bounds what QEMU does at once unless it hangs.
const outputAnswer = 10 * time.Second

// filters hold back what the machine's cards send.
func filters(m *Machine) (filters []qmp.Filter) {
	for i := range m.Spec().NICs {
		i = m.Spec().NICNumber(i)
		out, in := m.Layout().Output(i)
		filters = append(filters, qmp.Filter{Name: fmt.Sprintf("hold%d", i), Netdev: fmt.Sprintf("n%d", i), Out: out, In: in})
	}
	return filters
}

// Hold has all that the guest's network cards send go through the gate that it
// returns. Whoever closes the gate, or dies, leaves the guest without a way out until
// somebody calls Hold again, or Free.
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
	gate, err := Join(ctx, sockets) // before the first frame is filtered, or it would be dropped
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

// Free lets the guest's cards send by themselves again.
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

// TrafficOf is how many bytes the cards of a guest that runs here have sent and received. It is
// not known if one has no tap.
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

// Forget removes what is left of the gate before a card that is gone.
func Forget(ctx context.Context, m *Machine, tap string) error {
	for i, f := range filters(m) {
		if m.Spec().TapName(i) == tap {
			return f.Remove(ctx, m.Monitor())
		}
	}
	return nil
}

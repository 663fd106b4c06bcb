package run

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"testing"

	"vmctl/ha"
	"vmctl/node/run/runtest"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
)

// fakeGuard is a guard that accepts every request.
type willing struct{ vm.Guard }

func (willing) PID() int                 { return 1 }
func (willing) Launch() (l guard.Launch) { return l }
func (willing) Status(context.Context) (guard.Status, error) {
	return guard.Status{Deadline: guard.Forever}, nil
}
func (willing) Done() <-chan struct{}                      { return nil }
func (willing) Claim(context.Context, uint64, int64) error { return nil }
func (willing) Renew(context.Context, uint64, int64) error { return nil }
func (willing) Close() error                               { return nil }

// TestOutputBlockedBeforeResume checks that with degraded=hold the guest's output is blocked before
// the guest continues. If blocking fails, the guest stays paused and its saved state is not
// consumed.
func TestSilentFromTheStart(t *testing.T) {
	for name, degraded := range map[string]string{"hold": vm.DegradedHold, "run": vm.DegradedRun, "refused": vm.DegradedHold} {
		t.Run(name, func(t *testing.T) {
			want, refused, usedUp := degraded == vm.DegradedHold, name == "refused", false
			server := qmptest.StartMachine(t, qmp.StateInMigrate)
			server.Return("qom-list", []any{})
			server.Handle("chardev-add", func(call *qmptest.Call) (any, error) {
				var args struct {
					Backend struct {
						Data struct {
							Addr struct{ Data struct{ Path string } }
						}
					}
				}
				if err := call.Decode(&args); err != nil {
					return nil, err
				}
				socket, err := net.Listen("unix", args.Backend.Data.Addr.Data.Path)
				if err == nil {
					t.Cleanup(func() { _ = socket.Close() })
				}
				return nil, err
			})
			held := 0 // filters added before the guest ran
			server.Handle("object-add", func(*qmptest.Call) (any, error) {
				if refused {
					return nil, errors.New("no such filter")
				}
				if server.RunState() != qmp.StateRunning {
					held++
				}
				return nil, nil
			})
			g := statetest.New(t, "a")
			g.Change(func(s *state.State) {
				s.Record.Spec.NICs = []vm.NIC{{Type: vm.NICUser}}
				s.Record.Spec.Protection = vm.Protection{Level: vm.ProtectFT, Degraded: degraded}
			})
			g.Renew(ha.Renew{Epoch: 1, Deadline: ha.Time(guard.Forever)})
			platform := vm.NewPlatform("", nil, slog.New(slog.DiscardHandler))
			platform.Dial = func(ctx context.Context, _ string) (vm.Monitor, error) { return qmp.Dial(ctx, server.Path(), nil) }
			layout := g.Layout
			layout.Runtime = runtest.Dir(t)("")
			m := &state.Machine{Machine: vm.Found(platform, g.Spec(), layout, willing{})}
			if err := m.Adopt(t.Context()); err != nil {
				t.Fatal(err)
			}
			defer m.Close()
			runner := &Runner{Cover: func(guard.Launch) func() { return func() {} }}
			err := runner.Resume(t.Context(), g.Guest, m, 1, Saved{
				Devices: qmptest.State(1000), RAM: os.DevNull, Runs: func() bool { return true }, Final: func(context.Context) error { usedUp = true; return nil },
			})
			if refused {
				if !errors.Is(err, vm.ErrLacks) || usedUp || server.RunState() == qmp.StateRunning {
					t.Errorf("it is %s, its state is used up: %t, %v", server.RunState(), usedUp, err)
				}
				return
			}
			if err != nil || server.RunState() != qmp.StateRunning {
				t.Fatalf("it is %s, %v", server.RunState(), err)
			}
			if got := held == 2 && m.Gate != nil; got != want {
				t.Errorf("what it sends is held: %t, want %t", got, want)
			}
		})
	}
}

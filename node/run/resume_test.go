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
	"vmctl/vm/specs"
)

// fakeGuard is a guard that accepts every request.
type fakeGuard struct{ vm.Guard }

func (fakeGuard) QEMUPID() int                         { return 1 }
func (fakeGuard) LaunchConfig() (l guard.LaunchConfig) { return l }
func (fakeGuard) Status(context.Context) (guard.Status, error) {
	return guard.Status{Deadline: guard.NoLeaseDeadline}, nil
}
func (fakeGuard) Done() <-chan struct{}                                         { return nil }
func (fakeGuard) ActivateStandbyWithLease(context.Context, uint64, int64) error { return nil }
func (fakeGuard) RenewLease(context.Context, uint64, int64) error               { return nil }
func (fakeGuard) Close() error                                                  { return nil }

// TestOutputBlockedBeforeResume checks that with degraded=hold the guest's output is blocked before
// the guest continues. If blocking fails, the guest stays paused and its saved state is not
// consumed. The checkpoint's frames are replayed only once it is consumed, because the guest may boot until then.
func TestOutputBlockedBeforeResume(t *testing.T) {
	for name, degraded := range map[string]string{"hold": specs.DegradedBlockOutput, "run": specs.DegradedSendOutput, "refused": specs.DegradedBlockOutput,
		"no rollback": specs.DegradedBlockOutput} {
		t.Run(name, func(t *testing.T) {
			want, refused, committed := degraded == specs.DegradedBlockOutput, name == "refused", false
			server := qmptest.StartFakeMachine(t, qmp.StateInMigrate)
			server.SetReply("qom-list", []any{})
			server.Handle("chardev-add", func(call *qmptest.Call) (any, error) {
				var args struct {
					Backend struct {
						Data struct {
							Addr struct{ Data struct{ Path string } }
						}
					}
				}
				if err := call.DecodeArgs(&args); err != nil {
					return nil, err
				}
				socket, err := net.Listen("unix", args.Backend.Data.Addr.Data.Path)
				if err == nil {
					t.Cleanup(func() { _ = socket.Close() })
				}
				return nil, err
			})
			held := 0 // output buffering filters that were added before the guest ran
			server.Handle("object-add", func(*qmptest.Call) (any, error) {
				if refused {
					return nil, errors.New("no such filter")
				}
				if server.RunState() != qmp.StateRunning {
					held++
				}
				return nil, nil
			})
			g := statetest.NewGuest(t, "a")
			statetest.SetState(g, func(s *statetest.StateFields) {
				s.Record.Spec.NICs = []specs.NIC{{Type: specs.NICUser}}
				s.Record.Spec.Protection = specs.Protection{Level: specs.ProtectFT, Degraded: degraded}
			})
			g.RenewLease(ha.RenewLease{Epoch: 1, Deadline: ha.Time(guard.NoLeaseDeadline)})
			platform := vm.NewPlatform("", nil, slog.New(slog.DiscardHandler))
			platform.DialMonitor = func(ctx context.Context, _ string) (vm.Monitor, error) {
				return qmp.Dial(ctx, server.SocketPath(), nil)
			}
			layout := g.Layout
			layout.Runtime = runtest.ShortTempDir(t)("")
			m := &state.Machine{Machine: vm.NewMachine(platform, g.Spec(), layout, fakeGuard{})}
			if err := m.ReconnectToRunningQEMU(t.Context()); err != nil {
				t.Fatal(err)
			}
			defer m.Close()
			runner := &Runner{WatchGuard: func(guard.LaunchConfig) func() { return func() {} }}
			commit := func(context.Context) error {
				if committed = name != "no rollback"; !committed {
					return errors.New("the disks cannot be rolled back")
				}
				return nil
			}
			frame := []byte{0, 0, 0, 0, 1, 0, 0, 0, 0, 42} // the NIC, the lengths of the frame and of its vnet header, and one byte
			err := runner.Resume(t.Context(), g.Guest, m, 1, SavedState{
				Devices: qmptest.FakeDeviceState(1000), RAM: os.DevNull, Output: frame, ShouldRun: func() bool { return true }, Commit: commit,
			})
			if m.StartupOutputBuffer != nil {
				if replayed, _ := m.StartupOutputBuffer.Stats(); replayed > 0 != committed {
					t.Errorf("%d bytes are replayed, and the checkpoint is consumed: %t", replayed, committed)
				}
			}
			if name == "no rollback" {
				if err == nil || m.StartupOutputBuffer == nil || server.RunState() == qmp.StateRunning {
					t.Errorf("the run state is %s, %v", server.RunState(), err)
				}
				return
			}
			if refused {
				if !errors.Is(err, vm.ErrMissingPrerequisite) || committed || server.RunState() == qmp.StateRunning {
					t.Errorf("the run state is %s, resume committed: %t, %v", server.RunState(), committed, err)
				}
				return
			}
			if err != nil || server.RunState() != qmp.StateRunning {
				t.Fatalf("the run state is %s, %v", server.RunState(), err)
			}
			if got := held == 2 && m.StartupOutputBuffer != nil; got != want {
				t.Errorf("output blocked: %t, want %t", got, want)
			}
		})
	}
}

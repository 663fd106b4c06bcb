package guest

import (
	"log/slog"
	"testing"
	"testing/synctest"

	"vmctl/ha/scheduler"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
)

// TestStopDuringStart checks that a stop during a start, such as a failover, waits for the start's
// result, and that no new start begins afterwards.
func TestStopOfWhatIsBeingStarted(t *testing.T) {
	for name, comes := range map[string]*state.Machine{"it comes up": {}, "it fails": nil} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				host := &Host{Planner: &planned{}, State: state.Host{Layout: func(string) vm.Layout { return vm.Layout{} }, Log: slog.New(slog.DiscardHandler)}}
				g := New(host, "u", records.Guest{Run: true}, records.Place{})
				plan := &scheduler.Start{}
				g.Change(func(s *state.State) { s.Plan = plan })
				if !g.begin(plan) {
					t.Fatal("an allowed start does not begin")
				}
				g.Change(func(s *state.State) { s.Record.Run = false }) // the stop request
				got, done := (*state.Machine)(nil), make(chan struct{})
				go func() {
					defer close(done)
					var err error
					if got, err = g.Risen(t.Context()); err != nil {
						t.Error(err)
					}
				}()
				for _, step := range []func(*state.State){
					func(s *state.State) { s.Known = true }, // no leftover process was found
					func(s *state.State) { s.Failure = "not yet" },
				} {
					g.Change(step)
					synctest.Wait()
					select {
					case <-done:
						t.Fatal("nothing is said to run while a start is under way")
					default:
					}
				}
				g.Change(func(s *state.State) { s.Machine, s.Starting = comes, false })
				<-done
				if got != comes {
					t.Errorf("got %v, want %v", got, comes)
				}
				g.Change(func(s *state.State) { s.Machine, s.Plan = nil, plan })
				if g.begin(plan) {
					t.Error("a start that was allowed before the stop begins after it")
				}
			})
		})
	}
}

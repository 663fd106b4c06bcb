package guests_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// beginSlowStop runs a guest that ignores the power button, and begins to stop it. The channel gets the stop's result.
func beginSlowStop(n *agenttest.Agent, name string) <-chan error {
	n.MustRun(agenttest.Spec(name, specs.ProtectNone))
	n.Must(n.Set(name, "restart: {stop_timeout_seconds: 60}", false))
	n.QEMU.OnPowerButton = func() bool { return false }

	stopped := make(chan error, 1)
	go func() { stopped <- n.Do(name, api.Stop) }()
	time.Sleep(time.Second)
	return stopped
}

// cancelWaitingJob sends a request that has to wait, and cancels its job. The channel gets the request's result.
func cancelWaitingJob(n *agenttest.Agent, name string, request func() error) <-chan error {
	n.T.Helper()
	result := make(chan error, 1)
	go func() { result <- request() }()
	time.Sleep(time.Second)

	jobs, err := n.Client.Jobs(n.T.Context())
	n.Must(err)
	i := slices.IndexFunc(jobs, func(job api.Job) bool { return job.VM == name })
	if i < 0 {
		n.T.Fatalf("no job waits for %s: %v", name, jobs)
	}

	n.Must(n.Client.CancelJob(n.T.Context(), jobs[i].ID))
	return result
}

func TestRemovalThatIsCancelledWhileItWaitsKeepsTheGuest(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		// A select between the cancelled context and the lease core is decided by chance, so one guest proves little.
		for i := range 12 {
			name := fmt.Sprintf("web%d", i)
			stopped := beginSlowStop(n, name)
			removed := cancelWaitingJob(n, name, func() error { return n.Client.Remove(t.Context(), name, false) })
			n.Must(<-stopped)
			removal := <-removed

			time.Sleep(5 * time.Second)
			_, err := n.Guests.Lookup(name)
			if err != nil {
				t.Fatalf("the cancelled removal has replied %v, and %s is gone: %v", removal, name, err)
			}
		}
	})
}

func TestRenameThatIsCancelledWhileItWaitsKeepsTheName(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		stopped := beginSlowStop(n, "web")
		renamed := cancelWaitingJob(n, "web", func() error {
			_, err := n.Client.Rename(t.Context(), "web", "shop")
			return err
		})
		n.Must(<-stopped)
		renaming := <-renamed

		_, err := n.Guests.Lookup("web")
		if err != nil {
			t.Errorf("the cancelled renaming has replied %v, and the name is gone: %v", renaming, err)
		}
	})
}

func TestForcedRemovalDoesNotWaitForAShutdown(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		stopped := beginSlowStop(n, "web")

		began := time.Now()
		n.Must(n.Client.Remove(t.Context(), "web", true))
		took := time.Since(began)
		if took > 5*time.Second {
			t.Errorf("the removal has waited %v for a guest that it was to kill", took)
		}
		<-stopped
	})
}

func TestCommandBehindASwitchoverNamesTheNewOwner(t *testing.T) {
	for _, verb := range []api.LifecycleOperation{api.Pause, api.Reboot} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			g := s.A.Guests.Get(s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart)))
			time.Sleep(3 * time.Second)

			// The slow shutdown makes the command wait for the switchover's step.
			began := time.Now()
			s.A.QEMU.OnPowerButton = func() bool { return time.Since(began) > 5*time.Second }
			switched := make(chan error, 1)
			go func() { switched <- g.Switchover.SwitchOver(t.Context()) }()
			time.Sleep(time.Second)

			_, err := s.A.Client.Act(t.Context(), "web", verb, 0)
			s.Must(<-switched)
			if err != nil {
				s.A.WantRefusal(err, api.Conflict, "belongs to")
			}
		})
	}
}

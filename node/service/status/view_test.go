package status

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/store/bubbletest"
	"vmctl/vm"
	"vmctl/vm/cloudinit"
	"vmctl/vm/guard"
	"vmctl/vm/qga"
	"vmctl/vm/specs"
)

func TestGuestAddresses(t *testing.T) {
	spec := specs.Spec{
		NICs:      []specs.NIC{{Type: specs.NICBridge, MAC: "52:54:00:ff:00:01"}, {Type: specs.NICUser, MAC: "52:54:00:ff:00:02"}},
		CloudInit: &cloudinit.CloudInit{IP: []string{"fd00::5/64,10.0.0.5/24"}},
	}
	if got := guestAddresses(spec, nil); !slices.Equal(got, []string{"10.0.0.5", "fd00::5"}) {
		t.Errorf("the configured addresses are %q", got)
	}
	nic := func(mac string, addresses ...string) (c qga.NIC) {
		c.MAC = mac
		for _, a := range addresses {
			c.Addresses = append(c.Addresses, netip.MustParseAddr(a))
		}
		return c
	}
	reported := []qga.NIC{
		nic("", "127.0.0.1"), nic("52:54:00:FF:00:01", "fe80::1", "2001:db8::1", "10.0.0.6"),
		nic("52:54:00:ff:00:02", "10.0.2.15"), nic("02:42:00:00:00:01", "172.17.0.1"),
	}
	if got := guestAddresses(spec, reported); !slices.Equal(got, []string{"10.0.0.6", "2001:db8::1"}) {
		t.Errorf("the addresses reported by the guest agent are %q", got)
	}
}

func TestFastFailoverNeedsWorkingProbes(t *testing.T) {
	if why := whyProbesFail("b", true, nil); why != "" {
		t.Errorf("working probes give %q", why)
	}
	if why := whyProbesFail("b", false, nil); !strings.Contains(why, "node b does not answer") {
		t.Errorf("unanswered probes give %q", why)
	}
	if why := whyProbesFail("b", true, syscall.ENOENT); !strings.Contains(why, "modprobe tcp_diag") {
		t.Errorf("a kernel without tcp_diag gives %q", why)
	}
}

// runningQEMU is a QEMU whose guest runs.
type runningQEMU struct{}

func (runningQEMU) RunState(context.Context) (vm.RunState, error) { return vm.StateRunning, nil }

func (runningQEMU) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}

// hungGuard is a guard whose process has been stopped.
type hungGuard struct{}

func (hungGuard) QEMUPID() int { return 1 }

func (hungGuard) Status(ctx context.Context) (guard.Status, error) {
	<-ctx.Done()
	return guard.Status{}, ctx.Err()
}

// hungQEMU is a QEMU that does not respond.
type hungQEMU struct{ runningQEMU }

func (hungQEMU) RunState(ctx context.Context) (vm.RunState, error) {
	<-ctx.Done()
	return "", ctx.Err()
}

// TestRunStateWithHungGuard checks that a hung guard does not hide the guest's run state. The
// reason must name the guard, so that the user does not kill a healthy guest.
func TestRunStateWithHungGuard(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		for want, m := range map[string]guest.RunStater{string(vm.StateRunning): runningQEMU{}, api.StateUnknown: hungQEMU{}} {
			ctx, cancel := context.WithTimeout(t.Context(), guest.StateQueryTimeout)
			v := api.VM{Name: "web", State: api.StateUnknown}
			fillRunState(ctx, hungGuard{}, m, &v)
			cancel()
			if v.State != want || !strings.HasPrefix(v.Reason, "its guard") {
				t.Errorf("%s, not %s: %s", v.State, want, v.Reason)
			}
		}
	})
}

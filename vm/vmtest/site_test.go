package vmtest_test

import (
	"slices"
	"testing"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/vmtest"
)

func TestSiteNoticesAGuestThatRunsTwice(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		site, boot := new(vmtest.Site), boottime.Simulate("boot", time.Minute)
		a := newTarget(t, site.NewHost("a").NewAgent(boot).Platform(discard), vm.Host{})
		b := newTarget(t, site.NewHost("b").NewAgent(boot).Platform(discard), vm.Host{})
		b.request.Spec = a.request.Spec

		a.request.DeadlineNS = boot.NowNS() + int64(time.Second)
		frozen := a.start(vm.StartOptions{})
		time.Sleep(time.Second)
		b.start(vm.StartOptions{})
		if len(site.Problems()) > 0 {
			t.Errorf("a frozen guest counts as running: %q", site.Problems())
		}

		a.must(frozen.Guard().RenewLease(t.Context(), a.request.Epoch, boot.NowNS()+int64(time.Second)))
		if !slices.Equal(site.Problems(), []string{"web ran twice, on b and on a"}) {
			t.Errorf("the problems are %q", site.Problems())
		}
	})
}

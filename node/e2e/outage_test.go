//go:build long

package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestOutageOneByOne cuts the power of witness and owner, and later of the peer. When peer and
// witness return, the guest must fail over automatically although the owner stays down, because the
// replica was in sync and durable.
func TestOutageOneByOne(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	b.must(b.Witness.PowerCut(t.Context()))
	b.must(b.A.PowerCut(t.Context()))
	b.expectNoFailover()
	b.waitForPromoteHint(b.B, "continues as it was at")
	time.Sleep(5 * time.Second) // the peer disconnects from a silent owner within this time
	b.must(b.B.PowerCut(t.Context()))
	b.must(b.B.PowerOn(t.Context()))
	b.expectNoFailover()
	b.waitForPromoteHint(b.B, "and what it wrote after that.")
	back := time.Now()
	b.must(b.Witness.PowerOn(t.Context()))
	b.expectBootedOn(b.B, back)
	b.must(b.B.API().Events(t.Context(), api.EventFilter{}, func(e api.Event) error {
		if e.Kind == "disks-unflushed" || e.Kind == "resume-failed" {
			return fmt.Errorf("%s: %s", e.Kind, e.Message)
		}
		return nil
	}))
}

// TestOutageAtOnce cuts the power of all three hosts at once, and the owner stays down. The peer
// offers a promotion while the witness is away, and takes over by itself when that returns.
func TestOutageAtOnce(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	b.must(lab.PowerCutAtOnce(t.Context(), b.A, b.B, b.Witness))
	b.must(b.B.PowerOn(t.Context()))
	b.expectNoFailover()
	b.waitForPromoteHint(b.B, "boots from its disks")
	returned := time.Now()
	b.must(b.Witness.PowerOn(t.Context()))
	b.expectBootedOn(b.B, returned)
}

// expectBootedOn checks that the guest has failed over to a host by booting there, with intact
// disks.
func (b *testbed) expectBootedOn(h *lab.Host, after time.Time) {
	b.t.Helper()
	const bootTimeout = 90 * time.Second // an emulated guest boots slowly on a busy machine
	runPeriod, err := b.recorder.WaitForGuestRunningOn(b.t.Context(), h.Name, after, bootTimeout)
	b.must(err)
	status, err := b.WaitForGuestResponse(b.t.Context(), 10*time.Second)
	b.must(err)
	v, err := h.GetTestGuest(b.t.Context())
	b.must(err)
	if v.Owner != h.Name || v.Epoch != b.vm.Epoch+1 || status.Broken || status.Boots != b.initial.Boots+1 || v.Promote != nil {
		b.t.Errorf("owner %s, epoch %d, pending promotion %+v, guest status %+v; before %+v", v.Owner, v.Epoch, v.Promote, status, b.initial)
	}
	b.t.Logf("the guest was running %v later", runPeriod.FirstSeen.Sub(after).Round(time.Millisecond))
}

// waitForPromoteHint waits until `status` and `ha why` on a host show the command that promotes the
// guest, and contain cost, a text that says what the promotion loses. It checks that the
// not-taken-over alarm names the same command, and returns the command's arguments.
func (b *testbed) waitForPromoteHint(h *lab.Host, cost string) (command []string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 10*time.Second, func() error {
		status, err := h.RunVmctl(b.t.Context(), "status")
		b.must(err)
		why, err := h.RunVmctl(b.t.Context(), "ha", "why", lab.GuestName)
		b.must(err)
		for line := range strings.Lines(status) {
			if fields := strings.Fields(line); len(fields) > 0 && fields[0] == "vmctl" {
				command = fields[1:]
			}
		}
		if typed := "vmctl " + strings.Join(command, " ") + "\n"; len(command) == 0 || !strings.Contains(status, cost) || !strings.Contains(why, typed) || !strings.Contains(why, cost) {
			return fmt.Errorf("no command, or not what it costs (%q):\n%s\n%s", cost, status, why)
		}
		return nil
	}))
	if alarmText := b.lastEventMessage(h, "not-taken-over"); !strings.HasSuffix(alarmText, "vmctl "+strings.Join(command, " ")) {
		b.t.Errorf("the alarm does not name the promote command: %s", alarmText)
	}
	return command
}

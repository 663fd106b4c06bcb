package faults

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/e2e/lab"
)

// defaultTimeout limits the wait for something that the agents do on their own.
const soon = 40 * time.Second

// eventually polls check until it returns "" or the timeout expires, and returns the last result. A
// release's known symptom is permanent, so polling ends early if the symptom shows after a sixth of
// the timeout. Any other problem may be transient and gets the full timeout.
func (s *site) within(bound time.Duration, test func() string) (wrong string) {
	began := time.Now()
	_ = lab.Eventually(s.t.Context(), bound, func() error {
		wrong = test()
		seen := s.released() && strings.Contains(wrong, s.shows) && time.Since(began) >= bound/6
		if wrong != "" && !seen {
			return fmt.Errorf("%s", wrong)
		}
		return nil
	})
	return wrong
}

// startSmallGuest creates and starts a guest with 32 MiB of RAM and no operating system.
func (s *site) small(h *lab.Host, guest string, flags ...string) {
	s.t.Helper()
	if out, code := s.vmctl(h, append([]string{"vm", "create", guest, "--memory", "32M", "--start"}, flags...)...); code != 0 {
		s.t.Fatal(out)
	}
}

// restartAgent kills the agent of h, calls whileDown, and starts a new agent.
func (s *site) restart(h *lab.Host, meanwhile func()) {
	s.t.Helper()
	s.must(h.KillAgent())
	meanwhile()
	s.must(h.StartAgent(s.t.Context()))
}

// rhelQEMUScript wraps QEMU to imitate RHEL's build, which has its own machine types and no
// pvpanic-pci device.
const rhel = `for arg; do
  case "$last $arg" in
  "-machine help") echo "pc-q35-rhel9.4.0     RHEL-9.4.0 PC (Q35 + ICH9, 2009)"; exit;;
  "-device help") QEMU -device help | grep -v pvpanic-pci; exit;;
  *\ pvpanic-pci*) echo "'pvpanic-pci' is not a valid device model name" >&2; exit 1;;
  "-machine pc-q35-rhel9.4.0"*) set -- "$@" "${arg/rhel9.4.0/7.2}";;
  "-machine pc-"*) echo "unsupported machine type: ${arg%%,*}" >&2; exit 1;;
  *) set -- "$@" "$arg";;
  esac
  shift; last=$arg
done
exec QEMU "$@"
`

// futureQEMUScript wraps QEMU to imitate a future version that has dropped the options which are
// deprecated today.
const coming = `for arg; do
  case "$arg" in
  *debug-threads=on*|-mon|*script=no*) echo "$arg: invalid option" >&2; exit 1;;
  esac
done
exec QEMU "$@"
`

// TestQEMUVariants checks that guests start with RHEL's QEMU, and with a QEMU that rejects
// deprecated options.
func TestDistributions(t *testing.T) {
	with := func(script string) func(*site) string {
		return func(s *site) string {
			s.must(s.A.Install(filepath.Base(s.A.OwnQEMU()), strings.ReplaceAll(script, "QEMU", s.A.OwnQEMU())))
			s.restart(s.A, func() {})
			name := fmt.Sprint("guest", len(script))
			return works("vm", "create", name, "--memory", "32M", "--nic", "bridge=br0", "--start")(s)
		}
	}
	try(t, alone, []fault{
		{"no guest starts on RHEL", "unsupported machine type", with(rhel)},
		{"no guest starts with a QEMU to come", "invalid option", with(coming)},
	})
}

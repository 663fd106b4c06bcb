package faults

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/container"
	"vmctl/store/needtest"
)

// currentBinary is the path of the vmctl binary built from this tree.
var currentBinary string

func TestMain(m *testing.M) {
	code, err := buildAndRun(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, "faults:", err)
		code = 1
	}
	os.Exit(code)
}

func buildAndRun(m *testing.M) (int, error) {
	flag.Parse()
	if !needtest.HasLab() {
		return m.Run(), nil // each test names what it lacks
	}
	ctx := context.Background()
	root, err := filepath.Abs("../../..")
	if err != nil {
		return 1, err
	}
	dir, err := os.MkdirTemp("", "vmctl-faults-")
	if err != nil {
		return 1, err
	}
	defer os.RemoveAll(dir)
	if currentBinary, err = lab.BuildVmctl(ctx, root, dir); err != nil {
		return 1, err
	}
	return m.Run(), nil
}

// fault is one test case.
type fault struct {
	name      string
	reproduce func(*site) string // returns the observed problem, or "" if there is none
}

// site is the test fixture. By convention, helpers that check something return a description of the problem, or "" on
// success, so that they can be polled.
type site struct {
	*lab.Lab
	t              *testing.T      // the running case
	dir            string          // scratch directory
	debian         *container.Host // host a, if it is a systemd container with the vmctl package
	upgradePackage string          // path of the package to upgrade that host to
}

// runFaults runs the cases in order, in one lab that prepare has set up.
func runFaults(t *testing.T, prepare func(*site), faults []fault) {
	needtest.Lab(t)
	l, err := lab.New(t.Context(), currentBinary, t.Logf)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	})
	s := &site{Lab: l, t: t, dir: t.TempDir()}
	prepare(s)
	for _, f := range faults {
		t.Run(f.name, func(t *testing.T) {
			s.t = t
			problem := f.reproduce(s)
			if problem != "" {
				t.Error(problem)
			}
		})
	}
}

// buildLatestRelease returns the path of the latest release's program.
func buildLatestRelease(t *testing.T) string {
	t.Helper()
	needtest.Lab(t)
	needtest.Commit(t, string(lab.LatestRelease))

	program, err := lab.LatestRelease.BuildVmctl(t.Context(), "../../..")
	if err != nil {
		t.Fatal(err)
	}
	return program
}

func (s *site) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// vmctl runs a command against the agent of h and returns the combined output and the exit code.
func (s *site) vmctl(h *lab.Host, args ...string) (string, int) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, s.VmctlPath, append([]string{"--socket", h.APISocket()}, args...)...)
	out, err := cmd.CombinedOutput()
	if exit := (*exec.ExitError)(nil); err != nil && !errors.As(err, &exit) {
		s.t.Fatalf("vmctl %s: %v: %s", strings.Join(args, " "), err, out)
	}
	s.t.Logf("# vmctl %s\n%s", strings.Join(args, " "), out)
	return string(out), cmd.ProcessState.ExitCode()
}

// expectSuccess returns a check that the command succeeds on host a.
func expectSuccess(args ...string) func(*site) string {
	return func(s *site) string {
		if out, code := s.vmctl(s.A, args...); code != 0 {
			return out
		}
		return ""
	}
}

// expectOutput returns a check that the command's output on host a contains want, whatever the exit
// code. If the command succeeds without printing want, the check returns a description that starts
// with "it is done".
func expectOutput(want string, args ...string) func(*site) string {
	return func(s *site) string {
		switch out, code := s.vmctl(s.A, args...); {
		case strings.Contains(out, want):
			return ""
		case code == 0:
			return "it is done: " + out
		default:
			return out
		}
	}
}

// writeFile writes a file in the scratch directory and returns its path.
func (s *site) writeFile(name, text string) string {
	s.t.Helper()
	path := filepath.Join(s.dir, name)
	s.must(os.WriteFile(path, []byte(text), 0o600))
	return path
}

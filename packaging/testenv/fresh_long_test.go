//go:build long

package testenv

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

const freshMakefile = `bare:
	! command -v gcc && ! test -e uncommitted && go version && test -e $$(go env GOCACHE)/canary
inert:
	testenv/install.sh cron
plain:
	apt-get -qq update && apt-get -qq install --no-install-recommends cron
endless:
	@echo started; setsid sleep 3600 & sleep 3600
`

// TestFresh runs a small project in the minimal Debian.
func TestFresh(t *testing.T) {
	s := newSuite(t)
	here, err := os.Getwd()
	if err == nil {
		err = os.WriteFile(filepath.Join(s.dir, "Makefile"), []byte(freshMakefile), 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
	s.sh("cp -r " + here + ` testenv; git add .; git commit -qm second; touch uncommitted; mkdir .cache/go; touch .cache/go/canary`)
	const fresh = "HOME=$PWD/.cache GOCACHE=$PWD/.cache/go exec testenv/fresh.sh "
	s.sh(fresh + "bare inert")
	if out, err := s.try(fresh + "plain"); err == nil || !strings.Contains(out, "cron.service") {
		t.Errorf("a package has enabled its service, but the run ended with %v:\n%s", err, out)
	}

	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM} {
		cmd := exec.Command("bash", "-c", fresh+"endless")
		cmd.Dir = s.dir
		out, err := cmd.StdoutPipe()
		if err == nil {
			err = cmd.Start()
		}
		if err != nil {
			t.Fatal(err)
		}
		for lines := bufio.NewScanner(out); lines.Scan(); { // the output ends when the run's last process has ended
			if lines.Text() == "started" {
				err = cmd.Process.Signal(signal)
			}
		}
		if cmd.Wait() == nil || err != nil {
			t.Fatalf("%v did not interrupt the run: %v", signal, err)
		}
		s.sh("flock .cache/fresh/lock test -e .cache/go/canary; ! grep $PWD /proc/mounts")
	}
	s.sh("test ! -e .cache/fresh/root")
}

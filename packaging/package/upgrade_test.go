package packages

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"vmctl/store/needtest"
)

// releasedCommit is the commit of the released version that users upgrade from.
const releasedCommit = "5e4c273a"

// buildReleased builds the packages of releasedCommit from the git history, once. Their number sorts before testVersion.
var buildReleased = sync.OnceValues(func() (BuildResult, error) {
	root, err := FindModuleRoot()
	if err != nil {
		return BuildResult{}, err
	}
	dir := filepath.Join(scratch, "released")
	script := `mkdir "$3" && git -C "$1" archive "$2" | tar -x -C "$3" && ln -s "$1/.cache" "$3/.cache" &&
		cd "$3" && go run ./packaging/package/build -version 0.1.0 -witness '' -out out`
	out, err := exec.Command("bash", "-o", "pipefail", "-ec", script, "-", root, releasedCommit, dir).CombinedOutput()
	if err != nil {
		return BuildResult{}, fmt.Errorf("build the released packages: %w: %s", err, out)
	}
	return BuildResult{Deb: filepath.Join(dir, "out/vmctl_0.1.0_amd64.deb"), RPM: filepath.Join(dir, "out/vmctl-0.1.0-1.x86_64.rpm")}, nil
})

func releasedPackages(t *testing.T) BuildResult {
	t.Helper()
	needtest.Root(t)
	needtest.Build(t)
	needtest.Programs(t, "go", "dpkg", "dpkg-deb", "rpm")
	needtest.Commit(t, releasedCommit)
	p, err := buildReleased()
	if err != nil {
		t.Fatal(err)
	}
	return p
}

const editedConfig = "listen: 192.0.2.10:7440\n"

func (h host) settings(t *testing.T) string {
	t.Helper()
	data, err := os.ReadFile(filepath.Join(h.root, "etc/vmctl/vmctl.yaml"))
	if err != nil {
		t.Error(err)
	}
	return string(data)
}

// TestUpgradeFromTheReleaseKeepsSettings proves that dpkg upgrades a host whose configuration was
// edited as the README instructs, without prompting and without changing the file. A prompt would
// fail here, because dpkg has no input.
func TestUpgradeFromTheReleaseKeepsSettings(t *testing.T) {
	old, b := releasedPackages(t), sharedBuild(t)
	h := newHost(t, true)
	h.dpkg(t, "-i", old.Deb)
	h.write(t, "etc/vmctl/vmctl.yaml", editedConfig, 0o644)
	for _, step := range []string{"upgrade", "the same again"} {
		h.dpkg(t, "-i", b.Deb)
		if got := h.settings(t); got != editedConfig {
			t.Errorf("%s: the settings are %q", step, got)
		}
	}
	h.dpkg(t, "--remove", "vmctl")
	if got := h.settings(t); got != editedConfig {
		t.Errorf("remove: the settings are %q", got)
	}
	h.dpkg(t, "--purge", "vmctl")
	if h.exists("etc/vmctl") {
		t.Error("purge leaves the settings")
	}
}

func TestRPMUpgradeFromTheReleaseKeepsSettings(t *testing.T) {
	old, b := releasedPackages(t), sharedBuild(t)
	h := newHost(t, true)
	for _, step := range []string{old.RPM, b.RPM} {
		run(t, "rpm", "--root="+h.root, "--dbpath=/var/lib/rpm", "--nodeps", "--nosignature", "-U", step)
		if step == old.RPM {
			h.write(t, "etc/vmctl/vmctl.yaml", editedConfig, 0o644)
		}
	}
	if got := h.settings(t); got != editedConfig {
		t.Errorf("the settings are %q", got)
	}
	if saved, _ := filepath.Glob(filepath.Join(h.root, "etc/vmctl/*.rpmsave")); len(saved) > 0 {
		t.Error(strings.Join(saved, " "))
	}
}

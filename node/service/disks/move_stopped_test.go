package disks_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestStoppedGuestChangesItsDiskFormat(t *testing.T) {
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	for _, format := range []string{specs.FormatQcow2, specs.FormatRaw} {
		former := n.WantData("web")
		options := api.DiskMoveOptions{Directory: api.DefaultDirectory, Format: format, Force: true} // the host's files are on a tmpfs
		_, err := n.Client.MoveDisk(t.Context(), "web", "disk0", options, agenttest.IgnoreProgress)
		n.Must(err)

		path := n.WantData("web")
		_, err = os.Stat(former)
		if filepath.Ext(path) != "."+format || !errors.Is(err, os.ErrNotExist) {
			t.Errorf("the disk is %s, want the format %s and no former file: %v", path, format, err)
		}
	}
}

func TestDiskIsNotMovedIntoMemory(t *testing.T) {
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	onTmpfs := filepath.Join(filepath.Dir(n.StateDir), "elsewhere")
	n.Must(os.Mkdir(onTmpfs, 0o700))

	_, err := n.Client.MoveDisk(t.Context(), "web", "disk0", api.DiskMoveOptions{Directory: onTmpfs}, agenttest.IgnoreProgress)
	n.WantRefusal(err, api.Unsafe, "in the host's memory")
	n.WantData("web")
}

func TestUnknownPoolIsNoDirectory(t *testing.T) {
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	t.Chdir(t.TempDir())
	n.Must(os.Mkdir("nas", 0o700))
	before := n.WantData("web")

	refused := clitest.Run(n, "vmctl vm disk move web disk0 nas --force")
	if refused.Err() == nil || !strings.Contains(refused.Output(), `has no pool "nas"`) || n.WantData("web") != before {
		t.Errorf("the disk is %s after %q", n.WantData("web"), refused.Output())
	}

	clitest.MustRun(n, "vmctl vm disk move web disk0 ./nas --force")
	if path := n.WantData("web"); filepath.Base(filepath.Dir(path)) != "nas" {
		t.Errorf("the disk is %s", path)
	}
}

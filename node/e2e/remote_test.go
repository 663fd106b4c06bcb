package e2e

import (
	"crypto/rand"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
)

// TestRemote manages a site over HTTPS, also while its first host is off.
func TestRemote(t *testing.T) {
	s := newSite(t)
	s.expect(0, "console enable")
	s.expect(0, "console enable --node b", s.B.Addr)
	var account api.Account
	s.must(json.Unmarshal([]byte(s.expect(0, "console token desk --role admin --output json")), &account))
	s.expect(0, "vm create till --memory 16M --disk 8M --node b --user anna --password hunter2-hunter2 --description pin-4711")

	add := "remote add shop " + s.A.Addr + " --token "
	s.expect(1, add+"wrong", "does not accept the token")
	s.expect(6, add+account.Secret+" --fingerprint 00:11", "another fingerprint")
	s.expect(0, add+account.Secret, s.B.Addr, "!warning")
	s.expect(0, "remote add shop "+s.B.Addr+" --replace") // a stays the first host, which the last command checks
	s.expect(0, "remote ls --output json", "!"+account.Secret)
	s.expect(0, "--remote shop cluster status", "CERTIFICATE EXPIRES", "days", "!unknown")
	s.expect(0, "vm rename till pos --remote shop")
	s.expect(0, "--remote shop vm start --generate-bash-completion", "pos\n")

	content := strings.Repeat(rand.Text(), 1<<20) // far beyond the limits on the size and rate of other requests
	s.must(os.WriteFile(filepath.Join(s.desk, "tools.iso"), []byte(content), 0o600))
	path := strings.TrimSpace(s.expect(0, "--remote shop --node b image upload tools.iso", s.B.StateDir()))
	if stored, err := os.ReadFile(path); string(stored) != content {
		t.Errorf("the upload has %d bytes: %v", len(stored), err)
	}

	s.write("key", "the-backup-key")
	s.must(os.Mkdir(filepath.Join(s.desk, "nas"), 0o700))
	s.expect(0, "--remote shop backup target add nas dir:DESK/nas --key-file key")
	s.expect(0, "--remote shop backup run pos")
	s.expect(0, "status --all-remotes", "shop", "0 of 1", " min")
	s.expect(0, "--remote shop support report.tgz", "!warning")
	archive, err := exec.Command("tar", "-xvOzf", filepath.Join(s.desk, "report.tgz")).CombinedOutput()
	s.must(err)
	for text, wanted := range map[string]bool{
		"/a/status.json": true, "/b/guests/pos/spec.json": true, "guest-renamed": true,
		account.Secret: false, "hunter2": false, "$6$": false, "pin-4711": false, "the-backup-key": false, "PRIVATE KEY": false,
	} {
		if strings.Contains(string(archive), text) != wanted {
			t.Errorf("the archive has %q: %t", text, !wanted)
		}
	}

	// A former name must not select the renamed guest.
	s.expect(0, "snapshot create pos first")
	s.expect(0, "vm rename pos archive")
	s.expect(3, "snapshot rm pos first")
	s.expect(0, "backup ls", "archive")
	s.expect(0, "vm create pos --memory 16M --disk 8M")
	s.expect(3, "backup restore pos --discard-current")

	// A removed guest is known by its last name, not by that in its backups.
	s.expect(0, "vm rm archive")
	s.expect(3, "backup restore pos")
	s.expect(0, "snapshot ls archive", "first")
	s.expect(0, "backup restore archive")
	s.expect(0, "vm show archive")

	s.must(os.Remove(filepath.Join(s.A.StateDir(), "console.key")))
	s.expect(6, "--remote shop vm rm pos", "has changed")
	s.expect(6, "remote add shop "+s.A.Addr+" --replace", "--fingerprint")
	s.expect(0, "status --all-remotes", "ERROR", "has changed")

	s.must(s.A.PowerCut(t.Context()))
	s.expect(0, "--remote shop vm ls", "pos")
	s.expect(5, "--remote shop node maintenance on", "node a")
}

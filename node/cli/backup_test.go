package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/snapshot/repository"
)

// TestBucketNeedsAnAccessKey checks that adding a bucket requires an access key, and that
// --credentials accepts both profile and shell syntax.
func TestBucketNeedsAnAccessKey(t *testing.T) {
	t.Setenv("VMCTL_SOCKET", filepath.Join(t.TempDir(), "none"))
	withoutAWS(t)
	file := filepath.Join(t.TempDir(), "credentials")
	for text, want := range map[string]struct {
		code int
		say  string
	}{
		"": {2, "is empty"}, "aws_access_key_id = A": {2, "has no lines"},
		"[default]\naws_access_key_id = A\naws_secret_access_key = B\n":           {5, "no agent answers"},
		"export AWS_ACCESS_KEY_ID=A\r\nexport AWS_SECRET_ACCESS_KEY=\"B=+/\"\r\n": {5, "no agent answers"},
	} {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		code, _, stderr := run("", "backup", "target", "add", "cloud", "s3:https://s3.example.com/site", "--credentials", file)
		if code != want.code || !strings.Contains(stderr, want.say) {
			t.Errorf("%q: exit code %d, %s", text, code, stderr)
		}
	}
	code, _, stderr := run("", "backup", "target", "add", "cloud", "s3:https://s3.example.com/site")
	if code != 2 || !strings.Contains(stderr, "AWS_ACCESS_KEY_ID") {
		t.Errorf("without an access key: exit code %d, %s", code, stderr)
	}
}

// TestKeyFile checks that a key file is readable only by its owner and is never overwritten.
func TestKeyFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "key")
	if err := writeKeyFile(path, "secret"); err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(path)
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info.Mode(), err)
	}
	if err := writeKeyFile(path, "other"); err == nil {
		t.Error("an existing key was overwritten")
	}
}

func TestRetentionText(t *testing.T) {
	for want, keep := range map[string]api.BackupRetention{"all": {}, "3 last, all weekly": {Last: 3, Weekly: -1}} {
		if got := backupconfig.RetentionText(keep); got != want {
			t.Errorf("%+v: %s, not %s", keep, got, want)
		}
	}
}

// TestMissingKeyFile checks that a missing key file, whose name may be mistyped, is reported as
// missing and not only as a wrong key.
func TestMissingKeyFile(t *testing.T) {
	a := startFakeAgent(t, map[string]any{"error": api.Errorf(api.Usage, "wrong key").WithCause(api.CauseWrongKey)})
	a.status = 400
	file := filepath.Join(t.TempDir(), "key")
	code, _, stderr := run("", "backup", "target", "add", "nas", "dir:/mnt/nas", "--key-file", file)
	if code != 2 || !strings.Contains(stderr, "There is no file "+file) {
		t.Errorf("exit code %d, %s", code, stderr)
	}
}

func TestWrongKeyInUTF16NamesItsEncoding(t *testing.T) {
	a := startFakeAgent(t, map[string]any{"error": api.Errorf(api.Usage, "wrong key").WithCause(api.CauseWrongKey)})
	a.status = 400
	file := filepath.Join(t.TempDir(), "key")
	for key, isNamed := range map[string]bool{"k\x00e\x00y\x00": true, "key": false} {
		if err := os.WriteFile(file, []byte(key), 0o600); err != nil {
			t.Fatal(err)
		}

		code, _, stderr := run("", "backup", "target", "add", "nas", "dir:/mnt/nas", "--key-file", file)
		if code != 2 || strings.Contains(stderr, "UTF-16") != isNamed {
			t.Errorf("%q: exit code %d, %s", key, code, stderr)
		}
	}
}

// TestBackupInit checks that `backup init` adds a target and writes its key to --key-file.
func TestBackupInit(t *testing.T) {
	a := startFakeAgent(t, api.BackupTarget{Name: "nas", New: true, Key: "ABCD-EFGH"})
	file := filepath.Join(t.TempDir(), "key")
	code, stdout, stderr := run("", "backup", "init", "nas", "dir:/mnt/nas", "--key-file", file)
	if code != 0 || !strings.Contains(stdout, "ABCD-EFGH") || !strings.Contains(a.body, `"dir:/mnt/nas"`) {
		t.Errorf("exit code %d, %s%s; sent %s", code, stdout, stderr, a.body)
	}
	if key, err := os.ReadFile(file); string(key) != "ABCD-EFGH\n" {
		t.Errorf("the stored key is %q, %v", key, err)
	}
}

// TestReadOnlyTarget checks that a read-only target is not listed as ready.
func TestReadOnlyTarget(t *testing.T) {
	startFakeAgent(t, []api.BackupTarget{{Name: "nas", URL: "dir:/mnt/nas", Sealed: true, ReadOnly: true, Backups: 3}})
	if _, out, stderr := run("", "backup", "target", "ls"); !strings.Contains(out, "READ-ONLY") || strings.Contains(out, "ready") {
		t.Errorf("%s%s", out, stderr)
	}
}

// TestUnreachableTarget checks that the list does not repeat the state in the reason.
func TestUnreachableTarget(t *testing.T) {
	startFakeAgent(t, []api.BackupTarget{{Name: "nas", URL: "dir:/mnt/nas", Reason: repository.ErrUnreachable.Error() + ": not mounted"}})
	if _, out, stderr := run("", "backup", "target", "ls"); !strings.Contains(out, "UNREACHABLE: not mounted\n") {
		t.Errorf("%s%s", out, stderr)
	}
}

package backup_test

import (
	"encoding/pem"
	"fmt"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/snapshot/repository/s3test"
)

func TestApplyReplacesCredentials(t *testing.T) {
	buckets := s3mem.New()
	server := httptest.NewServer(gofakes3.New(buckets).Server())
	defer server.Close()
	n := agenttest.New(t)
	n.Must(buckets.CreateBucket("site"))

	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		n.Must(os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	applyWith := func(secret string) string {
		credentials := write("credentials", "[default]\naws_access_key_id = a\naws_secret_access_key = "+secret+"\n")
		document := fmt.Sprintf("{kind: backup-target, name: cloud, url: 's3:%s/site', region: us-east-1, credentials: %s, key_file: %s}",
			server.URL, credentials, write("key", strings.Repeat("k", 64)))
		return clitest.MustRun(n, "vmctl apply -f "+write("site.yaml", document))
	}

	applyWith("leaked")
	if got := applyWith("rotated"); !strings.Contains(got, "update backup-target cloud") || strings.Contains(got, "rotated") {
		t.Errorf("with new credentials: %s", got)
	}

	server.Close() // an unchanged file needs no answer from the target
	if got := applyWith("rotated"); !strings.Contains(got, "nothing to change") {
		t.Errorf("with the same credentials: %s", got)
	}
}

func TestLockAndAsOfOnTheCommandLine(t *testing.T) {
	fake := s3test.NewFake(time.Now())
	server := httptest.NewServer(fake)
	defer server.Close()
	n, dir := agenttest.New(t), t.TempDir()
	n.Must(os.WriteFile(dir+"/credentials", []byte("aws_access_key_id = a\naws_secret_access_key = b\n"), 0o600))
	bucket := fmt.Sprintf(" s3:%s/%s/site --region us-east-1 --credentials %s/credentials --key-file %[3]s/key ", server.URL, s3test.Bucket, dir)
	expect := func(command, want string) {
		t.Helper()
		got := clitest.Run(n, command).Output()
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", command, got, want)
		}
	}

	expect("vmctl backup target add cloud"+bucket+"--lock 30", "from 1d to 10y")
	expect("vmctl backup target add cloud"+bucket+"--lock 30d", "is ready, with a lock of 30d")
	expect("vmctl --output json backup target ls", `"lock_seconds": 2592000`)

	document := fmt.Sprintf("{kind: backup-target, name: cloud, url: 's3:%s/%s/site', region: us-east-1, credentials: credentials, lock: 60d}", server.URL, s3test.Bucket)
	n.Must(os.WriteFile(dir+"/site.yaml", []byte(document), 0o600))
	expect("vmctl apply -f "+dir, "lock: 30d -> 60d")
	expect("vmctl apply -f "+dir, "nothing to change")

	dump := strings.Replace(clitest.Run(n, "vmctl apply --dump").Stdout, "60d", "90d", 1)
	n.Must(os.WriteFile(dir+"/site.yaml", []byte(dump), 0o600))
	expect("vmctl apply -f "+dir, "update backup-target cloud\n    lock: 60d -> 90d\n") // and not its credentials

	expect("vmctl backup target add before"+bucket+"--as-of 2d", "has no repository")
	expect("vmctl backup target add before"+bucket+"--as-of 20270131", "is not a date")
	expect("vmctl backup target add before"+bucket+"--as-of "+fake.Now().Format(time.RFC3339), "backup target before has 0 backups")
	expect("vmctl backup prune before", "read-only")
}

func TestDumpRebuildsABucketWithItsRegionAndCA(t *testing.T) {
	server := httptest.NewTLSServer(s3test.NewFake(time.Now()))
	defer server.Close()
	old, fresh, dir := agenttest.New(t), agenttest.New(t), t.TempDir()
	apply := func(n *agenttest.Agent, document, want string) {
		t.Helper()
		n.Must(os.WriteFile(dir+"/site.yaml", []byte(document), 0o600))
		got := clitest.Run(n, "vmctl apply -f "+dir).Output()
		if !strings.Contains(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}

	old.Must(os.WriteFile(dir+"/credentials", []byte("aws_access_key_id = a\naws_secret_access_key = b\n"), 0o600))
	old.Must(os.WriteFile(dir+"/ca", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600))
	clitest.MustRun(old, fmt.Sprintf("vmctl backup target add cloud s3:%s/%s/site --region eu-west-3 --ca-file %s/ca "+
		"--credentials %[3]s/credentials --key-file %[3]s/key", server.URL, s3test.Bucket, dir))
	dump := clitest.Run(old, "vmctl apply --dump").Stdout
	apply(old, dump, "nothing to change")

	apply(fresh, dump+"key_file: key\ncredentials: credentials\n", "create backup-target cloud")
	if again := clitest.Run(fresh, "vmctl apply --dump").Stdout; again != dump || !strings.Contains(dump, "region: eu-west-3") {
		t.Errorf("the new site is\n%s\nand the old one\n%s", again, dump)
	}

	edited := strings.Replace(dump, "eu-west-3", "eu-west-1", 1)
	apply(old, edited, "update backup-target cloud")
	apply(old, edited, "nothing to change")
}

package cli

import (
	"encoding/json"
	"encoding/pem"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
)

// withoutAWS hides the AWS settings of the user who runs the test, and returns an empty home
// directory.
func withoutAWS(t *testing.T) string {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	home := t.TempDir()
	t.Setenv("HOME", home)
	return home
}

// TestBucketSettingsReachTheAgent checks that the request carries all bucket settings, because the
// agent cannot see the user's environment or files.
func TestBucketSettingsReachTheAgent(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	server.Close()
	certificate := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	ca := filepath.Join(withoutAWS(t), "ca.pem")
	if err := os.WriteFile(ca, append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: []byte("private")}), certificate...), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, value := range map[string]string{
		"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_SESSION_TOKEN": "token", "AWS_DEFAULT_REGION": "eu-west-3",
		"AWS_CA_BUNDLE": ca, "AWS_ENDPOINT_URL": "https://s3.example.com/",
	} {
		t.Setenv(name, value)
	}
	a := startFakeAgent(t, api.BackupTarget{Name: "cloud"})
	if code, _, stderr := run("", "backup", "target", "add", "cloud", "s3://bucket/site"); code != 0 {
		t.Fatal(stderr)
	}
	want := api.BackupTargetOptions{Name: "cloud", URL: "s3:https://s3.example.com/bucket/site", AccessKey: "id", SecretKey: "secret", SessionToken: "token", Region: "eu-west-3", CA: certificate}
	var got api.BackupTargetOptions
	if err := json.Unmarshal([]byte(a.body), &got); err != nil || got != want {
		t.Errorf("the agent got %+v, %v", got, err)
	}
}
